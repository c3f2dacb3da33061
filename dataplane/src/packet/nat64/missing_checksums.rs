//! Computes the checksum of a fragmented UDP datagram that has none, because IPv6 hosts require it (RFC 6146 section 3.4).
//! The first frame waits while the other fragments pass and are added up.

use super::{IPV6_MTU_MIN, TranslatedPacket};
use crate::addr::{Tuple, proto};
use crate::packet::checksum::{fold, ones_complement_sum, pseudo_header_sum};
use crate::packet::{ethernet, payload};
use crate::time::Now;

/// Maximum number of datagrams that wait on one worker.
pub const WAITING_DATAGRAMS_MAX: usize = 64;
const FRAME_LEN_MAX: usize = ethernet::HEADER_LEN + IPV6_MTU_MIN as usize;

/// The first frame of a datagram, and the sum of what has passed so far.
pub struct FirstFrame {
    tuple: Tuple,
    id: u32,
    udp_len: usize,
    /// The fragment cache lets no byte pass twice, so a count suffices.
    missing_len: usize,
    sum: u32,
    deadline: Now,
    udp_offset: usize,
    len: usize,
    bytes: [u8; FRAME_LEN_MAX],
    /// The length of the IPv4 fragment, for the counters.
    pub received_len: u16,
}

/// The datagrams whose checksum is not known yet. The memory is allocated once.
pub struct MissingChecksums {
    waiting: Vec<FirstFrame>,
}

impl Default for MissingChecksums {
    fn default() -> Self {
        MissingChecksums { waiting: Vec::with_capacity(WAITING_DATAGRAMS_MAX) }
    }
}

impl MissingChecksums {
    /// Makes `first` wait. Returns true if that displaces another datagram: one with the same identification, or the
    /// oldest of too many.
    pub fn hold(&mut self, first: FirstFrame) -> bool {
        let oldest = || (0..self.waiting.len()).min_by_key(|index| self.waiting[*index].deadline);
        let displaced: Option<usize> = self
            .position(&first.tuple, first.id)
            .or_else(|| oldest().filter(|_| self.waiting.len() == WAITING_DATAGRAMS_MAX));
        match displaced {
            Some(index) => self.waiting[index] = first,
            None => self.waiting.push(first),
        }
        displaced.is_some()
    }

    /// Adds a later fragment, of which no frame has been written. Returns the first frame if its datagram is now complete.
    pub fn add(&mut self, fragment: &TranslatedPacket<'_>) -> Option<FirstFrame> {
        let index: usize = self.position(&fragment.tuple, fragment.fields.id)?;
        let first: &mut FirstFrame = &mut self.waiting[index];
        first.add(fragment.fields.fragment?.offset as usize, fragment.remaining_payload);
        (first.missing_len == 0).then(|| self.waiting.swap_remove(index))
    }

    /// Discards the datagrams that have stayed incomplete, and returns their number.
    #[inline]
    pub fn expire(&mut self, now: Now) -> usize {
        let count: usize = self.waiting.len();
        self.waiting.retain(|first| now < first.deadline);
        count - self.waiting.len()
    }

    fn position(&self, tuple: &Tuple, id: u32) -> Option<usize> {
        self.waiting.iter().position(|first| first.id == id && first.tuple == *tuple)
    }
}

impl FirstFrame {
    /// Takes the first frame out of a fragment that [lacks its checksum](TranslatedPacket::lacks_checksum).
    pub fn take(fragment: &mut TranslatedPacket<'_>, received_len: u16, deadline: Now) -> Option<FirstFrame> {
        let TranslatedPacket { tuple, fields, remaining_payload, .. } = *fragment;
        let [.., high, low] = *remaining_payload.first_chunk::<6>()?;
        let udp_len: usize = u16::from_be_bytes([high, low]).into();
        let mut bytes = [0; FRAME_LEN_MAX];
        let mut first = FirstFrame {
            tuple,
            id: fields.id,
            udp_len,
            missing_len: udp_len,
            sum: fold(pseudo_header_sum(tuple.src, tuple.dst, proto::UDP, udp_len as u32)).into(),
            deadline,
            udp_offset: ethernet::HEADER_LEN + fields.header_len(&tuple),
            len: fragment.write_next(&mut bytes)?,
            bytes,
            received_len,
        };
        first.add(0, remaining_payload);
        Some(first)
    }

    fn add(&mut self, offset: usize, part: &[u8]) {
        // The IP packet may be longer than its datagram.
        let covered: &[u8] = &part[..part.len().min(self.udp_len.saturating_sub(offset))];
        self.sum = fold(self.sum + u32::from(fold(ones_complement_sum(covered)))).into();
        self.missing_len = self.missing_len.saturating_sub(covered.len());
    }

    /// Writes the frame with its checksum, for the next hop of `last`. Returns its length.
    pub fn write(&self, out: &mut [u8], last: &TranslatedPacket<'_>) -> Option<usize> {
        let frame: &mut [u8] = out.get_mut(..self.len)?;
        frame.copy_from_slice(&self.bytes[..self.len]);
        *frame.first_chunk_mut()? = *last.macs;
        let field = frame.get_mut(self.udp_offset + payload::UDP_CHECKSUM_OFFSET..)?.first_chunk_mut()?;
        *field = payload::finish_checksum(proto::UDP, self.sum).to_be_bytes();
        Some(self.len)
    }
}
