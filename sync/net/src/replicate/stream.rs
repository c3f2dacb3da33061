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
use super::interfaces::{FrameReceiver, MAX_ACK_BYTES, MAX_BATCH_BYTES};
use crate::member::counters::increment;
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

const STREAM_VERSION: u8 = 1;
/// Maximum number of messages combined into one write.
const MAX_MESSAGES_PER_WRITE: usize = 32;
/// Timeout for reading the header of a newly accepted stream.
const STREAM_HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason that a stream ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    /// The connection ended, or the peer closed the stream.
    #[error("{0}")]
    Closed(String),
    /// The peer violated the protocol.
    #[error("{0}")]
    Violation(String),
}

impl From<MessageError> for StreamError {
    fn from(error: MessageError) -> Self {
        match error.is_protocol_violation() {
            true => StreamError::Violation(error.to_string()),
            false => StreamError::Closed(error.to_string()),
        }
    }
}

fn stream_closed_error(error: impl std::fmt::Display) -> StreamError {
    StreamError::Closed(error.to_string())
}

/// The purpose of a stream.
#[derive(Clone, Copy)]
pub(super) enum StreamKind {
    /// Session records from the worker with this index.
    Records(u16),
    /// Acknowledgements.
    Acks,
}

impl StreamKind {
    fn encode_header(self) -> [u8; 4] {
        match self {
            StreamKind::Records(number) => {
                let [low, high] = number.to_le_bytes();
                [b'R', STREAM_VERSION, low, high]
            }
            StreamKind::Acks => [b'B', STREAM_VERSION, 0, 0],
        }
    }

    fn count_record_bytes(self, counter: &AtomicU64, bytes: usize) {
        if let StreamKind::Records(_) = self {
            counter.fetch_add(bytes as u64, Relaxed);
        }
    }

    fn max_message_bytes(self) -> usize {
        match self {
            StreamKind::Records(_) => MAX_BATCH_BYTES,
            StreamKind::Acks => MAX_ACK_BYTES,
        }
    }
}

/// Opens a stream and writes the messages from `queue` to it until the connection ends. Empty and oversized
/// messages are counted and discarded.
pub(super) async fn write_stream(
    connection: Connection,
    kind: StreamKind,
    mut queue: Receiver<Vec<u8>>,
    counters: Arc<PeerCounters>,
) -> Result<(), StreamError> {
    let mut stream = connection.open_uni().await.map_err(stream_closed_error)?;
    // Send the header now, so that the peer learns of the stream before the first batch.
    stream.write_all(&kind.encode_header()).await.map_err(stream_closed_error)?;
    let mut messages: Vec<Vec<u8>> = Vec::with_capacity(MAX_MESSAGES_PER_WRITE);
    let mut chunks: Vec<Bytes> = Vec::with_capacity(2 * MAX_MESSAGES_PER_WRITE);
    while queue.recv_many(&mut messages, MAX_MESSAGES_PER_WRITE).await > 0 {
        for message in messages.drain(..) {
            if message.is_empty() || message.len() > kind.max_message_bytes() {
                increment(&counters.messages_discarded);
                continue;
            }
            kind.count_record_bytes(&counters.bytes_sent, message.len());
            chunks.push(Bytes::copy_from_slice(&(message.len() as u32).to_le_bytes()));
            chunks.push(Bytes::from(message));
        }
        write_chunks(&mut stream, &mut chunks).await?;
    }
    // The queue's sender is gone, but the link is still up. Keep the stream open, because closing it would
    // end the link.
    std::future::pending().await
}

async fn write_chunks(stream: &mut SendStream, chunks: &mut Vec<Bytes>) -> Result<(), StreamError> {
    stream.write_all_chunks(chunks).await.map_err(stream_closed_error)?;
    chunks.clear();
    Ok(())
}

/// Accepts the peer's record streams, one per worker, and reads them until the connection ends.
pub(super) async fn read_record_streams(
    connection: Connection,
    receivers: Vec<Box<dyn FrameReceiver>>,
    counters: Arc<PeerCounters>,
) -> Result<(), StreamError> {
    let mut receivers: Vec<Option<Box<dyn FrameReceiver>>> = receivers.into_iter().map(Some).collect();
    let mut readers = JoinSet::new();
    loop {
        tokio::select! {
            stream = connection.accept_uni() => {
                let mut stream = stream.map_err(stream_closed_error)?;
                let number = usize::from(read_record_stream_header(&mut stream).await?);
                let Some(receiver) = receivers.get_mut(number).and_then(Option::take) else {
                    return Err(StreamError::Violation(format!(
                        "the peer sent an invalid QUIC stream number ({number})"
                    )));
                };
                readers.spawn(read_messages(stream, StreamKind::Records(0), receiver, counters.clone()));
            }
            Some(result) = readers.join_next() => {
                result.map_err(stream_closed_error)??;
            }
        }
    }
}

async fn read_record_stream_header(stream: &mut RecvStream) -> Result<u16, StreamError> {
    match read_header(stream).await? {
        [b'R', STREAM_VERSION, low, high] => Ok(u16::from_le_bytes([low, high])),
        other => Err(StreamError::Violation(format!("invalid header {other:?} on a replication stream"))),
    }
}

async fn read_header(stream: &mut RecvStream) -> Result<[u8; 4], StreamError> {
    let mut header = [0; 4];
    match timeout(STREAM_HEADER_READ_TIMEOUT, stream.read_exact(&mut header)).await {
        Ok(read) => read.map_err(MessageError::from)?,
        Err(_) => {
            return Err(StreamError::Violation(
                "the peer did not finish setting up the link in time".to_owned(),
            ));
        }
    }
    Ok(header)
}

/// Accepts the peer's acknowledgement stream and reads it until the connection ends.
pub(super) async fn read_acks(
    connection: Connection,
    receiver: Box<dyn FrameReceiver>,
    counters: Arc<PeerCounters>,
) -> Result<(), StreamError> {
    let mut stream = connection.accept_uni().await.map_err(stream_closed_error)?;
    match read_header(&mut stream).await? {
        [b'B', STREAM_VERSION, 0, 0] => read_messages(stream, StreamKind::Acks, receiver, counters).await,
        _ => Err(StreamError::Violation("the peer sent a malformed reply".to_owned())),
    }
}

/// Reads messages and passes them to `receiver` one at a time. Nothing is read while `receiver` is busy,
/// which provides backpressure.
async fn read_messages(
    mut stream: RecvStream,
    kind: StreamKind,
    mut receiver: Box<dyn FrameReceiver>,
    counters: Arc<PeerCounters>,
) -> Result<(), StreamError> {
    let mut buffer = BytesMut::new();
    loop {
        let mut length = [0; 4];
        match stream.read_exact(&mut length).await {
            Ok(()) => {}
            Err(ReadExactError::FinishedEarly(_)) => {
                return Err(stream_closed_error("the peer closed a replication stream"));
            }
            Err(ReadExactError::ReadError(error)) => return Err(stream_closed_error(error)),
        }
        let length = u32::from_le_bytes(length) as usize;
        if length == 0 || length > kind.max_message_bytes() {
            let limit = kind.max_message_bytes();
            return Err(StreamError::Violation(format!(
                "invalid replication message length of {length} bytes: expected 1 to {limit}"
            )));
        }
        let message = read_into_buffer(&mut buffer, &mut stream, length).await?;
        kind.count_record_bytes(&counters.bytes_received, length);
        receiver.receive(message).await.map_err(StreamError::Violation)?;
    }
}

/// Reads a message of `length` bytes, reusing the previous message's buffer if that message has been dropped.
/// Each read consumes all of the message's data that has arrived.
async fn read_into_buffer(
    buffer: &mut BytesMut,
    stream: &mut RecvStream,
    length: usize,
) -> Result<Bytes, StreamError> {
    buffer.reserve(length);
    let mut rest = stream.take(length as u64);
    while buffer.len() < length {
        if rest.read_buf(buffer).await.map_err(stream_closed_error)? == 0 {
            return Err(MessageError::Truncated.into());
        }
    }
    Ok(buffer.split().freeze())
}
