//! Tests for `[[schedule]]` and the rules that depend on the time.

use super::*;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use proptest::prelude::*;
use tidegate_rules::PolicyFile;

const ZONES: &str =
    "[[zone]]\nname = \"a\"\nservices = ['any']\n[[zone]]\nname = \"b\"\nservices = ['any']\n";
const OFFICE: &str = "weekly = [\"mon-fri 08:00-18:00\"]";

fn rule(name: &str, action: &str, keys: &str) -> String {
    format!(
        "[[rule]]\nname = \"{name}\"\nfrom = \"a\"\nto = \"b\"\nsource = \"any\"\ndestination = \"any\"\n\
         application = \"any\"\naction = \"{action}\"\n{keys}\n"
    )
}

/// Returns a policy whose only rule permits everything during the schedule with these keys.
fn scheduled(zone: &str, keys: &str) -> String {
    let schedule = format!("[[schedule]]\nname = \"s\"\ntime_zone = \"{zone}\"\n{keys}\n");
    format!("{ZONES}{schedule}{}", rule("timed", "permit", "schedule = \"s\""))
}

fn unix_s(time: &str) -> i64 {
    time.parse::<Timestamp>().unwrap().as_second()
}

fn matched_rule_at(text: &str, time: Option<&str>) -> String {
    let mut fixture = Fixture::new(text);
    fixture.policy = fixture.policy.at_time(time.map(unix_s));
    fixture.matched_rule_name(&tuple("10.0.0.1", "10.0.1.1", 6, 4000, 80)).replace("a/b/", "")
}

/// Returns the first times after `from` at which the policy's first rule switches.
fn changes(text: &str, from: &str, count: usize) -> Vec<String> {
    let file = check(text, "p").parsed_policy.unwrap();
    let timing = file.rules[0].timing.as_ref().unwrap();
    let times = std::iter::successors(Some(unix_s(from)), |it| timing.next_change(&file.schedules, *it));
    times.skip(1).take(count).map(|it| timing.format_time(&file.schedules, it)).collect()
}

#[test]
fn days_may_have_any_case_and_wrap() {
    for days in ["fri-mon", "FRI-Mon", "Friday - monday", "sat,Fri, sun-mon"] {
        let text = scheduled("UTC", &format!("weekly = \"{days} 00:00-24:00\""));
        let expected = ["2027-03-05T00:00:00+00:00", "2027-03-09T00:00:00+00:00"];
        assert_eq!(changes(&text, "2027-03-03T12:00Z", 2), expected, "{days}");
    }
}

#[test]
fn start_and_end_are_local_times_that_limit_the_windows() {
    let text = scheduled(
        "Europe/Berlin",
        &format!("{OFFICE}\nstart = '2027-03-01 12:00'\nend = '2027-03-02 09:00:30'"),
    );
    let expected = ["03-01T12:00:00", "03-01T18:00:00", "03-02T08:00:00", "03-02T09:00:30"];
    assert_eq!(changes(&text, "2027-01-01T00:00Z", 9), expected.map(|it| format!("2027-{it}+01:00")));
    // The start is in the skipped hour, and the end in the repeated one.
    let text = scheduled("Europe/Berlin", "start = '2027-03-28 02:30'\nend = '2027-10-31 02:30'");
    assert_eq!(
        changes(&text, "2027-01-01T00:00Z", 9),
        ["2027-03-28T03:00:00+02:00", "2027-10-31T02:30:00+02:00"]
    );
}

/// Fails if a timed rule shadows the rules after it, which would then leave the matcher.
#[test]
fn inactive_rule_is_skipped() {
    let rules =
        rule("contractor", "deny", "expires = '2027-03-15T18:00:00+01:00'") + &rule("last", "permit", "");
    let text = scheduled("Europe/Berlin", OFFICE) + &rules;
    assert_eq!(format_diagnostics(&check(&text, "p")), "");
    for (time, expected) in [
        ("2027-03-15T07:59:59+01:00", "contractor"),
        ("2027-03-15T08:00:00+01:00", "timed"),
        ("2027-03-15T17:59:59+01:00", "timed"),
        ("2027-03-15T18:00:00+01:00", "last"),
    ] {
        assert_eq!(matched_rule_at(&text, Some(time)), expected, "{time}");
    }
    assert_eq!(matched_rule_at(&text, None), "contractor", "while the time is unknown");
}

/// Stored policies may use these names, so no update of the zone database may drop them.
#[test]
fn old_zone_names_stay_valid() {
    for zone in ["Europe/Kiev", "Asia/Calcutta", "US/Eastern", "CET", "Etc/GMT+5", "europe/berlin"] {
        Fixture::new(&scheduled(zone, OFFICE));
    }
}

/// Fails if the advice leads to a zone that may be hours away.
#[test]
fn only_an_exact_city_is_suggested() {
    let advice = |zone| check(&scheduled(zone, OFFICE), "p").errors[0].suggestion.clone().unwrap();
    for zone in ["new york", "America/New York", "America-NewYork"] {
        assert_eq!(advice(zone), "did you mean \"America/New_York\"?");
    }
    for zone in ["PST", "CST", "BST", "Asia/Beijing", "Europe/Cordoba", "GMT+1", "GMT-1", "/"] {
        assert!(advice(zone).contains("list-timezones"), "{zone}");
    }
}

#[test]
fn misleading_times_are_warnings() {
    let weekly = |entry: &str| scheduled("UTC", &format!("weekly = '{entry}'"));
    for (text, problem, fix) in [
        (scheduled("est", OFFICE), "no daylight saving", "America/New_York"),
        (scheduled("MST", OFFICE), "no daylight saving", "America/Phoenix"),
        (scheduled("Etc/GMT+1", OFFICE), "means UTC-1", "list-timezones"),
        (scheduled("Etc/GMT-14", OFFICE), "means UTC+14", "list-timezones"),
        (weekly("mon-sun 00:00-23:59"), "one minute before midnight", "24:00"),
        (weekly("sun 22:00-23:59:59"), "one second before midnight", "24:00"),
    ] {
        let report = check(&text, "p");
        let [warning] = &report.warnings[..] else { panic!("{text}\n{}", format_diagnostics(&report)) };
        assert!(report.parsed_policy.is_some() && warning.message.contains(problem), "{warning}");
        assert!(warning.suggestion.as_ref().unwrap().contains(fix), "{warning}");
    }
    let zones = ["Etc/GMT", "Etc/GMT+0", "EST5EDT", "CET"].map(|it| scheduled(it, OFFICE));
    for text in zones.into_iter().chain(["mon 00:00-24:00", "mon 23:59-00:00"].map(weekly)) {
        assert_eq!(format_diagnostics(&check(&text, "p")), "");
    }
}

/// Returns a policy whose only rule has a schedule for each zone and its keys.
fn with_schedules(schedules: &[(&str, String)], rule_keys: &str) -> String {
    let table = |(i, (zone, keys)): (usize, &(&str, String))| {
        format!("[[schedule]]\nname = 's{i}'\ntime_zone = '{zone}'\n{keys}\n")
    };
    let names = Vec::from_iter((0..schedules.len()).map(|i| format!("s{i}")));
    let tables = String::from_iter(schedules.iter().enumerate().map(table));
    format!("{ZONES}{tables}{}", rule("timed", "permit", &format!("schedule = {names:?}\n{rule_keys}")))
}

/// Fails if the search visits every edge of windows that fill the week, because it then gives up before their end.
#[test]
fn search_skips_weeks_without_a_gap() {
    let end = "end = '2090-01-01 00:00'";
    let day_and_night = ["06:00-22:00", "22:00-06:00"].map(|it| format!("weekly = 'mon-sun {it}'\n{end}"));
    for keys in [&[end.to_owned()][..], &day_and_night] {
        let schedules = Vec::from_iter(keys.iter().map(|it| ("Europe/Berlin", it.clone())));
        let text = with_schedules(&schedules, "");
        assert_eq!(changes(&text, "2027-01-01T00:00Z", 2), ["2090-01-01T00:00:00+01:00"]);
    }
}

#[test]
fn rules_that_share_a_search_keep_their_own_expiry() {
    let expiring = |hour| {
        rule(&format!("r{hour}"), "permit", &format!("schedule = 's'\nexpires = '2027-03-01T{hour}:00Z'"))
    };
    let text = scheduled("UTC", OFFICE) + &["07", "12", "20"].map(expiring).concat();
    let file = check(&text, "p").parsed_policy.unwrap();
    let at = |hour: i64| unix_s("2027-03-01T00:00Z") + hour * 3600;
    let states = |hour| {
        let mut changes = tidegate_rules::NextChanges::new(&file.schedules, at(hour));
        Vec::from_iter(file.rules.iter().map(|it| changes.state_of(it.timing.as_ref().unwrap())))
    };
    let (until_8, until_18) = ((false, Some(at(8))), (true, Some(at(18))));
    assert_eq!(states(6), [until_8, (false, None), until_8, until_8]);
    assert_eq!(states(9), [until_18, (false, None), (true, Some(at(12))), until_18]);
}

#[test]
fn expired_rule_is_only_a_warning() {
    let expiring = ZONES.to_owned() + &rule("timed", "permit", "expires = '2027-03-15T18:00:00+01:00'");
    for text in [expiring, scheduled("UTC", "end = '2027-03-15 17:00'")] {
        let at = |time| crate::check_at_time(&text, "p", unix_s(time));
        assert_eq!(format_diagnostics(&at("2027-03-15T16:59:59Z")), "");
        let report = at("2027-03-15T17:00:00Z");
        assert!(report.parsed_policy.is_some());
        assert!(format_diagnostics(&report).contains("rule `timed` expired at 2027-03-15T17:00:00"));
    }
}

#[test]
fn mistakes_have_a_location_and_a_fix() {
    let weekly = |entry: &str| scheduled("UTC", &format!("weekly = '{entry}'"));
    let with_rule = |action, keys| scheduled("UTC", OFFICE) + &rule("r", action, keys);
    let many = format!("weekly = [{}]", "'mon 08:00-09:00',".repeat(257));
    for (text, line_start, fix) in [
        (weekly("mo-fr 08:00-18:00"), "weekly", "write mon, tue"),
        (weekly("08:00-18:00"), "weekly", "write days and times"),
        (weekly("mon-fri"), "weekly", "write days and times"),
        (weekly("mon 08:00-12:00,13:00-18:00"), "weekly", "one entry for each window"),
        (weekly("mon 8am-6pm"), "weekly", "such as 18:30"),
        (weekly("mon 08:00-24:01"), "weekly", "from 00:00 to 24:00"),
        (weekly("mon 24:00-02:00"), "weekly", "00:00 and the next day"),
        (weekly("mon 00:00-00:00"), "weekly", "00:00-24:00"),
        (weekly("é 1-é"), "weekly", "such as 18:30"),
        (weekly("mon\u{2013}fri 08:00-18:00"), "weekly", "typographic dash \"\u{2013}\" (U+2013)"),
        (weekly("mon 08:00\u{2014}18:00"), "weekly", "typographic dash"),
        (scheduled("UTC", "end = '2027\u{2011}03-01 00:00'"), "end", "typographic dash"),
        (with_rule("permit", "expires = '2027-03-15T18:00\u{2212}05:00'"), "expires", "typographic dash"),
        (scheduled("UTC", &many), "weekly", "combine the days"),
        (scheduled("UTC", ""), "[[schedule]]", "add weekly"),
        (scheduled("Berlin", OFFICE), "time_zone", "Europe/Berlin"),
        (scheduled("UTC+1", OFFICE), "time_zone", "list-timezones"),
        (scheduled("UTC", OFFICE).replace("time_zone = \"UTC\"", ""), "[[schedule]]", "add a zone"),
        (scheduled("UTC", "end = '2027-02-30 00:00'"), "end", "2027-03-01 00:00"),
        (scheduled("UTC", "end = '9999-12-31 24:00'"), "end", "2027-03-01 00:00"),
        (scheduled("UTC", "start = '2027-03-02 00:00'\nend = '2027-03-01 00:00'"), "end", "correct one"),
        (with_rule("permit", "expires = '2027-03-15 18:00'"), "expires", "offset from UTC"),
        (with_rule("permit", "expires = 2027-03-15T18:00:00+01:00"), "expires", "write expires = \""),
        (with_rule("permit", "schedule = 'S'"), "schedule = 'S'", "did you mean \"s\""),
        (with_rule("permit", "schedule = []"), "schedule = []", ""),
        (with_rule("permit", "keep_sessions = 'all'"), "keep_sessions", "remove"),
        (with_rule("deny", "schedule = 's'\nkeep_sessions = 'tcp'"), "keep_sessions", "remove"),
    ] {
        let report = check(&text, "p");
        let [error] = &report.errors[..] else { panic!("{text}\n{}", format_diagnostics(&report)) };
        assert!(
            text.lines().nth(error.line as usize - 1).unwrap().starts_with(line_start),
            "{text}\n{error}"
        );
        assert!(error.suggestion.as_ref().is_some_and(|it| it.contains(fix)), "{text}\n{error}");
    }
}

/// Zones with the days of 2027 on which their clocks change. Lord Howe moves by half an hour, and Santiago at midnight.
const CLOCK_CHANGES: [(&str, [&str; 2]); 5] = [
    ("Europe/Berlin", ["03-28", "10-31"]),
    ("America/New_York", ["03-14", "11-07"]),
    ("Australia/Sydney", ["04-04", "10-03"]),
    ("Australia/Lord_Howe", ["04-04", "10-03"]),
    ("America/Santiago", ["04-04", "09-05"]),
];
const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

/// The first and last day, and the start and end in minutes.
type Window = (usize, usize, i32, i32);

fn windows() -> impl Strategy<Value = Vec<Window>> {
    // Half of the times are near the hours in which clocks change.
    let minute = || prop_oneof![0..1440, (-8..16).prop_map(|it: i32| (it * 15).rem_euclid(1440))];
    let window = (0..7usize, 0..7usize, minute(), minute()).prop_filter("empty", |it| it.2 != it.3);
    prop::collection::vec(window, 1..4)
}

/// Decides by the weekday and the time that a wall clock in the zone shows.
fn is_open_in_model(windows: &[Window], zone: &TimeZone, unix_s: i64) -> bool {
    let local = zone.to_datetime(Timestamp::from_second(unix_s).unwrap());
    let today = local.weekday().to_monday_zero_offset() as usize;
    let minute = i32::from(local.hour()) * 60 + i32::from(local.minute());
    windows.iter().any(|&(first, last, start, end)| {
        let has_day = |day: usize| (day + 7 - first) % 7 <= (last + 7 - first) % 7;
        match start < end {
            true => has_day(today) && (start..end).contains(&minute),
            false => has_day(today) && minute >= start || has_day((today + 6) % 7) && minute < end,
        }
    })
}

fn policy_with_windows(zone: &str, windows: &[Window]) -> PolicyFile {
    let time = |minute: i32| format!("{:02}:{:02}", minute / 60, minute % 60);
    let entry = |it: &Window| format!("{}-{} {}-{}", DAYS[it.0], DAYS[it.1], time(it.2), time(it.3));
    let entries: Vec<_> = windows.iter().map(entry).collect();
    check(&scheduled(zone, &format!("weekly = {entries:?}")), "p").parsed_policy.unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// Fails if the search jumps over a gap between schedules, which may differ in their zones and periods.
    #[test]
    fn next_change_of_several_schedules_matches_a_scan(
        tables in prop::collection::vec((0..3usize, 0..24, 1..24, 24..29, 1..9), 1..5),
    ) {
        let schedules = Vec::from_iter(tables.iter().map(|(zone, hour, length, start, end)| {
            let weekly = format!("weekly = 'mon-sun {hour:02}:00-{:02}:00'", (hour + length) % 24);
            let period = format!("start = '2027-03-{start} 03:00'\nend = '2027-04-0{end} 05:00'");
            (CLOCK_CHANGES[zone / 2 * 2].0, format!("{weekly}\n{period}"))
        }));
        let file = check(&with_schedules(&schedules, "expires = '2027-04-07T12:00Z'"), "p").parsed_policy.unwrap();
        let timing = file.rules[0].timing.as_ref().unwrap();
        let mut expected = None;
        for time in (0..20 * 24).rev().map(|hour| unix_s("2027-03-22T00:00Z") + hour * 3600) {
            prop_assert_eq!(timing.next_change(&file.schedules, time), expected, "at {}", time);
            if timing.is_active_at(&file.schedules, time) != timing.is_active_at(&file.schedules, time - 1) {
                expected = Some(time);
            }
        }
    }

    #[test]
    fn windows_match_a_wall_clock_across_daylight_saving(windows in windows()) {
        for (zone, day) in CLOCK_CHANGES.iter().flat_map(|(zone, days)| days.map(|day| (zone, day))) {
            let file = policy_with_windows(zone, &windows);
            let (timing, zone) = (file.rules[0].timing.as_ref().unwrap(), &file.schedules[0].time_zone);
            let first = unix_s(&format!("2027-{day}T00:00Z")) - 86_400;
            let last = first + 3 * 86_400;
            let offset = |time| zone.to_offset(Timestamp::from_second(time).unwrap());
            prop_assert_ne!(offset(first), offset(last));
            let (mut was_open, mut announced) = (is_open_in_model(&windows, zone, first), timing.next_change(&file.schedules, first));
            for time in (first..last).step_by(60) {
                let is_open = is_open_in_model(&windows, zone, time);
                prop_assert_eq!([time, time + 59].map(|it| timing.is_active_at(&file.schedules, it)), [is_open; 2]);
                prop_assert_eq!(announced == Some(time), is_open != was_open, "at {}", time);
                if is_open != was_open {
                    (was_open, announced) = (is_open, timing.next_change(&file.schedules, time));
                }
            }
        }
    }
}
