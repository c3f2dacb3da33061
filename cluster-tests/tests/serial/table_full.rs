//! Checks that a full session table keeps existing sessions, and refuses and counts new ones (J14).

use std::collections::BTreeSet;
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{UdpEcho, probe_udp_flows};

use crate::common::tcp::reload_policy;
use crate::common::{
    HALF_DEFAULT_UDP_TIMEOUT_S, MAX_ATTEMPTS, NO_FAIR_SHARE_TOML, memory_kib, now, start_lab, wait_until,
};

const SESSION_CAPACITY: u64 = 1000;
/// A timeout that outlasts all flows in the test.
const LONG_TIMEOUT_TOML: &str = "[timeouts]\nudp = 600";
/// The timeout used to expire the sessions.
const SHORT_TIMEOUT_TOML: &str = "[timeouts]\nudp = 2";

/// Fails if a full table evicts a live session, if a refused flow is not counted or uses memory, or if expiry
/// leaks a slot (fewer than 1,000 sessions fit the second time).
#[lab_test]
fn j14_full_table_refuses_flows_until_sessions_expire() {
    let base_policy = format!("{DEFAULT_POLICY}{NO_FAIR_SHARE_TOML}");
    let lab = start_lab("full", |spec| {
        spec.capacity = SESSION_CAPACITY as u32;
        spec.policy = Some(format!("{base_policy}\n{LONG_TIMEOUT_TOML}\n"));
    });
    let server = lab.server_v4(7);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let answered_ports = |ports: std::ops::Range<u16>, attempts, wait_ms| {
        probe_udp_flows(&lab.client(), server, ports, attempts, Duration::from_millis(wait_ms)).unwrap()
    };
    let port_set = |ports: std::ops::Range<u16>| ports.collect::<BTreeSet<u16>>();

    assert_eq!(
        answered_ports(20_000..21_000, MAX_ATTEMPTS, 2_000),
        port_set(20_000..21_000),
        "the table holds 1,000"
    );
    let pid = lab.member(1).pid().unwrap();
    let memory_before_kib = memory_kib(pid, "RssAnon").unwrap();
    assert_eq!(answered_ports(21_000..25_000, 1, 100), BTreeSet::new(), "admitted into a full table");
    let memory_after_kib = memory_kib(pid, "RssAnon").unwrap();
    assert_eq!(
        answered_ports(20_000..21_000, MAX_ATTEMPTS, 2_000),
        port_set(20_000..21_000),
        "a live session was thrown out"
    );

    let summary = lab.get("/v1/sessions/summary").unwrap();
    assert_eq!(summary["in_use"].as_u64(), Some(SESSION_CAPACITY), "{summary}");
    assert_eq!(summary["failed"].as_u64(), Some(4000), "{summary}");
    assert_eq!(lab.drop_count("table_full").unwrap(), 4000);
    let status = lab.member(1).status().unwrap();
    assert!(status["degraded"].to_string().contains("the session table is full"), "{status}");
    assert!(
        memory_after_kib <= memory_before_kib + 1024,
        "memory grew from {memory_before_kib} to {memory_after_kib} KiB while 4,000 flows were refused"
    );

    // An existing session adopts the active policy's timeout on its next packet.
    reload_policy(&lab, &base_policy, SHORT_TIMEOUT_TOML);
    assert_eq!(
        answered_ports(20_000..21_000, MAX_ATTEMPTS, 2_000),
        port_set(20_000..21_000),
        "under the other timeout"
    );
    let idle_since = now();
    wait_until("all sessions age out", || {
        let summary = lab.get("/v1/sessions/summary").unwrap();
        summary["in_use"].as_u64() == Some(0)
    });
    assert!(idle_since.elapsed().as_secs_f64() < HALF_DEFAULT_UDP_TIMEOUT_S, "the timeout was ignored");
    reload_policy(&lab, &base_policy, LONG_TIMEOUT_TOML);
    assert_eq!(
        answered_ports(30_000..31_000, MAX_ATTEMPTS, 2_000),
        port_set(30_000..31_000),
        "slots were lost"
    );
}
