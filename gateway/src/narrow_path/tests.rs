use super::path_mtu::{MAX_PATHS, PATH_MTU_LIFETIME_MS};
use super::reassembly::{MAX_DATAGRAM_BYTES, MAX_INCOMPLETE_DATAGRAMS, REASSEMBLY_TIMEOUT_MS};
use super::*;
use crate::datagram::{DatagramHeader, MAX_HEADER_LEN};
use crate::too_big::{OversizeAction, fragment_or_reject_oversized};
use std::net::{IpAddr, Ipv6Addr};
use tidegate_dataplane::packet::{ParseOptions, parse};
use tidegate_dataplane::time::Now;

fn ipv6_header() -> DatagramHeader {
    DatagramHeader {
        src: "[2001:db8::1]:51820".parse().unwrap(),
        dst: "[2001:db8::2]:5000".parse().unwrap(),
        ecn: 2,
    }
}

fn payload(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

fn whole_packet(header: DatagramHeader, payload: &[u8]) -> Vec<u8> {
    let mut headers = [0; MAX_HEADER_LEN];
    let length = header.write_fragmentable(7, payload, &mut headers).unwrap();
    [&headers[..length], payload].concat()
}

/// Returns the fragments of an IPv6 datagram for a path MTU of 1,300 bytes.
fn ipv6_fragments(payload_len: usize, identification: u32) -> Vec<Vec<u8>> {
    let (packet, mut fragments) = (whole_packet(ipv6_header(), &payload(payload_len)), Vec::new());
    let (headers, payload) = packet.split_first_chunk().unwrap();
    assert!(send_ipv6_fragments(headers, payload, 1_300, identification, |parts| {
        fragments.push(parts.concat());
        true
    }));
    fragments
}

/// Returns the reassembled packets and the number of discarded datagrams.
fn reassemble<'a>(
    reassembler: &mut Reassembler,
    fragments: impl IntoIterator<Item = &'a Vec<u8>>,
) -> (Vec<Vec<u8>>, usize) {
    let (mut packets, mut discarded) = (Vec::new(), 0);
    for fragment in fragments {
        assert_eq!(DatagramHeader::parse(fragment), None);
        packets
            .extend(reassembler.add(&DatagramFragment::parse(fragment).unwrap(), Now(0), || discarded += 1));
    }
    (packets, discarded)
}

#[test]
fn ipv6_fragments_fit_and_reassemble_in_any_order() {
    // Fails if a length, offset or flag is wrong, also when the datagram ends at a fragment boundary.
    for payload_len in [1_253, 2_488, 2_489, MAX_DATAGRAM_BYTES - 8] {
        let fragments = ipv6_fragments(payload_len, 1);
        for fragment in &fragments {
            let frame = [&[2; 12][..], &[0x86, 0xdd], fragment].concat();
            assert!(parse(&frame, ParseOptions::default()).unwrap().ip_len() <= 1_300);
        }
        let expected = (vec![whole_packet(ipv6_header(), &payload(payload_len))], 0);
        assert_eq!(reassemble(&mut Reassembler::default(), &fragments), expected);
        assert_eq!(reassemble(&mut Reassembler::default(), fragments.iter().rev()), expected);
    }
}

#[test]
fn ipv4_datagram_survives_fragmenting_router() {
    // Fails if DF is set, if link padding becomes part of the datagram, or if a congestion mark is lost.
    let header =
        DatagramHeader { src: "192.0.2.1:1".parse().unwrap(), dst: "192.0.2.2:2".parse().unwrap(), ecn: 2 };
    let packet = whole_packet(header, &payload(1_280));
    assert_eq!(packet[4..8], [0, 7, 0, 0]);
    let OversizeAction::Fragments(mut fragments) = fragment_or_reject_oversized(&packet, 1_300) else {
        panic!("the router may not fragment the packet")
    };
    fragments[1][1] |= 3;
    fragments[1].extend([0; 18]);
    let (packets, _) = reassemble(&mut Reassembler::default(), &fragments);
    let (received, range) = DatagramHeader::parse(&packets[0]).unwrap();
    assert_eq!((received, &packets[0][range]), (DatagramHeader { ecn: 3, ..header }, &packet[28..]));
}

#[test]
fn reassembly_is_bounded() {
    // Fails if overlapping fragments complete a datagram, or if a sender can occupy unlimited memory.
    let fragments = ipv6_fragments(3_000, 1);
    let overlapping = [&fragments[0], &fragments[0], &fragments[2]];
    assert_eq!(reassemble(&mut Reassembler::default(), overlapping), (vec![], 1));
    assert_eq!(reassemble(&mut Reassembler::default(), &ipv6_fragments(MAX_DATAGRAM_BYTES, 1)), (vec![], 1));

    let mut reassembler = Reassembler::default();
    let first_fragments: Vec<Vec<u8>> =
        (0..MAX_INCOMPLETE_DATAGRAMS as u32 + 3).map(|id| ipv6_fragments(1_400, id).remove(0)).collect();
    assert_eq!(reassemble(&mut reassembler, &first_fragments), (vec![], 3));
    for (now_ms, expected) in
        [(REASSEMBLY_TIMEOUT_MS - 1, 0), (REASSEMBLY_TIMEOUT_MS, MAX_INCOMPLETE_DATAGRAMS)]
    {
        let mut discarded = 0;
        reassembler.expire(Now(now_ms), || discarded += 1);
        assert_eq!(discarded, expected);
    }
}

#[test]
fn packet_too_big_quotes_datagram_or_first_fragment() {
    // Fails if a path that narrows a second time goes unnoticed, or if a truncated error causes a panic.
    for quoted in [whole_packet(ipv6_header(), &payload(1_400)), ipv6_fragments(1_400, 1).remove(0)] {
        let OversizeAction::IcmpError(error) = fragment_or_reject_oversized(&quoted, 1_290) else {
            panic!("the router sends no error")
        };
        let parsed = PacketTooBig::parse(&error).unwrap();
        assert_eq!((parsed.remote, parsed.mtu), (ipv6_header().dst, 1_290));
        assert_eq!(parsed.quoted_payload[..16], payload(16)[..]);
        assert!((0..96).all(|end| PacketTooBig::parse(&error[..end]).is_none()));
        assert_eq!(PacketTooBig::parse(&quoted), None);
    }
}

#[test]
fn path_mtu_only_falls_until_it_expires() {
    // Fails if an error can raise the MTU or force tiny fragments, or if the cache grows without limit.
    let address = |number: usize| IpAddr::from(Ipv6Addr::from(number as u128));
    let mut cache = PathMtuCache::default();
    for (now_ms, reported, expected) in [(0, 1_400, 1_400), (1, 1_450, 1_400), (2, 68, 1_280)] {
        cache.lower(address(0), reported, Now(now_ms));
        assert_eq!((cache.get(address(0)), cache.get(address(1))), (Some(expected), None));
    }
    cache.expire(Now(PATH_MTU_LIFETIME_MS + 1));
    assert_eq!(cache.get(address(0)), Some(1_280));
    cache.expire(Now(PATH_MTU_LIFETIME_MS + 2));
    assert_eq!(cache.get(address(0)), None);
    (0..=MAX_PATHS).for_each(|number| cache.lower(address(number), 1_300, Now(number as u64)));
    assert_eq!([0, 1, MAX_PATHS].map(|number| cache.get(address(number))), [None, Some(1_300), Some(1_300)]);
}
