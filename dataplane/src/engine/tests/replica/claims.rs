//! Tests for the difference between a session that has ended and a copy that one node has dropped.

use super::partitions::close_through_node;
use super::*;
use crate::session::EndReason;
use crate::session::replica::{DeletionClaim, DeletionRecord, PolicyVersion};
use tidegate_rules::{AddressListSnapshot, AddressRanges};

/// Creates a partitioned pair with one replicated connection, which `origin` has created.
fn partitioned_pair(policy: &str, origin: u16) -> EngineCluster {
    let mut c = EngineCluster::with_policy(2, policy);
    c.node(origin).connect(4000, 80);
    c.replicate();
    c.partition();
    c
}

fn wait_apart(c: &mut EngineCluster, ms: u64) {
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(ms));
}

fn set_revision(lab: &mut EngineLab, revision: u32, action: &str) {
    lab.policy_revision = revision - 1;
    lab.set_policy(&POLICY.replace("permit", action));
}

fn set_aggressive(lab: &mut EngineLab, aggressive_ageing: bool) {
    lab.engine
        .shard_state
        .set_table_pressure(TablePressure { aggressive_ageing, ..TablePressure::default() });
}

fn clear(lab: &mut EngineLab, protocol: u8) {
    let filter = SessionFilter { protocol: Some(protocol), ..SessionFilter::default() };
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, lab.now);
}

fn forwards(lab: &mut EngineLab) -> bool {
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0)) == Verdict::Transmit(IN)
}

fn client_address() -> Arc<AddressRanges> {
    Arc::new(AddressRanges::from_prefixes(&[ip(CLIENT).to_ip().into()]))
}

/// Drops all records that have not been delivered yet.
fn lose_records(c: &mut EngineCluster) {
    for (cursors, lab) in c.cursors.iter_mut().zip(&c.nodes) {
        cursors.fill(lab.engine.shard_state.change_log_head());
    }
}

/// Lets every node send its sessions again, as the background comparison does for those that differ.
fn repair(c: &mut EngineCluster) {
    for lab in &mut c.nodes {
        for session in lab.sessions() {
            let summary = crate::session::replica::SessionSummary {
                id: session.id,
                tuple: session.directions[0].tuple,
                state_flags: [0; 2],
            };
            lab.engine.shard_state.resend_session(&summary, lab.now);
        }
    }
    c.replicate();
}

/// Overwrites the node's tombstones with those of `count` unrelated cleared sessions.
fn overwrite_tombstones(lab: &mut EngineLab, count: u32) {
    for _ in 0..count / 100 {
        (0..100).for_each(|port| _ = lab.verdict(OUT, udp(true, 5000 + port, 7777, 1)));
        clear(lab, proto::UDP);
    }
}

// Fails if a node that has rolled back on its own resets or ends the connections of the confirmed revision.
#[test]
fn local_rollback_keeps_sessions_of_newer_revision() {
    for origin in [1, 2] {
        let mut c = EngineCluster::new(2);
        c.nodes.iter_mut().for_each(|lab| set_revision(lab, 3, "permit"));
        c.node(origin).connect(4000, 80);
        c.replicate();
        c.partition();
        set_revision(c.node(2), 2, "reject");
        wait_apart(&mut c, 3_000);
        assert!(!forwards(c.node(2)));
        assert_eq!(
            (c.session_counts(), c.node(2).engine.shard_state.counters().resets_sent),
            (vec![1, 1], 0)
        );
        // The cluster commits the rollback after all.
        c.heal();
        c.nodes.iter_mut().for_each(|lab| set_revision(lab, 4, "reject"));
        c.wait_ms(2_000);
        assert_eq!(c.session_counts(), [0, 0]);
    }
}

// Fails if a node that missed the denying revision brings the connection back once it is permitted again.
#[test]
fn committed_deny_outlasts_its_revision() {
    for origin in [1, 2] {
        let mut c = partitioned_pair(POLICY, origin);
        set_revision(c.node(2), 2, "deny");
        wait_apart(&mut c, 3_000);
        c.nodes.iter_mut().for_each(|lab| set_revision(lab, 3, "permit"));
        c.heal();
        repair(&mut c);
        assert_eq!(c.session_counts(), [0, 0]);
    }
}

// Node 2 misses the end of a ban. Fails if it ends a connection that began afterwards, or spares one that began
// before the ban.
#[test]
fn denial_under_outdated_lists_is_refused() {
    let ban = "[[address_list]]\nname = 'bad'\n[[rule]]\nname = 'ban'\nfrom = 'outside'\n\
               to = 'inside'\nsource = 'bad'\ndestination = 'any'\napplication = 'any'\naction = 'deny'\n";
    let mut c = EngineCluster::with_policy(2, &format!("{ban}{POLICY}"));
    let lifted = AddressListSnapshot { raft_index: 9, ..Default::default() };
    c.node(1).connect(4001, 80);
    c.wait_ms(100);
    c.node(1).set_address_lists(lifted.clone());
    c.node(2).set_address_lists(AddressListSnapshot {
        lists: [("bad".to_owned(), client_address())].into(),
        raft_index: 5,
        ..Default::default()
    });
    c.node(1).connect(4000, 80);
    c.replicate();
    c.partition();
    assert!(!forwards(c.node(2)));
    wait_apart(&mut c, 2_000);
    c.heal();
    c.replicate();
    assert_eq!(c.session_counts(), [1, 0]);
    c.node(2).set_address_lists(lifted);
    repair(&mut c);
    assert!(forwards(c.node(2)));
}

// Fails if newer packets, a newer policy or overwritten tombstones undo an operator's command.
#[test]
fn block_and_clear_always_win() {
    for (is_block, overwritten) in [(true, 0), (false, 0), (true, 5_000), (false, 5_000)] {
        let mut c = partitioned_pair(POLICY, 1);
        set_revision(c.node(1), 5, "permit");
        if is_block {
            c.node(2).set_address_lists(AddressListSnapshot {
                blocked_addresses: client_address(),
                ..Default::default()
            });
            c.node(2).set_address_lists(AddressListSnapshot::default());
        } else {
            clear(c.node(2), proto::TCP);
        }
        overwrite_tombstones(c.node(2), overwritten);
        wait_apart(&mut c, 1_000);
        assert!(forwards(c.node(1)));
        lose_records(&mut c);
        c.heal();
        repair(&mut c);
        assert_eq!(c.session_counts(), [0, 0], "{is_block} {overwritten}");
    }
}

/// Returns a healed pair in which node 2 has aged the connection out, and is still ageing aggressively.
fn pair_after_ageing_on_one_node(origin: u16) -> EngineCluster {
    let mut c = partitioned_pair(&format!("{POLICY}\n[aging]\nearly_ageout = 1795"), origin);
    set_aggressive(c.node(2), true);
    wait_apart(&mut c, 45_000);
    c.heal();
    c.wait_ms(1_000);
    assert_eq!(c.session_counts(), [1, 0]);
    c
}

// Fails if the owner's early expiry ends the session everywhere, or if the tombstone never yields.
#[test]
fn session_aged_on_one_side_returns() {
    for origin in [1, 2] {
        let mut c = pair_after_ageing_on_one_node(origin);
        set_aggressive(c.node(2), false);
        c.wait_ms(4_000);
        repair(&mut c);
        c.wait_ms(2_000);
        assert!(forwards(c.node(2)));
    }
}

// Fails if only the owner clears, so that the next repair would bring the session back.
#[test]
fn clear_ends_session_that_owner_has_dropped() {
    let mut c = pair_after_ageing_on_one_node(2);
    clear(c.node(1), proto::TCP);
    assert_eq!(c.session_counts(), [0, 0]);
}

// Fails if the origin infers a deletion from the ends of unrelated sessions.
#[test]
fn forgotten_expiry_ends_no_busy_connection() {
    let mut c = partitioned_pair(&POLICY.replace("\"permit\"", "\"permit\"\nsession_ttl = 15"), 1);
    for _ in 0..20 {
        wait_apart(&mut c, 1_000);
        assert!(forwards(c.node(2)));
    }
    overwrite_tombstones(c.node(1), 200_000);
    assert_eq!(c.session_counts(), [0, 1]);
    lose_records(&mut c);
    c.heal();
    repair(&mut c);
    assert!(forwards(c.node(1)) && forwards(c.node(2)));
}

#[test]
fn close_outlives_its_tombstone() {
    let mut c = partitioned_pair(POLICY, 1);
    close_through_node(&mut c, 2);
    wait_apart(&mut c, 10_000);
    overwrite_tombstones(c.node(2), 5_000);
    lose_records(&mut c);
    c.heal();
    repair(&mut c);
    assert_eq!(c.session_counts(), [0, 0]);
}

// A connection closes on a partitioned node. Its deletion reaches one peer, while the other is paused. Fails if
// the first peer ignores the stale session because the expiry was not its own.
#[test]
fn received_close_reaches_node_that_missed_it() {
    for origin in [1, 2] {
        let mut c = EngineCluster::new(3);
        c.node(origin).connect(4000, 80);
        c.replicate();
        c.partition();
        close_through_node(&mut c, 3);
        wait_apart(&mut c, 10_000);
        c.set_view(1, &[3]);
        c.read_records(3, 1).iter().for_each(|record| _ = c.apply(3, 1, record));
        assert_eq!(c.session_counts(), [0, 1, 0]);
        c.nodes.pop();
        lose_records(&mut c);
        c.heal();
        repair(&mut c);
        c.wait_ms(8_000);
        assert_eq!(c.session_counts(), [0, 0]);
    }
}

// A handshake is replicated as a partition heals, and overlapping resyncs return a UDP session. Fails if either
// reappears on its owner, which has just discarded it as expired while it was out of sync.
#[test]
fn late_record_does_not_revive_expired_session() {
    for packet in [tcp(true, 4000, 80, SYN, 1000, 0, 0), udp(true, 4000, 7777, 1)] {
        let mut c = EngineCluster::new(2);
        c.node(1).verdict(OUT, packet);
        let timeout_ms = c.node(1).only_session().remaining_ms.unwrap();
        c.replicate();
        c.set_view(1, &[2]);
        wait_apart(&mut c, timeout_ms + 100);
        c.node(1).engine.shard_state.ending().expire_session(crate::table::SlotId(0));
        c.heal();
        assert_eq!(c.session_counts(), [0, 1]);
        repair(&mut c);
        assert_eq!(c.session_counts(), [0, 0]);
    }
}

// One node has the session, and the other has nothing or any kind of tombstone. Fails if neither yields.
#[test]
fn every_pair_of_states_converges() {
    let denial = |revision| DeletionClaim::PolicyDenial(PolicyVersion { revision, lists_raft_index: 0 });
    let edge = |revision| DeletionClaim::Edge(PolicyVersion { revision, lists_raft_index: 0 });
    let claims = [
        DeletionClaim::UnconfirmedExpiry,
        DeletionClaim::UplinkLoss,
        denial(0),
        denial(1),
        denial(2),
        edge(0),
        edge(1),
    ];
    let tombstones = EndReason::ALL
        .map(|reason| (reason, None))
        .into_iter()
        .chain(claims.map(|it| (it.reason(), Some(it))));
    for tombstone in tombstones.map(Some).chain([None]) {
        for (owner, is_own_deletion) in [(1, false), (1, true), (2, false), (2, true)] {
            let mut c = EngineCluster::new(2);
            c.node(1).connect(4000, 80);
            wait_apart(&mut c, 5_000);
            let session = c.node(1).only_session();
            [1, 2].into_iter().for_each(|node| c.set_view(node, &[owner]));
            if let Some((reason, claim)) = tombstone {
                let deletion = DeletionRecord {
                    id: session.id,
                    tuple: session.directions[0].tuple,
                    reason,
                    claim,
                    idle_ms: 5_000,
                    tcp_tracking_flags: [3, 3],
                };
                let state = &mut c.node(2).engine.shard_state;
                match is_own_deletion {
                    true => state.replication.add_and_log_tombstone(
                        &mut state.counters.replication,
                        &deletion,
                        state.clock,
                    ),
                    false => state.replication.add_tombstone(&deletion, Some(PeerIndex(5)), state.clock),
                }
            }
            lose_records(&mut c);
            repair(&mut c);
            let counts = c.session_counts();
            assert_eq!(counts[0], counts[1], "{tombstone:?}, owner {owner}, own deletion: {is_own_deletion}");
        }
    }
}
