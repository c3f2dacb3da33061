//! Fuzzes the receiving side of session replication: envelopes, acknowledgements and batches.
//!
//! The first byte selects how the rest is decoded: 0 as a complete frame, 1 as the body of an
//! acknowledgement, and any other value as the items of a batch with a valid sequence number. Accepted
//! records must satisfy the invariants that the packet parser enforces.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::uplink::SessionPath;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::comparison_message::ComparisonMessage;
use tidegate_sync::replication::frame::parse_frame;
use tidegate_sync::replication::{
    BatchReader, BatchReaderConfig, PeerNameTable, ReceivedBatchItem, ReceiverFeedback,
};

const LINK_UP_AT: Now = Now(3_600_000);

fuzz_target!(|data: &[u8]| {
    let Some((mode, rest)) = data.split_first() else { return };
    match mode {
        0 => drop(parse_frame(rest)),
        1 => {
            if let Ok(feedback) = ReceiverFeedback::decode(rest) {
                let frame = feedback.to_frame();
                let (_, body) = parse_frame(&frame).expect("it was written here");
                assert_eq!(ReceiverFeedback::decode(body).expect("it was written here"), feedback);
            }
        }
        _ => fuzz_batch(rest),
    }
});

fn fuzz_batch(items: &[u8]) {
    let config = BatchReaderConfig {
        sender: NodeIncarnation { node: 2, incarnation: 200 },
        local_incarnation: NodeIncarnation { node: 1, incarnation: 100 },
        stream_index: 0,
        local_shard_count: 3,
        sender_uptime_ms: 86_400_000,
        link_up_at: LINK_UP_AT,
        max_records_per_s: 1_000,
    };
    let (mut names, mut learned_count) = (NameRegistry::default(), 0);
    let mut table = PeerNameTable { names: &mut names, learned_name_count: &mut learned_count };
    let shard_of = |tuple: &Tuple| tuple.src_port % 3;
    let body = [&1_u64.to_le_bytes()[..], &[0; 8], items].concat();
    let Ok(decoded) = BatchReader::new(config).decode_batch(&body, LINK_UP_AT, &mut table, &shard_of) else {
        return;
    };
    assert_eq!(decoded.items_by_shard.len(), 3);
    let records = decoded.record_counts;
    let mut accepted = 0;
    for (shard, item) in
        decoded.items_by_shard.iter().enumerate().flat_map(|(n, part)| part.iter().map(move |i| (n, i)))
    {
        let tuples: Vec<Tuple> = match item {
            ReceivedBatchItem::Session(replica) => {
                assert!(replica.direction_states.iter().all(
                    |direction| direction.window_scale_plus_1 <= 15 && direction.tcp_tracking_flags < 128
                ));
                assert!(
                    replica
                        .forwarded_packets
                        .iter()
                        .zip(replica.forwarded_bytes)
                        .all(|(packets, bytes)| (*packets == 0) == (bytes == 0))
                );
                // A node may relay the record, so its own peers must accept the uplink too.
                assert_eq!(SessionPath::from_bytes(replica.path.to_bytes()), Some(replica.path));
                vec![replica.origin.tuple]
            }
            ReceivedBatchItem::Deletion(deletion) => vec![deletion.tuple],
            ReceivedBatchItem::Supplement { tuple, .. } => vec![*tuple],
            ReceivedBatchItem::IdleQueries { queries, .. } => {
                queries.iter().map(|query| query.tuple).collect()
            }
            ReceivedBatchItem::Comparison(ComparisonMessage::Sessions(_, sessions)) => {
                sessions.iter().map(|session| session.tuple).collect()
            }
            ReceivedBatchItem::Pinhole(_) | ReceivedBatchItem::RetainedTimeout(_) => {
                accepted += 1;
                Vec::new()
            }
            _ => Vec::new(),
        };
        accepted += tuples.len() as u64;
        for tuple in tuples {
            assert_eq!(usize::from(shard_of(&tuple)), shard);
            assert_eq!(tuple.src.is_v4(), tuple.dst.is_v4());
        }
    }
    assert_eq!(
        accepted + decoded.rejected_total(),
        records.sessions + records.deletions + records.idle_queries + records.others
    );
}
