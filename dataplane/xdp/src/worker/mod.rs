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
//! 6. Publishes its statistics every `PUBLISH_INTERVAL_MS`.
//!
//! Packet processing never locks, allocates or logs.
//!
//! An idle worker spins for some microseconds, and shortens the spin if spinning does not pay off. It then
//! sleeps in a single `poll` on all its sockets and its eventfd.

mod bond;
mod buffers;
mod connections;
mod dispatch;
mod fragments;
mod jumbo;
mod mesh;
mod neighbour_queue;
mod publish;
mod segments;
#[cfg(test)]
mod tests;

pub(crate) use mesh::{HANDOVER_BURST, WorkerRings, WorkerWaker, ring_size};
pub(crate) use segments::{DeviceAndVlan, DeviceQueue, VLAN_TAG_LEN};

use crate::area::{PortFrame, UmemArea};
use crate::io::PacketIo;
use crate::pipeline::PacketPipeline;
use crate::published::SnapshotCell;
use crate::stats::{QueueStats, WorkerStats};
use crate::sys;
use arrayvec::ArrayVec;
use bond::BondEgress;
use fragments::FragmentQueue;
use jumbo::JumboPool;
use neighbour_queue::NeighbourQueue;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;
use tidegate_dataplane::engine::{BATCH_MAX, EngineEvent, Verdict};
use tidegate_dataplane::route::{PORT_ID_COUNT, PortId};
use tidegate_dataplane::time::{Now, UptimeClock};

/// A command from the control plane, which the worker runs between two batches.
pub(crate) type WorkerCommand<P, Q> = Box<dyn FnOnce(&mut Worker<P, Q>, Now) + Send>;

/// Delivers an event to the control plane. Must not block. Returns false if the event was dropped because the
/// queue is full.
pub type EventSink = Box<dyn FnMut(EngineEvent) -> bool + Send>;

/// Maximum number of commands per pass, so that a burst of commands does not delay packets.
const MAX_COMMANDS_PER_PASS: usize = 4;

/// How long the XDP fast path keeps forwarding a worker's sessions after the start of that worker's last loop
/// pass. This is several times the worker's longest sleep, and short enough that a hung node stops forwarding
/// before its peers take over.
const FASTPATH_LEASE_NS: u64 = 50_000_000;
/// The lease is written only when it advances by this much, because every CPU that runs the fast path reads its
/// cache line.
const FASTPATH_LEASE_STEP_NS: u64 = 1_000_000;

/// Extends `lease` to `until_ns`, unless that gains less than `FASTPATH_LEASE_STEP_NS`.
fn renew_fastpath_lease(lease: &AtomicU64, until_ns: u64) {
    if until_ns.saturating_sub(lease.load(Relaxed)) >= FASTPATH_LEASE_STEP_NS {
        lease.store(until_ns, Relaxed);
    }
}

/// Spin and sleep limits of an idle worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdleConfig {
    /// Maximum time to spin before sleeping. 0 disables spinning.
    pub spin_us: u32,
    /// Maximum sleep time, and thus the interval of the session sweep when no packets arrive.
    pub max_sleep_ms: u32,
}

impl Default for IdleConfig {
    fn default() -> Self {
        IdleConfig { spin_us: 50, max_sleep_ms: 10 }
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

pub(crate) struct Worker<P: PacketPipeline, Q> {
    pub(crate) worker_index: u16,
    pub(crate) umem_area: Arc<UmemArea>,
    pub(crate) pipeline: P,
    pub(crate) free_frames: Vec<PortFrame>,
    jumbo_pool: JumboPool,
    /// The range of the numbers of the ordinary frames that this worker owns.
    owned_frame_numbers: std::ops::Range<u32>,
    queues: Vec<DeviceQueue<Q>>,
    /// The number of sockets that the worker will have once all configured interfaces are open.
    expected_socket_count: u32,
    /// The device and VLAN of each interface, indexed by `PortId`.
    device_and_vlan_by_port: [Option<DeviceAndVlan>; PORT_ID_COUNT],
    transmit_path_by_port: [TransmitPath; PORT_ID_COUNT],
    /// For each interface, the index in `queues` of the queue that `transmit_path_by_port` names.
    tx_queue_index_by_port: [u16; PORT_ID_COUNT],
    /// The active members of each interface on a bond in native mode. The entry of such an interface in
    /// `transmit_path_by_port` is `TransmitPath::None`.
    bond_egress_by_port: [Option<BondEgress>; PORT_ID_COUNT],
    inter_worker_rings: WorkerRings,
    /// Bitmask of the workers that were passed a frame in this pass and need a wakeup.
    workers_to_wake_mask: u64,
    neighbour_queue: NeighbourQueue,
    fragment_queue: FragmentQueue,
    retry_held_frames_at: Now,
    commands: Receiver<WorkerCommand<P, Q>>,
    /// A command that `sleep_if_idle` took from `commands` while checking for pending work. The next pass runs it
    /// first.
    next_command: Option<WorkerCommand<P, Q>>,
    event_sink: EventSink,
    stats: WorkerStats,
    /// For each interface, the accumulated counters of the queues that it has been disconnected from.
    closed_queue_stats: BTreeMap<PortId, QueueStats>,
    snapshot_cell: SnapshotCell<P::Stats>,
    publish_stats_at: Now,
    verdicts: ArrayVec<Verdict, BATCH_MAX>,
    /// Index of the queue that was read first in the latest pass.
    rx_round_robin_index: usize,
    /// Index of the handover ring that was read first in the latest pass.
    handover_round_robin_index: usize,
    idle_config: IdleConfig,
    spin_us: u32,
    /// The start of the latest pass, if that pass had work.
    busy_since_us: Option<u64>,
    /// Milliseconds until the pipeline needs its next exchange with other nodes.
    replication_poll_delay_ms: u32,
    /// Deadline until which the XDP fast path may forward this worker's sessions, in nanoseconds of
    /// `CLOCK_MONOTONIC`.
    fastpath_lease_deadline_ns: Option<&'static AtomicU64>,
    poll_fds: Vec<libc::pollfd>,
    should_stop: bool,
}

pub(crate) struct WorkerStartupResources<P: PacketPipeline, Q> {
    pub(crate) worker_index: u16,
    pub(crate) umem_area: Arc<UmemArea>,
    pub(crate) pipeline: P,
    pub(crate) free_frames: Vec<PortFrame>,
    pub(crate) inter_worker_rings: WorkerRings,
    pub(crate) commands: Receiver<WorkerCommand<P, Q>>,
    pub(crate) event_sink: EventSink,
    pub(crate) snapshot_cell: SnapshotCell<P::Stats>,
    pub(crate) idle_config: IdleConfig,
    pub(crate) fastpath_lease_deadline_ns: Option<&'static AtomicU64>,
}

impl<P: PacketPipeline, Q: PacketIo> Worker<P, Q> {
    pub(crate) fn new(parts: WorkerStartupResources<P, Q>) -> Self {
        let WorkerStartupResources {
            worker_index,
            umem_area,
            pipeline,
            free_frames,
            inter_worker_rings,
            commands,
            event_sink,
            snapshot_cell,
            idle_config,
            fastpath_lease_deadline_ns,
        } = parts;
        let owned_frame_numbers = umem_area.worker_frame_range(worker_index);
        let mut worker = Worker {
            worker_index,
            owned_frame_numbers,
            jumbo_pool: JumboPool::new(&umem_area, worker_index),
            fragment_queue: FragmentQueue::new(umem_area.config()),
            neighbour_queue: NeighbourQueue::new(umem_area.config()),
            umem_area,
            pipeline,
            free_frames,
            queues: Vec::new(),
            expected_socket_count: 0,
            device_and_vlan_by_port: [None; PORT_ID_COUNT],
            transmit_path_by_port: [TransmitPath::None; PORT_ID_COUNT],
            tx_queue_index_by_port: [0; PORT_ID_COUNT],
            bond_egress_by_port: std::array::from_fn(|_| None),
            inter_worker_rings,
            workers_to_wake_mask: 0,
            retry_held_frames_at: Now(0),
            commands,
            next_command: None,
            event_sink,
            stats: WorkerStats { worker_index, ..WorkerStats::default() },
            closed_queue_stats: BTreeMap::new(),
            snapshot_cell,
            publish_stats_at: Now(0),
            verdicts: ArrayVec::new(),
            rx_round_robin_index: 0,
            handover_round_robin_index: 0,
            idle_config,
            spin_us: idle_config.spin_us,
            busy_since_us: None,
            replication_poll_delay_ms: u32::MAX,
            fastpath_lease_deadline_ns,
            poll_fds: Vec::new(),
            should_stop: false,
        };
        worker.rebuild_queue_lookup();
        worker
    }

    /// Runs the worker loop until it is stopped, then revokes the fast path lease and returns the engine.
    pub(crate) fn run(mut self, clock: UptimeClock) -> P {
        let mut last_work_us = 0;
        while !self.should_stop {
            let (now_us, did_work): (u64, bool) = self.run_pass_renewing_fastpath_lease(clock);
            self.account_busy_time(now_us, did_work);
            if did_work {
                last_work_us = now_us;
            } else if now_us - last_work_us < u64::from(self.spin_us) {
                std::thread::yield_now();
            } else {
                let slept_from = clock.elapsed();
                if self.sleep_if_idle(slept_from) {
                    self.adapt_spin_time(clock.elapsed().saturating_sub(slept_from));
                }
                // The next pass finds the cause of the wakeup. The worker spins again only if that pass has
                // work.
            }
        }
        if let Some(lease) = self.fastpath_lease_deadline_ns {
            lease.store(0, Relaxed);
        }
        self.pipeline
    }

    /// Runs one pass and renews the lease of the XDP fast path. Returns the time of the pass in microseconds
    /// on `clock`, and whether there was anything to do.
    ///
    /// The lease counts from before the clock reading that the pipeline gets. If the worker stalls after that
    /// reading, the pipeline only detects the stall in the next pass, so this pass must not produce a valid
    /// lease.
    fn run_pass_renewing_fastpath_lease(&mut self, clock: UptimeClock) -> (u64, bool) {
        let renewal: Option<(&AtomicU64, u64)> =
            self.fastpath_lease_deadline_ns.map(|lease| (lease, sys::monotonic_ns() + FASTPATH_LEASE_NS));
        let now_us: u64 = clock.elapsed().as_micros() as u64;
        let did_work: bool = self.run_loop_pass(Now(now_us / 1000));
        if let Some((lease, until_ns)) = renewal {
            renew_fastpath_lease(lease, until_ns);
        }
        (now_us, did_work)
    }

    /// Records a pass that started at `start_us`. A pass with work counts as busy time until the next pass
    /// starts.
    fn account_busy_time(&mut self, start_us: u64, did_work: bool) {
        if let Some(since_us) = self.busy_since_us {
            self.stats.busy_us += start_us.saturating_sub(since_us);
        }
        self.busy_since_us = did_work.then_some(start_us);
    }

    /// Runs one pass of the loop. Returns true if there was any work.
    pub(crate) fn run_loop_pass(&mut self, now: Now) -> bool {
        let mut did_work = self.run_commands(now);
        self.workers_to_wake_mask |= self.inter_worker_rings.retry_waiting_frames();
        self.pipeline.begin_worker_pass(now);
        // Packets that the engine has just released must leave before newer packets of their flows.
        self.drain_engine_outbox(now);
        did_work |= self.receive_and_process_batch(now);
        self.release_or_drop_held_fragments(now);
        did_work |= self.process_handed_over_frames(now);
        self.release_or_drop_held_fragments(now);
        self.retry_held_frames(now);
        let progress = self.pipeline.poll_replication(now);
        did_work |= progress.did_work;
        self.replication_poll_delay_ms = progress.next_poll_delay_ms;
        self.drain_engine_outbox(now);
        self.send_events_to_control_plane();
        for queue in &mut self.queues {
            queue.packet_io.flush();
        }
        self.wake_pending_workers();
        did_work |= self.reclaim_sent_frames();
        self.reclaim_frames_freed_elsewhere();
        self.refill_rx_buffers();
        self.inter_worker_rings.wakers[usize::from(self.worker_index)].count_loop_pass();
        self.publish_stats_if_due(now);
        did_work
    }

    /// Sleeps until a packet, a handover, a command or a message from another node arrives, or until the next
    /// sweep or replication flush is due. Returns false without sleeping if work is already pending or the
    /// worker is stopping.
    fn sleep_if_idle(&mut self, uptime: Duration) -> bool {
        let wakers = Arc::clone(&self.inter_worker_rings.wakers);
        let waker = &wakers[usize::from(self.worker_index)];
        waker.mark_sleeping();
        let next = self.commands.try_recv();
        if matches!(next, Err(TryRecvError::Disconnected)) {
            self.should_stop = true;
        }
        self.next_command = next.ok();
        let has_input = self.inter_worker_rings.inbound_handover_rings.iter().any(|ring| !ring.is_empty())
            || self.queues.iter().any(|queue| queue.packet_io.has_pending_input());
        if self.should_stop || self.next_command.is_some() || has_input || self.pipeline.has_pending_input() {
            waker.mark_awake(false);
            return false;
        }
        // `poll` does not report frames that are still waiting to be transmitted or passed on, so sleep only
        // briefly if there are any.
        let has_waiting_frames = self.queues.iter().any(|q| q.packet_io.has_unpollable_work())
            || self.inter_worker_rings.waiting_frames().next().is_some();
        let timeout_ms = if has_waiting_frames {
            1
        } else {
            self.idle_config.max_sleep_ms.min(self.replication_poll_delay_ms).max(1)
        };
        self.stats.sleeps += 1;
        self.poll_fds[0].revents = 0;
        // Wake up at the start of a millisecond, so that all workers send their batches to the peers together.
        let into_millisecond = Duration::from_micros((uptime.subsec_micros() % 1000).into());
        sys::poll(&mut self.poll_fds, Duration::from_millis(timeout_ms.into()) - into_millisecond);
        // The wakeup eventfd is the first entry.
        waker.mark_awake(self.poll_fds[0].revents != 0);
        true
    }

    /// Adapts the spin time to the length of the last sleep. A short sleep would have been better spent
    /// spinning, and restores the full spin time. A long sleep means that the spin was wasted, and halves the
    /// next one, down to an eighth of the full time.
    fn adapt_spin_time(&mut self, slept: Duration) {
        self.spin_us = if slept.as_micros() < 2 * u128::from(self.idle_config.spin_us) {
            self.idle_config.spin_us
        } else {
            (self.spin_us / 2).max(self.idle_config.spin_us / 8)
        };
    }

    fn run_commands(&mut self, now: Now) -> bool {
        let mut did_work = false;
        for _ in 0..MAX_COMMANDS_PER_PASS {
            let command = match self.next_command.take() {
                Some(command) => command,
                None => match self.commands.try_recv() {
                    Ok(command) => command,
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => {
                        self.should_stop = true;
                        break;
                    }
                },
            };
            self.pipeline.before_worker_command(now);
            command(self, now);
            self.stats.commands_executed += 1;
            // The command may have updated the routes, so retry the frames that are waiting for a neighbour.
            self.retry_held_frames_at = now;
            did_work = true;
        }
        did_work
    }

    pub(crate) fn stop(&mut self) {
        self.should_stop = true;
    }

    /// Reports every frame that this worker has to `auditor`. All workers must be paused, so that no frame
    /// moves.
    pub(crate) fn report_frames_for_audit(&mut self, auditor: &crate::frame_audit::FrameAuditor) {
        use crate::frame_audit::FrameLocation;
        for frame in &self.free_frames {
            auditor.record_frame(self.umem_area.frame_number(frame), FrameLocation::Free);
        }
        for queue in &self.queues {
            queue
                .packet_io
                .for_each_held_frame(&mut |number| auditor.record_frame(number, FrameLocation::Lent));
        }
        for frame in self.neighbour_queue.frames().chain(self.fragment_queue.frames()) {
            auditor.record_frame(self.umem_area.frame_number(frame), FrameLocation::Held);
        }
        for frame in self.inter_worker_rings.waiting_frames() {
            auditor.record_frame(self.umem_area.frame_number(frame), FrameLocation::InRing);
        }
        // A ring can only be inspected by reading from it, so returned frames are moved to the pool as they
        // are counted. The other workers are paused and add nothing in the meantime.
        self.reclaim_frames_freed_elsewhere_with(|area, frame| {
            auditor.record_frame(area.frame_number(frame), FrameLocation::InRing)
        });
        for ring in &mut self.inter_worker_rings.inbound_handover_rings {
            let n = ring.slots();
            if let Ok(chunk) = ring.read_chunk(n) {
                let (a, b) = chunk.as_slices();
                for handover in a.iter().chain(b) {
                    auditor
                        .record_frame(self.umem_area.frame_number(handover.frame()), FrameLocation::InRing);
                }
                // The chunk is not committed, so the frames stay in the ring.
            }
        }
    }
}
