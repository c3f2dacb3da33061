//! Parses `[wireguard]` and `[[wireguard.peer]]`.

use crate::fields::parse_prefix;
use crate::location::quote_for_message;
use crate::parse::auth::{
    RESERVED_NON_HOST_PREFIXES, is_domain, parse_dns_servers, prefixes_overlap, report_excess_entries,
};
use crate::parse::gateway::{
    check_inside_virtual_address_families, require_tunnel_zone, resolve_inside_interface,
    resolve_redundancy_group,
};
use crate::parse::keys::{PEER_KEYS, WIREGUARD_KEYS};
use crate::parse::objects::{IndexByName, open_named_tables};
use crate::parse::rules::PolicyObjects;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use crate::secrets;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tidegate_rules::{
    GatewaySettings, InvalidKey, PresharedKey, PublicKey, RedundancyGroup, TUNNEL_MTU, TUNNEL_ZONE,
    WireGuardEndpoint, WireGuardPeer, WireGuardSettings, ZoneRef,
};

/// The conventional WireGuard port.
const PORT_DEFAULT: u16 = 51_820;
const PEERS_MAX: usize = 16_384;
const POOLS_MAX: usize = 8;
/// Maximum number of prefixes in `routes`, so that a client configuration fits in a QR code.
const ROUTES_MAX: usize = 64;
/// Maximum number of `allowed` prefixes over all peers. Every node has a route for each prefix.
const TOTAL_ALLOWED_PREFIXES_MAX: usize = 65_536;

/// Parses `[wireguard]` and its peers.
pub(crate) fn parse_wireguard(
    root: &TomlSection<'_>,
    policy_objects: &PolicyObjects<'_>,
    groups: &[RedundancyGroup],
    gateway: Option<&GatewaySettings>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<WireGuardSettings> {
    let section = root.open_subsection("wireguard", "wireguard", WIREGUARD_KEYS, r)?;
    require_tunnel_zone(&section, policy_objects, r);
    let port = section.integer("port", r).map_or(PORT_DEFAULT, |port| port as u16);
    let public_key =
        parse_public_key(&section, "use the public key that `tidegate gateway make-key` prints", r);
    let default_mtu = parse_mtu(&section, TUNNEL_MTU, r);
    let mut parser = PeerParser {
        policy_objects,
        default_mtu,
        virtual_addresses: groups
            .iter()
            .flat_map(|group| &group.virtual_addresses)
            .map(|(_, ip)| *ip)
            .collect(),
        auth_group_pools: gateway
            .iter()
            .flat_map(|it| &it.auth_groups)
            .flat_map(|it| it.pool.iter().copied())
            .collect(),
        text_offset_by_public_key: public_key
            .into_iter()
            .map(|key| (key, section.get("public_key").map_or(section.header_offset, start_offset)))
            .collect(),
        allowed_prefixes_with_offsets: BTreeMap::new(),
        endpoints_with_offsets: Vec::new(),
        redacted_key_offsets: Vec::new(),
    };
    let pools = section.strings("pool", r).unwrap_or_default();
    report_excess_entries(&section, "pool", pools.get(POOLS_MAX), POOLS_MAX, r);
    let peer_address_pool: Vec<IpNet> = pools
        .into_iter()
        .take(POOLS_MAX)
        .filter_map(|(at, text)| parser.parse_routed_prefix(at, text, r))
        .collect();
    let routes = section.strings("routes", r).unwrap_or_default();
    report_excess_entries(&section, "routes", routes.get(ROUTES_MAX), ROUTES_MAX, r);
    let routes =
        routes.into_iter().take(ROUTES_MAX).filter_map(|(at, text)| parse_prefix(text, at, r)).collect();
    let (endpoint, dns_servers) =
        (parse_endpoint(&section, port, r).map(|(_, endpoint)| endpoint), parse_dns_servers(&section, r));
    let sections =
        open_named_tables(&section, "wireguard.peer", PEER_KEYS, PEERS_MAX, &mut IndexByName::new(), r);
    let peers: Vec<_> =
        sections.into_iter().filter_map(|(it, name)| parser.parse_peer(&it, name, r)).collect();
    let group = resolve_redundancy_group(&section, groups, r);
    parser.check_cross_peer_constraints(&peer_address_pool, group, r);
    let (group, inside_interface) = (group?, resolve_inside_interface(&section, group?, r)?);
    let family_user = |is_v6: bool| {
        let has_family = |prefixes: &[IpNet]| prefixes.iter().any(|prefix| prefix.addr().is_ipv6() == is_v6);
        let peer = peers
            .iter()
            .find(|peer| has_family(&peer.allowed_ips))
            .map(|peer| format!("peer `{}`", peer.name));
        has_family(&peer_address_pool).then(|| section.diagnostic_label.clone()).or(peer)
    };
    check_inside_virtual_address_families(&section, group, &inside_interface, "prefix", &family_user, r);
    let (redundancy_group, public_key) = (group.id, public_key?);
    let settings = WireGuardSettings {
        redundancy_group,
        port,
        inside_interface,
        public_key,
        peer_address_pool,
        mtu: default_mtu,
        endpoint,
        routes,
        dns_servers,
        peers,
    };
    gateway.inspect(|gateway| check_gateway_compatibility(&section, &settings, gateway, r));
    Some(settings)
}

/// Checks that `[wireguard]` is compatible with `[gateway]`. One node terminates all tunnels, so both must
/// use the same group and inside interface, but different UDP ports.
fn check_gateway_compatibility(
    section: &TomlSection<'_>,
    settings: &WireGuardSettings,
    gateway: &GatewaySettings,
    r: &mut DiagnosticCollector<'_>,
) {
    let mut reject = |key: &str, message: &str, help: String| {
        r.error(
            section.get(key).map_or(section.header_offset, start_offset),
            format!("[wireguard] {message}"),
            help,
        );
    };
    if settings.redundancy_group != gateway.redundancy_group {
        reject(
            "group",
            "must use the same `group` as [gateway]",
            format!("write group = {}", gateway.redundancy_group.0),
        );
    } else if settings.inside_interface != gateway.inside_interface {
        reject(
            "inside",
            "must use the same `inside` as [gateway]",
            format!("write inside = \"{}\"", gateway.inside_interface),
        );
    }
    if settings.port == gateway.port {
        reject(
            "port",
            "cannot use the same `port` as [gateway]",
            format!("choose another UDP port, such as {PORT_DEFAULT}"),
        );
    }
}

fn parse_mtu(section: &TomlSection<'_>, default: u16, r: &mut DiagnosticCollector<'_>) -> u16 {
    section.integer("mtu", r).map_or(default, |mtu| mtu as u16)
}

/// Parses `public_key`. Diagnostics never include the value, which may be a private key entered by mistake.
fn parse_public_key(
    section: &TomlSection<'_>,
    hint: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<PublicKey> {
    section.require("public_key", &format!("add public_key = \"...\": {hint}"), r)?;
    let (at, text) = section.string_with_offset("public_key", r)?;
    let reject = |reason: InvalidKey| {
        r.error(
            at,
            format!("`public_key` in {} is not a valid key", section.diagnostic_label),
            format!("{reason}; {hint}"),
        )
    };
    text.parse().map_err(reject).ok()
}

/// Parses `endpoint`: a host name or address with an optional port, which defaults to `port`. Also returns
/// the byte offset.
fn parse_endpoint(
    section: &TomlSection<'_>,
    port: u16,
    r: &mut DiagnosticCollector<'_>,
) -> Option<(usize, WireGuardEndpoint)> {
    let (at, text) = section.string_with_offset("endpoint", r)?;
    let address = text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, port)));
    let parse_host_name = || {
        let (host, port) =
            text.split_once(':').map_or(Some((text, port)), |(host, it)| Some((host, it.parse().ok()?)))?;
        let is_name = is_domain(host) && !host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        (is_name && port != 0).then(|| WireGuardEndpoint::Name(host.into(), port))
    };
    let is_host = |it: &SocketAddr| {
        it.port() != 0 && !RESERVED_NON_HOST_PREFIXES.iter().any(|reserved| reserved.contains(&it.ip()))
    };
    let found = address.filter(is_host).map(WireGuardEndpoint::Address).or_else(parse_host_name);
    if found.is_none() {
        let help = "write \"vpn.example.net\", \"192.0.2.7:51820\" or \"[2001:db8::7]:51820\"";
        r.error(
            at,
            format!(
                "`endpoint` in {} is {}, which is not a valid host name or host address (with an optional \
                 port)",
                section.diagnostic_label,
                quote_for_message(text)
            ),
            help.to_string(),
        );
    }
    Some((at, found?))
}

/// Context for parsing peers: the objects that they can refer to, and the keys, prefixes and endpoints seen
/// so far, with their byte offsets.
struct PeerParser<'a, 'o> {
    policy_objects: &'a PolicyObjects<'o>,
    default_mtu: u16,
    virtual_addresses: Vec<IpAddr>,
    /// The client pools of all `[[auth_group]]` tables.
    auth_group_pools: Vec<IpNet>,
    text_offset_by_public_key: BTreeMap<PublicKey, usize>,
    /// The `allowed` prefixes of all peers, keyed by network address.
    allowed_prefixes_with_offsets: BTreeMap<IpAddr, (IpNet, usize)>,
    endpoints_with_offsets: Vec<(IpAddr, usize)>,
    redacted_key_offsets: Vec<usize>,
}

impl PeerParser<'_, '_> {
    fn parse_peer(
        &mut self,
        section: &TomlSection<'_>,
        name: Option<Arc<str>>,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<Arc<WireGuardPeer>> {
        section.description(r);
        let public_key = parse_public_key(section, "run `wg pubkey` on the peer to get its public key", r);
        let key_offset = section.get("public_key").map_or(section.header_offset, start_offset);
        if let Some(first_offset) =
            public_key.and_then(|key| self.text_offset_by_public_key.insert(key, key_offset))
        {
            let message = format!(
                "`public_key` of {} is already used on line {}",
                section.diagnostic_label,
                r.line_starts.line_and_column(first_offset).0
            );
            r.error(
                key_offset,
                message,
                "give the gateway and every peer a key pair of their own".to_string(),
            );
        }
        section.require(
            "allowed",
            "add allowed = [\"10.98.0.7\"]: the peer's tunnel address and any networks behind the peer",
            r,
        );
        let allowed = section.strings("allowed", r).unwrap_or_default();
        let allowed_ips =
            allowed.into_iter().filter_map(|(at, text)| self.add_allowed_prefix(at, text, r)).collect();
        let endpoint = parse_endpoint(section, PORT_DEFAULT, r);
        if let Some((at, WireGuardEndpoint::Address(address))) = &endpoint {
            self.endpoints_with_offsets.push((address.ip(), *at));
        }
        let (preshared_key, zone) = (self.parse_preshared_key(section, r), self.parse_zone(section, r));
        let (keepalive_s, mtu) =
            (section.integer("keepalive", r).unwrap_or(0), parse_mtu(section, self.default_mtu, r));
        let (name, public_key, endpoint) = (name?, public_key?, endpoint.map(|(_, endpoint)| endpoint));
        Some(Arc::new(WireGuardPeer {
            name,
            public_key,
            preshared_key,
            allowed_ips,
            endpoint,
            keepalive_s,
            zone,
            mtu,
        }))
    }

    fn parse_zone(&self, section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Arc<str> {
        match section.get("zone").and_then(|value| {
            Some((start_offset(value), self.policy_objects.parse_zone(section, "zone", r)?))
        }) {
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
    fn parse_preshared_key(
        &mut self,
        section: &TomlSection<'_>,
        r: &mut DiagnosticCollector<'_>,
    ) -> PresharedKey {
        let Some(value) = section.get("preshared_key") else { return PresharedKey::None };
        let (text, is_committed) = (value.get_ref().as_str().unwrap_or_default(), r.is_policy_committed);
        let mut reject = |problem: &str, help: String| {
            r.error(
                start_offset(value),
                format!("`preshared_key` of {} cannot be used: {problem}", section.diagnostic_label),
                help,
            )
        };
        match text.parse() {
            Ok(key) => return PresharedKey::Known(key),
            Err(_) if secrets::is_redacted(text) => self.redacted_key_offsets.push(start_offset(value)),
            Err(_) if secrets::is_sealed(text) && is_committed => {}
            Err(_) if secrets::is_sealed(text) => reject(
                "the key is encrypted",
                "write the original key, as `wg genpsk` printed it. To keep the key that the cluster \
                 already has, edit the output of `tidegate policy export` instead"
                    .into(),
            ),
            Err(reason) => {
                reject("the value is not a valid key", format!("{reason}; generate a key with `wg genpsk`"))
            }
        }
        PresharedKey::Hidden
    }

    /// Parses a prefix and checks that it can be routed into tunnels.
    fn parse_routed_prefix(&self, at: usize, text: &str, r: &mut DiagnosticCollector<'_>) -> Option<IpNet> {
        let net = parse_prefix(text, at, r)?;
        let (message, help) = if net.prefix_len() == 0 {
            (
                format!("prefix {net} is not allowed: it would route all traffic into a WireGuard tunnel"),
                "list only the networks at the remote end of the tunnel",
            )
        } else if let Some(other) =
            RESERVED_NON_HOST_PREFIXES.iter().find(|other| prefixes_overlap(net, **other))
        {
            (format!("{net} overlaps the reserved address range {other}"), "use a unicast prefix")
        } else if let Some(address) = self.virtual_addresses.iter().find(|address| net.contains(*address)) {
            (
                format!(
                    "{net} contains the virtual address {address}, which must not be routed into a tunnel"
                ),
                "use a prefix that does not contain any virtual address of a [[group]]",
            )
        } else if let Some(pool) = self.auth_group_pools.iter().find(|pool| prefixes_overlap(net, **pool)) {
            (
                format!("{net} overlaps {pool}, the pool of an [[auth_group]]"),
                "change one of the two prefixes",
            )
        } else {
            return Some(net);
        };
        r.error(at, message, help.to_string());
        None
    }

    /// Parses and records one of a peer's `allowed` prefixes, which must not overlap any earlier one.
    fn add_allowed_prefix(
        &mut self,
        at: usize,
        text: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<IpNet> {
        let net = self.parse_routed_prefix(at, text, r)?;
        if let Some((other, first_offset)) = self.find_overlapping_allowed_prefix(net) {
            let message =
                format!("{net} overlaps {other} on line {}", r.line_starts.line_and_column(first_offset).0);
            r.error(
                at,
                message,
                "list each address only once: an address can be in the `allowed` list of only one peer"
                    .to_string(),
            );
            return None;
        }
        if self.allowed_prefixes_with_offsets.len() == TOTAL_ALLOWED_PREFIXES_MAX {
            r.error(
                at,
                format!(
                    "the WireGuard peers have more than {TOTAL_ALLOWED_PREFIXES_MAX} `allowed` prefixes in total"
                ),
                "use fewer, larger prefixes".to_string(),
            );
        }
        self.allowed_prefixes_with_offsets.insert(net.network(), (net, at));
        Some(net)
    }

    /// Returns a recorded prefix that overlaps `prefix`, with its byte offset. If two prefixes overlap, one
    /// contains the other, so it is enough to check the last entry that starts within or before `prefix`.
    fn find_overlapping_allowed_prefix(&self, prefix: IpNet) -> Option<(IpNet, usize)> {
        let (_, last) = self.allowed_prefixes_with_offsets.range(..=prefix.broadcast()).next_back()?;
        prefixes_overlap(prefix, last.0).then_some(*last)
    }

    /// Runs the checks that need all peers. Rejects an endpoint address that is itself routed into a tunnel,
    /// or whose family has no virtual address in `group`. Warns about redacted preshared keys.
    fn check_cross_peer_constraints(
        &self,
        pool: &[IpNet],
        group: Option<&RedundancyGroup>,
        r: &mut DiagnosticCollector<'_>,
    ) {
        for (address, at) in &self.endpoints_with_offsets {
            let peer_prefix =
                self.find_overlapping_allowed_prefix((*address).into()).map(|(prefix, _)| prefix);
            let has_same_family = |group: &RedundancyGroup| {
                group
                    .virtual_addresses
                    .iter()
                    .any(|(_, virtual_address)| virtual_address.is_ipv6() == address.is_ipv6())
            };
            if let Some(prefix) = peer_prefix.or(pool.iter().copied().find(|pool| pool.contains(address))) {
                let message = format!(
                    "routing loop: the WireGuard endpoint {address} is in {prefix}, and that prefix is \
                     routed into a tunnel"
                );
                r.error(
                    *at,
                    message,
                    "set `endpoint` to the WireGuard peer's address outside the VPN".to_string(),
                );
            } else if let Some(group) = group.filter(|group| !has_same_family(group)) {
                let family = if address.is_ipv6() { "IPv6" } else { "IPv4" };
                let message = format!(
                    "WireGuard cannot initiate a handshake with the peer at {address}: redundancy group {} \
                     has no {family} virtual address to send from",
                    group.id.0
                );
                r.error(*at, message, format!("add an {family} address to the group's `addresses`"));
            }
        }
        if let Some(first_offset) = self.redacted_key_offsets.first() {
            let message = format!(
                "this file has \"hidden:\" placeholders instead of WireGuard preshared keys ({} in total)",
                self.redacted_key_offsets.len()
            );
            let help = "this is normal after `tidegate policy export`. Applying or reloading the file \
                keeps the current keys. To start a node from this file, first fill in the real keys, or \
                those WireGuard peers cannot connect";
            r.warn(*first_offset, message, help.to_string());
        }
    }
}
