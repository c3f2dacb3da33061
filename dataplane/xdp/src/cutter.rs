//! GSO segmentation for interfaces in generic XDP mode.
//!
//! In generic mode, the XDP program sees packets as the kernel's stack holds them: merged on receipt (GRO),
//! or not yet segmented by a sender on the same machine (TSO). The XDP program marks such a packet, and a tc
//! program (bpf/cut.bpf.c) then redirects it into a private veth pair. The receiving end has an XDP program
//! and AF_XDP sockets like any other interface, so the kernel must segment the packet on the way, and does so
//! as the sender intended.

use crate::error::PortError;
use crate::ethtool;
use crate::netlink;
use crate::port::{CandidatePort, PortSelector};
use aya::maps::{Array, Map};
use aya::programs::{ProgramError, SchedClassifier, TcAttachType, tc};
use aya::{Ebpf, EbpfError, EbpfLoader};
use std::io;

/// The object that build.rs compiled from bpf/cut.bpf.c.
static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/cut.bpf.o"));
const PROGRAM: &str = "tidegate_cut";
/// Name prefixes of the transmitting and the receiving end of each veth pair.
const NAMES: [&str; 2] = ["tgcut", "tgrcv"];
/// The largest MTU of a veth interface with an XDP program, rounded down.
const MTU_MAX: u32 = 3_498;

/// The minimum MTU of the pair, because a sender may have a larger MTU than the interface. It fits in a
/// packet buffer of any supported size.
const MTU_MIN: u32 = 1_774;
const ETHERNET_LEN: u32 = 14;
const TAG_LEN: u32 = 4;

/// The GSO segmenter of one interface: a veth pair and the tc program that redirects into it. Dropping the
/// value removes both. After a `kill -9`, they remain until the interface is opened again.
#[derive(Debug)]
pub(crate) struct Cutter {
    device: u32,
    /// The veth end that receives the segmented packets.
    pub(crate) receives: CandidatePort,
    _program: Ebpf,
}

impl Cutter {
    /// Creates the segmenter for an interface, replacing any leftover one. Also returns the map that counts
    /// the packets that cannot be segmented.
    pub(crate) fn new(device: &CandidatePort) -> Result<(Cutter, Map), PortError> {
        let cannot = |source| PortError::Kernel {
            what: format!("GSO segmentation setup failed on {}", device.name),
            source,
        };
        if device.mtu > MTU_MAX {
            let said = format!(
                "the MTU is above {MTU_MAX}; lower the MTU, or disable GRO with `ethtool -K {} gro off`",
                device.name
            );
            return Err(cannot(io::Error::other(said)));
        }
        remove(device.ifindex);
        let [sends, receives] = &names(device.ifindex);
        netlink::make_veth([sends, receives], device.mtu.max(MTU_MIN)).map_err(cannot)?;
        for end in [sends, receives] {
            // The pair needs no addresses, but still works with them if IPv6 cannot be disabled.
            let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{end}/disable_ipv6"), "1");
        }
        let made = || {
            if !ethtool::send_vlan_tags(sends) {
                return Err(cannot(io::Error::other("the kernel refused a VLAN offload setting")));
            }
            let to = CandidatePort::find(&PortSelector::Name(sends.clone()))?.ifindex;
            let loaded = load(device, to).map_err(|error| cannot(io::Error::other(error)))?;
            Ok((CandidatePort::find(&PortSelector::Name(receives.clone()))?, loaded))
        };
        let (receives, (program, lost)) = made().inspect_err(|_| remove(device.ifindex))?;
        Ok((Cutter { device: device.ifindex, receives, _program: program }, lost))
    }

    /// Returns the length of the longest untagged frame that is a single packet on this interface.
    pub(crate) fn whole(device: &CandidatePort) -> u16 {
        frame_len(device.mtu)
    }

    /// Returns true if the veth pair still exists, and false if it is gone or the query fails.
    pub(crate) fn is_sound(&self) -> bool {
        CandidatePort::at(self.receives.ifindex).is_ok()
    }
}

impl Drop for Cutter {
    fn drop(&mut self) {
        remove(self.device);
    }
}

/// Removes the veth pair of the interface with this ifindex, if the pair exists.
pub(crate) fn remove(device: u32) {
    let _ = netlink::remove(&names(device)[0]);
}

/// Returns true if `name` is the name of either end of a segmenter's veth pair.
pub(crate) fn is_end(name: &str) -> bool {
    let number = NAMES.iter().find_map(|start| name.strip_prefix(start));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

fn names(device: u32) -> [String; 2] {
    NAMES.map(|start| format!("{start}{device}"))
}

fn frame_len(mtu: u32) -> u16 {
    u16::try_from(mtu + ETHERNET_LEN).unwrap_or(u16::MAX)
}

/// Attaches the program at the interface's tc ingress hook, which runs after XDP. Replaces a program left by
/// an earlier process.
fn load(device: &CandidatePort, to: u32) -> Result<(Ebpf, Map), EbpfError> {
    let mut bpf = EbpfLoader::new().load(OBJECT)?;
    let mut cutter = [0; 12];
    cutter[..4].copy_from_slice(&to.to_ne_bytes());
    cutter[4..10].copy_from_slice(&device.mac);
    cutter[10..].copy_from_slice(&frame_len(device.mtu.max(MTU_MIN) + TAG_LEN).to_ne_bytes());
    let map = bpf.map_mut("cutter").ok_or(ProgramError::NotLoaded)?;
    Array::<_, [u8; 12]>::try_from(map)?.set(0, cutter, 0)?;
    let lost = bpf.take_map("lost").ok_or(ProgramError::NotLoaded)?;
    let program = bpf.program_mut(PROGRAM).ok_or(ProgramError::NotLoaded)?;
    let program: &mut SchedClassifier = program.try_into()?;
    program.load()?;
    // These calls fail harmlessly if the qdisc already exists or there is no leftover program.
    let _ = tc::qdisc_add_clsact(&device.name);
    let _ = tc::qdisc_detach_program(&device.name, TcAttachType::Ingress, PROGRAM);
    program.attach(&device.name, TcAttachType::Ingress)?;
    Ok((bpf, lost))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an unrelated interface is mistaken for a segmenter's veth, or a name exceeds the kernel's
    // limit.
    #[test]
    fn ends_are_known_by_their_names() {
        assert!(names(u32::MAX).iter().all(|name| is_end(name) && name.len() < 16));
        assert!(!["tgcut", "tgcutter", "eth0", "tg7"].into_iter().any(is_end));
    }
}
