//! Fragmented UDP without a checksum, as IPsec gateways send it.

use super::*;
use crate::engine::tests::fragments::{resubmit_fragment, split_into_fragments};
use crate::engine::tests::park::drain_outbox;
use crate::packet::nat64::WAITING_DATAGRAMS_MAX;
use crate::packet::{ParseOptions, parse};

/// Returns the fragments of a reply without a checksum.
fn reply_fragments(flow: &site::Flow, id: u16, payload: &str, size: usize) -> Vec<Vec<u8>> {
    let mut frame = frames::transport(&flow.received.reversed(), 0, (0, 0), payload);
    frame[..6].copy_from_slice(&port_mac(WAN1).0);
    frame[18..20].copy_from_slice(&id.to_be_bytes());
    frame[40..42].fill(0);
    split_into_fragments(&frame, size)
}

/// Sends fragments as a worker does, and returns the offset and the payload of each that the client receives.
fn deliver(site: &mut Site, fragments: &[Vec<u8>]) -> Vec<(u32, Vec<u8>)> {
    let (lab, mut waiting, mut sent) = (site.active(), Vec::new(), Vec::new());
    for fragment in fragments {
        if lab.verdict(WAN1, fragment.clone()) != Verdict::Consumed {
            waiting.push(fragment.clone());
        }
        sent.extend(drain_outbox(lab));
        if let Some(outcome) = lab.engine.forwarder.pop_datagram_outcome() {
            for fragment in waiting.drain(..) {
                let (verdict, _) =
                    resubmit_fragment(lab, WAN1, fragment, outcome.ports_or_drop_reason.unwrap());
                assert_eq!(verdict, Verdict::Consumed);
                sent.extend(drain_outbox(lab));
            }
        }
    }
    assert!(waiting.is_empty());
    let part = |(port, frame): (PortId, Vec<u8>)| {
        assert_eq!(Neighbour::receiving(port, &frame), Some(Lan));
        let packet = parse(&frame, ParseOptions::default()).unwrap();
        (packet.fragmentation.info().unwrap().offset, frame[packet.l4_offset.into()..].to_vec())
    };
    let mut parts: Vec<_> = sent.into_iter().map(part).collect();
    parts.sort();
    parts
}

fn drops(site: &mut Site, reason: DropReason) -> u64 {
    site.active().engine.shard_state.counters().drops.get(reason)
}

// Fails if the client would discard the datagram for its checksum, in any order of the fragments.
#[test]
fn datagram_gets_its_checksum() {
    let mut site = site_with(NAT64);
    let flow = site.open(Lan, to_remote(proto::UDP, 4000));
    let mut id = 0;
    for (len, size) in [(1_560, 1_480), (1_561, 1_480), (9, 8), (4_001, 1_480), (3_000, 1_232), (3_000, 552)]
    {
        let payload: String = (0..len).map(|n| char::from(b' ' + (n * 7 % 91) as u8)).collect();
        let expected = &frames::transport(&flow.sent.reversed(), 0, (0, 0), &payload)[54..];
        for rotation in 0..(len + 8_usize).div_ceil(size) {
            id += 1;
            let mut fragments = reply_fragments(&flow, id, &payload, size);
            fragments.rotate_left(rotation);
            let received: Vec<u8> = deliver(&mut site, &fragments).into_iter().flat_map(|it| it.1).collect();
            assert!(received == expected, "{len} bytes in parts of {size}, from part {rotation}");
        }
    }
}

// Fails if datagrams can pile up, or if one is lost without a drop reason.
#[test]
fn incomplete_datagrams_are_limited_and_counted() {
    let mut site = Site::new(1, TwoZones, NAT64, |config| EngineConfig {
        fragment_config: Default::default(),
        ..config
    });
    site.set_routes(&[ProviderA], &[]);
    let flow = site.open(Lan, to_remote(proto::UDP, 4000));
    let forwarded = |site: &mut Site| site.active().engine.shard_state.counters().forwarded_packets;
    let forwarded_before = forwarded(&mut site);
    let datagrams: Vec<_> = (0..=WAITING_DATAGRAMS_MAX as u16)
        .map(|id| reply_fragments(&flow, id, &"x".repeat(900), 600))
        .collect();
    for fragments in &datagrams {
        assert_eq!(deliver(&mut site, &fragments[..1]), []);
        site.wait_ms(10);
    }
    assert_eq!(
        (drops(&mut site, DropReason::FragmentQueueFull), forwarded(&mut site)),
        (1, forwarded_before)
    );
    assert_eq!(deliver(&mut site, &datagrams[0][1..]).len(), 1, "the oldest has lost its first fragment");
    assert_eq!(deliver(&mut site, &datagrams[1][1..]).len(), 2);
    assert_eq!(forwarded(&mut site), forwarded_before + 3);

    site.wait_ms(4_000);
    assert_eq!(drops(&mut site, DropReason::FragmentTimeout), 0);
    site.wait_ms(1_000);
    assert_eq!(drops(&mut site, DropReason::FragmentTimeout), WAITING_DATAGRAMS_MAX as u64 - 1);
}
