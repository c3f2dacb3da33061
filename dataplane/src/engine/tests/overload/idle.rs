//! Tests `aging.displace_idle`.

use super::*;
use crate::engine::tests::park::drain_outbox;

fn policy(tables: &str) -> String {
    policy_with(&format!(
        "[timeouts]\ntcp = 100\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\nearly_ageout = 1\n\
         displace_idle = \"50%\"\n{tables}"
    ))
}

fn connection(number: u16) -> Tuple {
    Tuple {
        dst_port: 7777,
        ..http_flow(&user_address(number % 50), &format!("198.51.100.{}", 1 + number % 97), number)
    }
}

fn set_aggressive(lab: &mut EngineLab, aggressive_ageing: bool) {
    let pressure = TablePressure { aggressive_ageing, is_clustered: true, ..TablePressure::default() };
    lab.engine.shard_state.set_table_pressure(pressure);
}

/// Opens connections until not even a host without sessions gets one. Returns their number.
fn fill(lab: &mut EngineLab) -> u16 {
    set_aggressive(lab, true);
    let count = lab.open_burst(connection).0;
    assert!(count >= 980, "{count}");
    count
}

fn idle_table(policy: &str) -> EngineLab {
    let mut lab = overload_lab(policy, 1000);
    fill(&mut lab);
    lab.wait_ms(51_000);
    lab
}

fn displaced(lab: &EngineLab) -> u64 {
    lab.engine.shard_state.counters().reaped_early.displace_idle
}

#[test]
fn finished_then_longest_idle_sessions_go_before_handshakes() {
    for tables in ["", FAIR_SHARE_OFF] {
        let mut lab = overload_lab(&policy(tables), 1000);
        let count = fill(&mut lab);
        lab.wait_ms(1_000);
        (39..count).for_each(|n| assert!(lab.forwards(&connection(n), ACK, 1001, 5001)));
        assert!(lab.forwards(&connection(500), RST, 1001, 0));
        lab.wait_ms(51_000);
        let clients: Vec<_> = (2000..2040).map(connection).collect();
        assert!(clients.iter().all(|it| lab.start_flow(it).is_ok()));
        assert!(clients.iter().all(|it| lab.complete_flow(it, it)));
        let lost: Vec<_> = (0..count).filter(|n| !lab.forwards(&connection(*n), ACK, 1001, 5001)).collect();
        assert_eq!(lost, (0..39).chain([500]).collect::<Vec<_>>());
        assert_eq!((lab.used_slots(), displaced(&lab)), (980, 39));
    }
}

#[test]
fn displacement_needs_ageing_and_the_idle_time() {
    let mut lab = overload_lab(&policy(""), 1000);
    fill(&mut lab);
    let query = FlowQuery { tuple: connection(2000), ingress: IN, is_source_port_assumed: false };
    for (wait_ms, is_aggressive, passes) in [(49_000, true, false), (2_000, false, false), (100, true, true)]
    {
        set_aggressive(&mut lab, is_aggressive);
        lab.wait_ms(wait_ms);
        let prediction = lab.engine.forwarder.predict_flow(&lab.engine.shard_state, &query, lab.now).unwrap();
        assert_eq!(prediction.outcome == FlowOutcome::Forwarded, passes);
        assert_eq!(lab.open_flow(&query.tuple).is_ok(), passes);
    }
}

#[test]
fn declared_sessions_are_spared_and_named_limits_hold() {
    for policy in [
        add_keys(&policy(""), "other", "critical = true"),
        add_keys(&policy(""), "other", "session_ttl = 100"),
        policy("[[session_ttl.port]]\nid = 1\nprotocol = 6\ntimeout = \"never\"").replace("50%", "5s"),
        add_keys(&policy("[[limit]]\nname = \"l\"\nsessions_per_source = 20"), "other", "limit = \"l\""),
    ] {
        let mut lab = idle_table(&policy);
        assert!(lab.open_flow(&connection(2000)).is_err() && displaced(&lab) == 0, "{policy}");
    }
}

#[test]
fn burst_keeps_its_handshakes_but_flood_does_not() {
    let mut lab = idle_table(&policy(""));
    let admitted: Vec<_> = (2000..2200).map(connection).filter(|it| lab.start_flow(it).is_ok()).collect();
    assert!(admitted.len() == 49 && admitted.iter().all(|it| lab.complete_flow(it, it)));
    for number in 0..2_000 {
        lab.wait_ms(1);
        let _ = lab.start_flow(&flood_flow(WEB_SERVER, number));
        assert!(number < 1_900 || lab.open_flow(&connection(1000 + number)).is_ok());
    }
}

#[test]
fn one_source_stops_at_a_tenth() {
    for tables in ["", FAIR_SHARE_OFF] {
        let mut lab = idle_table(&policy(tables));
        assert_eq!(lab.open_burst(|n| Tuple { src: ip(BUSY_HOST), ..connection(n) }).0, 100);
        assert_eq!(lab.open_flow(&connection(2000)), Ok(()));
    }
}

/// Fails if a source that has lost some queries waits for longer than other hosts need it to, or takes their room.
#[test]
fn source_replaces_its_lost_queries_early_only_while_others_have_room() {
    for (has_room, wait_ms, passes) in
        [(true, 1_900, false), (true, 2_100, true), (false, 8_900, false), (false, 9_100, true)]
    {
        let mut lab = idle_table(&policy(""));
        let query = |n| Tuple { src: ip(BUSY_HOST), protocol: proto::UDP, ..connection(n) };
        assert!((0..20).filter(|n| lab.start_flow(&query(*n)).is_ok()).count() < 20);
        if !has_room {
            (0..50).for_each(|n| _ = lab.start_flow(&Tuple { protocol: proto::UDP, ..connection(n) }));
        }
        lab.wait_ms(wait_ms);
        assert_eq!(lab.open_flow(&query(20)).is_ok(), passes, "after {wait_ms} ms");
    }
}

#[test]
fn repeated_floods_end_at_most_a_twentieth() {
    for protocol in [proto::TCP, proto::UDP] {
        let mut lab =
            idle_table(&policy("[tcp]\ninitial_timeout = 4").replace("tcp = 100", "tcp = 100\nudp = 4"));
        for number in 0..5_000 {
            lab.wait_ms(if number % 1000 == 0 { 5_000 } else { 1 });
            let _ = lab.start_flow(&Tuple { protocol, ..flood_flow(WEB_SERVER, number) });
        }
        assert!((1..=49).contains(&displaced(&lab)), "{}", displaced(&lab));
        lab.wait_ms(5_000);
        assert!((2000..2200).all(|n| lab.open_flow(&connection(n)).is_ok()));
    }
}

#[test]
fn peer_with_a_later_packet_prevents_deletion_and_resets() {
    for (displacer, peer, is_busy) in [(1, 2, false), (1, 2, true), (2, 1, false), (2, 1, true)] {
        let mut c = overload_pair(&add_keys(&policy(""), "other", "tcp_rst = true"));
        let oldest = connection(3000);
        c.node(1).open_flow(&oldest).unwrap();
        c.wait_ms(1_000);
        c.nodes.iter_mut().for_each(|lab| set_aggressive(lab, true));
        c.node(1).open_burst(connection);
        c.wait_ms(51_000);
        assert!(!is_busy || c.node(peer).forwards(&oldest, ACK, 1001, 5001));
        assert_eq!(c.node(displacer).open_flow(&connection(2000)), Ok(()));
        c.wait_ms(100);
        let resets = [displacer, peer].map(|node| drain_outbox(c.node(node)).len());
        assert_eq!(resets, [if is_busy { 0 } else { 2 }, 0]);
        assert_eq!([1, 2].map(|node| c.node(node).session_state(&oldest).is_some()), [is_busy; 2]);
    }
}

#[test]
fn nodes_that_displace_the_same_sessions_leave_the_reserve_free() {
    let mut c = overload_pair(&policy(""));
    set_aggressive(c.node(2), true);
    fill(c.node(1));
    c.wait_ms(51_000);
    for number in 0..100 {
        [1, 2]
            .into_iter()
            .for_each(|node| c.node(node).open_flow(&connection(2000 * node + number)).unwrap());
        c.wait_ms(10);
    }
    assert!(c.session_counts().iter().all(|count| *count <= 981), "{:?}", c.session_counts());
}
