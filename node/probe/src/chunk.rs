//! The probe's wire format: fixed-size chunks, sent back to back over TCP or one per UDP datagram.
//!
//! The server echoes each request with a few fields filled in. Requests and replies have different magic
//! values, and a server answers only requests, so two servers cannot form an echo loop.

/// Size of a request and of its reply.
pub(crate) const CHUNK_BYTES: usize = 256;
/// A reply with more wrong bytes than this is not a corrupted copy of the expected chunk: it has another
/// sequence number or is garbage.
const WRONG_MAX: usize = CHUNK_BYTES / 2;

/// An encoded chunk.
pub(crate) type Chunk = [u8; CHUNK_BYTES];

// Magic values. The last digit is the format version, which must match.
const ASKS: [u8; 8] = *b"tg-ask-1";
const ANSWERS: [u8; 8] = *b"tg-ans-1";
/// The bytes that the server fills in.
const ANSWER: std::ops::Range<usize> = 32..56;

/// A request. Its fields determine every byte of the chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProbeAsk {
    /// The client's random id.
    pub(crate) run: u64,
    /// The flow's index.
    pub(crate) flow: u32,
    /// The chunk's sequence number within the flow.
    pub(crate) number: u64,
    /// Asks whether the server listens on this denied port. 0 means no query.
    pub(crate) port: u16,
}

/// The fields that the server adds to a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ProbeAnswer {
    /// The server's start time in Unix milliseconds. A later value means that its counts were reset.
    pub(crate) began_ms: u64,
    /// Arrivals from this client on the denied ports.
    pub(crate) denied_seen: u32,
    /// True if the server listens on the queried port.
    pub(crate) listens: bool,
}

/// The result of comparing a reply with its request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Compared {
    /// The expected chunk, with the number of corrupted bytes. `answer` is `None` if the server's fields are
    /// corrupted.
    Back { wrong_bytes: usize, answer: Option<ProbeAnswer> },
    /// Not the expected chunk.
    Other,
}

impl ProbeAsk {
    pub(crate) fn encode(&self) -> Chunk {
        let mut chunk = [0; CHUNK_BYTES];
        chunk[..8].copy_from_slice(&ASKS);
        chunk[8..16].copy_from_slice(&self.run.to_be_bytes());
        chunk[16..20].copy_from_slice(&self.flow.to_be_bytes());
        chunk[20..22].copy_from_slice(&self.port.to_be_bytes());
        chunk[24..32].copy_from_slice(&self.number.to_be_bytes());
        let mut seed = mix(mix(self.run ^ u64::from(self.flow)) ^ self.number);
        for word in chunk[ANSWER.end..].chunks_exact_mut(8) {
            seed = mix(seed);
            word.copy_from_slice(&seed.to_be_bytes());
        }
        chunk
    }

    /// Parses the header of a request. The client verifies the payload when it is echoed.
    pub(crate) fn decode(chunk: &[u8]) -> Option<ProbeAsk> {
        let chunk: &Chunk = chunk.try_into().ok()?;
        let is_asking = chunk[..8] == ASKS && chunk[22..24] == [0; 2] && chunk[ANSWER] == [0; 24];
        is_asking.then(|| ProbeAsk {
            run: word(chunk, 8),
            flow: (word(chunk, 16) >> 32) as u32,
            number: word(chunk, 24),
            port: (word(chunk, 16) >> 16) as u16,
        })
    }

    /// Compares a reply with this request, byte by byte.
    pub(crate) fn compare(&self, back: &Chunk) -> Compared {
        let mut sent = self.encode();
        sent[..8].copy_from_slice(&ANSWERS);
        sent[ANSWER].copy_from_slice(&back[ANSWER]);
        let answer = ProbeAnswer::read(back);
        let wrong = if sent == *back { 0 } else { sent.iter().zip(back).filter(|(a, b)| a != b).count() };
        // A bad checksum does not show how many bytes of the server's fields are wrong, so count one.
        match wrong + usize::from(answer.is_none()) {
            wrong if wrong > WRONG_MAX => Compared::Other,
            wrong_bytes => Compared::Back { wrong_bytes, answer },
        }
    }
}

impl ProbeAnswer {
    /// Converts a request to its reply in place.
    pub(crate) fn write(&self, chunk: &mut Chunk) {
        chunk[..8].copy_from_slice(&ANSWERS);
        chunk[32..40].copy_from_slice(&self.began_ms.to_be_bytes());
        chunk[40..44].copy_from_slice(&self.denied_seen.to_be_bytes());
        chunk[44..48].copy_from_slice(&u32::from(self.listens).to_be_bytes());
        let check = check(chunk);
        chunk[48..56].copy_from_slice(&check.to_be_bytes());
    }

    fn read(chunk: &Chunk) -> Option<ProbeAnswer> {
        let counts = word(chunk, 40);
        (word(chunk, 48) == check(chunk)).then_some(ProbeAnswer {
            began_ms: word(chunk, 32),
            denied_seen: (counts >> 32) as u32,
            listens: counts & 1 == 1,
        })
    }
}

/// Returns the reply's sequence number and chunk if it belongs to this client and flow.
pub(crate) fn number_of(back: &[u8], run: u64, flow: u32) -> Option<(u64, &Chunk)> {
    let back: &Chunk = back.try_into().ok()?;
    let is_ours = back[..8] == ANSWERS && word(back, 8) == run && (word(back, 16) >> 32) as u32 == flow;
    is_ours.then(|| (word(back, 24), back))
}

/// Returns the checksum of the server's fields, which keeps a corrupted count from being accepted.
fn check(chunk: &Chunk) -> u64 {
    mix(mix(word(chunk, 32)) ^ word(chunk, 40))
}

fn word(chunk: &Chunk, at: usize) -> u64 {
    chunk[at..at + 8].iter().fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// One step of SplitMix64, which gives every chunk a distinct payload.
fn mix(seed: u64) -> u64 {
    let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASK: ProbeAsk = ProbeAsk { run: 7, flow: 3, number: 1 << 40, port: 23 };

    fn answered(ask: &ProbeAsk) -> Chunk {
        let mut chunk = ask.encode();
        ProbeAnswer { began_ms: 9, denied_seen: 2, listens: true }.write(&mut chunk);
        chunk
    }

    /// Fails if any byte goes unchecked, including the server's fields.
    #[test]
    fn every_altered_byte_is_seen() {
        let good = answered(&ASK);
        let answer = Some(ProbeAnswer { began_ms: 9, denied_seen: 2, listens: true });
        assert_eq!(ASK.compare(&good), Compared::Back { wrong_bytes: 0, answer });
        for at in 0..CHUNK_BYTES {
            let mut bad = good;
            bad[at] ^= 0x10;
            let Compared::Back { wrong_bytes, .. } = ASK.compare(&bad) else { panic!("byte {at}") };
            assert_eq!(wrong_bytes, 1, "byte {at}");
        }
    }

    /// Fails if a lost or duplicated chunk goes unnoticed, or if another flow's chunk is accepted.
    #[test]
    fn a_neighbour_is_something_else() {
        let good = answered(&ASK);
        for other in [
            ProbeAsk { number: ASK.number + 1, ..ASK },
            ProbeAsk { flow: 4, ..ASK },
            ProbeAsk { run: 8, ..ASK },
        ] {
            assert_eq!(other.compare(&good), Compared::Other, "{other:?}");
        }
        // A chunk that is shifted by one byte.
        let mut late = good;
        late.rotate_left(1);
        assert_eq!(ASK.compare(&late), Compared::Other);
    }

    /// Fails if a server would answer a reply, which could make two servers loop forever.
    #[test]
    fn only_what_asks_is_answered() {
        let asking = ASK.encode();
        assert_eq!(ProbeAsk::decode(&asking), Some(ASK));
        assert_eq!(ProbeAsk::decode(&answered(&ASK)), None);
        assert_eq!(ProbeAsk::decode(&asking[..CHUNK_BYTES - 1]), None);
        assert_eq!(ProbeAsk::decode(&[0; CHUNK_BYTES]), None);
        assert_eq!(number_of(&answered(&ASK), 7, 3).map(|(number, _)| number), Some(ASK.number));
        assert_eq!(number_of(&answered(&ASK), 7, 4), None);
        assert_eq!(number_of(&asking, 7, 3), None);
    }
}
