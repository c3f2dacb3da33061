//! Tests for the packet parser and builders, using packets from an independent builder and from scapy.

pub(crate) mod builder;
mod checksums;
mod discovery;
mod generated;
mod golden;
mod malformed;
mod mss;
mod mutations;
mod nat64;
mod nat64_errors;
mod seeds;
mod truncated;
mod valid;

use super::{Packet, ParseOptions};
use crate::drops::DropReason;

/// Options for an interface whose frames carry complete checksums.
const STRICT_CHECKSUMS: ParseOptions = ParseOptions { accepts_partial_checksums: false };
/// Options for an interface on which a local stack may offload checksums.
const PARTIAL_CHECKSUMS: ParseOptions = ParseOptions { accepts_partial_checksums: true };

fn parse(frame: &[u8]) -> Result<Packet, DropReason> {
    super::parse(frame, STRICT_CHECKSUMS)
}

/// Returns a named, valid frame of every kind that the parser distinguishes.
fn sample_frames() -> Vec<(String, Vec<u8>)> {
    use crate::addr::proto;
    use builder::*;
    let mut frames = Vec::new();
    for (family, endpoints) in [("v4", v4_addrs()), ("v6", v6_addrs())] {
        let error = if family == "v4" { (3, 3) } else { (1, 4) };
        let echo = if family == "v4" { 8 } else { 128 };
        let quote = IpBuilder::new(endpoints, proto::TCP).packet(&tcp_segment(
            endpoints,
            0x18,
            &[],
            b"quoted",
            ChecksumMode::Correct,
        ));
        let kinds = [
            ("tcp syn", tcp_frame(endpoints, 0x02, &SYN_OPTIONS, b"")),
            ("tcp data", tcp_frame(endpoints, 0x18, &[1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2], b"some payload")),
            ("udp", udp_frame(endpoints, b"a datagram")),
            ("echo", icmp_frame(endpoints, echo, 0, &[0x12, 0x34, 0, 1, 7, 7, 7, 7])),
            ("icmp error", icmp_error_frame(endpoints, error.0, error.1, &quote)),
            (
                "sctp",
                IpBuilder::new(endpoints, proto::SCTP).frame(&sctp_packet(
                    0,
                    &SCTP_INIT,
                    ChecksumMode::Correct,
                )),
            ),
            ("gre", IpBuilder::new(endpoints, proto::GRE).frame(&[0x20, 0, 8, 0, 0, 0, 0, 1, 1, 2, 3, 4])),
            ("esp", IpBuilder::new(endpoints, proto::ESP).frame(&[0, 0, 1, 0, 0, 0, 0, 1, 9, 9, 9, 9])),
            ("other", IpBuilder::new(endpoints, 99).frame(&[1, 2, 3, 4])),
        ];
        frames.extend(kinds.map(|(name, frame)| (format!("{family} {name}"), frame)));
    }
    let options = IpBuilder {
        options_or_extensions: vec![7, 7, 4, 0, 0, 0, 0, 0],
        ..IpBuilder::new(v4_addrs(), proto::UDP)
    };
    frames.push((
        "v4 options".into(),
        options.frame(&udp_datagram(v4_addrs(), b"options", ChecksumMode::Correct)),
    ));
    let mut options_or_extensions = Vec::new();
    options_or_extensions.extend(options_header(60));
    options_or_extensions.extend(options_header(43));
    options_or_extensions.extend([44, 0, 3, 0, 0, 0, 0, 0]);
    options_or_extensions.extend(fragment_header(proto::TCP, 0, false));
    let chain = IpBuilder { options_or_extensions, ..IpBuilder::new(v6_addrs(), 0) };
    frames.push((
        "v6 chain".into(),
        chain.frame(&tcp_segment(v6_addrs(), 0x10, &[], b"atomic", ChecksumMode::Correct)),
    ));
    frames
}
