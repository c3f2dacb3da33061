//! The test oracle, which records the observations that the invariants are checked against.

use super::frame::FlowTuple;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::SessionId;

/// The tolerance for timing checks, in microseconds. Node clocks drift and have millisecond resolution.
pub(super) const TIMING_TOLERANCE_US: u64 = 100_000;

/// An invariant violation, and the affected flow if it is known.
#[derive(Clone, Debug)]
pub(super) struct SessionViolation {
    pub(super) message: String,
    pub(super) flow: Option<usize>,
}

impl From<String> for SessionViolation {
    fn from(message: String) -> Self {
        SessionViolation { message, flow: None }
    }
}

/// The observed history of one session.
#[derive(Default)]
pub(super) struct SessionHistory {
    pub(super) flow: Option<usize>,
    /// The index of the node that created the session.
    creator: usize,
    /// The nodes from which the creator was partitioned at that moment.
    partitioned_from: BTreeSet<usize>,
    /// The node incarnations that have ended the session, each with the reason and time.
    pub(super) ended_by: BTreeMap<NodeIncarnation, (EndReason, u64)>,
}

/// Returns false if other nodes may undo the end: an expired or superseded session can return if they find it in
/// use, and a denied one if they have a newer policy or a working uplink. `check_no_stale_sessions` covers
/// committed denials.
fn is_final(reason: EndReason) -> bool {
    !matches!(reason, EndReason::Aged | EndReason::Superseded | EndReason::Denied | EndReason::PathChanged)
}

impl SessionHistory {
    pub(super) fn has_refutable_end(&self) -> bool {
        self.ended_by.values().any(|(reason, _)| !is_final(*reason))
    }
}

#[derive(Default)]
pub(super) struct Oracle {
    pub(super) sessions: BTreeMap<SessionId, SessionHistory>,
    /// The time of the last forwarded packet, by flow and node index.
    pub(super) last_forwarded: BTreeMap<(usize, usize), u64>,
    /// By flow: the creation time of the first session of its current connection.
    pub(super) created_at: BTreeMap<usize, u64>,
    /// Flows whose session was on every node when the calm phase began.
    pub(super) replicated_flows: BTreeSet<usize>,
    /// Flows that resumed after being idle for longer than their timeout, with the time of resumption.
    pub(super) revived_at: BTreeMap<usize, u64>,
    /// Sessions that no node considers its own, with the time at which that was first seen.
    pub(super) orphaned_since: BTreeMap<SessionId, u64>,
    /// The sessions that each incarnation owned at the last check, with the time of their last packet.
    pub(super) owned_sessions: BTreeMap<(usize, NodeIncarnation), BTreeMap<SessionId, u64>>,
    /// The formerly owned sessions that each incarnation has removed, with the time of their last packet.
    pub(super) removed_sessions: BTreeMap<(usize, NodeIncarnation), BTreeMap<SessionId, u64>>,
    /// The number of sessions that the background comparison had repaired at the last check.
    pub(super) repaired_at_last_check: u64,
    /// The sessions that each node stored at the last update of the event log.
    pub(super) logged_sessions: BTreeMap<usize, BTreeMap<SessionId, Tuple>>,
    /// NAT tuples that several live sessions share, with the time first seen and the flows involved.
    pub(super) shared_nat_tuples: BTreeMap<FlowTuple, (u64, BTreeSet<FlowTuple>)>,
    /// True if a node began to allocate NAT ports without having received the sessions of all members.
    pub(super) allocated_ports_unsynced: bool,
    /// By flow: the last time that any node ended one of its sessions for a final reason.
    pub(super) final_end_at: BTreeMap<usize, u64>,
    /// By flow: the time at which both hosts had closed the connection. Cleared on any crash, so the nodes
    /// that saw the close are still running.
    pub(super) closed_at: BTreeMap<usize, u64>,
    /// Sessions of closed connections that were still established at the last check.
    pub(super) still_established: BTreeSet<SessionId>,
    /// Flows that both hosts have closed, and for which no session with the long timeout may remain.
    pub(super) closed_flows: BTreeSet<usize>,
    /// Flows whose close may have been known only to a node that crashed.
    pub(super) closes_lost_in_crash: BTreeSet<usize>,
    /// Flows whose close all nodes knew when they last converged.
    pub(super) replicated_closes: BTreeSet<usize>,
    /// The first flow of the pressure phase, or `None` outside that phase.
    pub(super) pressure_first_flow: Option<usize>,
    /// By flow: the session that must survive the current long fault and its repair.
    pub(super) protected_sessions: BTreeMap<usize, SessionId>,
}

impl Oracle {
    /// Records that a node forwarded a packet of a flow. `timeout` is the flow's idle timeout in
    /// microseconds.
    pub(super) fn record_forwarded(&mut self, flow: usize, node_index: usize, timeout: u64, now: u64) {
        // A replica keeps forwarding for a while after the timeout, and such a packet may or may not revive
        // the session.
        if self.last_forwarded_at(flow).is_none_or(|at| at + timeout < now + TIMING_TOLERANCE_US) {
            self.revived_at.insert(flow, now);
        }
        self.last_forwarded.insert((flow, node_index), now);
    }

    /// Records that node `creator` has created a session.
    pub(super) fn record_created(
        &mut self,
        id: SessionId,
        flow: Option<usize>,
        creator: usize,
        partitioned_from: BTreeSet<usize>,
    ) {
        let history: &mut SessionHistory = self.sessions.entry(id).or_default();
        (history.flow, history.creator, history.partitioned_from) = (flow, creator, partitioned_from);
    }

    /// Returns true if a node on the other side of a partition created another session for the same flow.
    pub(super) fn was_duplicated_by_partition(&self, id: SessionId) -> bool {
        let Some(own) = self.sessions.get(&id) else { return false };
        self.sessions.values().filter(|other| other.flow == own.flow).any(|other: &SessionHistory| {
            own.partitioned_from.contains(&other.creator) || other.partitioned_from.contains(&own.creator)
        })
    }

    /// Clears the records of a flow that starts a new connection.
    pub(super) fn record_reopened(&mut self, flow: usize) {
        self.last_forwarded.retain(|(f, _), _| *f != flow);
        self.closed_at.remove(&flow);
        self.created_at.remove(&flow);
        self.replicated_flows.remove(&flow);
    }

    /// Discards the observations that depend on the state of a crashed node.
    pub(super) fn record_crash(&mut self, node_index: usize, incarnation: NodeIncarnation) {
        self.last_forwarded.retain(|(_, p), _| *p != node_index);
        self.closed_at.clear();
        for history in self.sessions.values_mut() {
            history.ended_by.remove(&incarnation);
        }
    }

    /// Returns the last time that any node forwarded a packet of the flow.
    pub(super) fn last_forwarded_at(&self, flow: usize) -> Option<u64> {
        self.last_forwarded.range((flow, 0)..(flow + 1, 0)).map(|(_, at)| *at).max()
    }

    /// Returns true if the incarnation is still running and has ended the session.
    pub(super) fn has_ended(&self, incarnation: NodeIncarnation, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|history| history.ended_by.contains_key(&incarnation))
    }

    /// Clears the records of the sessions that an incarnation owned or removed, because it no longer relies
    /// on those decisions.
    pub(super) fn forget_ownership(&mut self, node_index: usize, incarnation: NodeIncarnation) {
        self.removed_sessions.remove(&(node_index, incarnation));
        self.owned_sessions.remove(&(node_index, incarnation));
    }

    /// Returns a running incarnation that has ended the session for a final reason, and that reason. Since
    /// the incarnation is still running, it must have replicated the deletion.
    pub(super) fn final_end(&self, id: SessionId) -> Option<(NodeIncarnation, EndReason)> {
        let ended_by = &self.sessions.get(&id)?.ended_by;
        ended_by
            .iter()
            .find(|(_, (reason, _))| is_final(*reason))
            .map(|(incarnation, (reason, _))| (*incarnation, *reason))
    }
}
