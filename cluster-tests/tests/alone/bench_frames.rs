//! Validates the packet generator and sink on which the benchmark results depend.

use std::net::UdpSocket;
use std::time::Duration;

use tidegate_lab::bench::bed::{Bed, BedKind};
use tidegate_lab::bench::frames::{BenchFlows, FrameSink, Pass, mac_of};
use tidegate_lab::bench::generator::{Direction, Generator};
use tidegate_lab::lab::set_kernel_forwarding;
use tidegate_lab::sys::Stop;

use crate::common::{TestLab, kernel_lab, until};

/// A thousand flows between the lab's addresses, which are the same in every lab.
const FLOWS: BenchFlows = BenchFlows::through_lab(1000);

fn generate(lab: &TestLab, frames: u32) {
    let gateway = mac_of(&lab.node(), "outside").unwrap();
    // Resolve neighbours first, because the kernel queues only a few packets during resolution.
    let resolved =
        tidegate_lab::sys::run_in(Some(&lab.client()), "ping", &["-c", "1", &lab.plan().server.ipv4]);
    assert!(resolved.unwrap().success);
    let sent = lab.client().run(|| {
        let mut generator = Generator::load(&FLOWS, Direction::Forward, Duration::ZERO, "eth0", gateway)?;
        generator.send_gently(frames, Duration::from_micros(200))
    });
    sent.unwrap().unwrap();
}

/// Fails if generated frames are lost or the sink miscounts them, which would invalidate all benchmarks. Also
/// fails if the kernel forwarding baseline does not forward them.
#[lab_test]
fn every_frame_arrives_and_is_counted_by_its_flow() {
    let lab = kernel_lab("frames", |_| ());
    set_kernel_forwarding(&lab.node(), true).unwrap();
    let _pass = Pass::attach(&lab.node(), "outside").unwrap();
    let sink = FrameSink::attach(&lab.server(), "eth0", &FLOWS).unwrap();
    generate(&lab, 10_000);
    until("all frames arrive", || sink.frames().unwrap() == 10_000);
    for (flow, frames) in sink.samples().unwrap() {
        assert_eq!(frames, 10, "flow {flow}");
    }
}

/// Fails if the generator's frames have a wrong checksum, length or port, so that the kernel's UDP stack
/// drops them.
#[lab_test]
fn the_frames_are_valid_udp() {
    let lab = kernel_lab("valid", |_| ());
    let _pass = Pass::attach(&lab.node(), "outside").unwrap();
    let socket = lab.server().run(|| UdpSocket::bind((FLOWS.server, FLOWS.server_port))).unwrap().unwrap();
    socket.set_read_timeout(Some(crate::common::PATIENCE)).unwrap();
    // Send only a few, because each frame uses a full page of the socket buffer.
    generate(&lab, 20);
    let mut datagram = [0; 64];
    for number in 0..20 {
        let (length, from) = socket.recv_from(&mut datagram).expect("a valid datagram arrives");
        assert_eq!(length, 18);
        let (address, port) = FLOWS.client(number);
        assert_eq!(from, (address, port).into());
    }
}

/// Fails if a baseline forwarder does not forward, which would bias the comparison in Tidegate's favour.
#[lab_test]
fn the_peers_forward() {
    for kind in [BedKind::Raw, BedKind::Conntrack] {
        let bed = Bed::make(kind, FLOWS, &Stop::default()).unwrap();
        let rate = bed.saturate(Duration::from_secs(1), &Stop::default()).unwrap();
        eprintln!("{}: {rate:.0} frames a second", kind.name());
        assert!(rate > 10_000.0, "{} forwards {rate} frames a second", kind.name());
    }
}
