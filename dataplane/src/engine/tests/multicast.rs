//! Tests for multicast forwarding (J13). A stream has one session (the template), with a leaf for each egress
//! interface that the policy permits.

use super::replica::{EngineCluster, incarnation_of};
use super::*;
use crate::names::RuleId;
use crate::route::{MulticastRoute, MulticastRoutes};
use tidegate_rules::timeouts::TimeoutSource;

const DMZ: PortId = PortId(2);
const GROUP_ADDRESS: &str = "239.129.1.1";

const MULTICAST_POLICY: &str = r#"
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

/// Routes `GROUP_ADDRESS` from `OUT` to `IN` and `DMZ`, and sets the MTU and link state of `DMZ`.
fn set_multicast_route(lab: &mut EngineLab, dmz_mtu: u32, dmz_up: bool) {
    lab.route_generation += 1;
    let mut builder = SnapshotBuilder::new(lab.route_generation);
    for (id, zone, mtu, up) in
        [(OUT, "outside", 1500, true), (IN, "inside", 1500, true), (DMZ, "dmz", dmz_mtu, dmz_up)]
    {
        let zone = lab.names.find_zone(zone);
        let (name, mac) = ("port".into(), port_mac(id));
        let (icmp_source_v4, icmp_source_v6) = (Some(ip("10.1.0.1")), None);
        builder.port(PortInfo {
            id,
            name,
            mac,
            mtu,
            up,
            zone,
            icmp_source_v4,
            icmp_source_v6,
            accepts_partial_checksums: false,
        });
    }
    let mut routes = MulticastRoutes::default();
    routes.add(
        None,
        ip(GROUP_ADDRESS),
        MulticastRoute { ingress_port: OUT, egress_ports: [IN, DMZ].into_iter().collect() },
    );
    builder.set_multicast_routes(routes);
    lab.engine.shard_state.set_routes(Arc::new(builder.build()));
}

fn multicast_lab(policy: &str) -> EngineLab {
    let mut lab = EngineLab::new(policy, 1000);
    set_multicast_route(&mut lab, 1500, true);
    lab
}

/// Builds a UDP datagram to the multicast group.
fn group_datagram(dport: u16, len: usize) -> Vec<u8> {
    let mut p = [4000u16.to_be_bytes(), dport.to_be_bytes(), (8 + len as u16).to_be_bytes(), [0; 2]].concat();
    p.extend(std::iter::repeat_n(0x5a, len));
    let mut frame = ipv4(CLIENT, GROUP_ADDRESS, 64, proto::UDP, Some(6), &p);
    frame[..6].copy_from_slice(&[0x01, 0x00, 0x5e, 0x01, 0x01, 0x01]);
    frame
}

/// Sets one byte of the IPv4 header and recomputes the header checksum.
fn with_ip_header_byte(mut frame: Vec<u8>, offset: usize, value: u8) -> Vec<u8> {
    frame[14 + offset] = value;
    frame[14 + 10..14 + 12].fill(0);
    let sum = fold_checksum(sum_words(&frame[14..34]));
    frame[14 + 10..14 + 12].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// Processes a frame and returns its egress interfaces.
fn egress_ports_for(lab: &mut EngineLab, port: PortId, frame: Vec<u8>) -> Vec<PortId> {
    let verdict = lab.verdict(port, frame);
    let copies = lab.engine.forwarder.outbox().extra_egress_copy_requests().iter().map(|copy| copy.port);
    let mut ports: Vec<PortId> = copies.collect();
    ports.extend(match verdict {
        Verdict::Transmit(port) => Some(port),
        _ => None,
    });
    ports
}

#[test]
fn j13_one_session_forwards_to_every_leaf() {
    // Fails if a leaf is skipped, or gets a frame with another interface's source MAC, the old TTL or a
    // unicast destination MAC.
    let mut lab = multicast_lab(MULTICAST_POLICY);
    for packets in 1..=3 {
        let (verdict, frame) = lab.process(OUT, group_datagram(5000, 10));
        assert_eq!(verdict, Verdict::Transmit(DMZ));
        assert_eq!(
            lab.engine.forwarder.outbox().extra_egress_copy_requests(),
            [FrameCopyRequest { frame_index: 0, port: IN, src_mac: port_mac(IN) }]
        );
        assert_eq!(
            (&frame[..6], &frame[6..12]),
            (&[0x01, 0x00, 0x5e, 0x01, 0x01, 0x01][..], &port_mac(DMZ).0[..])
        );
        assert_eq!(frame[14 + 8], 63, "TTL");
        assert_eq!(sum_words(&frame[14..34]) % 0xffff, 0, "header checksum");
        let session = lab.only_session();
        assert_eq!(session.multicast_egress.map(|ports| ports.iter().collect()), Some(vec![IN, DMZ]));
        assert_eq!((session.directions[0].packets, session.directions[0].ingress), (packets, Some(OUT)));
    }
    assert_eq!(lab.engine.shard_state.counters().forwarded_packets, 6);
    let mut counts = SessionCounts::default();
    lab.engine.shard_state.inspector().count_sessions(
        0,
        100,
        &SessionFilter::default(),
        lab.now,
        &mut counts,
    );
    assert_eq!((counts.multicast_sessions, counts.live_count(), counts.valid_sessions), (1, 1, 1));
    let by_leaf = SessionFilter { port: Some(DMZ), ..SessionFilter::default() };
    assert_eq!(
        lab.engine.shard_state.clear_sessions_without_resets(0, 100, &by_leaf, lab.now).1,
        1,
        "a leaf names its template"
    );
}

#[test]
fn j13_invalid_multicast_packets_are_dropped() {
    // Each of these packets would be forwarded if the corresponding check were missing.
    let mut lab = multicast_lab(MULTICAST_POLICY);
    assert_eq!(drop_reason(lab.verdict(IN, group_datagram(5000, 1))), DropReason::MulticastWrongPort);
    let mut wrong_mac = group_datagram(5000, 1);
    wrong_mac[5] = 9;
    assert_eq!(drop_reason(lab.verdict(OUT, wrong_mac)), DropReason::NotForUs, "the MAC of another group");
    let unicast = udp(true, 1, 2, 1);
    let mut disguised_unicast = unicast.clone();
    disguised_unicast[..6].copy_from_slice(&[0x01, 0x00, 0x5e, 0x01, 0x01, 0x01]);
    assert_eq!(
        drop_reason(lab.verdict(OUT, disguised_unicast)),
        DropReason::Martian,
        "a host's address behind it"
    );
    assert_eq!(
        drop_reason(lab.verdict(OUT, with_ip_header_byte(group_datagram(5000, 1), 8, 1))),
        DropReason::TtlExpired
    );
    assert!(lab.sessions().is_empty() && lab.engine.forwarder.outbox().is_empty(), "and nobody is told");
    lab.set_routes(RoutingSetup::default());
    assert_eq!(
        drop_reason(lab.verdict(OUT, group_datagram(5000, 1))),
        DropReason::NotForUs,
        "a group without a way"
    );
}

#[test]
fn j13_policy_is_evaluated_per_leaf() {
    // Fails if a denied leaf gets packets, or if a stream without any permitted leaf is not reported as
    // denied.
    let mut lab = multicast_lab(MULTICAST_POLICY);
    assert_eq!(
        egress_ports_for(&mut lab, OUT, group_datagram(6000, 1)),
        [IN],
        "the zone of the third takes only some ports"
    );
    let deny_all = MULTICAST_POLICY.replace("\"permit\"", "\"deny\"");
    lab.set_policy(&deny_all);
    set_multicast_route(&mut lab, 1500, true);
    assert_eq!(drop_reason(lab.verdict(OUT, group_datagram(6000, 1))), DropReason::PolicyDefault);
    assert_eq!(drop_reason(lab.verdict(OUT, group_datagram(5000, 1))), DropReason::PolicyDeny);
    assert!(lab.sessions().is_empty());
    // A policy change applies to an existing stream, whichever leaf it denies.
    for (rule, remaining_leaf) in [("in", DMZ), ("dmz", IN)] {
        lab.set_policy(MULTICAST_POLICY);
        assert_eq!(egress_ports_for(&mut lab, OUT, group_datagram(5000, 1)), [IN, DMZ]);
        let at = MULTICAST_POLICY.find(&format!("name = \"{rule}\"\nfrom")).unwrap();
        lab.set_policy(
            &(MULTICAST_POLICY[..at].to_owned() + &MULTICAST_POLICY[at..].replacen("permit", "deny", 1)),
        );
        assert_eq!(
            egress_ports_for(&mut lab, OUT, group_datagram(5000, 1)),
            [remaining_leaf],
            "{rule} is denied"
        );
    }
}

#[test]
fn j10_filters_match_any_leaf() {
    // Fails if filters consider only the first leaf, so that the zone or rule of another leaf does not match
    // the session.
    let mut lab = multicast_lab(MULTICAST_POLICY);
    lab.verdict(OUT, group_datagram(5000, 1));
    let rule = |name: &str| {
        let found = (0..9).map(RuleId).find(|rule| lab.names.rule_name(*rule) == name);
        vec![found.expect("it is in the policy")]
    };
    let zone = |name: &str| lab.names.find_zone(name);
    let all = SessionFilter::default();
    let count_matches = |filter: SessionFilter| {
        let mut out = Vec::new();
        assert_eq!(
            lab.engine.shard_state.inspector().list_sessions(0, 1000, &filter, lab.now, &mut out),
            None
        );
        out.len()
    };
    for (to, rule_name) in [("inside", "outside/inside/in"), ("dmz", "outside/dmz/dmz")] {
        assert_eq!(count_matches(SessionFilter { zone: zone(to), ..all.clone() }), 1, "{to}");
        assert_eq!(
            count_matches(SessionFilter { rules: Some(rule(rule_name)), ..all.clone() }),
            1,
            "{rule_name}"
        );
        let other = if to == "dmz" { "inside" } else { "dmz" };
        let mismatched = SessionFilter { zone: zone(other), rules: Some(rule(rule_name)), ..all.clone() };
        assert_eq!(count_matches(mismatched), 0, "no leaf is both");
    }
}

#[test]
fn j13_leaves_share_longest_application_timeout() {
    // Fails if the rule's `session_ttl` is applied, or if a shorter application timeout overrides the
    // protocol timeout.
    let mut lab = multicast_lab(MULTICAST_POLICY);
    for (port, seconds, source) in [
        (5000, 500, TimeoutSource::Application),
        (5001, 60, TimeoutSource::Protocol),
        (6000, 60, TimeoutSource::Protocol),
    ] {
        lab.verdict(OUT, group_datagram(port, 1));
        let session = lab.only_session();
        assert_eq!(
            session.idle_timeout.map(|t| (t.timeout_ms, t.source)),
            Some((Some(seconds * 1000), source)),
            "{port}"
        );
        lab.wait_ms(seconds * 1000 - 2000);
        assert_eq!(lab.only_session().remaining_ms, Some(2000), "it counts down");
        lab.wait_ms(4000);
        assert!(lab.sessions().is_empty(), "and the leaves go with it");
    }
}

#[test]
fn j13_leaves_respect_link_state_and_mtu() {
    // Fails if a packet is sent on an interface that is down, or is sent unfragmented although it exceeds the
    // MTU.
    let mut lab = multicast_lab(MULTICAST_POLICY);
    assert_eq!(egress_ports_for(&mut lab, OUT, group_datagram(5000, 1)), [IN, DMZ]);
    set_multicast_route(&mut lab, 1500, false);
    assert_eq!(egress_ports_for(&mut lab, OUT, group_datagram(5000, 1)), [IN]);
    set_multicast_route(&mut lab, 600, true);
    // `ipv4` sets DF, so only the leaf with the larger MTU gets the packet.
    assert_eq!(egress_ports_for(&mut lab, OUT, group_datagram(5000, 1000)), [IN]);
    assert_eq!(lab.engine.shard_state.counters().drops.get(DropReason::TooBig), 1);
    let without_df = with_ip_header_byte(group_datagram(5000, 1000), 6, 0);
    assert_eq!(egress_ports_for(&mut lab, OUT, without_df), [IN]);
    let fragments: Vec<_> = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, frame)| (port, frame[6..12].to_vec()))
        .collect();
    assert_eq!(fragments, vec![(DMZ, port_mac(DMZ).0.to_vec()); 2]);
    assert_eq!(lab.sessions().len(), 1);
}

#[test]
fn j13_outbox_refuses_copies_beyond_limit() {
    // Fails if the outbox overflows, or discards a multicast packet without reporting it to the caller.
    let mut outbox = PacketOutbox::default();
    let copy = FrameCopyRequest { frame_index: 0, port: IN, src_mac: port_mac(IN) };
    assert!((0..FRAME_COPIES_MAX).all(|_| outbox.request_frame_copy(copy)));
    assert!(
        !outbox.request_frame_copy(copy) && outbox.extra_egress_copy_requests().len() == FRAME_COPIES_MAX
    );
}

/// Creates a cluster in which every node receives the multicast group.
fn multicast_cluster(nodes: u16) -> EngineCluster {
    let mut cluster = EngineCluster::with_policy(nodes, MULTICAST_POLICY);
    cluster.nodes.iter_mut().for_each(|lab| set_multicast_route(lab, 1500, true));
    cluster
}

/// Delivers a packet to each node in `alive`, and returns the nodes that forwarded it.
fn forwarding_nodes(c: &mut EngineCluster, alive: &[u16], dport: u16) -> Vec<u16> {
    let forwards_packet =
        |node: &&u16| !egress_ports_for(c.node(**node), OUT, group_datagram(dport, 1)).is_empty();
    alive.iter().filter(forwards_packet).copied().collect()
}

#[test]
fn j13_single_forwarder_fails_over() {
    // Fails if two nodes forward the stream, if none does after the forwarder is declared dead, or if
    // ownership does not return when the same incarnation reappears.
    let mut c = multicast_cluster(3);
    let first = forwarding_nodes(&mut c, &[1, 2, 3], 5000);
    let [dead] = first[..] else { panic!("{first:?} begin the stream") };
    c.replicate();
    assert_eq!(c.session_counts(), [1, 1, 1]);
    assert_eq!(forwarding_nodes(&mut c, &[1, 2, 3], 5000), [dead]);
    for lab in &c.nodes {
        let session = lab.only_session();
        assert_eq!(
            session.idle_timeout.and_then(|t| t.timeout_ms),
            Some(500_000),
            "a copy has the same timeout"
        );
        assert_eq!(session.multicast_egress.map(|l| l.iter().count()), Some(2), "and its node's own leaves");
    }
    let survivors: Vec<u16> = (1..=3).filter(|node| *node != dead).collect();
    survivors.iter().for_each(|node| c.set_view(*node, &survivors));
    let second = forwarding_nodes(&mut c, &survivors, 5000);
    assert_eq!(second.len(), 1, "{second:?} take over");
    c.replicate();
    (1..=3).for_each(|node| c.set_view(node, &[1, 2, 3]));
    assert_eq!(
        c.node(second[0]).only_session().owner,
        Some(incarnation_of(dead)),
        "the same boot is back, and so is its stream"
    );
}

#[test]
fn j13_peer_forwards_when_preferred_node_does_not() {
    // The preferred node does not receive the stream. Fails if the stream is then forwarded by no node or by
    // two.
    let mut c = multicast_cluster(2);
    let first = forwarding_nodes(&mut c, &[1, 2], 5000);
    let (absent, other) = if first == [1] { (1, 2) } else { (2, 1) };
    let now = c.node(absent).now;
    c.node(absent).engine.shard_state.clear_sessions_without_resets(0, 100, &SessionFilter::default(), now);
    c.replicate();
    assert!(forwarding_nodes(&mut c, &[other], 5000).is_empty());
    c.wait_ms(1_100);
    assert_eq!(forwarding_nodes(&mut c, &[other], 5000), [other]);
    c.replicate();
    assert_eq!(forwarding_nodes(&mut c, &[1, 2], 5000), [other], "who comes later finds the template");
}

#[test]
fn j13_unreplicated_stream_has_single_forwarder() {
    // Fails if the other node creates its own template because the session is not replicated.
    let mut c = EngineCluster::with_policy(
        2,
        &MULTICAST_POLICY.replace("action = \"permit\"", "action = \"permit\"\nsync = false"),
    );
    c.nodes.iter_mut().for_each(|lab| set_multicast_route(lab, 1500, true));
    let first = forwarding_nodes(&mut c, &[1, 2], 5000);
    assert_eq!(first.len(), 1);
    for _ in 0..3 {
        c.wait_ms(1_000);
        assert_eq!(forwarding_nodes(&mut c, &[1, 2], 5000), first);
    }
    let other = 3 - first[0];
    c.set_view(other, &[other]);
    assert_eq!(forwarding_nodes(&mut c, &[other], 5000), [other], "after a death the other one begins it");
}

#[test]
fn j13_starting_node_waits_for_first_sync() {
    // Fails if a restarted node duplicates its peer's stream, or if a node that is out of sync never forwards.
    let set_out_of_sync = |c: &mut EngineCluster| {
        let view = crate::session::owner::ClusterLivenessView::new(incarnation_of(1), [], [], 300);
        c.node(1).engine.shard_state.set_cluster_view(Arc::new(view));
    };
    for gets_in_sync in [true, false] {
        let mut c = multicast_cluster(2);
        set_out_of_sync(&mut c);
        assert!(forwarding_nodes(&mut c, &[1], 5000).is_empty());
        if gets_in_sync {
            c.set_view(1, &[1]);
        } else {
            c.wait_ms(5_100);
        }
        assert_eq!(forwarding_nodes(&mut c, &[1], 5000), [1]);
        set_out_of_sync(&mut c);
        assert_eq!(forwarding_nodes(&mut c, &[1], 5000), [1], "the node waits only once");
    }
}

#[test]
fn j13_one_peer_serves_what_the_owner_cannot() {
    // Fails if a leaf gets no packets, or gets them twice, while an interface of the owner is down.
    let mut c = multicast_cluster(3);
    let owner = forwarding_nodes(&mut c, &[1, 2, 3], 5000)[0];
    c.replicate();
    let (existing_stream, new_stream) = (5000, 5001);
    for (down, dport, expected) in [
        (vec![DMZ], existing_stream, vec![DMZ]),
        (vec![OUT], existing_stream, vec![IN, DMZ]),
        (vec![], existing_stream, vec![]),
        (vec![OUT], new_stream, vec![IN, DMZ]),
    ] {
        let mut served = Vec::new();
        for peer in (1..=3).filter(|node| *node != owner) {
            c.node(peer)
                .engine
                .forwarder
                .set_ports_down_on_peers(vec![(owner, down.iter().copied().collect())]);
            served.extend(egress_ports_for(c.node(peer), OUT, group_datagram(dport, 1)));
        }
        served.sort();
        assert_eq!(served, expected, "{down:?} down, port {dport}");
    }
}

#[test]
fn stream_is_policed_once_for_all_leaves() {
    let zone = MULTICAST_POLICY.replacen("name = \"outside\"", "name = \"outside\"\nlimit = 'slow'", 1);
    let mut lab =
        multicast_lab(&format!("{zone}[[limit]]\nname = 'slow'\nbandwidth = {{ upload = '8M' }}\n"));
    let verdicts = (0..500).map(|_| lab.verdict(OUT, group_datagram(5000, 972)));
    assert_eq!(verdicts.filter(|it| *it != Verdict::Drop(DropReason::BandwidthLimit)).count(), 2 + 250);
}
