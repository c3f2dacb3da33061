//! Loads the builds of the XDP program. Besides the basic build, one reads the VLAN tag from frame
//! metadata, where veth keeps it (`bpf_xdp_metadata_rx_vlan_tag`, Linux 6.8). Another contains the fast path
//! (Linux 5.18), and a third does both. Each of these can be loaded for multi-buffer frames (Linux 5.18), and
//! a fourth build adds only that feature to the basic program.
//!
//! The metadata build is bound to its interface and calls a kfunc by BTF id. Every build shares maps
//! with the programs on other interfaces. aya supports none of this, so this module parses the objects with
//! `aya_obj` and loads them with a direct `bpf` system call.

use super::{BPF_OBJECT, device_bound, nat_pings};
use crate::fastpath::FASTPATH_OBJECT;
use crate::sys::{self, ProgramKind};
use aya::maps::{Map, MapData};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;

static VLAN_METADATA_BPF_OBJECT: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-vlan.bpf.o"));
static FASTPATH_VLAN_METADATA_OBJECT: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-fastpath-vlan.bpf.o"));
static FRAGS_BPF_OBJECT: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate-frags.bpf.o"));
const VLAN_TAG_KFUNC: &str = "bpf_xdp_metadata_rx_vlan_tag";
/// The placeholder helper id that the program calls instead of the kfunc (`rx_vlan_tag` in the C source).
const KFUNC_PLACEHOLDER_HELPER_ID: i32 = 0x7ead;
const BPF_CALL: u8 = 0x85;
const BPF_PSEUDO_KFUNC_CALL: u8 = 2;

/// The optional features of a build.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct BuildVariant {
    /// The build reads VLAN tags from frame metadata.
    pub(super) reads_vlan_from_metadata: bool,
    /// The build contains the XDP fast path.
    pub(super) has_fastpath: bool,
    /// The build is loaded with `BPF_F_XDP_HAS_FRAGS`, so it accepts multi-buffer frames.
    pub(super) has_frags: bool,
}

fn vlan_kfunc_btf_id() -> Option<u32> {
    static VLAN_KFUNC_BTF_ID: OnceLock<Option<u32>> = OnceLock::new();
    *VLAN_KFUNC_BTF_ID.get_or_init(|| device_bound::kernel_function_id(VLAN_TAG_KFUNC))
}

/// Returns true if this kernel lets an XDP program read the VLAN tag from frame metadata.
pub(super) fn kernel_has_vlan_kfunc() -> bool {
    vlan_kfunc_btf_id().is_some()
}

/// Returns the object file of a build.
pub(super) fn object_of(variant: BuildVariant) -> &'static [u8] {
    match variant {
        BuildVariant { reads_vlan_from_metadata: true, has_fastpath: true, .. } => {
            FASTPATH_VLAN_METADATA_OBJECT
        }
        BuildVariant { has_fastpath: true, .. } => FASTPATH_OBJECT,
        BuildVariant { reads_vlan_from_metadata: true, .. } => VLAN_METADATA_BPF_OBJECT,
        BuildVariant { has_frags: true, .. } => FRAGS_BPF_OBJECT,
        _ => BPF_OBJECT,
    }
}

/// Loads a program from an object file, with existing maps that `find_map` looks up by name.
pub(super) fn load_with_maps<'p>(
    object: &[u8],
    name: &str,
    kind: ProgramKind,
    find_map: impl Fn(&str) -> Option<&'p Map>,
) -> io::Result<OwnedFd> {
    let mut object = aya_obj::Object::parse(object).map_err(io::Error::other)?;
    let declared_maps = object.maps.clone();
    let ping_map: &Map = nat_pings::shared_map()?;
    let find_map = |name: &str| if name == nat_pings::MAP_NAME { Some(ping_map) } else { find_map(name) };
    let resolve_map = |(name, definition)| Some((String::as_str(name), map_fd(find_map(name)?)?, definition));
    let maps: Option<Vec<(&str, RawFd, &aya_obj::Map)>> = declared_maps.iter().map(resolve_map).collect();
    let maps = maps.ok_or_else(|| io::Error::other("internal error: a required BPF map is missing"))?;
    let sections = object.functions.keys().map(|(section, _)| *section).collect();
    object.relocate_maps(maps.into_iter(), &sections).map_err(io::Error::other)?;
    let key = object.programs.get(name).map(aya_obj::Program::function_key);
    let program = key.and_then(|key| object.functions.get_mut(&key));
    let program =
        program.ok_or_else(|| io::Error::other(format!("the BPF object has no program named {name}")))?;
    // Only a program that calls a driver's kfunc is bound to its interface.
    if matches!(kind, ProgramKind::Xdp { ifindex: Some(_), .. }) {
        let kfunc_id = vlan_kfunc_btf_id()
            .ok_or_else(|| io::Error::other(format!("this kernel does not provide {VLAN_TAG_KFUNC}")))?;
        for instruction in program
            .instructions
            .iter_mut()
            .filter(|i| i.code == BPF_CALL && i.imm == KFUNC_PLACEHOLDER_HELPER_ID)
        {
            instruction.set_src_reg(BPF_PSEUDO_KFUNC_CALL);
            instruction.imm = kfunc_id as i32;
        }
        return device_bound::load(name, &program.instructions, kind);
    }
    sys::load_program(name, &program.instructions, kind)
}

fn map_fd(map: &Map) -> Option<RawFd> {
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
