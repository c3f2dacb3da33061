//! The Internet checksum (RFC 1071).

/// Returns the one's complement sum of `bytes`. Add the sums of several parts, and pass the result to [`fold_checksum`].
pub fn sum_words(bytes: &[u8]) -> u32 {
    (!checksum(bytes)).into()
}

/// Returns the checksum field for a total of [`sum_words`].
pub fn fold_checksum(sum: u32) -> u16 {
    checksum(&sum.to_be_bytes())
}

/// Returns the checksum field for `bytes`, which is 0 if they already contain a correct one.
pub fn checksum(bytes: &[u8]) -> u16 {
    u16::from_be(etherparse::checksum::Sum16BitWords::new().add_slice(bytes).ones_complement())
}
