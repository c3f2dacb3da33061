//! The messages with which two nodes compare their session tables.

use bincode::{Decode, Encode};
use tidegate_dataplane::session::replica::SessionSummary;

/// The range of the base-2 logarithm of the number of digest buckets.
pub(super) const BUCKET_BITS_RANGE: std::ops::RangeInclusive<u8> = 6..=16;

/// A batch item of the background comparison.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ComparisonMessage {
    /// A step of the round with this number.
    Round(u64, RoundStep),
    /// Individual sessions. Each is delivered to the shard of its tuple.
    Sessions(RepairStep, Vec<SessionSummary>),
}

/// The steps in which two nodes find the buckets that differ.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum RoundStep {
    /// Asks every shard for the digests of `1 << bucket_bits` buckets.
    Start { bucket_bits: u8 },
    /// Consecutive digests of the sending shard. Delivered to shard 0 only.
    Digests { first_bucket: u32, digests: Vec<u16> },
    /// Asks every shard to list its sessions in the buckets of this bitmap.
    List { differing_buckets: Vec<u64> },
    /// The sending shard has listed all those sessions.
    Listed,
}

/// The steps in which two nodes confirm and repair the difference in one session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum RepairStep {
    /// The sender has the sessions.
    Present,
    /// The sender lacks the sessions, or some of their flags. An update may still be in flight.
    Missing,
    /// The sender still has the sessions, some time after they were reported as missing.
    StillPresent,
    /// The sender still lacks the sessions, and asks for their records.
    Requested,
    /// The sender still lacks the sessions, but cannot take them now.
    Declined,
}
