//! Fixed-layout, little-endian records for the bulk of replication traffic: sessions, deletions and idle
//! queries.
//!
//! A session record has a header and a tuple, followed by optional parts selected by the header's flags: the
//! TCP state of each direction that has more than flag bits, the superseded session, the parent session and
//! the NAT tuple. It ends with 32-bit or 64-bit counters.

use super::frame::FrameError;
use tidegate_dataplane::session::copy::Parent;
use tidegate_dataplane::session::record::{SessionId, WingFacts};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Wire format of a [`SessionId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct IdRecord {
    pub(super) origin: U16,
    pub(super) boot: U32,
    pub(super) counter: U64,
}

impl From<SessionId> for IdRecord {
    fn from(id: SessionId) -> Self {
        IdRecord { origin: id.origin.into(), boot: id.boot.into(), counter: id.counter.into() }
    }
}

impl From<IdRecord> for SessionId {
    fn from(id: IdRecord) -> Self {
        SessionId { origin: id.origin.get(), boot: id.boot.get(), counter: id.counter.get() }
    }
}

/// Wire format of a 5-tuple. `A` is a 4-byte IPv4 or 16-byte IPv6 address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct TupleRecord<A> {
    pub(super) src: A,
    pub(super) dst: A,
    pub(super) src_port: U16,
    pub(super) dst_port: U16,
    pub(super) protocol: u8,
}

/// The fixed header of a session record. Zones, rule and application are indices into the stream's name
/// dictionary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct Head {
    pub(super) id: IdRecord,
    pub(super) zones: [U16; 2],
    pub(super) rule: U32,
    pub(super) application: U16,
    pub(super) revision: U32,
    pub(super) age_ms: U32,
    pub(super) created_age_ms: U64,
    /// TCP state bits of the original and reply directions.
    pub(super) bits: [u8; 2],
    /// Bitmask of [`flag`] values, filled in by [`CopyRecord::write`].
    pub(super) flags: u8,
}

/// Header flags of a session record. They mark the optional parts and carry boolean fields.
mod flag {
    /// The TCP state of the original direction follows.
    pub(super) const FACTS_0: u8 = 1;
    /// The TCP state of the reply direction follows.
    pub(super) const FACTS_1: u8 = 2;
    /// The ID of the session that this one superseded follows.
    pub(super) const SUPERSEDES: u8 = 4;
    /// The counters have 64 bits instead of 32.
    pub(super) const WIDE: u8 = 8;
    /// The sending node itself sees packets of the original direction.
    pub(super) const SIGHTED_0: u8 = 16;
    /// The sending node itself sees packets of the reply direction.
    pub(super) const SIGHTED_1: u8 = 32;
    /// An ALG opened the session, and its parent follows. Since format 1: engines do not replicate such
    /// sessions in format 0.
    pub(super) const CHILD: u8 = 64;
    /// The session uses NAT, and its translated tuple follows. Since format 3: earlier formats allow no NAT
    /// policy. With this flag, all eight bits are in use.
    pub(super) const TRANSLATED: u8 = 128;
}

/// The TCP state of one direction, except for the state bits, which are in the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
struct FactsRecord {
    words: [U32; 5],
    mss: U16,
    scale_plus_1: u8,
}

/// Wire format of a [`tidegate_dataplane::session::copy::SessionCopy`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CopyRecord<A> {
    pub(super) head: Head,
    pub(super) tuple: TupleRecord<A>,
    pub(super) facts: [WingFacts; 2],
    pub(super) sighted: [bool; 2],
    pub(super) supersedes: Option<SessionId>,
    pub(super) parent: Option<Parent>,
    pub(super) outside: Option<OutsideRecord>,
    /// Packet counts of both directions, then byte counts of both directions.
    pub(super) counts: [u64; 4],
}

/// Addresses and ports of the original direction after NAT.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct OutsideRecord {
    pub(super) src: [u8; 4],
    pub(super) dst: [u8; 4],
    pub(super) src_port: U16,
    pub(super) dst_port: U16,
}

/// Wire format of a [`Parent`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
struct ParentRecord {
    id: IdRecord,
    ports: [U16; 2],
    reversed: u8,
}

/// Wire format of an expected data connection, or ALG gate ([`tidegate_dataplane::session::copy::GateNote`]).
/// IPv4 addresses are IPv4-mapped, and zones are indices into the stream's name dictionary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct GateRecord {
    pub(super) parent: IdRecord,
    pub(super) tuple: TupleRecord<[u8; 16]>,
    pub(super) zones: [U16; 2],
    pub(super) port: U16,
    pub(super) number: U32,
    pub(super) left_ms: U32,
    pub(super) reversed: u8,
}

/// Wire format of the idle timeout that a session retains from an earlier policy
/// ([`tidegate_dataplane::session::copy::KeptTimeout`]). IPv4 addresses are IPv4-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct KeptRecord {
    pub(super) id: IdRecord,
    pub(super) tuple: TupleRecord<[u8; 16]>,
    pub(super) timeout_ms: U32,
}

/// Wire format of a session deletion ([`tidegate_dataplane::session::copy::EndNote`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct EndRecord<A> {
    pub(super) id: IdRecord,
    pub(super) tuple: TupleRecord<A>,
    pub(super) reason: u8,
    pub(super) age_ms: U32,
    pub(super) bits: [u8; 2],
}

/// Wire format of an idle query ([`tidegate_dataplane::engine::Question`]). IPv4 addresses are IPv4-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct QuestionRecord {
    pub(super) id: IdRecord,
    pub(super) tuple: TupleRecord<[u8; 16]>,
    pub(super) age_ms: U32,
}

/// Reads a fixed-layout record from the front of `bytes` and advances the slice past it.
pub(super) fn block<T: FromBytes>(bytes: &mut &[u8]) -> Result<T, FrameError> {
    let (value, rest) = T::read_from_prefix(bytes).map_err(|_| FrameError::Short)?;
    *bytes = rest;
    Ok(value)
}

impl<A: FromBytes + IntoBytes + Unaligned + Immutable> CopyRecord<A> {
    /// Appends the tag and the encoded record to `to`.
    pub(super) fn write(&self, tag: u8, to: &mut Vec<u8>) {
        let CopyRecord { head, tuple, facts, sighted, supersedes, parent, outside, counts } = self;
        let has_more = |f: &WingFacts| *f != (WingFacts { bits: f.bits, ..WingFacts::default() });
        let wide = counts.iter().any(|n| u32::try_from(*n).is_err());
        let flags = (u8::from(has_more(&facts[0])) * flag::FACTS_0)
            | (u8::from(has_more(&facts[1])) * flag::FACTS_1)
            | (u8::from(sighted[0]) * flag::SIGHTED_0)
            | (u8::from(sighted[1]) * flag::SIGHTED_1)
            | (u8::from(supersedes.is_some()) * flag::SUPERSEDES)
            | (u8::from(parent.is_some()) * flag::CHILD)
            | (u8::from(outside.is_some()) * flag::TRANSLATED)
            | (u8::from(wide) * flag::WIDE);
        to.push(tag);
        to.extend_from_slice(Head { flags, bits: [facts[0].bits, facts[1].bits], ..*head }.as_bytes());
        to.extend_from_slice(tuple.as_bytes());
        for (wing, flag) in facts.iter().zip([flag::FACTS_0, flag::FACTS_1]) {
            if flags & flag != 0 {
                to.extend_from_slice(facts_record(wing).as_bytes());
            }
        }
        if let Some(id) = supersedes {
            to.extend_from_slice(IdRecord::from(*id).as_bytes());
        }
        if let Some(Parent { id, ports, reversed }) = *parent {
            let record =
                ParentRecord { id: id.into(), ports: ports.map(U16::new), reversed: reversed.into() };
            to.extend_from_slice(record.as_bytes());
        }
        if let Some(outside) = outside {
            to.extend_from_slice(outside.as_bytes());
        }
        if wide {
            to.extend_from_slice(counts.map(U64::new).as_bytes());
        } else {
            to.extend_from_slice(counts.map(|n| U32::new(n as u32)).as_bytes());
        }
    }

    /// Decodes the record that follows the tag, and advances `bytes` past it.
    pub(super) fn read(bytes: &mut &[u8]) -> Result<Self, FrameError> {
        let head: Head = block(bytes)?;
        let has = |flag: u8| head.flags & flag != 0;
        let tuple = block(bytes)?;
        let mut facts = head.bits.map(|bits| WingFacts { bits, ..WingFacts::default() });
        for (wing, flag) in facts.iter_mut().zip([flag::FACTS_0, flag::FACTS_1]) {
            if has(flag) {
                *wing = wing_facts(wing.bits, block(bytes)?);
            }
        }
        let supersedes = if has(flag::SUPERSEDES) { Some(block::<IdRecord>(bytes)?.into()) } else { None };
        let parent = if has(flag::CHILD) { Some(parent(block(bytes)?)) } else { None };
        let outside = if has(flag::TRANSLATED) { Some(block(bytes)?) } else { None };
        let counts = if has(flag::WIDE) {
            block::<[U64; 4]>(bytes)?.map(U64::get)
        } else {
            block::<[U32; 4]>(bytes)?.map(|n| u64::from(n.get()))
        };
        let sighted = [has(flag::SIGHTED_0), has(flag::SIGHTED_1)];
        Ok(CopyRecord { head, tuple, facts, sighted, supersedes, parent, outside, counts })
    }
}

impl<A: IntoBytes + Unaligned + Immutable> EndRecord<A> {
    /// Appends the tag and the encoded record to `to`.
    pub(super) fn write(&self, tag: u8, to: &mut Vec<u8>) {
        to.push(tag);
        to.extend_from_slice(self.as_bytes());
    }
}

fn parent(ParentRecord { id, ports, reversed }: ParentRecord) -> Parent {
    Parent { id: id.into(), ports: ports.map(U16::get), reversed: reversed != 0 }
}

fn facts_record(f: &WingFacts) -> FactsRecord {
    FactsRecord {
        words: [f.seq_max, f.ack_max, f.edge_max, f.window_max, f.isn].map(U32::new),
        mss: f.mss.into(),
        scale_plus_1: f.scale_plus_1,
    }
}

fn wing_facts(bits: u8, record: FactsRecord) -> WingFacts {
    let [seq_max, ack_max, edge_max, window_max, isn] = record.words.map(U32::get);
    let (mss, scale_plus_1) = (record.mss.get(), record.scale_plus_1);
    WingFacts { seq_max, ack_max, edge_max, window_max, isn, mss, bits, scale_plus_1 }
}
