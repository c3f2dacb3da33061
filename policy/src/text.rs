//! Decodes user-supplied files to text.
//!
//! The caller reads a file with [`read_with_size_limit`]. It then decodes the bytes with [`decode_utf8`] for formats that
//! must be UTF-8, with [`decode_export`] for exports from other products, or with [`decode_list`].

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};
use std::io::{self, Read};

/// An error from reading or decoding a file.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The file exceeds this size limit, in bytes. The rest was not read.
    #[error("the file is larger than {}", describe_size(*.0))]
    TooLarge(usize),
    /// The file is UTF-16, but UTF-8 is required.
    #[error("the file is UTF-16")]
    Utf16,
    #[error(
        "byte 0x{byte:02x} is not valid UTF-8; the file may be in Windows-1252, where this byte means `{}`",
        WINDOWS_1252.decode(&[*byte]).0.escape_debug()
    )]
    NotUtf8 {
        /// The first invalid byte.
        byte: u8,
        /// The line and column of the byte.
        location: (u32, u32),
    },
    #[error("the file starts with the byte-order mark of {encoding}, but line {} is not valid {encoding}", location.0)]
    ContradictsMark { encoding: &'static str, location: (u32, u32) },
    #[error("the file mixes UTF-8 with another encoding, which starts in line {}", .0.0)]
    MixedEncodings((u32, u32)),
    /// The file contains a NUL byte at this line and column.
    #[error("the file contains a NUL byte, so it is compressed, binary, or UTF-16 without a byte-order mark")]
    NulByte((u32, u32)),
}

impl TextError {
    /// Returns the 1-based line and column of the error. The column counts characters.
    pub fn line_and_column(&self) -> (u32, u32) {
        match self {
            TextError::NotUtf8 { location, .. }
            | TextError::ContradictsMark { location, .. }
            | TextError::MixedEncodings(location)
            | TextError::NulByte(location) => *location,
            _ => (1, 1),
        }
    }

    /// Returns a suggested fix, if there is one.
    pub fn help(&self) -> Option<&'static str> {
        match self {
            TextError::Read(_) | TextError::TooLarge(_) => None,
            TextError::NulByte(_) => Some("decompress it, or save it as UTF-8"),
            _ => Some("save it as UTF-8"),
        }
    }
}

fn describe_size(bytes: usize) -> String {
    match bytes > 0 && bytes.is_multiple_of(1 << 20) {
        true => format!("{} MiB", bytes >> 20),
        false => format!("{bytes} bytes"),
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
    if Encoding::for_bom(&bytes).is_some_and(|(encoding, _)| encoding != UTF_8) {
        return Err(TextError::Utf16);
    }
    let text = require_text(&UTF_8.decode(&bytes).0)?;
    let at = Encoding::utf8_valid_up_to(&bytes);
    match bytes.get(at) {
        Some(&byte) => Err(TextError::NotUtf8 { byte, location: line_and_column_at_offset(&bytes, at) }),
        None => Ok(text),
    }
}

/// Decodes a file by its byte-order mark, or else as UTF-8 or Windows-1252.
pub fn decode_list(bytes: &[u8]) -> Result<(String, &'static Encoding), TextError> {
    let unmarked_encoding = if str::from_utf8(bytes).is_ok() { UTF_8 } else { WINDOWS_1252 };
    let (text, encoding, is_malformed) = unmarked_encoding.decode(bytes);
    // Replacement characters could make two different names equal.
    if is_malformed {
        let at = text.find(char::REPLACEMENT_CHARACTER).unwrap_or_default();
        let location = line_and_column_at_offset(text.as_bytes(), at);
        return Err(TextError::ContradictsMark { encoding: encoding.name(), location });
    }
    Ok((require_text(&text)?, encoding))
}

/// Like [`decode_list`], for a file whose names need not be ASCII. Also returns a note for the operator if the encoding was
/// not UTF-8.
pub fn decode_export(bytes: Vec<u8>) -> Result<(String, Option<String>), TextError> {
    let (text, encoding) = decode_list(&bytes)?;
    if encoding != WINDOWS_1252 {
        return Ok((text, (encoding != UTF_8).then(|| "the file was read as UTF-16".to_owned())));
    }
    let (line, column) = line_and_column_at_offset(&bytes, Encoding::utf8_valid_up_to(&bytes));
    // In Windows-1252, the UTF-8 form of `à` ends with a no-break space, which would cut a name short.
    if bytes.utf8_chunks().any(|chunk| !chunk.valid().is_ascii()) {
        return Err(TextError::MixedEncodings((line, column)));
    }
    let note =
        format!("the file was read as Windows-1252, because line {line}, column {column} is not valid UTF-8");
    Ok((text, Some(note)))
}

/// Rejects NUL bytes. If the text contains no LF, converts classic Mac OS line endings (CR) to LF.
fn require_text(text: &str) -> Result<String, TextError> {
    match text.find('\0') {
        Some(at) => Err(TextError::NulByte(line_and_column_at_offset(text.as_bytes(), at))),
        None if text.contains('\n') => Ok(text.to_owned()),
        None => Ok(text.replace('\r', "\n")),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_utf16(text: &str, encode_unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(encode_unit).collect()
    }

    const NUL_ERROR: &str = "the file contains a NUL byte, so it is compressed, binary, or UTF-16 without a \
                             byte-order mark | decompress it, or save it as UTF-8";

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
        assert_eq!(error_for(&encode_utf16("[tcp]\n", u16::to_le_bytes)), format!("1:2 {NUL_ERROR}"));
        assert_eq!(error_for(&encode_utf16("[tcp]\n", u16::to_be_bytes)), format!("1:1 {NUL_ERROR}"));
        let expected = "2:4 byte 0xfc is not valid UTF-8; the file may be in Windows-1252, where this byte \
                     means `ü` | save it as UTF-8";
        assert_eq!(error_for(b"\xef\xbb\xbfx\n\xc3\xa4 f\xfcr"), expected);
        assert_eq!(error_for(b"ab\nc\0"), format!("2:2 {NUL_ERROR}"));
        assert_eq!(error_for(b"\x1f\x8b\x08\0"), format!("1:4 {NUL_ERROR}"));
    }

    /// Fails if decoding loses characters, or if a file is recoded without a note.
    #[test]
    fn exports_decode_from_original_encoding() {
        let read = |bytes: Vec<u8>| decode_export(bytes).unwrap();
        let text = "set port 443\nBüro €";
        for (encode_unit, nul_column) in [u16::to_le_bytes, u16::to_be_bytes].into_iter().zip([2, 1]) {
            assert_eq!(
                read(encode_utf16(&format!("\u{feff}{text}"), encode_unit)),
                (text.into(), Some("the file was read as UTF-16".into()))
            );
            let error = decode_export(encode_utf16(text, encode_unit)).unwrap_err();
            assert_eq!(describe(&error), format!("1:{nul_column} {NUL_ERROR}"));
        }
        assert_eq!(read(text.into()), (text.into(), None));
        assert_eq!(read(format!("\u{feff}{text}").into()), (text.into(), None));
        let note = "the file was read as Windows-1252, because line 2, column 2 is not valid UTF-8";
        assert_eq!(read(b"set port 443\nB\xfcro \x80".to_vec()), (text.into(), Some(note.into())));
    }

    /// Fails if invalid input is replaced, so that a rule could refer to another object than in the original.
    #[test]
    fn different_names_stay_different() {
        let decoded: std::collections::BTreeSet<String> =
            (0x80..=0xff).map(|byte| decode_export(vec![b'a', byte]).unwrap().0).collect();
        assert_eq!(decoded.len(), 128);
        let mixed = ["Città Città-2\n".as_bytes(), b"# f\xfcr"].concat();
        assert!(decode_list(&mixed).is_ok());
        assert_eq!(
            describe(&decode_export(mixed).unwrap_err()),
            "2:4 the file mixes UTF-8 with another encoding, which starts in line 2 | save it as UTF-8"
        );
        for (bytes, encoding) in
            [(&b"\xef\xbb\xbfa\nb\xfc"[..], "UTF-8"), (b"\xff\xfea\0\n\0b\0\0\xd8", "UTF-16LE")]
        {
            assert_eq!(
                describe(&decode_export(bytes.to_vec()).unwrap_err()),
                format!(
                    "2:2 the file starts with the byte-order mark of {encoding}, but line 2 is not valid {encoding} | \
                     save it as UTF-8"
                )
            );
        }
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
