//! Tests the resets that `tcp_rst` sends when a session ends.

use super::*;
use crate::group::{ActiveGroups, GroupId};

fn short_policy() -> String {
    tcp_rst_policy().replace("tcp_rst", "session_ttl = 10\ntcp_rst")
}

fn clear_all(lab: &mut EngineLab) {
    let (state, filter) = (&mut lab.engine.shard_state, SessionFilter::default());
    assert_eq!(lab.engine.forwarder.clear_sessions(state, 0, u32::MAX, &filter, lab.now).0, None);
}

#[test]
fn timeout_ageing_and_clear_reset_both_endpoints() {
    let ends: [fn(&mut EngineLab); 3] = [
        |lab| lab.wait_ms(10_000),
        |lab| {
            lab.engine
                .shard_state
                .set_table_pressure(TablePressure { aggressive_ageing: true, ..TablePressure::default() });
            lab.wait_ms(3_000);
        },
        clear_all,
    ];
    for (end, family) in ends.into_iter().zip([0, 1, 0]) {
        let other_rule = POLICY
            .replace("\"permit\"", "\"permit\"\nsession_ttl = 10")
            .replace("\"reject\"", "\"permit\"\ntcp_rst = true");
        for (policy, expected) in [(short_policy(), &EXPECTED_RESETS[..]), (other_rule, &[])] {
            let mut lab = dual_stack_lab(&policy);
            connect(&mut lab, family);
            // Neither a handshake nor a reset connection gets a RST.
            lab.verdict(OUT, tcp(true, 4001, 80, SYN, 1000, 0, 0));
            lab.connect(4002, 80);
            lab.verdict(OUT, tcp(true, 4002, 80, RST, 1001, 0, 0));
            end(&mut lab);
            lab.wait_ms(1_100);
            assert_eq!(drain_resets(&mut lab, family), expected);
        }
    }
}

#[test]
fn reset_waits_for_neighbour_without_its_session() {
    for (delay_ms, late_resets, dropped) in [(1_000, &EXPECTED_RESETS[1..], 0), (4_000, &[], 1)] {
        let mut lab = dual_stack_lab(&short_policy());
        connect(&mut lab, 0);
        set_dual_stack_routes(&mut lab, false);
        clear_all(&mut lab);
        assert_eq!(lab.sessions(), []);
        lab.wait_ms(delay_ms);
        assert_eq!(drain_resets(&mut lab, 0), EXPECTED_RESETS[..1]);
        set_dual_stack_routes(&mut lab, true);
        lab.wait_ms(300);
        assert_eq!(drain_resets(&mut lab, 0), late_resets);
        assert_eq!(lab.engine.shard_state.counters().resets_dropped, dropped);
    }
}

#[test]
fn burst_is_bounded_and_spares_error_replies() {
    let mut lab = dual_stack_lab(&short_policy());
    for _ in 0..3 {
        (1..=400).for_each(|port| lab.connect(port, 80));
        clear_all(&mut lab);
    }
    assert_eq!(lab.engine.shard_state.counters().resets_dropped, 400);
    let mut sent = 0;
    for _ in 0..50 {
        lab.wait_ms(1);
        sent += drain_outbox(&mut lab).len();
    }
    assert_eq!(sent, 1_000 + 49 * 10, "the burst, and then the rate");
    lab.verdict(OUT, tcp(true, 4000, 23, SYN, 1000, 0, 0));
    assert_eq!(drain_outbox(&mut lab).len(), 1);
}

#[test]
fn owner_asks_peers_before_it_resets() {
    for is_used_on_peer in [false, true] {
        let mut c = EngineCluster::with_policy(2, &short_policy());
        connect(c.node(1), 0);
        c.wait_ms(9_000);
        if is_used_on_peer {
            c.node(2).verdict(OUT, segment(0, true, ACK, 1011, 5021, 0));
            c.node(2).wait_ms(2_500);
            c.node(1).wait_ms(2_500);
        }
        c.wait_ms(2_500);
        assert_eq!(drain_resets(c.node(1), 0), if is_used_on_peer { &[][..] } else { &EXPECTED_RESETS });
        assert_eq!(drain_resets(c.node(2), 0), []);
        assert_eq!(c.session_counts(), [usize::from(is_used_on_peer); 2]);
    }
}

fn pair_with_groups(count: u8) -> EngineCluster {
    let group = |id| format!("[[group]]\nid = {id}\naddresses = {{ inside = \"10.2.0.10{id}\" }}\n");
    EngineCluster::with_policy(2, &(short_policy() + &(1..=count).map(group).collect::<String>()))
}

fn activate_groups(lab: &mut EngineLab, count: u8, has_quorum: bool) {
    let active_groups = Arc::<ActiveGroups>::default();
    active_groups.renew_lease(Now(u64::MAX));
    (1..=count).for_each(|id| active_groups.activate(GroupId(id), 1));
    active_groups.set_exclusively_active(has_quorum);
    lab.engine.forwarder.set_shared_active_groups(active_groups);
}

#[test]
fn unanswered_expiry_resets_only_on_sole_active_node() {
    for (groups, active, has_quorum, resets) in
        [(2, 2, true, true), (2, 1, true, false), (2, 2, false, false), (0, 0, true, false)]
    {
        let mut c = pair_with_groups(groups);
        connect(c.node(1), 0);
        c.wait_ms(7_000);
        c.partition();
        let lab = c.node(2);
        activate_groups(lab, active, has_quorum);
        lab.wait_ms(12_000);
        assert_eq!(lab.engine.shard_state.session_count_and_capacity().0, 0);
        let with_probes = [EXPECTED_RESETS, [(true, ACK, 5020, 1011), (false, ACK, 1010, 5021)]].concat();
        assert_eq!(drain_resets(lab, 0), if resets { with_probes } else { Vec::new() });
    }
}

#[test]
fn connection_routed_through_isolated_standby_is_not_reset() {
    let mut c = pair_with_groups(1);
    activate_groups(c.node(2), 1, true);
    c.wait_ms(2_000);
    connect(c.node(1), 0);
    c.wait_ms(7_000);
    c.partition();
    c.node(2).wait_ms(12_000);
    assert_eq!((c.session_counts()[1], drain_resets(c.node(2), 0)), (0, Vec::new()));
}

#[test]
fn first_connection_is_reset_after_immediate_takeover() {
    let mut c = pair_with_groups(1);
    c.wait_ms(2_000);
    connect(c.node(1), 0);
    c.wait_ms(200);
    c.partition();
    activate_groups(c.node(2), 1, true);
    c.node(2).wait_ms(19_000);
    assert!(drain_resets(c.node(2), 0).starts_with(&EXPECTED_RESETS));
}

#[test]
fn active_node_resets_what_expired_on_isolated_peer() {
    let mut c = pair_with_groups(1);
    connect(c.node(1), 0);
    c.wait_ms(7_000);
    c.partition();
    activate_groups(c.node(2), 1, true);
    c.node(2).wait_ms(4_200);
    let (isolated, mut queries) = (c.node(1), Vec::new());
    isolated.wait_ms(4_200);
    isolated.engine.shard_state.take_idle_queries(1, &mut queries);
    isolated.engine.shard_state.complete_idle_query(queries[0].0, queries[0].1.id, false, isolated.now);
    assert_eq!(c.session_counts(), [0, 1]);
    c.heal();
    c.wait_ms(200);
    assert_eq!(drain_resets(c.node(1), 0), []);
    assert_eq!(drain_resets(c.node(2), 0), EXPECTED_RESETS);
}

#[test]
fn active_node_resets_what_the_former_one_ends() {
    for is_cleared in [false, true] {
        let mut c = pair_with_groups(1);
        connect(c.node(1), 0);
        c.wait_ms(2_000);
        activate_groups(c.node(2), 1, true);
        c.wait_ms(2_000);
        if is_cleared {
            clear_all(c.node(1));
        }
        c.wait_ms(if is_cleared { 100 } else { 8_000 });
        assert_eq!(drain_resets(c.node(2), 0), EXPECTED_RESETS);
    }
}

#[test]
fn unreplicated_connection_is_reset_unless_peer_can_pick_it_up() {
    for (syn_check, expected) in [(true, &EXPECTED_RESETS[..]), (false, &[])] {
        let policy = short_policy().replace("tcp_rst", "sync = false\ntcp_rst");
        let mut c = EngineCluster::with_policy(2, &format!("{policy}[tcp]\nsyn_check = {syn_check}"));
        connect(c.node(1), 0);
        c.wait_ms(12_000);
        assert_eq!(drain_resets(c.node(1), 0), expected);
    }
}

#[test]
fn every_answer_to_a_probe_gets_its_reset() {
    let mut c = pair_with_groups(0);
    (1..=400).for_each(|port| c.node(1).connect(port, 80));
    c.wait_ms(100);
    c.partition();
    let lab = c.node(2);
    clear_all(lab);
    let mut probes = 0;
    for _ in 0..60_000 {
        lab.wait_ms(1);
        for _ in drain_outbox(lab).iter().filter(|(_, frame)| frame[47] == ACK) {
            probes += 1;
            lab.verdict(OUT, tcp(true, 1, 80, ACK, 1001, 5001, 0));
        }
    }
    assert_eq!((probes, lab.engine.shard_state.counters().error_replies_rate_limited), (800, 0));
}
