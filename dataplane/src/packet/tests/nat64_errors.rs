//! Tests the translation of ICMP errors, by the tables of RFC 7915.

use super::builder::*;
use super::nat64::{Kind, NEW_IPV4_ID, Side, kinds, seeded, sides};
use super::parse;
use crate::addr::Tuple;
use crate::packet::rewrite::NatRewrite;
use crate::packet::{L4, nat64};
use proptest::prelude::*;

/// The type, the code and the four bytes after the checksum.
type Header = (u8, u8, u32);

fn packet(side: Side, kind: Kind, payload: &[u8]) -> Vec<u8> {
    IpBuilder::new(side.addrs, side.protocol(kind)).packet(&side.upper_layer(
        kind,
        payload,
        ChecksumMode::Correct,
    ))
}

/// Translates an error that has `body` after its header, and returns the new header and body.
fn translate(
    [from, to]: [Side; 2],
    kind: Kind,
    header: Header,
    body: &[u8],
    mtu: u32,
) -> Option<(Header, Vec<u8>)> {
    let frame =
        icmp_frame(from.addrs.reversed(), header.0, header.1, &[&header.2.to_be_bytes(), body].concat());
    let (quoted, mut out) = (to.tuple(kind), [0xa5; 2_000]);
    let rewrite = NatRewrite { tuple: quoted.reversed(), quoted_packet_tuple: Some(quoted) };
    let len = nat64::translate_error(&mut out, &frame, &parse(&frame).unwrap(), &rewrite, NEW_IPV4_ID, mtu)?;
    let sent = parse(&out[..len]).unwrap();
    assert!(matches!(sent.l4_info, L4::IcmpError(error) if error.quoted_tuple == quoted), "{sent:?}");
    assert_eq!(
        sent.tuple,
        Tuple { src_port: 0, dst_port: 0, protocol: icmp_protocol(to.addrs), ..quoted.reversed() }
    );
    let message = &out[sent.l4_offset.into()..len];
    Some((
        (message[0], message[1], u32::from_be_bytes(*message[4..].first_chunk().unwrap())),
        message[8..].to_vec(),
    ))
}

fn fixed_sides(starts_as_v4: bool) -> [Side; 2] {
    let [v4, v6] = [v4_addrs(), v6_addrs()].map(|addrs| Side { addrs, ports: [4000, 53] });
    if starts_as_v4 { [v4, v6] } else { [v6, v4] }
}

/// Translates an error about a datagram of about 1,500 bytes.
fn translate_header(starts_as_v4: bool, header: Header, mtu: u32) -> Option<Header> {
    let sides = fixed_sides(starts_as_v4);
    translate(sides, Kind::Udp, header, &packet(sides[0], Kind::Udp, &[0; 1_472])[..64], mtu).map(|it| it.0)
}

#[test]
fn icmp_errors_become_icmpv6_errors() {
    let unreachable = [0, 1, 5, 6, 7, 8, 11, 12].map(|code| ((3, code, 0), Some((1, 0, 0))));
    let prohibited = [9, 10, 13, 15].map(|code| ((3, code, 0), Some((1, 1, 0))));
    let pointers = [(0, 0), (1, 1), (3, 4), (8, 7), (9, 6), (15, 8), (16, 24)];
    let others = [
        ((3, 2, 0), Some((4, 1, 6))),
        ((3, 3, 0), Some((1, 4, 0))),
        ((3, 4, 1400), Some((2, 0, 1420))),
        ((3, 4, 576), Some((2, 0, 1280))),
        ((3, 4, 0), Some((2, 0, 1512))),
        ((3, 4, 9000), Some((2, 0, 4000))),
        ((11, 0, 0), Some((3, 0, 0))),
        ((11, 1, 0), Some((3, 1, 0))),
        ((3, 14, 0), None),
        ((4, 0, 0), None),
        ((12, 1, 0), None),
        ((12, 0, 4 << 24), None),
    ];
    let pointers = pointers.map(|(old, new)| ((12, 0, old << 24), Some((4, 0, new))));
    for (header, expected) in [&unreachable[..], &prohibited, &pointers, &others].concat() {
        assert_eq!(translate_header(true, header, 4000), expected, "{header:?}");
    }
}

#[test]
fn icmpv6_errors_become_icmp_errors() {
    let pointers = [(0, 0), (1, 1), (5, 2), (6, 9), (7, 8), (23, 12), (24, 16)];
    let others = [
        ((1, 0, 0), Some((3, 1, 0))),
        ((1, 1, 0), Some((3, 10, 0))),
        ((1, 2, 0), Some((3, 1, 0))),
        ((1, 3, 0), Some((3, 1, 0))),
        ((1, 4, 0), Some((3, 3, 0))),
        ((2, 0, 1400), Some((3, 4, 1380))),
        ((2, 0, 0), Some((3, 4, 1260))),
        ((2, 0, 1 << 20), Some((3, 4, 1500))),
        ((3, 1, 0), Some((11, 1, 0))),
        ((4, 1, 6), Some((3, 2, 0))),
        ((4, 2, 0), None),
        ((4, 0, 2), None),
        ((4, 0, 40), None),
    ];
    let pointers = pointers.map(|(old, new)| ((4, 0, old), Some((12, 0, new << 24))));
    for (header, expected) in [&pointers[..], &others].concat() {
        assert_eq!(translate_header(false, header, 1500), expected, "{header:?}");
    }
}

// Fails if a router's MPLS labels or its padding become part of the quoted packet.
#[test]
fn extensions_are_stripped() {
    for (starts_as_v4, header, ip_header_lens) in
        [(true, (11, 0, 32 << 16), [20, 40]), (false, (3, 0, 16 << 24), [40, 20])]
    {
        for payload_len in [10, 300] {
            let sides = fixed_sides(starts_as_v4);
            let mut body = packet(sides[0], Kind::Udp, &vec![7; payload_len]);
            let quoted_len = body.len().min(128);
            body.resize(128, 0);
            body.extend([0x20; 12]);
            let ((.., rest), quote) = translate(sides, Kind::Udp, header, &body, 1500).unwrap();
            assert_eq!((rest, quote.len()), (0, quoted_len - ip_header_lens[0] + ip_header_lens[1]));
        }
    }
}

// Fails if an error about a first fragment quotes a whole packet, or reports an MTU without room for the fragment header.
#[test]
fn quoted_fragment_stays_a_fragment() {
    let [v6, v4] = fixed_sides(false);
    let first = IpBuilder {
        options_or_extensions: fragment_header(17, 0, true).to_vec(),
        ..IpBuilder::new(v6.addrs, 44)
    };
    let sent = first.packet(&v6.upper_layer(Kind::Udp, &[7; 16], ChecksumMode::Correct));
    let (header, quote) = translate([v6, v4], Kind::Udp, (2, 0, 1400), &sent, 1500).unwrap();
    assert_eq!((header, &quote[2..8]), ((3, 4, 1372), &[0, 44, 0xbe, 0xef, 0x20, 0][..]));
    let (_, restored) = translate([v4, v6], Kind::Udp, (11, 1, 0), &quote, 1500).unwrap();
    assert_eq!(restored, [&sent[..44], &[0, 0], &sent[46..]].concat());
}

proptest! {
    #![proptest_config(seeded())]

    // Fails if a host would not recognise the packet that it has sent, or if an error exceeds its maximum length.
    #[test]
    fn quote_is_the_packet_as_its_sender_wrote_it(
        [v4, v6] in sides(),
        kind in kinds(),
        payload in prop::collection::vec(any::<u8>(), 0..1_400),
        (starts_as_v4, quoted_len) in (any::<bool>(), 8..1_400_usize),
    ) {
        let (sides, header, [old_len, new_len], quote_len_max) = match starts_as_v4 {
            true => ([v4, v6], (11, 0, 0), [20, 40], 1280 - 48),
            false => ([v6, v4], (3, 0, 0), [40, 20], 576 - 28),
        };
        let [mut sent, mut expected] = sides.map(|side| packet(side, kind, &payload));
        if !starts_as_v4 {
            let flags = if expected.len() > 1260 { 0x40 } else { 0 };
            expected[4..8].copy_from_slice(&[0, 0, flags, 0]);
            update_ipv4_checksum(&mut expected);
        }
        // Half of the checksum of TCP cannot be updated.
        prop_assume!(quoted_len != 17);
        sent.truncate(old_len + quoted_len);
        expected.truncate(quote_len_max.min(new_len + quoted_len));
        prop_assert_eq!(translate(sides, kind, header, &sent, 1500).unwrap().1, expected);
    }
}
