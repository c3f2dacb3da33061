//! Resolves a policy's addresses in the Junos address books, and writes them as address sets.

use super::super::ImportError;
use super::super::draft::{DraftAddressSet, DraftPolicy, NameAllocator};
use super::host_names::{self, HostNameLists};
use super::tree::{ConfigTree, StatementId};
use super::{MatchBound, RuleFieldValue, UnsupportedConstruct};
use crate::prefixes::{WildcardAddress, complement, parse_prefix, range_to_prefixes};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_policy::{PREFIXES_PER_POLICY_MAX, looks_like_address};

/// Maximum nesting depth of address sets.
const MAX_ADDRESS_SET_DEPTH: u32 = 32;
/// Maximum number of import problems that an address set inherits from its members for the report.
const MAX_PROBLEMS_INHERITED_FROM_MEMBERS: usize = 4;
/// Maximum number of prefixes that one wildcard address may expand to. `MAX_TOTAL_WILDCARD_PREFIXES` limits the
/// total for a file.
const MAX_PREFIXES_PER_WILDCARD: usize = 4096;
const MAX_TOTAL_WILDCARD_PREFIXES: usize = 64 * MAX_PREFIXES_PER_WILDCARD;

/// A resolved address or address set, as a lower and an upper bound on the addresses that it matches.
#[derive(Debug, Default)]
struct ResolvedAddress {
    certain_matches: Vec<IpNet>,
    /// The `dns-name` values, whose addresses the object matches as well.
    host_names: BTreeSet<String>,
    possible_matches: AdditionalPossibleMatches,
    unsupported_constructs: Vec<UnsupportedConstruct>,
}

/// The addresses that an object may match in addition to its certain matches.
#[derive(Debug, Default)]
enum AdditionalPossibleMatches {
    #[default]
    Empty,
    Prefixes(Vec<IpNet>),
    Any,
}

/// All address books of a configuration.
pub(super) struct AddressBooks<'a, 't> {
    tree: &'a ConfigTree<'t>,
    /// The address books attached to each zone, keyed by zone name.
    address_books_by_zone: BTreeMap<&'a str, Vec<StatementId>>,
    global_address_books: Vec<StatementId>,
    /// True if the Junos device forwards only IPv4.
    pub(super) ipv4_only: bool,
    resolved_by_tree_node: BTreeMap<StatementId, Rc<ResolvedAddress>>,
    /// Names of the address sets written so far, keyed by (address book entries, certain or possible matches,
    /// true for a complement). `None` means that the set is empty.
    written_set_names: BTreeMap<(Vec<StatementId>, MatchBound, bool), Option<String>>,
    host_name_lists: HostNameLists,
    /// Allocates the names of address sets and address lists, which must differ.
    address_set_name_allocator: NameAllocator,
    remaining_prefix_budget: usize,
    remaining_wildcard_prefix_budget: usize,
}

impl<'a, 't> AddressBooks<'a, 't> {
    pub(super) fn new(
        tree: &'a ConfigTree<'t>,
        root: StatementId,
        ipv4_only: bool,
        use_address_lists: bool,
    ) -> Self {
        let mut address_books_by_zone: BTreeMap<&str, Vec<StatementId>> = BTreeMap::new();
        for address_book in tree.active_children_at(root, &["security", "address-book"]) {
            for zone in tree.active_children_at(address_book, &["attach", "zone"]) {
                address_books_by_zone.entry(tree.word(zone)).or_default().push(address_book);
            }
        }
        // The older syntax defines an address book inside the zone.
        for zone in tree.active_children_at(root, &["security", "zones", "security-zone"]) {
            address_books_by_zone
                .entry(tree.word(zone))
                .or_default()
                .extend(tree.find_active_path(zone, &["address-book"]));
        }
        AddressBooks {
            tree,
            address_books_by_zone,
            global_address_books: tree
                .find_active_path(root, &["security", "address-book", "global"])
                .into_iter()
                .collect(),
            ipv4_only,
            resolved_by_tree_node: BTreeMap::new(),
            written_set_names: BTreeMap::new(),
            host_name_lists: HostNameLists::new(use_address_lists),
            address_set_name_allocator: NameAllocator::default(),
            remaining_prefix_budget: PREFIXES_PER_POLICY_MAX,
            remaining_wildcard_prefix_budget: MAX_TOTAL_WILDCARD_PREFIXES,
        }
    }

    /// Resolves the source or destination of a rule from the address names under `list`, and writes address
    /// sets as needed. Returns the complement if `excluded` is true. Names are looked up in the zone's
    /// address books and then in the global address book. Global policies have no zone and use only the
    /// global address book.
    pub(super) fn resolve_rule_addresses(
        &mut self,
        zone: Option<&str>,
        list: Option<StatementId>,
        excluded: bool,
        bound: MatchBound,
        draft: &mut DraftPolicy,
        unsupported: &mut Vec<UnsupportedConstruct>,
    ) -> Result<RuleFieldValue, ImportError> {
        let zone_address_books =
            zone.and_then(|zone| self.address_books_by_zone.get(zone)).into_iter().flatten();
        let address_books = zone_address_books.chain(&self.global_address_books).copied().collect::<Vec<_>>();
        let (mut names, mut found, mut is_any) = (Vec::new(), Vec::new(), list.is_none());
        let tree = self.tree;
        for value in list.into_iter().flat_map(|list| tree.active_children(list)) {
            match tree.word(value) {
                "any" => is_any = true,
                "any-ipv4" => names.push("0.0.0.0/0".to_owned()),
                "any-ipv6" if self.ipv4_only && bound == MatchBound::Certain => {}
                "any-ipv6" => names.push("::/0".to_owned()),
                name => match self.find_entry(&address_books, name) {
                    Some(id) => found.push(id),
                    None => {
                        unsupported.push(UnsupportedConstruct::new(
                            tree.line(value),
                            format!("address {name} is not in any address book that this policy can use"),
                        ));
                        // Fail closed: treat an unknown name as all addresses if it is excluded from a permit
                        // or included in a deny.
                        is_any |= excluded == (bound == MatchBound::Certain);
                    }
                },
            }
        }
        if excluded {
            let families = names.iter().filter_map(|name| name.parse().ok()).collect::<Vec<IpNet>>();
            if is_any || families.len() > 1 {
                return Ok(RuleFieldValue::Nothing);
            }
            return self.complement_of_excluded_addresses(found, &families, bound, draft, unsupported);
        }
        if is_any {
            return Ok(self.resolve_any_keyword(bound));
        }
        for id in found {
            match self.get_or_write_address_set(id, bound, draft, unsupported)? {
                RuleFieldValue::Any => return Ok(self.resolve_any_keyword(bound)),
                RuleFieldValue::Names(extra) => names.extend(extra),
                RuleFieldValue::Nothing => {}
            }
            let resolved: Rc<ResolvedAddress> = self.resolve(id, MAX_ADDRESS_SET_DEPTH);
            if resolved.host_names.is_empty() {
                continue;
            }
            let allocator: &mut NameAllocator = &mut self.address_set_name_allocator;
            match self.host_name_lists.get_or_write(tree, id, &resolved.host_names, allocator, draft) {
                Ok(list_name) => names.push(list_name),
                Err(reason) => {
                    unsupported.push(UnsupportedConstruct::new(tree.line(id), reason));
                    if bound == MatchBound::Possible {
                        return Ok(RuleFieldValue::Any);
                    }
                }
            }
        }
        Ok(RuleFieldValue::from_names(names))
    }

    /// Returns the equivalent of Junos's `any`. For a permit rule, this is only `0.0.0.0/0` if the Junos
    /// device does not forward IPv6.
    pub(super) fn resolve_any_keyword(&self, bound: MatchBound) -> RuleFieldValue {
        match bound {
            MatchBound::Certain if self.ipv4_only => RuleFieldValue::Names(vec!["0.0.0.0/0".to_owned()]),
            _ => RuleFieldValue::Any,
        }
    }

    /// Returns the exact prefixes of a name in the global address book, or the reason why they cannot be
    /// determined.
    pub(super) fn exact_prefixes(&mut self, name: &str) -> Result<Vec<IpNet>, String> {
        let families: &[&str] = match name {
            "any" => &["0.0.0.0/0", "::/0"],
            "any-ipv4" => &["0.0.0.0/0"],
            "any-ipv6" => &["::/0"],
            _ => {
                let id = self
                    .find_entry(&self.global_address_books, name)
                    .ok_or(format!("address {name} is not in the global address book"))?;
                let resolved = self.resolve(id, MAX_ADDRESS_SET_DEPTH);
                return match resolved.unsupported_constructs.first() {
                    Some(cause) => Err(cause.reason.clone()),
                    None if !resolved.host_names.is_empty() => {
                        Err(host_names::describe(name, "which a NAT rule cannot match"))
                    }
                    None if resolved.certain_matches.is_empty() => Err(format!(
                        "address {name} has no usable prefixes (IPv6 prefixes count only if IPv6 is enabled \
                         in Junos)"
                    )),
                    None => Ok(resolved.certain_matches.clone()),
                };
            }
        };
        Ok(families.iter().filter_map(|text| parse_prefix(text)).collect())
    }

    fn find_entry(&self, address_books: &[StatementId], name: &str) -> Option<StatementId> {
        let kinds = ["address", "address-set"];
        address_books.iter().find_map(|address_book| {
            kinds.iter().find_map(|kind| self.tree.find_active_path(*address_book, &[kind, name]))
        })
    }

    /// Returns a reference to the address set for an object, and writes the set on first use.
    fn get_or_write_address_set(
        &mut self,
        id: StatementId,
        bound: MatchBound,
        draft: &mut DraftPolicy,
        unsupported: &mut Vec<UnsupportedConstruct>,
    ) -> Result<RuleFieldValue, ImportError> {
        let resolved = self.resolve(id, MAX_ADDRESS_SET_DEPTH);
        unsupported.extend(resolved.unsupported_constructs.iter().cloned());
        let extra = match (&resolved.possible_matches, bound) {
            (_, MatchBound::Certain) | (AdditionalPossibleMatches::Empty, _) => &[][..],
            (AdditionalPossibleMatches::Any, _) => return Ok(RuleFieldValue::Any),
            (AdditionalPossibleMatches::Prefixes(extra), _) => extra,
        };
        if resolved.certain_matches.is_empty() && extra.is_empty() {
            return Ok(RuleFieldValue::Nothing);
        }
        let bound = if extra.is_empty() { MatchBound::Certain } else { bound };
        let key = (vec![id], bound, false);
        if let Some(Some(set_name)) = self.written_set_names.get(&key) {
            return Ok(RuleFieldValue::Names(vec![set_name.clone()]));
        }
        let prefixes = [&resolved.certain_matches, extra].concat();
        let name = self.write_address_set(self.tree.word(id), prefixes, draft)?;
        self.written_set_names.insert(key, Some(name.clone()));
        Ok(RuleFieldValue::Names(vec![name]))
    }

    fn write_address_set(
        &mut self,
        base_name: &str,
        prefixes: Vec<IpNet>,
        draft: &mut DraftPolicy,
    ) -> Result<String, ImportError> {
        let Some(remaining) = self.remaining_prefix_budget.checked_sub(prefixes.len()) else {
            return Err(ImportError::new(
                0,
                format!(
                    "the rules need more than {PREFIXES_PER_POLICY_MAX} prefixes, which is the limit for a Tidegate \
                     policy"
                ),
            ));
        };
        self.remaining_prefix_budget = remaining;
        let name = self.address_set_name_allocator.allocate(base_name, |name| !looks_like_address(name));
        let prefixes = prefixes.iter().map(ToString::to_string).collect();
        draft.address_set.push(DraftAddressSet { name: name.clone(), prefixes });
        Ok(name)
    }

    /// Returns the complement of the given addresses, as for `source-address-excluded`. An address that is
    /// only possibly excluded still matches a deny rule, but does not match a permit rule.
    fn complement_of_excluded_addresses(
        &mut self,
        ids: Vec<StatementId>,
        families: &[IpNet],
        bound: MatchBound,
        draft: &mut DraftPolicy,
        unsupported: &mut Vec<UnsupportedConstruct>,
    ) -> Result<RuleFieldValue, ImportError> {
        let mut excluded = families.to_vec();
        for id in &ids {
            let resolved = self.resolve(*id, MAX_ADDRESS_SET_DEPTH);
            unsupported.extend(resolved.unsupported_constructs.iter().cloned());
            excluded.extend(&resolved.certain_matches);
            if !resolved.host_names.is_empty() {
                let reason: String = host_names::describe(self.tree.word(*id), "which a rule cannot exclude");
                unsupported.push(UnsupportedConstruct::new(self.tree.line(*id), reason));
                if bound == MatchBound::Certain {
                    return Ok(RuleFieldValue::Nothing);
                }
            }
            match (&resolved.possible_matches, bound) {
                (AdditionalPossibleMatches::Any, MatchBound::Certain) => return Ok(RuleFieldValue::Nothing),
                (AdditionalPossibleMatches::Prefixes(extra), MatchBound::Certain) => excluded.extend(extra),
                _ => {}
            }
        }
        let first = ids.first().map_or("any", |id| self.tree.word(*id));
        let base_name = format!("not_{first}");
        let key = (ids, bound, true);
        if families.is_empty()
            && let Some(set_name) = self.written_set_names.get(&key)
        {
            return Ok(RuleFieldValue::from_names(set_name.clone().into_iter().collect()));
        }
        let mut remaining = complement(&excluded);
        remaining.retain(|net| !is_ipv4_mapped(net));
        if self.ipv4_only && bound == MatchBound::Certain {
            remaining.retain(|net| matches!(net, IpNet::V4(_)));
        }
        let name = if remaining.is_empty() {
            None
        } else {
            Some(self.write_address_set(&base_name, remaining, draft)?)
        };
        if families.is_empty() {
            self.written_set_names.insert(key, name.clone());
        }
        Ok(RuleFieldValue::from_names(name.into_iter().collect()))
    }

    fn resolve(&mut self, id: StatementId, depth: u32) -> Rc<ResolvedAddress> {
        if let Some(cached) = self.resolved_by_tree_node.get(&id) {
            return cached.clone();
        }
        let tree = self.tree;
        let name = tree.word(id);
        let unresolved = |reason: &str| ResolvedAddress {
            possible_matches: AdditionalPossibleMatches::Any,
            unsupported_constructs: vec![UnsupportedConstruct::new(
                tree.line(id),
                format!("address {name} {reason}"),
            )],
            ..ResolvedAddress::default()
        };
        let kind = tree.parent(id);
        let resolved = if kind.is_some_and(|kind| tree.word(kind) == "address") {
            self.resolve_address(id).unwrap_or_else(|reason| unresolved(&reason))
        } else if depth == 0 {
            unresolved("is an address set with too many levels of nested sets")
        } else {
            // Cache a placeholder first, so that a set that contains itself resolves to this error.
            self.resolved_by_tree_node.insert(
                id,
                Rc::new(unresolved(
                    "is an address set that contains itself, directly or through another set",
                )),
            );
            self.resolve_members(id, kind.and_then(|kind| tree.parent(kind)), depth - 1)
        };
        let resolved = Rc::new(resolved);
        self.resolved_by_tree_node.insert(id, resolved.clone());
        resolved
    }

    /// Resolves an `address NAME ...` statement, or returns the reason why it cannot be converted to
    /// prefixes.
    fn resolve_address(&mut self, id: StatementId) -> Result<ResolvedAddress, String> {
        let tree = self.tree;
        let Some(statement) =
            tree.statements_at(id, &[]).find(|statement| tree.word(*statement) != "description")
        else {
            return Err("has no value".into());
        };
        let values = tree.statements_at(statement, &[]);
        let prefixes = match tree.word(statement) {
            "dns-name" => {
                let host_names: BTreeSet<String> = host_names::read(tree, statement, self.ipv4_only)?;
                return Ok(ResolvedAddress { host_names, ..ResolvedAddress::default() });
            }
            "wildcard-address" | "range-address" if tree.statements_at(statement, &[]).next().is_none() => {
                return Err("has no value".into());
            }
            "wildcard-address" => {
                let wildcards: Option<Vec<_>> =
                    values.map(|value| WildcardAddress::parse(tree.word(value))).collect();
                return Ok(self.expand_wildcards(id, &wildcards.ok_or("has an invalid wildcard address")?));
            }
            "range-address" => {
                let ranges = values.map(|first| {
                    range_to_prefixes(tree.word(first), tree.word(tree.value_at(first, &["to"])?))
                });
                ranges.collect::<Option<Vec<_>>>().ok_or("has an invalid address range")?.concat()
            }
            prefix => vec![parse_prefix(prefix).ok_or("is not a valid prefix")?],
        };
        let is_forwarded =
            |net: &IpNet| matches!(net, IpNet::V4(_)) || !(self.ipv4_only || is_ipv4_mapped(net));
        Ok(ResolvedAddress {
            certain_matches: prefixes.into_iter().filter(is_forwarded).collect(),
            ..ResolvedAddress::default()
        })
    }

    /// Expands the wildcards of an address to prefixes. If a limit is exceeded, returns only their covering
    /// prefixes, as possible matches.
    fn expand_wildcards(&mut self, id: StatementId, wildcards: &[WildcardAddress]) -> ResolvedAddress {
        let count =
            wildcards.iter().fold(0, |sum: usize, wildcard| sum.saturating_add(wildcard.prefix_count()));
        let reason = match self.remaining_wildcard_prefix_budget.checked_sub(count) {
            _ if count > MAX_PREFIXES_PER_WILDCARD => {
                format!("the wildcard expands to more than {MAX_PREFIXES_PER_WILDCARD} prefixes")
            }
            None => {
                format!(
                    "the file's wildcards exceed the total limit of {MAX_TOTAL_WILDCARD_PREFIXES} prefixes"
                )
            }
            Some(remaining) => {
                self.remaining_wildcard_prefix_budget = remaining;
                return ResolvedAddress {
                    certain_matches: wildcards.iter().flat_map(|wildcard| wildcard.prefixes()).collect(),
                    ..ResolvedAddress::default()
                };
            }
        };
        let reason = format!("wildcard address `{}` cannot be imported: {reason}", self.tree.word(id));
        ResolvedAddress {
            possible_matches: AdditionalPossibleMatches::Prefixes(
                wildcards.iter().map(|wildcard| wildcard.covering_prefix()).collect(),
            ),
            unsupported_constructs: vec![UnsupportedConstruct::new(self.tree.line(id), reason)],
            ..ResolvedAddress::default()
        }
    }

    /// Returns the union of a set's members, which are looked up in the set's own address book.
    fn resolve_members(
        &mut self,
        set: StatementId,
        address_book: Option<StatementId>,
        depth: u32,
    ) -> ResolvedAddress {
        let tree = self.tree;
        let mut combined = ResolvedAddress::default();
        let mut extra = Vec::new();
        let members =
            ["address", "address-set"].map(|kind| tree.active_children_at(set, &[kind]).collect::<Vec<_>>());
        for member in members.into_iter().flatten() {
            let name = tree.word(member);
            let Some(id) = address_book.and_then(|address_book| self.find_entry(&[address_book], name))
            else {
                combined.possible_matches = AdditionalPossibleMatches::Any;
                combined.unsupported_constructs.push(UnsupportedConstruct::new(
                    tree.line(member),
                    format!(
                        "an address set lists `{name}`, but the set's address book does not define that \
                         name"
                    ),
                ));
                continue;
            };
            let resolved = self.resolve(id, depth);
            combined.certain_matches.extend(&resolved.certain_matches);
            combined.host_names.extend(resolved.host_names.iter().cloned());
            let unsupported = resolved.unsupported_constructs.iter().take(
                MAX_PROBLEMS_INHERITED_FROM_MEMBERS.saturating_sub(combined.unsupported_constructs.len()),
            );
            combined.unsupported_constructs.extend(unsupported.cloned());
            match &resolved.possible_matches {
                AdditionalPossibleMatches::Empty => {}
                AdditionalPossibleMatches::Prefixes(prefixes) => extra.extend(prefixes),
                AdditionalPossibleMatches::Any => combined.possible_matches = AdditionalPossibleMatches::Any,
            }
        }
        let is_known = |id: &StatementId| ["address", "address-set", "description"].contains(&tree.word(*id));
        if let Some(other) = tree.statements_at(set, &[]).find(|id| !is_known(id)) {
            let reason = format!(
                "address set {} contains the unknown statement `{}`",
                tree.word(set),
                tree.word(other)
            );
            combined.unsupported_constructs.push(UnsupportedConstruct::new(tree.line(other), reason));
            combined.possible_matches = AdditionalPossibleMatches::Any;
        }
        if !extra.is_empty() && matches!(combined.possible_matches, AdditionalPossibleMatches::Empty) {
            combined.possible_matches = AdditionalPossibleMatches::Prefixes(extra);
        }
        combined.certain_matches.sort_unstable();
        combined.certain_matches.dedup();
        combined
    }
}

/// Returns true for a prefix in `::ffff:0:0/96`. A policy cannot contain such a prefix, and Tidegate drops
/// packets with these addresses as martians.
fn is_ipv4_mapped(net: &IpNet) -> bool {
    matches!(net, IpNet::V6(net) if net.addr().to_ipv4_mapped().is_some())
}
