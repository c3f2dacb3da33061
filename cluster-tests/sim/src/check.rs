//! Invariants of the Raft simulation, checked continuously and at the end of a run.

use super::counts::Counts;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_sync::cluster::{ClusterState, NodeId, Outcome, RequestId, RevisionState};
use tidegate_sync::raft::RaftStatus;

/// The description of a violated invariant.
pub(super) type BrokenRule = String;

/// The time by which a commit-confirm rollback may be late after all members have restarted, in microseconds.
const TRIAL_ENDS: u64 = 20_000_000;

/// Records observed states and acknowledged requests, and checks the invariants against them.
#[derive(Default)]
pub(super) struct SimChecker {
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The highest term that any node has reached.
    term: u64,
    /// The state digest at each log index, and the node that last reported it.
    digests: BTreeMap<u64, ([u8; 32], NodeId)>,
    /// The newest revision returned to any client. Later requests must not see an older one.
    newest: u32,
    /// The acknowledged revisions, each with the request that created it.
    revisions: BTreeMap<u32, RequestId>,
    confirmed: BTreeSet<u32>,
    /// For each revision awaiting confirmation: the time at which it was first seen, and its timeout. Both
    /// are in microseconds.
    trials: BTreeMap<u32, (u64, u64)>,
    admitted: BTreeMap<NodeId, [u8; 32]>,
    removed: BTreeSet<NodeId>,
}

/// Returns the number of the newest revision, or 0 if there is none.
pub(super) fn newest(state: &ClusterState) -> u32 {
    state.policy.all().next_back().map_or(0, |r| r.number)
}

impl SimChecker {
    /// Returns the oldest revision that a request starting now is allowed to observe.
    pub(super) fn floor(&self) -> u32 {
        self.newest
    }

    /// Checks one node's invariants after a step that changed its state.
    pub(super) fn node(
        &mut self,
        status: &RaftStatus,
        state: Option<&ClusterState>,
        leads: bool,
        counts: &mut Counts,
    ) -> Result<(), BrokenRule> {
        self.term = self.term.max(status.term);
        if leads {
            match self.leaders.insert(status.term, status.id) {
                None => counts.elections += 1,
                Some(before) if before == status.id => {}
                Some(before) => {
                    let (term, id) = (status.term, status.id);
                    return Err(format!("nodes {before} and {id} both lead in term {term}"));
                }
            }
        }
        let Some(state) = state else { return Ok(()) };
        if state.applied != status.applied {
            let (a, b) = (state.applied, status.applied);
            return Err(format!("node {}: the state is of index {a}, Raft is at {b}", status.id));
        }
        let members: BTreeSet<_> = state.members.keys().copied().collect();
        let raft: BTreeSet<_> = status.voters.iter().chain(&status.learners).copied().collect();
        let voters: BTreeSet<_> = status.voters.iter().copied().collect();
        if members != raft || (!status.joint && voters != state.voters()) {
            return Err(format!(
                "node {} at index {}: the members are {members:?}, voting {:?}, but Raft's are {raft:?}, voting {voters:?}",
                status.id,
                state.applied,
                state.voters()
            ));
        }
        // A digest costs more than all other checks together, so only check every fourth index.
        if state.applied.is_multiple_of(4) { self.digest(status.id, state, counts) } else { Ok(()) }
    }

    /// Checks that `state` equals the state of other nodes at the same log index.
    pub(super) fn digest(
        &mut self,
        id: NodeId,
        state: &ClusterState,
        counts: &mut Counts,
    ) -> Result<(), BrokenRule> {
        let (index, digest) = (state.applied, state.digest());
        match self.digests.insert(index, (digest, id)) {
            Some((other, first)) if other != digest => {
                Err(format!("nodes {first} and {id} hold different states at index {index}"))
            }
            Some((_, first)) => {
                counts.digests_compared += u64::from(first != id);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Checks that a read answered from `state` is not stale. `floor` is the newest revision known when the
    /// read started.
    pub(super) fn read(&mut self, floor: u32, state: &ClusterState) -> Result<(), BrokenRule> {
        let newest = newest(state);
        if newest < floor {
            return Err(format!("a read was told of revision {newest} after somebody was told of {floor}"));
        }
        self.newest = self.newest.max(newest);
        Ok(())
    }

    /// Records an acknowledged revision, and checks that its number is new and belongs to only one request.
    pub(super) fn revision(&mut self, id: RequestId, floor: u32, number: u32) -> Result<(), BrokenRule> {
        if number <= floor {
            return Err(format!("revision {number} was acknowledged to a request that began after {floor}"));
        }
        match self.revisions.insert(number, id) {
            Some(other) if other != id => Err(format!("revision {number} was acknowledged twice")),
            _ => {
                self.newest = self.newest.max(number);
                Ok(())
            }
        }
    }

    /// Records that the confirmation of a revision was acknowledged.
    pub(super) fn confirmed(&mut self, number: u32) {
        self.confirmed.insert(number);
    }

    /// Records the revision that is awaiting confirmation in `state`, if any.
    pub(super) fn trial(&mut self, state: Option<&ClusterState>, now: u64) {
        if let Some((revision, lease)) = state.and_then(|state| state.policy.pending()) {
            self.trials.entry(revision.number).or_insert((now, lease.within_ms * 1_000));
        }
    }

    /// Checks that a leader does not expire an unconfirmed revision early. The leader's clock may run a fifth
    /// too fast, and may have any offset.
    pub(super) fn expires(&self, revision: u32, now: u64) -> Result<(), BrokenRule> {
        match self.trials.get(&revision) {
            Some((since, within)) if (now - since) * 5 / 4 < *within => {
                let (after, within) = ((now - since) / 1_000, within / 1_000);
                Err(format!("the trial of revision {revision} ends after {after} of {within} ms"))
            }
            _ => Ok(()),
        }
    }

    /// Records an acknowledged admission, and checks that keys and node IDs map one to one.
    pub(super) fn admitted(&mut self, node: NodeId, key: [u8; 32]) -> Result<(), BrokenRule> {
        if let Some((id, _)) = self.admitted.iter().find(|(id, k)| **k == key && **id != node) {
            return Err(format!("one key was admitted as node {id} and as node {node}"));
        }
        match self.admitted.insert(node, key) {
            Some(other) if other != key => Err(format!("two keys were admitted as node {node}")),
            _ => Ok(()),
        }
    }

    /// Records an acknowledged removal.
    pub(super) fn removed(&mut self, node: NodeId) {
        self.removed.insert(node);
    }

    /// Checks that the final state contains every acknowledged change.
    pub(super) fn end(&self, state: &ClusterState, now: u64, counts: &mut Counts) -> Result<(), BrokenRule> {
        counts.terms_without_leader += self.term - self.leaders.len() as u64;
        for (number, id) in &self.revisions {
            if state.policy.get(*number).is_none() {
                return Err(format!("revision {number} was acknowledged and is gone"));
            }
            let kept = state.answer(id);
            if kept.is_some_and(|o| *o != Outcome::Revision { number: *number, unchanged: false }) {
                return Err(format!("revision {number} was acknowledged, but the answer kept is {kept:?}"));
            }
        }
        for number in &self.confirmed {
            let standing = state.policy.get(*number).map(|r| r.standing);
            if standing != Some(RevisionState::Confirmed) {
                return Err(format!("revision {number} was confirmed and is {standing:?}"));
            }
        }
        if let Some((revision, _)) = state.policy.pending()
            && let Some((since, within)) = self.trials.get(&revision.number)
            && now > since + 2 * within + TRIAL_ENDS
        {
            return Err(format!("nobody ends the trial of revision {}", revision.number));
        }
        for (node, key) in &self.admitted {
            let there = state.members.get(node).is_some_and(|m| m.key_sha256 == *key);
            if !there && !state.removed.contains_key(node) {
                return Err(format!("node {node} was admitted and is no member"));
            }
        }
        match self.removed.iter().find(|id| !state.removed.contains_key(id)) {
            Some(id) => Err(format!("the removal of node {id} was acknowledged and did not happen")),
            None => Ok(()),
        }
    }
}
