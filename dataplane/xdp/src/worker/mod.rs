//! The worker: a thread that feeds one engine from its queues.
//!
//! Each pass of the loop reads the clock once and then does the following:
//!
//! 1. Runs commands and the session sweep.
//! 2. Processes a batch from its queues, frames from other workers, and frames that were waiting for a first
//!    fragment or for neighbour resolution.
//! 3. Exchanges replication messages with other nodes.
//! 4. Transmits, and wakes the workers to which it passed frames.
//! 5. Reclaims transmitted frames and refills the receive queues.
//! 6. Publishes its statistics every `PUBLISH_MS`.
//!
//! Packet processing never locks, allocates or logs.
//!
//! An idle worker spins for some microseconds, and shortens the spin if spinning does not pay off. It then
//! sleeps in a single `poll` on all its sockets and its eventfd.

mod act;
mod buffers;
mod fragments;
mod hold;
mod mesh;
mod publish;
mod segments;
#[cfg(test)]
mod tests;

pub(crate) use mesh::{Bell, HANDOVER_RING, WorkerRings};
pub(crate) use segments::{DeviceQueue, PortSegment, TAG_LEN};

use crate::area::{Area, PortFrame};
use crate::io::{Batch, PacketIo};
use crate::pipeline::Pipeline;
use crate::published::Board;
use crate::stats::{QueueStats, WorkerStats};
use crate::sys;
use arrayvec::ArrayVec;
use fragments::FragmentHold;
use hold::NeighbourQueue;
use mesh::Passed;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;
use tidegate_dataplane::engine::{BATCH_MAX, Event, Verdict};
use tidegate_dataplane::route::{PORT_NUMBERS, PortId};
use tidegate_dataplane::time::{Now, Started};

/// A command from the control plane, which the worker runs between two batches.
pub(crate) type Task<P, Q> = Box<dyn FnOnce(&mut Worker<P, Q>, Now) + Send>;

/// Delivers an event to the control plane. Must not block. Returns false if the event was dropped because the
/// queue is full.
pub type EventSink = Box<dyn FnMut(Event) -> bool + Send>;

/// Maximum number of commands per pass, so that a burst of commands does not delay packets.
const TASKS_PER_PASS: usize = 4;

/// How long the XDP fast path keeps forwarding a worker's sessions after the start of that worker's last loop
/// pass. This is several times the worker's longest sleep, and short enough that a hung node stops forwarding
/// before its peers take over.
const LEASE_NS: u64 = 50_000_000;

/// Spin and sleep limits of an idle worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idle {
    /// Maximum time to spin before sleeping. 0 disables spinning.
    pub spin_us: u32,
    /// Maximum sleep time, and thus the interval of the session sweep when no packets arrive.
    pub sleep_ms: u32,
}

impl Default for Idle {
    fn default() -> Self {
        Idle { spin_us: 50, sleep_ms: 10 }
    }
}

/// The path by which a worker transmits on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransmitPath {
    /// The interface is not open.
    None,
    /// The worker's own queue, identified by its receive queue number.
    Queue(u32),
    /// Another worker, which has a transmit queue for the interface.
    Via(u16),
}

pub(crate) struct Worker<P: Pipeline, Q> {
    pub(crate) index: u16,
    pub(crate) area: Arc<Area>,
    pub(crate) pipeline: P,
    pub(crate) pool: Vec<PortFrame>,
    /// The range of frame numbers that this worker owns.
    own: std::ops::Range<u32>,
    queues: Vec<DeviceQueue<Q>>,
    /// The number of sockets that the worker will have once all configured interfaces are open.
    planned_sockets: u32,
    /// The device and VLAN of each interface, indexed by `PortId`.
    segments: [Option<PortSegment>; PORT_NUMBERS],
    egress: [TransmitPath; PORT_NUMBERS],
    /// For each interface, the index in `queues` of the queue that `egress` names.
    place: [u16; PORT_NUMBERS],
    links: WorkerRings,
    /// Bitmask of the workers that were passed a frame in this pass and need a wakeup.
    touched: u64,
    hold: NeighbourQueue,
    fragments: FragmentHold,
    retry_at: Now,
    tasks: Receiver<Task<P, Q>>,
    /// A command that `sleep` took from `tasks` while checking for pending work. The next pass runs it first.
    next_task: Option<Task<P, Q>>,
    sink: EventSink,
    stats: WorkerStats,
    /// For each interface, the accumulated counters of the queues that it has been disconnected from.
    closed: BTreeMap<PortId, QueueStats>,
    board: Board<P::Figures>,
    publish_at: Now,
    batch: Batch,
    verdicts: ArrayVec<Verdict, BATCH_MAX>,
    turn: usize,
    idle: Idle,
    spin_us: u32,
    /// Milliseconds until the pipeline needs its next exchange with other nodes.
    exchange_ms: u32,
    /// Deadline until which the XDP fast path may forward this worker's sessions, in nanoseconds of
    /// `CLOCK_MONOTONIC`.
    lease: Option<&'static AtomicU64>,
    polls: Vec<libc::pollfd>,
    stop: bool,
}

pub(crate) struct Parts<P: Pipeline, Q> {
    pub(crate) index: u16,
    pub(crate) area: Arc<Area>,
    pub(crate) pipeline: P,
    pub(crate) pool: Vec<PortFrame>,
    pub(crate) links: WorkerRings,
    pub(crate) tasks: Receiver<Task<P, Q>>,
    pub(crate) sink: EventSink,
    pub(crate) board: Board<P::Figures>,
    pub(crate) idle: Idle,
    pub(crate) lease: Option<&'static AtomicU64>,
}

impl<P: Pipeline, Q: PacketIo> Worker<P, Q> {
    pub(crate) fn new(parts: Parts<P, Q>) -> Self {
        let Parts { index, area, pipeline, pool, links, tasks, sink, board, idle, lease } = parts;
        let own = area.frames_of(index);
        let mut worker = Worker {
            index,
            own,
            fragments: FragmentHold::new(area.config()),
            area,
            pipeline,
            pool,
            queues: Vec::new(),
            planned_sockets: 0,
            segments: [None; PORT_NUMBERS],
            egress: [TransmitPath::None; PORT_NUMBERS],
            place: [0; PORT_NUMBERS],
            links,
            touched: 0,
            hold: NeighbourQueue::default(),
            retry_at: Now(0),
            tasks,
            next_task: None,
            sink,
            stats: WorkerStats { worker: index, ..WorkerStats::default() },
            closed: BTreeMap::new(),
            board,
            publish_at: Now(0),
            batch: Batch::new(),
            verdicts: ArrayVec::new(),
            turn: 0,
            idle,
            spin_us: idle.spin_us,
            exchange_ms: u32::MAX,
            lease,
            polls: Vec::new(),
            stop: false,
        };
        worker.resolve();
        worker
    }

    /// Runs the worker loop until it is stopped, then revokes the fast path lease and returns the engine.
    pub(crate) fn run(mut self, start: Started) -> P {
        let mut last_work_us = 0;
        while !self.stop {
            let (us, has_worked): (u64, bool) = self.leased_pass(start);
            if has_worked {
                last_work_us = us;
            } else if us - last_work_us < u64::from(self.spin_us) {
                std::thread::yield_now();
            } else {
                let slept_from = start.elapsed();
                if self.sleep() {
                    self.adapt_spin(start.elapsed().saturating_sub(slept_from));
                }
                // The next pass finds the cause of the wakeup. The worker spins again only if that pass has
                // work.
            }
        }
        if let Some(lease) = self.lease {
            lease.store(0, Relaxed);
        }
        self.pipeline
    }

    /// Runs one pass and renews the lease of the XDP fast path. Returns the time of the pass in microseconds
    /// since `start`, and whether there was anything to do.
    ///
    /// The lease counts from before the clock reading that the pipeline gets. If the worker stalls after that
    /// reading, the pipeline only detects the stall in the next pass, so this pass must not produce a valid
    /// lease.
    fn leased_pass(&mut self, start: Started) -> (u64, bool) {
        let renewal: Option<(&AtomicU64, u64)> =
            self.lease.map(|lease| (lease, sys::monotonic_ns() + LEASE_NS));
        let us: u64 = start.elapsed().as_micros() as u64;
        let has_worked: bool = self.pass(Now(us / 1000));
        if let Some((lease, until_ns)) = renewal {
            lease.store(until_ns, Relaxed);
        }
        (us, has_worked)
    }

    /// Runs one pass of the loop. Returns true if there was any work.
    pub(crate) fn pass(&mut self, now: Now) -> bool {
        let mut work = self.run_tasks(now);
        self.pipeline.begin_pass(now);
        work |= self.receive(now);
        self.settle_fragments(now);
        work |= self.take_passed(now);
        self.settle_fragments(now);
        self.try_held_again(now);
        let exchanged = self.pipeline.exchange(now);
        work |= exchanged.worked;
        self.exchange_ms = exchanged.again_ms;
        self.send_outbox(now);
        self.forward_events();
        for queue in &mut self.queues {
            queue.io.flush();
        }
        self.wake_touched();
        work |= self.take_sent();
        self.take_returned();
        self.refill();
        self.links.bells[usize::from(self.index)].beat();
        self.publish_when_due(now);
        work
    }

    /// Sleeps until a packet, a handover, a command or a message from another node arrives, or until the next
    /// sweep or replication flush is due. Returns false without sleeping if work is already pending or the
    /// worker is stopping.
    fn sleep(&mut self) -> bool {
        let bells = Arc::clone(&self.links.bells);
        let bell = &bells[usize::from(self.index)];
        bell.lie_down();
        let next = self.tasks.try_recv();
        if matches!(next, Err(TryRecvError::Disconnected)) {
            self.stop = true;
        }
        self.next_task = next.ok();
        let passed = self.links.handover_in.iter().any(|ring| !ring.is_empty())
            || self.queues.iter().any(|queue| queue.io.has_mail());
        if self.stop || self.next_task.is_some() || passed || self.pipeline.has_mail() {
            bell.rise(false);
            return false;
        }
        // `poll` does not report frames that are still waiting to be transmitted, so sleep only briefly if
        // there are any.
        let soon = self.queues.iter().any(|q| q.io.busy());
        let timeout_ms = if soon { 1 } else { self.idle.sleep_ms.min(self.exchange_ms).max(1) };
        self.stats.sleeps += 1;
        self.polls[0].revents = 0;
        sys::poll(&mut self.polls, i32::try_from(timeout_ms).unwrap_or(i32::MAX));
        // The wakeup eventfd is the first entry.
        bell.rise(self.polls[0].revents != 0);
        true
    }

    /// Adapts the spin time to the length of the last sleep. A short sleep would have been better spent
    /// spinning, and restores the full spin time. A long sleep means that the spin was wasted, and halves the
    /// next one, down to an eighth of the full time.
    fn adapt_spin(&mut self, slept: Duration) {
        self.spin_us = if slept.as_micros() < 2 * u128::from(self.idle.spin_us) {
            self.idle.spin_us
        } else {
            (self.spin_us / 2).max(self.idle.spin_us / 8)
        };
    }

    fn run_tasks(&mut self, now: Now) -> bool {
        let mut any = false;
        for _ in 0..TASKS_PER_PASS {
            let task = match self.next_task.take() {
                Some(task) => task,
                None => match self.tasks.try_recv() {
                    Ok(task) => task,
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => {
                        self.stop = true;
                        break;
                    }
                },
            };
            self.pipeline.begin_task(now);
            task(self, now);
            self.stats.commands += 1;
            // The command may have updated the routes, so retry the frames that are waiting for a neighbour.
            self.retry_at = now;
            any = true;
        }
        any
    }

    /// Adds queues of a device. Their frames belong to no interface until `connect` is called.
    pub(crate) fn install(&mut self, queues: Vec<DeviceQueue<Q>>) {
        self.queues.extend(queues);
        self.share_frames();
        self.resolve();
        // A packet may already be waiting for a receive buffer.
        self.refill();
    }

    /// Removes and returns the queues of a device. The device's interfaces must already be disconnected.
    pub(crate) fn remove(&mut self, device: u32) -> Vec<DeviceQueue<Q>> {
        let (gone, kept) = std::mem::take(&mut self.queues).into_iter().partition(|q| q.device == device);
        self.queues = kept;
        self.share_frames();
        self.resolve();
        gone
    }

    /// Attaches an interface to `segment` and sets its transmit path.
    pub(crate) fn connect(&mut self, port: PortId, segment: PortSegment, egress: TransmitPath) {
        let at = usize::from(port.0);
        if at >= PORT_NUMBERS {
            return;
        }
        (self.segments[at], self.egress[at]) = (Some(segment), egress);
        self.receive_by(port, segment);
        self.resolve();
    }

    /// Assigns the frames received on `segment` to the interface `port`.
    pub(crate) fn receive_by(&mut self, port: PortId, segment: PortSegment) {
        for queue in self.queues.iter_mut().filter(|queue| queue.device == segment.device) {
            queue.connect(port, segment.vlan);
        }
    }

    /// Stops receiving and transmitting on an interface, and keeps its counters.
    pub(crate) fn disconnect(&mut self, port: PortId) {
        let at = usize::from(port.0);
        if at >= PORT_NUMBERS {
            return;
        }
        (self.segments[at], self.egress[at]) = (None, TransmitPath::None);
        for queue in &mut self.queues {
            self.closed.entry(port).or_default().add(&queue.disconnect(port));
        }
        self.resolve();
    }

    /// Returns this worker's own transmit queue for an interface, if it has one.
    pub(crate) fn queue_to(&mut self, port: PortId) -> Option<&mut Q> {
        let at = usize::from(port.0);
        let place = matches!(self.egress.get(at)?, TransmitPath::Queue(_)).then_some(self.place[at])?;
        Some(&mut self.queues.get_mut(usize::from(place))?.io)
    }

    /// Recomputes the index of each interface's transmit queue, and the list of file descriptors to poll.
    fn resolve(&mut self) {
        for (port, egress) in self.egress.iter_mut().enumerate() {
            if let (TransmitPath::Queue(queue), Some(PortSegment { device, .. })) =
                (*egress, self.segments[port])
            {
                let place = self.queues.iter().position(|q| q.device == device && q.queue == queue);
                match place.and_then(|p| u16::try_from(p).ok()) {
                    Some(place) => self.place[port] = place,
                    None => *egress = TransmitPath::None,
                }
            }
        }
        let bell = self.links.bells[usize::from(self.index)].fd();
        let fds = self.queues.iter().filter_map(|q| q.io.fd());
        self.polls = std::iter::once(bell)
            .chain(fds)
            .map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 })
            .collect();
    }

    pub(crate) fn stop(&mut self) {
        self.stop = true;
    }

    /// Reports every frame that this worker has to `seen`. All workers must be paused, so that no frame
    /// moves.
    pub(crate) fn audit(&mut self, seen: &crate::frame_audit::FrameCount) {
        use crate::frame_audit::FramePlace;
        for frame in &self.pool {
            seen.report(self.area.number(frame), FramePlace::Free);
        }
        for queue in &self.queues {
            queue.io.each_frame(&mut |number| seen.report(number, FramePlace::Lent));
        }
        for frame in self.hold.frames().chain(self.fragments.frames()).chain(&self.batch) {
            seen.report(self.area.number(frame), FramePlace::Held);
        }
        // A ring can only be inspected by reading from it, so returned frames are moved to the pool as they
        // are counted. The other workers are paused and add nothing in the meantime.
        self.take_returned_into(|area, frame| seen.report(area.number(frame), FramePlace::Ring));
        for ring in &mut self.links.handover_in {
            let n = ring.slots();
            if let Ok(chunk) = ring.read_chunk(n) {
                let (a, b) = chunk.as_slices();
                for passed in a.iter().chain(b) {
                    let (Passed::Process(frame) | Passed::Transmit(frame, _)) = passed;
                    seen.report(self.area.number(frame), FramePlace::Ring);
                }
                // The chunk is not committed, so the frames stay in the ring.
            }
        }
    }
}
