//! One node and its peers.

use super::super::macs::MacKeys;
use super::*;

const STRANGER_AT: &str = "192.0.2.66:666";

/// Red when padding stays on a packet, or a peer may send from an address that is not its own.
#[test]
fn a_peer_sends_from_its_own_addresses_only() {
    let mut net = Net::connected();
    assert!(!net.carries([PHONE, HOLDER], &packet("10.98.0.2", SERVER)));
    assert_eq!(net.dropped(HOLDER), [TunnelDrop::ForeignSource]);
    let Side { device, out, .. } = &mut net.sides[HOLDER];
    assert!(!device.send(&packet(SERVER, "10.98.0.2"), net.now, out), "it is for no peer");
    assert_eq!(device.traffic(), [(1, 33); 2]);
}

/// Red when a handshake succeeds without the same preshared key, or with none because the policy hides it.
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

/// Red when a change of the policy costs all their tunnels, or a peer that it removes keeps its own.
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

/// Red when a copy of a message is delivered, answered, or taken for the peer's new place.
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

/// Red when an initiation that somebody has kept back draws the peer's packets to them, or a peer that roams is lost.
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

/// Red when a wrong response, with the MAC that anybody can make, spoils the call for the right one.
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

/// Red when keys are not renewed in time, a packet is lost over it, or a tunnel without traffic keeps talking.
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

/// Red when a sender waits for a peer that has never been there, or has stopped answering.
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

/// Red when strangers cost a handshake each, or keep a peer out.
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
    // The cookie is of the phone's address.
    net.give(HOLDER, at(STRANGER_AT), net.last(PHONE, Kind::Initiation));
    assert_eq!(net.dropped(HOLDER), [TunnelDrop::UnderLoad]);
}

/// Red when a key of low order is agreed on anything with.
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
