//! Cluster formats: the versions of the data that members store and exchange.
//!
//! A cluster uses one format at a time. The leader raises the format only after every member has reported
//! support for the newer one, so a member that runs an older release never receives data that it cannot read.
//! Until then, all data is encoded exactly as the older release encodes it. Data in an older format remains
//! readable indefinitely.
//!
//! | Format | Additions |
//! |---|---|
//! | 0 | Release 0.1.0. Data has no format header. |
//! | 1 | Encoding: a header (magic and format number) on the state and on log entries; readers of heartbeats and replication streams skip unknown items. Policy: `description` in `[[session_ttl.port]]`, `alg` in `[[application]]`, `[aging]`, `[limits]`, `critical`, `[gateway]`, `[[auth_group]]`, `[[user]]`, `syn_check_in_tunnel` in `[tcp]`, `tunnel` in `[mss]`, `[[group]]`. State: the history of ageing epochs, a limit on the number of nodes, the remaining commit-confirm time. Heartbeats, including those of witnesses: the active node of each redundancy group. Replication: parent session IDs, expected data connections (ALG pinholes), a marker on batches that the sender waits for. |
//! | 2 | `icmp_type` and `icmp_code` in `[[application]]`. |
//! | 3 | `[[nat_pool]]` and `[[source_nat]]` in the policy; the assignment of NAT port blocks to nodes; the NAT tuple in session records. |
//! | 4 | `services` in `[[zone]]`. |
//! | 5 | CA rotation; sealed password hashes in the policy; gateway settings for RADIUS, certificate revocation lists, DNS and fixed user addresses. |
//! | 6 | Address lists and blocked prefixes in the state; `[[address_list]]`; `translated` in `[[rule]]`; `full_cone` in `[[nat_pool]]`; `source`, lists, `destination = "any"` and `address = "keep"` in `[[destination_nat]]`; IPv6 in `[[static_nat]]`; `[wireguard]`. |
//! | 7 | `[[limit]]`; `fair_share` in `[limits]`; `limit` and `reverse_path` in `[[zone]]`; `limit` in `[[rule]]`. Fair share is off in earlier formats, because a policy could not disable it. State: the Raft index of the last operator change to lists and blocks; retired DNS addresses. Replication: the uplink in session records; resets of a WireGuard peer's handshake timestamp. |
//! | 8 | Replication: claims in deletions; the background comparison of session tables. Heartbeats: forwarding advertisements. |
//! | 9 | `[[virtual_service]]`; the service `dhcp-server`; `advertise` with a link-local address on only some ports; `keep_sessions` in `[[uplink]]`; `max_age_s` in `[[address_list]]`. State: more than 262,144 list prefixes. Replication: the end reason `path_changed`; the displacement claim; reconnecting SYNs; inherited counters. Heartbeats: minor failures and missing default routes in forwarding advertisements. |
//! | 10 | `balance` in `[[group]]`. State: temporary lists beyond the total number of prefixes. Heartbeats: the sharing state in group advertisements. |
//! | 11 | Policy: `virtual_mac` in `[[group]]`; `table` in `[[uplink]]`; `aging.displace_idle`. Replication: the latter's claim, and dormant sessions. Heartbeats: the peers that are owed restored sessions. |
//! | 12 | Policy: `mss.all_tcp = "mtu"`; `[[schedule]]`; `schedule`, `expires` and `keep_sessions` in `[[rule]]`; `[[nat64]]`; `advertise_dns` in `[[group]]`. Replication: IPv6 sessions with a NAT tuple. Requests: the wall clock. |
//! | 13 | Policy: a `[[virtual_service]]` whose port a `[[destination_nat]]` with `destination = "any"` covers. Replication: the claim of an edge. Requests: the agreed time for a witness; whether a time is verified. |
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
    /// The format of release 0.1.0.
    pub const FIRST: Format = Format(0);
    /// The format of the previous release, which is the oldest one that members speak.
    pub const PREVIOUS: Format = Format(12);
    /// The newest format that this release supports. It can also read all earlier formats.
    pub const NEWEST: Format = Format(13);
    /// The format from which a cluster applies fair share.
    pub const FIRST_WITH_FAIR_SHARE: Format = Format(7);
    /// The format from which session records carry the session's uplink.
    pub const FIRST_WITH_SESSION_UPLINKS: Format = Format(7);
    /// The format from which WireGuard peer records carry resets of the handshake timestamp.
    pub const FIRST_WITH_WIREGUARD_TIMESTAMP_RESET: Format = Format(7);
    /// The format from which deletions carry claims, and nodes compare their session tables in the background.
    pub const FIRST_WITH_REPAIR: Format = Format(8);
    /// The format from which heartbeats carry forwarding advertisements.
    pub const FIRST_WITH_FORWARDING_ADVERTS: Format = Format(8);
    /// The format from which sessions change their zones, and records carry the scopes of their routes.
    pub const FIRST_WITH_ZONE_CHANGES: Format = Format(8);
    pub const FIRST_WITH_REVISION_COMMENTS: Format = Format(8);
    /// The format from which a member can be asked for its applied index alone.
    pub const FIRST_WITH_APPLIED_INDEX_QUERY: Format = Format(8);
    /// The format from which any node may displace a UDP session, and session records have supplements.
    pub const FIRST_WITH_SESSION_SUPPLEMENTS: Format = Format(9);
    /// The format from which forwarding advertisements suffice to rank their senders.
    pub const FIRST_WITH_RANKS_IN_ADVERTS: Format = Format(9);
    /// The format from which the address lists hold a million prefixes.
    pub const FIRST_WITH_LARGE_LISTS: Format = Format(9);
    /// The format from which the temporary lists of a restore may exceed that limit.
    pub const FIRST_WITH_ROOM_FOR_COPIES: Format = Format(10);
    /// The format from which restored sessions travel in a resync, and are marked as dormant.
    pub const FIRST_WITH_RESTORE_HANDOVER: Format = Format(11);
    /// The format from which a deletion says that an edge has caused it.
    pub const FIRST_WITH_EDGE_CLAIMS: Format = Format(13);
    /// The first format whose members can be asked why they take no part in Raft.
    pub const FIRST_WITH_RAFT_FAULT_QUERY: Format = Format(12);
    /// The format from which witnesses keep the agreed time, and members report whether their time is verified.
    pub const FIRST_WITH_TIME_ON_WITNESSES: Format = Format(13);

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
    // reinstallation. Once a version is published, only a new version may extend the range.
    #[test]
    fn version_identifies_newest_format() {
        let (version, formats) = ("0.11.0", 12..=13);
        assert_eq!(version, env!("CARGO_PKG_VERSION"));
        assert!(formats.contains(&Format::NEWEST.0), "format {} needs a new version", Format::NEWEST);
    }
}
