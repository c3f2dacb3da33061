//! Writes the `[[source_nat]]` rules.
//!
//! FortiOS configures source NAT in each policy, whereas Tidegate has separate NAT rules that match on zones
//! and addresses. The NAT rules need to be correct only for permitted flows, so one rule suffices for a zone
//! pair whose policies all have the same NAT setting.

use super::super::draft::{DraftSourceNat, NameBook};
use super::super::report::Effect;
use super::Doubt;
use super::addresses::{self, Family, Prefixes};
use super::forwards::Forward;
use super::output::Output;
use super::policy::Leaves;
use super::pools::{Pool, WrittenPools};
use super::rules::Permit;
use super::vips::{Outside, Range, Vips};
use super::zones::{ANY, Zones};
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::NAT_TABLES_MAX;

/// Maximum number of policies per zone pair that may get their own NAT rule. Also the maximum number of later
/// policies that each of them is checked against for overlap. Exceeding either limit is reported.
const COMPARED_MAX: usize = 2 * NAT_TABLES_MAX;

type Side = Vec<Rc<Prefixes>>;

/// A source NAT rule before its address sets and pool have been named.
#[derive(Clone, Debug)]
struct Table<'t> {
    name: String,
    /// Source line of the first policy that the rule covers.
    line: u32,
    from: String,
    to: String,
    source: Side,
    destination: Side,
    leaves: Leaves<'t>,
}

pub(super) fn write<'t>(
    permits: &[Permit<'_, 't>],
    vips: (&Vips<'t>, &[Forward]),
    zones: &Zones<'t>,
    out: &mut Output<'_>,
) {
    let mut tables = Vec::new();
    let mut pairs = by_zones(permits);
    while let Some((pair, its)) = (tables.len() <= NAT_TABLES_MAX).then(|| pairs.next()).flatten() {
        tables.extend(of_pair(pair, &its, out));
    }
    if let Some(first) = tables.get(NAT_TABLES_MAX) {
        let Table { from, to, line, .. } = first;
        let said = format!(
            "source NAT needs more than {NAT_TABLES_MAX} rules, which is the limit. The excess rules are \
             skipped, and their flows are forwarded untranslated. The first skipped rule is from zone \
             {from} to zone {to}"
        );
        out.lacks(&Doubt::new(*line, said));
        tables.truncate(NAT_TABLES_MAX);
    }
    // A `keep` (no NAT) rule is needed only if a later translating rule, such as one for zone `any`, would
    // otherwise match its flows.
    let mut later: Vec<(String, String)> = Vec::new();
    let meet = |a: &str, b: &str| a == b || a == ANY || b == ANY;
    tables.reverse();
    tables.retain(|table| {
        if table.leaves != Leaves::Keep {
            later.push((table.from.clone(), table.to.clone()));
        }
        later.iter().any(|(from, to)| meet(from, &table.from) && meet(to, &table.to))
    });
    tables.reverse();
    let tables = with_vips(tables, vips, out);
    put(&tables, zones, out);
}

/// Returns each zone pair with the permit rules that may match its flows, in rule order. Pairs with `any`
/// follow the more specific pairs that they include. Pairs without translated flows are omitted.
fn by_zones<'a, 'p, 't>(
    permits: &'a [Permit<'p, 't>],
) -> impl Iterator<Item = ((&'a str, &'a str), Vec<&'a Permit<'p, 't>>)> {
    // If all flows into a zone have the same NAT setting, the source zone is irrelevant.
    let mut into: BTreeMap<&str, Vec<&Permit<'_, 't>>> = BTreeMap::new();
    permits.iter().for_each(|permit| into.entry(&permit.to).or_default().push(permit));
    let agree = |all: &[&Permit<'_, 't>]| {
        all.windows(2).all(|two| leaves(two[0]) == leaves(two[1]))
            && all.windows(2).any(|two| two[0].from != two[1].from)
    };
    let alike: BTreeSet<&str> =
        into.iter().filter(|(_, all)| !into.contains_key(ANY) && agree(all)).map(|(to, _)| *to).collect();
    let mut places: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
    for (at, permit) in permits.iter().enumerate() {
        let from = if alike.contains(permit.to.as_str()) { ANY } else { &permit.from };
        places.entry((from, &permit.to)).or_default().push(at);
    }
    let translates = |places: &[usize]| places.iter().any(|at| leaves(&permits[*at]) != Leaves::Keep);
    let translating: BTreeSet<(&str, &str)> =
        places.iter().filter(|(_, all)| translates(all)).map(|(pair, _)| *pair).collect();
    let mut pairs: BTreeSet<(&str, &str)> = places.keys().copied().collect();
    for (from, _) in places.keys().filter(|(_, to)| *to == ANY) {
        pairs.extend(places.keys().filter(|(from, _)| *from == ANY).map(|(_, to)| (*from, *to)));
    }
    let mut pairs: Vec<(&str, &str)> = pairs.into_iter().collect();
    pairs.sort_by_key(|(from, to)| (*from == ANY, *to == ANY));
    pairs.into_iter().filter_map(move |(from, to)| {
        let holding = BTreeSet::from([(from, to), (from, ANY), (ANY, to), (ANY, ANY)]);
        holding.iter().any(|pair| translating.contains(pair)).then(|| {
            let mut all: Vec<usize> =
                holding.iter().filter_map(|pair| places.get(pair)).flatten().copied().collect();
            all.sort_unstable();
            ((from, to), all.into_iter().map(|at| &permits[at]).collect())
        })
    })
}

/// Returns the NAT rules of one zone pair. The last rule matches all remaining flows of the pair.
fn of_pair<'t>(
    (from, to): (&str, &str),
    permits: &[&Permit<'_, 't>],
    out: &mut Output<'_>,
) -> Vec<Table<'t>> {
    let all = || vec![Prefixes::new("", vec![Family::V4.all()])];
    let table = |permit: &Permit<'_, 't>| Table {
        name: permit.policy.map_or("intrazone".to_owned(), |policy| policy.name.clone()),
        line: permit.policy.map_or(1, |policy| policy.entry.line),
        from: from.to_owned(),
        to: to.to_owned(),
        source: permit.policy.map_or_else(all, |policy| policy.source.clone()),
        destination: permit.destination.clone(),
        leaves: leaves(permit),
    };
    let own: Vec<(Table<'t>, bool)> = permits.iter().map(|permit| (table(permit), permit.is_whole)).collect();
    let Some((last, _)) = own.last() else { return Vec::new() };
    let alike = own.iter().rev().take_while(|(table, _)| table.leaves == last.leaves).count();
    let mut tables: Vec<Table<'t>> = Vec::new();
    for (at, (table, is_whole)) in own[..own.len() - alike].iter().enumerate().take(COMPARED_MAX) {
        // NAT rules cannot match on services. If a policy for some services has a different NAT setting from
        // a later policy that covers all its addresses and all services, use the later policy's setting,
        // which affects more flows.
        let mut differing =
            own[at + 1..].iter().filter(|(later, _)| !is_whole && later.leaves != table.leaves);
        let compared = differing.by_ref().take(COMPARED_MAX);
        let mut rivals: Vec<&(Table<'t>, bool)> =
            compared.filter(|(later, _)| table.overlaps(later)).collect();
        rivals.extend(differing.next());
        let wider = rivals.iter().find(|(later, is_whole)| *is_whole && later.holds(table));
        let (loser, winner) = match (wider, rivals.first()) {
            (Some((wider, _)), _) => (table, wider),
            (_, Some((rival, _))) => (rival, table),
            _ => (table, table),
        };
        if !rivals.is_empty() {
            let said = format!(
                "some traffic of policy {0} may now use the source NAT setting of policy {1}. This happens \
                 where their addresses overlap, because Tidegate's source NAT rules cannot match on the \
                 service",
                loser.name, winner.name
            );
            out.report.finding(loser.line, &said, Effect::Missing, Some(&loser.name));
        }
        match tables.last_mut() {
            _ if wider.is_some() => {}
            Some(before)
                if before.leaves == table.leaves && are_same(&before.destination, &table.destination) =>
            {
                before.source.extend_from_slice(&table.source);
            }
            _ => tables.push(table.clone()),
        }
    }
    if let Some((table, _)) = own[..own.len() - alike].get(COMPARED_MAX) {
        let said = format!(
            "some traffic from zone {from} to zone {to} may get the wrong source NAT address. These zones \
             have too many FortiOS policies to import each NAT setting. Check the source NAT for policy {} \
             and later policies",
            table.name
        );
        out.lacks(&Doubt::new(table.line, said));
    }
    while tables.pop_if(|table| table.leaves == last.leaves).is_some() {}
    tables.push(Table { name: format!("{from}-to-{to}"), source: all(), destination: all(), ..last.clone() });
    tables
}

/// Inserts source NAT rules for outbound connections of the servers behind VIPs. A server whose VIP has no
/// port forwarding uses the VIP's external address instead of the interface address. With `nat-source-vip`,
/// the server of any VIP does so, and the VIP also overrides an IP pool. Flows without source NAT are not
/// affected.
fn with_vips<'t>(
    tables: Vec<Table<'t>>,
    (vips, forwards): (&Vips<'t>, &[Forward]),
    out: &mut Output<'_>,
) -> Vec<Table<'t>> {
    let mut room = NAT_TABLES_MAX - tables.len();
    let mut all = Vec::new();
    for table in tables {
        for (vip, forward) in vips.all.iter().zip(forwards) {
            let (Outside::Addresses(range), Some(target)) = (vip.outside, forward.target()) else { continue };
            let applies = match table.leaves {
                Leaves::Keep => false,
                Leaves::Interface if !vip.entry.is_on("portforward") => true,
                _ => vip.entry.is_on("nat-source-vip"),
            };
            let into = super::zones::common(&vip.from, std::slice::from_ref(&table.to));
            for (outside, server) in range.addresses().zip(target.servers.addresses()).filter(|_| applies) {
                let server = IpNet::from(Ipv4Net::from(server));
                for to in into.iter().filter(|_| addresses::hold(&table.source, &server)) {
                    if room == 0 {
                        let said = format!(
                            "some servers behind VIP {} no longer use the VIP's address for outbound \
                             connections. The import reached the limit of {NAT_TABLES_MAX} source NAT rules",
                            vip.entry.name
                        );
                        out.lacks(&Doubt::new(vip.entry.line, said));
                        continue;
                    }
                    room -= 1;
                    all.push(Table {
                        name: vip.entry.name.clone(),
                        to: to.clone(),
                        source: vec![Prefixes::new("", vec![server])],
                        leaves: Leaves::Pool(Pool { entry: vip.entry, range: Range(outside, outside) }),
                        ..table.clone()
                    });
                }
            }
        }
        all.push(table);
    }
    all
}

fn put(tables: &[Table<'_>], zones: &Zones<'_>, out: &mut Output<'_>) {
    let (mut pools, mut names) = (WrittenPools::default(), NameBook::default());
    // Write the pools first, because an interface address that is in a pool cannot also be used through
    // `address = "group"`.
    let pool =
        |table: &Table<'_>| if let Leaves::Pool(pool) = table.leaves { pools.name(pool, out) } else { None };
    let of_pools: Vec<Option<String>> = tables.iter().map(pool).collect();
    for (table, pool) in tables.iter().zip(of_pools) {
        let address = match table.leaves {
            Leaves::Keep => "keep".to_owned(),
            _ => pool.unwrap_or_else(|| of_interface(table, zones, &pools, out)),
        };
        let [source, destination] = [&table.source, &table.destination].map(|side| {
            if addresses::hold(side, &Family::V4.all()) { Vec::new() } else { out.addresses(side) }
        });
        let (name, from, to) = (names.name(&table.name, |_| true), table.from.clone(), table.to.clone());
        out.draft.source_nat.push(DraftSourceNat { name, from, to, source, destination, address });
    }
}

/// Returns the `address` value that corresponds to the egress interface's address: `interface`, `group`, or
/// the name of a pool that contains the address.
fn of_interface(table: &Table<'_>, zones: &Zones<'_>, pools: &WrittenPools, out: &mut Output<'_>) -> String {
    let fixed = zones.fixed_addresses(&table.to);
    if fixed.is_empty() {
        return "interface".to_owned();
    }
    let Some((range, pool)) = fixed.iter().find_map(|own| pools.overlapping(Range(*own, *own))) else {
        out.own_addresses.insert(table.to.clone());
        return "group".to_owned();
    };
    if range.span() > 0 || fixed.len() > 1 {
        let said = format!(
            "source NAT from zone {} to zone {} may now use any address in IP pool `{pool}`, not just the \
             interface address. The pool overlaps the interface address. To fix this, remove the overlap in \
             FortiOS and import again",
            table.from, table.to
        );
        out.lacks(&Doubt::new(table.line, said));
    }
    out.answered.extend(fixed);
    pool
}

fn leaves<'t>(permit: &Permit<'_, 't>) -> Leaves<'t> {
    permit.policy.map_or(Leaves::Keep, |policy| policy.leaves)
}

fn are_same(one: &Side, other: &Side) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|(a, b)| Rc::ptr_eq(a, b))
}

impl Table<'_> {
    fn overlaps(&self, other: &Table<'_>) -> bool {
        let meet = |own: &Side, other: &Side| addresses::v4(own).any(|net| addresses::touch(other, net));
        meet(&self.source, &other.source) && meet(&self.destination, &other.destination)
    }

    fn holds(&self, other: &Table<'_>) -> bool {
        let holds = |own: &Side, other: &Side| addresses::v4(other).all(|net| addresses::hold(own, net));
        holds(&self.source, &other.source) && holds(&self.destination, &other.destination)
    }
}
