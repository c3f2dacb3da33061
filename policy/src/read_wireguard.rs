//! Parses `[wireguard]` and `[[wireguard.peer]]`.

use crate::fields::prefix;
use crate::hidden;
use crate::place::quote;
use crate::read_auth::{NO_HOSTS, dns, is_domain, overlap, too_many};
use crate::read_gateway::{check_families, group, inside, require_zone};
use crate::read_objects::{IndexByName, named};
use crate::read_rules::PolicyObjects;
use crate::reader::{Section, TableKeys, at};
use crate::report::Reporter;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tidegate_rules::{
    Endpoint, GatewaySettings, Group, NoKey, PEER_MTU_MAX, PresharedKey, PublicKey, TUNNEL_MTU, TUNNEL_ZONE,
    WireGuardPeer, WireGuardSettings, ZoneRef,
};

const WIREGUARD: TableKeys = TableKeys::new(&[
    "group",
    "port",
    "inside",
    "public_key",
    "pool",
    "mtu",
    "endpoint",
    "routes",
    "dns",
    "peer",
]);
const PEER: TableKeys = TableKeys::new(&[
    "name",
    "description",
    "public_key",
    "preshared_key",
    "allowed",
    "endpoint",
    "keepalive",
    "zone",
    "mtu",
]);

/// The conventional WireGuard port.
const PORT_DEFAULT: u16 = 51_820;
const PEERS_MAX: usize = 16_384;
const POOLS_MAX: usize = 8;
/// Maximum number of prefixes in `routes`, so that a client configuration fits in a QR code.
const ROUTES_MAX: usize = 64;
/// Maximum number of `allowed` prefixes over all peers. Every node has a route for each prefix.
const ALLOWED_MAX: usize = 65_536;

/// Parses `[wireguard]` and its peers.
pub(super) fn wireguard(
    root: &Section<'_>,
    objects: &PolicyObjects<'_>,
    (groups, gateway): (&[Group], Option<&GatewaySettings>),
    r: &mut Reporter<'_>,
) -> Option<WireGuardSettings> {
    root.came_with(6, "wireguard", r);
    let section = root.section("wireguard", "wireguard", WIREGUARD, r)?;
    require_zone(&section, objects, r);
    let port = section.integer("port", 1..=65_535, r).map_or(PORT_DEFAULT, |port| port as u16);
    let public_key = public_key(&section, "use the public key that `tidegate gateway make-key` prints", r);
    let mtu = mtu(&section, TUNNEL_MTU, r);
    let mut reader = PeerReader {
        objects,
        mtu,
        virtual_addresses: groups.iter().flat_map(|group| &group.addresses).map(|(_, ip)| *ip).collect(),
        clients: gateway
            .iter()
            .flat_map(|it| &it.auth_groups)
            .flat_map(|it| it.pool.iter().copied())
            .collect(),
        keys: public_key
            .into_iter()
            .map(|key| (key, section.get("public_key").map_or(section.at, at)))
            .collect(),
        allowed: BTreeMap::new(),
        endpoints: Vec::new(),
        hidden_at: Vec::new(),
    };
    let pools = section.strings("pool", r).unwrap_or_default();
    too_many(&section, "pool", pools.get(POOLS_MAX), POOLS_MAX, r);
    let pool: Vec<IpNet> = pools.into_iter().take(POOLS_MAX).filter_map(|it| reader.routed(it, r)).collect();
    let routes = section.strings("routes", r).unwrap_or_default();
    too_many(&section, "routes", routes.get(ROUTES_MAX), ROUTES_MAX, r);
    let routes = routes.into_iter().take(ROUTES_MAX).filter_map(|(at, text)| prefix(text, at, r)).collect();
    let (endpoint, dns) = (endpoint(&section, port, r).map(|(_, endpoint)| endpoint), dns(&section, r));
    let sections = named(&section, ("wireguard.peer", PEER, PEERS_MAX), &mut IndexByName::new(), r);
    let peers: Vec<_> = sections.into_iter().filter_map(|(it, name)| reader.peer(&it, name, r)).collect();
    let group = group(&section, groups, r);
    reader.finish(&pool, group, r);
    let (group, inside) = (group?, inside(&section, group?, r)?);
    let owner = |is_v6: bool| {
        let has = |prefixes: &[IpNet]| prefixes.iter().any(|prefix| prefix.addr().is_ipv6() == is_v6);
        let peer = peers.iter().find(|peer| has(&peer.allowed)).map(|peer| format!("peer `{}`", peer.name));
        has(&pool).then(|| section.label.clone()).or(peer)
    };
    check_families(&section, (group, &inside), ("prefix", &owner), r);
    let (group, public_key) = (group.id, public_key?);
    let settings =
        WireGuardSettings { group, port, inside, public_key, pool, mtu, endpoint, routes, dns, peers };
    gateway.inspect(|gateway| check_beside(&section, &settings, gateway, r));
    Some(settings)
}

/// Checks that `[wireguard]` is compatible with `[gateway]`. One node terminates all tunnels, so both must
/// use the same group and inside interface, but different UDP ports.
fn check_beside(
    section: &Section<'_>,
    own: &WireGuardSettings,
    gateway: &GatewaySettings,
    r: &mut Reporter<'_>,
) {
    let mut refuse = |key: &str, message: &str, help: String| {
        r.error(section.get(key).map_or(section.at, at), format!("[wireguard] {message}"), help);
    };
    if own.group != gateway.group {
        refuse(
            "group",
            "must use the same `group` as [gateway]",
            format!("write group = {}", gateway.group.0),
        );
    } else if own.inside != gateway.inside {
        refuse(
            "inside",
            "must use the same `inside` as [gateway]",
            format!("write inside = \"{}\"", gateway.inside),
        );
    }
    if own.port == gateway.port {
        refuse(
            "port",
            "cannot use the same `port` as [gateway]",
            format!("choose another UDP port, such as {PORT_DEFAULT}"),
        );
    }
}

fn mtu(section: &Section<'_>, default: u16, r: &mut Reporter<'_>) -> u16 {
    section.integer("mtu", TUNNEL_MTU.into()..=PEER_MTU_MAX.into(), r).map_or(default, |mtu| mtu as u16)
}

/// Parses `public_key`. Diagnostics never include the value, which may be a private key entered by mistake.
fn public_key(section: &Section<'_>, source: &str, r: &mut Reporter<'_>) -> Option<PublicKey> {
    section.require("public_key", &format!("add public_key = \"...\": {source}"), r)?;
    let (at, text) = section.string("public_key", r)?;
    let refuse = |why: NoKey| {
        r.error(
            at,
            format!("`public_key` in {} is not a valid key", section.label),
            format!("{why}; {source}"),
        )
    };
    text.parse().map_err(refuse).ok()
}

/// Parses `endpoint`: a host name or address with an optional port, which defaults to `port`. Also returns
/// the byte offset.
fn endpoint(section: &Section<'_>, port: u16, r: &mut Reporter<'_>) -> Option<(usize, Endpoint)> {
    let (at, text) = section.string("endpoint", r)?;
    let address = text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, port)));
    let named = || {
        let (host, port) =
            text.split_once(':').map_or(Some((text, port)), |(host, it)| Some((host, it.parse().ok()?)))?;
        let is_name = is_domain(host) && !host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        (is_name && port != 0).then(|| Endpoint::Name(host.into(), port))
    };
    let is_host = |it: &SocketAddr| it.port() != 0 && !NO_HOSTS.iter().any(|none| none.contains(&it.ip()));
    let found = address.filter(is_host).map(Endpoint::Address).or_else(named);
    if found.is_none() {
        let help = "write \"vpn.example.net\", \"192.0.2.7:51820\" or \"[2001:db8::7]:51820\"";
        r.error(
            at,
            format!(
                "`endpoint` in {} is {}, which is not a valid host name or host address (with an optional \
                 port)",
                section.label,
                quote(text)
            ),
            help.to_string(),
        );
    }
    Some((at, found?))
}

/// Context for parsing peers: the objects that they can refer to, and the keys, prefixes and endpoints seen
/// so far, with their byte offsets.
struct PeerReader<'a, 'o> {
    objects: &'a PolicyObjects<'o>,
    mtu: u16,
    virtual_addresses: Vec<IpAddr>,
    /// The client pools of all `[[auth_group]]` tables.
    clients: Vec<IpNet>,
    keys: BTreeMap<PublicKey, usize>,
    /// The `allowed` prefixes of all peers, keyed by network address.
    allowed: BTreeMap<IpAddr, (IpNet, usize)>,
    endpoints: Vec<(IpAddr, usize)>,
    hidden_at: Vec<usize>,
}

impl PeerReader<'_, '_> {
    fn peer(
        &mut self,
        section: &Section<'_>,
        name: Option<Arc<str>>,
        r: &mut Reporter<'_>,
    ) -> Option<Arc<WireGuardPeer>> {
        section.description(r);
        let public_key = public_key(section, "run `wg pubkey` on the peer to get its public key", r);
        let key_at = section.get("public_key").map_or(section.at, at);
        if let Some(first) = public_key.and_then(|key| self.keys.insert(key, key_at)) {
            let message = format!(
                "`public_key` of {} is already used on line {}",
                section.label,
                r.lines.position(first).0
            );
            r.error(key_at, message, "give the gateway and every peer a key pair of their own".to_string());
        }
        section.require(
            "allowed",
            "add allowed = [\"10.98.0.7\"]: the peer's tunnel address and any networks behind the peer",
            r,
        );
        let allowed = section.strings("allowed", r).unwrap_or_default();
        let allowed = allowed.into_iter().filter_map(|it| self.own_prefix(it, r)).collect();
        let endpoint = endpoint(section, PORT_DEFAULT, r);
        if let Some((at, Endpoint::Address(address))) = &endpoint {
            self.endpoints.push((address.ip(), *at));
        }
        let (preshared_key, zone) = (self.preshared_key(section, r), self.zone(section, r));
        let (keepalive_s, mtu) =
            (section.integer("keepalive", 0..=65_535, r).unwrap_or(0), mtu(section, self.mtu, r));
        let (name, public_key, endpoint) = (name?, public_key?, endpoint.map(|(_, endpoint)| endpoint));
        Some(Arc::new(WireGuardPeer {
            name,
            public_key,
            preshared_key,
            allowed,
            endpoint,
            keepalive_s,
            zone,
            mtu,
        }))
    }

    fn zone(&self, section: &Section<'_>, r: &mut Reporter<'_>) -> Arc<str> {
        match section.get("zone").and_then(|value| Some((at(value), self.objects.zone(section, "zone", r)?)))
        {
            Some((_, (name, ZoneRef::Zone(_)))) => return name.into(),
            Some((at, _)) => r.error(
                at,
                "a WireGuard peer must be in one zone: `any` is not allowed",
                "write the name of a [[zone]]".to_string(),
            ),
            None => {}
        }
        TUNNEL_ZONE.into()
    }

    /// Parses `preshared_key`. Returns `PresharedKey::Hidden` if the value is redacted, encrypted or invalid.
    /// Diagnostics never include the value.
    fn preshared_key(&mut self, section: &Section<'_>, r: &mut Reporter<'_>) -> PresharedKey {
        let Some(value) = section.get("preshared_key") else { return PresharedKey::None };
        let (text, is_agreed) = (value.get_ref().as_str().unwrap_or_default(), r.is_agreed);
        let mut refuse = |what: &str, help: String| {
            r.error(at(value), format!("`preshared_key` of {} cannot be used: {what}", section.label), help)
        };
        match text.parse() {
            Ok(key) => return PresharedKey::Known(key),
            Err(_) if hidden::is_hidden(text) => self.hidden_at.push(at(value)),
            Err(_) if hidden::is_sealed(text) && is_agreed => {}
            Err(_) if hidden::is_sealed(text) => refuse(
                "the key is encrypted",
                "write the original key, as `wg genpsk` printed it. To keep the key that the cluster \
                 already has, edit the output of `tidegate policy export` instead"
                    .into(),
            ),
            Err(why) => {
                refuse("the value is not a valid key", format!("{why}; generate a key with `wg genpsk`"))
            }
        }
        PresharedKey::Hidden
    }

    /// Parses a prefix and checks that it can be routed into tunnels.
    fn routed(&self, (at, text): (usize, &str), r: &mut Reporter<'_>) -> Option<IpNet> {
        let it = prefix(text, at, r)?;
        let (message, help) = if it.prefix_len() == 0 {
            (
                format!("prefix {it} is not allowed: it would route all traffic into a WireGuard tunnel"),
                "list only the networks at the remote end of the tunnel",
            )
        } else if let Some(other) = NO_HOSTS.iter().find(|other| overlap(it, **other)) {
            (format!("{it} overlaps the reserved address range {other}"), "use a unicast prefix")
        } else if let Some(address) = self.virtual_addresses.iter().find(|address| it.contains(*address)) {
            (
                format!(
                    "{it} contains the virtual address {address}, which must not be routed into a tunnel"
                ),
                "use a prefix that does not contain any virtual address of a [[group]]",
            )
        } else if let Some(pool) = self.clients.iter().find(|pool| overlap(it, **pool)) {
            (format!("{it} overlaps {pool}, the pool of an [[auth_group]]"), "change one of the two prefixes")
        } else {
            return Some(it);
        };
        r.error(at, message, help.to_string());
        None
    }

    /// Parses and records one of a peer's `allowed` prefixes, which must not overlap any earlier one.
    fn own_prefix(&mut self, (at, text): (usize, &str), r: &mut Reporter<'_>) -> Option<IpNet> {
        let it = self.routed((at, text), r)?;
        if let Some((other, first)) = self.overlapping(it) {
            let message = format!("{it} overlaps {other} on line {}", r.lines.position(first).0);
            r.error(
                at,
                message,
                "list each address only once: an address can be in the `allowed` list of only one peer"
                    .to_string(),
            );
            return None;
        }
        if self.allowed.len() == ALLOWED_MAX {
            r.error(
                at,
                format!("the WireGuard peers have more than {ALLOWED_MAX} `allowed` prefixes in total"),
                "use fewer, larger prefixes".to_string(),
            );
        }
        self.allowed.insert(it.network(), (it, at));
        Some(it)
    }

    /// Returns a recorded prefix that overlaps `prefix`, with its byte offset. If two prefixes overlap, one
    /// contains the other, so it is enough to check the last entry that starts within or before `prefix`.
    fn overlapping(&self, prefix: IpNet) -> Option<(IpNet, usize)> {
        let (_, last) = self.allowed.range(..=prefix.broadcast()).next_back()?;
        overlap(prefix, last.0).then_some(*last)
    }

    /// Runs the checks that need all peers. Rejects an endpoint address that is itself routed into a tunnel,
    /// or whose family has no virtual address in `group`. Warns about redacted preshared keys.
    fn finish(&self, pool: &[IpNet], group: Option<&Group>, r: &mut Reporter<'_>) {
        for (address, at) in &self.endpoints {
            let of_peer = self.overlapping((*address).into()).map(|(prefix, _)| prefix);
            let of_family =
                |group: &Group| group.addresses.iter().any(|(_, own)| own.is_ipv6() == address.is_ipv6());
            if let Some(prefix) = of_peer.or(pool.iter().copied().find(|pool| pool.contains(address))) {
                let message = format!(
                    "routing loop: the WireGuard endpoint {address} is in {prefix}, and that prefix is \
                     routed into a tunnel"
                );
                r.error(
                    *at,
                    message,
                    "set `endpoint` to the WireGuard peer's address outside the VPN".to_string(),
                );
            } else if let Some(group) = group.filter(|group| !of_family(group)) {
                let family = if address.is_ipv6() { "IPv6" } else { "IPv4" };
                let message = format!(
                    "WireGuard cannot initiate a handshake with the peer at {address}: redundancy group {} \
                     has no {family} virtual address to send from",
                    group.id.0
                );
                r.error(*at, message, format!("add an {family} address to the group's `addresses`"));
            }
        }
        if let Some(first) = self.hidden_at.first() {
            let message = format!(
                "this file has \"hidden:\" placeholders instead of WireGuard preshared keys ({} in total)",
                self.hidden_at.len()
            );
            let help = "this is normal after `tidegate policy export`. Applying or reloading the file \
                keeps the current keys. To start a node from this file, first fill in the real keys, or \
                those WireGuard peers cannot connect";
            r.warn(*first, message, help.to_string());
        }
    }
}
