//! Swaps two policies of 10,000 rules repeatedly under load. Every packet must be evaluated against exactly
//! one policy, and traffic that both permit must be unaffected.

use std::time::Duration;

use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::names::NameRegistry;
use tidegate_lab::policies::{self, PolicyShape};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};
use tidegate_policy::check;
use tidegate_rules::compile;

use crate::common::cluster::short_or_soak;
use crate::common::two_policies::{
    DENIED_PORT, FIRST_POLICY_ONLY_PORT, MIXED_POLICY_PORT, PERMITTED_PORT, REVERSE_MIXED_POLICY_PORT,
    objects_toml, rules_toml,
};
use crate::common::{WAIT_TIMEOUT, parse_ip, sleep, start_lab, wait_until};

const RULE_COUNT: u32 = 10_000;
const PREFIX_COUNT: u32 = 20_000;
/// Interval between the datagrams of a flow.
const SEND_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the first or second policy. Thousands of rules match no test traffic, and the few that do differ
/// in position and name. If `use_first_sets` differs from `use_first_rules`, the result is a mix that must never become
/// active.
fn policy(use_first_rules: bool, use_first_sets: bool, client: &str, server: &str) -> String {
    let (seed, shape) = if use_first_rules { (1, PolicyShape::Prefixes) } else { (2, PolicyShape::Sets) };
    let generated = policies::generate_policy(shape, RULE_COUNT, PREFIX_COUNT, seed);
    let (generated_objects, generated_rules) =
        generated.split_at(generated.find("\n[[rule]]").expect("there are rules"));
    let (objects, rules) =
        (objects_toml(use_first_sets, client), rules_toml(use_first_rules, client, server));
    if use_first_rules {
        [generated_objects, &objects, &rules, generated_rules].concat()
    } else {
        [generated_objects, &objects, generated_rules, &rules].concat()
    }
}

/// Validates the next test: fails if a mix of the two policies permits nothing that both deny.
#[lab_test]
fn mixed_policy_would_permit_denied_flows() {
    let (client, server) = ("10.81.1.10", "10.81.2.10");
    let permits = |use_first_rules, use_first_sets| {
        let text = policy(use_first_rules, use_first_sets, client, server);
        let mut names = NameRegistry::default();
        let file = check(&text, "p").parsed_policy.expect("the policy has no errors");
        let policy = compile(&file, 1, &mut names).expect("the policy compiles");
        let [from, to] = ["outside", "inside"].map(|zone| names.find_zone(zone).expect("the zone is there"));
        let flow = |dst_port| {
            let (src, dst) = (parse_ip(client).into(), parse_ip(server).into());
            Tuple { src, dst, src_port: 40_000, dst_port, protocol: proto::UDP }
        };
        [PERMITTED_PORT, DENIED_PORT, MIXED_POLICY_PORT, REVERSE_MIXED_POLICY_PORT, FIRST_POLICY_ONLY_PORT]
            .map(|port| policy.permits(from, to, &flow(port)))
    };
    assert_eq!(permits(true, true), [true, false, false, false, true]);
    assert_eq!(permits(false, false), [true, false, false, false, false]);
    assert_eq!(permits(true, false), [true, false, true, false, true]);
    assert_eq!(permits(false, true), [true, false, false, true, false]);
}

/// Fails if a worker combines the rules of one policy with the address sets of the other, or if a reload
/// loses packets, ends permitted sessions or keeps denied ones.
#[lab_test]
fn large_reload_under_load_is_atomic() {
    let lab = start_lab("atomic", |spec| (spec.queues, spec.workers) = (2, Some(2)));
    let plan = lab.plan();
    let texts =
        [true, false].map(|is_first| policy(is_first, is_first, &plan.client.ipv4, &plan.server.ipv4));
    let reload = |number: usize| {
        std::fs::write(&plan.nodes[0].policy_path, &texts[number % 2]).unwrap();
        let output = lab.tidegate(&["policy", "reload"]).unwrap();
        assert_eq!(output.code, Some(0), "{}", output.stderr);
    };
    let start_flow = |port| lab.start_numbered_flow(lab.server_v4(port), SEND_INTERVAL);
    reload(0);
    let permitted = start_flow(PERMITTED_PORT);
    let denied_flows = [DENIED_PORT, MIXED_POLICY_PORT, REVERSE_MIXED_POLICY_PORT].map(start_flow);
    let only_first_flow = start_flow(FIRST_POLICY_ONLY_PORT);
    let tcp = lab.server_v4(PERMITTED_PORT);
    let _echo = TcpEcho::start(&lab.server(), tcp).unwrap();
    let mut streams: Vec<_> = (0..4).map(|_| connect(&lab.client(), tcp, WAIT_TIMEOUT).unwrap()).collect();
    wait_until("the first policy's flow passes", || only_first_flow.received_count() > 0);

    // The count is even, so the first policy is active at the end.
    let reloads = short_or_soak(12, 50);
    for number in 1..=reloads {
        reload(number);
        for stream in &mut streams {
            check_echo(stream, format!("after reload {number}").as_bytes(), WAIT_TIMEOUT).unwrap();
        }
        let mut new_stream = connect(&lab.client(), tcp, WAIT_TIMEOUT).unwrap();
        check_echo(&mut new_stream, b"a new connection", WAIT_TIMEOUT).unwrap();
    }
    assert!(only_first_flow.wait_arrival(WAIT_TIMEOUT).is_some(), "the first policy permits its flow again");
    reload(1);
    sleep(Duration::from_millis(200));
    let first_denied = only_first_flow.next_sequence();
    sleep(Duration::from_millis(500));
    assert_eq!(
        only_first_flow.received_since(first_denied),
        0,
        "a session that the new policy denies goes on"
    );

    let sent = permitted.next_sequence();
    wait_until("every datagram of the permitted flow arrives", || {
        permitted.received_before(sent) as u64 == sent
    });
    for (flow, description) in
        denied_flows.iter().zip(["denied by both", "mixed", "mixed the other way round"])
    {
        assert_eq!(flow.received_count(), 0, "{description}");
        assert!(flow.next_sequence() > reloads as u64, "{description}: hardly anything was sent");
    }
    for stream in &mut streams {
        check_echo(stream, b"the end", WAIT_TIMEOUT).unwrap();
    }
}
