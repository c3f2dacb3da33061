//! Tests for multicast forwarding (J13). A stream has one session (the template), with a leaf for each egress
//! interface that the policy permits.

use super::replica::{EngineCluster, boot};
use super::*;
use crate::names::RuleId;
use crate::route::{MulticastWay, MulticastWays};
use tidegate_rules::timeouts::TimeoutSource;

const THIRD: PortId = PortId(2);
const GROUP: &str = "239.129.1.1";

const GROUP_POLICY: &str = r#"
[[zone]]
name = "outside"
[[zone]]
name = "inside"
[[zone]]
name = "dmz"
[[application]]
name = "stream"
protocol = "udp"
destination_port = 5000
inactivity_timeout = 500
[[application]]
name = "short"
protocol = "udp"
destination_port = 5001
inactivity_timeout = 7
[[rule]]
name = "in"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["any"]
session_ttl = 900
action = "permit"
[[rule]]
name = "dmz"
from = "outside"
to = "dmz"
source = ["any"]
destination = ["any"]
application = ["stream", "short"]
action = "permit"
"#;

/// Routes `GROUP` from `OUT` to `IN` and `THIRD`, and sets the MTU and link state of `THIRD`.
fn lead(lab: &mut EngineLab, third_mtu: u32, third_up: bool) {
    lab.generation += 1;
    let mut b = SnapshotBuilder::new(lab.generation);
    for (id, zone, mtu, up) in
        [(OUT, "outside", 1500, true), (IN, "inside", 1500, true), (THIRD, "dmz", third_mtu, third_up)]
    {
        let zone = lab.names.find_zone(zone);
        let (name, mac) = ("port".into(), port_mac(id));
        let (ipv4, ipv6) = (Some(ip("10.1.0.1")), None);
        b.port(PortInfo { id, name, mac, mtu, up, zone, ipv4, ipv6, partial_checksums: false });
    }
    let mut ways = MulticastWays::default();
    ways.add(None, ip(GROUP), MulticastWay { input: OUT, outputs: [IN, THIRD].into_iter().collect() });
    b.multicast(ways);
    lab.engine.book.set_routes(Arc::new(b.build()));
}

fn lab(policy: &str) -> EngineLab {
    let mut lab = EngineLab::new(policy, 1000);
    lead(&mut lab, 1500, true);
    lab
}

/// Builds a UDP datagram to the multicast group.
fn to_group(dport: u16, len: usize) -> Vec<u8> {
    let mut p = [4000u16.to_be_bytes(), dport.to_be_bytes(), (8 + len as u16).to_be_bytes(), [0; 2]].concat();
    p.extend(std::iter::repeat_n(0x5a, len));
    let mut frame = ipv4(CLIENT, GROUP, 64, proto::UDP, Some(6), &p);
    frame[..6].copy_from_slice(&[0x01, 0x00, 0x5e, 0x01, 0x01, 0x01]);
    frame
}

/// Sets one byte of the IPv4 header and recomputes the header checksum.
fn with(mut frame: Vec<u8>, at: usize, value: u8) -> Vec<u8> {
    frame[14 + at] = value;
    frame[14 + 10..14 + 12].fill(0);
    let sum = fold(sum16(&frame[14..34]));
    frame[14 + 10..14 + 12].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// Processes a frame and returns its egress interfaces.
fn leaves(lab: &mut EngineLab, port: PortId, frame: Vec<u8>) -> Vec<PortId> {
    let verdict = lab.verdict(port, frame);
    let copies = lab.engine.forwarder.outbox().copies().iter().map(|copy| copy.port);
    let mut ports: Vec<PortId> = copies.collect();
    ports.extend(match verdict {
        Verdict::Transmit(port) => Some(port),
        _ => None,
    });
    ports
}

#[test]
fn j13_a_packet_leaves_by_every_leaf_and_makes_one_session() {
    // Fails if a leaf is skipped, or gets a frame with another interface's source MAC, the old TTL or a
    // unicast destination MAC.
    let mut lab = lab(GROUP_POLICY);
    for packets in 1..=3 {
        let (verdict, frame) = lab.pass(OUT, to_group(5000, 10));
        assert_eq!(verdict, Verdict::Transmit(THIRD));
        assert_eq!(
            lab.engine.forwarder.outbox().copies(),
            [FrameCopy { frame: 0, port: IN, src_mac: port_mac(IN) }]
        );
        assert_eq!(
            (&frame[..6], &frame[6..12]),
            (&[0x01, 0x00, 0x5e, 0x01, 0x01, 0x01][..], &port_mac(THIRD).0[..])
        );
        assert_eq!(frame[14 + 8], 63, "TTL");
        assert_eq!(sum16(&frame[14..34]) % 0xffff, 0, "header checksum");
        let session = lab.only();
        assert_eq!(session.leaves.map(|ports| ports.iter().collect()), Some(vec![IN, THIRD]));
        assert_eq!((session.wings[0].packets, session.wings[0].ingress), (packets, Some(OUT)));
    }
    assert_eq!(lab.engine.book.counters().forwarded_packets, 6);
    let mut tally = Tally::default();
    lab.engine.book.tally(0, 100, &SessionFilter::default(), lab.now, &mut tally);
    assert_eq!((tally.multicast, tally.live(), tally.valid), (1, 1, 1));
    let by_leaf = SessionFilter { port: Some(THIRD), ..SessionFilter::default() };
    assert_eq!(lab.engine.book.clear(0, 100, &by_leaf, lab.now).1, 1, "a leaf names its template");
}

#[test]
fn j13_what_is_not_on_its_way_is_dropped() {
    // Each of these packets would be forwarded if the corresponding check were missing.
    let mut lab = lab(GROUP_POLICY);
    assert_eq!(dropped(lab.verdict(IN, to_group(5000, 1))), DropReason::MulticastWrongPort);
    let mut strange = to_group(5000, 1);
    strange[5] = 9;
    assert_eq!(dropped(lab.verdict(OUT, strange)), DropReason::NotForUs, "the MAC of another group");
    let unicast = udp(true, 1, 2, 1);
    let mut in_disguise = unicast.clone();
    in_disguise[..6].copy_from_slice(&[0x01, 0x00, 0x5e, 0x01, 0x01, 0x01]);
    assert_eq!(dropped(lab.verdict(OUT, in_disguise)), DropReason::Martian, "a host's address behind it");
    assert_eq!(dropped(lab.verdict(OUT, with(to_group(5000, 1), 8, 1))), DropReason::TtlExpired);
    assert!(lab.sessions().is_empty() && lab.engine.forwarder.outbox().is_empty(), "and nobody is told");
    lab.routes(LabRoutes::default());
    assert_eq!(dropped(lab.verdict(OUT, to_group(5000, 1))), DropReason::NotForUs, "a group without a way");
}

#[test]
fn j13_policy_decides_about_each_leaf() {
    // Fails if a denied leaf gets packets, or if a stream without any permitted leaf is not reported as
    // denied.
    let mut lab = lab(GROUP_POLICY);
    assert_eq!(leaves(&mut lab, OUT, to_group(6000, 1)), [IN], "the zone of the third takes only some ports");
    let closed = GROUP_POLICY.replace("\"permit\"", "\"deny\"");
    lab.policy(&closed);
    lead(&mut lab, 1500, true);
    assert_eq!(dropped(lab.verdict(OUT, to_group(6000, 1))), DropReason::PolicyDefault);
    assert_eq!(dropped(lab.verdict(OUT, to_group(5000, 1))), DropReason::PolicyDeny);
    assert!(lab.sessions().is_empty());
    // A policy change applies to an existing stream, whichever leaf it denies.
    for (rule, left) in [("in", THIRD), ("dmz", IN)] {
        lab.policy(GROUP_POLICY);
        assert_eq!(leaves(&mut lab, OUT, to_group(5000, 1)), [IN, THIRD]);
        let at = GROUP_POLICY.find(&format!("name = \"{rule}\"\nfrom")).unwrap();
        lab.policy(&(GROUP_POLICY[..at].to_owned() + &GROUP_POLICY[at..].replacen("permit", "deny", 1)));
        assert_eq!(leaves(&mut lab, OUT, to_group(5000, 1)), [left], "{rule} is denied");
    }
}

#[test]
fn j10_a_stream_is_found_by_each_of_its_leaves() {
    // Fails if filters consider only the first leaf, so that the zone or rule of another leaf does not match
    // the session.
    let mut lab = lab(GROUP_POLICY);
    lab.verdict(OUT, to_group(5000, 1));
    let rule = |name: &str| {
        let found = (0..9).map(RuleId).find(|rule| lab.names.rule_name(*rule) == name);
        vec![found.expect("it is in the policy")]
    };
    let zone = |name: &str| lab.names.find_zone(name);
    let all = SessionFilter::default();
    let found = |filter: SessionFilter| {
        let mut out = Vec::new();
        assert_eq!(lab.engine.book.list(0, 1000, &filter, lab.now, &mut out), None);
        out.len()
    };
    for (to, by) in [("inside", "outside/inside/in"), ("dmz", "outside/dmz/dmz")] {
        assert_eq!(found(SessionFilter { zone: zone(to), ..all.clone() }), 1, "{to}");
        assert_eq!(found(SessionFilter { rules: Some(rule(by)), ..all.clone() }), 1, "{by}");
        let other = if to == "dmz" { "inside" } else { "dmz" };
        let crossed = SessionFilter { zone: zone(other), rules: Some(rule(by)), ..all.clone() };
        assert_eq!(found(crossed), 0, "no leaf is both");
    }
}

#[test]
fn j13_all_leaves_share_the_longest_timeout_of_their_applications() {
    // Fails if the rule's `session_ttl` is applied, or if a shorter application timeout overrides the
    // protocol timeout.
    let mut lab = lab(GROUP_POLICY);
    for (port, seconds, source) in [
        (5000, 500, TimeoutSource::Application),
        (5001, 60, TimeoutSource::Protocol),
        (6000, 60, TimeoutSource::Protocol),
    ] {
        lab.verdict(OUT, to_group(port, 1));
        let session = lab.only();
        assert_eq!(
            session.timeout.map(|t| (t.timeout_ms, t.source)),
            Some((Some(seconds * 1000), source)),
            "{port}"
        );
        lab.wait_ms(seconds * 1000 - 2000);
        assert_eq!(lab.only().remaining_ms, Some(2000), "it counts down");
        lab.wait_ms(4000);
        assert!(lab.sessions().is_empty(), "and the leaves go with it");
    }
}

#[test]
fn j13_leaves_follow_ports_and_their_mtu() {
    // Fails if a packet is sent on an interface that is down, or is sent unfragmented although it exceeds the
    // MTU.
    let mut lab = lab(GROUP_POLICY);
    assert_eq!(leaves(&mut lab, OUT, to_group(5000, 1)), [IN, THIRD]);
    lead(&mut lab, 1500, false);
    assert_eq!(leaves(&mut lab, OUT, to_group(5000, 1)), [IN]);
    lead(&mut lab, 600, true);
    // `ipv4` sets DF, so only the leaf with the larger MTU gets the packet.
    assert_eq!(leaves(&mut lab, OUT, to_group(5000, 1000)), [IN]);
    assert_eq!(lab.engine.book.counters().drops.get(DropReason::TooBig), 1);
    let may_be_cut = with(to_group(5000, 1000), 6, 0);
    assert_eq!(leaves(&mut lab, OUT, may_be_cut), [IN]);
    let pieces: Vec<_> =
        lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, frame[6..12].to_vec())).collect();
    assert_eq!(pieces, vec![(THIRD, port_mac(THIRD).0.to_vec()); 2]);
    assert_eq!(lab.sessions().len(), 1);
}

#[test]
fn j13_more_copies_than_there_is_room_for_are_counted() {
    // Fails if the outbox overflows, or discards a multicast packet without reporting it to the caller.
    let mut outbox = Outbox::default();
    let copy = FrameCopy { frame: 0, port: IN, src_mac: port_mac(IN) };
    assert!((0..COPIES_MAX).all(|_| outbox.copy(copy)));
    assert!(!outbox.copy(copy) && outbox.copies().len() == COPIES_MAX);
}

/// Creates a cluster in which every node receives the multicast group.
fn cluster(nodes: u16) -> EngineCluster {
    let mut cluster = EngineCluster::with(nodes, GROUP_POLICY);
    cluster.nodes.iter_mut().for_each(|lab| lead(lab, 1500, true));
    cluster
}

/// Delivers a packet to each node in `alive`, and returns the nodes that forwarded it.
fn forwarders(c: &mut EngineCluster, alive: &[u16], dport: u16) -> Vec<u16> {
    let senders = |node: &&u16| !leaves(c.of(**node), OUT, to_group(dport, 1)).is_empty();
    alive.iter().filter(senders).copied().collect()
}

#[test]
fn j13_one_node_of_a_cluster_forwards_and_another_takes_over() {
    // Fails if two nodes forward the stream, if none does after the forwarder is declared dead, or if
    // ownership does not return when the same incarnation reappears.
    let mut c = cluster(3);
    let first = forwarders(&mut c, &[1, 2, 3], 5000);
    let [dead] = first[..] else { panic!("{first:?} begin the stream") };
    c.talk();
    assert_eq!(c.counts(), [1, 1, 1]);
    assert_eq!(forwarders(&mut c, &[1, 2, 3], 5000), [dead]);
    for lab in &c.nodes {
        let session = lab.only();
        assert_eq!(session.timeout.and_then(|t| t.timeout_ms), Some(500_000), "a copy has the same timeout");
        assert_eq!(session.leaves.map(|l| l.iter().count()), Some(2), "and its node's own leaves");
    }
    let rest: Vec<u16> = (1..=3).filter(|node| *node != dead).collect();
    rest.iter().for_each(|node| c.view(*node, &rest));
    let second = forwarders(&mut c, &rest, 5000);
    assert_eq!(second.len(), 1, "{second:?} take over");
    c.talk();
    (1..=3).for_each(|node| c.view(node, &[1, 2, 3]));
    assert_eq!(c.of(second[0]).only().owner, Some(boot(dead)), "the same boot is back, and so is its stream");
}

#[test]
fn j13_a_node_stands_in_for_one_that_does_not_begin() {
    // The preferred node does not receive the stream. Fails if the stream is then forwarded by no node or by
    // two.
    let mut c = cluster(2);
    let first = forwarders(&mut c, &[1, 2], 5000);
    let (absent, other) = if first == [1] { (1, 2) } else { (2, 1) };
    let now = c.of(absent).now;
    c.of(absent).engine.book.clear(0, 100, &SessionFilter::default(), now);
    c.talk();
    assert!(forwarders(&mut c, &[other], 5000).is_empty());
    c.wait_ms(1_100);
    assert_eq!(forwarders(&mut c, &[other], 5000), [other]);
    c.talk();
    assert_eq!(forwarders(&mut c, &[1, 2], 5000), [other], "who comes later finds the template");
}

#[test]
fn j13_a_stream_that_policy_keeps_to_its_node_has_one_forwarder_too() {
    // Fails if the other node creates its own template because the session is not replicated.
    let mut c = EngineCluster::with(
        2,
        &GROUP_POLICY.replace("action = \"permit\"", "action = \"permit\"\nsync = false"),
    );
    c.nodes.iter_mut().for_each(|lab| lead(lab, 1500, true));
    let first = forwarders(&mut c, &[1, 2], 5000);
    assert_eq!(first.len(), 1);
    for _ in 0..3 {
        c.wait_ms(1_000);
        assert_eq!(forwarders(&mut c, &[1, 2], 5000), first);
    }
    let other = 3 - first[0];
    c.view(other, &[other]);
    assert_eq!(forwarders(&mut c, &[other], 5000), [other], "after a death the other one begins it");
}
