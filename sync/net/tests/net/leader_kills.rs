//! Tests with policy changes from all nodes while leaders are killed.

use crate::support::*;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{Command, Outcome, Role};
use tidegate_sync_net::cluster::ProposeError;

#[test]
fn acknowledged_changes_survive_leader_kills() {
    // Fails if a node acknowledges a change before a majority has synced it, if a retried proposal takes
    // effect twice, or if a restarted node does not catch up.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    let mut acknowledged = BTreeMap::new();
    let (mut killed_node, mut unknown_outcomes, mut latencies) = (None, 0, Vec::new());
    for round in 0..120_usize {
        if round % 15 == 5 {
            let index = wait_for_leader(&nodes);
            nodes[index].kill();
            killed_node = Some(index);
        }
        if round % 15 == 12
            && let Some(index) = killed_node.take()
        {
            nodes[index].open();
        }
        let index = (0..3).map(|n| (round + n) % 3).find(|n| Some(*n) != killed_node).unwrap();
        let node = &nodes[index];
        let text = format!("policy {round}");
        let start = Instant::now();
        let state = node.block_on(node.cluster().linearizable_read(TEST_TIMEOUT)).unwrap();
        let base = state.policy.active_revision().unwrap().number;
        let command =
            Command::ApplyPolicy { base_revision: base, text: text.as_str().into(), confirm_timeout: None };
        match node.block_on(node.cluster().propose(command, "test", Duration::from_secs(20))) {
            Ok(Outcome::ActiveRevision { number, unchanged: false }) => {
                assert!(acknowledged.insert(number, text).is_none(), "revision {number} twice");
            }
            Err(ProposeError::OutcomeUnknown { .. }) => unknown_outcomes += 1,
            // An earlier proposal with an unknown outcome was committed in the meantime.
            Ok(Outcome::Refused(_)) if unknown_outcomes > 0 => {}
            other => panic!("round {round} at {index}: {other:?}"),
        }
        latencies.push(start.elapsed());
    }
    if let Some(index) = killed_node {
        nodes[index].open();
    }
    nodes.iter_mut().for_each(TestNode::kill);
    nodes.iter_mut().for_each(TestNode::open);
    let state = nodes[0].block_on(nodes[0].cluster().linearizable_read(TEST_TIMEOUT)).unwrap();
    for (number, text) in &acknowledged {
        let revision = state.policy.get(*number).unwrap_or_else(|| panic!("revision {number} is gone"));
        assert_eq!(revision.text.as_deref(), Some(text.as_str()));
    }
    wait_until("equal copies everywhere", || {
        let digests: Vec<_> = nodes.iter().map(|n| n.cluster().subscribe_state().borrow().digest()).collect();
        digests.iter().all(|c| *c == digests[0])
    });
    latencies.sort_unstable();
    println!(
        "{} acknowledged, {unknown_outcomes} unknown; median {:?}, longest {:?}",
        acknowledged.len(),
        latencies[60],
        latencies[119]
    );
    assert!(acknowledged.len() > 100, "only {} of 120", acknowledged.len());
}
