//! Tests NAT64 between the lab's client, which uses only IPv6, and the server's IPv4 address.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, UdpSocket};

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect};

use crate::common::cluster::start_cluster;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::{local_sessions, wait_in_sync};
use crate::common::{
    ATTEMPT_TIMEOUT, TestLab, WAIT_TIMEOUT, parse_ip, set_server_link_mtu, start_lab, wait_for, wait_until,
};

const SERVER: &str = "fd81:64::10.81.2.10";

fn policy(address: &str, tables: &str) -> Option<String> {
    Some(format!(
        "{DEFAULT_POLICY}{tables}\n\
         [[nat64]]\nname = 'lan'\nfrom = 'outside'\nprefix = 'fd81:64::/96'\naddress = '{address}'\n"
    ))
}

fn server(port: u16) -> SocketAddr {
    SocketAddr::new(parse_ip(SERVER), port)
}

fn open_connections(lab: &TestLab) -> Vec<TcpStream> {
    (0..10).map(|_| connect(&lab.client(), server(7000), WAIT_TIMEOUT).unwrap()).collect()
}

fn assert_echoes(streams: &mut [TcpStream], context: &str) {
    for stream in streams {
        check_echo(stream, &[0x42; 30_000], WAIT_TIMEOUT)
            .unwrap_or_else(|error| panic!("{context}: {error}"));
    }
}

/// Fails if a protocol, a fragment or an ICMP error is not translated, or if the operator cannot see
/// the IPv4 side.
#[lab_test]
fn ipv6_client_reaches_ipv4_server() {
    let lab = start_lab("nat64", |spec| {
        (spec.policy, spec.queues) = (policy("interface", ""), 4);
    });
    let ping = |arguments: &[&str]| {
        let all_arguments = [&["-n", "-c", "1", "-W", "20"], arguments, &[SERVER]].concat();
        run_in(Some(&lab.client()), "ping", &all_arguments).unwrap().stdout
    };
    assert!(ping(&[]).contains("ttl=63"));
    assert!(ping(&["-t", "1"]).contains("Time exceeded"));

    let receiver = lab.server().run(|| UdpSocket::bind(lab.server_v4(7))).unwrap().unwrap();
    let sender = lab.client().run(|| UdpSocket::bind("[::]:4000")).unwrap().unwrap();
    [&receiver, &sender].iter().for_each(|socket| socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap());
    let mut buffer = [0; 5_000];
    for len in [1, 1_452, 4_000] {
        sender.send_to(&buffer[..len], server(7)).unwrap();
        assert_eq!(receiver.recv_from(&mut buffer).unwrap(), (len, "10.81.2.1:4000".parse().unwrap()));
        receiver.send_to(&buffer[..len], "10.81.2.1:4000").unwrap();
        assert_eq!(sender.recv_from(&mut buffer).unwrap(), (len, server(7)));
    }
    sender.connect(server(8)).unwrap();
    sender.send(b"?").unwrap();
    assert_eq!(sender.recv(&mut buffer).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    let mut streams = open_connections(&lab);
    assert_echoes(&mut streams, "at the start");
    set_server_link_mtu(&lab, 1_400);
    assert_echoes(&mut streams, "with a smaller MTU");
    assert!(lab.client().ip(&format!("route get {SERVER}")).unwrap().contains("mtu 1420"));

    let filter = ["--protocol", "udp", "--source-prefix", "fd81:1::10", "--destination-prefix", "10.81.2.10"];
    let listed = lab.tidegate(&[&["session", "list"], &filter[..]].concat()).unwrap().stdout;
    assert!(
        ["[fd81:1::10]:4000", "10.81.2.1:4000", "10.81.2.10:7"].iter().all(|it| listed.contains(it)),
        "{listed}"
    );
    let explained = lab.tidegate(&["explain", "tcp", "fd81:1::10", "10.81.2.10:443"]).unwrap();
    assert!(explained.stderr.contains("fd81:64::a51:20a"), "{explained:?}");
}

/// Fails if a connection or a public UDP port is lost in a crash, a resync, a switchover or a restart of both nodes.
#[lab_test]
fn connections_survive_every_failover() {
    let lab = start_cluster("nat64pair", 2, true, |spec| {
        (spec.routing, spec.policy) = (Routing::Virtual, policy("group", VIRTUAL_GROUP_TOML));
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    let mut streams = open_connections(&lab);
    let receiver = lab.server().run(|| UdpSocket::bind(lab.server_v4(3478))).unwrap().unwrap();
    let sender = lab.client().run(|| UdpSocket::bind("[::]:0")).unwrap().unwrap();
    [&receiver, &sender].iter().for_each(|socket| socket.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap());
    let public = wait_for("the server sees the client", || {
        sender.send_to(b"?", server(3478)).unwrap();
        receiver.recv_from(&mut [0; 8]).ok().map(|(_, from)| from)
    });
    let mut assert_survives = |event: &str| {
        assert_echoes(&mut streams, event);
        let mut buffer = [0; 64];
        wait_until(&format!("the server reaches the public port after {event}"), || {
            receiver.send_to(event.as_bytes(), public).unwrap();
            sender.recv(&mut buffer).is_ok_and(|len| buffer[..len] == *event.as_bytes())
        });
    };
    assert_survives("the start");
    wait_until("the standby has the sessions", || {
        local_sessions(lab.member(2), &["--destination-prefix", "10.81.2.10"]).len() == 11
    });

    lab.member(1).kill().unwrap();
    wait_until("node2 is active", || active_node(lab.member(2)) == Some(2));
    assert_survives("a crash");
    lab.member(1).start(&StopFlag::default()).unwrap();
    wait_in_sync(&lab);
    make_active(&lab, 1);
    assert_survives("a resync and a switchover");
    [2, 1].iter().for_each(|node| _ = lab.member(*node).terminate().unwrap());
    [1, 2].iter().for_each(|node| lab.member(*node).spawn().unwrap());
    wait_in_sync(&lab);
    assert_survives("a restart of both nodes");
}

/// Fails if a reply is lost because it reaches the other node before the session does.
#[lab_test]
fn replies_may_use_the_other_node() {
    let pool = "[[nat_pool]]\nname = 'shared'\naddresses = '198.51.100.1'\n";
    let lab = start_cluster("nat64asym", 2, false, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, policy("shared", pool));
    });
    wait_in_sync(&lab);
    let _udp_echo = UdpEcho::start(&lab.server(), lab.server_v4(5300)).unwrap();
    assert_eq!(lab.count_answered_flows(server(5300), 20_000..20_100), 100);
    let _tcp_echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    assert_echoes(&mut open_connections(&lab), "asymmetric");
}
