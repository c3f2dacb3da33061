//! Engine tests for TCP (J4 to J6), ICMP, a full session table (J14), and the effect of policy changes on
//! live sessions.

use super::*;
use crate::addr::Tuple;
use crate::session::EndReason;
use tidegate_rules::timeouts::TimeoutSource;

fn policy_with(extra: &str) -> String {
    format!("{POLICY}\n{extra}")
}

fn ended_count(lab: &EngineLab, reason: EndReason) -> u64 {
    lab.engine.shard_state.counters().sessions_ended_by_reason[reason as usize]
}

/// Closes the connection from source port `sport`: client FIN, server FIN and final ACK.
fn close(lab: &mut EngineLab, sport: u16) {
    lab.verdict(OUT, tcp(true, sport, 80, FIN | ACK, 1001, 5001, 0));
    lab.verdict(IN, tcp(false, sport, 80, FIN | ACK, 5001, 1002, 0));
    lab.verdict(OUT, tcp(true, sport, 80, ACK, 1002, 5002, 0));
}

#[test]
fn j4_initial_timeout_applies_until_established() {
    // Fails if `SynSent` uses the service timeout, or if the SYN-ACK does not restart the timer.
    let mut lab = EngineLab::new(&policy_with("[tcp]\ninitial_timeout = 10"), 1000);
    lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0));
    assert_eq!(lab.only_session().idle_timeout.unwrap().source, TimeoutSource::TcpInitial);
    lab.wait_ms(9_000);
    lab.verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0));
    lab.wait_ms(9_000);
    let s = lab.only_session();
    assert_eq!((s.state, s.remaining_ms), (State::SynReceived, Some(1_000)));
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0));
    let s = lab.only_session();
    // The predefined application `http` has its own timeout of 300 s (J3).
    assert_eq!((s.state, s.remaining_ms), (State::Established, Some(300_000)));
    assert_eq!(s.idle_timeout.unwrap().source, TimeoutSource::PredefinedApplication);
}

#[test]
fn j4_half_open_session_expires_at_initial_timeout() {
    // Fails if the sweep never removes the session, or if lookups do not check for expiry.
    let mut lab = EngineLab::new(&policy_with("[tcp]\ninitial_timeout = 10"), 1000);
    lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0));
    lab.now = Now(lab.now.0 + 10_001);
    assert!(lab.sessions().is_empty(), "expired at once, before the sweep");
    let late = lab.verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0));
    assert_eq!(drop_reason(late), DropReason::TcpNoSession);
    assert_eq!(ended_count(&lab, EndReason::Aged), 1);
}

#[test]
fn unanswered_flow_is_recorded() {
    // Fails if a flow that aged out without a reply is not recorded as unanswered, or if a flow with a reply
    // is.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0));
    let tuple = lab.only_session().directions[0].tuple;
    let similar = Tuple { src_port: 1, ..tuple };
    let unanswered = |lab: &EngineLab| lab.engine.shard_state.inspector().find_unanswered(&similar);
    assert_eq!(unanswered(&lab), None, "it may still come");
    lab.wait_ms(600_000);
    let found = unanswered(&lab).expect("it aged out");
    assert_eq!((found.tuple, found.packets), (tuple, 1));
    assert_eq!(
        lab.engine.shard_state.inspector().find_unanswered(&Tuple { dst_port: 81, ..tuple }),
        None,
        "nobody tried that one"
    );
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    lab.wait_ms(600_000);
    assert!(lab.sessions().is_empty() && unanswered(&lab).is_none());
}

#[test]
fn j5_rst_ends_session_only_with_rst_invalidate() {
    // Fails if either value of `rst_invalidate` is ignored, or if a RST with an inexact sequence number ends
    // the session.
    for (rst_invalidate, expected_sessions) in [("false", 1), ("true", 0)] {
        let mut lab =
            EngineLab::new(&policy_with(&format!("[tcp]\nrst_invalidate = {rst_invalidate}")), 1000);
        lab.connect(4000, 80);
        assert_eq!(lab.verdict(IN, tcp(false, 4000, 80, RST, 5009, 0, 0)), Verdict::Transmit(OUT));
        assert_eq!(lab.only_session().state, State::Established, "an inexact RST closes nothing");
        assert_eq!(lab.verdict(IN, tcp(false, 4000, 80, RST, 5001, 0, 0)), Verdict::Transmit(OUT));
        assert_eq!(lab.sessions().len(), expected_sessions, "rst_invalidate = {rst_invalidate}");
        assert_eq!(ended_count(&lab, EndReason::Reset), 1 - expected_sessions as u64);
    }
}

#[test]
fn j6_close_uses_time_wait_then_two_seconds() {
    // Fails if the second FIN or the last ACK does not change the timeout.
    let mut lab = EngineLab::new(&policy_with("[tcp]\ntime_wait = 100"), 1000);
    lab.connect(4000, 80);
    lab.verdict(OUT, tcp(true, 4000, 80, FIN | ACK, 1001, 5001, 0));
    assert_eq!(
        lab.only_session().idle_timeout.unwrap().timeout_ms,
        Some(300_000),
        "half closed: the service's"
    );
    lab.verdict(IN, tcp(false, 4000, 80, FIN | ACK, 5001, 1002, 0));
    let s = lab.only_session();
    assert_eq!((s.state, s.remaining_ms), (State::TimeWait, Some(100_000)));
    lab.wait_ms(5_000);
    // Retransmitted FINs and late data never extend the timeout.
    lab.verdict(IN, tcp(false, 4000, 80, FIN | ACK, 5001, 1002, 0));
    assert_eq!(lab.only_session().remaining_ms, Some(95_000));
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1002, 5002, 0));
    let s = lab.only_session();
    assert_eq!((s.state, s.remaining_ms), (State::Closed, Some(2_000)));
    lab.wait_ms(4_000);
    assert!(lab.sessions().is_empty());
    assert_eq!(ended_count(&lab, EndReason::Aged), 1);
}

#[test]
fn j6_close_settings_control_timeouts() {
    // Fails if a setting is ignored. Each row holds the settings, then the seconds remaining after the first
    // FIN, the second FIN and the last ACK.
    type CloseCase = (&'static str, Option<u64>, Option<u64>, Option<u64>);
    let rows: [CloseCase; 4] = [
        ("time_wait = 50", Some(300), Some(50), Some(2)),
        ("time_wait = \"ageout\"", Some(300), Some(300), Some(300)),
        ("time_wait = 50\nhalf_close_time_wait = true", Some(50), Some(50), Some(2)),
        ("time_wait = 50\nfin_invalidate = true", Some(300), Some(50), None),
    ];
    for (settings, after_first_fin, after_second_fin, after_last_ack) in rows {
        let mut lab = EngineLab::new(&policy_with(&format!("[tcp]\n{settings}")), 1000);
        lab.connect(4000, 80);
        let remaining_s = |lab: &EngineLab| lab.sessions().first().map(|s| s.remaining_ms.unwrap() / 1000);
        lab.verdict(OUT, tcp(true, 4000, 80, FIN | ACK, 1001, 5001, 0));
        assert_eq!(remaining_s(&lab), after_first_fin, "{settings}");
        lab.verdict(IN, tcp(false, 4000, 80, FIN | ACK, 5001, 1002, 0));
        assert_eq!(remaining_s(&lab), after_second_fin, "{settings}");
        assert_eq!(lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1002, 5002, 0)), Verdict::Transmit(IN));
        assert_eq!(remaining_s(&lab), after_last_ack, "{settings}");
    }
}

#[test]
fn j6_syn_replaces_closed_session() {
    // Fails if the new SYN is attributed to the closed session.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    let old = lab.only_session().id;
    assert_eq!(lab.verdict(OUT, tcp(true, 4000, 80, SYN, 9000, 0, 0)), Verdict::Transmit(IN));
    assert_eq!(lab.only_session().id, old, "a SYN in a live connection begins nothing");
    close(&mut lab, 4000);
    assert_eq!(lab.verdict(OUT, tcp(true, 4000, 80, SYN, 90_000, 0, 0)), Verdict::Transmit(IN));
    let new = lab.only_session();
    assert_ne!(new.id, old);
    assert_eq!((new.state, new.directions[0].packets), (State::SynSent, 1));
    assert_eq!(ended_count(&lab, EndReason::Superseded), 1);
    // A SYN from the server's side is denied by policy and leaves the closed session unchanged.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    close(&mut lab, 4000);
    let refused = lab.verdict(IN, tcp(false, 4000, 80, SYN, 90_000, 0, 0));
    assert_eq!(drop_reason(refused), DropReason::PolicyDefault);
    assert_eq!(lab.only_session().state, State::Closed);
}

#[test]
fn j7_syn_check_drops_non_syn_first_packet() {
    // Fails if either value of `syn_check` is ignored.
    let mut lab = EngineLab::new(POLICY, 1000);
    for flags in [ACK, SYN | ACK, FIN | ACK, RST, RST | ACK] {
        let v = lab.verdict(OUT, tcp(true, 4000, 80, flags, 1, 1, 0));
        assert_eq!(drop_reason(v), DropReason::TcpNoSession, "{flags:#x}");
    }
    let mut lab = EngineLab::new(&policy_with("[tcp]\nsyn_check = false"), 1000);
    assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 1, 80, RST, 1, 1, 0))), DropReason::TcpNoSession);
    assert_eq!(lab.verdict(OUT, tcp(true, 1, 80, ACK, 777, 555, 10)), Verdict::Transmit(IN));
    assert_eq!(
        lab.only_session().idle_timeout.unwrap().source,
        TimeoutSource::TcpInitial,
        "one wing is not enough"
    );
    assert_eq!(lab.verdict(IN, tcp(false, 1, 80, ACK, 555, 787, 10)), Verdict::Transmit(OUT));
    assert_eq!(lab.only_session().state, State::Established);
}

#[test]
fn j2_echo_reply_shortens_timeout() {
    // Fails if the reply does not shorten the timeout, or if the next request does not restore it.
    let mut lab = EngineLab::new(POLICY, 1000);
    assert_eq!(drop_reason(lab.verdict(IN, echo(SERVER, CLIENT, true, 5))), DropReason::IcmpReplyUnmatched);
    assert_eq!(lab.verdict(OUT, echo(CLIENT, SERVER, false, 5)), Verdict::Transmit(IN));
    assert_eq!(lab.only_session().remaining_ms, Some(60_000));
    assert_eq!(lab.verdict(IN, echo(SERVER, CLIENT, true, 5)), Verdict::Transmit(OUT));
    assert_eq!(lab.only_session().remaining_ms, Some(4_000));
    // An echo request in the opposite direction with the same identifier is a separate flow, which the policy
    // denies.
    assert_eq!(drop_reason(lab.verdict(IN, echo(SERVER, CLIENT, false, 5))), DropReason::PolicyDefault);
    lab.verdict(OUT, echo(CLIENT, SERVER, false, 5));
    assert_eq!(lab.only_session().remaining_ms, Some(60_000));
    lab.verdict(IN, echo(SERVER, CLIENT, true, 5));
    lab.wait_ms(6_000);
    assert!(lab.sessions().is_empty());
}

#[test]
fn icmp_errors_match_by_quoted_tuple() {
    // Fails if an ICMP error is evaluated by its outer addresses alone, or restarts the session's timer.
    let mut lab = EngineLab::new(POLICY, 1000);
    let request = udp(true, 4000, 33434, 10);
    let error = icmp_error("10.2.0.77", CLIENT, 11, 0, &request);
    assert_eq!(drop_reason(lab.verdict(IN, error.clone())), DropReason::IcmpErrorUnmatched);
    lab.verdict(OUT, request.clone());
    lab.wait_ms(1_000);
    let before = lab.only_session();
    assert_eq!(lab.verdict(IN, error), Verdict::Transmit(OUT));
    assert_eq!(lab.only_session(), before);
    // An error does not match if it is addressed to another host, or travels in the same direction as the
    // quoted packet.
    let wrong_host = icmp_error("10.2.0.77", "10.1.0.99", 11, 0, &request);
    assert_eq!(drop_reason(lab.verdict(IN, wrong_host)), DropReason::IcmpErrorUnmatched);
    let wrong_direction = icmp_error("10.1.0.77", SERVER, 11, 0, &request);
    assert_eq!(drop_reason(lab.verdict(OUT, wrong_direction)), DropReason::IcmpErrorUnmatched);
}

#[test]
fn icmp_error_must_quote_sent_sequence_number() {
    // Fails if the quoted sequence number is not checked.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    let genuine = icmp_error(SERVER, CLIENT, 3, 3, &tcp(true, 4000, 80, ACK, 1000, 5001, 0));
    assert_eq!(lab.verdict(IN, genuine), Verdict::Transmit(OUT));
    let forged = icmp_error(SERVER, CLIENT, 3, 3, &tcp(true, 4000, 80, ACK, 500_000, 5001, 0));
    assert_eq!(drop_reason(lab.verdict(IN, forged)), DropReason::IcmpErrorUnmatched);
}

#[test]
fn j14_full_table_refuses_only_new_sessions() {
    // Fails if a live session is evicted, or if refused sessions are not counted.
    let mut lab = EngineLab::new(&format!("{POLICY}{FAIR_SHARE_OFF}"), 1000);
    let mut refused = 0;
    for sport in 1..=2000 {
        match lab.verdict(OUT, udp(true, sport, 53, 1)) {
            Verdict::Transmit(_) => assert!(sport <= 1000),
            v => refused += u64::from(drop_reason(v) == DropReason::TableFull),
        }
    }
    let s = lab.engine.shard_state.inspector().table_summary();
    assert_eq!((s.in_use, s.capacity, s.creations_refused_table_full, refused), (1000, 1000, 1000, 1000));
    for sport in 1..=1000 {
        assert_eq!(lab.verdict(IN, udp(false, sport, 53, 1)), Verdict::Transmit(OUT), "{sport}");
    }
    lab.wait_ms(63_000);
    assert_eq!(lab.engine.shard_state.inspector().table_summary().in_use, 0);
    for sport in 1001..=2000 {
        assert_eq!(lab.verdict(OUT, udp(true, sport, 53, 1)), Verdict::Transmit(IN), "{sport}");
    }
}

#[test]
fn new_policy_ends_denied_sessions() {
    // Fails if live sessions are not re-evaluated, either on their next packet or by the sweep.
    for sweep_first in [false, true] {
        let mut lab = EngineLab::new(POLICY, 1000);
        lab.verdict(OUT, udp(true, 4000, 53, 1));
        lab.verdict(OUT, udp(true, 4001, 80, 1));
        lab.set_policy(&POLICY.replace(
            "protocol = \"tcp\"\ndestination_port = 9",
            "protocol = \"udp\"\ndestination_port = 53",
        ));
        if sweep_first {
            lab.wait_ms(2_500);
            assert_eq!(lab.sessions().len(), 1);
        } else {
            assert_eq!(drop_reason(lab.verdict(IN, udp(false, 4000, 53, 1))), DropReason::PolicyRevoked);
        }
        assert_eq!(ended_count(&lab, EndReason::Denied), 1);
        assert_eq!(lab.verdict(IN, udp(false, 4001, 80, 1)), Verdict::Transmit(OUT), "still permitted");
    }
}

#[test]
fn different_policy_with_same_revision_reevaluates_sessions() {
    // Fails if sessions identify the policy by its revision number. A node that joins a cluster may receive a
    // different policy with the same number as its own.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 1));
    lab.policy_revision -= 1;
    lab.set_policy(
        &POLICY
            .replace("protocol = \"tcp\"\ndestination_port = 9", "protocol = \"udp\"\ndestination_port = 53"),
    );
    assert_eq!(drop_reason(lab.verdict(IN, udp(false, 4000, 53, 1))), DropReason::PolicyRevoked);
}

#[test]
fn withdrawn_policy_ends_and_denies_sessions() {
    // Fails if the packet path or the sweep keeps sessions alive under the withdrawn policy.
    for sweep_first in [false, true] {
        let mut lab = EngineLab::new(POLICY, 1000);
        lab.verdict(OUT, udp(true, 4000, 53, 1));
        assert!(lab.engine.withdraw_policy().is_some());
        if sweep_first {
            lab.wait_ms(2_500);
            assert!(lab.sessions().is_empty());
        } else {
            assert_eq!(drop_reason(lab.verdict(IN, udp(false, 4000, 53, 1))), DropReason::PolicyRevoked);
        }
        assert_eq!(ended_count(&lab, EndReason::Denied), 1);
        assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 4000, 53, 1))), DropReason::NoPolicy);
    }
}

#[test]
fn f7_changed_timeout_applies_from_next_packet() {
    // Fails if the sweep applies the new timeout before a packet arrives, or if a packet does not apply it.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    assert_eq!(lab.only_session().idle_timeout.unwrap().timeout_ms, Some(60_000));
    lab.set_policy(&policy_with("[timeouts]\nudp = 5"));
    lab.wait_ms(10_000);
    assert_eq!(lab.only_session().idle_timeout.unwrap().timeout_ms, Some(60_000), "no packet yet");
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    assert_eq!(lab.only_session().remaining_ms, Some(5_000));
    lab.wait_ms(7_000);
    assert!(lab.sessions().is_empty());
}

#[test]
fn f7_idle_connection_returns_to_the_timeout_of_its_last_packet() {
    // Each policy lasts 4 s. `None` is a packet.
    for (steps, expected_s) in [
        (&[Some(9000), Some(30)][..], 30),
        (&[Some(900), Some(9000), Some(30)], 30),
        (&[Some(900), Some(9000), Some(900)], 900),
        (&[Some(9000), Some(5)], 9000),
        (&[Some(9000), None, Some(30)], 30),
        (&[Some(9000), Some(900)], 9000),
    ] {
        let policy = |seconds| POLICY.replace("\"permit\"", &format!("\"permit\"\nsession_ttl = {seconds}"));
        let mut lab = EngineLab::new(&policy(30), 1000);
        lab.connect(4000, 80);
        lab.wait_ms(100);
        for step in steps {
            match step {
                Some(seconds) => lab.set_policy(&policy(*seconds)),
                None => _ = lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0)),
            }
            lab.wait_ms(4_000);
        }
        assert_eq!(lab.only_session().idle_timeout.unwrap().timeout_ms, Some(expected_s * 1000), "{steps:?}");
    }
}

#[test]
fn f6_never_expiring_sessions_are_capped() {
    // Fails if the cap is exceeded, or if an ended session still counts towards it.
    let mut lab = EngineLab::new(
        &policy_with("[[session_ttl.port]]\nid = 1\nprotocol = 17\ntimeout = \"never\""),
        1000,
    );
    for sport in 1..=150 {
        lab.verdict(OUT, udp(true, sport, 7777, 1));
    }
    let never = lab.sessions().iter().filter(|s| s.remaining_ms.is_none()).count();
    assert_eq!(never, 100);
    let capped: Vec<_> = lab.sessions().iter().filter_map(|s| s.remaining_ms).collect();
    assert!(capped.iter().all(|ms| *ms == 2_764_800_000), "{capped:?}");
    assert_eq!(
        (
            lab.engine.shard_state.counters().never_expiring_sessions,
            lab.engine.shard_state.counters().never_timeouts_capped
        ),
        (100, 50)
    );
    let all = SessionFilter::default();
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &all, lab.now);
    assert_eq!(lab.engine.shard_state.counters().never_expiring_sessions, 0);
}

#[test]
fn outdated_policy_refuses_only_new_flows() {
    // Fails if a node with an outdated policy also drops packets of live sessions. That would break
    // connections that no other node has taken over.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    lab.engine.forwarder.set_policy_behind(true);
    assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 4001, 7777, 1))), DropReason::PolicyBehind);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    assert_eq!(lab.only_session().directions[0].packets, 2);
    lab.engine.forwarder.set_policy_behind(false);
    lab.verdict(OUT, udp(true, 4001, 7777, 1));
    assert_eq!(lab.sessions().len(), 2);
}
