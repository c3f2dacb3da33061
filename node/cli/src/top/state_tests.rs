use super::*;
use serde_json::json;

/// Returns an established TCP session between two fixed hosts.
pub(in crate::top) fn session(id: &str, bytes: u64, age_s: f64, remaining_s: Option<f64>) -> SessionShow {
    let wing = |source: &str, port: u16, to: &str, to_port: u16, bytes: u64| {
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
        "forward": wing("198.51.100.7", 50000, "192.0.2.5", 443, 0),
        "reply": wing("192.0.2.5", 443, "198.51.100.7", 50000, bytes),
    });
    serde_json::from_value(session).unwrap()
}

pub(in crate::top) fn listed(sessions: Vec<SessionShow>) -> TopSessions {
    TopSessions { matched: sessions.len() as u64, sessions, silent: Vec::new() }
}

pub(in crate::top) fn state(order: TopOrder) -> TopState {
    TopState::new(order, Duration::from_secs(2))
}

fn seconds(s: u64) -> Duration {
    Duration::from_secs(s)
}

impl TopState {
    fn ids(&self) -> String {
        self.rows.iter().map(|row| row.session.id.as_str()).collect()
    }

    fn rates(&self) -> Vec<Option<f64>> {
        self.rows.iter().map(|row| row.rate).collect()
    }
}

#[test]
fn a_rate_is_what_moved_between_two_looks() {
    // Fails if the rate is total bytes divided by age, which would rank an idle session as the fastest.
    let mut state = state(TopOrder::Rate);
    let look = |old, young, new: Option<u64>| {
        let both = [session("a", old, 900.0, None), session("b", young, 9.0, None)];
        listed(both.into_iter().chain(new.map(|bytes| session("c", bytes, 1.0, None))).collect())
    };
    state.take(TopNews::Sessions(seconds(10), Ok(look(9_000_000, 100, None))));
    assert_eq!((state.ids().as_str(), state.rates()), ("ab", vec![None, None]));
    // Session `c` started between the two polls, so all its bytes count towards its rate.
    state.take(TopNews::Sessions(seconds(12), Ok(look(9_000_000, 700, Some(4_000)))));
    assert_eq!((state.ids().as_str(), state.rates()), ("cba", vec![Some(2_000.0), Some(300.0), Some(0.0)]));
    // Another node took over session `a` and reports a lower byte count.
    state.take(TopNews::Sessions(seconds(14), Ok(look(8_000_000, 900, Some(4_000)))));
    assert_eq!((state.ids().as_str(), state.rates()), ("bac", vec![Some(100.0), Some(0.0), Some(0.0)]));
}

#[test]
fn a_look_right_after_another_changes_no_rate() {
    // Fails if a rate is measured over a few milliseconds, where a single packet looks like a flood.
    let mut state = state(TopOrder::Rate);
    let look = |bytes| Ok(listed(vec![session("a", bytes, 900.0, None)]));
    state.take(TopNews::Sessions(seconds(10), look(0)));
    state.take(TopNews::Sessions(seconds(12), look(2_000)));
    state.take(TopNews::Sessions(seconds(12) + Duration::from_millis(5), look(3_000)));
    assert_eq!(state.rates(), [Some(1_000.0)]);
    state.take(TopNews::Sessions(seconds(14), look(4_000)));
    assert_eq!(state.rates(), [Some(1_000.0)]);
}

#[test]
fn keys_switch_the_order_of_what_is_known() {
    // Fails if re-sorting waits for the next poll, which feels unresponsive on a slow link, or if a timeout
    // of `never` sorts as 0.
    let mut state = state(TopOrder::Bytes);
    let all = vec![
        session("a", 5, 10.0, None),
        session("b", 9, 20.0, Some(30.0)),
        session("c", 7, 30.0, Some(5.0)),
    ];
    state.take(TopNews::Sessions(seconds(1), Ok(listed(all))));
    assert_eq!(state.ids(), "bca");
    for (key, ids) in [('d', "cba"), ('M', "cba"), ('b', "bca"), ('r', "abc")] {
        let Some(TopWish::Order(order)) = wish(key) else { panic!("{key} switches nothing") };
        state.set_order(order);
        assert_eq!(state.ids(), ids, "{key}");
    }
    assert_eq!((wish('q'), wish('x')), (Some(TopWish::Quit), None));
}

#[test]
fn who_does_not_answer_is_named_and_the_rest_goes_on() {
    // Fails if an error discards the data already received, or is not reported.
    let mut state = state(TopOrder::Rate);
    assert!(state.take(TopNews::Sessions(seconds(1), Ok(listed(vec![session("a", 5, 10.0, None)])))));
    assert_eq!((state.problems(), state.exit()), (vec![], Exit::Ok));
    let silent =
        |why: &str| vec![UnansweredNode { node: "fw-2".to_owned(), node_id: 2, why: why.to_owned() }];
    let occupancy = ClusterOccupancy { unanswered_nodes: silent("it is down"), ..Default::default() };
    state.take(TopNews::Occupancy(Ok(occupancy)));
    let list =
        TopSessions { silent: silent("no answer within 3 s"), ..listed(vec![session("a", 5, 10.0, None)]) };
    state.take(TopNews::Sessions(seconds(2), Ok(list)));
    let problems = state.problems();
    assert!(
        problems.len() == 1 && problems[0].contains("fw-2") && problems[0].contains("down"),
        "{problems:?}"
    );
    assert_eq!(state.exit(), Exit::Degraded);
    state.take(TopNews::Occupancy(Err("nobody listens at /run/x\n  help: start it".to_owned())));
    state.take(TopNews::Sessions(seconds(4), Err("nobody listens".to_owned())));
    assert_eq!((state.ids().as_str(), state.exit()), ("a", Exit::Unreachable));
    let told = &state.problems()[0];
    assert!(told.contains("nobody listens at /run/x") && !told.contains("help"), "{told}");
    state.take(TopNews::Occupancy(Ok(ClusterOccupancy::default())));
    state.take(TopNews::Sessions(seconds(6), Ok(listed(vec![]))));
    assert_eq!(state.exit(), Exit::Ok);
}

#[test]
fn events_are_bounded_in_order_and_draw_nothing_by_themselves() {
    // Fails if each event triggers a redraw, which floods a slow link on a busy cluster, or if the event list
    // is unbounded.
    let mut state = state(TopOrder::Rate);
    let event = |s: usize| TopEvent {
        time: format!("2025-03-04T10:15:{s:02}.000Z"),
        text: s.to_string(),
        is_of_session: true,
    };
    for second in [30, 10, 20] {
        assert!(!state.take(TopNews::Event(event(second))));
    }
    let texts: Vec<&str> = state.events.iter().map(|e| e.text.as_str()).collect();
    assert_eq!((texts, state.events[0].when()), (vec!["10", "20", "30"], "03-04 10:15:10".to_owned()));
    (0..200).for_each(|_| assert!(!state.take(TopNews::Event(event(40)))));
    assert_eq!((state.events.len(), state.events[0].text.as_str()), (EVENTS_MAX, "40"));
    assert!(!state.take(TopNews::LeftOut(7)) && state.left_out == 7);
}

#[test]
fn what_happens_to_nodes_stays_among_the_last_events() {
    // Fails if session events displace cluster events. On a busy cluster, a switchover would scroll away
    // before it could be read.
    let mut state = state(TopOrder::Bytes);
    let event = |second: u32, is_of_session| TopEvent {
        time: format!("2025-03-04T10:{:02}:{:02}.000Z", second / 60, second % 60),
        text: String::new(),
        is_of_session,
    };
    let of_cluster = |state: &TopState, count| {
        let shown = state.last_events(count);
        assert!(shown.is_sorted_by_key(|event| &event.time));
        (shown.len(), shown.iter().filter(|event| !event.is_of_session).count())
    };
    assert_eq!(of_cluster(&state, 8), (0, 0));
    (0..6).for_each(|second| state.tell(event(second, false)));
    assert_eq!(of_cluster(&state, 8), (6, 6));
    (6..500).for_each(|second| state.tell(event(second, true)));
    assert_eq!((of_cluster(&state, 8), of_cluster(&state, 1), state.events.len()), ((8, 4), (1, 0), 56));
    assert_eq!(state.last_events(1), [&event(499, true)]);
}
