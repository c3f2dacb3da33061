//! The question and the answer of [`Forwarder::predict_flow`](super::Forwarder::predict_flow).

use crate::addr::{Addr, Mac, Tuple};
use crate::drops::DropReason;
use crate::engine::limits::LimitHit;
use crate::engine::path::PathRule;
use crate::names::ZoneId;
use crate::route::PortId;
use tidegate_rules::PolicyDecision;

/// A SYN, an ICMP request or a datagram that `explain` asks about.
#[derive(Clone, Copy, Debug)]
pub struct FlowQuery {
    pub tuple: Tuple,
    pub ingress: PortId,
    /// True if the source port is only an example, so that the packet matches no session and has no shard.
    pub is_source_port_assumed: bool,
}

/// One decision about a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowStep {
    ExistingSession,
    /// The rule that decides the path of that session.
    Path(PathRule),
    /// The tuple after the translation of the destination.
    Translation(Tuple),
    /// The source has passed the reverse-path check, or its zone has none.
    SourceAccepted,
    Route {
        port: PortId,
        next_hop: Addr,
    },
    Zones([ZoneId; 2]),
    /// The index of the `[[nat64]]` entry that matches.
    Nat64Entry(usize),
    Nat64Refused(Nat64Refusal),
    Rule(PolicyDecision),
    Uplink {
        port: PortId,
        next_hop: Addr,
        role: UplinkRole,
    },
    Neighbour(Mac),
    /// The limit that the flow reaches, if any.
    Limit(Option<LimitHit>),
    PublicSource(Addr),
}

/// The reason why NAT64 refuses a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nat64Refusal {
    SourceInPrefix,
    /// No router forwards packets to the IPv4 address.
    ReservedAddress,
    /// The well-known prefix cannot stand for the IPv4 address.
    PrivateAddress,
    /// The IPv4 address is a node's own, a virtual address, or a public address of NAT.
    OwnAddress,
    Protocol,
    Tunnel,
    NoEntry,
}

/// The packets that leave by a flow's uplink.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UplinkRole {
    Requests,
    RepliesByArrival,
    RepliesByBestRoute,
    /// The best route leads into another zone, so the replies are dropped.
    DroppedReplies,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowOutcome {
    Forwarded,
    /// The VPN gateway on the active node takes the packet.
    VpnGateway,
    /// The active node answers the ping.
    AnsweredPing,
    /// The packet comes from a tunnel, and is for the node itself.
    ThisNode,
    Dropped(DropReason),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlowPrediction {
    pub steps: Vec<FlowStep>,
    pub outcome: FlowOutcome,
}
