//! Tests two nodes through their control sockets, with real engines, on-disk Raft stores and QUIC over
//! loopback. Only the network interfaces are fake.

use super::{ControlFixture, list_sessions, query_with};
use crate::fake;
use crate::node::Node;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::*;

const DENY_ALL_POLICY: &str =
    "[[zone]]\nname = \"outside\"\nservices = ['any']\n[[zone]]\nname = \"inside\"\nservices = ['any']\n";
/// A generous timeout that only guards against hangs.
const TEST_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn new_fixture(name: &str) -> ControlFixture {
    fixture_and_node(name).0
}

fn fixture_and_node(name: &str) -> (ControlFixture, Arc<Node>) {
    let dir = fake::create_temp_dir(name);
    let (node, tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
    (ControlFixture::from_node(dir, node.clone(), tasks), node)
}

/// Creates a cluster on `a` and joins `b` to it.
async fn form_cluster(a: &ControlFixture, b: &ControlFixture) -> JoinResponse {
    let init = InitRequest {
        cluster_name: "edge".into(),
        node: Some("fw-1".into()),
        addresses: loopback_addresses(),
        if_needed: false,
    };
    let _: JoinResponse = a.client.query(request::InitCluster, &init).await.unwrap();
    let request = TokenRequest { ttl_ms: 60_000, role: "node".into() };
    let created: CreatedToken = a.client.query(request::CreateToken, &request).await.unwrap();
    let join = JoinRequest {
        token: created.token,
        node: Some("fw-2".into()),
        addresses: loopback_addresses(),
        if_needed: false,
        discard_lists: false,
    };
    b.client.query(request::JoinCluster, &join).await.unwrap()
}

fn loopback_addresses() -> Vec<String> {
    vec!["127.0.0.1:0".to_owned()]
}

impl ControlFixture {
    async fn cluster_status(&self) -> ClusterStatus {
        self.client.get(request::Cluster).await.unwrap()
    }

    async fn wait_for_status(
        &self,
        description: &str,
        condition: impl Fn(&ClusterStatus) -> bool,
    ) -> ClusterStatus {
        let deadline = Instant::now() + TEST_WAIT_TIMEOUT;
        loop {
            let status = self.cluster_status().await;
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "{description}: {status:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_applied_on_one_node_reaches_both() {
    // Fails if the reply covers only the queried node, if a node applies only its own changes, or if the
    // connection between the nodes is lost.
    let (a, b) = (new_fixture("quic-a"), new_fixture("quic-b"));
    let joined = form_cluster(&a, &b).await;
    assert_eq!((joined.cluster.as_str(), joined.node_id, joined.node.as_str()), ("edge", 2, "fw-2"));
    assert_eq!(joined.policy_revision, Some(1));
    b.wait_for_status("the policy comes", |s| s.policy.enforced_revision == Some(1)).await;
    let apply = ApplyRequest {
        comment: None,
        file: "p.toml".into(),
        text: DENY_ALL_POLICY.into(),
        expected_active_revision: None,
        dry_run: false,
        confirm_within_ms: None,
        allow_lockout: false,
        ..ApplyRequest::default()
    };
    let applied: PolicyChangeResponse = b.client.query(request::ApplyPolicy, &apply).await.unwrap();
    assert_eq!((applied.revision, applied.unchanged), (2, false));
    let nodes: Vec<_> = applied.nodes.iter().map(|n| (n.node.as_str(), n.enforces_revision)).collect();
    assert_eq!(nodes, [("fw-1", true), ("fw-2", true)], "{applied:?}");
    for fixture in [&a, &b] {
        let details: PolicyDetails =
            fixture.client.query(request::Policy, &Default::default()).await.unwrap();
        assert_eq!((details.revision, &details.sha256), (2, &applied.sha256));
        let s =
            fixture.wait_for_status("both are connected", |s| s.members.iter().all(|m| m.connected)).await;
        let members: Vec<_> =
            s.members.iter().map(|m| (m.node_id, m.is_voter, m.enforced_revision, m.is_this_node)).collect();
        let local_id = s.node_id;
        assert_eq!(members, [(1, true, Some(2), local_id == 1), (2, false, Some(2), local_id == 2)]);
        assert!(s.has_quorum && s.change_refusal_reason.is_none() && s.certificate_remaining_s > 0, "{s:?}");
    }
    let audit: ClusterHistory = a.client.query(request::ClusterHistory, &Default::default()).await.unwrap();
    assert!(
        audit.entries.iter().any(|e| e.description == "apply policy" && e.receiving_node == "fw-2"),
        "{audit:?}"
    );
    let removed: RemoveResponse = a
        .client
        .query(request::RemoveMember, &RemoveRequest { node: "fw-2".into(), preview: false })
        .await
        .unwrap();
    assert_eq!(removed.member.node, "fw-2");
    b.wait_for_status("its policy is withdrawn", |s| {
        s.membership == MembershipStatus::Removed && s.policy.enforced_revision.is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_nodes_list_identical_event_timeline() {
    // Fails if the reply covers only the queried node, or lists an event twice because both nodes recorded
    // it.
    let (a, b) = (new_fixture("quic-events-a"), new_fixture("quic-events-b"));
    form_cluster(&a, &b).await;
    let deadline = Instant::now() + TEST_WAIT_TIMEOUT;
    loop {
        let events_a: EventList = a.client.query(request::Events, &Default::default()).await.unwrap();
        let events_b: EventList = b.client.query(request::Events, &Default::default()).await.unwrap();
        let joined: Vec<_> = events_a.events.iter().filter(|event| event.event_type == "joined").collect();
        let is_merged = joined.len() == 1 && joined[0].recorded_by.len() == 2;
        if is_merged && events_a == events_b && events_a.unanswered_nodes.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{events_a:?}\n{events_b:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn j10_j11_session_commands_cover_all_nodes() {
    // Fails if the reply covers only the queried node, counts replicas, or omits a node's sessions.
    let ((a, first), (b, second)) = (fixture_and_node("quic-all-a"), fixture_and_node("quic-all-b"));
    form_cluster(&a, &b).await;
    for fixture in [&a, &b] {
        fixture
            .wait_for_status("both are connected and enforce", |s| {
                s.policy.enforced_revision == Some(1)
                    && s.members.len() == 2
                    && s.members.iter().all(|m| m.connected)
            })
            .await;
    }
    fake::create_udp_sessions(&first, 300).await;
    fake::create_udp_sessions(&second, 20).await;
    for fixture in [&a, &b] {
        let (sessions, trailer) = list_sessions(fixture, &SessionQuery::default()).await;
        assert_eq!(
            (sessions.len(), trailer.listed_sessions, trailer.unanswered_nodes.len()),
            (320, 320, 0),
            "{trailer:?}"
        );
        assert_eq!(super::listing::compare_rows_with_details(fixture, &SessionQuery::default()).await, 320);
        let count_from = |origin: &str| sessions.iter().filter(|s| s.id.starts_with(origin)).count();
        assert_eq!((count_from("1-"), count_from("2-")), (300, 20));
        let (limited, trailer) = list_sessions(fixture, &query_with(|q| q.limit = Some(310))).await;
        assert_eq!((limited.len(), trailer.listed_sessions), (310, 310));
        let sort = query_with(|q| (q.sort, q.limit) = (Some("source-port:desc".into()), Some(50)));
        let (sorted, trailer) = list_sessions(fixture, &sort).await;
        assert_eq!((sorted.len(), trailer.matching_sessions), (50, Some(320)));
        let ports: Vec<_> = sorted.iter().map(|s| s.forward.source_port).collect();
        assert!(ports.is_sorted_by(|x, y| x >= y), "{ports:?}");
        let (node_sessions, _) = list_sessions(fixture, &query_with(|q| q.node = Some("fw-2".into()))).await;
        assert!(
            node_sessions.len() == 20 && node_sessions.iter().all(|s| s.owner_node == "fw-2"),
            "{}",
            node_sessions.len()
        );
        let summary: SessionSummary =
            fixture.client.query(request::SummarizeSessions, &Default::default()).await.unwrap();
        let nodes: Vec<_> = summary.nodes.iter().map(|n| (n.node.as_str(), n.valid)).collect();
        assert_eq!((summary.valid, nodes), (320, vec![("fw-1", 300), ("fw-2", 20)]));
        let id = query_with(|q| q.id = Some(node_sessions[0].id.clone()));
        let details: SessionDetails = fixture.client.query(request::Session, &id).await.unwrap();
        assert_eq!(
            (details.id.as_str(), details.owner_node.as_str()),
            (node_sessions[0].id.as_str(), "fw-2")
        );
    }
    assert_eq!(list_sessions(&a, &query_with(|q| q.local_table_only = true)).await.0.len(), 300);
    let mut watch = b.client.open_stream(request::WatchSessions, &Default::default()).await.unwrap();
    let watching: WatchLine = serde_json::from_slice(&watch.next_line().await.unwrap().unwrap()).unwrap();
    assert!(
        matches!(&watching, WatchLine::Watching { watched_nodes: nodes, .. } if nodes.len() == 2),
        "{watching:?}"
    );
    let request = ClearRequest {
        query: query_with(|q| q.source_port = Some("1024-1033".into())),
        ..Default::default()
    };
    let cleared: ClearReply = b.client.query(request::ClearSessions, &request).await.unwrap();
    let nodes: Vec<_> = cleared.nodes.iter().map(|n| (n.node.as_str(), n.cleared)).collect();
    assert_eq!((cleared.cleared, nodes), (20, vec![("fw-1", 10), ("fw-2", 10)]));
    assert_eq!(list_sessions(&a, &SessionQuery::default()).await.0.len(), 300);
}
