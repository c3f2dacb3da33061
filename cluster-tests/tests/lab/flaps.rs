//! Flaps interfaces repeatedly under traffic (100 times in `make soak`). Traffic must resume each time, and
//! no packet buffer may leak.

use std::time::Duration;

use crate::common::cluster::length;
use crate::common::{PATIENCE, TestLab, lab, until};

/// Fails if traffic does not resume on an interface that comes back up, or if the buffers in its rings never
/// return to their pool.
#[lab_test]
fn ports_taken_down_and_up_come_back_each_time() {
    let lab = lab("down", |_| ());
    cycle(&lab, |port| {
        lab.node().ip(&format!("link set {port} down")).unwrap();
        lab.node().ip(&format!("link set {port} up")).unwrap();
    });
}

/// Fails if the node keeps the old ifindex and never opens the new interface of the same name.
#[lab_test]
fn a_veth_pair_deleted_and_made_again_comes_back_each_time() {
    let lab = lab("delete", |_| ());
    cycle(&lab, |port| {
        lab.node().ip(&format!("link del {port}")).unwrap();
        lab.remake_link(port).unwrap();
    });
}

fn cycle(lab: &TestLab, flap: impl Fn(&str)) {
    let every = Duration::from_millis(1);
    let flows = [lab.numbered(lab.server_v4(4000), every), lab.numbered(lab.server_v6(4000), every)];
    let back = |when: &str| {
        for (flow, family) in flows.iter().zip(["IPv4", "IPv6"]) {
            assert!(flow.wait_arrival(PATIENCE).is_some(), "{family} did not come back {when}");
        }
    };
    back("at the start");
    let frames = frames(lab);
    for number in 0..length(12, 100) {
        let port = ["inside", "outside"][number % 2];
        flap(port);
        back(&format!("after flap {number}, of {port}"));
        assert_eq!(self::frames(lab), frames, "frames after flap {number}, of {port}");
    }
    // The fail-closed protections are checked every few seconds, and the last check may have coincided with a
    // flap.
    until("nothing is degraded", || {
        let status = lab.json(&["status"]).unwrap();
        status["degraded"].as_array().map(Vec::len) == Some(0)
    });
}

/// Returns the number of packet buffers that the worker accounts for. The rest are either in transit between
/// workers or leaked, and this lab has only one worker.
fn frames(lab: &TestLab) -> u64 {
    let metrics = lab.metrics().unwrap();
    let frames = |labels: &[_]| metrics.sum("tidegate_frames", labels).expect("the frames' metric") as u64;
    frames(&[]) - frames(&[("place", "rings")])
}
