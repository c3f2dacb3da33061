//! Collection and periodic publication of a worker's statistics.

use super::Worker;
use crate::io::PacketIo;
use crate::pipeline::Pipeline;
use crate::published::{PUBLISH_MS, Published};
use crate::stats::{QueueReport, WorkerStats};
use std::sync::Arc;
use tidegate_dataplane::time::Now;

impl<P: Pipeline, Q: PacketIo> Worker<P, Q> {
    /// Publishes the statistics if `PUBLISH_MS` has elapsed. Called at the end of a pass, when the counters
    /// are complete and no frame is being processed.
    #[inline]
    pub(super) fn publish_when_due(&mut self, now: Now) {
        if now >= self.publish_at {
            self.publish_at = Now(now.0 + PUBLISH_MS);
            self.publish();
        }
    }

    fn publish(&mut self) {
        let (stats, queues) = self.report();
        self.board.store(Arc::new(Published {
            times: self.board.load().times + 1,
            stats,
            queues,
            sockets: self.socket_states(),
            closed: self.closed.clone(),
            pipeline: self.pipeline.figures(),
        }));
    }

    /// Returns the statistics of the worker and of its queues.
    pub(crate) fn report(&mut self) -> (WorkerStats, Vec<QueueReport>) {
        let lent: u64 = self.queues.iter().map(|q| u64::from(q.io.frames())).sum();
        let stats = WorkerStats {
            heartbeat: self.links.bells[usize::from(self.index)].heartbeat(),
            held: self.hold.len() as u64,
            held_fragments: self.fragments.len() as u64,
            frames_free: self.pool.len() as u64,
            frames_lent: lent,
            ..self.stats.clone()
        };
        let worker = self.index;
        let queues = self
            .queues
            .iter_mut()
            .flat_map(|q| {
                let queue = q.queue;
                q.stats().into_iter().map(move |(port, stats)| QueueReport { port, queue, worker, stats })
            })
            .collect();
        (stats, queues)
    }
}
