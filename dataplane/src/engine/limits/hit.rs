//! Describes a new flow, and the limit that it has reached.

use crate::addr::{Addr, Tuple};
use crate::drops::DropReason;
use crate::names::ZoneId;
use ipnet::IpNet;
use tidegate_rules::{LimitId, PolicyDecision};

/// A flow that the policy permits and that has no session yet.
#[derive(Clone, Copy, Debug)]
pub struct NewFlow {
    pub from_zone: ZoneId,
    /// The tuple with the real addresses of both hosts: after destination NAT and before source NAT.
    pub tuple: Tuple,
    pub decision: PolicyDecision,
}

/// The kinds of limit. Each variant states the meaning of [`LimitHit::count`] and [`LimitHit::threshold`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum LimitKind {
    /// The session table is full. Both numbers are 0.
    TableFull,
    /// Only reserved slots are free. Both numbers are 0.
    #[strum(serialize = "table_reserved")]
    TableReserve,
    /// The sessions of a source address or an IPv6 /64, and its current fair share.
    SourceShare,
    /// The sessions to a destination address, and its current fair share.
    DestinationShare,
    /// The NAT ports that a source uses towards one server and port, and its current fair share.
    NatPortShare,
    /// No NAT port is free towards the server and port. Both numbers are 0.
    NatPortsExhausted,
    /// The sessions of a source, and `sessions_per_source` of a named limit or of `[limits]`.
    SessionsPerSource,
    /// The sessions to a destination address, and `sessions_per_destination`.
    SessionsPerDestination,
    /// The tokens that a source has used, and the `burst` of `new_per_source`.
    #[strum(serialize = "new_per_source")]
    NewSessionRate,
    /// The unfinished handshakes to a destination address, and `syn_flood`. The SYN is challenged.
    SynFlood,
}

impl LimitKind {
    pub const COUNT: usize = LimitKind::SynFlood as usize + 1;

    pub fn drop_reason(self) -> DropReason {
        match self {
            LimitKind::TableFull => DropReason::TableFull,
            LimitKind::TableReserve => DropReason::TableReserved,
            LimitKind::SourceShare | LimitKind::DestinationShare | LimitKind::NatPortShare => {
                DropReason::FairShare
            }
            LimitKind::NatPortsExhausted => DropReason::NatPortsExhausted,
            LimitKind::SessionsPerSource => DropReason::SourceLimit,
            LimitKind::SessionsPerDestination => DropReason::DestinationLimit,
            LimitKind::NewSessionRate => DropReason::RateLimit,
            LimitKind::SynFlood => DropReason::SynChallenged,
        }
    }

    /// Returns true if the limit counts by destination, and false if it counts by source or not at all.
    pub fn is_per_destination(self) -> bool {
        use LimitKind::{DestinationShare, NatPortsExhausted, SessionsPerDestination, SynFlood};
        matches!(self, DestinationShare | NatPortsExhausted | SessionsPerDestination | SynFlood)
    }
}

/// The reason why a flow has displaced no session although `aging.displace_idle` applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DisplacementObstacle {
    NotInSync,
    /// Handshakes and unanswered flows have used up their room.
    Flood,
    /// The source has too many of them. [`LimitHit::count`] is their number.
    FloodingSource,
    /// The source has a tenth of the table, and no idle session of its own.
    LargeSource,
    NoIdleSession,
}

/// A limit that a new flow has reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LimitHit {
    pub kind: LimitKind,
    pub from_zone: ZoneId,
    /// The flow's tuple, as in [`NewFlow::tuple`].
    pub tuple: Tuple,
    /// The length of the prefix by which an IPv6 source is counted.
    pub ipv6_prefix_len: u8,
    /// The current count. See [`LimitKind`].
    pub count: u32,
    /// The count from which flows are refused. See [`LimitKind`].
    pub threshold: u32,
    /// The `[[limit]]` that sets the threshold, if any.
    pub named_limit: Option<LimitId>,
    /// True if the flow is only reported, and not refused.
    pub is_log_only: bool,
    pub displacement_obstacle: Option<DisplacementObstacle>,
}

impl LimitHit {
    pub(in crate::engine) fn new(kind: LimitKind, flow: &NewFlow, count: u32, threshold: u32) -> LimitHit {
        LimitHit {
            kind,
            from_zone: flow.from_zone,
            tuple: flow.tuple,
            ipv6_prefix_len: 128,
            count,
            threshold,
            named_limit: None,
            is_log_only: false,
            displacement_obstacle: None,
        }
    }

    /// Returns the source prefix or the destination address whose sessions were counted.
    pub fn counted_prefix(&self) -> IpNet {
        let source: Addr = self.tuple.src;
        match self.kind.is_per_destination() {
            true => self.tuple.dst.to_ip().into(),
            false if source.is_v4() => source.to_ip().into(),
            false => IpNet::new(source.to_ip(), self.ipv6_prefix_len)
                .map_or_else(|_| source.to_ip().into(), |prefix| prefix.trunc()),
        }
    }
}
