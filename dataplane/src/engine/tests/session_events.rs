//! Tests for the session events sent to watchers and logs (J11), and for the session filters other than
//! addresses and names.

use super::*;
use crate::engine::state::events::{EVENT_QUEUE_CAPACITY, RESERVED_NON_SESSION_EVENTS};
use crate::session::EndReason;

fn take_events(lab: &mut EngineLab) -> Vec<EngineEvent> {
    let mut all = Vec::new();
    lab.engine.shard_state.take_events(|e| all.push(e));
    all
}

pub(super) fn take_session_events(lab: &mut EngineLab) -> Vec<SessionEvent> {
    let session = |e| match e {
        EngineEvent::Session(e) => Some(e),
        _ => None,
    };
    take_events(lab).into_iter().filter_map(session).collect()
}

#[test]
fn j11_only_watchers_get_session_events() {
    // Fails if events are generated without a watcher, or if a watcher misses a creation, state change or end
    // event.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    assert_eq!(take_events(&mut lab), []);
    lab.engine.shard_state.set_has_session_watcher(true);
    lab.connect(4001, 80);
    let events = take_session_events(&mut lab);
    let kinds: Vec<SessionEventKind> = events.iter().map(|e| e.kind).collect();
    assert_eq!(
        kinds,
        [
            SessionEventKind::Created,
            SessionEventKind::StateChanged { from: State::SynSent },
            SessionEventKind::StateChanged { from: State::SynReceived }
        ]
    );
    let [created, .., established] = events[..] else { panic!("{events:?}") };
    assert_eq!(
        (created.packets_by_direction, established.packets_by_direction, established.state),
        ([1, 0], [2, 1], State::Established)
    );
    assert_eq!(
        (created.ingress_and_egress_ports, created.zones.len(), created.is_rule_logging_enabled),
        ([Some(OUT), Some(IN)], 2, false)
    );
    assert_eq!(established.id, created.id);
    lab.wait_ms(1_000);
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    let ended = take_session_events(&mut lab);
    assert_eq!(ended.len(), 2);
    assert!(ended.iter().all(|e| e.kind == SessionEventKind::Ended(EndReason::Cleared)), "{ended:?}");
    assert_eq!(ended[1].occurred_at.ms_since(ended[1].created_at), 1_000);
    lab.engine.shard_state.set_has_session_watcher(false);
    lab.connect(4002, 80);
    assert_eq!(take_events(&mut lab), []);
}

#[test]
fn logging_rule_reports_creation_and_end() {
    // Fails if the end of a logged session produces no event, or if the event counts only one direction.
    let policy = POLICY.replace("name = \"out\"", "name = \"out\"\nlog = true");
    let mut lab = EngineLab::new(&format!("{policy}\n[tcp]\nfin_invalidate = true"), 1000);
    lab.connect(4000, 80);
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 100));
    lab.verdict(IN, tcp(false, 4000, 80, ACK, 5001, 1101, 0));
    let events = take_session_events(&mut lab);
    assert_eq!(events.len(), 1, "a change of state is no log record: {events:?}");
    assert!(events[0].is_rule_logging_enabled && events[0].kind == SessionEventKind::Created);
    lab.wait_ms(1_801_500);
    let events = take_session_events(&mut lab);
    assert_eq!((events.len(), events[0].kind), (1, SessionEventKind::Ended(EndReason::Aged)));
    assert_eq!((events[0].packets_by_direction, events[0].bytes_by_direction), ([3, 2], [40 * 3 + 100, 80]));
    assert_eq!(events[0].ingress_and_egress_ports, [Some(OUT), Some(IN)]);
}

#[test]
fn reload_toggles_logging_of_live_session() {
    // Fails if the rule's `log` setting at session creation decides whether the end of the session is logged.
    let logging = POLICY.replace("name = \"out\"", "name = \"out\"\nlog = true");
    for (before, after, records) in [(POLICY, logging.as_str(), 1), (logging.as_str(), POLICY, 0)] {
        let mut lab = EngineLab::new(before, 1000);
        lab.verdict(OUT, udp(true, 4000, 53, 1));
        take_events(&mut lab);
        lab.set_policy(after);
        lab.verdict(OUT, udp(true, 4000, 53, 1));
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
        assert_eq!(take_session_events(&mut lab).len(), records);
    }
}

#[test]
fn refused_flows_are_logged_when_enabled() {
    // Fails if a deny, reject or default deny is logged although logging is off, or is not logged although
    // logging is on.
    let default_deny = |on| format!("{POLICY}\n[log]\ndefault_deny = {on}");
    for (policy, expected) in [
        (POLICY.to_owned(), 0),
        (POLICY.replace("action = \"deny\"", "action = \"deny\"\nlog = true"), 1),
        (POLICY.replace("action = \"reject\"", "action = \"reject\"\nlog = true"), 1),
        (default_deny(false), 0),
        (default_deny(true), 1),
    ] {
        let mut lab = EngineLab::new(&policy, 1000);
        lab.verdict(OUT, tcp(true, 4000, 9, SYN, 1, 0, 0));
        lab.verdict(OUT, tcp(true, 4000, 23, SYN, 1, 0, 0));
        // No rule permits new connections from the inside zone, so this hits the default deny.
        lab.verdict(IN, tcp(false, 4000, 80, SYN, 1, 0, 0));
        let refused: Vec<_> = take_events(&mut lab)
            .into_iter()
            .filter_map(|e| match e {
                EngineEvent::Refused(r) => Some(r),
                _ => None,
            })
            .collect();
        assert_eq!(refused.len(), expected, "{policy}");
        assert!(
            refused.iter().all(|r| r.ingress_and_egress_ports.iter().all(Option::is_some) && r.ip_len == 40)
        );
    }
}

#[test]
fn dropped_events_are_counted_and_reported_first() {
    // Fails if the event queue grows beyond its limit, or if the number of discarded events is lost.
    let mut lab = EngineLab::new(POLICY, 10_000);
    lab.engine.shard_state.set_has_session_watcher(true);
    for sport in 1..=6_000 {
        lab.verdict(OUT, udp(true, sport, 7777, 1));
    }
    let all = take_events(&mut lab);
    let capacity = EVENT_QUEUE_CAPACITY - RESERVED_NON_SESSION_EVENTS;
    assert_eq!(all[0], EngineEvent::EventsDropped(6_000 - capacity as u64));
    assert_eq!(all.len(), capacity + 1);
    assert_eq!(lab.engine.shard_state.counters().events_dropped, 6_000 - capacity as u64);
    assert_eq!(take_events(&mut lab), []);
}

#[test]
fn j11_filters_match_sessions_and_events_alike() {
    // Fails if a filter bound is ignored, inverted or applied to only one direction.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.engine.shard_state.set_has_session_watcher(true);
    lab.verdict(OUT, udp(true, 4000, 7777, 72));
    lab.wait_ms(10_000);
    lab.verdict(OUT, udp(true, 4001, 7777, 72));
    lab.verdict(IN, udp(false, 4001, 7777, 72));
    let base = SessionFilter::default;
    let at_least = |n| InclusiveBounds { min: Some(n), max: None };
    let at_most = |n| InclusiveBounds { min: None, max: Some(n) };
    let source_ports = |lab: &EngineLab, filter: &SessionFilter| {
        let mut out = Vec::new();
        lab.engine.shard_state.inspector().list_sessions(0, u32::MAX, filter, lab.now, &mut out);
        out.iter().map(|s| s.directions[0].tuple.src_port).collect::<Vec<_>>()
    };
    for (filter, expected) in [
        (SessionFilter { duration_ms: at_least(5_000), ..base() }, vec![4000]),
        (SessionFilter { duration_ms: at_most(5_000), ..base() }, vec![4001]),
        (SessionFilter { remaining_ms: at_most(50_000), ..base() }, vec![4000]),
        (SessionFilter { remaining_ms: at_least(50_001), ..base() }, vec![4001]),
        (SessionFilter { total_packets: at_least(2), ..base() }, vec![4001]),
        (SessionFilter { total_packets: at_most(1), ..base() }, vec![4000]),
        (
            SessionFilter { total_bytes: InclusiveBounds { min: Some(200), max: Some(200) }, ..base() },
            vec![4001],
        ),
        (SessionFilter { total_bytes: at_most(100), ..base() }, vec![4000]),
        (SessionFilter { state: Some(State::Replied), ..base() }, vec![4001]),
        (SessionFilter { state: Some(State::OneWay), ..base() }, vec![4000]),
        (SessionFilter { port: Some(IN), ..base() }, vec![4000, 4001]),
        (SessionFilter { port: Some(PortId(9)), ..base() }, vec![]),
    ] {
        assert_eq!(source_ports(&lab, &filter), expected, "{filter:?}");
        // A session's end event reflects its current state, so the filter must match the same sessions.
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, lab.now);
        let events = take_session_events(&mut lab);
        let ended: Vec<_> = events.iter().filter(|e| matches!(e.kind, SessionEventKind::Ended(_))).collect();
        assert_eq!(ended.len(), expected.len());
        assert!(ended.iter().all(|e| filter.matches_event(e)), "{filter:?}");
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &base(), lab.now);
        assert!(take_session_events(&mut lab).iter().all(|e| !filter.matches_event(e)), "{filter:?}");
        // Recreate the initial state for the next filter.
        let now = Now(lab.now.0);
        lab = EngineLab::new(POLICY, 1000);
        lab.engine.shard_state.set_has_session_watcher(true);
        lab.now = Now(now.0 - 10_000);
        lab.verdict(OUT, udp(true, 4000, 7777, 72));
        lab.now = now;
        lab.verdict(OUT, udp(true, 4001, 7777, 72));
        lab.verdict(IN, udp(false, 4001, 7777, 72));
        take_session_events(&mut lab);
    }
}

#[test]
fn j11_each_session_counts_in_one_category() {
    // Fails if a session is counted twice, not at all or in the wrong category.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    lab.verdict(OUT, tcp(true, 4001, 80, SYN, 1, 0, 0));
    lab.verdict(OUT, udp(true, 4002, 9999, 1));
    let count_sessions = |lab: &EngineLab| {
        let mut counts = SessionCounts::default();
        assert_eq!(
            lab.engine.shard_state.inspector().count_sessions(
                0,
                u32::MAX,
                &SessionFilter::default(),
                lab.now,
                &mut counts
            ),
            None
        );
        (
            counts.valid_sessions,
            counts.tcp_handshake_incomplete,
            counts.expired_unswept,
            counts.denied_awaiting_removal,
        )
    };
    assert_eq!(count_sessions(&lab), (2, 1, 0, 0));
    // Advance the clock without a sweep, so that expired sessions remain in their slots.
    lab.now = Now(lab.now.0 + 61_000);
    assert_eq!(count_sessions(&lab), (1, 0, 2, 0));
    lab.set_policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    assert_eq!(count_sessions(&lab), (0, 0, 2, 1));
}

/// Waits up to 200 s for a session to time out. Returns its last state and the time from its creation to its
/// last packet.
fn state_and_active_ms_at_timeout(lab: &mut EngineLab) -> (State, u64) {
    lab.wait_ms(200_000);
    let ended = take_session_events(lab).pop().unwrap();
    assert_eq!(ended.kind, SessionEventKind::Ended(EndReason::Aged));
    (ended.state, ended.last_packet_at.ms_since(ended.created_at))
}

#[test]
fn end_event_has_time_of_last_segment() {
    // Fails if the final timeout counts as activity, or if the repeated last ACK, which does not restart the
    // idle timer, does not.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.engine.shard_state.set_has_session_watcher(true);
    lab.connect(4000, 80);
    lab.verdict(OUT, tcp(true, 4000, 80, FIN | ACK, 1001, 5001, 0));
    lab.verdict(IN, tcp(false, 4000, 80, FIN | ACK, 5001, 1002, 0));
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1002, 5002, 0));
    lab.wait_ms(200);
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1002, 5002, 0));
    assert_eq!(state_and_active_ms_at_timeout(&mut lab), (State::Closed, 200));
}

#[test]
fn end_event_has_time_of_last_fastpath_packet() {
    // Fails if only the packets that reach the engine count.
    let mut lab = EngineLab::new(&format!("{POLICY}[timeouts]\nudp = 15\n"), 1000);
    let fastpath = crate::fastpath::FastPathMemory::for_test(1000);
    lab.engine.shard_state.attach_fastpath(fastpath);
    lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
    lab.engine.shard_state.set_has_session_watcher(true);
    lab.verdict(OUT, udp(true, 4000, 5000, 10));
    lab.verdict(IN, udp(false, 4000, 5000, 10));
    lab.wait_ms(500);
    assert!(fastpath.simulate_forward(&lab.only_session().directions[0].tuple, 100, None));
    assert_eq!(state_and_active_ms_at_timeout(&mut lab), (State::Replied, 500));
}

#[test]
fn end_event_after_takeover_has_reported_time() {
    // Fails if the takeover or the timeout on the new owner counts as a packet.
    let mut cluster =
        super::replica::EngineCluster::with_policy(2, &format!("{POLICY}[timeouts]\nudp = 15\n"));
    cluster.node(1).verdict(OUT, udp(true, 4000, 5000, 10));
    cluster.node(1).verdict(IN, udp(false, 4000, 5000, 10));
    cluster.wait_ms(5_000);
    cluster.set_view(2, &[2]);
    cluster.node(2).engine.shard_state.set_has_session_watcher(true);
    let (_, active_ms) = state_and_active_ms_at_timeout(cluster.node(2));
    assert!(active_ms < 1_500, "{active_ms}");
}

#[test]
fn new_and_refused_flows_name_their_sender() {
    // Fails if the address is missing, is read after the rewrite, or is that of a node that relayed the packet.
    let mut lab = EngineLab::new(&format!("{POLICY}\n[log]\ndefault_deny = true"), 1000);
    lab.engine.shard_state.set_has_session_watcher(true);
    let senders = |lab: &mut EngineLab| -> Vec<Option<Mac>> {
        let sender = |event| match event {
            EngineEvent::Session(event) => Some(event.source_mac),
            EngineEvent::Refused(flow) => Some(flow.source_mac),
            _ => None,
        };
        take_events(lab).into_iter().filter_map(sender).collect()
    };
    // The neighbour table does not know this device.
    let (device, mut frame) = (Mac([2, 0, 0, 0, 0xaa, 1]), udp(true, 4000, 53, 10));
    frame[6..12].copy_from_slice(&device.0);
    assert_eq!(lab.verdict(OUT, frame), Verdict::Transmit(IN));
    lab.verdict(IN, udp(false, 4001, 53, 10));
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    assert_eq!(senders(&mut lab), [Some(device), Some(SERVER_MAC), None]);

    lab.engine.shard_state.set_peer_access(crate::engine::PeerAccess {
        ports_by_address: [(ip(CLIENT), Default::default())].into(),
        ..Default::default()
    });
    assert_eq!(lab.verdict(OUT, udp(true, 4002, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(senders(&mut lab), [None]);
}
