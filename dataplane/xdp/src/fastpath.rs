//! The BPF maps of the XDP fast path, which the engines and the XDP programs on all interfaces share. They
//! include the set of egress interfaces. See `docs/internals/fast-path.md`.

use crate::error::PortError;
use crate::sys::ProgramKind;
use aya::maps::{Array, DevMap, Map, MapData};
use memmap2::{MmapOptions, MmapRaw};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::AtomicU64;
use tidegate_dataplane::fastpath::{
    BUCKET_SIZES_PER_WORD, BUCKET_WORDS, CONTROL_BLOCK_WORDS, DIRTY_MARK_PAGE_WORDS, ENTRY_WORDS,
    FastPathMemory, TRANSLATION_WORDS, mark_page_count,
};
use tidegate_dataplane::route::PortId;

pub(crate) static FASTPATH_OBJECT: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-fastpath.bpf.o"));

/// Maximum number of fast-path entries over all shards, which take 161 MiB. Entries cover the first slots of
/// a session table, which are the ones filled first.
const MAX_FASTPATH_ENTRIES: u32 = 1 << 20;
/// Average number of fast-path entries per bucket of the index when all entries are in use: at most half of a
/// bucket's capacity.
const ENTRIES_PER_BUCKET: u32 = 8;
const EGRESS_DEVMAP_NAME: &str = "express_out";
/// The key of a copy of the egress devmap for programs that accept multi-buffer frames. The kernel does not let
/// programs with and without `BPF_F_XDP_HAS_FRAGS` share a devmap.
const FRAGS_EGRESS_DEVMAP_KEY: &str = "express_out_frags";
/// The key of the copy for TC programs, which reach an interface in TC mode without its internal pair.
const TC_EGRESS_DEVMAP_KEY: &str = "express_out_tc";
/// Maximum number of devices that transmit for one interface (`EGRESS_DEVICES_MAX` in the C source).
const EGRESS_DEVICES_MAX: u32 = 16;
const MACS_MAP_NAME: &str = "express_macs";
const COPY_MAP_NAME: &str = "express_copy";
const QDISCS_MAP_NAME: &str = "express_qdiscs";
const JUMBO_MAP_NAME: &str = "express_jumbo";

/// An error from creating or updating the fast path's maps.
#[derive(Debug, thiserror::Error)]
#[error("the XDP fast path is unavailable: {0}")]
pub struct FastPathError(String);

/// The maps of the XDP fast path. Their memory stays mapped until the process exits, because the workers and
/// XDP programs keep using it.
pub struct FastPathMaps {
    /// Assume that veth peers accept redirected frames on kernels that cannot report it (before Linux 6.3).
    pub assume_veth_accepts_redirect: bool,
    maps: BTreeMap<String, Map>,
    shared_memory: FastPathMemory,
}

impl FastPathMaps {
    /// Creates the maps for `sessions` sessions, up to `MAX_FASTPATH_ENTRIES`, divided among `shards` shards.
    /// `hash_key` is a random hash key. Fails if the kernel does not support these maps or is out of memory.
    pub fn create(sessions: u32, shards: u16, hash_key: [u64; 2]) -> Result<FastPathMaps, FastPathError> {
        let shards = u32::from(shards.max(1));
        let entry_count = (sessions.div_ceil(shards)).min(MAX_FASTPATH_ENTRIES / shards).max(1) * shards;
        let buckets = entry_count.div_ceil(ENTRIES_PER_BUCKET).next_power_of_two();
        let size_words = buckets.div_ceil(BUCKET_SIZES_PER_WORD as u32);
        let pages = mark_page_count(entry_count / shards) * shards;
        let mut maps = BTreeMap::new();
        for (name, declared) in map_definitions().map_err(|e| to_fastpath_error(&e))? {
            let max_entries = match name.as_str() {
                "express_index" => buckets,
                "express_sizes" => size_words,
                "express_lanes" | "express_nat6" => entry_count,
                "express_shards" => shards,
                "express_marks" => pages,
                _ => declared.max_entries(),
            };
            // Create the map without BTF, because its type information belongs to another object.
            let definition = aya_obj::Map::new_from_params(
                declared.map_type(),
                declared.key_size(),
                declared.value_size(),
                max_entries,
                declared.map_flags(),
            );
            let create =
                || MapData::create(definition.clone(), &name, None).map_err(|e| to_fastpath_error(&e));
            let map: Map = if name == EGRESS_DEVMAP_NAME {
                maps.insert(FRAGS_EGRESS_DEVMAP_KEY.to_owned(), Map::DevMap(create()?));
                maps.insert(TC_EGRESS_DEVMAP_KEY.to_owned(), Map::DevMap(create()?));
                Map::DevMap(create()?)
            } else if name == COPY_MAP_NAME {
                Map::PerCpuArray(create()?)
            } else {
                Map::Array(create()?)
            };
            maps.insert(name, map);
        }
        let words = |name: &str, words: usize| mmap_bpf_array(maps.get(name), words);
        let shared_memory = FastPathMemory {
            flow_hash_index: words("express_index", buckets as usize * BUCKET_WORDS)?,
            bucket_sizes: words("express_sizes", size_words as usize)?,
            entries: words("express_lanes", entry_count as usize * ENTRY_WORDS)?,
            translations: words("express_nat6", entry_count as usize * TRANSLATION_WORDS)?,
            control_blocks: words("express_shards", shards as usize * CONTROL_BLOCK_WORDS)?,
            dirty_marks: words("express_marks", pages as usize * DIRTY_MARK_PAGE_WORDS)?,
            hash_key,
        };
        Ok(FastPathMaps { assume_veth_accepts_redirect: false, maps, shared_memory })
    }

    /// Returns the memory that the engines and workers share with the XDP programs.
    pub fn shared_memory(&self) -> FastPathMemory {
        self.shared_memory
    }

    /// Returns the map that a program of this kind knows as `name`.
    pub(crate) fn map(&self, name: &str, kind: ProgramKind) -> Option<&Map> {
        self.maps.get(match (name, kind) {
            (EGRESS_DEVMAP_NAME, ProgramKind::Xdp { has_frags: true, .. }) => FRAGS_EGRESS_DEVMAP_KEY,
            (EGRESS_DEVMAP_NAME, ProgramKind::Tc) => TC_EGRESS_DEVMAP_KEY,
            _ => name,
        })
    }

    /// Enables fast-path transmission on an interface, with the source address `mac` and a tag for `vlan`, or
    /// untagged if `vlan` is 0. A VLAN interface also needs this call to receive on the fast path, which accepts
    /// only frames that are addressed to `mac`.
    ///
    /// Flows are spread over `device_ifindexes`: one device, or a bond's active members in ascending order. An
    /// empty list disables transmission, and more than 16 devices are an error. Repeating the call does not
    /// disturb traffic. XDP programs reach a device in TC mode through `pair_ifindex`, the inner end of its pair.
    pub fn enable_vlan_egress(
        &mut self,
        port: PortId,
        device_ifindexes: &[u32],
        pair_ifindex: Option<u32>,
        mac: [u8; 6],
        vlan: u16,
    ) -> Result<(), FastPathError> {
        if device_ifindexes.is_empty() {
            return self.disable_egress(port);
        }
        if device_ifindexes.len() > EGRESS_DEVICES_MAX as usize {
            return Err(FastPathError(format!("the bond has more than {EGRESS_DEVICES_MAX} active members")));
        }
        let port_number: u32 = bpf_port_number(port);
        // Fill the slots before publishing their number. Slots beyond that number are left as they are, because
        // a program that has read the previous number may still use them.
        for (key, detour) in [
            (EGRESS_DEVMAP_NAME, pair_ifindex),
            (FRAGS_EGRESS_DEVMAP_KEY, pair_ifindex),
            (TC_EGRESS_DEVMAP_KEY, None),
        ] {
            let map: &mut Map = self.maps.get_mut(key).ok_or_else(missing_map_error)?;
            let mut devmap: DevMap<&mut MapData> =
                DevMap::try_from(map).map_err(|e| to_fastpath_error(&e))?;
            for (slot, &ifindex) in (port_number * EGRESS_DEVICES_MAX..).zip(device_ifindexes) {
                devmap.set(slot, detour.unwrap_or(ifindex), None, 0).map_err(|e| to_fastpath_error(&e))?;
            }
        }
        let last_device_index: u16 = device_ifindexes.len() as u16 - 1;
        let [a, b, c, d, e, f] = mac;
        let [high, low]: [u8; 2] = ((last_device_index << 12) | (vlan & 0x0fff)).to_be_bytes();
        // This is `union port_link` in bpf/fastpath_memory.h.
        self.set_port_word(MACS_MAP_NAME, port, u64::from_ne_bytes([a, b, c, d, e, f, high, low]))
    }

    /// Disables fast-path transmission on an interface.
    pub(crate) fn disable_egress(&mut self, port: PortId) -> Result<(), FastPathError> {
        self.set_port_word(MACS_MAP_NAME, port, 0)
    }

    /// Sets whether packets for an interface may wait in a qdisc.
    pub(crate) fn set_has_qdisc(&mut self, port: PortId, has_qdisc: bool) -> Result<(), FastPathError> {
        self.set_port_word(QDISCS_MAP_NAME, port, has_qdisc.into())
    }

    /// Sets whether an interface transmits redirected frames that span several buffers.
    pub fn set_accepts_multi_buffer(&mut self, port: PortId, accepts: bool) -> Result<(), FastPathError> {
        self.set_port_word(JUMBO_MAP_NAME, port, accepts.into())
    }

    fn set_port_word(&mut self, map: &str, port: PortId, word: u64) -> Result<(), FastPathError> {
        Array::<_, u64>::try_from(self.maps.get_mut(map).ok_or_else(missing_map_error)?)
            .and_then(|mut words| words.set(bpf_port_number(port), word, 0))
            .map_err(|e| to_fastpath_error(&e))
    }
}

/// Returns the number by which the XDP programs identify an interface: its port id + 1, because 0 means none.
pub(crate) fn bpf_port_number(port: PortId) -> u32 {
    u32::from(port.0) + 1
}

/// Maps the first `words` 64-bit words of a BPF array into memory for the lifetime of the process.
pub(crate) fn mmap_bpf_array(map: Option<&Map>, words: usize) -> Result<&'static [AtomicU64], FastPathError> {
    let Some(Map::Array(data)) = map else { return Err(missing_map_error()) };
    let mapped = MmapOptions::new().len(words * size_of::<u64>()).map_raw(data.fd().as_fd().as_raw_fd());
    // The mapping is leaked, because there is no way to know when the last worker has stopped using it.
    let mapped: &'static MmapRaw = Box::leak(Box::new(mapped.map_err(|e| to_fastpath_error(&e))?));
    // SAFETY: the mapping is page-aligned, is `words` 64-bit words long and is never unmapped. BPF programs
    // write to it concurrently, so user space must access it only atomically, which `AtomicU64` enforces.
    Ok(unsafe { std::slice::from_raw_parts(mapped.as_mut_ptr().cast::<AtomicU64>(), words) })
}

impl From<PortError> for FastPathError {
    fn from(error: PortError) -> Self {
        to_fastpath_error(&error)
    }
}

fn missing_map_error() -> FastPathError {
    FastPathError("a BPF map is missing from the XDP program".into())
}

fn to_fastpath_error(error: &dyn std::error::Error) -> FastPathError {
    let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    FastPathError(format!("{error}{cause}"))
}

/// Returns the fast path's map definitions from the BPF object.
pub(crate) fn map_definitions() -> io::Result<Vec<(String, aya_obj::Map)>> {
    let object = aya_obj::Object::parse(FASTPATH_OBJECT).map_err(io::Error::other)?;
    Ok(object.maps.into_iter().filter(|(name, _)| name.starts_with("express_")).collect())
}
