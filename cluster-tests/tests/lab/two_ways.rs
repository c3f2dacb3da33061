//! Tests asymmetric routing, in which replies pass through a different node from requests.

use std::net::{SocketAddr, TcpStream};

use nix::sys::socket::{setsockopt, sockopt};
use tidegate_lab::lab::Routing;
use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::{TcpEcho, connect, exchange, snmp_value};

use crate::common::repl::replicating;
use crate::common::{PATIENCE, TestLab, eventually, ip};

/// A host behind the server, on a link with an MTU of 1,300.
struct Behind(Netns);

impl Behind {
    fn new(lab: &TestLab) -> Behind {
        let (server, behind) = (lab.server(), Behind(Netns::new(format!("{}-behind", lab.server().name()))));
        behind.0.create().unwrap();
        let far = behind.0.name();
        server
            .ip(&format!("link add narrow mtu 1300 type veth peer name eth0 mtu 1300 netns {far}"))
            .unwrap();
        for (netns, device, end) in [(&server, "narrow", 1), (&behind.0, "eth0", 2)] {
            netns.ip(&format!("address add 10.99.0.{end}/24 dev {device}")).unwrap();
            netns.ip(&format!("address add fd99::{end}/64 dev {device} nodad")).unwrap();
            netns.ip(&format!("link set {device} up")).unwrap();
        }
        behind.0.ip("route add default via 10.99.0.1").unwrap();
        behind.0.ip("route add default via fd99::1").unwrap();
        server.set_sysctl("net/ipv4/ip_forward", "1").unwrap();
        server.set_sysctl("net/ipv6/conf/all/forwarding", "1").unwrap();
        let plan = lab.plan();
        for node in &plan.nodes {
            let node = Netns::new(node.netns.clone());
            node.ip(&format!("route add 10.99.0.0/24 via {}", plan.server.ipv4)).unwrap();
            node.ip(&format!("route add fd99::/64 via {}", plan.server.ipv6)).unwrap();
        }
        behind
    }
}

impl Drop for Behind {
    fn drop(&mut self) {
        let _ = self.0.delete();
    }
}

/// Fails if the node that does not see the upload drops a router's Packet Too Big error, which stalls the
/// upload permanently.
#[lab_test]
fn uploads_find_the_size_of_their_path() {
    let lab = replicating("too-big", 2, |spec| spec.routing = Routing::Asymmetric);
    let behind = Behind::new(&lab);
    for address in ["10.99.0.2", "fd99::2"] {
        let address = SocketAddr::new(ip(address), 7000);
        let _echo = TcpEcho::start(&behind.0, address).unwrap();
        // The daemon learns a route shortly after the kernel installs it.
        let mut stream = eventually("a connection", || connect(&lab.client(), address, PATIENCE).ok());
        exchange(&mut stream, b"small", PATIENCE).unwrap();
        exchange(&mut stream, &[7; 20_000], PATIENCE).unwrap_or_else(|error| panic!("{address}: {error}"));
    }
    assert_eq!(lab.at(2).drops("icmp_error_unmatched").unwrap(), 0);
}

/// Fails if a reply is matched to the previous connection with the same ports, so that every second
/// connection needs a retransmission.
#[lab_test]
fn a_port_that_is_used_again_is_answered_at_once() {
    const CONNECTIONS: u64 = 30;
    let lab = replicating("again", 2, |spec| spec.routing = Routing::Asymmetric);
    let (client, server) = (lab.client(), lab.server());
    client.set_sysctl("net/ipv4/ip_local_port_range", "40000 40000").unwrap();
    let repeated = || {
        let of = |netns: &Netns| snmp_value(&netns.proc_net("snmp").unwrap(), "Tcp:", "RetransSegs").unwrap();
        of(&client) + of(&server)
    };
    for address in [lab.server_v4(7000), lab.server_v6(7000)] {
        let _echo = TcpEcho::start(&server, address).unwrap();
        let before = repeated();
        for _ in 0..CONNECTIONS {
            let connection = || connect(&client, address, PATIENCE).ok();
            let mut stream = eventually("the port is free again", connection);
            exchange(&mut stream, b"again", PATIENCE).unwrap();
            reset(&stream);
        }
        let repeated = repeated() - before;
        assert!(repeated < CONNECTIONS / 4, "{repeated} segments were repeated for {address}");
    }
}

/// Makes the stream send a RST when it is dropped, so that its port does not enter TIME-WAIT.
fn reset(stream: &TcpStream) {
    let linger = nix::libc::linger { l_onoff: 1, l_linger: 0 };
    setsockopt(stream, sockopt::Linger, &linger).unwrap();
}

/// Fails if the first or a later echo reply matches no session on the return node.
#[lab_test]
fn pings_are_answered() {
    let lab = replicating("ping", 2, |spec| spec.routing = Routing::Asymmetric);
    let plan = lab.plan();
    for address in [&plan.server.ipv4, &plan.server.ipv6] {
        let mut ping = lab.client().command("ping");
        let output = ping.args(["-c", "5", "-i", "0.3", "-W", "5", address]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains(" 5 received"), "{said}");
    }
}
