//! Tests a cluster member with real engines.

use super::CreateOrJoinParams;
use crate::fake;
use crate::node::Node;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidegate_dataplane::drops::DropReason;
use tidegate_sync::cluster::{Command, ConfirmTimeout, NodeId, Outcome, Role};
use tidegate_sync_net::cluster::{CreateOptions, LocalClusterMember};
use tokio::task::JoinSet;

/// A policy without rules, which denies all transit traffic.
const DENY_ALL_POLICY: &str =
    "[[zone]]\nname = \"outside\"\nservices = ['any']\n[[zone]]\nname = \"inside\"\nservices = ['any']\n";

/// A generous timeout that only guards against hangs.
const TEST_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

struct ClusterFixture {
    node: Arc<Node>,
    _tasks: JoinSet<()>,
    /// Declared last, so that it is removed after the other fields are dropped.
    dir: tempfile::TempDir,
}

fn member_params() -> CreateOrJoinParams {
    CreateOrJoinParams {
        node_name: "n1".to_owned(),
        advertised_addresses: vec!["127.0.0.1:0".parse().unwrap()],
        requested_by: "test".to_owned(),
    }
}

impl ClusterFixture {
    fn new(name: &str, hung: &[u16]) -> ClusterFixture {
        let dir = fake::create_temp_dir(name);
        let (node, tasks) = fake::build_node(dir.path(), 2, 1_000, hung);
        ClusterFixture { node, dir, _tasks: tasks }
    }

    /// Starts a single-node cluster.
    async fn with_new_cluster(name: &str, hung: &[u16]) -> (ClusterFixture, LocalClusterMember) {
        let fixture = ClusterFixture::new(name, hung);
        let member = fixture
            .node
            .member_starter
            .init_cluster(&fixture.node.core, "edge".to_owned(), member_params())
            .await
            .unwrap();
        fake::wait_for_quorum(&member).await;
        (fixture, member)
    }

    /// Creates a cluster with `policy`, joins this node as its second member, and returns the first member.
    async fn join_other_cluster(&self, policy: &str) -> LocalClusterMember {
        let CreateOrJoinParams { advertised_addresses, requested_by, .. } = member_params();
        let (name, node_name, policy) = ("other".to_owned(), "first".to_owned(), Some(policy.into()));
        let options = CreateOptions {
            name,
            node_name,
            addresses: advertised_addresses,
            policy,
            seal_secrets: |_, text| text.clone(),
            requesting_user: requested_by,
        };
        let first =
            LocalClusterMember::create(&self.dir.path().join("first"), options, fake::member_options())
                .await
                .unwrap();
        fake::wait_for_quorum(&first).await;
        let token =
            first.create_join_token(Role::Node, TEST_WAIT_TIMEOUT, "test", TEST_WAIT_TIMEOUT).await.unwrap();
        self.node
            .member_starter
            .join_by_token(
                &self.node.core,
                &token.to_string(),
                CreateOrJoinParams { node_name: "n2".to_owned(), ..member_params() },
                true,
            )
            .await
            .unwrap();
        first
    }

    async fn wait_until_enforced(&self, revision: Option<u32>) {
        let poll = async {
            while self.node.core.membership.policy_enforcement().enforced_revision.map(|(r, _)| r) != revision
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let enforcement = || self.node.core.membership.policy_enforcement();
        tokio::time::timeout(TEST_WAIT_TIMEOUT, poll)
            .await
            .unwrap_or_else(|_| panic!("not {revision:?}: {:?}", enforcement()));
        let (enforced, _) =
            self.node.core.workers.run_on_all(|e, _| e.shard_state.policy().map(|p| p.revision())).await;
        assert!(enforced.iter().all(|(_, r)| *r == revision), "{enforced:?}");
    }

    async fn drop_count(&self, reason: DropReason) -> u64 {
        let metrics = self.node.core.workers.fresh_metrics().await;
        let all = metrics.engine_metrics_by_worker().flat_map(|(_, n)| n.counters.drops.iter());
        all.filter(|(r, _)| *r == reason).map(|(_, n)| n).sum()
    }
}

async fn apply_policy(
    member: &LocalClusterMember,
    base: u32,
    text: &str,
    confirm_timeout: Option<ConfirmTimeout>,
) -> u32 {
    match member
        .propose(
            Command::ApplyPolicy { base_revision: base, text: text.into(), confirm_timeout },
            "test",
            TEST_WAIT_TIMEOUT,
        )
        .await
    {
        Ok(Outcome::ActiveRevision { number, .. }) => number,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn revision_is_enforced_after_all_workers_acknowledge() {
    // Fails if a revision is reported as enforced before the workers acknowledge it, so that the next packet
    // passes. Also fails if the standalone revision numbering is kept, so that a session from the file's
    // revision 1 is not re-evaluated against the cluster's policy.
    let (fixture, member) = ClusterFixture::with_new_cluster("commit", &[]).await;
    fixture.wait_until_enforced(Some(1)).await;
    fake::send_ssh_syn(&fixture.node).await;
    assert_eq!(apply_policy(&member, 1, DENY_ALL_POLICY, None).await, 2);
    let all = member.wait_policy_enforced(2, TEST_WAIT_TIMEOUT).await;
    assert_eq!(all[0].result, Ok(()));
    fake::send_ssh_syn(&fixture.node).await;
    assert_eq!(fixture.drop_count(DropReason::PolicyRevoked).await, 1);
    fixture.wait_until_enforced(Some(2)).await;
    assert_eq!(fixture.node.core.policy.active_policy().unwrap().loaded_from, "cluster edge");
}

#[tokio::test]
async fn hung_worker_blocks_enforcement_report() {
    // Fails if a revision counts as enforced once it is sent to the workers, without waiting for their
    // acknowledgement.
    let (fixture, member) = ClusterFixture::with_new_cluster("hung-member", &[1]).await;
    apply_policy(&member, 1, DENY_ALL_POLICY, None).await;
    let all = member.wait_policy_enforced(2, Duration::from_secs(3)).await;
    assert!(all[0].result.is_err());
    assert_eq!(fixture.node.core.membership.policy_enforcement().enforced_revision, None);
    let probe = fixture.node.readiness_probe();
    assert!(probe.problems.iter().any(|p| p.contains("revision 2")), "{:?}", probe.problems);
}

#[tokio::test]
async fn rapid_commits_converge_on_newest_revision() {
    // Times out if activation stops at a superseded revision or misses the last one.
    let (fixture, member) = ClusterFixture::with_new_cluster("fast", &[]).await;
    for n in 0..300_u32 {
        let text = format!("# {n}\n{}", if n % 2 == 0 { DENY_ALL_POLICY } else { fake::PERMIT_POLICY });
        apply_policy(&member, n + 1, &text, None).await;
        if n % 10 == 0 {
            tokio::task::yield_now().await;
        }
    }
    fixture.wait_until_enforced(Some(301)).await;
}

#[tokio::test]
async fn unconfirmed_revision_is_rolled_back() {
    // Fails if only higher revision numbers are activated, so that the rollback never reaches the engines.
    let (fixture, member) = ClusterFixture::with_new_cluster("trial", &[]).await;
    let confirm_timeout = ConfirmTimeout::from_ms(60_000);
    apply_policy(&member, 1, DENY_ALL_POLICY, Some(confirm_timeout)).await;
    fixture.wait_until_enforced(Some(2)).await;
    member.propose(Command::ExpirePolicy { revision: 2 }, "the cluster", TEST_WAIT_TIMEOUT).await.unwrap();
    fixture.wait_until_enforced(Some(1)).await;
    fake::send_ssh_syn(&fixture.node).await;
    assert_eq!(
        fixture
            .node
            .core
            .workers
            .fresh_metrics()
            .await
            .engine_metrics_by_worker()
            .map(|(_, n)| n.counters.sessions_created)
            .sum::<u64>(),
        1
    );
}

#[tokio::test]
async fn removed_node_denies_traffic_and_reports_reason() {
    // Fails if a removed node keeps its policy and goes on forwarding indefinitely.
    let fixture = ClusterFixture::new("removed", &[]);
    let first = fixture.join_other_cluster(fake::PERMIT_POLICY).await;
    fixture.wait_until_enforced(Some(1)).await;
    fake::send_ssh_syn(&fixture.node).await;
    first.remove_member(NodeId(2), "test", TEST_WAIT_TIMEOUT).await.unwrap();
    fixture.wait_until_enforced(None).await;
    fake::send_ssh_syn(&fixture.node).await;
    assert_eq!(fixture.drop_count(DropReason::PolicyRevoked).await, 1);
    let status = fixture.node.status().await;
    assert_eq!(status.policy_revision, None);
    assert!(
        status.degraded_reasons.iter().any(|d| d.contains("removed from the cluster")),
        "{:?}",
        status.degraded_reasons
    );
    assert!(!fixture.node.readiness_probe().ok);
}

#[tokio::test]
async fn compile_failure_is_reported_and_keeps_old_policy() {
    // Fails if the old policy is withdrawn, or the new one is reported as enforced.
    let (fixture, member) = ClusterFixture::with_new_cluster("strange", &[]).await;
    fixture.wait_until_enforced(Some(1)).await;
    apply_policy(&member, 1, "of_a_later_release = true\n", None).await;
    let error_reported = async {
        while fixture.node.core.membership.policy_enforcement().activation_error.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_WAIT_TIMEOUT, error_reported).await.unwrap();
    fixture.wait_until_enforced(Some(1)).await;
    let status = fixture.node.status().await;
    let message =
        status.degraded_reasons.iter().find(|d| d.contains("revision 2")).expect("status names the revision");
    assert!(message.contains("of_a_later_release"), "{message}");
    apply_policy(&member, 2, DENY_ALL_POLICY, None).await;
    fixture.wait_until_enforced(Some(3)).await;
    assert_eq!(fixture.node.core.membership.policy_enforcement().activation_error, None);
}

#[tokio::test]
async fn outdated_member_leaves_new_flows_to_peer() {
    // Fails if the node refuses new flows although no other node would forward them. Also fails if it never
    // refuses them, and so permits traffic that the newest policy denies.
    let fixture = ClusterFixture::new("behind", &[]);
    let first = fixture.join_other_cluster(fake::PERMIT_POLICY).await;
    fixture.wait_until_enforced(Some(1)).await;
    let scenario = async {
        apply_policy(&first, 1, "of_a_later_release = true\n", None).await;
        while !fixture.node.redundancy.is_policy_outdated() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fake::create_udp_sessions(&fixture.node, 1).await;
        assert_eq!(fixture.drop_count(DropReason::PolicyBehind).await, 0, "nobody else forwards");
        let newest = first.subscribe_policy().borrow().clone().unwrap();
        first.report_policy_enforced(newest.revision, newest.text_sha256);
        for flows in 2.. {
            fake::create_udp_sessions(&fixture.node, flows).await;
            if fixture.drop_count(DropReason::PolicyBehind).await > 0 {
                break;
            }
        }
        apply_policy(&first, 2, DENY_ALL_POLICY, None).await;
        fixture.wait_until_enforced(Some(3)).await;
        while fixture.node.redundancy.is_policy_outdated() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = super::outdated_policy::monitor_policy_lag_with_timeout(&fixture.node.core, &fixture.node.redundancy, Duration::from_millis(50)) => {}
        done = tokio::time::timeout(TEST_WAIT_TIMEOUT, scenario) => done.unwrap(),
    }
}

#[tokio::test]
async fn stalled_worker_accepts_new_flows_after_catch_up() {
    // Fails if a worker whose command queue is full when the node catches up refuses new flows forever.
    async fn wait_until(condition: impl Fn() -> bool) {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    let fixture = ClusterFixture::new("stalled", &[]);
    let (core, redundancy) = (&fixture.node.core, &fixture.node.redundancy);
    let scenario = async {
        core.membership
            .update_policy_enforcement(|enforcement| enforcement.committed_revision = Some((1, [0; 32])));
        wait_until(|| redundancy.is_policy_outdated()).await;
        let is_stalled = Arc::new(AtomicBool::new(false));
        let worker_flag = is_stalled.clone();
        let stall = core.workers.run_with_timeout(TEST_WAIT_TIMEOUT, 0, move |engine, _| {
            engine.forwarder.set_policy_behind(true);
            worker_flag.store(true, Ordering::SeqCst);
            while worker_flag.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let catch_up = async {
            wait_until(|| is_stalled.load(Ordering::SeqCst)).await;
            // Fill the command queue, which holds eight commands.
            for _ in 0..8 {
                core.workers.run_with_timeout(Duration::ZERO, 0, |_, _| ()).await.unwrap_err();
            }
            core.membership.update_policy_enforcement(|enforcement| enforcement.committed_revision = None);
            wait_until(|| !redundancy.is_policy_outdated()).await;
            is_stalled.store(false, Ordering::SeqCst);
        };
        tokio::join!(stall, catch_up).0.unwrap();
        while core.workers.run_on_worker(0, |engine, _| engine.forwarder.is_policy_behind()).await
            != Ok(false)
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = super::outdated_policy::monitor_policy_lag_with_timeout(core, redundancy, Duration::ZERO) => {}
        done = tokio::time::timeout(TEST_WAIT_TIMEOUT, scenario) => done.unwrap(),
    }
}

#[tokio::test]
async fn joining_node_adopts_cluster_policy_and_id() {
    // Fails if policies are compared by revision number, so that the local revision 1 is mistaken for the
    // cluster's. Also fails if the configured node ID is kept, so that session IDs collide with those of the
    // first member.
    let fixture = ClusterFixture::new("joins", &[]);
    fake::create_udp_sessions(&fixture.node, 1).await;
    let _first = fixture.join_other_cluster(DENY_ALL_POLICY).await;
    fixture.wait_until_enforced(Some(1)).await;
    assert_eq!((fixture.node.name().as_str(), fixture.node.id()), ("n2", 2));
    fake::create_udp_sessions(&fixture.node, 1).await;
    let (ids, _) =
        fixture.node.core.workers.run_on_all(|engine, _| engine.shard_state.config().node_id).await;
    assert!(ids.iter().all(|(_, id)| *id == 2), "{ids:?}");
    let refused = fixture.node.reload_policy(false, None).await.unwrap_err().to_string();
    assert!(refused.contains("cluster other") && refused.contains("policy apply"), "{refused}");
}

#[tokio::test]
async fn recovery_requires_quorum_loss_and_keeps_forwarding() {
    // Fails if recovery is allowed while there is a quorum, where a single command would evict healthy
    // members.
    let (fixture, member) = ClusterFixture::with_new_cluster("recover", &[]).await;
    fake::admit_unresponsive_member(&member, "n2", Role::Node).await;
    fixture.wait_until_enforced(Some(1)).await;
    let refused = fixture
        .node
        .member_starter
        .recover_as_sole_member(&fixture.node.core, "test")
        .await
        .err()
        .expect("there is a quorum")
        .to_string();
    assert!(refused.contains("n2"), "{refused}");
    fake::lose_quorum(&member).await;
    let (cluster, generation) =
        fixture.node.member_starter.recover_as_sole_member(&fixture.node.core, "test").await.unwrap();
    assert_eq!((generation, cluster.subscribe_state().borrow().members.len()), (2, 1));
    fixture.wait_until_enforced(Some(1)).await;
    apply_policy(&cluster, 1, DENY_ALL_POLICY, None).await;
    fixture.wait_until_enforced(Some(2)).await;
}

#[tokio::test]
async fn leaderless_status_does_not_blame_reachable_voters() {
    // Fails if the message always blames unreachable voters, even when all three are reachable.
    let (_rig, member) = ClusterFixture::with_new_cluster("leaderless", &[]).await;
    fake::admit_unresponsive_member(&member, "n2", Role::Node).await;
    fake::admit_unresponsive_member(&member, "w", Role::Witness).await;
    fake::lose_quorum(&member).await;
    let state = member.subscribe_state().borrow().clone();
    let mut health = member.health();
    let refusal_reason = |health: &_| super::report::cluster_change_refusal_reason(health, &state).unwrap();
    assert!(refusal_reason(&health).contains("reaches 1 of 3 voters, but needs 2 (unreachable: n2, w)"));
    health.peers.iter_mut().for_each(|peer| peer.outbound_connected = true);
    let reason = refusal_reason(&health);
    assert!(reason.contains("but there is no inbound connection from n2 and w yet"), "{reason}");
    health.peers.iter_mut().for_each(|peer| peer.inbound_connected = true);
    let reason = refusal_reason(&health);
    assert!(
        reason.contains("no contact with a Raft leader. An election") && !reason.contains("but needs"),
        "{reason}"
    );
}
