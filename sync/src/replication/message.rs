//! Wire format of replication messages: a frame header (version, type, length), then bincode with fixed-width
//! integers and a size limit.
//!
//! A batch consists of its number, its send time, and items up to the end of the frame. Nearly all items are
//! session records and deletions. These use fixed layouts (`super::record`), because bincode takes several
//! times as long for that many fields.
//!
//! An item with a tag of 128 or above has a length field, so that a receiver can skip it if the tag is
//! unknown. Later releases add optional items in this range. A receiver must never skip a session, so a new
//! layout of the session record has a tag below 128 and is sent only in a cluster format ([`crate::format`]) that
//! includes the layout.
//!
//! Each name is sent once per stream, before its first use, and is then referred to by number. This module
//! checks only the syntax. [`super::BatchReader`] validates the contents.

use super::comparison_message::{RepairStep, RoundStep};
use super::frame::{FrameError, FrameKind, MAX_BODY_BYTES, encode_header};
use super::record::{
    WireClaim, WireDeletion, WireIdleQuery, WirePinhole, WireRetainedTimeout, WireSession, WireSummary,
    read_record,
};
use super::supplement::WireSupplement;
use bincode::{Decode, Encode};
use strum::VariantArray;
use zerocopy::IntoBytes;

/// Maximum length of a name. A rule's name consists of three policy names and two slashes.
pub const MAX_NAME_BYTES: usize = 255;
/// Maximum number of sessions in one `WireBatchItem::IdleQueries` or `WireBatchItem::ComparedSessions`.
pub const MAX_IDLE_QUERIES_PER_REQUEST: usize = 256;

/// The reason for a resync. Each variant states which side detects the need: the sender of the sessions, or
/// their receiver.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Encode,
    Decode,
    serde::Serialize,
    VariantArray,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ResyncReason {
    /// Sender: this is the first link to the peer's incarnation, or the link was down for too long.
    Joined,
    /// Sender: the peer fell so far behind that the change log overwrote entries before they were sent.
    #[strum(serialize = "fell_out")]
    LogOverrun,
    /// Sender: the link broke during a resync.
    #[strum(serialize = "interrupted")]
    PreviousResyncInterrupted,
    /// Receiver: the two nodes disagreed on which nodes are in sync, so stale sessions could not be removed.
    #[strum(serialize = "views_differed")]
    InSyncViewsDiffered,
    /// Receiver: new sessions that this peer relayed were rejected, because the node that created them was
    /// alive and should have sent them itself. That node has since died. Also used if a node failed before
    /// it had completed its resync, and this peer has inherited some of its sessions.
    #[strum(serialize = "origin_died")]
    SessionOriginNodeDied,
    /// Receiver: the table had no capacity for some of the peer's sessions, and now has capacity again.
    #[strum(serialize = "room_returned")]
    CapacityRestored,
    /// Receiver: the node stalled and was declared dead in the meantime.
    #[strum(serialize = "paused")]
    Stalled,
    /// Receiver: the node was on the minority side of a partition.
    #[strum(serialize = "cut_off")]
    Partitioned,
    /// An operator ran `sync resync`.
    Operator,
}

impl ResyncReason {
    pub const ALL: [ResyncReason; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns true if this node is missing records and must request the resync from the peer
    /// ([`ReceiverFeedback::ResyncRequest`]). Returns false if this node must send the resync.
    pub fn requires_request_to_peer(self) -> bool {
        use ResyncReason::*;
        match self {
            InSyncViewsDiffered | SessionOriginNodeDied | CapacityRestored | Stalled | Partitioned => true,
            Joined | LogOverrun | PreviousResyncInterrupted | Operator => false,
        }
    }
}

/// A message from the receiver of batches to their sender. These messages have their own stream, so they
/// never queue behind session data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum ReceiverFeedback {
    /// All the receiver's shards have applied this batch and all earlier batches of the stream.
    Ack {
        /// The batch's stream, which is the index of the shard that sent it.
        stream: u16,
        /// Batch number.
        number: u64,
    },
    /// The receiver had no capacity for some of the sender's sessions.
    TableFull,
    /// A shard of the receiver that reported `TableFull` has since applied a resync and had capacity for all
    /// its sessions.
    CapacityRestored,
    /// The receiver requests a resync.
    ResyncRequest { reason: ResyncReason },
}

impl ReceiverFeedback {
    /// Encodes the message as a frame, including the header.
    pub fn to_frame(&self) -> Vec<u8> {
        let body = bincode::encode_to_vec(self, bincode_config()).expect("the type has a known shape");
        [&encode_header(FrameKind::Feedback, body.len())[..], &body].concat()
    }

    /// Decodes the body of a [`FrameKind::Feedback`] frame. Fails if the message is invalid or followed by
    /// extra bytes.
    pub fn decode(body: &[u8]) -> Result<ReceiverFeedback, FrameError> {
        let (feedback, used) = bincode::decode_from_slice(body, bincode_config())?;
        if used == body.len() { Ok(feedback) } else { Err(FrameError::TrailingBytes(body.len() - used)) }
    }
}

pub(super) fn bincode_config() -> impl bincode::config::Config {
    bincode::config::standard().with_fixed_int_encoding().with_limit::<MAX_BODY_BYTES>()
}

/// The kind of policy object that a name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
#[repr(u8)]
pub(super) enum PolicyObjectKind {
    Zone = 0,
    Rule = 1,
    Application = 2,
}

impl PolicyObjectKind {
    pub(super) const ALL: [PolicyObjectKind; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

/// An item of a batch, in its wire representation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum WireBatchItem<'a> {
    /// Binds `number` to this name on this stream, until a later item redefines the number.
    Name {
        kind: u8,
        number: u32,
        text: &'a str,
    },
    SessionV4(WireSession<[u8; 4]>),
    SessionV6(WireSession<[u8; 16]>),
    DeletionV4(WireDeletion<[u8; 4]>),
    DeletionV6(WireDeletion<[u8; 16]>),
    ResyncBegin {
        number: u64,
        view_digest: u64,
    },
    ResyncEnd {
        number: u64,
        view_digest: u64,
    },
    IdleQueries {
        number: u64,
        queries: Vec<WireIdleQuery>,
    },
    QueriesAnswered {
        shard: u16,
        number: u64,
        count: u32,
    },
    /// A data connection that a control session has announced (ALG pinhole).
    Pinhole(WirePinhole),
    /// The idle timeout that the preceding session keeps from an earlier policy.
    RetainedTimeout(WireRetainedTimeout),
    /// Marks the batch as urgent: the receiver should apply and acknowledge it immediately.
    Urgent,
    /// A deletion with a claim. IPv4 addresses are IPv4-mapped.
    ClaimedDeletion(WireDeletion<[u8; 16]>, WireClaim),
    /// A step of the comparison round with this number.
    ComparisonRound(u64, RoundStep),
    /// Sessions that are being compared.
    ComparedSessions(RepairStep, Vec<WireSummary>),
    Supplement(WireSupplement),
    /// An unknown item from a later release, which is skipped.
    Unknown,
}

/// Wire tags of the item types.
mod tag {
    pub(super) const NAME_DICTIONARY_ENTRY: u8 = 1;
    pub(super) const SESSION_V4: u8 = 2;
    pub(super) const SESSION_V6: u8 = 3;
    pub(super) const DELETION_V4: u8 = 4;
    pub(super) const DELETION_V6: u8 = 5;
    pub(super) const RESYNC_BEGIN: u8 = 6;
    pub(super) const RESYNC_END: u8 = 7;
    pub(super) const IDLE_QUERIES: u8 = 8;
    pub(super) const QUERIES_ANSWERED: u8 = 9;
    /// A session record that ends with the session's uplink.
    pub(super) const PINNED_SESSION_V4: u8 = 10;
    pub(super) const PINNED_SESSION_V6: u8 = 11;
    pub(super) const PINHOLE: u8 = 129;
    pub(super) const RETAINED_TIMEOUT: u8 = 130;
    pub(super) const URGENT: u8 = 131;
    pub(super) const CLAIMED_DELETION: u8 = 132;
    pub(super) const COMPARISON_ROUND: u8 = 133;
    pub(super) const COMPARED_SESSIONS: u8 = 134;
    pub(super) const SUPPLEMENT: u8 = 135;
    /// Items with this tag or a higher one have a 16-bit length before their content.
    pub(super) const FIRST_LENGTH_PREFIXED_TAG: u8 = 128;
}

impl WireBatchItem<'_> {
    /// Appends the encoded item to `buffer`.
    pub(super) fn write(&self, buffer: &mut Vec<u8>) {
        match self {
            WireBatchItem::Name { kind, number, text } => {
                write_value(buffer, &(tag::NAME_DICTIONARY_ENTRY, *kind, *number, *text))
            }
            WireBatchItem::SessionV4(session) if session.uplink.is_some() => {
                session.write(tag::PINNED_SESSION_V4, buffer)
            }
            WireBatchItem::SessionV4(session) => session.write(tag::SESSION_V4, buffer),
            WireBatchItem::SessionV6(session) if session.uplink.is_some() => {
                session.write(tag::PINNED_SESSION_V6, buffer)
            }
            WireBatchItem::SessionV6(session) => session.write(tag::SESSION_V6, buffer),
            WireBatchItem::DeletionV4(deletion) => deletion.write(tag::DELETION_V4, buffer),
            WireBatchItem::DeletionV6(deletion) => deletion.write(tag::DELETION_V6, buffer),
            WireBatchItem::ResyncBegin { number, view_digest } => {
                write_value(buffer, &(tag::RESYNC_BEGIN, *number, *view_digest))
            }
            WireBatchItem::ResyncEnd { number, view_digest } => {
                write_value(buffer, &(tag::RESYNC_END, *number, *view_digest))
            }
            WireBatchItem::IdleQueries { number, queries } => {
                write_value(buffer, &(tag::IDLE_QUERIES, *number, queries.len() as u32));
                queries.iter().for_each(|query| buffer.extend_from_slice(query.as_bytes()));
            }
            WireBatchItem::QueriesAnswered { shard, number, count } => {
                write_value(buffer, &(tag::QUERIES_ANSWERED, *shard, *number, *count))
            }
            WireBatchItem::Pinhole(pinhole) => {
                write_with_length(buffer, tag::PINHOLE, &(), &[pinhole.as_bytes()])
            }
            WireBatchItem::RetainedTimeout(retained) => {
                write_with_length(buffer, tag::RETAINED_TIMEOUT, &(), &[retained.as_bytes()])
            }
            WireBatchItem::ClaimedDeletion(deletion, claim) => write_with_length(
                buffer,
                tag::CLAIMED_DELETION,
                &(),
                &[deletion.as_bytes(), claim.as_bytes()],
            ),
            WireBatchItem::ComparisonRound(number, step) => {
                write_with_length(buffer, tag::COMPARISON_ROUND, &(number, step), &[])
            }
            WireBatchItem::ComparedSessions(step, sessions) => write_with_length(
                buffer,
                tag::COMPARED_SESSIONS,
                &(step, sessions.len() as u16),
                &[sessions.as_bytes()],
            ),
            WireBatchItem::Supplement(supplement) => {
                write_with_length(buffer, tag::SUPPLEMENT, supplement, &[])
            }
            WireBatchItem::Urgent => write_value(buffer, &(tag::URGENT, 0_u16)),
            WireBatchItem::Unknown => write_value(buffer, &(tag::FIRST_LENGTH_PREFIXED_TAG, 0_u16)),
        }
    }
}

/// Appends a length-prefixed item that consists of a bincode value and fixed-layout records.
fn write_with_length<T: Encode>(buffer: &mut Vec<u8>, tag: u8, value: &T, records: &[&[u8]]) {
    buffer.extend_from_slice(&[tag, 0, 0]);
    let start: usize = buffer.len();
    write_value(buffer, value);
    records.iter().for_each(|record| buffer.extend_from_slice(record));
    let length = (buffer.len() - start) as u16;
    buffer[start - 2..start].copy_from_slice(&length.to_le_bytes());
}

fn write_value<T: Encode>(buffer: &mut Vec<u8>, value: &T) {
    // Writing these types to a `Vec` cannot fail.
    let _ = bincode::encode_into_std_write(value, buffer, bincode_config());
}

/// Decodes the item at the front of `bytes` and advances the slice past it.
pub(super) fn read_item<'a>(bytes: &mut &'a [u8]) -> Result<WireBatchItem<'a>, FrameError> {
    let (tag, rest) = bytes.split_first().ok_or(FrameError::Truncated)?;
    *bytes = rest;
    Ok(match *tag {
        tag::NAME_DICTIONARY_ENTRY => {
            let (kind, number) = read_value(bytes)?;
            let (text, used) = bincode::borrow_decode_from_slice::<&str, _>(bytes, bincode_config())?;
            *bytes = &bytes[used..];
            WireBatchItem::Name { kind, number, text }
        }
        tag::SESSION_V4 => WireBatchItem::SessionV4(WireSession::read(bytes, false)?),
        tag::PINNED_SESSION_V4 => WireBatchItem::SessionV4(WireSession::read(bytes, true)?),
        tag::SESSION_V6 => WireBatchItem::SessionV6(WireSession::read(bytes, false)?),
        tag::PINNED_SESSION_V6 => WireBatchItem::SessionV6(WireSession::read(bytes, true)?),
        tag::DELETION_V4 => WireBatchItem::DeletionV4(read_record(bytes)?),
        tag::DELETION_V6 => WireBatchItem::DeletionV6(read_record(bytes)?),
        tag::RESYNC_BEGIN => {
            let (number, view_digest) = read_value(bytes)?;
            WireBatchItem::ResyncBegin { number, view_digest }
        }
        tag::RESYNC_END => {
            let (number, view_digest) = read_value(bytes)?;
            WireBatchItem::ResyncEnd { number, view_digest }
        }
        tag::IDLE_QUERIES => {
            let (number, count): (_, u32) = read_value(bytes)?;
            // `count` is untrusted: decoding stops with an error when the input runs out.
            let queries = (0..count).map(|_| read_record(bytes)).collect::<Result<_, _>>()?;
            WireBatchItem::IdleQueries { number, queries }
        }
        tag::QUERIES_ANSWERED => {
            let (shard, number, count) = read_value(bytes)?;
            WireBatchItem::QueriesAnswered { shard, number, count }
        }
        tag::FIRST_LENGTH_PREFIXED_TAG.. => {
            let length: u16 = read_value(bytes)?;
            let (mut content, rest) = bytes.split_at_checked(length.into()).ok_or(FrameError::Truncated)?;
            *bytes = rest;
            match *tag {
                // Ignore trailing bytes, because a later release may append fields.
                tag::PINHOLE => WireBatchItem::Pinhole(read_record(&mut content)?),
                tag::RETAINED_TIMEOUT => WireBatchItem::RetainedTimeout(read_record(&mut content)?),
                tag::SUPPLEMENT => WireBatchItem::Supplement(read_value(&mut content)?),
                tag::URGENT => WireBatchItem::Urgent,
                tag::CLAIMED_DELETION => {
                    WireBatchItem::ClaimedDeletion(read_record(&mut content)?, read_record(&mut content)?)
                }
                tag::COMPARISON_ROUND => {
                    WireBatchItem::ComparisonRound(read_value(&mut content)?, read_value(&mut content)?)
                }
                tag::COMPARED_SESSIONS => {
                    let (step, count): (RepairStep, u16) = read_value(&mut content)?;
                    let sessions = (0..count).map(|_| read_record(&mut content)).collect::<Result<_, _>>()?;
                    WireBatchItem::ComparedSessions(step, sessions)
                }
                _ => WireBatchItem::Unknown,
            }
        }
        other => return Err(FrameError::UnknownItem(other)),
    })
}

/// Decodes a bincode value at the front of `bytes` and advances the slice past it.
pub(super) fn read_value<T: Decode<()>>(bytes: &mut &[u8]) -> Result<T, FrameError> {
    let (value, used) = bincode::decode_from_slice(bytes, bincode_config())?;
    *bytes = &bytes[used..];
    Ok(value)
}
