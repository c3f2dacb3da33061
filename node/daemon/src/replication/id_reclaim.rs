//! Frees unused name and timeout ids for the next policy.
//!
//! Sessions outlive policies, and refer by id to the names and timeouts of the policy that created them. The
//! ids are finite, and frequent policy changes must not force a restart.

use super::NodeReplicationState;
use crate::core::delivery::UpdateDelivery;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_rules::used_ids::UsedIds;
use tidegate_util::lock;
use tidegate_workers::{WORKER_CALL_TIMEOUT, WorkerUnresponsive};
use tokio::time::timeout;

/// Session slots that a worker scans between two packet batches.
const SESSION_SLOTS_PER_SCAN_STEP: u32 = 2_048;
/// Polling interval while waiting for a worker to drain its inbox.
const WORKER_INBOX_EMPTY_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl NodeReplicationState {
    /// Frees unused name and timeout ids if the next policy could otherwise run out. Pauses incoming
    /// replication meanwhile.
    pub(crate) async fn reclaim_name_ids_if_needed(&self, delivery: &UpdateDelivery) {
        if self.policy.name_registry().has_ids_for_another_policy() {
            return;
        }
        let result = match timeout(WORKER_CALL_TIMEOUT, self.incoming_batch_pause_lock.write()).await {
            Ok(_receive_guard) => self.free_unused_name_ids(delivery).await,
            Err(_) => Err("timed out waiting for a worker".to_owned()),
        };
        match result {
            Ok(()) => {
                tracing::info!("removed unused data of old policy revisions from memory")
            }
            Err(error) => {
                tracing::warn!(
                    "the next policy change may fail, because Tidegate could not remove unused data of \
                     old policy revisions from memory: {error}. If the change fails, apply the policy again"
                )
            }
        }
    }

    /// Collects the ids that sessions use, and frees the rest. The caller must hold the `incoming_batch_pause_lock` write lock.
    /// Waits first until all workers create sessions from the active policy only.
    async fn free_unused_name_ids(&self, delivery: &UpdateDelivery) -> Result<(), String> {
        if !delivery.wait_for_latest_policy_ack(WORKER_CALL_TIMEOUT).await {
            return Err("a worker is still loading the last policy change".to_owned());
        }
        let mut used = UsedIds::default();
        for worker in 0..self.workers.worker_count() {
            let scan = async {
                self.wait_for_peer_messages_applied(worker).await?;
                let scan_step = |engine: &mut Engine, _, at| {
                    let mut part = UsedIds::default();
                    let next = engine.shard_state.inspector().collect_used_ids(
                        at,
                        SESSION_SLOTS_PER_SCAN_STEP,
                        &mut part,
                    );
                    (part, next)
                };
                self.workers.scan_table_in_steps(worker, scan_step, |part| used.merge(&part)).await
            };
            scan.await.map_err(|WorkerUnresponsive(worker)| format!("worker {worker} is not responding"))?;
        }
        let store = Arc::clone(&self.policy);
        let freed = tokio::task::spawn_blocking(move || store.free_unused_ids(&used)).await;
        freed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        lock(&self.peer_counters_by_node).values_mut().for_each(|counters| counters.learned_name_count = 0);
        Ok(())
    }

    /// Waits until the worker has applied all queued messages from peers.
    async fn wait_for_peer_messages_applied(&self, worker: u16) -> Result<(), WorkerUnresponsive> {
        let has_pending_input = || {
            self.workers.run_on_replicated_engine(WORKER_CALL_TIMEOUT, worker, |it, _| {
                it.replicator.as_ref().is_some_and(|replicator| replicator.has_pending_input())
            })
        };
        let drained = async {
            while has_pending_input().await? {
                tokio::time::sleep(WORKER_INBOX_EMPTY_POLL_INTERVAL).await;
            }
            Ok(())
        };
        timeout(WORKER_CALL_TIMEOUT, drained).await.unwrap_or(Err(WorkerUnresponsive(worker)))
    }
}
