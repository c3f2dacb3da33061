//! Tests for which records a peer may send, and that forged or invalid ones have no effect
//! (`docs/internals/replication.md`).

use super::*;
use crate::session::EndReason;
use crate::session::replica::DeletionRecord;

fn read_single_session(c: &mut EngineCluster, from: u16, to: u16) -> crate::session::replica::SessionRecord {
    match c.read_records(from, to)[..] {
        [ReplicationRecord::Session(session)] => session,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn only_live_creator_may_introduce_session() {
    // Fails if a third node can introduce a session whose creator is alive, or cannot introduce one whose
    // creator is dead.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    let session = read_single_session(&mut c, 1, 2);
    assert_eq!(
        c.apply(3, 2, &ReplicationRecord::Session(session)),
        ApplyOutcome::Refused(PeerRecordRefusal::NotFromOrigin)
    );
    assert_eq!(c.node(2).sessions().len(), 0);
    c.set_view(2, &[2, 3]);
    let mut requests = Vec::new();
    c.node(2).engine.shard_state.take_resync_requests(|peer| requests.push(peer));
    assert_eq!(requests, [EngineCluster::peer_index(3)], "what was refused from it may be right now");
    assert_eq!(c.apply(3, 2, &ReplicationRecord::Session(session)), ApplyOutcome::New);
    assert_eq!(c.node(2).sessions().len(), 1);
}

#[test]
fn peer_cannot_forge_or_revive_local_sessions() {
    // Fails if a peer can inject a session in this node's name, or revive one that this node has ended.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    let mut session = {
        let lab = c.node(2);
        lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(0), lab.now).unwrap()
    };
    let now = c.node(1).now;
    c.node(1).engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), now);
    assert_eq!(c.apply(2, 1, &ReplicationRecord::Session(session)), ApplyOutcome::Corrected);
    session.origin.id.creation_time_and_serial = 1_000_000;
    assert_eq!(
        c.apply(2, 1, &ReplicationRecord::Session(session)),
        ApplyOutcome::Refused(PeerRecordRefusal::NeverCreated)
    );
    assert_eq!(c.node(1).sessions().len(), 0);
    c.replicate();
    assert_eq!(c.session_counts(), [0, 0]);
}

#[test]
fn implausible_records_are_refused_and_counted() {
    // Fails if a value that a correct node never sends is accepted or causes a panic.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    let session = read_single_session(&mut c, 1, 2);
    let mut mixed_families = session;
    mixed_families.origin.tuple.src = "2001:db8::1".parse::<IpAddr>().unwrap().into();
    let mut too_old = session;
    too_old.idle_ms = u32::MAX;
    let mut bad_flags = session;
    bad_flags.direction_states[1].tcp_tracking_flags = 0xff;
    let mut supersedes_itself = session;
    supersedes_itself.origin.superseded_session = Some(session.origin.id);
    for bad in [mixed_families, too_old, bad_flags, supersedes_itself] {
        let outcome = c.apply(1, 2, &ReplicationRecord::Session(bad));
        assert!(
            matches!(outcome, ApplyOutcome::Refused(PeerRecordRefusal::Implausible(_))),
            "{bad:?}: {outcome:?}"
        );
    }
    let lab = c.node(2);
    let outcome =
        lab.engine.shard_state.apply_session_record(PeerIndex(15), incarnation_of(1), 1, &session, lab.now);
    assert!(matches!(outcome, ApplyOutcome::Refused(_)), "no such peer");
    let outcome =
        lab.engine.shard_state.apply_session_record(PeerIndex(0), incarnation_of(2), 1, &session, lab.now);
    assert!(matches!(outcome, ApplyOutcome::Refused(_)), "nobody else is this node");
    assert_eq!(lab.engine.shard_state.counters().replication.refused_implausible, 6);
    assert_eq!(c.session_counts(), [1, 0]);
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(session)), ApplyOutcome::New);
    let mut swapped_zones = session;
    swapped_zones.origin.ingress_zones =
        [swapped_zones.origin.ingress_zones[1], swapped_zones.origin.ingress_zones[0]];
    assert!(
        matches!(c.apply(1, 2, &ReplicationRecord::Session(swapped_zones)), ApplyOutcome::Refused(_)),
        "a birth never changes"
    );
}

#[test]
fn final_deletion_overrides_late_updates() {
    // Fails if a late update, however recent, revives a session that was closed, reset, cleared or denied.
    for reason in EndReason::ALL.into_iter().filter(|r| r.overrides_newer_activity()) {
        let mut c = EngineCluster::new(3);
        c.node(1).connect(4000, 80);
        let records: Vec<ReplicationRecord> = c.read_records(1, 2);
        for record in &records {
            c.apply(1, 2, record);
            c.apply(1, 3, record);
        }
        let s = c.node(1).only_session();
        let (id, tuple) = (s.id, s.directions[0].tuple);
        let deletion =
            DeletionRecord { id, tuple, reason, claim: None, idle_ms: 0, tcp_tracking_flags: [63, 63] };
        c.apply(1, 2, &ReplicationRecord::Deletion(deletion));
        assert_eq!(c.node(2).sessions().len(), 0, "{reason:?}");
        for record in &records {
            c.apply(1, 2, record);
            c.apply(3, 2, record);
        }
        assert_eq!(c.node(2).sessions().len(), 0, "{reason:?}: back again");
    }
}

#[test]
fn denied_replica_drops_until_owner_ends_it() {
    // Fails if a node ends a session that it does not own, or forwards traffic that its policy denies.
    let mut c = EngineCluster::new(2);
    c.node(2).set_policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    assert_eq!(drop_reason(c.node(2).verdict(OUT, udp(true, 4000, 7777, 1))), DropReason::PolicyRevoked);
    c.wait_ms(3_000);
    assert_eq!(c.session_counts(), [1, 1]);
    assert_eq!(c.node(2).engine.shard_state.change_log_head(), 1, "nothing is replicated");
    c.node(1).set_policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    c.wait_ms(3_000);
    assert_eq!(c.session_counts(), [0, 0]);
}

#[test]
fn counters_accumulate_across_nodes_and_incarnations() {
    // Fails if a peer's counters overwrite the local ones, or if a new incarnation of the peer resets the
    // total.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 72));
    c.replicate();
    for _ in 0..3 {
        c.node(2).verdict(OUT, udp(true, 4000, 7777, 72));
    }
    c.node(2).verdict(IN, udp(false, 4000, 7777, 72));
    c.replicate();
    let packets = |c: &mut EngineCluster| c.node(1).only_session().directions.map(|w| w.packets);
    assert_eq!(packets(&mut c), [4, 1]);
    let lab = c.node(2);
    let mut session =
        lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(0), lab.now).unwrap();
    (session.forwarded_packets, session.forwarded_bytes) = ([2, 2], [200, 200]);
    let restarted = NodeIncarnation { node: 2, incarnation: 8 };
    let lab = c.node(1);
    lab.engine.shard_state.apply_session_record(PeerIndex(1), restarted, 2, &session, lab.now);
    lab.engine.shard_state.apply_session_record(PeerIndex(1), restarted, 2, &session, lab.now);
    assert_eq!(packets(&mut c), [6, 3]);
}
