//! Tests packets that wait for other nodes: replies that arrive before their session's replica (parking), and
//! first packets that are held until the session is replicated (`setup_ack`).

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing};
use tidegate_lab::policies;
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect, probe_udp_flows};

use crate::common::cluster::apply_policy;
use crate::common::replication::{start_synced_cluster, wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, WAIT_TIMEOUT, now, sleep, wait_until};

/// Server UDP ports whose flows wait for no peer, one peer and all peers.
const ACK_NONE_PORT: u16 = 7200;
const ACK_ONE_PORT: u16 = 7201;
const ACK_ALL_PORT: u16 = 7202;
/// Number of flows in each phase of a test.
const FLOWS_PER_PHASE: u16 = 20;
/// The `setup_ack` timeout. It is shorter than the 5 s of silence after which a cut link is considered down.
const SETUP_ACK_TIMEOUT: Duration = Duration::from_millis(2_000);

/// Returns the default policy with `setup_ack` rules for the ports above, and a long `park_ms`.
fn setup_ack_policy(on_timeout: &str) -> String {
    let mut ack_rules = String::new();
    for (port, ack) in [(ACK_ONE_PORT, "one"), (ACK_ALL_PORT, "all")] {
        let name = format!("wait-{ack}");
        policies::append_application(&mut ack_rules, &name, "udp", port);
        policies::append_rule(&mut ack_rules, &name, ["any", "any", &name], "permit");
        ack_rules += &format!("setup_ack = \"{ack}\"\n");
    }
    let settings = format!(
        "[replication]\npark_ms = 1000\nsetup_ack_timeout_ms = {}\nsetup_ack_on_timeout = \"{on_timeout}\"\n",
        SETUP_ACK_TIMEOUT.as_millis()
    );
    let text = DEFAULT_POLICY.replace("[replication]\n", &settings);
    assert_ne!(text, DEFAULT_POLICY);
    let (head, tail) = text.split_at(text.rfind("[[rule]]").unwrap());
    format!("{head}{ack_rules}\n{tail}")
}

/// Builds three nodes. Requests pass through node 1, replies through node 2, and node 3 only stores replicas.
fn asymmetric_lab(test: &str) -> (TestLab, [UdpEcho; 3]) {
    let lab = start_synced_cluster(test, 3, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(setup_ack_policy("release")));
    });
    let echoes = [ACK_NONE_PORT, ACK_ONE_PORT, ACK_ALL_PORT]
        .map(|port| UdpEcho::start(&lab.server(), lab.server_v4(port)).unwrap());
    // Resolve all neighbours now, so that no later packet waits for resolution.
    assert_eq!(
        lab.count_answered_flows(lab.server_v4(ACK_NONE_PORT), client_ports(0)),
        usize::from(FLOWS_PER_PHASE)
    );
    (lab, echoes)
}

/// Returns the client ports for one phase of a test.
fn client_ports(phase: u16) -> Range<u16> {
    20_000 + 100 * phase..20_000 + 100 * phase + FLOWS_PER_PHASE
}

/// Sends one datagram per flow, without retries. Returns the number of replies and the elapsed time.
fn send_once(lab: &TestLab, to: SocketAddr, phase: u16, timeout: Duration) -> (usize, Duration) {
    let start = now();
    let answered = probe_udp_flows(&lab.client(), to, client_ports(phase), 1, timeout).unwrap();
    (answered.len(), start.elapsed())
}

fn sync_status(member: LabMember<'_>) -> Value {
    member.get("/v1/sync").unwrap()
}

fn expect_u64(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} where a number belongs"))
}

/// A baseline of one node's counters of parked and held packets.
struct WaitCounterBaseline<'a>(LabMember<'a>, Value);

impl<'a> WaitCounterBaseline<'a> {
    fn capture(member: LabMember<'a>) -> WaitCounterBaseline<'a> {
        WaitCounterBaseline(member, sync_status(member)["waited_packets"].clone())
    }

    fn deltas<const N: usize>(&self, names: [&str; N]) -> [u64; N] {
        let counts = sync_status(self.0)["waited_packets"].clone();
        let metrics = self.0.metrics().unwrap();
        names.map(|name| {
            let count = expect_u64(&counts[name]);
            let scraped = metrics.sum("tidegate_waiting_packets_total", &[("result", name)]).unwrap();
            assert!(scraped as u64 >= count, "{name}: {count} in `sync status`, {scraped} in the metrics");
            count - expect_u64(&self.1[name])
        })
    }
}

/// Fails if an early reply is dropped, is not released when its session arrives, or is parked for longer than
/// `park_ms`, or if `sync status` does not show it.
#[lab_test]
fn early_replies_are_parked_until_replica_arrives() {
    let (lab, _echoes) = asymmetric_lab("early");
    let (client, udp) = (lab.client(), lab.server_v4(ACK_NONE_PORT));
    lab.change_link(1, 2, LinkChange { delay_ms: Some(150.0), ..LinkChange::NO_CHANGE }).unwrap();
    let node2_counters = WaitCounterBaseline::capture(lab.member(2));
    let (answered, _) = send_once(&lab, udp, 1, WAIT_TIMEOUT);
    assert_eq!(answered, usize::from(FLOWS_PER_PHASE), "each was sent once");
    let address = lab.server_v4(7000);
    let _tcp = TcpEcho::start(&lab.server(), address).unwrap();
    for _ in 0..3 {
        let mut stream = connect(&client, address, WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, b"over two nodes", WAIT_TIMEOUT).unwrap();
    }
    let [parked, delivered, expired, undelivered] =
        node2_counters.deltas(["parked", "park_delivered", "park_expired", "park_undelivered"]);
    assert!(parked > 0, "no answer was faster than its session");
    assert_eq!((delivered, expired, undelivered), (parked, 0, 0));
    assert_eq!(lab.member(2).drop_count("tcp_no_session").unwrap(), 0);

    // With the link cut no session arrives, so parked packets must expire.
    lab.change_link(1, 2, LinkChange::CUT).unwrap();
    let mut ports = 30_000..;
    wait_until("an early packet in `sync status`", || {
        probe_udp_flows(&client, udp, ports.next(), 1, Duration::ZERO).unwrap();
        expect_u64(&sync_status(lab.member(2))["parked_packets"]) > 0
    });
    wait_until("its time is over", || node2_counters.deltas(["park_expired"]) > [0]);
    wait_until("nothing waits", || expect_u64(&sync_status(lab.member(2))["parked_packets"]) == 0);
    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    wait_sessions_verified(lab.member(1));
}

/// Fails if a first packet leaves before the required peers have its session, waits for more peers than
/// required, or is not handled according to `setup_ack_on_timeout`. Also fails if `sync status` does not show
/// it.
#[lab_test]
fn setup_ack_holds_first_packet_until_replicated() {
    let (lab, _echoes) = asymmetric_lab("held");
    let server_address = |port: u16| lab.server_v4(port);
    let flow_count = u64::from(FLOWS_PER_PHASE);
    let (node1_counters, node2_counters) =
        (WaitCounterBaseline::capture(lab.member(1)), WaitCounterBaseline::capture(lab.member(2)));
    let setup_counts = || node1_counters.deltas(["setup_held", "setup_timeouts", "setup_not_held"]);

    // Node 2's acknowledgement takes a full round trip, so no reply can arrive before its session.
    lab.change_link(1, 2, LinkChange { delay_ms: Some(100.0), ..LinkChange::NO_CHANGE }).unwrap();
    let (answered, elapsed) = send_once(&lab, server_address(ACK_ALL_PORT), 1, WAIT_TIMEOUT);
    assert_eq!(answered, usize::from(FLOWS_PER_PHASE));
    assert!(elapsed >= Duration::from_millis(200), "answered within {elapsed:?}");
    assert_eq!((setup_counts(), node2_counters.deltas(["parked"])), ([flow_count, 0, 0], [0]));
    let (answered, _) = send_once(&lab, server_address(ACK_NONE_PORT), 2, WAIT_TIMEOUT);
    assert_eq!(
        (answered, setup_counts()),
        (usize::from(FLOWS_PER_PHASE), [flow_count, 0, 0]),
        "whose rule names none"
    );

    // Node 3 receives nothing from node 1, but all nodes still consider it alive.
    lab.heal_links().unwrap();
    lab.change_link(1, 3, LinkChange::CUT).unwrap();
    let (answered, _) = send_once(&lab, server_address(ACK_ONE_PORT), 3, WAIT_TIMEOUT);
    assert_eq!(
        (answered, setup_counts()),
        (usize::from(FLOWS_PER_PHASE), [2 * flow_count, 0, 0]),
        "node2 is one"
    );
    let (answered, elapsed) = std::thread::scope(|scope| {
        let sender = scope.spawn(|| send_once(&lab, server_address(ACK_ALL_PORT), 4, WAIT_TIMEOUT));
        wait_until("held packets in `sync status`", || {
            expect_u64(&sync_status(lab.member(1))["held_packets"]) == flow_count
        });
        sender.join().unwrap()
    });
    assert_eq!(
        (answered, setup_counts()),
        (usize::from(FLOWS_PER_PHASE), [3 * flow_count, flow_count, 0]),
        "released"
    );
    assert!(elapsed >= SETUP_ACK_TIMEOUT, "released after {elapsed:?}");

    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    // A link consists of two connections, and an idle one may stay silent for as long again as the cut
    // lasted. Without this pause, the next cut would extend the silence, and node 3 would be considered down
    // while its acknowledgements are awaited.
    sleep(Duration::from_secs(5));
    wait_until("node3 acknowledges", || {
        let peers = sync_status(lab.member(1))["peers"].take();
        let is_caught_up = |peer: &Value| peer["connected"] == true && peer["pending_batches"] == 0;
        peers.as_array().is_some_and(|peers| peers.len() == 2 && peers.iter().all(is_caught_up))
    });
    apply_policy(lab.member(1), &setup_ack_policy("drop"), &[]).unwrap();
    lab.change_link(1, 3, LinkChange::CUT).unwrap();
    let (answered, _) =
        send_once(&lab, server_address(ACK_ALL_PORT), 5, SETUP_ACK_TIMEOUT + Duration::from_secs(1));
    wait_until("their time is over", || setup_counts() == [4 * flow_count, 2 * flow_count, 0]);
    assert_eq!((answered, lab.member(1).drop_count("setup_unacknowledged").unwrap()), (0, flow_count));
    let (answered, _) = send_once(&lab, server_address(ACK_ONE_PORT), 6, WAIT_TIMEOUT);
    assert_eq!(
        (answered, setup_counts()),
        (usize::from(FLOWS_PER_PHASE), [5 * flow_count, 2 * flow_count, 0])
    );
    lab.heal_links().unwrap();
    wait_in_sync(&lab);
    wait_sessions_verified(lab.member(1));
    let dropped_ports = format!("{}-{}", client_ports(5).start, client_ports(5).end - 1);
    for node in [1, 2, 3] {
        let remaining =
            lab.member(node).sessions(&["--local", "--protocol", "udp", "--source-port", &dropped_ports]);
        assert_eq!(remaining.unwrap(), Vec::<Value>::new(), "node{node}: half made");
    }
}

/// Fails if flows keep waiting for a drained peer, or do not wait again once it is back in service.
#[lab_test]
fn automatic_wait_follows_drain() {
    let reverse_rule = "[[rule]]\nname = 'back'\nfrom = 'inside'\nto = 'outside'\nsource = 'any'\n\
                        destination = 'any'\napplication = 'any'\naction = 'permit'\n";
    let lab = start_synced_cluster("drainwait", 2, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(format!("{DEFAULT_POLICY}{reverse_rule}")));
    });
    let (server, mut ports) = (lab.server_v4(ACK_NONE_PORT), 20_000..);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    // A node counts a new session and its held packet together.
    let created = || lab.member(1).metrics().unwrap().sum("tidegate_sessions_created_total", &[]).unwrap();
    let mut new_flow_waits = || {
        let (counters, created_before) = (WaitCounterBaseline::capture(lab.member(1)), created());
        probe_udp_flows(&lab.client(), server, ports.next(), 1, Duration::ZERO).unwrap();
        wait_until("node1 has counted the flow", || created() > created_before);
        counters.deltas(["setup_held"]) > [0]
    };
    wait_until("flows wait for node2", &mut new_flow_waits);
    lab.member(2).run_checked(&["node", "drain"]).unwrap();
    wait_until("flows skip node2", || !new_flow_waits());
    lab.member(2).run_checked(&["node", "undrain"]).unwrap();
    wait_until("flows wait for node2 again", new_flow_waits);
}
