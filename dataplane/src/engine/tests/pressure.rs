//! Tests for aggressive ageing (J21, J22), and for session admission when tables fill up.

use super::*;
use crate::session::EndReason;

const AGGRESSIVE_AGEING: TablePressure = TablePressure {
    aggressive_ageing: true,
    has_reached_low_watermark: true,
    is_clustered: false,
    fullest_peer_free_slots: None,
};

fn policy_with_ageing(extra: &str) -> String {
    format!("{POLICY}\n[timeouts]\nudp = 60\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\n{extra}")
}

#[test]
fn j21_aggressive_ageing_applies_immediately() {
    // Fails if aggressive ageing takes effect only at the next sweep, expires a session exactly at the limit,
    // or leaves the timeout short after it stops.
    for (idle_ms, survives) in [(40_000, true), (40_001, false)] {
        let mut lab = EngineLab::new(&policy_with_ageing(""), 1000);
        lab.verdict(OUT, udp(true, 4000, 7777, 1));
        lab.now = Now(lab.now.0 + idle_ms);
        lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
        let id = lab.sessions().first().map(|s| s.id);
        assert_eq!(id.is_some(), survives, "{idle_ms}");
        lab.verdict(OUT, udp(true, 4000, 7777, 1));
        assert_eq!(lab.engine.shard_state.counters().sessions_created, if survives { 1 } else { 2 });
        assert_eq!(lab.engine.shard_state.counters().reaped_early.early_ageout, u64::from(!survives));
        lab.engine.shard_state.set_table_pressure(TablePressure::default());
        lab.wait_ms(59_000);
        assert_eq!(lab.sessions().len(), 1);
    }
}

#[test]
fn j21_expired_sessions_stay_expired_after_pressure() {
    // Fails if the end of aggressive ageing revives expired sessions that are not yet swept, or does not
    // restore the full timeout of live ones.
    let mut lab = EngineLab::new(&policy_with_ageing(""), 1000);
    for port in 1..=500 {
        lab.verdict(OUT, udp(true, port, 7777, 1));
    }
    lab.wait_ms(39_000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    lab.wait_ms(1_500);
    lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
    lab.engine.shard_state.set_table_pressure(TablePressure::default());
    assert_eq!(lab.sessions().len(), 1);
    lab.wait_ms(2_000);
    assert_eq!(lab.engine.shard_state.inspector().table_summary().in_use, 1, "the sweep has collected them");
    assert_eq!(lab.engine.shard_state.counters().reaped_early.early_ageout, 500);
    lab.wait_ms(55_000);
    assert_eq!(lab.sessions().len(), 1, "it has its whole minute");
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 0);
}

#[test]
fn j21_half_open_sessions_are_freed_first() {
    // Fails without the minimum timeout, because a handshake would expire on its first packet. Also fails if
    // expired slots are not freed.
    let mut lab = EngineLab::new(&policy_with_ageing(""), 1000);
    for port in 1..=500 {
        lab.verdict(OUT, tcp(true, port, 80, SYN, 1, 0, 0));
    }
    lab.connect(4000, 80);
    lab.now = Now(lab.now.0 + 3_001);
    lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
    lab.connect(4001, 80);
    assert_eq!(lab.sessions().len(), 2);
    lab.wait_ms(2_000);
    assert_eq!(lab.engine.shard_state.inspector().table_summary().in_use, 2);
    assert_eq!(lab.engine.shard_state.counters().sessions_ended_by_reason[EndReason::Aged as usize], 500);
}

#[test]
fn j22_early_cutoffs_and_exemptions_apply() {
    // Fails if the cutoff comes from the wrong entry, or if a session with timeout `never` expires.
    let cutoffs = "\
early = [
  { application = \"dns\", cutoff = \"50%\" },
  { protocol = \"udp\", cutoff = \"10s\" },
  { defaults = true, cutoff = \"59s\" },
]
[[session_ttl.port]]
id = 1
start_port = 7
end_port = 7
timeout = \"never\"
";
    for (label, frame, lifetime_ms) in [
        ("dns", udp(true, 4000, 53, 1), 30_000),
        ("udp", udp(true, 4000, 7777, 1), 50_000),
        ("icmp by its protocol's timeout", echo(CLIENT, SERVER, false, 1), 3_000),
        ("a handshake, by early_ageout", tcp(true, 4000, 80, SYN, 1, 0, 0), 3_000),
        ("never", udp(true, 4000, 7, 1), 10_000_000),
    ] {
        let mut lab = EngineLab::new(&policy_with_ageing(cutoffs), 1000);
        lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
        lab.verdict(OUT, frame);
        lab.now = Now(lab.now.0 + lifetime_ms);
        assert_eq!(lab.sessions().len(), 1, "{label} at {lifetime_ms} ms");
        lab.now = Now(lab.now.0 + 1);
        assert_eq!(lab.sessions().len(), usize::from(label == "never"), "{label} after it");
    }
}

#[test]
fn j22_tcp_cutoff_applies_in_every_state() {
    // Fails if TCP state timeouts ignore the session's own cutoff, so that a closing session would use
    // `early_ageout`.
    let mut lab =
        EngineLab::new(&policy_with_ageing("early = [{ application = \"http\", cutoff = \"10%\" }]"), 1000);
    lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
    lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1, 0, 0));
    lab.now = Now(lab.now.0 + 18_000);
    assert_eq!(lab.sessions().len(), 1);
    lab.now = Now(lab.now.0 + 1);
    assert_eq!(lab.sessions().len(), 0);
    lab.wait_ms(1_100);
    assert_eq!(lab.engine.shard_state.counters().reaped_early.early_cutoff, 1);
}

#[test]
fn reserved_slots_serve_only_critical_rules() {
    // Fails if non-critical rules can use the reserved slots.
    let policy = POLICY.replacen(
        "[[rule]]\nname = \"out\"",
        "[[rule]]\nname = \"first\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"any\"\ndestination = \"any\"\n\
         application = \"ssh\"\naction = \"permit\"\ncritical = true\n[[rule]]\nname = \"out\"",
        1,
    );
    let mut lab = EngineLab::new(&format!("{policy}{FAIR_SHARE_OFF}reserve_percent = 10"), 100);
    for port in 1..=90 {
        assert_eq!(lab.verdict(OUT, udp(true, port, 7777, 1)), Verdict::Transmit(IN), "{port}");
    }
    assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 91, 7777, 1))), DropReason::TableReserved);
    (1..=10).for_each(|port| lab.connect(port, 22));
    assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 11, 22, SYN, 1, 0, 0))), DropReason::TableFull);
    assert_eq!(lab.engine.shard_state.counters().creation_failures, 2);
}

#[test]
fn source_limit_counts_live_sessions() {
    // Fails if ended sessions are not deducted, or if sessions created before the limit was set are not
    // counted.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 1, 7777, 1));
    lab.set_policy(&format!("{POLICY}\n[limits]\nsessions_per_source = 3"));
    lab.wait_ms(1_100);
    for port in 2..=3 {
        assert_eq!(lab.verdict(OUT, udp(true, port, 7777, 1)), Verdict::Transmit(IN));
    }
    assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 4, 7777, 1))), DropReason::SourceLimit);
    assert_eq!(lab.verdict(OUT, udp(true, 3, 7777, 1)), Verdict::Transmit(IN), "a live session goes on");
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    for port in 11..=13 {
        assert_eq!(lab.verdict(OUT, udp(true, port, 7777, 1)), Verdict::Transmit(IN));
    }
    assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 14, 7777, 1))), DropReason::SourceLimit);
}

#[test]
fn dummy_sessions_fill_table_and_age_out() {
    // Fails if the fill exceeds its target, or if removing the dummy sessions also removes real ones.
    let mut lab = EngineLab::new(&policy_with_ageing(""), 1000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    let now = lab.now;
    assert_eq!(
        (
            lab.engine.shard_state.create_dummy_sessions(500, 100, 0, now),
            lab.engine.shard_state.create_dummy_sessions(500, 10_000, 0, now)
        ),
        (100, 399)
    );
    assert_eq!(
        (
            lab.engine.shard_state.create_dummy_sessions(500, 1, 0, now),
            lab.engine.shard_state.inspector().table_summary().in_use
        ),
        (0, 500)
    );
    lab.now = Now(lab.now.0 + 40_001);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
    lab.wait_ms(1_100);
    assert_eq!(lab.engine.shard_state.inspector().table_summary().in_use, 1);
    assert_eq!(lab.engine.shard_state.create_dummy_sessions(10, 100, 0, lab.now), 9);
    assert_eq!(
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &dummy_session_filter(), lab.now).1,
        9
    );
    assert_eq!(lab.only_session().directions[0].tuple.src, ip(CLIENT));
}

#[test]
fn idle_dummy_sessions_need_aggressive_ageing() {
    let mut lab = EngineLab::new(&policy_with_ageing(""), 1000);
    let window = crate::engine::dummy_early_ageout_range_ms(lab.engine.shard_state.policy().unwrap());
    assert_eq!(window, Some(40_001..60_000));
    lab.engine.shard_state.events.has_session_watcher = true;
    assert_eq!(lab.engine.shard_state.create_dummy_sessions(900, 1000, 40_001, lab.now), 900);
    lab.wait_ms(5_000);
    assert_eq!(lab.engine.shard_state.inspector().table_summary().in_use, 900);
    lab.engine.shard_state.set_table_pressure(AGGRESSIVE_AGEING);
    lab.wait_ms(1_100);
    assert_eq!(
        (
            lab.engine.shard_state.inspector().table_summary().in_use,
            lab.engine.shard_state.counters().reaped_early.early_ageout
        ),
        (0, 900)
    );
    lab.engine.shard_state.take_events(&mut |event| panic!("a dummy session was reported: {event:?}"));
}
