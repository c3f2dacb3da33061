//! Session list, show, summary and clear operations for the control plane. They run between packet batches,
//! and each call scans a bounded number of slots.

use crate::addr::{Addr, Tuple, proto};
use crate::engine::book::leaves::is_template;
use crate::engine::{Book, Children, SessionFilter};
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::{EgressId, PortId, PortSet, Resolution, RouteKey};
use crate::session::owner::Boot;
use crate::session::record::{SessionId, WingFacts};
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::timeouts::TimeoutClass;

/// One direction of a session, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WingView {
    /// Addresses and ports on arrival. With NAT, the reply direction has the translated tuple, reversed.
    pub tuple: Tuple,
    /// Ingress zone.
    pub zone: ZoneId,
    /// Ingress interface of the most recent packet, or `None` before the first packet.
    pub ingress: Option<PortId>,
    /// Current egress interface, or `None` if there is no route.
    pub egress: Option<PortId>,
    /// Packets forwarded by this node, plus those that peers have reported.
    pub packets: u64,
    /// Bytes (IP length) forwarded by this node, plus those that peers have reported.
    pub bytes: u64,
    /// TCP state of this direction. All zero for other protocols.
    pub facts: WingFacts,
}

/// A snapshot of a session for `session list` and `session show` (J11). Zones, rules and applications are
/// numeric IDs, which the control plane resolves to names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionView {
    pub id: SessionId,
    pub state: State,
    /// The original direction (0) and the reply direction (1).
    pub wings: [WingView; 2],
    /// The rule that permits the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// The policy revision that determined the rule and the timeout.
    pub revision: u32,
    /// The session's configured idle timeout and the setting that it comes from (F5). It does not reflect
    /// aggressive ageing. `None` if the timeout class is unknown.
    pub timeout: Option<TimeoutClass>,
    /// Time since the last packet.
    pub idle_ms: u64,
    /// Time until the configured idle timeout elapses, or `None` if the timeout is `never` or unknown.
    /// Aggressive ageing may end the session earlier.
    pub remaining_ms: Option<u64>,
    /// Time since the session was created.
    pub duration_ms: u64,
    /// For an FTP data connection, the control session that announced it (J12).
    pub parent: Option<SessionId>,
    /// The session owner according to this node's cluster view, or `None` if there is no view.
    pub owner: Option<Boot>,
    /// True if another node is known to have the session, because that node created or reported it.
    pub shared: bool,
    /// Packets that peers have reported forwarding, per direction. The counts in `wings` include them.
    pub others_packets: [u64; 2],
    /// Bytes that peers have reported forwarding, per direction. The counts in `wings` include them.
    pub others_bytes: [u64; 2],
    /// The egress interfaces of a multicast stream's session, or `None` for any other session (J13).
    pub leaves: Option<PortSet>,
}

/// Statistics of one shard's session table (J11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Capacity in slots.
    pub maximum: u64,
    /// Occupied slots, including expired sessions that the sweep has not removed yet.
    pub in_use: u64,
    /// The subset of `in_use` that this node owns.
    pub owned: u64,
    /// Sessions created by this shard since startup, excluding replicas.
    pub created: u64,
    /// New sessions refused because the table was full (J14) or only reserved slots were free.
    pub failed: u64,
    /// True if only the slots reserved for critical sessions are free.
    pub is_full: bool,
    /// True if the table of another live node has only reserved slots free.
    pub is_crowded: bool,
}

/// Session counts from a table scan (J11). Every session that matches the filter is counted in exactly one of
/// `valid`, `pending`, `invalidated` and `in_drop`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally {
    /// Live sessions by state.
    pub by_state: [u64; State::ALL.len()],
    /// Live sessions by protocol number.
    pub by_protocol: [u64; 256],
    /// Live sessions that are neither pending nor denied.
    pub valid: u64,
    /// TCP sessions whose handshake is not complete.
    pub pending: u64,
    /// Expired sessions that the sweep has not removed yet. They match no packets.
    pub invalidated: u64,
    /// Live sessions of multicast streams (templates). These are also included in the other counts.
    pub multicast: u64,
    /// Sessions that the active policy no longer permits and that have not been ended yet. Their next packet
    /// is dropped.
    pub in_drop: u64,
    /// Live sessions that are excluded from replication. The cause is usually the policy, but dummy sessions
    /// and sessions that some node's release does not support also count.
    pub kept_by_policy: u64,
    /// Live sessions that are not replicated yet because they are younger than `min_age_s`.
    pub too_young: u64,
}

impl Default for Tally {
    fn default() -> Self {
        Tally {
            by_state: [0; State::ALL.len()],
            by_protocol: [0; 256],
            valid: 0,
            pending: 0,
            invalidated: 0,
            multicast: 0,
            in_drop: 0,
            kept_by_policy: 0,
            too_young: 0,
        }
    }
}

impl Tally {
    /// Returns the number of live sessions, which excludes `invalidated`.
    pub fn live(&self) -> u64 {
        self.valid + self.pending + self.in_drop
    }

    /// Adds the counts from another scan.
    pub fn add(&mut self, other: &Tally) {
        let Tally { by_state, by_protocol, valid, pending, invalidated, multicast, in_drop, .. } = other;
        self.kept_by_policy += other.kept_by_policy;
        self.too_young += other.too_young;
        self.by_state.iter_mut().zip(by_state).for_each(|(a, b)| *a += b);
        self.by_protocol.iter_mut().zip(by_protocol).for_each(|(a, b)| *a += b);
        self.valid += valid;
        self.pending += pending;
        self.invalidated += invalidated;
        self.multicast += multicast;
        self.in_drop += in_drop;
    }
}

impl Book {
    /// Returns the number of sessions that count against the per-source limit of `source`, or 0 if the policy
    /// sets no such limit.
    pub fn sessions_of(&self, source: Addr) -> u32 {
        self.sessions.count_of(source)
    }

    /// Returns the statistics of this shard's session table.
    pub fn summary(&self) -> Summary {
        Summary {
            maximum: u64::from(self.sessions.capacity()),
            in_use: u64::from(self.sessions.len()),
            owned: u64::from(self.sessions.owned(self.view.as_deref())),
            created: self.counters.created,
            failed: self.counters.failed,
            is_full: self.sessions.is_full(),
            is_crowded: self.sessions.is_crowded(),
        }
    }

    /// Appends to `out` the matching live sessions in up to `scan_max` slots from `cursor`. Returns the next
    /// cursor, or `None` at the end of the table. A session that is created or moved between calls may be
    /// missed, but no session is listed twice.
    pub fn list(
        &self,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
        out: &mut Vec<SessionView>,
    ) -> Option<u32> {
        self.list_some(cursor, scan_max, usize::MAX, filter, now, out)
    }

    /// Lists sessions like `list`, but stops after `found_max` matches, because building a view costs more
    /// than skipping a slot.
    pub fn list_some(
        &self,
        cursor: u32,
        scan_max: u32,
        found_max: usize,
        filter: &SessionFilter,
        now: Now,
        out: &mut Vec<SessionView>,
    ) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        let mut found = 0;
        for slot in (cursor..end).map(SlotId) {
            if found == found_max {
                return Some(slot.0);
            }
            if self.is_meant(slot, filter, now) {
                out.push(self.view_of(slot, now));
                found += 1;
            }
        }
        next
    }

    /// Adds to `sum` the matching sessions in up to `scan_max` slots from `cursor`. Returns the next cursor,
    /// or `None` at the end of the table.
    pub fn tally(
        &self,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
        sum: &mut Tally,
    ) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use() || !self.matches(slot, filter, now) {
                continue;
            }
            if self.sessions.is_expired(slot, now) {
                sum.invalidated += 1;
                continue;
            }
            let state = State::from_u8(hot.state);
            sum.by_state[state as usize] += 1;
            sum.by_protocol[usize::from(hot.protocol)] += 1;
            sum.multicast += u64::from(is_template(hot));
            match self.sessions.is_unsynced(slot) {
                true => sum.kept_by_policy += 1,
                false => sum.too_young += u64::from(self.is_too_young(slot, now)),
            }
            if self.needs_judging(slot) && self.judge_live(slot).is_none() {
                sum.in_drop += 1;
            } else if matches!(state, State::SynSent | State::SynReceived) {
                sum.pending += 1;
            } else {
                sum.valid += 1;
            }
        }
        next
    }

    /// Ends the matching live sessions that this node owns in up to `scan_max` slots from `cursor` (J10).
    /// Their FTP data connections end shortly afterwards, unless the filter has `Children::LeftAlone`.
    /// Returns the next cursor (`None` at the end of the table) and the number of sessions cleared.
    pub fn clear(
        &mut self,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
    ) -> (Option<u32>, u32) {
        self.clock = now;
        let (end, next) = self.sessions.slice(cursor, scan_max);
        let mut cleared = 0;
        for slot in (cursor..end).map(SlotId) {
            if self.is_meant(slot, filter, now) && (self.replication.is_none() || self.is_mine(slot)) {
                if filter.children != Children::LeftAlone {
                    self.clear_children(slot);
                }
                self.end(slot, EndReason::Cleared);
                cleared += 1;
            }
        }
        (next, cleared)
    }

    fn is_meant(&self, slot: SlotId, filter: &SessionFilter, now: Now) -> bool {
        self.sessions.hot(slot).in_use()
            && !self.sessions.is_expired(slot, now)
            && self.matches(slot, filter, now)
    }

    fn view_of(&self, slot: SlotId, now: Now) -> SessionView {
        let (hot, cold) = self.sessions.as_seen(slot);
        let first = self.sessions.first_tuple(slot);
        let seen = self.sessions.seen_ports(slot);
        let (others_packets, others_bytes) = self.others(slot);
        let is_tcp = hot.protocol == proto::TCP;
        let (outside, real) = (self.outside_ends(slot), self.real_tuple(slot));
        let wing = |w: usize| {
            let tuple = if w == 0 { real } else { real.reversed() };
            WingView {
                tuple: if w == 0 { first } else { outside.unwrap_or(first).reversed() },
                zone: hot.zone[w],
                ingress: seen[w],
                egress: self.egress_port(slot, w, tuple),
                packets: cold.packets[w].saturating_add(others_packets[w]),
                bytes: cold.bytes[w].saturating_add(others_bytes[w]),
                facts: if is_tcp { cold.wings[w] } else { WingFacts::default() },
            }
        };
        SessionView {
            id: cold.id(),
            state: State::from_u8(hot.state),
            wings: [wing(0), wing(1)],
            rule: cold.rule,
            application: cold.application,
            revision: cold.revision,
            timeout: self.timeout(slot),
            idle_ms: u64::from(hot.idle_ms(now.ms32())),
            remaining_ms: self.remaining_ms(slot, now),
            duration_ms: cold.age_ms(now),
            parent: self.parent_of(slot).map(|parent| parent.id),
            owner: self.view.as_ref().map(|v| v.owner(cold.id())),
            shared: self.sessions.is_shared(slot),
            others_packets,
            others_bytes,
            leaves: self.shown_leaves(slot),
        }
    }

    /// Returns the packets and bytes that other nodes forwarded for the session, per direction.
    pub(in crate::engine) fn others(&self, slot: SlotId) -> ([u64; 2], [u64; 2]) {
        self.replication.as_ref().map_or_else(Default::default, |r| r.others(slot))
    }

    fn timeout(&self, slot: SlotId) -> Option<TimeoutClass> {
        let class = self.sessions.hot(slot).class;
        let own = self.policy.as_ref().and_then(|p| p.classes().get(usize::from(class.0)).copied());
        own.or_else(|| self.sessions.expiry.kept_class(class))
    }

    /// Returns the time until the session's configured idle timeout elapses, ignoring aggressive ageing.
    /// Returns `None` if the timeout is `never` or its class is unknown.
    pub(in crate::engine) fn remaining_ms(&self, slot: SlotId, now: Now) -> Option<u64> {
        let idle_ms = u64::from(self.sessions.as_seen(slot).0.idle_ms(now.ms32()));
        self.timeout(slot)?.timeout_ms.map(|t| t.saturating_sub(idle_ms))
    }

    /// Returns the last ingress interface of each direction, followed by the current egress interface of each
    /// direction.
    pub(in crate::engine) fn ports_of(&self, slot: SlotId) -> [Option<PortId>; 4] {
        let [a, b] = self.sessions.seen_ports(slot);
        let real = self.real_tuple(slot);
        [a, b, self.egress_port(slot, 0, real), self.egress_port(slot, 1, real.reversed())]
    }

    fn egress_port(&self, slot: SlotId, wing: usize, tuple: Tuple) -> Option<PortId> {
        let hot = self.sessions.hot(slot);
        if tuple.dst.is_multicast() {
            return self.shown_leaves(slot).and_then(|leaves| leaves.iter().next());
        }
        if hot.egress_generation == self.routes.generation()
            && let Some(egress) = self.routes.egress(EgressId(hot.egress[wing]))
        {
            return Some(egress.port);
        }
        let key = RouteKey { src: tuple.src, dst: tuple.dst, input: self.sessions.seen_ports(slot)[wing] };
        match self.routes.resolve(&key, self.sessions.hash(&hot.key())) {
            Resolution::Way { port, .. } => Some(port),
            Resolution::No(_) => None,
        }
    }
}
