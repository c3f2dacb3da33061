//! Validates the hosts and the loss check of the `closed_loop` benchmark.

use std::time::Duration;

use tidegate_lab::bench::closed_loop::{Ring, RingLoad};
use tidegate_lab::bench::testbed::ForwarderKind;
use tidegate_lab::sys::StopFlag;

#[lab_test]
fn frames_visit_every_flow_and_loss_fails_a_round() {
    let stop = StopFlag::default();
    let load = RingLoad {
        flows: 300,
        frame_lens: &[1_514],
        has_nat: true,
        ipv6: None,
        has_virtual_mac: false,
        is_policed: false,
    };
    let mut ring = Ring::start(ForwarderKind::Tidegate, load, &stop).unwrap();
    let window = Duration::from_millis(300);
    ring.measure(0, window, &stop).unwrap();
    let sessions = ring.lab().sessions(&["--protocol", "udp"]).unwrap();
    assert_eq!(sessions.len(), 300);
    assert!(sessions.iter().all(|session| session["reply"]["packets"].as_u64() > Some(4)));

    ring.lab().json(&["block", "10.82.0.0"]).unwrap();
    let error = ring.measure(0, window, &stop).unwrap_err().to_string();
    assert!(error.contains("returned only 0 of 240 frames"), "{error}");
}
