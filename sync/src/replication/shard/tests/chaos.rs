//! Seeded chaos test with broken and delayed links, full rings and paused nodes, while sessions are created
//! and cleared. Afterwards, all nodes must have the same sessions.

use super::super::*;
use super::harness::*;
use std::collections::BTreeMap;
use tidegate_dataplane::engine::ReplicationConfig;
use tidegate_test_support::SeededRng;

fn run_chaos(seed: u64) {
    let mut rng = SeededRng::new(seed);
    let nodes = 2 + rng.below(2) as usize;
    let small_rings = rng.below(2) == 0;
    let random_config = |rng: &mut SeededRng| NodeConfig {
        workers: 1 + rng.below(3) as u16,
        replication: if small_rings {
            ReplicationConfig {
                change_log_capacity: 128,
                tombstone_capacity: 32,
                send_update_after_idle_ms: 0,
            }
        } else {
            ReplicationConfig::default()
        },
        shard: ShardReplicatorConfig { tombstone_retention_ms: 500, ..ShardReplicatorConfig::default() },
        ..NodeConfig::default()
    };
    let configs: Vec<NodeConfig> = (0..nodes).map(|_| random_config(&mut rng)).collect();
    let mut cluster = TestCluster::connected(&configs);
    let mut next_flow = 0;
    let (mut disconnected, mut full_rings) = (BTreeMap::new(), BTreeMap::new());
    for _ in 0..400 {
        let (a, b) = (rng.below(nodes as u64) as usize, rng.below(nodes as u64) as usize);
        match rng.below(12) {
            0 if a != b => {
                let on = full_rings.entry((a, b)).or_insert(false);
                *on = !*on;
                cluster.set_rings_full(a, b, *on);
            }
            1 if a < b => {
                let on = disconnected.entry((a, b)).or_insert(false);
                *on = !*on;
                if *on { cluster.disconnect(a, b) } else { cluster.connect(a, b) }
            }
            2 if a != b => cluster.set_delay(a, b, rng.below(40)),
            3..8 => {
                for _ in 0..rng.below(20) {
                    cluster.send_packet(a, next_flow, true);
                    next_flow += 1;
                }
            }
            8..10 => (0..rng.below(20))
                .for_each(|_| cluster.clear_session(a, rng.below(u64::from(next_flow).max(1)) as u16)),
            _ => (0..rng.below(20)).for_each(|_| {
                let n = rng.below(u64::from(next_flow).max(1)) as u16;
                if cluster.session_id(a, n).is_some() {
                    cluster.send_packet(a, n, false);
                }
            }),
        }
        cluster.run_for_ms(rng.below(15));
    }
    for a in 0..nodes {
        (0..nodes).filter(|b| *b != a).for_each(|b| {
            cluster.set_rings_full(a, b, false);
            cluster.set_delay(a, b, 1);
        });
        (a + 1..nodes)
            .filter(|b| disconnected.get(&(a, *b)) == Some(&true))
            .for_each(|b| cluster.connect(a, b));
    }
    let converged = |cluster: &TestCluster| {
        let sessions_of = |node| {
            let mut all: Vec<_> = cluster.sessions(node).iter().map(|s| (s.id, s.state)).collect();
            all.sort_unstable();
            all
        };
        (1..nodes).all(|node| sessions_of(node) == sessions_of(0))
    };
    cluster.run_until(&format!("seed {seed} converges"), converged);
    cluster.run_for_ms(1_000);
    assert!(converged(&cluster), "seed {seed} stays so");
    assert!(!cluster.flows(0).is_empty(), "seed {seed} left nothing to compare");
    for node in 0..nodes {
        for peer in (0..nodes).filter(|p| *p != node) {
            let status = cluster.peer_status(node, peer);
            assert_eq!(
                (status.pending_bytes, status.unsent_change_log_entries),
                (0, 0),
                "seed {seed}: {status:?}"
            );
        }
        assert_eq!(cluster.nodes[node].closed_links, 0, "seed {seed}");
    }
}

#[test]
fn nodes_converge_after_random_faults() {
    (0..4).for_each(run_chaos);
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "takes minutes: run `make soak`"]
    fn nodes_converge_after_many_random_faults() {
        (4..100).for_each(run_chaos);
    }
}
