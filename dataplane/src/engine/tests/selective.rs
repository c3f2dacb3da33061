//! Tests for selective replication: which sessions are replicated to peers, and from what age.

use super::replica::{EngineCluster, ReplicationRecord};
use super::*;
use crate::session::EndReason;
use crate::session::replica::DeletionRecord;

fn policy_with_replication(settings: &str) -> String {
    format!("{POLICY}[replication]\n{settings}\n")
}

fn policy_with_rule_options(options: &str) -> String {
    POLICY.replace("\"permit\"", &format!("\"permit\"\n{options}"))
}

fn open_tcp_udp_icmp(c: &mut EngineCluster) {
    let lab = c.node(1);
    lab.connect(4000, 80);
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(OUT, echo(CLIENT, SERVER, false, 7)), Verdict::Transmit(IN));
}

/// Returns the IP protocol numbers of the node's sessions, sorted.
fn session_protocols(lab: &EngineLab) -> Vec<u8> {
    let mut all: Vec<u8> = lab.sessions().iter().map(|s| s.directions[0].tuple.protocol).collect();
    all.sort_unstable();
    all
}

/// Fails if the policy does not control which sessions are replicated.
#[test]
fn policy_selects_replicated_sessions() {
    for (policy, replicated) in [
        (POLICY.to_string(), vec![1, 6, 17]),
        (policy_with_replication("protocols = [\"tcp\"]"), vec![6]),
        (policy_with_replication("protocols = [\"icmp\", \"udp\"]"), vec![1, 17]),
        (policy_with_replication("protocols = \"any\""), vec![1, 6, 17]),
        (policy_with_rule_options("sync = false"), vec![]),
        (policy_with_rule_options("sync = true"), vec![1, 6, 17]),
    ] {
        let mut c = EngineCluster::with_policy(2, &policy);
        open_tcp_udp_icmp(&mut c);
        c.replicate();
        assert_eq!(session_protocols(c.node(1)), [1, 6, 17]);
        assert_eq!(session_protocols(c.node(2)), replicated, "{policy}");
        let mut scanned = 0;
        c.node(1).engine.shard_state.replica_reader().scan_owned_sessions(0, 1000, &mut |_| scanned += 1);
        assert_eq!(scanned, replicated.len(), "what a resync sends");
        let now = c.node(1).now;
        c.node(1).engine.shard_state.clear_sessions_without_resets(0, 1000, &SessionFilter::default(), now);
        let deletions = c
            .read_records(1, 2)
            .iter()
            .filter(|record| matches!(record, ReplicationRecord::Deletion(_)))
            .count();
        assert_eq!(deletions, replicated.len(), "{policy}");
    }
}

/// Fails if a peer can create or delete a session that the local policy excludes from replication.
#[test]
fn peer_records_for_excluded_sessions_are_refused() {
    let mut c = EngineCluster::new(2);
    open_tcp_udp_icmp(&mut c);
    c.node(2).set_policy(&policy_with_rule_options("sync = false"));
    let records = c.read_records(1, 2);
    assert!(!records.is_empty());
    for record in &records {
        assert_eq!(c.apply(1, 2, record), ApplyOutcome::Refused(PeerRecordRefusal::ExcludedByPolicy));
    }
    assert!(c.node(2).sessions().is_empty());
    c.node(2).connect(5000, 80);
    let local = c.node(2).only_session();
    let deletion = DeletionRecord {
        id: local.id,
        tuple: local.directions[0].tuple,
        reason: EndReason::Cleared,
        claim: None,
        idle_ms: 0,
        tcp_tracking_flags: [0; 2],
    };
    assert_eq!(
        c.apply(1, 2, &ReplicationRecord::Deletion(deletion)),
        ApplyOutcome::Refused(PeerRecordRefusal::ExcludedByPolicy)
    );
    assert_eq!(c.node(2).sessions().len(), 1);
}

/// Fails if an unreplicated session causes idle queries to peers, or outlives its timeout.
#[test]
fn unreplicated_session_expires_without_idle_query() {
    let mut c = EngineCluster::with_policy(2, &policy_with_rule_options("sync = false\nsession_ttl = 2"));
    assert_eq!(c.node(1).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    c.node(1).wait_ms(1_900);
    assert_eq!(c.node(1).sessions().len(), 1);
    c.node(1).wait_ms(1_200);
    assert_eq!(c.node(1).sessions().len(), 0);
    let mut queries = Vec::new();
    c.node(1).engine.shard_state.take_idle_queries(10, &mut queries);
    assert!(queries.is_empty());
    assert_eq!(c.node(1).engine.shard_state.change_log_head(), 1);
}

/// Fails if a live session is not replicated after the policy enables replication for it, or is still
/// replicated after the policy disables it.
#[test]
fn sync_setting_applies_from_next_packet() {
    let mut c = EngineCluster::with_policy(2, &policy_with_rule_options("sync = false"));
    open_tcp_udp_icmp(&mut c);
    c.replicate();
    assert_eq!(c.session_counts(), [3, 0]);
    for node in [1, 2] {
        c.node(node).set_policy(POLICY);
    }
    open_tcp_udp_icmp(&mut c);
    c.replicate();
    assert_eq!(session_protocols(c.node(2)), [1, 6, 17]);
    for node in [1, 2] {
        c.node(node).set_policy(&policy_with_rule_options("sync = false"));
    }
    assert_eq!(c.node(1).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    assert_eq!(c.node(1).verdict(OUT, tcp(true, 4000, 80, FIN | ACK, 1001, 5001, 0)), Verdict::Transmit(IN));
    assert_eq!(c.read_records(1, 2), []);
    // A peer that already has a replica must still receive the deletion.
    let now = c.node(1).now;
    assert_eq!(
        c.node(1).engine.shard_state.clear_sessions_without_resets(0, 1000, &SessionFilter::default(), now).1,
        3
    );
    c.replicate();
    assert_eq!(c.session_counts(), [0, 0]);
}

/// Fails if a session is replicated before it reaches `min_age_s` or not at all, or if a deletion is sent for
/// a session that was never replicated.
#[test]
fn sessions_replicate_after_min_age() {
    let mut c = EngineCluster::with_policy(2, &policy_with_replication("min_age_s = 5"));
    open_tcp_udp_icmp(&mut c);
    assert_eq!(c.node(1).verdict(OUT, udp(true, 4001, 53, 8)), Verdict::Transmit(IN));
    c.replicate();
    let young_id = c.node(1).sessions().iter().find(|s| s.directions[0].tuple.src_port == 4001).map(|s| s.id);
    c.wait_ms(3_000);
    let filter = SessionFilter { id: young_id, ..SessionFilter::default() };
    let now = c.node(1).now;
    assert_eq!(c.node(1).engine.shard_state.clear_sessions_without_resets(0, 1000, &filter, now).1, 1);
    c.wait_ms(1_900);
    assert_eq!(c.session_counts(), [3, 0]);
    assert_eq!(c.node(1).engine.shard_state.replica_reader().local_and_received_tombstone_counts().0, 0);
    c.wait_ms(2_000);
    assert_eq!(session_protocols(c.node(2)), [1, 6, 17]);
}

/// Fails if an ICMP timestamp session is not replicated, or is mistaken for a ping with the same identifier.
#[test]
fn every_icmp_query_is_replicated() {
    let mut c = EngineCluster::new(2);
    let timestamp =
        ipv4(CLIENT, SERVER, 64, proto::ICMP, Some(2), &[&[13, 0, 0, 0, 0, 7, 0, 1][..], &[0; 12]].concat());
    assert_eq!(c.node(1).verdict(OUT, timestamp), Verdict::Transmit(IN));
    assert_eq!(c.node(1).verdict(OUT, echo(CLIENT, SERVER, false, 7)), Verdict::Transmit(IN));
    c.replicate();
    assert_eq!(c.session_counts(), [2, 2]);
    let digests = [1, 2].map(|node| {
        let (lab, mut digests) = (c.node(node), BucketDigests::default());
        lab.engine.shard_state.inspector().collect_digests(0, 1_000, lab.now, &|_| 0, &mut digests);
        digests
    });
    assert_eq!(digests[0].differing_buckets(&digests[1]).count(), 0);
}
