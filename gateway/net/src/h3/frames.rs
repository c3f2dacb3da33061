//! HTTP/3 framing (RFC 9114 section 7).

use super::{Code, H3Error};
use bytes::{Buf, Bytes, BytesMut};
use quinn::RecvStream;
use tidegate_gateway::capsule::{read_varint, write_varint};

/// Maximum payload size of a received HEADERS or SETTINGS frame.
pub(crate) const PAYLOAD_BYTES_MAX: u64 = 16_384;
pub(crate) const DATA: u64 = 0x0;
pub(crate) const HEADERS: u64 = 0x1;
pub(crate) const SETTINGS: u64 = 0x4;
/// An empty frame of a reserved (GREASE) type, which every receiver ignores (section 7.2.8).
pub(crate) const GREASED: [u8; 2] = [0x21, 0];

const READ_BYTES: usize = 4096;

/// A complete HEADERS or SETTINGS frame, or a chunk of a DATA frame.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Frame {
    Headers(Bytes),
    Settings(Bytes),
    Data(Bytes),
}

pub(crate) fn write_frame(out: &mut Vec<u8>, kind: u64, payload: &[u8]) {
    write_varint(out, kind);
    write_varint(out, payload.len() as u64);
    out.extend_from_slice(payload);
}

/// Reads frames from a QUIC stream, and skips frames of unknown types.
pub(crate) struct FrameReader {
    stream: RecvStream,
    buffer: BytesMut,
    rest: Rest,
}

/// The number of payload bytes that remain in the current frame, and whether to deliver or skip them.
#[derive(Clone, Copy)]
enum Rest {
    None,
    Data(u64),
    Skipped(u64),
}

impl FrameReader {
    pub(crate) fn new(stream: RecvStream) -> FrameReader {
        FrameReader { stream, buffer: BytesMut::new(), rest: Rest::None }
    }

    /// Returns the next frame, or `None` at the end of the stream. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, H3Error> {
        loop {
            if let Some(frame) = self.take()? {
                return Ok(Some(frame));
            }
            match self.stream.read_chunk(READ_BYTES, true).await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk.bytes),
                None if self.buffer.is_empty() && matches!(self.rest, Rest::None) => return Ok(None),
                None => {
                    return Err(H3Error::ended(
                        Code::FrameError,
                        "an HTTP/3 stream ended in the middle of a frame",
                    ));
                }
            }
        }
    }

    fn take(&mut self) -> Result<Option<Frame>, H3Error> {
        loop {
            let here = self.buffer.len() as u64;
            match self.rest {
                Rest::Data(0) | Rest::Skipped(0) => self.rest = Rest::None,
                _ if here == 0 => return Ok(None),
                Rest::Data(left) => {
                    let part = left.min(here);
                    self.rest = Rest::Data(left - part);
                    return Ok(Some(Frame::Data(self.buffer.split_to(part as usize).freeze())));
                }
                Rest::Skipped(left) => {
                    let part = left.min(here);
                    self.rest = Rest::Skipped(left - part);
                    self.buffer.advance(part as usize);
                }
                Rest::None => match self.begin()? {
                    Begun::Whole(frame) => return Ok(Some(frame)),
                    Begun::Part => {}
                    Begun::TooShort => return Ok(None),
                },
            }
        }
    }

    fn begin(&mut self) -> Result<Begun, H3Error> {
        let mut behind = &self.buffer[..];
        let (Some(kind), Some(length)) = (read_varint(&mut behind), read_varint(&mut behind)) else {
            return Ok(Begun::TooShort);
        };
        let header_bytes = self.buffer.len() - behind.len();
        match kind {
            HEADERS | SETTINGS => {
                if length > PAYLOAD_BYTES_MAX {
                    return Err(H3Error::ended(Code::ExcessiveLoad, "an HTTP/3 frame is too long"));
                }
                if (behind.len() as u64) < length {
                    return Ok(Begun::TooShort);
                }
                self.buffer.advance(header_bytes);
                let payload = self.buffer.split_to(length as usize).freeze();
                return Ok(Begun::Whole(match kind {
                    HEADERS => Frame::Headers(payload),
                    _ => Frame::Settings(payload),
                }));
            }
            // HTTP/2 frame types, which are reserved in HTTP/3 (section 7.2.8).
            0x2 | 0x6 | 0x8 | 0x9 => {
                return Err(H3Error::ended(
                    Code::FrameUnexpected,
                    "received an HTTP/3 frame of a reserved type",
                ));
            }
            DATA => self.rest = Rest::Data(length),
            _ => self.rest = Rest::Skipped(length),
        }
        self.buffer.advance(header_bytes);
        Ok(Begun::Part)
    }
}

enum Begun {
    Whole(Frame),
    Part,
    TooShort,
}
