//! Builds of the program that aya cannot load: one asks the kernel for the VLAN tag that a device keeps beside the frame, as
//! veth does (`bpf_xdp_metadata_rx_vlan_tag`, Linux 6.8); one has the express lane (Linux 5.18); one both.
//!
//! The first is bound to its device, and calls a function of the kernel by its number. The second shares maps with those of
//! other ports. aya does none of it, so these objects are read by the library that aya reads with, and loaded by a call of
//! our own.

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
/// What the program calls in its place (`rx_vlan_tag` there).
const PLACEHOLDER: i32 = 0x7ead;
const BPF_CALL: u8 = 0x85;
const BPF_PSEUDO_KFUNC_CALL: u8 = 2;

/// What a build has beyond the plain one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Variant {
    /// It asks for the tag beside a frame.
    pub(super) beside: bool,
    /// It has the express lane.
    pub(super) express: bool,
}

/// The number of the function in this kernel, if it has it. It takes a moment to find, and stays.
fn function() -> Option<u32> {
    static FOUND: OnceLock<Option<u32>> = OnceLock::new();
    *FOUND.get_or_init(|| Btf::from_sys_fs().ok()?.id_by_type_name_kind(FUNCTION, BtfKind::Func).ok())
}

/// Whether this kernel tells an XDP program of the tag beside a frame.
pub(super) fn can_ask_for_tags() -> bool {
    function().is_some()
}

/// Loads a build for a device, or for none, with maps that are there already.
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
    // Only what calls a function of the device's driver belongs to the device.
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
