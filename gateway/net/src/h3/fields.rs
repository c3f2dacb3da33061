//! Header fields (RFC 9114 section 4.2, RFC 9204).

use super::frames::{HEADERS, write_frame};
use super::{Code, H3Error};
use std::collections::BTreeMap;
use wtransport_proto::qpack::{Decoder, Encoder};

/// The fields of a request or of an answer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Fields(BTreeMap<String, String>);

impl Fields {
    pub(crate) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.0.insert(name.to_owned(), value.into());
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Appends them as a frame. Those that begin with a colon come first, as they must.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        write_frame(out, HEADERS, &Encoder::encode(&self.0));
    }

    /// Reads the payload of such a frame.
    pub(crate) fn read(section: &[u8]) -> Result<Fields, H3Error> {
        let bad = || H3Error::ended(Code::QpackDecompression, "cannot decode the HTTP/3 header fields");
        check_integers(section).ok_or_else(bad)?;
        Ok(Fields(Decoder::decode(section).map_err(|_| bad())?.into_iter().collect()))
    }
}

/// Whether every integer of a field section (RFC 9204 section 4.5) is short enough for the decoder, whose shift overflows
/// otherwise.
fn check_integers(mut section: &[u8]) -> Option<()> {
    integer(&mut section, 8)?;
    integer(&mut section, 7)?;
    while let Some(first) = section.first() {
        match first.leading_zeros() {
            0 => drop(integer(&mut section, 6)?),
            1 => {
                integer(&mut section, 4)?;
                string(&mut section, 7)?;
            }
            2 => {
                string(&mut section, 3)?;
                string(&mut section, 7)?;
            }
            // Of a dynamic table, which we have announced none of.
            _ => return None,
        }
    }
    Some(())
}

fn string(section: &mut &[u8], prefix_bits: u32) -> Option<()> {
    let length = integer(section, prefix_bits)?;
    *section = section.get(length..)?;
    Some(())
}

/// An integer with a prefix (RFC 7541 section 5.1) of at most three bytes more.
fn integer(section: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let (first, mut rest) = section.split_first()?;
    let full = (1 << prefix_bits) - 1;
    let mut value = usize::from(*first) & full;
    if value == full {
        let more = rest.iter().take(3).position(|byte| byte & 0x80 == 0)? + 1;
        let (bytes, behind) = rest.split_at(more);
        value += bytes.iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
        rest = behind;
    }
    *section = rest;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_pass_and_hostile_ones_are_refused() {
        let mut fields = Fields::default();
        fields.set(":method", "CONNECT");
        fields.set("authorization", "x".repeat(3000));
        fields.set("tidegate-app", "mail");
        let mut frame = Vec::new();
        fields.write(&mut frame);
        // Type in one byte, length in two.
        assert_eq!(Fields::read(&frame[3..]), Ok(fields));

        // Without `check_integers` the first panics where overflows are checked.
        let endless = [&[0, 0, 0x27][..], &[0xff; 12], &[0]].concat();
        for section in [&endless[..], &[0, 0, 0x27], &[0, 0, 0x80], &[0, 0, 0x51, 9, 1], &[]] {
            assert!(Fields::read(section).is_err(), "{section:?}");
        }
    }
}
