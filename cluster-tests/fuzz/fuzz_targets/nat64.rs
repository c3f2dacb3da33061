//! Fuzzes the translation between IPv6 and IPv4. The input is like that of `packet_parse`, whose seeds it uses.
#![no_main]

mod repair;

use libfuzzer_sys::fuzz_target;
use tidegate_dataplane::addr::{Addr, Mac, Tuple, proto};
use tidegate_dataplane::packet::rewrite::{self, NatRewrite};
use tidegate_dataplane::packet::{Fragment, L4, Packet, ParseOptions, nat64, parse};

const STRICT_OPTIONS: ParseOptions = ParseOptions { accepts_partial_checksums: false };
const MAC: Mac = Mac([2, 0, 0, 0, 0, 0xa]);

fuzz_target!(|data: &[u8]| {
    let Some((flags, frame)) = data.split_first() else { return };
    let mut frame = frame.to_vec();
    if flags & 2 != 0 {
        repair::fix_lengths(&mut frame);
    }
    if flags & 4 != 0 {
        repair::fix_checksums(&mut frame);
    }
    let Ok(packet) = parse(&frame, ParseOptions { accepts_partial_checksums: flags & 1 != 0 }) else {
        return;
    };
    rewrite::prepare_for_next_hop(&mut frame, &packet, MAC, MAC);
    // The smallest value still fits the longest TCP header into a first fragment.
    let mtu = if packet.is_v4 { 1280 } else { 84 } + u32::from(flags >> 3) * 48;
    match packet.l4_info {
        L4::IcmpError(error) => assert_error_parses(&frame, &packet, &error.quoted_tuple, mtu),
        _ if nat64::mtu_to_report(&packet, mtu).is_some() => {}
        _ => assert_payload_survives(&frame, &packet, mtu),
    }
});

/// Returns a tuple of the other family.
fn translated(tuple: &Tuple) -> Tuple {
    let address = |host: u8| match tuple.src.is_v4() {
        true => Addr(0x2001_0db8 << 96 | u128::from(host)),
        false => Addr::from_v4([192, 0, 2, host]),
    };
    let protocol = if tuple.protocol == proto::ICMP { proto::ICMPV6 } else { proto::in_ipv4(tuple.protocol) };
    Tuple { src: address(1), dst: address(2), protocol, ..*tuple }
}

/// Asserts that a translated error is valid, is not too long, and quotes the translated tuple.
fn assert_error_parses(frame: &[u8], packet: &Packet, quoted: &Tuple, mtu: u32) {
    // Only TCP, UDP and echo have sessions.
    if !matches!(quoted.protocol, proto::TCP | proto::UDP | proto::ICMP | proto::ICMPV6) {
        return;
    }
    let (quoted, mut out) = (translated(quoted), [0xa5; 2_000]);
    let rewrite = NatRewrite { tuple: quoted.reversed(), quoted_packet_tuple: Some(quoted) };
    let Some(len) = nat64::translate_error(&mut out, frame, packet, &rewrite, 7, mtu) else { return };
    let sent = parse(&out[..len], STRICT_OPTIONS).expect("a valid error");
    assert!(u32::from(sent.ip_len()) <= mtu.min(if sent.is_v4 { 576 } else { 1280 }));
    assert!(matches!(sent.l4_info, L4::IcmpError(error) if error.quoted_tuple == quoted));
}

/// Asserts that the frames are valid and fit the MTU, and that they carry the payload in order.
fn assert_payload_survives(frame: &[u8], packet: &Packet, mtu: u32) {
    let (tuple, mut copy, mut out) = (translated(&packet.tuple), frame.to_vec(), [0xa5; 4_000]);
    let Some(mut frames) = nat64::translate(&mut copy, packet, &tuple, 7, mtu) else {
        return assert!(!nat64::is_translatable(packet));
    };
    let original = &frame[packet.l4_offset.into()..packet.ip_end_offset.into()];
    let first_offset = packet.fragmentation.info().map_or(0, |it| it.offset as usize);
    // IPv4 counts its header towards the maximum length of a datagram.
    if first_offset + original.len() > 65_515 {
        return;
    }
    let mut payload: Vec<u8> = Vec::new();
    for _ in 0..frames.remaining_frame_count() {
        let len = frames.write_next(&mut out).expect("a frame");
        let sent = parse(&out[..len], STRICT_OPTIONS).expect("a valid packet");
        assert!(u32::from(sent.ip_len()) <= mtu && sent.ttl == packet.ttl.saturating_sub(1));
        assert_eq!(
            sent.fragmentation.info().map_or(0, |it| it.offset as usize),
            first_offset + payload.len()
        );
        assert!(sent.tuple == tuple || matches!(sent.fragmentation, Fragment::Later(_)));
        payload.extend(&out[sent.l4_offset.into()..len]);
    }
    assert!(frames.write_next(&mut out).is_none());
    let changed_len = match packet.l4_info {
        L4::LaterFragment => 0,
        L4::Tcp(_) => 18,
        _ => 8,
    };
    assert_eq!(payload[changed_len..], original[changed_len..]);
}
