//! Wire format of replication messages: a frame header (version, type, length), then bincode with fixed-width
//! integers and a size limit.
//!
//! A batch consists of its number, its send time, and items up to the end of the frame. Nearly all items are
//! session records and deletions. These use fixed layouts ([`super::record`]), because bincode takes several
//! times as long for that many fields.
//!
//! An item with a tag of 128 or above has a length field, so that a receiver can skip it if the tag is
//! unknown. Later releases add their items in this range, and send them only once the cluster format is at
//! least 1 ([`crate::format`]).
//!
//! Each name is sent once per stream, before its first use, and is then referred to by number. This module
//! checks only the syntax. [`super::BatchReader`] validates the contents.

use super::frame::{BODY_BYTES_MAX, FrameError, FrameKind, envelope};
use super::record::{CopyRecord, EndRecord, GateRecord, KeptRecord, QuestionRecord, block};
use bincode::{Decode, Encode};
use zerocopy::IntoBytes;

/// Maximum length of a name. A rule's name consists of three policy names and two slashes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum number of idle queries in one [`WireItem::Ask`].
pub const QUESTIONS_MAX: usize = 256;

/// The reason for a resync. Each variant states which side detects the need: the sender of the sessions, or
/// their receiver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ResyncWhy {
    /// Sender: this is the first link to the peer's incarnation, or the link was down for too long.
    Joined,
    /// Sender: the peer fell so far behind that the change log overwrote entries before they were sent.
    FellOut,
    /// Sender: the link broke during a resync.
    Interrupted,
    /// Receiver: the two nodes disagreed on which nodes are in sync, so stale sessions could not be removed.
    ViewsDiffered,
    /// Receiver: new sessions that this peer relayed were rejected, because the node that created them was
    /// alive and should have sent them itself. That node has since died.
    OriginDied,
    /// Receiver: the table had no capacity for some of the peer's sessions, and now has capacity again.
    RoomReturned,
    /// Receiver: the node stalled and was declared dead in the meantime.
    Paused,
    /// Receiver: the node was on the minority side of a partition.
    CutOff,
    /// An operator ran `sync resync`.
    Operator,
}

impl ResyncWhy {
    pub const ALL: [ResyncWhy; 9] = [
        ResyncWhy::Joined,
        ResyncWhy::FellOut,
        ResyncWhy::Interrupted,
        ResyncWhy::ViewsDiffered,
        ResyncWhy::OriginDied,
        ResyncWhy::RoomReturned,
        ResyncWhy::Paused,
        ResyncWhy::CutOff,
        ResyncWhy::Operator,
    ];

    /// Returns true if this node is missing records and must request the resync from the peer
    /// ([`Back::Wants`]). Returns false if this node must send the resync.
    pub fn asks_peer(self) -> bool {
        use ResyncWhy::*;
        match self {
            ViewsDiffered | OriginDied | RoomReturned | Paused | CutOff => true,
            Joined | FellOut | Interrupted | Operator => false,
        }
    }

    /// Returns the stable name used in status output.
    pub fn name(self) -> &'static str {
        match self {
            ResyncWhy::Joined => "joined",
            ResyncWhy::FellOut => "fell_out",
            ResyncWhy::Interrupted => "interrupted",
            ResyncWhy::ViewsDiffered => "views_differed",
            ResyncWhy::OriginDied => "origin_died",
            ResyncWhy::RoomReturned => "room_returned",
            ResyncWhy::Paused => "paused",
            ResyncWhy::CutOff => "cut_off",
            ResyncWhy::Operator => "operator",
        }
    }
}

/// A message from the receiver of batches to their sender. These messages have their own stream, so they
/// never queue behind session data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Back {
    /// All the receiver's shards have applied this batch and all earlier batches of the stream.
    Ack {
        /// The batch's stream, which is the index of the shard that sent it.
        stream: u16,
        /// Batch number.
        number: u64,
    },
    /// The receiver had no capacity for some of the sender's sessions.
    NoRoom,
    /// A shard of the receiver that reported `NoRoom` has since applied a resync and had capacity for all its
    /// sessions.
    Room,
    /// The receiver requests a resync.
    Wants { why: ResyncWhy },
}

impl Back {
    /// Encodes the message as a frame, including the header.
    pub fn frame(&self) -> Vec<u8> {
        let body = bincode::encode_to_vec(self, config()).expect("the type has a known shape");
        [&envelope(FrameKind::Back, body.len())[..], &body].concat()
    }

    /// Decodes the body of a [`FrameKind::Back`] frame. Fails if the message is invalid or followed by extra
    /// bytes.
    pub fn read(body: &[u8]) -> Result<Back, FrameError> {
        let (back, used) = bincode::decode_from_slice(body, config())?;
        if used == body.len() { Ok(back) } else { Err(FrameError::Left(body.len() - used)) }
    }
}

pub(super) fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_fixed_int_encoding().with_limit::<BODY_BYTES_MAX>()
}

/// The kind of policy object that a name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum NameKind {
    Zone = 0,
    Rule = 1,
    Application = 2,
}

impl NameKind {
    pub(super) const ALL: [NameKind; 3] = [NameKind::Zone, NameKind::Rule, NameKind::Application];
}

/// An item of a batch, in its wire representation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum WireItem<'a> {
    /// Binds `number` to this name on this stream, until a later item redefines the number.
    Name {
        kind: u8,
        number: u32,
        text: &'a str,
    },
    Copy4(CopyRecord<[u8; 4]>),
    Copy6(CopyRecord<[u8; 16]>),
    End4(EndRecord<[u8; 4]>),
    End6(EndRecord<[u8; 16]>),
    ResyncBegin {
        number: u64,
        view: u64,
    },
    ResyncEnd {
        number: u64,
        view: u64,
    },
    Ask {
        number: u64,
        questions: Vec<QuestionRecord>,
    },
    Answered {
        shard: u16,
        number: u64,
        count: u32,
    },
    /// A data connection that a control session has announced (ALG gate). Since format 1.
    Gate(GateRecord),
    /// The idle timeout that the preceding session keeps from an earlier policy. Since format 1.
    KeptTimeout(KeptRecord),
    /// Marks the batch as urgent: the receiver should apply and acknowledge it immediately. Since format 1.
    /// In format 0, every batch is treated this way.
    Awaited,
    /// An unknown item from a later release, which is skipped.
    Later,
}

/// Wire tags of the item types.
mod tag {
    pub(super) const NAME: u8 = 1;
    pub(super) const COPY4: u8 = 2;
    pub(super) const COPY6: u8 = 3;
    pub(super) const END4: u8 = 4;
    pub(super) const END6: u8 = 5;
    pub(super) const RESYNC_BEGIN: u8 = 6;
    pub(super) const RESYNC_END: u8 = 7;
    pub(super) const ASK: u8 = 8;
    pub(super) const ANSWERED: u8 = 9;
    pub(super) const GATE: u8 = 129;
    pub(super) const KEPT_TIMEOUT: u8 = 130;
    pub(super) const AWAITED: u8 = 131;
    /// Items with this tag or a higher one have a 16-bit length before their content.
    pub(super) const WITH_LENGTH: u8 = 128;
}

impl WireItem<'_> {
    /// Appends the encoded item to `to`.
    pub(super) fn write(&self, to: &mut Vec<u8>) {
        match self {
            WireItem::Name { kind, number, text } => put(to, &(tag::NAME, *kind, *number, *text)),
            WireItem::Copy4(copy) => copy.write(tag::COPY4, to),
            WireItem::Copy6(copy) => copy.write(tag::COPY6, to),
            WireItem::End4(end) => end.write(tag::END4, to),
            WireItem::End6(end) => end.write(tag::END6, to),
            WireItem::ResyncBegin { number, view } => put(to, &(tag::RESYNC_BEGIN, *number, *view)),
            WireItem::ResyncEnd { number, view } => put(to, &(tag::RESYNC_END, *number, *view)),
            WireItem::Ask { number, questions } => {
                put(to, &(tag::ASK, *number, questions.len() as u32));
                questions.iter().for_each(|question| to.extend_from_slice(question.as_bytes()));
            }
            WireItem::Answered { shard, number, count } => put(to, &(tag::ANSWERED, *shard, *number, *count)),
            WireItem::Gate(gate) => {
                put(to, &(tag::GATE, size_of::<GateRecord>() as u16));
                to.extend_from_slice(gate.as_bytes());
            }
            WireItem::KeptTimeout(kept) => {
                put(to, &(tag::KEPT_TIMEOUT, size_of::<KeptRecord>() as u16));
                to.extend_from_slice(kept.as_bytes());
            }
            WireItem::Awaited => put(to, &(tag::AWAITED, 0_u16)),
            WireItem::Later => put(to, &(tag::WITH_LENGTH, 0_u16)),
        }
    }
}

fn put<T: Encode>(to: &mut Vec<u8>, value: &T) {
    // Writing these types to a `Vec` cannot fail.
    let _ = bincode::encode_into_std_write(value, to, config());
}

/// Decodes the item at the front of `bytes` and advances the slice past it.
pub(super) fn read_item<'a>(bytes: &mut &'a [u8]) -> Result<WireItem<'a>, FrameError> {
    let (tag, rest) = bytes.split_first().ok_or(FrameError::Short)?;
    *bytes = rest;
    Ok(match *tag {
        tag::NAME => {
            let (kind, number) = take(bytes)?;
            let (text, used) = bincode::borrow_decode_from_slice::<&str, _>(bytes, config())?;
            *bytes = &bytes[used..];
            WireItem::Name { kind, number, text }
        }
        tag::COPY4 => WireItem::Copy4(CopyRecord::read(bytes)?),
        tag::COPY6 => WireItem::Copy6(CopyRecord::read(bytes)?),
        tag::END4 => WireItem::End4(block(bytes)?),
        tag::END6 => WireItem::End6(block(bytes)?),
        tag::RESYNC_BEGIN => {
            let (number, view) = take(bytes)?;
            WireItem::ResyncBegin { number, view }
        }
        tag::RESYNC_END => {
            let (number, view) = take(bytes)?;
            WireItem::ResyncEnd { number, view }
        }
        tag::ASK => {
            let (number, count): (_, u32) = take(bytes)?;
            // `count` is untrusted: decoding stops with an error when the input runs out.
            let questions = (0..count).map(|_| block(bytes)).collect::<Result<_, _>>()?;
            WireItem::Ask { number, questions }
        }
        tag::ANSWERED => {
            let (shard, number, count) = take(bytes)?;
            WireItem::Answered { shard, number, count }
        }
        tag::WITH_LENGTH.. => {
            let length: u16 = take(bytes)?;
            let (mut content, rest) = bytes.split_at_checked(length.into()).ok_or(FrameError::Short)?;
            *bytes = rest;
            match *tag {
                // Ignore trailing bytes, because a later release may append fields.
                tag::GATE => WireItem::Gate(block(&mut content)?),
                tag::KEPT_TIMEOUT => WireItem::KeptTimeout(block(&mut content)?),
                tag::AWAITED => WireItem::Awaited,
                _ => WireItem::Later,
            }
        }
        other => return Err(FrameError::Item(other)),
    })
}

/// Decodes a bincode value at the front of `bytes` and advances the slice past it.
pub(super) fn take<T: Decode<()>>(bytes: &mut &[u8]) -> Result<T, FrameError> {
    let (value, used) = bincode::decode_from_slice(bytes, config())?;
    *bytes = &bytes[used..];
    Ok(value)
}
