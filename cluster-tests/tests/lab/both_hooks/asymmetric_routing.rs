//! Tests asymmetric routing, in which replies pass through a different node from requests.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tidegate_lab::lab::{DEFAULT_POLICY, Routing};
use tidegate_lab::sys::{Netns, StopFlag};
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect, snmp_value};

use crate::common::replication::{local_sessions, start_synced_cluster, wait_in_sync};
use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, sleep, wait_for, wait_until};

/// A host behind the server, on a link with an MTU of 1,300.
struct SmallMtuHost(Netns);

impl SmallMtuHost {
    fn new(lab: &TestLab) -> SmallMtuHost {
        let (server, host) =
            (lab.server(), SmallMtuHost(Netns::new(format!("{}-behind", lab.server().name()))));
        host.0.create().unwrap();
        let netns_name = host.0.name();
        server
            .ip(&format!("link add narrow mtu 1300 type veth peer name eth0 mtu 1300 netns {netns_name}"))
            .unwrap();
        for (netns, device, host_number) in [(&server, "narrow", 1), (&host.0, "eth0", 2)] {
            netns.ip(&format!("address add 10.99.0.{host_number}/24 dev {device}")).unwrap();
            netns.ip(&format!("address add fd99::{host_number}/64 dev {device} nodad")).unwrap();
            netns.ip(&format!("link set {device} up")).unwrap();
        }
        host.0.ip("route add default via 10.99.0.1").unwrap();
        host.0.ip("route add default via fd99::1").unwrap();
        server.set_sysctl("net/ipv4/ip_forward", "1").unwrap();
        server.set_sysctl("net/ipv6/conf/all/forwarding", "1").unwrap();
        let plan = lab.plan();
        for node in &plan.nodes {
            let node = Netns::new(node.netns.clone());
            node.ip(&format!("route add 10.99.0.0/24 via {}", plan.server.ipv4)).unwrap();
            node.ip(&format!("route add fd99::/64 via {}", plan.server.ipv6)).unwrap();
        }
        host
    }
}

impl Drop for SmallMtuHost {
    fn drop(&mut self) {
        let _ = self.0.delete();
    }
}

/// Fails if the node that does not see the upload drops a router's Packet Too Big error, which stalls the
/// upload permanently.
#[lab_test]
fn uploads_discover_path_mtu() {
    let lab = start_synced_cluster("too-big", 2, |spec| spec.routing = Routing::Asymmetric);
    let host = SmallMtuHost::new(&lab);
    for address in ["10.99.0.2", "fd99::2"] {
        let address = SocketAddr::new(parse_ip(address), 7000);
        let _echo = TcpEcho::start(&host.0, address).unwrap();
        // The daemon learns a route shortly after the kernel installs it.
        let mut stream = wait_for("a connection", || connect(&lab.client(), address, WAIT_TIMEOUT).ok());
        check_echo(&mut stream, b"small", WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, &[7; 20_000], WAIT_TIMEOUT)
            .unwrap_or_else(|error| panic!("{address}: {error}"));
    }
    assert_eq!(lab.member(2).drop_count("icmp_error_unmatched").unwrap(), 0);
}

/// Fails if a reply is matched to the previous connection with the same ports, so that every second
/// connection needs a retransmission.
#[lab_test]
fn reused_port_connects_without_retransmission() {
    const CONNECTIONS: u64 = 30;
    let lab = start_synced_cluster("again", 2, |spec| spec.routing = Routing::Asymmetric);
    let (client, server) = (lab.client(), lab.server());
    client.set_sysctl("net/ipv4/ip_local_port_range", "40000 40000").unwrap();
    let total_retransmissions = || {
        let retransmissions_in =
            |netns: &Netns| snmp_value(&netns.read_proc_net("snmp").unwrap(), "Tcp:", "RetransSegs").unwrap();
        retransmissions_in(&client) + retransmissions_in(&server)
    };
    for address in [lab.server_v4(7000), lab.server_v6(7000)] {
        let _echo = TcpEcho::start(&server, address).unwrap();
        let before = total_retransmissions();
        for _ in 0..CONNECTIONS {
            let try_connect = || connect(&client, address, WAIT_TIMEOUT).ok();
            let mut stream = wait_for("the port is free again", try_connect);
            check_echo(&mut stream, b"again", WAIT_TIMEOUT).unwrap();
            enable_reset_on_close(&stream);
        }
        let retransmitted = total_retransmissions() - before;
        assert!(retransmitted < CONNECTIONS / 4, "{retransmitted} segments were repeated for {address}");
    }
}

/// Makes the stream send a RST when it is dropped, so that its port does not enter TIME-WAIT.
fn enable_reset_on_close(stream: &TcpStream) {
    let linger = nix::libc::linger { l_onoff: 1, l_linger: 0 };
    setsockopt(stream, sockopt::Linger, &linger).unwrap();
}

/// Fails if the first or a later echo reply matches no session on the return node.
#[lab_test]
fn pings_are_answered() {
    let lab = start_synced_cluster("ping", 2, |spec| spec.routing = Routing::Asymmetric);
    let plan = lab.plan();
    for address in [&plan.server.ipv4, &plan.server.ipv6] {
        let mut ping = lab.client().command("ping");
        let output = ping.args(["-c", "5", "-i", "0.3", "-W", "5", address]).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains(" 5 received"), "{stdout}");
    }
}

/// Fails if a listing lacks the packets of the node that does not own the session, or if a restarted node loses or
/// repeats counts.
#[lab_test]
fn totals_are_current_and_survive_a_rolling_restart() {
    let lab = start_synced_cluster("totals", 3, |spec| {
        spec.routing = Routing::Asymmetric;
        spec.policy = Some(DEFAULT_POLICY.replace("[replication]\n", "[replication]\npark_ms = 900\n"));
    });
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    let socket = lab.client().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    for round in 1..=4 {
        for _ in 0..20 {
            sleep(Duration::from_millis(20));
            socket.send_to(b"query", lab.server_v4(7000)).unwrap();
            socket.recv(&mut [0; 8]).unwrap();
        }
        let id = local_sessions(lab.member(3), &[])[0]["id"].as_str().unwrap().to_owned();
        let session = lab.member(3).json(&["session", "show", &id]).unwrap();
        assert_eq!(
            ["forward", "reply"].map(|it| session[it]["packets"].as_u64()),
            [Some(20 * u64::from(round)); 2]
        );
        if round <= 3 {
            lab.member(round).terminate().unwrap();
            lab.member(round).start(&StopFlag::default()).unwrap();
            wait_in_sync(&lab);
        }
    }
}

#[lab_test]
fn status_names_min_age_when_it_breaks_replies() {
    let lab = start_synced_cluster("min-age", 2, |spec| {
        spec.routing = Routing::Asymmetric;
        spec.policy = Some(DEFAULT_POLICY.replace("[replication]\n", "[replication]\nmin_age_s = 10\n"));
    });
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    wait_until("status names the setting", || {
        assert!(connect(&lab.client(), lab.server_v4(7000), Duration::from_millis(200)).is_err());
        lab.member(1).status().unwrap()["degraded"].to_string().contains("min_age_s")
    });
    assert_eq!(tidegate_lab::lab::http_get(&lab.member(1).netns(), "/readyz").unwrap().0, 200);
}

/// The client reaches the inside address of node 2 through node 1, and node 2 replies directly.
#[lab_test]
fn connection_to_another_node_becomes_established() {
    let lab = start_synced_cluster("to-peer", 2, |_| ());
    let address = SocketAddr::new(parse_ip("10.81.2.2"), 7000);
    let _echo = TcpEcho::start(&lab.member(2).netns(), address).unwrap();
    wait_until("node 1 knows the address", || {
        let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, b"login", WAIT_TIMEOUT).unwrap();
        local_sessions(lab.member(1), &[]).iter().any(|it| it["state"] == "established")
    });
}
