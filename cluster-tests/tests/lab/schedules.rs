//! Tests scheduled rules with real hosts. Each daemon has a wall clock that the test sets.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML, WITNESS};
use tidegate_lab::sys::{StopFlag, find_binary};
use tidegate_lab::traffic::connect;

use crate::both_hooks::bandwidth::{Connection, guide_example};
use crate::both_hooks::translated_offload::{NAT64, PREFIX};
use crate::common::cluster::{
    apply_policy_with_retry, has_condition, start_cluster, wait_converged, wait_enforced,
};
use crate::common::ha_pair::make_active;
use crate::common::replication::{wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, start_lab, wait_until};
use crate::tcp_resets::{assert_both_reset, assert_works, open_connection, stop_listening};

/// Sets the member's clock this far ahead. A running daemon sees that within two seconds.
fn shift_clock(member: LabMember<'_>, shift: SignedDuration) {
    let file = member.write_file("clock.new", &format!("{:+}\n", shift.as_secs())).unwrap();
    std::fs::rename(&file, file.with_extension("")).unwrap();
}

fn spawn_with_clock(member: LabMember<'_>, shift: SignedDuration) {
    shift_clock(member, shift);
    let script = format!(
        "#!/bin/sh\nexport FAKETIME_TIMESTAMP_FILE=${{0%.sh}} FAKETIME_CACHE_DURATION=1\n\
         export LD_PRELOAD=/usr/lib/$(uname -m)-linux-gnu/faketime/libfaketimeMT.so.1\n\
         FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1 exec {} \"$@\"\n",
        find_binary("tidegate", "TIDEGATE_BIN").unwrap().display()
    );
    let file = member.write_file("clock.sh", &script).unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o700)).unwrap();
    member.spawn_binary(file).unwrap();
}

fn restart_site(lab: &TestLab, shift: SignedDuration) {
    lab.members().for_each(|member| assert_eq!(member.terminate().unwrap(), Some(0)));
    lab.members().for_each(|member| spawn_with_clock(member, shift));
    lab.members().for_each(|member| member.wait_ready(&StopFlag::default()).unwrap());
}

fn zones() -> &'static str {
    &DEFAULT_POLICY[..DEFAULT_POLICY.find("[[application]]").unwrap()]
}

fn rule(port: u16, action: &str, keys: &str) -> String {
    format!(
        "[[rule]]\nname = '{action}-{port}'\nfrom = 'outside'\nto = 'inside'\nsource = 'any'\ndestination = 'any'\n\
         application = 'tcp/{port}'\naction = '{action}'\nsession_ttl = 86400\n{keys}\n"
    )
}

fn minutes(count: i64) -> SignedDuration {
    SignedDuration::from_mins(count)
}

fn expires_in(count: i64) -> String {
    format!("expires = '{:.0}'", Timestamp::now() + minutes(count))
}

fn is_open(lab: &TestLab, port: u16) -> bool {
    let address = lab.server_v4(port);
    let listener = lab.server().run(|| TcpListener::bind(address)).unwrap().unwrap();
    let is_open = connect(&lab.client(), address, Duration::from_millis(500)).is_ok();
    stop_listening(&listener);
    is_open
}

fn start_pair(name: &str, witness: bool, rules: &str) -> (TestLab, u32) {
    let lab = start_cluster(name, 2, witness, |spec| spec.routing = Routing::Virtual);
    let policy = format!("{}{VIRTUAL_GROUP_TOML}{rules}", zones());
    let revision = apply_policy_with_retry(lab.member(1), &policy);
    [1, 2].into_iter().for_each(|node| wait_enforced(lab.member(node), &policy));
    (lab, revision)
}

#[lab_test]
fn examples_in_the_guide_switch_on_time() {
    let page = include_str!("../../../docs/operating/schedules.md");
    let examples: Vec<_> = page.split("```toml").skip(1).map(|it| it.split_once("```").unwrap().0).collect();
    let lab = start_lab("schedguide", |_| ());
    let (node, client, server) = (lab.member(1), &lab.plan().client.ipv4, lab.server_v4(0).ip().to_string());
    let shift_to = |time: &str| time.parse::<Timestamp>().unwrap().duration_since(Timestamp::now());
    restart_site(&lab, shift_to("2027-03-15T12:00+01:00"));
    let permit_all = rule(80, "permit", "");
    for (example, other_rules, port, [open, closed]) in [
        (examples[0], "", 80, ["2027-03-15T17:50+01:00", "2027-03-15T18:00:01+01:00"]),
        (examples[1], &permit_all, 80, ["2027-03-18T21:50+01:00", "2027-03-18T22:00:01+01:00"]),
        (examples[2], "", 22, ["2027-03-19T17:50+01:00", "2027-03-19T18:00:01+01:00"]),
    ] {
        // The lab's client is in the zone `outside`.
        let example = example
            .replace("from = \"guests\"", "from = \"outside\"")
            .replace("from = \"consoles\"", "from = \"outside\"")
            .replace("to = \"outside\"", "to = \"inside\"")
            .replace("198.51.100.7", client)
            .replace("10.1.0.20", &server);
        shift_clock(node, shift_to(open));
        crate::common::tcp::reload_policy(&lab, &format!("{}{example}{other_rules}", zones()), "");
        wait_until("the port opens", || is_open(&lab, port));
        let connection = open_connection(&lab, lab.server_v4(port));
        let target = format!("{server}:{port}");
        let explain = |time| node.tidegate(&["explain", "tcp", client, &target, "--at", time]).unwrap();
        let later = explain(&closed.replace("00:01+", "30:00+"));
        assert!(later.stdout.contains("until") || later.stdout.contains("expired"), "{later:?}");
        shift_clock(node, shift_to(closed));
        assert_both_reset(connection);
        assert!(!is_open(&lab, port), "{example}");
    }
    assert!(node.run_checked(&["events"]).unwrap().contains("contractor is no longer active"));
    let shown = node.json(&["policy", "show"]).unwrap();
    assert_eq!(shown["rules"][0]["timing"]["in_force"], false, "{shown}");
}

#[lab_test]
fn running_download_is_slow_during_lessons() {
    let lab = start_lab("schedslow", |spec| spec.no_fastpath_reason = None);
    let (node, server) = (lab.member(1), lab.server_v4(443));
    let shift_to = |time: &str| time.parse::<Timestamp>().unwrap().duration_since(Timestamp::now());
    restart_site(&lab, shift_to("2027-03-15T07:50+01:00"));
    crate::common::tcp::reload_policy(&lab, zones(), &(guide_example(1) + &rule(443, "permit", "")));
    let connection = Connection::open(&lab, server, server);
    let move_to = |time: &str, is_lesson: bool| {
        shift_clock(node, shift_to(time));
        wait_until("the rule switches", || {
            lab.sessions(&["--destination-port", "443"]).unwrap()[0]["bandwidth_limit"].is_object()
                == is_lesson
        });
    };
    connection.assert_offloaded(node, "download");
    move_to("2027-03-15T08:00:01+01:00", true);
    connection.assert_limited("download", 2);
    move_to("2027-03-15T13:00:01+01:00", false);
    connection.assert_offloaded(node, "download");
}

#[lab_test]
fn no_connection_outlives_its_rule_in_a_failover_or_restart() {
    let timed: String = (1..=3).map(|n| rule(7000 + n, "permit", &expires_in(i64::from(n) * 30))).collect();
    let kept = rule(7000, "permit", &(expires_in(30) + "\nkeep_sessions = 'tcp'"));
    let (lab, revision) = start_pair("schedha", true, &(timed + &kept));
    restart_site(&lab, minutes(0));
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let [mut kept, first, mut second, mut third] =
        [7000, 7001, 7002, 7003].map(|port| open_connection(&lab, lab.server_v4(port)));
    wait_sessions_verified(lab.member(1));

    lab.member(1).kill().unwrap();
    lab.members().for_each(|member| shift_clock(member, minutes(31)));
    assert_both_reset(first);
    [&mut kept, &mut second, &mut third].into_iter().for_each(assert_works);

    // The restarting node receives a session whose rule expires meanwhile.
    spawn_with_clock(lab.member(1), minutes(61));
    lab.members().for_each(|member| shift_clock(member, minutes(61)));
    assert_both_reset(second);
    wait_in_sync(&lab);
    make_active(&lab, 1);
    [&mut kept, &mut third].into_iter().for_each(assert_works);

    restart_site(&lab, minutes(91));
    assert_both_reset(third);
    assert_works(&mut kept);

    wait_converged(&lab);
    apply_policy_with_retry(lab.member(1), &format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}"));
    wait_until("the port opens", || is_open(&lab, 7001));
    lab.member(1).run_checked(&["policy", "rollback", &revision.to_string()]).unwrap();
    assert!(!is_open(&lab, 7001));
}

#[lab_test]
fn node_that_reboots_with_a_wrong_clock_follows_its_peer() {
    let rules = rule(7000, "permit", &expires_in(60))
        + &rule(7001, "deny", &expires_in(60))
        + &rule(7001, "permit", "");
    let (lab, _) = start_pair("schedclock", false, &rules);
    wait_in_sync(&lab);
    make_active(&lab, 1);
    wait_until("the port opens", || is_open(&lab, 7000));
    let mut connection = open_connection(&lab, lab.server_v4(7000));
    lab.member(2).kill().unwrap();
    spawn_with_clock(lab.member(2), minutes(180));
    wait_in_sync(&lab);
    make_active(&lab, 2);
    assert_works(&mut connection);
    assert!(!is_open(&lab, 7001));
    for node in [1, 2] {
        wait_until("status names the clock", || has_condition(lab.member(node), "clock_wrong"));
        assert!(lab.member(node).tidegate(&["status"]).unwrap().stdout.contains("the clock of node2"));
    }
    shift_clock(lab.member(2), minutes(0));
    wait_until("the note ends", || !has_condition(lab.member(1), "clock_wrong"));
}

/// Both clocks that the node can read are wrong, so only the witness's memory has the right time.
#[lab_test]
fn restarted_node_takes_the_time_from_the_witness() {
    let rules = rule(7000, "permit", &expires_in(60))
        + &rule(7001, "deny", &expires_in(60))
        + &rule(7001, "permit", "");
    let (lab, _) = start_pair("schedwit", true, &rules);
    restart_site(&lab, minutes(0));
    shift_clock(lab.member(WITNESS), minutes(120));
    wait_until("status names the clock", || has_condition(lab.member(1), "clock_wrong"));
    [2, 1].into_iter().for_each(|node| assert_eq!(lab.member(node).terminate().unwrap(), Some(0)));
    spawn_with_clock(lab.member(1), minutes(180));
    wait_until("the port opens", || is_open(&lab, 7000));
    assert!(!is_open(&lab, 7001));
}

/// Fails if the fast path keeps forwarding a translated connection after its rule has expired.
#[lab_test]
fn expiry_resets_offloaded_translated_connections() {
    let lab = start_lab("schednat6", |spec| spec.no_fastpath_reason = None);
    restart_site(&lab, minutes(0));
    let rules = rule(7000, "permit", &expires_in(30)) + &rule(7001, "permit", &expires_in(60));
    crate::common::tcp::reload_policy(
        &lab,
        &format!("{}{rules}{}{}", zones(), NAT64.tables, PREFIX.tables),
        "",
    );
    for (translated, port, edge) in [(NAT64, 7000, 31), (PREFIX, 7001, 61)] {
        let streams = translated.open_offloaded_streams(&lab, port);
        shift_clock(lab.member(1), minutes(edge));
        wait_until("the node has seen the edge", || {
            lab.member(1)
                .run_checked(&["events"])
                .unwrap()
                .contains(&format!("permit-{port} is no longer active"))
        });
        assert!(streams.wait_for_progress(Duration::from_millis(500)).is_err(), "port {port} goes on");
        wait_until("the client's connections are reset", || streams.describe_broken().len() == 3);
    }
}
