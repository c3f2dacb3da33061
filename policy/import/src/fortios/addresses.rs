//! Resolves IPv4 and IPv6 addresses and address groups to the prefixes that they certainly match and the
//! prefixes that they may match.

use super::super::ImportError;
use super::tables::{ConfigEntry, Vdom};
use super::{MAX_GROUP_NESTING_DEPTH, MatchBound, UnsupportedConstruct, keys};
use crate::address_lists::parse_host_name;
use crate::prefixes;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use tidegate_policy::PREFIXES_PER_POLICY_MAX;

/// Limit on the total number of prefixes processed for all addresses and groups. Each group counts the
/// prefixes of its nested groups again.
const MAX_EXPANDED_PREFIXES: usize = 8 * PREFIXES_PER_POLICY_MAX;
/// A wildcard address is expanded only if its mask has at most this many don't-care bits between the fixed
/// bits, which yields 4,096 prefixes.
const MAX_EXPANDED_WILDCARD_MASK_BITS: u32 = 12;
/// Address objects without a subnet that FortiOS fills in dynamically. Any other `ipmask` or `ipprefix`
/// object without a subnet matches all addresses.
const DYNAMIC_BUILTIN_ADDRESS_NAMES: [&str; 2] = ["FABRIC_DEVICE", "FIREWALL_AUTH_PORTAL_ADDRESS"];
const NEEDS_LISTS_REASON: &str = "has no fixed prefixes; `--address-lists` converts it to an address list";
const LIST_EXCLUSION_REASON: &str =
    "addresses of type fqdn and threat feeds are not supported in a negation, or in a group with exclusions";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum AddressFamily {
    V4,
    V6,
}

/// A list of prefixes, which becomes at most one address set.
#[derive(Debug)]
pub(super) struct PrefixSet {
    /// If empty, rules list the prefixes inline instead of referring to an address set.
    pub(super) name: String,
    /// Sorted in ascending order, and disjoint.
    pub(super) nets: Vec<IpNet>,
    /// The set name or inline prefixes that rules use for this list, cached on first use.
    pub(super) cached_set_name_or_prefixes: OnceCell<Vec<String>>,
}

/// A resolved address or address group, as a lower and an upper bound on the addresses that it matches.
#[derive(Debug)]
pub(super) struct ResolvedAddress {
    certainly_matched: Rc<PrefixSet>,
    possibly_matched: Rc<PrefixSet>,
    /// The unsupported constructs that make `certainly_matched` and `possibly_matched` differ.
    pub(super) unsupported_constructs: BTreeSet<UnsupportedConstruct>,
    /// Host names whose addresses match in addition to the prefixes. Empty without `--address-lists`.
    pub(super) host_names: BTreeSet<String>,
    /// The same for the names of threat feeds.
    pub(super) feeds: BTreeSet<String>,
}

/// Resolves address names and caches the results.
#[derive(Debug)]
pub(super) struct AddressResolver<'t> {
    vdom: Vdom<'t>,
    use_address_lists: bool,
    resolved_by_family_and_name: BTreeMap<(AddressFamily, &'t str), Rc<ResolvedAddress>>,
    /// Cache of negated lists, keyed by the names in the list.
    negated_list_cache: BTreeMap<(AddressFamily, &'t [String]), Rc<ResolvedAddress>>,
    expanded_prefix_count: usize,
}

impl AddressFamily {
    pub(super) fn any_prefix(self) -> IpNet {
        match self {
            AddressFamily::V4 => Ipv4Net::default().into(),
            AddressFamily::V6 => Ipv6Net::default().into(),
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            AddressFamily::V4 => "IPv4",
            AddressFamily::V6 => "IPv6",
        }
    }

    pub(super) fn contains(self, net: &IpNet) -> bool {
        self.any_prefix().contains(net)
    }

    /// Returns the complement of `nets` within this address family.
    fn complement(self, nets: &[IpNet]) -> Vec<IpNet> {
        prefixes::complement(nets).into_iter().filter(|net| self.contains(net)).collect()
    }
}

impl PrefixSet {
    pub(super) fn new(name: &str, nets: Vec<IpNet>) -> Rc<Self> {
        // Taking the complement twice sorts and merges the prefixes.
        let nets = if nets.len() > 1 { prefixes::complement(&prefixes::complement(&nets)) } else { nets };
        Rc::new(PrefixSet { name: name.to_owned(), nets, cached_set_name_or_prefixes: OnceCell::new() })
    }

    /// Returns the last prefix in the list that overlaps `net`.
    fn find_overlap(&self, net: &IpNet) -> Option<&IpNet> {
        let end = self.nets.partition_point(|prefix| prefix.network() <= net.broadcast());
        self.nets[..end].last().filter(|prefix| prefix.contains(net) || net.contains(*prefix))
    }
}

/// Returns true if `net` overlaps any of the sets.
pub(super) fn any_overlaps(sets: &[Rc<PrefixSet>], net: &IpNet) -> bool {
    sets.iter().any(|set| set.find_overlap(net).is_some())
}

/// Returns true if a single one of the sets contains all of `net`.
pub(super) fn any_contains(sets: &[Rc<PrefixSet>], net: &IpNet) -> bool {
    sets.iter().any(|set| set.find_overlap(net).is_some_and(|prefix| prefix.contains(net)))
}

/// Returns the IPv4 prefixes of the sets.
pub(super) fn ipv4_prefixes(sets: &[Rc<PrefixSet>]) -> impl Iterator<Item = &IpNet> {
    sets.iter().flat_map(|set| &set.nets).filter(|net| matches!(net, IpNet::V4(_)))
}

/// Parses `192.0.2.0 255.255.255.0` or `192.0.2.0/24`. Host bits are preserved.
pub(super) fn parse_subnet(values: &[String]) -> Option<IpNet> {
    match values {
        [text] => text.parse().ok().or_else(|| {
            let (address, mask) = text.split_once('/').unwrap_or((text, ""));
            if mask.is_empty() { prefixes::parse_prefix(address) } else { parse_with_netmask(address, mask) }
        }),
        [address, mask] => parse_with_netmask(address, mask),
        _ => None,
    }
}

fn parse_with_netmask(address: &str, mask: &str) -> Option<IpNet> {
    IpNet::with_netmask(IpAddr::V4(address.parse().ok()?), IpAddr::V4(mask.parse().ok()?)).ok()
}

impl ResolvedAddress {
    fn exact(name: &str, nets: Vec<IpNet>) -> Self {
        let prefixes = PrefixSet::new(name, nets);
        ResolvedAddress {
            certainly_matched: prefixes.clone(),
            possibly_matched: prefixes,
            unsupported_constructs: BTreeSet::new(),
            host_names: BTreeSet::new(),
            feeds: BTreeSet::new(),
        }
    }

    /// Returns an address that may match the prefixes in `possible`, but is not certain to match anything.
    pub(super) fn from_possible_matches(
        possible: Vec<IpNet>,
        unsupported: impl IntoIterator<Item = UnsupportedConstruct>,
    ) -> Self {
        let (certainly_matched, possibly_matched) =
            (PrefixSet::new("", Vec::new()), PrefixSet::new("", possible));
        ResolvedAddress {
            certainly_matched,
            possibly_matched,
            unsupported_constructs: unsupported.into_iter().collect(),
            host_names: BTreeSet::new(),
            feeds: BTreeSet::new(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.certainly_matched.name
    }

    pub(super) fn prefixes(&self, bound: MatchBound) -> &Rc<PrefixSet> {
        if bound == MatchBound::Certain { &self.certainly_matched } else { &self.possibly_matched }
    }
}

impl<'t> AddressResolver<'t> {
    pub(super) fn new(vdom: Vdom<'t>, use_address_lists: bool) -> Self {
        AddressResolver {
            vdom,
            use_address_lists,
            resolved_by_family_and_name: BTreeMap::new(),
            negated_list_cache: BTreeMap::new(),
            expanded_prefix_count: 0,
        }
    }

    /// Resolves the name of an address or address group. `line` is the line that refers to the name.
    pub(super) fn resolve(
        &mut self,
        family: AddressFamily,
        name: &'t str,
        line: u32,
    ) -> Result<Rc<ResolvedAddress>, ImportError> {
        self.resolve_at_depth(family, name, line, 0)
    }

    /// Returns the complement of `members` within the address family. `names` are the names of the members,
    /// and serve as the cache key.
    pub(super) fn resolve_negated(
        &mut self,
        family: AddressFamily,
        names: &'t [String],
        members: &[Rc<ResolvedAddress>],
        line: u32,
    ) -> Result<Rc<ResolvedAddress>, ImportError> {
        if let Some(cached) = self.negated_list_cache.get(&(family, names)) {
            return Ok(cached.clone());
        }
        let name = format!("not-{}", names.first().map_or("", String::as_str));
        let everything = Rc::new(ResolvedAddress::exact("", vec![family.any_prefix()]));
        let resolved = self.union_minus_excluded(family, &name, &[everything], members, line)?;
        Ok(self.negated_list_cache.entry((family, names)).or_insert(Rc::new(resolved)).clone())
    }

    fn resolve_at_depth(
        &mut self,
        family: AddressFamily,
        name: &'t str,
        line: u32,
        depth: usize,
    ) -> Result<Rc<ResolvedAddress>, ImportError> {
        if let Some(cached) = self.resolved_by_family_and_name.get(&(family, name)) {
            return Ok(cached.clone());
        }
        let [address_table, group_table] = match family {
            AddressFamily::V4 => ["firewall address", "firewall addrgrp"],
            AddressFamily::V6 => ["firewall address6", "firewall addrgrp6"],
        };
        let resolved = match (self.vdom.entry(address_table, name), self.vdom.entry(group_table, name)) {
            (Some(entry), _) => {
                let resolved: ResolvedAddress = match entry.value("type") {
                    Some("fqdn") => parse_fqdn_address(family, entry, self.use_address_lists),
                    _ => parse_address(family, entry),
                };
                self.charge_prefix_budget(resolved.possibly_matched.nets.len(), entry.line)?;
                resolved
            }
            (_, Some(entry)) if depth == MAX_GROUP_NESTING_DEPTH => {
                let message = format!(
                    "address group {name} contains itself or is nested more than {MAX_GROUP_NESTING_DEPTH} levels deep"
                );
                return Err(ImportError::new(entry.line, message)
                    .with_help("remove the member that leads back to this group, or reduce the nesting"));
            }
            (_, Some(entry)) => self.resolve_group(family, entry, depth)?,
            _ if name == "all" => ResolvedAddress::exact(name, vec![family.any_prefix()]),
            _ if name == "none" => ResolvedAddress::exact(name, Vec::new()),
            _ => self.resolve_feed(family, name, line),
        };
        Ok(self.resolved_by_family_and_name.entry((family, name)).or_insert(Rc::new(resolved)).clone())
    }

    /// Resolves a name that is neither an address nor a group. A feed's URL may contain credentials, so it is not read.
    fn resolve_feed(&self, family: AddressFamily, name: &str, line: u32) -> ResolvedAddress {
        let feed: Option<&ConfigEntry> = self.vdom.own_or_global_entry("system external-resource", name);
        let reason: String = match feed.map(|entry| (entry.value("type"), entry.value("status"))) {
            None => format!("address or address group `{name}` is not defined in the file"),
            Some((_, Some("disable"))) => format!("threat feed `{name}` is disabled"),
            Some((Some("address"), _)) if self.use_address_lists => {
                let feeds: BTreeSet<String> = BTreeSet::from([name.to_owned()]);
                return ResolvedAddress { feeds, ..ResolvedAddress::exact(name, Vec::new()) };
            }
            Some((Some("address"), _)) => format!("threat feed `{name}` {NEEDS_LISTS_REASON}"),
            Some(_) => format!("threat feed `{name}` is not of type address"),
        };
        ResolvedAddress::from_possible_matches(
            vec![family.any_prefix()],
            [UnsupportedConstruct::new(line, reason)],
        )
    }

    fn resolve_group(
        &mut self,
        family: AddressFamily,
        entry: &'t ConfigEntry,
        depth: usize,
    ) -> Result<ResolvedAddress, ImportError> {
        let conditions = keys::ADDRESS_GROUP_SCHEMA
            .find_unsupported(entry, "an address group")
            .unsupported_match_conditions;
        if !conditions.is_empty() {
            return Ok(ResolvedAddress::from_possible_matches(vec![family.any_prefix()], conditions));
        }
        let mut resolve_list = |key: &str| -> Result<Vec<_>, ImportError> {
            entry
                .values(key)
                .iter()
                .map(|name| self.resolve_at_depth(family, name, entry.line_of(key), depth + 1))
                .collect()
        };
        let members = resolve_list("member")?;
        let excluded = if entry.value("exclude") == Some("disable") {
            Vec::new()
        } else {
            resolve_list("exclude-member")?
        };
        self.union_minus_excluded(family, &entry.name, &members, &excluded, entry.line)
    }

    /// Returns the union of `members` minus the union of `excluded`.
    fn union_minus_excluded(
        &mut self,
        family: AddressFamily,
        name: &str,
        members: &[Rc<ResolvedAddress>],
        excluded: &[Rc<ResolvedAddress>],
        line: u32,
    ) -> Result<ResolvedAddress, ImportError> {
        let parts = || members.iter().chain(excluded);
        let size = |part: &Rc<ResolvedAddress>| {
            part.certainly_matched.nets.len()
                + part.possibly_matched.nets.len()
                + part.unsupported_constructs.len()
                + part.host_names.len()
                + part.feeds.len()
        };
        self.charge_prefix_budget(parts().map(size).sum(), line)?;
        let nets = |parts: &[Rc<ResolvedAddress>], bound: MatchBound| -> Vec<IpNet> {
            // A rule cannot subtract from an address list, or subtract a list from prefixes. With exclusions,
            // a host name or feed is therefore treated as an unknown address.
            let has_lists: bool =
                parts.iter().any(|part| !part.host_names.is_empty() || !part.feeds.is_empty());
            if has_lists && !excluded.is_empty() && bound == MatchBound::Possible {
                return vec![family.any_prefix()];
            }
            parts.iter().flat_map(|part| part.prefixes(bound).nets.iter().copied()).collect()
        };
        // An address certainly matches if it is certainly a member and cannot be excluded. It may match if it
        // may be a member and is not certainly excluded.
        let remaining = |bound, opposite| match excluded {
            [] => nets(members, bound),
            _ => family
                .complement(&[family.complement(&nets(members, bound)), nets(excluded, opposite)].concat()),
        };
        // Deduplicate the reasons, because a block list can have thousands of members.
        let mut reasons = BTreeSet::new();
        let unsupported = parts()
            .flat_map(|part| &part.unsupported_constructs)
            .filter(|cause| reasons.insert(&cause.reason));
        let mut unsupported_constructs: BTreeSet<UnsupportedConstruct> = unsupported.cloned().collect();
        let mut host_names: BTreeSet<String> = parts().flat_map(|part| &part.host_names).cloned().collect();
        let mut feeds: BTreeSet<String> = parts().flat_map(|part| &part.feeds).cloned().collect();
        if !excluded.is_empty() {
            let count: usize = unsupported_constructs.len();
            unsupported_constructs.retain(|cause| !cause.reason.ends_with(NEEDS_LISTS_REASON));
            if !host_names.is_empty() || !feeds.is_empty() || unsupported_constructs.len() < count {
                unsupported_constructs.insert(UnsupportedConstruct::new(line, LIST_EXCLUSION_REASON));
            }
            host_names.clear();
            feeds.clear();
        }
        let certain = remaining(MatchBound::Certain, MatchBound::Possible);
        if unsupported_constructs.is_empty() {
            return Ok(ResolvedAddress { host_names, feeds, ..ResolvedAddress::exact(name, certain) });
        }
        let possibly_matched =
            PrefixSet::new(&format!("{name}-wider"), remaining(MatchBound::Possible, MatchBound::Certain));
        Ok(ResolvedAddress {
            certainly_matched: PrefixSet::new(name, certain),
            possibly_matched,
            unsupported_constructs,
            host_names,
            feeds,
        })
    }

    fn charge_prefix_budget(&mut self, prefix_count: usize, line: u32) -> Result<(), ImportError> {
        self.expanded_prefix_count += prefix_count;
        if self.expanded_prefix_count <= MAX_EXPANDED_PREFIXES {
            return Ok(());
        }
        let message = format!(
            "the addresses and address groups expand to more than {MAX_EXPANDED_PREFIXES} prefixes in total, which is the \
             limit for an import"
        );
        Err(ImportError::new(line, message)
            .with_help("use large groups directly in policies instead of nesting them in other groups"))
    }
}

fn parse_fqdn_address(
    family: AddressFamily,
    entry: &ConfigEntry,
    use_address_lists: bool,
) -> ResolvedAddress {
    let mut causes: Vec<UnsupportedConstruct> =
        keys::FQDN_ADDRESS_SCHEMA.find_unsupported(entry, "an address").unsupported_match_conditions;
    match parse_host_name(&entry.values("fqdn").join(" ")) {
        Some(_) if !causes.is_empty() => {}
        Some(host_name) if use_address_lists => {
            let host_names: BTreeSet<String> = BTreeSet::from([host_name]);
            return ResolvedAddress { host_names, ..ResolvedAddress::exact(&entry.name, Vec::new()) };
        }
        Some(_) => causes.push(UnsupportedConstruct::new(
            entry.line_of("type"),
            format!("an address of type fqdn {NEEDS_LISTS_REASON}"),
        )),
        None => causes.push(UnsupportedConstruct::new(
            entry.line_of("fqdn"),
            "addresses of type fqdn with a wildcard, or without a fully qualified name, are not supported",
        )),
    }
    ResolvedAddress::from_possible_matches(vec![family.any_prefix()], causes)
}

fn parse_address(family: AddressFamily, entry: &ConfigEntry) -> ResolvedAddress {
    let unknown = |key: &str, reason: String| {
        ResolvedAddress::from_possible_matches(
            vec![family.any_prefix()],
            [UnsupportedConstruct::new(entry.line_of(key), reason)],
        )
    };
    let key = if family == AddressFamily::V4 { "subnet" } else { "ip6" };
    let kind =
        entry.value("type").unwrap_or(if entry.value("start-ip").is_some() { "iprange" } else { "ipmask" });
    let (key, nets) = match kind {
        "ipmask" | "ipprefix" | "interface-subnet" if entry.value(key).is_some() => {
            (key, parse_subnet(entry.values(key)).map(|net| vec![net.trunc()]))
        }
        "ipmask" | "ipprefix" if DYNAMIC_BUILTIN_ADDRESS_NAMES.contains(&entry.name.as_str()) => {
            return unknown(
                "type",
                format!(
                    "address {} is filled in dynamically by FortiOS, so the import \
                     cannot tell what it matches",
                    entry.name
                ),
            );
        }
        "ipmask" | "ipprefix" => (key, entry.value("wildcard").is_none().then(|| vec![family.any_prefix()])),
        "iprange" => {
            let first =
                entry.value("start-ip").unwrap_or(if family == AddressFamily::V4 { "0.0.0.0" } else { "::" });
            ("start-ip", entry.value("end-ip").and_then(|last| prefixes::range_to_prefixes(first, last)))
        }
        "wildcard" => ("wildcard", expand_wildcard(entry.values("wildcard"))),
        _ => return unknown("type", format!("addresses of type {kind} are not supported")),
    };
    let conditions = keys::ADDRESS_SCHEMA.find_unsupported(entry, "an address").unsupported_match_conditions;
    match nets.filter(|nets| nets.iter().all(|net| family.contains(net))) {
        None => {
            unknown(key, format!("`set {key}` in address {} cannot be converted to prefixes", entry.name))
        }
        Some(nets) if conditions.is_empty() => ResolvedAddress::exact(&entry.name, nets),
        Some(nets) => ResolvedAddress::from_possible_matches(nets, conditions),
    }
}

/// Expands a wildcard address such as `10.0.0.1 255.0.255.255` to prefixes. Returns `None` if the address is
/// invalid or needs too many prefixes.
fn expand_wildcard(values: &[String]) -> Option<Vec<IpNet>> {
    let [address, mask] = values else { return None };
    let wildcard = crate::prefixes::WildcardAddress::parse(&format!("{address}/{mask}"))?;
    (wildcard.prefix_count() <= 1 << MAX_EXPANDED_WILDCARD_MASK_BITS).then(|| wildcard.prefixes().collect())
}
