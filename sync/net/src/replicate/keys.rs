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
use tidegate_dataplane::session::owner::Boot;
use tidegate_sync::cluster::NodeId;
use tidegate_sync::replication::heartbeat::{PATHS_MAX, SEAL_BYTES};

/// The TLS exporter label. The exporter context holds the sender's and receiver's node IDs.
const LABEL: &[u8] = b"EXPORTER-tidegate-heartbeat";

/// An HMAC key, with the key ID (`name`) that heartbeats carry.
pub(crate) struct Seal {
    pub(crate) name: u64,
    key: hmac::Key,
}

impl Seal {
    /// Derives the key for heartbeats from the connection's client (`dialler`) to its server (`acceptor`).
    pub(crate) fn of(
        connection: &Connection,
        dialler: NodeId,
        acceptor: NodeId,
    ) -> Result<Seal, &'static str> {
        let mut secret = [0; 40];
        let context = [dialler.0.to_be_bytes(), acceptor.0.to_be_bytes()].concat();
        connection
            .export_keying_material(&mut secret, LABEL, &context)
            .map_err(|_| "cannot derive the heartbeat key from the TLS connection")?;
        Ok(Seal::new(secret))
    }

    fn new(secret: [u8; 40]) -> Seal {
        let (key, name) = secret.split_at(32);
        let name = name.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Seal { name, key: hmac::Key::new(hmac::HMAC_SHA256, key) }
    }

    /// Writes the MAC into the last [`SEAL_BYTES`] of `bytes`.
    pub(crate) fn seal(&self, bytes: &mut [u8]) {
        if let Some((content, seal)) = bytes.split_last_chunk_mut::<SEAL_BYTES>() {
            let tag = hmac::sign(&self.key, content);
            seal.copy_from_slice(&tag.as_ref()[..SEAL_BYTES]);
        }
    }

    /// Returns true if the MAC at the end of `bytes` is valid. The comparison runs in constant time.
    pub(crate) fn is_right(&self, bytes: &[u8]) -> bool {
        let Some((content, seal)) = bytes.split_last_chunk::<SEAL_BYTES>() else { return false };
        let tag = hmac::sign(&self.key, content);
        let differ = tag.as_ref().iter().zip(seal).fold(0, |sum, (a, b)| sum | (a ^ b));
        std::hint::black_box(differ) == 0
    }
}

/// The key and paths for sending heartbeats to a peer's current incarnation.
pub(crate) struct Speaking {
    pub(crate) it: Boot,
    pub(crate) seal: Seal,
    /// For each path: the local socket index, the peer's address and the path number.
    pub(crate) paths: Vec<(usize, SocketAddr, u8)>,
    pub(crate) counters: Arc<PeerCounters>,
}

impl Speaking {
    /// Creates a path for each pair of a local socket and a peer address in the same address family, up to
    /// [`PATHS_MAX`] paths.
    pub(crate) fn new(
        it: Boot,
        seal: Seal,
        own: &[SocketAddr],
        theirs: &[SocketAddr],
        counters: Arc<PeerCounters>,
    ) -> Self {
        let pairs = own
            .iter()
            .enumerate()
            .flat_map(|(socket, own)| theirs.iter().enumerate().map(move |(at, to)| (socket, own, at, to)));
        let paths = pairs
            .filter(|(_, own, _, to)| own.is_ipv4() == to.is_ipv4())
            .map(|(socket, _, at, to)| (socket, *to, socket * theirs.len() + at))
            .filter(|(_, _, path)| *path < PATHS_MAX)
            .map(|(socket, to, path)| (socket, to, path as u8))
            .collect();
        Speaking { it, seal, paths, counters }
    }
}

/// A key for verifying heartbeats from one incarnation of a peer.
pub(crate) struct Hearing {
    pub(crate) it: Boot,
    pub(crate) seal: Seal,
    pub(crate) counters: Arc<PeerCounters>,
}

/// All send and receive keys in use. The set is small, is read for every heartbeat, and is replaced for every
/// new connection.
#[derive(Clone, Default)]
pub(crate) struct HeartbeatKeys {
    pub(crate) speaking: Vec<Arc<Speaking>>,
    pub(crate) hearing: Vec<Arc<Hearing>>,
}

/// The current heartbeat keys, updated by copy-on-write.
#[derive(Default)]
pub(crate) struct KeyRing(ArcSwap<HeartbeatKeys>);

/// Maximum number of receive keys per peer incarnation. A peer that reconnects keeps using its previous key
/// until it receives the response to its hello. That response may be lost several times, and each attempt
/// adds a key.
const KEPT: usize = 8;

impl KeyRing {
    pub(crate) fn now(&self) -> Arc<HeartbeatKeys> {
        self.0.load_full()
    }

    /// Replaces the key and paths used to send heartbeats to a peer.
    pub(crate) fn speak(&self, speaking: Speaking) {
        let speaking = Arc::new(speaking);
        self.0.rcu(|keys| {
            let mut keys = HeartbeatKeys::clone(keys);
            keys.speaking.retain(|s| s.it.node != speaking.it.node);
            keys.speaking.push(speaking.clone());
            keys
        });
    }

    /// Adds a receive key, evicting the oldest one if the incarnation already has [`KEPT`] keys. Removes all
    /// keys for other incarnations of the same node.
    pub(crate) fn hear(&self, hearing: Hearing) {
        let hearing = Arc::new(hearing);
        self.0.rcu(|keys| {
            let mut keys = HeartbeatKeys::clone(keys);
            let it = hearing.it;
            keys.hearing.retain(|h| h.it.node != it.node || h.it == it);
            // A send key for an earlier incarnation is useless to the new one.
            keys.speaking.retain(|s| s.it.node != it.node || s.it == it);
            let known = keys.hearing.iter().filter(|h| h.it == it).count();
            if known >= KEPT
                && let Some(oldest) = keys.hearing.iter().position(|h| h.it == it)
            {
                keys.hearing.remove(oldest);
            }
            keys.hearing.push(hearing.clone());
            keys
        });
    }

    /// Removes the keys of all nodes for which `member` returns false.
    pub(crate) fn retain(&self, member: impl Fn(u16) -> bool) {
        let keys = self.0.load();
        let all = keys.speaking.iter().map(|s| s.it.node).chain(keys.hearing.iter().map(|h| h.it.node));
        if all.into_iter().all(&member) {
            return;
        }
        drop(keys);
        self.0.rcu(|keys| {
            let mut keys = HeartbeatKeys::clone(keys);
            keys.speaking.retain(|s| member(s.it.node));
            keys.hearing.retain(|h| member(h.it.node));
            keys
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hearing(boot: u32, secret: u8) -> Hearing {
        let it = Boot { node: 2, boot };
        Hearing { it, seal: Seal::new([secret; 40]), counters: Arc::default() }
    }

    #[test]
    fn a_seal_is_right_for_its_bytes_and_key_only() {
        let (a, b) = (Seal::new([1; 40]), Seal::new([2; 40]));
        let mut bytes = [7; 62];
        a.seal(&mut bytes);
        assert!(a.is_right(&bytes) && !b.is_right(&bytes));
        for at in 0..bytes.len() {
            let mut changed = bytes;
            changed[at] ^= 1;
            assert!(!a.is_right(&changed), "byte {at}");
        }
        assert!(!a.is_right(&bytes[..10]));
    }

    #[test]
    fn the_key_before_is_still_taken_but_none_of_an_old_boot() {
        let ring = KeyRing::default();
        let names = |ring: &KeyRing| ring.now().hearing.iter().map(|h| h.seal.name).collect::<Vec<_>>();
        let name = |secret: u8| Seal::new([secret; 40]).name;
        for secret in 1..10 {
            ring.hear(hearing(5, secret));
        }
        assert_eq!(names(&ring), (2..10).map(name).collect::<Vec<_>>());
        let own = ["127.0.0.1:1".parse().unwrap(), "[::1]:1".parse().unwrap()];
        let theirs = ["[::1]:9".parse().unwrap(), "127.0.0.1:9".parse().unwrap()];
        let it = Boot { node: 2, boot: 5 };
        let speaking = Speaking::new(it, Seal::new([90; 40]), &own, &theirs, Arc::default());
        assert_eq!(speaking.paths, [(0, theirs[1], 1), (1, theirs[0], 2)]);
        ring.speak(speaking);
        ring.hear(hearing(6, 80));
        assert_eq!((names(&ring), ring.now().speaking.len()), (vec![name(80)], 0));
        ring.retain(|node| node != 2);
        assert!(names(&ring).is_empty());
    }
}
