//! `[wireguard]` and `[[wireguard.peer]]`: the settings for devices and sites that connect with standard
//! WireGuard.

use crate::GroupId;
use data_encoding::BASE64;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use zeroize::{Zeroize, Zeroizing};

/// The MTU that every tunnel supports, which is the IPv6 minimum (RFC 8200 section 5).
pub const TUNNEL_MTU: u16 = 1280;
/// Start of the name of the address set in which `gateway import` reserves the old server's tunnel addresses.
pub const OLD_SERVER_ADDRESS_SET: &str = "wireguard-old-server";
/// Maximum MTU of a peer. With IPv4 encapsulation, a packet of this size fills an Ethernet frame.
pub const PEER_MTU_MAX: u16 = 1440;

/// `[wireguard]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WireGuardSettings {
    /// The redundancy group on whose virtual addresses the gateway listens.
    pub redundancy_group: GroupId,
    /// The UDP port on which the gateway listens.
    pub port: u16,
    /// Name of the interface through which standby nodes forward packets for WireGuard peers to the active
    /// node. The next hop is the group's virtual address on this interface.
    pub inside_interface: Arc<str>,
    /// The gateway's public key. A node whose private key does not match does not serve WireGuard.
    pub public_key: PublicKey,
    /// The prefixes from which new peers are assigned addresses.
    pub peer_address_pool: Vec<IpNet>,
    /// The default MTU of peers.
    pub mtu: u16,
    /// The gateway's endpoint, for generated peer configuration files.
    pub endpoint: Option<WireGuardEndpoint>,
    /// The destinations to route into the tunnel, for generated peer configuration files. Empty means all.
    pub routes: Vec<IpNet>,
    /// DNS servers, for generated peer configuration files.
    pub dns_servers: Vec<IpAddr>,
    /// The peers in file order. Names and keys are unique, and the peers' prefixes do not overlap.
    pub peers: Vec<Arc<WireGuardPeer>>,
}

/// A `[[wireguard.peer]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WireGuardPeer {
    pub name: Arc<str>,
    /// The key that identifies the peer.
    pub public_key: PublicKey,
    pub preshared_key: PresharedKey,
    /// The prefixes that the peer may send from and that are routed to it.
    pub allowed_ips: Vec<IpNet>,
    /// The address to which the gateway sends handshake initiations until it learns the peer's current
    /// address.
    pub endpoint: Option<WireGuardEndpoint>,
    /// Persistent keepalive interval in seconds. 0 disables it.
    pub keepalive_s: u32,
    pub zone: Arc<str>,
    /// Size in bytes of the largest packet that can enter the peer's tunnel.
    pub mtu: u16,
}

/// `preshared_key` of a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PresharedKey {
    None,
    Known(SecretKey),
    /// The key is redacted or sealed (encrypted) in the policy text, so no handshake can succeed.
    Hidden,
}

/// A Curve25519 public key. Its text form is Base64, as in `wg`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PublicKey(pub [u8; 32]);

/// A private or preshared key. Only [`SecretKey::reveal_base64`] formats its value. Dropping the key
/// erases it.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

/// The error for text that is not a valid key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a WireGuard key is 44 Base64 characters, ending in `=`")]
pub struct InvalidKey;

fn decode_key(text: &str) -> Result<[u8; 32], InvalidKey> {
    let bytes: Zeroizing<Vec<u8>> = Zeroizing::new(BASE64.decode(text.as_bytes()).map_err(|_| InvalidKey)?);
    bytes.as_slice().try_into().map_err(|_| InvalidKey)
}

impl FromStr for PublicKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        decode_key(text).map(PublicKey)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = InvalidKey;

    fn try_from(text: String) -> Result<Self, InvalidKey> {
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
    /// Returns the key in Base64, for writing to a file.
    pub fn reveal_base64(&self) -> String {
        BASE64.encode(&self.0)
    }
}

impl Drop for SecretKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl FromStr for SecretKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        decode_key(text).map(SecretKey)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey")
    }
}

/// The address of one side of a tunnel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WireGuardEndpoint {
    /// An IP address and UDP port.
    Address(SocketAddr),
    /// A host name and UDP port.
    Name(Arc<str>, u16),
}

impl fmt::Display for WireGuardEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WireGuardEndpoint::Address(address) => address.fmt(f),
            WireGuardEndpoint::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

impl WireGuardSettings {
    /// Returns all prefixes that are routed to tunnels: the pools and the peers' allowed prefixes.
    pub fn tunnel_routed_prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.peer_address_pool.iter().chain(self.peers.iter().flat_map(|peer| &peer.allowed_ips)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::mem::needs_drop;

    /// Fails if secret keys lose the destructor that erases them. Safe code cannot inspect the freed memory.
    #[test]
    fn only_secret_keys_have_destructor() {
        assert_eq!([needs_drop::<SecretKey>(), needs_drop::<PublicKey>()], [true, false]);
    }
}
