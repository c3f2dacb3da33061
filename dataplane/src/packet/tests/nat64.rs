//! Compares translated packets with those that the independent builder writes for the other family.

use super::builder::*;
use super::{PARTIAL_CHECKSUMS, parse};
use crate::addr::{ICMP_ECHO_PSEUDO_PORT, Mac, Tuple, proto};
use crate::packet::{Packet, nat64, rewrite};
use proptest::prelude::*;

pub(super) const NEW_IPV4_ID: u16 = 0xbeef;
const DONT_FRAGMENT: u16 = 0x4000;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Kind {
    Tcp,
    Udp,
    EchoRequest,
    EchoReply,
}

/// One side of the translator.
#[derive(Clone, Copy, Debug)]
pub(super) struct Side {
    pub(super) addrs: AddressPair,
    /// An echo message has only the first, as its identifier.
    pub(super) ports: [u16; 2],
}

impl Side {
    pub(super) fn protocol(self, kind: Kind) -> u8 {
        match kind {
            Kind::Tcp => proto::TCP,
            Kind::Udp => proto::UDP,
            Kind::EchoRequest | Kind::EchoReply => icmp_protocol(self.addrs),
        }
    }

    pub(super) fn tuple(self, kind: Kind) -> Tuple {
        let [src_port, dst_port] = match kind {
            Kind::Tcp | Kind::Udp => self.ports,
            Kind::EchoRequest => [self.ports[0], ICMP_ECHO_PSEUDO_PORT],
            Kind::EchoReply => [ICMP_ECHO_PSEUDO_PORT, self.ports[0]],
        };
        let (src, dst) = (self.addrs.src.into(), self.addrs.dst.into());
        Tuple { src, dst, src_port, dst_port, protocol: self.protocol(kind) }
    }

    pub(super) fn upper_layer(self, kind: Kind, payload: &[u8], mode: ChecksumMode) -> Vec<u8> {
        let ports = self.ports.map(u16::to_be_bytes).concat();
        let with_ports = |mut l4: Vec<u8>, field| {
            l4[..4].copy_from_slice(&ports);
            with_checksum(self.addrs, self.protocol(kind), l4, field, mode)
        };
        let echo = |v4_type, v6_type| {
            let icmp_type = if self.addrs.src.is_ipv4() { v4_type } else { v6_type };
            icmp_message(self.addrs, icmp_type, 0, &[&ports[..2], &[0, 1], payload].concat())
        };
        match kind {
            Kind::Tcp => with_ports(tcp_segment(self.addrs, 0x18, &[], payload, mode), 16),
            Kind::Udp => with_ports(udp_datagram(self.addrs, payload, mode), 6),
            Kind::EchoRequest => echo(8, 128),
            Kind::EchoReply => echo(0, 129),
        }
    }

    fn ip(self, kind: Kind) -> IpBuilder {
        IpBuilder::new(self.addrs, self.protocol(kind))
    }
}

/// Returns an IPv4 side and an IPv6 side.
pub(super) fn sides() -> impl Strategy<Value = [Side; 2]> {
    let side = |is_v4: bool| {
        (any::<[u64; 2]>(), 1..=u16::MAX, 1..=u16::MAX).prop_map(move |([src, dst], first, second)| {
            let address = |network: u8, bits: u64| match is_v4 {
                true => std::net::Ipv4Addr::from(u32::from(network) << 24 | bits as u32 >> 8).into(),
                false => {
                    std::net::Ipv6Addr::from(u128::from(network) << 120 | (u128::from(bits) * 0x1_0001_0001))
                        .into()
                }
            };
            Side {
                addrs: AddressPair { src: address(0x20, src), dst: address(0x21, dst) },
                ports: [first, second],
            }
        })
    };
    [side(true), side(false)]
}

pub(super) fn kinds() -> impl Strategy<Value = Kind> {
    prop::sample::select(vec![Kind::Tcp, Kind::Udp, Kind::EchoRequest, Kind::EchoReply])
}

pub(super) fn seeded() -> ProptestConfig {
    let rng_seed = prop::test_runner::RngSeed::Fixed(64);
    ProptestConfig { rng_seed, failure_persistence: None, cases: 1_000, ..ProptestConfig::default() }
}

fn fixed_sides() -> [Side; 2] {
    [Side { addrs: v4_addrs(), ports: [4000, 53] }, Side { addrs: v6_addrs(), ports: [5000, 53] }]
}

/// Translates a frame as the engine does. Returns the new frames, or the MTU to report, or 0 for a silent drop.
fn translate(frame: &[u8], tuple: &Tuple, mtu: u32) -> Result<Vec<Vec<u8>>, u32> {
    let (mut frame, packet) = (frame.to_vec(), crate::packet::parse(frame, PARTIAL_CHECKSUMS).unwrap());
    nat64::mtu_to_report(&packet, mtu).map_or(Ok(()), Err)?;
    rewrite::prepare_for_next_hop(&mut frame, &packet, Mac(SRC_MAC), Mac(DST_MAC));
    let mut translated = nat64::translate(&mut frame, &packet, tuple, NEW_IPV4_ID, mtu).ok_or(0_u32)?;
    let (count, mut out) = (translated.remaining_frame_count(), [0xa5; 9_472]);
    let frames: Vec<_> =
        std::iter::from_fn(|| translated.write_next(&mut out).map(|len| out[..len].to_vec())).collect();
    assert_eq!(frames.len(), count);
    assert!(frames.iter().all(|it| it.len() - 14 <= mtu as usize));
    Ok(frames)
}

/// Joins the payloads of `frames`, which must be a whole datagram in order.
fn reassemble(frames: &[Vec<u8>]) -> Vec<u8> {
    let (mut payload, first_id) =
        (Vec::new(), parse(&frames[0]).unwrap().fragmentation.info().map(|it| it.id));
    for (index, frame) in frames.iter().enumerate() {
        let Packet { fragmentation, l4_offset, .. } = parse(frame).unwrap();
        let position = fragmentation.info().map(|it| (Some(it.id), it.offset as usize, it.more_fragments));
        assert_eq!(position.unwrap_or_default(), (first_id, payload.len(), index + 1 < frames.len()));
        payload.extend(&frame[l4_offset.into()..]);
    }
    payload
}

fn traffic_class(frame: &[u8]) -> u8 {
    if frame[14] >> 4 == 4 { frame[15] } else { frame[14] << 4 | frame[15] >> 4 }
}

fn set_traffic_class(frame: &mut [u8], class: u8) {
    if frame[14] >> 4 == 4 {
        frame[15] = class;
        update_ipv4_checksum(&mut frame[14..]);
    } else {
        frame[14..16].copy_from_slice(&[0x60 | class >> 4, class << 4]);
    }
}

proptest! {
    #![proptest_config(seeded())]

    // Fails if a checksum, a port or a type is wrong, if options or extension headers survive, or if a field is lost.
    #[test]
    fn round_trip_restores_the_packet(
        [v4, v6] in sides(),
        kind in kinds(),
        payload in prop::collection::vec(any::<u8>(), 0..1_200),
        (starts_as_v4, is_offloaded, has_options, class, ttl) in (any::<bool>(), any::<bool>(), any::<bool>(), any::<u8>(), 3..=u8::MAX),
    ) {
        let (from, to) = if starts_as_v4 { (v4, v6) } else { (v6, v4) };
        let mut ip = IpBuilder { ttl, ..from.ip(kind) };
        match (has_options, starts_as_v4) {
            (true, true) => ip.options_or_extensions = vec![7, 7, 4, 0, 0, 0, 0, 0],
            (true, false) => (ip.options_or_extensions, ip.protocol) = (options_header(ip.protocol).to_vec(), 60),
            (false, _) => {}
        }
        let mode = if is_offloaded { ChecksumMode::Partial } else { ChecksumMode::Correct };
        let mut frame = ip.frame(&from.upper_layer(kind, &payload, mode));
        set_traffic_class(&mut frame, class);
        for (hops, side) in [(1, to), (2, from)] {
            [frame] = translate(&frame, &side.tuple(kind), 1500).unwrap().try_into().unwrap();
            let packet = parse(&frame).unwrap();
            prop_assert_eq!((packet.tuple, packet.ttl, traffic_class(&frame)), (side.tuple(kind), ttl - hops, class));
            prop_assert_eq!(packet.l4_offset, if packet.is_v4 { 34 } else { 54 });
            prop_assert_eq!(&frame[packet.l4_offset.into()..], side.upper_layer(kind, &payload, ChecksumMode::Correct));
        }
    }

    // Fails if fragments, split again or not, no longer give a datagram with a valid checksum.
    #[test]
    fn fragments_reassemble_in_the_other_family(
        [v4, v6] in sides(),
        payload in prop::collection::vec(any::<u8>(), 24..4_000),
        (starts_as_v4, is_tcp, units, ipv4_mtu) in (any::<bool>(), any::<bool>(), 3..185_usize, 68..1_500_u32),
    ) {
        let (from, to, mtu) = if starts_as_v4 { (v4, v6, 1500) } else { (v6, v4, ipv4_mtu) };
        let kind = if is_tcp { Kind::Tcp } else { Kind::Udp };
        let datagram = from.upper_layer(kind, &payload, ChecksumMode::Correct);
        let size = (8 * units).min((datagram.len() - 1) / 8 * 8);
        let mut frames = Vec::new();
        for (index, part) in datagram.chunks(size).enumerate() {
            let (offset, has_more) = ((index * size) as u16, (index + 1) * size < datagram.len());
            let mut ip = IpBuilder { fragment_field: (offset / 8) | u16::from(has_more) << 13, ..from.ip(kind) };
            if !starts_as_v4 {
                (ip.options_or_extensions, ip.protocol) = (fragment_header(ip.protocol, offset, has_more).to_vec(), 44);
            }
            frames.extend(translate(&ip.frame(part), &to.tuple(kind), mtu).unwrap());
        }
        prop_assert!(!starts_as_v4 || frames.iter().all(|it| it.len() - 14 <= 1280));
        prop_assert_eq!(reassemble(&frames), to.upper_layer(kind, &payload, ChecksumMode::Correct));
    }
}

// Fails if a path below 1,260 bytes becomes a black hole, or if a host is asked for an MTU that it cannot use.
#[test]
fn ipv6_packet_gets_df_only_above_1260_bytes() {
    let [v4, v6] = fixed_sides();
    let send = |ipv6_len: usize, mtu| -> Result<_, u32> {
        let frame = v6.ip(Kind::Udp).frame(&v6.upper_layer(
            Kind::Udp,
            &vec![7; ipv6_len - 48],
            ChecksumMode::Correct,
        ));
        let frames = translate(&frame, &v4.tuple(Kind::Udp), mtu)?;
        assert_eq!(
            (reassemble(&frames).len(), &frames[0][18..20]),
            (ipv6_len - 40, &NEW_IPV4_ID.to_be_bytes()[..])
        );
        Ok((frames.len(), parse(&frames[0]).unwrap().dont_fragment))
    };
    assert_eq!(
        [send(1280, 1500), send(1281, 1500), send(1420, 1400)],
        [Ok((1, false)), Ok((1, true)), Ok((1, true))]
    );
    assert_eq!([send(1280, 576), send(1281, 576), send(1421, 1400)], [Ok((3, false)), Err(1280), Err(1420)]);
}

// Fails if a server that sets no DF depends on the IPv6 path MTU, or if one that does learns the wrong MTU.
#[test]
fn ipv4_packet_without_df_is_split_for_1280_bytes() {
    let [v4, v6] = fixed_sides();
    for kind in [Kind::Udp, Kind::EchoReply] {
        let send = |ipv4_len: usize, fragment_field| -> Result<_, u32> {
            let [sent, expected] =
                [v4, v6].map(|it| it.upper_layer(kind, &vec![7; ipv4_len - 28], ChecksumMode::Correct));
            let frames =
                translate(&IpBuilder { fragment_field, ..v4.ip(kind) }.frame(&sent), &v6.tuple(kind), 1500)?;
            assert_eq!(reassemble(&frames), expected);
            Ok(frames.iter().map(|it| it.len() - 14).collect::<Vec<_>>())
        };
        assert_eq!([send(1260, 0), send(1261, 0)], [Ok(vec![1280]), Ok(vec![1280, 57])]);
        assert_eq!([send(1480, DONT_FRAGMENT), send(1481, DONT_FRAGMENT)], [Ok(vec![1500]), Err(1480)]);
    }
}

// Fails if an IPv6 host gets a datagram that it discards, or if a checksum is made up for a part of one.
#[test]
fn zero_udp_checksum_is_computed_towards_ipv6() {
    let [v4, v6] = fixed_sides();
    let datagram = |side: Side, mode| side.upper_layer(Kind::Udp, b"calling!", mode);
    let send = |from: Side, to: Side, fragment_field, len: usize| {
        let frame = IpBuilder { fragment_field, ..from.ip(Kind::Udp) }
            .frame(&datagram(from, ChecksumMode::Exact(0))[..len]);
        let sent = translate(&frame, &to.tuple(Kind::Udp), 1500).unwrap().remove(0);
        sent[sent.len() - len..].to_vec()
    };
    assert_eq!(send(v4, v6, 0, 16), datagram(v6, ChecksumMode::Correct));
    assert_eq!(send(v4, v6, 0x2000, 16), datagram(v6, ChecksumMode::Correct), "the fragment has all of it");
    assert_eq!(send(v4, v6, 0x2000, 8), datagram(v6, ChecksumMode::Exact(0))[..8]);
    assert_eq!(send(v6, v4, 0, 16), datagram(v4, ChecksumMode::Exact(0)));
}

// Fails if a packet is sent whose checksum or offsets cannot be right in the other family.
#[test]
fn unsupported_packets_are_not_translated() {
    let [v4, v6] = fixed_sides();
    let ping = v4.upper_layer(Kind::EchoReply, &[0; 16], ChecksumMode::Correct);
    let udp = v6.upper_layer(Kind::Udp, &[0; 16], ChecksumMode::Correct);
    let options_in_fragment = [fragment_header(60, 0, true), options_header(proto::UDP)].concat();
    for (frame, to) in [
        (
            IpBuilder { fragment_field: 0x2000, ..v4.ip(Kind::EchoReply) }.frame(&ping),
            v6.tuple(Kind::EchoReply),
        ),
        (IpBuilder { fragment_field: 3, ..v4.ip(Kind::EchoReply) }.frame(&ping), v6.tuple(Kind::EchoReply)),
        (
            IpBuilder { options_or_extensions: options_in_fragment, ..IpBuilder::new(v6.addrs, 44) }
                .frame(&udp),
            v4.tuple(Kind::Udp),
        ),
        (icmp_frame(v6.addrs, 160, 0, &[0; 8]), v4.tuple(Kind::EchoRequest)),
        (
            IpBuilder::new(v6.addrs, proto::ESP).frame(&[1; 16]),
            Tuple { protocol: proto::ESP, ..v4.tuple(Kind::Udp) },
        ),
    ] {
        assert_eq!(translate(&frame, &to, 1500), Err(0), "{:?}", parse(&frame));
    }
}

#[test]
fn echo_reply_of_zeros_gets_a_valid_checksum() {
    let [v4, v6] = fixed_sides();
    let frame = v6.ip(Kind::EchoReply).frame(&icmp_message(v6.addrs, 129, 0, &[0, 7, 0, 0]));
    let frames = translate(&frame, &Side { ports: [0, 0], ..v4 }.tuple(Kind::EchoReply), 1500).unwrap();
    assert_eq!(frames[0][34..], [0, 0, 0xff, 0xff, 0, 0, 0, 0]);
}

// Fails if the largest IPv6 datagram leaves as IPv4 fragments that end beyond 65,535 bytes.
#[test]
fn datagram_must_fit_ipv4() {
    let [v4, v6] = fixed_sides();
    let is_translated = |last_len: usize| {
        let mut ip = v6.ip(Kind::Udp);
        (ip.options_or_extensions, ip.protocol) = (fragment_header(ip.protocol, 65_000, false).to_vec(), 44);
        let mut frame = ip.frame(&vec![7; last_len]);
        let packet = parse(&frame).unwrap();
        nat64::translate(&mut frame, &packet, &v4.tuple(Kind::Udp), NEW_IPV4_ID, 1500).is_some()
    };
    assert_eq!([515, 516].map(is_translated), [true, false]);
}
