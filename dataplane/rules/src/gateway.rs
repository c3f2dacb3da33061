//! `[gateway]`, `[[auth_group]]` and `[[user]]`: the tunnel gateway, and who may come in (B1 to B7).

use crate::{GroupId, WireGuardSettings};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The zone that tunnels are in. A policy with `[gateway]` or `[wireguard]` declares it.
pub const TUNNEL_ZONE: &str = "tunnel";

/// Where clients and peers reach the tunnel gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GatewayPlace {
    /// At this group's addresses.
    pub group: GroupId,
    /// The UDP port of CONNECT-IP there.
    pub connect_ip: Option<u16>,
    /// That of WireGuard.
    pub wireguard: Option<u16>,
}

impl GatewayPlace {
    /// Of a policy with these sections; `None`: it has neither.
    pub fn of(gateway: Option<&GatewaySettings>, wireguard: Option<&WireGuardSettings>) -> Option<Self> {
        let group = gateway.map(|it| it.group).or(wireguard.map(|it| it.group))?;
        Some(GatewayPlace {
            group,
            connect_ip: gateway.map(|it| it.port),
            wireguard: wireguard.map(|it| it.port),
        })
    }

    /// Its UDP ports.
    pub fn ports(self) -> impl Iterator<Item = u16> {
        self.connect_ip.into_iter().chain(self.wireguard)
    }

    /// Whether that is one of them.
    #[inline]
    pub fn has_port(self, port: u16) -> bool {
        self.connect_ip == Some(port) || self.wireguard == Some(port)
    }
}

/// `[gateway]`, with all that belongs to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GatewaySettings {
    /// Clients reach it at this group's addresses (B8).
    pub group: GroupId,
    /// The UDP port there.
    pub port: u16,
    /// The port, as nodes name it, behind whose virtual address the other nodes reach the pools (B8).
    pub inside: Arc<str>,
    /// What it shows to clients: PEM, its own certificate first.
    pub certificate: Arc<str>,
    /// `[[auth_group]]`, in file order.
    pub auth_groups: Vec<AuthGroup>,
    /// `[[user]]`, by name.
    pub users: Vec<GatewayUser>,
    /// `[[radius]]`, in file order: who knows users that are not in the policy.
    pub radius: Vec<RadiusServer>,
}

/// An `[[auth_group]]`: users and settings that belong together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthGroup {
    /// Its name.
    pub name: Arc<str>,
    /// Whoever has a certificate of this CA belongs to it: PEM (B2).
    pub ca: Option<Arc<str>>,
    /// Addresses for clients, of one family or both (B1).
    pub pool: Vec<IpNet>,
    /// What an app tunnel reaches (B1).
    pub targets: Vec<IpNet>,
    /// Whether clients may have full tunnels, which reach whatever the rules permit.
    pub full_tunnel: bool,
    /// A tunnel from which nothing came for so long is closed (B5).
    pub dpd_s: u32,
    /// A federation through which nothing passed for so long is dormant; 0: never for that (B4).
    pub inactivity_s: u32,
    /// A federation that is dormant for so long is destroyed (B6).
    pub dormant_timeout_s: u32,
    /// A federation ends so long after its last full authentication; 0: never for that (B6).
    pub max_duration_min: u32,
    /// Whether apps may come back by a token (B7).
    pub reconnect_enable: bool,
    /// Certificates that are good no more.
    pub revoked: Arc<BTreeSet<CertificateId>>,
    /// The CAs of `ca` and of `crl`.
    pub issuers: Vec<Issuer>,
    /// DNS servers, for clients that ask.
    pub dns: Vec<IpAddr>,
    /// Domains in which such a client looks for short names.
    pub search: Vec<Arc<str>>,
}

/// A CA that a group names, and its revocation list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Issuer {
    /// Its name, for people.
    pub name: Arc<str>,
    /// Whether `ca` has its certificate. Clients may bring that of an intermediate CA themselves.
    pub is_in_ca: bool,
    /// When its newest list expires, as Unix time in seconds; `None`: it has no list.
    pub list_until_unix_s: Option<i64>,
}

/// A certificate among all that any CA has issued: a digest of its issuer's name and its serial number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct CertificateId(pub [u8; 16]);

/// A `[[radius]]`: a server that knows users and their passwords.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RadiusServer {
    /// Where it listens.
    pub address: SocketAddr,
    /// The group of users for whom its answer names none, as an index into [`GatewaySettings::auth_groups`].
    pub group: Option<u16>,
    /// How long one answer is waited for, in seconds.
    pub timeout_s: u32,
    /// How often it is asked before the next server is.
    pub tries: u32,
}

/// A `[[user]]`.
#[derive(Clone, PartialEq, Eq)]
pub struct GatewayUser {
    /// Name.
    pub name: Arc<str>,
    /// Argon2id hash of the password, in PHC format. In a file from outside it may be hidden (see `hide` of the policy language):
    /// then no password fits.
    pub password: Arc<str>,
    /// Index into [`GatewaySettings::auth_groups`].
    pub group: u16,
    /// IPv4 and IPv6 address that the user always gets, if any.
    pub addresses: [Option<IpAddr>; 2],
}

impl std::fmt::Debug for GatewayUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GatewayUser").field("name", &self.name).field("group", &self.group).finish()
    }
}

impl GatewaySettings {
    /// The user of that name, and the group that it belongs to.
    pub fn user(&self, name: &str) -> Option<(&GatewayUser, &AuthGroup)> {
        let place = self.users.binary_search_by(|user| (*user.name).cmp(name)).ok()?;
        let user = self.users.get(place)?;
        Some((user, self.auth_groups.get(usize::from(user.group))?))
    }

    /// Addresses that are kept for one user each.
    pub fn kept_addresses(&self) -> BTreeMap<IpAddr, &str> {
        let of = |user: &'_ GatewayUser| user.addresses.into_iter().flatten();
        self.users.iter().flat_map(|user| of(user).map(|address| (address, &*user.name))).collect()
    }

    /// The group of that name.
    pub fn auth_group(&self, name: &str) -> Option<&AuthGroup> {
        self.auth_groups.iter().find(|group| *group.name == *name)
    }
}
