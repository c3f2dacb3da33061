//! Formats: how members write what they agree on, and what they may say to each other.
//!
//! A cluster agrees on one format. Its leader raises it once every member has said that it speaks the next one, so
//! a member of an older release never gets what it cannot read. Until then everything is written as that release
//! writes it, byte for byte. What was written in an older format stays readable for good.
//!
//! | format | what came with it |
//! |---|---|
//! | 0 | release 0.1.0: bytes carry no number |
//! | 1 | a mark and the format's number before state and log entries; heartbeats and streams of records whose readers skip what they do not know; `description` in `[[session_ttl.port]]`, `alg` in `[[application]]`, `[aging]`, `[limits]` and `critical` in the policy; `[gateway]`, `[[auth_group]]`, `[[user]]`, `syn_check_in_tunnel` in `[tcp]` and `tunnel` in `[mss]`; the history of ageing epochs; `[[group]]` in the policy, and heartbeats that say who holds groups, also of witnesses; sessions say whose children they are, and gates are told; senders say which batches they await; a cluster has a most of nodes; what is left of a policy's trial |
//! | 2 | `icmp_type` and `icmp_code` in `[[application]]` |
//! | 3 | `[[nat_pool]]` and `[[source_nat]]` in the policy; who draws which ports; sessions say what they leave with |
//! | 4 | `services` in `[[zone]]` |
//! | 5 | the cluster's CA can change; password hashes in the policy are sealed; keys of the gateway: RADIUS, revocation lists, names, own addresses |
//! | 6 | address lists and blocks in the state, `[[address_list]]`; `translated` in `[[rule]]`; `full_cone` in `[[nat_pool]]`; `source`, lists and `address = "keep"` in `[[destination_nat]]`; IPv6 in `[[static_nat]]`; `[wireguard]` |
//!
//! To add something to the state, append a part behind those of the format before ([`ClusterState::to_bytes`]); a new
//! command says its format in [`Command::format`], a new key of the policy where it is read (`Section::came_with`).
//!
//! [`ClusterState::to_bytes`]: crate::cluster::ClusterState::to_bytes
//! [`Command::format`]: crate::cluster::Command::format

use serde::{Deserialize, Serialize};
use std::fmt;

/// Number of a format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Format(pub u16);

/// Before the number of a format. Format 0 begins with a random identity in this place.
const MARK: [u8; 8] = [0xd1, b't', b'g', b'f', b'o', b'r', b'm', 0x0a];

/// Bytes of a format that this release does not know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the data uses cluster format version {}, but this release only reads versions up to {}: upgrade \
     Tidegate on this node",
    .0.0, Format::NEWEST.0
)]
pub struct NewerFormat(pub Format);

impl Format {
    /// What release 0.1.0 writes and speaks.
    pub const FIRST: Format = Format(0);
    /// The newest that this release writes and speaks; it reads all before.
    pub const NEWEST: Format = Format(6);

    /// A body, with the format's number before it.
    pub fn with_header(self, body: Vec<u8>) -> Vec<u8> {
        if self == Format::FIRST {
            return body;
        }
        [&MARK[..], &self.0.to_le_bytes(), &body].concat()
    }

    /// The format of such bytes, and their body.
    ///
    /// # Errors
    /// A format that this release does not know.
    pub fn open(bytes: &[u8]) -> Result<(Format, &[u8]), NewerFormat> {
        let number = bytes.strip_prefix(&MARK).and_then(|rest| rest.split_first_chunk::<2>());
        let Some((number, body)) = number else { return Ok((Format::FIRST, bytes)) };
        match Format(u16::from_le_bytes(*number)) {
            format if format <= Format::NEWEST => Ok((format, body)),
            newer => Err(NewerFormat(newer)),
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
    fn format_0_is_its_body_and_newer_ones_than_this_release_are_named() {
        assert_eq!(Format::FIRST.with_header(vec![1, 2]), [1, 2]);
        for format in [Format::FIRST, Format::NEWEST] {
            assert_eq!(Format::open(&format.with_header(vec![7; 9])), Ok((format, &[7; 9][..])));
        }
        let newer = Format(Format::NEWEST.0 + 1);
        assert_eq!(Format::open(&newer.with_header(vec![7])), Err(NewerFormat(newer)));
        // A mark that is cut short is no mark.
        assert_eq!(Format::open(&MARK), Ok((Format::FIRST, &MARK[..])));
    }
}
