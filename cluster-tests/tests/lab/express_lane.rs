//! Tests the XDP fast path with live flows (`docs/internals/express-lane.md`). Like the userspace engine, it
//! must fail closed, apply policy and route changes, and count every packet. `dataplane/xdp/tests/express.rs`
//! tests which packets it forwards.

use std::net::UdpSocket;
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabSpec};
use tidegate_lab::sys::{Netns, Stop, run_in};
use tidegate_lab::traffic::{Pulse, UdpEcho, paced_churn};

use crate::common::load::{TCP_PORT, uses_the_lane};
use crate::common::repl::{held, replicating};
use crate::common::{PATIENCE, TestLab, lab, narrow, pause, until};

const EVERY: Duration = Duration::from_millis(1);
/// The XDP fast path stops forwarding at most this long after the daemon stalls.
const LEASE: Duration = Duration::from_millis(100);
/// Longer than any packet takes to arrive.
const SILENCE: Duration = Duration::from_millis(500);

/// Builds a lab with the XDP fast path enabled on both interfaces.
fn express(test: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    lab(test, |spec| {
        spec.express = true;
        // Force it on, because Debian 12's kernel does not report that the veth peers accept redirected
        // frames.
        spec.node_extra = "[express]\nmode = \"on\"\n".to_owned();
        adjust(spec);
    })
}

fn pulse(lab: &TestLab) -> Pulse {
    let pulse = Pulse::start(&lab.client(), &lab.server(), lab.server_v4(4000), EVERY).unwrap();
    uses_the_lane(lab, 1);
    pulse
}

/// Fails if the XDP fast path outlives its daemon, so that datagrams sent after the lease expired still
/// arrive.
#[lab_test]
fn a_daemon_that_hangs_or_is_killed_forwards_nothing_more() {
    let lab = express("lease", |_| ());
    let pulse = pulse(&lab);
    lab.at(1).freeze().unwrap();
    pause(LEASE);
    assert!(pulse.go_on(SILENCE).is_err(), "it forwards while its daemon stands still");
    lab.at(1).thaw().unwrap();
    pulse.go_on(PATIENCE).unwrap();
    uses_the_lane(&lab, 1);
    lab.at(1).kill().unwrap();
    pause(LEASE);
    assert!(pulse.go_on(SILENCE).is_err(), "it forwards without its daemon");
    lab.at(1).start(&Stop::default()).unwrap();
    pulse.go_on(PATIENCE).unwrap();
    uses_the_lane(&lab, 1);
}

/// Fails if a denied or cleared flow continues on the XDP fast path, or if a flow that the new policy still
/// permits is ended.
#[lab_test]
fn a_new_policy_holds_for_flows_in_the_lane() {
    let lab = express("deny", |_| ());
    let (pulse, streams) = (pulse(&lab), lab.streams(lab.server_v4(TCP_PORT), 5, Duration::from_millis(2)));
    uses_the_lane(&lab, 1);
    let denied = DEFAULT_POLICY.replacen(
        "[[rule]]",
        "[[rule]]\nname = \"no-pulse\"\nfrom = \"outside\"\nto = \"inside\"\nsource = [\"any\"]\n\
         destination = [\"any\"]\napplication = [\"pulse\"]\naction = \"deny\"\n\n[[rule]]",
        1,
    ) + "\n[[application]]\nname = \"pulse\"\nprotocol = \"udp\"\ndestination_port = 4000\n";
    let reload = |text: &str| {
        std::fs::write(&lab.at(1).plan().policy, text).unwrap();
        lab.json(&["policy", "reload"]).unwrap();
    };
    reload(&denied);
    assert!(pulse.go_on(SILENCE).is_err(), "a denied flow goes on");
    streams.go_on(PATIENCE).unwrap();
    reload(DEFAULT_POLICY);
    pulse.go_on(PATIENCE).unwrap();
    assert_eq!(streams.broken(), Vec::<String>::new());
    uses_the_lane(&lab, 1);
    let id = || lab.sessions(&["--protocol", "udp"]).unwrap().first().map(|session| session["id"].clone());
    let before = id();
    lab.json(&["--yes", "session", "clear", "--protocol", "udp"]).unwrap();
    until("the flow has another session", || id().is_some_and(|now| Some(now) != before));
    uses_the_lane(&lab, 1);
}

/// Fails if fast path packets are missing from the session, interface or node counters.
#[lab_test]
fn every_packet_of_the_lane_counts() {
    const ROUNDS: u64 = 3_000;
    let lab = express("exact", |_| ());
    let server = lab.server_v4(4000);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let ports = || lab.json(&["port", "list"]).unwrap()["ports"].take();
    let before = ports();
    let exchanged = lab.client().run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(server)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        (0..ROUNDS).try_for_each(|number| {
            socket.send(&number.to_be_bytes())?;
            socket.recv(&mut [0; 8]).map(drop)
        })
    });
    exchanged.unwrap().unwrap();
    let session = &lab.sessions(&["--protocol", "udp", "--destination-port", "4000"]).unwrap()[0];
    for wing in ["forward", "reply"] {
        // 20 bytes of IP header, 8 of UDP header and 8 of payload.
        assert_eq!(
            (&session[wing]["packets"], &session[wing]["bytes"]),
            (&ROUNDS.into(), &(36 * ROUNDS).into())
        );
    }
    until("the node has counted them", || {
        let metrics = lab.metrics().unwrap();
        metrics.sum("tidegate_express_packets_total", &[]) > Some(1.9 * ROUNDS as f64)
            && metrics.sum("tidegate_forwarded_packets_total", &[]) >= Some(2.0 * ROUNDS as f64)
    });
    for (then, now) in before.as_array().unwrap().iter().zip(ports().as_array().unwrap()) {
        for way in ["rx_packets", "tx_packets"] {
            let counted = now[way].as_u64().unwrap() - then[way].as_u64().unwrap();
            assert!((ROUNDS..ROUNDS + 50).contains(&counted), "{way} of {}: {counted}", now["name"]);
        }
    }
}

/// Fails if the final ACKs and FINs of real connections need the userspace engine. Also fails if a close on
/// the XDP fast path is not replicated, which would leave the replica for minutes.
#[lab_test]
fn short_connections_close_in_the_lane_and_on_the_other_node() {
    const CONNECTIONS: u64 = 200;
    let lab = replicating("short", 2, |spec| {
        spec.express = true;
        spec.node_extra = "[express]\nmode = \"on\"\n".to_owned();
    });
    lab.route_via(1).unwrap();
    drop(pulse(&lab));
    let by_engine = || {
        let metrics = lab.at(1).metrics().unwrap();
        let packets = |name| metrics.sum(name, &[]).unwrap() as u64;
        packets("tidegate_forwarded_packets_total") - packets("tidegate_express_packets_total")
    };
    let (before, plan) = (by_engine(), lab.churn_plan(CONNECTIONS, 4, TCP_PORT..TCP_PORT + 1));
    let report = paced_churn(&lab.client(), &lab.server(), &plan, 500, &Stop::default()).unwrap();
    assert_eq!((report.completed, report.resets), (CONNECTIONS, 0), "{report:?}");
    for node in [1, 2] {
        until(&format!("node{node} has let them go"), || {
            held(lab.at(node), &["--protocol", "tcp"]).is_empty()
        });
    }
    let needed = by_engine() - before;
    assert!((2 * CONNECTIONS..3 * CONNECTIONS).contains(&needed), "the engine forwarded {needed} segments");
}

/// Fails if an offloaded flow keeps stale forwarding state, such as an old MAC address or MTU.
#[lab_test]
fn a_changed_way_holds_for_flows_in_the_lane() {
    let lab = express("ways", |_| ());
    let (node, server) = (lab.node(), lab.server());
    server.set_sysctl("net/ipv4/conf/eth0/arp_notify", "1").unwrap();
    let (pulse, streams) = (pulse(&lab), lab.streams(lab.server_v4(TCP_PORT), 5, Duration::from_millis(2)));
    let goes_on = |what: &str| {
        pulse.go_on(PATIENCE).unwrap_or_else(|error| panic!("{what}: {error}"));
        streams.go_on(PATIENCE).unwrap_or_else(|error| panic!("{what}: {error}"));
        uses_the_lane(&lab, 1);
    };
    server.ip("link set eth0 address 02:00:00:00:81:01").unwrap();
    goes_on("another MAC of the server");
    node.ip("link set outside address 02:00:00:00:81:02").unwrap();
    lab.client().ip("neigh flush dev eth0").unwrap();
    goes_on("another MAC of the node");
    narrow(&lab, 1280);
    goes_on("a smaller MTU");
    assert_eq!(streams.broken(), Vec::<String>::new());
}

/// Fails if frames are redirected to a veth peer that does not accept them, which would lose them all. Also
/// fails if frames lost before the kernel reports that change are not counted.
#[lab_test]
fn a_port_whose_far_end_takes_no_frames_stays_out_of_the_lane() {
    let lab = lab("deaf", |_| ());
    let ports = || lab.json(&["port", "list"]).unwrap()["ports"].take();
    let takes_part = |port: usize| ports()[port]["express"] == true;
    assert!(!takes_part(0) && !takes_part(1));
    assert!(ports()[0]["no_express"].as_str().unwrap().contains("gro on"), "it says what helps");
    let pulse = Pulse::start(&lab.client(), &lab.server(), lab.server_v4(4000), EVERY).unwrap();
    pause(SILENCE);
    assert_eq!(pulse.missing(), [0, 0]);
    // With only one eligible interface, no packet can use the XDP fast path.
    let set = |host: &Netns, gro: &str| {
        assert!(run_in(Some(host), "ethtool", &["-K", "eth0", "gro", gro]).unwrap().success);
    };
    set(&lab.client(), "on");
    until("the port takes part", || takes_part(0));
    assert_eq!(lab.sum("tidegate_express_packets_total", &[]), 0);
    set(&lab.server(), "on");
    uses_the_lane(&lab, 1);
    set(&lab.server(), "off");
    until("the port leaves", || !takes_part(1));
    pulse.go_on(PATIENCE).unwrap();
    let [lost, _] = pulse.missing();
    let drops = lab.json(&["drops"]).unwrap()["reasons"].take();
    let counted = drops.as_array().unwrap().iter().find(|it| it["reason"] == "port_transmit_full");
    assert_eq!(counted.unwrap()["packets"], lost);
}

/// Fails if batches of small frames are sent through AF_XDP instead of XDP batch transmit, if a frame is
/// truncated or mixed with another, if small frames overtake a large one, or if the last, partial batch is
/// not sent or is counted as lost.
#[lab_test]
fn batches_of_small_frames_arrive_whole_and_in_order() {
    let lab = express("small", |_| ());
    let (to, node) = (lab.server_v4(4000), lab.at(1));
    let server = lab.server().run(|| UdpSocket::bind(to).unwrap()).unwrap();
    nix::sys::socket::setsockopt(&server, nix::sys::socket::sockopt::RcvBufForce, &(16 << 20)).unwrap();
    server.set_read_timeout(Some(PATIENCE)).unwrap();
    let client = lab.client().run(|| UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    let mut room = [0; 1_500];
    // The server never replies, so the flow is not offloaded to the XDP fast path.
    client.send_to(b"neighbours", to).unwrap();
    server.recv(&mut room).unwrap();
    let devices = node.netns().ip("-o link show").unwrap();
    assert!(!devices.contains("trigger"), "other programs see its link: {devices}");
    // Frames of 42 to 256 bytes, and two of 257 bytes.
    let length = |n: usize| if n % 300 == 299 { 215 } else { n % 215 };
    let all: Vec<Vec<u8>> = (0..860).map(|n| (0..length(n)).map(|at| (n + at) as u8).collect()).collect();
    // Queue the frames while the daemon is paused, so that the worker finds full batches.
    node.freeze().unwrap();
    all.iter().for_each(|datagram| assert_eq!(client.send_to(datagram, to).unwrap(), datagram.len()));
    node.thaw().unwrap();
    for (n, sent) in all.iter().enumerate() {
        let length = server.recv(&mut room).unwrap();
        assert_eq!(&room[..length], sent, "datagram {n}");
    }
    let multiplied = || {
        let ports = lab.json(&["port", "list"]).unwrap();
        ports["ports"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|it| it["kernel_counters"]["multiplied"].as_u64())
            .sum::<u64>()
    };
    until("most of them have left by the multiplier", || multiplied() > 430);
    assert!(multiplied() < 860);
    assert_eq!(node.drops("port_transmit_full").unwrap(), 0);
}
