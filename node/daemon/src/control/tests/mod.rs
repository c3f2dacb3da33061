//! Tests the control socket with real engines and the real client.

#[cfg(test)]
mod blocks;
#[cfg(test)]
mod cluster;
#[cfg(test)]
mod groups;
#[cfg(test)]
mod limits;
#[cfg(test)]
mod listing;
#[cfg(test)]
mod membership;
#[cfg(test)]
mod quic;

use super::*;
use crate::fake;
use crate::node::Node;
use crate::report::metrics::MetricsRenderer;
use std::sync::Arc;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::Exit;
use tidegate_api::serve::{ApiListener, serve};
use tidegate_api::*;
use tidegate_sync_net::cluster::LocalClusterMember;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) struct ControlFixture {
    pub(crate) client: ControlClient,
    pub(crate) node: Arc<Node>,
    _tasks: JoinSet<()>,
    _stop: watch::Sender<bool>,
    _socket: ControlSocket,
    /// Declared last, so that it is removed after the other fields are dropped.
    dir: tempfile::TempDir,
}

impl ControlFixture {
    /// Serves a control socket for `node` in `dir`.
    pub(crate) fn from_node(
        dir: tempfile::TempDir,
        node: Arc<Node>,
        mut tasks: JoinSet<()>,
    ) -> ControlFixture {
        let path = dir.path().join("control.sock");
        let mut socket = ControlSocket::bind(&path, false).unwrap();
        let listener = tokio::net::UnixListener::from_std(socket.take_listener().unwrap()).unwrap();
        let (stop, stopping) = watch::channel(false);
        let router = control_router(node.clone(), Arc::new(MetricsRenderer::default()));
        tasks.spawn(serve(ApiListener::Control(listener, None), router, stopping));
        ControlFixture {
            client: ControlClient::new(path),
            node,
            dir,
            _tasks: tasks,
            _stop: stop,
            _socket: socket,
        }
    }

    /// Returns the node's cluster handle. Panics if the node is standalone.
    pub(crate) fn cluster_handle(&self) -> LocalClusterMember {
        self.node.core.membership.cluster().expect("the node is in no cluster")
    }

    pub(crate) async fn new(
        name: &str,
        workers: u16,
        capacity: u32,
        flows: u32,
        hung_workers: &[u16],
    ) -> ControlFixture {
        fixture_and_node(name, workers, capacity, flows, hung_workers).await.0
    }
}

async fn new_fixture(
    name: &str,
    workers: u16,
    capacity: u32,
    flows: u32,
    hung_workers: &[u16],
) -> ControlFixture {
    fixture_and_node(name, workers, capacity, flows, hung_workers).await.0
}

pub(crate) async fn fixture_and_node(
    name: &str,
    workers: u16,
    capacity: u32,
    flows: u32,
    hung_workers: &[u16],
) -> (ControlFixture, Arc<Node>) {
    let dir = fake::create_temp_dir(name);
    let (node, tasks) = fake::build_node(dir.path(), workers, capacity, hung_workers);
    if flows > 0 {
        fake::create_udp_sessions(&node, flows).await;
    }
    (ControlFixture::from_node(dir, node.clone(), tasks), node)
}

pub(crate) async fn list_sessions(
    fixture: &ControlFixture,
    query: &SessionQuery,
) -> (Vec<SessionDetails>, SessionListEnd) {
    let mut lines = fixture.client.open_stream(request::Sessions, query).await.unwrap();
    let mut sessions = Vec::new();
    loop {
        match lines.next_value().await.unwrap().expect("cut off") {
            SessionListLine::Session(s) => sessions.push(*s),
            SessionListLine::End(trailer) => return (sessions, trailer),
        }
    }
}

pub(crate) fn query_with(change: impl FnOnce(&mut SessionQuery)) -> SessionQuery {
    let mut q = SessionQuery::default();
    change(&mut q);
    q
}

#[tokio::test]
async fn j11_every_session_is_listed_exactly_once() {
    // Fails with missing IDs if a scan cursor, a worker or the last chunk is lost, and with duplicates if a
    // scan restarts.
    let fixture = new_fixture("list", 2, 20_000, 9_000, &[]).await;
    let (sessions, trailer) = list_sessions(&fixture, &SessionQuery::default()).await;
    let mut ids: Vec<_> = sessions.iter().map(|s| s.id.clone()).collect();
    ids.sort();
    ids.dedup();
    assert_eq!((ids.len(), trailer.listed_sessions, trailer.unanswered_workers.len()), (9_000, 9_000, 0));
    assert!(sessions.iter().any(|s| s.worker == 0) && sessions.iter().any(|s| s.worker == 1));
    let (limited, trailer) = list_sessions(&fixture, &query_with(|q| q.limit = Some(1_500))).await;
    assert_eq!((limited.len(), trailer.listed_sessions), (1_500, 1_500));
}

#[tokio::test]
async fn j11_session_shows_both_directions_and_timeout() {
    // Fails if the directions are swapped, a name is missing, or seconds and milliseconds are confused.
    let fixture = new_fixture("show", 1, 1_000, 3, &[]).await;
    let (found, _) = list_sessions(&fixture, &query_with(|q| q.source_port = Some("1025".into()))).await;
    assert_eq!(found.len(), 1);
    let query = query_with(|q| q.id = Some(found[0].id.clone()));
    let s: SessionDetails = fixture.client.query(request::Session, &query).await.unwrap();
    assert_eq!((s.protocol.as_str(), s.protocol_number, s.state.as_str()), ("udp", 17, "one_way"));
    assert_eq!((s.from_zone.as_str(), s.to_zone.as_str()), ("outside", "inside"));
    assert_eq!((s.policy_rule.as_str(), s.application.as_deref()), ("outside/inside/in", Some("dns")));
    assert_eq!((s.forward.source.as_str(), s.forward.source_port), ("10.0.1.2", Some(1025)));
    assert_eq!((s.reply.source.as_str(), s.reply.source_port), ("10.1.0.2", Some(53)));
    assert_eq!(
        (s.forward.ingress_port.as_deref(), s.forward.egress_port.as_deref()),
        (Some("outside"), Some("inside"))
    );
    assert_eq!((s.forward.packets, s.forward.bytes, s.reply.packets), (1, 28, 0));
    assert_eq!(s.timeout_s, Some(60.0));
    assert!(s.remaining_s.unwrap() <= 60.0 && s.remaining_s.unwrap() > 0.0);
    assert!(s.forward.tcp.is_none());
    assert_eq!((s.owner_node.as_str(), s.replica_nodes.len()), ("n1", 0));
}

#[tokio::test]
async fn j11_sorted_list_merges_workers_and_counts_matches() {
    // Fails if each worker's results or each scan slice is sorted separately instead of merged.
    let fixture = new_fixture("sorted", 2, 20_000, 9_000, &[]).await;
    let (sessions, trailer) = list_sessions(
        &fixture,
        &query_with(|q| (q.sort, q.limit) = (Some("source-port:desc".into()), Some(2_000))),
    )
    .await;
    let ports: Vec<u16> = sessions.iter().filter_map(|s| s.forward.source_port).collect();
    assert_eq!(ports, (1024 + 7_000..1024 + 9_000).rev().collect::<Vec<u16>>());
    assert_eq!((trailer.listed_sessions, trailer.matching_sessions), (2_000, Some(9_000)));
    let (sessions, trailer) =
        list_sessions(&fixture, &query_with(|q| q.sort = Some("source-port".into()))).await;
    assert_eq!(
        (sessions[0].forward.source_port, trailer.listed_sessions, trailer.matching_sessions),
        (Some(1024), 1_000, Some(9_000))
    );
    let too_many = query_with(|q| (q.sort, q.limit) = (Some("bytes".into()), Some(1 << 40)));
    let refused = fixture.client.open_stream(request::Sessions, &too_many).await.err().unwrap();
    assert!(refused.exit_code == Exit::Usage && refused.message.contains("--limit"), "{refused}");
}

#[tokio::test]
async fn j11_watch_streams_session_events_until_disconnect() {
    // Fails if the filter is ignored, or if the engines keep emitting events after the last watcher has left.
    let (fixture, node) = fixture_and_node("watch", 2, 1_000, 3, &[]).await;
    let tcp = query_with(|q| q.protocol = Some("tcp".into()));
    let mut lines = fixture.client.open_stream(request::WatchSessions, &tcp).await.unwrap();
    let next = async |lines: &mut tidegate_api::client::StreamedLines<WatchLine>| {
        lines.next_value().await.unwrap().expect("cut off")
    };
    let watching = WatchLine::Watching {
        queried_node: "n1".into(),
        watched_nodes: vec!["n1".into()],
        unanswered_workers: vec![],
        unanswered_nodes: vec![],
    };
    assert_eq!(next(&mut lines).await, watching);
    fake::send_ssh_syn(&node).await;
    let WatchLine::Created(created) = next(&mut lines).await else { panic!("not created") };
    assert_eq!((created.source_port, created.destination_port), (Some(50_000), Some(22)));
    assert_eq!(
        (created.policy_rule.as_str(), created.state.as_deref()),
        ("outside/inside/in", Some("syn_sent"))
    );
    // Fails if an empty request, which may be a mistake, clears all sessions.
    let refused = fixture.client.query(request::ClearSessions, &ClearRequest::default()).await;
    assert_eq!(refused.unwrap_err().exit_code, Exit::Usage);
    let request = ClearRequest { confirm_clear_all: true, ..ClearRequest::default() };
    let _: ClearReply = fixture.client.query(request::ClearSessions, &request).await.unwrap();
    let WatchLine::Ended(ended) = next(&mut lines).await else { panic!("not ended") };
    assert_eq!((ended.session_id, ended.end_reason.as_deref()), (created.session_id, Some("cleared")));
    assert_eq!((ended.packets, ended.reply_packets), (1, 0));
    drop(lines);
    // Wait until all engines have stopped emitting session events.
    loop {
        let (watch_states, _) =
            node.core.workers.run_on_all(|engine, _| engine.shard_state.has_session_watcher()).await;
        if watch_states.iter().all(|(_, watched)| !watched) {
            break;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn j10_clear_removes_only_matching_sessions() {
    // Fails if the filter or the preview flag is ignored.
    let fixture = new_fixture("clear", 2, 1_000, 100, &[]).await;
    let port_query = query_with(|q| q.source_port = Some("1024-1033".into()));
    let connection = Some(["10.0.1.2", "1024", "10.1.0.2", "53"].map(str::to_owned));
    let request = ClearRequest {
        query: port_query.clone(),
        preview: true,
        operator_ssh_connection: connection,
        confirm_clear_all: false,
    };
    let preview: ClearReply = fixture.client.query(request::ClearSessions, &request).await.unwrap();
    // The matching session is not TCP, so it cannot be the operator's SSH connection.
    assert_eq!((preview.cleared, preview.operator_ssh_session), (10, None));
    let request = ClearRequest { query: port_query, ..ClearRequest::default() };
    let reply: ClearReply = fixture.client.query(request::ClearSessions, &request).await.unwrap();
    assert_eq!((reply.cleared, reply.nodes.len(), reply.nodes[0].cleared), (10, 1, 10));
    assert_eq!((reply.nodes[0].node.as_str(), reply.nodes[0].node_id), ("n1", 1));
    assert_eq!(list_sessions(&fixture, &SessionQuery::default()).await.1.listed_sessions, 90);
    let summary: SessionSummary =
        fixture.client.query(request::SummarizeSessions, &Default::default()).await.unwrap();
    assert_eq!((summary.in_use, summary.created, summary.ended_by_cause["cleared"]), (90, 100, 10));
    assert_eq!(
        (summary.valid, summary.handshake_pending, summary.denied_by_policy, summary.unicast),
        (90, 0, 0, 90)
    );
    assert_eq!(
        (summary.nodes.len(), summary.nodes[0].in_use, summary.nodes[0].table_capacity),
        (1, 90, 2_000)
    );
    assert_eq!(
        (summary.table_capacity, summary.by_protocol["udp"], summary.by_state["one_way"]),
        (2_000, 90, 90)
    );
    // The clear is recorded as one event that names the requesting user.
    let list: EventList =
        fixture.client.query(request::Events, &EventQuery { since: Some("1h".to_owned()) }).await.unwrap();
    let cleared: Vec<_> = list.events.iter().filter(|event| event.kind == EventKind::Session).collect();
    assert_eq!((cleared.len(), cleared[0].moved_sessions), (1, Some(reply.cleared)), "{cleared:?}");
    assert!(cleared[0].cause.as_ref().is_some_and(|by| by.starts_with("uid ")), "{cleared:?}");
}

#[tokio::test]
async fn j10_preview_names_operator_connection_only_if_matched() {
    // Fails if the lookup ignores the filter (every clear would warn) or the connection's tuple (no clear
    // would warn).
    let (fixture, node) = fixture_and_node("own", 1, 1_000, 10, &[]).await;
    fake::send_ssh_syn(&node).await;
    let connection = ["10.0.1.9", "50000", "10.1.0.2", "22"].map(str::to_owned);
    let preview = |query| ClearRequest {
        query,
        confirm_clear_all: true,
        preview: true,
        operator_ssh_connection: Some(connection.clone()),
    };
    let tcp = preview(query_with(|q| q.protocol = Some("tcp".into())));
    let reply: ClearReply = fixture.client.query(request::ClearSessions, &tcp).await.unwrap();
    let found = reply.operator_ssh_session.expect("the SSH connection");
    assert_eq!(
        (reply.cleared, found.state.as_str(), found.forward.source_port),
        (1, "syn_sent", Some(50_000))
    );
    assert!(found.forward.tcp.is_some());
    let udp = preview(query_with(|q| q.protocol = Some("udp".into())));
    let reply: ClearReply = fixture.client.query(request::ClearSessions, &udp).await.unwrap();
    assert_eq!((reply.cleared, reply.operator_ssh_session), (10, None));
    assert_eq!(list_sessions(&fixture, &SessionQuery::default()).await.1.listed_sessions, 11);
}

#[tokio::test]
async fn invalid_reload_reports_errors_and_changes_nothing() {
    // Fails if the policy is activated before it is validated, or if the diagnostics do not reach the
    // operator.
    let fixture = new_fixture("reload", 1, 1_000, 1, &[]).await;
    let file = fixture.dir.path().join("policy.toml");
    std::fs::write(&file, format!("{}\nnonsense = 1\n", fake::PERMIT_POLICY)).unwrap();
    let failed = fixture.client.query(request::ReloadPolicy, &ReloadRequest::default()).await.unwrap_err();
    assert_eq!(failed.exit_code, Exit::Usage);
    assert!(failed.message.contains("policy.toml:") && failed.message.contains("nonsense"), "{failed}");
    let response: PolicyDetails = fixture.client.query(request::Policy, &Default::default()).await.unwrap();
    assert_eq!((response.revision, response.rules[0].hits), (1, Some(1)));
}

#[tokio::test]
async fn b2_reload_restores_hidden_password_hashes() {
    // Fails if placeholders are not replaced by their hashes. No user could log in after an exported policy
    // was edited and reloaded.
    let fixture = new_fixture("hashes", 1, 1_000, 1, &[]).await;
    let file = fixture.dir.path().join("policy.toml");
    let full_text = format!("{}{}", fake::PERMIT_POLICY, fake::USER_TOML);
    std::fs::write(&file, &full_text).unwrap();
    let _: PolicyReload =
        fixture.client.query(request::ReloadPolicy, &ReloadRequest::default()).await.unwrap();
    let response: PolicyText = fixture.client.query(request::PolicyText, &Default::default()).await.unwrap();
    assert!(!response.text.contains("argon2"), "{}", response.text);
    std::fs::write(&file, format!("{}# edited\n", response.text)).unwrap();
    let reloaded: PolicyReload =
        fixture.client.query(request::ReloadPolicy, &ReloadRequest::default()).await.unwrap();
    assert!(reloaded.warnings.iter().any(|w| w.message.contains("hidden")), "{:?}", reloaded.warnings);
    let active_policy = fixture.node.core.policy.active_policy().unwrap();
    assert_eq!(**active_policy.policy.source_text(), format!("{full_text}# edited\n"));
}

#[tokio::test]
async fn hung_worker_is_reported_and_others_respond() {
    // Fails if the wait for a worker is unbounded, or if a hung worker is silently left out of the totals.
    let fixture = new_fixture("hung", 2, 1_000, 0, &[1]).await;
    let drops: DropsResponse = fixture.client.get(request::Drops).await.unwrap();
    assert_eq!(drops.unanswered_workers, [1]);
    let reasons =
        tidegate_dataplane::drops::DROP_REASON_COUNT + tidegate_workers::dataplane::KERNEL_DROP_REASONS.len();
    // The extra reason counts refused traffic to the node itself.
    assert_eq!(drops.reasons.len(), reasons + 1);
    let status: Status = fixture.client.get(request::Status).await.unwrap();
    assert_eq!((status.workers_alive, status.workers_started), (1, 2));
    assert!(status.degraded_reasons.iter().any(|d| d.contains("worker 1")), "{:?}", status.degraded_reasons);
    let livez = fixture.client.get_text("/livez").await.unwrap_err();
    assert!(livez.message.contains("503"), "{livez}");
}

#[tokio::test]
async fn metrics_include_stalled_worker() {
    // Fails if the numbers are requested from the workers, which would omit the stalled worker's sessions
    // from every total.
    let (fixture, node) = fixture_and_node("still", 2, 1_000, 100, &[]).await;
    let barrier = Arc::new(std::sync::Barrier::new(2));
    let (workers, worker_barrier) = (node.core.workers.clone(), barrier.clone());
    let _stall_task = tokio::spawn(async move {
        let stall = move |_: &mut _, _| {
            worker_barrier.wait();
            worker_barrier.wait();
        };
        workers.run_on_worker(1, stall).await
    });
    let wait_at_barrier = async || {
        let barrier = barrier.clone();
        tokio::task::spawn_blocking(move || barrier.wait()).await.unwrap();
    };
    wait_at_barrier().await;
    let text = fixture.client.get_text("/metrics").await.unwrap();
    let in_use = text.lines().filter_map(|l| l.strip_prefix("tidegate_table_in_use_sessions{worker=\""));
    let in_use: Vec<u64> = in_use.map(|l| l.split_once(' ').unwrap().1.parse().unwrap()).collect();
    assert!(in_use.iter().sum::<u64>() == 100 && in_use.iter().all(|n| *n > 0), "{in_use:?}");
    let status: Status = fixture.client.get(request::Status).await.unwrap();
    assert_eq!(status.table.in_use, 100);
    let drops: DropsResponse = fixture.client.get(request::Drops).await.unwrap();
    assert_eq!(drops.unanswered_workers, [1]);
    let ports: PortList = fixture.client.get(request::Ports).await.unwrap();
    assert_eq!(ports.ports.len(), 2);
    wait_at_barrier().await;
    let drops: DropsResponse = fixture.client.get(request::Drops).await.unwrap();
    assert!(drops.unanswered_workers.is_empty(), "{drops:?}");
}

#[tokio::test]
async fn metrics_are_rendered_with_help_and_values() {
    // An undeclared metric name panics in a debug build, and a metric that is never set is missing from the
    // output.
    let fixture = new_fixture("metrics", 1, 1_000, 5, &[]).await;
    let text = fixture.client.get_text("/metrics").await.unwrap();
    assert!(text.contains("tidegate_table_in_use_sessions{worker=\"0\"} 5"), "{text}");
    assert!(text.contains("# HELP tidegate_sessions_failed_total "), "{text}");
    assert!(text.contains("tidegate_dropped_packets_total{reason=\"table_full\"} 0"), "{text}");
}

/// Like [`request::ClearSessions`], but with an arbitrary JSON request body.
#[derive(Clone, Copy)]
struct UntypedClearRequest;

impl request::ApiRequest for UntypedClearRequest {
    type Request = serde_json::Value;
    type Response = ClearReply;
    const PATH: &'static str = request::ClearSessions::PATH;
    const ENCODING: request::RequestEncoding = request::ClearSessions::ENCODING;
}

#[tokio::test]
async fn oversized_and_unknown_requests_are_rejected() {
    // Without the size limit, a client could make the daemon buffer an arbitrarily large body. Without
    // `deny_unknown_fields`, a misspelt filter would clear all sessions.
    let fixture = new_fixture("bounds", 1, 1_000, 0, &[]).await;
    let big = serde_json::json!({ "query": { "id": "x".repeat(100_000) } });
    assert!(fixture.client.query(UntypedClearRequest, &big).await.is_err());
    let misspelt = serde_json::json!({ "query": { "protokoll": "tcp" } });
    assert!(fixture.client.query(UntypedClearRequest, &misspelt).await.is_err());
    assert!(fixture.client.get_text("/v1/nothing").await.is_err());
    assert!(fixture.client.get_text("/v1/sessions?protokoll=tcp").await.is_err());
}

#[tokio::test]
async fn standalone_dry_run_validates_base_and_timeout() {
    // Fails if a standalone dry run ignores the base revision or the commit-confirm timeout, so that only the
    // real run reveals the mistake.
    let fixture = new_fixture("dry-alone", 1, 1_000, 0, &[]).await;
    let active_revision = fixture.node.core.policy.active_policy().unwrap().policy.revision();
    let dry_run_request = |base, confirm_within_ms| ApplyRequest {
        comment: None,
        file: "p.toml".into(),
        text: fake::PERMIT_POLICY.into(),
        expected_active_revision: Some(base),
        dry_run: true,
        confirm_within_ms,
        allow_lockout: false,
        ..ApplyRequest::default()
    };
    let same: PolicyChangeResponse = fixture
        .client
        .query(request::ApplyPolicy, &dry_run_request(active_revision, Some(5_000)))
        .await
        .unwrap();
    assert!(same.dry_run && same.unchanged);
    let stale_base_error = fixture
        .client
        .query(request::ApplyPolicy, &dry_run_request(active_revision + 1, None))
        .await
        .unwrap_err();
    assert!(stale_base_error.message.contains("policy diff"), "{stale_base_error}");
    let too_short = fixture
        .client
        .query(request::ApplyPolicy, &dry_run_request(active_revision, Some(1)))
        .await
        .unwrap_err();
    assert!(too_short.message.contains("--confirm-within"), "{too_short}");
}
