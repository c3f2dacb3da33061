//! Compares imports of scheduled rules inside and outside their windows.

use super::fortios::device::{config_table, policy_table};
use super::netfilter::{filter_table, zone_options};
use super::netfilter_nft::{match_expr, match_tcp_port, nft_ruleset};
use super::*;
use jiff::civil::DateTime;
use serde_json::{Value, json};
use tidegate_rules::{KeepSessions, find_time_zone};

const BERLIN: Option<&str> = Some("Europe/Berlin");
const PORTS: [u16; 3] = [22, 23, 80];

fn import_in(time_zone: Option<&str>, vendor: Vendor, text: &str) -> ImportResult {
    let zones = zone_options(&[("a", "a0"), ("b", "b0")]);
    let options = ImportOptions { time_zone, interfaces_by_zone: &zones, ..ImportOptions::default() };
    import(vendor, text, &options).unwrap_or_else(|error| panic!("{error:?}\n{text}"))
}

/// Returns those of [`PORTS`] that a host in `a` can reach in `b`.
fn ports_at(fixture: &Fixture, unix_s: i64) -> Vec<u16> {
    let policy = fixture.policy.at_time(Some(unix_s));
    let is_permitted = |port: &u16| {
        let flow = tuple("10.0.1.1", "10.0.2.1", TCP, 40_000, *port);
        policy.evaluate(fixture.zone("a"), fixture.zone("b"), &flow).action == Action::Permit
    };
    PORTS.into_iter().filter(is_permitted).collect()
}

/// Checks the reachable ports at local times in July 2027, written as `DAY TIME`. The 5th is a Monday.
#[track_caller]
fn assert_ports(imported: &ImportResult, zone: &str, expected: &[(&str, &[u16])]) {
    let fixture = Fixture::new(&imported.policy);
    for (time, ports) in expected {
        let local: DateTime = format!("2027-07-{time}").parse().unwrap();
        let unix_s: i64 = find_time_zone(zone).unwrap().to_timestamp(local).unwrap().as_second();
        assert_eq!(ports_at(&fixture, unix_s), *ports, "{time}\n{}", imported.policy);
    }
}

/// Returns whether each scheduled or expiring permit keeps its sessions.
fn kept_sessions(imported: &ImportResult) -> Vec<bool> {
    let permits = parse_valid_policy(imported).rules.into_iter().filter(|it| it.action == Action::Permit);
    permits.filter_map(|rule| Some(rule.timing?.keep_sessions == KeepSessions::All)).collect()
}

/// Checks that no rule has a time, that only port 80 is open, and that the summary gives `reason`.
#[track_caller]
fn assert_not_converted(imported: &ImportResult, reason: &str) {
    assert!(
        parse_valid_policy(imported).rules.iter().all(|rule| rule.timing.is_none()),
        "{}",
        imported.policy
    );
    assert!(!imported.policy.contains("[[schedule]]"));
    assert_ports(imported, "UTC", &[("05 12:00", &[80])]);
    assert_in_summary(imported, reason);
}

/// With the scheduler `s`, permits port 22 and denies port 23. Then always permits ports 23 and 80.
fn junos(statements: &[&str]) -> String {
    let mut text: String = junos_policies(&[
        ["open", "any", "any", "junos-ssh", "permit"],
        ["block", "any", "any", "junos-telnet", "deny"],
        ["rest", "any", "any", "[ junos-telnet junos-http ]", "permit"],
    ]);
    for name in ["open", "block"] {
        text += &format!("set security policies from-zone a to-zone b policy {name} scheduler-name s\n");
    }
    text + &statements.iter().map(|it| format!("set schedulers scheduler s {it}\n")).collect::<String>()
}

/// The same policies as [`junos`], in which the first two have `settings`.
fn fortios(settings: &str, tables: &[(&str, &str)]) -> String {
    let policies = policy_table(&[
        &format!("a b all all SSH; accept; {settings}"),
        &format!("a b all all TELNET; {settings}"),
        "a b all all TELNET,HTTP; accept",
    ]);
    let table = |(kind, entry): &(&str, &str)| config_table(&format!("firewall schedule {kind}"), &[entry]);
    tables.iter().map(table).collect::<String>() + &policies
}

/// The same rules as [`junos`].
fn iptables(options: &str) -> String {
    filter_table(&format!(
        "-A FORWARD -p tcp --dport 22 -m time {options} -j ACCEPT\n\
         -A FORWARD -p tcp --dport 23 -m time {options} -j DROP\n\
         -A FORWARD -p tcp --dport 23:80 -j ACCEPT"
    ))
}

/// The same rules as [`junos`]. Each match is a `meta` key, an operator and a value.
fn nftables(matches: &[(&str, &str, Value)]) -> String {
    let rule = |port: u16, verdict: &str| {
        let times = matches
            .iter()
            .map(|(key, op, value)| match_expr(json!({"meta": {"key": key}}), op, value.clone()));
        Value::from_iter(times.chain([match_tcp_port(port), json!({verdict: null})]))
    };
    let accept = |port: u16| json!([match_tcp_port(port), {"accept": null}]);
    nft_ruleset(&[], &[rule(22, "accept"), rule(23, "drop"), accept(23), accept(80)])
}

const OPEN: &[u16] = &[22, 80];
const CLOSED: &[u16] = &[23, 80];

/// Fails if a day does not override `daily`, or if `--time-zone` overrides the zone in the file.
#[test]
fn junos_days_override_daily_times() {
    let text: String = junos(&[
        "daily start-time 08:00:00 stop-time 18:00:00",
        "friday start-time 20:00 stop-time 23:59:59",
        "saturday all-day",
        "sunday exclude",
    ]) + "set system time-zone Asia/Kolkata\n";
    let imported = import_in(BERLIN, Vendor::Junos, &text);
    let monday = [("05 07:59:59", CLOSED), ("05 08:00", OPEN), ("05 17:59:59", OPEN), ("05 18:00", CLOSED)];
    assert_ports(&imported, "Asia/Kolkata", &monday);
    let weekend = [("09 12:00", CLOSED), ("09 23:59:59", OPEN), ("10 03:00", OPEN), ("11 12:00", CLOSED)];
    assert_ports(&imported, "Asia/Kolkata", &weekend);
    assert!(imported.has_no_traffic_differences() && imported.not_imported.is_empty(), "{imported:#?}");
    assert!(imported.policy.contains("\"mon-thu 08:00-18:00\""), "{}", imported.policy);
    assert_eq!(kept_sessions(&imported), [false]);
}

/// Fails if the dates do not limit the daily times, or if a scheduler in a group or in braces is missed.
#[test]
fn junos_dates_limit_overnight_times() {
    let set: String = junos(&[
        "daily start-time 22:00 stop-time 06:00",
        "start-date 2027-07-06.00:00 stop-date 2027-07-13.00:00",
    ]);
    let grouped: String = set.replace("set schedulers", "set groups g schedulers") + "set apply-groups g\n";
    let imported = import_in(BERLIN, Vendor::Junos, &set);
    let times = [
        ("05 23:00", CLOSED),
        ("06 22:00", OPEN),
        ("12 05:59", OPEN),
        ("12 06:00", CLOSED),
        ("13 01:00", CLOSED),
    ];
    assert_ports(&imported, "Europe/Berlin", &times);
    assert_eq!(import_in(BERLIN, Vendor::Junos, &grouped).policy, imported.policy);
    let braces: &str = "schedulers { scheduler s { daily { start-time 22:00:00 stop-time 06:00:00; } } }
        security { policies { from-zone a to-zone b { policy p { match { source-address any;
        destination-address any; application junos-ssh; } then { permit; } scheduler-name s; } } } }";
    assert_ports(
        &import_in(BERLIN, Vendor::Junos, braces),
        "Europe/Berlin",
        &[("05 23:00", &[22]), ("05 12:00", &[])],
    );
}

/// Fails if an overnight window belongs to the wrong day, or if a group loses a member.
#[test]
fn fortios_groups_combine_their_members() {
    let tables = [
        ("recurring", "night; day sunday friday; start 22:00; end 06:00"),
        ("recurring", "whole; day wednesday; start 09:00; end 09:00"),
        ("onetime", "once; start 10:00 2027/07/06; end 11:00 2027/07/06"),
        ("group", "s; member night whole once"),
    ];
    let text: String =
        fortios("schedule s", &tables) + "config system global\nset timezone \"Asia/Kolkata\"\nend\n";
    let imported = import_in(None, Vendor::FortiOs, &text);
    let nights = [("05 05:59", OPEN), ("05 06:00", CLOSED), ("09 05:00", CLOSED), ("09 22:00", OPEN)];
    assert_ports(&imported, "Asia/Kolkata", &nights);
    let days = [
        ("06 10:00", OPEN),
        ("06 11:00", CLOSED),
        ("07 08:59", CLOSED),
        ("08 08:59", OPEN),
        ("13 10:00", CLOSED),
    ];
    assert_ports(&imported, "Asia/Kolkata", &days);
    assert!(imported.has_no_traffic_differences(), "{:#?}", imported.findings);
    assert_eq!(kept_sessions(&imported), [true]);
    let ending = import_in(BERLIN, Vendor::FortiOs, &fortios("schedule s; schedule-timeout enable", &tables));
    assert_eq!(kept_sessions(&ending), [false]);
}

/// Fails if the expiry date is read as UTC.
#[test]
fn fortios_policies_expire() {
    let text: String = fortios("policy-expiry enable; policy-expiry-date 2027-07-05 18:00:00", &[]);
    let imported = import_in(BERLIN, Vendor::FortiOs, &text);
    assert_ports(&imported, "Europe/Berlin", &[("05 17:59:59", OPEN), ("05 18:00", CLOSED)]);
    assert_not_converted(&import_in(None, Vendor::FortiOs, &text), "`--time-zone`");
}

/// Fails if NAT, which has no schedules, or the extra rule for full-cone NAT outlasts a policy unnoticed.
#[test]
fn fortios_nat_does_not_outlast_a_schedule() {
    let import_with = |tables: &[String]| {
        let schedule: String = config_table("firewall schedule recurring", &["s; day monday"]);
        import_in(BERLIN, Vendor::FortiOs, &(schedule + &tables.concat()))
    };
    let cone = import_with(&[
        config_table(
            "firewall ippool",
            &["p; startip 192.0.2.9; endip 192.0.2.9; type one-to-one; permit-any-host enable"],
        ),
        policy_table(&[
            "a b all all ALL; accept; schedule s; nat enable; ippool enable; poolname p",
            "a b all all ALL; accept",
        ]),
    ]);
    assert_eq!(kept_sessions(&cone).len(), 2, "{}", cone.policy);
    assert_in_summary(&cone, "cannot match on the time");
    let twins = import_with(&[
        config_table(
            "firewall vip",
            &["v; extip 192.0.2.8; mappedip 10.0.2.1", "w; extip 192.0.2.9; mappedip 10.0.2.1"],
        ),
        policy_table(&["a b all v ALL; accept; schedule s", "a b all w ALL; accept"]),
    ]);
    let fixture = Fixture::new(&twins.policy);
    let is_translated = |address: &str| {
        let flow = tuple("10.0.1.1", address, TCP, 40_000, 22);
        fixture.policy.nat_rules().unwrap().translate_destination(fixture.zone("a"), &flow, false).is_some()
    };
    assert_eq!(["192.0.2.8", "192.0.2.9"].map(is_translated), [false, true], "{}", twins.policy);
}

/// `show full-configuration` prints these defaults. Fails if one of them removes a permit, if another value is accepted,
/// or if the summary does not name the key.
#[test]
fn fortios_defaults_of_new_releases_keep_permits() {
    let import_with = |in_schedule: &str, in_policy: &str| {
        let always =
            format!("always; day sunday monday tuesday wednesday thursday friday saturday; {in_schedule}");
        let tables = config_table("firewall schedule recurring", &[&always])
            + &policy_table(&[&format!("a b all all ALL; accept; schedule always; {in_policy}")]);
        import_in(BERLIN, Vendor::FortiOs, &tables)
    };
    let has_permit = |policy: &str| policy.contains("action = \"permit\"");
    let defaults = import_with(
        "label-day none; fabric-force-sync disable; fabric-object-source local",
        "ztna-ems-tag-negate disable; skip-vrf-match disable",
    );
    assert!(has_permit(&defaults.policy), "{}", defaults.policy);
    for (in_schedule, in_policy, key) in [
        ("label-day morning", "status enable", "`set label-day` in a schedule"),
        ("label-day none", "skip-vrf-match enable", "`set skip-vrf-match` in a policy"),
    ] {
        let imported = import_with(in_schedule, in_policy);
        assert!(!has_permit(&imported.policy), "{}", imported.policy);
        assert_in_summary(&imported, key);
    }
}

/// Fails if a stop time is exclusive, or if `--time-zone` applies without `--kerneltz`.
#[test]
fn iptables_stop_times_are_inclusive() {
    let options: &str =
        "--timestart 08:00 --timestop 18:00:00 ! --weekdays Sa,7 --datestop 2027-07-12T09:00:00";
    for (flag, zone) in [("", "UTC"), (" --kerneltz", "Europe/Berlin")] {
        let imported = import_in(BERLIN, Vendor::Iptables, &iptables(&format!("{options}{flag}")));
        let hours =
            [("05 07:59:59", CLOSED), ("05 08:00", OPEN), ("05 18:00", OPEN), ("05 18:00:01", CLOSED)];
        assert_ports(&imported, zone, &hours);
        assert_ports(&imported, zone, &[("10 12:00", CLOSED), ("12 09:00", OPEN), ("12 09:00:01", CLOSED)]);
    }
}

/// Fails if `--contiguous` is ignored, or if the default of `--datestop` becomes an end.
#[test]
fn iptables_overnight_windows_split_at_midnight() {
    let options: &str =
        "--timestart 22:00:00 --timestop 06:00:00 --weekdays Sun --datestop 2038-01-19T03:14:07";
    let split = import_in(None, Vendor::Iptables, &iptables(options));
    assert_ports(&split, "UTC", &[("11 06:00", OPEN), ("11 23:00", OPEN), ("12 00:00", CLOSED)]);
    assert!(!split.policy.contains("2038"));
    let contiguous = import_in(None, Vendor::Iptables, &iptables(&format!("{options} --contiguous")));
    assert_ports(&contiguous, "UTC", &[("11 06:00", CLOSED), ("12 06:00", OPEN), ("12 06:00:01", CLOSED)]);
}

/// Fails if a session outlives its window although the ruleset then drops its packets.
#[test]
fn netfilter_keeps_only_established_sessions() {
    let text: String = iptables("--weekdays Mon");
    let with_first_rule =
        |rule: &str| text.replacen("-A FORWARD", &format!("-A FORWARD {rule}\n-A FORWARD"), 1);
    for (text, is_kept) in [
        (with_first_rule("-s 192.0.2.1 -j DROP"), true),
        (with_first_rule("-m time --weekdays Tue -j DROP"), false),
        (text.replace("RELATED,ESTABLISHED", "ESTABLISHED --ctdir REPLY"), false),
    ] {
        let imported = import_in(None, Vendor::Iptables, &text);
        let rules = parse_valid_policy(&imported).rules;
        assert!(rules.iter().any(|rule| rule.action == Action::Permit && rule.timing.is_some()));
        assert_eq!(kept_sessions(&imported).contains(&true), is_kept, "{text}\n{}", imported.policy);
    }
}

/// Fails if a time opens a service of the node, forwards a port, or ends a ban, or if two zones get mixed up.
#[test]
fn netfilter_times_without_equivalent_fail_closed() {
    let input: String = filter_table("-A INPUT -p tcp --dport 22 -m time --weekdays Mon -j ACCEPT")
        .replace("INPUT ACCEPT", "INPUT DROP");
    let imported = import_in(None, Vendor::Iptables, &input);
    assert_eq!(zone_services(&imported, "a"), [""; 0]);
    assert_in_summary(&imported, "access to the node itself cannot depend on the time");
    let nat: &str = "*nat\n:PREROUTING ACCEPT [0:0]\n\
        -A PREROUTING -d 192.0.2.1 -m time --weekdays Mon -j DNAT --to-destination 10.0.2.1\nCOMMIT\n";
    assert!(!import_in(None, Vendor::Iptables, nat).policy.contains("destination_nat"));
    let ban: String = filter_table(
        "-A FORWARD -m recent --rcheck -j DROP\n-A FORWARD -m time --weekdays Mon -m recent --set\n\
         -A FORWARD -m time --weekdays Tue -m recent --rcheck -j DROP\n-A FORWARD -j ACCEPT",
    );
    assert_ports(&import_in(None, Vendor::Iptables, &ban), "UTC", &[("06 12:00", &[])]);
    let mixed: String = iptables("--weekdays Mon -m time --timestart 08:00 --kerneltz");
    assert_not_converted(&import_in(BERLIN, Vendor::Iptables, &mixed), "combines UTC and local time");
}

/// Fails if the week starts on the wrong day, or if one of the ways in which nft lists a night is misread.
#[test]
fn nftables_days_hours_and_dates_are_converted() {
    let range = |first: &str, last: &str| json!({"range": [first, last]});
    let check = |matches: &[(&str, &str, Value)], expected: &[(&str, &[u16])]| {
        let imported = import_in(BERLIN, Vendor::Nftables, &nftables(matches));
        assert_ports(&imported, "Europe/Berlin", expected);
        assert!(imported.has_no_traffic_differences(), "{:#?}", imported.findings);
        assert_eq!(kept_sessions(&imported), [true]);
    };
    check(
        &[
            ("day", "==", json!({"set": [range("Sunday", "Monday"), "Friday"]})),
            ("hour", "==", range("08:00", "18:00")),
        ],
        &[
            ("04 08:00", OPEN),
            ("05 18:00", OPEN),
            ("05 18:00:01", CLOSED),
            ("09 12:00", OPEN),
            ("10 12:00", CLOSED),
        ],
    );
    for night in [("hour", "==", range("22:00", "06:00")), ("hour", "!=", range("06:00:01", "21:59:59"))] {
        check(
            &[night],
            &[("04 21:59:59", CLOSED), ("04 22:00", OPEN), ("05 06:00", OPEN), ("05 06:00:01", CLOSED)],
        );
    }
    let (start, end): (&str, &str) = ("2027-07-05 10:00:00", "2027-07-06 10:00:00");
    let inside = [("05 09:59:59", CLOSED), ("05 10:00", OPEN), ("06 09:59:59", OPEN), ("06 10:00", CLOSED)];
    check(&[("time", ">=", json!(start)), ("time", "<", json!(end))], &inside);
    check(
        &[("time", "!=", range(start, end))],
        &inside.map(|(at, it)| (at, if it == OPEN { CLOSED } else { OPEN })),
    );
}

fn nft_hours(operator: &str, first: &str, last: &str) -> String {
    nftables(&[("hour", operator, json!({"range": [first, last]}))])
}

/// Fails if the hours that nft 1.0.6 lists as negative numbers are not decoded.
#[test]
fn nftables_evenings_west_of_utc_are_converted() {
    for (first, last, window) in [
        ("1193044:28:16", "06:00", "22:00-24:00"),
        ("1193042:28:16", "1193044:28:16", "20:00-22:00:01"),
        ("18:00", "1193046:28", "18:00-23:59:45"),
    ] {
        let imported = import_in(Some("America/New_York"), Vendor::Nftables, &nft_hours("==", first, last));
        assert!(imported.policy.contains(window), "{}", imported.policy);
    }
}

/// Fails if a window or a period that lasts until the end of the day leaves a gap, or reaches into the next day.
#[test]
fn end_of_day_becomes_midnight() {
    let evening = |stop: &str| {
        let recurring: String = format!("s; day monday; start 18:00; end {stop}");
        [
            (Vendor::Junos, junos(&[&format!("monday start-time 18:00 stop-time {stop}")])),
            (Vendor::FortiOs, fortios("schedule s", &[("recurring", &recurring)])),
            (Vendor::Iptables, iptables(&format!("--timestart 18:00 --timestop {stop} --kerneltz"))),
            (Vendor::Nftables, nft_hours("==", "18:00", stop)),
        ]
    };
    let others = [
        (Vendor::Junos, junos(&["start-date 2027-07-05.18:00 stop-date 2027-07-05.23:59"])),
        (
            Vendor::FortiOs,
            fortios("schedule s", &[("onetime", "s; start 18:00 2027/07/05; end 23:59 2027/07/05")]),
        ),
        (Vendor::Iptables, iptables("--datestart 2027-07-05T18:00 --datestop 2027-07-05T23:59 --kerneltz")),
        (
            Vendor::Nftables,
            nftables(&[("time", "==", json!({"range": ["2027-07-05 18:00:00", "2027-07-05 23:59:59"]}))]),
        ),
        (Vendor::Nftables, nft_hours("!=", "1193046:28:15", "18:00")),
    ];
    for (vendor, text) in ["23:59", "23:59:59", "00:00"].into_iter().flat_map(evening).chain(others) {
        let imported = import_in(BERLIN, vendor, &text);
        let times =
            [("05 17:00", CLOSED), ("05 23:59:30", OPEN), ("05 23:59:59", OPEN), ("06 00:00", CLOSED)];
        assert_ports(&imported, "Europe/Berlin", &times);
    }
    let all_day = import_in(BERLIN, Vendor::Nftables, &nft_hours("!=", "23:59", "00:00"));
    assert_ports(&all_day, "Europe/Berlin", &[("05 23:59:30", OPEN), ("06 00:00", OPEN)]);
    let last_minute = import_in(BERLIN, Vendor::Nftables, &nft_hours("==", "23:59:00", "23:59:59"));
    assert_ports(&last_minute, "Europe/Berlin", &[("05 23:58", CLOSED), ("05 23:59:30", OPEN)]);
    let never = import_in(BERLIN, Vendor::Nftables, &nft_hours("==", "23:59", "00:00"));
    assert_ports(&never, "Europe/Berlin", &[("05 12:00", CLOSED), ("06 00:00", CLOSED)]);
}

#[test]
fn junos_summary_mentions_ended_sessions() {
    for (statement, has_remark) in [("", true), ("set security policies policy-rematch\n", false)] {
        let imported = import_in(BERLIN, Vendor::Junos, &(junos(&["monday all-day"]) + statement));
        assert_eq!(imported.general_remarks.iter().any(|it| it.contains("keep_sessions")), has_remark);
    }
}

/// Fails if a local time is imported without a known zone.
#[test]
fn time_zone_is_never_guessed() {
    let recurring = [("recurring", "s; day monday")];
    let global =
        |lines: &str| fortios("schedule s", &recurring) + &format!("config system global\n{lines}\nend\n");
    for (vendor, text) in [
        (Vendor::Junos, junos(&["monday all-day"])),
        (Vendor::Junos, junos(&["monday all-day"]) + "set system time-zone GMT+1\n"),
        (Vendor::FortiOs, global("set timezone 26")),
        (Vendor::FortiOs, global("set timezone Europe/Berlin\nset dst disable")),
        (Vendor::Iptables, iptables("--weekdays Mon --kerneltz")),
        (Vendor::Nftables, nftables(&[("day", "==", json!("Monday"))])),
    ] {
        assert_not_converted(&import_in(None, vendor, &text), "`--time-zone`");
        assert_ports(
            &import_in(BERLIN, vendor, &text),
            "Europe/Berlin",
            &[("05 00:00", OPEN), ("06 00:00", CLOSED)],
        );
    }
}

/// Fails if an invalid or ambiguous schedule is converted in part, causes a panic, or makes the policy invalid.
#[test]
fn unsupported_schedules_fail_closed() {
    let seconds: Vec<String> = (0..300).map(|n| format!("{:02}:{:02}", n / 30, n % 30 * 2)).collect();
    let slot = |start: &String| format!("daily start-time {start} stop-time 20:00");
    let slots: Vec<String> = seconds.iter().map(slot).collect();
    let one_time = |entry: &str| fortios("schedule s", &[("onetime", entry)]);
    for (vendor, text) in [
        (Vendor::Junos, junos(&["sunday exclude"])),
        (Vendor::Junos, junos(&["description empty"])),
        (Vendor::Junos, junos(&["daily all-day", "holiday exclude"])),
        (Vendor::Junos, junos(&["monday all-day", "monday exclude"])),
        (Vendor::Junos, junos(&["monday start-time 22:00 stop-time 06:00"])),
        (Vendor::Junos, junos(&["daily start-time 08:00 stop-time 25:00"])),
        (
            Vendor::Junos,
            junos(&["daily start-time 08:00 stop-time 18:00", "daily start-time 08:00 stop-time 12:00"]),
        ),
        (Vendor::Junos, junos(&["start-date 2027-03-28.02:10 stop-date 2027-03-28.02:20"])),
        (Vendor::Junos, junos(&slots.iter().map(String::as_str).collect::<Vec<_>>())),
        (Vendor::FortiOs, fortios("schedule s", &[("recurring", "s; day none")])),
        (Vendor::FortiOs, fortios("schedule s", &[("recurring", "s; day monday; week odd")])),
        (
            Vendor::FortiOs,
            fortios("schedule s", &[("recurring", "r; day monday"), ("group", "s; member r s")]),
        ),
        (Vendor::FortiOs, one_time("s; start 00:00 2027/07/06; end 00:00 2027/07/01")),
        (Vendor::FortiOs, one_time("s; start 00:00 2027/02/30; end 23:59 9999/12/31")),
        (Vendor::FortiOs, fortios("policy-expiry enable", &[])),
        (Vendor::Iptables, iptables("--weekdays Mon --monthdays 5")),
        (Vendor::Iptables, iptables("--weekdays Mä,8")),
        (Vendor::Iptables, iptables("! --timestart 08:00")),
        (Vendor::Iptables, iptables("--datestop 9999-12-31T23:59:59")),
        (Vendor::Nftables, nftables(&[("hour", ">=", json!("08:00"))])),
        (Vendor::Nftables, nftables(&[("hour", "==", json!({"range": ["08:00", "1193000:28:16"]}))])),
        (Vendor::Nftables, nftables(&[("day", "==", json!({"range": ["Saturday", "Sunday"]}))])),
        (Vendor::Nftables, nftables(&[("hour", "==", json!({"set": seconds}))])),
    ] {
        assert_not_converted(&import_in(BERLIN, vendor, &text), "made stricter (denies more)");
    }
}

/// A rule's ports, its first and last hour if it has a time, and its target.
type ModelRule = ((u16, u16), Option<(i64, i64)>, &'static str);

/// Returns whether the chain accepts a first packet, or `None` if it returns.
fn run_chain(chain: &[ModelRule], sub: &[ModelRule], port: u16, second: i64) -> Option<bool> {
    for ((first, last), hours, target) in chain {
        let is_in_window = |(start, stop): (i64, i64)| match start < stop {
            true => second >= start * 3600 && second <= stop * 3600,
            false if stop == 0 => second >= start * 3600,
            false => second >= start * 3600 || second <= stop * 3600,
        };
        match *target {
            _ if !(*first..=*last).contains(&port) || !hours.is_none_or(is_in_window) => {}
            "-j RETURN" => return None,
            "-g sub" => return run_chain(sub, &[], port, second),
            "-j sub" if run_chain(sub, &[], port, second).is_none() => {}
            "-j sub" => return run_chain(sub, &[], port, second),
            verdict => return Some(verdict == "-j ACCEPT"),
        }
    }
    None
}

fn model_chain(target_count: usize) -> impl Strategy<Value = Vec<ModelRule>> {
    let targets =
        ["-j ACCEPT", "-j ACCEPT", "-j DROP", "-j REJECT", "-j RETURN", "-j sub", "-j sub", "-g sub"];
    let ports = prop::sample::select(vec![(22, 22), (22, 23), (23, 80), (22, 80)]);
    let rule =
        (ports, prop::option::of((0..5i64, 0..5i64)), prop::sample::select(targets[..target_count].to_vec()));
    prop::collection::vec(rule, 0..6)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if a scheduled verdict, jump or return hides a broader or narrower rule, or merges with it.
    #[test]
    fn scheduled_chains_match_a_model(forward in model_chain(8), sub in model_chain(5), accepts in any::<bool>()) {
        let mut rules = String::new();
        for (name, chain) in [("FORWARD", &forward), ("sub", &sub)] {
            for ((first, last), hours, target) in chain {
                let time = hours.map(|(start, stop)| format!("-m time --timestart {start}:00 --timestop {stop}:00"));
                rules += &format!("-A {name} -p tcp --dport {first}:{last} {} {target}\n", time.unwrap_or_default());
            }
        }
        let text = filter_table(&rules).replace("FORWARD DROP", if accepts { "FORWARD ACCEPT" } else { "FORWARD DROP" });
        let fixture = Fixture::new(&import_in(None, Vendor::Iptables, &text).policy);
        let midnight_s = "2027-07-05T00:00:00Z".parse::<jiff::Timestamp>().unwrap().as_second();
        for second in (0..6).flat_map(|hour| [0, 1, 3599].map(|second| hour * 3600 + second)) {
            let expected = PORTS.into_iter().filter(|port| run_chain(&forward, &sub, *port, second).unwrap_or(accepts));
            prop_assert_eq!(ports_at(&fixture, midnight_s + second), Vec::from_iter(expected), "{} s\n{}", second, text);
        }
    }
}
