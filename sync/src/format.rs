//! Cluster formats: the versions of the data that members store and exchange.
//!
//! A cluster uses one format at a time. The leader raises the format only after every member has reported
//! support for the newer one, so a member that runs the previous release never receives data that it cannot read.
//!
//! Members speak [`Format::PREVIOUS`] and the formats after it. Stored data of every format remains readable, and a
//! cluster keeps writing its Raft store in its own format. Below [`Format::PREVIOUS`], it refuses changes.
//!
//! Format 13 adds:
//!
//! - to the policy, a `[[virtual_service]]` whose port a `[[destination_nat]]` with `destination = "any"` covers;
//! - to replication, the claim of an edge;
//! - to requests, the agreed time for a witness, and whether a time is verified.
//!
//! To extend the state, append the new field after those of the previous format in
//! [`ClusterState::to_bytes`]. Declare the format of a new command in [`Command::min_format`], and the format
//! of a new policy key in the parser's `TableKeys`.
//!
//! [`ClusterState::to_bytes`]: crate::cluster::ClusterState::to_bytes
//! [`Command::min_format`]: crate::cluster::Command::min_format

use serde::{Deserialize, Serialize};
use std::fmt;

/// A cluster format version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Format(pub u16);

/// Magic bytes that precede the format number. Format 0 data has no header and starts with a random ID
/// instead.
const FORMAT_HEADER_MAGIC: [u8; 8] = [0xd1, b't', b'g', b'f', b'o', b'r', b'm', 0x0a];

/// The error for data in a format that is newer than this release supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the data uses cluster format version {}, but this release only reads versions up to {}: upgrade \
     Tidegate on this node",
    .0.0, Format::NEWEST.0
)]
pub struct NewerFormatError(pub Format);

impl Format {
    /// The format of stored data that has no header.
    pub const FIRST: Format = Format(0);
    /// The format of the previous release, which is the oldest one that members speak.
    pub const PREVIOUS: Format = Format(12);
    /// The newest format that this release supports. It can also read all earlier formats.
    pub const NEWEST: Format = Format(13);

    /// The format from which a deletion says that an edge has caused it.
    pub const FIRST_WITH_EDGE_CLAIMS: Format = Format::gate(13);
    /// The format from which witnesses keep the agreed time, and members report whether their time is verified.
    pub const FIRST_WITH_TIME_ON_WITNESSES: Format = Format::gate(13);

    /// Declares a format that members must wait for. It fails to compile once [`Format::PREVIOUS`] has reached it.
    const fn gate(number: u16) -> Format {
        assert!(
            number > Format::PREVIOUS.0,
            "all members have this format: delete the constant and its checks"
        );
        Format(number)
    }

    /// Prepends the magic and the format number to `body`. Format 0 has no header.
    pub fn prepend_header(self, body: Vec<u8>) -> Vec<u8> {
        if self == Format::FIRST {
            return body;
        }
        [&FORMAT_HEADER_MAGIC[..], &self.0.to_le_bytes(), &body].concat()
    }

    /// Parses the format header, and returns the format and the body. Data without a header is format 0.
    ///
    /// # Errors
    /// Fails if the format is newer than this release supports.
    pub fn parse_header(bytes: &[u8]) -> Result<(Format, &[u8]), NewerFormatError> {
        let number = bytes.strip_prefix(&FORMAT_HEADER_MAGIC).and_then(|rest| rest.split_first_chunk::<2>());
        let Some((number, body)) = number else { return Ok((Format::FIRST, bytes)) };
        match Format(u16::from_le_bytes(*number)) {
            format if format <= Format::NEWEST => Ok((format, body)),
            newer => Err(NewerFormatError(newer)),
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_rejects_newer_formats() {
        assert_eq!(Format::FIRST.prepend_header(vec![1, 2]), [1, 2]);
        for format in [Format::FIRST, Format::NEWEST] {
            assert_eq!(Format::parse_header(&format.prepend_header(vec![7; 9])), Ok((format, &[7; 9][..])));
        }
        let newer = Format(Format::NEWEST.0 + 1);
        assert_eq!(Format::parse_header(&newer.prepend_header(vec![7])), Err(NewerFormatError(newer)));
        // A truncated header is treated as format 0 data.
        assert_eq!(Format::parse_header(&FORMAT_HEADER_MAGIC), Ok((Format::FIRST, &FORMAT_HEADER_MAGIC[..])));
    }

    // Fails if a format is added without raising the version, so that an irreversible upgrade looks like a
    // reinstallation. Once a version is published, only a new version may change the range.
    #[test]
    fn version_identifies_newest_format() {
        assert_eq!((env!("CARGO_PKG_VERSION"), Format::PREVIOUS.0..=Format::NEWEST.0), ("0.11.0", 12..=13));
    }
}
