//! Tests for VPN gateway traffic, which only the active node of the gateway's redundancy group may receive
//! and send.

use super::*;
use crate::group::{ActiveGroups, GroupId, VirtualAddress, VirtualAddresses};
use crate::packet::checksum;
use crate::route::{QUIC_GATEWAY_PORT, WIREGUARD_PORT};
use tidegate_rules::{AddressListSnapshot, AddressRanges, GatewaySettings, PublicKey, WireGuardSettings};

const GROUP: GroupId = GroupId(1);
const GATEWAY_ADDRESS: &str = "10.1.0.254";

fn gateway_lab() -> (EngineLab, Arc<ActiveGroups>) {
    let (mut lab, active_groups) = (EngineLab::new(POLICY, 100), Arc::new(ActiveGroups::default()));
    let mut file = tidegate_policy::check_committed_policy(POLICY, "test.toml").parsed_policy.unwrap();
    file.gateway = Some(Arc::new(GatewaySettings {
        redundancy_group: GROUP,
        port: 443,
        inside_interface: "inside".into(),
        certificate_chain_pem: "".into(),
        auth_groups: Vec::new(),
        users: Vec::new(),
        radius: Vec::new(),
    }));
    file.wireguard = Some(Arc::new(WireGuardSettings {
        redundancy_group: GROUP,
        port: 51_820,
        inside_interface: "inside".into(),
        public_key: PublicKey([1; 32]),
        peer_address_pool: Vec::new(),
        mtu: 1280,
        endpoint: None,
        routes: Vec::new(),
        dns_servers: Vec::new(),
        peers: Vec::new(),
    }));
    let compiled = tidegate_rules::compile(&file, 9, &mut lab.names).unwrap();
    lab.engine.set_policy(Arc::new(compiled));
    lab.engine.forwarder.set_shared_active_groups(Arc::clone(&active_groups));
    let address = VirtualAddress { group: GROUP, port: OUT, address: ip(GATEWAY_ADDRESS) };
    let virtual_addresses = VirtualAddresses { addresses: vec![address], ..VirtualAddresses::default() };
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, Arc::new(virtual_addresses));
    active_groups.renew_lease(Now(u64::MAX));
    (lab, active_groups)
}

fn datagram(src: &str, dst: &str, ports: [u16; 2]) -> Vec<u8> {
    let [from, to] = ports.map(u16::to_be_bytes);
    let payload = [&from[..], &to, &[0, 12, 0, 0], b"quic"].concat();
    ipv4(src, dst, 64, proto::UDP, Some(6), &payload)
}

#[test]
fn only_active_node_accepts_gateway_traffic() {
    // Fails if a standby also accepts the packet, or if the gateway receives packets for another UDP port.
    let (mut lab, active_groups) = gateway_lab();
    let hello = datagram(CLIENT, GATEWAY_ADDRESS, [5000, 443]);
    assert_eq!(lab.verdict(OUT, hello.clone()), Verdict::Drop(DropReason::VirtualAddress));
    active_groups.activate(GROUP, 1);
    assert_eq!(lab.process(OUT, hello.clone()), (Verdict::Transmit(QUIC_GATEWAY_PORT), hello), "as it came");
    let other = datagram(CLIENT, GATEWAY_ADDRESS, [5000, 444]);
    assert_eq!(lab.verdict(OUT, other), Verdict::Drop(DropReason::VirtualAddress));
    assert!(lab.sessions().is_empty());
}

#[test]
fn gateway_sends_only_from_active_virtual_addresses() {
    // Fails if a gateway can still reply after its node has lost the group, or can send from any address.
    let (mut lab, active_groups) = gateway_lab();
    let reply = datagram(GATEWAY_ADDRESS, CLIENT, [443, 5000]);
    assert_eq!(lab.verdict(QUIC_GATEWAY_PORT, reply.clone()), Verdict::Drop(DropReason::VirtualAddress));
    active_groups.activate(GROUP, 1);
    let (verdict, sent) = lab.process(QUIC_GATEWAY_PORT, reply.clone());
    assert_eq!(verdict, Verdict::Transmit(OUT));
    assert_eq!(
        (&sent[..6], &sent[6..12], &sent[12..]),
        (&CLIENT_MAC.0[..], &port_mac(OUT).0[..], &reply[12..])
    );
    let wrong_source = datagram(SERVER, CLIENT, [443, 5000]);
    assert_eq!(lab.verdict(QUIC_GATEWAY_PORT, wrong_source), Verdict::Drop(DropReason::VirtualAddress));
}

#[test]
fn gateway_sends_nothing_to_blocked_address() {
    // Fails if a block stops only the packets that come from a VPN endpoint.
    let (mut lab, active_groups) = gateway_lab();
    active_groups.activate(GROUP, 1);
    for (blocked, expected) in
        [(CLIENT, Verdict::Drop(DropReason::Blocked)), (SERVER, Verdict::Transmit(OUT))]
    {
        let blocked_addresses = Arc::new(AddressRanges::from_prefixes(&[ip(blocked).to_ip().into()]));
        lab.set_address_lists(AddressListSnapshot { blocked_addresses, ..AddressListSnapshot::default() });
        for (port, udp_port) in [(WIREGUARD_PORT, 51_820), (QUIC_GATEWAY_PORT, 443)] {
            assert_eq!(lab.verdict(port, datagram(GATEWAY_ADDRESS, CLIENT, [udp_port, 5000])), expected);
        }
    }
}

/// Rewrites the destination MAC address so that the frame appears to come from a tunnel.
fn from_tunnel(mut frame: Vec<u8>) -> Vec<u8> {
    frame[..6].copy_from_slice(&port_mac(TUNNEL_PORT).0);
    frame
}

#[test]
fn tunnel_traffic_has_own_syn_check_and_mss() {
    // Fails if `tcp.syn_check_in_tunnel` or `mss.tunnel` applies to all packets or to none (J7, J8).
    let rule = "[[rule]]\nname = \"t\"\nfrom = \"tunnel\"\nto = \"inside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"any\"\naction = \"permit\"\n[[zone]]\nname = \"tunnel\"\nreverse_path = false\n";
    let mss = "[mss]\nall_tcp = 1400\ntunnel = 1100\n";
    let mut lab = EngineLab::new(&format!("{POLICY}\n{rule}{mss}[tcp]\nsyn_check_in_tunnel = false\n"), 100);
    let midstream = tcp(true, 4001, 80, ACK, 1, 1, 0);
    assert_eq!(lab.verdict(OUT, midstream.clone()), Verdict::Drop(DropReason::TcpNoSession));
    assert_eq!(lab.verdict(TUNNEL_PORT, from_tunnel(midstream)), Verdict::Transmit(IN));
    let mut forwarded_mss = |port, frame: Vec<u8>| {
        let (verdict, sent) = lab.process(port, frame);
        assert_eq!(verdict, Verdict::Transmit(IN));
        u16::from_be_bytes([sent[14 + 20 + 22], sent[14 + 20 + 23]])
    };
    let syn = |client_port| syn_with_mss(client_port, 1460);
    assert_eq!(
        (forwarded_mss(OUT, syn(4002)), forwarded_mss(TUNNEL_PORT, from_tunnel(syn(4003)))),
        (1400, 1100)
    );
}

/// Builds a SYN to the server with this MSS option.
fn syn_with_mss(client_port: u16, mss: u16) -> Vec<u8> {
    let [port, mss] = [client_port, mss].map(u16::to_be_bytes);
    let header =
        [&port[..], &80u16.to_be_bytes(), &[0; 8], &[0x60, SYN], &[0xff; 2], &[0; 4], &[2, 4], &mss].concat();
    ipv4(CLIENT, SERVER, 64, proto::TCP, Some(16), &header)
}

#[test]
fn tunnel_replies_may_arrive_via_peer() {
    // Fails if tunnel clients cannot reach a server whose default gateway is on the other node, or if replies
    // are accepted from any zone.
    let rule = "[[rule]]\nname = \"t\"\nfrom = \"tunnel\"\nto = \"outside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"any\"\naction = \"permit\"\n[[zone]]\nname = \"tunnel\"\n";
    let mut lab = EngineLab::new(&format!("{POLICY}\n{rule}"), 100);
    let routes = |tunnel_relay_port| RoutingSetup {
        server_port: TUNNEL_PORT,
        tunnel_relay_port,
        ..RoutingSetup::default()
    };
    lab.set_routes(routes(None));
    assert_eq!(
        lab.verdict(TUNNEL_PORT, from_tunnel(tcp(false, 4000, 80, SYN, 1, 0, 0))),
        Verdict::Transmit(OUT)
    );
    let reply = |port: PortId| {
        let mut frame = tcp(true, 4000, 80, SYN | ACK, 9, 2, 0);
        frame[..6].copy_from_slice(&port_mac(port).0);
        frame
    };
    assert_eq!(lab.verdict(IN, reply(IN)), Verdict::Drop(DropReason::ZoneMismatch));
    lab.set_routes(routes(Some(IN)));
    assert_eq!(lab.verdict(IN, reply(IN)), Verdict::Transmit(TUNNEL_PORT));
}

#[test]
fn wireguard_uses_own_port() {
    // Fails if WireGuard messages go to the QUIC gateway, or if a message to a peer is routed back into a
    // tunnel.
    let (mut lab, active_groups) = gateway_lab();
    active_groups.activate(GROUP, 1);
    let hello = datagram(CLIENT, GATEWAY_ADDRESS, [5000, 51_820]);
    assert_eq!(lab.verdict(OUT, hello), Verdict::Transmit(WIREGUARD_PORT));
    let reply = |to| datagram(GATEWAY_ADDRESS, to, [51_820, 5000]);
    assert_eq!(lab.verdict(WIREGUARD_PORT, reply(CLIENT)), Verdict::Transmit(OUT));
    lab.set_routes(RoutingSetup { server_port: TUNNEL_PORT, ..RoutingSetup::default() });
    assert_eq!(lab.verdict(WIREGUARD_PORT, reply(SERVER)), Verdict::Drop(DropReason::NoRoute));
}

/// Replaces the flags and the fragment offset of an IPv4 frame.
fn with_fragment_field(mut frame: Vec<u8>, flags_and_offset: u16) -> Vec<u8> {
    frame[20..22].copy_from_slice(&flags_and_offset.to_be_bytes());
    frame[24..26].fill(0);
    let sum = checksum::fold_and_complement(checksum::ones_complement_sum(&frame[14..34]));
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    frame
}

#[test]
fn only_wireguard_receives_fragments() {
    // Fails if a later fragment, which has no ports, does not follow the first one.
    let (mut lab, active_groups) = gateway_lab();
    active_groups.activate(GROUP, 1);
    for (port, expected) in
        [(51_820_u16, Verdict::Transmit(WIREGUARD_PORT)), (443, Verdict::Drop(DropReason::GatewayFragment))]
    {
        let start = [&5000_u16.to_be_bytes()[..], &port.to_be_bytes(), &[0, 99, 0, 0], &[0; 56]].concat();
        for (data, flags_and_offset) in [(&start[..], 0x2000), (&[0; 35][..], 8)] {
            let frame = ipv4(CLIENT, GATEWAY_ADDRESS, 64, proto::UDP, None, data);
            assert_eq!(lab.verdict(OUT, with_fragment_field(frame, flags_and_offset)), expected);
        }
    }
}

#[test]
fn only_wireguard_is_fragmented_for_egress_mtu() {
    // Fails if a narrow uplink swallows large WireGuard packets, or if QUIC's path MTU probes get through.
    let (mut lab, active_groups) = gateway_lab();
    active_groups.activate(GROUP, 1);
    lab.set_routes(RoutingSetup { inside_mtu: 1300, ..RoutingSetup::default() });
    let udp = [&[0, 1, 0, 2][..], &1320_u16.to_be_bytes(), &[0; 1314]].concat();
    let large = with_fragment_field(ipv4(GATEWAY_ADDRESS, SERVER, 64, proto::UDP, Some(6), &udp), 0);
    assert_eq!(lab.verdict(QUIC_GATEWAY_PORT, large.clone()), Verdict::Drop(DropReason::TooBig));
    assert_eq!(lab.verdict(WIREGUARD_PORT, large), Verdict::Consumed);
    let sent: Vec<(PortId, usize, bool)> = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, frame)| (port, frame.len() - 14, frame[..6] == SERVER_MAC.0))
        .collect();
    assert_eq!(sent, [(IN, 1300, true), (IN, 60, true)]);
}
