//! Drop reasons and their counters, as printed by `tidegate drops`.

use crate::counters::Counters;

macro_rules! drop_reasons {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal $(=> $remedy:literal)?,)+) => {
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

            /// Returns the advice in the manual, as Markdown. It is empty if the operator has nothing to do.
            pub fn remedy(self) -> &'static str {
                match self { $(DropReason::$variant => concat!($($remedy)?),)+ }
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
    NotForUs = "not_for_us"
        => "These drops are usually harmless. To forward a multicast group, add a \
            [`[[multicast]]`](configuration.md#multicast) entry.",
    /// The EtherType is not IPv4, IPv6 or a VLAN tag.
    UnknownEtherType = "unknown_ethertype",
    /// A VLAN tag is truncated, or the frame has more than two tags.
    VlanMalformed = "vlan_malformed",
    /// The frame's VLAN is not configured as a `[[port]]`, or the frame has two VLAN tags.
    VlanTransit = "vlan_transit"
        => "To forward the VLAN, [configure it as a port](../operating/interfaces.md#vlans).",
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
    /// datagram and a total limit. With NAT64, too many UDP datagrams without a checksum may be incomplete.
    FragmentQueueFull = "fragment_queue_full",
    /// The first fragment of the datagram did not arrive in time (`fragments.timeout_ms`). With NAT64, it can be any
    /// fragment of a UDP datagram without a checksum.
    FragmentTimeout = "fragment_timeout",
    /// The fragment cache was full (`fragments.datagrams`), so a datagram was evicted and its queued
    /// fragments were dropped.
    FragmentEvicted = "fragment_evicted",
    /// The fragment belongs to a datagram whose first fragment was not forwarded.
    FragmentUntracked = "fragment_untracked"
        => "Look for the reason why the first fragment was dropped.",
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
    /// The TCP, UDP, SCTP or ICMP checksum is invalid. The fast path leaves most TCP and UDP checksums to the receiver.
    L4Checksum = "l4_checksum"
        => "If many of these packets come from senders on the same machine, check whether \
            [`partial_checksums`](configuration.md#port) is `false` on the ingress interface.",
    /// The source address and port are the same as the destination address and port (LAND attack).
    Land = "land",
    /// The packet is for one of this node's own addresses, but reached the dataplane instead of the kernel.
    ForThisNode = "for_this_node"
        => "These drops are expected briefly after an address is added to the node.",
    /// The packet is for an address on another node's firewall interface, and the `services` of the sender's zone
    /// do not permit it.
    PeerService = "peer_service"
        => "Add the service to [that zone](../operating/security.md#restrict-access-to-the-nodes).",
    /// The packet is for a virtual address, but either the address is active on another node or the packet is
    /// neither a ping nor for a virtual service. These drops are usually harmless.
    VirtualAddress = "virtual_address"
        => "To reach a program on a node, use the node's own address, or declare a `[[virtual_service]]`.",
    /// The packet is a fragment for the QUIC tunnel gateway, which does not accept fragments.
    GatewayFragment = "gateway_fragment"
        => "Check whether a device on the path ignores the \"don't fragment\" bit.",
    /// The ingress interface has no zone, or its zone is not declared in the policy.
    NoZone = "no_zone"
        => "Compare `zone` in `node.toml` with the `[[zone]]` entries in the policy.",
    /// The packet matches a session, but comes from or is routed into another zone.
    ZoneMismatch = "zone_mismatch"
        => "Check whether a route has changed. If none has, the source address is spoofed.",
    /// There is no route to the destination.
    NoRoute = "no_route"
        => "Check the route with `ip route get DESTINATION from SOURCE iif INTERFACE`. Its interface must \
            be a `[[port]]`.",
    /// The route is of type `blackhole`, `unreachable` or `prohibit`, or the dataplane does not support the
    /// route or its routing rule.
    RouteRefused = "route_refused"
        => "Check `ip route`, `ip rule` and `tidegate status`.",
    /// The egress interface is down.
    PortDown = "port_down"
        => "Check `tidegate port list`. See [Routes](limits.md#routes) for how to let another route take \
            over.",
    /// The multicast packet arrived on the wrong interface. The `in` key of the `[[multicast]]` entry
    /// specifies the expected interface.
    MulticastWrongPort = "multicast_wrong_port"
        => "In a cluster, this is usually harmless: a node sees the copies that another node forwards onto \
            a shared network. If the stream is not being forwarded, check `in` in the \
            [`[[multicast]]`](configuration.md#multicast) entry.",
    /// Another node in the cluster forwards this multicast stream.
    MulticastOtherNode = "multicast_other_node"
        => "No action is needed.",
    /// One egress interface did not get its copy of a multicast packet. Either too many copies were needed at
    /// once, or no packet buffer was free.
    MulticastCopyLost = "multicast_copy_lost"
        => "Raise [`frames.per_worker`](configuration.md#frames).",
    /// The next hop did not reply to ARP or neighbour discovery in time.
    NeighbourUnresolved = "neighbour_unresolved"
        => "The node waits for 2.5 s. Check the next hop with `ip neigh`.",
    /// Too many packets are already waiting for ARP or neighbour discovery.
    NeighbourQueueFull = "neighbour_queue_full"
        => "Look for an address scan, or a next hop that is down.",
    /// The TTL or hop limit expired.
    TtlExpired = "ttl_expired"
        => "These drops are normal during a traceroute. Otherwise, look for a routing loop.",
    /// The packet exceeds the MTU of the egress interface and must not be fragmented.
    TooBig = "too_big"
        => "The sender is notified if its flow is permitted. This also counts packets that are larger than \
            the ingress interface can forward. Check the path MTU, or clamp the TCP MSS with \
            [`mss.all_tcp`](policy.md#mss).",
    /// Denied by a rule.
    PolicyDeny = "policy_deny"
        => "Check the hit count of each rule with `tidegate policy show`.",
    /// Rejected by a rule; the sender was notified.
    PolicyReject = "policy_reject"
        => "Check the hit count of each rule with `tidegate policy show`.",
    /// No rule matched; the default is deny.
    PolicyDefault = "policy_default"
        => "Add a rule if the flow should pass. To [log](../operating/logs.md#session-logs) such flows, \
            set `default_deny = true` in `[log]`.",
    /// The session was permitted earlier, but the active policy denies it.
    PolicyRevoked = "policy_revoked"
        => "These drops are expected after a policy change.",
    /// The TCP packet matches no session and cannot start one (`tcp.syn_check`).
    TcpNoSession = "tcp_no_session"
        => "Check whether the session timed out or was cleared, or whether the SYN took another path.",
    /// The TCP segment is outside the connection's window (`tcp.sequence_check`).
    TcpOutOfWindow = "tcp_out_of_window"
        => "These segments are typically forged or very late. Leave the check enabled, because Tidegate \
            otherwise forwards forged segments.",
    /// The TCP RST is outside the connection's window (`tcp.rst_sequence_check`).
    TcpRstOutOfWindow = "tcp_rst_out_of_window",
    /// The TCP segment carries data before the handshake has completed (`tcp.strict_syn_check`).
    TcpEarlyData = "tcp_early_data",
    /// The ICMP error matches no session, or is inconsistent with the session that it refers to.
    IcmpErrorUnmatched = "icmp_error_unmatched"
        => "These drops are usually harmless.",
    /// The ICMP reply matches no request.
    IcmpReplyUnmatched = "icmp_reply_unmatched"
        => "Check whether the reply came too late. If ICMP sessions are [not \
            replicated](policy.md#replication), also check whether the request and the reply passed \
            through different nodes.",
    /// The session table is full.
    TableFull = "table_full"
        => "Raise [`table.capacity`](configuration.md#table), or shorten the session timeouts.",
    /// The session table is full except for its reserved slots (`limits.reserve_percent`).
    TableReserved = "table_reserved"
        => "See [What to do when a table is \
            full](../operating/full-tables.md#what-to-do-when-a-table-is-full).",
    /// Session slots or NAT ports are running out, and the flow's source or destination already has more than
    /// its fair share of them (`limits.fair_share`).
    FairShare = "fair_share"
        => "Run `tidegate status` to find the host. Block a source that misbehaves, or add capacity if the \
            load is legitimate.",
    /// The source address has reached its session limit (`sessions_per_source`).
    SourceLimit = "source_limit"
        => "Check the host, or raise the limit.",
    /// The destination address has reached its session limit (`sessions_per_destination`).
    DestinationLimit = "destination_limit"
        => "Check the server's clients with `tidegate top --by source`, or raise the limit.",
    /// The source address opens new sessions faster than its limit allows (`new_per_source`).
    RateLimit = "rate_limit"
        => "Check the host, or raise `new_per_source` or `burst`.",
    /// The packet exceeds the `bandwidth` or `bandwidth_per_source` of its session's limit.
    BandwidthLimit = "bandwidth_limit"
        => "These drops are expected, because they make the sender slow down. See \
            [Bandwidth limits](../operating/bandwidth.md).",
    /// The destination is under a SYN flood (`syn_flood`), so the SYN was answered with a challenge. A real
    /// client answers the challenge and repeats its SYN.
    SynChallenged = "syn_challenged"
        => "These drops are expected during a SYN flood. If there is no flood, raise `syn_flood`.",
    /// The packet's source address belongs to the firewall itself or to another zone, or the zone sets
    /// `reverse_path = true` and has no route to it.
    ReversePath = "reverse_path"
        => "`tidegate drops` names the latest source and its route. If the route is correct, the address is forged. \
            See [Reverse-path check](../operating/full-tables.md#reverse-path-check).",
    /// The packet was waiting for a peer to acknowledge its new session (`replication.setup_ack`). Either the
    /// wait timed out and the policy drops such packets or they are for a tunnel on another node, or the
    /// session ended first.
    SetupUnacknowledged = "setup_unacknowledged"
        => "Check `tidegate sync status` and the [`setup_ack` settings](../operating/session-replication.md).",
    /// Too many packets are already waiting for peers to acknowledge new sessions (`replication.setup_ack`).
    SetupQueueFull = "setup_queue_full"
        => "Check `tidegate sync status` and the [`setup_ack` settings](../operating/session-replication.md).",
    /// The packet had to be passed to the worker thread that handles its flow, but that worker's queue was
    /// full.
    HandoverFull = "handover_full"
        => "Add [workers](configuration.md#workers), or give the workers dedicated CPUs.",
    /// The transmit ring of the egress interface is full, the interface has no transmit queue, or no packet
    /// buffer was free for transmission.
    TransmitFull = "transmit_full"
        => "Check whether the egress link is saturated. If `tidegate_worker_pool_empty_total` also grows, \
            raise [`frames.per_worker`](configuration.md#frames).",
    /// No NAT port is free on the flow's public addresses (`[[source_nat]]`): add addresses to the pool, or
    /// shorten session timeouts.
    NatPortsExhausted = "nat_ports_used"
        => "The sender receives an ICMP \"administratively prohibited\" error.",
    /// This node cannot allocate NAT ports yet: it has just started or joined the cluster, and is not in
    /// sync.
    NatNotReady = "nat_not_ready"
        => "Wait until the node is in sync. `tidegate status` shows what the node is waiting for.",
    /// The flow needs source NAT, but the egress interface has no virtual address or interface address that
    /// NAT can use.
    NatNoAddress = "nat_no_address"
        => "Add a virtual IPv4 address on the egress interface. This address must not belong to a NAT pool \
            or a `[[static_nat]]` entry.",
    /// The flow needs NAT, but its protocol has no ports and cannot share a public address.
    NatNoPorts = "nat_no_ports"
        => "Give the host its own public address with `[[static_nat]]`. If the remote side has a route \
            back to the host, you can instead exempt the traffic from NAT with `address = \"keep\"`.",
    /// The packet has an address in a NAT64 prefix, but NAT64 does not translate it: no `[[nat64]]` entry matches, the
    /// IPv4 address is reserved or belongs to a node, the source is in the prefix, or the kind of packet is not supported.
    Nat64Refused = "nat64_refused"
        => "`tidegate explain` gives the reason. See \
            [what does not work](../operating/ipv6-only.md#what-does-not-work).",
    /// The packet is for a public NAT address but matches no session, or the packet belongs to a session but
    /// does not match that session's NAT mapping.
    NatMismatch = "nat_mismatch"
        => "No action is usually needed. Most of these packets are scans of your public addresses, or late \
            replies.",
    /// The session can no longer use its uplink, and its public address is not valid on the best route. It ends
    /// after 3 seconds if its host can start again there, and otherwise waits.
    UplinkLost = "uplink_lost"
        => "These drops are expected briefly after a provider fails. Check `ip route` and the provider's \
            link.",
    /// No policy is loaded.
    NoPolicy = "no_policy"
        => "Run `tidegate status` to see why no policy is loaded.",
    /// This node stalled and may have missed a policy change. The node has not yet confirmed that its policy
    /// is up to date.
    PolicyStale = "policy_doubtful"
        => "These drops are expected for a fraction of a second after a stall, and affect existing \
            sessions too.",
    /// This node drops new flows because its policy is out of date and another node already enforces the
    /// cluster's latest policy.
    PolicyBehind = "policy_behind"
        => "Run `tidegate status` to see why the node is behind.",
    /// The source or destination address is blocked; `tidegate block` lists the blocks.
    Blocked = "blocked"
        => "The list shows who blocked the address, and why.",
    /// An IPsec policy in the kernel (`ip xfrm policy`) forbids forwarding the packet in the clear, and
    /// Tidegate does not apply IPsec.
    IpsecRequired = "ipsec_required"
        => "Check `ip xfrm policy`. Use a [service namespace](../operating/namespaces.md), or add a bypass \
            policy.",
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

impl Counters for DropCounters {
    fn combine(&mut self, other: &DropCounters, operation: fn(u64, u64) -> u64) {
        self.0.combine(&other.0, operation);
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
        self.combine(other, u64::wrapping_add);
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
