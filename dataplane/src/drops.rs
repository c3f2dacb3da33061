//! Drop reasons and their counters, as printed by `tidegate drops`.

macro_rules! drop_reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)+) => {
        /// The reason for a drop. Each dropped packet is counted once, under one reason.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum DropReason { $($(#[doc = $doc])+ $variant,)+ }

        impl DropReason {
            /// Every reason, in the order of the counters.
            pub const ALL: &'static [DropReason] = &[$(DropReason::$variant,)+];

            /// The stable name that the CLI, JSON and metrics print.
            pub fn name(self) -> &'static str {
                match self { $(DropReason::$variant => $name,)+ }
            }

            /// Returns the description for operators.
            pub fn describe(self) -> &'static str {
                match self { $(DropReason::$variant => concat!($($doc),+),)+ }
            }
        }
    };
}

drop_reasons! {
    /// The frame is shorter than its Ethernet header.
    EthernetTruncated = "ethernet_truncated",
    /// The destination MAC address is not this node's. The frame is for another host, for the broadcast
    /// address, or for a multicast group that has no forwarding entry.
    NotForUs = "not_for_us",
    /// The EtherType is not IPv4, IPv6 or a VLAN tag.
    UnknownEtherType = "unknown_ethertype",
    /// A VLAN tag is truncated, or the frame has more than two tags.
    VlanMalformed = "vlan_malformed",
    /// The frame's VLAN is not configured as a `[[port]]`, or the frame has two VLAN tags.
    VlanTransit = "vlan_transit",
    /// The IPv4 header is truncated, has inconsistent lengths or has the wrong version.
    Ipv4Malformed = "ipv4_malformed",
    /// The IPv4 header checksum is invalid.
    Ipv4Checksum = "ipv4_checksum",
    /// An IPv4 option is malformed.
    Ipv4Options = "ipv4_options",
    /// The packet has an IPv4 source route option, which is not allowed (RFC 7126).
    Ipv4SourceRoute = "ipv4_source_route",
    /// The IPv6 header is truncated, has inconsistent lengths or has the wrong version.
    Ipv6Malformed = "ipv6_malformed",
    /// An IPv6 extension header is malformed or out of order, or the packet has more than eight extension
    /// headers.
    Ipv6Extensions = "ipv6_extensions",
    /// The packet has an IPv6 routing header that is of type 0 (RFC 5095) or has a non-zero Segments Left
    /// field.
    Ipv6RoutingHeader = "ipv6_routing_header",
    /// The source or destination address is not valid in a transit packet (RFC 1812, RFC 6890).
    Martian = "martian",
    /// The fragment's offset, length and flags are inconsistent.
    FragmentMalformed = "fragment_malformed",
    /// The first fragment does not contain the complete upper-layer header.
    FragmentTiny = "fragment_tiny",
    /// Fragments of the datagram overlap (RFC 5722). All later fragments of the datagram are dropped too.
    FragmentOverlap = "fragment_overlap",
    /// Fragments of the datagram contradict each other: two are marked as the last fragment, one extends past
    /// the end of the datagram, or their protocols differ. All later fragments of the datagram are dropped
    /// too.
    FragmentInconsistent = "fragment_inconsistent",
    /// The fragment is an exact duplicate of an earlier one.
    FragmentDuplicate = "fragment_duplicate",
    /// Too many fragments are already waiting for the first fragment of their datagram. There is a limit per
    /// datagram and a total limit.
    FragmentQueueFull = "fragment_queue_full",
    /// The first fragment of the datagram did not arrive in time (`fragments.timeout_ms`).
    FragmentTimeout = "fragment_timeout",
    /// The fragment cache was full (`fragments.datagrams`), so a datagram was evicted and its queued
    /// fragments were dropped.
    FragmentEvicted = "fragment_evicted",
    /// The fragment belongs to a datagram whose first fragment was not forwarded.
    FragmentUntracked = "fragment_untracked",
    /// The TCP header is truncated or has an invalid data offset.
    TcpMalformed = "tcp_malformed",
    /// The combination of TCP flags is invalid. SYN is set with FIN or RST, FIN is set with RST, or the
    /// segment has no SYN, RST or ACK flag.
    TcpFlags = "tcp_flags",
    /// The UDP header is truncated or has an invalid length.
    UdpMalformed = "udp_malformed",
    /// The SCTP header is truncated, or a chunk is malformed.
    SctpMalformed = "sctp_malformed",
    /// The ICMP message is truncated, or is a query with a non-zero code.
    IcmpMalformed = "icmp_malformed",
    /// The GRE or ESP header is truncated or has an unknown version.
    TunnelMalformed = "tunnel_malformed",
    /// The TCP, UDP, SCTP or ICMP checksum is invalid.
    L4Checksum = "l4_checksum",
    /// The source address and port are the same as the destination address and port (LAND attack).
    Land = "land",
    /// The packet is for one of this node's own addresses, but reached the dataplane instead of the kernel.
    ForThisNode = "for_this_node",
    /// The packet is for a virtual address, but either the address is active on another node or the packet is
    /// not a ping. These drops are usually harmless.
    VirtualAddress = "virtual_address",
    /// The packet is a fragment for the QUIC tunnel gateway, which does not accept fragments.
    GatewayFragment = "gateway_fragment",
    /// The ingress interface has no zone, or its zone is not declared in the policy.
    NoZone = "no_zone",
    /// The packet matches a session, but comes from or is routed into another zone.
    ZoneMismatch = "zone_mismatch",
    /// There is no route to the destination.
    NoRoute = "no_route",
    /// The route is of type `blackhole`, `unreachable` or `prohibit`, or the dataplane does not support the
    /// route.
    RouteRefused = "route_refused",
    /// The egress interface is down.
    PortDown = "port_down",
    /// The multicast packet arrived on the wrong interface. The `in` key of the `[[multicast]]` entry
    /// specifies the expected interface.
    MulticastWrongPort = "multicast_wrong_port",
    /// Another node in the cluster forwards this multicast stream.
    MulticastOtherNode = "multicast_other_node",
    /// One egress interface did not get its copy of a multicast packet. Either too many copies were needed at
    /// once, or no packet buffer was free.
    MulticastCopyLost = "multicast_copy_lost",
    /// The next hop did not reply to ARP or neighbour discovery in time.
    NeighbourUnresolved = "neighbour_unresolved",
    /// Too many packets are already waiting for ARP or neighbour discovery.
    NeighbourQueueFull = "neighbour_queue_full",
    /// The TTL or hop limit expired.
    TtlExpired = "ttl_expired",
    /// The packet exceeds the MTU of the egress interface and must not be fragmented.
    TooBig = "too_big",
    /// Denied by a rule.
    PolicyDeny = "policy_deny",
    /// Rejected by a rule; the sender was notified.
    PolicyReject = "policy_reject",
    /// No rule matched; the default is deny.
    PolicyDefault = "policy_default",
    /// The session was permitted earlier, but the active policy denies it.
    PolicyRevoked = "policy_revoked",
    /// The TCP packet matches no session and cannot start one (`tcp.syn_check`).
    TcpNoSession = "tcp_no_session",
    /// The TCP segment is outside the connection's window (`tcp.sequence_check`).
    TcpOutOfWindow = "tcp_out_of_window",
    /// The TCP RST is outside the connection's window (`tcp.rst_sequence_check`).
    TcpRstOutOfWindow = "tcp_rst_out_of_window",
    /// The TCP segment carries data before the handshake has completed (`tcp.strict_syn_check`).
    TcpEarlyData = "tcp_early_data",
    /// The ICMP error matches no session, or is inconsistent with the session that it refers to.
    IcmpErrorUnmatched = "icmp_error_unmatched",
    /// The ICMP reply matches no request.
    IcmpReplyUnmatched = "icmp_reply_unmatched",
    /// The session table is full.
    TableFull = "table_full",
    /// The session table is full except for its reserved slots (`limits.reserve_percent`).
    TableReserved = "table_reserved",
    /// Session slots or NAT ports are running out, and the flow's source or destination already has more than
    /// its fair share of them (`limits.fair_share`).
    FairShare = "fair_share",
    /// The source address has reached its session limit (`sessions_per_source`).
    SourceLimit = "source_limit",
    /// The destination address has reached its session limit (`sessions_per_destination`).
    DestinationLimit = "destination_limit",
    /// The source address opens new sessions faster than its limit allows (`new_per_source`).
    RateLimit = "rate_limit",
    /// The destination is under a SYN flood (`syn_flood`), so the SYN was answered with a challenge. A real
    /// client answers the challenge and repeats its SYN.
    SynChallenged = "syn_challenged",
    /// The route to the packet's source address does not lead into the zone from which the packet came.
    /// Either the zone sets `reverse_path`, or a flow to a public NAT address has the source address of a
    /// tunnel or of a connected inside network.
    ReversePath = "reverse_path",
    /// The packet was waiting for a peer to acknowledge its new session (`replication.setup_ack`). Either the
    /// wait timed out and the policy drops such packets or they are for a tunnel on another node, or the
    /// session ended first.
    SetupUnacknowledged = "setup_unacknowledged",
    /// Too many packets are already waiting for peers to acknowledge new sessions (`replication.setup_ack`).
    SetupQueueFull = "setup_queue_full",
    /// The packet had to be passed to the worker thread that handles its flow, but that worker's queue was
    /// full.
    HandoverFull = "handover_full",
    /// The transmit ring of the egress interface is full, the interface has no transmit queue, or no packet
    /// buffer was free for transmission.
    TransmitFull = "transmit_full",
    /// No NAT port is free on the flow's public addresses (`[[source_nat]]`): add addresses to the pool, or
    /// shorten session timeouts.
    NatPortsExhausted = "nat_ports_used",
    /// This node cannot allocate NAT ports yet: it has just started or joined the cluster, and is not in
    /// sync.
    NatNotReady = "nat_not_ready",
    /// The flow needs source NAT, but the egress interface has no virtual address or interface address that
    /// NAT can use.
    NatNoAddress = "nat_no_address",
    /// The flow needs NAT, but its protocol has no ports and cannot share a public address.
    NatNoPorts = "nat_no_ports",
    /// The packet is for a public NAT address but matches no session, or the packet belongs to a session but
    /// does not match that session's NAT mapping.
    NatMismatch = "nat_mismatch",
    /// The session is translated, and the uplink on which its public address is valid no longer has a route.
    /// The session ends unless the route returns within 3 seconds or another node takes over.
    UplinkLost = "uplink_lost",
    /// No policy is loaded.
    NoPolicy = "no_policy",
    /// This node stalled and may have missed a policy change. The node has not yet confirmed that its policy
    /// is up to date.
    PolicyStale = "policy_doubtful",
    /// This node drops new flows because its policy is out of date and another node already enforces the
    /// cluster's latest policy.
    PolicyBehind = "policy_behind",
    /// The source or destination address is blocked; `tidegate block` lists the blocks.
    Blocked = "blocked",
    /// An IPsec policy in the kernel (`ip xfrm policy`) forbids forwarding the packet in the clear, and
    /// Tidegate does not apply IPsec.
    IpsecRequired = "ipsec_required",
}

/// The number of drop reasons.
pub const DROP_REASON_COUNT: usize = DropReason::ALL.len();

/// One counter for each reason. The counters are not atomic, because each worker has its own set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DropCounters([u64; DROP_REASON_COUNT]);

impl Default for DropCounters {
    fn default() -> Self {
        DropCounters([0; DROP_REASON_COUNT])
    }
}

impl DropCounters {
    /// Counts one packet.
    #[inline]
    pub fn increment(&mut self, reason: DropReason) {
        self.0[reason as usize] += 1;
    }

    /// Returns the number of packets dropped for `reason`.
    pub fn get(&self, reason: DropReason) -> u64 {
        self.0[reason as usize]
    }

    /// Adds another worker's counts.
    pub fn add(&mut self, other: &DropCounters) {
        for (total, other_count) in self.0.iter_mut().zip(other.0) {
            *total += other_count;
        }
    }

    /// Sum over all reasons.
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Every reason with its count.
    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.iter().map(|r| (*r, self.get(*r)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct_and_in_order() {
        let mut names: Vec<_> = DropReason::ALL.iter().map(|r| r.name()).collect();
        for (i, r) in DropReason::ALL.iter().enumerate() {
            assert_eq!(*r as usize, i);
            assert!(r.describe().trim().ends_with('.'));
        }
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), DROP_REASON_COUNT);
    }
}
