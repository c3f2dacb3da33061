//! Tests that a block or list change is either enforced or reported when a node has a fault.

use std::time::Duration;

use serde_json::{Value, json};
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, LabSpec, Routing, VIRTUAL_GROUP_TOML, WITNESS};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{TcpEcho, connect};

use crate::common::cluster::{
    cluster_view, probe_forwarding, raft_leader, start_cluster, wait_converged, wait_leader,
};
use crate::common::disk::SmallTmpfs;
use crate::common::dns::DnsServer;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::lists::{DENIED_TIMEOUT, list_blocks, policy_with_list, resolved_addresses};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, start_lab, wait_for, wait_until};

const ECHO_PORT: u16 = 7100;
/// Longer than the time after which a node that has missed a change hands over its groups.
const HANDOVER_OBSERVATION_TIME: Duration = Duration::from_secs(8);

fn use_group_and_list(spec: &mut LabSpec) {
    (spec.routing, spec.policy) = (Routing::Virtual, Some(policy_with_list() + VIRTUAL_GROUP_TOML));
}

/// Starts the servers that `is_client_denied` needs, and waits until the client reaches them.
fn start_echo_servers(lab: &TestLab) -> [TcpEcho; 2] {
    [lab.server_v4(ECHO_PORT), lab.server_v6(ECHO_PORT)].map(|address| {
        let echo = TcpEcho::start(&lab.server(), address).unwrap();
        connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
        echo
    })
}

/// Returns true if the client's IPv4 address is denied. Its IPv6 address must pass, so that an outage does
/// not count as a denial.
fn is_client_denied(lab: &TestLab) -> bool {
    connect(&lab.client(), lab.server_v6(ECHO_PORT), WAIT_TIMEOUT).is_ok()
        && connect(&lab.client(), lab.server_v4(ECHO_PORT), DENIED_TIMEOUT).is_err()
}

/// Runs a command that changes blocks or lists, and returns its exit code and JSON output.
fn run_change(member: LabMember<'_>, command: &[&str]) -> (i32, Value) {
    let output = member.tidegate(&[&["--yes", "-o", "json"], command].concat()).unwrap();
    let result = serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    (output.code.unwrap(), result)
}

fn unanswered_nodes(result: &Value) -> Vec<&str> {
    result["unanswered_nodes"].as_array().unwrap().iter().map(|it| it["node"].as_str().unwrap()).collect()
}

fn blocked_prefixes(member: LabMember<'_>) -> Vec<String> {
    list_blocks(member).iter().map(|block| block["prefix"].as_str().unwrap().to_owned()).collect()
}

/// Returns the node that is the Raft leader. If the witness leads, it is restarted first.
fn wait_leading_node(lab: &TestLab) -> u32 {
    while wait_leader(lab) == WITNESS {
        lab.member(WITNESS).kill().unwrap();
        wait_until("a node leads", || raft_leader(lab).is_some_and(|leader| leader != WITNESS));
        lab.member(WITNESS).start(&StopFlag::default()).unwrap();
        wait_converged(lab);
    }
    wait_leader(lab)
}

/// A pair whose active node, node 1, has a full disk and a failed Raft store.
struct FullDiskPair {
    _echo_servers: [TcpEcho; 2],
    _dns: DnsServer,
    disk: SmallTmpfs,
    // Declared last, so that the disk is unmounted before the lab's directory is removed.
    lab: TestLab,
}

impl FullDiskPair {
    /// Uses DNS refreshes to make the store fail, so node 1 has not missed any change by an operator.
    fn start(test_name: &str) -> FullDiskPair {
        let lab = start_lab(test_name, |spec| {
            (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (2, true, false, 10_000);
            use_group_and_list(spec);
        });
        let [node1, node2] = [1, 2].map(|number| lab.member(number));
        node1.terminate().unwrap();
        let disk = SmallTmpfs::mount(node1);
        node1.spawn().unwrap();
        node1.wait_alive(&StopFlag::default()).unwrap();
        lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
        wait_converged(&lab);
        wait_in_sync(&lab);
        make_active(&lab, 1);
        let echo_servers = start_echo_servers(&lab);

        let dns = DnsServer::start(&lab, "192.0.2.1");
        let names: String = (0..16).map(|number| format!("pc{number}.example\n")).collect();
        let names_path = node2.write_file("names", &names).unwrap();
        node2.run_checked(&["list", "add", "bad", "--file", names_path.to_str().unwrap()]).unwrap();
        disk.fill();
        dns.rotate_addresses();
        wait_until("the store of node1 fails", || {
            cluster_view(node1).is_ok_and(|view| view["standing"] == "store_failed")
        });
        wait_until("another member leads", || raft_leader(&lab).is_some_and(|leader| leader != 1));
        assert_eq!(active_node(node2), Some(1));
        FullDiskPair { _echo_servers: echo_servers, _dns: dns, disk, lab }
    }

    /// Blocks the client at node `via`, and asserts that the active node enforces the block from the moment
    /// at which the command returns. Returns the command's exit code and JSON output.
    fn assert_block_holds(&self, via: u32) -> (i32, Value) {
        let lab = &self.lab;
        let client = &lab.plan().client.ipv4;
        self.disk.fill();
        let (code, result) = run_change(lab.member(via), &["block", client]);
        assert!(is_client_denied(lab), "{result}");
        assert_eq!(result["forwarding_without_change"], json!([]), "{result}");
        sleep(HANDOVER_OBSERVATION_TIME);
        assert!(is_client_denied(lab), "the block has not lasted");
        for number in [1, 2] {
            assert_eq!(blocked_prefixes(lab.member(number)), [format!("{client}/32")], "node{number}");
        }
        assert_eq!(active_node(lab.member(2)), Some(1), "node1 has the block, so it has missed nothing");
        (code, result)
    }
}

/// Fails if an active node that cannot save a block from another node ignores it.
#[lab_test]
fn block_reaches_active_node_with_full_disk() {
    let (code, result) = FullDiskPair::start("blkfull").assert_block_holds(2);
    assert_eq!(code, 0, "{result}");
}

/// Fails if a node refuses a block because it cannot save it, or does not say that the block is unsaved.
#[lab_test]
fn node_with_full_disk_accepts_block() {
    let (code, result) = FullDiskPair::start("blkown").assert_block_holds(1);
    assert_eq!(code, if result["not_agreed"].is_null() { 0 } else { 5 }, "{result}");
    assert!(!result["warnings"].as_array().unwrap().is_empty(), "{result}");
}

/// Fails if a list change that the active node has missed is reported as a success, or if that node keeps
/// its group. Also fails if missed DNS refreshes move the group, or if a node with a full disk stops them.
#[lab_test]
fn missed_list_change_moves_group() {
    let pair = FullDiskPair::start("lstfull");
    let (lab, node2) = (&pair.lab, pair.lab.member(2));
    let missed_addresses = resolved_addresses(node2, "bad");
    wait_until("the names are still refreshed", || resolved_addresses(node2, "bad") != missed_addresses);
    sleep(HANDOVER_OBSERVATION_TIME);
    assert_eq!(active_node(node2), Some(1), "DNS refreshes have moved the group");

    let (code, result) = run_change(node2, &["list", "add", "bad", &lab.plan().client.ipv4]);
    assert_eq!(code, 5, "{result}");
    assert_eq!(unanswered_nodes(&result), ["node1"], "{result}");
    assert_eq!(result["forwarding_without_change"], json!(["node1"]), "{result}");
    wait_until("node2 takes over", || active_node(node2) == Some(2));
    wait_until("the client is denied", || is_client_denied(lab));
}

/// Both nodes reach the witness but not each other, and the standby is the Raft leader. Fails if `block`
/// reports success although the active node missed the block, or if the host keeps passing.
#[lab_test]
fn block_names_and_reaches_cut_off_active_node() {
    let lab = start_cluster("blkcut", 2, true, use_group_and_list);
    // Start the link impairment relay now, because replacing the sync bridge is itself a disruption.
    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    let standby = lab.member(wait_leading_node(&lab));
    let active = lab.member(3 - standby.number());
    make_active(&lab, active.number());
    let _echo_servers = start_echo_servers(&lab);

    lab.change_link(1, 2, LinkChange::CUT).unwrap();
    let (code, result) = run_change(standby, &["block", &lab.plan().client.ipv4]);
    assert_eq!(code, 5, "{result}");
    assert_eq!(unanswered_nodes(&result), [active.name()], "{result}");
    assert_eq!(result["forwarding_without_change"], json!([active.name()]), "{result}");
    wait_until("the client is denied", || is_client_denied(&lab));
}

/// Fails if a command does not name a dead standby, or exits with 5 although that node carries no traffic.
#[lab_test]
fn dead_standby_is_named_without_failing() {
    let lab = start_cluster("blkdead", 2, true, use_group_and_list);
    wait_in_sync(&lab);
    let active = lab.member(wait_leading_node(&lab));
    let standby = lab.member(3 - active.number());
    make_active(&lab, active.number());
    standby.kill().unwrap();

    for command in [&["block", "192.0.2.1"][..], &["list", "add", "bad", "192.0.2.2"]] {
        let (code, result) = run_change(active, command);
        assert_eq!(code, 0, "{result}");
        assert_eq!(unanswered_nodes(&result), [standby.name()], "{result}");
        assert_eq!(result["forwarding_without_change"], json!([]), "{result}");
    }
    for command in [&["unblock", "192.0.2.1"][..], &["list", "remove", "bad", "192.0.2.2"]] {
        let output = active.tidegate(command).unwrap();
        let text = format!("{}{}", output.stdout, output.stderr);
        assert!(output.success && text.contains(standby.name()), "{output:?}");
    }
}

/// Fails if a joining node keeps its block, spreads it to the cluster or drops it silently. Also fails if the
/// founder loses its block.
#[lab_test]
fn joining_node_drops_its_own_block() {
    let lab = start_lab("blkjoin", |spec| (spec.nodes, spec.clustered, spec.capacity) = (2, false, 10_000));
    let ([founder, joiner], client) = ([1, 2].map(|number| lab.member(number)), &lab.plan().client.ipv4);
    founder.run_checked(&["--yes", "block", "192.0.2.1"]).unwrap();
    joiner.run_checked(&["--yes", "block", client]).unwrap();
    assert!(!probe_forwarding(&lab, 2));
    let log_bytes_before_join = joiner.log().unwrap().len();

    founder.init_cluster("blkjoin").unwrap();
    let (token, address) = (founder.create_token(joiner).unwrap(), joiner.plan().cluster_address().unwrap());
    assert!(joiner.join_cluster(&token).is_err(), "the block was discarded unasked");
    joiner.run_checked(&["--yes", "cluster", "join", &token, "--address", &address]).unwrap();
    wait_converged(&lab);
    wait_until("both nodes have only the founder's block", || {
        [founder, joiner].iter().all(|node| blocked_prefixes(*node) == ["192.0.2.1/32"])
    });
    wait_until("the client passes", || probe_forwarding(&lab, 2));
    wait_for("the log names the dropped block", || {
        joiner.log().ok()?.get(log_bytes_before_join..)?.find(&format!("{client}/32"))
    });
}

/// Fails if a block of a translated address, which would match no packet, is accepted, or if the refusal does
/// not give the address to block instead.
#[lab_test]
fn block_of_public_address_is_refused() {
    let cases = [
        ("203.0.113.20", "10.81.2.10", "203.0.113.20", "10.81.2.10"),
        ("2001:db8:1::/48", "fd81:2::/48", "2001:db8:1::10", "fd81:2:"),
    ];
    let mut policy = DEFAULT_POLICY.to_owned();
    for (number, (outside, inside, ..)) in cases.iter().enumerate() {
        policy.push_str(&format!(
            "[[static_nat]]\nname = \"nat{number}\"\nzone = \"outside\"\noutside = \"{outside}\"\ninside = \"{inside}\"\n"
        ));
    }
    let lab = start_lab("blknat", |spec| spec.policy = Some(policy));
    let node = lab.member(1);
    for (.., public_address, expected_advice) in cases {
        let refused = node.tidegate(&["block", public_address]).unwrap();
        assert!(refused.code == Some(4) && refused.stderr.contains(expected_advice), "{refused:?}");
    }
    assert_eq!(node.json(&["block"]).unwrap()["blocks"], json!([]));
    node.run_checked(&["block", "10.81.2.10"]).unwrap();
}
