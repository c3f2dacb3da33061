//! Validates the packet generator and sink on which the benchmark results depend.

use std::net::UdpSocket;
use std::time::Duration;

use tidegate_lab::bench::frames::{BenchFlows, FrameSink, XdpPassProgram, interface_mac};
use tidegate_lab::bench::generator::FrameGenerator;
use tidegate_lab::bench::testbed::{ForwarderKind, Testbed};
use tidegate_lab::lab::set_kernel_forwarding;
use tidegate_lab::sys::StopFlag;

use crate::common::{TestLab, start_kernel_lab, wait_until};

/// A thousand flows between the lab's addresses, which are the same in every lab.
const FLOWS: BenchFlows = BenchFlows::through_lab(1000);

fn send_frames(lab: &TestLab, frames: u32) {
    let gateway_mac = interface_mac(&lab.node(), "outside").unwrap();
    // Resolve neighbours first, because the kernel queues only a few packets during resolution.
    let resolved =
        tidegate_lab::sys::run_in(Some(&lab.client()), "ping", &["-c", "1", &lab.plan().server.ipv4]);
    assert!(resolved.unwrap().success);
    let sent = lab.client().run(|| {
        let mut generator = FrameGenerator::load(&FLOWS, "eth0", gateway_mac)?;
        generator.send_in_bursts(frames, || crate::common::sleep(Duration::from_micros(200)))
    });
    sent.unwrap().unwrap();
}

/// Fails if generated frames are lost or the sink miscounts them, which would invalidate all benchmarks. Also
/// fails if the kernel forwarding baseline does not forward them.
#[lab_test]
fn sink_counts_every_frame_per_flow() {
    let lab = start_kernel_lab("frames", |_| ());
    set_kernel_forwarding(&lab.node(), true).unwrap();
    let _pass = XdpPassProgram::attach(&lab.node(), "outside").unwrap();
    let sink = FrameSink::attach(&lab.server(), "eth0", &FLOWS).unwrap();
    send_frames(&lab, 10_000);
    wait_until("all frames arrive", || sink.frame_count().unwrap() == 10_000);
    for (flow, frames) in sink.sampled_flow_counts().unwrap() {
        assert_eq!(frames, 10, "flow {flow}");
    }
}

/// Fails if the generator's frames have a wrong checksum, length or port, so that the kernel's UDP stack
/// drops them.
#[lab_test]
fn generated_frames_are_valid_udp() {
    let lab = start_kernel_lab("valid", |_| ());
    let _pass = XdpPassProgram::attach(&lab.node(), "outside").unwrap();
    let socket = lab.server().run(|| UdpSocket::bind((FLOWS.server, FLOWS.server_port))).unwrap().unwrap();
    socket.set_read_timeout(Some(crate::common::WAIT_TIMEOUT)).unwrap();
    // Send only a few, because each frame uses a full page of the socket buffer.
    send_frames(&lab, 20);
    let mut datagram = [0; 64];
    for number in 0..20 {
        let (length, from) = socket.recv_from(&mut datagram).expect("a valid datagram arrives");
        assert_eq!(length, 18);
        let (address, port) = FLOWS.client_endpoint(number);
        assert_eq!(from, (address, port).into());
    }
}

/// Fails if the kernel baseline does not forward, which would bias the comparison in Tidegate's favour.
#[lab_test]
fn kernel_baseline_forwards_frames() {
    let testbed = Testbed::empty(ForwarderKind::Conntrack, FLOWS, 10_000, &StopFlag::default()).unwrap();
    let rate = testbed.measure_saturated(Duration::from_secs(1), &StopFlag::default()).unwrap();
    assert!(rate > 10_000.0, "nf_conntrack forwards {rate} frames a second");
}
