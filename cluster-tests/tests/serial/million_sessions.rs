//! Checks that a listing of a million sessions is streamed (J11), so that neither the daemon nor the CLI
//! buffers it.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use crate::common::raw::{RawEndpoints, ipv4_addresses, open_raw_endpoints_without_sessions};
use crate::common::{NO_FAIR_SHARE_TOML, TestLab, memory_kib, start_lab};
use tidegate_lab::lab::DEFAULT_POLICY;

const SESSION_COUNT: u64 = 1_000_000;
const SOURCE_PORT_COUNT: u16 = 50_000;
/// Packets sent before waiting for delivery. A burst fits in the receiver's socket buffer.
const BURST_PACKETS: u16 = 200;

/// Fails if the daemon or the CLI buffers the sessions (a million take hundreds of MiB), if a session is
/// skipped between batches or listed twice, or if a sorted listing keeps more entries than its limit.
#[lab_test]
fn j11_million_sessions_list_in_bounded_memory() {
    let lab = start_lab("million", |spec| {
        spec.capacity = 1_100_000;
        spec.policy = Some(format!("{DEFAULT_POLICY}{NO_FAIR_SHARE_TOML}[timeouts]\nudp = 3600\n"));
    });
    let endpoints = open_raw_endpoints_without_sessions(&lab);
    let mut frame = template_frame(&endpoints);
    for round in 0..(SESSION_COUNT / u64::from(SOURCE_PORT_COUNT)) as u16 {
        for start in (0..SOURCE_PORT_COUNT).step_by(usize::from(BURST_PACKETS)) {
            for port in start..start + BURST_PACKETS {
                send_with_ports(&endpoints, &mut frame, 10_000 + port, 20_000 + round);
            }
            flush_with_marker(&endpoints, &mut frame);
        }
    }
    let created = lab.json(&["session", "summary"]).unwrap()["in_use"].as_u64().unwrap();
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

/// Builds a UDP frame from client to server without a checksum, which IPv4 allows (RFC 768).
fn template_frame(endpoints: &RawEndpoints) -> Vec<u8> {
    let (client, server) = ipv4_addresses(endpoints);
    let builder = endpoints.client.packet_builder(client, server).udp(1, 1);
    let mut frame = Vec::new();
    builder.write(&mut frame, b"").unwrap();
    frame[UDP_CHECKSUM_OFFSET..UDP_CHECKSUM_OFFSET + 2].fill(0);
    frame
}

/// Offset of the UDP ports, after the Ethernet and IPv4 headers.
const UDP_PORTS_OFFSET: usize = 34;
const UDP_CHECKSUM_OFFSET: usize = UDP_PORTS_OFFSET + 6;
const MARKER_PORT: u16 = 19_999;

fn send_with_ports(endpoints: &RawEndpoints, frame: &mut [u8], source: u16, destination: u16) {
    frame[UDP_PORTS_OFFSET..UDP_PORTS_OFFSET + 2].copy_from_slice(&source.to_be_bytes());
    frame[UDP_PORTS_OFFSET + 2..UDP_PORTS_OFFSET + 4].copy_from_slice(&destination.to_be_bytes());
    endpoints.client.socket.send(frame).unwrap();
}

/// Sends a marker packet and waits for it, which shows that the preceding burst has been processed.
fn flush_with_marker(endpoints: &RawEndpoints, frame: &mut [u8]) {
    for _ in 0..100 {
        send_with_ports(endpoints, frame, MARKER_PORT, MARKER_PORT);
        while let Some(received) = endpoints.server.socket.receive(Duration::from_millis(100)).unwrap() {
            if received.get(UDP_PORTS_OFFSET + 2..UDP_PORTS_OFFSET + 4) == Some(&MARKER_PORT.to_be_bytes()) {
                return;
            }
        }
    }
    panic!("nothing comes through");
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
