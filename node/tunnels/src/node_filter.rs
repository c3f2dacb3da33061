//! The stateful filter between the tunnels and the node's own programs.
//!
//! The filter does not use nftables, so the node stays closed if nftables is missing or its ruleset is flushed.

use std::collections::BTreeMap;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::packet::{Fragment, FragmentInfo, L4, Packet, tcp_flags};
use tidegate_dataplane::time::Now;

/// Number of entries in each of a table's two generations.
const ENTRIES_PER_GENERATION: usize = 16_384;
/// How long segments are accepted after the node last sent one. This is the default of Linux's conntrack.
const TCP_TIMEOUT_MS: u64 = 5 * 24 * 3_600_000;
/// How long replies of other protocols are accepted after the node last sent a packet.
const DATAGRAM_TIMEOUT_MS: u64 = 180_000;
/// How long the other fragments of a datagram are accepted after its first fragment.
const FRAGMENT_TIMEOUT_MS: u64 = 2_000;

/// A bounded set of tuples that expire. When the current generation is full, the previous one is forgotten.
#[derive(Default)]
struct ExpiringTuples {
    current: BTreeMap<Tuple, Now>,
    previous: BTreeMap<Tuple, Now>,
}

impl ExpiringTuples {
    fn insert(&mut self, tuple: Tuple, now: Now, timeout_ms: u64) {
        if self.current.len() >= ENTRIES_PER_GENERATION {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(tuple, Now(now.0 + timeout_ms));
    }

    fn contains(&self, tuple: &Tuple, now: Now) -> bool {
        self.current.get(tuple).or_else(|| self.previous.get(tuple)).is_some_and(|expiry| now.0 < expiry.0)
    }
}

/// The part of the policy and of the kernel's state that concerns traffic between the tunnels and the node.
pub trait NodeAccess: Send + Sync {
    /// Returns true if `address` is one of the node's own addresses, or has a virtual service.
    fn is_node_address(&self, address: Addr) -> bool;
    /// Returns true if the `services` of the sender's zone permit this flow from a tunnel to the node.
    fn permits(&self, flow: &Tuple) -> bool;
    /// Counts a packet that the filter has refused.
    fn count_refusal(&self);
}

/// Admits packets for the permitted services, and replies to the node's own packets.
#[derive(Default)]
pub(crate) struct NodeFilter {
    /// The tuples of the expected replies.
    replies: ExpiringTuples,
    /// The datagrams whose first fragment was admitted.
    datagrams: ExpiringTuples,
}

impl NodeFilter {
    /// Records a packet that the node sends into a tunnel, so that its replies are admitted.
    pub(crate) fn record_outbound(&mut self, packet: &Packet, access: &dyn NodeAccess, now: Now) {
        const SYN_ACK: u8 = tcp_flags::SYN | tcp_flags::ACK;
        let reply: Tuple = packet.tuple.reversed();
        // The answers of a permitted service need no entry, and a peer could fill the table by provoking them.
        // Established TCP connections are recorded regardless, so that they survive a change of `services`.
        match packet.l4_info {
            L4::Tcp(segment) if segment.flags & tcp_flags::RST != 0 || segment.flags & SYN_ACK == SYN_ACK => {
            }
            L4::Tcp(_) => self.replies.insert(reply, now, TCP_TIMEOUT_MS),
            L4::IcmpQuery { is_reply: true }
            | L4::IcmpError(_)
            | L4::IcmpOther { .. }
            | L4::LaterFragment => {}
            _ if access.permits(&reply) => {}
            _ => self.replies.insert(reply, now, DATAGRAM_TIMEOUT_MS),
        }
    }

    /// Returns true if a packet from a tunnel may reach the node. Records an admitted first fragment.
    pub(crate) fn admit_inbound(&mut self, packet: &Packet, access: &dyn NodeAccess, now: Now) -> bool {
        if let Fragment::Later(fragment) = &packet.fragmentation {
            return self.datagrams.contains(&datagram_key(packet, fragment), now);
        }
        let is_expected = |flow: &Tuple| self.replies.contains(flow, now) || access.permits(flow);
        let is_admitted: bool = match packet.l4_info {
            // A new connection is never a reply, even if it reuses the ports of an earlier one.
            L4::Tcp(segment) if segment.flags & (tcp_flags::SYN | tcp_flags::ACK) == tcp_flags::SYN => {
                access.permits(&packet.tuple)
            }
            L4::IcmpError(error) => {
                error.quoted_tuple.src == packet.tuple.dst && is_expected(&error.quoted_tuple.reversed())
            }
            _ => is_expected(&packet.tuple),
        };
        if is_admitted && let Fragment::First(fragment) = &packet.fragmentation {
            self.datagrams.insert(datagram_key(packet, fragment), now, FRAGMENT_TIMEOUT_MS);
        }
        is_admitted
    }
}

/// Returns a tuple that identifies a fragment's datagram. The ports hold the identification.
fn datagram_key(packet: &Packet, fragment: &FragmentInfo) -> Tuple {
    Tuple {
        src_port: (fragment.id >> 16) as u16,
        dst_port: fragment.id as u16,
        protocol: fragment.next_header,
        ..packet.tuple
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::addr::proto;
    use tidegate_dataplane::packet::{IcmpError, TcpHeaderFields};

    /// Permits the destination port 53.
    struct OnlyDns;

    impl NodeAccess for OnlyDns {
        fn is_node_address(&self, _: Addr) -> bool {
            true
        }

        fn permits(&self, flow: &Tuple) -> bool {
            flow.dst_port == 53
        }

        fn count_refusal(&self) {}
    }

    fn udp_from_peer(src_port: u16, dst_port: u16) -> Packet {
        let (src, dst) = (Addr::from_v4([10, 98, 0, 1]), Addr::from_v4([10, 0, 0, 1]));
        Packet {
            l3_offset: 14,
            l4_offset: 34,
            ip_end_offset: 60,
            is_v4: true,
            ttl: 64,
            dont_fragment: false,
            has_vlan: false,
            fragmentation: Fragment::Unfragmented,
            tuple: Tuple { src, dst, src_port, dst_port, protocol: proto::UDP },
            l4_info: L4::Udp,
            pending_checksum: None,
            pending_sctp_crc: None,
        }
    }

    fn tcp_from_peer(flags: u8) -> Packet {
        let packet = udp_from_peer(5_000, 22);
        let l4_info = L4::Tcp(TcpHeaderFields { flags, ..TcpHeaderFields::default() });
        Packet { tuple: Tuple { protocol: proto::TCP, ..packet.tuple }, l4_info, ..packet }
    }

    fn from_node(packet: Packet) -> Packet {
        Packet { tuple: packet.tuple.reversed(), ..packet }
    }

    #[test]
    fn only_services_and_recent_replies_are_admitted() {
        let (mut filter, reply) = (NodeFilter::default(), udp_from_peer(514, 40_000));
        let quoted_tuple = reply.tuple.reversed();
        let l4_info = L4::IcmpError(IcmpError { icmp_type: 3, code: 3, quoted_tuple, quoted_tcp_seq: None });
        let packets = [udp_from_peer(9, 53), reply, Packet { l4_info, ..reply }, udp_from_peer(515, 40_000)];
        let admitted =
            |filter: &mut NodeFilter, at| packets.map(|it| filter.admit_inbound(&it, &OnlyDns, Now(at)));
        assert_eq!(admitted(&mut filter, 0), [true, false, false, false]);
        filter.record_outbound(&from_node(reply), &OnlyDns, Now(0));
        assert_eq!(admitted(&mut filter, 1), [true, true, true, false]);
        assert_eq!(admitted(&mut filter, DATAGRAM_TIMEOUT_MS), [true, false, false, false]);
    }

    #[test]
    fn old_connection_admits_no_new_one() {
        // Fails if a peer can reconnect to a service that was removed, by reusing its source port.
        let (mut filter, segment) = (NodeFilter::default(), tcp_from_peer(tcp_flags::ACK));
        assert!(!filter.admit_inbound(&segment, &OnlyDns, Now(0)));
        filter.record_outbound(&from_node(segment), &OnlyDns, Now(0));
        assert!(filter.admit_inbound(&segment, &OnlyDns, Now(1)));
        assert!(!filter.admit_inbound(&tcp_from_peer(tcp_flags::SYN), &OnlyDns, Now(1)));
    }

    #[test]
    fn later_fragments_follow_the_first() {
        for (port, is_admitted) in [(53, true), (54, false)] {
            let mut filter = NodeFilter::default();
            let info =
                FragmentInfo { id: 7, offset: 0, len: 8, more_fragments: true, next_header: proto::UDP };
            let first = Packet { fragmentation: Fragment::First(info), ..udp_from_peer(9, port) };
            let later = |id| Packet {
                fragmentation: Fragment::Later(FragmentInfo { id, offset: 8, ..info }),
                l4_info: L4::LaterFragment,
                ..udp_from_peer(0, 0)
            };
            let verdicts = [first, later(7), later(8)].map(|it| filter.admit_inbound(&it, &OnlyDns, Now(0)));
            assert_eq!(verdicts, [is_admitted, is_admitted, false]);
        }
    }

    #[test]
    fn only_own_flows_evict_entries() {
        // Fails if the table is unbounded, or if a peer's queries displace the node's own flows.
        let (mut filter, reply) = (NodeFilter::default(), udp_from_peer(514, 40_000));
        filter.record_outbound(&from_node(reply), &OnlyDns, Now(0));
        for (local_port, is_kept) in [(53, true), (54, false)] {
            for port in 0..=u16::MAX {
                filter.record_outbound(&from_node(udp_from_peer(port, local_port)), &OnlyDns, Now(0));
            }
            assert_eq!(filter.admit_inbound(&reply, &OnlyDns, Now(1)), is_kept);
        }
    }
}
