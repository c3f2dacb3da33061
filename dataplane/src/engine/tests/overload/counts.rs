//! Tests that every session leaves exactly the counts that it entered. A leaked count would refuse a host
//! until the node restarts.

use super::*;
use tidegate_test_support::SeededRng;

/// Returns policies that add, change, reorder and remove limits. Half of the table is reserved, so that fair
/// share starts counting early.
fn changing_policies() -> [String; 4] {
    let policy = |settings: &str, limits: [&str; 2]| {
        let limits = limits.concat();
        policy_with(&format!(
            "{SOURCE_NAT}{DESTINATION_NAT}[limits]\nreserve_percent = 50\n{settings}\n{limits}"
        ))
    };
    let in_both_zones = |policy: String| {
        add_keys(&add_keys(&policy, "outside", "limit = \"public\""), "inside", "limit = \"lan\"")
    };
    let public = "[[limit]]\nname = \"public\"\nsessions_per_source = 5\nsyn_flood = 15\n";
    let public_by_subnet = "[[limit]]\nname = \"public\"\nsessions_per_source = 50\nsessions_per_destination = 90\nipv6_prefix = 64\n";
    let lan = "[[limit]]\nname = \"lan\"\nsessions_per_source = 40\nnew_per_source = \"20/s\"\n";
    [
        in_both_zones(policy("half_open_percent = 2", [public, lan])),
        in_both_zones(policy("half_open_percent = 1\nsessions_per_source = 60", [lan, public_by_subnet])),
        add_keys(&policy("fair_share = false", [public_by_subnet, ""]), "web", "limit = \"public\""),
        policy("", ["", ""]),
    ]
}

/// Returns one of 800 flows: TCP and UDP with source NAT, TCP with destination NAT, and TCP over IPv6.
fn random_flow(rng: &mut SeededRng) -> Tuple {
    let number = rng.below(25);
    let flow = match rng.below(4) {
        0 => http_flow(BUSY_HOST, REMOTE_SERVER, number),
        1 => dns_flow(BUSY_HOST, RESOLVER, number),
        2 => http_flow(VISITOR, PUBLIC_WEB_ADDRESS, number),
        _ => http_flow(VISITOR_V6, WEB_SERVER_V6, number),
    };
    Tuple { src: offset_address(flow.src, rng.below(8)), ..flow }
}

/// Starts a flow, and then leaves it unanswered, or refuses, completes or closes it.
fn send_random_exchange(lab: &mut EngineLab, rng: &mut SeededRng) {
    let flow = random_flow(rng);
    let (Verdict::Transmit(_), seen_by_server) = lab.send(&flow, SYN, 1000, 0) else { return };
    let reply = seen_by_server.reversed();
    match rng.below(6) {
        0 | 1 => {}
        2 => _ = lab.send(&reply, RST | ACK, 0, 1001),
        3 | 4 => _ = lab.complete_flow(&flow, &seen_by_server),
        _ => {
            lab.complete_flow(&flow, &seen_by_server);
            lab.send(&flow, FIN | ACK, 1001, 5001);
            lab.send(&reply, FIN | ACK, 5001, 1002);
            lab.send(&flow, ACK, 1002, 5002);
        }
    }
}

/// Makes the node the owner of all its sessions, and ends them.
fn end_all_sessions(c: &mut EngineCluster, node: u16) {
    c.set_view(node, &[node]);
    let lab = c.node(node);
    // Only the sweep removes expired sessions, and it may still insert a deferred replica.
    for _ in 0..3 {
        lab.wait_ms(1_500);
        lab.clear_all_sessions();
    }
    assert_eq!(lab.used_slots(), 0);
}

#[test]
fn counts_return_to_zero_after_random_traffic() {
    // Fails if a state change, a displacement, a collision, a NAT release or a policy change adds a session to
    // a count twice or removes it from the wrong count.
    let policies = changing_policies();
    for seed in 1..=3 {
        let (mut c, mut rng) = (overload_pair(&policies[0]), SeededRng::new(seed));
        c.node(1).engine.shard_state.set_snat_port_blocks([5, 7].into_iter().collect());
        c.node(2).engine.shard_state.set_snat_port_blocks([6, 8].into_iter().collect());
        for step in 1..3_000 {
            if step % 300 == 0 {
                c.nodes.iter_mut().for_each(|lab| lab.set_policy(&policies[step / 300 % policies.len()]));
            }
            let node = 1 + rng.below(2);
            match rng.below(100) {
                0..70 => send_random_exchange(c.node(node), &mut rng),
                70..85 => _ = c.node(node).send(&random_flow(&mut rng), RST, 1001, 0),
                85..95 => c.replicate(),
                _ => c.wait_ms(rng.below(400)),
            }
        }
        for node in [1, 2] {
            let state = &c.node(node).engine.shard_state;
            let (displaced, refused) = (
                state.counters().reaped_early.half_open,
                state.counters().drops.get(DropReason::SourceLimit),
            );
            assert!(displaced > 0 && refused > 0 && !state.limits.are_all_counts_zero(), "seed {seed}");
            end_all_sessions(&mut c, node);
            assert!(c.node(node).engine.shard_state.limits.are_all_counts_zero(), "seed {seed}, node {node}");
        }
    }
}

#[test]
fn replica_before_first_policy_leaves_no_count() {
    // A node that has just started can receive replicas before it has a policy. Fails if such a replica is
    // removed from a count to which it was never added.
    let policy = policy_with(SOURCE_NAT);
    let mut c = overload_pair(&policy);
    let lab = c.node(2);
    lab.engine =
        Engine::new(*lab.engine.shard_state.config(), lab.engine.shard_state.routes.clone()).unwrap();
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    c.set_view(2, &[1, 2]);
    c.node(1).open_flow(&dns_flow(OFFICE_HOST, RESOLVER, 0)).unwrap();
    c.replicate();
    assert_eq!(c.node(2).used_slots(), 1);
    c.node(2).set_policy(&policy);
    end_all_sessions(&mut c, 2);
    assert!(c.node(2).engine.shard_state.limits.are_all_counts_zero());
}
