//! Tests a cluster member with real engines.

use super::Forming;
use crate::fake;
use crate::node::Node;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::drops::DropReason;
use tidegate_sync::cluster::{Command, Lease, NodeId, Outcome, Role};
use tidegate_sync_net::cluster::{Cluster, FoundingOptions};
use tokio::task::JoinSet;

/// A policy without rules, which denies all transit traffic.
const DENY: &str = "[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n";

/// A generous timeout that only guards against hangs.
const LONG: Duration = Duration::from_secs(30);

struct ClusterRig {
    node: Arc<Node>,
    dir: PathBuf,
    _tasks: JoinSet<()>,
}

impl Drop for ClusterRig {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn forming() -> Forming {
    Forming { node: "n1".to_owned(), addresses: vec!["127.0.0.1:0".parse().unwrap()], by: "test".to_owned() }
}

impl ClusterRig {
    fn new(name: &str, hung: &[u16]) -> ClusterRig {
        let dir = fake::folder(name);
        let (node, tasks) = fake::node(&dir, 2, 1_000, hung);
        ClusterRig { node, dir, _tasks: tasks }
    }

    /// Starts a single-node cluster.
    async fn founded(name: &str, hung: &[u16]) -> (ClusterRig, Cluster) {
        let rig = ClusterRig::new(name, hung);
        let member =
            rig.node.member_starter.init(&rig.node.core, "edge".to_owned(), forming()).await.unwrap();
        fake::leads(&member).await;
        (rig, member)
    }

    /// Creates a cluster with `policy`, joins this node as its second member, and returns the first member.
    async fn join_another(&self, policy: &str) -> Cluster {
        let Forming { addresses, by, .. } = forming();
        let (name, node, policy) = ("other".to_owned(), "first".to_owned(), Some(policy.into()));
        let found = FoundingOptions { name, node, addresses, policy, seal: |_, text| text.clone(), by };
        let first = Cluster::found(&self.dir.join("first"), found, fake::member_options()).await.unwrap();
        fake::leads(&first).await;
        let token = first.create_token(Role::Node, LONG, "test", LONG).await.unwrap();
        self.node
            .member_starter
            .join_by_token(
                &self.node.core,
                &token.to_string(),
                Forming { node: "n2".to_owned(), ..forming() },
            )
            .await
            .unwrap();
        first
    }

    async fn enforces(&self, revision: Option<u32>) {
        let look = async {
            while self.node.core.membership.view().enforced.map(|(r, _)| r) != revision {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let view = || self.node.core.membership.view();
        tokio::time::timeout(LONG, look).await.unwrap_or_else(|_| panic!("not {revision:?}: {:?}", view()));
        let (have, _) = self.node.core.workers.all(|e, _| e.book.policy().map(|p| p.revision())).await;
        assert!(have.iter().all(|(_, r)| *r == revision), "{have:?}");
    }

    async fn drops(&self, reason: DropReason) -> u64 {
        let numbers = self.node.core.workers.numbers().await;
        let all = numbers.engines().flat_map(|(_, n)| n.counters.drops.iter());
        all.filter(|(r, _)| *r == reason).map(|(_, n)| n).sum()
    }
}

async fn apply(member: &Cluster, base: u32, text: &str, lease: Option<Lease>) -> u32 {
    match member.propose(Command::ApplyPolicy { base, text: text.into(), lease }, "test", LONG).await {
        Ok(Outcome::Revision { number, .. }) => number,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_commit_is_told_as_enforced_once_no_worker_forwards_by_the_old_policy() {
    // Fails if a revision is reported as enforced before the workers acknowledge it, so that the next packet
    // passes. Also fails if the standalone revision numbering is kept, so that a session from the file's
    // revision 1 is not re-evaluated against the cluster's policy.
    let (rig, member) = ClusterRig::founded("commit", &[]).await;
    rig.enforces(Some(1)).await;
    fake::ssh(&rig.node).await;
    assert_eq!(apply(&member, 1, DENY, None).await, 2);
    let all = member.wait_enforced(2, LONG).await;
    assert_eq!(all[0].result, Ok(()));
    fake::ssh(&rig.node).await;
    assert_eq!(rig.drops(DropReason::PolicyRevoked).await, 1);
    rig.enforces(Some(2)).await;
    assert_eq!(rig.node.core.policy.current().unwrap().source, "cluster edge");
}

#[tokio::test]
async fn a_hung_worker_keeps_a_revision_from_being_told_as_enforced() {
    // Fails if a revision counts as enforced once it is sent to the workers, without waiting for their
    // acknowledgement.
    let (rig, member) = ClusterRig::founded("hung-member", &[1]).await;
    apply(&member, 1, DENY, None).await;
    let all = member.wait_enforced(2, Duration::from_secs(3)).await;
    assert!(all[0].result.is_err());
    assert_eq!(rig.node.core.membership.view().enforced, None);
    let probe = rig.node.readyz();
    assert!(probe.problems.iter().any(|p| p.contains("revision 2")), "{:?}", probe.problems);
}

#[tokio::test]
async fn of_commits_that_come_fast_the_newest_is_enforced_in_the_end() {
    // Times out if activation stops at a superseded revision or misses the last one.
    let (rig, member) = ClusterRig::founded("fast", &[]).await;
    for n in 0..300_u32 {
        let text = format!("# {n}\n{}", if n % 2 == 0 { DENY } else { fake::POLICY });
        apply(&member, n + 1, &text, None).await;
        if n % 10 == 0 {
            tokio::task::yield_now().await;
        }
    }
    rig.enforces(Some(301)).await;
}

#[tokio::test]
async fn a_revision_that_nobody_confirmed_gives_way_to_the_one_before() {
    // Fails if only higher revision numbers are activated, so that the rollback never reaches the engines.
    let (rig, member) = ClusterRig::founded("trial", &[]).await;
    let lease = Lease::of(60_000);
    apply(&member, 1, DENY, Some(lease)).await;
    rig.enforces(Some(2)).await;
    member.propose(Command::ExpirePolicy { revision: 2 }, "the cluster", LONG).await.unwrap();
    rig.enforces(Some(1)).await;
    fake::ssh(&rig.node).await;
    assert_eq!(
        rig.node.core.workers.numbers().await.engines().map(|(_, n)| n.counters.created).sum::<u64>(),
        1
    );
}

#[tokio::test]
async fn a_removed_node_denies_everything_and_says_why() {
    // Fails if a removed node keeps its policy and goes on forwarding indefinitely.
    let rig = ClusterRig::new("removed", &[]);
    let first = rig.join_another(fake::POLICY).await;
    rig.enforces(Some(1)).await;
    fake::ssh(&rig.node).await;
    first.remove(NodeId(2), "test", LONG).await.unwrap();
    rig.enforces(None).await;
    fake::ssh(&rig.node).await;
    assert_eq!(rig.drops(DropReason::PolicyRevoked).await, 1);
    let status = rig.node.status().await;
    assert_eq!(status.policy_revision, None);
    assert!(status.degraded.iter().any(|d| d.contains("removed from the cluster")), "{:?}", status.degraded);
    assert!(!rig.node.readyz().ok);
}

#[tokio::test]
async fn a_policy_that_this_node_cannot_compile_is_told_and_the_old_one_stays() {
    // Fails if the old policy is withdrawn, or the new one is reported as enforced.
    let (rig, member) = ClusterRig::founded("strange", &[]).await;
    rig.enforces(Some(1)).await;
    apply(&member, 1, "of_a_later_release = true\n", None).await;
    let said = async {
        while rig.node.core.membership.view().error.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, said).await.unwrap();
    rig.enforces(Some(1)).await;
    let status = rig.node.status().await;
    let told = status.degraded.iter().find(|d| d.contains("revision 2")).expect("not told");
    assert!(told.contains("of_a_later_release"), "{told}");
    apply(&member, 2, DENY, None).await;
    rig.enforces(Some(3)).await;
    assert_eq!(rig.node.core.membership.view().error, None);
}

#[tokio::test]
async fn a_member_that_cannot_enforce_what_was_agreed_leaves_new_flows_to_one_that_does() {
    // Fails if the node refuses new flows although no other node would forward them. Also fails if it never
    // refuses them, and so permits traffic that the newest policy denies.
    let rig = ClusterRig::new("behind", &[]);
    let first = rig.join_another(fake::POLICY).await;
    rig.enforces(Some(1)).await;
    let story = async {
        apply(&first, 1, "of_a_later_release = true\n", None).await;
        while !rig.node.redundancy.is_behind() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fake::fill(&rig.node, 1).await;
        assert_eq!(rig.drops(DropReason::PolicyBehind).await, 0, "nobody else forwards");
        let newest = first.policy().borrow().clone().unwrap();
        first.enforced(newest.revision, newest.sha256);
        for flows in 2.. {
            fake::fill(&rig.node, flows).await;
            if rig.drops(DropReason::PolicyBehind).await > 0 {
                break;
            }
        }
        apply(&first, 2, DENY, None).await;
        rig.enforces(Some(3)).await;
        while rig.node.redundancy.is_behind() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = super::behind::follow_after(&rig.node.core, &rig.node.redundancy, Duration::from_millis(50)) => {}
        done = tokio::time::timeout(LONG, story) => done.unwrap(),
    }
}

#[tokio::test]
async fn a_node_that_joins_takes_the_clusters_policy_and_its_number_there() {
    // Fails if policies are compared by revision number, so that the local revision 1 is mistaken for the
    // cluster's. Also fails if the configured node ID is kept, so that session IDs collide with those of the
    // first member.
    let rig = ClusterRig::new("joins", &[]);
    fake::fill(&rig.node, 1).await;
    let _first = rig.join_another(DENY).await;
    rig.enforces(Some(1)).await;
    assert_eq!((rig.node.name().as_str(), rig.node.id()), ("n2", 2));
    fake::fill(&rig.node, 1).await;
    let (ids, _) = rig.node.core.workers.all(|engine, _| engine.book.config().node_id).await;
    assert!(ids.iter().all(|(_, id)| *id == 2), "{ids:?}");
    let refused = rig.node.reload(false, None).await.unwrap_err().to_string();
    assert!(refused.contains("cluster other") && refused.contains("policy apply"), "{refused}");
}

#[tokio::test]
async fn a_recovery_needs_the_loss_of_the_quorum_and_goes_on_forwarding() {
    // Fails if recovery is allowed while there is a quorum, where a single command would evict healthy
    // members.
    let (rig, member) = ClusterRig::founded("recover", &[]).await;
    fake::admit(&member, "n2", Role::Node).await;
    rig.enforces(Some(1)).await;
    let refused = rig
        .node
        .member_starter
        .recover(&rig.node.core, "test")
        .await
        .err()
        .expect("there is a quorum")
        .to_string();
    assert!(refused.contains("n2"), "{refused}");
    fake::lose_quorum(&member).await;
    let (cluster, generation) = rig.node.member_starter.recover(&rig.node.core, "test").await.unwrap();
    assert_eq!((generation, cluster.state().borrow().members.len()), (2, 1));
    rig.enforces(Some(1)).await;
    apply(&cluster, 1, DENY, None).await;
    rig.enforces(Some(2)).await;
}

#[tokio::test]
async fn without_a_leader_nobody_is_told_that_voters_are_missing() {
    // Fails if the message always blames unreachable voters, even when all three are reachable.
    let (_rig, member) = ClusterRig::founded("leaderless", &[]).await;
    fake::admit(&member, "n2", Role::Node).await;
    fake::admit(&member, "w", Role::Witness).await;
    fake::lose_quorum(&member).await;
    let state = member.state().borrow().clone();
    let mut health = member.health();
    let told = |health: &_| super::report::changes_refused(health, &state).unwrap();
    assert!(told(&health).contains("reaches 1 of 3 voters, but needs 2 (unreachable: n2, w)"));
    health.peers.iter_mut().for_each(|peer| peer.connected = true);
    let why = told(&health);
    assert!(why.contains("but there is no inbound connection from n2 and w yet"), "{why}");
    health.peers.iter_mut().for_each(|peer| peer.connected_from = true);
    let why = told(&health);
    assert!(
        why.contains("no contact with a Raft leader. An election") && !why.contains("but needs"),
        "{why}"
    );
}
