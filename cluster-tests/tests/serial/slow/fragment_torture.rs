//! Tests fragments that no normal stack would send: attacks, reordering and floods.

use std::net::IpAddr;
use std::time::Duration;

use etherparse::{IpNumber, Ipv4Header, UdpHeader};
use tidegate_lab::traffic::UdpEcho;

use crate::common::fragments::{
    ETHERNET_HEADER_BYTES, RawFragment, check_echo, connect_udp_client, fragment_frame, receive_fragments,
    udp_datagram, udp_fragment,
};
use crate::common::raw::{RawEndpoints, ipv4_addresses, ipv6_addresses, open_raw_endpoints};
use crate::common::{TestLab, WAIT_TIMEOUT, memory_kib, now, start_lab, wait_for, wait_until};

struct FragmentTester {
    lab: TestLab,
    endpoints: RawEndpoints,
    last_datagram_id: u32,
}

impl FragmentTester {
    fn new(test_name: &str, queues: u32) -> FragmentTester {
        let lab = start_lab(test_name, |spec| spec.queues = queues);
        let endpoints = open_raw_endpoints(&lab);
        FragmentTester { lab, endpoints, last_datagram_id: 100 }
    }

    fn send(&self, (from, to): (IpAddr, IpAddr), fragment: &RawFragment<'_>) {
        self.endpoints
            .client
            .socket
            .send(&fragment_frame(&self.endpoints.client, from, to, fragment))
            .unwrap();
    }

    /// Sends fragments of one datagram, each given as (start, end, more-fragments flag). Returns the offsets
    /// of the fragments that arrived and the number dropped for `reason`. Keeps listening briefly after the
    /// expected number has arrived.
    fn send_and_observe(
        &mut self,
        addresses: (IpAddr, IpAddr),
        fragments: &[(usize, usize, bool)],
        reason: &str,
        (expected_arrivals, expected_drops): (usize, u64),
    ) -> (Vec<u32>, u64) {
        self.last_datagram_id += 1;
        let datagram_bytes = udp_datagram(5_300, 4_000);
        let before = self.lab.drop_count(reason).unwrap();
        for (start_offset, end, more) in fragments {
            self.send(
                addresses,
                &udp_fragment(
                    self.last_datagram_id,
                    *start_offset as u32,
                    *more,
                    &datagram_bytes[*start_offset..*end],
                ),
            );
        }
        let dropped = || self.lab.drop_count(reason).unwrap() - before;
        wait_until("what is to be dropped is", || dropped() >= expected_drops);
        let received = receive_fragments(&self.endpoints.server, self.last_datagram_id, expected_arrivals);
        for (offset, _, payload) in &received {
            let start_offset = *offset as usize;
            assert_eq!(
                payload[..],
                datagram_bytes[start_offset..start_offset + payload.len()],
                "bytes as they were sent"
            );
        }
        (received.into_iter().map(|(offset, ..)| offset).collect(), dropped())
    }
}

/// An attack case: name, fragments as (start, end, more-fragments flag), drop reason, offsets expected to
/// arrive, and expected drop count.
type AttackCase = (&'static str, &'static [(usize, usize, bool)], &'static str, &'static [u32], u64);
const ATTACK_CASES: [AttackCase; 11] = [
    (
        "sound",
        &[(0, 800, true), (800, 1600, true), (1600, 1700, false)],
        "fragment_overlap",
        &[0, 800, 1600],
        0,
    ),
    (
        "reversed",
        &[(1600, 1700, false), (800, 1600, true), (0, 800, true)],
        "fragment_queue_full",
        &[0, 800, 1600],
        0,
    ),
    ("repeated", &[(0, 800, true), (0, 800, true), (800, 900, false)], "fragment_duplicate", &[0, 800], 1),
    ("overlap", &[(0, 800, true), (792, 1600, true), (1600, 1700, false)], "fragment_overlap", &[0], 2),
    ("over the header", &[(0, 800, true), (8, 808, true), (808, 900, false)], "fragment_overlap", &[0], 2),
    (
        "overlap before the first",
        &[(800, 1600, true), (792, 808, true), (0, 792, true)],
        "fragment_overlap",
        &[],
        3,
    ),
    ("teardrop", &[(0, 800, true), (400, 480, false)], "fragment_inconsistent", &[0], 1),
    (
        "two ends",
        &[(0, 800, true), (1600, 1700, false), (1704, 1800, false)],
        "fragment_inconsistent",
        &[0, 1600],
        1,
    ),
    (
        "beyond the end",
        &[(0, 800, true), (1600, 1700, false), (2400, 2480, true)],
        "fragment_inconsistent",
        &[0, 1600],
        1,
    ),
    ("tiny first", &[(0, 8, true), (8, 800, false)], "fragment_tiny", &[0, 8], 0),
    ("no whole units", &[(0, 800, true), (800, 1601, true)], "fragment_malformed", &[0], 1),
];

/// Fails if a fragment attack (RFC 1858, RFC 3128, RFC 5722, teardrop, ping of death) passes in full or is
/// counted under the wrong drop reason, or if an exact duplicate invalidates its datagram.
#[lab_test]
fn fragment_attacks_are_dropped_with_correct_reason() {
    let mut tester = FragmentTester::new("fragtort", 2);
    let families = [ipv4_addresses(&tester.endpoints), ipv6_addresses(&tester.endpoints)];
    for addresses in families {
        for (case, fragments, reason, expected_offsets, expected_drops) in ATTACK_CASES {
            let (mut received, drops) = tester.send_and_observe(
                addresses,
                fragments,
                reason,
                (expected_offsets.len(), expected_drops),
            );
            received.sort_unstable();
            assert_eq!((&received[..], drops), (expected_offsets, expected_drops), "{case}, {}", addresses.0);
        }
        // A TCP header split across fragments, and a second fragment that would overwrite the flags.
        let tcp = [0x0f, 0xa0, 0, 80, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 1, 0, 0, 0, 0, 0];
        for (offset, end) in [(0, 16), (8, 16)] {
            let before = tester.lab.drop_count("fragment_tiny").unwrap();
            let tiny_fragment = RawFragment {
                protocol: IpNumber::TCP,
                ..udp_fragment(7, offset, true, &tcp[offset as usize..end])
            };
            tester.send(addresses, &tiny_fragment);
            wait_until("a tiny fragment is counted", || {
                tester.lab.drop_count("fragment_tiny").unwrap() == before + 1
            });
        }
        // Ping of death: the fragment ends beyond byte 65,535.
        let before = tester.lab.drop_count("fragment_malformed").unwrap();
        tester.send(addresses, &udp_fragment(8, 65_528, false, &[0; 64]));
        wait_until("a ping of death is counted", || {
            tester.lab.drop_count("fragment_malformed").unwrap() == before + 1
        });
    }
}

/// Fails if a non-first fragment passes without its first fragment, is held forever, or passes on the first
/// fragment of a different or denied flow.
#[lab_test]
fn fragments_need_permitted_first_fragment() {
    let mut tester = FragmentTester::new("fragfirst", 1);
    let addresses = ipv4_addresses(&tester.endpoints);
    let (received_without_first, _) = tester.send_and_observe(
        addresses,
        &[(800, 1600, true), (1600, 1700, false)],
        "fragment_timeout",
        (0, 0),
    );
    assert!(received_without_first.is_empty());
    // Both fragments are either still held or have timed out.
    let queued_fragments = || tester.lab.metric_sum("tidegate_worker_held_fragments", &[]);
    wait_until("both wait", || {
        queued_fragments() == 2 || tester.lab.drop_count("fragment_timeout").unwrap() == 2
    });
    // Port 9 is denied, so the non-first fragment must not pass either.
    let denied = udp_datagram(9, 2_000);
    tester.send(addresses, &udp_fragment(77, 0, true, &denied[..800]));
    tester.send(addresses, &udp_fragment(77, 800, false, &denied[800..]));
    for reason in ["policy_deny", "fragment_untracked"] {
        wait_until(reason, || tester.lab.drop_count(reason).unwrap() == 1);
    }
    assert!(receive_fragments(&tester.endpoints.server, 77, 0).is_empty());
    // A fragment with the same addresses and ID from the other zone belongs to a different datagram.
    let datagram_bytes = udp_datagram(5_300, 2_000);
    tester.send(addresses, &udp_fragment(78, 0, true, &datagram_bytes[..800]));
    assert_eq!(receive_fragments(&tester.endpoints.server, 78, 1).len(), 1);
    let forged = fragment_frame(
        &tester.endpoints.server,
        addresses.0,
        addresses.1,
        &udp_fragment(78, 792, true, &datagram_bytes[792..800]),
    );
    tester.endpoints.server.socket.send(&forged).unwrap();
    tester.send(addresses, &udp_fragment(78, 800, false, &datagram_bytes[800..]));
    assert_eq!(receive_fragments(&tester.endpoints.server, 78, 1).len(), 1, "it is not spoiled");
    wait_until("what waits in vain is dropped", || tester.lab.drop_count("fragment_timeout").unwrap() == 3);
    wait_until("nothing waits any more", || queued_fragments() == 0);
    wait_until("the cache is empty again", || {
        tester.lab.metric_sum("tidegate_fragments_in_use_datagrams", &[]) == 0
    });
}

/// Fails if an atomic fragment (RFC 6946) is treated as part of the datagram with the same ID. Both would
/// then be dropped as an overlap.
#[lab_test]
fn atomic_fragment_is_independent_packet() {
    let tester = FragmentTester::new("fragatom", 1);
    let addresses = ipv6_addresses(&tester.endpoints);
    let datagram_bytes = udp_datagram(5_300, 1_600);
    let mut atomic = Vec::new();
    let (IpAddr::V6(from), IpAddr::V6(to)) = addresses else { panic!("IPv6") };
    let header = UdpHeader::without_ipv4_checksum(4_000, 5_300, 5).unwrap();
    let checksum = header.calc_checksum_ipv6_raw(from.octets(), to.octets(), b"alone").unwrap();
    UdpHeader { checksum, ..header }.write(&mut atomic).unwrap();
    atomic.extend(b"alone");
    tester.send(addresses, &udp_fragment(9, 0, true, &datagram_bytes[..800]));
    tester.send(addresses, &udp_fragment(9, 0, false, &atomic));
    tester.send(addresses, &udp_fragment(9, 800, false, &datagram_bytes[800..]));
    let received: Vec<_> =
        receive_fragments(&tester.endpoints.server, 9, 3).into_iter().map(|a| (a.0, a.1)).collect();
    assert_eq!(received, [(0, true), (0, false), (800, false)]);
}

/// Fails if fragments are attributed to the wrong datagram, or if only one datagram can be in flight.
#[lab_test]
fn interleaved_datagrams_pass() {
    let tester = FragmentTester::new("fraginter", 2);
    for addresses in [ipv4_addresses(&tester.endpoints), ipv6_addresses(&tester.endpoints)] {
        let datagram_bytes = udp_datagram(5_300, 3_000);
        let ids: Vec<u32> = (1_000..1_016).collect();
        let ranges = [(0, 1_000), (1_000, 2_000), (2_000, datagram_bytes.len())];
        for (start_offset, end) in [ranges[1], ranges[0], ranges[2]] {
            for id in &ids {
                tester.send(
                    addresses,
                    &udp_fragment(
                        *id,
                        start_offset as u32,
                        end < datagram_bytes.len(),
                        &datagram_bytes[start_offset..end],
                    ),
                );
            }
        }
        let mut fragment_counts = vec![0; ids.len()];
        let start = now();
        while fragment_counts.iter().any(|n| *n < 3) && start.elapsed() < WAIT_TIMEOUT {
            let Some(frame) = tester.endpoints.server.socket.receive(WAIT_TIMEOUT).unwrap() else { break };
            let id = if frame[12] == 8 {
                u32::from(frame[18]) << 8 | u32::from(frame[19])
            } else {
                frame.get(58..62).map_or(0, |b| u32::from_be_bytes([b[0], b[1], b[2], b[3]]))
            };
            if let Some(n) = id.checked_sub(1_000).and_then(|n| fragment_counts.get_mut(n as usize)) {
                *n += 1;
            }
        }
        assert_eq!(fragment_counts, vec![3; ids.len()], "{}", addresses.0);
    }
}

/// Fails if fragments of a million datagrams increase the daemon's memory, fill the cache permanently, use up
/// the packet buffers, or block valid datagrams.
#[lab_test]
fn fragment_storm_keeps_memory_bounded() {
    let mut tester = FragmentTester::new("fragmill", 1);
    let server = tester.lab.server_v4(7);
    let _echo = UdpEcho::start(&tester.lab.server(), server).unwrap();
    let socket = connect_udp_client(&tester.lab, server, 4_000);
    for length in [10, 20_000] {
        check_echo(&socket, length).unwrap();
    }
    // Some datagrams may be lost in the flood, and each loss costs one timeout.
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let pid = tester.lab.daemon().unwrap().process().pid;
    let (from, to) = ipv4_addresses(&tester.endpoints);
    let payload = [0x5a; 64];
    let mut frame = fragment_frame(&tester.endpoints.client, from, to, &udp_fragment(0, 800, true, &payload));
    let mut resident_kib = 0;
    let mut passed = 0;
    for n in 0..1_000_000u32 {
        if n % 50_000 == 0 {
            if n == 100_000 {
                resident_kib = memory_kib(pid, "RssAnon").unwrap();
            }
            passed += u32::from(check_echo(&socket, 20_000).is_ok());
        }
        // Vary the source address and the IP ID.
        frame[28..30].copy_from_slice(&((n >> 16) as u16).to_be_bytes());
        frame[18..20].copy_from_slice(&(n as u16).to_be_bytes());
        let mut header = Ipv4Header::from_slice(&frame[ETHERNET_HEADER_BYTES..]).unwrap().0;
        header.header_checksum = header.calc_header_checksum();
        frame[24..26].copy_from_slice(&header.header_checksum.to_be_bytes());
        // Drops from a full device queue are acceptable.
        let _ = tester.endpoints.client.socket.send(&frame);
    }
    let growth_kib = memory_kib(pid, "RssAnon").unwrap().saturating_sub(resident_kib);
    assert!(growth_kib < 4_096, "the daemon grew by {growth_kib} KiB");
    assert!(passed >= 15, "only {passed} of 20 sound datagrams came back during the flood");
    let capacity = tester.lab.metric_sum("tidegate_fragments_capacity_datagrams", &[]);
    assert!(tester.lab.metric_sum("tidegate_fragments_in_use_datagrams", &[]) <= capacity);
    let evicted = tester.lab.metric_sum("tidegate_fragments_datagrams_total", &[("result", "evicted")]);
    assert!(evicted > 100_000, "only {evicted} datagrams were given up: the test did not test");
    assert!(tester.lab.metric_sum("tidegate_worker_held_fragments", &[]) <= 256);
    // The tail of the flood may still be in flight.
    wait_for("a sound datagram comes back", || check_echo(&socket, 60_000).ok());
}
