//! Tests for how a Raft member handles failures and inconsistencies of its store.

use super::harness::*;
use crate::cluster::*;
use crate::raft::*;
use raft::eraftpb::{Entry, HardState};

#[test]
fn store_failure_stops_member_without_sending() {
    // Fails if messages are sent before the write, which would let the failed follower acknowledge the entry.
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    let follower = [N1, N2, N3].into_iter().find(|id| *id != leader).unwrap();
    cluster
        .propose(leader, Command::ApplyPolicy { base_revision: 0, text: "x".into(), confirm_timeout: None });
    cluster.drive(leader);
    let (_, _, append) = cluster.in_flight.iter().find(|(_, to, _)| *to == follower).cloned().unwrap();
    let mut store = cluster.nodes.remove(&follower).unwrap().into_store();
    store.next_write_error = Some(StoreError::Full("no space".to_owned()));
    let mut node = RaftMember::open(cluster.config(follower), store).unwrap();
    node.step(&append, leader).unwrap();
    let error = node.drive().unwrap_err();
    assert_eq!(error, StoreError::Full("no space".to_owned()));
    // The member has stopped permanently.
    node.tick();
    assert_eq!(node.drive().unwrap_err(), error);
    assert_eq!(node.step(&append, leader), Err(StepError::Stopped(error.clone())));
    let proposal = cluster.proposal(follower, Command::ConfirmPolicy { revision: 1 });
    assert_eq!(node.propose(&proposal), Err(RaftProposeError::Stopped(error)));
}

#[test]
fn acknowledged_entries_survive_full_cluster_crash() {
    let mut cluster = RaftTestCluster::with_members(3);
    for n in 0..30 {
        cluster.apply_policy(n, &format!("policy {n}"));
        for id in [N1, N2, N3] {
            cluster.crash_and_restart(id);
        }
        cluster.run_ticks(60);
        assert_eq!(cluster.state(cluster.leader()).policy.active_revision().unwrap().number, n + 1);
    }
    cluster.assert_converged();
}

#[test]
fn wiped_store_is_detected() {
    // Without the check, raft-rs panics with `to_commit is out of range`.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.apply_policy(0, "one");
    let follower = [N1, N2, N3].into_iter().find(|id| *id != cluster.leader()).unwrap();
    cluster.open_member(follower, MemoryStore::new());
    let leader = cluster.leader();
    for _ in 0..5 {
        cluster.nodes.get_mut(&leader).unwrap().tick();
        cluster.drive(leader);
    }
    let in_flight: Vec<_> = cluster.in_flight.drain(..).filter(|(_, to, _)| *to == follower).collect();
    let node = cluster.nodes.get_mut(&follower).unwrap();
    let refused = in_flight.iter().filter_map(|(from, _, m)| node.step(m, *from).err());
    assert!(refused.into_iter().any(|e| matches!(e, StepError::EntriesLost { .. })));
}

/// The reverted voter leads in a term that it has used before, so indices and terms match although the entries differ.
#[test]
fn only_a_node_can_stop_a_reverted_leader() {
    for role in [Role::Node, Role::Witness] {
        let mut cluster = RaftTestCluster::with_members(1);
        cluster.join(N2, role);
        let snapshot = cluster.nodes[&N1].store().clone();
        for text in ["lost", "other"] {
            cluster.open_member(N1, snapshot.clone());
            cluster.run_ticks(40);
            cluster.apply_policy(0, text);
            cluster.isolated.insert(N2);
        }
        (0..2).for_each(|_| cluster.nodes.get_mut(&N1).unwrap().tick());
        cluster.drive(N1);
        let (.., heartbeat) = cluster.in_flight.pop_back().unwrap();
        cluster.nodes.get_mut(&N2).unwrap().step(&heartbeat, N1).unwrap();
        cluster.drive(N2);
        let (.., response) = cluster.in_flight.pop_back().unwrap();
        let leader = cluster.nodes.get_mut(&N1).unwrap();
        let index = leader.status().last_index;
        let expected = match role {
            Role::Node => (StepError::EntriesLost { index }, Some(SavedLoss::Stopped)),
            Role::Witness => (StepError::HistoryDiffers { index }, None),
        };
        assert_eq!((leader.step(&response, N2).unwrap_err(), leader.loss().saved()), expected);
    }
}

#[test]
fn applied_membership_change_survives_power_loss() {
    // Fails if the store is not synced before the change is applied. The survivor would wait for votes from
    // removed nodes.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.runs_housekeeping = false;
    let leader = cluster.leader();
    for other in [N1, N2, N3].into_iter().filter(|id| *id != leader) {
        assert_eq!(cluster.commit(Command::RemoveMember { node: other }), Outcome::Done);
    }
    cluster.nodes.retain(|id, _| *id == leader);
    cluster.crash_and_restart(leader);
    cluster.run_ticks(60);
    assert_eq!(cluster.leader(), leader);
}

fn open_member(store: MemoryStore) -> Result<RaftMember<MemoryStore>, RaftOpenError> {
    RaftMember::open(RaftConfig::new(N1, 1), store)
}

fn persist(store: &mut MemoryStore, entries: &[Entry], hard_state: Option<(u64, u64)>) {
    let hard_state = hard_state.map(|(term, commit)| HardState { term, vote: 0, commit });
    let hard_state = hard_state.as_ref();
    store.persist(&StoreBatch { snapshot: None, entries, hard_state, must_sync: true }).unwrap();
}

#[test]
fn inconsistent_store_is_rejected() {
    // Each case fails without the corresponding check in `LogMirror::load`.
    let bootstrapped_store = || {
        let mut store = MemoryStore::new();
        bootstrap_store(&mut store, &initial_state(), 1).unwrap();
        store
    };
    assert!(open_member(bootstrapped_store()).is_ok());
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let assert_rejected = |store, expected: &str| {
        let error = open_member(store).err().map(|e| e.to_string()).unwrap_or_default();
        assert!(error.contains(expected), "{error:?} does not say {expected:?}");
    };
    let mut store = bootstrapped_store();
    persist(&mut store, &[], Some((1, 2)));
    assert_rejected(store, "entry 2 was committed, but the Raft log ends at entry 1");
    let mut store = bootstrapped_store();
    persist(&mut store, &[entry(2, 2)], Some((1, 1)));
    assert_rejected(
        store,
        "the last Raft log entry has term 2, which is higher than the stored current term 1",
    );
    let mut store = bootstrapped_store();
    persist(&mut store, &[Entry { data: vec![255; 9], ..entry(2, 1) }], None);
    assert_rejected(store, "entry 2 (after entry 1): not a valid Tidegate entry");
    let mut store = bootstrapped_store();
    persist(&mut store, &[entry(2, 2), entry(3, 1)], None);
    assert_rejected(store, "entry 3 has an index or term that cannot follow entry 2");
    let mut store = bootstrapped_store();
    persist(&mut store, &[entry(2, 1), entry(4, 1)], None);
    assert_rejected(store, "entry 4 has an index or term that cannot follow entry 2");
    let mut snapshot = initial_snapshot(&initial_state(), 1);
    snapshot.data[20] ^= 1;
    let mut store = bootstrapped_store();
    store.compact(&snapshot).unwrap();
    assert_rejected(store, "checksum");
    let mut snapshot = initial_snapshot(&initial_state(), 1);
    snapshot.mut_metadata().mut_conf_state().voters.push(3);
    let mut store = bootstrapped_store();
    store.compact(&snapshot).unwrap();
    assert_rejected(store, "the Raft membership does not match the cluster state");
    // A commit index that was not synced may be older than the snapshot. This is valid.
    let mut store = bootstrapped_store();
    persist(&mut store, &[], Some((1, 0)));
    assert!(open_member(store).is_ok());
}

#[test]
fn recovered_survivor_starts_new_generation() {
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.apply_policy(0, "one");
    let (state, status) = (cluster.state(N2).clone(), cluster.nodes[&N2].status());
    let recovered = state.clone().recover_with_sole_member(N2, "root".to_owned(), cluster.now_ms).unwrap();
    let mut store = MemoryStore::new();
    bootstrap_store(&mut store, &recovered, status.term + 1).unwrap();
    let mut survivor = RaftTestCluster::new();
    survivor.nodes.clear();
    survivor.proposal_count = 1_000;
    survivor.open_member(N2, store);
    survivor.run_ticks(60);
    assert_eq!(survivor.leader(), N2);
    let revision = survivor.state(N2).policy.active_revision().unwrap().number;
    assert_eq!(
        survivor.apply_policy(revision, "two"),
        Outcome::ActiveRevision { number: revision + 1, unchanged: false }
    );
    assert_eq!(survivor.state(N2).generation, 2);
    // Snapshots from the old generation are rejected.
    let snapshot = initial_snapshot(&state, 99);
    let mut m = raft::eraftpb::Message { from: 1, to: 2, term: 99, ..Default::default() };
    m.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
    m.snapshot = Some(snapshot);
    let bytes = prost::Message::encode_to_vec(&m);
    let refused = survivor.nodes.get_mut(&N2).unwrap().step(&bytes, N1);
    assert!(matches!(refused, Err(StepError::SenderRemoved(N1))), "{refused:?}");
    m.from = 9;
    let bytes = prost::Message::encode_to_vec(&m);
    assert_eq!(survivor.nodes.get_mut(&N2).unwrap().step(&bytes, NodeId(9)), Err(StepError::ForeignCluster));
}
