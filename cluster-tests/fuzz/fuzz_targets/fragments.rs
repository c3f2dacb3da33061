//! Fuzzes the parser and the fragment cache with arbitrary fragment sequences, and compares the cache with a
//! naive model.
//!
//! Each seven bytes of input describe one fragment: its datagram, protocol, offset, length and more-fragments
//! flag, and the elapsed time. The fragment is built as a packet and parsed, so a fragment that is malformed
//! in itself never reaches the cache.
#![no_main]

mod fragment_model;

use fragment_model::{ExpectedVerdict, FragmentModel, ModelFragment};
use libfuzzer_sys::fuzz_target;
use tidegate_dataplane::fragment::{
    DatagramKey, DatagramOutcome, FragmentCache, FragmentConfig, FragmentPorts, FragmentVerdict,
    MAX_HELD_FRAGMENTS_PER_DATAGRAM,
};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::packet::{L4, Packet, ParseOptions, checksum, parse};
use tidegate_dataplane::time::Now;

const CONFIG: FragmentConfig = FragmentConfig { max_datagrams: 5, timeout_ms: 100 };
const BYTES_PER_FRAGMENT: usize = 7;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// IPv6 Destination Options. As the next header of a fragment, it differs from the upper-layer protocol.
const IPV6_DEST_OPTIONS: u8 = 60;

fuzz_target!(|data: &[u8]| {
    let mut cache = FragmentCache::try_new(CONFIG).unwrap();
    let mut model = FragmentModel::new(
        CONFIG.max_datagrams as usize,
        u64::from(CONFIG.timeout_ms),
        MAX_HELD_FRAGMENTS_PER_DATAGRAM.into(),
    );
    let mut now = 0;
    for step in data.as_chunks::<BYTES_PER_FRAGMENT>().0 {
        now += u64::from(step[6] & 0x3f);
        if step[6] & 0x40 != 0 {
            cache.expire(Now(now));
            model.expire(now);
        }
        let frame = frame(step);
        let Ok(packet) = parse(&frame, ParseOptions::default()) else { continue };
        let Some(info) = packet.fragmentation.info() else { continue };
        assert_header_in_first_fragment(&packet, &frame);
        let key = DatagramKey::new(&packet, &info, ZoneId(u8::from(step[0] & 0x80 != 0).into()));
        let first = (packet.l4_info != L4::LaterFragment).then_some(FragmentPorts {
            src_port: packet.tuple.src_port,
            dst_port: packet.tuple.dst_port,
            protocol: packet.tuple.protocol,
        });
        let part = ModelFragment {
            start: info.offset,
            end: info.offset + info.len,
            more: info.more_fragments,
            next_header: info.next_header,
            first,
        };
        let (expected, expected_outcomes) = model.check(key, part, now);
        // Use a deliberately weak hash, so that entries share buckets.
        let checked = cache.check_and_record_fragment(&key, u64::from(key.id & 1), &info, first, Now(now));
        match (checked, expected) {
            (
                FragmentVerdict::AwaitFirst { datagram, deadline },
                ExpectedVerdict::Await { until: expected_value },
            ) => {
                assert_eq!(deadline, Now(expected_value));
                model.record_handle(key, datagram);
            }
            (FragmentVerdict::Forward(ports), ExpectedVerdict::Forward(expected_value)) => {
                assert_eq!(ports, expected_value)
            }
            (FragmentVerdict::Drop(reason), ExpectedVerdict::Drop(expected_value)) => {
                assert_eq!(reason, expected_value)
            }
            (checked, expected) => panic!("{checked:?} where {expected:?} was expected, for {part:?}"),
        }
        let mut outcomes: Vec<_> = std::iter::from_fn(|| cache.pop_outcome()).collect();
        outcomes.reverse();
        let expected_outcomes: Vec<_> = expected_outcomes
            .into_iter()
            .map(|(datagram, outcome)| DatagramOutcome {
                datagram_id: datagram,
                ports_or_drop_reason: outcome,
            })
            .collect();
        assert_eq!(outcomes, expected_outcomes);
        assert!(cache.datagram_count() <= cache.capacity());
        assert_eq!(cache.datagram_count() as usize, model.len());
    }
});

/// Asserts that the first fragment contains the ports and flags, and that no later fragment can overwrite
/// them (RFC 1858, RFC 3128).
fn assert_header_in_first_fragment(packet: &Packet, frame: &[u8]) {
    let info = packet.fragmentation.info().unwrap();
    let header = match info.next_header {
        TCP => 20,
        _ => 8,
    };
    if info.offset == 0 {
        let min_len = if info.next_header == TCP {
            u32::from(frame[usize::from(packet.l4_offset) + 12] >> 4) * 4
        } else {
            8
        };
        assert!(info.len >= min_len.max(header) || info.next_header == IPV6_DEST_OPTIONS, "{packet:?}");
    } else {
        assert!(info.offset >= header, "{packet:?}");
    }
}

/// Builds the frame that seven input bytes describe.
fn frame(step: &[u8]) -> Vec<u8> {
    let (selector, start, len) =
        (step[0], u16::from_be_bytes([step[1], step[2]]), u16::from_be_bytes([step[3], step[4]]));
    // Use a small offset unless the top bit is set.
    let start = if start & 0x8000 != 0 { start & 0x1fff } else { start & 0x1f };
    let len = if len & 0x8000 != 0 { usize::from(len % 1_480) } else { usize::from(len & 0x3f) * 8 };
    let more = step[5] & 1 != 0;
    let tcp = selector & 0x10 != 0;
    let payload = payload(tcp, start == 0, len, step[5] >> 4);
    let mut frame = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
    if selector & 0x20 != 0 {
        let next = if selector & 0x40 != 0 {
            IPV6_DEST_OPTIONS
        } else if tcp {
            TCP
        } else {
            UDP
        };
        frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
        frame.extend((payload.len() as u16 + 8).to_be_bytes());
        frame.extend([44, 64]);
        frame.extend([0x20, 1, 0xd, 0xb8, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        frame.extend([0x20, 1, 0xd, 0xb8, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, selector & 1]);
        frame.extend([next, 0]);
        frame.extend((start << 3 | u16::from(more)).to_be_bytes());
        frame.extend([0, 0, 0, selector & 7]);
    } else {
        frame.extend([8, 0, 0x45, 0]);
        frame.extend((payload.len() as u16 + 20).to_be_bytes());
        frame.extend([0, selector & 7]);
        frame.extend((start | u16::from(more) << 13).to_be_bytes());
        frame.extend([64, if tcp { TCP } else { UDP }, 0, 0, 10, 1, 0, 2, 10, 2, 0, selector & 1]);
        let sum = checksum::fold_and_complement(checksum::ones_complement_sum(&frame[14..34]));
        frame[24..26].copy_from_slice(&sum.to_be_bytes());
    }
    frame.extend(payload);
    frame
}

/// Builds a fragment's payload. A first fragment starts with a valid TCP or UDP header, truncated to `len`.
fn payload(tcp: bool, first: bool, len: usize, ports: u8) -> Vec<u8> {
    let mut payload = vec![0x5a; len];
    let udp_header = [0x10, ports, 0x20, 1, 0xff, 0xff, 1, 1];
    let tcp_header = [0x10, ports, 0x20, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0x60, 0x10, 1, 0, 0, 0, 0, 0, 1, 1, 1, 1];
    if first {
        let header = if tcp { &tcp_header[..] } else { &udp_header[..] };
        let n = header.len().min(len);
        payload[..n].copy_from_slice(&header[..n]);
    }
    payload
}
