//! Parses `[[nat_pool]]` and `[[source_nat]]`, which configure source NAT.

use crate::fields::prefix;
use crate::nets::DisjointNets;
use crate::place::quote;
use crate::read_objects::{IndexByName, named, or_unnamed};
use crate::read_rules::PolicyObjects;
use crate::reader::{Section, TableKeys, at};
use crate::report::Reporter;
use crate::suggest::nearest_within;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeSet;
use std::net::IpAddr;
use tidegate_rules::{
    AddressRef, Group, NAT_ADDRESSES_MAX, NAT_TABLES_MAX, NatAddress, NatPool, PolicyFile, SourceNat, ZoneRef,
};

const POOL: TableKeys = TableKeys::new(&["name", "description", "addresses", "full_cone"]);
const SOURCE_NAT: TableKeys = TableKeys {
    known: &["name", "description", "from", "to", "source", "destination", "address"],
    later: &[],
    node: &[],
};

/// Keywords that `address` accepts in addition to pool names.
pub(super) const KEEP: &str = "keep";
const GROUP: &str = "group";
pub(super) const INTERFACE: &str = "interface";

/// Returns the NAT pools, the source NAT entries, and the byte offset of each source NAT entry.
pub(super) fn nat(
    root: &Section<'_>,
    objects: &mut PolicyObjects<'_>,
    groups: &[Group],
    clients: &[IpNet],
    r: &mut Reporter<'_>,
) -> (Vec<NatPool>, Vec<SourceNat>, Vec<usize>) {
    ["nat_pool", "source_nat"].into_iter().for_each(|key| root.came_with(3, key, r));
    let mut names = IndexByName::new();
    let pools = pools(root, &mut names, clients, r);
    let sections = named(root, ("source_nat", SOURCE_NAT, NAT_TABLES_MAX), &mut IndexByName::new(), r);
    let mut used = BTreeSet::new();
    let (mut sources, mut places) = (Vec::new(), Vec::new());
    for (section, name) in sections {
        section.description(r);
        let [from, to] = ["from", "to"].map(|key| zone(&section, key, objects, r));
        let [source, destination] = ["source", "destination"].map(|key| addresses(&section, key, objects, r));
        let address = address(&section, &names, groups, r);
        if let Some(NatAddress::Pool(pool)) = address {
            used.insert(pool);
        }
        let (Some(name), Some(from), Some(to)) = (name, from, to) else { continue };
        let (Some(source), Some(destination), Some(address)) = (source, destination, address) else {
            continue;
        };
        sources.push(SourceNat { name, from, to, source, destination, address });
        places.push(section.at);
    }
    for ((place, pool), _) in pools.iter().zip(0_u16..).filter(|(_, index)| !used.contains(index)) {
        r.warn(*place, format!("no [[source_nat]] uses the pool `{}`", pool.name), None);
    }
    for (place, pool) in &pools {
        check_answered((*place, &format!("the pool `{}`", pool.name)), &pool.addresses, groups, r);
    }
    (pools.into_iter().map(|(_, pool)| pool).collect(), sources, places)
}

/// Warns about source NAT entries that never match because their source or destination is IPv6-only, and
/// about entries that have no public address to use. `file` must be free of errors. `places` holds the byte
/// offset of each entry.
pub(super) fn check_sources(file: &PolicyFile, places: &[usize], r: &mut Reporter<'_>) {
    let is_v6 = |address: &AddressRef| {
        file.prefixes(address).is_some_and(|all| all.iter().all(|prefix| matches!(prefix, IpNet::V6(_))))
    };
    let pools = file.nat_pools.iter().flat_map(|pool| pool.addresses.iter().copied());
    let taken = DisjointNets::of(pools.chain(file.static_nat.iter().map(|nat| nat.outside)));
    let mut held = file.groups.iter().flat_map(|group| &group.addresses);
    let has_free = file.shares_interfaces()
        || held.any(|(_, address)| matches!(address, IpAddr::V4(v4) if !taken.hold((*v4).into())));
    for (nat, place) in file.source_nat.iter().zip(places) {
        if [&nat.source, &nat.destination].iter().any(|side| side.iter().all(is_v6)) {
            let message = format!(
                "source_nat `{}` never matches: its source or destination has only IPv6 addresses",
                nat.name
            );
            r.warn(
                *place,
                message,
                "source NAT supports only IPv4; use [[static_nat]] to translate an IPv6 prefix".to_string(),
            );
        } else if nat.address == NatAddress::Group && !has_free {
            let message = format!(
                "source_nat `{}` has no public address to use, so its traffic is dropped. Every IPv4 \
                 virtual address is already used by a NAT pool or [[static_nat]]",
                nat.name
            );
            r.warn(
                *place,
                message,
                "add another IPv4 address to a [[group]], or set `address` to the name of a [[nat_pool]]"
                    .to_string(),
            );
        }
    }
}

fn pools(
    root: &Section<'_>,
    names: &mut IndexByName,
    clients: &[IpNet],
    r: &mut Reporter<'_>,
) -> Vec<(usize, NatPool)> {
    let clients = DisjointNets::of(clients.iter().filter_map(|pool| match pool {
        IpNet::V4(v4) => Some(*v4),
        IpNet::V6(_) => None,
    }));
    let mut taken: DisjointNets<usize> = DisjointNets::default();
    let mut left = NAT_ADDRESSES_MAX;
    let mut found = Vec::new();
    for (section, name) in named(root, ("nat_pool", POOL, NAT_TABLES_MAX), names, r) {
        section.description(r);
        section.came_with(6, "full_cone", r);
        let full_cone = section.boolean("full_cone", r).unwrap_or(false);
        section.require(
            "addresses",
            "add addresses = \"192.0.2.10/31\", or a list of addresses and prefixes",
            r,
        );
        let mut addresses = Vec::new();
        for (place, text) in section.strings("addresses", r).unwrap_or_default() {
            let pool = match prefix(text, place, r) {
                Some(IpNet::V4(pool)) => pool,
                Some(IpNet::V6(pool)) => {
                    let message = format!("{pool} is not an IPv4 prefix: NAT pools support only IPv4");
                    r.error(place, message, "use [[static_nat]] to translate an IPv6 prefix".to_string());
                    continue;
                }
                None => continue,
            };
            if let Some((other, first)) = taken.overlapping(pool) {
                let (line, _) = r.lines.position(*first);
                let message = format!("{pool} overlaps {other} on line {line}");
                r.error(place, message, "list each address only once, in one pool".to_string());
                continue;
            }
            if let Some((clients, ())) = clients.overlapping(pool) {
                let message =
                    format!("NAT pool prefix {pool} overlaps {clients}, which is assigned to VPN clients");
                r.error(place, message, "choose other addresses for the NAT pool".to_string());
                continue;
            }
            let count = 1_usize << (32 - pool.prefix_len());
            if count > left {
                let message = format!("the NAT pools have more than {NAT_ADDRESSES_MAX} addresses in total");
                r.error(
                    place,
                    message,
                    "make the pools smaller: remove addresses, or choose a longer prefix".to_string(),
                );
                continue;
            }
            left -= count;
            taken.insert(pool, place);
            addresses.push(pool);
        }
        let place = section.get("name").map_or(section.at, at);
        if let Some(name) = name.as_deref().filter(|name| [KEEP, GROUP, INTERFACE].contains(name)) {
            r.error(
                place,
                format!("`{name}` is reserved and cannot be the name of a NAT pool"),
                "choose another name".to_string(),
            );
        }
        found.push((place, NatPool { name: or_unnamed(name), addresses, full_cone }));
    }
    found
}

/// Parses an optional zone, which defaults to `any`.
pub(super) fn zone(
    section: &Section<'_>,
    key: &str,
    objects: &PolicyObjects<'_>,
    r: &mut Reporter<'_>,
) -> Option<ZoneRef> {
    match section.get(key) {
        None => Some(ZoneRef::Any),
        Some(_) => objects.zone(section, key, r).map(|(_, zone)| zone),
    }
}

/// Parses an optional list of addresses, which defaults to `any`.
pub(super) fn addresses(
    section: &Section<'_>,
    key: &str,
    objects: &mut PolicyObjects<'_>,
    r: &mut Reporter<'_>,
) -> Option<Vec<AddressRef>> {
    match section.get(key) {
        None => Some(vec![AddressRef::Any]),
        Some(_) => objects.addresses(section, key, r),
    }
}

/// Parses `address`, which selects the translated source address.
fn address(
    section: &Section<'_>,
    pools: &IndexByName,
    groups: &[Group],
    r: &mut Reporter<'_>,
) -> Option<NatAddress> {
    let forms = "set `address` to \"group\" (the virtual address of a [[group]]), \"interface\" (the \
                 address of the outgoing interface), the name of a [[nat_pool]], or \"keep\" (no NAT)";
    section.require("address", forms, r)?;
    let (place, text) = section.string("address", r)?;
    match text {
        KEEP => return Some(NatAddress::Keep),
        GROUP => {
            let has_v4 = |group: &Group| group.addresses.iter().any(|(_, address)| address.is_ipv4());
            if !groups.iter().any(has_v4) {
                let message = format!(
                    "{} translates to a virtual address (`address = \"group\"`), but no redundancy group \
                     has an IPv4 address",
                    section.label
                );
                let help = "add a [[group]], for example with `id = 1` and `addresses = { outside = \
                     \"192.0.2.1\" }`";
                r.missing(place, message, help.to_string());
            }
            return Some(NatAddress::Group);
        }
        INTERFACE => return Some(NatAddress::Interface),
        _ => {}
    }
    if let Some(pool) = pools.get(text) {
        return Some(NatAddress::Pool(*pool as u16));
    }
    let known = pools.keys().map(|name| &**name).chain([KEEP, GROUP, INTERFACE]);
    let help = match nearest_within(text, known, &mut r.comparisons_left) {
        Some(guess) => format!("did you mean \"{guess}\"?"),
        None if text.parse::<IpAddr>().is_ok() || text.parse::<IpNet>().is_ok() => {
            format!(
                "`address` takes a pool name, not an IP address: define a [[nat_pool]] with name = \
                 \"outside\" and addresses = {text:?}, and write the pool's name here"
            )
        }
        None => forms.to_string(),
    };
    r.missing(place, format!("there is no pool {}", quote(text)), help);
    None
}

/// Warns about public addresses that are not virtual addresses. No node answers ARP for such an address, so
/// it is reachable only if it is routed to the firewall.
pub(super) fn check_answered(
    (place, what): (usize, &str),
    addresses: &[Ipv4Net],
    groups: &[Group],
    r: &mut Reporter<'_>,
) {
    let held: BTreeSet<IpAddr> =
        groups.iter().flat_map(|group| &group.addresses).map(|(_, address)| *address).collect();
    let all = addresses.iter().flat_map(|prefix| prefix.network().to_bits()..=prefix.broadcast().to_bits());
    let mut missing = all.map(|bits| IpAddr::V4(bits.into())).filter(|address| !held.contains(address));
    let Some(first) = missing.next() else { return };
    let which = match missing.count() {
        0 => format!("address {first} of {what} is"),
        more => format!("{} addresses of {what}, such as {first}, are", more + 1),
    };
    let message =
        format!("ARP requests will go unanswered: {which} not among the virtual addresses of any [[group]]");
    let help = "add each address to a [[group]] as a virtual address on the outside interface; this is not \
        needed if the upstream routers already route the address to the firewall";
    r.warn(place, message, help.to_string());
}
