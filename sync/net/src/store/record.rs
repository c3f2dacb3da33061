//! The record format of the Raft store. Each record has a checksum over its type, key and data, because redb
//! does not verify the data that it reads.

use serde::{Deserialize, Serialize};
use tidegate_sync::cluster::StoreId;
use tidegate_sync::raft::StoreError;

/// The type of a record. It is included in the checksum, so that records of different types cannot be
/// confused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StoreRecordKind {
    /// The single [`StoreState`] record.
    State = 1,
    /// A log entry, keyed by its index.
    Entry = 2,
    /// A snapshot chunk, keyed by its position, starting at 0.
    SnapshotChunk = 3,
    /// A commit marker in the file header.
    CommitMarker = 4,
}

impl StoreRecordKind {
    fn name(self) -> &'static str {
        match self {
            StoreRecordKind::State => "the state record",
            StoreRecordKind::Entry => "log entry",
            StoreRecordKind::SnapshotChunk => "snapshot chunk",
            StoreRecordKind::CommitMarker => "the commit marker",
        }
    }
}

pub(super) fn checksum(kind: StoreRecordKind, key: u64, parts: &[&[u8]]) -> [u8; 4] {
    let start = crc32c::crc32c_append(crc32c::crc32c(&[kind as u8]), &key.to_le_bytes());
    parts.iter().fold(start, |sum, part| crc32c::crc32c_append(sum, part)).to_le_bytes()
}

/// Returns `bytes` prefixed with the record's checksum.
pub(super) fn prepend_checksum(kind: StoreRecordKind, key: u64, bytes: &[u8]) -> Vec<u8> {
    [&checksum(kind, key, &[bytes])[..], bytes].concat()
}

/// Verifies a record's checksum and returns its data.
pub(super) fn verify_checksum(kind: StoreRecordKind, key: u64, record: &[u8]) -> Result<&[u8], StoreError> {
    let corruption_error = || match kind {
        StoreRecordKind::Entry | StoreRecordKind::SnapshotChunk => {
            StoreError::Corrupt(format!("{} {key} is damaged", kind.name()))
        }
        StoreRecordKind::State | StoreRecordKind::CommitMarker => {
            StoreError::Corrupt(format!("{} is damaged", kind.name()))
        }
    };
    let (sum, bytes) = record.split_first_chunk::<4>().ok_or_else(corruption_error)?;
    if *sum == checksum(kind, key, &[bytes]) { Ok(bytes) } else { Err(corruption_error()) }
}

/// Maximum size of the state record, in bytes. The record holds only a few numbers and the member IDs.
pub(super) const MAX_STATE_RECORD_BYTES: usize = 64 << 10;
/// Size of a snapshot chunk, in bytes. With its overhead, a chunk just fits in one redb page, whose size is a
/// power of two.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 60 << 10;

/// All stored state other than the entries and the snapshot data. Every transaction rewrites this record, so
/// that missing data shows up as an inconsistency.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoreState {
    /// The store that this record belongs to.
    pub(super) store: Option<StoreId>,
    /// The sequence number of the transaction.
    pub(super) transaction_seq: u64,
    pub(super) term: u64,
    pub(super) voted_for: u64,
    pub(super) commit_index: u64,
    pub(super) snapshot: SnapshotInfo,
    /// Index and term of the last entry, or of the snapshot if there are no entries.
    pub(super) last_index_and_term: (u64, u64),
}

/// Metadata of the latest snapshot. All fields are zero or empty if there is none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct SnapshotInfo {
    pub(super) index: u64,
    pub(super) term: u64,
    /// The Raft configuration, as an encoded raft-rs `ConfState`.
    pub(super) conf_state: Vec<u8>,
    /// Size of the snapshot data, in bytes.
    pub(super) size_bytes: u64,
}

impl SnapshotInfo {
    /// Returns the number of chunks in which the snapshot data is stored.
    pub(super) fn chunk_count(&self) -> u64 {
        self.size_bytes.div_ceil(SNAPSHOT_CHUNK_BYTES as u64)
    }
}
