//! The Internet checksum (RFC 1071), its incremental update (RFC 1624), and the pseudo-header sums of TCP,
//! UDP and ICMPv6.
//!
//! Every payload byte passes through [`ones_complement_sum`], so it reads native-endian 64-bit words and accumulates their
//! 32-bit halves separately, which the compiler vectorizes. One's complement addition is independent of byte
//! order (RFC 1071 section 2B), so only the result is byte-swapped.
//!
//! A partial sum is a `u32` that holds at most a few folded 16-bit sums, so dozens of them can be added
//! without overflow. A sum folds to 0 only if all input bytes are zero.

use crate::addr::Addr;

const LOW_32_MASK: u64 = 0xffff_ffff;

/// Returns the one's complement sum of `bytes` as big-endian 16-bit words, folded to 16 bits. An odd trailing
/// byte is padded with a zero low byte.
#[inline]
pub fn ones_complement_sum(bytes: &[u8]) -> u32 {
    let (blocks, tail) = bytes.as_chunks::<32>();
    let mut total = if blocks.is_empty() { 0 } else { sum_blocks(blocks) };
    let (words, rest) = tail.as_chunks::<4>();
    for word in words {
        total += u64::from(u32::from_ne_bytes(*word));
    }
    total += match *rest {
        [a] => u64::from(u16::from_ne_bytes([a, 0])),
        [a, b] => u64::from(u16::from_ne_bytes([a, b])),
        [a, b, c] => u64::from(u16::from_ne_bytes([a, b])) + u64::from(u16::from_ne_bytes([c, 0])),
        _ => 0,
    };
    fold_to_network_order(total)
}

/// Returns [`ones_complement_sum`] of the fixed part of an IPv4 header, computed as five 32-bit words without a loop.
#[inline]
pub fn sum_ipv4_header(header: &[u8; 20]) -> u32 {
    let (words, _) = header.as_chunks::<4>();
    fold_to_network_order(words.iter().map(|word| u64::from(u32::from_ne_bytes(*word))).sum())
}

/// Returns the native-endian sum of 32-byte blocks, folded to at most 36 bits.
fn sum_blocks(blocks: &[[u8; 32]]) -> u64 {
    let mut low_sums = [0u64; 4];
    let mut high_sums = [0u64; 4];
    for block in blocks {
        let (words, _) = block.as_chunks::<8>();
        for (i, word) in words.iter().enumerate() {
            let word = u64::from_ne_bytes(*word);
            low_sums[i] += word & LOW_32_MASK;
            high_sums[i] += word >> 32;
        }
    }
    low_sums.iter().chain(&high_sums).map(|wide_sum| fold64(*wide_sum)).sum()
}

/// Folds a native-endian sum to 16 bits and converts it to the equivalent sum of big-endian words.
#[inline]
fn fold_to_network_order(total: u64) -> u32 {
    let total = fold64(total);
    let folded = fold((total & 0xffff) as u32 + (total >> 16) as u32);
    u32::from(u16::from_be(folded))
}

/// Folds a 64-bit sum to at most 33 bits, preserving its value modulo 0xffff.
#[inline]
fn fold64(wide_sum: u64) -> u64 {
    (wide_sum & LOW_32_MASK) + (wide_sum >> 32)
}

/// Folds the carries of a sum into its low 16 bits.
#[inline]
pub fn fold(sum: u32) -> u16 {
    let once = (sum & 0xffff) + (sum >> 16);
    let twice = (once & 0xffff) + (once >> 16);
    twice as u16
}

/// Returns the pseudo-header sum (RFC 9293 section 3.1, RFC 8200 section 8.1) for an upper-layer packet of
/// `len` bytes.
#[inline]
pub fn pseudo_header_sum(src: Addr, dst: Addr, protocol: u8, len: u32) -> u32 {
    addr_sum(src) + addr_sum(dst) + u32::from(protocol) + (len & 0xffff) + (len >> 16)
}

#[inline]
fn addr_sum(addr: Addr) -> u32 {
    match addr.to_v4() {
        Some([a, b, c, d]) => u32::from(u16::from_be_bytes([a, b])) + u32::from(u16::from_be_bytes([c, d])),
        None => {
            let bits = addr.0;
            let high = (bits >> 64) as u64;
            let pairs = fold64(high) + fold64(bits as u64);
            let pairs = (pairs & 0xffff) + ((pairs >> 16) & 0xffff) + (pairs >> 32);
            u32::from(fold(pairs as u32))
        }
    }
}

/// Returns the value for the checksum field, given a sum that was computed with the field set to 0.
#[inline]
pub fn fold_and_complement(sum: u32) -> u16 {
    !fold(sum)
}

/// Returns the updated checksum after a 16-bit word that it covers changes from `old` to `new` (RFC 1624,
/// equation 3).
#[inline]
pub fn update_for_changed_word(field: u16, old: u16, new: u16) -> u16 {
    !fold(u32::from(!field) + u32::from(!old) + u32::from(new))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn reference_sum(bytes: &[u8]) -> u16 {
        !tidegate_test_support::checksum::checksum(bytes)
    }

    proptest! {
        // Fails if the optimized sum loses an accumulator, trailing bytes or a carry.
        #[test]
        fn rfc1071_wide_sum_matches_reference(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            prop_assert_eq!(fold(ones_complement_sum(&bytes)), reference_sum(&bytes));
            if let Some(header) = bytes.first_chunk::<20>() {
                prop_assert_eq!(fold(sum_ipv4_header(header)), reference_sum(header));
            }
        }

        // Fails if `update_for_changed_word` uses equation 2 of RFC 1624, or omits a complement.
        #[test]
        fn rfc1624_update_matches_recomputed_checksum(mut words in prop::array::uniform20(any::<u8>()), new: [u8; 2]) {
            // A real header is never all zeros.
            words[0] |= 1;
            let before = fold_and_complement(ones_complement_sum(&words));
            let old = [words[8], words[9]];
            words[8..10].copy_from_slice(&new);
            let updated = update_for_changed_word(before, u16::from_be_bytes(old), u16::from_be_bytes(new));
            prop_assert_eq!(updated, fold_and_complement(ones_complement_sum(&words)));
        }

        // Fails if the address sum loses a carry or half of an address.
        #[test]
        fn pseudo_header_sum_matches_reference(src: u128, dst: u128, protocol: u8, len in 0u32..70_000, v4: bool) {
            let (src, dst) = if v4 {
                (Addr::from_v4((src as u32).to_be_bytes()), Addr::from_v4((dst as u32).to_be_bytes()))
            } else {
                (Addr(src), Addr(dst))
            };
            prop_assume!(src.is_v4() == v4 && dst.is_v4() == v4);
            let mut bytes = Vec::new();
            for addr in [src, dst] {
                match addr.to_v4() {
                    Some(b) => bytes.extend(b),
                    None => bytes.extend(addr.0.to_be_bytes()),
                }
            }
            bytes.extend(len.to_be_bytes());
            bytes.extend([0, 0, 0, protocol]);
            prop_assert_eq!(fold(pseudo_header_sum(src, dst, protocol, len)), reference_sum(&bytes));
        }
    }

    #[test]
    fn rfc1071_sums_empty_zero_and_maximum_input() {
        assert_eq!(fold(ones_complement_sum(&[])), 0);
        assert_eq!(fold(ones_complement_sum(&[0; 64])), 0);
        assert_eq!(fold(ones_complement_sum(&[0xff; 65_535])), reference_sum(&[0xff; 65_535]));
    }
}
