//! Tests for reading a peer's replication stream, with both genuine and forged batches.

mod child_sessions;
mod names;
mod saved_sessions;
mod uplinks;

use super::*;
use crate::replication::batch_writer::BatchWriter;
use crate::replication::frame::{FRAME_HEADER_BYTES, FrameKind, parse_frame};
use crate::replication::message::PolicyObjectKind;
use crate::replication::record::{WireDeletion, WireSession};
use tidegate_dataplane::addr::{Addr, ICMP_ECHO_PSEUDO_PORT, proto};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::record::{DirectionState, SessionId};
use tidegate_dataplane::session::replica::{
    DeletionRecord, NatEndpoints, RetainedIdleTimeout, SessionOrigin, SessionRecord,
};
use tidegate_dataplane::session::tcp::track_flag;
use tidegate_dataplane::session::uplink::SessionPath;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;

const SENDER: NodeIncarnation = NodeIncarnation { node: 2, incarnation: 200 };
const LOCAL: NodeIncarnation = NodeIncarnation { node: 1, incarnation: 100 };
/// When the link comes up, the sender has been running for a day and this node for an hour.
const SENDER_UPTIME_MS: u64 = 86_400_000;
const LINK_UP_AT: Now = Now(3_600_000);

fn config() -> BatchReaderConfig {
    BatchReaderConfig {
        sender: SENDER,
        local_incarnation: LOCAL,
        stream_index: 0,
        local_shard_count: 2,
        sender_uptime_ms: SENDER_UPTIME_MS,
        link_up_at: LINK_UP_AT,
        max_records_per_s: 1_000_000,
    }
}

fn sample_names() -> NameRegistry {
    let mut names = NameRegistry::default();
    // Make the sender's zone IDs differ from the receiver's.
    names.intern_zone("unused").unwrap();
    names.intern_zone("trust").unwrap();
    names.intern_zone("untrust").unwrap();
    names.intern_rule("trust/untrust/web").unwrap();
    names.intern_application("https").unwrap();
    names
}

fn ipv6_addr(n: u64) -> Addr {
    Addr(0x2001_0db8 << 96 | u128::from(n))
}

pub(in crate::replication) fn sample_session(
    names: &mut NameRegistry,
    creation_time_and_serial: u64,
) -> SessionRecord {
    let tuple = Tuple {
        src: Addr::from_v4([10, 0, 0, 1]),
        dst: Addr::from_v4([192, 0, 2, 9]),
        src_port: 1024 + (creation_time_and_serial % 60_000) as u16,
        dst_port: 443,
        protocol: proto::TCP,
    };
    let tcp_state = DirectionState {
        seq_max: 5,
        ack_max: 6,
        window_right_edge: 70_000,
        window_max: 65_535,
        isn: 4,
        mss: 1460,
        tcp_tracking_flags: track_flag::SYN | track_flag::SYN_ACKED,
        window_scale_plus_1: 8,
    };
    SessionRecord {
        origin: SessionOrigin {
            id: SessionId {
                origin_node: SENDER.node,
                incarnation: SENDER.incarnation,
                creation_time_and_serial,
            },
            tuple,
            ingress_zones: [names.intern_zone("trust").unwrap(), names.intern_zone("untrust").unwrap()],
            rule: names.intern_rule("trust/untrust/web").unwrap(),
            application: names.intern_application("https").unwrap(),
            policy_revision: 7,
            superseded_session: None,
            alg_parent: None,
            nat_endpoints: None,
        },
        direction_states: [tcp_state, tcp_state],
        directions_seen_by_sender: [true, false],
        idle_ms: 12,
        age_ms: 1000,
        forwarded_packets: [3, 4],
        forwarded_bytes: [180, 6000],
        path: SessionPath::UNKNOWN,
        is_dormant: false,
    }
}

fn deletion_of(replica: &SessionRecord) -> DeletionRecord {
    DeletionRecord {
        id: replica.origin.id,
        tuple: replica.origin.tuple,
        reason: EndReason::Closed,
        claim: None,
        idle_ms: 3,
        tcp_tracking_flags: [track_flag::FIN | track_flag::FIN_ACKED, track_flag::FIN],
    }
}

fn finish_batch_body(writer: &mut BatchWriter) -> Vec<u8> {
    let (_, frame) = writer.finish(LINK_UP_AT).expect("something was said");
    assert!(matches!(parse_frame(&[&frame[..], &[0]].concat()), Err(FrameError::TrailingBytes(1))));
    assert!(matches!(parse_frame(&frame[..frame.len() - 1]), Err(FrameError::Truncated)));
    let (kind, finish_batch_body) = parse_frame(&frame).unwrap();
    assert_eq!(kind, FrameKind::Batch);
    finish_batch_body.to_vec()
}

/// Maps even source ports to shard 0 and odd ones to shard 1.
fn shard_of(tuple: &Tuple) -> u16 {
    tuple.src_port % 2
}

struct TestReader {
    reader: BatchReader,
    names: NameRegistry,
    learned_count: u32,
}

impl TestReader {
    fn new() -> Self {
        TestReader { reader: BatchReader::new(config()), names: NameRegistry::default(), learned_count: 0 }
    }

    fn read(&mut self, finish_batch_body: &[u8]) -> Result<DecodedBatch, BatchReadError> {
        let mut names = PeerNameTable { names: &mut self.names, learned_name_count: &mut self.learned_count };
        self.reader.decode_batch(finish_batch_body, LINK_UP_AT, &mut names, &shard_of)
    }
}

/// Returns the reason why the only record in a batch was rejected, or `None` if it was accepted.
fn reject_reason(decoded: &DecodedBatch) -> Option<RejectReason> {
    let accepted: usize = decoded.items_by_shard.iter().map(Vec::len).sum();
    let reason = RejectReason::ALL.into_iter().find(|d| decoded.rejected_by_reason[*d as usize] > 0);
    assert_eq!(accepted, usize::from(reason.is_none()), "{decoded:?}");
    reason
}

#[test]
fn items_reach_their_shard_with_local_ids() {
    let mut sender_names = sample_names();
    let (mut writer, mut receiver) = (BatchWriter::new(4096), TestReader::new());
    let mut odd = sample_session(&mut sender_names, 1);
    let public = Tuple { src: Addr::from_v4([192, 0, 2, 1]), src_port: 50_000, ..odd.origin.tuple };
    odd.origin.nat_endpoints = NatEndpoints::from_tuple(&public);
    let mut even = sample_session(&mut sender_names, 2);
    even.origin.tuple = Tuple { src: ipv6_addr(1), dst: ipv6_addr(2), ..even.origin.tuple };
    even.origin.nat_endpoints = odd.origin.nat_endpoints;
    even.origin.superseded_session = Some(odd.origin.id);
    even.forwarded_bytes[1] = 7 << 33;
    even.forwarded_packets[1] = 1 << 23;
    even.direction_states[1] = DirectionState::default();
    writer.add_resync_begin(5, 55);
    writer.add_session(&odd, &sender_names);
    writer.add_session(&even, &sender_names);
    writer.add_deletion(&deletion_of(&odd));
    writer.add_idle_query_completion(1, 9, 3);
    writer.add_resync_end(5, 55);
    let decoded = receiver.read(&finish_batch_body(&mut writer)).unwrap();
    assert_eq!((decoded.batch_number, decoded.rejected_total(), decoded.has_new_names), (1, 0, true));
    assert_eq!(
        decoded.record_counts,
        RecordCounts { sessions: 2, deletions: 1, idle_queries: 0, names: 4, others: 0 }
    );

    let begin = ReceivedBatchItem::ResyncBegin { number: 5, view_digest: 55 };
    let end_marker = ReceivedBatchItem::ResyncEnd { number: 5, view_digest: 55 };
    let to_local_item = |session: &SessionRecord, names: &mut NameRegistry| {
        let mut session = *session;
        let local_origin = sample_session(names, 0).origin;
        (session.origin.ingress_zones, session.origin.rule, session.origin.application) =
            (local_origin.ingress_zones, local_origin.rule, local_origin.application);
        ReceivedBatchItem::Session(session)
    };
    let (odd_local, even_local) =
        (to_local_item(&odd, &mut receiver.names), to_local_item(&even, &mut receiver.names));
    // Fails if name IDs are passed through untranslated, because the receiver's IDs differ.
    assert_eq!(decoded.items_by_shard[0], [begin.clone(), even_local, end_marker.clone()]);
    assert_eq!(
        decoded.items_by_shard[1],
        [
            begin,
            odd_local,
            ReceivedBatchItem::Deletion(deletion_of(&odd)),
            ReceivedBatchItem::QueriesAnswered { number: 9, count: 3 },
            end_marker
        ]
    );

    // The second batch does not repeat any names.
    writer.add_session(&odd, &sender_names);
    assert_eq!(receiver.read(&finish_batch_body(&mut writer)).unwrap().record_counts.names, 0);
}

#[test]
fn idle_queries_are_routed_by_shard() {
    let mut sender_names = sample_names();
    let queries: Vec<_> = (0..10)
        .map(|n| {
            let origin = sample_session(&mut sender_names, n).origin;
            tidegate_dataplane::engine::IdleQuery { id: origin.id, tuple: origin.tuple, idle_ms: 7 }
        })
        .collect();
    let mut writer = BatchWriter::new(4096);
    writer.add_idle_queries(3, &queries);
    let decoded = TestReader::new().read(&finish_batch_body(&mut writer)).unwrap();
    for (shard, part) in decoded.items_by_shard.iter().enumerate() {
        let [ReceivedBatchItem::IdleQueries { number: 3, queries }] = &part[..] else { panic!("{part:?}") };
        assert_eq!(queries.len(), 5);
        assert!(queries.iter().all(|q| shard_of(&q.tuple) == shard as u16 && q.idle_ms == 7));
    }
}

/// Each case corrupts a valid record, and would be accepted without the corresponding check.
#[test]
fn implausible_records_are_rejected_individually() {
    type Corruption = (RejectReason, fn(&mut SessionRecord));
    let corruptions: &[Corruption] = &[
        (RejectReason::InvalidTuple, |c| c.origin.tuple.src = Addr::from_v4([127, 0, 0, 1])),
        (RejectReason::InvalidTuple, |c| c.origin.tuple.dst = Addr::from_v4([224, 0, 0, 1])),
        // TCP cannot have a multicast destination, and no flow can have a multicast source.
        (RejectReason::InvalidTuple, |c| c.origin.tuple.dst = Addr::from_v4([239, 0, 0, 1])),
        (RejectReason::InvalidTuple, |c| {
            (c.origin.tuple.src, c.origin.tuple.protocol) = (Addr::from_v4([239, 0, 0, 1]), proto::UDP);
        }),
        (RejectReason::InvalidTuple, |c| c.origin.tuple.src_port = 0),
        (RejectReason::InvalidTuple, |c| c.origin.tuple.protocol = proto::ESP),
        (RejectReason::InvalidTuple, |c| c.origin.tuple.protocol = proto::ICMP),
        (RejectReason::InvalidTuple, |c| {
            c.origin.tuple =
                Tuple { dst_port: c.origin.tuple.src_port, dst: c.origin.tuple.src, ..c.origin.tuple }
        }),
        (RejectReason::InvalidTuple, |c| c.origin.tuple = Tuple { src: ipv6_addr(1), ..c.origin.tuple }),
        (RejectReason::InvalidTuple, |c| {
            c.origin.tuple = Tuple { src: ipv6_addr(1), dst: Addr(1), ..c.origin.tuple }
        }),
        // The translated tuple has an invalid source address.
        (RejectReason::InvalidTuple, |c| {
            let invalid = Tuple { src: Addr::from_v4([127, 0, 0, 1]), ..c.origin.tuple };
            c.origin.nat_endpoints = NatEndpoints::from_tuple(&invalid);
        }),
        // NAT64 does not translate this protocol.
        (RejectReason::InvalidTuple, |c| {
            let esp = Tuple { protocol: proto::ESP, src_port: 0, dst_port: 0, ..c.origin.tuple };
            c.origin.nat_endpoints = NatEndpoints::from_tuple(&esp);
            c.origin.tuple = Tuple { src: ipv6_addr(1), dst: ipv6_addr(2), ..esp };
        }),
        (RejectReason::InvalidAge, |c| c.idle_ms = 4_000_000_000),
        (RejectReason::InvalidAge, |c| c.age_ms = u64::MAX),
        // The session is younger than the sender's incarnation, but claims to come from another one.
        (RejectReason::InvalidSessionId, |c| c.origin.id.incarnation = 199),
        (RejectReason::InvalidSessionId, |c| c.origin.id.incarnation = 201),
        // The same, with this node as the origin.
        (RejectReason::InvalidSessionId, |c| {
            c.origin.id = SessionId { origin_node: LOCAL.node, incarnation: 99, creation_time_and_serial: 1 }
        }),
        // The session is older than the incarnation that supposedly created it.
        (RejectReason::InvalidSessionId, |c| c.age_ms = 2 * SENDER_UPTIME_MS),
        (RejectReason::InvalidSessionId, |c| c.origin.superseded_session = Some(c.origin.id)),
        (RejectReason::InvalidTcpState, |c| c.direction_states[0].tcp_tracking_flags = 128),
        (RejectReason::InvalidTcpState, |c| c.direction_states[1].window_scale_plus_1 = 16),
        (RejectReason::InvalidTcpState, |c| c.direction_states[0].window_max = u32::MAX),
        (RejectReason::InvalidTcpState, |c| c.origin.tuple.protocol = proto::UDP),
        // Only TCP sessions may have `directions_seen_by_sender` set.
        (RejectReason::InvalidTcpState, |c| {
            c.origin.tuple.protocol = proto::UDP;
            c.direction_states = [
                DirectionState { tcp_tracking_flags: track_flag::PICKED_UP_MIDSTREAM, ..Default::default() },
                DirectionState::default(),
            ];
        }),
        (RejectReason::InvalidCounters, |c| c.forwarded_packets[0] = u64::MAX),
        (RejectReason::InvalidCounters, |c| c.forwarded_bytes[0] = 1 << 40),
        (RejectReason::InvalidCounters, |c| c.forwarded_bytes[1] = 3),
        (RejectReason::InvalidCounters, |c| {
            (c.forwarded_packets[0], c.forwarded_bytes[0]) = (1 << 50, 1 << 56)
        }),
    ];
    let mut sender_names = sample_names();
    let (mut writer, mut receiver) = (BatchWriter::new(4096), TestReader::new());
    for (n, (reason, corrupt)) in corruptions.iter().enumerate() {
        let valid = sample_session(&mut sender_names, n as u64);
        let mut corrupted = valid;
        corrupt(&mut corrupted);
        writer.add_session(&corrupted, &sender_names);
        assert_eq!(
            reject_reason(&receiver.read(&finish_batch_body(&mut writer)).unwrap()),
            Some(*reason),
            "lie {n}"
        );
        writer.add_session(&valid, &sender_names);
        assert_eq!(
            reject_reason(&receiver.read(&finish_batch_body(&mut writer)).unwrap()),
            None,
            "truth {n}"
        );
    }
}

#[test]
fn unusual_valid_records_are_accepted() {
    let variations: &[fn(&mut SessionRecord)] = &[
        // Sessions from an earlier incarnation of the sender, and of this node.
        |c| (c.origin.id.incarnation, c.age_ms) = (199, SENDER_UPTIME_MS + 1),
        |c| {
            (c.origin.id, c.age_ms) = (
                SessionId { origin_node: LOCAL.node, incarnation: 99, creation_time_and_serial: 1 },
                LINK_UP_AT.0 + 1,
            );
        },
        // A session created by a third node.
        |c| c.origin.id = SessionId { origin_node: 3, incarnation: 1, creation_time_and_serial: u64::MAX },
        |c| {
            c.origin.tuple.protocol = proto::ICMP;
            c.origin.tuple.dst_port = ICMP_ECHO_PSEUDO_PORT;
            c.direction_states = [
                DirectionState { tcp_tracking_flags: track_flag::PICKED_UP_MIDSTREAM, ..Default::default() },
                DirectionState::default(),
            ];
            c.directions_seen_by_sender = [false; 2];
        },
        // Multicast templates.
        |c| {
            (c.origin.tuple.dst, c.origin.tuple.protocol) = (Addr::from_v4([239, 0, 0, 1]), proto::UDP);
            (c.direction_states, c.directions_seen_by_sender) = (Default::default(), [false; 2]);
        },
        |c| {
            let dst = Addr(0xff05 << 112 | 1);
            c.origin.tuple = Tuple { src: ipv6_addr(1), dst, src_port: 1, dst_port: 2, protocol: proto::UDP };
            (c.direction_states, c.directions_seen_by_sender) = (Default::default(), [false; 2]);
        },
        |c| {
            c.origin.tuple =
                Tuple { src: ipv6_addr(1), dst: ipv6_addr(2), src_port: 0, dst_port: 0, protocol: 89 };
            c.direction_states = Default::default();
            c.directions_seen_by_sender = [false; 2];
        },
        |c| (c.forwarded_packets, c.forwarded_bytes) = ([0, 0], [0, 0]),
        |c| c.origin.application = Default::default(),
    ];
    let mut sender_names = sample_names();
    let (mut writer, mut receiver) = (BatchWriter::new(4096), TestReader::new());
    for (n, vary) in variations.iter().enumerate() {
        let mut session = sample_session(&mut sender_names, n as u64);
        vary(&mut session);
        writer.add_session(&session, &sender_names);
        assert_eq!(
            reject_reason(&receiver.read(&finish_batch_body(&mut writer)).unwrap()),
            None,
            "truth {n}"
        );
    }
}

#[test]
fn rate_limit_resets_each_second() {
    let mut sender_names = sample_names();
    let mut reader = BatchReader::new(BatchReaderConfig { max_records_per_s: 10, ..config() });
    let (mut table, mut learned_count) = (NameRegistry::default(), 0);
    let mut table = PeerNameTable { names: &mut table, learned_name_count: &mut learned_count };
    let mut writer = BatchWriter::new(4096);
    let mut rejected_at = |ms: u64| {
        (0..15)
            .for_each(|n| writer.add_session(&sample_session(&mut sender_names, n), &sender_names.clone()));
        let now = Now(LINK_UP_AT.0 + ms);
        let decoded =
            reader.decode_batch(&finish_batch_body(&mut writer), now, &mut table, &shard_of).unwrap();
        decoded.rejected_by_reason[RejectReason::RateLimited as usize]
    };
    // The third value would be wrong if the limit applied per batch instead of per second.
    assert_eq!([rejected_at(0), rejected_at(999), rejected_at(1000)], [5, 15, 5]);
}

#[test]
fn malformed_or_out_of_sequence_batches_fail() {
    let mut sender_names = sample_names();
    let mut writer = BatchWriter::new(4096);
    writer.add_session(&sample_session(&mut sender_names, 1), &sender_names);
    let first = finish_batch_body(&mut writer);
    writer.add_session(&sample_session(&mut sender_names, 2), &sender_names);
    let second = finish_batch_body(&mut writer);
    assert!(matches!(
        TestReader::new().read(&second),
        Err(BatchReadError::OutOfSequence { received: 2, expected: 1, .. })
    ));
    let mut receiver = TestReader::new();
    receiver.read(&first).unwrap();
    assert!(matches!(
        receiver.read(&first),
        Err(BatchReadError::OutOfSequence { received: 1, expected: 2, .. })
    ));
    // Truncation is an error everywhere except between items.
    let valid_prefixes = (0..first.len()).filter(|at| TestReader::new().read(&first[..*at]).is_ok()).count();
    assert!(valid_prefixes <= 5, "{valid_prefixes}");
    let unknown = [&first[..16], &[77]].concat();
    assert!(matches!(
        TestReader::new().read(&unknown),
        Err(BatchReadError::Frame(FrameError::UnknownItem(77)))
    ));
    let answer = [&first[..16], &[9, 2, 0], &[0; 12]].concat();
    assert!(matches!(TestReader::new().read(&answer), Err(BatchReadError::UnknownShard(2))));
    // An idle query count that exceeds the remaining bytes.
    let huge = [&first[..16], &[8], &[0; 8], &[255; 4]].concat();
    assert!(matches!(TestReader::new().read(&huge), Err(BatchReadError::Frame(FrameError::Truncated))));
    // A string length that exceeds the memory limit.
    let huge = [&first[..16], &[1, 0], &[0; 4], &[255; 8]].concat();
    assert!(matches!(TestReader::new().read(&huge), Err(BatchReadError::Frame(FrameError::Decode(_)))));
}

#[test]
fn items_from_later_release_are_skipped() {
    // If unknown items were rejected, a mixed-version cluster could not replicate.
    let (mut sender_names, mut writer) = (sample_names(), BatchWriter::new(4096));
    writer.add_session(&sample_session(&mut sender_names, 0), &sender_names);
    let plain = finish_batch_body(&mut writer);
    let unknown_items = [&[200, 3, 0, 7, 7, 7][..], &[128, 0, 0]].concat();
    let mixed = [&plain[..16], &unknown_items, &plain[16..], &unknown_items].concat();
    let read = |bytes: &[u8]| TestReader::new().read(bytes);
    assert_eq!(read(&mixed).unwrap(), read(&plain).unwrap());
    // Items shorter than their declared length are errors, as is an unknown item type without a length field.
    for malformed in [&[200, 9, 0, 7][..], &[200, 1], &[127, 0, 0]] {
        assert!(read(&[&plain[..], malformed].concat()).is_err(), "{malformed:?}");
    }
}

#[test]
fn deletion_with_unknown_reason_is_rejected() {
    let mut sender_names = sample_names();
    let deletion = deletion_of(&sample_session(&mut sender_names, 1));
    let unknown_reason = EndReason::ALL.len() as u8;
    for (reason, bits, expected) in [
        (unknown_reason - 1, 1, None),
        (unknown_reason, 1, Some(RejectReason::UnknownDeletionReason)),
        (0, 128, Some(RejectReason::InvalidTcpState)),
    ] {
        let mut writer = BatchWriter::new(4096);
        writer.add_deletion(&deletion);
        let batch = finish_batch_body(&mut writer);
        let WireBatchItem::DeletionV4(record) = read_item(&mut &batch[16..]).unwrap() else { panic!() };
        let mut forged = batch[..16].to_vec();
        WireBatchItem::DeletionV4(WireDeletion { reason, tcp_state_flags: [bits, 0], ..record })
            .write(&mut forged);
        assert_eq!(reject_reason(&TestReader::new().read(&forged).unwrap()), expected);
    }
}

/// Mutates valid batches with a fixed-seed generator. The reader must not panic, allocate more than a batch
/// needs, or accept records that fail validation.
#[test]
fn mutated_batches_never_panic() {
    let mut sender_names = sample_names();
    let mut writer = BatchWriter::new(4096);
    writer.add_resync_begin(1, 2);
    for n in 0..6 {
        let mut session = sample_session(&mut sender_names, n);
        if n % 2 == 1 {
            session.origin.tuple = Tuple { src: ipv6_addr(n), dst: ipv6_addr(99), ..session.origin.tuple };
        }
        session.path = [SessionPath::UNKNOWN, uplinks::OUTBOUND, uplinks::INBOUND][n as usize % 3];
        writer.add_session(&session, &sender_names);
        writer.add_deletion(&deletion_of(&session));
    }
    writer.add_idle_queries(4, &[]);
    writer.add_idle_query_completion(1, 4, 2);
    writer.add_resync_end(1, 2);
    let batch = finish_batch_body(&mut writer);
    let mut rng = tidegate_test_support::SeededRng::new(0x5eed);
    let mut random_below = |end: usize| rng.below(end);
    let (mut accepted, mut rejected, mut malformed) = (0, 0, 0);
    for _ in 0..20_000 {
        let mut bytes = batch.clone();
        for _ in 0..=random_below(3) {
            let at = 8 + random_below(bytes.len() - 8);
            match random_below(4) {
                0 => bytes[at] ^= 1 << random_below(8),
                1 => bytes[at] = random_below(256) as u8,
                2 => bytes.truncate(at.max(9)),
                _ => drop(bytes.splice(at..at, (0..random_below(9)).map(|n| 37 * (n as u8 % 6)))),
            }
        }
        match TestReader::new().read(&bytes) {
            Ok(decoded) if decoded.rejected_total() == 0 => accepted += 1,
            Ok(_) => rejected += 1,
            Err(_) => malformed += 1,
        }
    }
    assert!(accepted > 100 && rejected > 100 && malformed > 100, "{accepted} {rejected} {malformed}");
}

/// `cargo test --release -p tidegate-sync codec_speed -- --ignored --nocapture`
#[test]
#[ignore = "measurement"]
#[allow(clippy::disallowed_methods)] // Only this test reads the clock.
fn codec_speed() {
    const RECORDS: u64 = 200_000;
    let mut sender_names = sample_names();
    let established: Vec<SessionRecord> =
        (0..RECORDS).map(|n| sample_session(&mut sender_names, n)).collect();
    let new_sessions: Vec<SessionRecord> = established
        .iter()
        .map(|c| SessionRecord {
            direction_states: [c.direction_states[0], DirectionState::default()],
            forwarded_packets: [1, 0],
            forwarded_bytes: [60, 0],
            ..*c
        })
        .collect();
    for (label, replicas) in [("established", &established), ("births", &new_sessions)] {
        let (mut writer, mut receiver) = (BatchWriter::new(16 * 1024), TestReader::new());
        let mut bodies = Vec::new();
        let begin = std::time::Instant::now();
        for replica in replicas {
            writer.add_session(replica, &sender_names);
            if writer.len() >= 16 * 1024 {
                bodies.push(writer.finish(LINK_UP_AT).unwrap().1);
            }
        }
        bodies.extend(writer.finish(LINK_UP_AT).map(|(_, frame)| frame));
        let encode = begin.elapsed();
        let bytes: usize = bodies.iter().map(Vec::len).sum();
        let begin = std::time::Instant::now();
        let accepted: usize = bodies
            .iter()
            .map(|frame| receiver.read(&frame[FRAME_HEADER_BYTES..]).unwrap())
            .map(|decoded| decoded.items_by_shard.iter().map(Vec::len).sum::<usize>())
            .sum();
        let decode = begin.elapsed();
        assert_eq!(accepted as u64, RECORDS);
        let ns_per_record = |t: std::time::Duration| t.as_nanos() as u64 / RECORDS;
        println!(
            "{label}: encode {} ns, decode {} ns, {} bytes a record",
            ns_per_record(encode),
            ns_per_record(decode),
            bytes as u64 / RECORDS
        );
    }
}

/// Guards against unnoticed growth of a session record on the wire.
#[test]
fn session_record_stays_small() {
    let mut sender_names = sample_names();
    let mut writer = BatchWriter::new(4096);
    let session = sample_session(&mut sender_names, 1);
    writer.add_session(&session, &sender_names);
    let before = writer.len();
    writer.add_session(&session, &sender_names);
    assert!(writer.len() - before < 125, "{}", writer.len() - before);
    assert!(size_of::<WireSession<[u8; 16]>>() < 256);
}

/// Fails if a session's retained timeout is lost, or if a timeout is accepted that no policy could have set.
#[test]
fn retained_timeout_follows_its_session() {
    let mut sender_names = sample_names();
    let (mut writer, mut receiver) = (BatchWriter::new(4096), TestReader::new());
    let session = sample_session(&mut sender_names, 1);
    let retained =
        |timeout_ms| RetainedIdleTimeout { id: session.origin.id, tuple: session.origin.tuple, timeout_ms };
    for timeout_ms in [1_800_000, TIMEOUT_S_MAX * 1000, u32::MAX] {
        writer.add_session(&session, &sender_names);
        writer.add_retained_idle_timeout(&retained(timeout_ms));
        let decoded = receiver.read(&finish_batch_body(&mut writer)).unwrap();
        let [ReceivedBatchItem::Session(_), ReceivedBatchItem::RetainedTimeout(received)] =
            &decoded.items_by_shard[1][..]
        else {
            panic!("{decoded:?}")
        };
        assert_eq!(*received, retained(timeout_ms));
    }
    writer.add_retained_idle_timeout(&retained(TIMEOUT_S_MAX * 1000 + 1));
    assert_eq!(
        reject_reason(&receiver.read(&finish_batch_body(&mut writer)).unwrap()),
        Some(RejectReason::InvalidAge)
    );
}

#[test]
fn supplement_needs_a_preceding_session_and_plausible_values() {
    use tidegate_dataplane::session::replica::{InheritedCounts, SessionSupplement};
    let mut names = sample_names();
    let (mut writer, mut receiver) = (BatchWriter::new(4096), TestReader::new());
    let session = sample_session(&mut names, 1);
    for (has_session, provisional, rejection) in [
        (true, 5, None),
        (false, 5, Some(RejectReason::InvalidSessionId)),
        (true, 6, Some(RejectReason::InvalidCounters)),
    ] {
        let supplement = SessionSupplement::InheritedCounts(InheritedCounts {
            total: [5; 4],
            provisional: [provisional; 4],
        });
        if has_session {
            writer.add_session(&session, &names);
        }
        writer.add_supplement(supplement);
        let decoded = receiver.read(&finish_batch_body(&mut writer)).unwrap();
        let item =
            ReceivedBatchItem::Supplement { id: session.origin.id, tuple: session.origin.tuple, supplement };
        assert_eq!(decoded.items_by_shard[1].contains(&item), rejection.is_none());
        assert!(rejection.is_none_or(|it| decoded.rejected_by_reason[it as usize] == 1));
    }
}
