use super::merge::merge_events;
use super::parse_time_ms;
use crate::control::tests::ControlFixture;
use crate::fake;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tidegate_api::exit::Exit;
use tidegate_api::*;
use tidegate_sync::cluster::{Command, NodeId, Outcome, Role};

/// A generous timeout that only guards against hangs.
const TEST_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn test_event(node: u16, at_unix_ms: u64, number: u64, dedup_key: Option<&str>) -> EventInfo {
    let dedup_key = dedup_key.map(str::to_owned);
    EventInfo {
        node: format!("fw-{node}"),
        node_id: node,
        at_unix_ms,
        sequence_number: number,
        dedup_key,
        ..EventInfo::default()
    }
}

#[test]
fn merge_sorts_events_and_removes_duplicates() {
    // Fails if the nodes' events are concatenated instead of sorted, or if shared events are not merged.
    let events = vec![
        test_event(1, 10, 1, None),
        test_event(1, 30, 2, Some("policy 2")),
        test_event(1, 30, 3, None),
        test_event(2, 20, 1, None),
        test_event(2, 25, 2, Some("policy 2")),
        test_event(2, 30, 9, None),
        test_event(2, 40, 10, Some("policy 3")),
    ];
    let timeline = merge_events(events);
    let order: Vec<_> = timeline.iter().map(|event| (event.node_id, event.sequence_number)).collect();
    assert_eq!(order, [(1, 1), (2, 1), (2, 2), (1, 3), (2, 9), (2, 10)]);
    let recorded_by: Vec<_> = timeline.iter().map(|event| event.recorded_by.join(" ")).collect();
    assert_eq!(recorded_by, ["fw-1", "fw-2", "fw-2 fw-1", "fw-1", "fw-2", "fw-2"]);
}

#[test]
fn time_parses_as_duration_or_timestamp() {
    // Fails if seconds and milliseconds are confused, or if a time before 1970 is an error.
    let now = UNIX_EPOCH + Duration::from_secs(1_000_000);
    for (text, ms) in [
        ("60", Some(999_940_000)),
        ("2h 5s", Some(992_795_000)),
        ("99years", Some(0)),
        ("1970-01-02T00:00:00Z", Some(86_400_000)),
        ("1970-01-02 00:00:01", Some(86_401_000)),
        ("1970-01-02T01:00:00+01:00", Some(86_400_000)),
        ("1970-01-02 01:00-01:00", Some(93_600_000)),
        ("yesterday", None),
        ("-5m", None),
        ("", None),
    ] {
        assert_eq!(parse_time_ms(text, now), ms, "{text}");
    }
}

/// Starts a single-node cluster.
async fn single_node_cluster(name: &str) -> ControlFixture {
    let fixture = ControlFixture::new(name, 1, 1_000, 0, &[]).await;
    let init = InitRequest {
        cluster_name: "edge".into(),
        node: None,
        addresses: vec!["127.0.0.1:0".into()],
        if_needed: false,
    };
    let _: JoinResponse = fixture.client.query(request::InitCluster, &init).await.unwrap();
    fake::wait_for_quorum(&fixture.cluster_handle()).await;
    fixture
}

#[tokio::test]
async fn list_shows_cluster_events_and_unresponsive_nodes() {
    // Fails if the wording of an audit entry changes so that it no longer produces an event, or if an
    // unresponsive node goes unreported, which makes a partial list look complete.
    let fixture = single_node_cluster("events-list").await;
    let cluster = fixture.cluster_handle();
    fake::admit_unresponsive_member(&cluster, "n2", Role::Node).await;
    fake::admit_unresponsive_member(&cluster, "n3", Role::Witness).await;
    let unread_socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addresses = vec![unread_socket.local_addr().unwrap()];
    for (command, by) in [
        (Command::SetVoters { voters: [NodeId(1)].into() }, "the cluster"),
        (Command::SetMemberAddresses { node: NodeId(3), addresses }, "n3"),
        (Command::RemoveMember { node: NodeId(3) }, "uid 0"),
    ] {
        assert_eq!(cluster.propose(command, by, TEST_WAIT_TIMEOUT).await, Ok(Outcome::Done));
    }
    let apply = ApplyRequest {
        comment: None,
        file: "p.toml".into(),
        text: "[[zone]]\nname = \"outside\"\nservices = ['any']\n[[zone]]\nname = \"inside\"\nservices = ['any']\n".into(),
        expected_active_revision: None,
        dry_run: false,
        confirm_within_ms: None,
        allow_lockout: false,
        ..ApplyRequest::default()
    };
    let applied: PolicyChangeResponse = fixture.client.query(request::ApplyPolicy, &apply).await.unwrap();
    let deadline = Instant::now() + TEST_WAIT_TIMEOUT;
    let list = loop {
        let list: EventList = fixture.client.query(request::Events, &query_since("1h")).await.unwrap();
        let has_event = |event_type: &str| list.events.iter().any(|event| event.event_type == event_type);
        if has_event("removed") && list.events.iter().any(|event| event.policy_revision == Some(2)) {
            break list;
        }
        assert!(Instant::now() < deadline, "{list:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let members: Vec<_> = list
        .events
        .iter()
        .filter(|event| event.kind == EventKind::Member)
        .map(|event| event.event_type.as_str())
        .collect();
    assert_eq!(members, ["founded", "joined", "joined", "voters", "moved", "removed"]);
    let policy = list.events.iter().find(|event| event.policy_revision == Some(2)).unwrap();
    assert_eq!(
        (policy.event_type.as_str(), policy.policy_sha256.as_ref()),
        ("in_force", Some(&applied.sha256))
    );
    assert!(policy.cause.as_ref().is_some_and(|cause| cause.contains("uid")), "{policy:?}");
    let unanswered: Vec<_> = list.unanswered_nodes.iter().map(|node| node.node.as_str()).collect();
    assert_eq!(unanswered, ["n2"]);
    let error = fixture.client.query(request::Events, &query_since("yesterday")).await.unwrap_err();
    assert!(error.exit_code == Exit::Usage && error.message.contains("help:"), "{error}");
}

#[tokio::test]
async fn follower_receives_each_event_once() {
    // Fails if the polling cursor is wrong. Events repeat if each poll starts from the beginning, and can be
    // missed if it requests only events newer than the first reply.
    let fixture = single_node_cluster("events-follow").await;
    let mut lines = fixture.client.open_stream(request::WatchEvents, &query_since("1h")).await.unwrap();
    let mut received = Vec::new();
    for name in ["n2", "n3"] {
        fake::admit_unresponsive_member(&fixture.cluster_handle(), name, Role::Node).await;
        let text = format!("admit {name} ");
        loop {
            let line =
                tokio::time::timeout(TEST_WAIT_TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
            let EventLine::Event(event) = serde_json::from_slice(&line).unwrap() else { continue };
            received.push(*event);
            if received.last().unwrap().text.starts_with(&text) {
                break;
            }
        }
    }
    let mut numbers: Vec<u64> = received.iter().map(|event| event.sequence_number).collect();
    assert!(numbers.len() >= 3, "{received:?}");
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), received.len(), "{received:?}");
}

fn query_since(since: &str) -> EventQuery {
    EventQuery { since: Some(since.to_owned()) }
}
