//! The test oracle, which records the observations that the invariants are checked against.

use super::frame::FlowEnds;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::SessionId;

/// The tolerance for timing checks, in microseconds. Node clocks drift and have millisecond resolution.
pub(super) const SLACK: u64 = 100_000;

/// An invariant violation, and the affected flow if it is known.
#[derive(Clone, Debug)]
pub(super) struct BrokenSessionRule {
    pub(super) what: String,
    pub(super) flow: Option<usize>,
}

impl From<String> for BrokenSessionRule {
    fn from(what: String) -> Self {
        BrokenSessionRule { what, flow: None }
    }
}

/// The observed history of one session.
#[derive(Default)]
pub(super) struct SessionLife {
    pub(super) flow: Option<usize>,
    /// The index of the node that created the session.
    creator: usize,
    /// The nodes from which the creator was partitioned at that moment.
    partitioned_from: BTreeSet<usize>,
    /// The node incarnations that have ended the session, each with the reason and time.
    pub(super) ends: BTreeMap<Boot, (EndReason, u64)>,
}

#[derive(Default)]
pub(super) struct Oracle {
    pub(super) sessions: BTreeMap<SessionId, SessionLife>,
    /// The time of the last forwarded packet, by flow and node index.
    pub(super) last: BTreeMap<(usize, usize), u64>,
    /// By flow: the creation time of the first session of its current connection.
    pub(super) begun: BTreeMap<usize, u64>,
    /// Flows whose session was on every node when the calm phase began.
    pub(super) solid: BTreeSet<usize>,
    /// Flows that resumed after being idle for longer than their timeout, with the time of resumption.
    pub(super) revived: BTreeMap<usize, u64>,
    /// Sessions that no node considers its own, with the time at which that was first seen.
    pub(super) orphans: BTreeMap<SessionId, u64>,
    /// The sessions that each incarnation owned at the last check, with the time of their last packet.
    pub(super) owned: BTreeMap<(usize, Boot), BTreeMap<SessionId, u64>>,
    /// The formerly owned sessions that each incarnation has removed, with the time of their last packet.
    pub(super) over: BTreeMap<(usize, Boot), BTreeMap<SessionId, u64>>,
    /// The sessions that each node stored at the last update of the event log.
    pub(super) held: BTreeMap<usize, BTreeMap<SessionId, Tuple>>,
    /// NAT tuples that several live sessions share, with the time first seen and the flows involved.
    pub(super) shared: BTreeMap<FlowEnds, (u64, BTreeSet<FlowEnds>)>,
    /// True if a node began to allocate NAT ports without having received the sessions of all members.
    pub(super) was_blind: bool,
    /// By flow: the last time that any node ended one of its sessions for a final reason.
    pub(super) finals: BTreeMap<usize, u64>,
    /// By flow: the time at which both hosts had closed the connection. Cleared on any crash, so the nodes
    /// that saw the close are still running.
    pub(super) closed: BTreeMap<usize, u64>,
    /// Sessions of closed connections that were still established at the last check.
    pub(super) lingering: BTreeSet<SessionId>,
}

impl Oracle {
    /// Records that a node forwarded a packet of a flow. `timeout` is the flow's idle timeout in
    /// microseconds.
    pub(super) fn forwarded(&mut self, flow: usize, place: usize, timeout: u64, now: u64) {
        // A replica keeps forwarding for a while after the timeout, and such a packet may or may not revive
        // the session.
        if self.last_of(flow).is_none_or(|at| at + timeout < now + SLACK) {
            self.revived.insert(flow, now);
        }
        self.last.insert((flow, place), now);
    }

    /// Records that node `creator` has created a session.
    pub(super) fn created(
        &mut self,
        id: SessionId,
        flow: Option<usize>,
        creator: usize,
        partitioned_from: BTreeSet<usize>,
    ) {
        let life: &mut SessionLife = self.sessions.entry(id).or_default();
        (life.flow, life.creator, life.partitioned_from) = (flow, creator, partitioned_from);
    }

    /// Returns true if a node on the other side of a partition created another session for the same flow.
    pub(super) fn was_duplicated_by_partition(&self, id: SessionId) -> bool {
        let Some(own) = self.sessions.get(&id) else { return false };
        self.sessions.values().filter(|other| other.flow == own.flow).any(|other: &SessionLife| {
            own.partitioned_from.contains(&other.creator) || other.partitioned_from.contains(&own.creator)
        })
    }

    /// Clears the records of a flow that starts a new connection.
    pub(super) fn reopened(&mut self, flow: usize) {
        self.last.retain(|(f, _), _| *f != flow);
        self.closed.remove(&flow);
        self.begun.remove(&flow);
        self.solid.remove(&flow);
    }

    /// Discards the observations that depend on the state of a crashed node.
    pub(super) fn crashed(&mut self, place: usize, boot: Boot) {
        self.last.retain(|(_, p), _| *p != place);
        self.closed.clear();
        for life in self.sessions.values_mut() {
            life.ends.remove(&boot);
        }
    }

    /// Returns the last time that any node forwarded a packet of the flow.
    pub(super) fn last_of(&self, flow: usize) -> Option<u64> {
        self.last.range((flow, 0)..(flow + 1, 0)).map(|(_, at)| *at).max()
    }

    /// Returns true if the incarnation is still running and has ended the session.
    pub(super) fn has_ended(&self, it: Boot, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|life| life.ends.contains_key(&it))
    }

    /// Clears the records of the sessions that an incarnation owned or removed, because it no longer relies
    /// on those decisions.
    pub(super) fn forget_over(&mut self, place: usize, it: Boot) {
        self.over.remove(&(place, it));
        self.owned.remove(&(place, it));
    }

    /// Returns the sessions that some node has ended for a reason that other nodes may refute.
    pub(super) fn claimed(&self) -> BTreeSet<SessionId> {
        let is_claim = |reason: EndReason| !reason.is_final() || reason == EndReason::Superseded;
        let is_claimed = |life: &SessionLife| life.ends.values().any(|(reason, _)| is_claim(*reason));
        self.sessions.iter().filter(|(_, life)| is_claimed(life)).map(|(id, _)| *id).collect()
    }

    /// Returns a running incarnation that has ended the session for a final reason, and that reason. Since
    /// the incarnation is still running, it must have replicated the deletion.
    pub(super) fn final_end(&self, id: SessionId) -> Option<(Boot, EndReason)> {
        let ends = &self.sessions.get(&id)?.ends;
        // A superseded session can return if other nodes find it still in use.
        let is_final = |reason: EndReason| reason.is_final() && reason != EndReason::Superseded;
        ends.iter().find(|(_, (reason, _))| is_final(*reason)).map(|(boot, (reason, _))| (*boot, *reason))
    }
}
