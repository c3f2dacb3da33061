//! Tests for Raft membership changes.

use super::harness::*;
use crate::cluster::*;
use crate::raft::*;

#[test]
fn second_member_is_learner_until_third_joins() {
    let mut cluster = RaftTestCluster::with_members(2);
    let status = cluster.nodes[&N1].status();
    assert_eq!((status.voters, status.learners), (vec![N1], vec![N2]));
    assert_eq!(cluster.nodes[&N2].role(), RaftRole::Learner);
    // A learner never starts an election.
    cluster.isolated.insert(N1);
    cluster.run_ticks(200);
    assert!(cluster.leaders().is_empty());
    assert_eq!(cluster.nodes[&N2].role(), RaftRole::Learner);
    assert!(!cluster.nodes[&N2].status().has_quorum);
    cluster.isolated.clear();
    cluster.run_ticks(40);
    // Both learners become voters in one joint change, so there are never exactly two voters.
    cluster.runs_housekeeping = false;
    cluster.join(N3, Role::Witness);
    cluster.run_ticks(20);
    let command = cluster.nodes.get_mut(&N1).unwrap().next_housekeeping_command(0, |_| None).unwrap();
    assert_eq!(command, Command::SetVoters { voters: [N1, N2, N3].into() });
    cluster.propose(N1, command);
    let mut was_joint = false;
    for _ in 0..20 {
        for id in [N1, N2, N3] {
            cluster.drive(id);
            let status = cluster.nodes[&id].status();
            was_joint |= status.is_joint_consensus;
            assert_ne!(cluster.state(id).voters().len(), 2);
        }
        let in_flight: Vec<_> = cluster.in_flight.drain(..).collect();
        for (from, to, message) in in_flight {
            let _ = cluster.nodes.get_mut(&to).unwrap().step(&message, from);
        }
    }
    assert!(was_joint);
    cluster.run_ticks(10);
    cluster.assert_converged();
    assert_eq!(cluster.nodes[&N2].status().voters, [N1, N2, N3]);
    assert!(!cluster.nodes[&N2].status().is_joint_consensus);
}

#[test]
fn lagging_learner_is_not_promoted() {
    // Without `is_caught_up`, the voters would change immediately, and nothing could be committed if one of
    // them were down.
    let mut cluster = RaftTestCluster::with_members(2);
    cluster.create_token(N3, Role::Node);
    let redeem = cluster.redeem_command(N3);
    cluster.commit(redeem);
    cluster.run_ticks(100);
    assert_eq!(cluster.nodes[&N1].status().voters, [N1]);
    assert_eq!(cluster.apply_policy(0, "one"), Outcome::ActiveRevision { number: 1, unchanged: false });
    cluster.open_member(N3, MemoryStore::new());
    cluster.run_ticks(100);
    assert_eq!(cluster.nodes[&N1].status().voters, [N1, N2, N3]);
}

#[test]
fn refused_change_keeps_raft_configuration() {
    // Fails if the Raft configuration follows the entry instead of the state machine's result, which would
    // add node 9.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.create_token(N4, Role::Node);
    let voters = cluster.nodes[&N1].status().voters;
    let bad = [
        Command::RedeemToken {
            token: TokenId([4; 8]),
            secret_sha256: [0; 32],
            key_sha256: [4; 32],
            node: N4,
            name: "n4".to_owned(),
            addresses: vec![],
            store: StoreId([4; 16]),
        },
        Command::RemoveMember { node: NodeId(9) },
        Command::SetVoters { voters: [NodeId(9)].into() },
        Command::SetVoters { voters: [].into() },
    ];
    for command in bad {
        let outcome = cluster.commit(command);
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
    // New join requests after admission succeed again, and do not demote the voter to a learner.
    let redeem = cluster.redeem_command(N4);
    cluster.open_member(N4, MemoryStore::new());
    cluster.commit(redeem.clone());
    cluster.run_ticks(60);
    assert_eq!(cluster.nodes[&N1].status().voters, [N1, N2, N3, N4]);
    let Command::RedeemToken { token, secret_sha256, key_sha256, name, addresses, store, .. } = redeem else {
        panic!()
    };
    for node in [N4, NodeId(5)] {
        let (name, addresses) = (name.clone(), addresses.clone());
        let retry = Command::RedeemToken { token, secret_sha256, key_sha256, node, name, addresses, store };
        assert_eq!(cluster.commit(retry), Outcome::Admitted { node: N4 });
    }
    let status = cluster.nodes[&N1].status();
    assert_eq!((status.voters, status.learners), ([voters, vec![N4]].concat(), vec![]));
}

#[test]
fn second_membership_change_waits_for_first() {
    // raft-rs would replace the second change with an empty entry, and the proposal would never be answered.
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    cluster.isolated = [N1, N2, N3].into_iter().filter(|id| *id != leader).collect();
    let first = cluster.proposal(leader, Command::RemoveMember { node: N3 });
    let second = cluster.proposal(leader, Command::RemoveMember { node: N2 });
    let node = cluster.nodes.get_mut(&leader).unwrap();
    node.propose(&first).unwrap();
    assert_eq!(node.propose(&second), Err(RaftProposeError::Busy));
}

#[test]
fn removed_node_learns_removal_and_is_rejected() {
    let mut cluster = RaftTestCluster::with_members(4);
    let removed = [N4, N2].into_iter().find(|id| *id != cluster.leader()).unwrap();
    assert_eq!(cluster.commit(Command::RemoveMember { node: removed }), Outcome::Done);
    cluster.run_ticks(5);
    assert_eq!(cluster.nodes[&removed].role(), RaftRole::NonMember);
    assert!(cluster.state(removed).removed_members.contains_key(&removed));
    let leader = cluster.leader();
    let term = cluster.nodes[&leader].status().term;
    cluster.run_ticks(200);
    assert_eq!((cluster.leader(), cluster.nodes[&leader].status().term), (leader, term));
    let refused =
        cluster.nodes.get_mut(&leader).unwrap().step(&vote_request(removed, leader, term + 1), removed);
    assert_eq!(refused, Err(StepError::SenderRemoved(removed)));
}

fn vote_request(from: NodeId, to: NodeId, term: u64) -> Vec<u8> {
    use prost::Message as _;
    let mut m = raft::eraftpb::Message { from: from.0, to: to.0, term, ..Default::default() };
    m.set_msg_type(raft::eraftpb::MessageType::MsgRequestVote);
    m.encode_to_vec()
}

#[test]
fn leader_does_not_remove_itself() {
    // A leader that removed itself could be switched off as soon as the removal is acknowledged. With two
    // voters, the other one might not know of the commit, and would wait forever for the leader's vote.
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    let removal = cluster.proposal(leader, Command::RemoveMember { node: leader });
    let refused = cluster.nodes.get_mut(&leader).unwrap().propose(&removal);
    assert_eq!(refused, Err(RaftProposeError::Busy));
    cluster.deliver();
    let next = cluster.leader();
    assert_ne!(next, leader);
    cluster.nodes.get_mut(&next).unwrap().propose(&removal).unwrap();
    cluster.deliver();
    assert_eq!(cluster.outcomes[&(next, removal.id)], Outcome::Done);
}

#[test]
fn removed_leader_steps_down() {
    // The node becomes leader while its removal is in flight. Without `step_down_if_not_voter`, raft-rs
    // panics on the next write.
    let mut cluster = RaftTestCluster::with_members(4);
    let leader = cluster.leader();
    let next = cluster.nodes[&leader].leadership_successor().unwrap();
    let removal = cluster.propose(leader, Command::RemoveMember { node: next });
    cluster.nodes.get_mut(&leader).unwrap().transfer_leader(next);
    // All members receive the entry before any of them learns that it is committed.
    for _ in 0..2 {
        for id in [N1, N2, N3, N4] {
            cluster.drive(id);
        }
        let in_flight: Vec<_> = cluster.in_flight.drain(..).filter(|(from, _, _)| *from == leader).collect();
        for (from, to, message) in in_flight {
            let _ = cluster.nodes.get_mut(&to).unwrap().step(&message, from);
        }
    }
    cluster.isolated.insert(leader);
    cluster.in_flight.clear();
    for _ in 0..60 {
        if cluster.leaders() == [next] {
            cluster.propose(
                next,
                Command::ApplyPolicy { base_revision: 0, text: "x".into(), confirm_timeout: None },
            );
            break;
        }
        cluster.run_ticks(1);
    }
    cluster.run_ticks(60);
    cluster.isolated.clear();
    cluster.run_ticks(60);
    assert_eq!(cluster.nodes[&next].role(), RaftRole::NonMember);
    assert!(cluster.state(cluster.leader()).proposal_outcome(&removal).is_some());
    cluster.nodes.remove(&next);
    cluster.run_ticks(60);
    cluster.assert_converged();
}

#[test]
fn firewall_node_becomes_sole_voter_of_two() {
    let mut cluster = RaftTestCluster::with_members(3);
    // Make the witness the leader before a firewall node is removed.
    while cluster.leader() != N3 {
        let leader = cluster.leader();
        cluster.nodes.get_mut(&leader).unwrap().transfer_leader(N3);
        cluster.run_ticks(10);
    }
    assert_eq!(cluster.commit(Command::RemoveMember { node: N2 }), Outcome::Done);
    cluster.nodes.remove(&N2);
    cluster.run_ticks(100);
    cluster.assert_converged();
    let status = cluster.nodes[&N1].status();
    assert_eq!((status.role, status.voters, status.learners), (RaftRole::Leader, vec![N1], vec![N3]));
    let last = Outcome::Refused(ProposalRefusal::LastVoter(N1));
    assert_eq!(cluster.commit(Command::RemoveMember { node: N1 }), last);
}

#[test]
fn witness_leads_only_while_no_node_can() {
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    cluster.nodes.get_mut(&leader).unwrap().transfer_leader(N3);
    cluster.run_ticks(100);
    assert_ne!(cluster.leader(), N3);
    // One firewall node is down, and the other has just returned.
    cluster.isolated.extend([N1, N2]);
    cluster.run_ticks(100);
    cluster.isolated.remove(&N2);
    cluster.run_ticks(200);
    assert_eq!(cluster.leader(), N2);
    assert_eq!(cluster.commit(Command::RemoveMember { node: N1 }), Outcome::Done);
}

#[test]
fn joint_change_survives_leader_crash() {
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.runs_housekeeping = false;
    let (mut joint_crashes, rounds) = (0, 40);
    for round in 0..rounds {
        let leader = cluster.leader();
        let voters = match cluster.state(leader).voters().len() {
            3 => [leader].into(),
            _ => [N1, N2, N3].into(),
        };
        cluster.propose(leader, Command::SetVoters { voters });
        // Deliver a varying number of messages before the leader crashes.
        for _ in 0..round / 2 {
            for id in [N1, N2, N3] {
                cluster.drive(id);
            }
            let Some((from, to, message)) = cluster.in_flight.pop_front() else { break };
            let _ = cluster.nodes.get_mut(&to).unwrap().step(&message, from);
        }
        cluster.in_flight.clear();
        joint_crashes += u32::from(cluster.nodes.values().any(|n| n.status().is_joint_consensus));
        cluster.crash_and_restart(leader);
        cluster.run_ticks(80);
        cluster.assert_converged();
        assert!(!cluster.nodes[&N1].status().is_joint_consensus, "round {round}");
    }
    assert!(joint_crashes > 3, "only {joint_crashes} of {rounds} died in the middle of a joint change");
}

#[test]
fn removal_that_loses_quorum_is_refused() {
    // If the witness were removed while a node is down, the remaining node could never commit anything again.
    let mut cluster = RaftTestCluster::with_members(3);
    while cluster.leader() != N1 {
        let leader = cluster.leader();
        cluster.nodes.get_mut(&leader).unwrap().transfer_leader(N1);
        cluster.run_ticks(10);
    }
    cluster.isolated.insert(N2);
    cluster.run_ticks(100);
    let remove = |node| Command::RemoveMember { node };
    let proposal = cluster.proposal(N1, remove(N3));
    assert_eq!(
        cluster.nodes.get_mut(&N1).unwrap().propose(&proposal),
        Err(RaftProposeError::WouldLoseQuorum)
    );
    // The failed node can be removed, and after that the witness too.
    assert_eq!(cluster.commit(remove(N2)), Outcome::Done);
    cluster.run_ticks(100);
    assert_eq!(cluster.commit(remove(N3)), Outcome::Done);
    assert_eq!(cluster.apply_policy(0, "one"), Outcome::ActiveRevision { number: 1, unchanged: false });
}

#[test]
fn old_ca_retires_despite_unreachable_member() {
    // Without the leader's timer, a member that failed during the change would keep the old CA valid forever.
    let mut cluster = RaftTestCluster::with_members(3);
    cluster.commit(Command::ChangeCa { ca_sha256: [3; 32], members_with_ca: [N1, N2, N3].into() });
    cluster.isolated.insert(N3);
    cluster.commit(Command::MarkCaRotationDone { nodes: [N1, N2].into() });
    cluster.run_ticks(60_000 / 50 - 100);
    assert_eq!(cluster.state(N2).ca_rotation.pending_members, [N3].into());
    // The timeout survives a change of leader, because every member runs the timer.
    let leader = cluster.leader();
    cluster.isolated.clear();
    cluster.isolated.insert(leader);
    cluster.run_ticks(200);
    assert!(cluster.state(cluster.leader()).ca_rotation.pending_members.is_empty());
}
