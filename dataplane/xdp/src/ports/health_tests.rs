use super::*;

const QUEUE: u32 = 2;

/// An interface with one socket, sampled once a second.
struct Interface {
    health: Health,
    sample: Sample,
    now: Instant,
    repairs: u32,
}

impl Interface {
    fn new() -> Interface {
        let socket = SocketState { rx_buffers: 512, ..SocketState::default() };
        let sample = Sample { is_link_up: true, sockets: [((1, QUEUE), socket)].into(), ..Sample::default() };
        let mut interface = Interface { health: Health::default(), sample, now: Instant::now(), repairs: 0 };
        interface.run(1, |_, _| ());
        interface
    }

    /// Takes one sample per second, applying `change` before each, and returns the symptom after the last
    /// sample.
    fn run(&mut self, seconds: u32, change: impl Fn(&mut Sample, &mut SocketState)) -> Option<Symptom> {
        for _ in 0..seconds {
            let mut socket = self.sample.sockets[&(1, QUEUE)];
            change(&mut self.sample, &mut socket);
            self.sample.sockets.insert((1, QUEUE), socket);
            self.now += Duration::from_secs(1);
            assert!(self.health.is_due(self.now));
            self.repairs += u32::from(self.health.observe(self.sample.clone(), self.now));
            assert!(!self.health.is_due(self.now));
        }
        self.health.symptom()
    }
}

fn idle(_: &mut Sample, _: &mut SocketState) {}

fn bypass(sample: &mut Sample, _: &mut SocketState) {
    sample.stack_frames += 1;
}

fn receive(_: &mut Sample, socket: &mut SocketState) {
    socket.rx_packets += 1;
}

fn submit(_: &mut Sample, socket: &mut SocketState) {
    socket.tx_pending += 1;
}

#[test]
fn idle_interface_is_healthy() {
    let mut interface = Interface::new();
    assert_eq!(interface.run(100, idle), None);
    assert_eq!(interface.health.queues_without_buffers(), 0);
}

#[test]
fn bypass_is_repaired_once_and_then_reported() {
    let mut interface = Interface::new();
    assert_eq!((interface.run(2, bypass), interface.repairs), (None, 1));
    assert_eq!(interface.run(5, idle), None);
    assert_eq!(interface.run(1, bypass), Some(Symptom::Bypass));
    assert_eq!((interface.run(300, bypass), interface.repairs), (Some(Symptom::Bypass), 1));
}

// After a failover, the interface is idle. That alone must not clear the alarm immediately.
#[test]
fn bypass_alarm_ends_with_traffic_or_after_a_minute() {
    let mut interface = Interface::new();
    interface.run(3, bypass);
    assert_eq!(interface.run(59, idle), Some(Symptom::Bypass));
    assert_eq!(interface.run(1, idle), None);
    interface.run(3, bypass);
    assert_eq!(interface.run(2, receive), Some(Symptom::Bypass));
    assert_eq!(interface.run(1, receive), None);
}

#[test]
fn traffic_to_the_node_is_no_bypass() {
    let mut interface = Interface::new();
    let ipsec = |sample: &mut Sample, _: &mut SocketState| {
        sample.passed_frames += 1_000_000;
        sample.stack_frames += 2_000_000;
    };
    assert_eq!(interface.run(10, ipsec), None);
    // XDP can pass a frame before a sample is taken, and the stack can count it afterwards.
    for _ in 0..10 {
        interface.run(1, |sample, _| sample.passed_frames += 1);
        assert_eq!((interface.run(1, bypass), interface.repairs), (None, 0));
    }
}

#[test]
fn transmit_stall_lasts_until_a_completion() {
    let mut interface = Interface::new();
    let stall = Some(Symptom::TransmitStall { queue: QUEUE });
    assert_eq!(interface.run(3, submit), None);
    assert_eq!(interface.run(1, submit), stall);
    assert_eq!(interface.run(100, idle), stall);
    assert_eq!(interface.run(1, |_, socket| socket.tx_completed += 1), None);
}

#[test]
fn slow_or_idle_transmit_queue_is_no_stall() {
    let mut interface = Interface::new();
    interface.run(1, submit);
    assert_eq!(interface.run(100, idle), None, "one frame is pending, and nothing follows it");
    let flood = |_: &mut Sample, socket: &mut SocketState| {
        (socket.tx_pending, socket.tx_failures) = (2048, socket.tx_failures + 1_000_000);
        socket.tx_completed += 1;
    };
    assert_eq!(interface.run(100, flood), None);
    interface.sample.is_link_up = false;
    assert_eq!(interface.run(100, submit), None);
}

#[test]
fn zero_copy_stall_needs_transmit_failures() {
    let mut interface = Interface::new();
    interface.sample.is_zero_copy = true;
    assert_eq!(interface.run(100, submit), None);
    assert!(interface.run(3, |_, socket| socket.tx_failures += 1).is_some());
}

#[test]
fn busy_queue_is_not_without_buffers() {
    let mut interface = Interface::new();
    interface.run(1, |_, socket| socket.rx_buffers = 0);
    interface.run(5, receive);
    assert_eq!(interface.health.queues_without_buffers(), 0);
    assert_eq!(interface.run(1, idle), None);
    assert_eq!(interface.health.queues_without_buffers(), 1);
}
