//! What is looked at again and again: who holds what, who is responsible for it, and how much memory it takes.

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

/// How often everything is looked at.
const LOOK_EVERY: u64 = 200_000;
/// Sessions that have been idle for longer are not looked at for their owner.
const IDLE_MS: u64 = 5_000;
/// Longest batch, with its envelope.
const BATCH_BYTES: u64 = 70_000;

impl SessionWorld {
    /// What must hold at every moment.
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

    /// No two flows leave with the same ends, on whichever nodes: only a connection that takes the place of a closed one has those
    /// of that one. A node that starts while it is cut off may draw what its last boot did: then the later session has them once
    /// both are known. Where both sides of a cut had the address, a closed connection may share its ends with a live one of the
    /// other side: it needs them no more.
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
        // On both sides of a cut a node may have the address: then it lasts until they meet again.
        let is_too_long = |at: u64| self.is_calm() || !self.plan.holds && at + self.ownerless() < now;
        match self.oracle.shared.iter().find(|(_, (at, _))| is_too_long(*at)) {
            Some((ends, (_, flows))) => {
                Err(BrokenSessionRule::from(format!("{flows:?} all leave with {ends:?}")))
            }
            None => Ok(()),
        }
    }

    /// Which copies a node has learned or lost since the last time, for the story: engines do not tell of that.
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

    /// What a node itself forwarded, it keeps; in calm it keeps what anybody forwarded.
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
            // Another node's word may have ended it since, and its connection goes on by another session.
            let in_calm = self.calm_since.is_some_and(|calm| *at > calm);
            let over = self.oracle.finals.get(flow).is_some_and(|end| !in_calm || end > at);
            // By which session it went, perhaps one that another node has ended meanwhile, is not known.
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

    /// What has ended for who decides about it, though its slot may not be free yet, passes no packet again: unless somebody
    /// has seen a younger one.
    fn over_is_over(&mut self, place: usize, sessions: &[SessionView]) -> Result<(), BrokenSessionRule> {
        let Some(node) = self.places[place].node.as_ref() else { return Ok(()) };
        let (me, now) = (node.me, self.time.now);
        // Nothing ages until a node that stood still, or was cut off, has heard what it missed: others decided meanwhile.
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
        // An end by age is a claim: who holds a copy may say otherwise.
        over.retain(|id, _| !claimed.contains(id));
        // Ages are whole milliseconds, of a clock that is not quite right.
        let back = owned.iter().find(|(id, last)| over.get(id).is_some_and(|was| **last <= was + 10_000));
        let Some((id, last)) = back else { return Ok(()) };
        let flow = sessions.iter().find(|s| s.id == *id).and_then(|s| ends_of(&s.wings[0].tuple));
        let flow = flow.and_then(|ends| self.by_ends.get(&ends).copied());
        let (number, ms) = (place + 1, (now - last) / 1_000);
        let what =
            format!("node {number} had ended {id}, and holds it again, with its last packet {ms} ms ago");
        Err(BrokenSessionRule { what, flow })
    }

    /// No session is without an owner for longer than it takes to notice that one is gone.
    fn owned(&mut self, all: &BTreeMap<usize, Vec<SessionView>>) -> Result<(), BrokenSessionRule> {
        let mut orphans = BTreeMap::new();
        let mut owned: BTreeSet<SessionId> = BTreeSet::new();
        for (place, sessions) in all {
            let me = self.places[*place].node.as_ref().map(|n| n.me);
            owned.extend(sessions.iter().filter(|s| s.owner == me).map(|s| s.id));
        }
        // Nothing can decide about it: whoever holds it thinks that somebody else does. What that one has ended it cannot
        // always say at once, if the link between the two is cut: that is for the comparison when all is whole.
        let is_ended = |s: &SessionView| s.owner.is_some_and(|owner| self.oracle.has_ended(owner, s.id));
        // A copy that comes after its owner has ended it stays until its timeout (`docs/reference/limits.md#known-weak-points`).
        let is_late = |s: &SessionView| s.idle_ms > IDLE_MS;
        let waits = |s: &&SessionView| {
            !owned.contains(&s.id) && s.remaining_ms != Some(0) && !is_ended(s) && !is_late(s)
        };
        // Who has just come, or was cut off, does not rely on what it holds, nor on whom it sees.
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

    /// How long a session may be without an owner: until a death is noticed, and until a resync has brought it to the
    /// new owner if the log did not hold it any more. One may have just begun, and another waits a second then.
    fn ownerless(&self) -> u64 {
        3 * self.plan.detection() + 2_000_000
    }

    /// How much longer than its timeout a session may be held that nobody uses.
    pub(super) fn bound(&self) -> u64 {
        LONGEST / 4 + self.plan.detection() + 1_500_000
    }

    /// Every queue is bounded.
    fn memory(&self, place: usize) -> Result<(), BrokenSessionRule> {
        let Some(node) = self.places[place].node.as_ref() else { return Ok(()) };
        if let Some((doubt, count)) = node.exchange.doubts.iter().next() {
            let what = format!("node {} doubts {count} honest records: {doubt}", place + 1);
            return Err(BrokenSessionRule::from(what));
        }
        for (worker, post) in node.workers.iter().zip(&node.posts) {
            let status = post.shard.status(&worker.engine.book);
            // Who does not agree on who is there may tell what is not its to tell; nobody tells what cannot be.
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
                // Batches wait outside; what the node itself says is little.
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
