//! Periodic invariant checks: the sessions that each node stores, session ownership and memory bounds.

use super::check::REVIVED;
use super::exchange::INBOX;
use super::flows::LONGEST;
use super::frame::{FlowEnds, ends_of};
use super::oracle::BrokenSessionRule;
use super::oracle::SLACK;
use super::world::{SessionSimEvent, SessionWorld};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::engine::SessionView;
use tidegate_dataplane::session::State;
use tidegate_dataplane::session::record::SessionId;

/// The interval between checks, in microseconds.
const LOOK_EVERY: u64 = 200_000;
/// Sessions that have been idle for longer than this are exempt from the ownership check.
const IDLE_MS: u64 = 5_000;
/// The maximum size of a replication batch, including its envelope.
const BATCH_BYTES: u64 = 70_000;

impl SessionWorld {
    /// Checks the invariants that must hold at all times, and schedules the next check.
    pub(super) fn look(&mut self) -> Result<(), BrokenSessionRule> {
        self.time.at(self.time.now + LOOK_EVERY, SessionSimEvent::Look);
        let mut all = BTreeMap::new();
        for place in self.running() {
            if self.places[place].node.as_ref().is_some_and(|n| n.frozen.is_some()) {
                continue;
            }
            let sessions = self.sessions_of(place);
            self.counts.most_sessions = self.counts.most_sessions.max(sessions.len() as u64);
            self.holds_what_it_forwards(place, &sessions)?;
            self.over_is_over(place, &sessions)?;
            self.memory(place)?;
            all.insert(place, sessions);
        }
        self.have_ends_of_their_own(&all)?;
        self.owned(&all)
    }

    /// Checks that no two flows have the same tuple after NAT, across all nodes. The exceptions are:
    ///
    /// - A connection that replaces a closed one has the same tuple.
    /// - A node that starts during a partition may allocate a port that its previous incarnation used. Once
    ///   both sessions are known, the later one keeps the tuple.
    /// - If both sides of a partition were active for the NAT address, a closed connection may share its
    ///   tuple with a live connection of the other side, because the closed one no longer needs it.
    fn have_ends_of_their_own(
        &mut self,
        all: &BTreeMap<usize, Vec<SessionView>>,
    ) -> Result<(), BrokenSessionRule> {
        let mut holders: BTreeMap<FlowEnds, BTreeSet<FlowEnds>> = BTreeMap::new();
        let is_translated = |s: &&SessionView| s.wings[1].tuple != s.wings[0].tuple.reversed();
        let needs_them = |s: &&SessionView| {
            s.remaining_ms != Some(0) && !(self.plan.holds && matches!(s.state, State::Closed | State::Reset))
        };
        for session in all.values().flatten().filter(is_translated).filter(needs_them) {
            let [first, reply] = session.wings.map(|wing| ends_of(&wing.tuple));
            reply
                .zip(first)
                .into_iter()
                .for_each(|(ends, flow)| _ = holders.entry(ends).or_default().insert(flow));
        }
        self.counts.translated += holders.len() as u64;
        let now = self.time.now;
        let since = |(ends, flows): (FlowEnds, _)| {
            let at = self.oracle.shared.get(&ends).map_or(now, |(at, _)| *at);
            (ends, (at, flows))
        };
        self.oracle.shared = holders.into_iter().filter(|(_, flows)| flows.len() > 1).map(since).collect();
        // A node on each side of a partition may be active for the NAT address. Duplicates then last until
        // the partition heals.
        let is_too_long = |at: u64| self.is_calm() || !self.plan.holds && at + self.ownerless() < now;
        match self.oracle.shared.iter().find(|(_, (at, _))| is_too_long(*at)) {
            Some((ends, (_, flows))) => {
                Err(BrokenSessionRule::from(format!("{flows:?} all leave with {ends:?}")))
            }
            None => Ok(()),
        }
    }

    /// Logs the sessions that a node has gained or lost since the last call, because engines emit no events
    /// for replicas. Does nothing if the event log is disabled.
    pub(super) fn send_copies(&mut self, place: usize) {
        if self.story.is_none() {
            return;
        }
        let now: BTreeMap<SessionId, _> =
            self.sessions_of(place).iter().map(|s| (s.id, s.wings[0].tuple)).collect();
        let before = self.oracle.held.insert(place, now.clone()).unwrap_or_default();
        let new = now.iter().filter(|(id, _)| !before.contains_key(id)).map(|s| (s, "has"));
        let gone = before.iter().filter(|(id, _)| !now.contains_key(id)).map(|s| (s, "is without"));
        for ((id, tuple), what) in new.chain(gone) {
            let flow = ends_of(tuple).and_then(|ends| self.by_ends.get(&ends).copied());
            self.tell(flow, || format!("node {} {what} {id}", place + 1));
        }
    }

    /// Checks that a node has a session for each flow that it forwarded within the timeout. In a calm
    /// (fault-free) phase, this also applies to flows that other nodes forwarded.
    fn holds_what_it_forwards(
        &self,
        place: usize,
        sessions: &[SessionView],
    ) -> Result<(), BrokenSessionRule> {
        let flow = |s: &SessionView| self.by_ends.get(&ends_of(&s.wings[0].tuple)?).copied();
        let held: BTreeSet<usize> = sessions.iter().filter_map(flow).collect();
        for ((flow, by), at) in &self.oracle.last {
            let counts = *by == place || (self.is_calm() && self.is_settled(*flow));
            let idle = self.time.now - at;
            // A message from another node may have ended the session since, and the connection then continues
            // on another session.
            let in_calm = self.calm_since.is_some_and(|calm| *at > calm);
            let over = self.oracle.finals.get(flow).is_some_and(|end| !in_calm || end > at);
            // It is not known which session forwarded a revived flow. Another node may have ended that
            // session since.
            let in_doubt = self.oracle.revived.get(flow).is_some_and(|since| *at < since + REVIVED);
            if counts && !over && !in_doubt && idle + SLACK < self.timeout_of(*flow) && !held.contains(flow) {
                let (number, by, ms) = (place + 1, by + 1, idle / 1_000);
                let what = format!(
                    "node {by} forwarded a packet {ms} ms ago, node {number} holds no session for it"
                );
                return Err(BrokenSessionRule { what, flow: Some(*flow) });
            }
        }
        Ok(())
    }

    /// Checks that a session that its owner has ended does not come back to pass packets, even if its slot
    /// has not been freed yet. The session may return if some node has seen a more recent packet.
    fn over_is_over(&mut self, place: usize, sessions: &[SessionView]) -> Result<(), BrokenSessionRule> {
        let Some(node) = self.places[place].node.as_ref() else { return Ok(()) };
        let (me, now) = (node.me, self.time.now);
        // After a pause or partition, a node suspends ageing until it has caught up, because other nodes made
        // the decisions in the meantime.
        let is_held =
            node.workers.iter().any(|worker| worker.engine.book.holds_ageing()) || !self.is_ready(place);
        let last = |s: &SessionView| now.saturating_sub(s.idle_ms * 1_000);
        let owned = sessions.iter().filter(|s| s.owner == Some(me));
        let owned: BTreeMap<SessionId, u64> = owned.map(|s| (s.id, last(s))).collect();
        let before = self.oracle.owned.insert((place, me), owned.clone()).unwrap_or_default();
        let claimed = self.oracle.claimed();
        let over = self.oracle.over.entry((place, me)).or_default();
        if is_held {
            over.clear();
            return Ok(());
        }
        let held: BTreeSet<SessionId> = sessions.iter().map(|s| s.id).collect();
        over.extend(before.into_iter().filter(|(id, _)| !held.contains(id)));
        // An idle expiry is only a claim, which a node with a replica may refute.
        over.retain(|id, _| !claimed.contains(id));
        // Allow 10 ms, because idle times are in whole milliseconds and node clocks drift.
        let back = owned.iter().find(|(id, last)| over.get(id).is_some_and(|was| **last <= was + 10_000));
        let Some((id, last)) = back else { return Ok(()) };
        let flow = sessions.iter().find(|s| s.id == *id).and_then(|s| ends_of(&s.wings[0].tuple));
        let flow = flow.and_then(|ends| self.by_ends.get(&ends).copied());
        let (number, ms) = (place + 1, (now - last) / 1_000);
        let what =
            format!("node {number} had ended {id}, and holds it again, with its last packet {ms} ms ago");
        Err(BrokenSessionRule { what, flow })
    }

    /// Checks that no session is without an owner for longer than it takes to detect and replace a dead
    /// owner.
    fn owned(&mut self, all: &BTreeMap<usize, Vec<SessionView>>) -> Result<(), BrokenSessionRule> {
        let mut orphans = BTreeMap::new();
        let mut owned: BTreeSet<SessionId> = BTreeSet::new();
        for (place, sessions) in all {
            let me = self.places[*place].node.as_ref().map(|n| n.me);
            owned.extend(sessions.iter().filter(|s| s.owner == me).map(|s| s.id));
        }
        // A session is orphaned if every node that stores it considers another node the owner. Exempt
        // sessions that the owner has ended: a partition can delay the deletion, and the table comparison
        // after recovery covers that case.
        let is_ended = |s: &SessionView| s.owner.is_some_and(|owner| self.oracle.has_ended(owner, s.id));
        // A replica that arrives after its owner has ended the session stays until its timeout
        // (`docs/reference/limits.md#known-weak-points`).
        let is_late = |s: &SessionView| s.idle_ms > IDLE_MS;
        let waits = |s: &&SessionView| {
            !owned.contains(&s.id) && s.remaining_ms != Some(0) && !is_ended(s) && !is_late(s)
        };
        // Skip nodes that have just started or were partitioned. They trust neither their session table nor
        // their membership view yet.
        let relied_on = all.iter().filter(|(place, _)| self.is_ready(**place)).flat_map(|(_, held)| held);
        for session in relied_on.filter(waits) {
            let since = self.oracle.orphans.get(&session.id).copied().unwrap_or(self.time.now);
            orphans.insert(session.id, since);
            if since + self.ownerless() < self.time.now {
                let flow = ends_of(&session.wings[0].tuple).and_then(|ends| self.by_ends.get(&ends).copied());
                let holders = all.iter().filter(|(_, held)| held.iter().any(|s| s.id == session.id));
                let holders: Vec<usize> = holders.map(|(place, _)| place + 1).collect();
                let what = format!(
                    "{} is without an owner for {} ms: held by nodes {holders:?}, owner {:?}, idle {} ms; {}",
                    session.id,
                    (self.time.now - since) / 1_000,
                    session.owner,
                    session.idle_ms,
                    self.views()
                );
                return Err(BrokenSessionRule { what, flow });
            }
        }
        self.counts.orphans += orphans.len() as u64;
        self.oracle.orphans = orphans;
        Ok(())
    }

    /// Returns how long a session may be without an owner, in microseconds. This covers failure detection,
    /// and a resync to the new owner if the change log no longer has the session. If a resync has just
    /// started, the next one is delayed by a second.
    fn ownerless(&self) -> u64 {
        3 * self.plan.detection() + 2_000_000
    }

    /// Returns how long an idle session may outlive its timeout, in microseconds.
    pub(super) fn bound(&self) -> u64 {
        LONGEST / 4 + self.plan.detection() + 1_500_000
    }

    /// Checks that a node's queues and tombstone tables are within their bounds, and that the node has
    /// rejected no valid record.
    fn memory(&self, place: usize) -> Result<(), BrokenSessionRule> {
        let Some(node) = self.places[place].node.as_ref() else { return Ok(()) };
        if let Some((doubt, count)) = node.exchange.doubts.iter().next() {
            let what = format!("node {} doubts {count} honest records: {doubt}", place + 1);
            return Err(BrokenSessionRule::from(what));
        }
        for (worker, post) in node.workers.iter().zip(&node.posts) {
            let status = post.shard.status(&worker.engine.book);
            // While membership views differ, a node may send records that it has no authority for. No other
            // reject reason is acceptable.
            let wrong = |(why, _): &&(&str, u64)| !matches!(*why, "birth_of_another" | "not_owner");
            if let Some((why, count)) = status.peers.iter().flat_map(|p| &p.refused).find(wrong) {
                let what = format!("node {} refuses {count} honest records: {why}", place + 1);
                return Err(BrokenSessionRule::from(what));
            }
            let pending = status.peers.iter().map(|p| p.pending_bytes).max().unwrap_or(0);
            let tombs = worker.engine.book.tombstones();
            let most = self.plan.tombstones.max(tombs.0.min(1));
            let checks = [
                ("bytes not acknowledged", pending, (self.plan.unacked_max as u64 + 2) * BATCH_BYTES),
                ("tombstones", u64::from(tombs.0), u64::from(most)),
                ("others' tombstones", u64::from(tombs.1), u64::from(most)),
                // Further batches wait outside the inbox, and the node adds only a few messages of its own.
                ("messages for a worker", post.inbox.len() as u64, 2 * INBOX as u64 + 64),
                ("batches in a ring", post.out.len() as u64, self.plan.ring as u64),
            ];
            for (what, is, most) in checks {
                if is > most {
                    return Err(BrokenSessionRule::from(format!(
                        "node {}: {is} {what}, at most {most} are meant",
                        place + 1
                    )));
                }
            }
        }
        Ok(())
    }
}
