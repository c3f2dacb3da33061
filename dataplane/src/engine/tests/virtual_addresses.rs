//! Tests for virtual addresses: the replies that the active node sends, and that a standby sends none.

mod departing_router;
mod error_source;
mod sharing;
mod virtual_mac;

use super::*;
use crate::group::{ActiveGroups, GroupId, RouterAdvertConfig, VirtualAddress, VirtualAddresses};

const GROUP: GroupId = GroupId(1);
const HOST_MAC: Mac = Mac([2, 0xc, 0, 0, 0, 9]);
const ALL_NODES_MAC: Mac = Mac([0x33, 0x33, 0, 0, 0, 1]);
const BROADCAST_MAC: Mac = Mac([0xff; 6]);

struct VirtualAddressLab {
    lab: EngineLab,
    active_groups: Arc<ActiveGroups>,
}

fn virtual_address(port: PortId, address: &str) -> VirtualAddress {
    VirtualAddress { group: GROUP, port, address: ip(address) }
}

fn default_addresses() -> VirtualAddresses {
    let router = RouterAdvertConfig {
        group: GROUP,
        port: OUT,
        link_local_source: ip("fe80::1"),
        settings: crate::packet::build::HostSettings {
            prefixes: crate::packet::build::Advertised {
                current: vec!["fd01::/64".parse().unwrap()],
                withdrawn: vec!["fd09::/64".parse().unwrap()],
            },
            ..Default::default()
        },
    };
    VirtualAddresses {
        addresses: vec![
            virtual_address(OUT, "10.1.0.254"),
            virtual_address(IN, "10.2.0.254"),
            virtual_address(IN, "fe80::1"),
            virtual_address(OUT, "fe80::1"),
            virtual_address(OUT, "fd01::fe"),
        ],
        balanced_ports: Default::default(),
        virtual_macs: Vec::new(),
        router_adverts: vec![router],
    }
}

impl VirtualAddressLab {
    /// Creates a node that has the virtual addresses configured but is not active for any group.
    fn new() -> VirtualAddressLab {
        let (mut lab, active_groups) = (EngineLab::new(POLICY, 100), Arc::new(ActiveGroups::default()));
        lab.engine.forwarder.set_shared_active_groups(Arc::clone(&active_groups));
        lab.engine
            .forwarder
            .set_virtual_addresses(&mut lab.engine.shard_state, Arc::new(default_addresses()));
        active_groups.renew_lease(Now(u64::MAX));
        VirtualAddressLab { lab, active_groups }
    }

    /// Processes a frame, and returns the verdict and the frames that the engine generated.
    fn receive(&mut self, port: PortId, frame: &[u8]) -> (Verdict, Vec<(PortId, Vec<u8>)>) {
        let verdict = self.lab.verdict(port, frame.to_vec());
        (verdict, self.drain_outbox())
    }

    fn drain_outbox(&mut self) -> Vec<(PortId, Vec<u8>)> {
        let generated = self
            .lab
            .engine
            .forwarder
            .outbox()
            .packets_to_transmit()
            .map(|(port, frame)| (port, frame.to_vec()))
            .collect();
        self.lab.engine.forwarder.outbox().clear();
        generated
    }

    /// Runs the engine for `ms` milliseconds and returns the frames that it generated, each with its time in
    /// ms since the call.
    fn collect_announcements(&mut self, ms: u64) -> Vec<(u64, PortId, Vec<u8>)> {
        let start_ms = self.lab.now.0;
        let mut all = Vec::new();
        for now in start_ms..start_ms + ms {
            self.lab.now = Now(now);
            self.lab.engine.sweep_expired(Now(now));
            all.extend(self.drain_outbox().into_iter().map(|(port, frame)| (now - start_ms, port, frame)));
        }
        self.lab.now = Now(start_ms + ms);
        all
    }

    fn take_conflicts(&mut self) -> Vec<(PortId, String, Mac)> {
        let mut conflicts = Vec::new();
        self.lab.engine.shard_state.take_events(|event| {
            if let EngineEvent::AddressConflict { port, address, mac, is_contested: true } = event {
                conflicts.push((port, address.to_string(), mac));
            }
        });
        conflicts
    }
}

fn ethernet(dst: Mac, src: Mac, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    [&dst.0[..], &src.0, &ethertype.to_be_bytes(), payload].concat()
}

/// Builds an ARP frame. `operation` is 1 for a request and 2 for a reply.
fn arp(to: Mac, operation: u8, sender: (Mac, &str), target: (Mac, &str)) -> Vec<u8> {
    let v4 = |address: &str| ip(address).to_v4().unwrap();
    let head = [0, 1, 8, 0, 6, 4, 0, operation];
    let (sender_ip, target_ip) = (v4(sender.1), v4(target.1));
    ethernet(to, sender.0, 0x0806, &[&head[..], &sender.0.0, &sender_ip, &target.0.0, &target_ip].concat())
}

fn arp_request(sender: &str, target: &str) -> Vec<u8> {
    arp(BROADCAST_MAC, 1, (HOST_MAC, sender), (Mac::default(), target))
}

/// Builds an ICMPv6 frame with a valid checksum. `macs` and `addresses` hold the source, then the
/// destination.
fn icmpv6(macs: [Mac; 2], addresses: [&str; 2], hop_limit: u8, message: &[u8]) -> Vec<u8> {
    let address_bytes =
        addresses.map(|address| address.parse::<std::net::Ipv6Addr>().unwrap().octets()).concat();
    let mut message = message.to_vec();
    message[2..4].fill(0);
    let sum = fold_checksum(sum_words(&address_bytes) + 58 + message.len() as u32 + sum_words(&message));
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let head = [0x60, 0, 0, 0, 0, message.len() as u8, 58, hop_limit];
    ethernet(macs[1], macs[0], 0x86dd, &[&head[..], &address_bytes, &message].concat())
}

fn neighbour_message(kind: u8, flags: u8, target: &str, option: &[u8]) -> Vec<u8> {
    let target = target.parse::<std::net::Ipv6Addr>().unwrap().octets();
    [&[kind, 0, 0, 0, flags, 0, 0, 0], &target[..], option].concat()
}

fn mac_option(kind: u8, mac: Mac) -> Vec<u8> {
    [&[kind, 1], &mac.0[..]].concat()
}

fn solicitation(from: &str, target: &str, hop_limit: u8) -> Vec<u8> {
    let option = if from == "::" { Vec::new() } else { mac_option(1, HOST_MAC) };
    let group = Mac([0x33, 0x33, 0xff, 0, 0, 1]);
    icmpv6(
        [HOST_MAC, group],
        [from, "ff02::1:ff00:1"],
        hop_limit,
        &neighbour_message(135, 0, target, &option),
    )
}

fn ping6(to: Mac, from: &str, target: &str) -> Vec<u8> {
    icmpv6([HOST_MAC, to], [from, target], 3, &[128, 0, 0, 0, 0, 7, 0, 1, b'x'])
}

const VIRTUAL_ADDRESS_DROP: Verdict = Verdict::Drop(DropReason::VirtualAddress);

/// Fails if a host gets no ARP reply or a wrong one. Also fails if a node replies although it is not active
/// for the group, has released it, or has not received heartbeats in time to renew its lease.
#[test]
fn only_active_node_answers_arp() {
    let mut node = VirtualAddressLab::new();
    let own_mac = port_mac(OUT);
    let request = arp_request("10.1.0.9", "10.1.0.254");
    assert_eq!(node.receive(OUT, &request), (VIRTUAL_ADDRESS_DROP, vec![]));
    node.active_groups.activate(GROUP, 1);
    let reply = arp(HOST_MAC, 2, (own_mac, "10.1.0.254"), (HOST_MAC, "10.1.0.9"));
    assert_eq!(node.receive(OUT, &request), (Verdict::Consumed, vec![(OUT, reply)]));
    // An ARP probe gets a reply, which shows that the address is in use (RFC 5227).
    let reply = arp(HOST_MAC, 2, (own_mac, "10.1.0.254"), (HOST_MAC, "0.0.0.0"));
    let probe = arp_request("0.0.0.0", "10.1.0.254");
    assert_eq!(node.receive(OUT, &probe), (Verdict::Consumed, vec![(OUT, reply)]));
    assert_eq!(node.lab.engine.shard_state.counters().virtual_address_replies, 2);

    let not_for_us = (Verdict::Drop(DropReason::NotForUs), vec![]);
    assert_eq!(node.receive(OUT, &arp_request("10.1.0.9", "10.1.0.253")), not_for_us);
    assert_eq!(node.receive(IN, &request), not_for_us, "it is behind another port");
    node.active_groups.renew_lease(node.lab.now);
    assert_eq!(node.receive(OUT, &request), (VIRTUAL_ADDRESS_DROP, vec![]), "the lease is over");
    node.active_groups.renew_lease(Now(u64::MAX));
    node.active_groups.deactivate(GROUP);
    assert_eq!(node.receive(OUT, &request), (VIRTUAL_ADDRESS_DROP, vec![]));
}

/// Fails if IPv6 hosts cannot resolve the address, or if the advertisement does not have the Router and
/// Override flags set.
#[test]
fn only_active_node_answers_neighbour_solicitations() {
    let mut node = VirtualAddressLab::new();
    let own_mac = port_mac(OUT);
    let (router, solicited, override_flag) = (0x80, 0x40, 0x20);
    let request = solicitation("fe80::9", "fe80::1", 255);
    assert_eq!(node.receive(OUT, &request), (VIRTUAL_ADDRESS_DROP, vec![]));
    node.active_groups.activate(GROUP, 1);
    let advertisement = |flags, target| neighbour_message(136, flags, target, &mac_option(2, own_mac));
    let reply = icmpv6(
        [own_mac, HOST_MAC],
        ["fe80::1", "fe80::9"],
        255,
        &advertisement(router | solicited | override_flag, "fe80::1"),
    );
    assert_eq!(node.receive(OUT, &request), (Verdict::Consumed, vec![(OUT, reply)]));
    let reply = icmpv6(
        [own_mac, ALL_NODES_MAC],
        ["fd01::fe", "ff02::1"],
        255,
        &advertisement(router | override_flag, "fd01::fe"),
    );
    let probe = solicitation("::", "fd01::fe", 255);
    assert_eq!(node.receive(OUT, &probe), (Verdict::Consumed, vec![(OUT, reply)]));
    // Ignore a solicitation that has crossed a router (RFC 4861 section 7.1.1), and one with a bad checksum.
    let routed = solicitation("fe80::9", "fe80::1", 254);
    let mut bad_checksum = request.clone();
    bad_checksum[60] ^= 1;
    for frame in [routed, bad_checksum] {
        assert_eq!(node.receive(OUT, &frame), (Verdict::Drop(DropReason::NotForUs), vec![]));
    }
    // A host that has resolved the address checks reachability with a unicast solicitation.
    let mut unicast = icmpv6(
        [HOST_MAC, own_mac],
        ["fd01::9", "fd01::fe"],
        255,
        &neighbour_message(135, 0, "fd01::fe", &[]),
    );
    let (verdict, generated) = node.receive(OUT, &unicast);
    assert_eq!((verdict, generated.len()), (Verdict::Consumed, 1));
    assert_eq!(generated[0].1[..6], HOST_MAC.0);
    node.active_groups.deactivate(GROUP);
    assert_eq!(node.receive(OUT, &unicast), (VIRTUAL_ADDRESS_DROP, vec![]));
    unicast.truncate(70);
    assert!(matches!(node.receive(OUT, &unicast), (Verdict::Drop(_), generated) if generated.is_empty()));
}

/// Fails if the active node does not answer a ping to the gateway address from either side, or if a standby
/// answers.
#[test]
fn only_active_node_answers_pings() {
    let mut node = VirtualAddressLab::new();
    let echo_reply6 =
        |from, to| icmpv6([port_mac(OUT), HOST_MAC], [from, to], 64, &[129, 0, 0, 0, 0, 7, 0, 1, b'x']);
    let pings = [
        (OUT, echo(CLIENT, "10.1.0.254", false, 5), echo("10.1.0.254", CLIENT, true, 5)),
        // The address is on the other interface. The reply leaves through the ingress interface.
        (IN, echo(SERVER, "10.1.0.254", false, 5), echo("10.1.0.254", SERVER, true, 5)),
        (OUT, ping6(port_mac(OUT), "fd01::9", "fd01::fe"), echo_reply6("fd01::fe", "fd01::9")),
        (OUT, ping6(port_mac(OUT), "fe80::9", "fe80::1"), echo_reply6("fe80::1", "fe80::9")),
    ];
    for (port, ping, _) in &pings {
        assert_eq!(node.receive(*port, ping), (VIRTUAL_ADDRESS_DROP, vec![]));
    }
    node.active_groups.activate(GROUP, 1);
    for (port, ping, reply) in pings {
        let (verdict, frame) = node.lab.process(port, ping.clone());
        assert_eq!(verdict, Verdict::Transmit(port));
        assert_eq!((&frame[..6], &frame[6..12]), (&ping[6..12], &ping[..6]));
        assert_eq!(frame[14..], reply[14..], "addresses, TTL, type and checksums");
    }
    assert_eq!(node.lab.engine.shard_state.session_count_and_capacity().0, 0, "no session is made");
    // A ping to a multicast MAC address could trigger many replies.
    let multicast_ping = ping6(ALL_NODES_MAC, "fe80::9", "fe80::1");
    assert_eq!(node.receive(OUT, &multicast_ping), (VIRTUAL_ADDRESS_DROP, vec![]));
}

/// Fails if a capture shows an answered ping as a forwarded and translated packet.
#[test]
fn capture_shows_answered_ping_as_consumed() {
    let mut node = VirtualAddressLab::new();
    node.active_groups.activate(GROUP, 1);
    let owner = node.lab.add_tap(taps::CAPTURE, SessionFilter::default());
    node.lab.process(OUT, echo(CLIENT, "10.1.0.254", false, 5));
    assert_eq!(
        node.lab.take_dispositions(&owner),
        [(OUT, PacketDisposition::Consumed), (OUT, PacketDisposition::Generated)]
    );
}

#[test]
fn zone_services_control_ping_replies() {
    for (services, expected) in [
        ("[]", [false; 3]),
        ("[\"ssh\"]", [false; 3]),
        ("[\"ping\"]", [true; 3]),
        ("[{ service = \"ping\", source = [\"10.1.0.0/24\"] }]", [true, false, false]),
        ("[{ service = \"ping\", source = [\"::/0\"] }]", [false, true, true]),
    ] {
        let mut node = VirtualAddressLab::new();
        node.active_groups.activate(GROUP, 1);
        let zone = "name = \"outside\"\n";
        let policy = POLICY.replacen(zone, &format!("{zone}services = {services}\n"), 1);
        node.lab.set_policy(&policy);
        let pings = [
            echo(CLIENT, "10.1.0.254", false, 5),
            ping6(port_mac(OUT), "fd01::9", "fd01::fe"),
            ping6(port_mac(OUT), "fe80::9", "fe80::1"),
        ];
        let answered = pings.map(|ping| node.lab.verdict(OUT, ping) == Verdict::Transmit(OUT));
        assert_eq!(answered, expected, "{services}");
        assert_eq!(node.lab.verdict(IN, echo(SERVER, "10.1.0.254", false, 5)), Verdict::Transmit(IN));
    }
}

/// Fails if anything but a ping gets through to a virtual address, or triggers a response such as a RST.
#[test]
fn other_traffic_is_dropped_silently() {
    let mut node = VirtualAddressLab::new();
    // `POLICY` rejects telnet and permits the other packets.
    let syn = |port: u16| {
        let [high, low] = port.to_be_bytes();
        let segment = [0x10, 0, high, low, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, SYN, 0, 9, 0, 0, 0, 0];
        ipv4(CLIENT, "10.2.0.254", 64, proto::TCP, Some(16), &segment)
    };
    let datagram = ipv4(CLIENT, "10.2.0.254", 1, proto::UDP, Some(6), &[1, 0, 2, 0, 0, 8, 0, 0]);
    for is_active in [false, true] {
        if is_active {
            node.active_groups.activate(GROUP, 1);
        }
        for frame in [syn(23), syn(80), datagram.clone(), echo(CLIENT, "10.2.0.254", true, 1)] {
            assert_eq!(node.receive(OUT, &frame), (VIRTUAL_ADDRESS_DROP, vec![]), "held: {is_active}");
        }
    }
    // Traffic to other addresses is unaffected.
    assert_eq!(node.lab.verdict(OUT, udp(true, 1000, 53, 9)), Verdict::Transmit(IN));
}

/// Fails if an address conflict goes unnoticed, if a node mistakes its own frames for a conflict, or if every
/// conflicting frame generates an event.
#[test]
fn address_conflicts_are_reported() {
    let mut node = VirtualAddressLab::new();
    let other_mac = Mac([2, 0xf, 0, 0, 9, 9]);
    let gratuitous_arp = |mac| arp(BROADCAST_MAC, 1, (mac, "10.1.0.254"), (Mac::default(), "10.1.0.254"));
    let conflicting_reply = arp(port_mac(OUT), 2, (other_mac, "10.1.0.254"), (port_mac(OUT), "10.1.0.1"));
    let advertisement = icmpv6(
        [other_mac, ALL_NODES_MAC],
        ["fe80::1", "ff02::1"],
        255,
        &neighbour_message(136, 0xa0, "fe80::1", &mac_option(2, other_mac)),
    );
    node.receive(OUT, &gratuitous_arp(other_mac));
    assert_eq!(node.take_conflicts(), [], "it is the holder");
    node.active_groups.activate(GROUP, 1);
    node.receive(OUT, &gratuitous_arp(port_mac(IN)));
    assert_eq!(node.take_conflicts(), [], "both ports are on one segment");
    for frame in [gratuitous_arp(other_mac), conflicting_reply.clone(), advertisement] {
        assert_eq!(node.receive(OUT, &frame), (VIRTUAL_ADDRESS_DROP, vec![]));
    }
    let conflict = |address: &str| (OUT, address.to_string(), other_mac);
    assert_eq!(node.take_conflicts(), [conflict("10.1.0.254"), conflict("fe80::1")]);
    node.lab.now = Now(node.lab.now.0 + 1_000);
    node.receive(OUT, &conflicting_reply);
    assert_eq!(node.take_conflicts(), [conflict("10.1.0.254")]);
}

/// Fails if hosts would keep the MAC address of the previous active node, or if a node announces addresses
/// for which it is not active.
#[test]
fn takeover_announces_addresses_while_active() {
    let mut node = VirtualAddressLab::new();
    assert_eq!(node.collect_announcements(100), []);
    node.active_groups.activate(GROUP, 1);
    let announcements = node.collect_announcements(5_000);
    let expected_schedule =
        |port: PortId, frame: Vec<u8>| [0, 100, 1_000, 3_000].map(|ms| (ms, port, frame.clone())).to_vec();
    for (port, v4) in [(OUT, "10.1.0.254"), (IN, "10.2.0.254")] {
        let own_mac = port_mac(port);
        for frame in [
            arp(BROADCAST_MAC, 1, (own_mac, v4), (Mac::default(), v4)),
            arp(BROADCAST_MAC, 2, (own_mac, v4), (own_mac, v4)),
            icmpv6(
                [own_mac, ALL_NODES_MAC],
                ["fe80::1", "ff02::1"],
                255,
                &neighbour_message(136, 0xa0, "fe80::1", &mac_option(2, own_mac)),
            ),
        ] {
            let times: Vec<_> = announcements
                .iter()
                .filter(|(_, _, announcements)| *announcements == frame)
                .cloned()
                .collect();
            assert_eq!(times, expected_schedule(port, frame));
        }
    }
    // Announcements stop when the node releases the group, and restart from the beginning when it becomes
    // active again.
    node.active_groups.activate(GROUP, 2);
    assert!(!node.collect_announcements(50).is_empty());
    node.active_groups.deactivate(GROUP);
    assert_eq!(node.collect_announcements(5_000), []);
    node.active_groups.activate(GROUP, 3);
    assert_eq!(node.collect_announcements(5_000), announcements);
    // Setting the same addresses again triggers no announcements, but adding an address does.
    node.lab
        .engine
        .forwarder
        .set_virtual_addresses(&mut node.lab.engine.shard_state, Arc::new(default_addresses()));
    assert_eq!(node.collect_announcements(5_000), []);
    let mut more = default_addresses();
    more.addresses.push(virtual_address(OUT, "10.1.0.253"));
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.shard_state, Arc::new(more));
    let new = arp_request("10.1.0.253", "10.1.0.253")[28..].to_vec();
    assert!(node.collect_announcements(1).iter().any(|(_, _, frame)| frame[28..] == new));
}

#[test]
fn takeover_asks_the_gateways_on_each_port() {
    let mut node = VirtualAddressLab::new();
    let mut routes = SnapshotBuilder::new(99);
    node.lab.engine.shard_state.routes.ports().for_each(|port| _ = routes.port(port.clone()));
    let others = (1..100).map(|n| (format!("10.9.{n}.0/24"), format!("10.1.0.{n}")));
    let defaults = [("0.0.0.0/0", "10.1.0.200"), ("::/0", "fe80::99")];
    for (prefix, gateway) in others.chain(defaults.map(|(prefix, via)| (prefix.into(), via.into()))) {
        let hop = NextHop { port: Some(OUT), gateway: Some(ip(&gateway)), weight: 1, mtu: None };
        routes.add_route(prefix.parse().unwrap(), Route::Via(vec![hop]));
    }
    node.lab.engine.shard_state.set_routes(Arc::new(routes.build()));
    assert_eq!(node.collect_announcements(100), []);
    node.active_groups.activate(GROUP, 1);
    let sent = node.collect_announcements(250);
    let mac = port_mac(OUT);
    let solicitation = neighbour_message(135, 0, "fe80::99", &mac_option(1, mac));
    for request in [
        arp(BROADCAST_MAC, 1, (mac, "10.1.0.254"), (Mac::default(), "10.1.0.200")),
        icmpv6(
            [mac, Mac([0x33, 0x33, 0xff, 0, 0, 0x99])],
            ["fd01::fe", "ff02::1:ff00:99"],
            255,
            &solicitation,
        ),
    ] {
        assert!(sent.contains(&(200, OUT, request)), "requests must follow the announcements");
    }
    let arp_count =
        |on| sent.iter().filter(|(_, port, frame)| *port == on && frame[12..14] == [8, 6]).count();
    assert_eq!([OUT, IN].map(arp_count), [4 + 8, 4]);
    for reply in [
        arp(mac, 2, (HOST_MAC, "10.1.0.200"), (mac, "10.1.0.254")),
        icmpv6(
            [HOST_MAC, mac],
            ["fe80::99", "fd01::fe"],
            255,
            &neighbour_message(136, 0xe0, "fe80::99", &[]),
        ),
    ] {
        assert_eq!(node.receive(OUT, &reply).0, Verdict::Consumed, "a reply must not count as a drop");
    }
}

/// Fails if a neighbour behind an interface that had no carrier is never notified of a takeover, or if a node
/// keeps announcing although another node may also be active.
#[test]
fn announcements_repeat_on_carrier_and_every_minute() {
    let mut node = VirtualAddressLab::new();
    let set_carrier = |node: &mut VirtualAddressLab, up: bool| {
        node.lab.set_routes(RoutingSetup { link_up: [true, up], ..RoutingSetup::default() })
    };
    set_carrier(&mut node, false);
    node.active_groups.activate(GROUP, 1);
    assert!(!node.collect_announcements(5_000).is_empty());
    assert_eq!(node.collect_announcements(5_000), []);
    set_carrier(&mut node, true);
    let reannounced = node.collect_announcements(100);
    assert!(reannounced.iter().any(|(ms, port, _)| (*ms, *port) == (0, IN)), "{reannounced:?}");
    let is_arp = |(_, _, frame): &(u64, PortId, Vec<u8>)| frame[12..14] == [8, 6];
    node.collect_announcements(5_000);
    assert_eq!(
        node.collect_announcements(120_000).iter().filter(|announcements| is_arp(announcements)).count(),
        0,
        "another one may hold it"
    );
    node.active_groups.set_exclusively_active(true);
    assert!(node.collect_announcements(60_000).iter().any(is_arp));
}

#[test]
fn announcements_repeat_on_new_mac_or_bond_member() {
    for (setup, is_announced) in [
        (RoutingSetup { inside_mac: Mac([2, 9, 9, 9, 9, 9]), ..RoutingSetup::default() }, true),
        (RoutingSetup { active_bond_member: 2, ..RoutingSetup::default() }, true),
        (RoutingSetup { inside_mtu: 1400, ..RoutingSetup::default() }, false),
    ] {
        let (mut node, mac) = (VirtualAddressLab::new(), setup.inside_mac);
        node.active_groups.activate(GROUP, 1);
        node.collect_announcements(10_000);
        node.lab.set_routes(setup);
        let sent = node.collect_announcements(50);
        assert_eq!(sent.iter().any(|(_, port, frame)| *port == IN && frame[6..12] == mac.0), is_announced);
    }
}

/// A standalone node and the cluster that it joins both number their activations from 1. Fails if the node's first
/// takeover in the cluster is silent, or if a node that has stalled announces what may now be its peer's addresses.
#[test]
fn first_takeover_after_joining_is_announced() {
    let mut node = VirtualAddressLab::new();
    node.active_groups.activate(GROUP, 1);
    let announcements = node.collect_announcements(5_000);
    node.active_groups.renew_lease(Now(0));
    node.collect_announcements(100);
    node.active_groups.renew_lease(Now(u64::MAX));
    assert_eq!(node.collect_announcements(5_000), []);

    node.active_groups.deactivate(GROUP);
    node.collect_announcements(100);
    node.active_groups.activate(GROUP, 1);
    assert_eq!(node.collect_announcements(5_000), announcements);
}

/// Fails if a large group is announced only in part, or if the announcements leave no capacity for replies to
/// hosts' requests.
#[test]
fn large_group_announcements_are_paced() {
    let mut node = VirtualAddressLab::new();
    let many = (0..=255).map(|n| virtual_address(OUT, &format!("10.1.9.{n}"))).collect();
    node.lab.engine.forwarder.set_virtual_addresses(
        &mut node.lab.engine.shard_state,
        Arc::new(VirtualAddresses { addresses: many, ..VirtualAddresses::default() }),
    );
    node.active_groups.activate(GROUP, 1);
    let announcements = node.collect_announcements(100);
    assert_eq!(announcements.len(), 2 * 256);
    assert!((0..100).all(|ms| announcements.iter().filter(|(sent_ms, ..)| *sent_ms == ms).count() <= 32));
    let addresses: std::collections::BTreeSet<_> =
        announcements.iter().map(|(_, _, frame)| frame[28..32].to_vec()).collect();
    assert_eq!(addresses.len(), 256);
    assert_eq!(node.lab.engine.shard_state.counters().virtual_address_announcements, 512);
}

/// Fails if IPv6 hosts do not learn their default router, or lose it during a takeover by another node.
#[test]
fn active_node_sends_router_advertisements() {
    let own_mac = port_mac(OUT);
    let advertisement = |lifetime_s: u16, to: (Mac, &str)| {
        let [high, low] = lifetime_s.to_be_bytes();
        let head = [134, 0, 0, 0, 64, 0, high, low, 0, 0, 0, 0, 0, 0, 0, 0];
        // Prefix option with the on-link and autonomous flags: valid for 30 days, preferred for 7.
        let prefix = [3, 4, 64, 0xc0, 0, 0x27, 0x8d, 0, 0, 0x09, 0x3a, 0x80, 0, 0, 0, 0, 0xfd, 1];
        // A prefix that was removed from the interface: valid for two more hours, but deprecated.
        let deprecated_prefix = [3, 4, 64, 0xc0, 0, 0, 0x1c, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0xfd, 9];
        let message =
            [&head[..], &mac_option(1, own_mac), &prefix, &[0; 14], &deprecated_prefix, &[0; 14]].concat();
        icmpv6([own_mac, to.0], ["fe80::1", to.1], 255, &message)
    };
    let all_nodes = (ALL_NODES_MAC, "ff02::1");
    let router_advertisements = |announcements: Vec<(u64, PortId, Vec<u8>)>| -> Vec<(u64, PortId, Vec<u8>)> {
        announcements.into_iter().filter(|(_, _, frame)| frame.get(54) == Some(&134)).collect()
    };
    let router_solicitation = |from: &str| {
        let to = Mac([0x33, 0x33, 0, 0, 0, 2]);
        icmpv6([HOST_MAC, to], [from, "ff02::2"], 255, &[133, 0, 0, 0, 0, 0, 0, 0])
    };
    let mut node = VirtualAddressLab::new();
    assert_eq!(node.receive(OUT, &router_solicitation("fe80::9")), (VIRTUAL_ADDRESS_DROP, vec![]));
    node.active_groups.activate(GROUP, 1);
    let times = [0, 3_000, 203_000].map(|ms| (ms, OUT, advertisement(1_800, all_nodes)));
    assert_eq!(router_advertisements(node.collect_announcements(210_000)), times);
    for (from, to) in [("fe80::9", "fe80::9"), ("::", "ff02::1")] {
        let reply = advertisement(1_800, (HOST_MAC, to));
        assert_eq!(node.receive(OUT, &router_solicitation(from)), (Verdict::Consumed, vec![(OUT, reply)]));
    }
    assert_eq!(
        node.receive(IN, &router_solicitation("fe80::9")),
        (Verdict::Drop(DropReason::NotForUs), vec![])
    );
    // Another node takes over the same address, so the router is not withdrawn.
    node.active_groups.deactivate(GROUP);
    assert_eq!(node.collect_announcements(5_000), []);
    // No other node takes over, so the router is withdrawn with a lifetime of 0.
    node.active_groups.activate(GROUP, 2);
    node.collect_announcements(5_000);
    node.active_groups.retire(GROUP);
    assert_eq!(node.collect_announcements(5_000), [(0, OUT, advertisement(0, all_nodes))]);
    assert_eq!(node.receive(OUT, &router_solicitation("fe80::9")), (VIRTUAL_ADDRESS_DROP, vec![]));
    // The group is removed from the policy.
    node.active_groups.activate(GROUP, 3);
    node.collect_announcements(5_000);
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.shard_state, Arc::default());
    assert_eq!(node.drain_outbox(), [(OUT, advertisement(0, all_nodes))]);
}

/// Fails if a standby cannot probe for the addresses, if its probes would change the hosts' neighbour caches,
/// or if replies do not reach the failover logic.
#[test]
fn standby_probes_and_records_replies() {
    let (mut standby, mut active) = (VirtualAddressLab::new(), VirtualAddressLab::new());
    active.active_groups.activate(GROUP, 1);
    active.collect_announcements(5_000);
    for node in [&standby, &active] {
        node.active_groups.set_peers_reachable(true);
    }
    assert!(
        standby.active_groups.request_address_probe(GROUP, 1)
            && !standby.active_groups.request_address_probe(GROUP, 1)
    );
    let probes = standby.collect_announcements(10);
    let own_mac = port_mac(OUT);
    let probe = arp(BROADCAST_MAC, 1, (own_mac, "0.0.0.0"), (Mac::default(), "10.1.0.254"));
    assert_eq!((probes.len(), &probes[0].2), (2, &probe), "one for each port");
    // The active node receives the same probe from another node.
    let (verdict, reply) = active.receive(OUT, &arp_request("0.0.0.0", "10.1.0.254"));
    assert_eq!((verdict, reply.len()), (Verdict::Consumed, 1));
    assert_eq!(
        active.active_groups.network_segment_observations(GROUP).probe_answered_at,
        Some(active.lab.now)
    );
    let probe_reply = arp(own_mac, 2, (HOST_MAC, "10.1.0.254"), (own_mac, "0.0.0.0"));
    standby.receive(OUT, &probe_reply);
    let now = Some(standby.lab.now);
    let observations = standby.active_groups.network_segment_observations(GROUP);
    assert_eq!(
        (
            observations.claimed_by_other_node_at,
            observations.announced_by_other_node_at,
            observations.probe_answered_at
        ),
        (now, None, now)
    );
    // Without heartbeats, the node accepts announcements only from MAC addresses that it has seen before.
    standby.active_groups.set_peers_reachable(false);
    standby.lab.now = Now(standby.lab.now.0 + 5_000);
    let unknown_mac = Mac([2, 0xc, 0, 0, 0, 77]);
    standby.receive(OUT, &arp(BROADCAST_MAC, 1, (unknown_mac, "10.1.0.254"), (Mac::default(), "10.1.0.254")));
    assert_eq!(standby.active_groups.network_segment_observations(GROUP), observations);
    standby.receive(OUT, &arp(BROADCAST_MAC, 1, (HOST_MAC, "10.1.0.254"), (Mac::default(), "10.1.0.254")));
    assert_eq!(
        standby.active_groups.network_segment_observations(GROUP).announced_by_other_node_at,
        Some(standby.lab.now)
    );
}

/// Fails if the IPv6 probe is not sent to the target's solicited-node multicast group.
#[test]
fn ipv6_probe_targets_solicited_node_group() {
    let mut frame = [0; 128];
    let length = crate::packet::build::address_request(&mut frame, ip("fd01::fe"), None, HOST_MAC).unwrap();
    let group = Mac([0x33, 0x33, 0xff, 0, 0, 0xfe]);
    let expected = icmpv6(
        [HOST_MAC, group],
        ["::", "ff02::1:ff00:fe"],
        255,
        &neighbour_message(135, 0, "fd01::fe", &[]),
    );
    assert_eq!(frame[..length], expected);
}

#[test]
fn no_icmp_error_when_failover_is_possible() {
    // Fails if an ICMP error is sent. A connection attempt at that moment would fail immediately instead of
    // being retried through the other node.
    let mut lab = VirtualAddressLab::new();
    lab.lab.set_routes(RoutingSetup { link_up: [true, false], ..RoutingSetup::default() });
    let (verdict, generated) = lab.receive(OUT, &tcp(true, 4000, 80, SYN, 1000, 0, 0));
    assert_eq!((drop_reason(verdict), generated.len()), (DropReason::PortDown, 0));
}
