//! Tests that a shard sends only what the cluster format includes.

use super::super::*;
use super::harness::*;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::replica::{DeletionClaim, DeletionRecord, PolicyVersion};

const VERSION: PolicyVersion = PolicyVersion { revision: 1, lists_raft_index: 9 };

/// Ends a session at an edge on the third node, which tells only the first node and then dies.
fn end_session_at_edge(cluster: &mut TestCluster) {
    assert!(cluster.send_packet(2, 0, true));
    cluster.run_for_ms(300);
    let deletion = DeletionRecord {
        id: cluster.session_id(0, 0).unwrap(),
        tuple: flow_tuple(0),
        reason: EndReason::Denied,
        claim: Some(DeletionClaim::Edge(VERSION)),
        idle_ms: 0,
        tcp_tracking_flags: [0; 2],
    };
    let (peer, link) = (PeerIndex(2), cluster.peer_status(0, 2).link_number.unwrap());
    let (incarnation, sent_at) = (cluster.nodes[2].incarnation, cluster.nodes[2].now(cluster.now_ms));
    cluster.nodes[2].stopped = true;
    cluster.nodes[0].send_to_all_shards(|| {
        let items = vec![ReceivedBatchItem::Deletion(deletion)];
        ShardMessage::Items { peer, link, stream: 0, number: 0, sent_at, items }
    });
    cluster.nodes[0].send_to_all_shards(|| ShardMessage::PeerDied { peer, incarnation });
}

/// Runs the cluster until the second node receives a deletion, and returns its claim.
fn next_received_claim(cluster: &mut TestCluster) -> Option<DeletionClaim> {
    for _ in 0..1_000 {
        cluster.run_for_ms(1);
        for message in &cluster.nodes[1].workers[0].channel.inbox {
            let ShardMessage::Items { items, .. } = message else { continue };
            for item in items {
                if let ReceivedBatchItem::Deletion(deletion) = item {
                    return deletion.claim;
                }
            }
        }
    }
    panic!("no deletion was replicated");
}

/// Fails if release 0.10.0 gets a claim that it does not know, as a change or in a resync, or if an existing link
/// ignores the rise of the format.
#[test]
fn edge_claim_is_a_policy_denial_before_its_format() {
    let claim_in_resync = |cluster: &mut TestCluster, number: u64| {
        cluster.nodes[0].send_to_all_shards(|| ShardMessage::StartResync { peer: PeerIndex(1), number });
        next_received_claim(cluster)
    };
    for (format, expected) in [
        (None, DeletionClaim::PolicyDenial(VERSION)),
        (Some(Format::PREVIOUS), DeletionClaim::PolicyDenial(VERSION)),
        (Some(Format::FIRST_WITH_EDGE_CLAIMS), DeletionClaim::Edge(VERSION)),
    ] {
        let mut cluster = TestCluster::connected(&[NodeConfig { format, ..NodeConfig::default() }; 3]);
        end_session_at_edge(&mut cluster);
        assert_eq!(next_received_claim(&mut cluster), Some(expected), "{format:?}");
        assert_eq!(claim_in_resync(&mut cluster, 100), Some(expected), "{format:?}");
        cluster.nodes[0].send_to_all_shards(|| ShardMessage::SetFormat(Format::NEWEST));
        assert_eq!(claim_in_resync(&mut cluster, 101), Some(DeletionClaim::Edge(VERSION)), "{format:?}");
    }
}
