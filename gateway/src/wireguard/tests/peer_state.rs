//! Tests for what the device remembers and reports about its peers, and for ECN.

use super::*;

/// Restarts the phone with a clock that is one hour behind, and returns true if its packet arrives.
fn connects_with_earlier_clock(net: &mut TestNetwork) -> bool {
    net.advance_ms(100);
    let gateway = net.hosts[PHONE].device.peer_statuses().next().unwrap().settings;
    let mut phone =
        TestHost::new(PHONE_KEY_BYTE, net.sent_log.len() as u8, &[(*gateway).clone()], PHONE_ADDR);
    let endpoints = UdpEndpoints { local: socket_addr(PHONE_ADDR), remote: socket_addr(GATEWAY_ADDR) };
    phone.device.set_resolved_endpoints(&gateway.public_key, vec![endpoints], net.now);
    phone.clock_lag_ms = 3_600_000;
    net.hosts[PHONE] = phone;
    net.activate(PHONE);
    net.send_from_phone()
}

/// Fails if the reset does not reach the standby, if the standby's old record undoes it, or if it disables
/// replay protection.
#[test]
fn timestamp_reset_admits_peer_on_all_nodes() {
    for is_failed_over in [false, true] {
        let mut net = TestNetwork::connected();
        assert!(!connects_with_earlier_clock(&mut net));
        net.hosts[ACTIVE].device.disconnect_peers(|_| true, net.now);
        net.hosts[ACTIVE].device.reset_initiation_timestamp(&phone_peer().name, net.now);
        net.replicate(STANDBY, ACTIVE);
        net.replicate(ACTIVE, STANDBY);
        if is_failed_over {
            net.hosts[ACTIVE].is_alive = false;
            net.activate(STANDBY);
        }
        assert!(connects_with_earlier_clock(&mut net));
        let node = if is_failed_over { STANDBY } else { ACTIVE };
        net.take_drops(node);
        net.inject(node, socket_addr(PHONE_ADDR), net.last_sent(PHONE, MessageType::Initiation));
        net.run_until_idle();
        assert_eq!(net.take_drops(node), [TunnelDropReason::Replayed]);
    }
}

/// Fails if the lead that another node's fast clock caused is not reported.
#[test]
fn gateway_clock_lead_is_reported() {
    let mut net = TestNetwork::connected();
    net.hosts[STANDBY].clock_lag_ms = 10_000;
    let lead_ms = |host: &TestHost| host.device.clock_lead_ms(net.now, host.unix_ms(net.now));
    assert_eq!(lead_ms(&net.hosts[ACTIVE]), 0);
    assert!((9_990..=10_000).contains(&lead_ms(&net.hosts[STANDBY])));
}

/// Fails if an abandoned handshake attempt makes the gateway refuse the first packet for a peer that is back.
#[test]
fn first_packet_reaches_returned_peer() {
    let mut net = TestNetwork::connected();
    net.advance_ms(20_000);
    net.hosts[PHONE].is_alive = false;
    assert!(!net.send_to_phone(ACTIVE));
    net.advance_ms(400_000);
    net.hosts[PHONE].is_alive = true;
    assert!(net.send_to_phone(ACTIVE));
}

/// Fails if a peer whose keys have expired looks as if it had never connected.
#[test]
fn handshake_time_outlives_keys() {
    let phone_ip = PHONE_TUNNEL_IP.parse().unwrap();
    assert_eq!(TestNetwork::new().hosts[ACTIVE].device.has_ever_connected(phone_ip), Some(false));
    let mut net = TestNetwork::connected();
    let connected_at = net.now;
    net.advance_ms(200_000);
    let status = net.hosts[ACTIVE].device.peer_statuses().next().unwrap();
    assert_eq!((status.is_connected, status.latest_handshake), (false, Some(connected_at)));
    assert_eq!(net.hosts[STANDBY].device.has_ever_connected(phone_ip), Some(true));
    assert_eq!(net.hosts[STANDBY].device.has_ever_connected(SERVER_IP.parse().unwrap()), None);
}

/// Fails if the operator cannot learn the key and address of a peer that is missing from the policy.
#[test]
fn unknown_initiator_is_reported_once() {
    let mut net = TestNetwork::new();
    net.hosts[ACTIVE].device.set_peers(&[], net.now);
    assert!(!net.send_from_phone());
    net.advance_ms(6_000);
    let expected = UnknownInitiator {
        public_key: phone_peer().public_key,
        source: socket_addr(PHONE_ADDR),
        initiations: 2,
    };
    assert_eq!(net.hosts[ACTIVE].device.take_unknown_initiator(), Some(expected));
    assert_eq!(net.hosts[ACTIVE].device.take_unknown_initiator(), None);
}

/// Fails if a quote with another type, index or address passes, or if it passes after the keys are gone.
#[test]
fn only_current_datagram_is_recognised() {
    let mut net = TestNetwork::connected();
    let (quote, phone) = (net.last_sent(ACTIVE, MessageType::TransportData), socket_addr(PHONE_ADDR));
    let device = &mut net.hosts[ACTIVE].device;
    assert!(device.is_current_datagram(phone, &quote[..8]));
    assert!(!device.is_current_datagram(socket_addr(GATEWAY_ADDR), &quote));
    for byte in 0..8 {
        let mut damaged = quote.clone();
        damaged[byte] ^= 1;
        assert!(
            !device.is_current_datagram(phone, &damaged)
                && !device.is_current_datagram(phone, &quote[..byte])
        );
    }
    device.deactivate(net.now);
    assert!(!device.is_current_datagram(phone, &quote));
}

/// Fails if the outer header does not get the inner ECN field, if a congestion mark is lost, or if marking
/// breaks the IPv4 header checksum.
#[test]
fn ecn_is_propagated_in_both_directions() {
    // Rows are the inner codepoint and columns the outer one (RFC 6040 figure 4).
    let decapsulated: [[u8; 4]; 4] = [[0, 0, 0, 0], [1, 1, 1, 3], [2, 1, 2, 3], [3, 3, 3, 3]];
    let mut net = TestNetwork::connected();
    for (inner, outer) in (0..4u8).flat_map(|inner| (0..4u8).map(move |outer| (inner, outer))) {
        let expected = decapsulated[usize::from(inner)][usize::from(outer)];
        let TestHost { device, output, .. } = &mut net.hosts[PHONE];
        device.send_packet(&packet_with_ecn(PHONE_TUNNEL_IP, SERVER_IP, inner), net.now, output);
        assert_eq!(output.last_ecn, inner);
        let (_, mut datagram) = output.sent.pop().unwrap();
        let endpoints = UdpEndpoints { local: socket_addr(GATEWAY_ADDR), remote: socket_addr(PHONE_ADDR) };
        let TestHost { device, output, .. } = &mut net.hosts[ACTIVE];
        device.receive_datagram(endpoints, outer, &mut datagram, net.now, output);
        assert_eq!(output.delivered.pop(), Some(packet_with_ecn(PHONE_TUNNEL_IP, SERVER_IP, expected)));

        let mut ipv6 = packet_with_ecn("fd98::1", "fd81::1", inner);
        ecn::apply_outer_codepoint(outer, &mut ipv6);
        assert_eq!(ipv6, packet_with_ecn("fd98::1", "fd81::1", expected));
    }
}
