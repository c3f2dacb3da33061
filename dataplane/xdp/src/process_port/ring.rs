//! A single-producer, single-consumer byte ring for variable-length packets. Each packet is prefixed with its
//! length.

use rtrb::{Consumer, Producer, RingBuffer};

/// Size of the length prefix in bytes.
const LENGTH_PREFIX_BYTES: usize = 2;

pub(super) struct PacketWriter(Producer<u8>);

pub(super) struct PacketReader(Consumer<u8>);

/// Creates a ring with a capacity of `bytes` bytes.
pub(super) fn packet_ring(bytes: usize) -> (PacketWriter, PacketReader) {
    let (producer, consumer) = RingBuffer::new(bytes);
    (PacketWriter(producer), PacketReader(consumer))
}

impl PacketWriter {
    /// Returns the number of free bytes.
    pub(super) fn free_bytes(&self) -> usize {
        self.0.slots()
    }

    /// Appends the concatenation of `parts` as one packet. Returns false, with the ring unchanged, if it does
    /// not fit.
    pub(super) fn push(&mut self, parts: [&[u8]; 2]) -> bool {
        let length = parts[0].len() + parts[1].len();
        let Ok(header) = u16::try_from(length) else { return false };
        let Ok(mut chunk) = self.0.write_chunk(LENGTH_PREFIX_BYTES + length) else { return false };
        let (before_wrap, region_after_wrap) = chunk.as_mut_slices();
        let mut cursor = WriteCursor { before_wrap, region_after_wrap };
        cursor.write(&header.to_ne_bytes());
        parts.iter().for_each(|part| cursor.write(part));
        chunk.commit_all();
        true
    }
}

/// A write cursor over a region that may wrap around the end of the ring.
struct WriteCursor<'a> {
    before_wrap: &'a mut [u8],
    region_after_wrap: &'a mut [u8],
}

impl WriteCursor<'_> {
    fn write(&mut self, bytes: &[u8]) {
        let (first_part, second_part) = bytes.split_at(bytes.len().min(self.before_wrap.len()));
        for (region, bytes) in
            [(&mut self.before_wrap, first_part), (&mut self.region_after_wrap, second_part)]
        {
            let (target, remainder) = std::mem::take(region).split_at_mut(bytes.len());
            target.copy_from_slice(bytes);
            *region = remainder;
        }
    }
}

impl PacketReader {
    /// Returns the length of the next packet, or `None` if the ring is empty.
    pub(super) fn peek_len(&mut self) -> Option<usize> {
        let mut header = [0; LENGTH_PREFIX_BYTES];
        let chunk = self.0.read_chunk(LENGTH_PREFIX_BYTES).ok()?;
        let (first, second) = chunk.as_slices();
        // This chunk is not committed, so the length prefix stays in the ring.
        copy_from_concatenation(first, second, 0, &mut header);
        Some(usize::from(u16::from_ne_bytes(header)))
    }

    /// Moves the next packet into `out` and returns its length, or `None` if the ring is empty. A packet that
    /// does not fit is discarded and reported with length 0.
    pub(super) fn pop(&mut self, out: &mut [u8]) -> Option<usize> {
        let length: usize = self.peek_len()?;
        let chunk = self.0.read_chunk(LENGTH_PREFIX_BYTES + length).ok()?;
        let (first, second) = chunk.as_slices();
        let fits = out
            .get_mut(..length)
            .map(|out| copy_from_concatenation(first, second, LENGTH_PREFIX_BYTES, out))
            .is_some();
        chunk.commit_all();
        Some(if fits { length } else { 0 })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of queued bytes.
    pub(super) fn queued_bytes(&self) -> usize {
        self.0.slots()
    }
}

/// Fills `out` from the concatenation of `first` and `second`, starting at offset `skip`.
fn copy_from_concatenation(first: &[u8], second: &[u8], skip: usize, out: &mut [u8]) {
    let (first_tail, second_offset) =
        (first.get(skip..).unwrap_or_default(), skip.saturating_sub(first.len()));
    let (first_part, second_part) = out.split_at_mut(out.len().min(first_tail.len()));
    first_part.copy_from_slice(&first_tail[..first_part.len()]);
    second_part.copy_from_slice(&second[second_offset..second_offset + second_part.len()]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn packets_round_trip_unchanged(lengths in prop::collection::vec((0..40usize, 0..40usize), 1..200)) {
            // Fails if a packet that wraps around the end of the ring is corrupted, or a full ring accepts
            // part of a packet.
            let (mut writer, mut reader) = packet_ring(100);
            let mut waiting = std::collections::VecDeque::<Vec<u8>>::new();
            for (number, (a, b)) in lengths.into_iter().enumerate() {
                let packet: Vec<u8> = (0..a + b).map(|i| (number * 7 + i) as u8).collect();
                let (first, second) = packet.split_at(a);
                while !writer.push([first, second]) {
                    let mut out = [0; 80];
                    let length = reader.pop(&mut out).unwrap();
                    prop_assert_eq!(&out[..length], &waiting.pop_front().unwrap()[..]);
                }
                waiting.push_back(packet);
            }
            let mut out = [0; 80];
            while let Some(length) = reader.pop(&mut out) {
                prop_assert_eq!(&out[..length], &waiting.pop_front().unwrap()[..]);
            }
            prop_assert!(waiting.is_empty() && reader.is_empty());
        }
    }

    #[test]
    fn oversized_packet_is_discarded_entirely() {
        let (mut writer, mut reader) = packet_ring(100);
        assert!(writer.push([&[1; 50], &[]]) && writer.push([&[2; 10], &[]]));
        assert!(!writer.push([&[3; 40], &[]]));
        let mut out = [0; 20];
        assert_eq!(reader.pop(&mut out), Some(0), "too long for who reads");
        assert_eq!((reader.pop(&mut out), out[9]), (Some(10), 2));
        assert_eq!(reader.pop(&mut out), None);
    }
}
