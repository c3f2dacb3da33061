//! Tests for checksum verification, and for completing partial checksums on interfaces where a local stack
//! uses checksum offload.

use super::builder::*;
use super::{PARTIAL, STRICT, zoo};
use crate::addr::{Mac, proto};
use crate::drops::DropReason as R;
use crate::packet::{parse, rewrite};
use proptest::prelude::*;

/// Returns frames of one protocol with a correct, a partial and a wrong checksum.
fn frames(e: PacketEnds, protocol: u8, payload: &[u8]) -> [Vec<u8>; 3] {
    [Sum::Right, Sum::Partial, Sum::Wrong].map(|sum| {
        let l4 = match protocol {
            proto::TCP => tcp(e, 0x18, &[], payload, sum),
            proto::UDP => udp(e, payload, sum),
            _ => {
                let len = (16 + payload.len() as u16).to_be_bytes();
                let data = [&[0, 3, len[0], len[1], 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0], payload].concat();
                sctp(9, &data, sum)
            }
        };
        Ip::new(e, protocol).frame(&l4)
    })
}

proptest! {
    // Fails if verification or completion mishandles a carry, a length or an odd trailing byte. Also fails if
    // a partial checksum passes on an interface that does not allow them, or if a wrong checksum passes
    // anywhere.
    #[test]
    fn partial_checksums_are_completed_where_they_may_occur(
        payload in prop::collection::vec(any::<u8>(), 0..1400),
        family: bool,
        protocol in prop::sample::select(vec![proto::TCP, proto::UDP, proto::SCTP]),
    ) {
        let e = if family { v4() } else { v6() };
        let [right, partial, wrong] = frames(e, protocol, &payload);
        for options in [STRICT, PARTIAL] {
            let p = parse(&right, options).unwrap();
            prop_assert_eq!((p.complete_checksum, p.complete_crc), (None, None));
            prop_assert_eq!(parse(&wrong, options), Err(R::L4Checksum));
        }
        if partial != right {
            prop_assert_eq!(parse(&partial, STRICT), Err(R::L4Checksum));
        }
        let p = parse(&partial, PARTIAL).unwrap();
        let (mut sent, mut expected) = (partial, right.clone());
        rewrite::forward(&mut sent, &p, Mac(SRC_MAC), Mac(DST_MAC));
        let whole = parse(&right, STRICT).unwrap();
        rewrite::forward(&mut expected, &whole, Mac(SRC_MAC), Mac(DST_MAC));
        prop_assert_eq!(sent, expected);
    }
}

/// Fails if a completed UDP checksum of 0 is written as 0, which means "no checksum" (RFC 768).
#[test]
fn rfc768_completed_zero_is_all_ones() {
    for e in [v4(), v6()] {
        // Choose a 16-bit payload that makes the sum 0xffff, so that the computed checksum is 0.
        let zero = udp(e, &[0, 0], Sum::Right);
        let field = [zero[6], zero[7]];
        let partial = Ip::new(e, proto::UDP).frame(&udp(e, &field, Sum::Partial));
        let p = parse(&partial, PARTIAL).unwrap();
        assert_eq!(p.complete_checksum.map(|missing| missing.value), Some(0xffff));
    }
}

/// Fails if an ICMP checksum is completed, although no stack offloads it. Also fails if the checksum of a
/// first fragment is completed, although it covers bytes in other fragments.
#[test]
fn nothing_else_is_ever_completed() {
    let l4 = seal(v6(), proto::ICMPV6, vec![128, 0, 0, 0, 0, 1, 0, 1], 2, Sum::Partial);
    assert_eq!(parse(&Ip::new(v6(), proto::ICMPV6).frame(&l4), PARTIAL), Err(R::L4Checksum));
    let first = Ip { fragment: 0x2000, ..Ip::new(v4(), proto::UDP) };
    let p = parse(&first.frame(&udp(v4(), b"12345678", Sum::Partial)), PARTIAL).unwrap();
    assert_eq!(p.complete_checksum, None);
}

/// Fails if the result for a valid packet depends on whether the interface allows partial checksums.
#[test]
fn sound_packets_are_the_same_on_every_port() {
    for (name, frame) in zoo() {
        assert_eq!(parse(&frame, STRICT), parse(&frame, PARTIAL), "{name}");
    }
}

/// Returns each tunnel type's name, outer protocol, and the headers that precede the inner IP packet.
fn tunnels(v4_inside: bool) -> Vec<(&'static str, u8, Vec<u8>)> {
    let kind: [u8; 2] = if v4_inside { [0x08, 0] } else { [0x86, 0xdd] };
    let ethernet = [&[2; 12][..], &kind].concat();
    let vxlan = [0x08, 0, 0, 0, 0, 0, 7, 0];
    let geneve = [1, 0, 0x65, 0x58, 0, 0, 7, 0, 1, 2, 3, 0];
    vec![
        ("VXLAN", proto::UDP, [&vxlan[..], &ethernet].concat()),
        ("Geneve", proto::UDP, [&geneve[..], &ethernet].concat()),
        ("IP in UDP", proto::UDP, vec![]),
        ("GRE", proto::GRE, [&[0, 0][..], &kind].concat()),
        (
            "GRE with a key, Ethernet inside",
            proto::GRE,
            [&[0x20, 0, 0x65, 0x58, 0, 0, 0, 9][..], &ethernet].concat(),
        ),
        ("IP in IP", if v4_inside { 4 } else { 41 }, vec![]),
    ]
}

/// Fails if an inner checksum that the tunnel endpoint offloaded is not completed. Ping would work through
/// the tunnel, but TCP would not.
#[test]
fn checksums_inside_tunnels_are_completed() {
    let mut tried = 0;
    for (outside, inside) in [(v4(), v4()), (v4(), v6()), (v6(), v4()), (v6(), v6())] {
        for protocol in [proto::TCP, proto::UDP] {
            let inner = [Sum::Right, Sum::Partial].map(|sum| {
                let l4 = match protocol {
                    proto::TCP => tcp(inside, 0x18, &[], b"inside", sum),
                    _ => udp(inside, b"inside", sum),
                };
                Ip::new(inside, protocol).packet(&l4)
            });
            for (name, by, header) in tunnels(inside.src.is_ipv4()) {
                for sum in [Sum::Right, Sum::Is(0)] {
                    let payload = [header.clone(), inner[0].clone()].concat();
                    let l4 = if by == proto::UDP { udp(outside, &payload, sum) } else { payload };
                    let mut right = Ip::new(outside, by).frame(&l4);
                    let mut partial = right.clone();
                    let begin = partial.len() - inner[1].len();
                    partial[begin..].copy_from_slice(&inner[1]);
                    let p = parse(&partial, PARTIAL).unwrap_or_else(|why| panic!("{name}: {why:?}"));
                    rewrite::forward(&mut partial, &p, Mac(SRC_MAC), Mac(DST_MAC));
                    let p = parse(&right, PARTIAL).unwrap();
                    assert_eq!(p.complete_checksum, None, "{name}");
                    rewrite::forward(&mut right, &p, Mac(SRC_MAC), Mac(DST_MAC));
                    assert_eq!(partial, right, "{name}");
                    tried += 1;
                }
            }
        }
    }
    assert_eq!(tried, 4 * 2 * 6 * 2);
}
