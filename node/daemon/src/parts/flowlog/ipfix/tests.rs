//! Tests IPFIX messages as a collector decodes them, and the handling of a late or overloaded collector.

use super::super::WallClock;
use super::super::tests::event;
use super::message::MESSAGE_MAX;
use super::*;
use std::collections::BTreeMap;
use tidegate_dataplane::engine::{Event, Happened, SessionEvent};
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::time::Started;
use tidegate_netlink::KernelMirror;
use tokio::net::UdpSocket;

fn flow(change: impl FnOnce(&mut SessionEvent)) -> Option<Flow> {
    let mut ended = event(7, Happened::Ended(EndReason::Aged));
    change(&mut ended);
    Flow::of(&Event::Session(ended), WallClock { start: Started::now(tidegate_sync_net::clock::since_boot) })
}

fn number(bytes: &[u8]) -> u128 {
    bytes.iter().fold(0, |sum, byte| sum << 8 | u128::from(*byte))
}

/// An IPFIX collector that decodes records using only the templates it has received.
#[derive(Default)]
struct Collector {
    templates: BTreeMap<u128, Vec<(u128, usize)>>,
    records: Vec<BTreeMap<u128, u128>>,
}

impl Collector {
    fn read(&mut self, message: &[u8]) {
        assert!(message.len() <= MESSAGE_MAX);
        let take = |bytes: &mut &[u8], length: usize| number(bytes.split_off(..length).unwrap());
        let head = [&message[..2], &message[2..4], &message[8..12]].map(number);
        assert_eq!(head, [10, message.len() as u128, self.records.len() as u128]);
        let mut sets = &message[16..];
        while !sets.is_empty() {
            let (id, length) = (take(&mut sets, 2), take(&mut sets, 2) as usize);
            let set = &mut sets.split_off(..length - 4).unwrap();
            while !set.is_empty() {
                if id == 2 {
                    let (id, count) = (take(set, 2), take(set, 2));
                    self.templates
                        .insert(id, (0..count).map(|_| (take(set, 2), take(set, 2) as usize)).collect());
                } else {
                    let record = self.templates[&id].iter().map(|(it, length)| (*it, take(set, *length)));
                    self.records.push(record.collect());
                }
            }
        }
    }
}

#[test]
fn snapshot_of_ipfix_templates() {
    let mut collector = Collector::default();
    collector.read(&Exporter::new(1).templates(0));
    let mut snapshot = tidegate_snapshots::Snapshot::new("ipfix");
    for (id, fields) in &collector.templates {
        fields.iter().for_each(|(element, length)| {
            snapshot.add(format!("template {id}"), format!("{element}/{length}"))
        });
    }
    snapshot.check();
}

#[test]
fn many_flows_fill_messages_that_need_no_fragments() {
    // Fails if a length is wrong, the sequence number counts messages instead of records, or a flow is lost
    // at a message boundary.
    let ping = flow(|e| {
        let address = |text: &str| text.parse::<std::net::IpAddr>().unwrap().into();
        (e.tuple.src, e.tuple.dst) = (address("2001:db8::1"), address("2001:db8::2"));
        (e.tuple.protocol, e.tuple.dst_port) = (58, tidegate_dataplane::addr::ICMP_ECHO_PORT);
    });
    let (flows, mut exporter, mut collector) = ([ping.unwrap(); 50], Exporter::new(1), Collector::default());
    collector.read(&exporter.templates(0));
    let mut rest = &flows[..];
    while !rest.is_empty() {
        let (message, count) = exporter.data(rest, 0, |port| Some(u32::from(port.0) + 10));
        collector.read(&message);
        rest = &rest[count..];
    }
    assert_eq!(collector.records.len(), 100);
    let of = |record: usize| [7, 11, 10, 14, 2, 1].map(|element| collector.records[record][&element]);
    assert_eq!([of(98), of(99)], [[1024, 128 << 8, 10, 11, 2, 120], [1024, 129 << 8, 11, 10, 1, 60]]);
    assert_eq!(collector.records[0][&153] - collector.records[0][&152], 2_500);
    assert_eq!([98, 99].map(|record| collector.records[record].get(&233)), [Some(&2), None]);
    assert!(flow(|e| e.what = Happened::Created).is_none(), "only translated sessions tell their beginning");
}

#[tokio::test]
async fn a_collector_gets_what_it_wants_at_its_rate() {
    // Fails if `sessions` or `rate_per_s` is ignored, or if data is sent before its templates.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config = IpfixConfig {
        collector: socket.local_addr().unwrap(),
        sessions: ExportedSessions::Logged,
        rate_per_s: 3,
        template_interval_s: 3_600,
        observation_domain: 9,
    };
    let ((_kernel, mirror), mut tasks, now) = (KernelMirror::new(Vec::new()), JoinSet::new(), Instant::now());
    let target = IpfixTarget::start(&config, &mirror, &mut tasks);
    for is_logged in [false, false, true, true, true, true] {
        target.send(&flow(|e| e.logged = is_logged).unwrap(), now);
    }
    let (mut collector, mut message) = (Collector::default(), [0; 2_000]);
    while collector.records.len() < 6 {
        let length = socket.recv(&mut message).await.unwrap();
        assert_eq!(number(&message[12..16]), 9);
        collector.read(&message[..length]);
    }
    assert_eq!(target.numbers().left_out, 1);
}
