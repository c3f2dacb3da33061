//! Tests packets that wait for other nodes: replies that arrive before their session's replica (parking), and
//! first packets that are held until the session is replicated (`setup_ack`).

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing};
use tidegate_lab::policies;
use tidegate_lab::traffic::{TcpEcho, UdpEcho, connect, exchange, udp_flows};

use crate::common::cluster::apply;
use crate::common::repl::{replicating, wait_in_sync, wait_verified};
use crate::common::{PATIENCE, TestLab, now, pause, until};

/// Server UDP ports whose flows wait for no peer, one peer and all peers.
const NONE: u16 = 7200;
const ONE: u16 = 7201;
const ALL: u16 = 7202;
/// Number of flows in each phase of a test.
const FLOWS: u16 = 20;
/// The `setup_ack` timeout. It is shorter than the 5 s of silence after which a cut link is considered down.
const HELD: Duration = Duration::from_millis(2_000);

/// Returns the default policy with `setup_ack` rules for the ports above, and a long `park_ms`.
fn policy(on_timeout: &str) -> String {
    let mut waiting = String::new();
    for (port, ack) in [(ONE, "one"), (ALL, "all")] {
        let name = format!("wait-{ack}");
        policies::application(&mut waiting, &name, "udp", port);
        policies::rule(&mut waiting, &name, ["any", "any", &name], "permit");
        waiting += &format!("setup_ack = \"{ack}\"\n");
    }
    let settings = format!(
        "[replication]\npark_ms = 1000\nsetup_ack_timeout_ms = {}\nsetup_ack_on_timeout = \"{on_timeout}\"\n",
        HELD.as_millis()
    );
    let text = DEFAULT_POLICY.replace("[replication]\n", &settings);
    assert_ne!(text, DEFAULT_POLICY);
    let (head, tail) = text.split_at(text.rfind("[[rule]]").unwrap());
    format!("{head}{waiting}\n{tail}")
}

/// Builds three nodes. Requests pass through node 1, replies through node 2, and node 3 only stores replicas.
fn asymmetric(test: &str) -> (TestLab, [UdpEcho; 3]) {
    let lab = replicating(test, 3, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(policy("release")));
    });
    let echoes = [NONE, ONE, ALL].map(|port| UdpEcho::start(&lab.server(), lab.server_v4(port)).unwrap());
    // Resolve all neighbours now, so that no later packet waits for resolution.
    assert_eq!(lab.answered(lab.server_v4(NONE), flows(0)), usize::from(FLOWS));
    (lab, echoes)
}

/// Returns the client ports for one phase of a test.
fn flows(part: u16) -> Range<u16> {
    20_000 + 100 * part..20_000 + 100 * part + FLOWS
}

/// Sends one datagram per flow, without retries. Returns the number of replies and the elapsed time.
fn once(lab: &TestLab, to: SocketAddr, part: u16, patience: Duration) -> (usize, Duration) {
    let start = now();
    let answered = udp_flows(&lab.client(), to, flows(part), 1, patience).unwrap();
    (answered.len(), start.elapsed())
}

fn sync_status(member: LabMember<'_>) -> Value {
    member.json(&["sync", "status"]).unwrap()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} where a number belongs"))
}

/// A baseline of one node's counters of parked and held packets.
struct WaitedCounts<'a>(LabMember<'a>, Value);

impl<'a> WaitedCounts<'a> {
    fn at(member: LabMember<'a>) -> WaitedCounts<'a> {
        WaitedCounts(member, sync_status(member)["waited_packets"].clone())
    }

    fn since<const N: usize>(&self, names: [&str; N]) -> [u64; N] {
        let counts = sync_status(self.0)["waited_packets"].clone();
        let metrics = self.0.metrics().unwrap();
        names.map(|name| {
            let count = number(&counts[name]);
            let scraped = metrics.sum("tidegate_waiting_packets_total", &[("result", name)]).unwrap();
            assert!(scraped as u64 >= count, "{name}: {count} in `sync status`, {scraped} in the metrics");
            count - number(&self.1[name])
        })
    }
}

/// Fails if an early reply is dropped, is not released when its session arrives, or is parked for longer than
/// `park_ms`, or if `sync status` does not show it.
#[lab_test]
fn answers_that_overtake_their_session_wait_for_it() {
    let (lab, _echoes) = asymmetric("early");
    let (client, udp) = (lab.client(), lab.server_v4(NONE));
    lab.link(1, 2, LinkChange { delay_ms: Some(150.0), ..LinkChange::NOTHING }).unwrap();
    let at_2 = WaitedCounts::at(lab.at(2));
    let (answered, _) = once(&lab, udp, 1, PATIENCE);
    assert_eq!(answered, usize::from(FLOWS), "each was sent once");
    let address = lab.server_v4(7000);
    let _tcp = TcpEcho::start(&lab.server(), address).unwrap();
    for _ in 0..3 {
        let mut stream = connect(&client, address, PATIENCE).unwrap();
        exchange(&mut stream, b"over two nodes", PATIENCE).unwrap();
    }
    let [parked, delivered, expired, undelivered] =
        at_2.since(["parked", "park_delivered", "park_expired", "park_undelivered"]);
    assert!(parked > 0, "no answer was faster than its session");
    assert_eq!((delivered, expired, undelivered), (parked, 0, 0));
    assert_eq!(lab.at(2).drops("tcp_no_session").unwrap(), 0);

    // With the link cut no session arrives, so parked packets must expire.
    lab.link(1, 2, LinkChange::CUT).unwrap();
    let mut ports = 30_000..;
    until("an early packet in `sync status`", || {
        udp_flows(&client, udp, ports.next(), 1, Duration::ZERO).unwrap();
        number(&sync_status(lab.at(2))["parked_packets"]) > 0
    });
    until("its time is over", || at_2.since(["park_expired"]) > [0]);
    until("nothing waits", || number(&sync_status(lab.at(2))["parked_packets"]) == 0);
    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    wait_verified(lab.at(1));
}

/// Fails if a first packet leaves before the required peers have its session, waits for more peers than
/// required, or is not handled according to `setup_ack_on_timeout`. Also fails if `sync status` does not show
/// it.
#[lab_test]
fn first_packets_wait_until_other_nodes_hold_their_session() {
    let (lab, _echoes) = asymmetric("held");
    let of = |port: u16| lab.server_v4(port);
    let all = u64::from(FLOWS);
    let (at_1, at_2) = (WaitedCounts::at(lab.at(1)), WaitedCounts::at(lab.at(2)));
    let counted = || at_1.since(["setup_held", "setup_timeouts", "setup_not_held"]);

    // Node 2's acknowledgement takes a full round trip, so no reply can arrive before its session.
    lab.link(1, 2, LinkChange { delay_ms: Some(100.0), ..LinkChange::NOTHING }).unwrap();
    let (answered, took) = once(&lab, of(ALL), 1, PATIENCE);
    assert_eq!(answered, usize::from(FLOWS));
    assert!(took >= Duration::from_millis(200), "answered within {took:?}");
    assert_eq!((counted(), at_2.since(["parked"])), ([all, 0, 0], [0]));
    let (answered, _) = once(&lab, of(NONE), 2, PATIENCE);
    assert_eq!((answered, counted()), (usize::from(FLOWS), [all, 0, 0]), "whose rule names none");

    // Node 3 receives nothing from node 1, but all nodes still consider it alive.
    lab.heal_links().unwrap();
    lab.link(1, 3, LinkChange::CUT).unwrap();
    let (answered, _) = once(&lab, of(ONE), 3, PATIENCE);
    assert_eq!((answered, counted()), (usize::from(FLOWS), [2 * all, 0, 0]), "node2 is one");
    let (answered, took) = std::thread::scope(|scope| {
        let flows = scope.spawn(|| once(&lab, of(ALL), 4, PATIENCE));
        until("held packets in `sync status`", || number(&sync_status(lab.at(1))["held_packets"]) == all);
        flows.join().unwrap()
    });
    assert_eq!((answered, counted()), (usize::from(FLOWS), [3 * all, all, 0]), "released");
    assert!(took >= HELD, "released after {took:?}");

    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    // A link consists of two connections, and an idle one may stay silent for as long again as the cut
    // lasted. Without this pause, the next cut would extend the silence, and node 3 would be considered down
    // while its acknowledgements are awaited.
    pause(Duration::from_secs(5));
    until("node3 acknowledges", || {
        let peers = sync_status(lab.at(1))["peers"].take();
        let is_through = |peer: &Value| peer["connected"] == true && peer["pending_batches"] == 0;
        peers.as_array().is_some_and(|peers| peers.len() == 2 && peers.iter().all(is_through))
    });
    apply(lab.at(1), &policy("drop"), &[]).unwrap();
    lab.link(1, 3, LinkChange::CUT).unwrap();
    let (answered, _) = once(&lab, of(ALL), 5, HELD + Duration::from_secs(1));
    until("their time is over", || counted() == [4 * all, 2 * all, 0]);
    assert_eq!((answered, lab.at(1).drops("setup_unacknowledged").unwrap()), (0, all));
    let (answered, _) = once(&lab, of(ONE), 6, PATIENCE);
    assert_eq!((answered, counted()), (usize::from(FLOWS), [5 * all, 2 * all, 0]));
    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    wait_verified(lab.at(1));
    let dropped = format!("{}-{}", flows(5).start, flows(5).end - 1);
    for node in [1, 2, 3] {
        let left = lab.at(node).sessions(&["--local", "--protocol", "udp", "--source-port", &dropped]);
        assert_eq!(left.unwrap(), Vec::<Value>::new(), "node{node}: half made");
    }
}
