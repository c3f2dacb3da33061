use super::*;
use crate::area::AreaConfig;
use crate::pipeline::Pipeline;
use crate::ports::{OpenPorts, PortSettings};
use crate::queue::PortQueue;
use crate::worker::Idle;
use crate::workers::{WorkerThreadsConfig, Workers};
use arrayvec::ArrayVec;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, Event, Outbox, Verdict};
use tidegate_dataplane::route::{GATEWAY_PORT, TUNNEL_PORT};
use tidegate_dataplane::time::{Now, Started};

/// A pipeline that forwards the frames from each of the two interfaces to the other, and counts drops.
#[derive(Default)]
struct SendOn(Outbox, u64);

impl Pipeline for SendOn {
    type Figures = u64;

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, _: Now) {
        let other = |frame: &PortFrame| if frame.port() == TUNNEL_PORT { GATEWAY_PORT } else { TUNNEL_PORT };
        verdicts.clear();
        verdicts.extend(frames.iter().map(|frame| Verdict::Transmit(other(frame))));
    }
    fn begin_pass(&mut self, _: Now) {}
    fn outbox(&mut self) -> &mut Outbox {
        &mut self.0
    }
    fn take_events(&mut self, _: &mut dyn FnMut(Event)) {}
    fn next_settled(&mut self) -> Option<tidegate_dataplane::fragment::Settled> {
        None
    }
    fn count_drop(&mut self, _: DropReason) {
        self.1 += 1;
    }
    fn neighbour_failed(&mut self, _: &PortFrame, _: Now) {}
    fn figures(&self) -> u64 {
        self.1
    }
}

#[derive(Default)]
struct Bells([AtomicU64; 2]);

impl FarEnd for Bells {
    fn has_packets(&self, _: usize) {
        self.0[0].fetch_add(1, Ordering::SeqCst);
    }
    fn has_room(&self, _: usize) {
        self.0[1].fetch_add(1, Ordering::SeqCst);
    }
}

fn clock() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap()
}

fn wait(what: &str, is_so: impl Fn() -> bool) {
    for _ in 0..60_000 {
        if is_so() {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("{what} did not happen in a minute");
}

#[test]
fn packets_pass_from_one_far_end_to_the_other_and_wake_who_sleeps() {
    // Fails if a packet does not wake its worker (which sleeps for an hour) or the far end, if a packet is
    // modified or its frame leaks, or if the sender is not notified when ring space becomes available.
    let config = WorkerThreadsConfig {
        area: AreaConfig { workers: 1, frames_per_worker: 512, frame_bytes: 2048 },
        cpus: Vec::new(),
        idle: Idle { spin_us: 0, sleep_ms: 3_600_000 },
        start: Started::now(clock),
        express: None,
    };
    let workers =
        Workers::<SendOn, PortQueue>::spawn(&config, vec![SendOn::default()], |_| Box::new(|_| true))
            .unwrap();
    let ports = OpenPorts::new(Arc::new(workers), PortSettings::default(), Err("none".into()));
    let macs = ProcessMacs { port: Mac([2; 6]), far_end: Mac([4; 6]) };
    let bells = Arc::<Bells>::default();
    let far_end: Arc<dyn FarEnd> = bells.clone();
    let [here, there] =
        [TUNNEL_PORT, GATEWAY_PORT].map(|port| ports.open_process_port(port, macs, &far_end).unwrap());
    let mut out = [0; 2048];
    for round in 0..200u8 {
        let packet = [0x45, round, 3, 4, 5];
        assert!(here.send(0, [&packet[..2], &packet[2..]]));
        here.wake(0);
        wait("the packet's arrival", || bells.0[0].load(Ordering::SeqCst) > u64::from(round));
        assert_eq!((there.receive(0, &mut out), &out[..5]), (Some(5), &packet[..]));
    }
    // Send more than the ring can hold while the far end reads nothing.
    let packet = [0x45; 1_300];
    let mut sent = 0;
    while sent < 2_000 {
        match here.has_room(0) {
            true => sent += u32::from(here.send(0, [&packet, &[]])),
            false => {
                let before = bells.0[1].load(Ordering::SeqCst);
                here.wake(0);
                wait("room", || bells.0[1].load(Ordering::SeqCst) > before || here.has_room(0));
            }
        }
    }
    here.wake(0);
    wait("the last of them", || {
        let audit = ports.workers().frame_audit().unwrap();
        assert!(audit.is_whole(), "{audit:?}");
        audit.free + audit.lent == audit.total && here.has_room(0)
    });
    let mut arrived = 0;
    while there.receive(0, &mut out).is_some() {
        arrived += 1;
    }
    let dropped = ports.workers().call(0, |pipeline, _| pipeline.1).unwrap();
    assert!(arrived > 300 && dropped > 0, "{arrived} arrived, {dropped} dropped");
}
