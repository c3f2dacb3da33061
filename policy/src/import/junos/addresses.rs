//! Resolves a policy's addresses in the Junos address books, and writes them as address sets.

use super::super::ImportRefusal;
use super::super::draft::{Draft, DraftAddressSet, NameBook};
use super::prefixes::{Wildcard, others, parse, range};
use super::tree::{Id, WordTree};
use super::{Reading, RuleSide, UnknownPart};
use crate::read_objects::PREFIXES_MAX;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

/// Maximum nesting depth of address sets.
const DEPTH_MAX: u32 = 32;
/// Maximum number of import problems that an address set inherits from its members for the report.
const DOUBTS_MAX: usize = 4;
/// Maximum number of prefixes that one wildcard address may expand to. `ALL_WILDCARD_PREFIXES_MAX` limits the
/// total for a file.
const WILDCARD_PREFIXES_MAX: usize = 4096;
const ALL_WILDCARD_PREFIXES_MAX: usize = 64 * WILDCARD_PREFIXES_MAX;

/// A resolved address or address set, as a lower and an upper bound on the addresses that it matches.
#[derive(Debug, Default)]
struct Object {
    surely: Vec<IpNet>,
    possibly: Possibly,
    doubts: Vec<UnknownPart>,
}

/// The addresses that an object may match in addition to its certain matches.
#[derive(Debug, Default)]
enum Possibly {
    #[default]
    NoMore,
    Prefixes(Vec<IpNet>),
    Any,
}

/// All address books of a configuration.
pub(super) struct Books<'a, 't> {
    tree: &'a WordTree<'t>,
    /// The address books attached to each zone, keyed by zone name.
    attached: BTreeMap<&'a str, Vec<Id>>,
    global: Vec<Id>,
    /// True if the Junos device forwards only IPv4.
    pub(super) ipv4_only: bool,
    objects: BTreeMap<Id, Rc<Object>>,
    /// Names of the address sets written so far, keyed by (address book entries, certain or possible matches,
    /// true for a complement). `None` means that the set is empty.
    written: BTreeMap<(Vec<Id>, Reading, bool), Option<String>>,
    names: NameBook,
    prefixes_left: usize,
    wildcard_prefixes_left: usize,
}

impl<'a, 't> Books<'a, 't> {
    pub(super) fn new(tree: &'a WordTree<'t>, top: Id, ipv4_only: bool) -> Self {
        let mut attached: BTreeMap<&str, Vec<Id>> = BTreeMap::new();
        for book in tree.below(top, &["security", "address-book"]) {
            for zone in tree.below(book, &["attach", "zone"]) {
                attached.entry(tree.word(zone)).or_default().push(book);
            }
        }
        // The older syntax defines an address book inside the zone.
        for zone in tree.below(top, &["security", "zones", "security-zone"]) {
            attached.entry(tree.word(zone)).or_default().extend(tree.at(zone, &["address-book"]));
        }
        Books {
            tree,
            attached,
            global: tree.at(top, &["security", "address-book", "global"]).into_iter().collect(),
            ipv4_only,
            objects: BTreeMap::new(),
            written: BTreeMap::new(),
            names: NameBook::default(),
            prefixes_left: PREFIXES_MAX,
            wildcard_prefixes_left: ALL_WILDCARD_PREFIXES_MAX,
        }
    }

    /// Resolves the source or destination of a rule from the address names under `list`, and writes address
    /// sets as needed. Returns the complement if `excluded` is true. Names are looked up in the zone's
    /// address books and then in the global address book. Global policies have no zone and use only the
    /// global address book.
    pub(super) fn side(
        &mut self,
        (zone, list, excluded): (Option<&str>, Option<Id>, bool),
        bound: Reading,
        draft: &mut Draft,
        doubts: &mut Vec<UnknownPart>,
    ) -> Result<RuleSide, ImportRefusal> {
        let own = zone.and_then(|zone| self.attached.get(zone)).into_iter().flatten();
        let books = own.chain(&self.global).copied().collect::<Vec<_>>();
        let (mut names, mut found, mut is_any) = (Vec::new(), Vec::new(), list.is_none());
        let tree = self.tree;
        for value in list.into_iter().flat_map(|list| tree.children(list)) {
            match tree.word(value) {
                "any" => is_any = true,
                "any-ipv4" => names.push("0.0.0.0/0".to_owned()),
                "any-ipv6" if self.ipv4_only && bound == Reading::Surely => {}
                "any-ipv6" => names.push("::/0".to_owned()),
                name => match self.find(&books, name) {
                    Some(id) => found.push(id),
                    None => {
                        doubts.push(UnknownPart::new(
                            tree.line(value),
                            format!("address {name} is not in any address book that this policy can use"),
                        ));
                        // Fail closed: treat an unknown name as all addresses if it is excluded from a permit
                        // or included in a deny.
                        is_any |= excluded == (bound == Reading::Surely);
                    }
                },
            }
        }
        if excluded {
            let families = names.iter().filter_map(|name| name.parse().ok()).collect::<Vec<IpNet>>();
            if is_any || families.len() > 1 {
                return Ok(RuleSide::Nothing);
            }
            return self.all_but(found, &families, bound, draft, doubts);
        }
        if is_any {
            return Ok(self.any(bound));
        }
        for id in found {
            match self.write(id, bound, draft, doubts)? {
                RuleSide::Any => return Ok(self.any(bound)),
                RuleSide::Names(more) => names.extend(more),
                RuleSide::Nothing => {}
            }
        }
        Ok(RuleSide::of(names))
    }

    /// Returns the equivalent of Junos's `any`. For a permit rule, this is only `0.0.0.0/0` if the Junos
    /// device does not forward IPv6.
    pub(super) fn any(&self, bound: Reading) -> RuleSide {
        match bound {
            Reading::Surely if self.ipv4_only => RuleSide::Names(vec!["0.0.0.0/0".to_owned()]),
            _ => RuleSide::Any,
        }
    }

    /// Returns the exact prefixes of a name in the global address book, or the reason why they cannot be
    /// determined.
    pub(super) fn prefixes(&mut self, name: &str) -> Result<Vec<IpNet>, String> {
        let families: &[&str] = match name {
            "any" => &["0.0.0.0/0", "::/0"],
            "any-ipv4" => &["0.0.0.0/0"],
            "any-ipv6" => &["::/0"],
            _ => {
                let id = self
                    .find(&self.global, name)
                    .ok_or(format!("address {name} is not in the global address book"))?;
                let object = self.object(id, DEPTH_MAX);
                return match object.doubts.first() {
                    Some(doubt) => Err(doubt.reason.clone()),
                    None if object.surely.is_empty() => Err(format!(
                        "address {name} has no usable prefixes (IPv6 prefixes count only if IPv6 is enabled \
                         in Junos)"
                    )),
                    None => Ok(object.surely.clone()),
                };
            }
        };
        Ok(families.iter().filter_map(|text| parse(text)).collect())
    }

    fn find(&self, books: &[Id], name: &str) -> Option<Id> {
        let kinds = ["address", "address-set"];
        books.iter().find_map(|book| kinds.iter().find_map(|kind| self.tree.at(*book, &[kind, name])))
    }

    /// Returns a reference to the address set for an object, and writes the set on first use.
    fn write(
        &mut self,
        id: Id,
        bound: Reading,
        draft: &mut Draft,
        doubts: &mut Vec<UnknownPart>,
    ) -> Result<RuleSide, ImportRefusal> {
        let object = self.object(id, DEPTH_MAX);
        doubts.extend(object.doubts.iter().cloned());
        let more = match (&object.possibly, bound) {
            (_, Reading::Surely) | (Possibly::NoMore, _) => &[][..],
            (Possibly::Any, _) => return Ok(RuleSide::Any),
            (Possibly::Prefixes(more), _) => more,
        };
        if object.surely.is_empty() && more.is_empty() {
            return Ok(RuleSide::Nothing);
        }
        let bound = if more.is_empty() { Reading::Surely } else { bound };
        let key = (vec![id], bound, false);
        if let Some(Some(written)) = self.written.get(&key) {
            return Ok(RuleSide::Names(vec![written.clone()]));
        }
        let prefixes = [&object.surely, more].concat();
        let name = self.set(self.tree.word(id), prefixes, draft)?;
        self.written.insert(key, Some(name.clone()));
        Ok(RuleSide::Names(vec![name]))
    }

    fn set(
        &mut self,
        wanted: &str,
        prefixes: Vec<IpNet>,
        draft: &mut Draft,
    ) -> Result<String, ImportRefusal> {
        let Some(left) = self.prefixes_left.checked_sub(prefixes.len()) else {
            return Err(ImportRefusal::new(
                0,
                format!(
                    "the rules need more than {PREFIXES_MAX} prefixes, which is the limit for a Tidegate \
                     policy"
                ),
            ));
        };
        self.prefixes_left = left;
        let name = self.names.name(wanted, |n| n.parse::<IpAddr>().is_err());
        let prefixes = prefixes.iter().map(ToString::to_string).collect();
        draft.address_set.push(DraftAddressSet { name: name.clone(), prefixes });
        Ok(name)
    }

    /// Returns the complement of the given addresses, as for `source-address-excluded`. An address that is
    /// only possibly excluded still matches a deny rule, but does not match a permit rule.
    fn all_but(
        &mut self,
        ids: Vec<Id>,
        families: &[IpNet],
        bound: Reading,
        draft: &mut Draft,
        doubts: &mut Vec<UnknownPart>,
    ) -> Result<RuleSide, ImportRefusal> {
        let mut excluded = families.to_vec();
        for id in &ids {
            let object = self.object(*id, DEPTH_MAX);
            doubts.extend(object.doubts.iter().cloned());
            excluded.extend(&object.surely);
            match (&object.possibly, bound) {
                (Possibly::Any, Reading::Surely) => return Ok(RuleSide::Nothing),
                (Possibly::Prefixes(more), Reading::Surely) => excluded.extend(more),
                _ => {}
            }
        }
        let first = ids.first().map_or("any", |id| self.tree.word(*id));
        let wanted = format!("not_{first}");
        let key = (ids, bound, true);
        if families.is_empty()
            && let Some(written) = self.written.get(&key)
        {
            return Ok(RuleSide::of(written.clone().into_iter().collect()));
        }
        let mut rest = others(&excluded);
        if self.ipv4_only && bound == Reading::Surely {
            rest.retain(|net| matches!(net, IpNet::V4(_)));
        }
        let name = if rest.is_empty() { None } else { Some(self.set(&wanted, rest, draft)?) };
        if families.is_empty() {
            self.written.insert(key, name.clone());
        }
        Ok(RuleSide::of(name.into_iter().collect()))
    }

    fn object(&mut self, id: Id, depth: u32) -> Rc<Object> {
        if let Some(known) = self.objects.get(&id) {
            return known.clone();
        }
        let tree = self.tree;
        let name = tree.word(id);
        let unknown = |why: &str| Object {
            possibly: Possibly::Any,
            doubts: vec![UnknownPart::new(tree.line(id), format!("address {name} {why}"))],
            ..Object::default()
        };
        let kind = tree.parent(id);
        let object = if kind.is_some_and(|kind| tree.word(kind) == "address") {
            self.address(id).unwrap_or_else(|why| unknown(&why))
        } else if depth == 0 {
            unknown("is an address set with too many levels of nested sets")
        } else {
            // Cache a placeholder first, so that a set that contains itself resolves to this error.
            self.objects.insert(
                id,
                Rc::new(unknown("is an address set that contains itself, directly or through another set")),
            );
            self.members(id, kind.and_then(|kind| tree.parent(kind)), depth - 1)
        };
        let object = Rc::new(object);
        self.objects.insert(id, object.clone());
        object
    }

    /// Resolves an `address NAME ...` statement, or returns the reason why it cannot be converted to
    /// prefixes.
    fn address(&mut self, id: Id) -> Result<Object, String> {
        let tree = self.tree;
        let Some(said) = tree.said(id, &[]).find(|said| tree.word(*said) != "description") else {
            return Err("has no value".into());
        };
        let values = tree.said(said, &[]);
        let surely = match tree.word(said) {
            "dns-name" => {
                return Err(
                    "is a host name (`dns-name`), but Tidegate rules match only on IP prefixes".into()
                );
            }
            "wildcard-address" | "range-address" if tree.said(said, &[]).next().is_none() => {
                return Err("has no value".into());
            }
            "wildcard-address" => {
                let all: Option<Vec<_>> = values.map(|value| Wildcard::parse(tree.word(value))).collect();
                return Ok(self.wildcards(id, &all.ok_or("has an invalid wildcard address")?));
            }
            "range-address" => {
                let each =
                    values.map(|first| range(tree.word(first), tree.word(tree.value(first, &["to"])?)));
                each.collect::<Option<Vec<_>>>().ok_or("has an invalid address range")?.concat()
            }
            prefix => vec![parse(prefix).ok_or("is not a valid prefix")?],
        };
        let forwarded = |net: &IpNet| !self.ipv4_only || matches!(net, IpNet::V4(_));
        Ok(Object { surely: surely.into_iter().filter(forwarded).collect(), ..Object::default() })
    }

    /// Expands the wildcards of an address to prefixes. If a limit is exceeded, returns only their covering
    /// prefixes, as possible matches.
    fn wildcards(&mut self, id: Id, all: &[Wildcard]) -> Object {
        let count = all.iter().fold(0, |sum: usize, one| sum.saturating_add(one.count()));
        let why = match self.wildcard_prefixes_left.checked_sub(count) {
            _ if count > WILDCARD_PREFIXES_MAX => {
                format!("the wildcard expands to more than {WILDCARD_PREFIXES_MAX} prefixes")
            }
            None => {
                format!("the file's wildcards exceed the total limit of {ALL_WILDCARD_PREFIXES_MAX} prefixes")
            }
            Some(left) => {
                self.wildcard_prefixes_left = left;
                return Object {
                    surely: all.iter().flat_map(|one| one.prefixes()).collect(),
                    ..Object::default()
                };
            }
        };
        let why = format!("wildcard address `{}` cannot be imported: {why}", self.tree.word(id));
        Object {
            possibly: Possibly::Prefixes(all.iter().map(|one| one.around()).collect()),
            doubts: vec![UnknownPart::new(self.tree.line(id), why)],
            ..Object::default()
        }
    }

    /// Returns the union of a set's members, which are looked up in the set's own address book.
    fn members(&mut self, set: Id, book: Option<Id>, depth: u32) -> Object {
        let tree = self.tree;
        let mut all = Object::default();
        let mut more = Vec::new();
        let members = ["address", "address-set"].map(|kind| tree.below(set, &[kind]).collect::<Vec<_>>());
        for member in members.into_iter().flatten() {
            let name = tree.word(member);
            let Some(id) = book.and_then(|book| self.find(&[book], name)) else {
                all.possibly = Possibly::Any;
                all.doubts.push(UnknownPart::new(
                    tree.line(member),
                    format!(
                        "an address set lists `{name}`, but the set's address book does not define that \
                         name"
                    ),
                ));
                continue;
            };
            let object = self.object(id, depth);
            all.surely.extend(&object.surely);
            let doubts = object.doubts.iter().take(DOUBTS_MAX.saturating_sub(all.doubts.len()));
            all.doubts.extend(doubts.cloned());
            match &object.possibly {
                Possibly::NoMore => {}
                Possibly::Prefixes(prefixes) => more.extend(prefixes),
                Possibly::Any => all.possibly = Possibly::Any,
            }
        }
        let is_known = |id: &Id| ["address", "address-set", "description"].contains(&tree.word(*id));
        if let Some(other) = tree.said(set, &[]).find(|id| !is_known(id)) {
            let why = format!(
                "address set {} contains the unknown statement `{}`",
                tree.word(set),
                tree.word(other)
            );
            all.doubts.push(UnknownPart::new(tree.line(other), why));
            all.possibly = Possibly::Any;
        }
        if !more.is_empty() && matches!(all.possibly, Possibly::NoMore) {
            all.possibly = Possibly::Prefixes(more);
        }
        all.surely.sort_unstable();
        all.surely.dedup();
        all
    }
}
