//! `[wireguard]` and `[[wireguard.peer]]`: devices and sites with stock WireGuard at the tunnel gateway.

use crate::GroupId;
use data_encoding::BASE64;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

/// Longest packet that every tunnel carries: what IPv6 asks for (RFC 8200 section 5).
pub const TUNNEL_MTU: u16 = 1280;
/// Longest that a peer may be given: with the headers of IPv4 around it, it fills an Ethernet frame.
pub const PEER_MTU_MAX: u16 = 1440;

/// `[wireguard]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WireGuardSettings {
    /// Peers reach the gateway at this group's addresses.
    pub group: GroupId,
    /// The UDP port there.
    pub port: u16,
    /// The port behind whose virtual address the other nodes reach the peers.
    pub inside: Arc<str>,
    /// The gateway's. A node with another private key does not serve.
    pub public_key: PublicKey,
    /// Where new peers get their addresses from.
    pub pool: Vec<IpNet>,
    /// Of peers that name none.
    pub mtu: u16,
    /// For the files of new peers: where they find the gateway.
    pub endpoint: Option<Endpoint>,
    /// For those files: what goes into the tunnel. Empty: everything.
    pub routes: Vec<IpNet>,
    /// For those files: who is asked for names.
    pub dns: Vec<IpAddr>,
    /// In file order. Their names and keys differ, and their prefixes do not overlap.
    pub peers: Vec<Arc<WireGuardPeer>>,
}

/// A `[[wireguard.peer]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WireGuardPeer {
    /// Its name.
    pub name: Arc<str>,
    /// What it is known by.
    pub public_key: PublicKey,
    /// What both sides have beside their keys.
    pub preshared_key: PresharedKey,
    /// What it may send from, and what is routed to it.
    pub allowed: Vec<IpNet>,
    /// Where it is called while nobody knows better.
    pub endpoint: Option<Endpoint>,
    /// It hears from the gateway at least so often, in seconds; 0: only when there is something to say.
    pub keepalive_s: u32,
    /// The zone that it is in.
    pub zone: Arc<str>,
    /// Longest packet that goes into its tunnel.
    pub mtu: u16,
}

/// `preshared_key` of a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PresharedKey {
    /// It has none.
    None,
    /// This one.
    Known(SecretKey),
    /// It has one that the text hides or seals: no handshake succeeds.
    Hidden,
}

/// A public key of Curve25519. Written in Base64, as `wg` does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PublicKey(pub [u8; 32]);

/// A private or a preshared key. Nothing shows it but [`SecretKey::reveal`].
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

/// A text is no key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a WireGuard key is 44 Base64 characters, ending in `=`")]
pub struct NoKey;

fn decode(text: &str) -> Result<[u8; 32], NoKey> {
    BASE64.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok()).ok_or(NoKey)
}

impl FromStr for PublicKey {
    type Err = NoKey;

    fn from_str(text: &str) -> Result<Self, NoKey> {
        decode(text).map(PublicKey)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = NoKey;

    fn try_from(text: String) -> Result<Self, NoKey> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> String {
        key.to_string()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64.encode(&self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl SecretKey {
    /// In Base64, for a file.
    pub fn reveal(&self) -> String {
        BASE64.encode(&self.0)
    }
}

impl FromStr for SecretKey {
    type Err = NoKey;

    fn from_str(text: &str) -> Result<Self, NoKey> {
        decode(text).map(SecretKey)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey")
    }
}

/// Where one side of a tunnel is found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Endpoint {
    /// At this address and UDP port.
    Address(SocketAddr),
    /// At the addresses of this host, and that port.
    Name(Arc<str>, u16),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Address(address) => address.fmt(f),
            Endpoint::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

impl WireGuardSettings {
    /// All that is routed to tunnels: the pools, and what peers have.
    pub fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.pool.iter().chain(self.peers.iter().flat_map(|peer| &peer.allowed)).copied()
    }
}
