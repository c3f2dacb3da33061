//! Swaps two policies of 10,000 rules repeatedly under load. Every packet must be evaluated against exactly
//! one policy, and traffic that both permit must be unaffected.

use std::time::Duration;

use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::names::Names;
use tidegate_lab::policies::{self, PolicyShape};
use tidegate_lab::traffic::{TcpEcho, connect, exchange};
use tidegate_policy::check;
use tidegate_rules::compile;

use crate::common::cluster::length;
use crate::common::two_policies::{BOTH, MIXED, MIXED_BACK, NEITHER, ONLY_FIRST, objects, rules};
use crate::common::{PATIENCE, ip, lab, pause, until};

const RULES: u32 = 10_000;
const PREFIXES: u32 = 20_000;
/// Interval between the datagrams of a flow.
const INTERVAL: Duration = Duration::from_millis(10);

/// Returns the first or second policy. Thousands of rules match no test traffic, and the few that do differ
/// in position and name. If `sets_of_first` differs from `first`, the result is a mix that must never become
/// active.
fn policy(first: bool, sets_of_first: bool, client: &str, server: &str) -> String {
    let (seed, shape) = if first { (1, PolicyShape::Prefixes) } else { (2, PolicyShape::Sets) };
    let made = policies::policy(shape, RULES, PREFIXES, seed);
    let (others, more) = made.split_at(made.find("\n[[rule]]").expect("there are rules"));
    let (objects, rules) = (objects(sets_of_first, client), rules(first, client, server));
    if first { [others, &objects, &rules, more].concat() } else { [others, &objects, more, &rules].concat() }
}

/// Validates the next test: fails if a mix of the two policies permits nothing that both deny.
#[lab_test]
fn a_mix_of_both_policies_would_permit_what_both_deny() {
    let (client, server) = ("10.81.1.10", "10.81.2.10");
    let permits = |first, sets_of_first| {
        let text = policy(first, sets_of_first, client, server);
        let mut names = Names::default();
        let file = check(&text, "p").file.expect("the policy has no errors");
        let policy = compile(&file, 1, &mut names).expect("the policy compiles");
        let [from, to] = ["outside", "inside"].map(|zone| names.find_zone(zone).expect("the zone is there"));
        let flow = |dst_port| {
            let (src, dst) = (ip(client).into(), ip(server).into());
            Tuple { src, dst, src_port: 40_000, dst_port, protocol: proto::UDP }
        };
        [BOTH, NEITHER, MIXED, MIXED_BACK, ONLY_FIRST].map(|port| policy.permits(from, to, &flow(port)))
    };
    assert_eq!(permits(true, true), [true, false, false, false, true]);
    assert_eq!(permits(false, false), [true, false, false, false, false]);
    assert_eq!(permits(true, false), [true, false, true, false, true]);
    assert_eq!(permits(false, true), [true, false, false, true, false]);
}

/// Fails if a worker combines the rules of one policy with the address sets of the other, or if a reload
/// loses packets, ends permitted sessions or keeps denied ones.
#[lab_test]
fn a_reload_of_10000_rules_under_load_is_all_old_or_all_new() {
    let lab = lab("atomic", |spec| (spec.queues, spec.workers) = (2, Some(2)));
    let plan = lab.plan();
    let texts = [true, false].map(|first| policy(first, first, &plan.client.ipv4, &plan.server.ipv4));
    let reload = |number: usize| {
        std::fs::write(&plan.nodes[0].policy, &texts[number % 2]).unwrap();
        let taken = lab.tidegate(&["policy", "reload"]).unwrap();
        assert_eq!(taken.code, Some(0), "{}", taken.stderr);
    };
    let flow = |port| lab.numbered(lab.server_v4(port), INTERVAL);
    reload(0);
    let permitted = flow(BOTH);
    let refused = [NEITHER, MIXED, MIXED_BACK].map(flow);
    let changing = flow(ONLY_FIRST);
    let tcp = lab.server_v4(BOTH);
    let _echo = TcpEcho::start(&lab.server(), tcp).unwrap();
    let mut streams: Vec<_> = (0..4).map(|_| connect(&lab.client(), tcp, PATIENCE).unwrap()).collect();
    until("the first policy's flow passes", || changing.arrived() > 0);

    // The count is even, so the first policy is active at the end.
    let reloads = length(12, 50);
    for number in 1..=reloads {
        reload(number);
        for stream in &mut streams {
            exchange(stream, format!("after reload {number}").as_bytes(), PATIENCE).unwrap();
        }
        let mut new = connect(&lab.client(), tcp, PATIENCE).unwrap();
        exchange(&mut new, b"a new connection", PATIENCE).unwrap();
    }
    assert!(changing.wait_arrival(PATIENCE).is_some(), "the first policy permits its flow again");
    reload(1);
    pause(Duration::from_millis(200));
    let from = changing.next();
    pause(Duration::from_millis(500));
    assert_eq!(changing.arrived_since(from), 0, "a session that the new policy denies goes on");

    let sent = permitted.next();
    until("every datagram of the permitted flow arrives", || permitted.arrived_before(sent) as u64 == sent);
    for (flow, what) in refused.iter().zip(["denied by both", "mixed", "mixed the other way round"]) {
        assert_eq!(flow.arrived(), 0, "{what}");
        assert!(flow.next() > reloads as u64, "{what}: hardly anything was sent");
    }
    for stream in &mut streams {
        exchange(stream, b"the end", PATIENCE).unwrap();
    }
}
