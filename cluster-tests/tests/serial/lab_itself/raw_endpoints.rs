//! Validates the raw packet endpoints that other tests rely on: a packet sent at one arrives unchanged at the
//! other.

use crate::common::raw::{NO_PACKET_TIMEOUT, RawSegment, ipv4_addresses, ipv6_addresses, open_raw_endpoints};
use crate::common::{WAIT_TIMEOUT, start_lab};
use etherparse::TcpOptionElement;

/// Fails if a raw endpoint sends the wrong bytes or misparses a received packet, which would invalidate all
/// raw packet tests.
#[lab_test]
fn raw_endpoints_exchange_segments_unchanged() {
    let lab = start_lab("raw", |_| ());
    let endpoints = open_raw_endpoints(&lab);
    for (port, (client, server)) in [(6001, ipv4_addresses(&endpoints)), (6002, ipv6_addresses(&endpoints))] {
        endpoints.drain();
        let options = [TcpOptionElement::MaximumSegmentSize(1234)];
        let syn =
            RawSegment { flags: "S", seq: 77, window: 1000, options: &options, ..RawSegment::default() };
        endpoints.client.send_tcp((client, 5001), (server, port), &syn);
        let received = endpoints.server.receive_tcp(port, WAIT_TIMEOUT).expect("the SYN arrives");
        assert_eq!((received.source, received.source_port, received.destination), (client, 5001, server));
        assert_eq!(
            (received.flags.as_str(), received.seq, received.window, received.mss),
            ("S", 77, 1000, Some(1234))
        );
        assert!(received.checksums_valid);
        // The server's kernel must not reply. Only the test replies for the server.
        assert_eq!(endpoints.client.receive_tcp(5001, NO_PACKET_TIMEOUT), None);
        let syn_ack = RawSegment { flags: "SA", seq: 900, ack: 78, window: 1000, ..RawSegment::default() };
        endpoints.server.send_tcp((server, port), (client, 5001), &syn_ack);
        let received = endpoints.client.receive_tcp(5001, WAIT_TIMEOUT).expect("the answer arrives");
        assert_eq!((received.flags.as_str(), received.seq, received.ack), ("SA", 900, 78));
    }
}
