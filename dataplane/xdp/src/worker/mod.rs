//! A worker: the thread that feeds one engine from its queues.
//!
//! One pass of the loop reads the clock once, then: commands, sweep, a batch from its queues, frames
//! from other workers, frames that waited for their first fragment or a neighbour; then it talks to other
//! nodes, sends, wakes whom it handed something, takes sent frames back and refills; some times a second it publishes
//! its numbers. No lock, no allocation and no log for a packet.
//!
//! It spins for some microseconds when there is nothing to do, less and less when that wins nothing,
//! then sleeps in one poll over all its sockets and its eventfd.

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

/// What the control side has a worker do between two batches.
pub(crate) type Task<P, Q> = Box<dyn FnOnce(&mut Worker<P, Q>, Now) + Send>;

/// Takes events to the control side. Must not block; false when there was no room.
pub type EventSink = Box<dyn FnMut(Event) -> bool + Send>;

/// Commands carried out in one pass, so that a burst of them does not hold up packets.
const TASKS_PER_PASS: usize = 4;

/// How long the XDP fast path keeps forwarding after the start of a worker's last pass. This is several times the worker's
/// longest sleep, and short enough that a hung node stops forwarding before its peers take over.
const LEASE_NS: u64 = 50_000_000;

/// When a worker spins and how long it sleeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idle {
    /// Longest spin before sleep. 0 never spins.
    pub spin_us: u32,
    /// Longest sleep: the pace of the sweep when no packet comes.
    pub sleep_ms: u32,
}

impl Default for Idle {
    fn default() -> Self {
        Idle { spin_us: 50, sleep_ms: 10 }
    }
}

/// How a worker sends by a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransmitPath {
    /// It cannot: the port is not open.
    None,
    /// By a queue of its own (its receive queue number).
    Queue(u32),
    /// Through another worker, which has a transmit queue.
    Via(u16),
}

pub(crate) struct Worker<P: Pipeline, Q> {
    pub(crate) index: u16,
    pub(crate) area: Arc<Area>,
    pub(crate) pipeline: P,
    pub(crate) pool: Vec<PortFrame>,
    /// Numbers of its own frames.
    own: std::ops::Range<u32>,
    queues: Vec<DeviceQueue<Q>>,
    /// The number of sockets that it will have once all configured interfaces are open.
    planned_sockets: u32,
    /// Where each port's frames are.
    segments: [Option<PortSegment>; PORT_NUMBERS],
    egress: [TransmitPath; PORT_NUMBERS],
    /// `egress` resolved to a place in `queues`.
    place: [u16; PORT_NUMBERS],
    links: WorkerRings,
    /// Workers that were handed something in this pass.
    touched: u64,
    hold: NeighbourQueue,
    fragments: FragmentHold,
    retry_at: Now,
    tasks: Receiver<Task<P, Q>>,
    /// Taken out of `tasks` while going to sleep.
    next_task: Option<Task<P, Q>>,
    sink: EventSink,
    stats: WorkerStats,
    /// What queues had counted that are no more.
    closed: BTreeMap<PortId, QueueStats>,
    board: Board<P::Figures>,
    publish_at: Now,
    batch: Batch,
    verdicts: ArrayVec<Verdict, BATCH_MAX>,
    turn: usize,
    idle: Idle,
    spin_us: u32,
    /// Within how many milliseconds the pipeline wants to talk to other nodes again.
    exchange_ms: u32,
    /// Until when the express lane may forward the packets of its sessions, in nanoseconds of `CLOCK_MONOTONIC`.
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

    /// Works until it is told to stop; gives the engine back.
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
                // The next pass finds out why it woke; it is worth a spin only if there was work.
            }
        }
        if let Some(lease) = self.lease {
            lease.store(0, Relaxed);
        }
        self.pipeline
    }

    /// Runs one pass and renews the lease of the XDP fast path. Returns the time of the pass in microseconds since `start`,
    /// and whether there was anything to do.
    ///
    /// The lease counts from before the clock reading that the pipeline gets. If the worker is paused after that reading,
    /// the pipeline only notices in the next pass, so this pass must not produce a valid lease.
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

    /// One pass of the loop; whether there was anything to do.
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

    /// Sleeps until a packet, a hand-over, a command or another node's word comes, or the time for a sweep or
    /// for what waits to be told to other nodes; whether it did.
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
        // What is left in a transmit ring, and what waits for a neighbour, is not reported by poll.
        let soon = self.queues.iter().any(|q| q.io.busy());
        let timeout_ms = if soon { 1 } else { self.idle.sleep_ms.min(self.exchange_ms).max(1) };
        self.stats.sleeps += 1;
        self.polls[0].revents = 0;
        sys::poll(&mut self.polls, i32::try_from(timeout_ms).unwrap_or(i32::MAX));
        // The bell is the first of them.
        bell.rise(self.polls[0].revents != 0);
        true
    }

    /// A sleep shorter than a spin would have been better spun; a spin that ended in a long sleep was
    /// wasted, and halves the next one.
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
            // Routes come by command: what waits for a neighbour may go now.
            self.retry_at = now;
            any = true;
        }
        any
    }

    /// Adds queues of a device. Their frames are nobody's until a port is connected.
    pub(crate) fn install(&mut self, queues: Vec<DeviceQueue<Q>>) {
        self.queues.extend(queues);
        self.share_frames();
        self.resolve();
        // A packet may be there already; it needs a frame.
        self.refill();
    }

    /// Takes the queues of a device away. Its ports have been disconnected.
    pub(crate) fn remove(&mut self, device: u32) -> Vec<DeviceQueue<Q>> {
        let (gone, kept) = std::mem::take(&mut self.queues).into_iter().partition(|q| q.device == device);
        self.queues = kept;
        self.share_frames();
        self.resolve();
        gone
    }

    /// A port is on this segment from now on, and sends in this way.
    pub(crate) fn connect(&mut self, port: PortId, segment: PortSegment, egress: TransmitPath) {
        let at = usize::from(port.0);
        if at >= PORT_NUMBERS {
            return;
        }
        (self.segments[at], self.egress[at]) = (Some(segment), egress);
        self.receive_by(port, segment);
        self.resolve();
    }

    /// What comes by a segment is the port's.
    pub(crate) fn receive_by(&mut self, port: PortId, segment: PortSegment) {
        for queue in self.queues.iter_mut().filter(|queue| queue.device == segment.device) {
            queue.connect(port, segment.vlan);
        }
    }

    /// Nothing comes or goes by a port any more.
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

    /// The queue of its own by which it sends what leaves by a port.
    pub(crate) fn queue_to(&mut self, port: PortId) -> Option<&mut Q> {
        let at = usize::from(port.0);
        let place = matches!(self.egress.get(at)?, TransmitPath::Queue(_)).then_some(self.place[at])?;
        Some(&mut self.queues.get_mut(usize::from(place))?.io)
    }

    /// Finds the places of all egress queues anew, and what to poll.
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

    /// Counts every frame that it has, at a moment when no worker moves any.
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
        // A ring cannot be looked through, only emptied: what it holds is taken in and passed on. The
        // other workers stand still, so nothing is added meanwhile.
        self.take_returned_into(|area, frame| seen.report(area.number(frame), FramePlace::Ring));
        for ring in &mut self.links.handover_in {
            let n = ring.slots();
            if let Ok(chunk) = ring.read_chunk(n) {
                let (a, b) = chunk.as_slices();
                for passed in a.iter().chain(b) {
                    let (Passed::Process(frame) | Passed::Transmit(frame, _)) = passed;
                    seen.report(self.area.number(frame), FramePlace::Ring);
                }
                // Not committed: everything stays in the ring.
            }
        }
    }
}
