//! Fills a session table quickly.

use std::ops::Range;
use std::time::Duration;

use super::raw::{RawEndpoints, ipv4_addresses};

const SOURCE_PORT_COUNT: u16 = 50_000;
/// Packets sent before waiting for delivery. A burst fits in the receiver's socket buffer.
const BURST_PACKETS: u16 = 200;

/// Creates 50,000 UDP sessions to each of the server's `ports`.
pub fn create_udp_sessions(endpoints: &RawEndpoints, ports: Range<u16>) {
    let mut frame = template_frame(endpoints);
    for destination in ports {
        for start in (0..SOURCE_PORT_COUNT).step_by(usize::from(BURST_PACKETS)) {
            for port in start..start + BURST_PACKETS {
                send_with_ports(endpoints, &mut frame, 10_000 + port, destination);
            }
            flush_with_marker(endpoints, &mut frame);
        }
    }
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
