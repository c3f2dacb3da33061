//! Tests fragmented packets of various sizes between real stacks, with one or more workers.

use std::time::Duration;

use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::UdpEcho;

use crate::common::fragments::{asking, echoed};
use crate::common::{PATIENCE, TestLab, eventually, lab, narrow, until};

/// The minimum MTU of IPv6.
const LEAST_MTU: u32 = 1280;

/// Fails if non-first fragments are dropped or do not reach their flow's worker, which with two workers would
/// lose half of all datagrams. Also fails if a fragment creates its own session.
fn large_datagrams_pass(test: &str, queues: u32) -> TestLab {
    let lab = lab(test, |spec| spec.queues = queues);
    for (server, largest) in [(lab.server_v4(7), 65_507), (lab.server_v6(7), 65_527)] {
        let _echo = UdpEcho::start(&lab.server(), server).unwrap();
        let first_port = if server.is_ipv4() { 20_000 } else { 20_100 };
        for port in first_port..first_port + 16 {
            let socket = asking(&lab, server, port);
            // The first, small datagram triggers neighbour resolution.
            for length in [10, 1_473, 3_000, 20_000, largest] {
                echoed(&socket, length).unwrap();
            }
        }
        let sessions = lab.sessions(&["--destination-port", "7", "--protocol", "udp"]).unwrap();
        let family = |s: &&serde_json::Value| s.to_string().contains(&server.ip().to_string());
        assert_eq!(sessions.iter().filter(family).count(), 16, "one session for each source port");
    }
    for reason in ["fragment_untracked", "fragment_overlap", "fragment_timeout", "fragment_queue_full"] {
        assert_eq!(lab.drops(reason).unwrap(), 0, "{reason}");
    }
    let completed = lab.sum("tidegate_fragments_datagrams_total", &[("result", "completed")]);
    assert_eq!(completed, 2 * 2 * 16 * 4, "each datagram, both ways, was seen whole");
    assert_eq!(lab.sum("tidegate_fragments_in_use_datagrams", &[]), 0);
    lab
}

#[lab_test]
fn large_datagrams_pass_with_one_worker() {
    large_datagrams_pass("frag1", 1);
}

#[lab_test]
fn large_datagrams_pass_with_two_workers() {
    let lab = large_datagrams_pass("frag2", 2);
    for worker in ["0", "1"] {
        let done =
            lab.sum("tidegate_fragments_datagrams_total", &[("worker", worker), ("result", "completed")]);
        assert!(done > 50, "worker {worker} checked {done} datagrams: the test did not test");
    }
    let frames = lab.sum("tidegate_frames", &[]);
    until("all frames are accounted for", || lab.sum("tidegate_frames", &[]) == frames);
}

/// Fails if the fragments of an echo request or reply match no session.
#[lab_test]
fn large_pings_pass() {
    let lab = lab("fragping", |spec| spec.queues = 2);
    for (family, address) in [("-4", &lab.plan().server.ipv4), ("-6", &lab.plan().server.ipv6)] {
        // Resolve neighbours with small pings first, because the resolution queue cannot hold a large
        // datagram.
        for size in ["10", "60000"] {
            let arguments = [family, "-n", "-c", "5", "-i", "0.2", "-W", "20", "-s", size, address.as_str()];
            let output = run_in(Some(&lab.client()), "ping", &arguments).unwrap();
            assert!(output.stdout.contains("5 received"), "{}{}", output.stdout, output.stderr);
        }
    }
}

/// Fails if IPv4 fragments that exceed the egress MTU are dropped instead of being fragmented further.
#[lab_test]
fn fragments_are_cut_again_for_a_smaller_mtu() {
    let lab = lab("fragmtu", |_| ());
    narrow(&lab, LEAST_MTU);
    // Without path MTU discovery, the kernel does not set the DF bit.
    lab.client().set_sysctl("net/ipv4/ip_no_pmtu_disc", "1").unwrap();
    let server = lab.server_v4(7);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let socket = asking(&lab, server, 4_000);
    echoed(&socket, 10).unwrap();
    // The workers learn the new MTU shortly after the node reports it.
    socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    eventually("the workers have the new MTU", || echoed(&socket, 1_400).ok());
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    for length in [9_000, 40_000] {
        // A retried request may produce a duplicate reply.
        eventually("the answer", || echoed(&socket, length).ok());
    }
    assert!(lab.sum("tidegate_fragmented_packets_total", &[]) > 30);
}

/// Fails if the sender of oversized IPv6 fragments gets no Packet Too Big message, and so never sends smaller
/// ones.
#[lab_test]
fn the_sender_of_ipv6_fragments_learns_the_mtu() {
    let lab = lab("fragptb", |_| ());
    narrow(&lab, LEAST_MTU);
    let server = lab.server_v6(7);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let socket = asking(&lab, server, 4_000);
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    eventually("the neighbours are known", || echoed(&socket, 10).ok());
    eventually("smaller fragments come", || echoed(&socket, 20_000).ok());
    assert!(lab.drops("too_big").unwrap() > 10, "nothing was too big: the test did not test");
}
