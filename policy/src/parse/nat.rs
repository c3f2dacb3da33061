//! Parses `[[nat_pool]]` and `[[source_nat]]`, which configure source NAT.

use crate::fields::parse_prefix;
use crate::location::quote_for_message;
use crate::parse::keys::{NAT_POOL_KEYS, SOURCE_NAT_KEYS};
use crate::parse::objects::{IndexByName, name_or_placeholder, open_named_tables};
use crate::parse::rules::PolicyObjects;
use crate::prefix_index::DisjointPrefixMap;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeSet;
use std::net::IpAddr;
use tidegate_rules::{
    AddressRef, NAT_POOL_ADDRESSES_MAX, NAT_RULES_PER_KIND_MAX, NatPool, PolicyFile, RedundancyGroup,
    SourceNat, SourceNatAddress, ZoneRef,
};

/// Keywords that `address` accepts in addition to pool names.
pub(crate) const KEYWORD_KEEP: &str = "keep";
pub(crate) const KEYWORD_GROUP: &str = "group";
pub(crate) const KEYWORD_INTERFACE: &str = "interface";

const ADDRESS_HELP: &str = "set `address` to \"group\" (the virtual address of a [[group]]), \"interface\" (the \
    address of the outgoing interface), the name of a [[nat_pool]], or \"keep\" (no NAT)";

/// The public addresses among which `address` chooses, in `[[source_nat]]` and `[[nat64]]`.
pub(crate) struct PublicAddresses<'a> {
    groups: &'a [RedundancyGroup],
    /// Each pool, with the byte offset of its name.
    pools: Vec<(usize, NatPool)>,
    pool_index_by_name: IndexByName,
    used_pools: BTreeSet<u16>,
}

impl<'a> PublicAddresses<'a> {
    /// Parses the NAT pools.
    pub(crate) fn parse(
        root: &TomlSection<'_>,
        groups: &'a [RedundancyGroup],
        client_prefixes: &[IpNet],
        r: &mut DiagnosticCollector<'_>,
    ) -> PublicAddresses<'a> {
        let mut pool_index_by_name = IndexByName::new();
        let pools = parse_pools(root, &mut pool_index_by_name, client_prefixes, r);
        PublicAddresses { groups, pools, pool_index_by_name, used_pools: BTreeSet::new() }
    }

    pub(crate) fn is_full_cone(&self, pool: u16) -> bool {
        self.pools.get(usize::from(pool)).is_some_and(|(_, pool)| pool.full_cone)
    }

    /// Resolves `text`, the value of `address` at byte offset `offset`.
    pub(crate) fn resolve(
        &mut self,
        section: &TomlSection<'_>,
        (offset, text): (usize, &str),
        usage_help: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<SourceNatAddress> {
        let pools: &IndexByName = &self.pool_index_by_name;
        match text {
            KEYWORD_KEEP => return Some(SourceNatAddress::Keep),
            KEYWORD_GROUP => {
                let has_v4 = |group: &RedundancyGroup| {
                    group.virtual_addresses.iter().any(|(_, address)| address.is_ipv4())
                };
                if !self.groups.iter().any(has_v4) {
                    let message = format!(
                        "{} translates to a virtual address (`address = \"group\"`), but no redundancy group \
                     has an IPv4 address",
                        section.diagnostic_label
                    );
                    let help = "add a [[group]], for example with `id = 1` and `addresses = { outside = \
                     \"192.0.2.1\" }`";
                    r.report_missing_if_fully_parsed(offset, message, help.to_string());
                }
                return Some(SourceNatAddress::Group);
            }
            KEYWORD_INTERFACE => return Some(SourceNatAddress::Interface),
            _ => {}
        }
        if let Some(pool) = pools.get(text) {
            self.used_pools.insert(*pool as u16);
            return Some(SourceNatAddress::Pool(*pool as u16));
        }
        let known = pools.keys().map(|name| &**name).chain([KEYWORD_KEEP, KEYWORD_GROUP, KEYWORD_INTERFACE]);
        let help = match closest_name_with_budget(text, known, &mut r.suggestion_comparisons_left) {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None if text.parse::<IpAddr>().is_ok() || text.parse::<IpNet>().is_ok() => {
                format!(
                    "`address` takes a pool name, not an IP address: define a [[nat_pool]] with name = \
                 \"outside\" and addresses = {text:?}, and write the pool's name here"
                )
            }
            None => usage_help.to_string(),
        };
        r.report_missing_if_fully_parsed(
            offset,
            format!("there is no pool {}", quote_for_message(text)),
            help,
        );
        None
    }

    /// Returns the pools, and warns about those that no entry has used, or for which no node answers ARP.
    pub(crate) fn into_pools(self, r: &mut DiagnosticCollector<'_>) -> Vec<NatPool> {
        let PublicAddresses { groups, pools, used_pools, .. } = self;
        for ((offset, pool), _) in pools.iter().zip(0_u16..).filter(|(_, index)| !used_pools.contains(index))
        {
            r.warn(*offset, format!("no [[source_nat]] uses the pool `{}`", pool.name), None);
        }
        for (offset, pool) in &pools {
            // A site without groups has its prefixes routed to it.
            let hosts: Vec<_> = pool
                .addresses
                .iter()
                .copied()
                .filter(|it| it.prefix_len() == 32 || !groups.is_empty())
                .collect();
            warn_non_virtual_public_addresses(
                *offset,
                &format!("the pool `{}`", pool.name),
                &hosts,
                groups,
                r,
            );
        }
        pools.into_iter().map(|(_, pool)| pool).collect()
    }
}

/// Returns the source NAT entries, and the byte offset of each.
pub(crate) fn parse_source_nat(
    root: &TomlSection<'_>,
    objects: &mut PolicyObjects<'_>,
    public: &mut PublicAddresses<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> (Vec<SourceNat>, Vec<usize>) {
    let sections = open_named_tables(
        root,
        "source_nat",
        SOURCE_NAT_KEYS,
        NAT_RULES_PER_KIND_MAX,
        &mut IndexByName::new(),
        r,
    );
    let (mut entries, mut offsets) = (Vec::new(), Vec::new());
    for (section, name) in sections {
        section.description(r);
        let [from, to] = ["from", "to"].map(|key| parse_zone_or_any(&section, key, objects, r));
        let [source, destination] =
            ["source", "destination"].map(|key| parse_addresses_or_any(&section, key, objects, r));
        let address = section
            .require("address", ADDRESS_HELP, r)
            .and_then(|_| section.string_with_offset("address", r))
            .and_then(|value| public.resolve(&section, value, ADDRESS_HELP, r));
        let (Some(name), Some(from), Some(to)) = (name, from, to) else { continue };
        let (Some(source), Some(destination), Some(address)) = (source, destination, address) else {
            continue;
        };
        entries.push(SourceNat { name, from, to, source, destination, address });
        offsets.push(section.header_offset);
    }
    (entries, offsets)
}

/// Warns about source NAT entries that never match because their source or destination is IPv6-only, and
/// about those and NAT64 entries that have no public address to use. `file` must be free of errors. `offsets`
/// holds the byte offset of each source NAT entry.
pub(crate) fn check_source_nat(file: &PolicyFile, offsets: &[usize], r: &mut DiagnosticCollector<'_>) {
    let is_v6 = |address: &AddressRef| {
        file.address_prefixes(address)
            .is_some_and(|all| all.iter().all(|prefix| matches!(prefix, IpNet::V6(_))))
    };
    let pools = file.nat_pools.iter().flat_map(|pool| pool.addresses.iter().copied());
    let used_prefixes =
        DisjointPrefixMap::from_prefixes(pools.chain(file.static_nat.iter().map(|nat| nat.public_prefix)));
    let mut virtual_addresses = file.groups.iter().flat_map(|group| &group.virtual_addresses);
    let has_free_address = file.nat_uses_interface_addresses()
        || virtual_addresses
            .any(|(_, address)| matches!(address, IpAddr::V4(v4) if !used_prefixes.covers((*v4).into())));
    let offsets = offsets.iter().chain(file.nat64.iter().map(|entry| &entry.text_offset));
    for ((table, nat), offset) in file.source_translations().zip(offsets) {
        if table == "source_nat" && [&nat.source, &nat.destination].iter().any(|side| side.iter().all(is_v6))
        {
            let message = format!(
                "source_nat `{}` never matches: its source or destination has only IPv6 addresses",
                nat.name
            );
            r.warn(
                *offset,
                message,
                "source NAT supports only IPv4; use [[static_nat]] to translate an IPv6 prefix".to_string(),
            );
        } else if nat.address == SourceNatAddress::Group && !has_free_address {
            let message = format!(
                "{table} `{}` has no public address to use, so its traffic is dropped. Every IPv4 \
                 virtual address is already used by a NAT pool or [[static_nat]]",
                nat.name
            );
            r.warn(
                *offset,
                message,
                "add another IPv4 address to a [[group]], or set `address` to the name of a [[nat_pool]]"
                    .to_string(),
            );
        }
    }
}

fn parse_pools(
    root: &TomlSection<'_>,
    names: &mut IndexByName,
    client_prefixes: &[IpNet],
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(usize, NatPool)> {
    let client_prefixes =
        DisjointPrefixMap::from_prefixes(client_prefixes.iter().filter_map(|pool| match pool {
            IpNet::V4(v4) => Some(*v4),
            IpNet::V6(_) => None,
        }));
    let mut used_prefixes: DisjointPrefixMap<usize> = DisjointPrefixMap::default();
    let mut addresses_left = NAT_POOL_ADDRESSES_MAX;
    let mut found = Vec::new();
    for (section, name) in
        open_named_tables(root, "nat_pool", NAT_POOL_KEYS, NAT_RULES_PER_KIND_MAX, names, r)
    {
        section.description(r);
        let full_cone = section.boolean("full_cone", r).unwrap_or(false);
        section.require(
            "addresses",
            "add addresses = \"192.0.2.10/31\", or a list of addresses and prefixes",
            r,
        );
        let mut addresses = Vec::new();
        for (offset, text) in section.strings("addresses", r).unwrap_or_default() {
            let pool = match parse_prefix(text, offset, r) {
                Some(IpNet::V4(pool)) => pool,
                Some(IpNet::V6(pool)) => {
                    let message = format!("{pool} is not an IPv4 prefix: NAT pools support only IPv4");
                    r.error(offset, message, "use [[static_nat]] to translate an IPv6 prefix".to_string());
                    continue;
                }
                None => continue,
            };
            if let Some((other, first_offset)) = used_prefixes.find_overlapping(pool) {
                let (line, _) = r.line_starts.line_and_column(*first_offset);
                let message = format!("{pool} overlaps {other} on line {line}");
                r.error(offset, message, "list each address only once, in one pool".to_string());
                continue;
            }
            if let Some((client_prefix, ())) = client_prefixes.find_overlapping(pool) {
                let message = format!(
                    "NAT pool prefix {pool} overlaps {client_prefix}, which is assigned to VPN clients"
                );
                r.error(offset, message, "choose other addresses for the NAT pool".to_string());
                continue;
            }
            let count = 1_usize << (32 - pool.prefix_len());
            if count > addresses_left {
                let message =
                    format!("the NAT pools have more than {NAT_POOL_ADDRESSES_MAX} addresses in total");
                r.error(
                    offset,
                    message,
                    "make the pools smaller: remove addresses, or choose a longer prefix".to_string(),
                );
                continue;
            }
            addresses_left -= count;
            used_prefixes.insert(pool, offset);
            addresses.push(pool);
        }
        let offset = section.get("name").map_or(section.header_offset, start_offset);
        if let Some(name) =
            name.as_deref().filter(|name| [KEYWORD_KEEP, KEYWORD_GROUP, KEYWORD_INTERFACE].contains(name))
        {
            r.error(
                offset,
                format!("`{name}` is reserved and cannot be the name of a NAT pool"),
                "choose another name".to_string(),
            );
        }
        found.push((offset, NatPool { name: name_or_placeholder(name), addresses, full_cone }));
    }
    found
}

/// Parses an optional zone, which defaults to `any`.
pub(crate) fn parse_zone_or_any(
    section: &TomlSection<'_>,
    key: &str,
    objects: &PolicyObjects<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<ZoneRef> {
    match section.get(key) {
        None => Some(ZoneRef::Any),
        Some(_) => objects.parse_zone(section, key, r).map(|(_, zone)| zone),
    }
}

/// Parses an optional list of addresses, which defaults to `any`.
pub(crate) fn parse_addresses_or_any(
    section: &TomlSection<'_>,
    key: &str,
    objects: &mut PolicyObjects<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Vec<AddressRef>> {
    match section.get(key) {
        None => Some(vec![AddressRef::Any]),
        Some(_) => objects.parse_addresses(section, key, r),
    }
}

/// Warns about public addresses that are not virtual addresses. No node answers ARP for such an address, so
/// it is reachable only if it is routed to the firewall.
pub(crate) fn warn_non_virtual_public_addresses(
    offset: usize,
    label: &str,
    addresses: &[Ipv4Net],
    groups: &[RedundancyGroup],
    r: &mut DiagnosticCollector<'_>,
) {
    let virtual_addresses: BTreeSet<IpAddr> =
        groups.iter().flat_map(|group| &group.virtual_addresses).map(|(_, address)| *address).collect();
    let all = addresses.iter().flat_map(|prefix| prefix.network().to_bits()..=prefix.broadcast().to_bits());
    let mut missing =
        all.map(|bits| IpAddr::V4(bits.into())).filter(|address| !virtual_addresses.contains(address));
    let Some(first) = missing.next() else { return };
    let subject = match missing.count() {
        0 => format!("address {first} of {label} is"),
        more => format!("{} addresses of {label}, such as {first}, are", more + 1),
    };
    let message = format!(
        "ARP requests will go unanswered: {subject} not among the virtual addresses of any [[group]]"
    );
    let help = "add each address to a [[group]] as a virtual address on the outside interface; this is not \
        needed if the upstream routers already route the address to the firewall";
    r.warn(offset, message, help.to_string());
}
