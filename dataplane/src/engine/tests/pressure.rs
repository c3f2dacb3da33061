//! Tests for aggressive ageing (J21, J22), and for session admission when tables fill up.

use super::*;
use crate::session::EndReason;

const AGGRESSIVE: Pressure = Pressure { aggressive: true, clustered: false, crowded: false };

fn early(policy: &str) -> String {
    format!("{POLICY}\n[timeouts]\nudp = 60\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\n{policy}")
}

#[test]
fn j21_what_has_less_time_left_matches_nothing_at_once() {
    // Fails if aggressive ageing takes effect only at the next sweep, expires a session exactly at the limit,
    // or leaves the timeout short after it stops.
    for (idle_ms, lives) in [(40_000, true), (40_001, false)] {
        let mut lab = EngineLab::new(&early(""), 1000);
        lab.verdict(OUT, udp(true, 4000, 7777, 1));
        lab.now = Now(lab.now.0 + idle_ms);
        lab.engine.book.set_pressure(AGGRESSIVE);
        let id = lab.sessions().first().map(|s| s.id);
        assert_eq!(id.is_some(), lives, "{idle_ms}");
        lab.verdict(OUT, udp(true, 4000, 7777, 1));
        assert_eq!(lab.engine.book.counters().created, if lives { 1 } else { 2 });
        assert_eq!(lab.engine.book.counters().reaped.early_ageout, u64::from(!lives));
        lab.engine.book.set_pressure(Pressure::default());
        lab.wait_ms(59_000);
        assert_eq!(lab.sessions().len(), 1);
    }
}

#[test]
fn j21_what_an_epoch_has_ended_stays_over_when_it_leaves() {
    // Fails if the end of aggressive ageing revives expired sessions that are not yet swept, or does not
    // restore the full timeout of live ones.
    let mut lab = EngineLab::new(&early(""), 1000);
    for port in 1..=500 {
        lab.verdict(OUT, udp(true, port, 7777, 1));
    }
    lab.wait_ms(39_000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    lab.wait_ms(1_500);
    lab.engine.book.set_pressure(AGGRESSIVE);
    lab.engine.book.set_pressure(Pressure::default());
    assert_eq!(lab.sessions().len(), 1);
    lab.wait_ms(2_000);
    assert_eq!(lab.engine.book.summary().in_use, 1, "the sweep has collected them");
    assert_eq!(lab.engine.book.counters().reaped.early_ageout, 500);
    lab.wait_ms(55_000);
    assert_eq!(lab.sessions().len(), 1, "it has its whole minute");
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 0);
}

#[test]
fn j21_handshakes_go_first_and_slots_are_free_within_two_seconds() {
    // Fails without the minimum timeout, because a handshake would expire on its first packet. Also fails if
    // expired slots are not freed.
    let mut lab = EngineLab::new(&early(""), 1000);
    for port in 1..=500 {
        lab.verdict(OUT, tcp(true, port, 80, SYN, 1, 0, 0));
    }
    lab.connect(4000, 80);
    lab.now = Now(lab.now.0 + 3_001);
    lab.engine.book.set_pressure(AGGRESSIVE);
    lab.connect(4001, 80);
    assert_eq!(lab.sessions().len(), 2);
    lab.wait_ms(2_000);
    assert_eq!(lab.engine.book.summary().in_use, 2);
    assert_eq!(lab.engine.book.counters().ended[EndReason::Aged as usize], 500);
}

#[test]
fn j22_cutoffs_of_their_own_and_what_is_exempt() {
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
    for (what, frame, lives_ms) in [
        ("dns", udp(true, 4000, 53, 1), 30_000),
        ("udp", udp(true, 4000, 7777, 1), 50_000),
        ("icmp by its protocol's timeout", echo(CLIENT, SERVER, false, 1), 3_000),
        ("a handshake, by early_ageout", tcp(true, 4000, 80, SYN, 1, 0, 0), 3_000),
        ("never", udp(true, 4000, 7, 1), 10_000_000),
    ] {
        let mut lab = EngineLab::new(&early(cutoffs), 1000);
        lab.engine.book.set_pressure(AGGRESSIVE);
        lab.verdict(OUT, frame);
        lab.now = Now(lab.now.0 + lives_ms);
        assert_eq!(lab.sessions().len(), 1, "{what} at {lives_ms} ms");
        lab.now = Now(lab.now.0 + 1);
        assert_eq!(lab.sessions().len(), usize::from(what == "never"), "{what} after it");
    }
}

#[test]
fn j22_a_tcp_session_keeps_its_cutoff_through_its_states() {
    // Fails if TCP state timeouts ignore the session's own cutoff, so that a closing session would use
    // `early_ageout`.
    let mut lab = EngineLab::new(&early("early = [{ application = \"http\", cutoff = \"10%\" }]"), 1000);
    lab.engine.book.set_pressure(AGGRESSIVE);
    lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1, 0, 0));
    lab.now = Now(lab.now.0 + 18_000);
    assert_eq!(lab.sessions().len(), 1);
    lab.now = Now(lab.now.0 + 1);
    assert_eq!(lab.sessions().len(), 0);
    lab.wait_ms(1_100);
    assert_eq!(lab.engine.book.counters().reaped.early, 1);
}

#[test]
fn the_reserve_is_for_critical_rules_and_for_what_replaces() {
    // Fails if non-critical rules can use the reserved slots.
    let policy = POLICY.replacen(
        "[[rule]]\nname = \"out\"",
        "[[rule]]\nname = \"first\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"any\"\ndestination = \"any\"\n\
         application = \"ssh\"\naction = \"permit\"\ncritical = true\n[[rule]]\nname = \"out\"",
        1,
    );
    let mut lab = EngineLab::new(&format!("{policy}\n[limits]\nreserve_percent = 10"), 100);
    for port in 1..=90 {
        assert_eq!(lab.verdict(OUT, udp(true, port, 7777, 1)), Verdict::Transmit(IN), "{port}");
    }
    assert_eq!(dropped(lab.verdict(OUT, udp(true, 91, 7777, 1))), DropReason::TableReserved);
    for port in 1..=10 {
        assert_eq!(lab.verdict(OUT, tcp(true, port, 22, SYN, 1, 0, 0)), Verdict::Transmit(IN), "{port}");
    }
    assert_eq!(dropped(lab.verdict(OUT, tcp(true, 11, 22, SYN, 1, 0, 0))), DropReason::TableFull);
    assert_eq!(lab.engine.book.counters().failed, 2);
    // Free slots on this node do not help if another node's table is full.
    let mut lab = EngineLab::new(&policy, 100);
    lab.engine.book.set_pressure(Pressure { crowded: true, ..Pressure::default() });
    assert_eq!(dropped(lab.verdict(OUT, udp(true, 1, 7777, 1))), DropReason::TableReserved);
    assert_eq!(lab.verdict(OUT, tcp(true, 1, 22, SYN, 1, 0, 0)), Verdict::Transmit(IN));
}

#[test]
fn a_source_has_so_many_sessions_and_gets_room_back() {
    // Fails if ended sessions are not deducted, or if sessions created before the limit was set are not
    // counted.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 1, 7777, 1));
    lab.policy(&format!("{POLICY}\n[limits]\nsessions_per_source = 3"));
    lab.wait_ms(1_100);
    for port in 2..=3 {
        assert_eq!(lab.verdict(OUT, udp(true, port, 7777, 1)), Verdict::Transmit(IN));
    }
    assert_eq!(dropped(lab.verdict(OUT, udp(true, 4, 7777, 1))), DropReason::SourceLimit);
    assert_eq!(lab.verdict(OUT, udp(true, 3, 7777, 1)), Verdict::Transmit(IN), "a live session goes on");
    lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now);
    for port in 11..=13 {
        assert_eq!(lab.verdict(OUT, udp(true, port, 7777, 1)), Verdict::Transmit(IN));
    }
    assert_eq!(dropped(lab.verdict(OUT, udp(true, 14, 7777, 1))), DropReason::SourceLimit);
}

#[test]
fn a_drill_fills_the_table_and_what_it_made_ages_and_goes() {
    // Fails if the fill exceeds its target, or if removing the dummy sessions also removes real ones.
    let mut lab = EngineLab::new(&early(""), 1000);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    let now = lab.now;
    assert_eq!(
        (lab.engine.book.fill(500, 100, 0, now), lab.engine.book.fill(500, 10_000, 0, now)),
        (100, 399)
    );
    assert_eq!((lab.engine.book.fill(500, 1, 0, now), lab.engine.book.summary().in_use), (0, 500));
    lab.now = Now(lab.now.0 + 40_001);
    lab.verdict(OUT, udp(true, 4000, 7777, 1));
    lab.engine.book.set_pressure(AGGRESSIVE);
    lab.wait_ms(1_100);
    assert_eq!(lab.engine.book.summary().in_use, 1);
    assert_eq!(lab.engine.book.fill(10, 100, 0, lab.now), 9);
    assert_eq!(lab.engine.book.clear(0, u32::MAX, &filled(), lab.now).1, 9);
    assert_eq!(lab.only().wings[0].tuple.src, ip(CLIENT));
}

#[test]
fn idle_dummy_sessions_end_only_by_aggressive_ageing() {
    let mut lab = EngineLab::new(&early(""), 1000);
    let window = crate::engine::dummy_ageing_window_ms(lab.engine.book.policy().unwrap());
    assert_eq!(window, Some(40_001..60_000));
    lab.engine.book.watched = true;
    assert_eq!(lab.engine.book.fill(900, 1000, 40_001, lab.now), 900);
    lab.wait_ms(5_000);
    assert_eq!(lab.engine.book.summary().in_use, 900);
    lab.engine.book.set_pressure(AGGRESSIVE);
    lab.wait_ms(1_100);
    assert_eq!((lab.engine.book.summary().in_use, lab.engine.book.counters().reaped.early_ageout), (0, 900));
    lab.engine.book.take_events(&mut |event| panic!("a dummy session was reported: {event:?}"));
}

#[test]
fn unfinished_handshakes_beyond_their_share_go_oldest_first() {
    // Fails if `half_open_percent` is not enforced, or if enforcing it ends established connections.
    let mut lab = EngineLab::new(&format!("{POLICY}\n[limits]\nhalf_open_percent = 10"), 1000);
    lab.connect(60_000, 80);
    for port in 1..=600 {
        lab.verdict(OUT, tcp(true, port, 80, SYN, 1, 0, 0));
        lab.wait_ms(10);
    }
    let sessions = lab.sessions();
    let is_open = |s: &&SessionView| s.state == State::Established;
    let (open, rest): (Vec<&SessionView>, Vec<&SessionView>) = sessions.iter().partition(is_open);
    assert!(open.len() == 1 && open[0].wings[0].tuple.src_port == 60_000);
    // The limit may be exceeded by the sessions created in the second between two checks.
    assert!((1..=200).contains(&rest.len()), "{}", rest.len());
    assert!(rest.iter().all(|s| s.wings[0].tuple.src_port > 400));
    assert!(lab.engine.book.counters().reaped.half_open > 300);
}
