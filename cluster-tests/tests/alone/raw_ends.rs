//! Validates the raw packet endpoints that other tests rely on: a packet sent at one arrives unchanged at the
//! other.

use crate::common::raw::{QUIET, RawSegment, raw_pair, v4, v6};
use crate::common::{PATIENCE, lab};
use etherparse::TcpOptionElement;

/// Fails if a raw endpoint sends the wrong bytes or misparses a received packet, which would invalidate all
/// raw packet tests.
#[lab_test]
fn what_one_raw_end_sends_the_other_sees() {
    let lab = lab("raw", |_| ());
    let pair = raw_pair(&lab);
    for (port, (client, server)) in [(6001, v4(&pair)), (6002, v6(&pair))] {
        pair.forget();
        let options = [TcpOptionElement::MaximumSegmentSize(1234)];
        let syn =
            RawSegment { flags: "S", seq: 77, window: 1000, options: &options, ..RawSegment::default() };
        pair.client.tcp((client, 5001), (server, port), &syn);
        let seen = pair.server.tcp_arrival(port, PATIENCE).expect("the SYN arrives");
        assert_eq!((seen.source, seen.source_port, seen.destination), (client, 5001, server));
        assert_eq!((seen.flags.as_str(), seen.seq, seen.window, seen.mss), ("S", 77, 1000, Some(1234)));
        assert!(seen.checksums_right);
        // The server's kernel must not reply. Only the test replies for the server.
        assert_eq!(pair.client.tcp_arrival(5001, QUIET), None);
        let answer = RawSegment { flags: "SA", seq: 900, ack: 78, window: 1000, ..RawSegment::default() };
        pair.server.tcp((server, port), (client, 5001), &answer);
        let seen = pair.client.tcp_arrival(5001, PATIENCE).expect("the answer arrives");
        assert_eq!((seen.flags.as_str(), seen.seq, seen.ack), ("SA", 900, 78));
    }
}
