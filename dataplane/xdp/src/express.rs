//! The express lane's part of the kernel: the maps that the XDP programs of all ports and the engines share, and which ports
//! packets may leave by (`docs/internals/express-lane.md`).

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

/// Most sessions that have a lane, in all shards: 145 MiB. The first slots of a table are those that are in use.
const LANES_MAX: u32 = 1 << 20;
/// Lanes for each bucket of the index: half of its entries.
const LANES_PER_BUCKET: u32 = 4;
const OUT: &str = "express_out";
const MACS: &str = "express_macs";

/// The kernel refuses maps of the lane, or what is to be in them.
#[derive(Debug, thiserror::Error)]
#[error("the XDP fast path is unavailable: {0}")]
pub struct ExpressError(String);

/// The lane's maps. They live as long as the process: workers and programs use their memory until its end.
pub struct ExpressMaps {
    /// Whether the far ends of veth pairs take redirected frames, where the kernel cannot say it (before Linux 6.3).
    pub trusts_veth: bool,
    maps: BTreeMap<String, Map>,
    memory: ExpressMemory,
}

impl ExpressMaps {
    /// Makes room for so many sessions in so many shards, as far as there are lanes. `key` is random.
    ///
    /// # Errors
    /// When the kernel does not know such maps, or has no memory for them.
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
            // Without the names of its types, which are part of another object.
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

    /// What engines and workers share with the programs.
    pub fn memory(&self) -> ExpressMemory {
        self.memory
    }

    pub(crate) fn map(&self, name: &str) -> Option<&Map> {
        self.maps.get(name)
    }

    /// Lets packets of the lane leave by a port, with this address.
    pub fn open(&mut self, port: PortId, device: &CandidatePort) -> Result<(), ExpressError> {
        let number = number(port);
        let out = self.maps.get_mut(OUT).ok_or_else(missing)?;
        let mut out = DevMap::try_from(out).map_err(|e| cannot(&e))?;
        out.set(number, device.ifindex, None, 0).map_err(|e| cannot(&e))?;
        let [a, b, c, d, e, f] = device.mac;
        self.set_mac(number, u64::from_le_bytes([a, b, c, d, e, f, 0, 0]))
    }

    /// Nothing of the lane leaves by it any more.
    pub(crate) fn close(&mut self, port: PortId) -> Result<(), ExpressError> {
        self.set_mac(number(port), 0)
    }

    fn set_mac(&mut self, number: u32, mac: u64) -> Result<(), ExpressError> {
        let macs = self.maps.get_mut(MACS).ok_or_else(missing)?;
        Array::<_, u64>::try_from(macs).and_then(|mut macs| macs.set(number, mac, 0)).map_err(|e| cannot(&e))
    }
}

/// A port as the programs know it: 0 is none.
pub(crate) fn number(port: PortId) -> u32 {
    u32::from(port.0) + 1
}

/// The memory of an array, for as long as the process lives.
fn words_of(map: Option<&Map>, words: usize) -> Result<&'static [AtomicU64], ExpressError> {
    let Some(Map::Array(data)) = map else { return Err(missing()) };
    let mapped = MmapOptions::new().len(words * size_of::<u64>()).map_raw(data.fd().as_fd().as_raw_fd());
    // Never unmapped: nobody could tell when the last worker has looked.
    let mapped: &'static MmapRaw = Box::leak(Box::new(mapped.map_err(|e| cannot(&e))?));
    // SAFETY: the mapping begins at a page, holds `words` whole words and stays for good. The kernel's programs write there
    // too, so everybody here reads and writes it by atomic operations alone, which is what this type gives.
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

/// The maps of the express lane, as the program declares them.
pub(crate) fn express_maps() -> io::Result<Vec<(String, aya_obj::Map)>> {
    let object = aya_obj::Object::parse(EXPRESS).map_err(io::Error::other)?;
    Ok(object.maps.into_iter().filter(|(name, _)| name.starts_with("express_")).collect())
}
