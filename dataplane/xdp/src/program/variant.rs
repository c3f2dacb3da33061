//! Loads the builds of the XDP program that aya cannot load. One build reads the VLAN tag from frame
//! metadata, where veth keeps it (`bpf_xdp_metadata_rx_vlan_tag`, Linux 6.8). Another contains the fast path
//! (Linux 5.18), and a third does both.
//!
//! The metadata build is bound to its interface and calls a kfunc by BTF id. The fast-path build shares maps
//! with the programs on other interfaces. aya supports none of this, so this module parses the objects with
//! `aya_obj` and loads them with a direct `bpf` system call.

use super::{OBJECT, PROGRAM};
use crate::express::EXPRESS;
use crate::sys;
use aya::Btf;
use aya::maps::{Map, MapData};
use aya_obj::btf::BtfKind;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;

static BESIDE: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-beside.bpf.o"));
static BOTH: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-express-beside.bpf.o"));
const FUNCTION: &str = "bpf_xdp_metadata_rx_vlan_tag";
/// The placeholder helper id that the program calls instead of the kfunc (`rx_vlan_tag` in the C source).
const PLACEHOLDER: i32 = 0x7ead;
const BPF_CALL: u8 = 0x85;
const BPF_PSEUDO_KFUNC_CALL: u8 = 2;

/// The optional features of a build.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Variant {
    /// The build reads VLAN tags from frame metadata.
    pub(super) beside: bool,
    /// The build contains the XDP fast path.
    pub(super) express: bool,
}

/// Returns the BTF id of the VLAN tag kfunc, or `None` if the kernel does not have it. The lookup is slow, so
/// the result is cached.
fn function() -> Option<u32> {
    static FOUND: OnceLock<Option<u32>> = OnceLock::new();
    *FOUND.get_or_init(|| Btf::from_sys_fs().ok()?.id_by_type_name_kind(FUNCTION, BtfKind::Func).ok())
}

/// Returns true if this kernel lets an XDP program read the VLAN tag from frame metadata.
pub(super) fn can_ask_for_tags() -> bool {
    function().is_some()
}

/// Loads a build that uses existing maps, which `map` looks up by name. `ifindex` is the interface that the
/// build is for, if any.
pub(super) fn load<'p>(
    variant: Variant,
    map: impl Fn(&str) -> Option<&'p Map>,
    ifindex: Option<u32>,
) -> io::Result<OwnedFd> {
    let object = match variant {
        Variant { beside: true, express: true } => BOTH,
        Variant { express: true, .. } => EXPRESS,
        Variant { beside: true, .. } => BESIDE,
        _ => OBJECT,
    };
    let mut object = aya_obj::Object::parse(object).map_err(io::Error::other)?;
    let wanted = object.maps.clone();
    let filled = |(name, wanted)| Some((String::as_str(name), descriptor(map(name)?)?, wanted));
    let maps: Option<Vec<(&str, RawFd, &aya_obj::Map)>> = wanted.iter().map(filled).collect();
    let maps = maps.ok_or_else(|| io::Error::other("internal error: a required BPF map is missing"))?;
    let sections = object.functions.keys().map(|(section, _)| *section).collect();
    object.relocate_maps(maps.into_iter(), &sections).map_err(io::Error::other)?;
    let key = object.programs.get(PROGRAM).map(aya_obj::Program::function_key);
    let program = key.and_then(|key| object.functions.get_mut(&key));
    let program = program.ok_or_else(|| io::Error::other("the BPF object contains no XDP program"))?;
    if variant.beside {
        let function =
            function().ok_or_else(|| io::Error::other(format!("this kernel does not provide {FUNCTION}")))?;
        for call in program.instructions.iter_mut().filter(|i| i.code == BPF_CALL && i.imm == PLACEHOLDER) {
            call.set_src_reg(BPF_PSEUDO_KFUNC_CALL);
            call.imm = function as i32;
        }
    }
    // Only a program that calls a driver's kfunc needs to be bound to the interface.
    sys::load_xdp(PROGRAM, &program.instructions, ifindex.filter(|_| variant.beside))
}

fn descriptor(map: &Map) -> Option<RawFd> {
    let data: &MapData = match map {
        Map::Array(data)
        | Map::DevMap(data)
        | Map::HashMap(data)
        | Map::PerCpuArray(data)
        | Map::XskMap(data) => data,
        _ => return None,
    };
    Some(data.fd().as_fd().as_raw_fd())
}
