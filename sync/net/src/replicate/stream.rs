//! Framing of record batches and acknowledgements on QUIC streams.
//!
//! | Stream | Header | Contents |
//! |---|---|---|
//! | Records: opened by the client, one per worker | `R`, version, stream number (2 bytes) | Batches, each with a 4-byte length prefix |
//! | Acknowledgements: opened by the server | `B`, version, 0, 0 | Messages, each with a 4-byte length prefix |
//!
//! Batches are opaque to this module. Input is untrusted: every length has a limit, and each stream buffers
//! only one message.

use super::counters::PeerCounters;
use super::wiring::{BACK_BYTES_MAX, BATCH_BYTES_MAX, Intake};
use crate::member::counters::count;
use crate::quic::frame::MessageError;
use bytes::{Bytes, BytesMut};
use quinn::{Connection, ReadExactError, RecvStream, SendStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;
use tokio::time::timeout;

const VERSION: u8 = 1;
/// Maximum number of messages combined into one write.
const TOGETHER: usize = 32;
/// Timeout for reading the header of a newly accepted stream.
const BEGIN: Duration = Duration::from_secs(5);

/// The reason that a stream ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamEnd {
    /// The connection ended, or the peer closed the stream.
    #[error("{0}")]
    Closed(String),
    /// The peer violated the protocol.
    #[error("{0}")]
    Violation(String),
}

impl From<MessageError> for StreamEnd {
    fn from(error: MessageError) -> Self {
        match error.is_violation() {
            true => StreamEnd::Violation(error.to_string()),
            false => StreamEnd::Closed(error.to_string()),
        }
    }
}

fn closed(error: impl std::fmt::Display) -> StreamEnd {
    StreamEnd::Closed(error.to_string())
}

/// Counts the messages and bytes on one kind of stream.
pub(super) struct Meter {
    counters: Arc<PeerCounters>,
    of: fn(&PeerCounters) -> (&AtomicU64, Option<&AtomicU64>),
}

impl Meter {
    pub(super) fn batches_out(counters: &Arc<PeerCounters>) -> Self {
        Meter { counters: counters.clone(), of: |c| (&c.batches_sent, Some(&c.bytes_sent)) }
    }

    pub(super) fn batches_in(counters: &Arc<PeerCounters>) -> Self {
        Meter { counters: counters.clone(), of: |c| (&c.batches_received, Some(&c.bytes_received)) }
    }

    pub(super) fn backs_out(counters: &Arc<PeerCounters>) -> Self {
        Meter { counters: counters.clone(), of: |c| (&c.backs_sent, None) }
    }

    pub(super) fn backs_in(counters: &Arc<PeerCounters>) -> Self {
        Meter { counters: counters.clone(), of: |c| (&c.backs_received, None) }
    }

    fn note(&self, length: usize) {
        let (messages, bytes) = (self.of)(&self.counters);
        count(messages);
        if let Some(bytes) = bytes {
            bytes.fetch_add(length as u64, Relaxed);
        }
    }
}

/// The purpose of a stream.
#[derive(Clone, Copy)]
pub(super) enum Use {
    /// Session records from the worker with this index.
    Records(u16),
    /// Acknowledgements.
    Back,
}

impl Use {
    fn head(self) -> [u8; 4] {
        match self {
            Use::Records(number) => {
                let [low, high] = number.to_le_bytes();
                [b'R', VERSION, low, high]
            }
            Use::Back => [b'B', VERSION, 0, 0],
        }
    }

    fn longest(self) -> usize {
        match self {
            Use::Records(_) => BATCH_BYTES_MAX,
            Use::Back => BACK_BYTES_MAX,
        }
    }
}

/// Opens a stream and writes the messages from `queue` to it until the connection ends. Empty and oversized
/// messages are counted and discarded.
pub(super) async fn write(
    connection: Connection,
    what: Use,
    mut queue: Receiver<Vec<u8>>,
    meter: Meter,
) -> Result<(), StreamEnd> {
    let mut stream = connection.open_uni().await.map_err(closed)?;
    // Send the header now, so that the peer learns of the stream before the first batch.
    stream.write_all(&what.head()).await.map_err(closed)?;
    let mut together: Vec<Vec<u8>> = Vec::with_capacity(TOGETHER);
    let mut chunks: Vec<Bytes> = Vec::with_capacity(2 * TOGETHER);
    while queue.recv_many(&mut together, TOGETHER).await > 0 {
        for message in together.drain(..) {
            if message.is_empty() || message.len() > what.longest() {
                count(&meter.counters.swallowed);
                continue;
            }
            meter.note(message.len());
            chunks.push(Bytes::copy_from_slice(&(message.len() as u32).to_le_bytes()));
            chunks.push(Bytes::from(message));
        }
        write_chunks(&mut stream, &mut chunks).await?;
    }
    // The queue's sender is gone, but the link is still up. Keep the stream open, because closing it would
    // end the link.
    std::future::pending().await
}

async fn write_chunks(stream: &mut SendStream, chunks: &mut Vec<Bytes>) -> Result<(), StreamEnd> {
    stream.write_all_chunks(chunks).await.map_err(closed)?;
    chunks.clear();
    Ok(())
}

/// Accepts the peer's record streams, one per worker, and reads them until the connection ends.
pub(super) async fn read_records(
    connection: Connection,
    intakes: Vec<Box<dyn Intake>>,
    counters: Arc<PeerCounters>,
) -> Result<(), StreamEnd> {
    let mut intakes: Vec<Option<Box<dyn Intake>>> = intakes.into_iter().map(Some).collect();
    let mut readers = JoinSet::new();
    loop {
        tokio::select! {
            stream = connection.accept_uni() => {
                let mut stream = stream.map_err(closed)?;
                let number = usize::from(records_head(&mut stream).await?);
                let Some(intake) = intakes.get_mut(number).and_then(Option::take) else {
                    return Err(StreamEnd::Violation(format!(
                        "the peer sent an invalid QUIC stream number ({number})"
                    )));
                };
                readers.spawn(read(stream, Use::Records(0), intake, Meter::batches_in(&counters)));
            }
            Some(ended) = readers.join_next() => {
                ended.map_err(closed)??;
            }
        }
    }
}

async fn records_head(stream: &mut RecvStream) -> Result<u16, StreamEnd> {
    match head(stream).await? {
        [b'R', VERSION, low, high] => Ok(u16::from_le_bytes([low, high])),
        other => Err(StreamEnd::Violation(format!("invalid header {other:?} on a replication stream"))),
    }
}

async fn head(stream: &mut RecvStream) -> Result<[u8; 4], StreamEnd> {
    let mut head = [0; 4];
    match timeout(BEGIN, stream.read_exact(&mut head)).await {
        Ok(read) => read.map_err(MessageError::from)?,
        Err(_) => {
            return Err(StreamEnd::Violation(
                "the peer did not finish setting up the link in time".to_owned(),
            ));
        }
    }
    Ok(head)
}

/// Accepts the peer's acknowledgement stream and reads it until the connection ends.
pub(super) async fn read_back(
    connection: Connection,
    intake: Box<dyn Intake>,
    counters: Arc<PeerCounters>,
) -> Result<(), StreamEnd> {
    let mut stream = connection.accept_uni().await.map_err(closed)?;
    match head(&mut stream).await? {
        [b'B', VERSION, 0, 0] => read(stream, Use::Back, intake, Meter::backs_in(&counters)).await,
        _ => Err(StreamEnd::Violation("the peer sent a malformed reply".to_owned())),
    }
}

/// Reads messages and passes them to `intake` one at a time. Nothing is read while `intake` is busy, which
/// provides backpressure.
async fn read(
    mut stream: RecvStream,
    what: Use,
    mut intake: Box<dyn Intake>,
    meter: Meter,
) -> Result<(), StreamEnd> {
    let mut room = BytesMut::new();
    loop {
        let mut length = [0; 4];
        match stream.read_exact(&mut length).await {
            Ok(()) => {}
            Err(ReadExactError::FinishedEarly(_)) => {
                return Err(closed("the peer closed a replication stream"));
            }
            Err(ReadExactError::ReadError(error)) => return Err(closed(error)),
        }
        let length = u32::from_le_bytes(length) as usize;
        if length == 0 || length > what.longest() {
            let limit = what.longest();
            return Err(StreamEnd::Violation(format!(
                "invalid replication message length of {length} bytes: expected 1 to {limit}"
            )));
        }
        let message = read_into(&mut room, &mut stream, length).await?;
        meter.note(length);
        intake.take(message).await.map_err(StreamEnd::Violation)?;
    }
}

/// Reads a message of `length` bytes, reusing the previous message's buffer if that message has been dropped.
/// Each read consumes all of the message's data that has arrived.
async fn read_into(room: &mut BytesMut, stream: &mut RecvStream, length: usize) -> Result<Bytes, StreamEnd> {
    room.reserve(length);
    let mut rest = stream.take(length as u64);
    while room.len() < length {
        if rest.read_buf(room).await.map_err(closed)? == 0 {
            return Err(MessageError::Short.into());
        }
    }
    Ok(room.split().freeze())
}
