//! The veth pair that connects an interface in TC mode to the workers.
//!
//! The TC program redirects transit packets into the outer end. The kernel then segments them, completes their
//! checksums and puts their VLAN tags into the frame. The inner end has the XDP program and the AF_XDP sockets.

use crate::error::PortError;
use crate::port::{InterfaceInfo, PortSelector};
use crate::{ethtool, netlink};
use std::io;

/// Name prefixes of the outer and the inner end. They also identify a pair that an earlier run left.
const NAME_PREFIXES: [&str; 2] = ["tgcut", "tgrcv"];
/// The largest MTU of a veth interface with a single-buffer XDP program, rounded down.
pub(crate) const SINGLE_BUFFER_MTU: u32 = 3_498;
/// With a multi-buffer program, the pair also carries frames that the sockets cannot hold. The program truncates
/// them, so that their senders learn the path MTU.
const MULTI_BUFFER_MTU: u32 = 65_000;
/// The work that the outer end must not leave to its peer.
const TRANSMIT_OFFLOADS: [&str; 4] =
    ["tx-checksum-ip-generic", "tx-checksum-sctp", "tx-vlan-hw-insert", "tx-vlan-stag-hw-insert"];

/// Dropping the value deletes the pair. After a `kill -9`, the pair remains until its interface is opened or released.
#[derive(Debug)]
pub(crate) struct InternalPair {
    pub(crate) outer: InterfaceInfo,
    pub(crate) inner: InterfaceInfo,
}

impl InternalPair {
    /// Creates the pair for an interface, in place of any leftover one.
    pub(crate) fn create(
        device: &InterfaceInfo,
        has_frags_program: bool,
        queues: u32,
    ) -> Result<InternalPair, PortError> {
        let setup_error = |source: io::Error| PortError::KernelRequestFailed {
            context: format!("cannot create the veth pair that {} needs in TC mode", device.name),
            source,
        };
        remove(device.ifindex);
        let [outer, inner]: [String; 2] = names(device.ifindex);
        let mtu: u32 = if has_frags_program { MULTI_BUFFER_MTU } else { SINGLE_BUFFER_MTU };
        netlink::create_veth_pair([&outer, &inner], mtu, queues).map_err(setup_error)?;
        let find = |name: String| {
            InterfaceInfo::find(&PortSelector::Name(name)).map(|end| InterfaceInfo { mtu, ..end })
        };
        let pair = InternalPair { outer: find(outer)?, inner: find(inner)? };
        pair.restore_settings().map_err(setup_error)?;
        Ok(pair)
    }

    /// Sets the MTUs and offloads that differ from what the pair needs. A new pair would not help against a udev rule.
    pub(crate) fn restore_settings(&self) -> io::Result<()> {
        let [outer, inner] = [&self.outer, &self.inner].map(|end| netlink::get_link(end.ifindex));
        let (outer, inner) = outer?.zip(inner?).ok_or(io::ErrorKind::NotFound)?;
        // With GRO, the outer end accepts the frames that XDP programs redirect to the inner end.
        for (features, is_on) in [(&TRANSMIT_OFFLOADS[..], false), (&["rx-gro"], true)] {
            if ethtool::set_features(&outer.name, features, is_on) != Some(true) {
                return Err(io::Error::other("the kernel refused an offload setting"));
            }
        }
        [outer, inner]
            .iter()
            .filter(|end| end.mtu != self.outer.mtu)
            .try_for_each(|end| netlink::set_mtu(end.ifindex, self.outer.mtu))
    }
}

impl Drop for InternalPair {
    fn drop(&mut self) {
        let _ = netlink::delete_link(&self.outer.name);
    }
}

/// Returns the inner end of an interface's pair, which another process may have created.
pub(crate) fn find_inner_end(ifindex: u32) -> Option<InterfaceInfo> {
    let [_, inner]: [String; 2] = names(ifindex);
    InterfaceInfo::find(&PortSelector::Name(inner)).ok()
}

/// Deletes the pair of an interface, and those of interfaces that no longer exist.
pub(crate) fn remove(ifindex: u32) {
    let links = netlink::list_links().unwrap_or_default();
    for served in links.iter().filter_map(|link| served_ifindex(&link.name)) {
        if served == ifindex || links.iter().all(|link| link.ifindex != served) {
            let _ = netlink::delete_link(&names(served)[0]);
        }
    }
}

/// If `name` is an end of a pair, returns the ifindex of the interface that the pair serves.
pub(crate) fn served_ifindex(name: &str) -> Option<u32> {
    NAME_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix))?.parse().ok()
}

fn names(ifindex: u32) -> [String; 2] {
    NAME_PREFIXES.map(|prefix| format!("{prefix}{ifindex}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an unrelated interface is mistaken for an end of a pair, or a name exceeds the kernel's limit.
    #[test]
    fn veth_ends_are_recognised_by_name() {
        assert!(names(u32::MAX).iter().all(|name| served_ifindex(name) == Some(u32::MAX) && name.len() < 16));
        assert_eq!(["tgcut", "tgcutter", "eth0", "tg7"].map(served_ifindex), [None; 4]);
    }
}
