//! The control plane's handle to the workers: startup, commands, statistics, the frame audit and shutdown.

use crate::area::{Area, AreaConfig, PortFrame};
use crate::error::WorkerError;
use crate::frame_audit::FrameCount;
use crate::io::PacketIo;
use crate::pipeline::Pipeline;
use crate::published::{Board, Published};
use crate::stats::FrameAudit;
use crate::sys;
use crate::worker::{Bell, EventSink, HANDOVER_RING, Idle, Parts, Task, Worker, WorkerRings};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tidegate_dataplane::express::ExpressMemory;
use tidegate_dataplane::time::{Now, Started};

/// Maximum number of queued commands per worker. Beyond that, `Workers::send` fails with
/// [`WorkerError::Busy`] and `Workers::call` blocks, which applies backpressure to the control plane.
const COMMANDS_MAX: usize = 64;
/// How long a caller waits for the result of a queued command before it reports the worker as stopped.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct WorkerThreadsConfig {
    /// The layout of the packet memory, and the number of workers.
    pub area: AreaConfig,
    /// The CPU to pin each worker to, by worker index. Workers beyond the end of the list are not pinned.
    pub cpus: Vec<usize>,
    pub idle: Idle,
    /// The epoch of the engines' clock.
    pub start: Started,
    /// Memory that the workers share with the XDP programs for the fast path.
    pub express: Option<ExpressMemory>,
}

struct WorkerThread<P: Pipeline, Q: PacketIo> {
    tasks: SyncSender<Task<P, Q>>,
    thread: Option<JoinHandle<P>>,
}

/// All workers of a node. The handle can be shared between threads. A call blocks for microseconds at most,
/// unless its documentation says that it waits.
pub struct Workers<P: Pipeline, Q: PacketIo> {
    area: Arc<Area>,
    bells: Arc<[Bell]>,
    boards: Vec<Board<P::Figures>>,
    handles: Vec<WorkerThread<P, Q>>,
    /// Held during a frame audit, and while the control plane holds packet buffers because it is opening or
    /// closing an interface. An audit would otherwise report those buffers as missing.
    pub(crate) frames_moving: Mutex<()>,
}

impl<P: Pipeline, Q: PacketIo> Workers<P, Q> {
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
        let workers = config.area.workers;
        if workers == 0 || workers > 64 {
            return Err(WorkerError::Workers(workers));
        }
        if pipelines.len() != usize::from(workers) {
            return Err(WorkerError::Pipelines { pipelines: pipelines.len(), workers });
        }
        sys::raise_memlock();
        let (area, pools) = Area::new(config.area)?;
        let start_error = |worker| move |source| WorkerError::Start { worker, source };
        let bells: Arc<[Bell]> =
            (0..workers).map(|_| Bell::new()).collect::<Result<Vec<_>, _>>().map_err(start_error(0))?.into();
        let mut links = WorkerRings::mesh(&bells, config.area.frames_per_worker, HANDOVER_RING);
        let boards: Vec<Board<P::Figures>> = (0..workers).map(|_| Board::default()).collect();
        let mut handles = Vec::new();
        for (i, (pipeline, pool)) in pipelines.into_iter().zip(pools).enumerate() {
            let index = i as u16;
            let (send, tasks) = sync_channel(COMMANDS_MAX);
            let parts = Parts {
                index,
                area: Arc::clone(&area),
                pipeline,
                pool,
                links: links.remove(0),
                tasks,
                sink: sink(index),
                board: Arc::clone(&boards[i]),
                idle: config.idle,
                lease: config.express.and_then(|memory| memory.lease(index)),
            };
            let (cpu, start) = (config.cpus.get(i).copied(), config.start);
            let thread = std::thread::Builder::new()
                .name(format!("worker-{index}"))
                .spawn(move || {
                    let _end = EndProcessOnPanic(index);
                    if let Some(cpu) = cpu
                        && let Err(e) = sys::pin_to_cpu(cpu)
                    {
                        tracing::warn!(worker = index, cpu, "cannot pin the worker to its CPU: {e}");
                    }
                    Worker::<P, Q>::new(parts).run(start)
                })
                .map_err(start_error(index))?;
            handles.push(WorkerThread { tasks: send, thread: Some(thread) });
        }
        Ok(Workers { area, bells, boards, handles, frames_moving: Mutex::new(()) })
    }

    pub fn count(&self) -> u16 {
        self.handles.len() as u16
    }

    pub(crate) fn bells(&self) -> &Arc<[Bell]> {
        &self.bells
    }

    /// Returns the packet memory.
    pub fn area(&self) -> &Arc<Area> {
        &self.area
    }

    /// Wakes a worker if it is sleeping. Call this after queueing input for the worker's pipeline. It is very
    /// cheap if the worker is awake.
    pub fn ring(&self, worker: u16) {
        if let Some(bell) = self.bells.get(usize::from(worker)) {
            bell.ring();
        }
    }

    /// Queues `f` to run on a worker between two batches, and returns without waiting. `f` must be short,
    /// because it delays packets.
    pub fn send(&self, worker: u16, f: impl FnOnce(&mut P, Now) + Send + 'static) -> Result<(), WorkerError> {
        let handle = self.handle(worker)?;
        handle.tasks.try_send(Box::new(move |w, now| f(&mut w.pipeline, now))).map_err(|e| match e {
            TrySendError::Full(_) => WorkerError::Busy(worker),
            TrySendError::Disconnected(_) => WorkerError::Stopped(worker),
        })?;
        self.bells[usize::from(worker)].ring();
        Ok(())
    }

    /// Runs `f` on a worker between two batches and waits for the result.
    pub fn call<R: Send + 'static>(
        &self,
        worker: u16,
        f: impl FnOnce(&mut P, Now) -> R + Send + 'static,
    ) -> Result<R, WorkerError> {
        self.call_worker(worker, move |w, now| f(&mut w.pipeline, now))
    }

    /// Returns the number of loop passes of each worker. A worker whose count does not advance for a second
    /// is stuck.
    pub fn heartbeats(&self) -> Vec<u64> {
        self.bells.iter().map(Bell::heartbeat).collect()
    }

    /// Returns the statistics that each worker last published, by worker index, without interrupting any
    /// worker.
    pub fn published(&self) -> Vec<Arc<Published<P::Figures>>> {
        self.boards.iter().map(|board| board.load_full()).collect()
    }

    /// Pauses all workers for a fraction of a millisecond, accounts for every packet buffer, and waits for
    /// the result. This is meant for use right after an interface is closed. For continuous monitoring use
    /// [`Workers::published`], which pauses nothing.
    pub fn frame_audit(&self) -> Result<FrameAudit, WorkerError> {
        let _moving = self.frames_moving.lock().unwrap_or_else(PoisonError::into_inner);
        self.audit_now()
    }

    /// Like `frame_audit`, for a caller that already holds `frames_moving`. The caller must have returned all
    /// packet buffers to the workers.
    pub(crate) fn audit_now(&self) -> Result<FrameAudit, WorkerError> {
        let round = Arc::new(FrameCount::new(self.area.frames_total(), self.handles.len()));
        let mut answers = Vec::new();
        for worker in 0..self.count() {
            let round = Arc::clone(&round);
            answers.push((
                worker,
                self.start_call(worker, move |w, _| {
                    round.meet();
                    w.audit(&round);
                    round.meet();
                })?,
            ));
        }
        for (worker, answer) in answers {
            answer.recv_timeout(ANSWER_WAIT).map_err(|_| WorkerError::Stopped(worker))?;
        }
        Ok(round.result())
    }

    /// Stops all workers, waits for their threads to exit and returns the engines. The workers' sockets are
    /// closed. The XDP programs stay attached and drop transit traffic.
    pub fn stop(mut self) -> Vec<P> {
        self.end()
    }

    fn end(&mut self) -> Vec<P> {
        for worker in 0..self.count() {
            // An error means that the worker has already stopped.
            let _ = self.start_call(worker, |w, _| w.stop());
        }
        self.handles.iter_mut().filter_map(|h| h.thread.take()?.join().ok()).collect()
    }

    /// Like `call`, but gives `f` the worker itself instead of only its engine.
    pub(crate) fn call_worker<R: Send + 'static>(
        &self,
        worker: u16,
        f: impl FnOnce(&mut Worker<P, Q>, Now) -> R + Send + 'static,
    ) -> Result<R, WorkerError> {
        let answer = self.start_call(worker, f)?;
        answer.recv_timeout(ANSWER_WAIT).map_err(|_| WorkerError::Stopped(worker))
    }

    fn start_call<R: Send + 'static>(
        &self,
        worker: u16,
        f: impl FnOnce(&mut Worker<P, Q>, Now) -> R + Send + 'static,
    ) -> Result<std::sync::mpsc::Receiver<R>, WorkerError> {
        let handle = self.handle(worker)?;
        let (reply, answer) = sync_channel(1);
        let task: Task<P, Q> = Box::new(move |w, now| {
            // The send fails only if the caller has stopped waiting for the result.
            let _ = reply.try_send(f(w, now));
        });
        handle.tasks.send(task).map_err(|_| WorkerError::Stopped(worker))?;
        self.bells[usize::from(worker)].ring();
        Ok(answer)
    }

    /// Returns frames to the pools of the workers that own them, and waits until each worker has taken them.
    pub(crate) fn give_home(&self, frames: Vec<PortFrame>) -> Result<(), WorkerError> {
        let mut by_home: Vec<Vec<PortFrame>> = (0..self.count()).map(|_| Vec::new()).collect();
        for frame in frames {
            by_home[usize::from(self.area.home(&frame))].push(frame);
        }
        for (worker, frames) in by_home.into_iter().enumerate().filter(|(_, f)| !f.is_empty()) {
            self.call_worker(worker as u16, move |w, _| w.pool.extend(frames))?;
        }
        Ok(())
    }

    fn handle(&self, worker: u16) -> Result<&WorkerThread<P, Q>, WorkerError> {
        self.handles.get(usize::from(worker)).ok_or(WorkerError::Stopped(worker))
    }
}

impl<P: Pipeline, Q: PacketIo> Drop for Workers<P, Q> {
    fn drop(&mut self) {
        self.end();
    }
}

/// A guard that aborts the process if its worker thread panics.
struct EndProcessOnPanic(u16);

impl Drop for EndProcessOnPanic {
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
    use crate::pipeline::Exchanged;
    use crate::worker::{DeviceQueue, PortSegment, TransmitPath};
    use arrayvec::ArrayVec;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::SystemTime;
    use tidegate_dataplane::drops::DropReason;
    use tidegate_dataplane::engine::{BATCH_MAX, Event, Outbox, Verdict};
    use tidegate_dataplane::route::PortId;

    /// A test pipeline: worker 0 hands every frame to worker 1, which transmits it on interface 1. The last
    /// field counts the messages that arrived from other nodes and the messages that were consumed.
    struct HandOn(u16, Outbox, u64, Arc<[AtomicU64; 2]>);

    impl Pipeline for HandOn {
        /// The number of sweeps.
        type Figures = u64;

        fn process(&mut self, f: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, _: Now) {
            verdicts.clear();
            let verdict = if self.0 == 0 { Verdict::Handover(1) } else { Verdict::Transmit(PortId(1)) };
            verdicts.extend(f.iter().map(|_| verdict));
        }
        fn begin_pass(&mut self, _: Now) {
            self.2 += 1;
        }
        fn outbox(&mut self) -> &mut Outbox {
            &mut self.1
        }
        fn take_events(&mut self, _: &mut dyn FnMut(Event)) {}
        fn next_settled(&mut self) -> Option<tidegate_dataplane::fragment::Settled> {
            None
        }
        fn count_drop(&mut self, _: DropReason) {}
        fn neighbour_failed(&mut self, _: &PortFrame, _: Now) {}
        fn figures(&self) -> u64 {
            self.2
        }
        fn exchange(&mut self, _: Now) -> Exchanged {
            let came = self.3[0].load(Ordering::Relaxed);
            let worked = self.3[1].swap(came, Ordering::Relaxed) != came;
            Exchanged { worked, ..Exchanged::NOTHING }
        }
        fn has_mail(&self) -> bool {
            self.3[0].load(Ordering::Relaxed) != self.3[1].load(Ordering::Relaxed)
        }
    }

    fn clock() -> Duration {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap()
    }

    fn start(sleep_ms: u32) -> (Workers<HandOn, FakeQueue>, FakeWire, FakeWire) {
        let config = WorkerThreadsConfig {
            area: AreaConfig { workers: 2, frames_per_worker: 64, frame_bytes: 2048 },
            cpus: vec![0],
            idle: Idle { spin_us: 0, sleep_ms },
            start: Started::now(clock),
            express: None,
        };
        let engines = (0..2).map(|i| HandOn(i, Outbox::default(), 0, Arc::default())).collect();
        let workers = Workers::<HandOn, FakeQueue>::spawn(&config, engines, |_| Box::new(|_| true)).unwrap();
        let (inward, outward) = (FakeWire::new().unwrap(), FakeWire::new().unwrap());
        for (worker, wire) in [(0, &inward), (1, &outward)] {
            let port = PortId(worker as u8);
            let device = worker.into();
            let io = FakeQueue::new(workers.area(), wire.clone(), 16);
            workers
                .call_worker(worker, move |w, _| {
                    w.install(vec![DeviceQueue::new(device, 0, io)]);
                    w.connect(port, PortSegment { device, vlan: 0 }, TransmitPath::Queue(0));
                })
                .unwrap();
        }
        (workers, inward, outward)
    }

    /// Waits for every worker to publish new statistics and returns them. Keeps waking the workers, which may
    /// otherwise sleep for an hour.
    fn new_figures(workers: &Workers<HandOn, FakeQueue>) -> Vec<Arc<Published<u64>>> {
        let before = workers.published();
        loop {
            (0..workers.count()).for_each(|worker| workers.ring(worker));
            let now = workers.published();
            if now.iter().zip(&before).all(|(now, before)| now.times > before.times) {
                return now;
            }
            std::thread::yield_now();
        }
    }

    // Fails if a packet, a handover or a command does not wake a sleeping worker. Each sleep lasts an hour.
    #[test]
    fn packets_handovers_and_commands_wake_sleepers() {
        let (workers, inward, outward) = start(3_600_000);
        for round in 0..200u8 {
            inward.send(&[round; 60]);
            while outward.take().is_empty() {
                std::thread::yield_now();
            }
            if round % 16 == 0 {
                // Wait until both workers are certainly asleep.
                std::thread::sleep(Duration::from_millis(3));
                assert_eq!(workers.call(1, |p, _| p.0).unwrap(), 1);
            }
        }
        let audit = workers.frame_audit().unwrap();
        assert!(audit.is_whole(), "{audit:?}");
        let published = new_figures(&workers);
        assert!(published.iter().all(|p| p.stats.sleeps > 0));
        assert_eq!((published[0].stats.handover_out, published[1].stats.handover_in), (200, 200));
        assert_eq!(published.iter().flat_map(|p| &p.queues).map(|q| q.stats.tx_packets).sum::<u64>(), 200);
        assert_eq!(workers.stop().len(), 2);
    }

    // Fails if a message from another node does not wake a sleeping worker, or is missed because it arrives
    // just as the worker goes to sleep.
    #[test]
    fn words_from_other_nodes_wake_a_sleeper() {
        let (workers, ..) = start(3_600_000);
        let mail = workers.call(1, |p, _| Arc::clone(&p.3)).unwrap();
        for round in 1..=2_000 {
            mail[0].store(round, Ordering::Relaxed);
            workers.ring(1);
            while mail[1].load(Ordering::Relaxed) != round {
                std::thread::yield_now();
            }
        }
        workers.ring(2);
    }

    // Fails if an idle worker does not sweep, or if its heartbeat stops.
    #[test]
    fn an_idle_worker_sweeps_and_beats() {
        let (workers, _inward, _outward) = start(1);
        let sweeps = || workers.call(0, |p, _| p.2).unwrap();
        let (swept, beats) = (sweeps(), workers.heartbeats());
        while sweeps() < swept + 20 || workers.heartbeats()[1] < beats[1] + 10 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    // Fails if reading statistics needs the worker to respond (the test would hang), or if a worker does not
    // publish its counters.
    #[test]
    fn the_numbers_of_a_worker_that_stands_still_are_there() {
        let (workers, inward, outward) = start(1);
        (0..5).for_each(|n| inward.send(&[n; 60]));
        let mut arrived = 0;
        while arrived < 5 {
            arrived += outward.take().len();
            std::thread::yield_now();
        }
        new_figures(&workers);
        let (hold, held) = std::sync::mpsc::channel::<()>();
        let (stands, standing) = std::sync::mpsc::channel();
        let stand_still = move |_: &mut HandOn, _| {
            let _ = stands.send(());
            let _ = held.recv();
        };
        workers.send(0, stand_still).unwrap();
        standing.recv().unwrap();
        let published = workers.published();
        assert_eq!((published[0].stats.handover_out, published[1].stats.handover_in), (5, 5));
        assert_eq!(published[0].queues[0].stats.rx_packets, 5);
        drop(hold);
        assert!(new_figures(&workers)[0].pipeline > published[0].pipeline, "it publishes again");
    }

    // Fails if a command beyond the queue limit blocks or is lost instead of being refused.
    #[test]
    fn commands_are_bounded() {
        let (workers, ..) = start(1);
        let (hold, held) = std::sync::mpsc::channel::<()>();
        workers
            .send(0, move |_, _| {
                let _ = held.recv();
            })
            .unwrap();
        let refused = (0..2 * COMMANDS_MAX).find_map(|_| workers.send(0, |_, _| {}).err());
        assert!(matches!(refused, Some(WorkerError::Busy(0))));
        drop(hold);
        assert!(matches!(workers.send(7, |_, _| {}), Err(WorkerError::Stopped(7))));
    }

    // Fails if an invalid number of workers or engines is accepted.
    #[test]
    fn impossible_numbers_of_workers_are_refused() {
        let config = |workers| WorkerThreadsConfig {
            area: AreaConfig { workers, frames_per_worker: 64, frame_bytes: 2048 },
            cpus: Vec::new(),
            idle: Idle::default(),
            start: Started::now(clock),
            express: None,
        };
        let spawn = |workers| {
            Workers::<HandOn, FakeQueue>::spawn(&config(workers), Vec::new(), |_| Box::new(|_| true)).err()
        };
        assert!(matches!(spawn(0), Some(WorkerError::Workers(0))));
        assert!(matches!(spawn(65), Some(WorkerError::Workers(65))));
        assert!(matches!(spawn(2), Some(WorkerError::Pipelines { pipelines: 0, workers: 2 })));
    }
}
