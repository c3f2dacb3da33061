use super::merge::merged;
use super::since;
use crate::control::tests::ControlRig;
use crate::fake;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tidegate_api::exit::Exit;
use tidegate_api::*;
use tidegate_sync::cluster::{Command, NodeId, Outcome, Role};

/// A generous timeout that only guards against hangs.
const LONG: Duration = Duration::from_secs(60);

fn event(node: u16, at_unix_ms: u64, number: u64, shared: Option<&str>) -> EventShow {
    let shared = shared.map(str::to_owned);
    EventShow {
        node: format!("fw-{node}"),
        node_id: node,
        at_unix_ms,
        number,
        shared,
        ..EventShow::default()
    }
}

#[test]
fn all_nodes_events_are_in_one_order_and_what_they_agree_on_is_there_once() {
    // Fails if the nodes' events are concatenated instead of sorted, or if shared events are not merged.
    let events = vec![
        event(1, 10, 1, None),
        event(1, 30, 2, Some("policy 2")),
        event(1, 30, 3, None),
        event(2, 20, 1, None),
        event(2, 25, 2, Some("policy 2")),
        event(2, 30, 9, None),
        event(2, 40, 10, Some("policy 3")),
    ];
    let all = merged(events);
    let order: Vec<_> = all.iter().map(|event| (event.node_id, event.number)).collect();
    assert_eq!(order, [(1, 1), (2, 1), (2, 2), (1, 3), (2, 9), (2, 10)]);
    let noted_by: Vec<_> = all.iter().map(|event| event.noted_by.join(" ")).collect();
    assert_eq!(noted_by, ["fw-1", "fw-2", "fw-2 fw-1", "fw-1", "fw-2", "fw-2"]);
}

#[test]
fn a_time_is_how_long_ago_or_a_date() {
    // Fails if seconds and milliseconds are confused, or if a time before 1970 is an error.
    let now = UNIX_EPOCH + Duration::from_secs(1_000_000);
    for (text, ms) in [
        ("60", Some(999_940_000)),
        ("2h 5s", Some(992_795_000)),
        ("99years", Some(0)),
        ("1970-01-02T00:00:00Z", Some(86_400_000)),
        ("1970-01-02 00:00:01", Some(86_401_000)),
        ("yesterday", None),
        ("-5m", None),
        ("", None),
    ] {
        assert_eq!(since(text, now), ms, "{text}");
    }
}

/// Starts a single-node cluster.
async fn founded(name: &str) -> ControlRig {
    let rig = ControlRig::new(name, 1, 1_000, 0, &[]).await;
    let init = InitRequest { name: "edge".into(), node: None, addresses: vec!["127.0.0.1:0".into()] };
    let _: Joined = rig.client.ask(question::InitCluster, &init).await.unwrap();
    fake::leads(&rig.member()).await;
    rig
}

#[tokio::test]
async fn members_and_policies_are_told_and_who_is_silent_is_named() {
    // Fails if the wording of an audit entry changes so that it no longer produces an event, or if an
    // unresponsive node goes unreported, which makes a partial list look complete.
    let rig = founded("events-list").await;
    let member = rig.member();
    fake::admit(&member, "n2", Role::Node).await;
    fake::admit(&member, "n3", Role::Witness).await;
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addresses = vec![silent.local_addr().unwrap()];
    for (command, by) in [
        (Command::SetVoters { voters: [NodeId(1)].into() }, "the cluster"),
        (Command::Advertise { node: NodeId(3), addresses }, "n3"),
        (Command::Remove { node: NodeId(3) }, "uid 0"),
    ] {
        assert_eq!(member.propose(command, by, LONG).await, Ok(Outcome::Done));
    }
    let apply = ApplyRequest {
        file: "p.toml".into(),
        text: "[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n".into(),
        base: None,
        dry_run: false,
        confirm_within_ms: None,
        yes: false,
    };
    let applied: PolicyApplied = rig.client.ask(question::ApplyPolicy, &apply).await.unwrap();
    let end = Instant::now() + LONG;
    let list = loop {
        let list: EventList = rig.client.ask(question::Events, &asked_since("1h")).await.unwrap();
        let is_there = |what: &str| list.events.iter().any(|event| event.what == what);
        if is_there("removed") && list.events.iter().any(|event| event.revision == Some(2)) {
            break list;
        }
        assert!(Instant::now() < end, "{list:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let members: Vec<_> = list
        .events
        .iter()
        .filter(|event| event.kind == EventKind::Member)
        .map(|event| event.what.as_str())
        .collect();
    assert_eq!(members, ["founded", "joined", "joined", "voters", "moved", "removed"]);
    let policy = list.events.iter().find(|event| event.revision == Some(2)).unwrap();
    assert_eq!((policy.what.as_str(), policy.sha256.as_ref()), ("in_force", Some(&applied.sha256)));
    assert!(policy.cause.as_ref().is_some_and(|cause| cause.contains("uid")), "{policy:?}");
    let silent: Vec<_> = list.unanswered_nodes.iter().map(|node| node.node.as_str()).collect();
    assert_eq!(silent, ["n2"]);
    let wrong = rig.client.ask(question::Events, &asked_since("yesterday")).await.unwrap_err();
    assert!(wrong.exit == Exit::Usage && wrong.message.contains("help:"), "{wrong}");
}

#[tokio::test]
async fn whoever_follows_hears_of_each_event_once() {
    // Fails if the polling cursor is wrong. Events repeat if each poll starts from the beginning, and can be
    // missed if it requests only events newer than the first reply.
    let rig = founded("events-follow").await;
    let mut lines = rig.client.follow(question::WatchEvents, &asked_since("1h")).await.unwrap();
    let mut told = Vec::new();
    for name in ["n2", "n3"] {
        fake::admit(&rig.member(), name, Role::Node).await;
        let text = format!("admit {name} ");
        loop {
            let line = tokio::time::timeout(LONG, lines.next()).await.unwrap().unwrap().unwrap();
            let EventLine::Event(event) = serde_json::from_slice(&line).unwrap() else { continue };
            told.push(*event);
            if told.last().unwrap().text.starts_with(&text) {
                break;
            }
        }
    }
    let mut numbers: Vec<u64> = told.iter().map(|event| event.number).collect();
    assert!(numbers.len() >= 3, "{told:?}");
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), told.len(), "{told:?}");
}

fn asked_since(since: &str) -> EventQuery {
    EventQuery { since: Some(since.to_owned()) }
}
