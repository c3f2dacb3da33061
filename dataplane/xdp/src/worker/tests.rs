//! Tests for the worker loop with fake queues. They run one pass at a time without threads, so any order of
//! events can be reproduced.

mod bonds;
mod foreign_frames;
mod fragments;
mod jumbo;
mod load;
mod multicast_copies;
mod vlans;

use super::mesh::HandoverFrame;
use super::*;
use crate::area::UmemConfig;
use crate::fake::{FakeQueue, FakeWire};
use crate::frame_audit::FrameAuditor;
use crate::stats::FrameAudit;
use proptest::prelude::*;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::drops::{DropCounters, DropReason};
use tidegate_dataplane::engine::{Frame, FrameCopyRequest, PacketOutbox, PacketReturnedToWorker};
use tidegate_dataplane::fragment::{DatagramId, DatagramOutcome, FragmentPorts};

const FRAMES_PER_WORKER: u32 = 64;
const QUEUE_RING_SIZE: usize = 16;
const TEST_HANDOVER_RING_SIZE: usize = 12;
const PORT_COUNT: u8 = 2;

/// Commands for the `ScriptedPipeline` pipeline. A frame's first byte is the command, and its second byte is an
/// interface or a worker.
const OP_DROP: u8 = 0;
const OP_TRANSMIT: u8 = 1;
const OP_HAND_OVER: u8 = 2;
const OP_AWAIT_NEIGHBOUR: u8 = 3;
const OP_REPLY: u8 = 4;
const OP_EMIT_EVENT: u8 = 5;
/// For this command and the next two, the second byte identifies a datagram.
const OP_AWAIT_FIRST_FRAGMENT: u8 = 6;
const OP_FIRST_FRAGMENT: u8 = 7;
const OP_REJECT_DATAGRAM: u8 = 8;
/// Transmits the frame on interface 1, and a copy on the interface given by the second byte.
const OP_MULTICAST_COPY: u8 = 9;
/// The engine keeps the packet and later returns it to wait for its next hop.
const OP_RELEASE_FROM_ENGINE: u8 = 10;
/// How long a fragment waits for the first fragment of its datagram.
const FRAGMENT_TIMEOUT_MS: u64 = 200;

struct ScriptedPipeline {
    index: u16,
    neighbour_resolved: Arc<AtomicBool>,
    outbox: PacketOutbox,
    events: Vec<EngineEvent>,
    drops: DropCounters,
    neighbour_failures: u32,
    datagram_outcomes: Vec<DatagramOutcome>,
}

impl PacketPipeline for ScriptedPipeline {
    type Stats = ();

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now) {
        verdicts.clear();
        for frame in frames {
            let has_fragment_ports = frame.fragment_ports().is_some();
            let data = frame.data();
            let (opcode, arg) = (data[0], data[1]);
            let next_hop = Addr::from(std::net::IpAddr::from([10, 0, 0, arg]));
            verdicts.push(match opcode {
                OP_TRANSMIT => Verdict::Transmit(PortId(arg)),
                OP_MULTICAST_COPY => {
                    let src_mac = Mac([arg; 6]);
                    self.outbox.request_frame_copy(FrameCopyRequest {
                        frame_index: verdicts.len() as u8,
                        port: PortId(arg),
                        src_mac,
                    });
                    Verdict::Transmit(PortId(1))
                }
                OP_HAND_OVER if u16::from(arg) == self.index => Verdict::Transmit(PortId(1)),
                OP_HAND_OVER => Verdict::Handover(arg.into()),
                OP_AWAIT_NEIGHBOUR if self.neighbour_resolved.load(Relaxed) => Verdict::Transmit(PortId(1)),
                OP_AWAIT_NEIGHBOUR => Verdict::AwaitNeighbour { port: PortId(1), next_hop },
                OP_AWAIT_FIRST_FRAGMENT if has_fragment_ports => Verdict::Transmit(PortId(1)),
                OP_AWAIT_FIRST_FRAGMENT => Verdict::AwaitFragment {
                    datagram: DatagramId(arg.into()),
                    deadline: Now(now.0 + FRAGMENT_TIMEOUT_MS),
                },
                OP_FIRST_FRAGMENT | OP_REJECT_DATAGRAM => {
                    let ports = FragmentPorts { src_port: arg.into(), ..FragmentPorts::default() };
                    let ports_or_drop_reason = if opcode == OP_FIRST_FRAGMENT {
                        Ok(ports)
                    } else {
                        Err(DropReason::FragmentOverlap)
                    };
                    self.datagram_outcomes
                        .push(DatagramOutcome { datagram_id: DatagramId(arg.into()), ports_or_drop_reason });
                    Verdict::Drop(DropReason::PolicyDeny)
                }
                OP_REPLY => {
                    self.outbox.push(frame.port(), |out| {
                        out[..4].copy_from_slice(&[OP_REPLY, arg, 0xaa, 0xbb]);
                        Some(4)
                    });
                    Verdict::Consumed
                }
                OP_RELEASE_FROM_ENGINE => {
                    let verdict = Verdict::AwaitNeighbour { port: PortId(1), next_hop };
                    let returned =
                        PacketReturnedToWorker { ingress: frame.port(), fragment_ports: None, verdict };
                    assert!(
                        self.outbox
                            .queue_return_to_worker(returned, &[OP_AWAIT_NEIGHBOUR, arg, frame.port().0])
                    );
                    Verdict::Consumed
                }
                OP_EMIT_EVENT => {
                    self.events.push(EngineEvent::NeighbourMissing { port: PortId(0), next_hop });
                    Verdict::Drop(DropReason::NoRoute)
                }
                _ => Verdict::Drop(DropReason::PolicyDeny),
            });
        }
    }

    fn begin_worker_pass(&mut self, _: Now) {}

    fn generated_packet_queue(&mut self) -> &mut PacketOutbox {
        &mut self.outbox
    }

    fn take_events(&mut self, on_event: &mut dyn FnMut(EngineEvent)) {
        self.events.drain(..).for_each(on_event);
    }

    fn pop_datagram_outcome(&mut self) -> Option<DatagramOutcome> {
        self.datagram_outcomes.pop()
    }

    fn count_drop(&mut self, reason: DropReason) {
        self.drops.increment(reason);
    }

    fn on_neighbour_resolution_failed(&mut self, _: &PortFrame, _: Now) {
        self.neighbour_failures += 1;
    }

    fn stats(&self) {}
}

/// Returns the segment of a test interface. Each interface has its own device.
fn segment(port: u8) -> DeviceAndVlan {
    DeviceAndVlan { ifindex: port.into(), vlan: 0 }
}

struct WorkerRig {
    area: Arc<UmemArea>,
    workers: Vec<Worker<ScriptedPipeline, FakeQueue>>,
    commands: Vec<SyncSender<WorkerCommand<ScriptedPipeline, FakeQueue>>>,
    /// Indexed by worker, then by interface.
    wires: Vec<Vec<FakeWire>>,
    neighbour_resolved: Arc<AtomicBool>,
    now: u64,
}

impl WorkerRig {
    fn new(workers: u16) -> WorkerRig {
        WorkerRig::with_frames(workers, FRAMES_PER_WORKER)
    }

    fn with_frames(worker_count: u16, frames: u32) -> WorkerRig {
        WorkerRig::with_ring_size(worker_count, frames, TEST_HANDOVER_RING_SIZE)
    }

    fn with_ring_size(worker_count: u16, frames: u32, ring_size: usize) -> WorkerRig {
        let config = UmemConfig { worker_count, frames_per_worker: frames, frame_bytes: 2048 };
        let (area, pools) = UmemArea::new(config).unwrap();
        let wakers: Arc<[WorkerWaker]> = (0..worker_count).map(|_| WorkerWaker::new().unwrap()).collect();
        let neighbour_resolved = Arc::new(AtomicBool::new(false));
        let mut rig = WorkerRig {
            area,
            workers: Vec::new(),
            commands: Vec::new(),
            wires: Vec::new(),
            neighbour_resolved,
            now: 0,
        };
        for ((worker_index, free_frames), inter_worker_rings) in
            (0..).zip(pools).zip(WorkerRings::full_mesh(&wakers, ring_size, TEST_HANDOVER_RING_SIZE))
        {
            let (command_sender, commands) = sync_channel(8);
            rig.commands.push(command_sender);
            let pipeline = ScriptedPipeline {
                index: worker_index,
                neighbour_resolved: Arc::clone(&rig.neighbour_resolved),
                outbox: PacketOutbox::default(),
                events: Vec::new(),
                drops: DropCounters::default(),
                neighbour_failures: 0,
                datagram_outcomes: Vec::new(),
            };
            let mut free_slots = 3;
            let event_sink: EventSink = Box::new(move |_| {
                free_slots -= 1;
                free_slots >= 0
            });
            let umem_area = Arc::clone(&rig.area);
            let idle_config = IdleConfig { spin_us: 0, max_sleep_ms: 60_000 };
            let snapshot_cell = SnapshotCell::default();
            rig.workers.push(Worker::new(WorkerStartupResources {
                worker_index,
                umem_area,
                pipeline,
                free_frames,
                inter_worker_rings,
                commands,
                event_sink,
                snapshot_cell,
                idle_config,
                fastpath_lease_deadline_ns: None,
            }));
            rig.wires.push((0..PORT_COUNT).map(|_| FakeWire::new().unwrap()).collect());
        }
        for worker in 0..worker_count {
            for port in 0..PORT_COUNT {
                rig.open(worker, port);
            }
        }
        rig.run_until_idle();
        rig
    }

    fn open(&mut self, worker: u16, port: u8) {
        let w = usize::from(worker);
        let io = FakeQueue::new(
            &self.area.worker_areas()[w],
            self.wires[w][usize::from(port)].clone(),
            QUEUE_RING_SIZE,
        );
        self.workers[w].add_queues(vec![DeviceQueue::new(port.into(), worker.into(), io)]);
        self.workers[w].connect_port(PortId(port), segment(port), TransmitPath::Queue(worker.into()));
    }

    fn close(&mut self, worker: u16, port: u8) {
        self.workers[usize::from(worker)].disconnect_port(PortId(port));
        for queue in self.workers[usize::from(worker)].remove_queues(port.into()) {
            for frame in queue.packet_io.close() {
                let owner = usize::from(self.area.owning_worker(&frame));
                self.workers[owner].free_frames.push(frame);
            }
        }
    }

    fn send(&self, worker: usize, port: usize, opcode: u8, arg: u8) {
        self.wires[worker][port].send(&[opcode, arg, 1, 2, 3, 4]);
    }

    fn run_pass(&mut self, worker: usize) -> bool {
        self.workers[worker].run_loop_pass(Now(self.now))
    }

    /// Runs worker passes until no worker makes progress.
    fn run_until_idle(&mut self) {
        for _ in 0..200 {
            let moved = (0..self.workers.len()).fold(false, |moved, w| self.run_pass(w) | moved);
            if !moved {
                return;
            }
        }
        panic!("the workers never come to rest");
    }

    fn audit(&mut self) -> FrameAudit {
        let auditor = FrameAuditor::new(self.area.frames_total(), 1);
        for worker in &mut self.workers {
            worker.report_frames_for_audit(&auditor);
        }
        auditor.result()
    }

    fn drop_count(&self, worker: usize, reason: DropReason) -> u64 {
        self.workers[worker].pipeline.drops.get(reason)
    }
}

// Fails if a handover goes to the wrong worker or is not processed there, or if a frame is not returned to
// its home worker.
#[test]
fn handed_over_frames_return_to_owner() {
    let mut rig = WorkerRig::new(2);
    for _ in 0..5 {
        rig.send(0, 0, OP_HAND_OVER, 1);
        rig.send(1, 0, OP_HAND_OVER, 0);
    }
    rig.run_until_idle();
    assert_eq!(rig.wires[1][1].take_sent().len(), 5, "sent by worker 1's queue");
    assert_eq!(rig.wires[0][1].take_sent().len(), 5, "sent by worker 0's queue");
    for w in &rig.workers {
        assert_eq!((w.stats.frames_to_other_workers, w.stats.frames_from_other_workers), (5, 5));
    }
    let audit = rig.audit();
    assert!(audit.is_consistent(), "{audit:?}");
    // Every frame is back in its home worker's pool or in one of that worker's fill rings.
    for w in &rig.workers {
        assert!(w.free_frames.iter().all(|f| rig.area.owning_worker(f) == w.worker_index));
    }
}

// Fails if a full ring blocks the worker or leaks the frame, or if the drop is not counted.
#[test]
fn full_handover_ring_drops_and_counts() {
    let mut rig = WorkerRig::new(2);
    for _ in 0..TEST_HANDOVER_RING_SIZE + 3 {
        rig.send(0, 0, OP_HAND_OVER, 1);
        rig.run_pass(0);
    }
    // Hand over to a nonexistent worker.
    rig.send(0, 0, OP_HAND_OVER, 9);
    rig.run_pass(0);
    assert_eq!(rig.drop_count(0, DropReason::HandoverFull), 4);
    assert_eq!(rig.workers[0].stats.handover_ring_full, 4);
    let audit = rig.audit();
    assert!(audit.is_consistent() && audit.in_handover_rings == TEST_HANDOVER_RING_SIZE as u32, "{audit:?}");
    rig.run_until_idle();
    assert_eq!(rig.wires[1][1].take_sent().len(), TEST_HANDOVER_RING_SIZE);
}

// Fails if a smaller ring loses part of a burst that a full-size ring would take, or if the backlog reorders frames,
// leaks them or blocks the handovers to another worker.
#[test]
fn backlog_makes_up_for_a_small_ring() {
    let mut rig = WorkerRig::with_ring_size(3, FRAMES_PER_WORKER, 4);
    let packets: Vec<_> = (0..TEST_HANDOVER_RING_SIZE as u8 + 2).map(|n| vec![OP_HAND_OVER, 1, n]).collect();
    for packet in &packets[..=TEST_HANDOVER_RING_SIZE] {
        rig.wires[0][0].send(packet);
        rig.run_pass(0);
    }
    rig.send(0, 0, OP_HAND_OVER, 2);
    rig.run_pass(0);
    assert_eq!(rig.drop_count(0, DropReason::HandoverFull), 1);
    assert!(rig.audit().is_consistent());
    rig.run_pass(1);
    rig.wires[0][0].send(packets.last().unwrap());
    (0..4).for_each(|_| rig.run_until_idle());
    let expected = [&packets[..TEST_HANDOVER_RING_SIZE], &packets[TEST_HANDOVER_RING_SIZE + 1..]].concat();
    assert_eq!(rig.wires[1][1].take_sent(), expected);
    assert_eq!(rig.wires[2][1].take_sent().len(), 1);
    assert!(rig.audit().is_consistent());
}

// Workers 1 to 6 hand more than a batch to worker 0 in every pass. Fails if the ring from worker 7 is never
// read, as happens if only as many rings take turns at being first as worker 0 has queues.
#[test]
fn overload_starves_no_handover_ring() {
    const WORKERS: u16 = 8;
    fn fill_ring_to_first_worker(sender: &mut Worker<ScriptedPipeline, FakeQueue>) {
        sender.reclaim_frames_freed_elsewhere();
        while !sender.inter_worker_rings.handover_out[0].is_full() {
            let mut frame = sender.free_frames.pop().unwrap();
            assert!(frame.write(&[OP_DROP, 0]));
            assert!(sender.inter_worker_rings.handover_out[0].push(HandoverFrame::Process(frame)).is_ok());
        }
    }
    let mut rig = WorkerRig::new(WORKERS);
    let last = usize::from(WORKERS) - 1;
    fill_ring_to_first_worker(&mut rig.workers[last]);
    for _ in 0..WORKERS {
        rig.workers[1..last].iter_mut().for_each(fill_ring_to_first_worker);
        rig.run_pass(0);
    }
    assert_eq!(
        rig.workers[0].stats.frames_from_other_workers,
        u64::from(WORKERS) * BATCH_MAX as u64,
        "every batch is full"
    );
    assert!(
        rig.workers[0].inter_worker_rings.inbound_handover_rings[last].is_empty(),
        "the last ring is starved"
    );
}

// Fails if a frame rejected by a full transmit ring is leaked or not counted.
#[test]
fn full_transmit_ring_drops_and_counts() {
    let mut rig = WorkerRig::new(1);
    rig.wires[0][1].set_stalled(true);
    for _ in 0..QUEUE_RING_SIZE + 3 {
        rig.send(0, 0, OP_TRANSMIT, 1);
        rig.run_pass(0);
    }
    assert_eq!(rig.drop_count(0, DropReason::TransmitFull), 3);
    assert_eq!(rig.workers[0].collect_stats().1[1].stats.tx_ring_full, 3);
    assert!(rig.audit().is_consistent());
    rig.wires[0][1].set_stalled(false);
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent().len(), QUEUE_RING_SIZE);
    assert_eq!(rig.audit().held_by_queues, 2 * QUEUE_RING_SIZE as u32, "only the fill rings have frames");
}

// Fails if frames for a closed interface are leaked or sent on another interface.
#[test]
fn closed_port_drops_and_counts() {
    let mut rig = WorkerRig::new(1);
    rig.close(0, 1);
    rig.send(0, 0, OP_TRANSMIT, 1);
    rig.send(0, 0, OP_TRANSMIT, 200);
    rig.run_until_idle();
    assert_eq!(rig.drop_count(0, DropReason::PortDown), 2);
    assert!(rig.audit().is_consistent());
    rig.open(0, 1);
    rig.run_until_idle();
    rig.send(0, 0, OP_TRANSMIT, 1);
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent().len(), 1);
}

// Fails if a newly opened queue has no receive buffers until the next pass.
#[test]
fn opened_port_receives_immediately() {
    let mut rig = WorkerRig::new(1);
    rig.close(0, 0);
    rig.open(0, 0);
    rig.send(0, 0, OP_TRANSMIT, 1);
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent().len(), 1);
    assert_eq!(rig.workers[0].collect_stats().1[0].stats.fill_ring_empty, 0);
}

// Fails if a worker that has no queue on an interface does not transmit through a worker that has one.
#[test]
fn queueless_worker_transmits_via_another() {
    let mut rig = WorkerRig::new(2);
    rig.close(1, 1);
    rig.workers[1].connect_port(PortId(1), segment(1), TransmitPath::Via(0));
    rig.send(1, 0, OP_TRANSMIT, 1);
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent().len(), 1);
    assert_eq!(rig.workers[0].stats.tx_for_other_workers, 1);
    // Stale transmit paths that point at each other must not cause a loop: a frame is passed on at most once.
    rig.close(0, 1);
    rig.workers[0].connect_port(PortId(1), segment(1), TransmitPath::Via(1));
    rig.send(1, 0, OP_TRANSMIT, 1);
    rig.run_until_idle();
    assert_eq!(rig.drop_count(0, DropReason::PortDown), 1);
    assert!(rig.audit().is_consistent());
}

// Fails if packets generated by the engine are not sent, or are sent on the wrong interface.
#[test]
fn outbox_packets_use_their_egress_port() {
    let mut rig = WorkerRig::new(1);
    rig.send(0, 1, OP_REPLY, 7);
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent(), [[OP_REPLY, 7, 0xaa, 0xbb]]);
    assert_eq!(rig.workers[0].stats.outbox_dropped, 0);
    // Without a free frame, the packet is dropped and counted.
    let pool = std::mem::take(&mut rig.workers[0].free_frames);
    assert!(rig.workers[0].pipeline.outbox.push(PortId(1), |_| Some(4)));
    rig.run_pass(0);
    assert_eq!(rig.workers[0].stats.outbox_dropped, 1);
    rig.workers[0].free_frames.extend(pool);
    assert!(rig.audit().is_consistent());
}

// Fails if held frames are not retried after a command, or are reordered.
#[test]
fn held_frames_keep_order_after_resolution() {
    let mut rig = WorkerRig::new(1);
    for arg in 1..=5 {
        rig.send(0, 0, OP_AWAIT_NEIGHBOUR, arg);
    }
    rig.run_until_idle();
    assert_eq!(rig.workers[0].neighbour_queue.len(), 5);
    assert!(rig.audit().is_consistent());
    rig.neighbour_resolved.store(true, Relaxed);
    rig.now += 1;
    rig.run_pass(0);
    assert_eq!(rig.workers[0].neighbour_queue.len(), 5, "not tried at each pass");
    rig.commands[0].try_send(Box::new(|_, _| {})).map_err(|_| ()).unwrap();
    rig.run_until_idle();
    let order: Vec<u8> = rig.wires[0][1].take_sent().iter().map(|f| f[1]).collect();
    assert_eq!(order, [1, 2, 3, 4, 5]);
}

// Fails if a frame waits forever, if a retry resets its age, or if the limits are not enforced.
#[test]
fn neighbour_queue_enforces_timeout_and_capacity() {
    let mut rig = WorkerRig::new(1);
    for _ in 0..neighbour_queue::MAX_HELD_PER_NEXT_HOP + 2 {
        rig.send(0, 0, OP_AWAIT_NEIGHBOUR, 1);
        rig.run_pass(0);
    }
    assert_eq!(rig.drop_count(0, DropReason::NeighbourQueueFull), 2);
    for _ in 0..20 {
        rig.now += neighbour_queue::RESOLUTION_TIMEOUT_MS / 10;
        rig.run_pass(0);
    }
    assert_eq!(rig.workers[0].pipeline.neighbour_failures as usize, neighbour_queue::MAX_HELD_PER_NEXT_HOP);
    assert_eq!(rig.workers[0].neighbour_queue.len(), 0);
    assert!(rig.audit().is_consistent());
}

// Fails if a packet that the engine returns does not wait for its next hop like any other packet.
#[test]
fn released_packet_waits_for_next_hop() {
    let mut rig = WorkerRig::new(1);
    rig.send(0, 0, OP_RELEASE_FROM_ENGINE, 9);
    rig.run_until_idle();
    assert_eq!((rig.workers[0].neighbour_queue.len(), rig.wires[0][1].take_sent().len()), (1, 0));
    rig.neighbour_resolved.store(true, Relaxed);
    rig.now += neighbour_queue::HELD_FRAME_RETRY_INTERVAL_MS;
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent(), [[OP_AWAIT_NEIGHBOUR, 9, 0]]);
    assert!(rig.audit().is_consistent());
}

// Fails if a full event channel blocks the worker, or if the discarded events are not counted.
#[test]
fn dropped_events_are_counted() {
    let mut rig = WorkerRig::new(1);
    for _ in 0..5 {
        rig.send(0, 0, OP_EMIT_EVENT, 1);
    }
    rig.run_until_idle();
    assert_eq!(rig.workers[0].stats.events_dropped, 2, "the channel of this test takes three");
}

// Fails if the busy-poll time does not shrink after long sleeps, or never grows again.
#[test]
fn spin_time_adapts_to_sleep_length() {
    let mut rig = WorkerRig::new(1);
    let w = &mut rig.workers[0];
    w.idle_config.spin_us = 80;
    w.spin_us = 80;
    for _ in 0..10 {
        w.adapt_spin_time(Duration::from_millis(10));
    }
    assert_eq!(w.spin_us, 10);
    w.adapt_spin_time(Duration::from_micros(100));
    assert_eq!(w.spin_us, 80);
}

#[derive(Clone, Debug)]
enum WorkerStep {
    Send { worker: usize, port: usize, opcode: u8, arg: u8 },
    RunPass(usize),
    Stall { worker: usize, port: usize, stalled: bool },
    AdvanceTime(u64),
    SetResolved(bool),
    Close { worker: u16, port: u8 },
    Open { worker: u16, port: u8 },
}

fn step_strategy() -> impl Strategy<Value = WorkerStep> {
    let target = (0..3usize, 0..usize::from(PORT_COUNT));
    prop_oneof![
        8 => (target.clone(), OP_DROP..=OP_REJECT_DATAGRAM, 0..4u8)
            .prop_map(|((worker, port), opcode, arg)| WorkerStep::Send { worker, port, opcode, arg }),
        8 => (0..3usize).prop_map(WorkerStep::RunPass),
        1 => (target, any::<bool>()).prop_map(|((worker, port), stalled)| WorkerStep::Stall { worker, port, stalled }),
        1 => (0..500u64).prop_map(WorkerStep::AdvanceTime),
        1 => any::<bool>().prop_map(WorkerStep::SetResolved),
        1 => (0..3u16, 0..PORT_COUNT).prop_map(|(worker, port)| WorkerStep::Close { worker, port }),
        2 => (0..3u16, 0..PORT_COUNT).prop_map(|(worker, port)| WorkerStep::Open { worker, port }),
    ]
}

proptest! {
    // Fails if any code path leaks or duplicates a frame. Omitting any `free_frame` call in dispatch.rs, or pushing a
    // frame to two queues, is detected within a few cases.
    #[test]
    fn frames_are_never_leaked_or_duplicated(steps in prop::collection::vec(step_strategy(), 1..400)) {
        let mut rig = WorkerRig::new(3);
        let mut open = [[true; PORT_COUNT as usize]; 3];
        for step in steps {
            match step {
                WorkerStep::Send { worker, port, opcode, arg } => rig.send(worker, port, opcode, arg),
                WorkerStep::RunPass(worker) => {
                    rig.run_pass(worker);
                }
                WorkerStep::Stall { worker, port, stalled } => rig.wires[worker][port].set_stalled(stalled),
                WorkerStep::AdvanceTime(ms) => rig.now += ms,
                WorkerStep::SetResolved(is_resolved) => rig.neighbour_resolved.store(is_resolved, Relaxed),
                WorkerStep::Close { worker, port } => {
                    rig.close(worker, port);
                    open[usize::from(worker)][usize::from(port)] = false;
                }
                WorkerStep::Open { worker, port } => {
                    if !std::mem::replace(&mut open[usize::from(worker)][usize::from(port)], true) {
                        rig.open(worker, port);
                    }
                }
            }
            let audit = rig.audit();
            prop_assert!(audit.is_consistent(), "{audit:?}");
        }
    }
}

/// A worker that is paused in the middle of a pass must not wake up with a valid lease, because the policy may have changed.
#[test]
fn lease_counts_from_start_of_pass() {
    static LEASE: AtomicU64 = AtomicU64::new(0);
    static DURING_PASS_NS: AtomicU64 = AtomicU64::new(0);
    let mut rig = WorkerRig::new(1);
    rig.workers[0].fastpath_lease_deadline_ns = Some(&LEASE);
    let pause: WorkerCommand<ScriptedPipeline, FakeQueue> = Box::new(|_, _| {
        DURING_PASS_NS.store(sys::monotonic_ns(), Relaxed);
        std::thread::sleep(Duration::from_millis(1));
    });
    rig.commands[0].send(pause).unwrap();
    let before_ns = sys::monotonic_ns();
    rig.workers[0].run_pass_renewing_fastpath_lease(UptimeClock::start(|| Duration::ZERO));
    assert!((before_ns..=DURING_PASS_NS.load(Relaxed)).contains(&(LEASE.load(Relaxed) - FASTPATH_LEASE_NS)));
}

// Fails if a received packet overtakes one that the engine released at the start of the pass.
#[test]
fn released_packets_leave_before_next_batch() {
    let mut rig = WorkerRig::new(1);
    let [released, received] = [1, 2].map(|number| [OP_TRANSMIT, 1, number]);
    rig.workers[0].pipeline.outbox.push(PortId(1), |out| {
        out[..3].copy_from_slice(&released);
        Some(3)
    });
    rig.wires[0][0].send(&received);
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent(), [released, received]);
}
