//! The bytes of a file that a person saved, as text.
//!
//! Why it exists: editors and exports write byte-order marks, UTF-16, code pages and old line ends. Every reader of such
//! a file (policy, configuration, import) takes its text from here, so that each is read or refused in the same words.
//!
//! [`read`] bounds what is read, [`utf8`] is for files whose format is UTF-8, [`any`] for exports of other products.
//! Whoever calls opens the file.

use std::fmt;
use std::io::{self, Read};

/// Why a file is not read.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    /// The system does not give it.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// It is too large; the rest was not read.
    #[error("the file is larger than {}", Size(*.0))]
    TooLarge(usize),
    /// UTF-16, where UTF-8 is wanted.
    #[error("the file is UTF-16")]
    Utf16,
    /// A compressed file or an archive.
    #[error("the file is compressed ({0})")]
    Packed(&'static str),
    /// A byte that is no UTF-8.
    #[error(
        "byte 0x{byte:02x} is not valid UTF-8; the file may be in Windows-1252, where this byte means `{}`",
        windows_1252(*byte).escape_debug()
    )]
    NotUtf8 {
        /// The byte.
        byte: u8,
        /// Its line and column.
        at: (u32, u32),
    },
    /// A NUL, which no text has, and its line and column.
    #[error("the file contains a NUL byte, so it is not a text file")]
    Nul((u32, u32)),
}

impl TextError {
    /// Line and column in the file, both from 1, the column in characters.
    pub fn position(&self) -> (u32, u32) {
        match self {
            TextError::NotUtf8 { at, .. } | TextError::Nul(at) => *at,
            _ => (1, 1),
        }
    }

    /// What to do about it.
    pub fn help(&self) -> Option<&'static str> {
        match self {
            TextError::Read(_) | TextError::TooLarge(_) => None,
            TextError::Utf16 | TextError::NotUtf8 { .. } => Some("save it as UTF-8"),
            TextError::Packed(_) => Some("decompress it first"),
            TextError::Nul(_) => Some("specify a text file"),
        }
    }
}

/// A size for people.
struct Size(usize);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            bytes if bytes >= 1 << 20 && bytes % (1 << 20) == 0 => write!(f, "{} MiB", bytes >> 20),
            bytes => write!(f, "{bytes} bytes"),
        }
    }
}

/// How a text was read that is no UTF-8. Displays as a note for the operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recoded {
    /// From UTF-16.
    Utf16,
    /// Bytes that are no UTF-8 were taken as Windows-1252; line and column of the first.
    Windows1252((u32, u32)),
}

impl fmt::Display for Recoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Recoded::Utf16 => f.write_str("the file was read as UTF-16"),
            Recoded::Windows1252((line, column)) => write!(
                f,
                "the file is not valid UTF-8: invalid bytes were read as Windows-1252, starting at line \
                 {line}, column {column}"
            ),
        }
    }
}

/// Reads all bytes, and ends with [`TextError::TooLarge`] once there are more than `bytes_max`: also of a pipe or a
/// device without end.
pub fn read(source: impl Read, bytes_max: usize) -> Result<Vec<u8>, TextError> {
    let mut bytes = Vec::new();
    source.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max { Err(TextError::TooLarge(bytes_max)) } else { Ok(bytes) }
}

/// The text of a file that must be UTF-8. A byte-order mark is left out.
pub fn utf8(bytes: Vec<u8>) -> Result<String, TextError> {
    refuse_packed(&bytes)?;
    if utf16(&bytes).is_some() {
        return Err(TextError::Utf16);
    }
    match String::from_utf8(bytes) {
        Ok(text) => finish(text),
        Err(error) => {
            let (at, bytes) = (error.utf8_error().valid_up_to(), error.as_bytes());
            Err(TextError::NotUtf8 { byte: bytes[at], at: position(bytes, at) })
        }
    }
}

/// The text of a file in UTF-8, UTF-16 or Windows-1252, and a note where it is not the first.
pub fn any(bytes: Vec<u8>) -> Result<(String, Option<Recoded>), TextError> {
    refuse_packed(&bytes)?;
    if let Some(unit) = utf16(&bytes) {
        let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        let text = char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
        return Ok((finish(text)?, Some(Recoded::Utf16)));
    }
    let bytes = match String::from_utf8(bytes) {
        Ok(text) => return Ok((finish(text)?, None)),
        Err(error) => error.into_bytes(),
    };
    let mut text = String::with_capacity(bytes.len() + bytes.len() / 8);
    let mut first = None;
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() {
            first.get_or_insert(text.len());
        }
        text.extend(chunk.invalid().iter().map(|byte| windows_1252(*byte)));
    }
    let at = position(text.as_bytes(), first.unwrap_or_default());
    Ok((finish(text)?, Some(Recoded::Windows1252(at))))
}

/// Drops the byte-order mark, makes line ends of old Macs ordinary ones, and refuses NUL.
fn finish(mut text: String) -> Result<String, TextError> {
    if text.starts_with('\u{feff}') {
        text.drain(..'\u{feff}'.len_utf8());
    }
    if let Some(at) = text.find('\0') {
        return Err(TextError::Nul(position(text.as_bytes(), at)));
    }
    if text.contains('\r') && !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

fn refuse_packed(bytes: &[u8]) -> Result<(), TextError> {
    let kinds: [(&[u8], &str); 4] =
        [(b"\x1f\x8b", "gzip"), (b"PK\x03\x04", "zip"), (b"\xfd7zXZ", "xz"), (b"\x28\xb5\x2f\xfd", "zstd")];
    match kinds.iter().find(|(start, _)| bytes.starts_with(start)) {
        Some((_, kind)) => Err(TextError::Packed(kind)),
        None => Ok(()),
    }
}

/// How two bytes make a unit, if this is UTF-16: by its byte-order mark, or because every other byte of the beginning is
/// NUL, as in Latin text.
fn utf16(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    const LOOK_AT_PAIRS: usize = 64;
    match bytes {
        [0xff, 0xfe, ..] => return Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] => return Some(u16::from_be_bytes),
        _ => {}
    }
    let pairs = || bytes.chunks_exact(2).take(LOOK_AT_PAIRS);
    let nuls = |i: usize| pairs().filter(|pair| pair[i] == 0).count();
    // A sign such as the euro has none.
    let most = (pairs().len() * 3 / 4).max(1);
    match (nuls(0), nuls(1)) {
        (0, high) if high > most => Some(u16::from_le_bytes),
        (high, 0) if high > most => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// Line and column of a byte. What stands before it is UTF-8.
fn position(bytes: &[u8], at: usize) -> (u32, u32) {
    let before = bytes[..at].strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes[..at]);
    let line = before.split(|b| *b == b'\n').count();
    let start = before.iter().rposition(|b| *b == b'\n').map_or(0, |i| i + 1);
    // A byte that does not continue a character starts one.
    let column = before[start..].iter().filter(|b| **b & 0xc0 != 0x80).count() + 1;
    (line as u32, column as u32)
}

/// The character of a byte in Windows-1252 (as browsers read it: <https://encoding.spec.whatwg.org/#windows-1252>).
fn windows_1252(byte: u8) -> char {
    const FROM_0X80: [char; 32] = [
        '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}',
        '\u{90}', '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
    ];
    match byte {
        0x80..=0x9f => FROM_0X80[usize::from(byte - 0x80)],
        _ => char::from(byte),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_of(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    fn said(error: &TextError) -> String {
        let (line, column) = error.position();
        format!("{line}:{column} {error} | {}", error.help().unwrap_or("-"))
    }

    /// Goes red when a mark stays in the text, or old line ends make one line of a file.
    #[test]
    fn marks_and_line_ends_are_no_part_of_the_text() {
        let text = |bytes: &[u8]| utf8(bytes.to_vec()).unwrap();
        assert_eq!(text(b"\xef\xbb\xbfa = 1\r\nb\n"), "a = 1\r\nb\n");
        assert_eq!(text(b"a\rb\r"), "a\nb\n");
        assert_eq!(text("für".as_bytes()), "für");
        assert_eq!(text(b""), "");
    }

    /// Goes red when the cause is not named, or its place counts bytes.
    #[test]
    fn what_is_no_utf8_is_refused_with_cause_and_place() {
        let refused = |bytes: &[u8]| said(&utf8(bytes.to_vec()).unwrap_err());
        for marked in [utf16_of("\u{feff}a = 1", u16::to_le_bytes), utf16_of("\u{feff}a", u16::to_be_bytes)] {
            assert_eq!(refused(&marked), "1:1 the file is UTF-16 | save it as UTF-8");
        }
        for plain in [utf16_of("[tcp]\n", u16::to_le_bytes), utf16_of("[tcp]\n", u16::to_be_bytes)] {
            assert_eq!(refused(&plain), "1:1 the file is UTF-16 | save it as UTF-8");
        }
        let place = "2:4 byte 0xfc is not valid UTF-8; the file may be in Windows-1252, where this byte \
                     means `ü` | save it as UTF-8";
        assert_eq!(refused(b"\xef\xbb\xbfx\n\xc3\xa4 f\xfcr"), place);
        assert_eq!(
            refused(b"ab\nc\0"),
            "2:2 the file contains a NUL byte, so it is not a text file | specify a text file"
        );
        assert_eq!(refused(b"\x1f\x8b\x08\0"), "1:1 the file is compressed (gzip) | decompress it first");
    }

    /// Goes red when letters of an export are lost, or read in another way without a word.
    #[test]
    fn exports_are_read_in_what_they_were_saved_in() {
        let read = |bytes: Vec<u8>| any(bytes).unwrap();
        let text = "set port 443\nBüro €";
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(read(utf16_of(&format!("\u{feff}{text}"), unit)), (text.into(), Some(Recoded::Utf16)));
            assert_eq!(read(utf16_of(text, unit)), (text.into(), Some(Recoded::Utf16)));
        }
        assert_eq!(read(text.into()), (text.into(), None));
        let note = Recoded::Windows1252((2, 2));
        assert_eq!(read(b"set port 443\nB\xfcro \x80".to_vec()), (text.into(), Some(note)));
        // Only the letters that need it: the rest of the file is UTF-8.
        let mixed = [b"\xe4 ".as_slice(), "ö".as_bytes()].concat();
        assert_eq!(read(mixed).0, "ä ö");
        assert!(matches!(any(b"a\0".to_vec()), Err(TextError::Nul(_))));
    }

    /// Goes red when a source without end is read to its end.
    #[test]
    fn no_more_is_read_than_may_be() {
        assert_eq!(read(b"abc".as_slice(), 3).unwrap(), b"abc");
        assert_eq!(
            said(&read(b"abcd".as_slice(), 3).unwrap_err()),
            "1:1 the file is larger than 3 bytes | -"
        );
        assert_eq!(read(io::repeat(0), 2 << 20).unwrap_err().to_string(), "the file is larger than 2 MiB");
    }
}
