//! Tests for which session a new flow displaces, on a single node and in a cluster.

use super::*;

/// Allows ten handshakes in a table of 1,000 slots.
const TEN_HANDSHAKES: &str = "[limits]\nhalf_open_percent = 1\n";

fn start_handshakes(lab: &mut EngineLab, numbers: std::ops::Range<u16>) {
    for n in numbers {
        lab.start_flow(&flood_flow(WEB_SERVER, n)).unwrap();
    }
}

#[test]
fn new_flow_displaces_oldest_handshake() {
    // Fails if a full table refuses a flow while it has handshakes, if they are not displaced in order of age
    // across destinations, or if answered or refused handshakes are spared.
    let mut lab = overload_lab(&policy_with(FAIR_SHARE_OFF), 100);
    let handshake = |n| Tuple { dst: offset_address(ip("10.2.3.1"), n), ..flood_flow(WEB_SERVER, n) };
    for n in 0..100 {
        lab.wait_ms(1);
        lab.start_flow(&handshake(n)).unwrap();
        match n % 3 {
            0 => assert!(lab.forwards(&handshake(n).reversed(), SYN | ACK, 5000, 1001)),
            1 => assert!(lab.forwards(&handshake(n).reversed(), RST | ACK, 0, 1001)),
            _ => {}
        }
    }
    for n in 0..100 {
        assert!(lab.session_state(&handshake(n)).is_some(), "{n}");
        assert_eq!(lab.open_flow(&dns_flow(OFFICE_HOST, RESOLVER, n)), Ok(()), "{n}");
        assert_eq!((lab.session_state(&handshake(n)), lab.used_slots()), (None, 100), "{n}");
    }
    assert_eq!(lab.open_flow(&dns_flow(OFFICE_HOST, RESOLVER, 100)), Err(DropReason::TableFull));
    assert_eq!(lab.engine.shard_state.counters().reaped_early.half_open, 100);
}

#[test]
fn j14_only_handshakes_are_displaced() {
    // Fails if a connection that has completed its handshake, or an unanswered UDP flow, is ended to free a
    // slot.
    let mut lab = overload_lab(&policy_with(FAIR_SHARE_OFF), 10);
    let connection = |n| http_flow(OFFICE_HOST, REMOTE_SERVER, n);
    (0..5).for_each(|n| lab.open_flow(&connection(n)).unwrap());
    assert!(lab.forwards(&connection(0), FIN | ACK, 1001, 5001));
    assert!(lab.forwards(&connection(1), RST, 1001, 0));
    for n in 0..5 {
        lab.start_flow(&dns_flow(OFFICE_HOST, RESOLVER, n)).unwrap();
    }
    lab.wait_ms(10);
    let before = lab.sessions();
    assert_eq!(lab.open_flow(&http_flow(VISITOR, WEB_SERVER, 0)), Err(DropReason::TableFull));
    assert_eq!(lab.sessions(), before);
}

#[test]
fn half_open_percent_holds_without_sweep() {
    // Fails if only the sweep enforces `half_open_percent`, or if a UDP flow displaces a handshake at that
    // limit.
    let mut lab = overload_lab(&policy_with(TEN_HANDSHAKES), 1000);
    for n in 0..50 {
        start_handshakes(&mut lab, n..n + 1);
        assert_eq!(lab.used_slots(), u32::from(n + 1).min(10));
    }
    lab.open_flow(&dns_flow(OFFICE_HOST, RESOLVER, 0)).unwrap();
    assert!((40..50).all(|n| lab.session_state(&flood_flow(WEB_SERVER, n)).is_some()));
}

#[test]
fn lower_half_open_percent_ends_excess() {
    // Fails if handshakes above a new limit stay until they time out, or if the newest ones are ended.
    let mut lab = overload_lab(&policy_with(""), 1000);
    start_handshakes(&mut lab, 0..50);
    lab.set_policy(&policy_with(TEN_HANDSHAKES));
    lab.wait_ms(10);
    assert_eq!(lab.used_slots(), 10);
    assert_eq!(lab.session_state(&flood_flow(WEB_SERVER, 40)), Some(State::SynSent));
}

#[test]
fn critical_clients_do_not_displace_each_other() {
    // Established sessions fill the table up to the reserve, so the critical server is over its share. Fails
    // if its clients then displace each other's handshakes although reserved slots are free.
    let policy = add_keys(&policy_with("[limits]\nreserve_percent = 10"), "web", "critical = true");
    let mut lab = overload_lab(&policy, 1000);
    (0..100).for_each(|n| lab.open_flow(&flood_flow(WEB_SERVER, n)).unwrap());
    assert_eq!(lab.open_burst(|n| dns_flow(BUSY_HOST, RESOLVER, n)), (800, DropReason::TableReserved));
    lab.wait_ms(2_000);
    start_handshakes(&mut lab, 100..105);
    for flow in (100..105).map(|n| flood_flow(WEB_SERVER, n)) {
        assert!(lab.complete_flow(&flow, &flow), "{flow:?}");
    }
}

#[test]
fn paused_node_displaces_nothing() {
    // Fails if a node ends handshakes before it has learned which of them completed on a peer during a pause.
    let mut lab = overload_lab(&policy_with(FAIR_SHARE_OFF), 10);
    start_handshakes(&mut lab, 0..10);
    let query = dns_flow(OFFICE_HOST, RESOLVER, 0);
    lab.engine.shard_state.set_ageing_suspended(true);
    assert_eq!(lab.open_flow(&query), Err(DropReason::TableFull));
    lab.engine.shard_state.set_ageing_suspended(false);
    assert_eq!(lab.open_flow(&query), Ok(()));
}

#[test]
fn displaced_handshake_ends_on_peer() {
    // Fails if the standby keeps the replicas of displaced handshakes, which would fill its table in a flood.
    let mut c = overload_pair(&policy_with(TEN_HANDSHAKES));
    for n in 0..30 {
        start_handshakes(c.node(1), n..n + 1);
        c.replicate();
    }
    assert_eq!(c.session_counts(), [10, 10]);
    assert_eq!(c.verified_fields()[0], c.verified_fields()[1]);
}

#[test]
fn live_peers_handshake_is_only_discarded() {
    // Fails if a node cannot displace a replica, ends a handshake that a live peer owns, or does not accept the
    // session again when it completes.
    let mut c = overload_pair(&policy_with(TEN_HANDSHAKES));
    let oldest = flood_flow(WEB_SERVER, 0);
    start_handshakes(c.node(1), 0..10);
    c.replicate();
    start_handshakes(c.node(2), 10..11);
    assert_eq!(c.node(2).session_state(&oldest), None);
    let records = c.read_records(2, 1);
    assert!(matches!(records[..], [ReplicationRecord::Session(_)]), "{records:?}");
    assert!(c.node(1).complete_flow(&oldest, &oldest));
    c.replicate();
    assert_eq!(c.node(2).session_state(&oldest), Some(State::Established));
}

#[test]
fn new_owner_ends_dead_nodes_excess_handshakes() {
    // Fails if the sweep ends a live peer's handshakes, or leaves those of a dead node until they time out.
    let mut c = overload_pair(&policy_with(""));
    c.node(2).set_policy(&policy_with(TEN_HANDSHAKES));
    start_handshakes(c.node(1), 0..50);
    c.wait_ms(100);
    assert_eq!(c.session_counts(), [50, 50]);
    c.set_view(2, &[2]);
    c.node(2).wait_ms(10);
    assert_eq!(c.node(2).used_slots(), 10);
}

#[test]
fn handshake_completed_on_peer_survives_displacement() {
    // The final ACK passes through node 2 in the same millisecond in which node 1 displaces the handshake, so
    // the idle times do not show which is newer. Fails if either node loses the established connection.
    for first_sender in [1, 2] {
        let mut c = overload_pair(&policy_with(TEN_HANDSHAKES));
        let flow = http_flow(VISITOR, WEB_SERVER, 0);
        c.node(1).start_flow(&flow).unwrap();
        assert!(c.node(1).forwards(&flow.reversed(), SYN | ACK, 5000, 1001));
        c.replicate();
        assert!(c.node(2).forwards(&flow, ACK, 1001, 5001));
        start_handshakes(c.node(1), 0..10);
        assert_eq!([1, 2].map(|node| c.node(node).session_state(&flow)), [None, Some(State::Established)]);
        for record in c.read_records(first_sender, 3 - first_sender) {
            c.apply(first_sender, 3 - first_sender, &record);
        }
        c.wait_ms(100);
        let states = [1, 2].map(|node| c.node(node).session_state(&flow));
        assert_eq!(states, [Some(State::Established); 2], "node {first_sender} sent first");
    }
}

#[test]
fn replica_displaces_handshake_in_full_table() {
    // Fails if a standby whose table is full of handshakes cannot store an established session.
    let mut c = overload_pair(&policy_with(FAIR_SHARE_OFF));
    start_handshakes(c.node(2), 0..1000);
    let flow = http_flow(OFFICE_HOST, REMOTE_SERVER, 0);
    c.node(1).open_flow(&flow).unwrap();
    for record in c.read_records(1, 2) {
        c.apply(1, 2, &record);
    }
    assert_eq!(c.node(2).session_state(&flow), Some(State::Established));
    assert_eq!(c.node(2).session_state(&flood_flow(WEB_SERVER, 999)), Some(State::SynSent));
}
