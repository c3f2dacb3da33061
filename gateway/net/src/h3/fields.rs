//! Header fields (RFC 9114 section 4.2, RFC 9204).

use super::frames::{HEADERS, write_frame};
use super::{Code, H3Error};
use std::collections::BTreeMap;
use wtransport_proto::qpack::{Decoder, Encoder};

/// The header fields of a request or response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Fields(BTreeMap<String, String>);

impl Fields {
    pub(crate) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.0.insert(name.to_owned(), value.into());
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Appends the fields to `out` as a HEADERS frame. Pseudo-headers come first, as HTTP/3 requires.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        write_frame(out, HEADERS, &Encoder::encode(&self.0));
    }

    /// Decodes the payload of a HEADERS frame.
    pub(crate) fn read(section: &[u8]) -> Result<Fields, H3Error> {
        let bad = || H3Error::ended(Code::QpackDecompression, "cannot decode the HTTP/3 header fields");
        check_integers(section).ok_or_else(bad)?;
        Ok(Fields(Decoder::decode(section).map_err(|_| bad())?.into_iter().collect()))
    }
}

/// Checks that every integer in a field section (RFC 9204 section 4.5) is short enough not to overflow a
/// shift in the QPACK decoder. Returns `None` if an integer is too long or the section is malformed.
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
            // A reference to the dynamic table, for which we advertise a capacity of zero.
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

/// Reads a prefixed integer (RFC 7541 section 5.1) with at most three continuation bytes.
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
        // Skip the frame header: one byte of type and two bytes of length.
        assert_eq!(Fields::read(&frame[3..]), Ok(fields));

        // Without `check_integers`, the first section causes a panic in builds with overflow checks.
        let endless = [&[0, 0, 0x27][..], &[0xff; 12], &[0]].concat();
        for section in [&endless[..], &[0, 0, 0x27], &[0, 0, 0x80], &[0, 0, 0x51, 9, 1], &[]] {
            assert!(Fields::read(section).is_err(), "{section:?}");
        }
    }
}
