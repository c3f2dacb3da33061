//! Tests for VPN gateway traffic, which only the active node of the gateway's redundancy group may receive
//! and send.

use super::*;
use crate::group::{GroupId, Holding, VirtualAddress, VirtualAddresses};
use crate::packet::checksum;
use crate::route::{GATEWAY_PORT, WIREGUARD_PORT};
use tidegate_rules::{GatewaySettings, PublicKey, WireGuardSettings};

const GROUP: GroupId = GroupId(1);
const GATEWAY: &str = "10.1.0.254";

fn lab() -> (EngineLab, Arc<Holding>) {
    let (mut lab, holding) = (EngineLab::new(POLICY, 100), Arc::new(Holding::default()));
    let mut file = tidegate_policy::check(POLICY, "test.toml").file.unwrap();
    file.gateway = Some(Arc::new(GatewaySettings {
        group: GROUP,
        port: 443,
        inside: "inside".into(),
        certificate: "".into(),
        auth_groups: Vec::new(),
        users: Vec::new(),
        radius: Vec::new(),
    }));
    file.wireguard = Some(Arc::new(WireGuardSettings {
        group: GROUP,
        port: 51_820,
        inside: "inside".into(),
        public_key: PublicKey([1; 32]),
        pool: Vec::new(),
        mtu: 1280,
        endpoint: None,
        routes: Vec::new(),
        dns: Vec::new(),
        peers: Vec::new(),
    }));
    let compiled = tidegate_rules::compile(&file, 9, &mut lab.names).unwrap();
    lab.engine.set_policy(Arc::new(compiled));
    lab.engine.forwarder.share_holding(Arc::clone(&holding));
    let address = VirtualAddress { group: GROUP, port: OUT, address: ip(GATEWAY) };
    let all = VirtualAddresses { addresses: vec![address], advertised: Vec::new() };
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.book, Arc::new(all));
    holding.renew(Now(u64::MAX));
    (lab, holding)
}

fn datagram(src: &str, dst: &str, ports: [u16; 2]) -> Vec<u8> {
    let [from, to] = ports.map(u16::to_be_bytes);
    let payload = [&from[..], &to, &[0, 12, 0, 0], b"quic"].concat();
    ipv4(src, dst, 64, proto::UDP, Some(6), &payload)
}

#[test]
fn clients_reach_the_gateway_where_its_group_is_held() {
    // Fails if a standby also accepts the packet, or if the gateway receives packets for another UDP port.
    let (mut lab, holding) = lab();
    let hello = datagram(CLIENT, GATEWAY, [5000, 443]);
    assert_eq!(lab.verdict(OUT, hello.clone()), Verdict::Drop(DropReason::VirtualAddress));
    holding.hold(GROUP, 1);
    assert_eq!(lab.pass(OUT, hello.clone()), (Verdict::Transmit(GATEWAY_PORT), hello), "as it came");
    let other = datagram(CLIENT, GATEWAY, [5000, 444]);
    assert_eq!(lab.verdict(OUT, other), Verdict::Drop(DropReason::VirtualAddress));
    assert!(lab.sessions().is_empty());
}

#[test]
fn the_gateway_speaks_from_its_own_addresses_and_only_while_it_holds_them() {
    // Fails if a gateway can still reply after its node has lost the group, or can send from any address.
    let (mut lab, holding) = lab();
    let answer = datagram(GATEWAY, CLIENT, [443, 5000]);
    assert_eq!(lab.verdict(GATEWAY_PORT, answer.clone()), Verdict::Drop(DropReason::VirtualAddress));
    holding.hold(GROUP, 1);
    let (verdict, sent) = lab.pass(GATEWAY_PORT, answer.clone());
    assert_eq!(verdict, Verdict::Transmit(OUT));
    assert_eq!(
        (&sent[..6], &sent[6..12], &sent[12..]),
        (&CLIENT_MAC.0[..], &port_mac(OUT).0[..], &answer[12..])
    );
    let foreign = datagram(SERVER, CLIENT, [443, 5000]);
    assert_eq!(lab.verdict(GATEWAY_PORT, foreign), Verdict::Drop(DropReason::VirtualAddress));
}

/// Rewrites the destination MAC address so that the frame appears to come from a tunnel.
fn from_tunnel(mut frame: Vec<u8>) -> Vec<u8> {
    frame[..6].copy_from_slice(&port_mac(TUNNEL_PORT).0);
    frame
}

#[test]
fn packets_out_of_tunnels_have_checks_and_a_largest_segment_of_their_own() {
    // Fails if `tcp.syn_check_in_tunnel` or `mss.tunnel` applies to all packets or to none (J7, J8).
    let rule = "[[rule]]\nname = \"t\"\nfrom = \"tunnel\"\nto = \"inside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"any\"\naction = \"permit\"\n[[zone]]\nname = \"tunnel\"\n";
    let mss = "[mss]\nall_tcp = 1400\ntunnel = 1100\n";
    let mut lab = EngineLab::new(&format!("{POLICY}\n{rule}{mss}[tcp]\nsyn_check_in_tunnel = false\n"), 100);
    let middle = tcp(true, 4001, 80, ACK, 1, 1, 0);
    assert_eq!(lab.verdict(OUT, middle.clone()), Verdict::Drop(DropReason::TcpNoSession));
    assert_eq!(lab.verdict(TUNNEL_PORT, from_tunnel(middle)), Verdict::Transmit(IN));
    let mut offered = |port, frame: Vec<u8>| {
        let (verdict, sent) = lab.pass(port, frame);
        assert_eq!(verdict, Verdict::Transmit(IN));
        u16::from_be_bytes([sent[14 + 20 + 22], sent[14 + 20 + 23]])
    };
    let syn = |client_port| syn_with_mss(client_port, 1460);
    assert_eq!((offered(OUT, syn(4002)), offered(TUNNEL_PORT, from_tunnel(syn(4003)))), (1400, 1100));
}

/// Builds a SYN to the server with this MSS option.
fn syn_with_mss(client_port: u16, mss: u16) -> Vec<u8> {
    let [port, mss] = [client_port, mss].map(u16::to_be_bytes);
    let header =
        [&port[..], &80u16.to_be_bytes(), &[0; 8], &[0x60, SYN], &[0xff; 2], &[0; 4], &[2, 4], &mss].concat();
    ipv4(CLIENT, SERVER, 64, proto::TCP, Some(16), &header)
}

#[test]
fn answers_for_tunnels_may_come_through_another_node() {
    // Fails if tunnel clients cannot reach a server whose default gateway is on the other node, or if replies
    // are accepted from any zone.
    let rule = "[[rule]]\nname = \"t\"\nfrom = \"tunnel\"\nto = \"outside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"any\"\naction = \"permit\"\n[[zone]]\nname = \"tunnel\"\n";
    let mut lab = EngineLab::new(&format!("{POLICY}\n{rule}"), 100);
    let routes = |tunnels_by| LabRoutes { server_port: TUNNEL_PORT, tunnels_by, ..LabRoutes::default() };
    lab.routes(routes(None));
    assert_eq!(
        lab.verdict(TUNNEL_PORT, from_tunnel(tcp(false, 4000, 80, SYN, 1, 0, 0))),
        Verdict::Transmit(OUT)
    );
    let answer = |port: PortId| {
        let mut frame = tcp(true, 4000, 80, SYN | ACK, 9, 2, 0);
        frame[..6].copy_from_slice(&port_mac(port).0);
        frame
    };
    assert_eq!(lab.verdict(IN, answer(IN)), Verdict::Drop(DropReason::ZoneMismatch));
    lab.routes(routes(Some(IN)));
    assert_eq!(lab.verdict(IN, answer(IN)), Verdict::Transmit(TUNNEL_PORT));
}

#[test]
fn wireguard_has_a_port_of_its_own_and_takes_no_fragments() {
    // Fails if WireGuard messages go to the QUIC gateway, if fragments have no drop reason of their own, or
    // if a message to a peer is routed back into a tunnel.
    let (mut lab, holding) = lab();
    holding.hold(GROUP, 1);
    let hello = datagram(CLIENT, GATEWAY, [5000, 51_820]);
    assert_eq!(lab.verdict(OUT, hello), Verdict::Transmit(WIREGUARD_PORT));
    let head = [&5000_u16.to_be_bytes()[..], &51_820_u16.to_be_bytes(), &[0, 99, 0, 0], &[0; 8]].concat();
    let mut first = ipv4(CLIENT, GATEWAY, 64, proto::UDP, None, &head);
    (first[20], first[24], first[25]) = (0x20, 0, 0);
    let sum = checksum::finish(checksum::sum(&first[14..34]));
    first[24..26].copy_from_slice(&sum.to_be_bytes());
    assert_eq!(lab.verdict(OUT, first), Verdict::Drop(DropReason::GatewayFragment));
    let answer = |to| datagram(GATEWAY, to, [51_820, 5000]);
    assert_eq!(lab.verdict(WIREGUARD_PORT, answer(CLIENT)), Verdict::Transmit(OUT));
    lab.routes(LabRoutes { server_port: TUNNEL_PORT, ..LabRoutes::default() });
    assert_eq!(lab.verdict(WIREGUARD_PORT, answer(SERVER)), Verdict::Drop(DropReason::NoRoute));
}
