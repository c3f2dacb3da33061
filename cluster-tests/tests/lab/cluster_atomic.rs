//! Applies policies back to back under traffic. Every packet must be evaluated against exactly one policy,
//! and no denied packet may pass after that policy has been acknowledged.

use std::process::{Child, Stdio};
use std::time::Duration;

use tidegate_lab::policies;
use tidegate_lab::traffic::NumberedFlow;

use crate::common::cluster::{apply, apply_in_the_end, cluster, length};
use crate::common::two_policies::{BOTH, MIXED, MIXED_BACK, NEITHER, ONLY_FIRST, objects, rules};
use crate::common::{PATIENCE, TestLab, pause, until};

/// Interval between the datagrams of a flow.
const INTERVAL: Duration = Duration::from_millis(5);
/// The iperf3 port, which both policies permit.
const IPERF: u16 = 5_201;

/// Returns the first or second policy. `number` makes the text unique.
fn policy(lab: &TestLab, first: bool, number: usize) -> String {
    let (client, server) = (&lab.plan().client.ipv4, &lab.plan().server.ipv4);
    let mut text =
        format!("# number {number}\n[[zone]]\nname = \"outside\"\n\n[[zone]]\nname = \"inside\"\n");
    policies::application(&mut text, "iperf", "tcp", IPERF);
    policies::rule(&mut text, "iperf", ["any", "any", "iperf"], "permit");
    text + &objects(first, client) + &rules(first, client, server)
}

/// Fails if a worker evaluates a packet against the rules of one revision and the address sets of another, or
/// if a policy change drops a packet that both policies permit.
#[lab_test]
fn under_changes_no_packet_meets_a_mix_of_policies_or_none() {
    let lab = cluster("mix", 3, false, |spec| (spec.queues, spec.workers) = (2, Some(2)));
    let mut number = 0;
    for node in 1..=3 {
        lab.route_via(node).unwrap();
        apply_in_the_end(lab.at(node), &policy(&lab, true, number));
        number += 1;
        let bulk = Iperf::start(&lab);
        let flow = |port| lab.numbered(lab.server_v4(port), INTERVAL);
        let permitted = flow(BOTH);
        let refused = [NEITHER, MIXED, MIXED_BACK].map(flow);
        let denied =
            || lab.at(node).drops("policy_deny").unwrap() + lab.at(node).drops("default_deny").unwrap_or(0);
        let denied_before = denied();
        let sent_in_vain = || refused.iter().map(NumberedFlow::next).sum::<u64>();
        let least = length(50, 334);
        // A fast machine can finish `least` changes before much traffic has been sent.
        let is_enough = |turn| turn >= least && permitted.next() > 100 && sent_in_vain() > 300;
        for turn in (0..20 * least).take_while(|turn| !is_enough(*turn)) {
            let text = policy(&lab, turn % 2 == 1, number);
            number += 1;
            let via = u32::try_from(turn % 3).unwrap() + 1;
            apply(lab.at(via), &text, &[]).unwrap_or_else(|refused| panic!("apply {number}: {refused:?}"));
        }
        let sent = permitted.next();
        until("every datagram of the permitted flow arrives", || {
            permitted.arrived_before(sent) as u64 + lab.unbuffered() >= sent
        });
        for (flow, what) in refused.iter().zip(["denied by both", "mixed", "mixed the other way round"]) {
            assert_eq!(flow.arrived(), 0, "{what}, through node {node}");
        }
        assert!(denied() - denied_before <= sent_in_vain(), "packets of the permitted flow met no rule");
        assert!(sent > 100 && sent_in_vain() > 300, "hardly anything was sent");
        bulk.end();
    }
}

/// Fails if any node forwards a packet that was sent after a policy denying it was acknowledged.
#[lab_test]
fn nothing_that_a_policy_denies_passes_once_it_was_acknowledged() {
    let lab = cluster("flip", 3, false, |_| ());
    let flow = lab.numbered(lab.server_v4(ONLY_FIRST), INTERVAL);
    let mut number = 0;
    for round in 0..length(2, 20) {
        for node in 1..=3 {
            lab.route_via(node).unwrap();
            let via = lab.at((node + u32::try_from(round).unwrap()) % 3 + 1);
            apply_in_the_end(via, &policy(&lab, true, number));
            assert!(
                flow.wait_arrival(PATIENCE).is_some(),
                "the first policy permits the flow through node {node}"
            );
            apply_in_the_end(via, &policy(&lab, false, number));
            let from = flow.next();
            number += 1;
            until("datagrams were sent", || flow.next() > from + 40);
            pause(Duration::from_millis(100));
            assert_eq!(flow.arrived_since(from), 0, "through node {node}, acknowledged at {}", via.name());
        }
    }
}

/// Rate-limited iperf3 background traffic through the node.
struct Iperf {
    server: Child,
    client: Child,
}

impl Iperf {
    fn start(lab: &TestLab) -> Iperf {
        let run = |netns: tidegate_lab::sys::Netns, arguments: &[&str]| {
            let mut command = netns.command("iperf3");
            command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command.spawn().expect("iperf3 is installed (make setup)")
        };
        let server = run(lab.server(), &["-s", "-1", "-p", &IPERF.to_string()]);
        until("iperf3 listens", || {
            let listening = format!(":{IPERF:04X} ");
            let tables = ["tcp", "tcp6"].map(|table| lab.server().proc_net(table).unwrap_or_default());
            tables.iter().any(|table| table.contains(&listening))
        });
        let address = lab.plan().server.ipv4.clone();
        let client = run(lab.client(), &["-c", &address, "-p", &IPERF.to_string(), "-t", "600", "-b", "50M"]);
        Iperf { server, client }
    }

    /// Asserts that iperf3 is still running, and stops it.
    fn end(mut self) {
        assert!(self.client.try_wait().unwrap().is_none(), "iperf3 lost its connection");
    }
}

impl Drop for Iperf {
    fn drop(&mut self) {
        for child in [&mut self.client, &mut self.server] {
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
