//! Invariants of the Raft simulation, checked continuously and at the end of a run.

use super::counts::Counts;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_sync::cluster::{ClusterState, NodeId, Outcome, RequestId, RevisionState};
use tidegate_sync::raft::RaftStatus;

/// The description of a violated invariant.
pub(super) type Violation = String;

/// The time by which a commit-confirm rollback may be late after all members have restarted, in microseconds.
const ROLLBACK_GRACE_US: u64 = 20_000_000;

/// Records observed states and acknowledged requests, and checks the invariants against them.
#[derive(Default)]
pub(super) struct InvariantChecker {
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The highest term that any node has reached.
    max_term: u64,
    /// The state digest at each log index, and the node that last reported it.
    digests: BTreeMap<u64, ([u8; 32], NodeId)>,
    /// The newest revision returned to any client. Later requests must not see an older one.
    newest_revision: u32,
    /// The acknowledged revisions, each with the request that created it.
    acked_revisions: BTreeMap<u32, RequestId>,
    confirmed_revisions: BTreeSet<u32>,
    /// For each revision awaiting confirmation: the time at which it was first seen, and its timeout. Both
    /// are in microseconds.
    unconfirmed_revisions: BTreeMap<u32, (u64, u64)>,
    admitted_keys: BTreeMap<NodeId, [u8; 32]>,
    removed_nodes: BTreeSet<NodeId>,
}

/// Returns the number of the newest revision, or 0 if there is none.
pub(super) fn newest_revision(state: &ClusterState) -> u32 {
    state.policy.iter().next_back().map_or(0, |r| r.number)
}

impl InvariantChecker {
    /// Returns the oldest revision that a request starting now is allowed to observe.
    pub(super) fn min_visible_revision(&self) -> u32 {
        self.newest_revision
    }

    /// Checks one node's invariants after a step that changed its state.
    pub(super) fn check_node(
        &mut self,
        status: &RaftStatus,
        state: Option<&ClusterState>,
        is_leader: bool,
        counts: &mut Counts,
    ) -> Result<(), Violation> {
        self.max_term = self.max_term.max(status.term);
        if is_leader {
            match self.leaders.insert(status.term, status.id) {
                None => counts.elections += 1,
                Some(previous) if previous == status.id => {}
                Some(previous) => {
                    let (term, id) = (status.term, status.id);
                    return Err(format!("nodes {previous} and {id} both lead in term {term}"));
                }
            }
        }
        let Some(state) = state else { return Ok(()) };
        if state.applied_index != status.applied_index {
            let (state_index, raft_index) = (state.applied_index, status.applied_index);
            return Err(format!(
                "node {}: the state is of index {state_index}, Raft is at {raft_index}",
                status.id
            ));
        }
        let members: BTreeSet<_> = state.members.keys().copied().collect();
        let raft_members: BTreeSet<_> = status.voters.iter().chain(&status.learners).copied().collect();
        let voters: BTreeSet<_> = status.voters.iter().copied().collect();
        if members != raft_members || (!status.is_joint_consensus && voters != state.voters()) {
            return Err(format!(
                "node {} at index {}: the members are {members:?}, voting {:?}, but Raft's are {raft_members:?}, voting {voters:?}",
                status.id,
                state.applied_index,
                state.voters()
            ));
        }
        // A digest costs more than all other checks together, so only check every fourth index.
        if state.applied_index.is_multiple_of(4) {
            self.check_digest(status.id, state, counts)
        } else {
            Ok(())
        }
    }

    /// Checks that `state` equals the state of other nodes at the same log index.
    pub(super) fn check_digest(
        &mut self,
        id: NodeId,
        state: &ClusterState,
        counts: &mut Counts,
    ) -> Result<(), Violation> {
        let (index, digest) = (state.applied_index, state.digest());
        match self.digests.insert(index, (digest, id)) {
            Some((other, other_node)) if other != digest => {
                Err(format!("nodes {other_node} and {id} hold different states at index {index}"))
            }
            Some((_, other_node)) => {
                counts.digests_compared += u64::from(other_node != id);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Checks that a read answered from `state` is not stale. `min_revision` is the newest revision known when the
    /// read started.
    pub(super) fn check_read(&mut self, min_revision: u32, state: &ClusterState) -> Result<(), Violation> {
        let newest = newest_revision(state);
        if newest < min_revision {
            return Err(format!(
                "a read returned revision {newest} after a client had already seen {min_revision}"
            ));
        }
        self.newest_revision = self.newest_revision.max(newest);
        Ok(())
    }

    /// Records an acknowledged revision, and checks that its number is new and belongs to only one request.
    pub(super) fn record_revision(
        &mut self,
        id: RequestId,
        min_revision: u32,
        number: u32,
    ) -> Result<(), Violation> {
        if number <= min_revision {
            return Err(format!(
                "revision {number} was acknowledged to a request that began after {min_revision}"
            ));
        }
        match self.acked_revisions.insert(number, id) {
            Some(other) if other != id => Err(format!("revision {number} was acknowledged twice")),
            _ => {
                self.newest_revision = self.newest_revision.max(number);
                Ok(())
            }
        }
    }

    /// Records that the confirmation of a revision was acknowledged.
    pub(super) fn record_confirmation(&mut self, number: u32) {
        self.confirmed_revisions.insert(number);
    }

    /// Records the revision that is awaiting confirmation in `state`, if any.
    pub(super) fn record_unconfirmed(&mut self, state: Option<&ClusterState>, now: u64) {
        if let Some((revision, confirm_timeout)) =
            state.and_then(|state| state.policy.awaiting_confirmation())
        {
            self.unconfirmed_revisions
                .entry(revision.number)
                .or_insert((now, confirm_timeout.remaining_ms * 1_000));
        }
    }

    /// Checks that a leader does not expire an unconfirmed revision early. The leader's clock may run a fifth
    /// too fast, and may have any offset.
    pub(super) fn check_expiry(&self, revision: u32, now: u64) -> Result<(), Violation> {
        match self.unconfirmed_revisions.get(&revision) {
            Some((since, timeout)) if (now - since) * 5 / 4 < *timeout => {
                let (elapsed_ms, timeout) = ((now - since) / 1_000, timeout / 1_000);
                Err(format!("the trial of revision {revision} ends after {elapsed_ms} of {timeout} ms"))
            }
            _ => Ok(()),
        }
    }

    /// Records an acknowledged admission, and checks that keys and node IDs map one to one.
    pub(super) fn record_admission(&mut self, node: NodeId, key: [u8; 32]) -> Result<(), Violation> {
        if let Some((id, _)) = self.admitted_keys.iter().find(|(id, k)| **k == key && **id != node) {
            return Err(format!("one key was admitted as node {id} and as node {node}"));
        }
        match self.admitted_keys.insert(node, key) {
            Some(other) if other != key => Err(format!("two keys were admitted as node {node}")),
            _ => Ok(()),
        }
    }

    /// Records an acknowledged removal.
    pub(super) fn record_removal(&mut self, node: NodeId) {
        self.removed_nodes.insert(node);
    }

    /// Checks that the final state contains every acknowledged change.
    pub(super) fn check_final_state(
        &self,
        state: &ClusterState,
        now: u64,
        counts: &mut Counts,
    ) -> Result<(), Violation> {
        counts.terms_without_leader += self.max_term - self.leaders.len() as u64;
        for (number, id) in &self.acked_revisions {
            if state.policy.get(*number).is_none() {
                return Err(format!("revision {number} was acknowledged and is gone"));
            }
            let stored_outcome = state.proposal_outcome(id);
            if stored_outcome
                .is_some_and(|o| *o != Outcome::ActiveRevision { number: *number, unchanged: false })
            {
                return Err(format!(
                    "revision {number} was acknowledged, but the answer kept is {stored_outcome:?}"
                ));
            }
        }
        for number in &self.confirmed_revisions {
            let revision_state = state.policy.get(*number).map(|r| r.state);
            if revision_state != Some(RevisionState::Confirmed) {
                return Err(format!("revision {number} was confirmed and is {revision_state:?}"));
            }
        }
        if let Some((revision, _)) = state.policy.awaiting_confirmation()
            && let Some((since, timeout)) = self.unconfirmed_revisions.get(&revision.number)
            && now > since + 2 * timeout + ROLLBACK_GRACE_US
        {
            return Err(format!("nobody ends the trial of revision {}", revision.number));
        }
        for (node, key) in &self.admitted_keys {
            let is_member = state.members.get(node).is_some_and(|m| m.key_sha256 == *key);
            if !is_member && !state.removed_members.contains_key(node) {
                return Err(format!("node {node} was admitted and is no member"));
            }
        }
        match self.removed_nodes.iter().find(|id| !state.removed_members.contains_key(id)) {
            Some(id) => Err(format!("the removal of node {id} was acknowledged and did not happen")),
            None => Ok(()),
        }
    }
}
