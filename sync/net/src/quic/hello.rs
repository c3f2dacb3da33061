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
pub struct Versions {
    pub min: u16,
    pub max: u16,
}

impl Default for Versions {
    fn default() -> Self {
        Versions { min: 1, max: 1 + Format::NEWEST.0 }
    }
}

impl Versions {
    /// Returns the newest cluster format that this range supports.
    pub(crate) fn newest_format(self) -> Format {
        Format(self.max.saturating_sub(1))
    }

    /// Returns the newest version in both ranges, or `None` if they do not overlap.
    pub(crate) fn common(self, other: Versions) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

impl fmt::Display for Versions {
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
    pub(crate) generation: u32,
    /// The ID of the member's Raft store.
    pub(crate) store: StoreId,
    /// A random ID chosen at startup, which distinguishes two processes with the same node ID.
    pub(crate) boot: [u8; 16],
    /// The build string, for display only.
    pub(crate) build: String,
}

/// Maximum number of characters of a peer's build string that are displayed.
pub(crate) const BUILD_LONGEST: usize = 64;

impl Hello {
    pub(crate) fn write(&self, versions: Versions) -> Vec<u8> {
        let mut bytes = [versions.min.to_le_bytes(), versions.max.to_le_bytes()].concat();
        bytes.extend(codec::encode(self));
        bytes
    }

    /// Splits an encoded hello into its version range and the remaining bytes.
    pub(crate) fn versions(bytes: &[u8]) -> Result<(Versions, &[u8]), MessageError> {
        let (head, rest) = bytes.split_first_chunk::<4>().ok_or(MessageError::Short)?;
        let [a, b, c, d] = *head;
        Ok((Versions { min: u16::from_le_bytes([a, b]), max: u16::from_le_bytes([c, d]) }, rest))
    }

    pub(crate) fn read(rest: &[u8]) -> Result<Self, MessageError> {
        Ok(codec::decode_front::<Hello, 4_096>(rest)?)
    }
}

/// The reason code in a hello refusal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HelloCode {
    /// The two nodes have no compatible version.
    Version,
    /// The connecting node is not in the refusing node's member list.
    Unknown,
    /// The connecting node was removed from the cluster.
    Removed,
    /// The connecting node belongs to an older generation.
    Fenced,
    /// The connecting node's Raft store is not the one that it joined with.
    Store,
    /// Another process with the same node ID is still alive.
    Duplicate,
    /// The hello is malformed, does not match the certificate, or claims a newer generation without coming
    /// from a known firewall node.
    Identity,
    /// The refusing node is itself no longer a member.
    Out,
    /// An unknown code from a later release.
    Other(u16),
}

impl HelloCode {
    const ALL: [HelloCode; 8] = [
        HelloCode::Version,
        HelloCode::Unknown,
        HelloCode::Removed,
        HelloCode::Fenced,
        HelloCode::Store,
        HelloCode::Duplicate,
        HelloCode::Identity,
        HelloCode::Out,
    ];

    pub(crate) fn number(self) -> u16 {
        match self {
            HelloCode::Other(number) => number,
            known => HelloCode::ALL.iter().position(|code| *code == known).map_or(0, |at| at as u16 + 1),
        }
    }

    fn of(number: u16) -> Self {
        let known = usize::from(number).checked_sub(1).and_then(|at| HelloCode::ALL.get(at));
        known.copied().unwrap_or(HelloCode::Other(number))
    }
}

/// The refusal of a hello. Its wire format is the same in every protocol version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HelloRefusal {
    pub(crate) code: HelloCode,
    /// The newer generation, if `code` is [`HelloCode::Fenced`].
    pub(crate) number: u64,
    /// A human-readable explanation.
    pub(crate) text: String,
}

impl HelloRefusal {
    pub(crate) fn new(code: HelloCode, text: impl Into<String>) -> Self {
        HelloRefusal { code, number: 0, text: text.into() }
    }
}

impl fmt::Display for HelloRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The response to a hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum HelloAnswer {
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

impl HelloAnswer {
    pub(crate) fn write(&self) -> Vec<u8> {
        match self {
            HelloAnswer::Accepted { version, hello, members } => {
                let mut bytes = vec![0, 0];
                bytes.extend(version.to_le_bytes());
                bytes.extend(codec::encode(&(hello, members)));
                bytes
            }
            HelloAnswer::Refused(refusal) => {
                let mut bytes = refusal.code.number().to_le_bytes().to_vec();
                bytes.extend(refusal.number.to_le_bytes());
                bytes.extend(refusal.text.as_bytes());
                bytes
            }
        }
    }

    pub(crate) fn read(bytes: &[u8]) -> Result<Self, MessageError> {
        let (code, rest) = bytes.split_first_chunk::<2>().ok_or(MessageError::Short)?;
        match u16::from_le_bytes(*code) {
            0 => {
                let (version, rest) = rest.split_first_chunk::<2>().ok_or(MessageError::Short)?;
                let version = u16::from_le_bytes(*version);
                let (hello, members) = codec::decode::<(Hello, _), { 256 << 10 }>(rest)?;
                Ok(HelloAnswer::Accepted { version, hello, members })
            }
            code => {
                let (number, text) = rest.split_first_chunk::<8>().ok_or(MessageError::Short)?;
                let text = printable(&String::from_utf8_lossy(text), 400);
                let number = u64::from_le_bytes(*number);
                Ok(HelloAnswer::Refused(HelloRefusal { code: HelloCode::of(code), number, text }))
            }
        }
    }
}

/// Sanitises text from a peer for logging: replaces control characters with `?` and truncates to `longest`
/// characters.
pub(crate) fn printable(text: &str, longest: usize) -> String {
    text.chars().take(longest).map(|c| if c.is_control() { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_common_version_is_taken() {
        // The second assertion fails if `common` takes the larger of the two maximums.
        let v = |min, max| Versions { min, max };
        assert_eq!(v(1, 1).common(v(1, 1)), Some(1));
        assert_eq!(v(1, 3).common(v(2, 9)), Some(3));
        assert_eq!(v(1, 2).common(v(3, 4)), None);
        assert_eq!(v(3, 4).common(v(1, 2)), None);
        assert_eq!(v(4, 2).common(v(1, 9)), None);
    }

    #[test]
    fn answers_are_read_as_written_also_those_of_later_versions() {
        let hello = Hello {
            cluster: ClusterId([1; 16]),
            node: NodeId(2),
            generation: 3,
            store: StoreId([4; 16]),
            boot: [5; 16],
            build: "0.1".to_owned(),
        };
        let bytes = hello.write(Versions { min: 2, max: 7 });
        let (versions, rest) = Hello::versions(&bytes).unwrap();
        assert_eq!((versions, Hello::read(rest).unwrap()), (Versions { min: 2, max: 7 }, hello.clone()));
        let accepted = HelloAnswer::Accepted { version: 1, hello, members: BTreeMap::new() };
        assert_eq!(HelloAnswer::read(&accepted.write()).unwrap(), accepted);
        for code in HelloCode::ALL.into_iter().chain([HelloCode::Other(99)]) {
            let refused = HelloAnswer::Refused(HelloRefusal { code, number: 8, text: "no".to_owned() });
            assert_eq!(HelloAnswer::read(&refused.write()).unwrap(), refused);
        }
        // Fails without `printable`, which stops a peer from injecting lines into the log.
        let evil = HelloRefusal::new(HelloCode::Unknown, "a\nb\u{1b}[2J");
        let HelloAnswer::Refused(read) = HelloAnswer::read(&HelloAnswer::Refused(evil).write()).unwrap()
        else {
            panic!("read as accepted")
        };
        assert_eq!(read.text, "a?b?[2J");
    }

    #[test]
    fn short_and_damaged_hellos_are_refused() {
        for bytes in [&[][..], &[1], &[1, 0, 1], &[0, 0, 1, 0, 9], &[7, 0, 1]] {
            assert!(HelloAnswer::read(bytes).is_err(), "{bytes:?}");
        }
        assert!(Hello::versions(&[1, 0, 1]).is_err());
        assert!(Hello::read(&[0; 10]).is_err());
    }
}
