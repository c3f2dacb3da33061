//! The workers of a node and the way to their engines: closures that a worker runs between two batches, each bounded in
//! time, each answered or given up on.
//!
//! Whatever runs for a packet, and is generic where it is written, is compiled with this crate.
#![forbid(unsafe_code)]
// This is the shell that reads the clock.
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

/// What a worker is asked to do.
pub type WorkerCommand = Box<dyn FnOnce(&mut EngineWithSync, Now) + Send>;

/// How long a worker may take to answer; one that takes longer is reported as hung.
pub const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Pause before a full command queue is tried again.
const BUSY_PAUSE: Duration = Duration::from_millis(2);

/// A command that was not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandRefused {
    /// The worker's command queue is full: try again.
    Busy,
    /// The worker has ended.
    Stopped,
}

/// Takes commands to workers. Implemented by the AF_XDP pool, and in tests by a plain thread.
pub trait CommandSink: Send + Sync + 'static {
    /// How many workers there are.
    fn count(&self) -> u16;
    /// Queues a command for a worker. Never blocks. A refused command is lost: its maker tries again.
    fn submit(&self, worker: u16, command: WorkerCommand) -> Result<(), CommandRefused>;
    /// Wakes a worker that was left something elsewhere than in its queue of commands.
    fn wake(&self, _worker: u16) {}
    /// What each worker published last, in order. Never blocks, and asks none of them.
    fn published(&self) -> Vec<Arc<WorkerNumbers>>;
    /// Passes through each worker's loop so far; empty where that cannot be seen.
    fn heartbeats(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// A worker did not answer in time, or has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("worker {0} did not respond")]
pub struct NoWorkerAnswer(pub u16);

/// All workers of the node.
#[derive(Clone)]
pub struct NodeWorkers {
    sink: Arc<dyn CommandSink>,
}

impl NodeWorkers {
    /// The workers behind that sink.
    pub fn new(sink: Arc<dyn CommandSink>) -> Self {
        NodeWorkers { sink }
    }

    /// How many there are.
    pub fn count(&self) -> u16 {
        self.sink.count()
    }

    /// Wakes a worker that was left something elsewhere than in its queue of commands.
    pub fn wake(&self, worker: u16) {
        self.sink.wake(worker);
    }

    /// Passes through each worker's loop so far; empty where that cannot be seen.
    pub fn heartbeats(&self) -> Vec<u64> {
        self.sink.heartbeats()
    }

    /// What each worker published last, in order: as new as that is. See [`NodeWorkers::numbers`].
    pub fn published(&self) -> Vec<Arc<WorkerNumbers>> {
        self.sink.published()
    }

    /// Has one worker run `ask`, and waits for the answer.
    pub async fn call<T, F>(&self, worker: u16, ask: F) -> Result<T, NoWorkerAnswer>
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        self.call_within(ANSWER_MAX, worker, ask).await
    }

    /// The same with another patience.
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

    /// The same for what concerns more than the engine.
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
                    // Nobody waits any more when the verb was broken off: nothing to do about it.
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

    /// Walks a worker's table: `slice` begins at a slot, and says where the next one does.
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

    /// Asks all workers at once: their answers, and the workers that gave none.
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
