//! Capsules on the stream of a request (RFC 9297 section 3).

use super::frames::{DATA, Frame, FrameReader, write_frame};
use super::{Code, H3Error};
use tidegate_gateway::capsule::{Capsule, CapsuleReader};

/// Appends capsules, as one frame.
pub(crate) fn write_capsules(out: &mut Vec<u8>, capsules: &[Capsule]) {
    let mut payload = Vec::new();
    capsules.iter().for_each(|capsule| capsule.write(&mut payload));
    write_frame(out, DATA, &payload);
}

/// Reads the capsules behind the header fields.
pub(crate) struct CapsuleStream {
    frames: FrameReader,
    capsules: CapsuleReader,
}

impl CapsuleStream {
    pub(crate) fn new(frames: FrameReader) -> CapsuleStream {
        CapsuleStream { frames, capsules: CapsuleReader::default() }
    }

    /// The next capsule that is known; `None` at the end of the stream. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Result<Option<Capsule>, H3Error> {
        loop {
            let capsule = self.capsules.next();
            if let Some(capsule) = capsule.map_err(|e| H3Error::ended(Code::MessageError, e.to_string()))? {
                return Ok(Some(capsule));
            }
            match self.frames.next().await? {
                Some(Frame::Data(part)) => self.capsules.push(&part),
                None if self.capsules.is_between() => return Ok(None),
                None => {
                    return Err(H3Error::ended(
                        Code::MessageError,
                        "the HTTP/3 stream ended in the middle of a tunnel control message (capsule)",
                    ));
                }
                // Trailers, which say nothing.
                Some(Frame::Headers(_)) => {}
                Some(Frame::Settings(_)) => {
                    return Err(H3Error::ended(
                        Code::FrameUnexpected,
                        "unexpected HTTP/3 SETTINGS frame on a request stream",
                    ));
                }
            }
        }
    }
}
