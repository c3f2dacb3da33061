//! Tests router behaviour: ICMP Time Exceeded, Packet Too Big, and fragmentation where it is allowed.

use std::net::UdpSocket;
use std::time::Duration;

use tidegate_lab::sys::{Netns, run_in};

use crate::common::{TestLab, set_server_link_mtu, start_lab, wait_for};

fn ping(netns: &Netns, arguments: &str) -> String {
    let arguments: Vec<_> = arguments.split_whitespace().collect();
    let output = run_in(Some(netns), "ping", &arguments).unwrap();
    output.stdout + &output.stderr
}

/// Fails if a packet with an expired hop limit is dropped silently, or if the error does not come from the
/// node's address on that segment. Either would break traceroute.
#[lab_test]
fn time_exceeded_comes_from_node_address() {
    let lab = start_lab("ttl", |_| ());
    let plan = lab.plan();
    let v4 = ping(&lab.client(), &format!("-n -c 1 -t 1 -W 20 {}", plan.server.ipv4));
    let from = format!("From {}", plan.gateways.outside.ipv4);
    assert!(v4.contains(&from) && v4.contains("Time to live exceeded"), "{v4}");
    let v6 = ping(&lab.client(), &format!("-6 -n -c 1 -t 1 -W 20 {}", plan.server.ipv6));
    let from = format!("From {}", plan.gateways.outside.ipv6);
    assert!(v6.contains(&from) && v6.contains("Hop limit"), "{v6}");
    let delivered = ping(&lab.client(), &format!("-n -c 1 -t 2 -W 20 {}", plan.server.ipv4));
    assert!(delivered.contains("ttl=63"), "one hop takes one: {delivered}");
}

/// Builds a lab whose link to the server has an MTU of 1,400.
fn small_mtu_lab(test: &str) -> TestLab {
    let lab = start_lab(test, |_| ());
    set_server_link_mtu(&lab, 1400);
    lab
}

/// Fails if an oversized packet is dropped silently, or if the ICMP error has the wrong MTU.
#[lab_test]
fn too_big_reports_next_hop_mtu() {
    let lab = small_mtu_lab("big");
    let plan = lab.plan();
    let (outside, server) = (&plan.gateways.outside, &plan.server);
    for (family, size, from, to, expected_text) in [
        ("-4", 1450, &outside.ipv4, &server.ipv4, "mtu = 1400"),
        ("-6", 1440, &outside.ipv6, &server.ipv6, "mtu=1400"),
    ] {
        // The workers learn the new MTU shortly after the node reports it. Until then, no ICMP error is sent.
        let output = wait_for("an answer", || {
            let output = ping(&lab.client(), &format!("{family} -n -c 1 -W 3 -M do -s {size} {to}"));
            output.contains("From").then_some(output)
        });
        assert!(output.contains(from) && output.contains(expected_text), "{output}");
    }
}

/// Fails if the node does not fragment a datagram without the DF bit (RFC 791), or if its fragments cannot be
/// reassembled.
#[lab_test]
fn datagrams_without_df_are_fragmented() {
    let lab = small_mtu_lab("frag");
    let server = lab.server_v4(7);
    let receiver = lab.server().run(|| UdpSocket::bind(server)).unwrap().unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    // Without path MTU discovery, the kernel does not set the DF bit.
    lab.client().set_sysctl("net/ipv4/ip_no_pmtu_disc", "1").unwrap();
    let datagram: Vec<u8> = (0..1450u16).map(|number| number as u8).collect();
    let sender = lab.client().run(|| UdpSocket::bind("0.0.0.0:4000")).unwrap().unwrap();
    let mut buffer = [0; 2000];
    // The workers learn the new MTU shortly after the node reports it. Until then, the datagram is lost.
    let length = wait_for("the datagram arrives", || {
        sender.send_to(&datagram, server).unwrap();
        receiver.recv(&mut buffer).ok()
    });
    assert_eq!(&buffer[..length], datagram);
}
