//! Decides when a resync to a peer starts. A new resync abandons the running one, so a request that the running
//! one satisfies must not start another.

use super::{CoordinatorCommand, MemberReplicationState, ReplicationCoordinator};
use crate::replication::ResyncReason;
use arrayvec::ArrayVec;
use tidegate_dataplane::session::owner::NODES_MAX;
use tidegate_dataplane::time::Now;

/// Minimum interval between the starts of two resyncs to the same peer.
const MIN_RESYNC_INTERVAL_MS: u64 = 1_000;
/// Assumed maximum transit time of a peer's resync request. A resync that started within this time before the
/// request arrived is taken to satisfy it.
const RESYNC_REQUEST_TRANSIT_MAX_MS: u64 = 300;
/// Maximum time that a resync waits for the peer's view to match the local view. With different views the
/// peer cannot sweep stale sessions, and the resync has to be repeated.
const RESYNC_VIEW_MATCH_TIMEOUT_MS: u64 = 1_000;

/// The latest resync to a peer on the current link.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartedResync {
    number: u64,
    started_at: Now,
    /// Number of local shards whose part the peer has yet to acknowledge.
    unacked_shards: u16,
}

impl ReplicationCoordinator {
    /// Schedules a resync that `node` or an operator has requested. Only an operator restarts a running resync. A
    /// peer repeats its request if the running one turns out to be insufficient.
    pub fn on_resync_request(&mut self, node: u16, reason: ResyncReason, now: Now) {
        self.schedule_resync_unless(node, now, |latest| {
            latest.unacked_shards > 0 && reason != ResyncReason::Operator
                || now.ms_since(latest.started_at) < RESYNC_REQUEST_TRANSIT_MAX_MS
        });
    }

    /// Schedules a resync to `node` for a local shard, unless one has started since the last that the shard knew of.
    pub fn schedule_resync(&mut self, node: u16, last_resync_number: u64, now: Now) {
        self.schedule_resync_unless(node, now, |latest| latest.number > last_resync_number);
    }

    fn schedule_resync_unless(&mut self, node: u16, now: Now, suffices: impl FnOnce(StartedResync) -> bool) {
        self.advance_clock(now);
        if let Some(member) = self.member_state_mut(node)
            && !member.latest_outgoing_resync.is_some_and(suffices)
        {
            member.resync_pending_since.get_or_insert(now);
        }
        self.reevaluate_cluster_view(now);
    }

    /// Records that `node` has acknowledged one local shard's part of a resync.
    pub fn on_resync_acked(&mut self, node: u16, resync_number: u64) {
        let Some(member) = self.member_state_mut(node) else { return };
        if let Some(latest) = member.latest_outgoing_resync.as_mut().filter(|it| it.number == resync_number) {
            latest.unacked_shards = latest.unacked_shards.saturating_sub(1);
            member.is_owed_restored_sessions &= latest.unacked_shards > 0;
        }
    }

    /// Starts the pending resyncs to connected peers, at most one per peer every `MIN_RESYNC_INTERVAL_MS`. A
    /// resync first waits up to `RESYNC_VIEW_MATCH_TIMEOUT_MS` for the peer's view to match the local view.
    pub(super) fn start_resyncs(&mut self, now: Now) {
        let digest = self.cluster_view.owner_candidates_digest();
        let view_matches = |node: u16| {
            self.failure_detector
                .advertised_state(node)
                .is_some_and(|advertised| advertised.view_digest == digest)
        };
        let is_due = |(node, m): &(&u16, &MemberReplicationState)| {
            let interval_elapsed = m
                .latest_outgoing_resync
                .is_none_or(|it| now.ms_since(it.started_at) >= MIN_RESYNC_INTERVAL_MS);
            let is_requested = m
                .resync_pending_since
                .is_some_and(|at| view_matches(**node) || now.ms_since(at) >= RESYNC_VIEW_MATCH_TIMEOUT_MS);
            // The owners change when the first node gets in sync, and an earlier handover would have to be repeated.
            let is_premature = m.is_owed_restored_sessions && self.cluster_view.in_sync_nodes().is_empty();
            m.incarnation_and_link_number.is_some() && interval_elapsed && is_requested && !is_premature
        };
        let due: ArrayVec<u16, NODES_MAX> =
            self.member_state_by_peer.iter().filter(is_due).map(|(node, _)| *node).take(NODES_MAX).collect();
        for node in due {
            self.last_allocated_resync_number += 1;
            let number = self.last_allocated_resync_number;
            if let Some(member) = self.member_state_by_peer.get_mut(&node) {
                member.resync_pending_since = None;
                member.latest_outgoing_resync =
                    Some(StartedResync { number, started_at: now, unacked_shards: self.shard_count });
            }
            self.queue_command(CoordinatorCommand::StartResync { node, number });
        }
    }
}
