//! Tests for one WireGuard node and its peers.

use super::super::macs::MacKeys;
use super::*;

const STRANGER_AT: &str = "192.0.2.66:666";

/// Fails if padding is not removed from a packet, or if a peer can send from an address outside its allowed
/// IPs.
#[test]
fn a_peer_sends_from_its_own_addresses_only() {
    let mut net = Net::connected();
    assert!(!net.carries([PHONE, HOLDER], &packet("10.98.0.2", SERVER)));
    assert_eq!(net.dropped(HOLDER), [TunnelDrop::ForeignSource]);
    let Side { device, out, .. } = &mut net.sides[HOLDER];
    assert!(!device.send(&packet(SERVER, "10.98.0.2"), net.now, out), "it is for no peer");
    assert_eq!(device.traffic(), [(1, 33); 2]);
}

/// Fails if a handshake succeeds with different preshared keys, or without a key because the policy hides it.
#[test]
fn both_sides_need_the_same_preshared_key() {
    for preshared_key in [PresharedKey::None, PresharedKey::Hidden, PresharedKey::Known(SecretKey([8; 32]))] {
        let mut net = Net::connected();
        net.sides[HOLDER].device.go_by(&[Arc::new(WireGuardPeer { preshared_key, ..ann() })], net.now);
        assert!(!net.goes_up(), "the keys of before are gone");
        net.pass(20_000);
        assert!(!net.goes_up() && !net.goes_down(HOLDER));
    }
}

/// Fails if a policy change interrupts the other peers' tunnels, or if a removed peer keeps its tunnel.
#[test]
fn a_removed_peer_is_out_at_once_and_others_stay() {
    let mut net = Net::connected();
    let other = Arc::new(peer(48, "10.98.0.2/32"));
    net.sides[HOLDER].device.go_by(&[other.clone(), Arc::new(ann())], net.now);
    assert!(net.goes_up());
    assert_eq!(net.sent(PHONE, Kind::Initiation).len(), 1);
    net.sides[HOLDER].device.go_by(&[other], net.now);
    assert!(!net.goes_up() && !net.goes_down(HOLDER));
    net.pass(16_000);
    assert_eq!(net.dropped(HOLDER), [TunnelDrop::NoKeys, TunnelDrop::UnknownPeer]);
    let events = net.sides[HOLDER].device.take_events();
    assert_eq!(events.iter().map(|it| it.duration_ms).collect::<Vec<_>>(), [None, Some(0)]);
}

/// Fails if a replayed message is delivered or answered, or changes the peer's endpoint.
#[test]
fn a_replayed_or_damaged_message_moves_nothing() {
    let mut net = Net::connected();
    net.pass(100);
    let (initiation, data, sent) =
        (net.last(PHONE, Kind::Initiation), net.last(PHONE, Kind::Data), net.wire.len());
    for message in [&initiation, &data] {
        net.give(HOLDER, at(STRANGER_AT), message.clone());
        net.settle();
        assert_eq!(net.dropped(HOLDER), [TunnelDrop::Replayed]);
        for byte in 0..message.len() {
            let mut damaged = message.clone();
            damaged[byte] ^= 1;
            net.give(HOLDER, at(STRANGER_AT), damaged);
            net.give(HOLDER, at(STRANGER_AT), message[..byte].to_vec());
        }
        net.settle();
        assert_eq!(net.dropped(HOLDER).len(), 2 * message.len());
    }
    assert_eq!((net.wire.len(), net.endpoint(HOLDER)), (sent, Some(at(PHONE_AT))));
    assert!(net.sides[HOLDER].out.delivered.is_empty() && net.goes_up());
}

/// Fails if an attacker can redirect a peer's packets by delaying and resending its initiation, or if a
/// roaming peer becomes unreachable.
#[test]
fn data_moves_a_peer_and_an_initiation_does_not() {
    let mut net = Net::connected();
    net.loses = Some((PHONE, Kind::Initiation));
    while net.loses.is_some() {
        assert!(net.goes_up());
        net.pass(1_000);
    }
    net.give(HOLDER, at(STRANGER_AT), net.last(PHONE, Kind::Initiation));
    net.settle();
    assert_eq!(net.sent(HOLDER, Kind::Response).pop().unwrap().0, at(STRANGER_AT));
    assert!(net.goes_down(HOLDER));
    net.sides[PHONE].seen_at = at("198.51.100.8:4001");
    assert!(net.goes_up() && net.goes_down(HOLDER));
}

/// Fails if a forged response with a valid MAC1, which anyone can compute, makes the handshake reject the
/// genuine response.
#[test]
fn a_call_outlives_a_forged_response() {
    let mut net = Net::new();
    net.loses = Some((HOLDER, Kind::Response));
    assert!(!net.goes_up());
    let response = net.last(HOLDER, Kind::Response);
    let mut forged = response.clone();
    forged[20] ^= 1;
    MacKeys::of(&ann().public_key).finish(&mut forged, None);
    [forged, response].into_iter().for_each(|message| net.give(PHONE, at(GATEWAY_AT), message));
    net.settle();
    assert_eq!(net.dropped(PHONE), [TunnelDrop::Unauthentic]);
    assert_eq!(net.sides[HOLDER].out.delivered, [packet(ANN, SERVER)], "it has waited for keys");
}

/// Fails if keys are not renewed in time, if rekeying loses a packet, or if an idle tunnel keeps sending
/// messages.
#[test]
fn keys_are_renewed_while_packets_pass_and_expire_without() {
    for way_is_up in [true, false] {
        let mut net = Net::connected();
        for _ in 0..400 {
            assert!(if way_is_up { net.goes_up() } else { net.goes_down(HOLDER) });
            net.pass(1_000);
        }
        let calls = [PHONE, HOLDER].map(|side| net.sent(side, Kind::Initiation).len());
        assert!((4..=5).contains(&calls[0]) && calls[1] == 0, "{calls:?}");
        net.pass(30_000);
        let sent = net.wire.len();
        net.pass(180_000);
        assert_eq!((net.wire.len(), net.sides[HOLDER].device.connected()), (sent, 0));
        assert!(net.goes_down(HOLDER), "it is called where it was");
    }
}

/// Fails if a sender gets no ICMP error for a peer that has never connected or has stopped responding.
#[test]
fn who_sends_to_a_peer_that_is_gone_is_told() {
    let is_told = |net: &mut Net| {
        assert!(!net.goes_down(HOLDER));
        let errors = std::mem::take(&mut net.sides[HOLDER].out.delivered);
        errors.iter().any(|error| error[9] == 1 && error[20..22] == [3, 1])
    };
    assert!(is_told(&mut Net::new()));
    let mut net = Net::connected();
    net.pass(20_000);
    net.sides[PHONE].is_alive = false;
    net.pass(400_000);
    assert!(!is_told(&mut net), "it may answer a call");
    net.pass(16_000);
    assert!(is_told(&mut net));
}

/// Fails if each initiation in a flood costs a handshake computation, or if the flood locks out a peer.
#[test]
fn under_a_flood_only_those_with_a_cookie_are_heard() {
    let mut net = Net::new();
    let mut forged = vec![9; 148];
    Kind::Initiation.write(&[], &mut forged);
    MacKeys::of(&public_key(&SecretKey([GATEWAY_KEY; 32]))).finish(&mut forged, None);
    for port in 0..2_000 {
        net.give(HOLDER, SocketAddr::new(at(STRANGER_AT).ip(), port), forged.clone());
    }
    assert!(!net.goes_up());
    let read = net.dropped(HOLDER).iter().filter(|why| **why == TunnelDrop::Unauthentic).count();
    assert_eq!((read, net.sides[HOLDER].device.handshakes().cookies), (256, 2_001 - 256));
    net.pass(100);
    assert!(net.goes_up());
    // The cookie is bound to the phone's address.
    net.give(HOLDER, at(STRANGER_AT), net.last(PHONE, Kind::Initiation));
    assert_eq!(net.dropped(HOLDER), [TunnelDrop::UnderLoad]);
}

/// Fails if a key agreement with a low-order public key succeeds.
#[test]
fn a_peer_whose_key_is_zero_is_never_called() {
    let zero = WireGuardPeer {
        public_key: tidegate_rules::PublicKey([0; 32]),
        endpoint: Some(Endpoint::Address(at(PHONE_AT))),
        ..ann()
    };
    let mut net = Net::new();
    let device = &mut net.sides[HOLDER].device;
    device.go_by(&[Arc::new(zero.clone())], net.now);
    device.found(&zero.public_key, vec![Ends { local: at(GATEWAY_AT), remote: at(PHONE_AT) }], net.now);
    assert!(!net.goes_down(HOLDER) && net.wire.is_empty());
}
