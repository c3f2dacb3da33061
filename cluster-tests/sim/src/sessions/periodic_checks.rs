//! Periodic invariant checks: the sessions that each node stores, session ownership and memory bounds.

use super::check::REVIVAL_GRACE_US;
use super::flows::MAX_IDLE_TIMEOUT_US;
use super::frame::{FlowTuple, flow_tuple};
use super::oracle::SessionViolation;
use super::oracle::TIMING_TOLERANCE_US;
use super::peer_links::INBOX_CAPACITY;
use super::world::{SessionSimEvent, SessionWorld};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::engine::SessionSnapshot;
use tidegate_dataplane::session::State;
use tidegate_dataplane::session::record::SessionId;

/// Sessions that have been idle for longer than this are exempt from the ownership check.
const ORPHAN_EXEMPT_IDLE_MS: u64 = 5_000;
/// The maximum size of a replication batch, including its envelope.
const MAX_BATCH_BYTES: u64 = 70_000;

const MAX_LOGGED_TABLE_SLOTS: u32 = 4_096;

impl SessionWorld {
    /// Checks the invariants that must hold at all times, and schedules the next check.
    pub(super) fn run_periodic_checks(&mut self) -> Result<(), SessionViolation> {
        self.time.schedule(self.time.now + self.plan.check_interval_us, SessionSimEvent::CheckInvariants);
        let mut tables = BTreeMap::new();
        let repaired: u64 = self.repaired_sessions();
        let has_repaired: bool =
            std::mem::replace(&mut self.oracle.repaired_at_last_check, repaired) < repaired;
        for node_index in self.running_nodes() {
            if self.machines[node_index].node.as_ref().is_some_and(|n| n.paused_at.is_some()) {
                continue;
            }
            let sessions = self.node_sessions(node_index);
            self.counts.peak_sessions = self.counts.peak_sessions.max(sessions.len() as u64);
            self.check_forwarded_flows_have_sessions(node_index, &sessions)?;
            self.check_ended_sessions_stay_removed(node_index, &sessions, has_repaired)?;
            self.check_limits_and_rejects(node_index)?;
            tables.insert(node_index, sessions);
        }
        self.check_nat_tuples_unique(&tables)?;
        self.check_sessions_have_owners(&tables)
    }

    /// Checks that no two flows have the same tuple after NAT, across all nodes. The exceptions are:
    ///
    /// - A connection that replaces a closed one has the same tuple.
    /// - A node that starts during a partition may allocate a port that its previous incarnation used. Once
    ///   both sessions are known, the later one keeps the tuple.
    /// - If both sides of a partition were active for the NAT address, a closed connection may share its
    ///   tuple with a live connection of the other side, because the closed one no longer needs it.
    /// - A closed connection releases its tuple after 10 s. During a long fault, a node may not know of the close.
    fn check_nat_tuples_unique(
        &mut self,
        tables: &BTreeMap<usize, Vec<SessionSnapshot>>,
    ) -> Result<(), SessionViolation> {
        let mut flows_by_nat_tuple: BTreeMap<FlowTuple, BTreeSet<FlowTuple>> = BTreeMap::new();
        let uses_nat = |s: &&SessionSnapshot| s.directions[1].tuple != s.directions[0].tuple.reversed();
        let needs_nat_tuple = |s: &&SessionSnapshot| {
            let is_released: bool = matches!(s.state, State::Closed | State::Reset)
                && (self.plan.has_virtual_nat_address || s.idle_ms > 9_000);
            let has_closed = || {
                self.flow_of(&s.directions[0].tuple)
                    .is_some_and(|flow| self.oracle.closed_flows.contains(&flow))
            };
            s.remaining_ms != Some(0) && !is_released && !(self.is_in_long_fault && has_closed())
        };
        for session in tables.values().flatten().filter(uses_nat).filter(needs_nat_tuple) {
            let [original, reply] = session.directions.map(|direction| flow_tuple(&direction.tuple));
            flows_by_nat_tuple.entry(reply).or_default().insert(original);
        }
        self.counts.nat_sessions += flows_by_nat_tuple.len() as u64;
        let now = self.time.now;
        let with_first_seen = |(tuple, flows): (FlowTuple, _)| {
            let at = self.oracle.shared_nat_tuples.get(&tuple).map_or(now, |(at, _)| *at);
            (tuple, (at, flows))
        };
        self.oracle.shared_nat_tuples = flows_by_nat_tuple
            .into_iter()
            .filter(|(_, flows)| flows.len() > 1)
            .map(with_first_seen)
            .collect();
        // A node on each side of a partition may be active for the NAT address. Duplicates then last until
        // the partition heals.
        let is_too_long = |at: u64| {
            self.is_calm() || !self.plan.has_virtual_nat_address && at + self.max_orphan_time_us() < now
        };
        match self.oracle.shared_nat_tuples.iter().find(|(_, (at, _))| is_too_long(*at)) {
            Some((tuple, (_, flows))) => {
                Err(SessionViolation::from(format!("{flows:?} all leave with {tuple:?}")))
            }
            None => Ok(()),
        }
    }

    /// Logs the sessions that a node has gained or lost since the last call, because engines emit no events
    /// for replicas. Does nothing if the event log is disabled, or if reading the tables so often would take minutes.
    pub(super) fn log_table_changes(&mut self, node_index: usize) {
        if self.event_log.is_none()
            || self.plan.capacity(self.machines[node_index].node_id) > MAX_LOGGED_TABLE_SLOTS
        {
            return;
        }
        let current: BTreeMap<SessionId, _> =
            self.node_sessions(node_index).iter().map(|s| (s.id, s.directions[0].tuple)).collect();
        let before = self.oracle.logged_sessions.insert(node_index, current.clone()).unwrap_or_default();
        let added = current.iter().filter(|(id, _)| !before.contains_key(id)).map(|s| (s, "has"));
        let removed = before.iter().filter(|(id, _)| !current.contains_key(id)).map(|s| (s, "is without"));
        for ((id, tuple), change) in added.chain(removed) {
            let flow = self.flow_of(tuple);
            self.log(flow, || format!("node {} {change} {id}", node_index + 1));
        }
    }

    /// Checks that a node has a session for each flow that it forwarded within the timeout. In a calm
    /// (fault-free) phase, this also applies to flows that other nodes forwarded.
    fn check_forwarded_flows_have_sessions(
        &self,
        node_index: usize,
        sessions: &[SessionSnapshot],
    ) -> Result<(), SessionViolation> {
        let flow_of = |s: &SessionSnapshot| self.flow_of(&s.directions[0].tuple);
        let stored: BTreeSet<usize> = sessions.iter().filter_map(flow_of).collect();
        for ((flow, forwarder), at) in &self.oracle.last_forwarded {
            if at + self.flows[*flow].kind.guaranteed_timeout_us() < self.time.now {
                continue;
            }
            let applies = *forwarder == node_index || (self.is_calm() && self.must_be_replicated(*flow));
            let idle = self.time.now - at;
            // A message from another node may have ended the session since, and the connection then continues
            // on another session.
            let in_calm = self.calm_since.is_some_and(|calm_start| *at > calm_start);
            let has_ended =
                self.oracle.final_end_at.get(flow).is_some_and(|ended_at| !in_calm || ended_at > at);
            // It is not known which session forwarded a revived flow. Another node may have ended that
            // session since.
            let was_just_revived =
                self.oracle.revived_at.get(flow).is_some_and(|since| *at < since + REVIVAL_GRACE_US);
            if applies
                && !has_ended
                && !was_just_revived
                && idle + TIMING_TOLERANCE_US < self.min_timeout_us(*flow)
                && !stored.contains(flow)
            {
                let (node_id, forwarder, idle_ms) = (node_index + 1, forwarder + 1, idle / 1_000);
                let message = format!(
                    "node {forwarder} forwarded a packet {idle_ms} ms ago, node {node_id} holds no session for it"
                );
                return Err(SessionViolation { message, flow: Some(*flow) });
            }
        }
        Ok(())
    }

    /// Checks that a session that its owner has ended does not come back to pass packets, even if its slot
    /// has not been freed yet. The session may return if some node has seen a more recent packet.
    fn check_ended_sessions_stay_removed(
        &mut self,
        node_index: usize,
        sessions: &[SessionSnapshot],
        has_repaired: bool,
    ) -> Result<(), SessionViolation> {
        let Some(node) = self.machines[node_index].node.as_ref() else { return Ok(()) };
        // The offset keeps the times of packets from before the start of the node positive.
        let (local, now) = (node.local, node.clock(self.time.now).0 + u64::from(u32::MAX));
        // After a pause or partition, a node suspends ageing until it has caught up, because other nodes made
        // the decisions in the meantime.
        let is_ageing_suspended =
            node.workers.iter().any(|worker| worker.engine.shard_state.is_ageing_suspended())
                || !self.is_ready(node_index);
        let last_packet_at = |s: &SessionSnapshot| now.saturating_sub(s.idle_ms);
        let owned = sessions.iter().filter(|s| s.owner == Some(local));
        let owned: BTreeMap<SessionId, u64> = owned.map(|s| (s.id, last_packet_at(s))).collect();
        let before =
            self.oracle.owned_sessions.insert((node_index, local), owned.clone()).unwrap_or_default();

        let removed = self.oracle.removed_sessions.entry((node_index, local)).or_default();
        if is_ageing_suspended {
            removed.clear();
            return Ok(());
        }
        let stored: BTreeSet<SessionId> = sessions.iter().map(|s| s.id).collect();
        removed.extend(before.into_iter().filter(|(id, _)| !stored.contains(id)));
        // An idle expiry is only a claim, which a node with a replica may refute.
        removed
            .retain(|id, _| !self.oracle.sessions.get(id).is_some_and(|history| history.has_refutable_end()));
        // A starting peer claims an expiry on arrival without an event, and a repair can refute that claim too.
        let has_no_end =
            |id: &SessionId| self.oracle.sessions.get(id).is_some_and(|it| it.ended_by.is_empty());
        removed.retain(|id, _| !(has_repaired && owned.contains_key(id) && has_no_end(id)));
        // A packet that a peer reports back looks a little newer. That may only save a session that is then within
        // its timeout.
        let was_past_timeout = |s: &SessionSnapshot| {
            s.idle_timeout
                .and_then(|class| class.timeout_ms)
                .is_some_and(|ms| s.idle_ms > ms + self.plan.check_interval_us / 1_000)
        };
        let margin_ms =
            |id: SessionId| if sessions.iter().any(|s| s.id == id && was_past_timeout(s)) { 10 } else { 0 };
        let reappeared = owned.iter().find(|(id, last_packet_at)| {
            removed.get(id).is_some_and(|previous| **last_packet_at <= previous + margin_ms(**id))
        });
        removed.retain(|id, _| !owned.contains_key(id));
        let Some((id, last_packet_at)) = reappeared else { return Ok(()) };
        let flow = sessions.iter().find(|s| s.id == *id).and_then(|s| self.flow_of(&s.directions[0].tuple));
        let (node_id, idle_ms) = (node_index + 1, now - last_packet_at);
        let message = format!(
            "node {node_id} had ended {id}, and holds it again, with its last packet {idle_ms} ms ago"
        );
        Err(SessionViolation { message, flow })
    }

    /// Checks that no session is without an owner for longer than it takes to detect and replace a dead
    /// owner.
    fn check_sessions_have_owners(
        &mut self,
        tables: &BTreeMap<usize, Vec<SessionSnapshot>>,
    ) -> Result<(), SessionViolation> {
        let mut orphans = BTreeMap::new();
        let mut owned: BTreeSet<SessionId> = BTreeSet::new();
        for (node_index, sessions) in tables {
            let local = self.machines[*node_index].node.as_ref().map(|n| n.local);
            owned.extend(sessions.iter().filter(|s| s.owner == local).map(|s| s.id));
        }
        // A session is orphaned if every node that stores it considers another node the owner. Exempt
        // sessions that the owner has ended: a partition can delay the deletion, and the table comparison
        // after recovery covers that case.
        let is_ended = |s: &SessionSnapshot| s.owner.is_some_and(|owner| self.oracle.has_ended(owner, s.id));
        // A replica that arrives after its owner has ended the session stays until the next
        // background comparison, which a fault can delay at will. `check_tables_match` covers it after recovery.
        let is_long_idle = |s: &SessionSnapshot| s.idle_ms > ORPHAN_EXEMPT_IDLE_MS;
        let is_orphaned = |s: &&SessionSnapshot| {
            !owned.contains(&s.id) && s.remaining_ms != Some(0) && !is_ended(s) && !is_long_idle(s)
        };
        // Skip nodes that have just started or were partitioned. They trust neither their session table nor
        // their membership view yet.
        let ready_node_sessions = tables
            .iter()
            .filter(|(node_index, _)| self.is_ready(**node_index))
            .flat_map(|(_, stored)| stored);
        for session in ready_node_sessions.filter(is_orphaned) {
            let since = self.oracle.orphaned_since.get(&session.id).copied().unwrap_or(self.time.now);
            orphans.insert(session.id, since);
            if since + self.max_orphan_time_us() < self.time.now {
                let flow = self.flow_of(&session.directions[0].tuple);
                let storing_nodes =
                    tables.iter().filter(|(_, stored)| stored.iter().any(|s| s.id == session.id));
                let storing_nodes: Vec<usize> = storing_nodes.map(|(node_index, _)| node_index + 1).collect();
                let message = format!(
                    "{} is without an owner for {} ms: held by nodes {storing_nodes:?}, owner {:?}, idle {} ms; {}",
                    session.id,
                    (self.time.now - since) / 1_000,
                    session.owner,
                    session.idle_ms,
                    self.describe_nodes()
                );
                return Err(SessionViolation { message, flow });
            }
        }
        self.counts.orphaned_sessions += orphans.len() as u64;
        self.oracle.orphaned_since = orphans;
        Ok(())
    }

    /// Returns how long a session may be without an owner, in microseconds. This covers failure detection,
    /// and a resync to the new owner if the change log no longer has the session. If a resync has just
    /// started, the next one is delayed by a second.
    fn max_orphan_time_us(&self) -> u64 {
        3 * self.plan.detection_time_us() + 2_000_000
    }

    /// Returns how long an idle session may outlive its timeout, in microseconds.
    pub(super) fn max_expiry_delay_us(&self) -> u64 {
        MAX_IDLE_TIMEOUT_US / 4 + self.plan.detection_time_us() + 1_500_000
    }

    /// Checks that a node's queues and tombstone tables are within their bounds, and that the node has
    /// rejected no valid record.
    fn check_limits_and_rejects(&self, node_index: usize) -> Result<(), SessionViolation> {
        let Some(node) = self.machines[node_index].node.as_ref() else { return Ok(()) };
        if let Some((reason, count)) = node.peer_links.rejected_records.iter().next() {
            let message = format!("node {} refused {count} valid records: {reason}", node_index + 1);
            return Err(SessionViolation::from(message));
        }
        for (worker, queues) in node.workers.iter().zip(&node.shard_queues) {
            let status = queues.shard.status(&worker.engine.shard_state);
            // While membership views differ, a node may send records that it has no authority for. No other
            // reject reason is acceptable.
            let is_unexpected =
                |(reason, _): &&(&str, u64)| !matches!(*reason, "birth_of_another" | "not_owner");
            if let Some((reason, count)) =
                status.peers.iter().flat_map(|p| &p.rejected_records_by_reason).find(is_unexpected)
            {
                let message = format!("node {} refuses {count} honest records: {reason}", node_index + 1);
                return Err(SessionViolation::from(message));
            }
            let pending = status.peers.iter().map(|p| p.pending_bytes).max().unwrap_or(0);
            let tombstones = worker.engine.shard_state.replica_reader().local_and_received_tombstone_counts();
            let max_tombstones = self.plan.tombstone_capacity.max(tombstones.0.min(1));
            let checks = [
                (
                    "bytes not acknowledged",
                    pending,
                    (self.plan.max_unacked_batches as u64 + 2) * MAX_BATCH_BYTES,
                ),
                ("tombstones", u64::from(tombstones.0), u64::from(max_tombstones)),
                ("others' tombstones", u64::from(tombstones.1), u64::from(max_tombstones)),
                // Further batches wait outside the inbox, and the node adds only a few messages of its own.
                ("messages for a worker", queues.inbox.len() as u64, 2 * INBOX_CAPACITY as u64 + 64),
                ("batches in a ring", queues.outbox.len() as u64, self.plan.outbox_capacity as u64),
            ];
            for (label, value, limit) in checks {
                if value > limit {
                    return Err(SessionViolation::from(format!(
                        "node {}: {value} {label}, at most {limit} are meant",
                        node_index + 1
                    )));
                }
            }
        }
        Ok(())
    }
}
