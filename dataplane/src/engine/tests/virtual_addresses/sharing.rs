//! Tests what the nodes send on an interface with `balance`.

use super::*;
use crate::group::{HostSharing, SharingNodes};

const GATEWAY: &str = "10.1.0.254";
const PEER_MAC: Mac = Mac([2, 0xd, 0, 0, 0, 1]);

/// Returns the standby that carries `host`, or else the active node.
fn sharing_node(host: Option<Mac>) -> (VirtualAddressLab, HostSharing) {
    let (mut node, nodes) = (VirtualAddressLab::new(), SharingNodes::from_iter([1, 2]));
    let addresses = VirtualAddresses { balanced_ports: [(OUT, GROUP)].into(), ..default_addresses() };
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.shard_state, Arc::new(addresses));
    let sharing = HostSharing { nodes, invites_as: host.and_then(|it| nodes.node_for(it)), recall_number: 0 };
    node.active_groups.shared_hosts(GROUP).publish(sharing);
    match host {
        Some(_) => _ = node.receive(OUT, &announcement(BROADCAST_MAC)),
        None => node.active_groups.activate(GROUP, 1),
    }
    node.active_groups.set_exclusively_active(true);
    node.collect_announcements(4_000);
    (node, sharing)
}

fn announcement(to: Mac) -> Vec<u8> {
    arp(to, 1, (PEER_MAC, GATEWAY), (Mac::default(), GATEWAY))
}

fn refresh(to: Mac) -> Vec<u8> {
    arp(to, 1, (HOST_MAC, "10.1.0.9"), (Mac::default(), GATEWAY))
}

fn frames_to(node: &mut VirtualAddressLab, to: Mac, ms: u64) -> Vec<(PortId, Vec<u8>)> {
    let frames = node.collect_announcements(ms).into_iter().map(|(_, port, frame)| (port, frame));
    frames.filter(|(_, frame)| frame.starts_with(&to.0)).collect()
}

#[test]
fn standby_invites_after_a_broadcast_request_and_answers_refreshes() {
    let (mut node, _) = sharing_node(Some(HOST_MAC));
    assert_eq!(node.receive(OUT, &refresh(BROADCAST_MAC)).1, []);
    assert_eq!(frames_to(&mut node, HOST_MAC, 40), []);
    // Android would follow an ARP reply, and then miss the recall.
    let request = arp(HOST_MAC, 1, (port_mac(OUT), GATEWAY), (Mac::default(), GATEWAY));
    let (arp_frames, advertisements): (Vec<_>, Vec<_>) =
        frames_to(&mut node, HOST_MAC, 20).into_iter().partition(|(_, frame)| frame[13] == 6);
    assert_eq!((arp_frames, advertisements.len()), (vec![(OUT, request)], 2));
    assert_eq!(node.receive(OUT, &refresh(port_mac(OUT))).1.len(), 1);

    node.receive(OUT, &refresh(BROADCAST_MAC));
    node.active_groups.shared_hosts(GROUP).publish(HostSharing::default());
    assert_eq!(frames_to(&mut node, HOST_MAC, 100), []);
    assert_eq!(node.receive(OUT, &refresh(port_mac(OUT))).1, []);
}

#[test]
fn standby_invites_its_neighbours_once_announcements_have_ended() {
    let (mut node, _) = sharing_node(Some(CLIENT_MAC));
    node.receive(OUT, &announcement(BROADCAST_MAC));
    assert_eq!(frames_to(&mut node, CLIENT_MAC, 2_400), []);
    assert_ne!(frames_to(&mut node, CLIENT_MAC, 600), []);
}

#[test]
fn active_node_ignores_invitations_and_flooded_refreshes() {
    let (mut node, _) = sharing_node(None);
    for frame in [announcement(HOST_MAC), announcement(port_mac(OUT)), refresh(PEER_MAC)] {
        assert_eq!(node.receive(OUT, &frame), (VIRTUAL_ADDRESS_DROP, vec![]));
    }
    assert_eq!(node.take_conflicts(), []);
    assert_eq!(node.active_groups.network_segment_observations(GROUP), Default::default());
}

#[test]
fn only_a_recall_takes_hosts_from_the_standby() {
    let (mut node, sharing) = sharing_node(None);
    let ports: Vec<_> =
        frames_to(&mut node, BROADCAST_MAC, 70_000).into_iter().map(|(port, _)| port).collect();
    assert_eq!(ports, [IN; 8]);
    let adverts: Vec<_> =
        frames_to(&mut node, ALL_NODES_MAC, 140_000).into_iter().filter(|it| it.0 == OUT).collect();
    assert!(
        matches!(&adverts[..], [(_, it)] if (it[54], it[70]) == (134, 3)),
        "a prefix is the first option"
    );
    assert_eq!(
        node.receive(OUT, &solicitation("::", "fe80::1", 255)).1[0].1[58],
        0x80,
        "only the Router flag"
    );

    node.active_groups.shared_hosts(GROUP).publish(HostSharing { recall_number: 1, ..sharing });
    assert!(frames_to(&mut node, BROADCAST_MAC, 1).iter().any(|(port, _)| *port == OUT));
}

fn probe_reply(port: PortId, address: &str) -> Vec<u8> {
    arp(port_mac(port), 2, (PEER_MAC, address), (port_mac(port), "0.0.0.0"))
}

/// `IN` lists an IPv6 address too, and answers nothing. Its hosts do not know of `balance`.
#[test]
fn standby_probes_every_port_and_repeats_unanswered_probes() {
    let (mut node, _) = sharing_node(Some(HOST_MAC));
    node.active_groups.set_active_peer(GROUP, Some(1));
    let mut times = [Vec::new(), Vec::new()];
    for ms in 0..5_000 {
        for (_, port, frame) in node.collect_announcements(1) {
            let address = if port == OUT { GATEWAY } else { "10.2.0.254" };
            if frame == arp(BROADCAST_MAC, 1, (port_mac(port), "0.0.0.0"), (Mac::default(), address)) {
                times[usize::from(port == IN)].push(ms);
                match port {
                    OUT => node.receive(OUT, &probe_reply(OUT, GATEWAY)),
                    // An announcement does not prove that this node is heard.
                    _ => node.receive(IN, &arp(BROADCAST_MAC, 2, (PEER_MAC, address), (PEER_MAC, address))),
                };
            }
        }
    }
    let pauses = |times: &[u64]| times[1..].windows(2).map(|it| it[1] - it[0]).collect::<Vec<_>>();
    assert_eq!((&pauses(&times[0])[..3], pauses(&times[1])), (&[1_000; 3][..], vec![200; 23]));
    assert!(times[0].iter().all(|at| !times[1].contains(at)), "the ports are probed in one burst");

    let (hosts, answered_at) =
        (node.active_groups.shared_hosts(GROUP), node.lab.now.0 - 5_000 + times[0].last().unwrap());
    assert!(hosts.is_port_silent(IN, node.lab.now));
    assert_eq!([2_900, 3_100].map(|ms| hosts.is_port_silent(OUT, Now(answered_at + ms))), [false, true]);
}

/// Fails if a port that the provider isolates gets a probe every second for ever, or if a lost probe is not repeated.
#[test]
fn standby_without_balance_repeats_probes_only_for_a_while() {
    let mut node = VirtualAddressLab::new();
    assert_eq!(node.collect_announcements(5_000), []);
    node.active_groups.set_active_peer(GROUP, Some(1));
    let count = |node: &mut VirtualAddressLab| {
        node.collect_announcements(16_000).iter().filter(|(_, port, _)| *port == OUT).count()
    };
    assert!(matches!(count(&mut node), 15 | 16));
    assert_eq!(count(&mut node), 4);
    node.receive(OUT, &probe_reply(OUT, GATEWAY));
    assert!((11..=16).contains(&count(&mut node)));
}

/// Fails if each probe adds to the drop counters of a standby.
#[test]
fn answer_to_a_probe_is_no_drop() {
    let mut node = VirtualAddressLab::new();
    node.active_groups.set_active_peer(GROUP, Some(1));
    assert_eq!(node.receive(OUT, &probe_reply(OUT, GATEWAY)), (Verdict::Consumed, vec![]));
}

/// The reply to the election's IPv6 probe goes to all hosts, but moves none.
#[test]
fn probe_replies_do_not_postpone_invitations() {
    let (mut node, _) = sharing_node(Some(CLIENT_MAC));
    node.receive(OUT, &announcement(BROADCAST_MAC));
    node.collect_announcements(2_000);
    let advertisement = neighbour_message(136, 0x80, "fe80::1", &mac_option(2, PEER_MAC));
    node.receive(OUT, &icmpv6([PEER_MAC, ALL_NODES_MAC], ["fe80::1", "ff02::1"], 255, &advertisement));
    node.receive(OUT, &probe_reply(OUT, GATEWAY));
    assert_ne!(frames_to(&mut node, CLIENT_MAC, 1_000), []);
}

// Fails if a permanent neighbour entry for a group address makes the standby invite the hosts of both nodes.
#[test]
fn standby_never_invites_a_broadcast_neighbour() {
    for (mac, is_invited) in [(HOST_MAC, true), (BROADCAST_MAC, false)] {
        let (mut node, _) = sharing_node(Some(mac));
        node.lab.set_routes(RoutingSetup { server_port: OUT, server_mac: mac, ..RoutingSetup::default() });
        let frames = frames_to(&mut node, mac, 120_000);
        let claims_gateway =
            |(_, frame): &(PortId, Vec<u8>)| frame[13] == 6 && frame[28..32] == [10, 1, 0, 254];
        assert_eq!(frames.iter().any(claims_gateway), is_invited, "{mac}");
    }
}
