//! Housekeeping that the Raft leader performs without an operator request.

use super::member::{CommitConfirmState, RaftMember};
use super::store::RaftLogStore;
use crate::cluster::{Command, NodeId, Role};
use crate::format::Format;
use raft::StateRole;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of committed entries that a peer may be missing and still count as caught up, for example
/// to be promoted to voter.
const CAUGHT_UP_MAX_MISSING_ENTRIES: u64 = 64;

/// Number of election timeouts between a witness's attempts to transfer leadership. Proposals are blocked
/// during each attempt.
const ELECTION_TIMEOUTS_BETWEEN_LEADER_TRANSFERS: u64 = 10;

/// The leader records the remaining commit-confirm time in the log whenever
/// `1 / CONFIRM_RECORD_INTERVAL_DIVISOR` of the last recorded value has elapsed.
/// `CONFIRM_CHECKPOINT_INTERVAL_RANGE_MS` clamps that interval.
const COMMIT_CONFIRM_CHECKPOINT_INTERVAL_DIVISOR: u64 = 60;
const CONFIRM_CHECKPOINT_INTERVAL_RANGE_MS: (u64, u64) = (1_000, 60_000);

/// Grace period during a CA rotation, in which members must obtain certificates from the new cluster CA.
const CA_ROTATION_GRACE_MS: u64 = 60_000;
/// Delay before the leader proposes the retirement of the old CA again.
const CA_RETIRE_RETRY_MS: u64 = 2_000;

impl<S: RaftLogStore> RaftMember<S> {
    /// Returns the next housekeeping command that the leader should propose, if any. In order of precedence:
    ///
    /// - expire an unconfirmed policy revision, or record its remaining confirmation time;
    /// - retire the old CA;
    /// - change the voters, once the new voters have caught up;
    /// - raise the cluster format, once all members support the newer one.
    ///
    /// Call this on every member after ticks. `now_ms` must come from a monotonic clock that also counts
    /// suspended time. `supported_format` returns the newest format that a peer has reported.
    ///
    /// This call may also start a leadership transfer: from a leader that is about to lose its vote, or from
    /// a witness once a forwarding node can lead.
    pub fn next_housekeeping_command(
        &mut self,
        now_ms: u64,
        supported_format: impl Fn(NodeId) -> Option<Format>,
    ) -> Option<Command> {
        if self.store_error.is_some() {
            return None;
        }
        self.transfer_leadership_from_witness();
        self.next_commit_confirm_command(now_ms)
            .or_else(|| self.next_ca_retirement_command(now_ms))
            .or_else(|| self.next_voter_change_command())
            .or_else(|| self.format_upgrade_command(supported_format))
    }

    /// Returns the command that retires the old CA, if this member is the leader and the grace period has
    /// expired. Every member runs the timer, because any member may be the leader by then.
    fn next_ca_retirement_command(&mut self, now_ms: u64) -> Option<Command> {
        let rotation = &self.applied_cluster_state()?.ca_rotation;
        if rotation.pending_members.is_empty() {
            self.new_ca_and_grace_start = None;
            return None;
        }
        let (ca_sha256, nodes) = (rotation.ca_sha256, rotation.pending_members.clone());
        let since_ms = match self.new_ca_and_grace_start {
            Some((timed_ca, since_ms)) if timed_ca == ca_sha256 => since_ms,
            _ => self.new_ca_and_grace_start.insert((ca_sha256, now_ms)).1,
        };
        let is_expired = now_ms.saturating_sub(since_ms) >= CA_ROTATION_GRACE_MS;
        (is_expired && self.raw_node.raft.state == StateRole::Leader).then(|| {
            // Retry after a delay in case this proposal is lost.
            self.new_ca_and_grace_start = Some((ca_sha256, since_ms.saturating_add(CA_RETIRE_RETRY_MS)));
            Command::MarkCaRotationDone { nodes }
        })
    }

    /// Transfers leadership from a witness to a forwarding node that has caught up. A witness should lead
    /// only while no other member can, because the forwarding nodes are the consumers of the replicated
    /// state.
    fn transfer_leadership_from_witness(&mut self) {
        let is_witness = |id| {
            self.applied_cluster_state()
                .and_then(|s| s.members.get(&id))
                .is_some_and(|m| m.role == Role::Witness)
        };
        let retry_ticks = ELECTION_TIMEOUTS_BETWEEN_LEADER_TRANSFERS * u64::from(self.config.election_ticks);
        let is_due =
            self.last_leadership_transfer_tick.is_none_or(|at| self.current_tick >= at + retry_ticks);
        if self.raw_node.raft.state != StateRole::Leader || !is_due || !is_witness(self.id()) {
            return;
        }
        if let Some(to) = self.leadership_successor().filter(|to| !is_witness(*to) && self.is_caught_up(*to))
        {
            self.last_leadership_transfer_tick = Some(self.current_tick);
            self.transfer_leader(to);
        }
    }

    /// Returns a command that raises the cluster format to the newest one that all members support, including
    /// members that are currently down.
    fn format_upgrade_command(&self, supported_format: impl Fn(NodeId) -> Option<Format>) -> Option<Command> {
        let state = self.applied_cluster_state().filter(|s| s.format < Format::NEWEST)?;
        if self.raw_node.raft.state != StateRole::Leader {
            return None;
        }
        let local_format = |id| (id == self.id()).then_some(Format::NEWEST);
        let supported =
            state.members.keys().map(|id| Some((*id, local_format(*id).or_else(|| supported_format(*id))?)));
        let supported: BTreeMap<_, _> = supported.collect::<Option<_>>()?;
        let format = supported.values().copied().min()?.min(Format::NEWEST);
        (format > state.format).then_some(Command::RaiseFormat { format, newest_format_by_member: supported })
    }

    /// Returns the best other voter to transfer leadership to. Prefers a recently active voter, then one that
    /// is not a witness, then the most up-to-date log.
    pub fn leadership_successor(&self) -> Option<NodeId> {
        self.leadership_successor_among(&self.applied_cluster_state()?.voters())
    }

    fn leadership_successor_among(&self, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
        let members = &self.applied_cluster_state()?.members;
        let prs = self.raw_node.raft.prs();
        let candidates = voters.iter().filter(|id| **id != self.id()).filter_map(|id| {
            let progress = prs.get(id.0)?;
            let is_firewall_node = members.get(id).is_some_and(|m| m.role == Role::Node);
            Some((progress.recent_active, is_firewall_node, progress.matched, *id))
        });
        candidates.max().map(|(_, _, _, id)| id)
    }

    fn next_voter_change_command(&mut self) -> Option<Command> {
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader || raft.has_pending_conf() || self.is_joint_consensus() {
            return None;
        }
        let state = self.applied_cluster_state()?;
        let (current, desired) = (state.voters(), state.desired_voters());
        let next: BTreeSet<_> =
            desired.iter().copied().filter(|id| current.contains(id) || self.is_caught_up(*id)).collect();
        // Avoid an intermediate configuration with two voters, because both would be needed for quorum.
        if next == current || next.is_empty() || (next.len() == 2 && desired.len() > 2) {
            return None;
        }
        // A leader that is losing its vote first transfers leadership to a remaining voter. If there is none,
        // it proposes the change itself and steps down once the change is applied.
        if !next.contains(&self.id())
            && let Some(to) = self.leadership_successor_among(&next.intersection(&current).copied().collect())
        {
            self.transfer_leader(to);
            return None;
        }
        Some(Command::SetVoters { voters: next })
    }

    fn is_caught_up(&self, id: NodeId) -> bool {
        let raft = &self.raw_node.raft;
        id == self.id()
            || raft.prs().get(id.0).is_some_and(|p| {
                p.recent_active
                    && p.matched > 0
                    && p.matched + CAUGHT_UP_MAX_MISSING_ENTRIES >= raft.raft_log.committed
            })
    }

    fn next_commit_confirm_command(&mut self, now_ms: u64) -> Option<Command> {
        let state = self.applied_cluster_state()?.clone();
        let Some((revision, left_ms)) = self.commit_confirm.timer.remaining_time(&state.policy, now_ms)
        else {
            self.commit_confirm = CommitConfirmState::default();
            return None;
        };
        if self.raw_node.raft.state != StateRole::Leader {
            return None;
        }
        let (ticks, retry_ticks) = (self.current_tick, 2 * u64::from(self.config.election_ticks));
        let was_recently_proposed = |at: Option<u64>| at.is_some_and(|tick| ticks < tick + retry_ticks);
        if left_ms == 0 {
            let should_propose = !was_recently_proposed(self.commit_confirm.expiry_last_proposal_tick);
            return should_propose.then(|| {
                self.commit_confirm.expiry_last_proposal_tick = Some(ticks);
                Command::ExpirePolicy { revision }
            });
        }
        let recorded_ms = state.policy.awaiting_confirmation()?.1.remaining_ms;
        let interval_ms = (recorded_ms / COMMIT_CONFIRM_CHECKPOINT_INTERVAL_DIVISOR)
            .clamp(CONFIRM_CHECKPOINT_INTERVAL_RANGE_MS.0, CONFIRM_CHECKPOINT_INTERVAL_RANGE_MS.1);
        let is_due = recorded_ms.saturating_sub(left_ms) >= interval_ms
            && !was_recently_proposed(self.commit_confirm.time_left_last_proposal_tick);
        let command = Command::RecordConfirmTimeLeft { revision, left_ms };
        (is_due && state.format >= command.min_format()).then(|| {
            self.commit_confirm.time_left_last_proposal_tick = Some(ticks);
            command
        })
    }
}
