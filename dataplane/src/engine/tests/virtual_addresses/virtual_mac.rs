//! Tests what the nodes send and accept on an interface with `virtual_mac`.

use super::*;
use crate::group::VirtualMac;

const GATEWAY: &str = "10.1.0.254";
const VIRTUAL_MAC: Mac = Mac([0, 0, 0x5e, 0, 1, 0x33]);
const PEER_MAC: Mac = Mac([2, 0xd, 0, 0, 0, 1]);

fn configure(node: &mut VirtualAddressLab, is_usable: bool) {
    let virtual_macs = vec![VirtualMac { group: GROUP, port: OUT, mac: VIRTUAL_MAC, is_usable }];
    let addresses = Arc::new(VirtualAddresses { virtual_macs, ..default_addresses() });
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.shard_state, addresses);
}

fn node(is_active: bool) -> VirtualAddressLab {
    let mut node = VirtualAddressLab::new();
    configure(&mut node, true);
    if is_active {
        node.active_groups.activate(GROUP, 1);
    }
    node
}

fn contains(frame: &[u8], mac: Mac) -> bool {
    frame.windows(6).any(|it| it == mac.0)
}

/// ARP inspection compares the Ethernet source with the payload, so the node's own address must be in neither.
#[test]
fn hosts_learn_only_the_virtual_mac() {
    let mut node = node(true);
    let mut frames: Vec<_> =
        node.collect_announcements(4_000).into_iter().map(|(_, port, it)| (port, it)).collect();
    let router_solicitation =
        icmpv6([HOST_MAC, ALL_NODES_MAC], ["fe80::9", "ff02::2"], 255, &[133, 0, 0, 0, 0, 0, 0, 0]);
    for request in
        [arp_request("10.1.0.9", GATEWAY), solicitation("fe80::9", "fe80::1", 255), router_solicitation]
    {
        let (_, replies) = node.receive(OUT, &request);
        assert_eq!(replies.len(), 1);
        frames.extend(replies);
    }
    for (port, frame) in frames {
        let expected = if port == OUT { VIRTUAL_MAC } else { port_mac(IN) };
        assert!(frame[6..12] == expected.0 && !contains(&frame, port_mac(OUT)), "{frame:02x?}");
    }
}

#[test]
fn only_the_active_node_updates_the_switches() {
    let mut node = node(false);
    node.active_groups.request_address_probe(GROUP, 1);
    let mut frames: Vec<_> = node.collect_announcements(3_000).into_iter().map(|it| it.2).collect();
    frames.extend(node.receive(OUT, &arp_request("10.1.0.9", GATEWAY)).1.into_iter().map(|it| it.1));
    assert!(frames.len() == 2 && frames.iter().all(|it| !contains(it, VIRTUAL_MAC)), "{frames:02x?}");

    node.active_groups.activate(GROUP, 1);
    let update = ethernet(BROADCAST_MAC, VIRTUAL_MAC, 6, &[0, 1, 0xaf, 0x81, 1, 0]);
    let frames = node.collect_announcements(10_000);
    assert!(frames[0].2.starts_with(&update));
    let times: Vec<_> = frames.iter().filter(|it| it.2.starts_with(&update)).map(|it| it.0).collect();
    assert_eq!(times, (0..10).map(|it| it * 1_000).collect::<Vec<_>>());
}

#[test]
fn interface_without_filter_announces_its_own_mac() {
    let mut node = node(true);
    node.collect_announcements(4_000);
    configure(&mut node, false);
    let frames = node.collect_announcements(4_000);
    assert!(frames.iter().any(|it| contains(&it.2, port_mac(OUT))));
    assert!(frames.iter().all(|it| !contains(&it.2, VIRTUAL_MAC)));
}

#[test]
fn only_the_active_node_accepts_the_virtual_mac() {
    let ping = ping6(VIRTUAL_MAC, "fe80::9", "fe80::1");
    assert_eq!(node(true).receive(OUT, &ping).0, Verdict::Transmit(OUT));
    assert!(matches!(node(false).receive(OUT, &ping).0, Verdict::Drop(_)));
    assert!(matches!(node(true).receive(IN, &ping).0, Verdict::Drop(_)));
}

/// Fails if an active node steps down because a hypervisor returns its frames.
#[test]
fn active_node_ignores_reflections() {
    let mut node = node(true);
    node.active_groups.request_address_probe(GROUP, 1);
    let mut frames: Vec<_> =
        node.collect_announcements(3_500).into_iter().map(|(_, port, it)| (port, it)).collect();
    frames.extend(
        node.receive(OUT, &arp(BROADCAST_MAC, 1, (PEER_MAC, "0.0.0.0"), (Mac::default(), GATEWAY))).1,
    );
    while let Some((port, frame)) = frames.pop() {
        frames.extend(node.receive(port, &frame).1);
    }
    assert_eq!(node.active_groups.network_segment_observations(GROUP).claimed_by_other_node_at, None);
    assert_eq!(node.take_conflicts(), []);
}

/// Each node knows only its peer's own address, from the probes of the time before the split brain.
#[test]
fn two_active_nodes_find_each_other() {
    let own_mac = port_mac(OUT);
    let v6_probe = icmpv6(
        [PEER_MAC, ALL_NODES_MAC],
        ["::", "ff02::1:ff00:1"],
        255,
        &neighbour_message(135, 0, "fe80::1", &[]),
    );
    for probe in [arp(BROADCAST_MAC, 1, (PEER_MAC, "0.0.0.0"), (Mac::default(), GATEWAY)), v6_probe] {
        let mut node = node(true);
        node.active_groups.set_peers_reachable(true);
        let (_, mut reply) = node.receive(OUT, &probe).1.remove(0);
        assert!(reply.starts_with(&PEER_MAC.0));
        node.active_groups.set_peers_reachable(false);
        // The peer's reply to this node's probe is the same, apart from its destination.
        reply[..6].copy_from_slice(&own_mac.0);
        node.receive(OUT, &reply);
        assert!(node.active_groups.network_segment_observations(GROUP).claimed_by_other_node_at.is_some());
    }
}

/// A hypervisor may pass broadcasts, and yet deliver no frame for a second address.
#[test]
fn standby_probes_the_address_that_the_active_node_uses() {
    for (claimed, destination) in [(VIRTUAL_MAC, VIRTUAL_MAC), (PEER_MAC, BROADCAST_MAC)] {
        let mut node = node(false);
        node.active_groups.set_active_peer(GROUP, Some(1));
        node.receive(OUT, &arp(BROADCAST_MAC, 1, (claimed, GATEWAY), (Mac::default(), GATEWAY)));
        let probe = arp(destination, 1, (port_mac(OUT), "0.0.0.0"), (Mac::default(), GATEWAY));
        let frames = node.collect_announcements(1_000).into_iter().filter(|it| it.1 == OUT).map(|it| it.2);
        assert_eq!(frames.skip(1).take(4).collect::<Vec<_>>(), vec![probe; 4]);
    }
}

#[test]
fn old_router_with_the_same_address_is_reported_but_moves_nothing() {
    let mut node = node(true);
    node.collect_announcements(5_000);
    node.receive(OUT, &arp(BROADCAST_MAC, 1, (VIRTUAL_MAC, GATEWAY), (Mac::default(), GATEWAY)));
    assert_eq!(node.take_conflicts(), [(OUT, GATEWAY.to_owned(), VIRTUAL_MAC)]);
    assert_eq!(node.active_groups.network_segment_observations(GROUP), Default::default());
}

/// A router may announce itself only twice, and a conflict needs both claims. Fails if the node takes the first for a
/// reflection of its own announcements.
#[test]
fn old_router_is_reported_during_announcements() {
    // The first form is keepalived's.
    for (operation, target_mac) in [(1, BROADCAST_MAC), (1, VIRTUAL_MAC), (2, BROADCAST_MAC)] {
        let mut node = node(true);
        node.collect_announcements(3_500);
        node.receive(OUT, &arp(BROADCAST_MAC, operation, (VIRTUAL_MAC, GATEWAY), (target_mac, GATEWAY)));
        assert_eq!(node.take_conflicts(), [(OUT, GATEWAY.to_owned(), VIRTUAL_MAC)]);
        assert_eq!(node.active_groups.network_segment_observations(GROUP), Default::default());
    }
}

/// The socket would keep the frames, and send them when the interface returns on what is then a standby.
#[test]
fn nothing_is_queued_for_an_interface_that_is_down() {
    let mut node = node(true);
    node.lab.set_routes(RoutingSetup { link_up: [false, true], ..RoutingSetup::default() });
    let ports: Vec<_> = node.collect_announcements(4_000).into_iter().map(|it| it.1).collect();
    assert!(ports.contains(&IN) && !ports.contains(&OUT), "{ports:?}");
}
