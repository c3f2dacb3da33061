//! Tests IPFIX messages as a collector decodes them, and the handling of a late or overloaded collector.

use super::super::WallClockConverter;
use super::super::tests::{new_fixture_with, session_event};
use super::message::MESSAGE_BYTES_MAX;
use super::*;
use std::collections::BTreeMap;
use tidegate_config::ExportedSessionScope;
use tidegate_dataplane::engine::{EngineEvent, SessionEvent, SessionEventKind};
use tidegate_dataplane::session::replica::NatEndpoints;
use tidegate_dataplane::session::{EndReason, State};
use tidegate_dataplane::time::UptimeClock;
use tokio::net::UdpSocket;

fn sample_flow(change: impl FnOnce(&mut SessionEvent)) -> Option<ExportedFlow> {
    let mut ended = session_event(7, SessionEventKind::Ended(EndReason::Aged));
    change(&mut ended);
    ExportedFlow::from_event(
        &EngineEvent::Session(ended),
        WallClockConverter {
            engine_clock: UptimeClock::start(tidegate_sync_net::clock::time_since_system_boot),
        },
    )
}

fn parse_big_endian(bytes: &[u8]) -> u128 {
    bytes.iter().fold(0, |sum, byte| sum << 8 | u128::from(*byte))
}

/// An IPFIX collector that decodes records using only the templates it has received.
#[derive(Default)]
struct Collector {
    templates: BTreeMap<u128, Vec<(u128, usize)>>,
    records: Vec<BTreeMap<u128, u128>>,
}

impl Collector {
    fn decode_message(&mut self, message: &[u8]) {
        assert!(message.len() <= MESSAGE_BYTES_MAX);
        let take_number =
            |bytes: &mut &[u8], length: usize| parse_big_endian(bytes.split_off(..length).unwrap());
        let header = [&message[..2], &message[2..4], &message[8..12]].map(parse_big_endian);
        assert_eq!(header, [10, message.len() as u128, self.records.len() as u128]);
        let mut sets = &message[16..];
        while !sets.is_empty() {
            let (id, length) = (take_number(&mut sets, 2), take_number(&mut sets, 2) as usize);
            let set = &mut sets.split_off(..length - 4).unwrap();
            while !set.is_empty() {
                if id == 2 {
                    let (id, count) = (take_number(set, 2), take_number(set, 2));
                    self.templates.insert(
                        id,
                        (0..count).map(|_| (take_number(set, 2), take_number(set, 2) as usize)).collect(),
                    );
                } else {
                    let record =
                        self.templates[&id].iter().map(|(it, length)| (*it, take_number(set, *length)));
                    self.records.push(record.collect());
                }
            }
        }
    }
}

#[test]
fn snapshot_of_ipfix_templates() {
    let mut collector = Collector::default();
    collector.decode_message(&IpfixMessageEncoder::new(1).encode_templates(0));
    let mut snapshot = tidegate_snapshots::Snapshot::new("ipfix");
    for (id, fields) in &collector.templates {
        fields.iter().for_each(|(element, length)| {
            snapshot.add(format!("template {id}"), format!("{element}/{length}"))
        });
    }
    snapshot.check();
}

#[test]
fn flows_are_split_into_unfragmented_messages() {
    // Fails if a length is wrong, the sequence number counts messages instead of records, or a flow is lost
    // at a message boundary.
    let ping = sample_flow(|e| {
        let address = |text: &str| text.parse::<std::net::IpAddr>().unwrap().into();
        (e.tuple.src, e.tuple.dst) = (address("2001:db8::1"), address("2001:db8::2"));
        (e.tuple.protocol, e.tuple.dst_port) = (58, tidegate_dataplane::addr::ICMP_ECHO_PSEUDO_PORT);
    });
    let (flows, mut exporter, mut collector) =
        ([ping.unwrap(); 50], IpfixMessageEncoder::new(1), Collector::default());
    collector.decode_message(&exporter.encode_templates(0));
    let mut rest = &flows[..];
    while !rest.is_empty() {
        let (message, count) = exporter.encode_flows(rest, 0, |port| Some(u32::from(port.0) + 10));
        collector.decode_message(&message);
        rest = &rest[count..];
    }
    assert_eq!(collector.records.len(), 100);
    let key_fields = |record: usize| [7, 11, 10, 14, 2, 1].map(|element| collector.records[record][&element]);
    assert_eq!(
        [key_fields(98), key_fields(99)],
        [[1024, 128 << 8, 10, 11, 2, 120], [1024, 129 << 8, 11, 10, 1, 60]]
    );
    assert_eq!([98, 99].map(|record| collector.records[record].get(&233)), [Some(&2), None]);
    assert_eq!(
        collector.records[99][&323], collector.records[98][&323],
        "replies have the time of the event"
    );
    assert!(
        sample_flow(|e| e.kind = SessionEventKind::Created).is_none(),
        "only translated sessions tell their beginning"
    );
}

/// Returns the record of the flow's original direction, by information element.
fn decoded_record(change: impl FnOnce(&mut SessionEvent)) -> BTreeMap<u128, u128> {
    let (mut exporter, mut collector) = (IpfixMessageEncoder::new(1), Collector::default());
    collector.decode_message(&exporter.encode_templates(0));
    collector.decode_message(&exporter.encode_flows(&[sample_flow(change).unwrap()], 0, |_| None).0);
    collector.records.remove(0)
}

/// Fails if a NAT64 session gets the IPv4 template, which would cut its client's address to 32 bits.
#[test]
fn nat64_records_have_the_client_and_the_ipv4_server() {
    let address = |text: &str| text.parse::<std::net::IpAddr>().unwrap().into();
    let (client, addressed) = (address("2001:db8::1"), address("64:ff9b::c633:6407"));
    let flow = sample_flow(|e| {
        (e.tuple.src, e.tuple.dst, e.packets_by_direction) = (client, addressed, [1, 1]);
        e.nat_endpoints =
            Some(NatEndpoints { src: [192, 0, 2, 1], dst: [198, 51, 100, 7], src_port: 5000, dst_port: 443 });
    });
    let (mut exporter, mut collector) = (IpfixMessageEncoder::new(1), Collector::default());
    collector.decode_message(&exporter.encode_templates(0));
    collector.decode_message(&exporter.encode_flows(&[flow.unwrap()], 0, |_| None).0);
    let [original, reply] = &collector.records[..] else { panic!("{:?}", collector.records) };
    let (public, server) = (0xc000_0201, 0xc633_6407);
    assert_eq!(
        [27, 28, 225, 226, 227, 230].map(|it| original[&it]),
        [client.0, addressed.0, public, server, 5000, 7]
    );
    assert_eq!([8, 12, 281, 282].map(|it| reply[&it]), [server, public, addressed.0, client.0]);
}

#[test]
fn sender_is_exported_only_if_known() {
    let mac = tidegate_dataplane::addr::Mac([2, 0, 0, 0, 0xaa, 1]);
    assert_eq!(decoded_record(|e| e.source_mac = Some(mac)).get(&56), Some(&0x0200_0000_aa01));
    assert_eq!(decoded_record(|_| {}).get(&56), None);
}

#[test]
fn flow_ends_with_its_last_packet() {
    // Fails if the idle timeout counts towards the flow's duration, or if the time of the event is lost.
    let record = decoded_record(|_| {});
    assert_eq!([153, 323].map(|element| record[&element] - record[&152]), [400, 2_500]);
}

#[test]
fn closed_connection_is_not_reported_as_timed_out() {
    // Fails if the timeout that follows a close or a reset is exported as the reason for the flow's end.
    for (reason, state, expected) in [
        (EndReason::Aged, State::TimeWait, 3),
        (EndReason::Aged, State::Closed, 3),
        (EndReason::Aged, State::Reset, 3),
        (EndReason::Aged, State::HalfClosed, 1),
        (EndReason::Aged, State::Established, 1),
        (EndReason::Cleared, State::Established, 4),
    ] {
        let record = decoded_record(|e| (e.kind, e.state) = (SessionEventKind::Ended(reason), state));
        assert_eq!(record[&136], expected, "{reason:?} in {state:?}");
    }
}

#[tokio::test]
async fn collector_gets_its_sessions_despite_a_low_rate() {
    // Fails if `sessions` is ignored, if flows beyond the rate are lost, or if data is sent before its templates.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config = IpfixConfig {
        collector: socket.local_addr().unwrap(),
        sessions: ExportedSessionScope::Logged,
        rate_per_s: 3,
        template_interval_s: 3_600,
        observation_domain: 9,
    };
    let mut fixture = new_fixture_with("ipfix-rate", Vec::new(), vec![config]);
    for (n, is_rule_logging_enabled) in (0..).zip([false, false, true, true, true, true]) {
        let ended = session_event(n, SessionEventKind::Ended(EndReason::Aged));
        fixture.event_sender.push(EngineEvent::Session(SessionEvent { is_rule_logging_enabled, ..ended }));
    }
    fixture.drain_rings();
    let (mut collector, mut message) = (Collector::default(), [0; 2_000]);
    while collector.records.len() < 8 {
        let length = socket.recv(&mut message).await.unwrap();
        assert_eq!(parse_big_endian(&message[12..16]), 9);
        collector.decode_message(&message[..length]);
    }
    let serial_numbers: Vec<_> = collector.records.iter().map(|record| record[&148] & 0xff).collect();
    assert_eq!(serial_numbers, [2, 2, 3, 3, 4, 4, 5, 5]);
    assert_eq!(fixture.sent_and_dropped(), (4, 0));
}
