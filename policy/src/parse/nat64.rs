//! Parses `[[nat64]]`.

use crate::fields::parse_prefix;
use crate::parse::keys::NAT64_KEYS;
use crate::parse::nat::{KEYWORD_GROUP, PublicAddresses, parse_addresses_or_any, parse_zone_or_any};
use crate::parse::objects::{IndexByName, open_named_tables};
use crate::parse::rules::PolicyObjects;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_rules::addr::Addr;
use tidegate_rules::{
    NAT_RULES_PER_KIND_MAX, NAT64_PREFIXES_MAX, Nat64, Nat64Prefix, PolicyFile, SourceNat, SourceNatAddress,
    TUNNEL_ZONE, ZoneRef,
};

const ADDRESS_HELP: &str = "set `address` to \"group\" (the virtual address of a [[group]]), \"interface\" (the \
    address of the outgoing interface), or the name of a [[nat_pool]]";

/// A `[[nat64]]` of which only the name and the prefix have been parsed.
pub(crate) struct OpenEntry<'t> {
    section: TomlSection<'t>,
    name: Option<Arc<str>>,
    prefix: Option<Nat64Prefix>,
}

/// Parses the prefixes. Call this before any other table, so that `r` refuses the addresses inside them.
pub(crate) fn open_entries<'t>(
    root: &TomlSection<'t>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<OpenEntry<'t>> {
    let tables =
        open_named_tables(root, "nat64", NAT64_KEYS, NAT_RULES_PER_KIND_MAX, &mut IndexByName::new(), r);
    let mut prefixes: BTreeSet<Nat64Prefix> = BTreeSet::new();
    let mut entries: Vec<OpenEntry<'t>> = Vec::new();
    for (section, name) in tables {
        let prefix: Option<Nat64Prefix> = parse_nat64_prefix(&section, r);
        if prefix.is_some_and(|it| prefixes.insert(it)) && prefixes.len() > NAT64_PREFIXES_MAX {
            r.error(
                offset_of(&section, "prefix"),
                format!("the policy has more than {NAT64_PREFIXES_MAX} different NAT64 prefixes"),
                "let several entries share a prefix".to_owned(),
            );
        }
        entries.push(OpenEntry { section, name, prefix });
    }
    r.nat64_prefixes = prefixes;
    entries
}

fn offset_of(section: &TomlSection<'_>, key: &str) -> usize {
    section.get(key).map_or(section.header_offset, start_offset)
}

fn parse_nat64_prefix(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<Nat64Prefix> {
    if section.get("prefix").is_none() {
        return Some(Nat64Prefix::WELL_KNOWN);
    }
    let (at, text) = section.string_with_offset("prefix", r)?;
    let net: IpNet = parse_prefix(text, at, r)?;
    let network: Addr = net.addr().into();
    let problem: &str = if net.prefix_len() != Nat64Prefix::LEN {
        "is not an IPv6 prefix of length 96"
    } else if network.0 == 0 || network.is_multicast() || network.is_ipv6_link_local() {
        "is not a routable unicast prefix"
    } else {
        if network.0.to_be_bytes()[8] != 0 {
            r.warn(
                at,
                format!(
                    "bits 64 to 71 of the NAT64 prefix {net} are not zero (RFC 6052), so hosts may ignore it"
                ),
                "choose a prefix whose fifth group is at most ff, such as an unused /64 followed by zeros"
                    .to_owned(),
            );
        }
        return Some(Nat64Prefix::of(network));
    };
    let help: String =
        format!("write \"{}\", or a /96 from an unused /64 of your own", Nat64Prefix::WELL_KNOWN);
    r.error(at, format!("the NAT64 prefix {net} {problem}"), help);
    None
}

pub(crate) fn parse_entries(
    entries: Vec<OpenEntry<'_>>,
    objects: &mut PolicyObjects<'_>,
    public: &mut PublicAddresses<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<Nat64> {
    let parse_one = |OpenEntry { section, name, prefix }: OpenEntry<'_>| {
        section.description(r);
        let from: Option<ZoneRef> = objects.parse_zone(&section, "from", r).map(|(_, zone)| zone);
        let to: Option<ZoneRef> = parse_zone_or_any(&section, "to", objects, r);
        let [source, destination] =
            ["source", "destination"].map(|key| parse_addresses_or_any(&section, key, objects, r));
        let address: SourceNatAddress = parse_public_address(&section, public, r)?;
        let source_nat = SourceNat {
            name: name?,
            from: from?,
            to: to?,
            source: source?,
            destination: destination?,
            address,
        };
        Some(Nat64 { prefix: prefix?, source_nat, text_offset: section.header_offset })
    };
    entries.into_iter().filter_map(parse_one).collect()
}

fn parse_public_address(
    section: &TomlSection<'_>,
    public: &mut PublicAddresses<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<SourceNatAddress> {
    let (at, text) = match section.get("address") {
        Some(_) => section.string_with_offset("address", r)?,
        None => (section.header_offset, KEYWORD_GROUP),
    };
    let address: SourceNatAddress = public.resolve(section, (at, text), ADDRESS_HELP, r)?;
    let (problem, help): (&str, &str) = match address {
        SourceNatAddress::Keep => ("an IPv6 client has no IPv4 address to keep", ADDRESS_HELP),
        SourceNatAddress::Pool(pool) if public.is_full_cone(pool) => {
            ("NAT64 does not support `full_cone`", "use a pool without `full_cone`")
        }
        _ => return Some(address),
    };
    r.error(at, format!("{} cannot use `{text}`: {problem}", section.diagnostic_label), help.to_owned());
    None
}

/// Reports the entries that cannot work with the rest of `file`, which must be free of errors.
pub(crate) fn check_entries(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let has_gateway: bool = file.gateway.is_some() || file.wireguard.is_some();
    let is_tunnel_zone = |zone: &str| {
        has_gateway && zone == TUNNEL_ZONE
            || file.wireguard.iter().flat_map(|it| &it.peers).any(|peer| *peer.zone == *zone)
    };
    for Nat64 { prefix, source_nat: entry, text_offset } in &file.nat64 {
        let mut refuse = |problem: String, help: &str| {
            r.error(*text_offset, format!("nat64 `{}` {problem}", entry.name), help.to_owned());
        };
        if let Some(zone) =
            [entry.from, entry.to].map(|it| file.zone_name(it)).into_iter().find(|it| is_tunnel_zone(it))
        {
            refuse(
                format!(
                    "names the tunnel zone `{zone}`, but NAT64 does not translate the traffic of VPN tunnels"
                ),
                "name a zone of the node's ports",
            );
        }
        if let Some(nat) = file
            .prefix_nat
            .iter()
            .find(|it| IpNet::V6(it.prefix_map.public_prefix()).contains(&prefix.to_net()))
        {
            refuse(
                format!(
                    "has the prefix {prefix}, which lies in the public prefix of static_nat `{}`",
                    nat.name
                ),
                "choose a NAT64 prefix that static NAT does not translate",
            );
        }
        for (key, side, is_v4) in
            [("source", &entry.source, false), ("destination", &entry.destination, true)]
        {
            let has_family = |nets: &[IpNet]| nets.iter().any(|net| net.addr().is_ipv4() == is_v4);
            if !side.iter().any(|it| file.address_prefixes(it).is_none_or(has_family)) {
                refuse(
                    format!(
                        "never matches: its `{key}` has no {} address",
                        if is_v4 { "IPv4" } else { "IPv6" }
                    ),
                    "`source` takes the clients' IPv6 addresses, and `destination` the servers' IPv4 addresses",
                );
            }
        }
    }
}
