//! The replication parameters that two nodes exchange right after the hello on a replication connection.

use super::interfaces::MAX_RECORD_STREAMS;
use crate::quic::frame::{MessageError, read_body};
use quinn::RecvStream;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tidegate_sync::cluster::Role;
use tidegate_sync::codec;

/// Maximum size of an encoded greeting, in bytes.
const MAX_GREETING_BYTES: usize = 1_024;
/// Maximum number of heartbeat addresses, equal to the limit on a member's addresses.
pub(super) const MAX_HEARTBEAT_ADDRESSES: usize = 8;

/// A node's replication parameters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// The node's incarnation number.
    pub(crate) incarnation: u32,
    /// Number of record streams that the node sends: one per worker, or 0 for a witness.
    pub(crate) stream_count: u16,
    pub(crate) uptime_ms: u64,
    /// The addresses at which the node receives heartbeats.
    pub(crate) heartbeat_addresses: Vec<SocketAddr>,
}

impl Greeting {
    /// Encodes the greeting with a 4-byte length prefix.
    pub(super) fn encode(&self) -> Vec<u8> {
        let body = codec::encode(self);
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        [&length.to_le_bytes()[..], &body].concat()
    }

    pub(super) async fn read(stream: &mut RecvStream, peer_role: Role) -> Result<Greeting, MessageError> {
        let mut length = [0; 4];
        stream.read_exact(&mut length).await?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_GREETING_BYTES {
            return Err(MessageError::TooLong { bytes: length, limit: MAX_GREETING_BYTES });
        }
        let body = read_body(stream, length).await?;
        codec::decode_ignoring_trailing::<Greeting, MAX_GREETING_BYTES>(&body)?.validate(peer_role)
    }

    fn validate(self, peer_role: Role) -> Result<Greeting, MessageError> {
        let is_invalid = |a: &SocketAddr| a.ip().is_unspecified() || a.ip().is_multicast() || a.port() == 0;
        let addresses = &self.heartbeat_addresses;
        match () {
            () if !is_valid_stream_count(peer_role, self.stream_count) => {
                Err(MessageError::InvalidStreamCount(self.stream_count))
            }
            () if addresses.is_empty()
                || addresses.len() > MAX_HEARTBEAT_ADDRESSES
                || addresses.iter().any(is_invalid) =>
            {
                Err(MessageError::InvalidAddresses)
            }
            () => Ok(self),
        }
    }
}

/// Returns true if `streams` is a valid number of streams for a member with this role.
pub(super) fn is_valid_stream_count(role: Role, streams: u16) -> bool {
    match role {
        Role::Node => (1..=MAX_RECORD_STREAMS).contains(&streams),
        Role::Witness => streams == 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_greetings_are_refused() {
        let good = Greeting {
            incarnation: 1,
            stream_count: 2,
            uptime_ms: 3,
            heartbeat_addresses: vec!["127.0.0.1:4".parse().unwrap()],
        };
        assert_eq!(good.clone().validate(Role::Node).unwrap(), good);
        assert!(matches!(good.clone().validate(Role::Witness), Err(MessageError::InvalidStreamCount(2))));
        let streams = |streams| Greeting { stream_count: streams, ..good.clone() }.validate(Role::Node);
        assert!(matches!(streams(0), Err(MessageError::InvalidStreamCount(0))));
        assert!(matches!(streams(65), Err(MessageError::InvalidStreamCount(65))));
        let with_addresses = |list: Vec<&str>| {
            let heartbeats = list.iter().map(|a| a.parse().unwrap()).collect();
            Greeting { heartbeat_addresses: heartbeats, ..good.clone() }.validate(Role::Node)
        };
        for list in [vec![], vec!["0.0.0.0:1"], vec!["224.0.0.1:1"], vec!["127.0.0.1:0"], vec!["[::1]:1"; 9]]
        {
            assert!(matches!(with_addresses(list.clone()), Err(MessageError::InvalidAddresses)), "{list:?}");
        }
    }
}
