//! Tests forged segments among legitimate connections, and validates the test forger itself.

use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;

use crate::common::forge::{Carriers, Forger};
use crate::common::{PATIENCE, TestLab, kernel_lab, lab, until};

const TCP_PORT: u16 = 7000;

/// Fails if the forger sends nothing or misses arrivals: with kernel forwarding, every kind of forged segment
/// must arrive. Through a Tidegate node, none may arrive.
#[lab_test]
fn forged_segments_arrive_where_nobody_checks_and_not_where_a_node_does() {
    let open = |lab: &TestLab| {
        let address = lab.server_v4(TCP_PORT);
        let streams = lab.streams(address, 20, Duration::from_millis(20));
        streams.go_on(PATIENCE).unwrap();
        let carriers = Carriers::default();
        carriers.lock().unwrap().insert(1);
        let forger = Forger::start(lab, &streams, address, &carriers);
        (streams, forger)
    };
    let unchecked = kernel_lab("forged", |_| ());
    let (_streams, forger) = open(&unchecked);
    for what in ["an ACK", "a SYN-ACK", "data from", "a RST from", "an answer from", "a RST in answer from"] {
        until(what, || forger.arrived().iter().any(|one| one.starts_with(what)));
    }
    for what in ["data outside", "a RST outside", "an answer outside", "a RST in answer outside"] {
        until(what, || forger.arrived().iter().any(|one| one.starts_with(what)));
    }
    drop((forger, unchecked));
    let policy = format!("{DEFAULT_POLICY}\n[tcp]\nrst_sequence_check = true\n");
    let checked = lab("checked", |spec| spec.policy = Some(policy));
    let (streams, forger) = open(&checked);
    until("a thousand are forged", || forger.sent() > 1_000);
    streams.go_on(PATIENCE).unwrap();
    assert_eq!(forger.arrived(), Vec::<String>::new());
}
