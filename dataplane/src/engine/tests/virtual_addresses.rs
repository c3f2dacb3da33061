//! Tests for virtual addresses: the replies that the active node sends, and that a standby sends none.

use super::*;
use crate::group::{Advertised, GroupId, Holding, VirtualAddress, VirtualAddresses};

const GROUP: GroupId = GroupId(1);
const HOST: Mac = Mac([2, 0xc, 0, 0, 0, 9]);
const ALL_NODES: Mac = Mac([0x33, 0x33, 0, 0, 0, 1]);
const BROADCAST: Mac = Mac([0xff; 6]);

struct HolderLab {
    lab: EngineLab,
    holding: Arc<Holding>,
}

fn at(port: PortId, address: &str) -> VirtualAddress {
    VirtualAddress { group: GROUP, port, address: ip(address) }
}

fn addresses() -> VirtualAddresses {
    let router = Advertised {
        group: GROUP,
        port: OUT,
        source: ip("fe80::1"),
        prefixes: vec!["fd01::/64".parse().unwrap()],
        over: vec!["fd09::/64".parse().unwrap()],
    };
    VirtualAddresses {
        addresses: vec![
            at(OUT, "10.1.0.254"),
            at(IN, "10.2.0.254"),
            at(IN, "fe80::1"),
            at(OUT, "fe80::1"),
            at(OUT, "fd01::fe"),
        ],
        advertised: vec![router],
    }
}

impl HolderLab {
    /// Creates a node that has the virtual addresses configured but is not active for any group.
    fn new() -> HolderLab {
        let (mut lab, holding) = (EngineLab::new(POLICY, 100), Arc::new(Holding::default()));
        lab.engine.forwarder.share_holding(Arc::clone(&holding));
        lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.book, Arc::new(addresses()));
        holding.renew(Now(u64::MAX));
        HolderLab { lab, holding }
    }

    /// Processes a frame, and returns the verdict and the frames that the engine generated.
    fn hears(&mut self, port: PortId, frame: &[u8]) -> (Verdict, Vec<(PortId, Vec<u8>)>) {
        let verdict = self.lab.verdict(port, frame.to_vec());
        (verdict, self.written())
    }

    fn written(&mut self) -> Vec<(PortId, Vec<u8>)> {
        let written =
            self.lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, frame.to_vec())).collect();
        self.lab.engine.forwarder.outbox().clear();
        written
    }

    /// Runs the engine for `ms` milliseconds and returns the frames that it generated, each with its time in
    /// ms since the call.
    fn announces(&mut self, ms: u64) -> Vec<(u64, PortId, Vec<u8>)> {
        let began = self.lab.now.0;
        let mut all = Vec::new();
        for now in began..began + ms {
            self.lab.now = Now(now);
            self.lab.engine.sweep(Now(now));
            all.extend(self.written().into_iter().map(|(port, frame)| (now - began, port, frame)));
        }
        self.lab.now = Now(began + ms);
        all
    }

    fn claims(&mut self) -> Vec<(PortId, String, Mac)> {
        let mut claims = Vec::new();
        self.lab.engine.book.take_events(|event| {
            if let Event::HeldElsewhere { port, address, mac, is_contested: true } = event {
                claims.push((port, address.to_string(), mac));
            }
        });
        claims
    }
}

fn ethernet(dst: Mac, src: Mac, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    [&dst.0[..], &src.0, &ethertype.to_be_bytes(), payload].concat()
}

/// Builds an ARP frame. `operation` is 1 for a request and 2 for a reply.
fn arp(to: Mac, operation: u8, sender: (Mac, &str), target: (Mac, &str)) -> Vec<u8> {
    let v4 = |address: &str| ip(address).to_v4().unwrap();
    let head = [0, 1, 8, 0, 6, 4, 0, operation];
    let (from, at) = (v4(sender.1), v4(target.1));
    ethernet(to, sender.0, 0x0806, &[&head[..], &sender.0.0, &from, &target.0.0, &at].concat())
}

fn who_has(sender: &str, target: &str) -> Vec<u8> {
    arp(BROADCAST, 1, (HOST, sender), (Mac::default(), target))
}

/// Builds an ICMPv6 frame with a valid checksum. `link` and `addresses` hold the source, then the
/// destination.
fn icmpv6(link: [Mac; 2], addresses: [&str; 2], hop_limit: u8, message: &[u8]) -> Vec<u8> {
    let ends = addresses.map(|address| address.parse::<std::net::Ipv6Addr>().unwrap().octets()).concat();
    let mut message = message.to_vec();
    message[2..4].fill(0);
    let sum = fold(sum16(&ends) + 58 + message.len() as u32 + sum16(&message));
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let head = [0x60, 0, 0, 0, 0, message.len() as u8, 58, hop_limit];
    ethernet(link[1], link[0], 0x86dd, &[&head[..], &ends, &message].concat())
}

fn about(kind: u8, flags: u8, target: &str, option: &[u8]) -> Vec<u8> {
    let target = target.parse::<std::net::Ipv6Addr>().unwrap().octets();
    [&[kind, 0, 0, 0, flags, 0, 0, 0], &target[..], option].concat()
}

fn mac_option(kind: u8, mac: Mac) -> Vec<u8> {
    [&[kind, 1], &mac.0[..]].concat()
}

fn solicitation(from: &str, target: &str, hop_limit: u8) -> Vec<u8> {
    let option = if from == "::" { Vec::new() } else { mac_option(1, HOST) };
    let group = Mac([0x33, 0x33, 0xff, 0, 0, 1]);
    icmpv6([HOST, group], [from, "ff02::1:ff00:1"], hop_limit, &about(135, 0, target, &option))
}

fn ping6(to: Mac, from: &str, target: &str) -> Vec<u8> {
    icmpv6([HOST, to], [from, target], 3, &[128, 0, 0, 0, 0, 7, 0, 1, b'x'])
}

const UNANSWERED: Verdict = Verdict::Drop(DropReason::VirtualAddress);

/// Fails if a host gets no ARP reply or a wrong one. Also fails if a node replies although it is not active
/// for the group, has released it, or has not received heartbeats in time to renew its lease.
#[test]
fn who_holds_an_address_answers_arp() {
    let mut node = HolderLab::new();
    let own = port_mac(OUT);
    let request = who_has("10.1.0.9", "10.1.0.254");
    assert_eq!(node.hears(OUT, &request), (UNANSWERED, vec![]));
    node.holding.hold(GROUP, 1);
    let answer = arp(HOST, 2, (own, "10.1.0.254"), (HOST, "10.1.0.9"));
    assert_eq!(node.hears(OUT, &request), (Verdict::Consumed, vec![(OUT, answer)]));
    // An ARP probe gets a reply, which shows that the address is in use (RFC 5227).
    let answer = arp(HOST, 2, (own, "10.1.0.254"), (HOST, "0.0.0.0"));
    let probe = who_has("0.0.0.0", "10.1.0.254");
    assert_eq!(node.hears(OUT, &probe), (Verdict::Consumed, vec![(OUT, answer)]));
    assert_eq!(node.lab.engine.book.counters().virtual_answers, 2);

    let not_for_us = (Verdict::Drop(DropReason::NotForUs), vec![]);
    assert_eq!(node.hears(OUT, &who_has("10.1.0.9", "10.1.0.253")), not_for_us);
    assert_eq!(node.hears(IN, &request), not_for_us, "it is behind another port");
    node.holding.renew(node.lab.now);
    assert_eq!(node.hears(OUT, &request), (UNANSWERED, vec![]), "the lease is over");
    node.holding.renew(Now(u64::MAX));
    node.holding.let_go(GROUP);
    assert_eq!(node.hears(OUT, &request), (UNANSWERED, vec![]));
}

/// Fails if IPv6 hosts cannot resolve the address, or if the advertisement does not have the Router and
/// Override flags set.
#[test]
fn who_holds_an_address_answers_solicitations() {
    let mut node = HolderLab::new();
    let own = port_mac(OUT);
    let (router, solicited, replaces) = (0x80, 0x40, 0x20);
    let asks = solicitation("fe80::9", "fe80::1", 255);
    assert_eq!(node.hears(OUT, &asks), (UNANSWERED, vec![]));
    node.holding.hold(GROUP, 1);
    let says = |flags, target| about(136, flags, target, &mac_option(2, own));
    let answer =
        icmpv6([own, HOST], ["fe80::1", "fe80::9"], 255, &says(router | solicited | replaces, "fe80::1"));
    assert_eq!(node.hears(OUT, &asks), (Verdict::Consumed, vec![(OUT, answer)]));
    let answer = icmpv6([own, ALL_NODES], ["fd01::fe", "ff02::1"], 255, &says(router | replaces, "fd01::fe"));
    let probe = solicitation("::", "fd01::fe", 255);
    assert_eq!(node.hears(OUT, &probe), (Verdict::Consumed, vec![(OUT, answer)]));
    // Ignore a solicitation that has crossed a router (RFC 4861 section 7.1.1), and one with a bad checksum.
    let far = solicitation("fe80::9", "fe80::1", 254);
    let mut wrong = asks.clone();
    wrong[60] ^= 1;
    for frame in [far, wrong] {
        assert_eq!(node.hears(OUT, &frame), (Verdict::Drop(DropReason::NotForUs), vec![]));
    }
    // A host that has resolved the address checks reachability with a unicast solicitation.
    let mut unicast = icmpv6([HOST, own], ["fd01::9", "fd01::fe"], 255, &about(135, 0, "fd01::fe", &[]));
    let (verdict, written) = node.hears(OUT, &unicast);
    assert_eq!((verdict, written.len()), (Verdict::Consumed, 1));
    assert_eq!(written[0].1[..6], HOST.0);
    node.holding.let_go(GROUP);
    assert_eq!(node.hears(OUT, &unicast), (UNANSWERED, vec![]));
    unicast.truncate(70);
    assert!(matches!(node.hears(OUT, &unicast), (Verdict::Drop(_), written) if written.is_empty()));
}

/// Fails if the active node does not answer a ping to the gateway address from either side, or if a standby
/// answers.
#[test]
fn who_holds_an_address_answers_pings() {
    let mut node = HolderLab::new();
    let answer6 = |from, to| icmpv6([port_mac(OUT), HOST], [from, to], 64, &[129, 0, 0, 0, 0, 7, 0, 1, b'x']);
    let pings = [
        (OUT, echo(CLIENT, "10.1.0.254", false, 5), echo("10.1.0.254", CLIENT, true, 5)),
        // The address is on the other interface. The reply leaves through the ingress interface.
        (IN, echo(SERVER, "10.1.0.254", false, 5), echo("10.1.0.254", SERVER, true, 5)),
        (OUT, ping6(port_mac(OUT), "fd01::9", "fd01::fe"), answer6("fd01::fe", "fd01::9")),
        (OUT, ping6(port_mac(OUT), "fe80::9", "fe80::1"), answer6("fe80::1", "fe80::9")),
    ];
    for (port, ping, _) in &pings {
        assert_eq!(node.hears(*port, ping), (UNANSWERED, vec![]));
    }
    node.holding.hold(GROUP, 1);
    for (port, ping, answer) in pings {
        let (verdict, frame) = node.lab.pass(port, ping.clone());
        assert_eq!(verdict, Verdict::Transmit(port));
        assert_eq!((&frame[..6], &frame[6..12]), (&ping[6..12], &ping[..6]));
        assert_eq!(frame[14..], answer[14..], "addresses, TTL, type and checksums");
    }
    assert_eq!(node.lab.engine.book.occupancy().0, 0, "no session is made");
    // A ping to a multicast MAC address could trigger many replies.
    let lure = ping6(ALL_NODES, "fe80::9", "fe80::1");
    assert_eq!(node.hears(OUT, &lure), (UNANSWERED, vec![]));
}

/// Fails if a capture shows an answered ping as a forwarded and translated packet.
#[test]
fn a_capture_shows_an_answered_ping_as_that() {
    let mut node = HolderLab::new();
    node.holding.hold(GROUP, 1);
    let owner = node.lab.tap(taps::CAPTURE, SessionFilter::default());
    node.lab.pass(OUT, echo(CLIENT, "10.1.0.254", false, 5));
    assert_eq!(node.lab.fates(&owner), [(OUT, PacketFate::Taken), (OUT, PacketFate::Written)]);
}

#[test]
fn pings_are_answered_as_the_services_say() {
    for (services, answers) in [
        ("[]", [false; 3]),
        ("[\"ssh\"]", [false; 3]),
        ("[\"ping\"]", [true; 3]),
        ("[{ service = \"ping\", source = [\"10.1.0.0/24\"] }]", [true, false, false]),
        ("[{ service = \"ping\", source = [\"::/0\"] }]", [false, true, true]),
    ] {
        let mut node = HolderLab::new();
        node.holding.hold(GROUP, 1);
        let zone = "name = \"outside\"\n";
        let policy = POLICY.replacen(zone, &format!("{zone}services = {services}\n"), 1);
        node.lab.policy(&policy);
        let pings = [
            echo(CLIENT, "10.1.0.254", false, 5),
            ping6(port_mac(OUT), "fd01::9", "fd01::fe"),
            ping6(port_mac(OUT), "fe80::9", "fe80::1"),
        ];
        let found = pings.map(|ping| node.lab.verdict(OUT, ping) == Verdict::Transmit(OUT));
        assert_eq!(found, answers, "{services}");
        assert_eq!(node.lab.verdict(IN, echo(SERVER, "10.1.0.254", false, 5)), Verdict::Transmit(IN));
    }
}

/// Fails if anything but a ping gets through to a virtual address, or triggers a response such as a RST.
#[test]
fn all_else_to_a_virtual_address_ends_in_silence() {
    let mut node = HolderLab::new();
    // `POLICY` rejects telnet and permits the other packets.
    let syn = |port: u16| {
        let [high, low] = port.to_be_bytes();
        let segment = [0x10, 0, high, low, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, SYN, 0, 9, 0, 0, 0, 0];
        ipv4(CLIENT, "10.2.0.254", 64, proto::TCP, Some(16), &segment)
    };
    let datagram = ipv4(CLIENT, "10.2.0.254", 1, proto::UDP, Some(6), &[1, 0, 2, 0, 0, 8, 0, 0]);
    for held in [false, true] {
        if held {
            node.holding.hold(GROUP, 1);
        }
        for frame in [syn(23), syn(80), datagram.clone(), echo(CLIENT, "10.2.0.254", true, 1)] {
            assert_eq!(node.hears(OUT, &frame), (UNANSWERED, vec![]), "held: {held}");
        }
    }
    // Traffic to other addresses is unaffected.
    assert_eq!(node.lab.verdict(OUT, udp(true, 1000, 53, 9)), Verdict::Transmit(IN));
}

/// Fails if an address conflict goes unnoticed, if a node mistakes its own frames for a conflict, or if every
/// conflicting frame generates an event.
#[test]
fn other_holders_are_noticed() {
    let mut node = HolderLab::new();
    let other = Mac([2, 0xf, 0, 0, 9, 9]);
    let asks_itself = |mac| arp(BROADCAST, 1, (mac, "10.1.0.254"), (Mac::default(), "10.1.0.254"));
    let answers = arp(port_mac(OUT), 2, (other, "10.1.0.254"), (port_mac(OUT), "10.1.0.1"));
    let advertises = icmpv6(
        [other, ALL_NODES],
        ["fe80::1", "ff02::1"],
        255,
        &about(136, 0xa0, "fe80::1", &mac_option(2, other)),
    );
    node.hears(OUT, &asks_itself(other));
    assert_eq!(node.claims(), [], "it is the holder");
    node.holding.hold(GROUP, 1);
    node.hears(OUT, &asks_itself(port_mac(IN)));
    assert_eq!(node.claims(), [], "both ports are on one segment");
    for frame in [asks_itself(other), answers.clone(), advertises] {
        assert_eq!(node.hears(OUT, &frame), (UNANSWERED, vec![]));
    }
    let claim = |address: &str| (OUT, address.to_string(), other);
    assert_eq!(node.claims(), [claim("10.1.0.254"), claim("fe80::1")]);
    node.lab.now = Now(node.lab.now.0 + 1_000);
    node.hears(OUT, &answers);
    assert_eq!(node.claims(), [claim("10.1.0.254")]);
}

/// Fails if hosts would keep the MAC address of the previous active node, or if a node announces addresses
/// for which it is not active.
#[test]
fn who_takes_over_announces_it_while_it_holds() {
    let mut node = HolderLab::new();
    assert_eq!(node.announces(100), []);
    node.holding.hold(GROUP, 1);
    let told = node.announces(5_000);
    let of =
        |port: PortId, frame: Vec<u8>| [0, 100, 1_000, 3_000].map(|ms| (ms, port, frame.clone())).to_vec();
    for (port, v4) in [(OUT, "10.1.0.254"), (IN, "10.2.0.254")] {
        let own = port_mac(port);
        for frame in [
            arp(BROADCAST, 1, (own, v4), (Mac::default(), v4)),
            arp(BROADCAST, 2, (own, v4), (own, v4)),
            icmpv6(
                [own, ALL_NODES],
                ["fe80::1", "ff02::1"],
                255,
                &about(136, 0xa0, "fe80::1", &mac_option(2, own)),
            ),
        ] {
            let times: Vec<_> = told.iter().filter(|(_, _, told)| *told == frame).cloned().collect();
            assert_eq!(times, of(port, frame));
        }
    }
    // Announcements stop when the node releases the group, and restart from the beginning when it becomes
    // active again.
    node.holding.hold(GROUP, 2);
    assert!(!node.announces(50).is_empty());
    node.holding.let_go(GROUP);
    assert_eq!(node.announces(5_000), []);
    node.holding.hold(GROUP, 3);
    assert_eq!(node.announces(5_000), told);
    // Setting the same addresses again triggers no announcements, but adding an address does.
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.book, Arc::new(addresses()));
    assert_eq!(node.announces(5_000), []);
    let mut more = addresses();
    more.addresses.push(at(OUT, "10.1.0.253"));
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.book, Arc::new(more));
    let new = who_has("10.1.0.253", "10.1.0.253")[28..].to_vec();
    assert!(node.announces(1).iter().any(|(_, _, frame)| frame[28..] == new));
}

/// Fails if a neighbour behind an interface that had no carrier is never notified of a takeover, or if a node
/// keeps announcing although another node may also be active.
#[test]
fn it_is_announced_again_when_a_carrier_returns_and_each_minute() {
    let mut node = HolderLab::new();
    let carrier = |node: &mut HolderLab, up: bool| {
        node.lab.routes(LabRoutes { open: [true, up], ..LabRoutes::default() })
    };
    carrier(&mut node, false);
    node.holding.hold(GROUP, 1);
    assert!(!node.announces(5_000).is_empty());
    assert_eq!(node.announces(5_000), []);
    carrier(&mut node, true);
    let again = node.announces(100);
    assert!(again.iter().any(|(ms, port, _)| (*ms, *port) == (0, IN)), "{again:?}");
    let is_arp = |(_, _, frame): &(u64, PortId, Vec<u8>)| frame[12..14] == [8, 6];
    node.announces(5_000);
    assert_eq!(
        node.announces(120_000).iter().filter(|told| is_arp(told)).count(),
        0,
        "another one may hold it"
    );
    node.holding.be_sure(true);
    assert!(node.announces(60_000).iter().any(is_arp));
}

/// Fails if a large group is announced only in part, or if the announcements leave no capacity for replies to
/// hosts' requests.
#[test]
fn many_addresses_are_announced_bit_by_bit() {
    let mut node = HolderLab::new();
    let many = (0..=255).map(|n| at(OUT, &format!("10.1.9.{n}"))).collect();
    node.lab.engine.forwarder.set_virtual_addresses(
        &mut node.lab.engine.book,
        Arc::new(VirtualAddresses { addresses: many, advertised: Vec::new() }),
    );
    node.holding.hold(GROUP, 1);
    let told = node.announces(100);
    assert_eq!(told.len(), 2 * 256);
    assert!((0..100).all(|ms| told.iter().filter(|(at, ..)| *at == ms).count() <= 32));
    let addresses: std::collections::BTreeSet<_> =
        told.iter().map(|(_, _, frame)| frame[28..32].to_vec()).collect();
    assert_eq!(addresses.len(), 256);
    assert_eq!(node.lab.engine.book.counters().virtual_announcements, 512);
}

/// Fails if IPv6 hosts do not learn their default router, or lose it during a takeover by another node.
#[test]
fn who_holds_a_group_advertises_its_router() {
    let own = port_mac(OUT);
    let advertisement = |lifetime_s: u16, to: (Mac, &str)| {
        let [high, low] = lifetime_s.to_be_bytes();
        let head = [134, 0, 0, 0, 64, 0, high, low, 0, 0, 0, 0, 0, 0, 0, 0];
        // Prefix option with the on-link and autonomous flags: valid for 30 days, preferred for 7.
        let prefix = [3, 4, 64, 0xc0, 0, 0x27, 0x8d, 0, 0, 0x09, 0x3a, 0x80, 0, 0, 0, 0, 0xfd, 1];
        // A prefix that was removed from the interface: valid for two more hours, but deprecated.
        let over = [3, 4, 64, 0xc0, 0, 0, 0x1c, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0xfd, 9];
        let message = [&head[..], &mac_option(1, own), &prefix, &[0; 14], &over, &[0; 14]].concat();
        icmpv6([own, to.0], ["fe80::1", to.1], 255, &message)
    };
    let all = (ALL_NODES, "ff02::1");
    let routers = |told: Vec<(u64, PortId, Vec<u8>)>| -> Vec<(u64, PortId, Vec<u8>)> {
        told.into_iter().filter(|(_, _, frame)| frame.get(54) == Some(&134)).collect()
    };
    let solicits = |from: &str| {
        let to = Mac([0x33, 0x33, 0, 0, 0, 2]);
        icmpv6([HOST, to], [from, "ff02::2"], 255, &[133, 0, 0, 0, 0, 0, 0, 0])
    };
    let mut node = HolderLab::new();
    assert_eq!(node.hears(OUT, &solicits("fe80::9")), (UNANSWERED, vec![]));
    node.holding.hold(GROUP, 1);
    let times = [0, 3_000, 203_000].map(|ms| (ms, OUT, advertisement(1_800, all)));
    assert_eq!(routers(node.announces(210_000)), times);
    for (from, to) in [("fe80::9", "fe80::9"), ("::", "ff02::1")] {
        let answer = advertisement(1_800, (HOST, to));
        assert_eq!(node.hears(OUT, &solicits(from)), (Verdict::Consumed, vec![(OUT, answer)]));
    }
    assert_eq!(node.hears(IN, &solicits("fe80::9")), (Verdict::Drop(DropReason::NotForUs), vec![]));
    // Another node takes over the same address, so the router is not withdrawn.
    node.holding.let_go(GROUP);
    assert_eq!(node.announces(5_000), []);
    // No other node takes over, so the router is withdrawn with a lifetime of 0.
    node.holding.hold(GROUP, 2);
    node.announces(5_000);
    node.holding.retire(GROUP);
    assert_eq!(node.announces(5_000), [(0, OUT, advertisement(0, all))]);
    assert_eq!(node.hears(OUT, &solicits("fe80::9")), (UNANSWERED, vec![]));
    // The group is removed from the policy.
    node.holding.hold(GROUP, 3);
    node.announces(5_000);
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.book, Arc::default());
    assert_eq!(node.written(), [(OUT, advertisement(0, all))]);
}

/// Fails if a standby cannot probe for the addresses, if its probes would change the hosts' neighbour caches,
/// or if replies do not reach the failover logic.
#[test]
fn a_node_asks_on_the_segments_and_notes_who_answers() {
    let (mut asks, mut holds) = (HolderLab::new(), HolderLab::new());
    holds.holding.hold(GROUP, 1);
    holds.announces(5_000);
    for node in [&asks, &holds] {
        node.holding.hear_others(true);
    }
    assert!(asks.holding.ask(GROUP, 1) && !asks.holding.ask(GROUP, 1));
    let questions = asks.announces(10);
    let own = port_mac(OUT);
    let probe = arp(BROADCAST, 1, (own, "0.0.0.0"), (Mac::default(), "10.1.0.254"));
    assert_eq!((questions.len(), &questions[0].2), (2, &probe), "one for each port");
    // The active node receives the same probe from another node.
    let (verdict, answer) = holds.hears(OUT, &who_has("0.0.0.0", "10.1.0.254"));
    assert_eq!((verdict, answer.len()), (Verdict::Consumed, 1));
    assert_eq!(holds.holding.signs(GROUP).answered, Some(holds.lab.now));
    let its = arp(own, 2, (HOST, "10.1.0.254"), (own, "0.0.0.0"));
    asks.hears(OUT, &its);
    let now = Some(asks.lab.now);
    let signs = asks.holding.signs(GROUP);
    assert_eq!((signs.claimed, signs.announced, signs.answered), (now, None, now));
    // Without heartbeats, the node accepts announcements only from MAC addresses that it has seen before.
    asks.holding.hear_others(false);
    asks.lab.now = Now(asks.lab.now.0 + 5_000);
    let stranger = Mac([2, 0xc, 0, 0, 0, 77]);
    asks.hears(OUT, &arp(BROADCAST, 1, (stranger, "10.1.0.254"), (Mac::default(), "10.1.0.254")));
    assert_eq!(asks.holding.signs(GROUP), signs);
    asks.hears(OUT, &arp(BROADCAST, 1, (HOST, "10.1.0.254"), (Mac::default(), "10.1.0.254")));
    assert_eq!(asks.holding.signs(GROUP).announced, Some(asks.lab.now));
}

/// Fails if the IPv6 probe is not sent to the target's solicited-node multicast group.
#[test]
fn a_question_for_an_ipv6_address_is_one_that_a_host_without_address_asks() {
    let mut frame = [0; 128];
    let length = crate::packet::build::question(&mut frame, ip("fd01::fe"), HOST).unwrap();
    let group = Mac([0x33, 0x33, 0xff, 0, 0, 0xfe]);
    let wanted = icmpv6([HOST, group], ["::", "ff02::1:ff00:fe"], 255, &about(135, 0, "fd01::fe", &[]));
    assert_eq!(frame[..length], wanted);
}

#[test]
fn nobody_is_told_of_a_port_without_carrier_where_another_node_can_take_over() {
    // Fails if an ICMP error is sent. A connection attempt at that moment would fail immediately instead of
    // being retried through the other node.
    let mut lab = HolderLab::new();
    lab.lab.routes(LabRoutes { open: [true, false], ..LabRoutes::default() });
    let (verdict, written) = lab.hears(OUT, &tcp(true, 4000, 80, SYN, 1000, 0, 0));
    assert_eq!((dropped(verdict), written.len()), (DropReason::PortDown, 0));
}
