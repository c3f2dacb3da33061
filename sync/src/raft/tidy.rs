//! Housekeeping that the Raft leader performs without an operator request.

use super::replica::{RaftMember, Trial};
use super::store::Store;
use crate::cluster::{Command, NodeId, Role};
use crate::format::Format;
use raft::StateRole;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of committed entries that a peer may be missing and still count as caught up, for example
/// to be promoted to voter.
const BEHIND: u64 = 64;

/// Number of election timeouts between a witness's attempts to transfer leadership. Proposals are blocked
/// during each attempt.
const HAND_OVER_EVERY: u64 = 10;

/// The leader records the remaining commit-confirm time in the log whenever `1 / COUNTED_PART` of the last
/// recorded value has elapsed. `COUNTED_MS` clamps that interval.
const COUNTED_PART: u64 = 60;
const COUNTED_MS: (u64, u64) = (1_000, 60_000);

/// Grace period during a CA rotation, in which members must obtain certificates from the new cluster CA.
const OLD_CA_MS: u64 = 60_000;
/// Delay before the leader proposes the retirement of the old CA again.
const AGAIN_MS: u64 = 2_000;

impl<S: Store> RaftMember<S> {
    /// Returns the next housekeeping command that the leader should propose, if any. In order of precedence:
    ///
    /// - expire an unconfirmed policy revision, or record its remaining confirmation time;
    /// - retire the old CA;
    /// - change the voters, once the new voters have caught up;
    /// - raise the cluster format, once all members support the newer one.
    ///
    /// Call this on every member after ticks. `now_ms` must come from a monotonic clock that also counts
    /// suspended time. `speaks` returns the newest format that a peer has reported.
    ///
    /// This call may also start a leadership transfer: from a leader that is about to lose its vote, or from
    /// a witness once a forwarding node can lead.
    pub fn tidy(&mut self, now_ms: u64, speaks: impl Fn(NodeId) -> Option<Format>) -> Option<Command> {
        if self.failed.is_some() {
            return None;
        }
        self.leave_lead_to_node();
        self.count_trial(now_ms)
            .or_else(|| self.end_old_ca(now_ms))
            .or_else(|| self.other_voters())
            .or_else(|| self.newer_format(speaks))
    }

    /// Returns the command that retires the old CA, if this member is the leader and the grace period has
    /// expired. Every member runs the timer, because any member may be the leader by then.
    fn end_old_ca(&mut self, now_ms: u64) -> Option<Command> {
        let change = &self.state()?.ca_change;
        if change.waits_for.is_empty() {
            self.ca_changed = None;
            return None;
        }
        let (ca_sha256, nodes) = (change.ca_sha256, change.waits_for.clone());
        let since_ms = match self.ca_changed {
            Some((counted, since_ms)) if counted == ca_sha256 => since_ms,
            _ => self.ca_changed.insert((ca_sha256, now_ms)).1,
        };
        let is_over = now_ms.saturating_sub(since_ms) >= OLD_CA_MS;
        (is_over && self.node.raft.state == StateRole::Leader).then(|| {
            // Retry after a delay in case this proposal is lost.
            self.ca_changed = Some((ca_sha256, since_ms.saturating_add(AGAIN_MS)));
            Command::LeaveOldCa { nodes }
        })
    }

    /// Transfers leadership from a witness to a forwarding node that has caught up. A witness should lead
    /// only while no other member can, because the forwarding nodes are the consumers of the replicated
    /// state.
    fn leave_lead_to_node(&mut self) {
        let is_witness =
            |id| self.state().and_then(|s| s.members.get(&id)).is_some_and(|m| m.role == Role::Witness);
        let pause = HAND_OVER_EVERY * u64::from(self.config.election_ticks);
        let is_due = self.handed_over.is_none_or(|at| self.ticks >= at + pause);
        if self.node.raft.state != StateRole::Leader || !is_due || !is_witness(self.id()) {
            return;
        }
        if let Some(to) = self.successor().filter(|to| !is_witness(*to) && self.caught_up(*to)) {
            self.handed_over = Some(self.ticks);
            self.transfer_leader(to);
        }
    }

    /// Returns a command that raises the cluster format to the newest one that all members support, including
    /// members that are currently down.
    fn newer_format(&self, speaks: impl Fn(NodeId) -> Option<Format>) -> Option<Command> {
        let state = self.state().filter(|s| s.format < Format::NEWEST)?;
        if self.node.raft.state != StateRole::Leader {
            return None;
        }
        let own = |id| (id == self.id()).then_some(Format::NEWEST);
        let spoken = state.members.keys().map(|id| Some((*id, own(*id).or_else(|| speaks(*id))?)));
        let spoken: BTreeMap<_, _> = spoken.collect::<Option<_>>()?;
        let format = spoken.values().copied().min()?.min(Format::NEWEST);
        (format > state.format).then_some(Command::RaiseFormat { format, spoken })
    }

    /// Returns the best other voter to transfer leadership to. Prefers a recently active voter, then one that
    /// is not a witness, then the most up-to-date log.
    pub fn successor(&self) -> Option<NodeId> {
        self.successor_among(&self.state()?.voters())
    }

    fn successor_among(&self, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let members = &self.state()?.members;
        let prs = self.node.raft.prs();
        let able = voters.iter().filter(|id| **id != self.id()).filter_map(|id| {
            let progress = prs.get(id.0)?;
            let full = members.get(id).is_some_and(|m| m.role == Role::Node);
            Some((progress.recent_active, full, progress.matched, *id))
        });
        able.max().map(|(_, _, _, id)| id)
    }

    fn other_voters(&mut self) -> Option<Command> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader || raft.has_pending_conf() || self.joint() {
            return None;
        }
        let state = self.state()?;
        let (now, wanted) = (state.voters(), state.voters_wanted());
        let next: BTreeSet<_> =
            wanted.iter().copied().filter(|id| now.contains(id) || self.caught_up(*id)).collect();
        // Avoid an intermediate configuration with two voters, because both would be needed for quorum.
        if next == now || next.is_empty() || (next.len() == 2 && wanted.len() > 2) {
            return None;
        }
        // A leader that is losing its vote first transfers leadership to a remaining voter. If there is none,
        // it proposes the change itself and steps down once the change is applied.
        if !next.contains(&self.id())
            && let Some(to) = self.successor_among(&next.intersection(&now).copied().collect())
        {
            self.transfer_leader(to);
            return None;
        }
        Some(Command::SetVoters { voters: next })
    }

    fn caught_up(&self, id: NodeId) -> bool {
        let raft = &self.node.raft;
        id == self.id()
            || raft.prs().get(id.0).is_some_and(|p| {
                p.recent_active && p.matched > 0 && p.matched + BEHIND >= raft.raft_log.committed
            })
    }

    fn count_trial(&mut self, now_ms: u64) -> Option<Command> {
        let state = self.state()?.clone();
        let Some((revision, left_ms)) = self.trial.count.left_ms(&state.policy, now_ms) else {
            self.trial = Trial::default();
            return None;
        };
        if self.node.raft.state != StateRole::Leader {
            return None;
        }
        let (ticks, again) = (self.ticks, 2 * u64::from(self.config.election_ticks));
        let proposed = |at: Option<u64>| at.is_some_and(|tick| ticks < tick + again);
        if left_ms == 0 {
            let first = !proposed(self.trial.end_proposed);
            return first.then(|| {
                self.trial.end_proposed = Some(ticks);
                Command::ExpirePolicy { revision }
            });
        }
        let agreed_ms = state.policy.pending()?.1.within_ms;
        let part = (agreed_ms / COUNTED_PART).clamp(COUNTED_MS.0, COUNTED_MS.1);
        let due = agreed_ms.saturating_sub(left_ms) >= part && !proposed(self.trial.left_proposed);
        let command = Command::CountTrial { revision, left_ms };
        (due && state.format >= command.format()).then(|| {
            self.trial.left_proposed = Some(ticks);
            command
        })
    }
}
