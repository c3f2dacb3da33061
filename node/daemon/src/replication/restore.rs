//! Restores a member's saved sessions into its running workers.

use super::membership::participates_in_replication;
use super::{NodeReplicationState, RestorePhase};
use crate::core::NodeCore;
use crate::policy::PeerNameLearner;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::session::replica::SessionRecord;
use tidegate_sync::replication::coordinator::{PeerAtSave, RestoreDecision, RestoreState};
use tidegate_sync::replication::saved_sessions::SavedSessions;
use tidegate_workers::WORKER_CALL_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Sessions that a worker inserts per call. With fewer, the waits for a busy CPU would dominate the restore.
const SESSIONS_PER_STEP: usize = 4_096;

impl NodeReplicationState {
    /// Keeps the node out of sync until `finish_restore`. Call this before replication starts.
    pub(crate) fn expect_restore(&self) {
        self.restore_phase.send_replace(RestorePhase::Waiting);
    }

    /// Keeps the node from resetting connections that a peer may restore. Call this before replication starts.
    pub(crate) fn await_saved_sessions_of_peers(&self) {
        self.awaits_saved_sessions.store(true, Ordering::Relaxed);
    }

    /// Waits until the sessions can be restored, or returns the reason to discard them.
    pub(crate) async fn wait_until_restorable(
        &self,
        core: &NodeCore,
        downtime_ms: u64,
        peers_at_save: Option<&[PeerAtSave]>,
    ) -> Result<(), String> {
        loop {
            let cluster = core
                .membership
                .cluster()
                .filter(|it| participates_in_replication(&it.subscribe_membership_state().borrow()))
                .ok_or("this node is no longer a cluster member")?;
            let enforcement = core.membership.policy_enforcement();
            if enforcement.activation_error.is_some() || cluster.subscribe_policy().borrow().is_none() {
                return Err("this node has no policy that it can enforce".to_owned());
            }
            let status = self.coordinator_status.load_full();
            let decision = status.and_then(|it| it.restore_decision(downtime_ms, peers_at_save));
            if let Some(RestoreDecision::Discard { node }) = decision {
                return Err(format!("node {node} has been running in the meantime"));
            }
            if decision.is_some()
                && enforcement.enforced_revision.is_some()
                && self.are_groups_loaded()
                && core.update_delivery.wait_for_address_list_acks(WORKER_CALL_TIMEOUT).await
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns true once the workers know the virtual addresses. Before that, a packet would end a session that
    /// is translated to one of them.
    fn are_groups_loaded(&self) -> bool {
        self.policy.active_policy().is_some_and(|it| it.policy.groups().is_empty())
            || !self.redundancy.group_health().is_empty()
    }

    /// Returns false if the daemon has begun to stop. Otherwise, a stop now waits for `finish_restore`.
    pub(crate) fn begin_restore(&self) -> bool {
        self.end_restore_wait(RestorePhase::Inserting)
    }

    pub(crate) fn finish_restore(&self, sessions_read: usize) {
        self.restore_phase.send_replace(RestorePhase::Finished(RestoreState::after(sessions_read)));
    }

    pub(super) fn restore_state(&self) -> RestoreState {
        match *self.restore_phase.borrow() {
            RestorePhase::Finished(state) => state,
            _ => RestoreState::Pending,
        }
    }

    /// Cancels a restore that has not begun, and returns true. Waits for one that has.
    pub(crate) async fn cancel_restore(&self) -> bool {
        let is_cancelled: bool = self.end_restore_wait(RestorePhase::Cancelled);
        if !is_cancelled {
            self.wait_for_restore().await;
        }
        is_cancelled
    }

    /// Waits until no saved session can enter the table any more.
    pub(crate) async fn wait_for_restore(&self) {
        drop(
            self.restore_phase.subscribe().wait_for(|phase| matches!(phase, RestorePhase::Finished(_))).await,
        );
    }

    fn end_restore_wait(&self, next: RestorePhase) -> bool {
        self.restore_phase.send_if_modified(|phase| {
            let is_waiting: bool = *phase == RestorePhase::Waiting;
            if is_waiting {
                *phase = next;
            }
            is_waiting
        })
    }

    /// Inserts the sessions in steps, so that the workers keep forwarding. Counts them in `restored`.
    pub(crate) async fn insert_saved_sessions(
        &self,
        saved: &mut SavedSessions,
        restored: &mut usize,
    ) -> Result<(), String> {
        let mut learned_name_count: u32 = 0;
        loop {
            let _name_ids_guard = self.incoming_batch_pause_lock.read().await;
            let parts: Vec<Vec<SessionRecord>> = self.read_step(saved, &mut learned_name_count)?;
            if parts.iter().all(Vec::is_empty) {
                return Ok(());
            }
            let calls = (0..).zip(parts.into_iter().map(Arc::new)).map(|(worker, part)| {
                self.workers.run_on_worker(worker, move |engine: &mut Engine, now| {
                    part.iter().filter(|record| engine.shard_state.restore_session(record, now)).count()
                })
            });
            for count in futures::future::join_all(calls).await {
                *restored += count.map_err(|error| error.to_string())?;
            }
        }
    }

    /// Returns the next sessions for each worker, and none at the end of the file.
    fn read_step(
        &self,
        saved: &mut SavedSessions,
        learned_name_count: &mut u32,
    ) -> Result<Vec<Vec<SessionRecord>>, String> {
        let mut parts: Vec<Vec<SessionRecord>> = vec![Vec::new(); self.workers.worker_count().into()];
        let mut names = PeerNameLearner::new(&self.policy, *learned_name_count);
        while parts.iter().all(|part| part.len() < SESSIONS_PER_STEP)
            && let Some(batch) =
                saved.next_batch(&mut names, self.now()).map_err(|error| error.to_string())?
        {
            for record in batch {
                parts[usize::from(self.shard_of(&record.origin.tuple))].push(record);
            }
        }
        let name_count: u32 = names.publish_and_count_learned_names();
        if std::mem::replace(learned_name_count, name_count) != name_count {
            self.send_name_table_to_shards();
        }
        Ok(parts)
    }
}
