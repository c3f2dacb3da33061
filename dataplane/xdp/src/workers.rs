//! The control plane's handle to the workers: startup, commands, statistics, the frame audit and shutdown.

use crate::area::{PortFrame, UmemArea, UmemConfig};
use crate::error::WorkerError;
use crate::frame_audit::FrameAuditor;
use crate::io::PacketIo;
use crate::pipeline::PacketPipeline;
use crate::published::{SnapshotCell, WorkerSnapshot};
use crate::stats::FrameAudit;
use crate::sys;
use crate::worker::{
    EventSink, HANDOVER_BURST, IdleConfig, Worker, WorkerCommand, WorkerRings, WorkerStartupResources,
    WorkerWaker, ring_size,
};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tidegate_dataplane::fastpath::FastPathMemory;
use tidegate_dataplane::time::{Now, UptimeClock};

/// Maximum number of queued commands per worker. Beyond that, `Workers::send_command` fails with
/// [`WorkerError::Busy`] and `Workers::run_on_pipeline` blocks, which applies backpressure to the control plane.
const MAX_QUEUED_COMMANDS: usize = 64;
/// How long a caller waits for the result of a queued command before it reports the worker as stopped.
const COMMAND_RESULT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct WorkerThreadsConfig {
    /// The layout of the packet memory, and the number of workers.
    pub umem: UmemConfig,
    /// The CPU to pin each worker to, by worker index. Workers beyond the end of the list are not pinned.
    pub cpu_by_worker: Vec<usize>,
    pub idle_config: IdleConfig,
    /// The epoch of the engines' clock.
    pub uptime_clock: UptimeClock,
    /// Memory that the workers share with the XDP programs for the fast path.
    pub fastpath_memory: Option<FastPathMemory>,
}

struct WorkerThread<P: PacketPipeline, Q: PacketIo> {
    commands: SyncSender<WorkerCommand<P, Q>>,
    thread: Option<JoinHandle<P>>,
}

/// All workers of a node. The handle can be shared between threads. A call blocks for microseconds at most,
/// unless its documentation says that it waits.
pub struct Workers<P: PacketPipeline, Q: PacketIo> {
    umem_area: Arc<UmemArea>,
    wakers: Arc<[WorkerWaker]>,
    worker_snapshot_cells: Vec<SnapshotCell<P::Stats>>,
    threads: Vec<WorkerThread<P, Q>>,
    /// Held during a frame audit, and while the control plane holds packet buffers because it is opening or
    /// closing an interface. An audit would otherwise report those buffers as missing.
    pub(crate) frame_audit_lock: Mutex<()>,
}

impl<P: PacketPipeline, Q: PacketIo> Workers<P, Q> {
    /// Starts one worker thread per engine. `sink` creates the event sink for the worker with the given
    /// index.
    ///
    /// A panic in a worker aborts the process, because a node that forwards for only some of its shards is
    /// worse than a dead node.
    pub fn spawn(
        config: &WorkerThreadsConfig,
        pipelines: Vec<P>,
        mut sink: impl FnMut(u16) -> EventSink,
    ) -> Result<Workers<P, Q>, WorkerError> {
        let workers = config.umem.worker_count;
        if workers == 0 || workers > 64 {
            return Err(WorkerError::InvalidWorkerCount(workers));
        }
        if pipelines.len() != usize::from(workers) {
            return Err(WorkerError::PipelineCountMismatch { pipelines: pipelines.len(), workers });
        }
        sys::raise_resource_limits();
        let (umem_area, pools) = UmemArea::new(config.umem)?;
        let start_error = |worker| move |source| WorkerError::SpawnFailed { worker, source };
        let wakers: Arc<[WorkerWaker]> = (0..workers)
            .map(|_| WorkerWaker::new())
            .collect::<Result<Vec<_>, _>>()
            .map_err(start_error(0))?
            .into();
        let mut rings = WorkerRings::full_mesh(&wakers, ring_size(wakers.len()), HANDOVER_BURST);
        let worker_snapshot_cells: Vec<SnapshotCell<P::Stats>> =
            (0..workers).map(|_| SnapshotCell::default()).collect();
        let mut threads = Vec::new();
        for (i, (pipeline, free_frames)) in pipelines.into_iter().zip(pools).enumerate() {
            let worker_index = i as u16;
            let (command_sender, commands) = sync_channel(MAX_QUEUED_COMMANDS);
            let parts = WorkerStartupResources {
                worker_index,
                umem_area: Arc::clone(&umem_area),
                pipeline,
                free_frames,
                inter_worker_rings: rings.remove(0),
                commands,
                event_sink: sink(worker_index),
                snapshot_cell: Arc::clone(&worker_snapshot_cells[i]),
                idle_config: config.idle_config,
                fastpath_lease_deadline_ns: config
                    .fastpath_memory
                    .and_then(|memory| memory.lease_expiry_ns(worker_index)),
            };
            let (cpu, uptime_clock) = (config.cpu_by_worker.get(i).copied(), config.uptime_clock);
            let thread = std::thread::Builder::new()
                .name(format!("worker-{worker_index}"))
                .spawn(move || {
                    let _abort_guard = AbortOnPanic(worker_index);
                    if let Some(cpu) = cpu
                        && let Err(e) = sys::pin_to_cpu(cpu)
                    {
                        tracing::warn!(worker = worker_index, cpu, "cannot pin the worker to its CPU: {e}");
                    }
                    Worker::<P, Q>::new(parts).run(uptime_clock)
                })
                .map_err(start_error(worker_index))?;
            threads.push(WorkerThread { commands: command_sender, thread: Some(thread) });
        }
        Ok(Workers { umem_area, wakers, worker_snapshot_cells, threads, frame_audit_lock: Mutex::new(()) })
    }

    pub fn worker_count(&self) -> u16 {
        self.threads.len() as u16
    }

    pub(crate) fn wakers(&self) -> &Arc<[WorkerWaker]> {
        &self.wakers
    }

    /// Returns the packet memory.
    pub fn umem_area(&self) -> &Arc<UmemArea> {
        &self.umem_area
    }

    /// Wakes a worker if it is sleeping. Call this after queueing input for the worker's pipeline. It is very
    /// cheap if the worker is awake.
    pub fn wake(&self, worker: u16) {
        if let Some(waker) = self.wakers.get(usize::from(worker)) {
            waker.wake();
        }
    }

    /// Queues `f` to run on a worker between two batches, and returns without waiting. `f` must be short,
    /// because it delays packets.
    pub fn send_command(
        &self,
        worker: u16,
        f: impl FnOnce(&mut P, Now) + Send + 'static,
    ) -> Result<(), WorkerError> {
        let handle = self.worker_thread(worker)?;
        handle.commands.try_send(Box::new(move |w, now| f(&mut w.pipeline, now))).map_err(|e| match e {
            TrySendError::Full(_) => WorkerError::Busy(worker),
            TrySendError::Disconnected(_) => WorkerError::Stopped(worker),
        })?;
        self.wakers[usize::from(worker)].wake();
        Ok(())
    }

    /// Runs `f` on a worker between two batches and waits for the result.
    pub fn run_on_pipeline<R: Send + 'static>(
        &self,
        worker: u16,
        f: impl FnOnce(&mut P, Now) -> R + Send + 'static,
    ) -> Result<R, WorkerError> {
        self.run_on_worker(worker, move |w, now| f(&mut w.pipeline, now))
    }

    /// Returns the number of loop passes of each worker. A worker whose count does not advance for a second
    /// is stuck.
    pub fn loop_pass_counts(&self) -> Vec<u64> {
        self.wakers.iter().map(WorkerWaker::loop_passes).collect()
    }

    /// Returns the statistics that each worker last published, by worker index, without interrupting any
    /// worker.
    pub fn stats_snapshots(&self) -> Vec<Arc<WorkerSnapshot<P::Stats>>> {
        self.worker_snapshot_cells.iter().map(|cell| cell.load_full()).collect()
    }

    /// Pauses all workers for a fraction of a millisecond, accounts for every packet buffer, and waits for
    /// the result. This is meant for use right after an interface is closed. For continuous monitoring use
    /// [`Workers::stats_snapshots`], which pauses nothing.
    pub fn audit_frames(&self) -> Result<FrameAudit, WorkerError> {
        let _audit_guard = self.frame_audit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.audit_frames_locked()
    }

    /// Like `audit_frames`, for a caller that already holds `frame_audit_lock`. The caller must have returned all
    /// packet buffers to the workers.
    pub(crate) fn audit_frames_locked(&self) -> Result<FrameAudit, WorkerError> {
        let auditor = Arc::new(FrameAuditor::new(self.umem_area.frames_total(), self.threads.len()));
        let mut responses = Vec::new();
        for worker in 0..self.worker_count() {
            let auditor = Arc::clone(&auditor);
            responses.push((
                worker,
                self.enqueue_command(worker, move |w, _| {
                    auditor.wait_at_barrier();
                    w.report_frames_for_audit(&auditor);
                    auditor.wait_at_barrier();
                })?,
            ));
        }
        for (worker, response) in responses {
            response.recv_timeout(COMMAND_RESULT_TIMEOUT).map_err(|_| WorkerError::Stopped(worker))?;
        }
        Ok(auditor.result())
    }

    /// Stops all workers, waits for their threads to exit and returns the engines. The workers' sockets are
    /// closed. The XDP programs stay attached and drop transit traffic.
    pub fn stop(mut self) -> Vec<P> {
        self.stop_and_join()
    }

    fn stop_and_join(&mut self) -> Vec<P> {
        for worker in 0..self.worker_count() {
            // An error means that the worker has already stopped.
            let _ = self.enqueue_command(worker, |w, _| w.stop());
        }
        self.threads.iter_mut().filter_map(|h| h.thread.take()?.join().ok()).collect()
    }

    /// Like `run_on_pipeline`, but gives `f` the worker itself instead of only its engine.
    pub(crate) fn run_on_worker<R: Send + 'static>(
        &self,
        worker: u16,
        f: impl FnOnce(&mut Worker<P, Q>, Now) -> R + Send + 'static,
    ) -> Result<R, WorkerError> {
        let response = self.enqueue_command(worker, f)?;
        response.recv_timeout(COMMAND_RESULT_TIMEOUT).map_err(|_| WorkerError::Stopped(worker))
    }

    fn enqueue_command<R: Send + 'static>(
        &self,
        worker: u16,
        f: impl FnOnce(&mut Worker<P, Q>, Now) -> R + Send + 'static,
    ) -> Result<std::sync::mpsc::Receiver<R>, WorkerError> {
        let handle = self.worker_thread(worker)?;
        let (reply, response) = sync_channel(1);
        let command: WorkerCommand<P, Q> = Box::new(move |w, now| {
            // The send fails only if the caller has stopped waiting for the result.
            let _ = reply.try_send(f(w, now));
        });
        handle.commands.send(command).map_err(|_| WorkerError::Stopped(worker))?;
        self.wakers[usize::from(worker)].wake();
        Ok(response)
    }

    /// Returns frames to the pools of the workers that own them, and waits until each worker has taken them.
    pub(crate) fn return_frames_to_pools(&self, frames: Vec<PortFrame>) -> Result<(), WorkerError> {
        let mut by_owner: Vec<Vec<PortFrame>> = (0..self.worker_count()).map(|_| Vec::new()).collect();
        for frame in frames {
            by_owner[usize::from(self.umem_area.owning_worker(&frame))].push(frame);
        }
        for (worker, frames) in by_owner.into_iter().enumerate().filter(|(_, f)| !f.is_empty()) {
            self.run_on_worker(worker as u16, move |w, _| frames.into_iter().for_each(|f| w.free_frame(f)))?;
        }
        Ok(())
    }

    fn worker_thread(&self, worker: u16) -> Result<&WorkerThread<P, Q>, WorkerError> {
        self.threads.get(usize::from(worker)).ok_or(WorkerError::Stopped(worker))
    }
}

impl<P: PacketPipeline, Q: PacketIo> Drop for Workers<P, Q> {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

/// A guard that aborts the process if its worker thread panics.
struct AbortOnPanic(u16);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "tidegate: worker {} panicked; aborting the process (transit traffic stays blocked)",
                self.0
            );
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::area::PortFrame;
    use crate::fake::{FakeQueue, FakeWire};
    use crate::pipeline::ReplicationPollResult;
    use crate::worker::{DeviceAndVlan, DeviceQueue, TransmitPath};
    use arrayvec::ArrayVec;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::SystemTime;
    use tidegate_dataplane::drops::DropReason;
    use tidegate_dataplane::engine::{BATCH_MAX, EngineEvent, PacketOutbox, Verdict};
    use tidegate_dataplane::route::PortId;

    /// A test pipeline: worker 0 hands every frame to worker 1, which transmits it on interface 1. The last
    /// field counts the messages that arrived from other nodes and the messages that were consumed.
    struct HandoverPipeline(u16, PacketOutbox, u64, Arc<[AtomicU64; 2]>);

    impl PacketPipeline for HandoverPipeline {
        /// The number of sweeps.
        type Stats = u64;

        fn process(&mut self, f: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, _: Now) {
            verdicts.clear();
            let verdict = if self.0 == 0 { Verdict::Handover(1) } else { Verdict::Transmit(PortId(1)) };
            verdicts.extend(f.iter().map(|_| verdict));
        }
        fn begin_worker_pass(&mut self, _: Now) {
            self.2 += 1;
        }
        fn generated_packet_queue(&mut self) -> &mut PacketOutbox {
            &mut self.1
        }
        fn take_events(&mut self, _: &mut dyn FnMut(EngineEvent)) {}
        fn pop_datagram_outcome(&mut self) -> Option<tidegate_dataplane::fragment::DatagramOutcome> {
            None
        }
        fn count_drop(&mut self, _: DropReason) {}
        fn on_neighbour_resolution_failed(&mut self, _: &PortFrame, _: Now) {}
        fn stats(&self) -> u64 {
            self.2
        }
        fn poll_replication(&mut self, _: Now) -> ReplicationPollResult {
            let arrived = self.3[0].load(Ordering::Relaxed);
            let did_work = self.3[1].swap(arrived, Ordering::Relaxed) != arrived;
            ReplicationPollResult { did_work, ..ReplicationPollResult::IDLE }
        }
        fn has_pending_input(&self) -> bool {
            self.3[0].load(Ordering::Relaxed) != self.3[1].load(Ordering::Relaxed)
        }
    }

    fn clock() -> Duration {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap()
    }

    fn start_workers(max_sleep_ms: u32) -> (Workers<HandoverPipeline, FakeQueue>, FakeWire, FakeWire) {
        let config = WorkerThreadsConfig {
            umem: UmemConfig { worker_count: 2, frames_per_worker: 64, frame_bytes: 2048 },
            cpu_by_worker: vec![0],
            idle_config: IdleConfig { spin_us: 0, max_sleep_ms },
            uptime_clock: UptimeClock::start(clock),
            fastpath_memory: None,
        };
        let engines =
            (0..2).map(|i| HandoverPipeline(i, PacketOutbox::default(), 0, Arc::default())).collect();
        let workers =
            Workers::<HandoverPipeline, FakeQueue>::spawn(&config, engines, |_| Box::new(|_| true)).unwrap();
        let (ingress, egress) = (FakeWire::new().unwrap(), FakeWire::new().unwrap());
        for (worker, wire) in [(0, &ingress), (1, &egress)] {
            let port = PortId(worker as u8);
            let ifindex = worker.into();
            let io =
                FakeQueue::new(&workers.umem_area().worker_areas()[usize::from(worker)], wire.clone(), 16);
            workers
                .run_on_worker(worker, move |w, _| {
                    w.add_queues(vec![DeviceQueue::new(ifindex, 0, io)]);
                    w.connect_port(port, DeviceAndVlan { ifindex, vlan: 0 }, TransmitPath::Queue(0));
                })
                .unwrap();
        }
        (workers, ingress, egress)
    }

    /// Waits for every worker to publish new statistics and returns them. Keeps waking the workers, which may
    /// otherwise sleep for an hour.
    fn wait_for_new_snapshots(
        workers: &Workers<HandoverPipeline, FakeQueue>,
    ) -> Vec<Arc<WorkerSnapshot<u64>>> {
        let before = workers.stats_snapshots();
        loop {
            (0..workers.worker_count()).for_each(|worker| workers.wake(worker));
            let now = workers.stats_snapshots();
            if now.iter().zip(&before).all(|(now, before)| now.publish_count > before.publish_count) {
                return now;
            }
            std::thread::yield_now();
        }
    }

    // Fails if a packet, a handover or a command does not wake a sleeping worker. Each sleep lasts an hour.
    #[test]
    fn packets_handovers_and_commands_wake_workers() {
        let (workers, ingress, egress) = start_workers(3_600_000);
        for round in 0..200u8 {
            ingress.send(&[round; 60]);
            while egress.take_sent().is_empty() {
                std::thread::yield_now();
            }
            if round % 16 == 0 {
                // Wait until both workers are certainly asleep.
                std::thread::sleep(Duration::from_millis(3));
                assert_eq!(workers.run_on_pipeline(1, |p, _| p.0).unwrap(), 1);
            }
        }
        let audit = workers.audit_frames().unwrap();
        assert!(audit.is_consistent(), "{audit:?}");
        let snapshots = wait_for_new_snapshots(&workers);
        assert!(snapshots.iter().all(|p| p.stats.sleeps > 0));
        assert_eq!(
            (snapshots[0].stats.frames_to_other_workers, snapshots[1].stats.frames_from_other_workers),
            (200, 200)
        );
        assert_eq!(
            snapshots.iter().flat_map(|p| &p.queue_reports).map(|q| q.stats.tx_packets).sum::<u64>(),
            200
        );
        assert_eq!(workers.stop().len(), 2);
    }

    // Fails if a message from another node does not wake a sleeping worker, or is missed because it arrives
    // just as the worker goes to sleep.
    #[test]
    fn peer_message_wakes_sleeping_worker() {
        let (workers, ..) = start_workers(3_600_000);
        let message_counts = workers.run_on_pipeline(1, |p, _| Arc::clone(&p.3)).unwrap();
        for round in 1..=2_000 {
            message_counts[0].store(round, Ordering::Relaxed);
            workers.wake(1);
            while message_counts[1].load(Ordering::Relaxed) != round {
                std::thread::yield_now();
            }
        }
        workers.wake(2);
    }

    // Fails if an idle worker does not sweep, or if its heartbeat stops.
    #[test]
    fn idle_worker_sweeps_and_advances_heartbeat() {
        let (workers, _ingress, _egress) = start_workers(1);
        let sweeps = || workers.run_on_pipeline(0, |p, _| p.2).unwrap();
        let (swept, heartbeats) = (sweeps(), workers.loop_pass_counts());
        while sweeps() < swept + 20 || workers.loop_pass_counts()[1] < heartbeats[1] + 10 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    // Fails if reading statistics needs the worker to respond (the test would hang), or if a worker does not
    // publish its counters.
    #[test]
    fn stalled_worker_stats_stay_readable() {
        let (workers, ingress, egress) = start_workers(1);
        (0..5).for_each(|n| ingress.send(&[n; 60]));
        let mut arrived = 0;
        while arrived < 5 {
            arrived += egress.take_sent().len();
            std::thread::yield_now();
        }
        wait_for_new_snapshots(&workers);
        let (release_sender, release_receiver) = std::sync::mpsc::channel::<()>();
        let (stalled_sender, stalled_receiver) = std::sync::mpsc::channel();
        let stall = move |_: &mut HandoverPipeline, _| {
            let _ = stalled_sender.send(());
            let _ = release_receiver.recv();
        };
        workers.send_command(0, stall).unwrap();
        stalled_receiver.recv().unwrap();
        let snapshots = workers.stats_snapshots();
        assert_eq!(
            (snapshots[0].stats.frames_to_other_workers, snapshots[1].stats.frames_from_other_workers),
            (5, 5)
        );
        assert_eq!(snapshots[0].queue_reports[0].stats.rx_packets, 5);
        drop(release_sender);
        assert!(
            wait_for_new_snapshots(&workers)[0].pipeline_stats > snapshots[0].pipeline_stats,
            "it publishes again"
        );
    }

    // Fails if a command beyond the queue limit blocks or is lost instead of being refused.
    #[test]
    fn command_queue_is_bounded() {
        let (workers, ..) = start_workers(1);
        let (release_sender, release_receiver) = std::sync::mpsc::channel::<()>();
        workers
            .send_command(0, move |_, _| {
                let _ = release_receiver.recv();
            })
            .unwrap();
        let refused = (0..2 * MAX_QUEUED_COMMANDS).find_map(|_| workers.send_command(0, |_, _| {}).err());
        assert!(matches!(refused, Some(WorkerError::Busy(0))));
        drop(release_sender);
        assert!(matches!(workers.send_command(7, |_, _| {}), Err(WorkerError::Stopped(7))));
    }

    // Fails if an invalid number of workers or engines is accepted.
    #[test]
    fn invalid_worker_counts_are_rejected() {
        let config = |worker_count| WorkerThreadsConfig {
            umem: UmemConfig { worker_count, frames_per_worker: 64, frame_bytes: 2048 },
            cpu_by_worker: Vec::new(),
            idle_config: IdleConfig::default(),
            uptime_clock: UptimeClock::start(clock),
            fastpath_memory: None,
        };
        let spawn = |workers| {
            Workers::<HandoverPipeline, FakeQueue>::spawn(&config(workers), Vec::new(), |_| {
                Box::new(|_| true)
            })
            .err()
        };
        assert!(matches!(spawn(0), Some(WorkerError::InvalidWorkerCount(0))));
        assert!(matches!(spawn(65), Some(WorkerError::InvalidWorkerCount(65))));
        assert!(matches!(spawn(2), Some(WorkerError::PipelineCountMismatch { pipelines: 0, workers: 2 })));
    }
}
