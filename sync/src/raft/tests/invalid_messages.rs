//! Tests with Raft messages that no correct peer would send.

use super::harness::*;
use crate::cluster::*;
use crate::raft::*;
use proptest::prelude::*;
use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use std::cell::RefCell;

/// Generates boundary values and values near the current log indexes.
fn arb_index_or_term() -> impl Strategy<Value = u64> {
    prop_oneof![
        4 => 0..40_u64,
        1 => Just(u64::MAX),
        1 => Just(u64::MAX - 1),
        1 => Just(1 << 62),
        1 => any::<u64>(),
    ]
}

fn arb_entry() -> impl Strategy<Value = Entry> {
    let data = prop_oneof![
        Just(vec![]),
        prop::collection::vec(any::<u8>(), 0..40),
        (0..4_u64).prop_map(read_context)
    ];
    (arb_index_or_term(), arb_index_or_term(), -1..4, data.clone(), data).prop_map(
        |(index, term, kind, data, context)| Entry {
            index,
            term,
            entry_type: kind,
            data,
            context,
            ..Entry::default()
        },
    )
}

fn read_context(node: u64) -> Vec<u8> {
    [node, 5, 1].iter().flat_map(|n| n.to_le_bytes()).collect()
}

prop_compose! {
    fn arb_message()(
        kind in -1..21,
        numbers in prop::array::uniform6(arb_index_or_term()),
        entries in prop::collection::vec(arb_entry(), 0..3),
        consecutive in any::<bool>(),
        reject in any::<bool>(),
        snapshot in prop::option::of((arb_index_or_term(), arb_index_or_term(), any::<bool>())),
        context in prop::collection::vec(any::<u8>(), 0..20),
        request_snapshot in prop_oneof![3 => Just(0), 1 => arb_index_or_term()],
    ) -> Message {
        let [term, log_term, index, commit, commit_term, reject_hint] = numbers;
        let mut entries = entries;
        if consecutive {
            // Consecutive entries get past the initial validation.
            for (n, e) in entries.iter_mut().enumerate() {
                e.index = index.wrapping_add(1 + n as u64);
                e.term = term;
                e.entry_type = 0;
                e.context.clear();
                e.data.clear();
            }
        }
        let snapshot = snapshot.map(|(index, term, is_valid)| {
            let mut s = initial_snapshot(&initial_state(), 1);
            if !is_valid {
                let mut state = initial_state();
                state.applied_index = index.max(1) - 1;
                s = initial_snapshot(&state, term);
            }
            s
        });
        Message {
            msg_type: kind, term, log_term, index, commit, commit_term, reject_hint, entries, reject,
            snapshot, context, request_snapshot, ..Message::default()
        }
    }
}

/// Reopens every member from its durable state, so that test cases are independent.
fn reopen_cluster(stores: &[(NodeId, MemoryStore)], elect_leader: bool) -> RaftTestCluster {
    let mut cluster = RaftTestCluster::new();
    cluster.nodes.clear();
    for (id, store) in stores {
        cluster.open_member(*id, store.clone());
    }
    if elect_leader {
        cluster.run_ticks(60);
    }
    cluster
}

fn populated_stores() -> Vec<(NodeId, MemoryStore)> {
    let mut cluster = RaftTestCluster::with_members(4);
    for n in 0..8 {
        cluster.apply_policy(n, &format!("policy {n}"));
    }
    cluster.nodes.into_iter().map(|(id, node)| (id, node.into_store())).collect()
}

thread_local! {
    static STORES: RefCell<Vec<(NodeId, MemoryStore)>> = RefCell::new(populated_stores());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// A member must either reject or survive any message. Each check in `decode_and_validate` exists because
    /// raft-rs panicked in this test without it.
    #[test]
    fn arbitrary_messages_never_cause_panic(
        messages in prop::collection::vec((arb_message(), 0..4_usize, any::<bool>(), any::<bool>()), 1..12),
        elect_leader in any::<bool>(),
    ) {
        let mut cluster = STORES.with_borrow(|stores| reopen_cluster(stores, elect_leader));
        let target = if elect_leader { cluster.leader() } else { N1 };
        let others: Vec<_> = [N1, N2, N3, N4].into_iter().filter(|id| *id != target).collect();
        for (mut m, from, plausible, drive) in messages {
            let node = cluster.nodes.get_mut(&target).unwrap();
            let status = node.status();
            if plausible {
                // Plausible messages reach deeper code than obviously invalid ones.
                m.term = status.term + m.term % 3;
                m.log_term = m.log_term.min(status.term);
                m.index = status.commit_index.wrapping_add(m.index % 5);
                for (n, e) in m.entries.iter_mut().enumerate() {
                    (e.index, e.term) = (m.index + 1 + n as u64, m.term);
                }
                if let Some(s) = &mut m.snapshot {
                    s.mut_metadata().term %= 40;
                }
            }
            let from = others.get(from).copied().unwrap_or(NodeId(9));
            (m.from, m.to) = (from.0, target.0);
            let _ = node.step(&m.encode_to_vec(), from);
            if drive {
                node.tick();
                let _ = node.drive();
            }
        }
        let node = cluster.nodes.get_mut(&target).unwrap();
        for _ in 0..50 {
            node.tick();
            let _ = node.drive();
        }
    }

    #[test]
    fn random_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut cluster = STORES.with_borrow(|stores| reopen_cluster(stores, false));
        let node = cluster.nodes.get_mut(&N1).unwrap();
        let before = node.status();
        prop_assert!(node.step(&bytes, N2).is_err());
        prop_assert_eq!(node.status(), before);
    }
}

fn new_message(kind: MessageType, from: u64, to: u64, term: u64) -> Message {
    let mut m = Message { from, to, term, ..Message::default() };
    m.set_msg_type(kind);
    m
}

#[test]
fn sender_recipient_and_type_are_validated() {
    let mut cluster = RaftTestCluster::with_members(3);
    let node = cluster.nodes.get_mut(&N1).unwrap();
    let term = node.status().term;
    let vote = |from, to| new_message(MessageType::MsgRequestPreVote, from, to, term + 1).encode_to_vec();
    assert_eq!(node.step(&vote(3, 1), N2), Err(StepError::SenderMismatch { from: N2, named: 3 }));
    assert_eq!(node.step(&vote(1, 1), N1), Err(StepError::SenderMismatch { from: N1, named: 1 }));
    assert_eq!(node.step(&vote(2, 3), N2), Err(StepError::WrongRecipient(3)));
    assert_eq!(node.step(&vote(2, 1), N2), Ok(()));
    for kind in [MessageType::MsgHup, MessageType::MsgPropose, MessageType::MsgTransferLeader] {
        let m = new_message(kind, 2, 1, term).encode_to_vec();
        assert_eq!(node.step(&m, N2), Err(StepError::UnexpectedType(kind as i32)));
    }
}

#[test]
fn unreadable_entries_are_rejected() {
    // If the entries were accepted, this node's state would permanently diverge from its peers'.
    let mut cluster = RaftTestCluster::with_members(3);
    let leader = cluster.leader();
    let follower = [N1, N2, N3].into_iter().find(|id| *id != leader).unwrap();
    let node = cluster.nodes.get_mut(&follower).unwrap();
    let status = node.status();
    let mut m = new_message(MessageType::MsgAppend, leader.0, follower.0, status.term);
    (m.index, m.log_term) = (status.last_index, status.term);
    let e = Entry { index: status.last_index + 1, term: status.term, data: vec![99; 40], ..Entry::default() };
    m.entries.push(e);
    assert_eq!(
        node.step(&m.encode_to_vec(), leader),
        Err(StepError::UnreadableEntry(status.last_index + 1, EntryError::Malformed))
    );
    // A membership change in a normal entry is also rejected.
    let proposal = cluster.proposal(leader, Command::RemoveMember { node: N2 });
    m.entries[0].data = crate::codec::encode(&proposal);
    let node = cluster.nodes.get_mut(&follower).unwrap();
    assert_eq!(
        node.step(&m.encode_to_vec(), leader),
        Err(StepError::UnreadableEntry(status.last_index + 1, EntryError::Malformed))
    );
}
