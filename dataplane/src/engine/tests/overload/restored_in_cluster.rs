//! Tests for the sessions that a cluster member restores after a restart.

use super::*;
use crate::engine::tests::replica::incarnation_of;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};
use crate::session::replica::SessionRecord;
use tidegate_rules::{AddressListSnapshot, AddressRanges};

/// Returns the record of `flow` that an earlier incarnation of a node saved.
fn saved(policy: &str, flow: &Tuple) -> SessionRecord {
    let mut lab = overload_lab(policy, 100);
    lab.open_flow(flow).unwrap();
    let mut record: SessionRecord =
        lab.engine.shard_state.replica_reader().export_sessions(0, 100, |_| true, lab.now).0[0];
    (record.origin.id.incarnation, record.age_ms) = (0, lab.now.0 + 5_000);
    record
}

fn restore(lab: &mut EngineLab, record: &SessionRecord) -> bool {
    lab.engine.shard_state.restore_session(record, lab.now)
}

/// Sends the restored sessions of `node` to its peer, as the resync after a restore does.
fn hand_over(c: &mut EngineCluster, node: u16) {
    let mut view = ClusterLivenessView::new(incarnation_of(node), [], [1, 2].map(incarnation_of), 100);
    view.restart.owes_restored_sessions = true;
    let lab = c.node(node);
    let (state, mut records) = (&mut lab.engine.shard_state, Vec::new());
    state.set_cluster_view(Arc::new(view));
    state.replica_reader().scan_for_resync(0, u32::MAX, u64::MAX, &mut |slot| {
        records.extend(state.replica_reader().session_record(slot, lab.now));
    });
    for record in records {
        c.apply(node, 3 - node, &ReplicationRecord::Session(record));
    }
    c.heal();
    c.replicate();
}

// Fails if a peer that is already in sync does not get the session, or if the session counts as translated
// before its node joined the cluster.
#[test]
fn running_peer_receives_restored_session() {
    let (policy, flow) = (policy_with(SOURCE_NAT), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
    for (node, peer) in [(1, 2), (2, 1)] {
        let (mut c, record) = (overload_pair(&policy), saved(&policy, &flow));
        c.node(node).engine.shard_state.set_snat_port_blocks(crate::nat::port_blocks::PortBlocks::NONE);
        assert!(restore(c.node(node), &record));
        hand_over(&mut c, node);
        let reply: Tuple = record.origin.nat_endpoints.unwrap().tuple(flow.protocol).reversed();
        assert_eq!(c.node(peer).send(&reply, ACK, 5001, 1001), (Verdict::Transmit(IN), flow.reversed()));
    }
}

// The saved session looks newer, as with clock skew, and so would win an ordinary conflict.
#[test]
fn restored_session_takes_no_used_port() {
    let pool = "[[nat_pool]]\nname = \"p\"\naddresses = \"192.0.2.77\"\nfull_cone = true\n\
                [[source_nat]]\nname = \"all\"\naddress = \"p\"\n";
    for (nat, server) in [(SOURCE_NAT, RESOLVER), (pool, REMOTE_SERVER)] {
        let policy = policy_with(nat);
        let (mut c, mut record) = (overload_pair(&policy), saved(&policy, &dns_flow(OFFICE_HOST, server, 0)));
        let public: Tuple = c.node(2).start_flow(&dns_flow(BUSY_HOST, RESOLVER, 0)).unwrap();
        c.replicate();
        record.origin.id.incarnation = u32::MAX / 2;
        for (port, is_free) in [(public.src_port, false), (public.src_port ^ 1, true)] {
            record.origin.nat_endpoints.as_mut().unwrap().src_port = port;
            assert_eq!(restore(c.node(1), &record), is_free, "{nat}");
        }
    }
}

// Both nodes have saved the session, and the first to restore it has cleared it.
#[test]
fn second_file_revives_no_cleared_session() {
    let policy = policy_with("");
    for has_deletion in [true, false] {
        let (mut c, record) = (overload_pair(&policy), saved(&policy, &http_flow(VISITOR, WEB_SERVER, 0)));
        c.set_view(1, &[1]);
        let lab = c.node(1);
        assert!(restore(lab, &record));
        assert_eq!(
            lab.engine
                .shard_state
                .clear_sessions_without_resets(0, 100, &SessionFilter::default(), lab.now)
                .1,
            1
        );
        c.heal();
        if !has_deletion {
            c.read_records(1, 2);
        }
        c.replicate();
        assert_eq!(restore(c.node(2), &record), !has_deletion);
        hand_over(&mut c, 2);
        assert!(c.node(1).sessions().is_empty() && c.node(2).sessions().is_empty());
    }
}

#[test]
fn denied_blocked_and_expired_sessions_stay_out() {
    let policy = policy_with("");
    let record = saved(&policy, &http_flow(VISITOR, WEB_SERVER, 0));
    assert!(!restore(overload_pair(&policy.replacen("permit", "deny", 1)).node(1), &record));
    let mut c = overload_pair(&policy);
    assert!(!restore(c.node(1), &SessionRecord { idle_ms: 86_400_000, ..record }));
    let blocked_addresses = Arc::new(AddressRanges::from_prefixes(&[record.origin.tuple.src.to_ip().into()]));
    c.node(1).set_address_lists(AddressListSnapshot { blocked_addresses, ..AddressListSnapshot::default() });
    assert!(!restore(c.node(1), &record));
    assert!(c.read_records(1, 2).is_empty());
}

// Fails if a node forwards a session that no node lists or clears.
#[test]
fn only_owner_restores_unreplicated_session() {
    let policy = add_keys(&policy_with(""), "web", "sync = false");
    let record = saved(&policy, &http_flow(VISITOR, WEB_SERVER, 0));
    for (incarnation, is_restored) in [(6, false), (8, true)] {
        let (mut c, peer) = (overload_pair(&policy), NodeIncarnation { node: 2, incarnation });
        let view = ClusterLivenessView::new(NodeIncarnation { node: 1, incarnation: 7 }, [peer], [], 100);
        c.node(1).engine.shard_state.set_cluster_view(Arc::new(view));
        assert_eq!(restore(c.node(1), &record), is_restored);
    }
}

// Fails if a connection that its host has given up uses the limit on either node, if one that resumes is refused, or if
// it stays uncounted.
#[test]
fn restored_session_counts_from_its_next_packet() {
    let flow = |number| http_flow(VISITOR, WEB_SERVER, number);
    for policy in
        [policy_limiting_outside("sessions_per_source = 3"), policy_with("[limits]\nsessions_per_source = 3")]
    {
        for (resuming_node, opening_node) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            let mut c = overload_pair(&policy);
            (100..103).for_each(|number| assert!(restore(c.node(1), &saved(&policy, &flow(number)))));
            hand_over(&mut c, 1);
            assert_eq!(c.node(resuming_node).send(&flow(100), ACK, 1001, 5001).0, Verdict::Transmit(IN));
            c.replicate();
            assert_eq!(c.node(opening_node).open_burst(flow), (2, DropReason::SourceLimit));
            c.replicate();
            assert_eq!(c.node(resuming_node).send(&flow(101), ACK, 1001, 5001).0, Verdict::Transmit(IN));
        }
    }
}
