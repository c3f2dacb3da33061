//! Decodes user-supplied files to text.
//!
//! Editors and export tools produce byte-order marks, UTF-16, legacy code pages and old line endings. The
//! policy, configuration and import parsers all use this module, so they handle these cases consistently and
//! report the same errors.
//!
//! The caller opens the file and reads it with [`read_with_size_limit`], which enforces a size limit. It then decodes
//! the bytes with [`decode_utf8`] for formats that must be UTF-8, or with [`decode_detecting_encoding`] for exports from
//! other products.

use std::fmt;
use std::io::{self, Read};

/// An error from reading or decoding a file.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The file exceeds this size limit, in bytes. The rest was not read.
    #[error("the file is larger than {}", DisplayByteSize(*.0))]
    TooLarge(usize),
    /// The file is UTF-16, but UTF-8 is required.
    #[error("the file is UTF-16")]
    Utf16,
    /// The file is compressed or an archive. Holds the name of the format.
    #[error("the file is compressed ({0})")]
    Compressed(&'static str),
    #[error(
        "byte 0x{byte:02x} is not valid UTF-8; the file may be in Windows-1252, where this byte means `{}`",
        decode_windows_1252_byte(*byte).escape_debug()
    )]
    NotUtf8 {
        /// The first invalid byte.
        byte: u8,
        /// The line and column of the byte.
        location: (u32, u32),
    },
    /// The file contains a NUL byte at this line and column.
    #[error("the file contains a NUL byte, so it is not a text file")]
    NulByte((u32, u32)),
}

impl TextError {
    /// Returns the 1-based line and column of the error. The column counts characters.
    pub fn line_and_column(&self) -> (u32, u32) {
        match self {
            TextError::NotUtf8 { location, .. } | TextError::NulByte(location) => *location,
            _ => (1, 1),
        }
    }

    /// Returns a suggested fix, if there is one.
    pub fn help(&self) -> Option<&'static str> {
        match self {
            TextError::Read(_) | TextError::TooLarge(_) => None,
            TextError::Utf16 | TextError::NotUtf8 { .. } => Some("save it as UTF-8"),
            TextError::Compressed(_) => Some("decompress it first"),
            TextError::NulByte(_) => Some("specify a text file"),
        }
    }
}

/// Formats a size in bytes for display.
struct DisplayByteSize(usize);

impl fmt::Display for DisplayByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            bytes if bytes >= 1 << 20 && bytes % (1 << 20) == 0 => write!(f, "{} MiB", bytes >> 20),
            bytes => write!(f, "{bytes} bytes"),
        }
    }
}

/// The encoding that was assumed for a file that is not UTF-8. Displays as a note for the operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AssumedEncoding {
    Utf16,
    /// Bytes that are invalid in UTF-8 were decoded as Windows-1252. Holds the line and column of the first
    /// one.
    Windows1252((u32, u32)),
}

impl fmt::Display for AssumedEncoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AssumedEncoding::Utf16 => f.write_str("the file was read as UTF-16"),
            AssumedEncoding::Windows1252((line, column)) => write!(
                f,
                "the file is not valid UTF-8: invalid bytes were read as Windows-1252, starting at line \
                 {line}, column {column}"
            ),
        }
    }
}

/// Reads `source` to the end. Stops with [`TextError::TooLarge`] as soon as `bytes_max` is exceeded, so an
/// endless pipe or device is safe to read.
pub fn read_with_size_limit(source: impl Read, bytes_max: usize) -> Result<Vec<u8>, TextError> {
    let mut bytes = Vec::new();
    source.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max { Err(TextError::TooLarge(bytes_max)) } else { Ok(bytes) }
}

/// Decodes a file that must be UTF-8, and strips any byte-order mark.
pub fn decode_utf8(bytes: Vec<u8>) -> Result<String, TextError> {
    reject_compressed(&bytes)?;
    if detect_utf16(&bytes).is_some() {
        return Err(TextError::Utf16);
    }
    match String::from_utf8(bytes) {
        Ok(text) => normalize_bom_and_newlines(text),
        Err(error) => {
            let (at, bytes) = (error.utf8_error().valid_up_to(), error.as_bytes());
            Err(TextError::NotUtf8 { byte: bytes[at], location: line_and_column_at_offset(bytes, at) })
        }
    }
}

/// Decodes a file in UTF-8, UTF-16 or Windows-1252. Also returns a note if the encoding was not UTF-8.
pub fn decode_detecting_encoding(bytes: Vec<u8>) -> Result<(String, Option<AssumedEncoding>), TextError> {
    reject_compressed(&bytes)?;
    if let Some(decode_unit) = detect_utf16(&bytes) {
        let units = bytes.as_chunks().0.iter().copied().map(decode_unit);
        let text = char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
        return Ok((normalize_bom_and_newlines(text)?, Some(AssumedEncoding::Utf16)));
    }
    let bytes = match String::from_utf8(bytes) {
        Ok(text) => return Ok((normalize_bom_and_newlines(text)?, None)),
        Err(error) => error.into_bytes(),
    };
    let mut text = String::with_capacity(bytes.len() + bytes.len() / 8);
    let mut first_invalid = None;
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() {
            first_invalid.get_or_insert(text.len());
        }
        text.extend(chunk.invalid().iter().map(|byte| decode_windows_1252_byte(*byte)));
    }
    let at = line_and_column_at_offset(text.as_bytes(), first_invalid.unwrap_or_default());
    Ok((normalize_bom_and_newlines(text)?, Some(AssumedEncoding::Windows1252(at))))
}

/// Strips the byte-order mark and rejects NUL bytes. If the text contains no LF, converts classic Mac OS line
/// endings (CR) to LF.
fn normalize_bom_and_newlines(mut text: String) -> Result<String, TextError> {
    if text.starts_with('\u{feff}') {
        text.drain(..'\u{feff}'.len_utf8());
    }
    if let Some(at) = text.find('\0') {
        return Err(TextError::NulByte(line_and_column_at_offset(text.as_bytes(), at)));
    }
    if text.contains('\r') && !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

fn reject_compressed(bytes: &[u8]) -> Result<(), TextError> {
    let signatures: [(&[u8], &str); 4] =
        [(b"\x1f\x8b", "gzip"), (b"PK\x03\x04", "zip"), (b"\xfd7zXZ", "xz"), (b"\x28\xb5\x2f\xfd", "zstd")];
    match signatures.iter().find(|(start, _)| bytes.starts_with(start)) {
        Some((_, kind)) => Err(TextError::Compressed(kind)),
        None => Ok(()),
    }
}

/// Detects UTF-16, and returns the function that decodes a code unit in the file's byte order. Without a
/// byte-order mark, it checks whether alternate bytes at the start are NUL, as they are in Latin text.
fn detect_utf16(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    const SAMPLED_BYTE_PAIRS: usize = 64;
    match bytes {
        [0xff, 0xfe, ..] => return Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] => return Some(u16::from_be_bytes),
        _ => {}
    }
    let pairs = || bytes.as_chunks::<2>().0.iter().take(SAMPLED_BYTE_PAIRS);
    let nuls = |i: usize| pairs().filter(|pair| pair[i] == 0).count();
    // Allow for some characters without a NUL byte, such as the euro sign.
    let threshold = (pairs().len() * 3 / 4).max(1);
    match (nuls(0), nuls(1)) {
        (0, nul_count) if nul_count > threshold => Some(u16::from_le_bytes),
        (nul_count, 0) if nul_count > threshold => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// Returns the line and column of a byte offset. The preceding bytes must be valid UTF-8.
fn line_and_column_at_offset(bytes: &[u8], at: usize) -> (u32, u32) {
    let before = bytes[..at].strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes[..at]);
    let line = before.split(|b| *b == b'\n').count();
    let start = before.iter().rposition(|b| *b == b'\n').map_or(0, |i| i + 1);
    // Count characters by skipping UTF-8 continuation bytes.
    let column = before[start..].iter().filter(|b| **b & 0xc0 != 0x80).count() + 1;
    (line as u32, column as u32)
}

/// Decodes a Windows-1252 byte as browsers do: <https://encoding.spec.whatwg.org/#windows-1252>.
fn decode_windows_1252_byte(byte: u8) -> char {
    const CHARS_0X80_TO_0X9F: [char; 32] = [
        '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}',
        '\u{90}', '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
    ];
    match byte {
        0x80..=0x9f => CHARS_0X80_TO_0X9F[usize::from(byte - 0x80)],
        _ => char::from(byte),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_utf16(text: &str, encode_unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(encode_unit).collect()
    }

    fn describe(error: &TextError) -> String {
        let (line, column) = error.line_and_column();
        format!("{line}:{column} {error} | {}", error.help().unwrap_or("-"))
    }

    /// Fails if the byte-order mark is kept, or if a file with CR line endings is read as a single line.
    #[test]
    fn normalizes_bom_and_line_endings() {
        let text = |bytes: &[u8]| decode_utf8(bytes.to_vec()).unwrap();
        assert_eq!(text(b"\xef\xbb\xbfa = 1\r\nb\n"), "a = 1\r\nb\n");
        assert_eq!(text(b"a\rb\r"), "a\nb\n");
        assert_eq!(text("für".as_bytes()), "für");
        assert_eq!(text(b""), "");
    }

    /// Fails if the error does not state the cause, or if its column counts bytes.
    #[test]
    fn invalid_utf8_reports_cause_and_location() {
        let error_for = |bytes: &[u8]| describe(&decode_utf8(bytes.to_vec()).unwrap_err());
        for with_bom in
            [encode_utf16("\u{feff}a = 1", u16::to_le_bytes), encode_utf16("\u{feff}a", u16::to_be_bytes)]
        {
            assert_eq!(error_for(&with_bom), "1:1 the file is UTF-16 | save it as UTF-8");
        }
        for without_bom in
            [encode_utf16("[tcp]\n", u16::to_le_bytes), encode_utf16("[tcp]\n", u16::to_be_bytes)]
        {
            assert_eq!(error_for(&without_bom), "1:1 the file is UTF-16 | save it as UTF-8");
        }
        let expected = "2:4 byte 0xfc is not valid UTF-8; the file may be in Windows-1252, where this byte \
                     means `ü` | save it as UTF-8";
        assert_eq!(error_for(b"\xef\xbb\xbfx\n\xc3\xa4 f\xfcr"), expected);
        assert_eq!(
            error_for(b"ab\nc\0"),
            "2:2 the file contains a NUL byte, so it is not a text file | specify a text file"
        );
        assert_eq!(error_for(b"\x1f\x8b\x08\0"), "1:1 the file is compressed (gzip) | decompress it first");
    }

    /// Fails if decoding loses characters, or if a file is recoded without a note.
    #[test]
    fn exports_decode_from_original_encoding() {
        let read = |bytes: Vec<u8>| decode_detecting_encoding(bytes).unwrap();
        let text = "set port 443\nBüro €";
        for encode_unit in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(
                read(encode_utf16(&format!("\u{feff}{text}"), encode_unit)),
                (text.into(), Some(AssumedEncoding::Utf16))
            );
            assert_eq!(read(encode_utf16(text, encode_unit)), (text.into(), Some(AssumedEncoding::Utf16)));
        }
        assert_eq!(read(text.into()), (text.into(), None));
        let note = AssumedEncoding::Windows1252((2, 2));
        assert_eq!(read(b"set port 443\nB\xfcro \x80".to_vec()), (text.into(), Some(note)));
        // Only the invalid bytes are recoded. The rest of the file is still read as UTF-8.
        let mixed = [b"\xe4 ".as_slice(), "ö".as_bytes()].concat();
        assert_eq!(read(mixed).0, "ä ö");
        assert!(matches!(decode_detecting_encoding(b"a\0".to_vec()), Err(TextError::NulByte(_))));
    }

    /// Fails if reading does not stop at the size limit, even for an endless source.
    #[test]
    fn read_stops_at_size_limit() {
        assert_eq!(read_with_size_limit(b"abc".as_slice(), 3).unwrap(), b"abc");
        assert_eq!(
            describe(&read_with_size_limit(b"abcd".as_slice(), 3).unwrap_err()),
            "1:1 the file is larger than 3 bytes | -"
        );
        assert_eq!(
            read_with_size_limit(io::repeat(0), 2 << 20).unwrap_err().to_string(),
            "the file is larger than 2 MiB"
        );
    }
}
