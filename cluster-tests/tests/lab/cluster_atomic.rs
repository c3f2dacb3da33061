//! Applies policies back to back under traffic. Every packet must be evaluated against exactly one policy,
//! and no denied packet may pass after that policy has been acknowledged.

use std::process::{Child, Stdio};
use std::time::Duration;

use tidegate_lab::policies;
use tidegate_lab::traffic::NumberedFlow;

use crate::common::cluster::{apply_policy, apply_policy_with_retry, short_or_soak, start_cluster};
use crate::common::two_policies::{
    DENIED_PORT, FIRST_POLICY_ONLY_PORT, MIXED_POLICY_PORT, PERMITTED_PORT, REVERSE_MIXED_POLICY_PORT,
    objects_toml, rules_toml,
};
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, wait_until};

/// Interval between the datagrams of a flow.
const SEND_INTERVAL: Duration = Duration::from_millis(5);
/// The iperf3 port, which both policies permit.
const IPERF_PORT: u16 = 5_201;

/// Returns the first or second policy. `number` makes the text unique.
fn policy(lab: &TestLab, is_first: bool, number: usize) -> String {
    let (client, server) = (&lab.plan().client.ipv4, &lab.plan().server.ipv4);
    let mut text = format!(
        "# number {number}\n[[zone]]\nname = \"outside\"\nservices = ['any']\n\n\
         [[zone]]\nname = \"inside\"\nservices = ['any']\n"
    );
    // Keep the interval of the lab's default policy. A node drops packets after a stall of five intervals.
    text += "\n[replication]\nheartbeat_interval_ms = 100\n";
    policies::append_application(&mut text, "iperf", "tcp", IPERF_PORT);
    policies::append_rule(&mut text, "iperf", ["any", "any", "iperf"], "permit");
    text + &objects_toml(is_first, client) + &rules_toml(is_first, client, server)
}

/// Fails if a worker evaluates a packet against the rules of one revision and the address sets of another, or
/// if a policy change drops a packet that both policies permit.
#[lab_test]
fn policy_changes_are_atomic_under_traffic() {
    let lab = start_cluster("mix", 3, false, |spec| (spec.queues, spec.workers) = (2, Some(2)));
    let mut number = 0;
    for node in 1..=3 {
        lab.route_via(node).unwrap();
        apply_policy_with_retry(lab.member(node), &policy(&lab, true, number));
        number += 1;
        let iperf = Iperf::start(&lab);
        let start_flow = |port| lab.start_numbered_flow(lab.server_v4(port), SEND_INTERVAL);
        let permitted = start_flow(PERMITTED_PORT);
        let denied_flows = [DENIED_PORT, MIXED_POLICY_PORT, REVERSE_MIXED_POLICY_PORT].map(start_flow);
        let deny_drops = || {
            lab.member(node).drop_count("policy_deny").unwrap()
                + lab.member(node).drop_count("default_deny").unwrap_or(0)
        };
        let deny_drops_before = deny_drops();
        let denied_sent = || denied_flows.iter().map(NumberedFlow::next_sequence).sum::<u64>();
        let min_changes = short_or_soak(50, 334);
        // A fast machine can finish `min_changes` changes before much traffic has been sent.
        let is_enough =
            |round| round >= min_changes && permitted.next_sequence() > 100 && denied_sent() > 300;
        for round in (0..20 * min_changes).take_while(|round| !is_enough(*round)) {
            let text = policy(&lab, round % 2 == 1, number);
            number += 1;
            let via = u32::try_from(round % 3).unwrap() + 1;
            apply_policy(lab.member(via), &text, &[])
                .unwrap_or_else(|error| panic!("apply {number}: {error:?}"));
        }
        let sent = permitted.next_sequence();
        wait_until("every datagram of the permitted flow arrives", || {
            permitted.received_before(sent) as u64 + lab.no_buffer_drops() >= sent
        });
        for (flow, description) in
            denied_flows.iter().zip(["denied by both", "mixed", "mixed the other way round"])
        {
            assert_eq!(flow.received_count(), 0, "{description}, through node {node}");
        }
        assert!(
            deny_drops() - deny_drops_before <= denied_sent(),
            "packets of the permitted flow met no rule"
        );
        assert!(sent > 100 && denied_sent() > 300, "hardly anything was sent");
        iperf.assert_running_and_stop();
    }
}

/// Fails if any node forwards a packet that was sent after a policy denying it was acknowledged.
#[lab_test]
fn acknowledged_policy_denies_on_all_nodes() {
    let lab = start_cluster("flip", 3, false, |_| ());
    let flow = lab.start_numbered_flow(lab.server_v4(FIRST_POLICY_ONLY_PORT), SEND_INTERVAL);
    let mut number = 0;
    for round in 0..short_or_soak(2, 20) {
        for node in 1..=3 {
            lab.route_via(node).unwrap();
            let via = lab.member((node + u32::try_from(round).unwrap()) % 3 + 1);
            apply_policy_with_retry(via, &policy(&lab, true, number));
            assert!(
                flow.wait_arrival(WAIT_TIMEOUT).is_some(),
                "the first policy permits the flow through node {node}"
            );
            apply_policy_with_retry(via, &policy(&lab, false, number));
            let first_denied = flow.next_sequence();
            number += 1;
            wait_until("datagrams were sent", || flow.next_sequence() > first_denied + 40);
            sleep(Duration::from_millis(100));
            assert_eq!(
                flow.received_since(first_denied),
                0,
                "through node {node}, acknowledged at {}",
                via.name()
            );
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
        let spawn_iperf = |netns: tidegate_lab::sys::Netns, arguments: &[&str]| {
            let mut command = netns.command("iperf3");
            command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command.spawn().expect("iperf3 is installed (make setup)")
        };
        let server = spawn_iperf(lab.server(), &["-s", "-1", "-p", &IPERF_PORT.to_string()]);
        wait_until("iperf3 listens", || {
            let port_pattern = format!(":{IPERF_PORT:04X} ");
            let tables = ["tcp", "tcp6"].map(|table| lab.server().read_proc_net(table).unwrap_or_default());
            tables.iter().any(|table| table.contains(&port_pattern))
        });
        let address = lab.plan().server.ipv4.clone();
        let client = spawn_iperf(
            lab.client(),
            &["-c", &address, "-p", &IPERF_PORT.to_string(), "-t", "600", "-b", "50M"],
        );
        Iperf { server, client }
    }

    /// Asserts that iperf3 is still running, and stops it.
    fn assert_running_and_stop(mut self) {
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
