use super::*;
use serde_json::json;

/// Returns an established TCP session between two fixed hosts.
pub(in crate::top) fn tcp_session(
    id: &str,
    bytes: u64,
    age_s: f64,
    remaining_s: Option<f64>,
) -> SessionDetails {
    let direction = |source: &str, port: u16, to: &str, to_port: u16, bytes: u64| {
        json!({
            "source": source, "source_port": port, "destination": to, "destination_port": to_port,
            "zone": "inside", "ingress_port": null, "egress_port": null, "packets": 1, "bytes": bytes,
        })
    };
    let session = json!({
        "id": id, "protocol": "tcp", "protocol_number": 6, "state": "established",
        "from_zone": "outside", "to_zone": "inside", "policy": "outside/inside/web", "revision": 1,
        "application": null, "timeout_s": 1800.0, "timeout_source": "protocol", "remaining_s": remaining_s,
        "idle_s": 0.0, "age_s": age_s, "started_at": "2025-03-04T10:15:30.123Z", "worker": 0, "owner": "fw-1",
        "origin": "fw-1", "replicas": [], "resource_manager": false,
        "forward": direction("198.51.100.7", 50000, "192.0.2.5", 443, 0),
        "reply": direction("192.0.2.5", 443, "198.51.100.7", 50000, bytes),
    });
    serde_json::from_value(session).unwrap()
}

pub(in crate::top) fn top_sessions(sessions: Vec<SessionDetails>) -> TopSessions {
    TopSessions { sessions_matching_filter: sessions.len() as u64, sessions, unanswered_nodes: Vec::new() }
}

pub(in crate::top) fn empty_state(order: TopOrder) -> TopState {
    TopState::new(order, Duration::from_secs(2))
}

fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

impl TopState {
    fn joined_row_ids(&self) -> String {
        self.rows.iter().map(|row| row.session.id.as_str()).collect()
    }

    fn row_rates(&self) -> Vec<Option<f64>> {
        self.rows.iter().map(|row| row.bytes_per_s).collect()
    }
}

#[test]
fn rate_counts_bytes_between_two_polls() {
    // Fails if the rate is total bytes divided by age, which would rank an idle session as the fastest.
    let mut state = empty_state(TopOrder::Rate);
    let poll_result = |old, young, new: Option<u64>| {
        let both = [tcp_session("a", old, 900.0, None), tcp_session("b", young, 9.0, None)];
        top_sessions(both.into_iter().chain(new.map(|bytes| tcp_session("c", bytes, 1.0, None))).collect())
    };
    state.apply_update(TopUpdate::Sessions(seconds(10), Ok(poll_result(9_000_000, 100, None))));
    assert_eq!((state.joined_row_ids().as_str(), state.row_rates()), ("ab", vec![None, None]));
    // Session `c` started between the two polls, so all its bytes count towards its rate.
    state.apply_update(TopUpdate::Sessions(seconds(12), Ok(poll_result(9_000_000, 700, Some(4_000)))));
    assert_eq!(
        (state.joined_row_ids().as_str(), state.row_rates()),
        ("cba", vec![Some(2_000.0), Some(300.0), Some(0.0)])
    );
    // Another node took over session `a` and reports a lower byte count.
    state.apply_update(TopUpdate::Sessions(seconds(14), Ok(poll_result(8_000_000, 900, Some(4_000)))));
    assert_eq!(
        (state.joined_row_ids().as_str(), state.row_rates()),
        ("bac", vec![Some(100.0), Some(0.0), Some(0.0)])
    );
}

#[test]
fn immediate_second_poll_keeps_rate() {
    // Fails if a rate is measured over a few milliseconds, where a single packet looks like a flood.
    let mut state = empty_state(TopOrder::Rate);
    let poll_result = |bytes| Ok(top_sessions(vec![tcp_session("a", bytes, 900.0, None)]));
    state.apply_update(TopUpdate::Sessions(seconds(10), poll_result(0)));
    state.apply_update(TopUpdate::Sessions(seconds(12), poll_result(2_000)));
    state.apply_update(TopUpdate::Sessions(seconds(12) + Duration::from_millis(5), poll_result(3_000)));
    assert_eq!(state.row_rates(), [Some(1_000.0)]);
    state.apply_update(TopUpdate::Sessions(seconds(14), poll_result(4_000)));
    assert_eq!(state.row_rates(), [Some(1_000.0)]);
}

#[test]
fn sort_keys_reorder_current_rows() {
    // Fails if re-sorting waits for the next poll, which feels unresponsive on a slow link, or if a timeout
    // of `never` sorts as 0.
    let mut state = empty_state(TopOrder::Bytes);
    let sessions = vec![
        tcp_session("a", 5, 10.0, None),
        tcp_session("b", 9, 20.0, Some(30.0)),
        tcp_session("c", 7, 30.0, Some(5.0)),
    ];
    state.apply_update(TopUpdate::Sessions(seconds(1), Ok(top_sessions(sessions))));
    assert_eq!(state.joined_row_ids(), "bca");
    for (key, ids) in [('d', "cba"), ('M', "cba"), ('b', "bca"), ('r', "abc")] {
        let Some(KeyCommand::SortSessions(order)) = command_for_key(key) else {
            panic!("{key} switches nothing")
        };
        state.set_order(order);
        assert_eq!(state.joined_row_ids(), ids, "{key}");
    }
    assert_eq!((command_for_key('q'), command_for_key('x')), (Some(KeyCommand::Quit), None));
}

#[test]
fn failed_queries_are_reported_and_data_kept() {
    // Fails if an error discards the data already received, or is not reported.
    let mut state = empty_state(TopOrder::Rate);
    assert!(state.apply_update(TopUpdate::Sessions(
        seconds(1),
        Ok(top_sessions(vec![tcp_session("a", 5, 10.0, None)]))
    )));
    assert_eq!((state.stale_data_warnings(), state.exit_code()), (vec![], Exit::Ok));
    let unanswered = |reason: &str| {
        vec![UnansweredNode { node: "fw-2".to_owned(), node_id: 2, reason: reason.to_owned() }]
    };
    let occupancy = ClusterOccupancy { unanswered_nodes: unanswered("it is down"), ..Default::default() };
    state.apply_update(TopUpdate::Occupancy(Ok(occupancy)));
    let list = TopSessions {
        unanswered_nodes: unanswered("no answer within 3 s"),
        ..top_sessions(vec![tcp_session("a", 5, 10.0, None)])
    };
    state.apply_update(TopUpdate::Sessions(seconds(2), Ok(list)));
    let problems = state.stale_data_warnings();
    assert!(
        problems.len() == 1 && problems[0].contains("fw-2") && problems[0].contains("down"),
        "{problems:?}"
    );
    assert_eq!(state.exit_code(), Exit::Degraded);
    state.apply_update(TopUpdate::Occupancy(Err("nobody listens at /run/x\n  help: start it".to_owned())));
    state.apply_update(TopUpdate::Sessions(seconds(4), Err("nobody listens".to_owned())));
    assert_eq!((state.joined_row_ids().as_str(), state.exit_code()), ("a", Exit::Unreachable));
    let problem = &state.stale_data_warnings()[0];
    assert!(problem.contains("nobody listens at /run/x") && !problem.contains("help"), "{problem}");
    state.apply_update(TopUpdate::Occupancy(Ok(ClusterOccupancy::default())));
    state.apply_update(TopUpdate::Sessions(seconds(6), Ok(top_sessions(vec![]))));
    assert_eq!(state.exit_code(), Exit::Ok);
}

#[test]
fn events_are_bounded_sorted_and_trigger_no_redraw() {
    // Fails if each event triggers a redraw, which floods a slow link on a busy cluster, or if the event list
    // is unbounded.
    let mut state = empty_state(TopOrder::Rate);
    let event = |s: usize| TopEvent {
        timestamp_rfc3339: format!("2025-03-04T10:15:{s:02}.000Z"),
        text: s.to_string(),
        is_session_event: true,
    };
    for second in [30, 10, 20] {
        assert!(!state.apply_update(TopUpdate::Event(event(second))));
    }
    let texts: Vec<&str> = state.events.iter().map(|e| e.text.as_str()).collect();
    assert_eq!((texts, state.events[0].short_time()), (vec!["10", "20", "30"], "03-04 10:15:10".to_owned()));
    (0..200).for_each(|_| assert!(!state.apply_update(TopUpdate::Event(event(40)))));
    assert_eq!((state.events.len(), state.events[0].text.as_str()), (RETAINED_EVENTS_PER_KIND_MAX, "40"));
    assert!(!state.apply_update(TopUpdate::EventsOmitted(7)) && state.omitted_events == 7);
}

#[test]
fn session_events_do_not_displace_cluster_events() {
    // Fails if session events displace cluster events. On a busy cluster, a switchover would scroll away
    // before it could be read.
    let mut state = empty_state(TopOrder::Bytes);
    let event = |second: u32, is_session_event| TopEvent {
        timestamp_rfc3339: format!("2025-03-04T10:{:02}:{:02}.000Z", second / 60, second % 60),
        text: String::new(),
        is_session_event,
    };
    let total_and_cluster_counts = |state: &TopState, count| {
        let shown = state.last_events(count);
        assert!(shown.is_sorted_by_key(|event| &event.timestamp_rfc3339));
        (shown.len(), shown.iter().filter(|event| !event.is_session_event).count())
    };
    assert_eq!(total_and_cluster_counts(&state, 8), (0, 0));
    (0..6).for_each(|second| state.add_event(event(second, false)));
    assert_eq!(total_and_cluster_counts(&state, 8), (6, 6));
    (6..500).for_each(|second| state.add_event(event(second, true)));
    assert_eq!(
        (total_and_cluster_counts(&state, 8), total_and_cluster_counts(&state, 1), state.events.len()),
        ((8, 4), (1, 0), 56)
    );
    assert_eq!(state.last_events(1), [&event(499, true)]);
}
