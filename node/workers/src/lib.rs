//! Runs the node's workers and gives the control plane access to their engines.
//!
//! Start the workers with [`dataplane::spawn_workers`], and get a [`NodeWorkers`] handle from
//! [`dataplane::worker_and_port_handles`]. [`NodeWorkers::run_on_worker`] runs a closure on a worker between two
//! packet batches. Closures must be short, and every call either returns a result or times out.
//! [`NodeWorkers::fresh_metrics`] reads the counters without interrupting the workers.
//!
//! The generic per-packet code is monomorphised in this crate.
#![forbid(unsafe_code)]
// This crate is part of the I/O layer, so it may read the clock.
#![allow(clippy::disallowed_methods)]

pub mod dataplane;
pub mod metrics;
pub mod replicated_engine;

use futures::future::{BoxFuture, join_all};
use metrics::WorkerMetrics;
use replicated_engine::ReplicatedEngine;
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::time::Now;
use tokio::sync::oneshot;

/// A closure that a worker runs between two batches.
pub type WorkerCommand = Box<dyn FnOnce(&mut ReplicatedEngine, Now) + Send>;

/// Default timeout of a call to a worker. A call that exceeds it fails with [`WorkerUnresponsive`].
pub const WORKER_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying when the command queue is full.
const QUEUE_FULL_RETRY_DELAY: Duration = Duration::from_millis(2);

/// The reason that a command was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubmitError {
    /// The worker's command queue is full. The caller may retry.
    Busy,
    /// The worker has exited.
    Stopped,
}

/// Delivers commands to workers. Implemented by the AF_XDP pool, and in tests by a plain thread.
pub trait CommandSink: Send + Sync + 'static {
    fn worker_count(&self) -> u16;
    /// Queues a command without blocking. A refused command is dropped, so the caller must recreate it to
    /// retry.
    fn submit(&self, worker: u16, command: WorkerCommand) -> Result<(), SubmitError>;
    /// Wakes a worker for input that did not arrive through its command queue.
    fn wake(&self, _worker: u16) {}
    /// Returns each worker's last published metrics, in worker order, without blocking or querying the
    /// workers.
    fn published_metrics(&self) -> Vec<Arc<WorkerMetrics>>;
    /// Returns each worker's loop iteration count, or an empty list if the counts are unavailable.
    fn worker_loop_counts(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// A worker timed out or has exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("worker {0} did not respond")]
pub struct WorkerUnresponsive(pub u16);

/// A closure for a worker. Its types are erased, so that the retries and the timeout are compiled once and not
/// for each caller.
trait Operation: Send {
    fn duplicate(&self) -> Box<dyn Operation>;
    fn run(self: Box<Self>, pipeline: &mut ReplicatedEngine, now: Now) -> Box<dyn Any + Send>;
}

impl<T: Send + 'static, F: FnOnce(&mut ReplicatedEngine, Now) -> T + Send + Clone + 'static> Operation for F {
    fn duplicate(&self) -> Box<dyn Operation> {
        Box::new(self.clone())
    }

    fn run(self: Box<Self>, pipeline: &mut ReplicatedEngine, now: Now) -> Box<dyn Any + Send> {
        Box::new(self(pipeline, now))
    }
}

type CallResult = Result<Box<dyn Any + Send>, WorkerUnresponsive>;

fn downcast<T: 'static>(result: Box<dyn Any + Send>) -> T {
    *result.downcast().expect("the result has the return type of its operation")
}

/// A handle to all workers of the node.
#[derive(Clone)]
pub struct NodeWorkers {
    command_sink: Arc<dyn CommandSink>,
}

impl NodeWorkers {
    pub fn new(command_sink: Arc<dyn CommandSink>) -> Self {
        NodeWorkers { command_sink }
    }

    pub fn worker_count(&self) -> u16 {
        self.command_sink.worker_count()
    }

    /// Wakes a worker for input that did not arrive through its command queue.
    pub fn wake(&self, worker: u16) {
        self.command_sink.wake(worker);
    }

    /// Returns each worker's loop iteration count, or an empty list if the counts are unavailable.
    pub fn worker_loop_counts(&self) -> Vec<u64> {
        self.command_sink.worker_loop_counts()
    }

    /// Returns each worker's last published metrics, in worker order. For fresh values, use
    /// [`NodeWorkers::fresh_metrics`].
    pub fn published_metrics(&self) -> Vec<Arc<WorkerMetrics>> {
        self.command_sink.published_metrics()
    }

    /// Runs `operation` on one worker, and waits up to [`WORKER_CALL_TIMEOUT`] for the result.
    pub async fn run_on_worker<T, F>(&self, worker: u16, operation: F) -> Result<T, WorkerUnresponsive>
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        self.run_with_timeout(WORKER_CALL_TIMEOUT, worker, operation).await
    }

    /// Like [`NodeWorkers::run_on_worker`], but waits up to `timeout`.
    pub async fn run_with_timeout<T, F>(
        &self,
        timeout: Duration,
        worker: u16,
        operation: F,
    ) -> Result<T, WorkerUnresponsive>
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        self.run_on_replicated_engine(timeout, worker, move |pipeline, now| {
            operation(&mut pipeline.engine, now)
        })
        .await
    }

    /// Like [`NodeWorkers::run_with_timeout`], with access to the replication shard as well.
    pub async fn run_on_replicated_engine<T, F>(
        &self,
        timeout: Duration,
        worker: u16,
        operation: F,
    ) -> Result<T, WorkerUnresponsive>
    where
        T: Send + 'static,
        F: FnOnce(&mut ReplicatedEngine, Now) -> T + Send + Clone + 'static,
    {
        self.call(timeout, worker, Box::new(operation)).await.map(downcast)
    }

    fn call(
        &self,
        timeout: Duration,
        worker: u16,
        operation: Box<dyn Operation>,
    ) -> BoxFuture<'_, CallResult> {
        let round_trip = async move {
            loop {
                let (sender, receiver) = oneshot::channel();
                let operation: Box<dyn Operation> = operation.duplicate();
                let command: WorkerCommand = Box::new(move |pipeline, now| {
                    // The receiver is gone if the caller was cancelled or timed out.
                    let _ = sender.send(operation.run(pipeline, now));
                });
                match self.command_sink.submit(worker, command) {
                    Ok(()) => return receiver.await.map_err(|_| WorkerUnresponsive(worker)),
                    Err(SubmitError::Busy) => tokio::time::sleep(QUEUE_FULL_RETRY_DELAY).await,
                    Err(SubmitError::Stopped) => return Err(WorkerUnresponsive(worker)),
                }
            }
        };
        Box::pin(async move {
            tokio::time::timeout(timeout, round_trip).await.unwrap_or(Err(WorkerUnresponsive(worker)))
        })
    }

    /// Scans a table of one worker in steps, with one call per step. `scan_step` starts at the given slot and
    /// returns a result and the next slot, or `None` at the end. `on_result` receives each result.
    pub async fn scan_table_in_steps<T: Send + 'static>(
        &self,
        worker: u16,
        scan_step: impl FnOnce(&mut Engine, Now, u32) -> (T, Option<u32>) + Clone + Send + 'static,
        mut on_result: impl FnMut(T),
    ) -> Result<(), WorkerUnresponsive> {
        let mut cursor = Some(0);
        while let Some(slot) = cursor {
            let scan_step = scan_step.clone();
            let (part, next) =
                self.run_on_worker(worker, move |engine, now| scan_step(engine, now, slot)).await?;
            on_result(part);
            cursor = next;
        }
        Ok(())
    }

    /// Runs `operation` on all workers concurrently. Returns the results, and the workers that did not
    /// respond.
    pub async fn run_on_all<T, F>(&self, operation: F) -> (Vec<(u16, T)>, Vec<u16>)
    where
        T: Send + 'static,
        F: FnOnce(&mut Engine, Now) -> T + Send + Clone + 'static,
    {
        let operation = move |pipeline: &mut ReplicatedEngine, now: Now| operation(&mut pipeline.engine, now);
        let calls: Vec<BoxFuture<'_, CallResult>> = (0..self.worker_count())
            .map(|worker| self.call(WORKER_CALL_TIMEOUT, worker, Box::new(operation.clone())))
            .collect();
        let mut results = Vec::new();
        let mut unresponsive = Vec::new();
        for (worker, result) in (0..).zip(join_all(calls).await) {
            match result {
                Ok(result) => results.push((worker, downcast(result))),
                Err(WorkerUnresponsive(worker)) => unresponsive.push(worker),
            }
        }
        (results, unresponsive)
    }
}
