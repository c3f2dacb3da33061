//! Traffic alone never makes a node report that an interface is not forwarding.

use std::time::Duration;

use tidegate_lab::bench::flood::start_syn_flood;

use crate::common::raw::open_raw_endpoints;
use crate::common::{now, start_lab};

/// Twice as long as any symptom needs to raise the alarm.
const FLOOD_DURATION: Duration = Duration::from_secs(8);

// A SYN flood runs as fast as the machine allows. Beside it the client sends runts, oversized frames, unknown EtherTypes and
// VLAN tags, and garbage that the XDP program passes to the kernel.
#[lab_test]
fn flood_and_malformed_frames_raise_no_alarm() {
    let lab = start_lab("noalarm", |_| ());
    let client = open_raw_endpoints(&lab).client;
    lab.client().ip("link set eth0 mtu 3000").unwrap();
    let _flood = start_syn_flood(&lab, &lab.node(), 10_000_000).unwrap();
    let mut frames = Vec::new();
    for destination in [client.gateway_mac, [0xff; 6], [0x01, 0x80, 0xc2, 0, 0, 0x0e]] {
        for ether_type in [0x0800_u16, 0x86dd, 0x0806, 0x8100, 0x88a8, 0x0026, 0xffff] {
            for length in [0, 3, 46, 1500, 2900] {
                let header = [&destination[..], &client.socket.mac(), &ether_type.to_be_bytes()].concat();
                frames.push([header, vec![0x45; length]].concat());
            }
        }
    }
    let start = now();
    while start.elapsed() < FLOOD_DURATION {
        // An overloaded veth refuses some of them.
        frames.iter().for_each(|frame| drop(client.socket.send(frame)));
    }
    let port = lab.get("/v1/ports").unwrap()["ports"][0].take();
    assert!(port["kernel_counters"]["pass_link_control"].as_u64() > Some(1_000), "{port}");
    assert!(port["rx_packets"].as_u64() > Some(100_000), "{port}");
    let log = lab.member(1).log().unwrap();
    for alarm in ["is not forwarding:", "bypassing the XDP program", "has no packet buffers"] {
        assert!(!log.contains(alarm), "{log}");
    }
}
