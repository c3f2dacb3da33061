//! Tests for the failover of the WireGuard gateway to another node.

use super::*;

impl Net {
    /// Kills the active node, and lets the standby take over 100 ms later.
    fn fail_over(&mut self) {
        self.sides[HOLDER].is_alive = false;
        self.pass(100);
        self.take_over(STANDBY);
        self.settle();
    }

    fn is_connected(&self, node: usize) -> bool {
        self.sides[node].device.connected() == 1
    }
}

/// Fails if the new active node does not initiate a handshake, or does not retry it quickly.
#[test]
fn a_silent_phone_is_called() {
    for (loses, after_ms) in
        [(None, 0), (Some((STANDBY, Kind::Initiation)), 200), (Some((PHONE, Kind::Response)), 200)]
    {
        let mut net = Net::connected();
        net.loses = loses;
        net.fail_over();
        net.pass(after_ms);
        assert!(net.is_connected(STANDBY) && net.goes_up() && net.goes_down(STANDBY), "{loses:?}");
    }
}

/// Fails if a phone that missed the first message with the new keys continues to use the old keys.
#[test]
fn a_phone_is_reminded_of_its_new_keys() {
    let mut net = Net::connected();
    net.loses = Some((STANDBY, Kind::Data));
    net.fail_over();
    assert_eq!([net.goes_up(), net.goes_up()], [false, true]);
}

/// Fails if the handshake is not initiated to the address from which a roaming phone now sends. Also fails if
/// replayed messages each trigger a handshake, or change the endpoint.
#[test]
fn a_phone_that_has_moved_meanwhile_is_called_where_it_is() {
    let mut net = Net::connected();
    net.sides[PHONE].seen_at = at("198.51.100.7:4001");
    net.fail_over();
    let stranger = at("192.0.2.66:666");
    for _ in 0..10 {
        net.give(STANDBY, stranger, net.last(PHONE, Kind::Data));
        net.pass(100);
    }
    assert_eq!(net.sent(STANDBY, Kind::Initiation).iter().filter(|(to, _)| *to == stranger).count(), 1);
    assert_eq!(net.endpoint(STANDBY), Some(at(PHONE_AT)));
    assert_eq!([net.goes_up(), net.goes_up()], [false, true]);
    assert!(net.goes_down(STANDBY));
}

/// Fails without the replicated timestamp floor, because the phone would ignore initiations until the node's
/// clock has caught up.
#[test]
fn a_node_whose_clock_is_behind_calls_by_the_gateways_time() {
    let mut net = Net::connected();
    net.sides[HOLDER].device.let_go(net.now);
    net.take_over(HOLDER);
    net.pass(100);
    assert_eq!(net.sent(HOLDER, Kind::Initiation).len(), 1, "the phone has seen the holder's time");
    net.tell(HOLDER, STANDBY);
    net.sides[STANDBY].behind_ms = 10_000;
    net.fail_over();
    assert!(net.is_connected(STANDBY));
}

/// Fails if the nodes advance the timestamp floor by replicating it back and forth.
#[test]
fn the_gateways_time_does_not_run_ahead() {
    let mut net = Net::connected();
    let time = |net: &Net| net.sides[HOLDER].device.news_after(0, net.now).0.floor_ms;
    let before = time(&net);
    for _ in 0..100 {
        net.tell(HOLDER, STANDBY);
        // The standby's clock ticks over to the next millisecond at a slightly different moment.
        let (news, _) = net.sides[STANDBY].device.news_after(0, Now(net.now.0 + 1));
        net.sides[HOLDER].device.learn(news, net.now);
    }
    assert_eq!(time(&net), before);
}

/// Fails if the greatest handshake timestamp is not replicated. Each old initiation could be replayed once
/// more.
#[test]
fn the_new_holder_refuses_an_initiation_that_the_old_one_has_answered() {
    let mut net = Net::connected();
    net.fail_over();
    net.give(STANDBY, at(PHONE_AT), net.last(PHONE, Kind::Initiation));
    net.settle();
    assert_eq!(net.dropped(STANDBY), [TunnelDrop::Replayed]);
}

/// Fails if, after two simultaneous handshakes, each side sends with keys that the other has discarded.
#[test]
fn two_gateways_that_take_over_at_once_find_each_other() {
    let mut net = Net::connected();
    net.pass(100);
    net.sides[HOLDER].is_alive = false;
    net.sides[PHONE].device.let_go(net.now);
    net.take_over(PHONE);
    net.take_over(STANDBY);
    net.settle();
    assert_eq!([STANDBY, PHONE].map(|side| net.sides[side].device.handshakes().calls_answered), [1, 2]);
    assert!(net.goes_up() && net.goes_down(STANDBY));
}

/// Fails if the node that stays active after a split brain keeps using keys that the peer has replaced with
/// those of the other node. Also fails if it initiates a handshake whenever its own records are replicated
/// back.
#[test]
fn after_two_holders_the_one_that_stays_calls_again() {
    let mut net = Net::connected();
    net.pass(100);
    net.take_over(STANDBY);
    net.pass(100);
    net.sides[STANDBY].device.let_go(net.now);
    for _ in 0..3 {
        net.tell(STANDBY, HOLDER);
        net.pass(100);
        assert!(net.goes_up());
        net.tell(HOLDER, STANDBY);
    }
    assert_eq!(net.sent(HOLDER, Kind::Initiation).len(), 1);
}

/// Fails if replication omits a peer, or if the handshakes for peers with traffic wait behind all others.
#[test]
fn of_many_peers_those_with_traffic_are_called_first() {
    let peers: Vec<_> = (0..200).map(|n| peer(n + 50, &format!("10.98.1.{n}/32"))).collect();
    let place = |n: usize| SocketAddr::new(at(PHONE_AT).ip(), 1_000 + n as u16);
    let record = |(n, peer): (usize, &WireGuardPeer)| record::PeerRecord {
        key: peer.public_key,
        written_ms: 1,
        ends: Some(Ends { local: at(GATEWAY_AT), remote: place(n) }),
        indexes: vec![n as u32],
        timestamp: Default::default(),
    };
    let [mut first, mut second] = [1, 2].map(|seed| Side::new(GATEWAY_KEY, seed, &peers, GATEWAY_AT));
    first
        .device
        .learn(PeerNews { floor_ms: None, peers: peers.iter().enumerate().map(record).collect() }, Now(0));
    let mut told = 0;
    while told < first.device.changes() {
        let news;
        (news, told) = first.device.news_after(told, Now(0));
        second.device.learn(news, Now(0));
    }
    let Side { mut device, mut out, .. } = second;
    device.take_over(Now(0), 1);
    device.send(&packet(SERVER, "10.98.1.77"), Now(0), &mut out);
    let data = [&[4, 0, 0, 0, 33, 0, 0, 0][..], &[0; 24]].concat();
    device.receive(Ends { local: at(GATEWAY_AT), remote: place(33) }, &mut data.clone(), Now(0), &mut out);
    while device.has_work() {
        device.work(Now(0), &mut out);
    }
    let called: Vec<_> = out.sent.iter().map(|(ends, _)| ends.remote).collect();
    assert_eq!((&called[..3], called.len()), (&[place(77), place(33), place(199)][..], 200));
}

/// Fails if no handshake is initiated to an idle site, or to the new address to which its name resolves.
#[test]
fn a_site_with_an_endpoint_is_called_where_its_name_leads() {
    let mut net = Net::new();
    let site =
        WireGuardPeer { endpoint: Some(Endpoint::Name("branch".into(), 4_000)), keepalive_s: 25, ..ann() };
    net.sides[HOLDER].device.go_by(&[Arc::new(site.clone())], net.now);
    for (remote, is_there) in [("192.0.2.1:4000", false), (PHONE_AT, true)] {
        net.pass(1_000);
        let device = &mut net.sides[HOLDER].device;
        assert_eq!(device.sought().len(), 1);
        device.found(&site.public_key, vec![Ends { local: at(GATEWAY_AT), remote: at(remote) }], net.now);
        net.pass(100);
        assert_eq!(net.is_connected(HOLDER), is_there);
    }
    assert!(net.sides[HOLDER].device.sought().is_empty());
    let sent = net.sent(HOLDER, Kind::Data).len();
    net.pass(51_000);
    assert_eq!(net.sent(HOLDER, Kind::Data).len(), sent + 2, "keepalives");
}
