//! Heartbeat authentication keys. They are derived from the TLS exporter of the replication connections, so
//! only a peer that completed the handshake can produce a valid heartbeat.
//!
//! Each connection yields one key, for heartbeats from the client to the server. A key outlives its
//! connection, so heartbeats continue if QUIC is interrupted. A key is discarded when eight newer keys exist
//! for the same incarnation, when a new incarnation connects, or when the peer leaves the cluster.

use super::counters::PeerCounters;
use arc_swap::ArcSwap;
use quinn::Connection;
use ring::hmac;
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_sync::cluster::NodeId;
use tidegate_sync::replication::heartbeat::{AUTH_TAG_BYTES, MAX_HEARTBEAT_PATHS};

/// The TLS exporter label. The exporter context holds the sender's and receiver's node IDs.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-tidegate-heartbeat";

/// An HMAC key, with the key ID that heartbeats carry.
pub(crate) struct MacKey {
    pub(crate) key_id: u64,
    key: hmac::Key,
}

impl MacKey {
    /// Derives the key for heartbeats from the connection's `client` to its `server`.
    pub(crate) fn derive(
        connection: &Connection,
        client: NodeId,
        server: NodeId,
    ) -> Result<MacKey, &'static str> {
        let mut secret = [0; 40];
        let context = [client.0.to_be_bytes(), server.0.to_be_bytes()].concat();
        connection
            .export_keying_material(&mut secret, EXPORTER_LABEL, &context)
            .map_err(|_| "cannot derive the heartbeat key from the TLS connection")?;
        Ok(MacKey::new(secret))
    }

    fn new(secret: [u8; 40]) -> MacKey {
        let (key, key_id) = secret.split_at(32);
        let key_id = key_id.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        MacKey { key_id, key: hmac::Key::new(hmac::HMAC_SHA256, key) }
    }

    /// Writes the MAC into the last [`AUTH_TAG_BYTES`] of `bytes`.
    pub(crate) fn sign(&self, bytes: &mut [u8]) {
        if let Some((content, mac)) = bytes.split_last_chunk_mut::<AUTH_TAG_BYTES>() {
            let tag = hmac::sign(&self.key, content);
            mac.copy_from_slice(&tag.as_ref()[..AUTH_TAG_BYTES]);
        }
    }

    /// Returns true if the MAC at the end of `bytes` is valid. The comparison runs in constant time.
    pub(crate) fn verify(&self, bytes: &[u8]) -> bool {
        let Some((content, mac)) = bytes.split_last_chunk::<AUTH_TAG_BYTES>() else { return false };
        let tag = hmac::sign(&self.key, content);
        let difference = tag.as_ref().iter().zip(mac).fold(0, |sum, (a, b)| sum | (a ^ b));
        std::hint::black_box(difference) == 0
    }
}

/// The key and paths for sending heartbeats to a peer's current incarnation.
pub(crate) struct SendKey {
    pub(crate) peer_incarnation: NodeIncarnation,
    pub(crate) mac_key: MacKey,
    /// For each path: the local socket index, the peer's address and the path number.
    pub(crate) heartbeat_paths: Vec<(usize, SocketAddr, u8)>,
}

impl SendKey {
    /// Creates a path for each pair of a local socket and a peer address in the same address family, up to
    /// [`MAX_HEARTBEAT_PATHS`] paths.
    pub(crate) fn new(
        peer_incarnation: NodeIncarnation,
        mac_key: MacKey,
        local_addresses: &[SocketAddr],
        peer_addresses: &[SocketAddr],
    ) -> Self {
        let pairs = local_addresses.iter().enumerate().flat_map(|(socket, local)| {
            peer_addresses.iter().enumerate().map(move |(peer_index, to)| (socket, local, peer_index, to))
        });
        let heartbeat_paths = pairs
            .filter(|(_, local, _, to)| local.is_ipv4() == to.is_ipv4())
            .map(|(socket, _, peer_index, to)| (socket, *to, socket * peer_addresses.len() + peer_index))
            .filter(|(_, _, path)| *path < MAX_HEARTBEAT_PATHS)
            .map(|(socket, to, path)| (socket, to, path as u8))
            .collect();
        SendKey { peer_incarnation, mac_key, heartbeat_paths }
    }
}

/// A key for verifying heartbeats from one incarnation of a peer.
pub(crate) struct ReceiveKey {
    pub(crate) incarnation: NodeIncarnation,
    pub(crate) mac_key: MacKey,
    pub(crate) counters: Arc<PeerCounters>,
}

/// All send and receive keys in use. The set is small, is read for every heartbeat, and is replaced for every
/// new connection.
#[derive(Clone, Default)]
pub(crate) struct HeartbeatKeys {
    pub(crate) send_keys: Vec<Arc<SendKey>>,
    pub(crate) receive_keys: Vec<Arc<ReceiveKey>>,
}

/// The current heartbeat keys, updated by copy-on-write.
#[derive(Default)]
pub(crate) struct KeyRing(ArcSwap<HeartbeatKeys>);

/// Maximum number of receive keys per peer incarnation. A peer that reconnects keeps using its previous key
/// until it receives the response to its hello. That response may be lost several times, and each attempt
/// adds a key.
const MAX_RECEIVE_KEYS_PER_PEER: usize = 8;

impl KeyRing {
    pub(crate) fn current(&self) -> Arc<HeartbeatKeys> {
        self.0.load_full()
    }

    /// Replaces the key and paths used to send heartbeats to a peer.
    pub(crate) fn set_send_key(&self, send_key: SendKey) {
        let send_key = Arc::new(send_key);
        self.0.rcu(|keys| {
            let mut keys = HeartbeatKeys::clone(keys);
            keys.send_keys.retain(|key| key.peer_incarnation.node != send_key.peer_incarnation.node);
            keys.send_keys.push(send_key.clone());
            keys
        });
    }

    /// Adds a receive key, evicting the oldest one if the incarnation already has [`MAX_RECEIVE_KEYS_PER_PEER`] keys.
    /// Removes all keys for other incarnations of the same node.
    pub(crate) fn add_receive_key(&self, receive_key: ReceiveKey) {
        let receive_key = Arc::new(receive_key);
        self.0.rcu(|keys| {
            let mut keys = HeartbeatKeys::clone(keys);
            let incarnation = receive_key.incarnation;
            keys.receive_keys
                .retain(|key| key.incarnation.node != incarnation.node || key.incarnation == incarnation);
            // A send key for an earlier incarnation is useless to the new one.
            keys.send_keys.retain(|key| {
                key.peer_incarnation.node != incarnation.node || key.peer_incarnation == incarnation
            });
            let key_count = keys.receive_keys.iter().filter(|key| key.incarnation == incarnation).count();
            if key_count >= MAX_RECEIVE_KEYS_PER_PEER
                && let Some(oldest) = keys.receive_keys.iter().position(|key| key.incarnation == incarnation)
            {
                keys.receive_keys.remove(oldest);
            }
            keys.receive_keys.push(receive_key.clone());
            keys
        });
    }

    /// Removes the keys of all nodes for which `is_member` returns false.
    pub(crate) fn retain_members(&self, is_member: impl Fn(u16) -> bool) {
        let keys = self.0.load();
        let nodes = keys
            .send_keys
            .iter()
            .map(|key| key.peer_incarnation.node)
            .chain(keys.receive_keys.iter().map(|key| key.incarnation.node));
        if nodes.into_iter().all(&is_member) {
            return;
        }
        drop(keys);
        self.0.rcu(|keys| {
            let mut keys = HeartbeatKeys::clone(keys);
            keys.send_keys.retain(|key| is_member(key.peer_incarnation.node));
            keys.receive_keys.retain(|key| is_member(key.incarnation.node));
            keys
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_receive_key(incarnation_number: u32, secret: u8) -> ReceiveKey {
        let incarnation = NodeIncarnation { node: 2, incarnation: incarnation_number };
        ReceiveKey { incarnation, mac_key: MacKey::new([secret; 40]), counters: Arc::default() }
    }

    #[test]
    fn mac_verifies_only_with_same_bytes_and_key() {
        let (a, b) = (MacKey::new([1; 40]), MacKey::new([2; 40]));
        let mut bytes = [7; 62];
        a.sign(&mut bytes);
        assert!(a.verify(&bytes) && !b.verify(&bytes));
        for at in 0..bytes.len() {
            let mut changed = bytes;
            changed[at] ^= 1;
            assert!(!a.verify(&changed), "byte {at}");
        }
        assert!(!a.verify(&bytes[..10]));
    }

    #[test]
    fn old_keys_last_until_new_incarnation() {
        let ring = KeyRing::default();
        let key_ids = |ring: &KeyRing| {
            ring.current().receive_keys.iter().map(|key| key.mac_key.key_id).collect::<Vec<_>>()
        };
        let key_id = |secret: u8| MacKey::new([secret; 40]).key_id;
        for secret in 1..10 {
            ring.add_receive_key(test_receive_key(5, secret));
        }
        assert_eq!(key_ids(&ring), (2..10).map(key_id).collect::<Vec<_>>());
        let local_addresses = ["127.0.0.1:1".parse().unwrap(), "[::1]:1".parse().unwrap()];
        let peer_addresses = ["[::1]:9".parse().unwrap(), "127.0.0.1:9".parse().unwrap()];
        let incarnation = NodeIncarnation { node: 2, incarnation: 5 };
        let send_key = SendKey::new(incarnation, MacKey::new([90; 40]), &local_addresses, &peer_addresses);
        assert_eq!(send_key.heartbeat_paths, [(0, peer_addresses[1], 1), (1, peer_addresses[0], 2)]);
        ring.set_send_key(send_key);
        ring.add_receive_key(test_receive_key(6, 80));
        assert_eq!((key_ids(&ring), ring.current().send_keys.len()), (vec![key_id(80)], 0));
        ring.retain_members(|node| node != 2);
        assert!(key_ids(&ring).is_empty());
    }
}
