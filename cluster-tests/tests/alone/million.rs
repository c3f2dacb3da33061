//! Checks that a listing of a million sessions is streamed (J11), so that neither the daemon nor the CLI
//! buffers it.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use crate::common::raw::{RawPair, raw_pair_without_sessions, v4};
use crate::common::{TestLab, lab, memory_kib};
use tidegate_lab::lab::DEFAULT_POLICY;

const SESSIONS: u64 = 1_000_000;
const PORTS: u16 = 50_000;
/// Packets sent before waiting for delivery. A burst fits in the receiver's socket buffer.
const BURST: u16 = 200;

/// Fails if the daemon or the CLI buffers the sessions (a million take hundreds of MiB), if a session is
/// skipped between batches or listed twice, or if a sorted listing keeps more entries than its limit.
#[lab_test]
fn j11_a_million_sessions_are_listed_in_bounded_memory() {
    let lab = lab("million", |spec| {
        spec.capacity = 1_100_000;
        spec.policy = Some(format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 3600\n"));
    });
    let pair = raw_pair_without_sessions(&lab);
    let mut frame = template(&pair);
    for round in 0..(SESSIONS / u64::from(PORTS)) as u16 {
        for start in (0..PORTS).step_by(usize::from(BURST)) {
            for port in start..start + BURST {
                send(&pair, &mut frame, 10_000 + port, 20_000 + round);
            }
            wait_until_through(&pair, &mut frame);
        }
    }
    let made = lab.json(&["session", "summary"]).unwrap()["in_use"].as_u64().unwrap();
    assert!(made >= SESSIONS * 95 / 100, "too many packets were lost: {made} sessions");

    let pid = lab.at(1).pid().unwrap();
    let before_kib = memory_kib(pid, "VmRSS").unwrap();
    let (lines, command_kib) = list(&lab, &["-o", "json", "session", "list"]);
    // The JSON array's brackets take two extra lines.
    assert_eq!(lines, made + 2, "each session once");
    let (lines, sorted_kib) =
        list(&lab, &["session", "list", "--sort", "source-port:desc", "--limit", "100"]);
    assert_eq!(lines, 101);
    let grown_kib = memory_kib(pid, "VmHWM").unwrap().saturating_sub(before_kib);
    eprintln!("{made} sessions: the daemon grew by {grown_kib} KiB, the command line had {command_kib} KiB");
    assert!(grown_kib < 32 * 1024, "the daemon grew by {grown_kib} KiB");
    assert!(command_kib.max(sorted_kib) < 64 * 1024, "the command line had {command_kib} KiB");
}

/// Builds a UDP frame from client to server without a checksum, which IPv4 allows (RFC 768).
fn template(pair: &RawPair) -> Vec<u8> {
    let (client, server) = v4(pair);
    let builder = pair.client.packet(client, server).udp(1, 1);
    let mut frame = Vec::new();
    builder.write(&mut frame, b"").unwrap();
    frame[CHECKSUM..CHECKSUM + 2].fill(0);
    frame
}

/// Offset of the UDP ports, after the Ethernet and IPv4 headers.
const PORTS_AT: usize = 34;
const CHECKSUM: usize = PORTS_AT + 6;
const MARK: u16 = 19_999;

fn send(pair: &RawPair, frame: &mut [u8], source: u16, destination: u16) {
    frame[PORTS_AT..PORTS_AT + 2].copy_from_slice(&source.to_be_bytes());
    frame[PORTS_AT + 2..PORTS_AT + 4].copy_from_slice(&destination.to_be_bytes());
    pair.client.wire.send(frame).unwrap();
}

/// Sends a marker packet and waits for it, which shows that the preceding burst has been processed.
fn wait_until_through(pair: &RawPair, frame: &mut [u8]) {
    for _ in 0..100 {
        send(pair, frame, MARK, MARK);
        while let Some(seen) = pair.server.wire.receive(Duration::from_millis(100)).unwrap() {
            if seen.get(PORTS_AT + 2..PORTS_AT + 4) == Some(&MARK.to_be_bytes()) {
                return;
            }
        }
    }
    panic!("nothing comes through");
}

/// Runs a CLI command and returns its number of output lines and its peak memory use in KiB.
fn list(lab: &TestLab, arguments: &[&str]) -> (u64, u64) {
    let mut child = lab.at(1).command(arguments).unwrap().stdout(Stdio::piped()).spawn().unwrap();
    let (mut lines, mut most_kib) = (0, 0);
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut line = Vec::new();
    while out.read_until(b'\n', &mut line).unwrap() > 0 {
        lines += 1;
        line.clear();
        if lines % 10_000 == 1 {
            most_kib = most_kib.max(memory_kib(child.id(), "VmHWM").unwrap_or(0));
        }
    }
    assert!(child.wait().unwrap().success());
    (lines, most_kib)
}
