//! Propagation of Explicit Congestion Notification between the inner and the outer IP header (RFC 6040).

use tidegate_dataplane::packet::checksum;

/// The ECN codepoints (RFC 3168 section 5).
pub(super) const NOT_ECT: u8 = 0;
const ECT_1: u8 = 1;
const ECT_0: u8 = 2;
const CE: u8 = 3;

/// Returns the position of the ECN field in the second byte of an IP header.
#[inline]
fn field_shift(first_byte: u8) -> u8 {
    if first_byte >> 4 == 4 { 0 } else { 4 }
}

/// Returns the ECN field of an IP packet. The outer header gets the same value (section 4.1).
#[inline]
pub(super) fn read_codepoint(packet: &[u8]) -> u8 {
    packet.first_chunk::<2>().map_or(NOT_ECT, |[first, second]| (second >> field_shift(*first)) & 3)
}

/// Copies a congestion mark from the outer header into the decrypted packet (section 4.2).
///
/// The RFC drops a packet that is marked although it is not ECN-capable. This function leaves such a packet
/// unchanged, because a path that overwrites the field would otherwise block the whole tunnel.
#[inline]
pub(super) fn apply_outer_codepoint(outer: u8, packet: &mut [u8]) {
    if !matches!((read_codepoint(packet), outer), (ECT_0 | ECT_1, CE) | (ECT_0, ECT_1)) {
        return;
    }
    let Some(header) = packet.first_chunk_mut::<20>() else { return };
    let old_word: u16 = u16::from_be_bytes([header[0], header[1]]);
    let shift: u8 = field_shift(header[0]);
    header[1] = (header[1] & !(3 << shift)) | (outer << shift);
    if header[0] >> 4 == 4 {
        let new_word: u16 = u16::from_be_bytes([header[0], header[1]]);
        let old_sum: u16 = u16::from_be_bytes([header[10], header[11]]);
        let new_sum: u16 = checksum::update_for_changed_word(old_sum, old_word, new_word);
        header[10..12].copy_from_slice(&new_sum.to_be_bytes());
    }
}
