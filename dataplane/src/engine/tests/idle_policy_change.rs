//! Tests what a policy change does to sessions that see no packet (F7).

use super::replica::EngineCluster;
use super::*;

fn policy(rule: &str, ttl: &str) -> String {
    POLICY.replace("name = \"out\"", &format!("name = \"{rule}\"\nsession_ttl = {ttl}"))
}

fn timeouts_s(lab: &EngineLab) -> Vec<Option<u64>> {
    lab.sessions().iter().map(|it| it.idle_timeout.unwrap().timeout_ms.map(|ms| ms / 1_000)).collect()
}

#[test]
fn idle_sessions_take_rule_and_longer_timeout() {
    for (ttl, expected_s) in [("900", 900), ("30", 300), ("\"never\"", 300)] {
        let mut c = EngineCluster::with_policy(2, &policy("old", "300"));
        c.node(1).connect(4000, 80);
        c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
        c.node(1).connect(4001, 80);
        c.node(1).verdict(OUT, tcp(true, 4001, 80, RST, 1001, 0, 0));
        c.wait_ms(100);
        c.nodes.iter_mut().for_each(|lab| lab.set_policy(&policy("new", ttl)));
        c.wait_ms(1_100);
        for lab in &c.nodes {
            assert_eq!(timeouts_s(lab), [expected_s, expected_s, 300].map(Some), "{ttl}");
            let rule = lab.engine.shard_state.policy().unwrap().rules().last().unwrap().id;
            assert!(lab.sessions().iter().all(|it| it.rule == rule));
        }
    }
}

#[test]
fn packet_on_any_node_applies_never_on_all() {
    for (node, delay_ms) in [(1, 20), (2, 20), (1, 2_000), (2, 2_000)] {
        let mut c = EngineCluster::with_policy(2, &policy("old", "300"));
        c.node(1).connect(4000, 80);
        c.wait_ms(100);
        c.nodes.iter_mut().for_each(|lab| lab.set_policy(&policy("old", "\"never\"")));
        c.wait_ms(delay_ms);
        c.node(node).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 5));
        c.wait_ms(7_000);
        assert!(c.nodes.iter().all(|lab| timeouts_s(lab) == [None]), "node {node} after {delay_ms} ms");
    }
}

/// Each policy is a rule name and its timeout, and lasts two seconds. A connection opens during each, and then stays idle.
#[test]
fn only_a_rollback_withdraws_a_longer_timeout() {
    for (policies, expected_s) in [
        (&[("a", 300), ("a", 900), ("a", 300)][..], &[300, 300, 300][..]),
        (&[("a", 300), ("a", 900), ("a", 5000), ("a", 300)], &[300; 4]),
        (&[("a", 300), ("a", 900), ("shadow", 300), ("a", 900)], &[900; 4]),
        (&[("a", 300), ("a", 900), ("edited", 300)], &[900, 900, 300]),
        // The first connection has kept a timeout that no undone revision gave it.
        (&[("a", 900), ("a", 300), ("a", 5000), ("a", 300)], &[900, 300, 300, 300]),
        (&[("a", 100), ("a", 900), ("a", 300), ("a", 5000), ("a", 300)], &[900, 900, 300, 300, 300]),
    ] {
        let mut c = EngineCluster::new(2);
        for (port, (rule, ttl)) in (4000..).zip(policies) {
            c.wait_ms(10);
            c.nodes.iter_mut().for_each(|lab| lab.set_policy(&policy(rule, &ttl.to_string())));
            c.wait_ms(10);
            c.node(1).connect(port, 80);
            c.wait_ms(2_000);
        }
        let expected: Vec<_> = expected_s.iter().copied().map(Some).collect();
        assert!(
            c.nodes.iter().all(|lab| timeouts_s(lab) == expected),
            "{policies:?}: {:?}",
            timeouts_s(&c.nodes[0])
        );
    }
}

// Fails if a trial that was never confirmed makes the next attempt with its text count as a rollback.
#[test]
fn repeating_an_expired_trial_is_no_rollback() {
    let mut lab = EngineLab::new(&policy("a", "900"), 1_000);
    lab.connect(4000, 80);
    lab.wait_ms(100);
    lab.set_unconfirmed_policy(&policy("a", "30"));
    lab.wait_ms(2_000);
    lab.set_policy(&policy("a", "900"));
    lab.connect(4001, 80);
    lab.wait_ms(2_000);
    lab.set_policy(&policy("a", "30"));
    lab.wait_ms(2_000);
    assert_eq!(timeouts_s(&lab), [Some(900); 2]);
}
