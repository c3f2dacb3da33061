//! Flaps interfaces repeatedly under traffic (100 times in `make soak`). Traffic must resume each time, and
//! no packet buffer may leak.

use std::time::Duration;

use crate::common::cluster::short_or_soak;
use crate::common::{TestLab, WAIT_TIMEOUT, start_lab, wait_until};

/// Fails if traffic does not resume on an interface that comes back up, or if the buffers in its rings never
/// return to their pool.
#[lab_test]
fn traffic_resumes_after_each_link_bounce() {
    let lab = start_lab("down", |_| ());
    flap_repeatedly(&lab, |port| {
        lab.node().ip(&format!("link set {port} down")).unwrap();
        lab.node().ip(&format!("link set {port} up")).unwrap();
    });
}

/// Fails if the node keeps the old ifindex and never opens the new interface of the same name.
#[lab_test]
fn traffic_resumes_after_veth_is_recreated() {
    let lab = start_lab("delete", |_| ());
    flap_repeatedly(&lab, |port| {
        lab.node().ip(&format!("link del {port}")).unwrap();
        lab.recreate_link(port).unwrap();
    });
}

fn flap_repeatedly(lab: &TestLab, flap: impl Fn(&str)) {
    let interval = Duration::from_millis(1);
    let flows = [
        lab.start_numbered_flow(lab.server_v4(4000), interval),
        lab.start_numbered_flow(lab.server_v6(4000), interval),
    ];
    let assert_traffic_resumes = |context: &str| {
        for (flow, family) in flows.iter().zip(["IPv4", "IPv6"]) {
            assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "{family} did not come back {context}");
        }
    };
    assert_traffic_resumes("at the start");
    let initial_buffers = accounted_buffers(lab);
    for number in 0..short_or_soak(12, 100) {
        let port = ["inside", "outside"][number % 2];
        flap(port);
        assert_traffic_resumes(&format!("after flap {number}, of {port}"));
        assert_eq!(self::accounted_buffers(lab), initial_buffers, "frames after flap {number}, of {port}");
    }
    // The fail-closed protections are checked every few seconds, and the last check may have coincided with a
    // flap.
    wait_until("nothing is degraded", || {
        let status = lab.status().unwrap();
        status["degraded"].as_array().map(Vec::len) == Some(0)
    });
}

/// Returns the number of packet buffers that the worker accounts for. The rest are either in transit between
/// workers or leaked, and this lab has only one worker.
fn accounted_buffers(lab: &TestLab) -> u64 {
    let metrics = lab.metrics().unwrap();
    let sum_frames =
        |labels: &[_]| metrics.sum("tidegate_frames", labels).expect("the frames' metric") as u64;
    sum_frames(&[]) - sum_frames(&[("place", "rings")])
}
