//! Checks that a listing of a million sessions is streamed (J11), so that neither the daemon nor the CLI
//! buffers it.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use crate::common::fill::create_udp_sessions;
use crate::common::raw::open_raw_endpoints_without_sessions;
use crate::common::{NO_FAIR_SHARE_TOML, TestLab, memory_kib, start_lab};
use tidegate_lab::lab::DEFAULT_POLICY;

const SESSION_COUNT: u64 = 1_000_000;

/// Fails if the daemon or the CLI buffers the sessions (a million take hundreds of MiB), if a session is
/// skipped between batches or listed twice, or if a sorted listing keeps more entries than its limit.
#[lab_test]
fn j11_million_sessions_list_in_bounded_memory() {
    let lab = start_lab("million", |spec| {
        spec.capacity = 1_100_000;
        spec.policy = Some(format!("{DEFAULT_POLICY}{NO_FAIR_SHARE_TOML}[timeouts]\nudp = 3600\n"));
    });
    create_udp_sessions(&open_raw_endpoints_without_sessions(&lab), 20_000..20_020);
    let created = lab.get("/v1/sessions/summary").unwrap()["in_use"].as_u64().unwrap();
    assert!(created >= SESSION_COUNT * 95 / 100, "too many packets were lost: {created} sessions");

    let pid = lab.member(1).pid().unwrap();
    let before_kib = memory_kib(pid, "VmRSS").unwrap();
    let (lines, command_kib) = measure_listing(&lab, &["-o", "json", "session", "list"]);
    // The JSON array's brackets take two extra lines.
    assert_eq!(lines, created + 2, "each session once");
    let (lines, sorted_kib) =
        measure_listing(&lab, &["session", "list", "--sort", "source-port:desc", "--limit", "100"]);
    assert_eq!(lines, 101);
    let growth_kib = memory_kib(pid, "VmHWM").unwrap().saturating_sub(before_kib);
    eprintln!(
        "{created} sessions: the daemon grew by {growth_kib} KiB, the command line had {command_kib} KiB"
    );
    assert!(growth_kib < 32 * 1024, "the daemon grew by {growth_kib} KiB");
    assert!(command_kib.max(sorted_kib) < 64 * 1024, "the command line had {command_kib} KiB");
}

/// Runs a CLI command and returns its number of output lines and its peak memory use in KiB.
fn measure_listing(lab: &TestLab, arguments: &[&str]) -> (u64, u64) {
    let mut child = lab.member(1).command(arguments).unwrap().stdout(Stdio::piped()).spawn().unwrap();
    let (mut lines, mut peak_kib) = (0, 0);
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut line = Vec::new();
    while stdout.read_until(b'\n', &mut line).unwrap() > 0 {
        lines += 1;
        line.clear();
        if lines % 10_000 == 1 {
            peak_kib = peak_kib.max(memory_kib(child.id(), "VmHWM").unwrap_or(0));
        }
    }
    assert!(child.wait().unwrap().success());
    (lines, peak_kib)
}
