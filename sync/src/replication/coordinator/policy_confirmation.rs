//! Uses heartbeats to confirm that the active policy is still the cluster's newest. A stalled
//! node may have missed a policy change, and forwards nothing until its policy is confirmed.

use super::{CoordinatorCommand, ReplicationCoordinator};
use tidegate_dataplane::time::Now;

/// Policy revisions, and the state of the check after a stall that the enforced policy is still current.
#[derive(Debug, Default)]
pub(super) struct PolicyFreshnessCheck {
    /// Newest revision that this node knows to be committed. `enforced_revision` is the revision that the
    /// workers enforce. In both, 0 means none.
    committed_revision: u32,
    enforced_revision: u32,
    /// When a worker began to wait for confirmation of its policy.
    awaiting_policy_freshness_since: Option<Now>,
    /// When a stall of the entire process ended. Messages that peers sent during the stall may still be
    /// queued. `None` if only a worker stalled: a worker loads pending policies before it processes packets.
    stall_ended_at: Option<Now>,
}

impl ReplicationCoordinator {
    /// Sets the newest policy revision known to be committed and the revision that the workers
    /// enforce. In both, 0 means none.
    pub fn set_policy_revisions(&mut self, committed_revision: u32, enforced_revision: u32, now: Now) {
        self.advance_clock(now);
        (self.policy_freshness_check.committed_revision, self.policy_freshness_check.enforced_revision) =
            (committed_revision.max(enforced_revision), enforced_revision);
        self.reevaluate_cluster_view(now);
    }

    pub(super) fn committed_policy_revision(&self) -> u32 {
        self.policy_freshness_check.committed_revision
    }

    pub(super) fn newest_policy_revision(&self) -> u32 {
        self.failure_detector.newest_policy_revision().max(self.committed_policy_revision())
    }

    /// Returns true if this node and the live members are a majority, so that every committed revision reaches one of them.
    pub(super) fn reaches_majority(&self) -> bool {
        let members = || self.member_nodes.union(&self.witness_nodes);
        let is_reached = |node: &&u16| {
            **node == self.local_incarnation.node
                || self.alive_peers_and_witnesses.iter().any(|peer| peer.id.node == **node)
        };
        2 * members().filter(is_reached).count() > members().count()
    }

    /// Marks the policy as possibly stale after a worker stall. `process_stalled` is true if the entire
    /// process stalled.
    pub(super) fn mark_policy_stale(&mut self, process_stalled: bool, now: Now) {
        self.policy_freshness_check.awaiting_policy_freshness_since = Some(now);
        if process_stalled {
            self.policy_freshness_check.stall_ended_at = Some(now);
        }
    }

    /// Confirms the policy to stalled workers once it is known to be current. This is immediate if only a
    /// worker stalled.
    ///
    /// If the entire process stalled, peers may have committed a new policy meanwhile. This node first waits
    /// 1.25 detection times for fresh heartbeats. If they advertise a newer policy, it waits for the workers
    /// to enforce that policy, but for at most `missing_member_timeout_ms`.
    pub(super) fn confirm_policy_if_current(&mut self, now: Now) {
        let Some(pending_since) = self.policy_freshness_check.awaiting_policy_freshness_since else { return };
        let detection_ms = u64::from(self.failure_detector.timers().detection_ms);
        let newest: u32 = self.newest_policy_revision();
        let is_confirmed = |stall_ended_at| {
            let heartbeats_are_fresh = now.ms_since(stall_ended_at) > detection_ms + detection_ms / 4;
            heartbeats_are_fresh
                && (self.policy_freshness_check.enforced_revision >= newest
                    || now.ms_since(pending_since) >= self.missing_member_timeout_ms())
        };
        if self.policy_freshness_check.stall_ended_at.is_none_or(is_confirmed) {
            (
                self.policy_freshness_check.awaiting_policy_freshness_since,
                self.policy_freshness_check.stall_ended_at,
            ) = (None, None);
            self.queue_command(CoordinatorCommand::ConfirmPolicy { confirmed_at: now });
        }
    }
}
