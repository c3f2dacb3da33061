//! The hello exchange, which starts every connection between members. It identifies both sides and negotiates
//! the protocol version.
//!
//! The version range comes first and is parsed on its own, so that both sides can report a version mismatch
//! clearly even if the rest of the hello has a different layout.

use super::frame::MessageError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use tidegate_sync::cluster::{ClusterId, Member, NodeId, StoreId};
use tidegate_sync::codec;
use tidegate_sync::format::Format;

/// An inclusive range of supported protocol versions. A protocol version is one more than the number of the
/// corresponding [`Format`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionRange {
    pub min: u16,
    pub max: u16,
}

/// A member accepts a peer of any older release, although it no longer speaks its format. The connection carries the keys for
/// heartbeats, without which both nodes would claim the virtual addresses.
impl Default for VersionRange {
    fn default() -> Self {
        VersionRange { min: 1, max: 1 + Format::NEWEST.0 }
    }
}

impl VersionRange {
    /// The versions that a joining node offers, so that a member older than the previous release refuses it.
    pub(crate) const FOR_JOIN: VersionRange =
        VersionRange { min: 1 + Format::PREVIOUS.0, max: 1 + Format::NEWEST.0 };

    /// Encodes the range, followed by `message`.
    pub(crate) fn encode_with(self, message: &impl serde::Serialize) -> Vec<u8> {
        [&self.min.to_le_bytes()[..], &self.max.to_le_bytes(), &codec::encode(message)].concat()
    }

    /// Returns the newest cluster format that this range supports.
    pub(crate) fn newest_format(self) -> Format {
        Format(self.max.saturating_sub(1))
    }

    /// Returns the newest version in both ranges, or `None` if they do not overlap.
    pub(crate) fn newest_common_version(self, other: VersionRange) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.min == self.max {
            true => write!(f, "{}", self.max),
            false => write!(f, "{} to {}", self.min, self.max),
        }
    }
}

/// The identity that a member claims. The cluster and node IDs must match its certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The recovery generation that the member belongs to.
    pub(crate) cluster_generation: u32,
    /// The ID of the member's Raft store.
    pub(crate) store: StoreId,
    /// A random ID chosen at startup, which distinguishes two processes with the same node ID.
    pub(crate) process_id: [u8; 16],
    /// The build string, for display only.
    pub(crate) build: String,
}

/// Maximum number of characters of a peer's build string that are displayed.
pub(crate) const MAX_BUILD_STRING_CHARS: usize = 64;

impl Hello {
    pub(crate) fn encode(&self, versions: VersionRange) -> Vec<u8> {
        versions.encode_with(self)
    }

    /// Splits an encoded hello into its version range and the remaining bytes.
    pub(crate) fn split_off_version_range(bytes: &[u8]) -> Result<(VersionRange, &[u8]), MessageError> {
        let (head, rest) = bytes.split_first_chunk::<4>().ok_or(MessageError::Truncated)?;
        let [a, b, c, d] = *head;
        Ok((VersionRange { min: u16::from_le_bytes([a, b]), max: u16::from_le_bytes([c, d]) }, rest))
    }

    pub(crate) fn decode(rest: &[u8]) -> Result<Self, MessageError> {
        Ok(codec::decode_ignoring_trailing::<Hello, 4_096>(rest)?)
    }
}

/// The reason code in a hello refusal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::EnumIter))]
pub(crate) enum HelloRefusalCode {
    /// The two nodes have no compatible version.
    VersionMismatch,
    /// The connecting node is not in the refusing node's member list.
    UnknownNode,
    /// The connecting node was removed from the cluster.
    Removed,
    /// The connecting node belongs to an older generation.
    Fenced,
    /// The connecting node's Raft store is not the one that it joined with.
    StoreMismatch,
    /// Another process with the same node ID is still alive.
    DuplicateProcess,
    /// The hello is malformed, does not match the certificate, or claims a newer generation without coming
    /// from a known firewall node.
    IdentityMismatch,
    /// The refusing node is itself no longer a member.
    ResponderNotMember,
    /// An unknown code from a later release.
    Other(u16),
}

impl HelloRefusalCode {
    const ALL: [HelloRefusalCode; 8] = [
        HelloRefusalCode::VersionMismatch,
        HelloRefusalCode::UnknownNode,
        HelloRefusalCode::Removed,
        HelloRefusalCode::Fenced,
        HelloRefusalCode::StoreMismatch,
        HelloRefusalCode::DuplicateProcess,
        HelloRefusalCode::IdentityMismatch,
        HelloRefusalCode::ResponderNotMember,
    ];

    pub(crate) fn wire_number(self) -> u16 {
        match self {
            HelloRefusalCode::Other(number) => number,
            known => {
                HelloRefusalCode::ALL.iter().position(|code| *code == known).map_or(0, |at| at as u16 + 1)
            }
        }
    }

    fn from_wire_number(number: u16) -> Self {
        let known = usize::from(number).checked_sub(1).and_then(|at| HelloRefusalCode::ALL.get(at));
        known.copied().unwrap_or(HelloRefusalCode::Other(number))
    }
}

/// The refusal of a hello. Its wire format is the same in every protocol version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HelloRefusal {
    pub(crate) code: HelloRefusalCode,
    /// The newer generation, if `code` is [`HelloRefusalCode::Fenced`].
    pub(crate) newer_generation: u64,
    /// A human-readable explanation.
    pub(crate) message: String,
}

impl HelloRefusal {
    pub(crate) fn new(code: HelloRefusalCode, message: impl Into<String>) -> Self {
        HelloRefusal { code, newer_generation: 0, message: message.into() }
    }
}

impl fmt::Display for HelloRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// The response to a hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum HelloResponse {
    /// The hello was accepted. Carries the negotiated version, and the responder's hello and member list.
    /// Without the list, a node that was offline while others joined could reject a newly joined leader and
    /// so never receive the log entry that adds that leader.
    Accepted {
        version: u16,
        hello: Hello,
        members: BTreeMap<NodeId, Member>,
    },
    Refused(HelloRefusal),
}

impl HelloResponse {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            HelloResponse::Accepted { version, hello, members } => {
                let mut bytes = vec![0, 0];
                bytes.extend(version.to_le_bytes());
                bytes.extend(codec::encode(&(hello, members)));
                bytes
            }
            HelloResponse::Refused(refusal) => {
                let mut bytes = refusal.code.wire_number().to_le_bytes().to_vec();
                bytes.extend(refusal.newer_generation.to_le_bytes());
                bytes.extend(refusal.message.as_bytes());
                bytes
            }
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, MessageError> {
        let (code, rest) = bytes.split_first_chunk::<2>().ok_or(MessageError::Truncated)?;
        match u16::from_le_bytes(*code) {
            0 => {
                let (version, rest) = rest.split_first_chunk::<2>().ok_or(MessageError::Truncated)?;
                let version = u16::from_le_bytes(*version);
                let (hello, members) = codec::decode::<(Hello, _), { 256 << 10 }>(rest)?;
                Ok(HelloResponse::Accepted { version, hello, members })
            }
            code => {
                let (generation, message) = rest.split_first_chunk::<8>().ok_or(MessageError::Truncated)?;
                let message = sanitize_for_log(&String::from_utf8_lossy(message), 400);
                let newer_generation = u64::from_le_bytes(*generation);
                Ok(HelloResponse::Refused(HelloRefusal {
                    code: HelloRefusalCode::from_wire_number(code),
                    newer_generation,
                    message,
                }))
            }
        }
    }
}

/// Sanitises text from a peer for logging: replaces control characters with `?` and truncates to `max_chars`
/// characters.
pub(crate) fn sanitize_for_log(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).map(|c| if c.is_control() { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_common_version_is_chosen() {
        // The second assertion fails if `newest_common_version` takes the larger of the two maximums.
        let v = |min, max| VersionRange { min, max };
        assert_eq!(v(1, 1).newest_common_version(v(1, 1)), Some(1));
        assert_eq!(v(1, 3).newest_common_version(v(2, 9)), Some(3));
        assert_eq!(v(1, 2).newest_common_version(v(3, 4)), None);
        assert_eq!(v(3, 4).newest_common_version(v(1, 2)), None);
        assert_eq!(v(4, 2).newest_common_version(v(1, 9)), None);
    }

    #[test]
    fn responses_round_trip_including_unknown_codes() {
        let hello = Hello {
            cluster: ClusterId([1; 16]),
            node: NodeId(2),
            cluster_generation: 3,
            store: StoreId([4; 16]),
            process_id: [5; 16],
            build: "0.1".to_owned(),
        };
        let bytes = hello.encode(VersionRange { min: 2, max: 7 });
        let (versions, rest) = Hello::split_off_version_range(&bytes).unwrap();
        assert_eq!(
            (versions, Hello::decode(rest).unwrap()),
            (VersionRange { min: 2, max: 7 }, hello.clone())
        );
        let accepted = HelloResponse::Accepted { version: 1, hello, members: BTreeMap::new() };
        assert_eq!(HelloResponse::decode(&accepted.encode()).unwrap(), accepted);
        for code in HelloRefusalCode::ALL.into_iter().chain([HelloRefusalCode::Other(99)]) {
            let refused =
                HelloResponse::Refused(HelloRefusal { code, newer_generation: 8, message: "no".to_owned() });
            assert_eq!(HelloResponse::decode(&refused.encode()).unwrap(), refused);
        }
        // Fails without `sanitize_for_log`, which stops a peer from injecting lines into the log.
        let malicious = HelloRefusal::new(HelloRefusalCode::UnknownNode, "a\nb\u{1b}[2J");
        let HelloResponse::Refused(decoded) =
            HelloResponse::decode(&HelloResponse::Refused(malicious).encode()).unwrap()
        else {
            panic!("read as accepted")
        };
        assert_eq!(decoded.message, "a?b?[2J");
    }

    #[test]
    fn short_and_damaged_hellos_are_refused() {
        for bytes in [&[][..], &[1], &[1, 0, 1], &[0, 0, 1, 0, 9], &[7, 0, 1]] {
            assert!(HelloResponse::decode(bytes).is_err(), "{bytes:?}");
        }
        assert!(Hello::split_off_version_range(&[1, 0, 1]).is_err());
        assert!(Hello::decode(&[0; 10]).is_err());
    }

    #[test]
    fn wire_numbers_stay() {
        let codes = <HelloRefusalCode as strum::IntoEnumIterator>::iter();
        let numbers: Vec<_> = codes.map(|code| format!("{code:?}={}", code.wire_number())).collect();
        assert_eq!(
            numbers.join(" "),
            "VersionMismatch=1 UnknownNode=2 Removed=3 Fenced=4 StoreMismatch=5 DuplicateProcess=6 \
             IdentityMismatch=7 ResponderNotMember=8 Other(0)=0"
        );
    }
}
