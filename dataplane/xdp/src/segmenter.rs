//! GSO segmentation for interfaces in generic XDP mode.
//!
//! In generic mode, the XDP program sees packets as the kernel's stack holds them: merged on receipt (GRO),
//! or not yet segmented by a sender on the same machine (TSO). The XDP program marks such a packet, and a tc
//! program (bpf/segment.bpf.c) then redirects it into a private veth pair. The receiving end has an XDP
//! program and AF_XDP sockets like any other interface, so the kernel must segment the packet on the way, and
//! does so as the sender intended.

use crate::error::PortError;
use crate::ethtool;
use crate::frame_limits::FrameLimits;
use crate::netlink;
use crate::port::{InterfaceInfo, PortSelector};
use crate::socket;
use aya::maps::{Array, Map};
use aya::programs::{ProgramError, SchedClassifier, TcAttachType, tc};
use aya::{Ebpf, EbpfError, EbpfLoader};
use std::io;

/// The object that build.rs compiled from bpf/segment.bpf.c.
static BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/segment.bpf.o"));
const SEGMENTER_PROGRAM_NAME: &str = "tidegate_cut";
/// Name prefixes of the transmitting and the receiving end of each veth pair.
const VETH_NAME_PREFIXES: [&str; 2] = ["tgcut", "tgrcv"];
/// The largest MTU of a veth interface with a single-buffer XDP program, rounded down.
const VETH_MTU_MAX: u32 = 3_498;
/// An MTU that fits no packet buffer, so that the pair is opened with a multi-buffer program and sockets.
const VETH_MTU_JUMBO: u32 = 9_216;
const STANDARD_MTU: u32 = 1_500;

/// The minimum MTU of the pair, because a sender may have a larger MTU than the interface. It fits in a
/// packet buffer of any supported size.
const VETH_MTU_MIN: u32 = 1_774;
const ETHERNET_HEADER_LEN: u32 = 14;
const VLAN_TAG_LEN: u32 = 4;

/// The GSO segmenter of one interface: a veth pair and the tc program that redirects into it. Dropping the
/// value removes both. After a `kill -9`, they remain until the interface is opened again.
#[derive(Debug)]
pub(crate) struct GsoSegmenter {
    ifindex: u32,
    /// The veth end that receives the segmented packets.
    pub(crate) rx_veth: InterfaceInfo,
    _program: Ebpf,
}

impl GsoSegmenter {
    /// Creates the segmenter for an interface, replacing any leftover one. Also returns the map that counts
    /// the packets that cannot be segmented.
    pub(crate) fn new(device: &InterfaceInfo, limits: FrameLimits) -> Result<(GsoSegmenter, Map), PortError> {
        let setup_error = |source| PortError::KernelRequestFailed {
            context: format!("GSO segmentation setup failed on {}", device.name),
            source,
        };
        let Some(veth_mtu) = choose_veth_mtu(device.mtu, limits, socket::kernel_supports_multi_buffer) else {
            let message = format!(
                "the MTU is above {VETH_MTU_MAX}; lower the MTU, or disable GRO with `ethtool -K {} gro off`",
                device.name
            );
            return Err(setup_error(io::Error::other(message)));
        };
        remove_veth_pair(device.ifindex);
        let [tx_name, rx_name] = &veth_names(device.ifindex);
        netlink::create_veth_pair([tx_name, rx_name], veth_mtu).map_err(setup_error)?;
        for veth_name in [tx_name, rx_name] {
            // The pair needs no addresses, but still works with them if IPv6 cannot be disabled.
            let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{veth_name}/disable_ipv6"), "1");
        }
        let finish_setup = || {
            if !ethtool::disable_tx_vlan_offload(tx_name) {
                return Err(setup_error(io::Error::other("the kernel refused a VLAN offload setting")));
            }
            let tx_ifindex = InterfaceInfo::find(&PortSelector::Name(tx_name.clone()))?.ifindex;
            let loaded = attach_tc_program(device, tx_ifindex, veth_mtu)
                .map_err(|error| setup_error(io::Error::other(error)))?;
            Ok((InterfaceInfo::find(&PortSelector::Name(rx_name.clone()))?, loaded))
        };
        let (rx_veth, (program, drop_counter)) =
            finish_setup().inspect_err(|_| remove_veth_pair(device.ifindex))?;
        Ok((GsoSegmenter { ifindex: device.ifindex, rx_veth, _program: program }, drop_counter))
    }

    /// Returns the length of the longest untagged frame that is taken for a single packet on this interface.
    ///
    /// A jumbo MTU does not raise the limit, because a frame within that MTU may consist of several
    /// standard-sized packets. The veth pair carries a single large packet unchanged.
    pub(crate) fn max_non_gso_frame_len(device: &InterfaceInfo) -> u16 {
        frame_len_for_mtu(device.mtu.min(STANDARD_MTU))
    }

    /// Returns true if the veth pair still exists, and false if it is gone or the query fails.
    pub(crate) fn veth_exists(&self) -> bool {
        InterfaceInfo::from_ifindex(self.rx_veth.ifindex).is_ok()
    }
}

impl Drop for GsoSegmenter {
    fn drop(&mut self) {
        remove_veth_pair(self.ifindex);
    }
}

/// Removes the veth pair of the interface with this ifindex, if the pair exists.
pub(crate) fn remove_veth_pair(ifindex: u32) {
    let _ = netlink::delete_link(&veth_names(ifindex)[0]);
}

/// Returns true if `name` is the name of either end of a segmenter's veth pair.
pub(crate) fn is_segmenter_veth(name: &str) -> bool {
    let number = VETH_NAME_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns the MTU of the veth pair for an interface, or `None` if no pair can carry the interface's packets.
///
/// With a multi-buffer program, the pair gets the interface's MTU even if the sockets cannot hold such frames.
/// The program on the pair then truncates them, so that their senders learn the path MTU.
fn choose_veth_mtu(
    device_mtu: u32,
    limits: FrameLimits,
    kernel_supports_multi_buffer: impl FnOnce() -> bool,
) -> Option<u32> {
    if limits.has_frags_program {
        return Some(device_mtu);
    }
    let mtu: u32 = device_mtu.min(limits.forwarding_mtu()).max(VETH_MTU_MIN);
    if mtu <= VETH_MTU_MAX { Some(mtu) } else { kernel_supports_multi_buffer().then_some(VETH_MTU_JUMBO) }
}

fn veth_names(ifindex: u32) -> [String; 2] {
    VETH_NAME_PREFIXES.map(|prefix| format!("{prefix}{ifindex}"))
}

fn frame_len_for_mtu(mtu: u32) -> u16 {
    u16::try_from(mtu + ETHERNET_HEADER_LEN).unwrap_or(u16::MAX)
}

/// Attaches the program at the interface's tc ingress hook, which runs after XDP. Replaces a program left by
/// an earlier process.
fn attach_tc_program(
    device: &InterfaceInfo,
    tx_ifindex: u32,
    veth_mtu: u32,
) -> Result<(Ebpf, Map), EbpfError> {
    let mut bpf = EbpfLoader::new().load(BPF_OBJECT)?;
    let mut config = [0; 12];
    config[..4].copy_from_slice(&tx_ifindex.to_ne_bytes());
    config[4..10].copy_from_slice(&device.mac);
    config[10..].copy_from_slice(&frame_len_for_mtu(veth_mtu + VLAN_TAG_LEN).to_ne_bytes());
    let map = bpf.map_mut("cutter").ok_or(ProgramError::NotLoaded)?;
    Array::<_, [u8; 12]>::try_from(map)?.set(0, config, 0)?;
    let drop_counter = bpf.take_map("lost").ok_or(ProgramError::NotLoaded)?;
    let program = bpf.program_mut(SEGMENTER_PROGRAM_NAME).ok_or(ProgramError::NotLoaded)?;
    let program: &mut SchedClassifier = program.try_into()?;
    program.load()?;
    // These calls fail harmlessly if the qdisc already exists or there is no leftover program.
    let _ = tc::qdisc_add_clsact(&device.name);
    let _ = tc::qdisc_detach_program(&device.name, TcAttachType::Ingress, SEGMENTER_PROGRAM_NAME);
    program.attach(&device.name, TcAttachType::Ingress)?;
    Ok((bpf, drop_counter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn veth_mtu_follows_frame_limits() {
        let limits = |has_frags_program, max_frame_len| FrameLimits {
            has_frags_program,
            uses_multi_buffer_sockets: false,
            max_frame_len,
        };
        assert_eq!(choose_veth_mtu(1500, limits(false, 1792), || true), Some(1774));
        assert_eq!(choose_veth_mtu(9000, limits(true, 1792), || false), Some(9000));
        assert_eq!(choose_veth_mtu(9000, limits(false, 1792), || false), Some(1774));
        assert_eq!(choose_veth_mtu(3800, limits(false, 3840), || true), Some(9216));
        assert_eq!(choose_veth_mtu(3800, limits(false, 3840), || false), None);
    }

    // Two merged segments of a flow with a standard MSS fit a jumbo MTU, but must still be segmented.
    #[test]
    fn jumbo_mtu_keeps_standard_gso_threshold() {
        let threshold = |mtu| {
            GsoSegmenter::max_non_gso_frame_len(&InterfaceInfo { mtu, ..InterfaceInfo::test_fixture(None) })
        };
        assert_eq!([1400, 1500, 9000].map(threshold), [1414, 1514, 1514]);
    }

    // Fails if an unrelated interface is mistaken for a segmenter's veth, or a name exceeds the kernel's
    // limit.
    #[test]
    fn veth_ends_are_recognised_by_name() {
        assert!(veth_names(u32::MAX).iter().all(|name| is_segmenter_veth(name) && name.len() < 16));
        assert!(!["tgcut", "tgcutter", "eth0", "tg7"].into_iter().any(is_segmenter_veth));
    }
}
