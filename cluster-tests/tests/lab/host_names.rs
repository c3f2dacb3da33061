//! Tests host names in address lists when DNS answers rotate or lookups fail.

use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::cluster::{raft_leader, start_cluster};
use crate::common::dns::DnsServer;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::lists::{DENIED_TIMEOUT, resolved_addresses};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, wait_until};

const LIST: &str = "partners";
const HOST_NAME: &str = "api.example";

/// Starts a pair that permits only destinations in `LIST`. The list contains `HOST_NAME`, which resolves to
/// the server's address. Node 1 is active.
fn start_pair_with_host_name(test_name: &str) -> (TestLab, DnsServer) {
    let rules = DEFAULT_POLICY.replace(
        "destination = \"any\"\napplication = \"any\"",
        &format!("destination = \"{LIST}\"\napplication = \"any\""),
    );
    let policy =
        format!("[[address_list]]\nname = \"{LIST}\"\ndns = \"10.81.2.10\"\n{rules}{VIRTUAL_GROUP_TOML}");
    let lab = start_cluster(test_name, 2, true, |spec| {
        (spec.routing, spec.policy) = (Routing::Virtual, Some(policy))
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let dns = DnsServer::start(&lab, &lab.plan().server.ipv4);
    lab.member(1).run_checked(&["list", "add", LIST, HOST_NAME]).unwrap();
    wait_until("the name has its address", || count_nodes_with_address(&lab, &lab.plan().server.ipv4) == 2);
    (lab, dns)
}

fn count_nodes_with_address(lab: &TestLab, address: &str) -> usize {
    let has_address = |node: &u32| resolved_addresses(lab.member(*node), LIST).iter().any(|it| it == address);
    (1..=2).filter(has_address).count()
}

/// Uses the connection for long enough that the node has re-evaluated its session.
fn assert_connection_lasts(stream: &mut TcpStream, context: &str) {
    for _ in 0..30 {
        check_echo(stream, b"still there", WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        sleep(Duration::from_millis(100));
    }
}

fn stale_names(node: LabMember<'_>) -> Vec<Value> {
    node.get("/v1/lists").unwrap()["lists"][0]["stale"].as_array().unwrap().clone()
}

/// The limit of addresses per name pushes the server's address out of the list. Fails if that ends an
/// established connection, before or after a failover, or if new connections still pass. Also fails if the
/// connection outlives `list remove`.
#[lab_test]
fn connection_outlives_its_dns_answer() {
    let (lab, dns) = start_pair_with_host_name("dnsage");
    let (client, server, node2) = (lab.client(), lab.server_v4(7100), lab.member(2));
    let _echo = TcpEcho::start(&lab.server(), server).unwrap();
    let mut stream = connect(&client, server, WAIT_TIMEOUT).unwrap();

    dns.rotate_addresses();
    wait_until("the address ages out", || count_nodes_with_address(&lab, &lab.plan().server.ipv4) == 0);
    assert_connection_lasts(&mut stream, "after the address has aged out");
    assert!(connect(&client, server, DENIED_TIMEOUT).is_err(), "node1 permits a new connection");

    lab.member(1).kill().unwrap();
    wait_until("node2 takes over", || active_node(node2) == Some(2));
    assert_connection_lasts(&mut stream, "after the failover");
    assert!(connect(&client, server, DENIED_TIMEOUT).is_err(), "node2 permits a new connection");

    wait_until("another member leads", || raft_leader(&lab).is_some_and(|leader| leader != 1));
    node2.run_checked(&["--yes", "list", "remove", LIST, HOST_NAME]).unwrap();
    assert!(check_echo(&mut stream, b"?", DENIED_TIMEOUT).is_err(), "the connection outlives its list entry");
}

/// Fails if names are no longer refreshed while the first node is alive but cannot reach the DNS server.
#[lab_test]
fn second_node_resolves_when_first_cannot() {
    let (lab, dns) = start_pair_with_host_name("dnspath");
    lab.unplug(lab.member(1), "inside").unwrap();
    dns.set_address("192.0.2.7");
    wait_until("both nodes have the new address", || count_nodes_with_address(&lab, "192.0.2.7") == 2);
    wait_until("the name is not stale", || stale_names(lab.member(2)).is_empty());
}

/// Fails if only the resolving node reports a stale name, if a stale name loses its address, or if the report
/// remains after the DNS server has returned.
#[lab_test]
fn all_nodes_report_stale_names() {
    let (lab, dns) = start_pair_with_host_name("dnsdead");
    let (nodes, address) = ([1, 2].map(|number| lab.member(number)), &lab.plan().server.ipv4);
    assert!(nodes.iter().all(|node| stale_names(*node).is_empty()));

    drop(dns);
    for node in nodes {
        wait_until(
            &format!("{} reports the name with a reason", node.name()),
            || matches!(&stale_names(node)[..], [stale] if stale["name"] == HOST_NAME && stale["why"] != ""),
        );
    }
    assert_eq!(count_nodes_with_address(&lab, address), 2);

    let _dns = DnsServer::start(&lab, address);
    wait_until("the name is no longer stale", || nodes.iter().all(|node| stale_names(*node).is_empty()));
}
