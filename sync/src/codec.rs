//! Turns what members agree on and ask each other into bytes and back: bincode, always with a limit. What they replicate has
//! a layout of its own (`replication/message.rs`).
//!
//! What comes in is hostile: decoding never takes more than its limit, and refuses bytes that are left.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Why bytes could not be read.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The bytes are none of such a value, or above the limit.
    #[error("not a valid message (truncated, corrupt or too long)")]
    Decode(#[from] bincode::error::DecodeError),
    /// Bytes were left after the value.
    #[error("found {0} unexpected bytes after the end of the message")]
    Left(usize),
}

/// The bytes of a value.
///
/// # Panics
/// Never for the types of this crate: they hold nothing that bincode cannot write (untagged enums, maps
/// of unknown length).
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard())
        .expect("every type that is encoded has a known shape")
}

/// The value of these bytes; reads and allocates at most `LIMIT` bytes.
///
/// # Errors
/// Bytes that are none of such a value, or more of them than it takes.
pub fn decode<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) = read::<T, LIMIT>(bytes)?;
    match bytes.len() - used {
        0 => Ok(value),
        left => Err(CodecError::Left(left)),
    }
}

/// The value at the front of these bytes, for what is said before its sender knows who listens: a later release may put
/// more behind it.
///
/// # Errors
/// Bytes that do not begin with such a value.
pub fn decode_front<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    Ok(read::<T, LIMIT>(bytes)?.0)
}

/// The value at the front of these bytes, and the bytes behind it: the next part.
///
/// # Errors
/// Bytes that do not begin with such a value.
pub fn decode_part<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<(T, &[u8]), CodecError> {
    let (value, used) = read::<T, LIMIT>(bytes)?;
    Ok((value, &bytes[used..]))
}

fn read<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    Ok(bincode::serde::decode_from_slice(bytes, config)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_or_too_long_is_refused() {
        // Without the check of what is left the second line passes; without the limit the third.
        let bytes = encode(&vec![7_u8; 100]);
        assert_eq!(decode::<Vec<u8>, 1024>(&bytes).unwrap(), vec![7; 100]);
        assert!(matches!(decode::<Vec<u8>, 1024>(&[&bytes[..], &[0]].concat()), Err(CodecError::Left(1))));
        assert!(decode::<Vec<u8>, 64>(&bytes).is_err());
        assert!(decode::<Vec<u8>, 1024>(&bytes[..50]).is_err());
        assert_eq!(decode_front::<Vec<u8>, 1024>(&[&bytes[..], &[0]].concat()).unwrap(), vec![7; 100]);
        assert!(decode_front::<Vec<u8>, 1024>(&bytes[..50]).is_err());
    }
}
