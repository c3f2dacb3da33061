//! The BPF map behind [`NatPingTable`]. A process has one, which its engines and the programs on all interfaces share.

use crate::fastpath::mmap_bpf_array;
use aya::maps::{Map, MapData};
use aya_obj::generated::{BPF_F_MMAPABLE, bpf_map_type::BPF_MAP_TYPE_ARRAY};
use std::io;
use std::sync::LazyLock;
use tidegate_dataplane::nat::pings::{NAT_PING_WORDS, NatPingTable};

pub(super) const MAP_NAME: &str = "nat_pings";

static SHARED: LazyLock<io::Result<(Map, NatPingTable)>> = LazyLock::new(|| {
    let definition =
        aya_obj::Map::new_from_params(BPF_MAP_TYPE_ARRAY as u32, 4, 8, NAT_PING_WORDS as u32, BPF_F_MMAPABLE);
    let map = Map::Array(MapData::create(definition, MAP_NAME, None).map_err(io::Error::other)?);
    let words = mmap_bpf_array(Some(&map), NAT_PING_WORDS).map_err(io::Error::other)?;
    Ok((map, NatPingTable(words)))
});

/// Returns `None` if the map cannot be created. No program can be loaded then.
pub fn nat_ping_table() -> Option<NatPingTable> {
    SHARED.as_ref().ok().map(|(_, table)| *table)
}

pub(super) fn shared_map() -> io::Result<&'static Map> {
    let describe = |error: &io::Error| io::Error::other(format!("cannot create the map {MAP_NAME}: {error}"));
    SHARED.as_ref().map(|(map, _)| map).map_err(describe)
}
