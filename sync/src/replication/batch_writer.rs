//! The sending end of a worker's replication stream: encodes items into batches, and defines each name's ID
//! before its first use.

use super::comparison_message::ComparisonMessage;
use super::frame::{FRAME_HEADER_BYTES, FrameKind, MAX_BODY_BYTES, encode_header};
use super::message::{MAX_NAME_BYTES, PolicyObjectKind, WireBatchItem};
use super::record::{
    WireDeletion, WireIdleQuery, WireNatEndpoints, WirePinhole, WireRetainedTimeout, WireSession,
    WireSessionHeader, WireSummary, WireTuple,
};
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::IdleQuery;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::replica::{
    DeletionRecord, NatEndpoints, PinholeRecord, RetainedIdleTimeout, SessionRecord, SessionSupplement,
};
use tidegate_dataplane::session::uplink::SessionPath;
use tidegate_dataplane::time::Now;

/// Builds the numbered batches of one stream, and tracks the names that the receiver already knows. Each
/// stream of each link has its own writer, and a new link starts with a new writer.
#[derive(Debug)]
pub struct BatchWriter {
    frame_buffer: Vec<u8>,
    batch_number: u64,
    /// Expected size of a batch in bytes, used for preallocation.
    expected_batch_bytes: usize,
    /// Bitmaps of the local IDs whose names have been sent, indexed by [`PolicyObjectKind`].
    sent_name_bitmaps: [Vec<u64>; PolicyObjectKind::ALL.len()],
    /// The generation of the name table ([`NameRegistry::id_reuse_generation`]) for which `sent_name_bitmaps` is valid.
    name_id_reuse_generation: u32,
}

/// Length of the header before a frame's first item: the envelope, the batch number and the send time.
const BATCH_HEADER_BYTES: usize = FRAME_HEADER_BYTES + 16;
/// Size at which a batch is full. The margin guarantees that the sessions that a shard adds between two size
/// checks still fit into a frame, with all their names and related items.
pub(super) const FULL_BATCH_BYTES: usize = MAX_BODY_BYTES - 16 * 1024;

impl BatchWriter {
    /// Creates a writer for a new stream. `expected_bytes` is the expected batch size in bytes.
    pub fn new(expected_bytes: usize) -> Self {
        let expected_batch_bytes = expected_bytes.min(FULL_BATCH_BYTES);
        BatchWriter {
            frame_buffer: Vec::new(),
            batch_number: 0,
            expected_batch_bytes,
            sent_name_bitmaps: Default::default(),
            name_id_reuse_generation: 0,
        }
    }

    /// Returns true if the current batch has no items.
    pub fn is_empty(&self) -> bool {
        self.frame_buffer.is_empty()
    }

    /// Returns the size of the current batch in bytes, including its header.
    pub fn len(&self) -> usize {
        self.frame_buffer.len()
    }

    /// Appends a session record, preceded by any of its names that have not been sent yet.
    pub fn add_session(&mut self, replica: &SessionRecord, names: &NameRegistry) {
        let origin = &replica.origin;
        if std::mem::replace(&mut self.name_id_reuse_generation, names.id_reuse_generation())
            != names.id_reuse_generation()
        {
            // IDs may have been reassigned, so all names must be sent again.
            self.sent_name_bitmaps = Default::default();
        }
        for zone in origin.ingress_zones {
            self.define_name(PolicyObjectKind::Zone, u32::from(zone.0), |n| n.zone_name(zone), names);
        }
        self.define_name(PolicyObjectKind::Rule, origin.rule.0, |n| n.rule_name(origin.rule), names);
        let application = origin.application;
        self.define_name(
            PolicyObjectKind::Application,
            u32::from(application.0),
            |n| n.application_name(application),
            names,
        );
        self.add_item(&match wire_tuple_v4(&origin.tuple) {
            Some(tuple) => WireBatchItem::SessionV4(wire_session(replica, tuple)),
            None => WireBatchItem::SessionV6(wire_session(replica, wire_tuple_v6(&origin.tuple))),
        });
        if replica.is_dormant {
            self.add_item(&WireBatchItem::Supplement(super::supplement::WireSupplement::Dormant));
        }
    }

    /// Appends an expected data connection (ALG pinhole). It must follow the record of its control session,
    /// which defines the zone names.
    pub fn add_pinhole(&mut self, pinhole: &PinholeRecord) {
        let PinholeRecord {
            control_session_id,
            tuple,
            ingress_zones,
            server_connects_to_client,
            expected_dst_port,
            announcement_end_tcp_seq,
            remaining_lifetime_ms,
        } = *pinhole;
        self.add_item(&WireBatchItem::Pinhole(WirePinhole {
            control_session_id: control_session_id.into(),
            tuple: wire_tuple_v6(&tuple),
            zone_dictionary_indices: ingress_zones.map(|zone| zone.0.into()),
            expected_dst_port: expected_dst_port.into(),
            announcement_end_tcp_seq: announcement_end_tcp_seq.into(),
            remaining_ms: remaining_lifetime_ms.into(),
            server_connects_to_client: server_connects_to_client.into(),
        }));
    }

    /// Appends the idle timeout that a session retains from an earlier policy. It must follow the session's
    /// record.
    pub fn add_retained_idle_timeout(&mut self, retained: &RetainedIdleTimeout) {
        let RetainedIdleTimeout { id, tuple, timeout_ms } = *retained;
        let record = WireRetainedTimeout {
            id: id.into(),
            tuple: wire_tuple_v6(&tuple),
            timeout_ms: timeout_ms.into(),
        };
        self.add_item(&WireBatchItem::RetainedTimeout(record));
    }

    /// Appends a supplement. It must follow its session's record.
    pub fn add_supplement(&mut self, supplement: SessionSupplement) {
        self.add_item(&WireBatchItem::Supplement(supplement.into()));
    }

    /// Appends a message of the background comparison.
    pub fn add_comparison(&mut self, message: ComparisonMessage) {
        self.add_item(&match message {
            ComparisonMessage::Round(number, step) => WireBatchItem::ComparisonRound(number, step),
            ComparisonMessage::Sessions(step, sessions) => {
                let sessions = sessions.iter().map(|it| WireSummary {
                    id: it.id.into(),
                    tuple: wire_tuple_v6(&it.tuple),
                    state_flags: it.state_flags,
                });
                WireBatchItem::ComparedSessions(step, sessions.collect())
            }
        });
    }

    /// Appends a session deletion.
    pub fn add_deletion(&mut self, deletion: &DeletionRecord) {
        if let Some(claim) = deletion.claim {
            let record = wire_deletion(deletion, wire_tuple_v6(&deletion.tuple));
            return self.add_item(&WireBatchItem::ClaimedDeletion(record, claim.into()));
        }
        self.add_item(&match wire_tuple_v4(&deletion.tuple) {
            Some(tuple) => WireBatchItem::DeletionV4(wire_deletion(deletion, tuple)),
            None => WireBatchItem::DeletionV6(wire_deletion(deletion, wire_tuple_v6(&deletion.tuple))),
        });
    }

    /// Appends the marker for the start of a resync.
    pub fn add_resync_begin(&mut self, number: u64, view_digest: u64) {
        self.add_item(&WireBatchItem::ResyncBegin { number, view_digest });
    }

    /// Appends the marker for the end of a resync.
    pub fn add_resync_end(&mut self, number: u64, view_digest: u64) {
        self.add_item(&WireBatchItem::ResyncEnd { number, view_digest });
    }

    /// Appends a request with at most [`super::message::MAX_IDLE_QUERIES_PER_REQUEST`] idle queries. Each query asks
    /// whether the peer has seen a more recent packet of a session.
    pub fn add_idle_queries(&mut self, number: u64, queries: &[IdleQuery]) {
        let queries = queries
            .iter()
            .map(|q| WireIdleQuery {
                id: q.id.into(),
                tuple: wire_tuple_v6(&q.tuple),
                idle_ms: q.idle_ms.into(),
            })
            .collect();
        self.add_item(&WireBatchItem::IdleQueries { number, queries });
    }

    /// Appends the reply that `count` idle queries of request `number` from the peer's `shard` have been
    /// answered.
    pub fn add_idle_query_completion(&mut self, shard: u16, number: u64, count: u32) {
        self.add_item(&WireBatchItem::QueriesAnswered { shard, number, count });
    }

    /// Marks the batch as urgent, so that the peer applies and acknowledges it immediately.
    pub fn mark_urgent(&mut self) {
        self.add_item(&WireBatchItem::Urgent);
    }

    /// Completes the current batch and returns its number and frame, or `None` if the batch is empty. The
    /// ages in its records are relative to `sent_at`.
    pub fn finish(&mut self, sent_at: Now) -> Option<(u64, Vec<u8>)> {
        if self.frame_buffer.is_empty() {
            return None;
        }
        let mut frame = std::mem::take(&mut self.frame_buffer);
        let header = encode_header(FrameKind::Batch, frame.len() - FRAME_HEADER_BYTES);
        frame[..FRAME_HEADER_BYTES].copy_from_slice(&header);
        frame[BATCH_HEADER_BYTES - 8..BATCH_HEADER_BYTES].copy_from_slice(&sent_at.0.to_le_bytes());
        Some((self.batch_number, frame))
    }

    /// Appends the definition of a name, unless it has already been sent. Truncates the name to
    /// `MAX_NAME_BYTES`.
    fn define_name(
        &mut self,
        kind: PolicyObjectKind,
        id: u32,
        name: impl FnOnce(&NameRegistry) -> &str,
        names: &NameRegistry,
    ) {
        let (word, bit) = (id as usize / 64, 1 << (id % 64));
        let sent_names = &mut self.sent_name_bitmaps[kind as usize];
        if sent_names.get(word).is_some_and(|bits| bits & bit != 0) {
            return;
        }
        if sent_names.len() <= word {
            sent_names.resize(word + 1, 0);
        }
        sent_names[word] |= bit;
        let text = name(names);
        let end = (0..=text.len().min(MAX_NAME_BYTES)).rev().find(|at| text.is_char_boundary(*at));
        self.add_item(&WireBatchItem::Name { kind: kind as u8, number: id, text: &text[..end.unwrap_or(0)] });
    }

    fn add_item(&mut self, item: &WireBatchItem<'_>) {
        if self.frame_buffer.is_empty() {
            self.batch_number += 1;
            self.frame_buffer.reserve(self.expected_batch_bytes + 512);
            self.frame_buffer.resize(FRAME_HEADER_BYTES, 0);
            self.frame_buffer.extend_from_slice(&self.batch_number.to_le_bytes());
            self.frame_buffer.resize(BATCH_HEADER_BYTES, 0);
        }
        item.write(&mut self.frame_buffer);
    }
}

fn wire_tuple_v4(tuple: &Tuple) -> Option<WireTuple<[u8; 4]>> {
    Some(wire_tuple(tuple, tuple.src.to_v4()?, tuple.dst.to_v4()?))
}

fn wire_tuple_v6(tuple: &Tuple) -> WireTuple<[u8; 16]> {
    let bytes = |addr: Addr| addr.0.to_be_bytes();
    wire_tuple(tuple, bytes(tuple.src), bytes(tuple.dst))
}

fn wire_tuple<A>(tuple: &Tuple, src: A, dst: A) -> WireTuple<A> {
    let Tuple { src_port, dst_port, protocol, .. } = *tuple;
    WireTuple { src, dst, src_port: src_port.into(), dst_port: dst_port.into(), protocol }
}

fn wire_session<A>(replica: &SessionRecord, tuple: WireTuple<A>) -> WireSession<A> {
    let SessionRecord {
        origin,
        direction_states,
        directions_seen_by_sender,
        idle_ms,
        age_ms,
        forwarded_packets,
        forwarded_bytes,
        path,
        is_dormant: _,
    } = *replica;
    let header = WireSessionHeader {
        id: origin.id.into(),
        zone_name_indices: origin.ingress_zones.map(|zone| zone.0.into()),
        rule_name_index: origin.rule.0.into(),
        application_name_index: origin.application.0.into(),
        policy_revision: origin.policy_revision.into(),
        idle_ms: idle_ms.into(),
        ms_since_creation: age_ms.into(),
        tcp_state_flags: [0; 2],
        flags: 0,
    };
    let packet_and_byte_counts =
        [forwarded_packets[0], forwarded_packets[1], forwarded_bytes[0], forwarded_bytes[1]];
    let (superseded_session, parent_session) = (origin.superseded_session, origin.alg_parent);
    let nat_endpoints = origin.nat_endpoints.map(wire_nat_endpoints);
    WireSession {
        header,
        tuple,
        tracking_by_direction: direction_states,
        seen_directly_by_direction: directions_seen_by_sender,
        superseded_session,
        parent_session,
        nat_endpoints,
        packet_and_byte_counts,
        uplink: (path != SessionPath::UNKNOWN).then(|| path.to_bytes()),
    }
}

fn wire_nat_endpoints(nat_endpoints: NatEndpoints) -> WireNatEndpoints {
    let NatEndpoints { src, dst, src_port, dst_port } = nat_endpoints;
    WireNatEndpoints { src, dst, src_port: src_port.into(), dst_port: dst_port.into() }
}

fn wire_deletion<A>(deletion: &DeletionRecord, tuple: WireTuple<A>) -> WireDeletion<A> {
    let DeletionRecord { id, reason, idle_ms, tcp_tracking_flags, .. } = *deletion;
    WireDeletion {
        id: id.into(),
        tuple,
        reason: reason as u8,
        idle_ms: idle_ms.into(),
        tcp_state_flags: tcp_tracking_flags,
    }
}
