//! Session list, show, summary and clear operations for the control plane. They run between packet batches,
//! and each call scans a bounded number of slots.

use crate::addr::{Addr, Tuple, proto};
use crate::engine::inspect::filter::SessionFilter;
use crate::engine::limits::BandwidthUsage;
use crate::engine::path::UPLINK_LOST;
use crate::engine::state::borrowers::Inspector;
use crate::engine::state::multicast::is_multicast_session;
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::{PortId, PortSet, RouteResolution, TUNNEL_PORT};
use crate::session::owner::NodeIncarnation;
use crate::session::record::{ColdLines, DirectionState, SessionId};
use crate::session::uplink::{SessionUplink, UplinkTag};
use crate::session::{Direction, EndReason, State};
use crate::table::{HotLine, SlotId};
use crate::time::Now;
use tidegate_rules::LimitId;
use tidegate_rules::timeouts::TimeoutClass;

/// One direction of a session, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionDirectionSnapshot {
    /// Addresses and ports on arrival. With NAT, the reply direction has the translated tuple, reversed.
    pub tuple: Tuple,
    /// Ingress zone.
    pub zone: ZoneId,
    /// Ingress interface of the most recent packet, or `None` before the first packet.
    pub ingress: Option<PortId>,
    /// Current egress interface, or `None` if there is no route.
    pub egress: Option<PortId>,
    /// Current gateway, or `None` if the destination is directly connected or there is no route.
    pub gateway: Option<Addr>,
    /// Packets forwarded by this node, plus those that peers have reported.
    pub packets: u64,
    /// Bytes (IP length) forwarded by this node, plus those that peers have reported.
    pub bytes: u64,
    /// TCP state of this direction. All zero for other protocols.
    pub tcp_state: DirectionState,
}

/// A snapshot of a session for `session list` and `session show` (J11). Zones, rules and applications are
/// numeric IDs, which the control plane resolves to names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionSnapshot {
    pub id: SessionId,
    pub state: State,
    /// The original direction (0) and the reply direction (1).
    pub directions: [SessionDirectionSnapshot; 2],
    /// The rule that permits the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// The policy revision that determined the rule and the timeout.
    pub policy_revision: u32,
    /// The session's configured idle timeout and the setting that it comes from (F5). It does not reflect
    /// aggressive ageing. `None` if the timeout class is unknown.
    pub idle_timeout: Option<TimeoutClass>,
    /// Time since the last packet.
    pub idle_ms: u64,
    /// Time until the configured idle timeout elapses, or `None` if the timeout is `never` or unknown.
    /// Aggressive ageing may end the session earlier.
    pub remaining_ms: Option<u64>,
    /// Time since the session was created.
    pub duration_ms: u64,
    /// For an FTP data connection, the control session that announced it (J12).
    pub ftp_control_session: Option<SessionId>,
    /// The session owner according to this node's cluster view, or `None` if there is no view.
    pub owner: Option<NodeIncarnation>,
    /// True if another node is known to have the session, because that node created or reported it.
    pub is_known_on_other_node: bool,
    /// Packets that peers have reported forwarding, per direction. The counts in `directions` include them.
    pub peer_packets: [u64; 2],
    /// Bytes that peers have reported forwarding, per direction. The counts in `directions` include them.
    pub peer_bytes: [u64; 2],
    /// The egress interfaces of a multicast stream's session, or `None` for any other session (J13).
    pub multicast_egress: Option<PortSet>,
    /// The direction that leaves by the session's uplink, or `None` if the session is not pinned to one.
    pub uplink_direction: Option<Direction>,
    /// True if the session is translated and its uplink no longer has a route.
    pub is_uplink_lost: bool,
    /// The session's limit, if that has a bandwidth.
    pub bandwidth_limit: Option<LimitId>,
}

/// The fields of a [`SessionSnapshot`] that need no route lookup, and suffice to rank a session or to print its
/// row in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionOverview {
    pub id: SessionId,
    pub state: State,
    /// The tuple of the original direction.
    pub tuple: Tuple,
    pub rule: RuleId,
    /// Packets per direction, including those that peers have reported.
    pub packets: [u64; 2],
    /// Bytes per direction, including those that peers have reported.
    pub bytes: [u64; 2],
    /// The configured idle timeout, or `None` if it is `never` or unknown.
    pub timeout_ms: Option<u64>,
    pub idle_ms: u64,
    pub duration_ms: u64,
}

impl SessionOverview {
    /// Returns the time until the configured idle timeout elapses.
    pub fn remaining_ms(&self) -> Option<u64> {
        self.timeout_ms.map(|timeout_ms| timeout_ms.saturating_sub(self.idle_ms))
    }

    pub fn total_packets(&self) -> u64 {
        self.packets[0].saturating_add(self.packets[1])
    }

    pub fn total_bytes(&self) -> u64 {
        self.bytes[0].saturating_add(self.bytes[1])
    }
}

/// Statistics of one shard's session table (J11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableSummary {
    /// Capacity in slots.
    pub capacity: u64,
    /// Occupied slots, including expired sessions that the sweep has not removed yet.
    pub in_use: u64,
    /// The subset of `in_use` that this node owns.
    pub owned_by_this_node: u64,
    /// Sessions created by this shard since startup, excluding replicas.
    pub sessions_created: u64,
    /// New sessions refused because the table was full (J14) or only reserved slots were free.
    pub creations_refused_table_full: u64,
    /// True if only the slots reserved for critical sessions are free, and would be even if all unfinished
    /// handshakes were displaced.
    pub is_unreserved_capacity_full: bool,
}

crate::counters! {
    /// Session counts from a table scan (J11). Every session that matches the filter is counted in exactly one of
    /// `valid`, `pending`, `invalidated` and `denied`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SessionCounts {
        /// Live sessions by state.
        pub by_state: [u64; State::ALL.len()],
        /// Live sessions by protocol number.
        pub by_protocol: [u64; 256],
        /// Live sessions that are neither pending nor denied.
        pub valid_sessions: u64,
        /// TCP sessions whose handshake is not complete.
        pub tcp_handshake_incomplete: u64,
        /// Expired sessions that the sweep has not removed yet. They match no packets.
        pub expired_unswept: u64,
        /// Live sessions of multicast streams (templates). These are also included in the other counts.
        pub multicast_sessions: u64,
        /// Sessions that the active policy no longer permits and that have not been ended yet. Their next packet
        /// is dropped.
        pub denied_awaiting_removal: u64,
        /// Live sessions that are excluded from replication. The cause is usually the policy, but a drill's dummy
        /// sessions and the FTP data connections of a standalone node also count.
        pub local_only: u64,
        /// Live sessions that are not replicated yet because they are younger than `min_age_s`.
        pub below_min_age: u64,
    }
}

impl Default for SessionCounts {
    fn default() -> Self {
        SessionCounts {
            by_state: [0; State::ALL.len()],
            by_protocol: [0; 256],
            valid_sessions: 0,
            tcp_handshake_incomplete: 0,
            expired_unswept: 0,
            multicast_sessions: 0,
            denied_awaiting_removal: 0,
            local_only: 0,
            below_min_age: 0,
        }
    }
}

impl SessionCounts {
    /// Returns the number of live sessions, which excludes `invalidated`.
    pub fn live_count(&self) -> u64 {
        self.valid_sessions + self.tcp_handshake_incomplete + self.denied_awaiting_removal
    }
}

impl Inspector<'_> {
    /// Returns the statistics of this shard's session table.
    pub fn table_summary(&self) -> TableSummary {
        TableSummary {
            capacity: u64::from(self.sessions.nominal_capacity()),
            in_use: u64::from(self.sessions.len()),
            owned_by_this_node: u64::from(self.sessions.owned_session_count(self.cluster_view.as_deref())),
            sessions_created: self.counters.sessions_created,
            creations_refused_table_full: self.counters.creation_failures,
            is_unreserved_capacity_full: self.sessions.len() - self.limits.handshakes().len()
                >= self.sessions.unreserved_slots(),
        }
    }

    /// Returns this shard's traffic for each limit that has a bandwidth.
    pub fn bandwidth_usage(&self) -> Vec<BandwidthUsage> {
        self.limits.bandwidth_usage().cloned().collect()
    }

    /// Adds to `counts` the matching sessions in up to `scan_max` slots from `cursor`. Returns the next
    /// cursor, or `None` at the end of the table.
    pub fn count_sessions(
        &self,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
        counts: &mut SessionCounts,
    ) -> Option<u32> {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use() || !self.matches_filter(slot, filter, now) {
                continue;
            }
            if self.sessions.is_expired(slot, now) {
                counts.expired_unswept += 1;
                continue;
            }
            let state = State::from_u8(hot.connection_state);
            counts.by_state[state as usize] += 1;
            counts.by_protocol[usize::from(hot.protocol)] += 1;
            counts.multicast_sessions += u64::from(is_multicast_session(hot));
            match self.sessions.is_local_only(slot) {
                true => counts.local_only += 1,
                false => {
                    counts.below_min_age +=
                        u64::from(self.replication.is_below_min_age(self.sessions, slot, now))
                }
            }
            if self.evaluator().needs_reevaluation(slot)
                && self.evaluator().decision_if_permitted(slot).is_none()
            {
                counts.denied_awaiting_removal += 1;
            } else if matches!(state, State::SynSent | State::SynReceived) {
                counts.tcp_handshake_incomplete += 1;
            } else {
                counts.valid_sessions += 1;
            }
        }
        next
    }

    /// Returns true if the session matches, and another node would list it.
    pub fn is_matching_replica(&self, slot: SlotId, filter: &SessionFilter, now: Now) -> bool {
        !self.ownership().is_local_owner(slot) && self.is_live_and_matches_filter(slot, filter, now)
    }

    /// Returns why a session has ended on any node, as long as this shard has its tombstone.
    pub fn end_reason_of(&self, id: SessionId, now: Now) -> Option<EndReason> {
        self.replication.stored_deletion(id, now).map(|deletion| deletion.reason)
    }

    pub(in crate::engine) fn is_live_and_matches_filter(
        &self,
        slot: SlotId,
        filter: &SessionFilter,
        now: Now,
    ) -> bool {
        self.sessions.hot(slot).in_use()
            && !self.sessions.is_expired(slot, now)
            && self.matches_filter(slot, filter, now)
    }

    pub(super) fn session_owner(&self, slot: SlotId) -> Option<NodeIncarnation> {
        self.cluster_view.as_ref().map(|view| view.owner(self.sessions.cold_lines(slot).id()))
    }

    /// `hot` and `cold` are the session's lines, including the updates of the fast path.
    #[inline]
    pub(super) fn session_overview(
        &self,
        slot: SlotId,
        hot: &HotLine,
        cold: &ColdLines,
        now: Now,
    ) -> SessionOverview {
        let (peer_packets, peer_bytes) = self.replication.peer_packets_and_bytes(slot);
        SessionOverview {
            id: cold.id(),
            state: State::from_u8(hot.connection_state),
            tuple: self.sessions.original_tuple(slot),
            rule: cold.rule,
            packets: Direction::BOTH
                .map(|dir| cold.packets_by_direction[dir].saturating_add(peer_packets[dir])),
            bytes: Direction::BOTH.map(|dir| cold.bytes_by_direction[dir].saturating_add(peer_bytes[dir])),
            timeout_ms: self.evaluator().timeout_class(slot).and_then(|class| class.timeout_ms),
            idle_ms: u64::from(hot.idle_ms(now.wrapping_ms_u32())),
            duration_ms: cold.age_ms(now),
        }
    }

    pub(super) fn session_view(&self, slot: SlotId, now: Now) -> SessionSnapshot {
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        let overview = self.session_overview(slot, &hot, &cold, now);
        let original = overview.tuple;
        let ingress_ports = self.sessions.ingress_ports(slot);
        let (peer_packets, peer_bytes) = self.replication.peer_packets_and_bytes(slot);
        let is_tcp = hot.protocol == proto::TCP;
        let nat_tuple: Option<Tuple> = self.nat.nat_tuple(self.sessions, slot);
        let routes: [RouteResolution; 2] =
            Direction::BOTH.map(|dir| self.router().current_route(slot, dir).resolution);
        let lost_direction: Option<Direction> =
            Direction::BOTH.into_iter().find(|dir| routes[*dir] == UPLINK_LOST);
        let pinned_direction: Option<Direction> = match self.sessions.uplink_entry(slot).uplink() {
            SessionUplink::Unpinned | SessionUplink::Inbound { interface: UplinkTag::NONE, .. } => None,
            SessionUplink::Outbound { .. } => Some(Direction::Original),
            SessionUplink::Inbound { .. } => Some(Direction::Reply),
        };
        let direction_view = |dir: Direction| {
            let receiver: Addr = self.nat.route_key(self.sessions, slot, dir, None).dst;
            SessionDirectionSnapshot {
                tuple: if dir == Direction::Original {
                    original
                } else {
                    nat_tuple.unwrap_or(original).reversed()
                },
                zone: hot.ingress_zones[dir],
                ingress: ingress_ports[dir],
                egress: self.egress_port(slot, dir, || routes[dir]),
                gateway: match routes[dir] {
                    RouteResolution::Routed { port, next_hop, .. }
                        if port != TUNNEL_PORT && !receiver.is_multicast() =>
                    {
                        Some(next_hop).filter(|next_hop| *next_hop != receiver)
                    }
                    _ => None,
                },
                packets: overview.packets[dir],
                bytes: overview.bytes[dir],
                tcp_state: if is_tcp { cold.tracking_by_direction[dir] } else { DirectionState::default() },
            }
        };
        SessionSnapshot {
            id: overview.id,
            state: overview.state,
            directions: [direction_view(Direction::Original), direction_view(Direction::Reply)],
            rule: overview.rule,
            application: cold.application,
            policy_revision: cold.policy_revision,
            idle_timeout: self.evaluator().timeout_class(slot),
            idle_ms: overview.idle_ms,
            remaining_ms: overview.remaining_ms(),
            duration_ms: overview.duration_ms,
            ftp_control_session: self.alg.parent_of(slot).map(|parent| parent.id),
            owner: self.session_owner(slot),
            is_known_on_other_node: self.sessions.is_shared_with_peer(slot),
            peer_packets,
            peer_bytes,
            multicast_egress: self.evaluator().current_leaf_ports(slot),
            uplink_direction: lost_direction.or(pinned_direction),
            is_uplink_lost: lost_direction.is_some(),
            bandwidth_limit: self.limits.bandwidth_limit(&cold),
        }
    }

    /// Returns the last ingress interface of each direction, followed by the current egress interface of each
    /// direction.
    pub(super) fn session_interfaces(&self, slot: SlotId) -> [Option<PortId>; 4] {
        let [original_ingress, reply_ingress] = self.sessions.ingress_ports(slot);
        let [original_egress, reply_egress] = Direction::BOTH
            .map(|dir| self.egress_port(slot, dir, || self.router().current_route(slot, dir).resolution));
        [original_ingress, reply_ingress, original_egress, reply_egress]
    }

    /// Calls `current_route` only if the session has no cached egress.
    fn egress_port(
        &self,
        slot: SlotId,
        direction: Direction,
        current_route: impl FnOnce() -> RouteResolution,
    ) -> Option<PortId> {
        if self.nat.route_key(self.sessions, slot, direction, None).dst.is_multicast() {
            return self.evaluator().current_leaf_ports(slot).and_then(|ports| ports.iter().next());
        }
        if let Some(egress) = self.router().cached_egress(slot, direction) {
            return Some(egress.port);
        }
        match current_route() {
            RouteResolution::Routed { port, .. } => Some(port),
            RouteResolution::Drop(_) => None,
        }
    }
}
