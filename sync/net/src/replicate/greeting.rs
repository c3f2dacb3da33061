//! The replication parameters that two nodes exchange right after the hello on a replication connection.

use super::wiring::STREAMS_MAX;
use crate::quic::frame::{MessageError, read_body};
use quinn::RecvStream;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tidegate_sync::cluster::Role;
use tidegate_sync::codec;

/// Maximum size of an encoded greeting, in bytes.
const LONGEST: usize = 1_024;
/// Maximum number of heartbeat addresses, equal to the limit on a member's addresses.
pub(super) const ADDRESSES_MAX: usize = 8;

/// A node's replication parameters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// The node's incarnation number.
    pub(crate) boot: u32,
    /// Number of record streams that the node sends: one per worker, or 0 for a witness.
    pub(crate) streams: u16,
    pub(crate) uptime_ms: u64,
    /// The addresses at which the node receives heartbeats.
    pub(crate) heartbeats: Vec<SocketAddr>,
}

impl Greeting {
    /// Encodes the greeting with a 4-byte length prefix.
    pub(super) fn write(&self) -> Vec<u8> {
        let body = codec::encode(self);
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        [&length.to_le_bytes()[..], &body].concat()
    }

    pub(super) async fn read(stream: &mut RecvStream, of: Role) -> Result<Greeting, MessageError> {
        let mut length = [0; 4];
        stream.read_exact(&mut length).await?;
        let length = u32::from_le_bytes(length) as usize;
        if length > LONGEST {
            return Err(MessageError::TooLong { bytes: length, limit: LONGEST });
        }
        let body = read_body(stream, length).await?;
        codec::decode_front::<Greeting, LONGEST>(&body)?.check(of)
    }

    fn check(self, of: Role) -> Result<Greeting, MessageError> {
        let bad = |a: &SocketAddr| a.ip().is_unspecified() || a.ip().is_multicast() || a.port() == 0;
        let addresses = &self.heartbeats;
        match () {
            () if !takes_streams(of, self.streams) => Err(MessageError::Streams(self.streams)),
            () if addresses.is_empty() || addresses.len() > ADDRESSES_MAX || addresses.iter().any(bad) => {
                Err(MessageError::Addresses)
            }
            () => Ok(self),
        }
    }
}

/// Returns true if `streams` is a valid number of streams for a member with this role.
pub(super) fn takes_streams(role: Role, streams: u16) -> bool {
    match role {
        Role::Node => (1..=STREAMS_MAX).contains(&streams),
        Role::Witness => streams == 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absurd_greetings_are_refused() {
        let good =
            Greeting { boot: 1, streams: 2, uptime_ms: 3, heartbeats: vec!["127.0.0.1:4".parse().unwrap()] };
        assert_eq!(good.clone().check(Role::Node).unwrap(), good);
        assert!(matches!(good.clone().check(Role::Witness), Err(MessageError::Streams(2))));
        let streams = |streams| Greeting { streams, ..good.clone() }.check(Role::Node);
        assert!(matches!(streams(0), Err(MessageError::Streams(0))));
        assert!(matches!(streams(65), Err(MessageError::Streams(65))));
        let at = |list: Vec<&str>| {
            let heartbeats = list.iter().map(|a| a.parse().unwrap()).collect();
            Greeting { heartbeats, ..good.clone() }.check(Role::Node)
        };
        for list in [vec![], vec!["0.0.0.0:1"], vec!["224.0.0.1:1"], vec!["127.0.0.1:0"], vec!["[::1]:1"; 9]]
        {
            assert!(matches!(at(list.clone()), Err(MessageError::Addresses)), "{list:?}");
        }
    }
}
