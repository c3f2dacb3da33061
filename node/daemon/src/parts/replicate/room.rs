//! Room for the names and timeouts of the next policy.
//!
//! Why it exists: sessions outlive policies, and have numbers of what those wrote. There are only so many numbers, and a node
//! must not need a restart because policies have changed often.

use super::Replication;
use crate::parts::delivery::Delivery;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::lock;
use tidegate_dataplane::engine::Engine;
use tidegate_rules::used_numbers::UsedNumbers;
use tidegate_workers::{ANSWER_MAX, NoWorkerAnswer};
use tokio::time::timeout;

/// Slots that a worker looks at between two batches of packets.
const SLICE: u32 = 2_048;
/// Between two looks at whether a worker has applied what had come for it.
const LOOK: Duration = Duration::from_millis(1);

impl Replication {
    /// Frees the numbers that nothing uses any more, if the next policy might need them.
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

    /// While nothing comes from other nodes, and workers make sessions by the policy in force alone.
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

    /// Waits until a worker has applied what has come from other nodes.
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
