//! Tests that the last running node keeps the cluster's sessions through a clean restart.

use std::io::{Read, Write};
use std::net::TcpStream;

use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::cluster::start_cluster;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::{local_sessions, wait_in_sync};
use crate::common::{TestLab, WAIT_TIMEOUT, wait_until};

const CONNECTIONS: usize = 8;

/// Starts a pair with two workers each, and opens translated connections through node 1.
fn start_pair(test_name: &str, witness: bool) -> (TestLab, TcpEcho, Vec<TcpStream>) {
    let nat: &str = "[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"group\"\n";
    let policy = DEFAULT_POLICY.replace("action = \"permit\"", "action = \"permit\"\ntcp_rst = true");
    let lab: TestLab = start_cluster(test_name, 2, witness, |spec| {
        (spec.routing, spec.queues, spec.workers) = (Routing::Virtual, 2, Some(2));
        spec.policy = Some(format!("{policy}{VIRTUAL_GROUP_TOML}{nat}"));
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    let mut streams: Vec<TcpStream> = (0..CONNECTIONS)
        .map(|_| connect(&lab.client(), lab.server_v4(7000), WAIT_TIMEOUT).unwrap())
        .collect();
    assert_connections_work(&lab, &mut streams);
    (lab, echo, streams)
}

fn start(node: LabMember<'_>) {
    node.spawn().unwrap();
    node.wait_alive(&StopFlag::default()).unwrap();
}

fn has_file(node: LabMember<'_>) -> bool {
    node.plan().cluster_dir.join("sessions").exists()
}

fn session_count(node: LabMember<'_>) -> usize {
    local_sessions(node, &["--protocol", "tcp"]).len()
}

fn clear_sessions(node: LabMember<'_>) {
    node.tidegate(&["--yes", "session", "clear", "--protocol", "tcp"]).unwrap();
}

fn assert_connections_work(lab: &TestLab, streams: &mut [TcpStream]) {
    wait_in_sync(lab);
    for node in [1, 2].map(|it| lab.member(it)).into_iter().filter(|it| !it.has_exited()) {
        wait_until("the node has all sessions", || session_count(node) == CONNECTIONS);
        wait_until("a node is active", || active_node(node).is_some());
        assert!(!has_file(node));
    }
    streams.iter_mut().for_each(|stream| check_echo(stream, b"still there", WAIT_TIMEOUT).unwrap());
}

/// Fails if a shutdown of both nodes loses connections, in either boot order or after a simultaneous stop.
#[lab_test]
fn planned_shutdown_keeps_connections() {
    let (lab, _echo, mut streams) = start_pair("shutdown", false);
    let nodes = [1, 2].map(|it| lab.member(it));
    for boot_order in [[2, 1], [1, 2]] {
        nodes.iter().for_each(|node| assert_eq!(node.terminate().unwrap(), Some(0)));
        assert_eq!(nodes.map(has_file), [false, true]);
        for node in boot_order {
            start(lab.member(node));
            wait_in_sync(&lab);
        }
        assert_connections_work(&lab, &mut streams);
    }
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(move || node.terminate().unwrap());
        }
    });
    nodes.into_iter().for_each(start);
    assert_connections_work(&lab, &mut streams);
}

/// Fails if the witness counts as a running peer, if a second restart loses sessions that were not restored yet, or if
/// `session clear` misses such sessions.
#[lab_test]
fn survivor_keeps_sessions_until_cleared() {
    let (lab, _echo, mut streams) = start_pair("survivor", true);
    let survivor = lab.member(1);
    let restart = || {
        survivor.terminate().unwrap();
        start(survivor);
    };
    lab.member(2).kill().unwrap();
    restart();
    restart();
    assert_connections_work(&lab, &mut streams);
    restart();
    clear_sessions(survivor);
    wait_in_sync(&lab);
    assert_eq!(session_count(survivor), 0);
}

/// Node 2 stops during a partition, and so saves its sessions. Fails if it restores them although node 1 kept running.
#[lab_test]
fn running_peer_outdates_saved_sessions() {
    let (lab, _echo, _streams) = start_pair("outdated", false);
    let nodes = [1, 2].map(|it| lab.member(it));
    let set_cut =
        |cut| lab.change_link(1, 2, LinkChange { cut: Some(cut), ..LinkChange::NO_CHANGE }).unwrap();
    set_cut(true);
    nodes[1].terminate().unwrap();
    assert!(has_file(nodes[1]));
    clear_sessions(nodes[0]);
    set_cut(false);
    start(nodes[1]);
    wait_in_sync(&lab);
    assert_eq!((nodes.map(session_count), has_file(nodes[1])), ([0, 0], false));
    let log: String = std::fs::read_to_string(&nodes[1].plan().log_path).unwrap();
    assert!(log.contains("discarding the saved sessions"), "{log}");
}

/// Fails if the node without the file resets connections that its peer restores, or if it stays silent after a crash.
#[lab_test]
fn first_node_back_resets_only_after_crash() {
    let (lab, _echo, mut streams) = start_pair("first-back", false);
    let nodes = [1, 2].map(|it| lab.member(it));
    let send_through_first_node = |stream: &mut TcpStream| {
        start(nodes[0]);
        wait_until("node1 is active", || active_node(nodes[0]) == Some(1));
        stream.write_all(b"!").unwrap();
        wait_until("node1 drops the segment", || {
            nodes[0].run_checked(&["drops"]).unwrap().contains("tcp_no_session")
        });
    };
    nodes.iter().for_each(|node| assert_eq!(node.terminate().unwrap(), Some(0)));
    send_through_first_node(&mut streams[0]);
    start(nodes[1]);
    streams[0].read_exact(&mut [0]).unwrap();
    assert_connections_work(&lab, &mut streams);

    nodes.iter().for_each(|node| node.kill().unwrap());
    send_through_first_node(&mut streams[0]);
    assert_eq!(streams[0].read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}
