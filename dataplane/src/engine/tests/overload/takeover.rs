//! Tests for a takeover during aggressive ageing (`docs/internals/overload.md#orphaned-sessions`).

use super::*;

/// Creates a cluster in which aggressive ageing has cut the timeouts from 120 s to 10 s.
fn ageing_cluster(nodes: u16, tables: &str) -> EngineCluster {
    let ageing = "[aging]\nhigh_watermark = 60\nlow_watermark = 30\nearly_ageout = 110\n";
    let policy = add_keys(&policy_with(&format!("{ageing}{tables}")), "other", "session_ttl = 120");
    let mut c = EngineCluster::with_policy(nodes, &policy);
    for lab in &mut c.nodes {
        set_gateway_routes(lab);
        let state = &mut lab.engine.shard_state;
        state.set_snat_port_blocks([5].into_iter().collect());
        state.set_table_pressure(TablePressure {
            aggressive_ageing: true,
            is_clustered: true,
            ..Default::default()
        });
    }
    c
}

fn crash_last_node(c: &mut EngineCluster) {
    c.nodes.pop();
    c.heal();
}

fn user_flow(protocol: u8, number: u16) -> Tuple {
    Tuple { protocol, ..http_flow(&user_address(number % 20), REMOTE_SERVER, number) }
}

// Fails if the dead node's expired sessions keep their slots, their ports or their part of a limit.
#[test]
fn survivors_admit_the_same_load() {
    let cases = [(2, "", 6), (4, "", 6), (2, SOURCE_NAT, 1), (2, "[limits]\nsessions_per_source = 12", 2)];
    for (nodes, tables, flows_per_step) in cases {
        for protocol in [proto::UDP, proto::TCP] {
            let (mut c, mut numbers) = (ageing_cluster(nodes, tables), 0..);
            let step_ms = if tables == SOURCE_NAT { 70 } else { 100 };
            for step in 0..26_000 / step_ms {
                if step == 12_000 / step_ms {
                    crash_last_node(&mut c);
                }
                for number in numbers.by_ref().take(flows_per_step) {
                    let result = c.nodes.last_mut().unwrap().open_flow(&user_flow(protocol, number));
                    assert_eq!(result, Ok(()), "{nodes} nodes, protocol {protocol}, step {step} {tables}");
                }
                c.wait_ms(step_ms);
            }
            let used: Vec<u32> = c.nodes.iter().map(EngineLab::used_slots).collect();
            assert!(used.iter().all(|it| *it == used[0]), "{used:?}");
        }
    }
}

// The survivor knows only the start of a busy connection. Fails if a full table displaces it before it can arrive,
// although it must have been in use, or although a live peer forwards it.
#[test]
fn full_table_spares_connections_in_use() {
    for (busy_s, pause_ms, via, survives) in [
        (9, 2_900, 3, true),
        (25, 9_000, 3, true),
        (9, 5_000, 2, true),
        (9, 3_100, 3, false),
        (25, 10_100, 3, false),
    ] {
        let (mut c, busy) = (ageing_cluster(3, ""), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
        c.node(3).open_flow(&busy).unwrap();
        c.replicate();
        for _ in 0..busy_s * 10 {
            c.nodes.iter_mut().for_each(|lab| lab.wait_ms(100));
            assert!(c.node(via).forwards(&busy, ACK, 1001, 5001));
        }
        crash_last_node(&mut c);
        for _ in 0..pause_ms / 100 {
            c.wait_ms(100);
            assert!(via == 3 || c.node(via).forwards(&busy, ACK, 1001, 5001));
        }
        assert_eq!(c.session_counts(), [1, 1], "nothing needs the slot yet");
        c.node(1).open_burst(|number| user_flow(proto::UDP, number));
        assert_eq!(c.node(1).session_state(&busy).is_some(), survives, "{busy_s} {pause_ms}");
    }
}

// Fails if a connection that resumes stays out of its limit on any node.
#[test]
fn resumed_orphan_counts_again() {
    let mut c = ageing_cluster(3, "[limits]\nsessions_per_source = 1");
    let [first, second] = [0, 1].map(|number| http_flow(OFFICE_HOST, REMOTE_SERVER, number));
    c.node(3).open_flow(&first).unwrap();
    c.replicate();
    crash_last_node(&mut c);
    for _ in 0..2 {
        c.wait_ms(12_000);
        assert!(c.node(1).forwards(&first, ACK, 1001, 5001));
        c.wait_ms(2_000);
        assert!(c.nodes.iter_mut().all(|lab| lab.start_flow(&second).is_err()));
    }
}

// Fails if a burst is reported only at the pace of the normal timeout, so that a short pause looks like an expiry.
#[test]
fn pausing_connection_survives_crash() {
    let (mut c, flow) = (ageing_cluster(2, ""), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
    c.node(2).open_flow(&flow).unwrap();
    for _ in 0..90 {
        c.wait_ms(100);
        assert!(c.node(2).forwards(&flow, ACK, 1001, 5001));
    }
    crash_last_node(&mut c);
    c.wait_ms(5_000);
    c.node(1).open_burst(|number| user_flow(proto::UDP, number));
    assert!(c.node(1).forwards(&flow, ACK, 1001, 5001));
}
