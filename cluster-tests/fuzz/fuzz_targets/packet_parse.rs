//! Fuzzes `packet::parse` and all code that consumes its result.
//!
//! The first byte of the input holds flags, and the rest is the frame:
//!
//! - Bit 0: the interface has partial checksums.
//! - Bit 1: the IP and UDP lengths are adjusted to fit the frame.
//! - Bit 2: the checksums are recomputed, so that a mutated packet passes validation.
//! - Bits 3 to 7: select the MTU for fragmentation.
#![no_main]

mod repair;

use libfuzzer_sys::fuzz_target;
use std::net::IpAddr;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::packet::build::{self, IcmpErrorKind};
use tidegate_dataplane::packet::{L4, OnLinkControlMessage, Packet, ParseOptions, parse, rewrite};

const STRICT_OPTIONS: ParseOptions = ParseOptions { accepts_partial_checksums: false };
const LOCAL_MAC: Mac = Mac([2, 0, 0, 0, 0, 0xa]);
const NEXT_HOP_MAC: Mac = Mac([2, 0, 0, 0, 0, 0xb]);
/// The number of bytes of the original packet that fit in an ICMP error of either family.
const QUOTE_LEN: u16 = 548;

fuzz_target!(|data: &[u8]| {
    let Some((flags, frame)) = data.split_first() else { return };
    let mut frame = frame.to_vec();
    if flags & 2 != 0 {
        repair::fix_lengths(&mut frame);
    }
    if flags & 4 != 0 {
        repair::fix_checksums(&mut frame);
    }
    OnLinkControlMessage::parse(&frame);
    let options = ParseOptions { accepts_partial_checksums: flags & 1 != 0 };
    let Ok(packet) = parse(&frame, options) else { return };
    assert!(
        packet.l3_offset < packet.l4_offset
            && packet.l4_offset <= packet.ip_end_offset
            && usize::from(packet.ip_end_offset) <= frame.len()
    );
    assert_exact_bounds(&frame, &packet, options);
    assert_icmp_error_parses(&frame, &packet);
    assert_reset_parses(&packet);
    let forwarded = forward_and_verify(&frame, &packet);
    assert_fragments_reassemble(&forwarded, &packet, 68 + u16::from(flags >> 3) * 40);
});

/// Asserts that padding does not change the result, and that a packet without its last byte is rejected.
fn assert_exact_bounds(frame: &[u8], packet: &Packet, options: ParseOptions) {
    let end = usize::from(packet.ip_end_offset);
    assert_eq!(parse(&frame[..end], options), Ok(*packet));
    assert_eq!(parse(&[&frame[..end], &[0x5a; 9]].concat(), options), Ok(*packet));
    assert!(parse(&frame[..end - 1], options).is_err());
}

/// Asserts that the forwarded frame parses as the original, with a decremented TTL and complete checksums.
/// Returns the forwarded frame.
fn forward_and_verify(frame: &[u8], packet: &Packet) -> Vec<u8> {
    let mut forwarded = frame.to_vec();
    rewrite::prepare_for_next_hop(&mut forwarded, packet, LOCAL_MAC, NEXT_HOP_MAC);
    let ttl = packet.ttl.saturating_sub(1);
    let expected = Packet { ttl, pending_checksum: None, pending_sctp_crc: None, ..*packet };
    assert_eq!(parse(&forwarded, STRICT_OPTIONS), Ok(expected));
    forwarded
}

/// Asserts that an ICMP error built for the packet is valid and quotes the packet's tuple.
fn assert_icmp_error_parses(frame: &[u8], packet: &Packet) {
    let router = if packet.is_v4 { "203.0.113.254" } else { "2001:db8:ffff::fe" };
    let router: Addr = router.parse::<IpAddr>().unwrap().into();
    if router == packet.tuple.src {
        return;
    }
    let mut out = [0xa5; build::FRAME_LEN_MAX];
    let kind = IcmpErrorKind::FragmentationNeeded { mtu: 1280 };
    let Some(len) = build::icmp_error(&mut out, frame, packet, kind, LOCAL_MAC, NEXT_HOP_MAC, router) else {
        return;
    };
    match parse(&out[..len], STRICT_OPTIONS) {
        Ok(error) => match error.l4_info {
            L4::IcmpError(icmp) => assert_eq!(icmp.quoted_tuple, packet.tuple),
            other => panic!("an error reads as {other:?}"),
        },
        // Extension headers may fill the quoted bytes and push out the transport header.
        Err(reason) => {
            assert!(
                reason == DropReason::IcmpMalformed && packet.l4_offset - packet.l3_offset + 8 > QUOTE_LEN,
                "{reason:?}"
            );
        }
    }
}

/// Asserts that a TCP reset built for the packet is valid and has the reversed tuple.
fn assert_reset_parses(packet: &Packet) {
    let mut out = [0xa5; build::FRAME_LEN_MAX];
    if let Some(len) = build::tcp_reset(&mut out, packet, LOCAL_MAC, NEXT_HOP_MAC) {
        let reset = parse(&out[..len], STRICT_OPTIONS).expect("a sound reset");
        assert_eq!(reset.tuple, packet.tuple.reversed());
    }
}

/// Asserts that each fragment fits the MTU, and that the fragments carry the payload in order.
fn assert_fragments_reassemble(forwarded: &[u8], packet: &Packet, mtu: u16) {
    let Some(mut fragments) = build::ipv4_fragments(forwarded, packet, mtu) else { return };
    let mut remaining = fragments.remaining_fragment_count();
    let mut payload: Vec<u8> = Vec::new();
    let mut out = [0xa5; build::FRAME_LEN_MAX];
    while let Some(len) = fragments.write_next(&mut out) {
        remaining -= 1;
        assert!(len - usize::from(packet.l3_offset) <= usize::from(mtu));
        let header_len = usize::from(out[usize::from(packet.l3_offset)] & 0x0f) * 4;
        payload.extend(&out[usize::from(packet.l3_offset) + header_len..len]);
        // An MTU of 68 bytes can split a TCP header, and the parser rejects fragmented ICMP errors.
        if let Err(reason) = parse(&out[..len], STRICT_OPTIONS) {
            // Only a whole ICMP error may come from a router in 169.254.0.0/16 or 240.0.0.0/4.
            let is_from_router = reason == DropReason::Martian && matches!(packet.l4_info, L4::IcmpError(_));
            assert!(
                is_from_router || matches!(reason, DropReason::FragmentTiny | DropReason::IcmpMalformed),
                "{reason:?}"
            );
        }
    }
    assert_eq!(remaining, 0);
    assert_eq!(payload, forwarded[usize::from(packet.l4_offset)..usize::from(packet.ip_end_offset)]);
}
