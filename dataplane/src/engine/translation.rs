//! What a session's translation does to its packets.

use crate::addr::Tuple;
use crate::engine::Verdict;
use crate::packet::{Packet, nat64};
use crate::route::PortId;

/// The kind of translation that a session can have. It follows from the families of its two hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Translation {
    /// The session's NAT tuple, if it has one, replaces the addresses and ports in the frame.
    Ipv4,
    /// Prefix translation, if a rule applies, replaces the addresses in the frame.
    Ipv6,
    /// Each packet gets a header of the other family, and so a new frame with another length.
    Nat64,
}

impl Translation {
    /// `real` has the addresses of the flow's two hosts.
    #[inline(always)]
    pub(in crate::engine) fn of_flow(real: &Tuple) -> Translation {
        match (real.src.is_v4(), real.dst.is_v4()) {
            (true, _) => Translation::Ipv4,
            (false, false) => Translation::Ipv6,
            (false, true) => Translation::Nat64,
        }
    }

    /// Returns the MTU to report to the sender, if the translated packet exceeds `egress_mtu` and must not be fragmented.
    #[inline(always)]
    pub(in crate::engine) fn mtu_to_report(self, packet: &Packet, egress_mtu: u32) -> Option<u32> {
        match self {
            Translation::Nat64 => nat64::mtu_to_report(packet, egress_mtu),
            _ => (u32::from(packet.ip_len()) > egress_mtu && packet.dont_fragment).then_some(egress_mtu),
        }
    }

    /// Returns the verdict of an ordinary packet that has left through `port`. NAT64 sends its new frame from the outbox.
    #[inline(always)]
    pub(in crate::engine) fn verdict_if_forwarded(self, port: PortId) -> Verdict {
        if self == Translation::Nat64 { Verdict::Consumed } else { Verdict::Transmit(port) }
    }

    /// Returns true if an ICMP error fits `egress_mtu` once it is translated. NAT64 truncates it.
    pub(in crate::engine) fn can_forward_error(self, error: &Packet, egress_mtu: u32) -> bool {
        self == Translation::Nat64 || u32::from(error.ip_len()) <= egress_mtu
    }
}
