//! Has the kernel cut frames that hold several packets, for devices in the generic mode.
//!
//! There a program sees packets as the kernel's stack has them: merged on receipt (GRO), or as a sender on this machine left
//! them for a device to cut (TSO). The XDP program marks such a packet, and another one right behind it (bpf/cut.bpf.c) sends
//! it into a veth pair of the node's own. The other end of the pair has an XDP program and sockets like any port. So the
//! kernel must cut the packet on its way there, and does it as its sender meant.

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
/// What the names of all pairs' ends begin with: where packets go in, and where they come out.
const NAMES: [&str; 2] = ["tgcut", "tgrcv"];
/// Largest MTU of a veth end that has an XDP program, rounded down.
const MTU_MAX: u32 = 3_498;

/// An MTU that fits into every size of packet buffer: a sender may have a larger one than the device.
const MTU_MIN: u32 = 1_774;
const ETHERNET_LEN: u32 = 14;
const TAG_LEN: u32 = 4;

/// The pair of a device and the program that sends into it. Both go with the value; after a `kill -9` they stay until the
/// device is opened again.
#[derive(Debug)]
pub(crate) struct Cutter {
    device: u32,
    /// The end by which cut packets come.
    pub(crate) receives: CandidatePort,
    _program: Ebpf,
}

impl Cutter {
    /// Makes it, and a count of what it cannot cut.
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
            // Needs no addresses. It works with them, where this cannot be set.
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

    /// The longest frame of one packet of that device.
    pub(crate) fn whole(device: &CandidatePort) -> u16 {
        frame_len(device.mtu)
    }

    /// Whether its pair is still there.
    pub(crate) fn is_sound(&self) -> bool {
        CandidatePort::at(self.receives.ifindex).is_ok()
    }
}

impl Drop for Cutter {
    fn drop(&mut self) {
        remove(self.device);
    }
}

/// Removes the pair of a device, if there is one.
pub(crate) fn remove(device: u32) {
    let _ = netlink::remove(&names(device)[0]);
}

/// Whether an interface is an end of such a pair.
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

/// Puts the program behind the device's XDP program, in place of one that an earlier process left.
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
    // Where they are there already, or nothing is left, these fail.
    let _ = tc::qdisc_add_clsact(&device.name);
    let _ = tc::qdisc_detach_program(&device.name, TcAttachType::Ingress, PROGRAM);
    program.attach(&device.name, TcAttachType::Ingress)?;
    Ok((bpf, lost))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Red when an interface of somebody else counts as an end, or a name is longer than the kernel takes.
    #[test]
    fn ends_are_known_by_their_names() {
        assert!(names(u32::MAX).iter().all(|name| is_end(name) && name.len() < 16));
        assert!(!["tgcut", "tgcutter", "eth0", "tg7"].into_iter().any(is_end));
    }
}
