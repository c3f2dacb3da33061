//! The BPF maps of the XDP fast path, which the engines and the XDP programs on all interfaces share. They
//! include the set of egress interfaces. See `docs/internals/express-lane.md`.

use crate::error::PortError;
use crate::port::CandidatePort;
use aya::maps::{Array, DevMap, Map, MapData};
use memmap2::{MmapOptions, MmapRaw};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::AtomicU64;
use tidegate_dataplane::express::{
    BUCKET_WORDS, ExpressMemory, LANE_WORDS, MARK_PAGE_WORDS, SHARD_WORDS, mark_pages,
};
use tidegate_dataplane::route::PortId;

pub(crate) static EXPRESS: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-express.bpf.o"));

/// Maximum number of fast-path entries over all shards, which take 145 MiB. Entries cover the first slots of
/// a session table, which are the ones filled first.
const LANES_MAX: u32 = 1 << 20;
/// Average number of fast-path entries per bucket of the index when all entries are in use: at most half of a
/// bucket's capacity.
const LANES_PER_BUCKET: u32 = 4;
const OUT: &str = "express_out";
const MACS: &str = "express_macs";

/// An error from creating or updating the fast path's maps.
#[derive(Debug, thiserror::Error)]
#[error("the XDP fast path is unavailable: {0}")]
pub struct ExpressError(String);

/// The maps of the XDP fast path. Their memory stays mapped until the process exits, because the workers and
/// XDP programs keep using it.
pub struct ExpressMaps {
    /// Assume that veth peers accept redirected frames on kernels that cannot report it (before Linux 6.3).
    pub trusts_veth: bool,
    maps: BTreeMap<String, Map>,
    memory: ExpressMemory,
}

impl ExpressMaps {
    /// Creates the maps for `sessions` sessions, up to `LANES_MAX`, divided among `shards` shards. `key` is a
    /// random hash key. Fails if the kernel does not support these maps or is out of memory.
    pub fn create(sessions: u32, shards: u16, key: [u64; 2]) -> Result<ExpressMaps, ExpressError> {
        let shards = u32::from(shards.max(1));
        let lanes = (sessions.div_ceil(shards)).min(LANES_MAX / shards).max(1) * shards;
        let buckets = lanes.div_ceil(LANES_PER_BUCKET).next_power_of_two();
        let pages = mark_pages(lanes / shards) * shards;
        let mut maps = BTreeMap::new();
        for (name, declared) in express_maps().map_err(|e| cannot(&e))? {
            let entries = match name.as_str() {
                "express_index" => buckets,
                "express_lanes" => lanes,
                "express_shards" => shards,
                "express_marks" => pages,
                _ => declared.max_entries(),
            };
            // Create the map without BTF, because its type information belongs to another object.
            let wanted = aya_obj::Map::new_from_params(
                declared.map_type(),
                declared.key_size(),
                declared.value_size(),
                entries,
                declared.map_flags(),
            );
            let is_devmap = name == OUT;
            let data = MapData::create(wanted, &name, None).map_err(|e| cannot(&e))?;
            maps.insert(name, if is_devmap { Map::DevMap(data) } else { Map::Array(data) });
        }
        let words = |name: &str, words: usize| words_of(maps.get(name), words);
        let memory = ExpressMemory {
            index: words("express_index", buckets as usize * BUCKET_WORDS)?,
            lanes: words("express_lanes", lanes as usize * LANE_WORDS)?,
            shards: words("express_shards", shards as usize * SHARD_WORDS)?,
            marks: words("express_marks", pages as usize * MARK_PAGE_WORDS)?,
            key,
        };
        Ok(ExpressMaps { trusts_veth: false, maps, memory })
    }

    /// Returns the memory that the engines and workers share with the XDP programs.
    pub fn memory(&self) -> ExpressMemory {
        self.memory
    }

    pub(crate) fn map(&self, name: &str) -> Option<&Map> {
        self.maps.get(name)
    }

    /// Enables fast-path transmission on an interface, with the interface's MAC address as the source.
    pub fn open(&mut self, port: PortId, device: &CandidatePort) -> Result<(), ExpressError> {
        let number = number(port);
        let out = self.maps.get_mut(OUT).ok_or_else(missing)?;
        let mut out = DevMap::try_from(out).map_err(|e| cannot(&e))?;
        out.set(number, device.ifindex, None, 0).map_err(|e| cannot(&e))?;
        let [a, b, c, d, e, f] = device.mac;
        self.set_mac(number, u64::from_le_bytes([a, b, c, d, e, f, 0, 0]))
    }

    /// Disables fast-path transmission on an interface.
    pub(crate) fn close(&mut self, port: PortId) -> Result<(), ExpressError> {
        self.set_mac(number(port), 0)
    }

    fn set_mac(&mut self, number: u32, mac: u64) -> Result<(), ExpressError> {
        let macs = self.maps.get_mut(MACS).ok_or_else(missing)?;
        Array::<_, u64>::try_from(macs).and_then(|mut macs| macs.set(number, mac, 0)).map_err(|e| cannot(&e))
    }
}

/// Returns the number by which the XDP programs identify an interface: its port id + 1, because 0 means none.
pub(crate) fn number(port: PortId) -> u32 {
    u32::from(port.0) + 1
}

/// Maps the first `words` 64-bit words of a BPF array into memory for the lifetime of the process.
fn words_of(map: Option<&Map>, words: usize) -> Result<&'static [AtomicU64], ExpressError> {
    let Some(Map::Array(data)) = map else { return Err(missing()) };
    let mapped = MmapOptions::new().len(words * size_of::<u64>()).map_raw(data.fd().as_fd().as_raw_fd());
    // The mapping is leaked, because there is no way to know when the last worker has stopped using it.
    let mapped: &'static MmapRaw = Box::leak(Box::new(mapped.map_err(|e| cannot(&e))?));
    // SAFETY: the mapping is page-aligned, is `words` 64-bit words long and is never unmapped. BPF programs
    // write to it concurrently, so user space must access it only atomically, which `AtomicU64` enforces.
    Ok(unsafe { std::slice::from_raw_parts(mapped.as_mut_ptr().cast::<AtomicU64>(), words) })
}

impl From<PortError> for ExpressError {
    fn from(error: PortError) -> Self {
        cannot(&error)
    }
}

fn missing() -> ExpressError {
    ExpressError("a BPF map is missing from the XDP program".into())
}

fn cannot(error: &dyn std::error::Error) -> ExpressError {
    let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    ExpressError(format!("{error}{cause}"))
}

/// Returns the fast path's map definitions from the BPF object.
pub(crate) fn express_maps() -> io::Result<Vec<(String, aya_obj::Map)>> {
    let object = aya_obj::Object::parse(EXPRESS).map_err(io::Error::other)?;
    Ok(object.maps.into_iter().filter(|(name, _)| name.starts_with("express_")).collect())
}
