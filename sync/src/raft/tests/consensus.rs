//! Tests for Raft elections, commits, reads and log compaction.

use super::harness::*;
use crate::cluster::*;
use crate::raft::*;

fn revision_outcome(number: u32) -> Outcome {
    Outcome::ActiveRevision { number, unchanged: false }
}

#[test]
fn single_member_leads_and_commits() {
    let mut cluster = RaftTestCluster::new();
    cluster.run_ticks(40);
    assert_eq!(cluster.apply_policy(0, "one"), revision_outcome(1));
    let status = cluster.nodes[&N1].status();
    assert_eq!((status.role, status.leader, status.has_quorum), (RaftRole::Leader, Some(N1), true));
    assert_eq!((status.voters, status.learners), (vec![N1], vec![]));
}

#[test]
fn three_members_converge_after_leader_loss() {
    let mut cluster = RaftTestCluster::with_members(3);
    for n in 0..20 {
        assert_eq!(cluster.apply_policy(n, &format!("policy {n}")), revision_outcome(n + 1));
    }
    cluster.run_ticks(5);
    cluster.assert_converged();
    // When the leader is lost, another member takes over with all committed entries.
    let first = cluster.leader();
    cluster.isolated.insert(first);
    cluster.run_ticks(60);
    assert_ne!(cluster.leader(), first);
    assert_eq!(cluster.apply_policy(20, "later"), revision_outcome(21));
    // The isolated leader notices that it has lost quorum, and becomes a follower when the partition heals.
    assert!(!cluster.nodes[&first].status().has_quorum);
    assert_ne!(cluster.nodes[&first].role(), RaftRole::Leader);
    cluster.isolated.clear();
    cluster.run_ticks(60);
    cluster.assert_converged();
}

#[test]
fn seed_determines_election_timeouts() {
    // If raft-rs drew the timeouts from the thread-local RNG, two runs would diverge after a few elections.
    let run = || {
        let mut cluster = RaftTestCluster::with_members(3);
        let mut elections = Vec::new();
        for _ in 0..6 {
            let leader = cluster.leader();
            cluster.isolated = [leader].into();
            let mut ticks = 0;
            while cluster.leaders().is_empty() {
                cluster.run_ticks(1);
                ticks += 1;
            }
            elections.push((cluster.leader(), ticks));
            cluster.isolated.clear();
            cluster.run_ticks(60);
        }
        elections
    };
    assert_eq!(run(), run());
}

#[test]
fn retried_proposal_gets_outcome_and_applies_once() {
    // Without the lookup of known outcomes in `propose`, the last proposal would never be answered.
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    let proposal = cluster
        .proposal(N2, Command::ApplyPolicy { base_revision: 0, text: "x".into(), confirm_timeout: None });
    for _ in 0..2 {
        cluster.nodes.get_mut(&leader).unwrap().propose(&proposal).unwrap();
    }
    cluster.deliver();
    assert_eq!(cluster.outcomes[&(leader, proposal.id)], revision_outcome(1));
    assert_eq!(cluster.state(leader).policy.iter().count(), 1);
    // A follower that knows the outcome also answers.
    let other = cluster.nodes.keys().copied().find(|id| *id != leader).unwrap();
    cluster.run_ticks(5);
    cluster.outcomes.clear();
    cluster.nodes.get_mut(&other).unwrap().propose(&proposal).unwrap();
    cluster.deliver();
    assert_eq!(cluster.outcomes[&(other, proposal.id)], revision_outcome(1));
}

#[test]
fn misdirected_or_oversized_proposals_are_refused() {
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    let other = cluster.nodes.keys().copied().find(|id| *id != leader).unwrap();
    let proposal = cluster.proposal(other, Command::ConfirmPolicy { revision: 1 });
    let refused = cluster.nodes.get_mut(&other).unwrap().propose(&proposal);
    assert_eq!(refused, Err(RaftProposeError::NotLeader { leader: Some(leader) }));
    let text = "x".repeat(9 << 20);
    let long = cluster.proposal(
        leader,
        Command::ApplyPolicy { base_revision: 0, text: text.into(), confirm_timeout: None },
    );
    let refused = cluster.nodes.get_mut(&leader).unwrap().propose(&long);
    assert!(matches!(refused, Err(RaftProposeError::TooLong { .. })), "{refused:?}");
}

#[test]
fn read_waits_for_quorum_and_committed_entries() {
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.apply_policy(0, "one");
    for id in [N1, N2, N3] {
        cluster.nodes.get_mut(&id).unwrap().read_index(ReadId(7)).unwrap();
        cluster.deliver();
        let index = cluster.reads[&(id, ReadId(7))];
        assert!(cluster.state(id).applied_index >= index);
        assert_eq!(cluster.state(id).policy.active_revision().unwrap().number, 1);
    }
    // An isolated leader answers no reads, even while it still considers itself the leader.
    let leader = cluster.leader();
    cluster.isolated.insert(leader);
    cluster.nodes.get_mut(&leader).unwrap().read_index(ReadId(8)).unwrap();
    cluster.run_ticks(40);
    assert!(!cluster.reads.contains_key(&(leader, ReadId(8))));
}

#[test]
fn read_response_from_before_restart_is_ignored() {
    // If the read ID did not identify the process run, the stale index would be returned.
    let mut cluster = RaftTestCluster::with_members(3);
    let other = [N1, N2, N3].into_iter().find(|id| *id != cluster.leader()).unwrap();
    cluster.nodes.get_mut(&other).unwrap().read_index(ReadId(1)).unwrap();
    cluster.drive(other);
    let in_flight: Vec<_> = cluster.in_flight.drain(..).collect();
    cluster.crash_and_restart(other);
    cluster.run_ticks(5);
    cluster.in_flight.extend(in_flight);
    cluster.deliver();
    assert!(!cluster.reads.contains_key(&(other, ReadId(1))));
}

#[test]
fn leadership_transfer_needs_no_election_timeout() {
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    let next = cluster.nodes[&leader].leadership_successor().unwrap();
    assert_ne!(next, N3, "a full node before the witness");
    cluster.nodes.get_mut(&leader).unwrap().transfer_leader(next);
    cluster.deliver();
    assert_eq!(cluster.leader(), next);
}

#[test]
fn late_joiner_gets_snapshot_after_compaction() {
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.compact_after_entries = 16;
    for id in [N1, N2, N3] {
        cluster.crash_and_restart(id);
    }
    cluster.run_ticks(60);
    for n in 0..50 {
        cluster.apply_policy(n, &format!("policy {n}"));
    }
    for node in cluster.nodes.values() {
        let status = node.status();
        assert!(
            status.snapshot_index > 16 && status.applied_index - status.snapshot_index <= 16,
            "{status:?}"
        );
    }
    // The new member first receives a snapshot, because the start of the log was compacted.
    assert_eq!(cluster.join(N4, Role::Node), Outcome::Admitted { node: N4 });
    cluster.run_ticks(60);
    cluster.assert_converged();
    assert_eq!(cluster.nodes[&N4].status().voters, [N1, N2, N3, N4]);
    // The stores alone are enough to restore the state.
    for id in [N1, N2, N3, N4] {
        cluster.crash_and_restart(id);
    }
    cluster.run_ticks(60);
    cluster.assert_converged();
    assert_eq!(cluster.state(N4).policy.active_revision().unwrap().number, 50);
}

#[test]
fn lost_snapshot_is_resent() {
    // Without `expire_snapshot_transfers`, the joining member would wait forever.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.drop_large_messages = Some((N4, 500));
    cluster.join(N4, Role::Node);
    assert!(cluster.nodes[&cluster.leader()].status().peers.iter().any(|p| p.snapshot_in_flight));
    assert!(cluster.nodes[&N4].applied_cluster_state().is_none());
    cluster.drop_large_messages = None;
    cluster.run_ticks(20);
    assert!(cluster.nodes[&N4].applied_cluster_state().is_none(), "it is still thought to be on its way");
    cluster.run_ticks(250);
    cluster.assert_converged();
}

#[test]
fn leader_expires_unconfirmed_policy() {
    // Fails if the deadline set by the proposing node is used. That node's wall clock is behind.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.apply_policy(0, "one");
    let confirm_timeout = Some(ConfirmTimeout { remaining_ms: 1_000, deadline_unix_ms: 1 });
    cluster.commit(Command::ApplyPolicy { base_revision: 1, text: "two".into(), confirm_timeout });
    cluster.run_ticks(15);
    assert_eq!(cluster.state(N1).policy.active_revision().unwrap().number, 2);
    cluster.run_ticks(10);
    cluster.assert_converged();
    assert_eq!(cluster.state(N1).policy.active_revision().unwrap().number, 1);
    let expiry_entries =
        cluster.state(N1).audit.iter().filter(|a| a.description.contains("not confirmed in time")).count();
    assert_eq!(expiry_entries, 1, "asked once");
}

#[test]
fn confirm_timer_resumes_after_cluster_restart() {
    // Fails if the remaining time is not persisted, so that every restart would reset the confirmation timer.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.apply_policy(0, "one");
    cluster.commit(Command::ApplyPolicy {
        base_revision: 1,
        text: "two".into(),
        confirm_timeout: Some(ConfirmTimeout::from_ms(60_000)),
    });
    for _ in 0..3 {
        cluster.run_ticks(300);
        [N1, N2, N3].into_iter().for_each(|id| cluster.crash_and_restart(id));
        // Reset the clock, as after a reboot.
        cluster.now_ms = 0;
    }
    cluster.run_ticks(100);
    assert_eq!(cluster.state(N1).policy.active_revision().unwrap().number, 2, "50 s of 60 are over");
    cluster.run_ticks(350);
    cluster.assert_converged();
    assert_eq!(cluster.state(N1).policy.active_revision().unwrap().number, 1);
    let countdown_entries =
        cluster.state(N1).audit.iter().filter(|a| a.description.contains("are left")).count();
    assert_eq!(countdown_entries, 0, "the history is for people");
}
