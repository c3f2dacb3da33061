use super::*;
use crate::area::UmemConfig;
use crate::pipeline::PacketPipeline;
use crate::ports::{PortManager, PortSettings};
use crate::queue::PortQueue;
use crate::worker::IdleConfig;
use crate::workers::{WorkerThreadsConfig, Workers};
use arrayvec::ArrayVec;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, EngineEvent, PacketOutbox, Verdict};
use tidegate_dataplane::route::{QUIC_GATEWAY_PORT, TUNNEL_PORT};
use tidegate_dataplane::time::{Now, UptimeClock};

/// A pipeline that forwards the frames from each of the two interfaces to the other, and counts drops.
#[derive(Default)]
struct CrossConnectPipeline(PacketOutbox, u64);

impl PacketPipeline for CrossConnectPipeline {
    type Stats = u64;

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, _: Now) {
        let other =
            |frame: &PortFrame| if frame.port() == TUNNEL_PORT { QUIC_GATEWAY_PORT } else { TUNNEL_PORT };
        verdicts.clear();
        verdicts.extend(frames.iter().map(|frame| Verdict::Transmit(other(frame))));
    }
    fn begin_worker_pass(&mut self, _: Now) {}
    fn generated_packet_queue(&mut self) -> &mut PacketOutbox {
        &mut self.0
    }
    fn take_events(&mut self, _: &mut dyn FnMut(EngineEvent)) {}
    fn pop_datagram_outcome(&mut self) -> Option<tidegate_dataplane::fragment::DatagramOutcome> {
        None
    }
    fn count_drop(&mut self, _: DropReason) {
        self.1 += 1;
    }
    fn on_neighbour_resolution_failed(&mut self, _: &PortFrame, _: Now) {}
    fn stats(&self) -> u64 {
        self.1
    }
}

const LOW_PRIORITY_PACKET: [u8; 1_300] = [0x46; 1_300];

#[derive(Default)]
struct CountingWaker([AtomicU64; 2]);

impl FarEndWaker for CountingWaker {
    fn notify_packets_ready(&self, _: usize) {
        self.0[0].fetch_add(1, Ordering::SeqCst);
    }
    fn notify_space_available(&self, _: usize) {
        self.0[1].fetch_add(1, Ordering::SeqCst);
    }
    fn is_low_priority(&self, packet: &[u8]) -> bool {
        packet == LOW_PRIORITY_PACKET
    }
}

fn clock() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap()
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    for _ in 0..60_000 {
        if condition() {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("{description} did not happen in a minute");
}

#[test]
fn packets_cross_ports_and_wake_both_sides() {
    // Fails if a packet does not wake its worker (which sleeps for an hour) or the far end, if a packet is
    // modified or its frame leaks, or if the sender is not notified when ring space becomes available.
    let config = WorkerThreadsConfig {
        umem: UmemConfig { worker_count: 1, frames_per_worker: 512, frame_bytes: 2048 },
        cpu_by_worker: Vec::new(),
        idle_config: IdleConfig { spin_us: 0, max_sleep_ms: 3_600_000 },
        uptime_clock: UptimeClock::start(clock),
        fastpath_memory: None,
    };
    let workers = Workers::<CrossConnectPipeline, PortQueue>::spawn(
        &config,
        vec![CrossConnectPipeline::default()],
        |_| Box::new(|_| true),
    )
    .unwrap();
    let ports = PortManager::new(Arc::new(workers), PortSettings::default(), Err("none".into()));
    let macs = InProcessPortMacs { worker_end: Mac([2; 6]), far_end: Mac([4; 6]) };
    let wakeups = Arc::<CountingWaker>::default();
    let far_end: Arc<dyn FarEndWaker> = wakeups.clone();
    let [sender, receiver] =
        [TUNNEL_PORT, QUIC_GATEWAY_PORT].map(|port| ports.open_process_port(port, macs, &far_end).unwrap());
    let mut out = [0; 2048];
    for round in 0..200u8 {
        let packet = [0x45, round, 3, 4, 5];
        assert!(sender.send(0, [&packet[..2], &packet[2..]]));
        sender.wake_worker(0);
        wait_until("the packet's arrival", || wakeups.0[0].load(Ordering::SeqCst) > u64::from(round));
        assert_eq!((receiver.receive(0, &mut out), &out[..5]), (Some(5), &packet[..]));
    }
    // A jumbo packet crosses in parts, which the worker joins.
    let jumbo: Vec<u8> = (0..9_000_u32).map(|n| (n % 251) as u8).collect();
    assert!(sender.send(0, [&jumbo, &[]]));
    sender.wake_worker(0);
    wait_until("the jumbo packet's arrival", || wakeups.0[0].load(Ordering::SeqCst) > 200);
    let mut jumbo_out = vec![0; 9_000];
    assert_eq!(receiver.receive(0, &mut jumbo_out), Some(9_000));
    assert_eq!(jumbo_out, jumbo);
    // A flood of low priority leaves room for the packet that follows it.
    for packet in std::iter::repeat_n(LOW_PRIORITY_PACKET, 1_000).chain([[0x45; 1_300]]) {
        wait_until("room", || sender.send(0, [&packet, &[]]));
        sender.wake_worker(0);
    }
    let dropped = || ports.workers().run_on_pipeline(0, |pipeline, _| pipeline.1).unwrap();
    let queued = || receiver.queues[0].from_worker.lock().unwrap().queued_bytes() as u64 / 1_302;
    wait_until("the end of the flood", || dropped() + queued() == 1_001);
    while receiver.receive(0, &mut out).is_some() {}
    assert_eq!(out[0], 0x45);
    let dropped_in_flood = dropped();
    // Send more than the ring can hold while the far end reads nothing.
    let packet = [0x45; 1_300];
    let mut sent = 0;
    while sent < 2_000 {
        match sender.poll_send_space(0) {
            true => sent += u32::from(sender.send(0, [&packet, &[]])),
            false => {
                let before = wakeups.0[1].load(Ordering::SeqCst);
                sender.wake_worker(0);
                wait_until("room", || {
                    wakeups.0[1].load(Ordering::SeqCst) > before || sender.poll_send_space(0)
                });
            }
        }
    }
    sender.wake_worker(0);
    wait_until("the last of them", || {
        let audit = ports.workers().audit_frames().unwrap();
        assert!(audit.is_consistent(), "{audit:?}");
        audit.free_in_pools + audit.held_by_queues == audit.allocated_frames && sender.poll_send_space(0)
    });
    let mut arrived = 0;
    while receiver.receive(0, &mut out).is_some() {
        arrived += 1;
    }
    let dropped = dropped() - dropped_in_flood;
    assert!(arrived > 300 && dropped > 0, "{arrived} arrived, {dropped} dropped");
}
