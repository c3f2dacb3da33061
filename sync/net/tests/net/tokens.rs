//! Tests of joining a cluster with a token, including the failure cases.

use crate::support::*;
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{NodeId, ProposalRefusal, Role};
use tidegate_sync_net::cluster::{MemberOpenError, ProposeError};

#[test]
fn each_token_that_is_of_no_use_is_refused_in_its_own_words() {
    // Each block fails if its check is missing from the Raft state machine or from the verifier.
    let home = tempfile::tempdir().unwrap();
    let a = TestNode::found(home.path(), "a");
    let used = a.token(Role::Node);
    let _b = TestNode::join(home.path(), "b", &used);
    let refused = |token, name: &str| {
        let error =
            TestNode::new(home.path(), &format!("{name}-dir")).try_join(name, token, LONG).unwrap_err();
        match error {
            MemberOpenError::Refused(refusal) => refusal,
            other => panic!("{other}"),
        }
    };
    let by = ProposalRefusal::TokenUsed { by: NodeId(2), name: "b".to_owned() };
    assert_eq!(refused(&used, "c"), by);
    let short = a.cluster().create_token(Role::Node, Duration::ZERO, "test", LONG);
    let short = a.run(short).unwrap();
    assert_eq!(refused(&short, "d"), ProposalRefusal::TokenExpired);
    let mut wrong = a.token(Role::Node);
    wrong.secret[0] ^= 1;
    assert_eq!(refused(&wrong, "e"), ProposalRefusal::WrongSecret);
    let fresh = a.token(Role::Node);
    assert_eq!(refused(&fresh, "b"), ProposalRefusal::NameTaken { name: "b".to_owned(), by: NodeId(2) });
    let revoked = a.token(Role::Node);
    a.run(a.cluster().revoke_token(revoked.token, "test", LONG)).unwrap();
    assert_eq!(refused(&revoked, "f"), ProposalRefusal::UnknownToken);
    // Fails if guessed tokens are proposed to Raft: unauthenticated clients could fill the log and the audit
    // history.
    let state = a.cluster().state().borrow().clone();
    assert!(!state.audit.iter().any(|e| e.what.starts_with("admit e ") || e.what.starts_with("admit f ")));
    // A join that was refused for its name did not consume the token.
    let _g = TestNode::join(home.path(), "g", &fresh);
}

#[test]
fn a_token_of_another_cluster_shows_its_secret_to_nobody() {
    // Fails if the client sends its request before checking the CA fingerprint. The refusal would then come
    // from the Raft state machine.
    let home = tempfile::tempdir().unwrap();
    let (a, other) = (TestNode::found(home.path(), "a"), TestNode::found(home.path(), "x"));
    let mut token = other.token(Role::Node);
    token.addresses = a.cluster().addresses().to_vec();
    let error = TestNode::new(home.path(), "b").try_join("b", &token, LONG).unwrap_err();
    assert!(matches!(error, MemberOpenError::Join { .. }), "{error}");
    assert!(error.to_string().contains("the CA fingerprint does not match"), "{error}");
    let counters = a.cluster().health().counters;
    assert_eq!((counters.joins_refused, counters.proposals), (0, 0));
    until("the member's line", || logged(&["was refused", "the CA fingerprint does not match"]));
}

#[test]
fn one_token_raced_at_two_members_admits_one() {
    // Fails if the contacted member admits a node without consensus.
    let home = tempfile::tempdir().unwrap();
    let a = TestNode::found(home.path(), "a");
    let b = TestNode::join(home.path(), "b", &a.token(Role::Node));
    let token = a.token(Role::Node);
    let results: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = [(&a, "c"), (&b, "d")]
            .into_iter()
            .map(|(member, name)| {
                let mut token = token.clone();
                token.addresses = member.cluster().addresses().to_vec();
                let home = home.path();
                scope.spawn(move || {
                    let mut node = TestNode::new(home, name);
                    let result = node.try_join(name, &token, LONG);
                    (node, result)
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let won = results.iter().filter(|(_, result)| result.is_ok()).count();
    assert_eq!(won, 1, "{:?}", results.iter().map(|(_, r)| r).collect::<Vec<_>>());
    let lost = results.iter().find_map(|(_, result)| result.as_ref().err()).unwrap();
    assert!(matches!(lost, MemberOpenError::Refused(ProposalRefusal::TokenUsed { .. })), "{lost}");
    assert_eq!(a.run(a.cluster().read(LONG)).unwrap().members.len(), 3);
}

#[test]
fn two_nodes_that_join_at_once_get_two_ids() {
    // Fails if a joining node does not request a new ID after another node took the first one.
    let home = tempfile::tempdir().unwrap();
    let a = TestNode::found(home.path(), "a");
    let tokens: Vec<_> = (0..3).map(|_| a.token(Role::Node)).collect();
    let nodes: Vec<_> = std::thread::scope(|scope| {
        let home = home.path();
        let join = |(name, token)| scope.spawn(move || TestNode::join(home, name, token));
        let threads: Vec<_> = ["b", "c", "d"].into_iter().zip(&tokens).map(join).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut ids: Vec<_> = nodes.iter().map(TestNode::id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [NodeId(2), NodeId(3), NodeId(4)]);
    until("four voters", || voters(&a) == 4);
}

#[test]
fn a_join_whose_answer_was_lost_gets_the_same_id_again() {
    // Fails if the retry does not reuse the key of the first attempt, or if a used token rejects the key that
    // redeemed it.
    let home = tempfile::tempdir().unwrap();
    let a = TestNode::found(home.path(), "a");
    let mut token = a.token(Role::Node);
    let (relay, lost) = relay(a.cluster().addresses()[0]);
    token.addresses = vec![relay];
    let b = TestNode::join(home.path(), "b", &token);
    assert!(lost.load(Ordering::Relaxed) > 0, "the relay lost nothing");
    assert_eq!(b.id(), NodeId(2));
    let state = a.run(a.cluster().read(LONG)).unwrap();
    assert_eq!(state.members.len(), 2);
    let asked = state.audit.iter().filter(|e| e.what.starts_with("admit b")).count();
    assert!(asked >= 2, "asked {asked} times");
    until("the new node to hear of the policy", || b.revision() == 1);
}

/// Starts a UDP relay that drops all packets from the member between the end of the first handshake (the
/// client's first short-header packet) and the start of the next one. Returns the relay's address and a
/// counter of dropped packets.
fn relay(to: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let front = Arc::new(UdpSocket::bind("127.0.0.1:0").unwrap());
    let (address, lost) = (front.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let counted = lost.clone();
    std::thread::spawn(move || {
        let mut clients: BTreeMap<SocketAddr, (Arc<UdpSocket>, Arc<AtomicUsize>)> = BTreeMap::new();
        let mut bytes = [0; 2_048];
        while let Ok((length, from)) = front.recv_from(&mut bytes) {
            let (back, mute) = clients.entry(from).or_insert_with(|| {
                let back = Arc::new(UdpSocket::bind("127.0.0.1:0").unwrap());
                back.connect(to).unwrap();
                let mute = Arc::new(AtomicUsize::new(0));
                let (front, counted) = (front.clone(), counted.clone());
                let (reader, muted) = (back.clone(), mute.clone());
                std::thread::spawn(move || {
                    let mut bytes = [0; 2_048];
                    while let Ok(length) = reader.recv(&mut bytes) {
                        match muted.load(Ordering::Relaxed) {
                            2 => drop(counted.fetch_add(1, Ordering::Relaxed)),
                            _ => drop(front.send_to(&bytes[..length], from)),
                        }
                    }
                });
                (back, mute)
            });
            // States: 0 = first handshake in progress, 2 = dropping replies, 1 = the next handshake has
            // started.
            let (short, initial) = (bytes[0] & 0x80 == 0, bytes[0] & 0xF0 == 0xC0);
            match mute.load(Ordering::Relaxed) {
                0 if short => mute.store(2, Ordering::Relaxed),
                2 if initial => mute.store(1, Ordering::Relaxed),
                _ => {}
            }
            let _ = back.send(&bytes[..length]);
        }
    });
    (address, lost)
}

#[test]
fn a_witness_votes_has_no_ca_key_and_sends_who_joins_elsewhere() {
    let home = tempfile::tempdir().unwrap();
    let nodes = three(home.path(), Role::Witness);
    let [a, b, w] = &nodes[..] else { panic!() };
    assert!(a.dir.join("ca.key").exists() && b.dir.join("ca.key").exists());
    // Fails if the welcome message includes the CA key regardless of the role.
    assert!(!w.dir.join("ca.key").exists() && w.dir.join("ca.pem").exists());
    let refused = w.run(w.cluster().create_token(Role::Node, LONG, "test", LONG)).unwrap_err();
    assert!(matches!(refused, ProposeError::Witness { .. }), "{refused}");
    let mut token = a.token(Role::Node);
    token.addresses = w.cluster().addresses().to_vec();
    // Fails if a witness handles the join itself instead of redirecting to the other members.
    let d = TestNode::join(home.path(), "d", &token);
    assert_eq!(d.id(), NodeId(4));
    let error =
        TestNode::new(home.path(), "e-dir").try_join("bad name", &a.token(Role::Node), LONG).unwrap_err();
    assert!(matches!(error, MemberOpenError::Invalid(_)), "{error}");
}

#[test]
fn a_first_packet_that_is_lost_is_sent_again_long_before_the_address_is_given_up() {
    // Fails with quinn's default initial RTT, which delays the retransmission until halfway through the
    // per-address timeout.
    let home = tempfile::tempdir().unwrap();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut token = TestNode::found(home.path(), "a").token(Role::Node);
    token.addresses = vec![silent.local_addr().unwrap()];
    let join = std::thread::spawn(move || {
        TestNode::new(home.path(), "b").try_join("b", &token, Duration::from_secs(6)).unwrap_err()
    });
    // Packet arrival times, grouped by QUIC destination connection ID.
    let mut calls: Vec<(Vec<u8>, Vec<Instant>)> = Vec::new();
    let mut packet = [0; 2_048];
    while calls.len() < 2 {
        let length = silent.recv(&mut packet).unwrap();
        let name = &packet[6..length][..usize::from(packet[5])];
        if calls.last().is_none_or(|(last, _)| last != name) {
            calls.push((name.to_vec(), Vec::new()));
        }
        calls.last_mut().unwrap().1.push(Instant::now());
    }
    let (first, next) = (&calls[0].1, calls[1].1[0]);
    let again = first.get(1).expect("sent again");
    assert!((*again - first[0]) * 4 < next - first[0], "{:?} of {:?}", *again - first[0], next - first[0]);
    assert!(matches!(join.join().unwrap(), MemberOpenError::Join { .. }));
}
