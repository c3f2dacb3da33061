//! Fragments forwarded packets (RFC 791 section 3.2, RFC 1812 section 5.2.6). Applies only to IPv4 packets
//! without the DF flag.

use super::FRAME_LEN_MAX;
use crate::packet::ipv4::{FLAG_MORE_FRAGMENTS, FRAGMENT_OFFSET_MASK};
use crate::packet::{Packet, checksum, ipv4};

const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
/// Options with this bit set are copied into every fragment.
const OPTION_COPIED: u8 = 0x80;

/// Splits one packet into fragments. Call [`FragmentWriter::write_next`] once per fragment.
#[derive(Clone, Debug)]
pub struct FragmentWriter<'a> {
    link_header: &'a [u8],
    /// The original IP header, including options.
    ip_header: &'a [u8],
    /// The payload that has not been written yet.
    remaining_payload: &'a [u8],
    /// True until the first fragment, which carries all options, has been written.
    is_first: bool,
    /// Header length of the later fragments, which carry only the options with the copied bit.
    non_first_header_len: usize,
    /// Offset of `remaining_payload` in the datagram's payload, in 8-byte units.
    next_fragment_offset: u16,
    /// True if the original packet is itself a fragment with the more-fragments flag set.
    original_has_more_fragments: bool,
    mtu: usize,
}

/// Returns a writer that splits the packet in `frame` into fragments of at most `mtu` bytes. `mtu` is capped
/// so that each frame fits [`FRAME_LEN_MAX`].
///
/// [`super::super::rewrite::prepare_for_next_hop`] must have been applied to the frame, so that its MAC
/// addresses, TTL and checksums are final. Returns `None` if the packet must not be fragmented, or if the MTU
/// leaves less than eight bytes for payload.
pub fn ipv4_fragments<'a>(frame: &'a [u8], packet: &Packet, mtu: u16) -> Option<FragmentWriter<'a>> {
    if !packet.is_v4 || packet.dont_fragment {
        return None;
    }
    let (l3, l4, end) =
        (usize::from(packet.l3_offset), usize::from(packet.l4_offset), usize::from(packet.ip_end_offset));
    let link_header = frame.get(..l3)?;
    let ip_header = frame.get(l3..l4)?;
    let remaining_payload = frame.get(l4..end)?;
    let fixed = ip_header.first_chunk::<{ ipv4::HEADER_LEN }>()?;
    let flags = u16::from_be_bytes([fixed[6], fixed[7]]);
    let mtu = usize::from(mtu).min(FRAME_LEN_MAX - l3.min(FRAME_LEN_MAX));
    if mtu < ip_header.len() + 8 {
        return None;
    }
    let copied: usize = copied_options(ip_header).map(<[u8]>::len).sum();
    Some(FragmentWriter {
        link_header,
        ip_header,
        remaining_payload,
        is_first: true,
        non_first_header_len: ipv4::HEADER_LEN + copied.next_multiple_of(4),
        next_fragment_offset: flags & FRAGMENT_OFFSET_MASK,
        original_has_more_fragments: flags & FLAG_MORE_FRAGMENTS != 0,
        mtu,
    })
}

impl FragmentWriter<'_> {
    /// Returns the number of fragments that remain to be written.
    pub fn remaining_fragment_count(&self) -> usize {
        let mut probe = self.clone();
        let mut n = 0;
        while !probe.remaining_payload.is_empty() {
            probe.consume_payload(probe.next_payload_len());
            n += 1;
        }
        n
    }

    /// Writes the next fragment as a complete frame and returns its length. Returns `None`, without
    /// advancing, if no fragments remain or `out` is too short.
    pub fn write_next(&mut self, out: &mut [u8]) -> Option<usize> {
        if self.remaining_payload.is_empty() {
            return None;
        }
        let len = self.next_payload_len();
        let payload = self.remaining_payload.get(..len)?;
        let is_last = len == self.remaining_payload.len();
        let frame = out.get_mut(..self.link_header.len() + self.header_len() + len)?;
        let (link_header, ip) = frame.split_at_mut_checked(self.link_header.len())?;
        let (header, body) = ip.split_at_mut_checked(self.header_len())?;
        link_header.copy_from_slice(self.link_header);
        body.copy_from_slice(payload);
        let ip_len = (header.len() + body.len()) as u16;
        self.write_header(header, ip_len, is_last)?;
        self.consume_payload(len);
        Some(frame.len())
    }

    fn write_header(&self, header: &mut [u8], ip_len: u16, is_last: bool) -> Option<()> {
        let header_words = (header.len() / 4) as u8;
        if self.is_first {
            header.copy_from_slice(self.ip_header);
        } else {
            let (fixed, mut options) = header.split_at_mut_checked(ipv4::HEADER_LEN)?;
            fixed.copy_from_slice(self.ip_header.get(..ipv4::HEADER_LEN)?);
            for option in copied_options(self.ip_header) {
                let (field, tail) = options.split_at_mut_checked(option.len())?;
                field.copy_from_slice(option);
                options = tail;
            }
            options.fill(OPTION_END);
        }
        let more_flag = if is_last && !self.original_has_more_fragments { 0 } else { FLAG_MORE_FRAGMENTS };
        let fixed = header.first_chunk_mut::<{ ipv4::HEADER_LEN }>()?;
        fixed[0] = 0x40 | header_words;
        fixed[2..4].copy_from_slice(&ip_len.to_be_bytes());
        fixed[6..8].copy_from_slice(&(self.next_fragment_offset | more_flag).to_be_bytes());
        fixed[10..12].fill(0);
        let field = checksum::fold_and_complement(checksum::ones_complement_sum(header));
        header.get_mut(10..12)?.copy_from_slice(&field.to_be_bytes());
        Some(())
    }

    /// Returns the length of the next fragment's IP header.
    fn header_len(&self) -> usize {
        if self.is_first { self.ip_header.len() } else { self.non_first_header_len }
    }

    /// Returns the next fragment's payload length in bytes: all remaining bytes if they fit, otherwise a
    /// multiple of eight.
    fn next_payload_len(&self) -> usize {
        let max_payload_len = self.mtu - self.header_len();
        if self.remaining_payload.len() <= max_payload_len {
            self.remaining_payload.len()
        } else {
            max_payload_len & !7
        }
    }

    fn consume_payload(&mut self, len: usize) {
        self.remaining_payload = self.remaining_payload.get(len..).unwrap_or(&[]);
        self.next_fragment_offset += (len / 8) as u16;
        self.is_first = false;
    }
}

/// Returns the IP options that must be copied into every fragment. The parser has already validated their
/// lengths.
fn copied_options(header: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = header.get(ipv4::HEADER_LEN..).unwrap_or(&[]);
    std::iter::from_fn(move || {
        loop {
            let len = match rest {
                [] | [OPTION_END, ..] => return None,
                [OPTION_NOP, ..] => 1,
                [_, len, ..] => usize::from(*len).max(1),
                _ => return None,
            };
            let (option, tail) = rest.split_at_checked(len)?;
            rest = tail;
            if option[0] & OPTION_COPIED != 0 {
                return Some(option);
            }
        }
    })
}
