//! The session filter shared by the list, summary, clear and watch commands (J10, J11).
//!
//! Matching has two stages, [`SessionFilter::matches_hot_fields`] and then
//! [`SessionFilter::matches_cold_fields`], so that a table scan reads a session's cold cache lines only if
//! its hot cache line matches.

use crate::addr::{Addr, Tuple};
use crate::engine::state::borrowers::Inspector;
use crate::engine::state::dummy_sessions::DUMMY_DESTINATION_ADDRESS;
use crate::engine::state::session_events::SessionEvent;
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::PortId;
use crate::session::owner::ClusterLivenessView;
use crate::session::record::{SessionId, cold_flag};
use crate::session::{Direction, State};
use crate::table::SlotId;
use crate::time::Now;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::PolicyDecision;

/// An inclusive range of transport-layer ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortFilter {
    pub first_port: u16,
    pub last_port: u16,
}

impl PortFilter {
    fn contains(self, port: u16) -> bool {
        (self.first_port..=self.last_port).contains(&port)
    }
}

/// An inclusive numeric range. A bound of `None` is not checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InclusiveBounds {
    pub min: Option<u64>,
    pub max: Option<u64>,
}

impl InclusiveBounds {
    fn is_set(self) -> bool {
        self.min.is_some() || self.max.is_some()
    }

    fn contains(self, n: u64) -> bool {
        self.min.is_none_or(|min| min <= n) && self.max.is_none_or(|max| n <= max)
    }
}

/// Selects sessions by owner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum OwnerFilter {
    /// Sessions of any owner.
    #[default]
    Any,
    /// Sessions that this node owns according to its own cluster view.
    ThisNode,
    /// Sessions that this node (the view's `local`) owns according to another node's cluster view. This lets
    /// several nodes answer a query from the same view.
    ThisNodeInView(Arc<ClusterLivenessView>),
}

/// Specifies how a filter treats child sessions: FTP data connections that the ALG admitted for a parent
/// control session (J10, J12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ChildSessionFilter {
    /// Children match like any other session.
    #[default]
    Included,
    /// Only children match.
    Only,
    /// Children do not match, but clearing a parent also ends its children.
    ClearedWithParent,
    /// Children do not match, and clearing a parent leaves its children running.
    Excluded,
}

/// Criteria for selecting sessions. A session must meet all criteria, and `None` matches anything. Addresses
/// and ports refer to the original direction, and must match either all before NAT or all after NAT.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionFilter {
    pub id: Option<SessionId>,
    /// Upper-layer protocol number.
    pub protocol: Option<u8>,
    /// `true` selects IPv4 and `false` selects IPv6.
    pub is_v4: Option<bool>,
    pub source: Option<IpNet>,
    pub destination: Option<IpNet>,
    pub source_port: Option<PortFilter>,
    pub destination_port: Option<PortFilter>,
    /// Matches the source zone or the destination zone.
    pub zone: Option<ZoneId>,
    pub state: Option<State>,
    /// Matches the ingress or egress interface of either direction.
    pub port: Option<PortId>,
    /// Matches any of these rules. An empty list matches nothing.
    pub rules: Option<Vec<RuleId>>,
    /// Matches any of these applications. An empty list matches nothing.
    pub applications: Option<Vec<AppId>>,
    /// Time since the session was created.
    pub duration_ms: InclusiveBounds,
    /// Time until the session expires. The timeout `never` counts as `u64::MAX`.
    pub remaining_ms: InclusiveBounds,
    /// Total packets in both directions.
    pub total_packets: InclusiveBounds,
    /// Total bytes in both directions.
    pub total_bytes: InclusiveBounds,
    pub child_session_filter: ChildSessionFilter,
    /// Selects by session owner. Ignored when filtering events.
    pub session_owner_filter: OwnerFilter,
}

/// The session fields that the first stage of a filter checks. They are all in the session's hot cache line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HotFilterFields {
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Ingress zone of each direction.
    pub zones: [ZoneId; 2],
    pub state: State,
}

/// The session fields that the second stage of a filter checks. They require the session's cold cache lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ColdFilterFields {
    pub id: SessionId,
    /// The rule that permits the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// True if the FTP ALG opened the session.
    pub is_alg_child: bool,
    /// The known ingress and egress interfaces of both directions.
    pub ingress_and_egress_interfaces: [Option<PortId>; 4],
    /// Time since the session was created.
    pub duration_ms: u64,
    /// Time until the session expires, or `None` for the timeout `never`.
    pub remaining_ms: Option<u64>,
    /// Total packets in both directions.
    pub packets: u64,
    /// Total bytes in both directions.
    pub bytes: u64,
}

/// The fields that a filter can check on a packet that has no session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct SessionlessPacket {
    /// `None` for a non-IP packet.
    pub(in crate::engine) tuple: Option<Tuple>,
    /// Source and destination zone, if known.
    pub(in crate::engine) zones: [Option<ZoneId>; 2],
    pub(in crate::engine) ingress_and_egress_interfaces: [Option<PortId>; 2],
    /// The rule that denied the packet. `application` is the application that the packet matched.
    pub(in crate::engine) rule: Option<RuleId>,
    pub(in crate::engine) application: Option<AppId>,
}

fn net_contains(net: &IpNet, addr: Addr) -> bool {
    match (net, addr.to_ip()) {
        (IpNet::V4(n), IpAddr::V4(a)) => n.contains(&a),
        (IpNet::V6(n), IpAddr::V6(a)) => n.contains(&a),
        _ => false,
    }
}

/// Returns the result of an optional check. An unset criterion (`None`) passes.
fn criterion_passes_or_is_unset(check: Option<bool>) -> bool {
    check.unwrap_or(true)
}

impl SessionFilter {
    /// Returns true if the session meets all first-stage criteria: tuple, state and zone.
    pub fn matches_hot_fields(&self, fields: &HotFilterFields) -> bool {
        self.matches_tuple(&fields.tuple)
            && criterion_passes_or_is_unset(self.state.map(|s| s == fields.state))
            && criterion_passes_or_is_unset(self.zone.map(|z| fields.zones.contains(&z)))
    }

    fn matches_tuple(&self, tuple: &Tuple) -> bool {
        criterion_passes_or_is_unset(self.protocol.map(|p| p == tuple.protocol))
            && criterion_passes_or_is_unset(self.is_v4.map(|v4| v4 == tuple.src.is_v4()))
            && criterion_passes_or_is_unset(self.source.as_ref().map(|n| net_contains(n, tuple.src)))
            && criterion_passes_or_is_unset(self.destination.as_ref().map(|n| net_contains(n, tuple.dst)))
            && criterion_passes_or_is_unset(self.source_port.map(|r| r.contains(tuple.src_port)))
            && criterion_passes_or_is_unset(self.destination_port.map(|r| r.contains(tuple.dst_port)))
    }

    /// Returns true if the filter checks times or counters, so that a session can start or stop matching
    /// during its lifetime.
    pub fn depends_on_times_or_counters(&self) -> bool {
        [self.duration_ms, self.remaining_ms, self.total_packets, self.total_bytes].iter().any(|b| b.is_set())
    }

    /// Returns true if the filter matches a packet that has no session. A filter on any session-only field
    /// never matches.
    pub(in crate::engine) fn matches_sessionless(&self, packet: &SessionlessPacket) -> bool {
        let filters_session = self.id.is_some()
            || self.state.is_some()
            || self.child_session_filter == ChildSessionFilter::Only;
        let filters_addresses = self.source.is_some() || self.destination.is_some() || self.is_v4.is_some();
        let filters_service = self.protocol.is_some() || self.source_port.or(self.destination_port).is_some();
        !filters_session
            && !self.depends_on_times_or_counters()
            && packet.tuple.map_or(!filters_addresses && !filters_service, |tuple| self.matches_tuple(&tuple))
            && criterion_passes_or_is_unset(self.zone.map(|z| packet.zones.contains(&Some(z))))
            && criterion_passes_or_is_unset(
                self.port.map(|port| packet.ingress_and_egress_interfaces.contains(&Some(port))),
            )
            && criterion_passes_or_is_unset(
                self.rules.as_ref().map(|r| packet.rule.is_some_and(|rule| r.contains(&rule))),
            )
            && criterion_passes_or_is_unset(
                self.applications.as_ref().map(|a| packet.application.is_some_and(|app| a.contains(&app))),
            )
    }

    /// Returns true if the event's session matches the filter, before or after NAT.
    pub fn matches_event(&self, event: &SessionEvent) -> bool {
        let cold_fields = ColdFilterFields {
            id: event.id,
            rule: event.rule,
            application: event.application,
            is_alg_child: event.is_alg_child,
            ingress_and_egress_interfaces: [
                event.ingress_and_egress_ports[0],
                event.ingress_and_egress_ports[1],
                None,
                None,
            ],
            duration_ms: event.occurred_at.ms_since(event.created_at),
            remaining_ms: event.remaining_timeout_ms,
            packets: event.packets_by_direction[0].saturating_add(event.packets_by_direction[1]),
            bytes: event.bytes_by_direction[0].saturating_add(event.bytes_by_direction[1]),
        };
        let is_match = |tuple| {
            self.matches_hot_fields(&HotFilterFields { tuple, zones: event.zones, state: event.state })
        };
        let nat_tuple: Option<Tuple> = event.nat_endpoints.map(|it| it.tuple(event.tuple.protocol));
        (is_match(event.tuple) || nat_tuple.is_some_and(|it| matches_translated(&event.tuple, it, is_match)))
            && self.matches_cold_fields(&cold_fields)
    }

    /// Returns true if the filter has second-stage criteria.
    pub fn needs_cold_fields(&self) -> bool {
        self.id.is_some()
            || self.port.is_some()
            || self.rules.is_some()
            || self.applications.is_some()
            || self.child_session_filter != ChildSessionFilter::Included
            || self.depends_on_times_or_counters()
    }

    /// Returns true if the session meets all second-stage criteria.
    pub fn matches_cold_fields(&self, fields: &ColdFilterFields) -> bool {
        criterion_passes_or_is_unset(self.id.map(|id| id == fields.id))
            && criterion_passes_or_is_unset(
                self.port.map(|p| fields.ingress_and_egress_interfaces.contains(&Some(p))),
            )
            && criterion_passes_or_is_unset(self.rules.as_ref().map(|r| r.contains(&fields.rule)))
            && criterion_passes_or_is_unset(
                self.applications.as_ref().map(|a| a.contains(&fields.application)),
            )
            && match self.child_session_filter {
                ChildSessionFilter::Included => true,
                ChildSessionFilter::Only => fields.is_alg_child,
                ChildSessionFilter::ClearedWithParent | ChildSessionFilter::Excluded => !fields.is_alg_child,
            }
            && self.duration_ms.contains(fields.duration_ms)
            && self.remaining_ms.contains(fields.remaining_ms.unwrap_or(u64::MAX))
            && self.total_packets.contains(fields.packets)
            && self.total_bytes.contains(fields.bytes)
    }
}

/// Returns true if a session's NAT tuple matches. With NAT64, so may its client together with its IPv4 server.
fn matches_translated(original: &Tuple, nat_tuple: Tuple, is_match: impl Fn(Tuple) -> bool) -> bool {
    let real = Tuple { src: original.src, src_port: original.src_port, ..nat_tuple };
    is_match(nat_tuple) || real.is_nat64() && is_match(real)
}

impl Inspector<'_> {
    /// Returns true if the session in `slot` matches the filter.
    pub(in crate::engine) fn matches_filter(&self, slot: SlotId, filter: &SessionFilter, now: Now) -> bool {
        let hot = self.sessions.hot(slot);
        let hot_fields = HotFilterFields {
            tuple: self.sessions.original_tuple(slot),
            zones: hot.ingress_zones,
            state: State::from_u8(hot.connection_state),
        };
        let is_match = |hot_fields: &HotFilterFields, leaf: Option<&PolicyDecision>| {
            let cold_fields = || ColdFilterFields {
                rule: leaf.and_then(|leaf| leaf.rule).unwrap_or(self.sessions.cold_lines(slot).rule),
                application: leaf.map_or(self.sessions.cold_lines(slot).application, |leaf| leaf.application),
                ..self.cold_filter_fields(slot, filter, now)
            };
            filter.matches_hot_fields(hot_fields)
                && self.matches_owner(slot, &filter.session_owner_filter)
                && (!filter.needs_cold_fields() || filter.matches_cold_fields(&cold_fields()))
        };
        // A multicast stream matches on each of its egress zones, together with the rule that permits the
        // stream into that zone (J13).
        let matches_leaf = |to, leaf: &PolicyDecision| {
            is_match(
                &HotFilterFields { zones: [hot_fields.zones[Direction::Original], to], ..hot_fields },
                Some(leaf),
            )
        };
        let matches_after_nat = || {
            let is_match = |tuple: Tuple| is_match(&HotFilterFields { tuple, ..hot_fields }, None);
            self.nat
                .nat_tuple(self.sessions, slot)
                .is_some_and(|it| matches_translated(&hot_fields.tuple, it, is_match))
        };
        is_match(&hot_fields, None)
            || matches_after_nat()
            || self.evaluator().any_permitted_leaf(slot, matches_leaf)
    }

    fn matches_owner(&self, slot: SlotId, owner: &OwnerFilter) -> bool {
        match owner {
            OwnerFilter::Any => true,
            OwnerFilter::ThisNode => self.ownership().is_local_owner(slot),
            OwnerFilter::ThisNodeInView(view) => view.is_owned_locally(self.sessions.cold_lines(slot).id()),
        }
    }

    /// Collects the second-stage fields. Resolves the interfaces only if the filter specifies one.
    fn cold_filter_fields(&self, slot: SlotId, filter: &SessionFilter, now: Now) -> ColdFilterFields {
        let (_, cold) = self.sessions.snapshot_including_fastpath(slot);
        let (packets, bytes) = self.replication.peer_packets_and_bytes(slot);
        let mut ingress_and_egress_interfaces =
            if filter.port.is_some() { self.session_interfaces(slot) } else { [None; 4] };
        ingress_and_egress_interfaces[2] =
            self.evaluator().matching_leaf_port(slot, filter.port).or(ingress_and_egress_interfaces[2]);
        ColdFilterFields {
            id: cold.id(),
            rule: cold.rule,
            application: cold.application,
            is_alg_child: cold.flags & cold_flag::ALG_CHILD != 0,
            ingress_and_egress_interfaces,
            duration_ms: cold.age_ms(now),
            remaining_ms: self.evaluator().remaining_timeout_ms(slot, now),
            packets: cold
                .packets_by_direction
                .iter()
                .chain(&packets)
                .fold(0, |sum, n| sum.saturating_add(*n)),
            bytes: cold.bytes_by_direction.iter().chain(&bytes).fold(0, |sum, n| sum.saturating_add(*n)),
        }
    }
}

/// Returns a filter that matches the dummy sessions with which a drill fills the table.
pub fn dummy_session_filter() -> SessionFilter {
    SessionFilter {
        source: IpNet::new(DUMMY_DESTINATION_ADDRESS.to_ip(), 64).ok(),
        ..SessionFilter::default()
    }
}
