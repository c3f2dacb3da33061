//! Tests the control socket with real engines and the real client.

use super::*;
use crate::fake;
use crate::node::Node;
use crate::report::metrics::MetricsRenderer;
use std::path::PathBuf;
use std::sync::Arc;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::Exit;
use tidegate_api::serve::{Listener, serve};
use tidegate_api::*;
use tidegate_sync_net::cluster::Cluster;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) struct ControlRig {
    pub(super) client: ControlClient,
    pub(super) node: Arc<Node>,
    dir: PathBuf,
    _tasks: JoinSet<()>,
    _stop: watch::Sender<bool>,
    _socket: ControlSocket,
}

impl std::ops::Drop for ControlRig {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl ControlRig {
    /// Serves a control socket for `node` in `dir`.
    pub(super) fn serving(dir: PathBuf, node: Arc<Node>, mut tasks: JoinSet<()>) -> ControlRig {
        let path = dir.join("control.sock");
        let mut socket = ControlSocket::bind(&path, false).unwrap();
        let listener = tokio::net::UnixListener::from_std(socket.take_listener().unwrap()).unwrap();
        let (stop, stopping) = watch::channel(false);
        let router = control_router(node.clone(), Arc::new(MetricsRenderer::default()));
        tasks.spawn(serve(Listener::Control(listener, None), router, stopping));
        ControlRig {
            client: ControlClient::new(path),
            node,
            dir,
            _tasks: tasks,
            _stop: stop,
            _socket: socket,
        }
    }

    /// Returns the node's cluster handle. Panics if the node is standalone.
    pub(super) fn member(&self) -> Cluster {
        self.node.core.membership.cluster().expect("the node is in no cluster")
    }

    pub(super) async fn new(name: &str, workers: u16, capacity: u32, flows: u32, hung: &[u16]) -> ControlRig {
        rig_with(name, workers, capacity, flows, hung).await.0
    }
}

async fn rig(name: &str, workers: u16, capacity: u32, flows: u32, hung: &[u16]) -> ControlRig {
    rig_with(name, workers, capacity, flows, hung).await.0
}

async fn rig_with(
    name: &str,
    workers: u16,
    capacity: u32,
    flows: u32,
    hung: &[u16],
) -> (ControlRig, Arc<Node>) {
    let dir = fake::folder(name);
    let (node, tasks) = fake::node(&dir, workers, capacity, hung);
    if flows > 0 {
        fake::fill(&node, flows).await;
    }
    (ControlRig::serving(dir, node.clone(), tasks), node)
}

pub(super) async fn list(rig: &ControlRig, query: &SessionQuery) -> (Vec<SessionShow>, ListEnd) {
    let mut lines = rig.client.follow(question::Sessions, query).await.unwrap();
    let mut sessions = Vec::new();
    loop {
        match lines.next_value().await.unwrap().expect("cut off") {
            ListLine::Session(s) => sessions.push(*s),
            ListLine::End(end) => return (sessions, end),
        }
    }
}

pub(super) fn query(change: impl FnOnce(&mut SessionQuery)) -> SessionQuery {
    let mut q = SessionQuery::default();
    change(&mut q);
    q
}

#[tokio::test]
async fn j11_every_session_is_listed_once_across_slices_and_workers() {
    // Fails with missing IDs if a scan cursor, a worker or the last chunk is lost, and with duplicates if a
    // scan restarts.
    let rig = rig("list", 2, 20_000, 9_000, &[]).await;
    let (sessions, end) = list(&rig, &SessionQuery::default()).await;
    let mut ids: Vec<_> = sessions.iter().map(|s| s.id.clone()).collect();
    ids.sort();
    ids.dedup();
    assert_eq!((ids.len(), end.listed, end.unanswered_workers.len()), (9_000, 9_000, 0));
    assert!(sessions.iter().any(|s| s.worker == 0) && sessions.iter().any(|s| s.worker == 1));
    let (few, end) = list(&rig, &query(|q| q.limit = Some(1_500))).await;
    assert_eq!((few.len(), end.listed), (1_500, 1_500));
}

#[tokio::test]
async fn j11_a_session_shows_both_wings_its_timeout_and_what_set_it() {
    // Fails if the directions are swapped, a name is missing, or seconds and milliseconds are confused.
    let rig = rig("show", 1, 1_000, 3, &[]).await;
    let (found, _) = list(&rig, &query(|q| q.source_port = Some("1025".into()))).await;
    assert_eq!(found.len(), 1);
    let query = query(|q| q.id = Some(found[0].id.clone()));
    let s: SessionShow = rig.client.ask(question::Session, &query).await.unwrap();
    assert_eq!((s.protocol.as_str(), s.protocol_number, s.state.as_str()), ("udp", 17, "one_way"));
    assert_eq!((s.from_zone.as_str(), s.to_zone.as_str()), ("outside", "inside"));
    assert_eq!((s.policy.as_str(), s.application.as_deref()), ("outside/inside/in", Some("dns")));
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
    assert_eq!((s.owner.as_str(), s.replicas.len()), ("n1", 0));
}

#[tokio::test]
async fn j11_a_sorted_list_is_the_first_of_all_workers_and_says_what_it_left_out() {
    // Fails if each worker's results or each scan slice is sorted separately instead of merged.
    let rig = rig("sorted", 2, 20_000, 9_000, &[]).await;
    let (sessions, end) =
        list(&rig, &query(|q| (q.sort, q.limit) = (Some("source-port:desc".into()), Some(2_000)))).await;
    let ports: Vec<u16> = sessions.iter().filter_map(|s| s.forward.source_port).collect();
    assert_eq!(ports, (1024 + 7_000..1024 + 9_000).rev().collect::<Vec<u16>>());
    assert_eq!((end.listed, end.matched), (2_000, Some(9_000)));
    let (sessions, end) = list(&rig, &query(|q| q.sort = Some("source-port".into()))).await;
    assert_eq!((sessions[0].forward.source_port, end.listed, end.matched), (Some(1024), 1_000, Some(9_000)));
    let too_many = query(|q| (q.sort, q.limit) = (Some("bytes".into()), Some(1 << 40)));
    let refused = rig.client.follow(question::Sessions, &too_many).await.err().unwrap();
    assert!(refused.exit == Exit::Usage && refused.message.contains("--limit"), "{refused}");
}

#[tokio::test]
async fn j11_watch_tells_of_births_and_ends_and_the_engines_stop_when_nobody_listens() {
    // Fails if the filter is ignored, or if the engines keep emitting events after the last watcher has left.
    let (rig, node) = rig_with("watch", 2, 1_000, 3, &[]).await;
    let tcp = query(|q| q.protocol = Some("tcp".into()));
    let mut lines = rig.client.follow(question::WatchSessions, &tcp).await.unwrap();
    let next = async |lines: &mut tidegate_api::client::StreamedLines<WatchLine>| {
        lines.next_value().await.unwrap().expect("cut off")
    };
    let watching = WatchLine::Watching {
        node: "n1".into(),
        nodes: vec!["n1".into()],
        unanswered_workers: vec![],
        unanswered_nodes: vec![],
    };
    assert_eq!(next(&mut lines).await, watching);
    fake::ssh(&node).await;
    let WatchLine::Created(created) = next(&mut lines).await else { panic!("not created") };
    assert_eq!((created.source_port, created.destination_port), (Some(50_000), Some(22)));
    assert_eq!((created.policy.as_str(), created.state.as_deref()), ("outside/inside/in", Some("syn_sent")));
    // Fails if an empty request, which may be a mistake, clears all sessions.
    let refused = rig.client.ask(question::ClearSessions, &ClearRequest::default()).await;
    assert_eq!(refused.unwrap_err().exit, Exit::Usage);
    let ask = ClearRequest { all: true, ..ClearRequest::default() };
    let _: ClearReply = rig.client.ask(question::ClearSessions, &ask).await.unwrap();
    let WatchLine::Ended(ended) = next(&mut lines).await else { panic!("not ended") };
    assert_eq!((ended.id, ended.reason.as_deref()), (created.id, Some("cleared")));
    assert_eq!((ended.packets, ended.reply_packets), (1, 0));
    drop(lines);
    // Wait until all engines have stopped emitting session events.
    loop {
        let (telling, _) = node.core.workers.all(|engine, _| engine.book.is_watched()).await;
        if telling.iter().all(|(_, watched)| !watched) {
            break;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn j10_clear_takes_what_the_filter_means_and_nothing_else() {
    // Fails if the filter or the preview flag is ignored.
    let rig = rig("clear", 2, 1_000, 100, &[]).await;
    let some = query(|q| q.source_port = Some("1024-1033".into()));
    let own = Some(["10.0.1.2", "1024", "10.1.0.2", "53"].map(str::to_owned));
    let ask = ClearRequest { query: some.clone(), preview: true, own_connection: own, all: false };
    let preview: ClearReply = rig.client.ask(question::ClearSessions, &ask).await.unwrap();
    // The matching session is not TCP, so it cannot be the operator's SSH connection.
    assert_eq!((preview.cleared, preview.own_connection), (10, None));
    let ask = ClearRequest { query: some, ..ClearRequest::default() };
    let reply: ClearReply = rig.client.ask(question::ClearSessions, &ask).await.unwrap();
    assert_eq!((reply.cleared, reply.nodes.len(), reply.nodes[0].cleared), (10, 1, 10));
    assert_eq!((reply.nodes[0].node.as_str(), reply.nodes[0].node_id), ("n1", 1));
    assert_eq!(list(&rig, &SessionQuery::default()).await.1.listed, 90);
    let summary: SessionSummary =
        rig.client.ask(question::SummarizeSessions, &Default::default()).await.unwrap();
    assert_eq!((summary.in_use, summary.created, summary.ended["cleared"]), (90, 100, 10));
    assert_eq!((summary.valid, summary.pending, summary.in_drop, summary.unicast), (90, 0, 0, 90));
    assert_eq!((summary.nodes.len(), summary.nodes[0].in_use, summary.nodes[0].maximum), (1, 90, 2_000));
    assert_eq!((summary.maximum, summary.by_protocol["udp"], summary.by_state["one_way"]), (2_000, 90, 90));
    // The clear is recorded as one event that names the requesting user.
    let list: EventList =
        rig.client.ask(question::Events, &EventQuery { since: Some("1h".to_owned()) }).await.unwrap();
    let cleared: Vec<_> = list.events.iter().filter(|event| event.kind == EventKind::Session).collect();
    assert_eq!((cleared.len(), cleared[0].sessions), (1, Some(reply.cleared)), "{cleared:?}");
    assert!(cleared[0].cause.as_ref().is_some_and(|by| by.starts_with("uid ")), "{cleared:?}");
}

#[tokio::test]
async fn j10_the_operators_own_connection_is_named_only_when_it_would_go() {
    // Fails if the lookup ignores the filter (every clear would warn) or the connection's tuple (no clear
    // would warn).
    let (rig, node) = rig_with("own", 1, 1_000, 10, &[]).await;
    fake::ssh(&node).await;
    let own = ["10.0.1.9", "50000", "10.1.0.2", "22"].map(str::to_owned);
    let preview = |query| ClearRequest { query, all: true, preview: true, own_connection: Some(own.clone()) };
    let tcp = preview(query(|q| q.protocol = Some("tcp".into())));
    let reply: ClearReply = rig.client.ask(question::ClearSessions, &tcp).await.unwrap();
    let found = reply.own_connection.expect("the SSH connection");
    assert_eq!(
        (reply.cleared, found.state.as_str(), found.forward.source_port),
        (1, "syn_sent", Some(50_000))
    );
    assert!(found.forward.tcp.is_some());
    let udp = preview(query(|q| q.protocol = Some("udp".into())));
    let reply: ClearReply = rig.client.ask(question::ClearSessions, &udp).await.unwrap();
    assert_eq!((reply.cleared, reply.own_connection), (10, None));
    assert_eq!(list(&rig, &SessionQuery::default()).await.1.listed, 11);
}

#[tokio::test]
async fn a_reload_with_errors_changes_nothing_and_says_what_is_wrong() {
    // Fails if the policy is activated before it is validated, or if the diagnostics do not reach the
    // operator.
    let rig = rig("reload", 1, 1_000, 1, &[]).await;
    let file = rig.dir.join("policy.toml");
    std::fs::write(&file, format!("{}\nnonsense = 1\n", fake::POLICY)).unwrap();
    let failed = rig.client.ask(question::ReloadPolicy, &ReloadRequest::default()).await.unwrap_err();
    assert_eq!(failed.exit, Exit::Usage);
    assert!(failed.message.contains("policy.toml:") && failed.message.contains("nonsense"), "{failed}");
    let shown: PolicyShow = rig.client.ask(question::Policy, &Default::default()).await.unwrap();
    assert_eq!((shown.revision, shown.rules[0].hits), (1, Some(1)));
}

#[tokio::test]
async fn b2_a_reload_keeps_hashes_that_are_hidden_in_the_file() {
    // Fails if placeholders are not replaced by their hashes. No user could log in after an exported policy
    // was edited and reloaded.
    let rig = rig("hashes", 1, 1_000, 1, &[]).await;
    let file = rig.dir.join("policy.toml");
    let whole = format!("{}{}", fake::POLICY, fake::USER);
    std::fs::write(&file, &whole).unwrap();
    let _: PolicyReload = rig.client.ask(question::ReloadPolicy, &ReloadRequest::default()).await.unwrap();
    let shown: PolicyText = rig.client.ask(question::PolicyText, &Default::default()).await.unwrap();
    assert!(!shown.text.contains("argon2"), "{}", shown.text);
    std::fs::write(&file, format!("{}# edited\n", shown.text)).unwrap();
    let reloaded: PolicyReload =
        rig.client.ask(question::ReloadPolicy, &ReloadRequest::default()).await.unwrap();
    assert!(reloaded.warnings.iter().any(|w| w.message.contains("hidden")), "{:?}", reloaded.warnings);
    let in_force = rig.node.core.policy.current().unwrap();
    assert_eq!(**in_force.policy.source_text(), format!("{whole}# edited\n"));
}

#[tokio::test]
async fn hung_workers_are_named_and_the_rest_answers() {
    // Fails if the wait for a worker is unbounded, or if a hung worker is silently left out of the totals.
    let rig = rig("hung", 2, 1_000, 0, &[1]).await;
    let drops: Drops = rig.client.get(question::Drops).await.unwrap();
    assert_eq!(drops.unanswered_workers, [1]);
    let reasons = tidegate_dataplane::drops::DROP_REASONS + tidegate_workers::dataplane::LOST_BELOW.len();
    // The extra reason counts refused traffic to the node itself.
    assert_eq!(drops.reasons.len(), reasons + 1);
    let status: Status = rig.client.get(question::Status).await.unwrap();
    assert_eq!((status.workers_alive, status.workers_started), (1, 2));
    assert!(status.degraded.iter().any(|d| d.contains("worker 1")), "{:?}", status.degraded);
    let livez = rig.client.text("/livez").await.unwrap_err();
    assert!(livez.message.contains("503"), "{livez}");
}

#[tokio::test]
async fn numbers_are_there_while_a_worker_stands_still() {
    // Fails if the numbers are requested from the workers, which would omit the stalled worker's sessions
    // from every total.
    let (rig, node) = rig_with("still", 2, 1_000, 100, &[]).await;
    let gate = Arc::new(std::sync::Barrier::new(2));
    let (workers, worker) = (node.core.workers.clone(), gate.clone());
    let _standing = tokio::spawn(async move {
        let stand_still = move |_: &mut _, _| {
            worker.wait();
            worker.wait();
        };
        workers.call(1, stand_still).await
    });
    let pass = async || {
        let gate = gate.clone();
        tokio::task::spawn_blocking(move || gate.wait()).await.unwrap();
    };
    pass().await;
    let text = rig.client.text("/metrics").await.unwrap();
    let in_use = text.lines().filter_map(|l| l.strip_prefix("tidegate_table_in_use_sessions{worker=\""));
    let in_use: Vec<u64> = in_use.map(|l| l.split_once(' ').unwrap().1.parse().unwrap()).collect();
    assert!(in_use.iter().sum::<u64>() == 100 && in_use.iter().all(|n| *n > 0), "{in_use:?}");
    let status: Status = rig.client.get(question::Status).await.unwrap();
    assert_eq!(status.table.in_use, 100);
    let drops: Drops = rig.client.get(question::Drops).await.unwrap();
    assert_eq!(drops.unanswered_workers, [1]);
    let ports: PortList = rig.client.get(question::Ports).await.unwrap();
    assert_eq!(ports.ports.len(), 2);
    pass().await;
    let drops: Drops = rig.client.get(question::Drops).await.unwrap();
    assert!(drops.unanswered_workers.is_empty(), "{drops:?}");
}

#[tokio::test]
async fn metrics_are_rendered_with_help_and_values() {
    // An undeclared metric name panics in a debug build, and a metric that is never set is missing from the
    // output.
    let rig = rig("metrics", 1, 1_000, 5, &[]).await;
    let text = rig.client.text("/metrics").await.unwrap();
    assert!(text.contains("tidegate_table_in_use_sessions{worker=\"0\"} 5"), "{text}");
    assert!(text.contains("# HELP tidegate_sessions_failed_total "), "{text}");
    assert!(text.contains("tidegate_dropped_packets_total{reason=\"table_full\"} 0"), "{text}");
}

/// Like [`question::ClearSessions`], but with an arbitrary JSON request body.
#[derive(Clone, Copy)]
struct AnyClear;

impl question::Question for AnyClear {
    type Request = serde_json::Value;
    type Answer = ClearReply;
    const PATH: &'static str = question::ClearSessions::PATH;
    const SENT: question::Sent = question::ClearSessions::SENT;
}

#[tokio::test]
async fn requests_are_bounded_and_unknown_ones_refused() {
    // Without the size limit, a client could make the daemon buffer an arbitrarily large body. Without
    // `deny_unknown_fields`, a misspelt filter would clear all sessions.
    let rig = rig("bounds", 1, 1_000, 0, &[]).await;
    let big = serde_json::json!({ "query": { "id": "x".repeat(100_000) } });
    assert!(rig.client.ask(AnyClear, &big).await.is_err());
    let misspelt = serde_json::json!({ "query": { "protokoll": "tcp" } });
    assert!(rig.client.ask(AnyClear, &misspelt).await.is_err());
    assert!(rig.client.text("/v1/nothing").await.is_err());
    assert!(rig.client.text("/v1/sessions?protokoll=tcp").await.is_err());
}

#[tokio::test]
async fn a_dry_run_in_no_cluster_heeds_what_it_is_asked_with() {
    // Fails if a standalone dry run ignores the base revision or the commit-confirm timeout, so that only the
    // real run reveals the mistake.
    let rig = rig("dry-alone", 1, 1_000, 0, &[]).await;
    let now = rig.node.core.policy.current().unwrap().policy.revision();
    let ask = |base, confirm_within_ms| ApplyRequest {
        file: "p.toml".into(),
        text: fake::POLICY.into(),
        base: Some(base),
        dry_run: true,
        confirm_within_ms,
        yes: false,
    };
    let same: PolicyApplied = rig.client.ask(question::ApplyPolicy, &ask(now, Some(5_000))).await.unwrap();
    assert!(same.dry_run && same.unchanged);
    let moved = rig.client.ask(question::ApplyPolicy, &ask(now + 1, None)).await.unwrap_err();
    assert!(moved.message.contains("policy diff"), "{moved}");
    let too_short = rig.client.ask(question::ApplyPolicy, &ask(now, Some(1))).await.unwrap_err();
    assert!(too_short.message.contains("--confirm-within"), "{too_short}");
}
