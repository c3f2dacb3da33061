//! Frees unused name and timeout ids for the next policy.
//!
//! Sessions outlive policies, and refer by id to the names and timeouts of the policy that created them. The
//! ids are finite, and frequent policy changes must not force a restart.

use super::Replication;
use crate::parts::delivery::Delivery;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::lock;
use tidegate_dataplane::engine::Engine;
use tidegate_rules::used_numbers::UsedNumbers;
use tidegate_workers::{ANSWER_MAX, NoWorkerAnswer};
use tokio::time::timeout;

/// Session slots that a worker scans between two packet batches.
const SLICE: u32 = 2_048;
/// Polling interval while waiting for a worker to drain its inbox.
const LOOK: Duration = Duration::from_millis(1);

impl Replication {
    /// Frees unused name and timeout ids if the next policy could otherwise run out. Pauses incoming
    /// replication meanwhile.
    pub(crate) async fn make_room(&self, delivery: &Delivery) {
        if self.policy.names().have_room() {
            return;
        }
        let made = match timeout(ANSWER_MAX, self.intake.write()).await {
            Ok(_closed) => self.free_numbers(delivery).await,
            Err(_) => Err("timed out waiting for a worker".to_owned()),
        };
        match made {
            Ok(()) => {
                tracing::info!("removed unused data of old policy revisions from memory")
            }
            Err(why) => {
                tracing::warn!(
                    "the next policy change may fail, because Tidegate could not remove unused data of \
                     old policy revisions from memory: {why}. If the change fails, apply the policy again"
                )
            }
        }
    }

    /// Collects the ids that sessions use, and frees the rest. The caller must hold the `intake` write lock.
    /// Waits first until all workers create sessions from the active policy only.
    async fn free_numbers(&self, delivery: &Delivery) -> Result<(), String> {
        if !delivery.is_taken(ANSWER_MAX).await {
            return Err("a worker is still loading the last policy change".to_owned());
        }
        let mut used = UsedNumbers::default();
        for worker in 0..self.workers.count() {
            let noted = async {
                self.read_mail(worker).await?;
                let slice = |engine: &mut Engine, _, at| {
                    let mut part = UsedNumbers::default();
                    let next = engine.book.note_numbers(at, SLICE, &mut part);
                    (part, next)
                };
                self.workers.walk(worker, slice, |part| used.add(&part)).await
            };
            noted.await.map_err(|NoWorkerAnswer(worker)| format!("worker {worker} is not responding"))?;
        }
        let store = Arc::clone(&self.policy);
        let freed = tokio::task::spawn_blocking(move || store.make_room(&used)).await;
        freed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        lock(&self.counted).values_mut().for_each(|counted| counted.names = 0);
        Ok(())
    }

    /// Waits until the worker has applied all queued messages from peers.
    async fn read_mail(&self, worker: u16) -> Result<(), NoWorkerAnswer> {
        let has_mail = || {
            self.workers.call_with_sync(ANSWER_MAX, worker, |it, _| {
                it.exchange.as_ref().is_some_and(|exchange| exchange.has_mail())
            })
        };
        let read = async {
            while has_mail().await? {
                tokio::time::sleep(LOOK).await;
            }
            Ok(())
        };
        timeout(ANSWER_MAX, read).await.unwrap_or(Err(NoWorkerAnswer(worker)))
    }
}
