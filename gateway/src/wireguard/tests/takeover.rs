//! Tests for the failover of the WireGuard gateway to another node.

use super::*;

impl TestNetwork {
    /// Kills the active node, and lets the standby take over 100 ms later.
    fn fail_over(&mut self) {
        self.hosts[ACTIVE].is_alive = false;
        self.advance_ms(100);
        self.activate(STANDBY);
        self.run_until_idle();
    }

    fn is_connected(&self, node: usize) -> bool {
        self.hosts[node].device.connected_peer_count() == 1
    }
}

/// Fails if the new active node does not initiate a handshake, or does not retry it quickly.
#[test]
fn takeover_initiates_handshake_with_idle_peer() {
    for (drop_next, after_ms) in [
        (None, 0),
        (Some((STANDBY, MessageType::Initiation)), 200),
        (Some((PHONE, MessageType::Response)), 200),
    ] {
        let mut net = TestNetwork::connected();
        net.drop_next = drop_next;
        net.fail_over();
        net.advance_ms(after_ms);
        assert!(
            net.is_connected(STANDBY) && net.send_from_phone() && net.send_to_phone(STANDBY),
            "{drop_next:?}"
        );
    }
}

/// Fails if a phone that missed the first message with the new keys continues to use the old keys.
#[test]
fn keepalive_switches_peer_to_new_keys() {
    let mut net = TestNetwork::connected();
    net.drop_next = Some((STANDBY, MessageType::TransportData));
    net.fail_over();
    assert_eq!([net.send_from_phone(), net.send_from_phone()], [false, true]);
}

/// Fails if the handshake is not initiated to the address from which a roaming phone now sends. Also fails if
/// replayed messages each trigger a handshake, or change the endpoint.
#[test]
fn takeover_reaches_roamed_peer_at_new_address() {
    let mut net = TestNetwork::connected();
    net.hosts[PHONE].public_addr = socket_addr("198.51.100.7:4001");
    net.fail_over();
    let attacker = socket_addr("192.0.2.66:666");
    for _ in 0..10 {
        net.inject(STANDBY, attacker, net.last_sent(PHONE, MessageType::TransportData));
        net.advance_ms(100);
    }
    assert_eq!(
        net.sent_messages(STANDBY, MessageType::Initiation).iter().filter(|(to, _)| *to == attacker).count(),
        1
    );
    assert_eq!(net.phone_endpoint(STANDBY), Some(socket_addr(PHONE_ADDR)));
    assert_eq!([net.send_from_phone(), net.send_from_phone()], [false, true]);
    assert!(net.send_to_phone(STANDBY));
}

/// Fails without the replicated timestamp floor, because the phone would ignore initiations until the node's
/// clock has caught up.
#[test]
fn lagging_node_initiates_with_replicated_clock() {
    let mut net = TestNetwork::connected();
    net.hosts[ACTIVE].device.deactivate(net.now);
    net.activate(ACTIVE);
    net.advance_ms(100);
    assert_eq!(
        net.sent_messages(ACTIVE, MessageType::Initiation).len(),
        1,
        "the phone has seen the active node's time"
    );
    net.replicate(ACTIVE, STANDBY);
    net.hosts[STANDBY].clock_lag_ms = 10_000;
    net.fail_over();
    assert!(net.is_connected(STANDBY));
}

/// Fails if the nodes advance the timestamp floor by replicating it back and forth.
#[test]
fn replication_does_not_advance_gateway_clock() {
    let mut net = TestNetwork::connected();
    let clock_ms = |net: &TestNetwork| {
        net.hosts[ACTIVE].device.peer_update_after_seq(0, net.now).0.gateway_clock_unix_ms
    };
    let before = clock_ms(&net);
    for _ in 0..100 {
        net.replicate(ACTIVE, STANDBY);
        // The standby's clock ticks over to the next millisecond at a slightly different moment.
        let (update, _) = net.hosts[STANDBY].device.peer_update_after_seq(0, Now(net.now.0 + 1));
        net.hosts[ACTIVE].device.merge_update(update, net.now);
    }
    assert_eq!(clock_ms(&net), before);
}

/// Fails if the greatest handshake timestamp is not replicated. Each old initiation could be replayed once
/// more.
#[test]
fn replayed_initiation_is_rejected_after_failover() {
    let mut net = TestNetwork::connected();
    net.fail_over();
    net.inject(STANDBY, socket_addr(PHONE_ADDR), net.last_sent(PHONE, MessageType::Initiation));
    net.run_until_idle();
    assert_eq!(net.take_drops(STANDBY), [TunnelDropReason::Replayed]);
}

/// Fails if, after two simultaneous handshakes, each side sends with keys that the other has discarded.
#[test]
fn simultaneous_takeovers_establish_working_tunnel() {
    let mut net = TestNetwork::connected();
    net.advance_ms(100);
    net.hosts[ACTIVE].is_alive = false;
    net.hosts[PHONE].device.deactivate(net.now);
    net.activate(PHONE);
    net.activate(STANDBY);
    net.run_until_idle();
    assert_eq!(
        [STANDBY, PHONE].map(|host| net.hosts[host].device.handshake_counts().valid_responses_received),
        [1, 2]
    );
    assert!(net.send_from_phone() && net.send_to_phone(STANDBY));
}

/// Fails if the node that stays active after a split brain keeps using keys that the peer has replaced with
/// those of the other node. Also fails if it initiates a handshake whenever its own records are replicated
/// back.
#[test]
fn active_node_rekeys_once_after_split_brain() {
    let mut net = TestNetwork::connected();
    net.advance_ms(100);
    net.activate(STANDBY);
    net.advance_ms(100);
    net.hosts[STANDBY].device.deactivate(net.now);
    for _ in 0..3 {
        net.replicate(STANDBY, ACTIVE);
        net.advance_ms(100);
        assert!(net.send_from_phone());
        net.replicate(ACTIVE, STANDBY);
    }
    assert_eq!(net.sent_messages(ACTIVE, MessageType::Initiation).len(), 1);
}

/// Fails if replication omits a peer, or if the handshakes for peers with traffic wait behind all others.
#[test]
fn takeover_prioritizes_peers_with_traffic() {
    let peers: Vec<_> = (0..200).map(|n| peer_config(n + 50, &format!("10.98.1.{n}/32"))).collect();
    let peer_addr = |n: usize| SocketAddr::new(socket_addr(PHONE_ADDR).ip(), 1_000 + n as u16);
    let record = |(n, peer): (usize, &WireGuardPeer)| record::PeerRecord {
        public_key: peer.public_key,
        written_at_unix_ms: 1,
        endpoints: Some(UdpEndpoints { local: socket_addr(GATEWAY_ADDR), remote: peer_addr(n) }),
        receiver_indexes: vec![n as u32],
        latest_initiation_timestamp: Default::default(),
        timestamp_reset_unix_ms: None,
    };
    let [mut first, mut second] =
        [1, 2].map(|seed| TestHost::new(GATEWAY_KEY_BYTE, seed, &peers, GATEWAY_ADDR));
    first.device.merge_update(
        PeerUpdate { gateway_clock_unix_ms: None, peers: peers.iter().enumerate().map(record).collect() },
        Now(0),
    );
    let mut sent_seq = 0;
    while sent_seq < first.device.latest_change_seq() {
        let update;
        (update, sent_seq) = first.device.peer_update_after_seq(sent_seq, Now(0));
        second.device.merge_update(update, Now(0));
    }
    let TestHost { mut device, mut output, .. } = second;
    device.activate(Now(0), 1);
    device.send_packet(&packet(SERVER_IP, "10.98.1.77"), Now(0), &mut output);
    let data = [&[4, 0, 0, 0, 33, 0, 0, 0][..], &[0; 24]].concat();
    device.receive_datagram(
        UdpEndpoints { local: socket_addr(GATEWAY_ADDR), remote: peer_addr(33) },
        0,
        &mut data.clone(),
        Now(0),
        &mut output,
    );
    while device.has_handshake_work() {
        device.run_handshake_step(Now(0), &mut output);
    }
    let initiated_to: Vec<_> = output.sent.iter().map(|(endpoints, _)| endpoints.remote).collect();
    assert_eq!(
        (&initiated_to[..3], initiated_to.len()),
        (&[peer_addr(77), peer_addr(33), peer_addr(199)][..], 200)
    );
}

/// Fails if no handshake is initiated to an idle site, or to the new address to which its name resolves.
#[test]
fn handshake_goes_to_resolved_endpoint() {
    let mut net = TestNetwork::new();
    let site = WireGuardPeer {
        endpoint: Some(WireGuardEndpoint::Name("branch".into(), 4_000)),
        keepalive_s: 25,
        ..phone_peer()
    };
    net.hosts[ACTIVE].device.set_peers(&[Arc::new(site.clone())], net.now);
    for (remote, is_reachable) in [("192.0.2.1:4000", false), (PHONE_ADDR, true)] {
        net.advance_ms(1_000);
        let device = &mut net.hosts[ACTIVE].device;
        assert_eq!(device.endpoints_to_resolve().len(), 1);
        device.set_resolved_endpoints(
            &site.public_key,
            vec![UdpEndpoints { local: socket_addr(GATEWAY_ADDR), remote: socket_addr(remote) }],
            net.now,
        );
        net.advance_ms(100);
        assert_eq!(net.is_connected(ACTIVE), is_reachable);
    }
    assert!(net.hosts[ACTIVE].device.endpoints_to_resolve().is_empty());
    let sent = net.sent_messages(ACTIVE, MessageType::TransportData).len();
    net.advance_ms(51_000);
    assert_eq!(net.sent_messages(ACTIVE, MessageType::TransportData).len(), sent + 2, "keepalives");
}
