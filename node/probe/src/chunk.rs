//! The probe's wire format: fixed-size chunks, sent back to back over TCP or one per UDP datagram.
//!
//! The server echoes each request with a few fields filled in. Requests and replies have different magic
//! values, and a server answers only requests, so two servers cannot form an echo loop.

/// Size of a request and of its reply.
pub(crate) const CHUNK_BYTES: usize = 256;
/// A reply with more wrong bytes than this is not a corrupted copy of the expected chunk: it has another
/// sequence number or is garbage.
const REPLY_MATCH_WRONG_BYTES_MAX: usize = CHUNK_BYTES / 2;

/// An encoded chunk.
pub(crate) type Chunk = [u8; CHUNK_BYTES];

// Magic values. The last digit is the format version, which must match.
const REQUEST_MAGIC: [u8; 8] = *b"tg-ask-1";
const REPLY_MAGIC: [u8; 8] = *b"tg-ans-1";
/// The bytes that the server fills in.
const REPLY_FIELDS_RANGE: std::ops::Range<usize> = 32..56;

/// A request. Its fields determine every byte of the chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProbeRequest {
    /// The client's random id.
    pub(crate) client_id: u64,
    pub(crate) flow_index: u32,
    /// The chunk's sequence number within the flow.
    pub(crate) seq: u64,
    /// Asks whether the server listens on this denied port. 0 means no query.
    pub(crate) queried_denied_port: u16,
}

/// The fields that the server adds to a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ProbeReply {
    /// The server's start time in Unix milliseconds. A later value means that its counts were reset.
    pub(crate) server_started_unix_ms: u64,
    /// Arrivals from this client on the denied ports.
    pub(crate) denied_port_arrival_count: u32,
    /// True if the server listens on the queried port.
    pub(crate) listens_on_queried_port: bool,
}

/// The result of comparing a reply with its request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyComparison {
    /// The expected chunk, with the number of corrupted bytes. `reply` is `None` if the server's fields are
    /// corrupted.
    Expected { corrupted_bytes: usize, reply: Option<ProbeReply> },
    /// Not the expected chunk.
    Unexpected,
}

impl ProbeRequest {
    pub(crate) fn encode(&self) -> Chunk {
        let mut chunk = [0; CHUNK_BYTES];
        chunk[..8].copy_from_slice(&REQUEST_MAGIC);
        chunk[8..16].copy_from_slice(&self.client_id.to_be_bytes());
        chunk[16..20].copy_from_slice(&self.flow_index.to_be_bytes());
        chunk[20..22].copy_from_slice(&self.queried_denied_port.to_be_bytes());
        chunk[24..32].copy_from_slice(&self.seq.to_be_bytes());
        let mut seed = splitmix64(splitmix64(self.client_id ^ u64::from(self.flow_index)) ^ self.seq);
        for word in chunk[REPLY_FIELDS_RANGE.end..].as_chunks_mut().0 {
            seed = splitmix64(seed);
            *word = seed.to_be_bytes();
        }
        chunk
    }

    /// Parses the header of a request. The client verifies the payload when it is echoed.
    pub(crate) fn decode(chunk: &[u8]) -> Option<ProbeRequest> {
        let chunk: &Chunk = chunk.try_into().ok()?;
        let is_request =
            chunk[..8] == REQUEST_MAGIC && chunk[22..24] == [0; 2] && chunk[REPLY_FIELDS_RANGE] == [0; 24];
        is_request.then(|| ProbeRequest {
            client_id: read_u64(chunk, 8),
            flow_index: (read_u64(chunk, 16) >> 32) as u32,
            seq: read_u64(chunk, 24),
            queried_denied_port: (read_u64(chunk, 16) >> 16) as u16,
        })
    }

    /// Compares a reply with this request, byte by byte.
    pub(crate) fn compare_reply(&self, received: &Chunk) -> ReplyComparison {
        let mut expected = self.encode();
        expected[..8].copy_from_slice(&REPLY_MAGIC);
        expected[REPLY_FIELDS_RANGE].copy_from_slice(&received[REPLY_FIELDS_RANGE]);
        let reply = ProbeReply::decode(received);
        let corrupted = if expected == *received {
            0
        } else {
            expected.iter().zip(received).filter(|(a, b)| a != b).count()
        };
        // A bad checksum does not show how many bytes of the server's fields are wrong, so count one.
        match corrupted + usize::from(reply.is_none()) {
            corrupted if corrupted > REPLY_MATCH_WRONG_BYTES_MAX => ReplyComparison::Unexpected,
            corrupted_bytes => ReplyComparison::Expected { corrupted_bytes, reply },
        }
    }
}

impl ProbeReply {
    /// Converts a request to its reply in place.
    pub(crate) fn write_into(&self, chunk: &mut Chunk) {
        chunk[..8].copy_from_slice(&REPLY_MAGIC);
        chunk[32..40].copy_from_slice(&self.server_started_unix_ms.to_be_bytes());
        chunk[40..44].copy_from_slice(&self.denied_port_arrival_count.to_be_bytes());
        chunk[44..48].copy_from_slice(&u32::from(self.listens_on_queried_port).to_be_bytes());
        let checksum = reply_checksum(chunk);
        chunk[48..56].copy_from_slice(&checksum.to_be_bytes());
    }

    fn decode(chunk: &Chunk) -> Option<ProbeReply> {
        let counts = read_u64(chunk, 40);
        (read_u64(chunk, 48) == reply_checksum(chunk)).then_some(ProbeReply {
            server_started_unix_ms: read_u64(chunk, 32),
            denied_port_arrival_count: (counts >> 32) as u32,
            listens_on_queried_port: counts & 1 == 1,
        })
    }
}

/// Returns the reply's sequence number and chunk if it belongs to this client and flow.
pub(crate) fn parse_reply_for_flow(
    received: &[u8],
    client_id: u64,
    flow_index: u32,
) -> Option<(u64, &Chunk)> {
    let received: &Chunk = received.try_into().ok()?;
    let is_ours = received[..8] == REPLY_MAGIC
        && read_u64(received, 8) == client_id
        && (read_u64(received, 16) >> 32) as u32 == flow_index;
    is_ours.then(|| (read_u64(received, 24), received))
}

/// Returns the checksum of the server's fields, which keeps a corrupted count from being accepted.
fn reply_checksum(chunk: &Chunk) -> u64 {
    splitmix64(splitmix64(read_u64(chunk, 32)) ^ read_u64(chunk, 40))
}

fn read_u64(chunk: &Chunk, offset: usize) -> u64 {
    chunk[offset..offset + 8].iter().fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// One step of SplitMix64, which gives every chunk a distinct payload.
fn splitmix64(seed: u64) -> u64 {
    let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_REQUEST: ProbeRequest =
        ProbeRequest { client_id: 7, flow_index: 3, seq: 1 << 40, queried_denied_port: 23 };

    fn reply_to(request: &ProbeRequest) -> Chunk {
        let mut chunk = request.encode();
        ProbeReply { server_started_unix_ms: 9, denied_port_arrival_count: 2, listens_on_queried_port: true }
            .write_into(&mut chunk);
        chunk
    }

    /// Fails if any byte goes unchecked, including the server's fields.
    #[test]
    fn every_corrupted_byte_is_detected() {
        let good = reply_to(&SAMPLE_REQUEST);
        let reply = Some(ProbeReply {
            server_started_unix_ms: 9,
            denied_port_arrival_count: 2,
            listens_on_queried_port: true,
        });
        assert_eq!(
            SAMPLE_REQUEST.compare_reply(&good),
            ReplyComparison::Expected { corrupted_bytes: 0, reply }
        );
        for offset in 0..CHUNK_BYTES {
            let mut bad = good;
            bad[offset] ^= 0x10;
            let ReplyComparison::Expected { corrupted_bytes, .. } = SAMPLE_REQUEST.compare_reply(&bad) else {
                panic!("byte {offset}")
            };
            assert_eq!(corrupted_bytes, 1, "byte {offset}");
        }
    }

    /// Fails if a lost or duplicated chunk goes unnoticed, or if another flow's chunk is accepted.
    #[test]
    fn reply_to_other_request_is_unexpected() {
        let good = reply_to(&SAMPLE_REQUEST);
        for other in [
            ProbeRequest { seq: SAMPLE_REQUEST.seq + 1, ..SAMPLE_REQUEST },
            ProbeRequest { flow_index: 4, ..SAMPLE_REQUEST },
            ProbeRequest { client_id: 8, ..SAMPLE_REQUEST },
        ] {
            assert_eq!(other.compare_reply(&good), ReplyComparison::Unexpected, "{other:?}");
        }
        // A chunk that is shifted by one byte.
        let mut shifted = good;
        shifted.rotate_left(1);
        assert_eq!(SAMPLE_REQUEST.compare_reply(&shifted), ReplyComparison::Unexpected);
    }

    /// Fails if a server would answer a reply, which could make two servers loop forever.
    #[test]
    fn only_valid_requests_are_decoded() {
        let request = SAMPLE_REQUEST.encode();
        assert_eq!(ProbeRequest::decode(&request), Some(SAMPLE_REQUEST));
        assert_eq!(ProbeRequest::decode(&reply_to(&SAMPLE_REQUEST)), None);
        assert_eq!(ProbeRequest::decode(&request[..CHUNK_BYTES - 1]), None);
        assert_eq!(ProbeRequest::decode(&[0; CHUNK_BYTES]), None);
        assert_eq!(
            parse_reply_for_flow(&reply_to(&SAMPLE_REQUEST), 7, 3).map(|(seq, _)| seq),
            Some(SAMPLE_REQUEST.seq)
        );
        assert_eq!(parse_reply_for_flow(&reply_to(&SAMPLE_REQUEST), 7, 4), None);
        assert_eq!(parse_reply_for_flow(&request, 7, 3), None);
    }
}
