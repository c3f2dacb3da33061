//! Tests two nodes through their control sockets, with real engines, on-disk Raft stores and QUIC over
//! loopback. Only the network interfaces are fake.

use super::tests::{ControlRig, list, query};
use crate::fake;
use crate::node::Node;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::*;

const DENY: &str = "[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n";
/// A generous timeout that only guards against hangs.
const LONG: Duration = Duration::from_secs(60);

fn rig(name: &str) -> ControlRig {
    rig_with(name).0
}

fn rig_with(name: &str) -> (ControlRig, Arc<Node>) {
    let dir = fake::folder(name);
    let (node, tasks) = fake::node(&dir, 1, 1_000, &[]);
    (ControlRig::serving(dir, node.clone(), tasks), node)
}

/// Creates a cluster on `a` and joins `b` to it.
async fn pair(a: &ControlRig, b: &ControlRig) -> Joined {
    let init = InitRequest { name: "edge".into(), node: Some("fw-1".into()), addresses: here() };
    let _: Joined = a.client.ask(question::InitCluster, &init).await.unwrap();
    let request = TokenRequest { ttl_ms: 60_000, role: "node".into() };
    let created: TokenCreated = a.client.ask(question::CreateToken, &request).await.unwrap();
    let join = JoinRequest { token: created.token, node: Some("fw-2".into()), addresses: here() };
    b.client.ask(question::JoinCluster, &join).await.unwrap()
}

fn here() -> Vec<String> {
    vec!["127.0.0.1:0".to_owned()]
}

impl ControlRig {
    async fn cluster(&self) -> ClusterStatus {
        self.client.get(question::Cluster).await.unwrap()
    }

    async fn until(&self, what: &str, holds: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
        let end = Instant::now() + LONG;
        loop {
            let status = self.cluster().await;
            if holds(&status) {
                return status;
            }
            assert!(Instant::now() < end, "{what}: {status:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_form_a_cluster_and_enforce_what_either_is_told() {
    // Fails if the reply covers only the queried node, if a node applies only its own changes, or if the
    // connection between the nodes is lost.
    let (a, b) = (rig("quic-a"), rig("quic-b"));
    let joined = pair(&a, &b).await;
    assert_eq!((joined.cluster.as_str(), joined.node_id, joined.node.as_str()), ("edge", 2, "fw-2"));
    assert_eq!(joined.policy_revision, Some(1));
    b.until("the policy comes", |s| s.policy.enforced_revision == Some(1)).await;
    let apply = ApplyRequest {
        file: "p.toml".into(),
        text: DENY.into(),
        base: None,
        dry_run: false,
        confirm_within_ms: None,
        yes: false,
    };
    let applied: PolicyApplied = b.client.ask(question::ApplyPolicy, &apply).await.unwrap();
    assert_eq!((applied.revision, applied.unchanged), (2, false));
    let nodes: Vec<_> = applied.nodes.iter().map(|n| (n.node.as_str(), n.enforced)).collect();
    assert_eq!(nodes, [("fw-1", true), ("fw-2", true)], "{applied:?}");
    for rig in [&a, &b] {
        let shown: PolicyShow = rig.client.ask(question::Policy, &Default::default()).await.unwrap();
        assert_eq!((shown.revision, &shown.sha256), (2, &applied.sha256));
        let s = rig.until("both are connected", |s| s.members.iter().all(|m| m.connected)).await;
        let told: Vec<_> =
            s.members.iter().map(|m| (m.node_id, m.votes, m.enforced_revision, m.this_node)).collect();
        let own = s.node_id;
        assert_eq!(told, [(1, true, Some(2), own == 1), (2, false, Some(2), own == 2)]);
        assert!(s.quorum && s.changes_refused.is_none() && s.certificate_remaining_s > 0, "{s:?}");
    }
    let audit: ClusterHistory = a.client.ask(question::ClusterHistory, &Default::default()).await.unwrap();
    assert!(audit.entries.iter().any(|e| e.what == "apply policy" && e.via == "fw-2"), "{audit:?}");
    let removed: Removal = a
        .client
        .ask(question::RemoveMember, &RemoveRequest { node: "fw-2".into(), preview: false })
        .await
        .unwrap();
    assert_eq!(removed.member.node, "fw-2");
    b.until("its policy is withdrawn", |s| {
        s.standing == Standing::Removed && s.policy.enforced_revision.is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_nodes_tell_the_same_events_in_the_same_order() {
    // Fails if the reply covers only the queried node, or lists an event twice because both nodes recorded
    // it.
    let (a, b) = (rig("quic-events-a"), rig("quic-events-b"));
    pair(&a, &b).await;
    let end = Instant::now() + LONG;
    loop {
        let of_a: EventList = a.client.ask(question::Events, &Default::default()).await.unwrap();
        let of_b: EventList = b.client.ask(question::Events, &Default::default()).await.unwrap();
        let joined: Vec<_> = of_a.events.iter().filter(|event| event.what == "joined").collect();
        let is_whole = joined.len() == 1 && joined[0].noted_by.len() == 2;
        if is_whole && of_a == of_b && of_a.unanswered_nodes.is_empty() {
            return;
        }
        assert!(Instant::now() < end, "{of_a:?}\n{of_b:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn j10_j11_whichever_node_is_asked_all_answer_for_what_they_own() {
    // Fails if the reply covers only the queried node, counts replicas, or omits a node's sessions.
    let ((a, first), (b, second)) = (rig_with("quic-all-a"), rig_with("quic-all-b"));
    pair(&a, &b).await;
    for rig in [&a, &b] {
        rig.until("both are connected and enforce", |s| {
            s.policy.enforced_revision == Some(1)
                && s.members.len() == 2
                && s.members.iter().all(|m| m.connected)
        })
        .await;
    }
    fake::fill(&first, 300).await;
    fake::fill(&second, 20).await;
    for rig in [&a, &b] {
        let (sessions, end) = list(rig, &SessionQuery::default()).await;
        assert_eq!((sessions.len(), end.listed, end.unanswered_nodes.len()), (320, 320, 0), "{end:?}");
        let of = |origin: &str| sessions.iter().filter(|s| s.id.starts_with(origin)).count();
        assert_eq!((of("1-"), of("2-")), (300, 20));
        let (few, end) = list(rig, &query(|q| q.limit = Some(310))).await;
        assert_eq!((few.len(), end.listed), (310, 310));
        let sort = query(|q| (q.sort, q.limit) = (Some("source-port:desc".into()), Some(50)));
        let (sorted, end) = list(rig, &sort).await;
        assert_eq!((sorted.len(), end.matched), (50, Some(320)));
        let ports: Vec<_> = sorted.iter().map(|s| s.forward.source_port).collect();
        assert!(ports.is_sorted_by(|x, y| x >= y), "{ports:?}");
        let (one, _) = list(rig, &query(|q| q.node = Some("fw-2".into()))).await;
        assert!(one.len() == 20 && one.iter().all(|s| s.owner == "fw-2"), "{}", one.len());
        let sum: SessionSummary =
            rig.client.ask(question::SummarizeSessions, &Default::default()).await.unwrap();
        let nodes: Vec<_> = sum.nodes.iter().map(|n| (n.node.as_str(), n.valid)).collect();
        assert_eq!((sum.valid, nodes), (320, vec![("fw-1", 300), ("fw-2", 20)]));
        let id = query(|q| q.id = Some(one[0].id.clone()));
        let shown: SessionShow = rig.client.ask(question::Session, &id).await.unwrap();
        assert_eq!((shown.id.as_str(), shown.owner.as_str()), (one[0].id.as_str(), "fw-2"));
    }
    assert_eq!(list(&a, &query(|q| q.local = true)).await.0.len(), 300);
    let mut watch = b.client.follow(question::WatchSessions, &Default::default()).await.unwrap();
    let watching: WatchLine = serde_json::from_slice(&watch.next().await.unwrap().unwrap()).unwrap();
    assert!(matches!(&watching, WatchLine::Watching { nodes, .. } if nodes.len() == 2), "{watching:?}");
    let request =
        ClearRequest { query: query(|q| q.source_port = Some("1024-1033".into())), ..Default::default() };
    let cleared: ClearReply = b.client.ask(question::ClearSessions, &request).await.unwrap();
    let nodes: Vec<_> = cleared.nodes.iter().map(|n| (n.node.as_str(), n.cleared)).collect();
    assert_eq!((cleared.cleared, nodes), (20, vec![("fw-1", 10), ("fw-2", 10)]));
    assert_eq!(list(&a, &SessionQuery::default()).await.0.len(), 300);
}
