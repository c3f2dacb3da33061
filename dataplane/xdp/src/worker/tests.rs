//! Tests for the worker loop with fake queues. They run one pass at a time without threads, so any order of
//! events can be reproduced.

mod copies;
mod fragments;
mod vlans;

use super::*;
use crate::area::AreaConfig;
use crate::fake::{FakeQueue, FakeWire};
use crate::frame_audit::FrameCount;
use crate::stats::FrameAudit;
use proptest::prelude::*;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::drops::{DropCounters, DropReason};
use tidegate_dataplane::engine::{Frame, FrameCopy, Outbox, Returned};
use tidegate_dataplane::fragment::{Datagram, FragmentNote, Settled};

const FRAMES: u32 = 64;
const RING: usize = 16;
const RING_BETWEEN: usize = 12;
const PORTS: u8 = 2;

/// Commands for the `Script` pipeline. A frame's first byte is the command, and its second byte is an
/// interface or a worker.
const DROP: u8 = 0;
const TRANSMIT: u8 = 1;
const HAND_OVER: u8 = 2;
const AWAIT: u8 = 3;
const ANSWER: u8 = 4;
const EVENT: u8 = 5;
/// For this command and the next two, the second byte identifies a datagram.
const AWAIT_FIRST: u8 = 6;
const FIRST: u8 = 7;
const NO_FIRST: u8 = 8;
/// Transmits the frame on interface 1, and a copy on the interface given by the second byte.
const COPY: u8 = 9;
/// The engine keeps the packet and later returns it to wait for its next hop.
const GIVE_BACK: u8 = 10;
/// How long a fragment waits for the first fragment of its datagram.
const FRAGMENT_MS: u64 = 200;

struct Script {
    index: u16,
    resolved: Arc<AtomicBool>,
    outbox: Outbox,
    events: Vec<Event>,
    drops: DropCounters,
    failed: u32,
    settled: Vec<Settled>,
}

impl Pipeline for Script {
    type Figures = ();

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now) {
        verdicts.clear();
        for frame in frames {
            let noted = frame.note().is_some();
            let data = frame.data();
            let (what, arg) = (data[0], data[1]);
            let next_hop = Addr::from(std::net::IpAddr::from([10, 0, 0, arg]));
            verdicts.push(match what {
                TRANSMIT => Verdict::Transmit(PortId(arg)),
                COPY => {
                    let src_mac = Mac([arg; 6]);
                    self.outbox.copy(FrameCopy { frame: verdicts.len() as u8, port: PortId(arg), src_mac });
                    Verdict::Transmit(PortId(1))
                }
                HAND_OVER if u16::from(arg) == self.index => Verdict::Transmit(PortId(1)),
                HAND_OVER => Verdict::Handover(arg.into()),
                AWAIT if self.resolved.load(Relaxed) => Verdict::Transmit(PortId(1)),
                AWAIT => Verdict::AwaitNeighbour { port: PortId(1), next_hop },
                AWAIT_FIRST if noted => Verdict::Transmit(PortId(1)),
                AWAIT_FIRST => {
                    Verdict::AwaitFragment { datagram: Datagram(arg.into()), until: Now(now.0 + FRAGMENT_MS) }
                }
                FIRST | NO_FIRST => {
                    let note = FragmentNote { src_port: arg.into(), ..FragmentNote::default() };
                    let outcome = if what == FIRST { Ok(note) } else { Err(DropReason::FragmentOverlap) };
                    self.settled.push(Settled { datagram: Datagram(arg.into()), outcome });
                    Verdict::Drop(DropReason::PolicyDeny)
                }
                ANSWER => {
                    self.outbox.push(frame.port(), |out| {
                        out[..4].copy_from_slice(&[ANSWER, arg, 0xaa, 0xbb]);
                        Some(4)
                    });
                    Verdict::Consumed
                }
                GIVE_BACK => {
                    let verdict = Verdict::AwaitNeighbour { port: PortId(1), next_hop };
                    let returned = Returned { came_by: frame.port(), note: None, verdict };
                    assert!(self.outbox.give_back(returned, &[AWAIT, arg, frame.port().0]));
                    Verdict::Consumed
                }
                EVENT => {
                    self.events.push(Event::NeighbourMissing { port: PortId(0), next_hop });
                    Verdict::Drop(DropReason::NoRoute)
                }
                _ => Verdict::Drop(DropReason::PolicyDeny),
            });
        }
    }

    fn begin_pass(&mut self, _: Now) {}

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    fn take_events(&mut self, each: &mut dyn FnMut(Event)) {
        self.events.drain(..).for_each(each);
    }

    fn next_settled(&mut self) -> Option<Settled> {
        self.settled.pop()
    }

    fn count_drop(&mut self, reason: DropReason) {
        self.drops.count(reason);
    }

    fn neighbour_failed(&mut self, _: &PortFrame, _: Now) {
        self.failed += 1;
    }

    fn figures(&self) {}
}

/// Returns the segment of a test interface. Each interface has its own device.
fn segment(port: u8) -> PortSegment {
    PortSegment { device: port.into(), vlan: 0 }
}

struct WorkerRig {
    area: Arc<Area>,
    workers: Vec<Worker<Script, FakeQueue>>,
    tasks: Vec<SyncSender<Task<Script, FakeQueue>>>,
    /// Indexed by worker, then by interface.
    wires: Vec<Vec<FakeWire>>,
    resolved: Arc<AtomicBool>,
    now: u64,
}

impl WorkerRig {
    fn new(workers: u16) -> WorkerRig {
        WorkerRig::with_frames(workers, FRAMES)
    }

    fn with_frames(workers: u16, frames: u32) -> WorkerRig {
        let config = AreaConfig { workers, frames_per_worker: frames, frame_bytes: 2048 };
        let (area, pools) = Area::new(config).unwrap();
        let bells: Arc<[Bell]> = (0..workers).map(|_| Bell::new().unwrap()).collect();
        let resolved = Arc::new(AtomicBool::new(false));
        let mut bench =
            WorkerRig { area, workers: Vec::new(), tasks: Vec::new(), wires: Vec::new(), resolved, now: 0 };
        for ((index, pool), links) in (0..).zip(pools).zip(WorkerRings::mesh(&bells, frames, RING_BETWEEN)) {
            let (send, tasks) = sync_channel(8);
            bench.tasks.push(send);
            let pipeline = Script {
                index,
                resolved: Arc::clone(&bench.resolved),
                outbox: Outbox::default(),
                events: Vec::new(),
                drops: DropCounters::default(),
                failed: 0,
                settled: Vec::new(),
            };
            let mut room = 3;
            let sink: EventSink = Box::new(move |_| {
                room -= 1;
                room >= 0
            });
            let area = Arc::clone(&bench.area);
            let idle = Idle { spin_us: 0, sleep_ms: 60_000 };
            let board = Board::default();
            bench.workers.push(Worker::new(Parts {
                index,
                area,
                pipeline,
                pool,
                links,
                tasks,
                sink,
                board,
                idle,
                lease: None,
            }));
            bench.wires.push((0..PORTS).map(|_| FakeWire::new().unwrap()).collect());
        }
        for worker in 0..workers {
            for port in 0..PORTS {
                bench.open(worker, port);
            }
        }
        bench.settle();
        bench
    }

    fn open(&mut self, worker: u16, port: u8) {
        let w = usize::from(worker);
        let io = FakeQueue::new(&self.area, self.wires[w][usize::from(port)].clone(), RING);
        self.workers[w].install(vec![DeviceQueue::new(port.into(), worker.into(), io)]);
        self.workers[w].connect(PortId(port), segment(port), TransmitPath::Queue(worker.into()));
    }

    fn close(&mut self, worker: u16, port: u8) {
        self.workers[usize::from(worker)].disconnect(PortId(port));
        for queue in self.workers[usize::from(worker)].remove(port.into()) {
            for frame in queue.io.close() {
                let home = usize::from(self.area.home(&frame));
                self.workers[home].pool.push(frame);
            }
        }
    }

    fn send(&self, worker: usize, port: usize, what: u8, arg: u8) {
        self.wires[worker][port].send(&[what, arg, 1, 2, 3, 4]);
    }

    fn pass(&mut self, worker: usize) -> bool {
        self.workers[worker].pass(Now(self.now))
    }

    /// Runs worker passes until no worker makes progress.
    fn settle(&mut self) {
        for _ in 0..200 {
            let moved = (0..self.workers.len()).fold(false, |moved, w| self.pass(w) | moved);
            if !moved {
                return;
            }
        }
        panic!("the workers never come to rest");
    }

    fn audit(&mut self) -> FrameAudit {
        let round = FrameCount::new(self.area.frames_total(), 1);
        for worker in &mut self.workers {
            worker.audit(&round);
        }
        round.result()
    }

    fn dropped(&self, worker: usize, reason: DropReason) -> u64 {
        self.workers[worker].pipeline.drops.get(reason)
    }
}

// Fails if a handover goes to the wrong worker or is not processed there, or if a frame is not returned to
// its home worker.
#[test]
fn handovers_go_both_ways_and_frames_go_home() {
    let mut b = WorkerRig::new(2);
    for _ in 0..5 {
        b.send(0, 0, HAND_OVER, 1);
        b.send(1, 0, HAND_OVER, 0);
    }
    b.settle();
    assert_eq!(b.wires[1][1].take().len(), 5, "sent by worker 1's queue");
    assert_eq!(b.wires[0][1].take().len(), 5, "sent by worker 0's queue");
    for w in &b.workers {
        assert_eq!((w.stats.handover_out, w.stats.handover_in), (5, 5));
    }
    let audit = b.audit();
    assert!(audit.is_whole(), "{audit:?}");
    // Every frame is back in its home worker's pool or in one of that worker's fill rings.
    for w in &b.workers {
        assert!(w.pool.iter().all(|f| b.area.home(f) == w.index));
    }
}

// Fails if a full ring blocks the worker or leaks the frame, or if the drop is not counted.
#[test]
fn a_full_handover_ring_drops_and_counts() {
    let mut b = WorkerRig::new(2);
    for _ in 0..RING_BETWEEN + 3 {
        b.send(0, 0, HAND_OVER, 1);
        b.pass(0);
    }
    // Hand over to a nonexistent worker.
    b.send(0, 0, HAND_OVER, 9);
    b.pass(0);
    assert_eq!(b.dropped(0, DropReason::HandoverFull), 4);
    assert_eq!(b.workers[0].stats.handover_full, 4);
    let audit = b.audit();
    assert!(audit.is_whole() && audit.in_rings == RING_BETWEEN as u32, "{audit:?}");
    b.settle();
    assert_eq!(b.wires[1][1].take().len(), RING_BETWEEN);
}

// Fails if a frame rejected by a full transmit ring is leaked or not counted.
#[test]
fn a_full_transmit_ring_drops_and_counts() {
    let mut b = WorkerRig::new(1);
    b.wires[0][1].stall(true);
    for _ in 0..RING + 3 {
        b.send(0, 0, TRANSMIT, 1);
        b.pass(0);
    }
    assert_eq!(b.dropped(0, DropReason::TransmitFull), 3);
    assert_eq!(b.workers[0].report().1[1].stats.tx_full, 3);
    assert!(b.audit().is_whole());
    b.wires[0][1].stall(false);
    b.settle();
    assert_eq!(b.wires[0][1].take().len(), RING);
    assert_eq!(b.audit().lent, 2 * RING as u32, "only the fill rings have frames");
}

// Fails if frames for a closed interface are leaked or sent on another interface.
#[test]
fn a_closed_port_drops_and_counts() {
    let mut b = WorkerRig::new(1);
    b.close(0, 1);
    b.send(0, 0, TRANSMIT, 1);
    b.send(0, 0, TRANSMIT, 200);
    b.settle();
    assert_eq!(b.dropped(0, DropReason::PortDown), 2);
    assert!(b.audit().is_whole());
    b.open(0, 1);
    b.settle();
    b.send(0, 0, TRANSMIT, 1);
    b.settle();
    assert_eq!(b.wires[0][1].take().len(), 1);
}

// Fails if a newly opened queue has no receive buffers until the next pass.
#[test]
fn a_port_takes_packets_as_soon_as_it_is_open() {
    let mut b = WorkerRig::new(1);
    b.close(0, 0);
    b.open(0, 0);
    b.send(0, 0, TRANSMIT, 1);
    b.settle();
    assert_eq!(b.wires[0][1].take().len(), 1);
    assert_eq!(b.workers[0].report().1[0].stats.fill_empty, 0);
}

// Fails if a worker that has no queue on an interface does not transmit through a worker that has one.
#[test]
fn a_worker_without_a_queue_sends_through_another() {
    let mut b = WorkerRig::new(2);
    b.close(1, 1);
    b.workers[1].connect(PortId(1), segment(1), TransmitPath::Via(0));
    b.send(1, 0, TRANSMIT, 1);
    b.settle();
    assert_eq!(b.wires[0][1].take().len(), 1);
    assert_eq!(b.workers[0].stats.transmit_for_others, 1);
    // Stale transmit paths that point at each other must not cause a loop: a frame is passed on at most once.
    b.close(0, 1);
    b.workers[0].connect(PortId(1), segment(1), TransmitPath::Via(1));
    b.send(1, 0, TRANSMIT, 1);
    b.settle();
    assert_eq!(b.dropped(0, DropReason::PortDown), 1);
    assert!(b.audit().is_whole());
}

// Fails if packets generated by the engine are not sent, or are sent on the wrong interface.
#[test]
fn the_outbox_is_sent_by_its_port() {
    let mut b = WorkerRig::new(1);
    b.send(0, 1, ANSWER, 7);
    b.settle();
    assert_eq!(b.wires[0][1].take(), [[ANSWER, 7, 0xaa, 0xbb]]);
    assert_eq!(b.workers[0].stats.outbox_dropped, 0);
    // Without a free frame, the packet is dropped and counted.
    let pool = std::mem::take(&mut b.workers[0].pool);
    assert!(b.workers[0].pipeline.outbox.push(PortId(1), |_| Some(4)));
    b.pass(0);
    assert_eq!(b.workers[0].stats.outbox_dropped, 1);
    b.workers[0].pool.extend(pool);
    assert!(b.audit().is_whole());
}

// Fails if held frames are not retried after a command, or are reordered.
#[test]
fn frames_wait_for_a_neighbour_and_leave_in_order() {
    let mut b = WorkerRig::new(1);
    for arg in 1..=5 {
        b.send(0, 0, AWAIT, arg);
    }
    b.settle();
    assert_eq!(b.workers[0].hold.len(), 5);
    assert!(b.audit().is_whole());
    b.resolved.store(true, Relaxed);
    b.now += 1;
    b.pass(0);
    assert_eq!(b.workers[0].hold.len(), 5, "not tried at each pass");
    b.tasks[0].try_send(Box::new(|_, _| {})).map_err(|_| ()).unwrap();
    b.settle();
    let order: Vec<u8> = b.wires[0][1].take().iter().map(|f| f[1]).collect();
    assert_eq!(order, [1, 2, 3, 4, 5]);
}

// Fails if a frame waits forever, if a retry resets its age, or if the limits are not enforced.
#[test]
fn waiting_for_a_neighbour_is_bounded_in_time_and_places() {
    let mut b = WorkerRig::new(1);
    for _ in 0..hold::HELD_PER_HOP + 2 {
        b.send(0, 0, AWAIT, 1);
        b.pass(0);
    }
    assert_eq!(b.dropped(0, DropReason::NeighbourQueueFull), 2);
    for _ in 0..20 {
        b.now += hold::HELD_MS / 10;
        b.pass(0);
    }
    assert_eq!(b.workers[0].pipeline.failed as usize, hold::HELD_PER_HOP);
    assert_eq!(b.workers[0].hold.len(), 0);
    assert!(b.audit().is_whole());
}

// Fails if a packet that the engine returns does not wait for its next hop like any other packet.
#[test]
fn what_the_engine_gives_back_waits_for_its_next_hop() {
    let mut b = WorkerRig::new(1);
    b.send(0, 0, GIVE_BACK, 9);
    b.settle();
    assert_eq!((b.workers[0].hold.len(), b.wires[0][1].take().len()), (1, 0));
    b.resolved.store(true, Relaxed);
    b.now += hold::RETRY_MS;
    b.settle();
    assert_eq!(b.wires[0][1].take(), [[AWAIT, 9, 0]]);
    assert!(b.audit().is_whole());
}

// Fails if a full event channel blocks the worker, or if the discarded events are not counted.
#[test]
fn events_that_find_no_room_are_counted() {
    let mut b = WorkerRig::new(1);
    for _ in 0..5 {
        b.send(0, 0, EVENT, 1);
    }
    b.settle();
    assert_eq!(b.workers[0].stats.events_left_out, 2, "the channel of this test takes three");
}

// Fails if the busy-poll time does not shrink after long sleeps, or never grows again.
#[test]
fn spinning_adapts_to_what_it_wins() {
    let mut b = WorkerRig::new(1);
    let w = &mut b.workers[0];
    w.idle.spin_us = 80;
    w.spin_us = 80;
    for _ in 0..10 {
        w.adapt_spin(Duration::from_millis(10));
    }
    assert_eq!(w.spin_us, 10);
    w.adapt_spin(Duration::from_micros(100));
    assert_eq!(w.spin_us, 80);
}

#[derive(Clone, Debug)]
enum WorkerStep {
    Send { worker: usize, port: usize, what: u8, arg: u8 },
    Pass(usize),
    Stall { worker: usize, port: usize, stalled: bool },
    Later(u64),
    Resolve(bool),
    Close { worker: u16, port: u8 },
    Open { worker: u16, port: u8 },
}

fn step() -> impl Strategy<Value = WorkerStep> {
    let place = (0..3usize, 0..usize::from(PORTS));
    prop_oneof![
        8 => (place.clone(), DROP..=NO_FIRST, 0..4u8)
            .prop_map(|((worker, port), what, arg)| WorkerStep::Send { worker, port, what, arg }),
        8 => (0..3usize).prop_map(WorkerStep::Pass),
        1 => (place, any::<bool>()).prop_map(|((worker, port), stalled)| WorkerStep::Stall { worker, port, stalled }),
        1 => (0..500u64).prop_map(WorkerStep::Later),
        1 => any::<bool>().prop_map(WorkerStep::Resolve),
        1 => (0..3u16, 0..PORTS).prop_map(|(worker, port)| WorkerStep::Close { worker, port }),
        2 => (0..3u16, 0..PORTS).prop_map(|(worker, port)| WorkerStep::Open { worker, port }),
    ]
}

proptest! {
    // Fails if any code path leaks or duplicates a frame. Omitting any `free` call in act.rs, or pushing a
    // frame to two queues, is detected within a few cases.
    #[test]
    fn no_order_of_events_loses_or_doubles_a_frame(steps in prop::collection::vec(step(), 1..400)) {
        let mut b = WorkerRig::new(3);
        let mut open = [[true; PORTS as usize]; 3];
        for step in steps {
            match step {
                WorkerStep::Send { worker, port, what, arg } => b.send(worker, port, what, arg),
                WorkerStep::Pass(worker) => {
                    b.pass(worker);
                }
                WorkerStep::Stall { worker, port, stalled } => b.wires[worker][port].stall(stalled),
                WorkerStep::Later(ms) => b.now += ms,
                WorkerStep::Resolve(yes) => b.resolved.store(yes, Relaxed),
                WorkerStep::Close { worker, port } => {
                    b.close(worker, port);
                    open[usize::from(worker)][usize::from(port)] = false;
                }
                WorkerStep::Open { worker, port } => {
                    if !std::mem::replace(&mut open[usize::from(worker)][usize::from(port)], true) {
                        b.open(worker, port);
                    }
                }
            }
            let audit = b.audit();
            prop_assert!(audit.is_whole(), "{audit:?}");
        }
    }
}

/// A worker that is paused in the middle of a pass must not wake up with a valid lease, because the policy may have changed.
#[test]
fn lease_counts_from_start_of_pass() {
    static LEASE: AtomicU64 = AtomicU64::new(0);
    static DURING_PASS_NS: AtomicU64 = AtomicU64::new(0);
    let mut rig = WorkerRig::new(1);
    rig.workers[0].lease = Some(&LEASE);
    let pause: Task<Script, FakeQueue> = Box::new(|_, _| {
        DURING_PASS_NS.store(sys::monotonic_ns(), Relaxed);
        std::thread::sleep(Duration::from_millis(1));
    });
    rig.tasks[0].send(pause).unwrap();
    let before_ns = sys::monotonic_ns();
    rig.workers[0].leased_pass(Started::now(|| Duration::ZERO));
    assert!((before_ns..=DURING_PASS_NS.load(Relaxed)).contains(&(LEASE.load(Relaxed) - LEASE_NS)));
}
