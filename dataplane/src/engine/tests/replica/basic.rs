//! Basic replication tests: changes on one node appear on all others.

use super::*;
use crate::session::EndReason;

#[test]
fn session_lifecycle_replicates_to_all_nodes() {
    // Fails if session creation, TCP state or deletion is not logged, or if a replica is stored without its
    // TCP state.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    c.replicate();
    assert_eq!(c.session_counts(), [1, 1, 1]);
    for node in 1..=3 {
        let s = c.node(node).only_session();
        assert_eq!((s.state, s.owner), (State::Established, Some(incarnation_of(1))), "node {node}");
        assert_eq!((s.directions[0].packets, s.directions[1].packets), (2, 1), "node {node}");
    }
    let verdict = c.node(2).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 10));
    assert_eq!(verdict, Verdict::Transmit(IN), "a copy has no way out of its own, and finds one");
    let wrong_zone = c.node(3).verdict(IN, tcp(true, 4000, 80, ACK, 1001, 5001, 10));
    assert!(matches!(wrong_zone, Verdict::Drop(_)), "the zones of a copy bind");
    c.replicate();
    assert_eq!(c.node(1).only_session().directions[0].packets, 3, "the owner has heard of the packet");
    let filter = SessionFilter::default();
    let now = c.node(2).now;
    assert_eq!(
        c.node(2).engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, now).1,
        0,
        "only the owner clears"
    );
    assert_eq!(c.node(1).engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, now).1, 1);
    c.replicate();
    assert_eq!(c.session_counts(), [0, 0, 0]);
    assert_eq!(
        c.node(2).engine.shard_state.counters().sessions_ended_by_reason,
        [0; EndReason::ALL.len()],
        "an end counts where it was decided"
    );
}

#[test]
fn applied_records_are_not_logged_again() {
    // Fails if an applied record is logged again, which would make two nodes exchange it forever.
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    let log_heads = |c: &EngineCluster| {
        c.nodes.iter().map(|l| l.engine.shard_state.change_log_head()).collect::<Vec<_>>()
    };
    let before = log_heads(&c);
    c.replicate();
    assert_eq!(log_heads(&c), before);
    assert_eq!(before[1], 1, "a replica that has seen no packet has said nothing");
}

#[test]
fn replicas_agree_and_expire_everywhere() {
    // Fails if a field that must agree is not replicated, or if an idle replica is never removed.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    c.node(2).verdict(OUT, udp(true, 4001, 7777, 1));
    c.replicate();
    c.node(3).verdict(IN, udp(false, 4001, 7777, 1));
    c.replicate();
    let fields = c.verified_fields();
    assert!(fields[0].len() == 2 && fields.iter().all(|f| *f == fields[0]), "{fields:?}");
    c.wait_ms(65_000);
    assert_eq!(c.session_counts(), [1, 1, 1]);
}

#[test]
fn shared_view_lists_each_session_once() {
    // Fails if each node decides ownership by its own view. Node 1's sessions would be listed both by node 1
    // and by a node that considers it dead.
    let mut c = EngineCluster::new(3);
    for port in 4000..4064 {
        c.node(1).verdict(OUT, udp(true, port, 53, 8));
    }
    c.replicate();
    c.set_view(2, &[2, 3]);
    c.set_view(3, &[1, 3]);
    let count_listed = |c: &mut EngineCluster, owner_filter: &dyn Fn(u16) -> OwnerFilter| {
        let count_on_node = |lab: &EngineLab, node| {
            let filter =
                SessionFilter { session_owner_filter: owner_filter(node), ..SessionFilter::default() };
            let mut out = Vec::new();
            assert_eq!(
                lab.engine.shard_state.inspector().list_sessions(0, u32::MAX, &filter, lab.now, &mut out),
                None
            );
            out.len()
        };
        (1..=3).map(|node| count_on_node(c.node(node), node)).collect::<Vec<_>>()
    };
    let by_own_view = count_listed(&mut c, &|_| OwnerFilter::ThisNode);
    assert!(by_own_view.iter().sum::<usize>() > 64, "{by_own_view:?}");
    for alive in [&[1, 2, 3][..], &[2, 3], &[1, 3], &[2]] {
        let shared_view_filter = |node| {
            OwnerFilter::ThisNodeInView(
                ClusterLivenessView::new(
                    incarnation_of(node),
                    [],
                    alive.iter().map(|n| incarnation_of(*n)),
                    0,
                )
                .into(),
            )
        };
        let by_shared_view = count_listed(&mut c, &shared_view_filter);
        assert_eq!(by_shared_view.iter().sum::<usize>(), 64, "{by_shared_view:?}");
    }
}
