//! Tests with a Raft member on the store: every acknowledged proposal must survive a kill.

use super::disk::TestDisk;
use super::*;
use std::sync::Arc;
use tidegate_sync::cluster::{
    BootstrapParams, ClusterId, ClusterState, Command, NodeId, Outcome, Proposal, RequestId,
};
use tidegate_sync::raft::{CompactionThresholds, RaftConfig, RaftMember, bootstrap_store};

fn initial_cluster_state() -> ClusterState {
    ClusterState::bootstrap(BootstrapParams {
        cluster: ClusterId([1; 16]),
        cluster_name: "east".to_owned(),
        first_node_name: "fw1".to_owned(),
        addresses: Vec::new(),
        store: STORE_ID,
        key_sha256: [0; 32],
        certificate_not_after_unix_s: 0,
        created_by: "test".to_owned(),
        at_unix_ms: 0,
        policy: None,
    })
}

fn policy_proposal(revision: u32) -> Proposal {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&revision.to_le_bytes());
    let text = Arc::from(format!("policy {revision}: {}", "x".repeat(revision as usize * 37 % 9_000)));
    let command = Command::ApplyPolicy { base_revision: revision - 1, text, confirm_timeout: None };
    Proposal {
        id: RequestId(id),
        requested_by: "test".to_owned(),
        via_node: NodeId(1),
        at_unix_ms: 1,
        command,
    }
}

#[test]
fn acknowledged_revisions_survive_kill() {
    // Kills the only voter every few revisions, with compactions in between. Fails if a commit is
    // acknowledged before it is stored, if a compaction loses entries, or if the commit index is not
    // persisted. In the last case, a node that starts alone would not know its last committed policy.
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
    bootstrap_store(&mut store, &initial_cluster_state(), 1).unwrap();
    let (mut revision, mut compactions) = (0, 0);
    for incarnation in 1..=12 {
        let mut config = RaftConfig::new(NodeId(1), incarnation);
        config.compaction_thresholds =
            CompactionThresholds { applied_entry_count: 16, applied_entry_bytes: 1 << 20 };
        let before = store.first_index().unwrap();
        let mut member = RaftMember::open(config, store).unwrap();
        // The committed state is available before any election.
        member.drive().unwrap();
        assert_eq!(
            member.applied_cluster_state().unwrap().policy.active_revision().map_or(0, |r| r.number),
            revision
        );
        for _ in 0..30 {
            member.tick();
            member.drive().unwrap();
        }
        for _ in 0..10 {
            revision += 1;
            member.propose(&policy_proposal(revision)).unwrap();
            let outcomes = member.drive().unwrap().proposal_outcomes;
            assert_eq!(outcomes.len(), 1);
            assert_eq!(outcomes[0].1, Outcome::ActiveRevision { number: revision, unchanged: false });
        }
        compactions += u32::from(member.store().first_index().unwrap() > before);
        member.into_store().drop_without_writing();
        store = RaftStore::open(disk.clone()).unwrap();
    }
    assert!(compactions >= 4, "only {compactions} lives with a compaction");
}

#[test]
fn store_failure_stops_member_without_false_ack() {
    // Fails if a proposal in the failed write is acknowledged.
    for count in 0..6 {
        let disk = TestDisk::default();
        let mut store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
        bootstrap_store(&mut store, &initial_cluster_state(), 1).unwrap();
        let mut member = RaftMember::open(RaftConfig::new(NodeId(1), 1), store).unwrap();
        for _ in 0..30 {
            member.tick();
            member.drive().unwrap();
        }
        disk.fail_after_syncs(count);
        let mut acknowledged = 0;
        let error = (1..100).find_map(|revision| {
            member.propose(&policy_proposal(revision)).ok()?;
            match member.drive() {
                Ok(out) => {
                    acknowledged += out.proposal_outcomes.len();
                    None
                }
                Err(error) => Some(error),
            }
        });
        assert!(matches!(error, Some(StoreError::Io(_))), "{error:?}");
        assert!(member.drive().is_err());
        drop(member);
        let store = RaftStore::open(TestDisk::from_image(&disk.image())).unwrap();
        let mut member = RaftMember::open(RaftConfig::new(NodeId(1), 2), store).unwrap();
        member.drive().unwrap();
        let stored_revision =
            member.applied_cluster_state().unwrap().policy.active_revision().map_or(0, |r| r.number) as usize;
        assert!(
            stored_revision == acknowledged || stored_revision == acknowledged + 1,
            "{acknowledged} answered, {stored_revision} there"
        );
    }
}
