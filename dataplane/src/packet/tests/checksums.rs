//! Tests for checksum verification, and for completing partial checksums on interfaces where a local stack
//! uses checksum offload.

use super::builder::*;
use super::{PARTIAL_CHECKSUMS, STRICT_CHECKSUMS, sample_frames};
use crate::addr::{Mac, proto};
use crate::drops::DropReason as R;
use crate::packet::{parse, rewrite};
use proptest::prelude::*;

/// Returns frames of one protocol with a correct, a partial and a wrong checksum.
fn frames_per_checksum_mode(addrs: AddressPair, protocol: u8, payload: &[u8]) -> [Vec<u8>; 3] {
    [ChecksumMode::Correct, ChecksumMode::Partial, ChecksumMode::Wrong].map(|sum| {
        let l4 = match protocol {
            proto::TCP => tcp_segment(addrs, 0x18, &[], payload, sum),
            proto::UDP => udp_datagram(addrs, payload, sum),
            _ => {
                let len = (16 + payload.len() as u16).to_be_bytes();
                let data = [&[0, 3, len[0], len[1], 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0], payload].concat();
                sctp_packet(9, &data, sum)
            }
        };
        IpBuilder::new(addrs, protocol).frame(&l4)
    })
}

proptest! {
    // Fails if verification or completion mishandles a carry, a length or an odd trailing byte. Also fails if
    // a partial checksum passes on an interface that does not allow them, or if a wrong checksum passes
    // anywhere.
    #[test]
    fn partial_checksums_are_completed_only_if_allowed(
        payload in prop::collection::vec(any::<u8>(), 0..1400),
        is_v4: bool,
        protocol in prop::sample::select(vec![proto::TCP, proto::UDP, proto::SCTP]),
    ) {
        let addrs = if is_v4 { v4_addrs() } else { v6_addrs() };
        let [correct, partial, wrong] = frames_per_checksum_mode(addrs, protocol, &payload);
        // One wrong checksum in 65,536 is the partial one.
        prop_assume!(wrong != partial);
        for options in [STRICT_CHECKSUMS, PARTIAL_CHECKSUMS] {
            let p = parse(&correct, options).unwrap();
            prop_assert_eq!((p.pending_checksum, p.pending_sctp_crc), (None, None));
            prop_assert_eq!(parse(&wrong, options), Err(R::L4Checksum));
        }
        if partial != correct {
            prop_assert_eq!(parse(&partial, STRICT_CHECKSUMS), Err(R::L4Checksum));
        }
        let p = parse(&partial, PARTIAL_CHECKSUMS).unwrap();
        let (mut sent, mut expected) = (partial, correct.clone());
        rewrite::prepare_for_next_hop(&mut sent, &p, Mac(SRC_MAC), Mac(DST_MAC));
        let complete = parse(&correct, STRICT_CHECKSUMS).unwrap();
        rewrite::prepare_for_next_hop(&mut expected, &complete, Mac(SRC_MAC), Mac(DST_MAC));
        prop_assert_eq!(sent, expected);
    }
}

/// Fails if a completed UDP checksum of 0 is written as 0, which means "no checksum" (RFC 768).
#[test]
fn rfc768_completed_zero_is_all_ones() {
    for addrs in [v4_addrs(), v6_addrs()] {
        // Choose a 16-bit payload that makes the sum 0xffff, so that the computed checksum is 0.
        let zero = udp_datagram(addrs, &[0, 0], ChecksumMode::Correct);
        let field = [zero[6], zero[7]];
        let partial =
            IpBuilder::new(addrs, proto::UDP).frame(&udp_datagram(addrs, &field, ChecksumMode::Partial));
        let p = parse(&partial, PARTIAL_CHECKSUMS).unwrap();
        assert_eq!(p.pending_checksum.map(|missing| missing.completed_checksum), Some(0xffff));
    }
}

/// Fails if an ICMP checksum is completed, although no stack offloads it. Also fails if the checksum of a
/// first fragment is completed, although it covers bytes in other fragments.
#[test]
fn icmp_and_fragment_checksums_are_never_completed() {
    let l4 =
        with_checksum(v6_addrs(), proto::ICMPV6, vec![128, 0, 0, 0, 0, 1, 0, 1], 2, ChecksumMode::Partial);
    assert_eq!(
        parse(&IpBuilder::new(v6_addrs(), proto::ICMPV6).frame(&l4), PARTIAL_CHECKSUMS),
        Err(R::L4Checksum)
    );
    let first = IpBuilder { fragment_field: 0x2000, ..IpBuilder::new(v4_addrs(), proto::UDP) };
    let p =
        parse(&first.frame(&udp_datagram(v4_addrs(), b"12345678", ChecksumMode::Partial)), PARTIAL_CHECKSUMS)
            .unwrap();
    assert_eq!(p.pending_checksum, None);
}

/// Fails if the result for a valid packet depends on whether the interface allows partial checksums.
#[test]
fn valid_packets_parse_identically_in_both_modes() {
    for (name, frame) in sample_frames() {
        assert_eq!(parse(&frame, STRICT_CHECKSUMS), parse(&frame, PARTIAL_CHECKSUMS), "{name}");
    }
}

/// Returns each tunnel type's name, outer protocol, and the headers that precede the inner IP packet.
fn tunnel_encapsulations(is_inner_v4: bool) -> Vec<(&'static str, u8, Vec<u8>)> {
    let ethertype: [u8; 2] = if is_inner_v4 { [0x08, 0] } else { [0x86, 0xdd] };
    let ethernet = [&[2; 12][..], &ethertype].concat();
    let vxlan = [0x08, 0, 0, 0, 0, 0, 7, 0];
    let geneve = [1, 0, 0x65, 0x58, 0, 0, 7, 0, 1, 2, 3, 0];
    vec![
        ("VXLAN", proto::UDP, [&vxlan[..], &ethernet].concat()),
        ("Geneve", proto::UDP, [&geneve[..], &ethernet].concat()),
        ("IP in UDP", proto::UDP, vec![]),
        ("GRE", proto::GRE, [&[0, 0][..], &ethertype].concat()),
        (
            "GRE with a key, Ethernet inside",
            proto::GRE,
            [&[0x20, 0, 0x65, 0x58, 0, 0, 0, 9][..], &ethernet].concat(),
        ),
        ("IP in IP", if is_inner_v4 { 4 } else { 41 }, vec![]),
    ]
}

/// Fails if an inner checksum that the tunnel endpoint offloaded is not completed. Ping would work through
/// the tunnel, but TCP would not.
#[test]
fn checksums_inside_tunnels_are_completed() {
    let mut tried = 0;
    for (outer_addrs, inner_addrs) in [
        (v4_addrs(), v4_addrs()),
        (v4_addrs(), v6_addrs()),
        (v6_addrs(), v4_addrs()),
        (v6_addrs(), v6_addrs()),
    ] {
        for protocol in [proto::TCP, proto::UDP] {
            let inner = [ChecksumMode::Correct, ChecksumMode::Partial].map(|sum| {
                let l4 = match protocol {
                    proto::TCP => tcp_segment(inner_addrs, 0x18, &[], b"inside", sum),
                    _ => udp_datagram(inner_addrs, b"inside", sum),
                };
                IpBuilder::new(inner_addrs, protocol).packet(&l4)
            });
            for (name, outer_protocol, header) in tunnel_encapsulations(inner_addrs.src.is_ipv4()) {
                for sum in [ChecksumMode::Correct, ChecksumMode::Exact(0)] {
                    let payload = [header.clone(), inner[0].clone()].concat();
                    let l4 = if outer_protocol == proto::UDP {
                        udp_datagram(outer_addrs, &payload, sum)
                    } else {
                        payload
                    };
                    let mut correct = IpBuilder::new(outer_addrs, outer_protocol).frame(&l4);
                    let mut partial = correct.clone();
                    let inner_start = partial.len() - inner[1].len();
                    partial[inner_start..].copy_from_slice(&inner[1]);
                    let p = parse(&partial, PARTIAL_CHECKSUMS)
                        .unwrap_or_else(|reason| panic!("{name}: {reason:?}"));
                    rewrite::prepare_for_next_hop(&mut partial, &p, Mac(SRC_MAC), Mac(DST_MAC));
                    let p = parse(&correct, PARTIAL_CHECKSUMS).unwrap();
                    assert_eq!(p.pending_checksum, None, "{name}");
                    rewrite::prepare_for_next_hop(&mut correct, &p, Mac(SRC_MAC), Mac(DST_MAC));
                    assert_eq!(partial, correct, "{name}");
                    tried += 1;
                }
            }
        }
    }
    assert_eq!(tried, 4 * 2 * 6 * 2);
}
