//! Tests `[replication]` and its per-rule overrides: the timing constraints of
//! `docs/internals/replication.md`, precedence, and the derived times in milliseconds.

use super::diagnostics::{PERMIT_ALL_RULE, TWO_ZONES};
use super::*;
use tidegate_rules::{SetupAck, SetupAckTimeoutAction};

fn check_settings(settings: &str) -> CheckReport {
    check(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}[replication]\n{settings}\n"), "p")
}

/// Returns the errors and then the warnings, with line numbers relative to `settings`.
fn diagnostics_for(settings: &str) -> Vec<String> {
    let report = check_settings(settings);
    report.errors.iter().chain(&report.warnings).map(|d| format!("{} {}", d.line - 15, d.message)).collect()
}

fn policy_with_rule(extra_lines: &str) -> String {
    format!("{TWO_ZONES}{}{extra_lines}\n", PERMIT_ALL_RULE)
}

/// Fails if a value is parsed incorrectly or a default changes.
#[test]
fn settings_are_read_and_have_defaults() {
    let default_fixture = Fixture::new(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}"));
    let settings = default_fixture.policy.replication();
    assert_eq!(
        (settings.heartbeat_interval_ms, settings.heartbeat_misses, settings.failure_detection_ms()),
        (20, 5, 100)
    );
    assert_eq!(
        (settings.setup_ack, settings.setup_ack_on_timeout),
        (SetupAck::None, SetupAckTimeoutAction::Release)
    );
    assert!(settings.setup_ack_timeout_ms > settings.failure_detection_ms());
    assert_eq!((settings.park_ms, settings.min_age_s), (None, 0));
    assert!(
        (0..=u8::MAX).all(|protocol| settings.replicated_protocols.contains(protocol)),
        "answers to pings come by other nodes too"
    );
    let custom_fixture = Fixture::new(&format!(
        "{TWO_ZONES}{PERMIT_ALL_RULE}[replication]\nheartbeat_interval_ms = 100\nheartbeat_misses = 3\nsetup_ack = \"all\"\n\
         setup_ack_timeout_ms = 400\nsetup_ack_on_timeout = \"drop\"\npark_ms = 60\nprotocols = [\"tcp\", 58]\n\
         min_age_s = 9\n"
    ));
    let settings = custom_fixture.policy.replication();
    assert_eq!(
        (settings.failure_detection_ms(), settings.setup_ack, settings.setup_ack_timeout_ms),
        (300, SetupAck::All, 400)
    );
    assert_eq!(
        (settings.setup_ack_on_timeout, settings.park_ms, settings.min_age_s),
        (SetupAckTimeoutAction::Drop, Some(60), 9)
    );
    assert_eq!(settings.replicated_protocols.iter().collect::<Vec<_>>(), [6, 58]);
}

/// Fails if the automatic parking time leaves its bounds, or an explicit `park_ms` is adjusted.
#[test]
fn parking_time_tracks_round_trip_within_bounds() {
    let unset = *Fixture::new(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}")).policy.replication();
    for (round_trip_us, ms) in
        [(0, 20), (200, 20), (1_900, 20), (2_100, 21), (40_000, 96), (100_000, 200), (u64::MAX, 200)]
    {
        assert_eq!(unset.park_timeout_ms(round_trip_us), ms, "{round_trip_us}");
    }
    let set = Fixture::new(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}[replication]\npark_ms = 500\n"));
    assert_eq!(set.policy.replication().park_timeout_ms(1_000_000), 500);
}

/// Fails if a timing constraint is not checked, or valid settings are rejected.
#[test]
fn timing_constraints_are_checked() {
    for (settings, message) in [
        (
            "heartbeat_interval_ms = 1000\nheartbeat_misses = 11",
            "2 detecting a failed node would take 11000 ms (heartbeat_interval_ms x heartbeat_misses); the \
             maximum is 10000 ms",
        ),
        (
            "park_ms = 1",
            "1 `park_ms = 1` is too short. Packets that arrive before their firewall session is \
             replicated would be dropped",
        ),
    ] {
        assert_eq!(diagnostics_for(settings), [message], "{settings}");
    }
    let slow = "heartbeat_interval_ms = 1000\nheartbeat_misses = 5\n[timeouts]\nudp = 5";
    assert_eq!(
        diagnostics_for(slow),
        ["2 detecting a failed node takes 5000 ms, but the shortest idle timeout is only 5 s \
          (timeouts.udp): sessions would time out before another node could take them over"]
    );
    for valid in ["heartbeat_interval_ms = 1000\nheartbeat_misses = 5", "park_ms = 0", "park_ms = 20"] {
        assert_eq!(diagnostics_for(valid), [""; 0], "{valid}");
    }
    assert_eq!(diagnostics_for(&format!("protocols = [6]\n{slow}")), [""; 0], "UDP is not replicated here");
}

/// Fails if harmful or ineffective `setup_ack` settings cause no warning.
#[test]
fn harmful_or_ineffective_setup_ack_warns() {
    let ack_line = "setup_ack = \"one\"\n";
    for (settings, line, expected) in [
        ("setup_ack_timeout_ms = 80".into(), 1, "has no effect"),
        ("setup_ack_on_timeout = \"drop\"".into(), 1, "has no effect"),
        (format!("{ack_line}setup_ack_timeout_ms = 1000"), 2, "a client may retransmit its SYN"),
        (
            format!("{ack_line}setup_ack_timeout_ms = 100\nsetup_ack_on_timeout = \"drop\""),
            2,
            "time out and be dropped",
        ),
    ] {
        let found = diagnostics_for(&settings);
        assert_eq!(found.len(), 1, "{settings}: {found:?}");
        assert!(
            found[0].starts_with(&format!("{line} ")) && found[0].contains(expected),
            "{settings}: {found:?}"
        );
    }
    assert_eq!(
        diagnostics_for(&format!("{ack_line}setup_ack_timeout_ms = 101\nsetup_ack_on_timeout = \"drop\"")),
        [""; 0]
    );
    let by_rule = check(
        &format!("{}[replication]\nsetup_ack_timeout_ms = 80\n", policy_with_rule("setup_ack = \"one\"")),
        "p",
    );
    assert_eq!(format_diagnostics(&by_rule), "", "a rule waits");
}

/// Fails if an invalid value is accepted, or the error does not list the valid ones.
#[test]
fn choices_and_lists_are_checked() {
    for (settings, message) in [
        ("setup_ack = \"any\"", "`setup_ack` in [replication] is `any`, not \"none\" or \"one\" or \"all\""),
        (
            "setup_ack_on_timeout = \"deny\"",
            "`setup_ack_on_timeout` in [replication] is `deny`, not \"release\" or \"drop\"",
        ),
        ("protocols = \"tcp\"", "`protocols` in [replication] is the string `tcp`, not a list"),
        ("protocols = []", "`protocols` in [replication] is empty: no session would be replicated"),
        (
            "protocols = [\"tpc\"]",
            "`protocol` in `protocols` of [replication] is `tpc`, not a protocol name or a number from 0 to 255",
        ),
        (
            "protocols = [256]",
            "`protocol` in `protocols` of [replication] is `256`, not a protocol name or a number from 0 to 255",
        ),
        (
            "heartbeat_interval_ms = 4",
            "`heartbeat_interval_ms` in [replication] is `4`, which is out of range: expected an integer \
             from 5 to 1000",
        ),
    ] {
        let report = check_settings(settings);
        assert_eq!(report.errors.len(), 1, "{}", format_diagnostics(&report));
        assert_eq!(report.errors[0].message, message);
    }
    assert_eq!(
        diagnostics_for("protocols = [6, \"tcp\"]"),
        ["1 protocol 6 is listed twice in `protocols` of [replication]"]
    );
    let any = Fixture::new(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}[replication]\nprotocols = \"any\"\n"));
    assert_eq!(any.policy.replication().replicated_protocols.iter().count(), 256);
}

/// Fails if a rule's setting does not override `[replication]`, or if a session that is not replicated waits
/// for an acknowledgement.
#[test]
fn rule_overrides_replication_settings() {
    let tcp = tuple("10.0.0.1", "10.0.0.2", 6, 1, 2);
    let ping = tuple("10.0.0.1", "10.0.0.2", 1, 1, 2);
    use SetupAck::{All, None, One};
    for (rule_lines, settings, expected_tcp, expected_ping) in [
        ("", "", (true, None), (true, None)),
        ("sync = false", "", (false, None), (false, None)),
        ("", "setup_ack = \"one\"", (true, One), (true, One)),
        ("sync = false", "setup_ack = \"one\"", (false, None), (false, None)),
        ("setup_ack = \"all\"", "setup_ack = \"one\"", (true, All), (true, All)),
        ("setup_ack = \"none\"", "setup_ack = \"one\"", (true, None), (true, None)),
        ("", "protocols = [\"icmp\"]", (false, None), (true, None)),
        ("", "protocols = [\"tcp\"]\nsetup_ack = \"one\"", (true, One), (false, None)),
        ("sync = true", "protocols = [\"tcp\"]\nsetup_ack = \"one\"", (true, One), (true, One)),
    ] {
        let fixture = Fixture::new(&format!("{}[replication]\n{settings}\n", policy_with_rule(rule_lines)));
        let evaluate = |t| {
            let decision = fixture.evaluate("a", "b", t);
            (decision.is_replicated, decision.setup_ack)
        };
        assert_eq!(
            (evaluate(&tcp), evaluate(&ping)),
            (expected_tcp, expected_ping),
            "{rule_lines} / {settings}"
        );
        let denied = fixture.evaluate("b", "a", &tcp);
        assert_eq!((denied.is_replicated, denied.setup_ack), (false, None));
    }
    let errors = |text: &str| check(text, "p").errors.iter().map(|d| d.message.clone()).collect::<Vec<_>>();
    assert_eq!(
        errors(&policy_with_rule("sync = false\nsetup_ack = \"one\"")),
        ["`setup_ack` in rule `all` requires replication, but the rule has sync = false"]
    );
    for key in ["sync = true", "setup_ack = \"none\""] {
        let found = errors(&policy_with_rule(key).replace("permit", "deny"));
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].ends_with("is only valid with action = \"permit\""), "{found:?}");
    }
}
