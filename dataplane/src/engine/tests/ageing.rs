//! Tests for idle timeouts (J2), the sweep rate, and the filters for listing and clearing sessions (J10,
//! J11).

use super::*;
use crate::session::EndReason;

#[test]
fn j2_either_direction_restarts_idle_timer() {
    // Fails if only one direction updates `last_seen`.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    for from_client in [false, true, false, true] {
        lab.wait_ms(50_000);
        let port = if from_client { OUT } else { IN };
        assert!(matches!(lab.verdict(port, udp(from_client, 4000, 7777, 1)), Verdict::Transmit(_)));
    }
    lab.wait_ms(59_000);
    assert_eq!(lab.sessions().len(), 1);
    lab.wait_ms(3_000);
    assert_eq!(lab.engine.shard_state.inspector().table_summary().in_use, 0);
}

#[test]
fn j2_each_protocol_uses_its_own_timeout() {
    // Fails if a protocol uses the wrong timeout. Each session must exist at its timeout and be gone 1 ms
    // later.
    let policy = format!("{POLICY}\n[timeouts]\ntcp = 100\nudp = 20\nicmp = 30\nsctp = 40\nother = 50");
    for (protocol, seconds) in
        [(proto::UDP, 20u64), (proto::ICMP, 30), (proto::GRE, 50), (proto::ESP, 50), (99, 50)]
    {
        let mut lab = EngineLab::new(&policy, 1000);
        let frame = match protocol {
            proto::UDP => udp(true, 4000, 7777, 8),
            proto::ICMP => echo(CLIENT, SERVER, false, 1),
            proto::GRE => ipv4(CLIENT, SERVER, 64, protocol, None, &[0, 0, 8, 0, 1, 2, 3, 4]),
            _ => ipv4(CLIENT, SERVER, 64, protocol, None, &[0, 0, 0, 9, 0, 0, 0, 1, 5, 5, 5, 5]),
        };
        assert_eq!(lab.verdict(OUT, frame), Verdict::Transmit(IN), "{protocol}");
        lab.now = Now(lab.now.0 + seconds * 1000);
        assert_eq!(lab.sessions().len(), 1, "{protocol} at its timeout");
        lab.now = Now(lab.now.0 + 1);
        assert_eq!(lab.sessions().len(), 0, "{protocol} after it");
    }
}

#[test]
fn sweep_rate_depends_only_on_elapsed_time() {
    // Fails if the sweep rate depends on the number of calls instead of the elapsed time.
    for step_ms in [1, 7, 40] {
        let mut lab = EngineLab::new(POLICY, 1000);
        for sport in 1..=1000 {
            lab.verdict(OUT, udp(true, sport, 7777, 1));
        }
        lab.engine.sweep_expired(lab.now);
        let before = lab.engine.shard_state.counters().ageing_sweep_passes;
        for _ in 0..10_000 / step_ms {
            lab.now = Now(lab.now.0 + step_ms);
            lab.engine.sweep_expired(lab.now);
        }
        let passes = lab.engine.shard_state.counters().ageing_sweep_passes - before;
        assert!((9..=12).contains(&passes), "step {step_ms} ms: {passes} passes in 10 s");
    }
}

#[test]
fn reused_slot_keeps_no_old_state() {
    // Fails if the old session's counters or TCP state leak into the new session.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    lab.verdict(OUT, udp(true, 4000, 53, 1));
    let s = lab.only_session();
    assert_eq!((s.directions[0].packets, s.directions[1].packets), (1, 0));
    assert_eq!(s.directions[0].tcp_state, crate::session::record::DirectionState::default());
    assert_eq!(lab.engine.shard_state.counters().sessions_ended_by_reason[EndReason::Cleared as usize], 1);
}

#[test]
fn j10_j11_session_filters_match_and_combine() {
    // Fails if a filter is ignored, in which case it matches all four sessions.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    lab.verdict(OUT, udp(true, 4001, 53, 1));
    lab.verdict(OUT, udp(true, 4002, 7777, 1));
    lab.verdict(OUT, echo(CLIENT, SERVER, false, 9));
    let port = |n| Some(PortFilter { first_port: n, last_port: n });
    let base = SessionFilter::default;
    let id = lab.sessions()[1].id;
    let rule = lab.sessions()[0].rule;
    let http = lab.sessions()[0].application;
    let cases = [
        (base(), 4),
        (SessionFilter { protocol: Some(6), ..base() }, 1),
        (SessionFilter { protocol: Some(17), ..base() }, 2),
        (SessionFilter { protocol: Some(17), destination_port: port(53), ..base() }, 1),
        (SessionFilter { protocol: Some(6), destination_port: port(53), ..base() }, 0),
        (SessionFilter { source_port: Some(PortFilter { first_port: 4000, last_port: 4001 }), ..base() }, 2),
        (SessionFilter { is_v4: Some(false), ..base() }, 0),
        (SessionFilter { source: Some("10.1.0.0/24".parse().unwrap()), ..base() }, 4),
        (SessionFilter { source: Some("10.2.0.0/24".parse().unwrap()), ..base() }, 0),
        (SessionFilter { destination: Some("10.2.0.2/32".parse().unwrap()), ..base() }, 4),
        (SessionFilter { zone: lab.names.find_zone("inside"), ..base() }, 4),
        (SessionFilter { zone: Some(crate::names::ZoneId(999)), ..base() }, 0),
        (SessionFilter { id: Some(id), ..base() }, 1),
        (SessionFilter { rules: Some(vec![rule]), ..base() }, 4),
        (SessionFilter { rules: Some(vec![]), ..base() }, 0),
        (SessionFilter { applications: Some(vec![http]), ..base() }, 1),
    ];
    for (filter, expected) in cases {
        let mut out = Vec::new();
        assert_eq!(
            lab.engine.shard_state.inspector().list_sessions(0, u32::MAX, &filter, lab.now, &mut out),
            None
        );
        assert_eq!(out.len(), expected, "{filter:?}");
        let mut counts = SessionCounts::default();
        lab.engine.shard_state.inspector().count_sessions(0, u32::MAX, &filter, lab.now, &mut counts);
        assert_eq!((counts.live_count(), counts.by_state.iter().sum()), (expected as u64, expected as u64));
        assert_eq!(counts.by_protocol.iter().sum::<u64>(), expected as u64);
    }
    let udp_only = SessionFilter { protocol: Some(17), ..base() };
    assert_eq!(
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &udp_only, lab.now),
        (None, 2)
    );
    assert_eq!(lab.sessions().len(), 2);
}
