//! Tests for selective replication: which sessions are replicated to peers, and from what age.

use super::replica::{EngineCluster, SentNews};
use super::*;
use crate::session::EndReason;
use crate::session::copy::EndNote;

fn replicated(settings: &str) -> String {
    format!("{POLICY}[replication]\n{settings}\n")
}

fn of_rule(more: &str) -> String {
    POLICY.replace("\"permit\"", &format!("\"permit\"\n{more}"))
}

fn traffic(c: &mut EngineCluster) {
    let lab = c.of(1);
    lab.connect(4000, 80);
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(OUT, echo(CLIENT, SERVER, false, 7)), Verdict::Transmit(IN));
}

/// Returns the IP protocol numbers of the node's sessions, sorted.
fn protocols(lab: &EngineLab) -> Vec<u8> {
    let mut all: Vec<u8> = lab.sessions().iter().map(|s| s.wings[0].tuple.protocol).collect();
    all.sort_unstable();
    all
}

/// Fails if the policy does not control which sessions are replicated.
#[test]
fn policy_says_what_is_told() {
    for (policy, told) in [
        (POLICY.to_string(), vec![1, 6, 17]),
        (replicated("protocols = [\"tcp\"]"), vec![6]),
        (replicated("protocols = [\"icmp\", \"udp\"]"), vec![1, 17]),
        (replicated("protocols = \"any\""), vec![1, 6, 17]),
        (of_rule("sync = false"), vec![]),
        (of_rule("sync = true"), vec![1, 6, 17]),
    ] {
        let mut c = EngineCluster::with(2, &policy);
        traffic(&mut c);
        c.talk();
        assert_eq!(protocols(c.of(1)), [1, 6, 17]);
        assert_eq!(protocols(c.of(2)), told, "{policy}");
        let mut scanned = 0;
        c.of(1).engine.book.scan_owned(0, 1000, &mut |_| scanned += 1);
        assert_eq!(scanned, told.len(), "what a resync sends");
        let now = c.of(1).now;
        c.of(1).engine.book.clear(0, 1000, &SessionFilter::default(), now);
        let ends = c.read(1, 2).iter().filter(|t| matches!(t, SentNews::End(_))).count();
        assert_eq!(ends, told.len(), "{policy}");
    }
}

/// Fails if a peer can create or delete a session that the local policy excludes from replication.
#[test]
fn what_is_kept_here_is_not_taken_from_peers() {
    let mut c = EngineCluster::new(2);
    traffic(&mut c);
    c.of(2).policy(&of_rule("sync = false"));
    let told = c.read(1, 2);
    assert!(!told.is_empty());
    for t in &told {
        assert_eq!(c.apply(1, 2, t), Applied::Refused(Refusal::NotSynced));
    }
    assert!(c.of(2).sessions().is_empty());
    c.of(2).connect(5000, 80);
    let own = c.of(2).only();
    let end = EndNote {
        id: own.id,
        tuple: own.wings[0].tuple,
        reason: EndReason::Cleared,
        age_ms: 0,
        bits: [0; 2],
    };
    assert_eq!(c.apply(1, 2, &SentNews::End(end)), Applied::Refused(Refusal::NotSynced));
    assert_eq!(c.of(2).sessions().len(), 1);
}

/// Fails if an unreplicated session causes idle queries to peers, or outlives its timeout.
#[test]
fn what_is_kept_here_ages_exactly() {
    let mut c = EngineCluster::with(2, &of_rule("sync = false\nsession_ttl = 2"));
    assert_eq!(c.of(1).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    c.of(1).wait_ms(1_900);
    assert_eq!(c.of(1).sessions().len(), 1);
    c.of(1).wait_ms(1_200);
    assert_eq!(c.of(1).sessions().len(), 0);
    let mut questions = Vec::new();
    c.of(1).engine.book.take_questions(10, &mut questions);
    assert!(questions.is_empty());
    assert_eq!(c.of(1).engine.book.log_head(), 1);
}

/// Fails if a live session is not replicated after the policy enables replication for it, or is still
/// replicated after the policy disables it.
#[test]
fn a_change_of_policy_counts_from_the_next_packet() {
    let mut c = EngineCluster::with(2, &of_rule("sync = false"));
    traffic(&mut c);
    c.talk();
    assert_eq!(c.counts(), [3, 0]);
    for node in [1, 2] {
        c.of(node).policy(POLICY);
    }
    traffic(&mut c);
    c.talk();
    assert_eq!(protocols(c.of(2)), [1, 6, 17]);
    for node in [1, 2] {
        c.of(node).policy(&of_rule("sync = false"));
    }
    assert_eq!(c.of(1).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    assert_eq!(c.of(1).verdict(OUT, tcp(true, 4000, 80, FIN | ACK, 1001, 5001, 0)), Verdict::Transmit(IN));
    assert_eq!(c.read(1, 2), []);
    // A peer that already has a replica must still receive the deletion.
    let now = c.of(1).now;
    assert_eq!(c.of(1).engine.book.clear(0, 1000, &SessionFilter::default(), now).1, 3);
    c.talk();
    assert_eq!(c.counts(), [0, 0]);
}

/// Fails if a session is replicated before it reaches `min_age_s` or not at all, or if a deletion is sent for
/// a session that was never replicated.
#[test]
fn sessions_are_told_when_they_are_old_enough() {
    let mut c = EngineCluster::with(2, &replicated("min_age_s = 5"));
    traffic(&mut c);
    assert_eq!(c.of(1).verdict(OUT, udp(true, 4001, 53, 8)), Verdict::Transmit(IN));
    c.talk();
    let young = c.of(1).sessions().iter().find(|s| s.wings[0].tuple.src_port == 4001).map(|s| s.id);
    c.wait_ms(3_000);
    let filter = SessionFilter { id: young, ..SessionFilter::default() };
    let now = c.of(1).now;
    assert_eq!(c.of(1).engine.book.clear(0, 1000, &filter, now).1, 1);
    c.wait_ms(1_900);
    assert_eq!(c.counts(), [3, 0]);
    assert_eq!(c.of(1).engine.book.tombstones().0, 0);
    c.wait_ms(2_000);
    assert_eq!(protocols(c.of(2)), [1, 6, 17]);
}

/// Fails if an ICMP timestamp session is replicated to a node that treats every ICMP query as an echo
/// request. That node rejects the session, so the session tables would differ permanently.
#[test]
fn only_pings_are_told_to_who_knows_no_other_queries() {
    for (alone, told) in [(true, 1), (false, 2)] {
        let mut c = EngineCluster::new(2);
        c.nodes.iter_mut().for_each(|lab| lab.engine.book.set_peers_know_pings_alone(alone));
        let timestamp = ipv4(
            CLIENT,
            SERVER,
            64,
            proto::ICMP,
            Some(2),
            &[&[13, 0, 0, 0, 0, 7, 0, 1][..], &[0; 12]].concat(),
        );
        assert_eq!(c.of(1).verdict(OUT, timestamp), Verdict::Transmit(IN));
        assert_eq!(c.of(1).verdict(OUT, echo(CLIENT, SERVER, false, 7)), Verdict::Transmit(IN));
        c.talk();
        assert_eq!(c.counts(), [2, told]);
        let sums = [1, 2].map(|node| {
            let (lab, mut sums) = (c.of(node), VerifySums::default());
            lab.engine.book.verify_sums(0, 1_000, lab.now, &|_| 0, &mut sums);
            sums
        });
        assert_eq!(sums[0].differing(&sums[1]).count(), 0);
    }
}
