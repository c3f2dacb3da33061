//! Runs the node's workers and gives the control plane access to their engines.
//!
//! Start the workers with [`dataplane::spawn`], and get a [`NodeWorkers`] handle from
//! [`dataplane::workers_and_ports`]. [`NodeWorkers::call`] runs a closure on a worker between two packet
//! batches. Closures must be short, and every call either returns a result or times out.
//! [`NodeWorkers::numbers`] reads the counters without interrupting the workers.
//!
//! The generic per-packet code is monomorphised in this crate.
#![forbid(unsafe_code)]
// This crate is part of the I/O layer, so it may read the clock.
#![allow(clippy::disallowed_methods)]

pub mod dataplane;
pub mod engine_with_sync;
pub mod numbers;

use engine_with_sync::EngineWithSync;
use numbers::WorkerNumbers;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::time::Now;
use tokio::sync::oneshot;

/// A closure that a worker runs between two batches.
pub type WorkerCommand = Box<dyn FnOnce(&mut EngineWithSync, Now) + Send>;

/// Default timeout of a call to a worker. A call that exceeds it fails with [`NoWorkerAnswer`].
pub const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Delay before retrying when the command queue is full.
const BUSY_PAUSE: Duration = Duration::from_millis(2);

/// The reason that a command was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandRefused {
    /// The worker's command queue is full. The caller may retry.
    Busy,
    /// The worker has exited.
    Stopped,
}

/// Delivers commands to workers. Implemented by the AF_XDP pool, and in tests by a plain thread.
pub trait CommandSink: Send + Sync + 'static {
    /// Returns the number of workers.
    fn count(&self) -> u16;
    /// Queues a command without blocking. A refused command is dropped, so the caller must recreate it to
    /// retry.
    fn submit(&self, worker: u16, command: WorkerCommand) -> Result<(), CommandRefused>;
    /// Wakes a worker for input that did not arrive through its command queue.
    fn wake(&self, _worker: u16) {}
    /// Returns each worker's last published numbers, in worker order, without blocking or querying the
    /// workers.
    fn published(&self) -> Vec<Arc<WorkerNumbers>>;
    /// Returns each worker's loop iteration count, or an empty list if the counts are unavailable.
    fn heartbeats(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// A worker timed out or has exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("worker {0} did not respond")]
pub struct NoWorkerAnswer(pub u16);

/// A handle to all workers of the node.
#[derive(Clone)]
pub struct NodeWorkers {
    sink: Arc<dyn CommandSink>,
}

impl NodeWorkers {
    pub fn new(sink: Arc<dyn CommandSink>) -> Self {
        NodeWorkers { sink }
    }

    /// Returns the number of workers.
    pub fn count(&self) -> u16 {
        self.sink.count()
    }

    /// Wakes a worker for input that did not arrive through its command queue.
    pub fn wake(&self, worker: u16) {
        self.sink.wake(worker);
    }

    /// Returns each worker's loop iteration count, or an empty list if the counts are unavailable.
    pub fn heartbeats(&self) -> Vec<u64> {
        self.sink.heartbeats()
    }

    /// Returns each worker's last published numbers, in worker order. For fresh values, use
    /// [`NodeWorkers::numbers`].
    pub fn published(&self) -> Vec<Arc<WorkerNumbers>> {
        self.sink.published()
    }

    /// Runs `ask` on one worker, and waits up to [`ANSWER_MAX`] for the result.
    pub async fn call<T, F>(&self, worker: u16, ask: F) -> Result<T, NoWorkerAnswer>
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        self.call_within(ANSWER_MAX, worker, ask).await
    }

    /// Like [`NodeWorkers::call`], with `patience` as the timeout.
    pub async fn call_within<T, F>(
        &self,
        patience: Duration,
        worker: u16,
        ask: F,
    ) -> Result<T, NoWorkerAnswer>
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        self.call_with_sync(patience, worker, move |with_sync, now| ask(&mut with_sync.engine, now)).await
    }

    /// Like [`NodeWorkers::call_within`], with access to the replication shard as well.
    pub async fn call_with_sync<T, F>(
        &self,
        patience: Duration,
        worker: u16,
        ask: F,
    ) -> Result<T, NoWorkerAnswer>
    where
        T: Send + 'static,
        F: FnOnce(&mut EngineWithSync, Now) -> T + Send + Clone + 'static,
    {
        let exchange = async {
            loop {
                let (sender, receiver) = oneshot::channel();
                let ask = ask.clone();
                let command: WorkerCommand = Box::new(move |with_sync, now| {
                    // The receiver is gone if the caller was cancelled or timed out.
                    let _ = sender.send(ask(with_sync, now));
                });
                match self.sink.submit(worker, command) {
                    Ok(()) => return receiver.await.map_err(|_| NoWorkerAnswer(worker)),
                    Err(CommandRefused::Busy) => tokio::time::sleep(BUSY_PAUSE).await,
                    Err(CommandRefused::Stopped) => return Err(NoWorkerAnswer(worker)),
                }
            }
        };
        tokio::time::timeout(patience, exchange).await.unwrap_or(Err(NoWorkerAnswer(worker)))
    }

    /// Scans a table of one worker in steps, with one call per step. `slice` starts at the given slot and
    /// returns a result and the next slot, or `None` at the end. `take` receives each result.
    pub async fn walk<T: Send + 'static>(
        &self,
        worker: u16,
        slice: impl FnOnce(&mut Engine, Now, u32) -> (T, Option<u32>) + Clone + Send + 'static,
        mut take: impl FnMut(T),
    ) -> Result<(), NoWorkerAnswer> {
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            let slice = slice.clone();
            let (part, next) = self.call(worker, move |engine, now| slice(engine, now, at)).await?;
            take(part);
            cursor = next;
        }
        Ok(())
    }

    /// Runs `ask` on all workers concurrently. Returns the results, and the workers that did not respond.
    pub async fn all<T, F>(&self, ask: F) -> (Vec<(u16, T)>, Vec<u16>)
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        let calls = (0..self.count()).map(|w| {
            let ask = ask.clone();
            async move { (w, self.call(w, ask).await) }
        });
        let mut answers = Vec::new();
        let mut silent = Vec::new();
        for (worker, answer) in futures::future::join_all(calls).await {
            match answer {
                Ok(answer) => answers.push((worker, answer)),
                Err(NoWorkerAnswer(worker)) => silent.push(worker),
            }
        }
        (answers, silent)
    }
}
