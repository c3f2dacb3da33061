//! The sending end of a worker's replication stream: encodes items into batches, and defines each name's ID
//! before its first use.

use super::frame::{BODY_BYTES_MAX, ENVELOPE_BYTES, FrameKind, envelope};
use super::message::{NAME_BYTES_MAX, NameKind, WireItem};
use super::record::{
    CopyRecord, EndRecord, GateRecord, Head, KeptRecord, OutsideRecord, QuestionRecord, TupleRecord,
};
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::Question;
use tidegate_dataplane::names::Names;
use tidegate_dataplane::session::copy::{EndNote, GateNote, KeptTimeout, SessionCopy, TranslatedEnds};
use tidegate_dataplane::time::Now;

/// Builds the numbered batches of one stream, and tracks the names that the receiver already knows. Each
/// stream of each link has its own writer, and a new link starts with a new writer.
#[derive(Debug)]
pub struct BatchWriter {
    frame: Vec<u8>,
    number: u64,
    /// Expected size of a batch in bytes, used for preallocation.
    room: usize,
    /// Bitmaps of the local IDs whose names have been sent, indexed by [`NameKind`].
    told: [Vec<u64>; NameKind::ALL.len()],
    /// The generation of the name table ([`Names::turn`]) for which `told` is valid.
    turn: u32,
}

/// Length of the header before a frame's first item: the envelope, the batch number and the send time.
const HEAD_BYTES: usize = ENVELOPE_BYTES + 16;
/// Size at which a batch is full. The margin guarantees that one more item and all its names still fit into a
/// frame.
pub(super) const FULL_BYTES: usize = BODY_BYTES_MAX - 16 * 1024;

impl BatchWriter {
    /// Creates a writer for a new stream. `room` is the expected batch size in bytes.
    pub fn new(room: usize) -> Self {
        let room = room.min(FULL_BYTES);
        BatchWriter { frame: Vec::new(), number: 0, room, told: Default::default(), turn: 0 }
    }

    /// Returns true if the current batch has no items.
    pub fn is_empty(&self) -> bool {
        self.frame.is_empty()
    }

    /// Returns the size of the current batch in bytes, including its header.
    pub fn len(&self) -> usize {
        self.frame.len()
    }

    /// Appends a session record, preceded by any of its names that have not been sent yet.
    pub fn copy(&mut self, copy: &SessionCopy, names: &Names) {
        let birth = &copy.birth;
        if std::mem::replace(&mut self.turn, names.turn()) != names.turn() {
            // IDs may have been reassigned, so all names must be sent again.
            self.told = Default::default();
        }
        for zone in birth.zones {
            self.name(NameKind::Zone, u32::from(zone.0), |n| n.zone_name(zone), names);
        }
        self.name(NameKind::Rule, birth.rule.0, |n| n.rule_name(birth.rule), names);
        let application = birth.application;
        self.name(
            NameKind::Application,
            u32::from(application.0),
            |n| n.application_name(application),
            names,
        );
        self.item(&match v4(&birth.tuple) {
            Some(tuple) => WireItem::Copy4(copy_record(copy, tuple)),
            None => WireItem::Copy6(copy_record(copy, v6(&birth.tuple))),
        });
    }

    /// Appends an expected data connection (ALG gate). It must follow the record of its control session,
    /// which defines the zone names.
    pub fn gate(&mut self, gate: &GateNote) {
        let GateNote { parent, tuple, zones, reversed, port, number, left_ms } = *gate;
        self.item(&WireItem::Gate(GateRecord {
            parent: parent.into(),
            tuple: v6(&tuple),
            zones: zones.map(|zone| zone.0.into()),
            port: port.into(),
            number: number.into(),
            left_ms: left_ms.into(),
            reversed: reversed.into(),
        }));
    }

    /// Appends the idle timeout that a session retains from an earlier policy. It must follow the session's
    /// record.
    pub fn kept_timeout(&mut self, kept: &KeptTimeout) {
        let KeptTimeout { id, tuple, timeout_ms } = *kept;
        let record = KeptRecord { id: id.into(), tuple: v6(&tuple), timeout_ms: timeout_ms.into() };
        self.item(&WireItem::KeptTimeout(record));
    }

    /// Appends a session deletion.
    pub fn end(&mut self, end: &EndNote) {
        self.item(&match v4(&end.tuple) {
            Some(tuple) => WireItem::End4(end_record(end, tuple)),
            None => WireItem::End6(end_record(end, v6(&end.tuple))),
        });
    }

    /// Appends the marker for the start of a resync.
    pub fn resync_begin(&mut self, number: u64, view: u64) {
        self.item(&WireItem::ResyncBegin { number, view });
    }

    /// Appends the marker for the end of a resync.
    pub fn resync_end(&mut self, number: u64, view: u64) {
        self.item(&WireItem::ResyncEnd { number, view });
    }

    /// Appends a request with at most [`super::message::QUESTIONS_MAX`] idle queries. Each query asks whether
    /// the peer has seen a more recent packet of a session.
    pub fn ask(&mut self, number: u64, questions: &[Question]) {
        let questions = questions
            .iter()
            .map(|q| QuestionRecord { id: q.id.into(), tuple: v6(&q.tuple), age_ms: q.age_ms.into() })
            .collect();
        self.item(&WireItem::Ask { number, questions });
    }

    /// Appends the reply that `count` idle queries of request `number` from the peer's `shard` have been
    /// answered.
    pub fn answered(&mut self, shard: u16, number: u64, count: u32) {
        self.item(&WireItem::Answered { shard, number, count });
    }

    /// Marks the batch as urgent, so that the peer applies and acknowledges it immediately.
    pub fn awaited(&mut self) {
        self.item(&WireItem::Awaited);
    }

    /// Completes the current batch and returns its number and frame, or `None` if the batch is empty. The
    /// ages in its records are relative to `sent_at`.
    pub fn finish(&mut self, sent_at: Now) -> Option<(u64, Vec<u8>)> {
        if self.frame.is_empty() {
            return None;
        }
        let mut frame = std::mem::take(&mut self.frame);
        let head = envelope(FrameKind::Batch, frame.len() - ENVELOPE_BYTES);
        frame[..ENVELOPE_BYTES].copy_from_slice(&head);
        frame[HEAD_BYTES - 8..HEAD_BYTES].copy_from_slice(&sent_at.0.to_le_bytes());
        Some((self.number, frame))
    }

    /// Appends the definition of a name, unless it has already been sent. Truncates the name to
    /// `NAME_BYTES_MAX`.
    fn name(&mut self, kind: NameKind, number: u32, name: impl FnOnce(&Names) -> &str, names: &Names) {
        let (word, bit) = (number as usize / 64, 1 << (number % 64));
        let told = &mut self.told[kind as usize];
        if told.get(word).is_some_and(|bits| bits & bit != 0) {
            return;
        }
        if told.len() <= word {
            told.resize(word + 1, 0);
        }
        told[word] |= bit;
        let text = name(names);
        let end = (0..=text.len().min(NAME_BYTES_MAX)).rev().find(|at| text.is_char_boundary(*at));
        self.item(&WireItem::Name { kind: kind as u8, number, text: &text[..end.unwrap_or(0)] });
    }

    fn item(&mut self, item: &WireItem<'_>) {
        if self.frame.is_empty() {
            self.number += 1;
            self.frame.reserve(self.room + 512);
            self.frame.resize(ENVELOPE_BYTES, 0);
            self.frame.extend_from_slice(&self.number.to_le_bytes());
            self.frame.resize(HEAD_BYTES, 0);
        }
        item.write(&mut self.frame);
    }
}

fn v4(tuple: &Tuple) -> Option<TupleRecord<[u8; 4]>> {
    Some(tuple_record(tuple, tuple.src.to_v4()?, tuple.dst.to_v4()?))
}

fn v6(tuple: &Tuple) -> TupleRecord<[u8; 16]> {
    let bytes = |addr: Addr| addr.0.to_be_bytes();
    tuple_record(tuple, bytes(tuple.src), bytes(tuple.dst))
}

fn tuple_record<A>(tuple: &Tuple, src: A, dst: A) -> TupleRecord<A> {
    let Tuple { src_port, dst_port, protocol, .. } = *tuple;
    TupleRecord { src, dst, src_port: src_port.into(), dst_port: dst_port.into(), protocol }
}

fn copy_record<A>(copy: &SessionCopy, tuple: TupleRecord<A>) -> CopyRecord<A> {
    let SessionCopy { birth, facts, sighted, age_ms, created_age_ms, packets, bytes } = *copy;
    let head = Head {
        id: birth.id.into(),
        zones: birth.zones.map(|zone| zone.0.into()),
        rule: birth.rule.0.into(),
        application: birth.application.0.into(),
        revision: birth.revision.into(),
        age_ms: age_ms.into(),
        created_age_ms: created_age_ms.into(),
        bits: [0; 2],
        flags: 0,
    };
    let counts = [packets[0], packets[1], bytes[0], bytes[1]];
    let (supersedes, parent) = (birth.supersedes, birth.parent);
    let outside = birth.outside.map(outside_record);
    CopyRecord { head, tuple, facts, sighted, supersedes, parent, outside, counts }
}

fn outside_record(outside: TranslatedEnds) -> OutsideRecord {
    let TranslatedEnds { src, dst, src_port, dst_port } = outside;
    OutsideRecord { src, dst, src_port: src_port.into(), dst_port: dst_port.into() }
}

fn end_record<A>(end: &EndNote, tuple: TupleRecord<A>) -> EndRecord<A> {
    let EndNote { id, reason, age_ms, bits, .. } = *end;
    EndRecord { id: id.into(), tuple, reason: reason as u8, age_ms: age_ms.into(), bits }
}
