//! Tests edges in a cluster whose nodes are cut off, have different policies, or have rolled one back.

use super::*;
use crate::group::{ActiveGroups, GroupId};
use crate::session::owner::ClusterLivenessView;

const GROUP: &str = "[[group]]\nid = 1\naddresses = { inside = '10.2.0.101' }\n";

/// Returns a pair before the edge, with a connection from port 4000 that node 1 has forwarded and owns.
fn pair(policy: &str) -> EngineCluster {
    let mut c = EngineCluster::with_policy(2, policy);
    c.nodes.iter_mut().for_each(|lab| lab.set_time(BEFORE));
    c.node(1).connect(4000, 80);
    c.wait_ms(1_000);
    c
}

fn extended(policy: &str) -> String {
    policy.replace("01:40", "59:00")
}

impl EngineLab {
    fn change_view(&mut self, change: impl FnOnce(&mut ClusterLivenessView)) {
        let mut view = ClusterLivenessView::clone(self.engine.shard_state.cluster_view().unwrap());
        change(&mut view);
        self.engine.shard_state.set_cluster_view(Arc::new(view));
    }

    fn become_active(&mut self) {
        let groups = Arc::<ActiveGroups>::default();
        groups.renew_lease(Now(u64::MAX));
        groups.activate(GroupId(1), 1);
        self.engine.forwarder.set_shared_active_groups(groups);
        self.wait_ms(10);
    }

    fn apply_revision(&mut self, revision: u32, text: &str, time: ScheduleTime) {
        self.policy_revision = revision - 1;
        self.apply_at(text, time, false);
    }

    fn answers(&mut self, client_port: u16, server_port: u16) -> bool {
        self.forwards_data(client_port, server_port);
        self.wait_ms(500);
        !drain_outbox(self).is_empty()
    }
}

fn cut_off(c: &mut EngineCluster, node: u16) {
    c.partition();
    c.node(node).change_view(|view| view.has_quorum = false);
}

#[test]
fn cut_off_node_spares_what_the_cluster_has_extended() {
    for (groups, outdated, current) in [(GROUP, 1, 2), (GROUP, 2, 1), ("", 2, 1)] {
        let policy = expiring(POLICY, "") + groups;
        let mut c = pair(&policy);
        c.node(1).verdict(OUT, udp(true, 4000, 53, 10));
        c.replicate();
        cut_off(&mut c, outdated);
        c.node(current).apply_at(&extended(&policy), AFTER, false);
        c.node(outdated).set_time(AFTER);
        assert_eq!(c.node(outdated).collect_resets(), both_ends([]));
        assert!(!c.node(outdated).forwards_data(4000, 80));
        assert!(!c.node(outdated).answers(4001, 80), "a connection that began on the other side");
        // Heartbeats return before the policy does.
        c.heal();
        c.node(outdated).change_view(|view| view.newest_policy_revision = 2);
        c.replicate();
        assert_eq!(c.node(outdated).collect_resets(), both_ends([]));
        c.replicate();
        assert_eq!(c.node(current).sessions().len(), 2);
        c.node(outdated).apply_at(&extended(&policy), AFTER, false);
        assert!(c.nodes.iter_mut().all(|lab| lab.forwards_data(4000, 80)));
    }
}

#[test]
fn lone_survivor_resets_its_connections() {
    for (groups, survivor) in [(GROUP, 2), ("", 1)] {
        let mut c = pair(&(expiring(POLICY, "") + groups));
        cut_off(&mut c, survivor);
        let lab = c.node(survivor);
        lab.become_active();
        lab.set_time(AFTER);
        assert_eq!((lab.collect_resets(), lab.sessions()), (both_ends([4000]), vec![]));
        assert!(lab.answers(4000, 80), "a host that has missed its reset");
    }
}

#[test]
fn paused_connection_is_reset_once_the_node_may() {
    let changes: [fn(&mut EngineLab); 2] =
        [EngineLab::become_active, |lab| lab.change_view(|view| view.has_quorum = true)];
    for change in changes {
        let mut c = pair(&(expiring(POLICY, "") + GROUP));
        cut_off(&mut c, 2);
        c.node(2).set_time(AFTER);
        assert_eq!(c.node(2).collect_resets(), both_ends([]));
        change(c.node(2));
        assert_eq!(c.node(2).collect_resets(), both_ends([4000]));
    }
}

#[test]
fn stalled_node_resets_nothing_until_its_policy_is_confirmed() {
    let mut c = pair(&expiring(POLICY, ""));
    c.node(1).set_time(AFTER);
    for is_stale in [true, false] {
        c.node(1).engine.shard_state.set_policy_stale(is_stale);
        assert_eq!(c.node(1).collect_resets(), both_ends((!is_stale).then_some(4000)));
    }
}

#[test]
fn peer_refuses_the_deletion_of_an_outdated_active_node() {
    let policy = expiring(POLICY, "") + GROUP;
    let mut c = pair(&policy);
    cut_off(&mut c, 1);
    c.node(1).become_active();
    c.node(1).set_time(AFTER);
    c.node(2).apply_at(&extended(&policy), AFTER, false);
    c.node(1).collect_resets();
    c.heal();
    c.replicate();
    assert_eq!((c.session_counts(), c.node(2).collect_resets()), (vec![0, 1], both_ends([])));
}

#[test]
fn node_that_never_gets_the_newer_policy_lets_its_peer_judge() {
    for is_extended in [false, true] {
        let policy = expiring(POLICY, "");
        let mut c = pair(&policy);
        c.node(2).apply_at(&if is_extended { extended(&policy) } else { policy }, BEFORE, false);
        c.node(1).change_view(|view| view.newest_policy_revision = 2);
        c.wait_ms(6_000);
        c.nodes.iter_mut().for_each(|lab| lab.set_time(AFTER));
        assert_eq!(c.node(1).collect_resets(), both_ends([]));
        c.replicate();
        assert_eq!(c.node(2).collect_resets(), both_ends((!is_extended).then_some(4000)));
        assert_eq!(c.session_counts(), [0, usize::from(is_extended)]);
    }
}

#[test]
fn peer_ends_what_an_unlinked_owner_cannot_report() {
    let mut c = pair(&expiring(POLICY, ""));
    c.node(2).set_time(AFTER);
    for (linked, is_reset) in [(Some(1), false), (None, true)] {
        c.node(2).engine.shard_state.set_linked_nodes(linked.into_iter());
        assert_eq!(c.node(2).collect_resets(), both_ends(is_reset.then_some(4000)));
    }
}

#[test]
fn last_router_is_not_misled_by_an_echo() {
    let mut c = pair(&expiring(POLICY, ""));
    for node in [2, 1] {
        assert!(c.node(node).forwards_data(4000, 80));
        c.wait_ms(6_000);
    }
    // Node 2 repeats the time of node 1's packet, and its record is 20 ms late.
    let peer = c.node(2);
    let (records, _) = peer.engine.shard_state.replica_reader().export_sessions(0, 1_000, |_| true, peer.now);
    c.node(1).wait_ms(20);
    c.apply(2, 1, &super::super::replica::ReplicationRecord::Session(records[0]));
    for node in [1, 2] {
        cut_off(&mut c, node);
        c.node(node).set_time(AFTER);
        assert_eq!(c.node(node).collect_resets(), both_ends((node == 1).then_some(4000)));
    }
}

#[test]
fn restored_connection_is_not_reset_without_quorum() {
    let policy = expiring(POLICY, "");
    let (mut stopped, mut c) = (pair(&policy), EngineCluster::with_policy(2, &policy));
    let (records, _) = stopped.nodes.remove(0).engine.shard_state.replica_reader().export_sessions(
        0,
        1_000,
        |_| true,
        stopped.node(1).now,
    );
    cut_off(&mut c, 1);
    let lab = c.node(1);
    assert!(lab.engine.shard_state.restore_session(&records[0], lab.now));
    lab.set_time(AFTER);
    assert_eq!(lab.collect_resets(), both_ends([]));
}

#[test]
fn unknown_connection_gets_no_answer_if_it_may_be_permitted() {
    for (keys, is_partitioned, is_answered) in
        [("", false, true), ("", true, false), ("keep_sessions = 'tcp'", false, false)]
    {
        let mut c = pair(&expiring(POLICY, keys));
        if is_partitioned {
            c.partition();
        }
        c.node(1).set_time(AFTER);
        c.node(1).collect_resets();
        assert_eq!(c.node(1).answers(4001, 80), is_answered, "{keys} {is_partitioned}");
    }
}

#[test]
fn trial_keeps_only_what_a_rollback_would_save() {
    let mut lab = lab_before_edge(&expiring(POLICY, ""));
    lab.connect(4000, 80);
    let confirmed = lab.engine.shard_state.policy().unwrap().clone();
    lab.engine.shard_state.set_rollback_target(Some(&confirmed));
    lab.apply_at(&expiring(POLICY, "").replace("01:40", "01:00"), BEFORE, true);
    assert_eq!((lab.collect_resets(), lab.sessions().len()), (both_ends([]), 1));
    lab.engine.shard_state.switch_timed_rules(&confirmed.at_time(AFTER), lab.now);
    assert_eq!((lab.collect_resets(), lab.sessions().len()), (both_ends([4000]), 0));
}

#[test]
fn every_node_repeats_the_resets() {
    for peer_time in [BEFORE, AFTER] {
        let mut c = pair(&expiring(POLICY, ""));
        c.node(1).set_time(AFTER);
        c.node(2).set_time(peer_time);
        assert_eq!(c.node(1).collect_resets(), both_ends([4000]));
        c.replicate();
        assert_eq!((c.node(2).collect_resets(), c.session_counts()), (both_ends([4000]), vec![0, 0]));
    }
}

#[test]
fn peer_keeps_other_denials_silent() {
    let denials: [fn(&mut EngineLab); 4] = [
        |lab| lab.apply_at(&(rule("new", "http", "deny", "") + &expiring(POLICY, "")), BEFORE, false),
        |lab| lab.apply_at(&expiring(POLICY, "").replace("01:40", "01:00"), BEFORE, false),
        |lab| block(lab, CLIENT),
        // The owner has not heard of the peer's block when the edge comes.
        |lab| match lab.engine.shard_state.config().node_id {
            1 => lab.set_time(AFTER),
            _ => block(lab, CLIENT),
        },
    ];
    for (index, deny) in denials.into_iter().enumerate() {
        let mut c = pair(&expiring(POLICY, ""));
        c.nodes.iter_mut().for_each(deny);
        c.wait_ms(2_000);
        assert_eq!((c.node(2).collect_resets(), c.session_counts()), (both_ends([]), vec![0, 0]), "{index}");
    }
}

#[test]
fn ftp_data_connection_gets_another_reset() {
    let mut lab = lab_before_edge(&expiring(CONTROL_ONLY_POLICY, ""));
    ControlConnection::open(&mut lab, 4000).send_from_server(&mut lab, PASV_REPLY);
    lab.connect(4001, 50_000);
    lab.set_time(AFTER);
    lab.collect_resets();
    assert!(lab.answers(4001, 50_000) && !lab.answers(4002, 50_000));
    lab.wait_ms(30_000);
    assert!(!lab.answers(4001, 50_000));
}

#[test]
fn only_committed_rollback_exposes_sessions_of_the_trial() {
    for is_committed_before_edge in [true, false] {
        let policy = rule("no-ssh", "ssh", "deny", "") + &expiring(POLICY, "");
        let mut c = EngineCluster::with_policy(2, &policy);
        let lab = c.node(1);
        lab.apply_at(&expiring(POLICY, ""), BEFORE, true);
        lab.connect(4000, 80);
        lab.connect(4001, 22);
        lab.apply_revision(1, &policy, BEFORE);
        lab.wait_ms(2_000);
        if !is_committed_before_edge {
            lab.set_time(AFTER);
            assert_eq!((lab.collect_resets(), lab.sessions().len()), (both_ends([]), 2));
        }
        lab.engine.shard_state.set_rolled_back_revision(2);
        lab.apply_revision(1, &policy, if is_committed_before_edge { BEFORE } else { AFTER });
        if is_committed_before_edge {
            lab.wait_ms(2_000);
            lab.set_time(AFTER);
        }
        assert_eq!((lab.collect_resets(), lab.sessions()), (both_ends([4000]), vec![]));
    }
}

/// Fails if a deletion is final because the session is older than the revision to which a node has returned on its own.
#[test]
fn own_rollback_to_an_expired_rule_ends_nothing_on_the_peer() {
    let policy = expiring(POLICY, "");
    let mut c = pair(&policy);
    c.nodes.iter_mut().for_each(|lab| lab.apply_revision(3, &extended(&policy), AFTER));
    c.wait_ms(2_000);
    cut_off(&mut c, 1);
    c.node(1).apply_revision(2, &policy, AFTER);
    assert_eq!(c.node(1).collect_resets(), both_ends([]));
    c.heal();
    c.replicate();
    assert!(c.node(2).forwards_data(4000, 80));
}
