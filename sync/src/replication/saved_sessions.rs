//! The file in which a node keeps its sessions across a restart: a header, the frames of a replication
//! stream, and a checksum of both.

use super::batch_reader::{BatchReadError, BatchReader, BatchReaderConfig, NameTable};
use super::batch_writer::{BatchWriter, FULL_BATCH_BYTES};
use super::frame::{FrameError, parse_header};
use super::shard::ReceivedBatchItem;
use crate::format::Format;
use siphasher::sip::SipHasher13;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::replica::SessionRecord;
use tidegate_dataplane::time::Now;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes};

const MAGIC: [u8; 8] = *b"TGSESSNS";
const CHECKSUM_BYTES: usize = 8;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    format: U16,
    incarnation: U32,
    saved_at_unix_ms: U64,
}

#[derive(Debug, thiserror::Error)]
pub enum SavedSessionsError {
    #[error("the file is damaged")]
    Damaged,
    #[error("a newer release wrote the file")]
    NewerFormat,
    #[error("the clock has been set back, so the downtime is unknown")]
    ClockSetBack,
}

/// Builds the contents of the file.
pub struct SessionFileWriter {
    bytes: Vec<u8>,
    batch: BatchWriter,
}

/// The format in the file's header. Raise it only if the contents change, because a release refuses a file of a
/// later format, and the sessions would not survive a downgrade.
const WRITTEN_FORMAT: Format = Format(8);

impl SessionFileWriter {
    pub fn new(incarnation: u32, now_unix_ms: u64) -> SessionFileWriter {
        let header = Header {
            magic: MAGIC,
            format: WRITTEN_FORMAT.0.into(),
            incarnation: incarnation.into(),
            saved_at_unix_ms: now_unix_ms.into(),
        };
        SessionFileWriter { bytes: header.as_bytes().to_vec(), batch: BatchWriter::new(FULL_BATCH_BYTES) }
    }

    pub fn add(&mut self, record: &SessionRecord, names: &NameRegistry) {
        // The file has no dormant marks, because every restored session is dormant.
        self.batch.add_session(&SessionRecord { is_dormant: false, ..*record }, names);
        if self.batch.len() >= FULL_BATCH_BYTES {
            self.finish_batch();
        }
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.finish_batch();
        self.bytes.extend(checksum(&self.bytes));
        self.bytes
    }

    fn finish_batch(&mut self) {
        if let Some((_, frame)) = self.batch.finish(Now(0)) {
            self.bytes.extend_from_slice(&frame);
        }
    }
}

/// The contents of an intact file.
pub struct SavedSessions {
    bytes: Vec<u8>,
    next_frame_offset: usize,
    reader: BatchReader,
    /// The number of sessions that `next_batch` has returned.
    pub read_count: usize,
    /// The time between saving and opening the file.
    pub downtime_ms: u64,
    /// The incarnation that saved the sessions. Later ones must be higher, so that no session ID repeats.
    pub incarnation: u32,
}

impl SavedSessions {
    pub fn open(mut bytes: Vec<u8>, now_unix_ms: u64) -> Result<SavedSessions, SavedSessionsError> {
        let stored_checksum: Vec<u8> = bytes.split_off(bytes.len().saturating_sub(CHECKSUM_BYTES));
        let (header, _) = Header::read_from_prefix(&bytes).map_err(|_| SavedSessionsError::Damaged)?;
        if header.magic != MAGIC || stored_checksum != checksum(&bytes) {
            return Err(SavedSessionsError::Damaged);
        }
        if header.format.get() > Format::NEWEST.0 {
            return Err(SavedSessionsError::NewerFormat);
        }
        let downtime_ms: u64 =
            now_unix_ms.checked_sub(header.saved_at_unix_ms.get()).ok_or(SavedSessionsError::ClockSetBack)?;
        // With no uptime and an incarnation that never existed, every age is plausible.
        let nobody = NodeIncarnation { node: 0, incarnation: 0 };
        let reader = BatchReader::new(BatchReaderConfig {
            sender: nobody,
            local_incarnation: nobody,
            stream_index: 0,
            local_shard_count: 1,
            sender_uptime_ms: 0,
            link_up_at: Now(0),
            max_records_per_s: u32::MAX,
        });
        let (next_frame_offset, incarnation) = (size_of::<Header>(), header.incarnation.get());
        Ok(SavedSessions { bytes, next_frame_offset, reader, read_count: 0, downtime_ms, incarnation })
    }

    /// Returns the next few hundred sessions, or `None` at the end. Their ages and idle times include the
    /// downtime and the uptime `now`.
    pub fn next_batch(
        &mut self,
        names: &mut dyn NameTable,
        now: Now,
    ) -> Result<Option<Vec<SessionRecord>>, BatchReadError> {
        let Some((header, rest)) = self.bytes[self.next_frame_offset..].split_first_chunk() else {
            return Ok(None);
        };
        let body: &[u8] = rest.get(..parse_header(header)?.1).ok_or(FrameError::Truncated)?;
        self.next_frame_offset += header.len() + body.len();
        let (elapsed_ms, mut records) = (self.downtime_ms + now.0, Vec::new());
        for item in
            self.reader.decode_batch(body, Now(0), names, &|_| 0)?.items_by_shard.into_iter().flatten()
        {
            let ReceivedBatchItem::Session(mut record) = item else { continue };
            let idle_ms: u64 = u64::from(record.idle_ms) + elapsed_ms;
            record.idle_ms = idle_ms.min(u64::from(TIMEOUT_S_MAX + 1) * 1000) as u32;
            record.age_ms += elapsed_ms;
            records.push(record);
        }
        self.read_count += records.len();
        Ok(Some(records))
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    SipHasher13::new().hash(bytes).to_le_bytes()
}
