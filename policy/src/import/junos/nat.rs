//! Translation of addresses: the rule sets of `security nat` as tables, and the group that answers for their addresses.
//!
//! A rule that cannot be said here is left out and named. Nothing more passes by that: policies see real hosts there as here.

use super::super::ImportRefusal;
use super::super::draft::{
    DraftDestinationNat, DraftGroup, DraftNatPool, DraftSourceNat, DraftStaticNat, NameBook,
};
use super::super::report::Effect;
use super::policies::RuleWriter;
use super::prefixes::range;
use super::tree::{Id, WordTree};
use super::{Reading, RuleSide};
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use tidegate_rules::{ADDRESSES_MAX, NAT_TABLES_MAX};

/// What a pool may not be called: `address` in a table has a meaning of its own for it.
const RESERVED: [&str; 3] = ["keep", "group", "interface"];

/// Names of each kind of table, and the addresses that are used by zone.
#[derive(Default)]
struct NatNames {
    pools: BTreeMap<String, String>,
    pool_names: NameBook,
    tables: [NameBook; 3],
    answered: BTreeMap<String, BTreeSet<Ipv4Addr>>,
}

/// Why a rule is left out.
type Unsaid = String;

impl RuleWriter<'_, '_, '_> {
    /// Writes all tables.
    pub(super) fn translation(&mut self, top: Id) -> Result<(), ImportRefusal> {
        let tree = self.tree;
        let Some(nat) = tree.at(top, &["security", "nat"]) else { return Ok(()) };
        let mut names = NatNames::default();
        for kind in ["static", "destination", "source"] {
            for set in tree.below(nat, &[kind, "rule-set"]) {
                for rule in tree.below(set, &["rule"]) {
                    let written = match kind {
                        "static" => self.static_rule(set, rule, &mut names),
                        "destination" => self.destination_rule((nat, set), rule, &mut names),
                        _ => self.source_rule((top, nat, set), rule, &mut names)?,
                    };
                    if let Err(why) = written {
                        let said = format!("{kind} NAT: {why}");
                        self.report.finding(tree.line(rule), &said, Effect::Missing, None);
                        self.judged.push((rule, said));
                    }
                }
            }
        }
        for part in tree.children(nat) {
            let word = tree.word(part);
            if !["static", "destination", "source", "proxy-arp"].contains(&word)
                && !word.starts_with("apply-groups")
            {
                let said = format!("address translation: `{word}`");
                self.report.finding(tree.line(part), &said, Effect::Missing, None);
                self.judged.push((part, said));
            }
        }
        self.answer_for(top, nat, names);
        Ok(())
    }

    /// The zones that a rule set is for.
    fn zones_of(&mut self, set: Id, side: &str) -> Result<Vec<String>, Unsaid> {
        let tree = self.tree;
        let said = tree.at(set, &[side]).ok_or("without zones")?;
        if let Some(other) = tree.children(said).find(|by| tree.word(*by) != "zone") {
            return Err(format!("by {}, and tables here go by zone", tree.word(other)));
        }
        Ok(tree.below(said, &["zone"]).map(|zone| self.zone(tree.word(zone))).collect())
    }

    fn static_rule(&mut self, set: Id, rule: Id, names: &mut NatNames) -> Result<(), Unsaid> {
        let tree = self.tree;
        matches_only(tree, rule, &["destination-address"])?;
        let outside = one_v4(tree, rule, &["match", "destination-address"])?;
        let then =
            tree.at(rule, &["then", "static-nat", "prefix"]).ok_or("only `static-nat prefix` is here")?;
        let inside = one_v4(tree, then, &[])?;
        if tree.value(then, &[]).is_some_and(|prefix| tree.children(prefix).next().is_some()) {
            return Err("with a port or a routing instance".to_owned());
        }
        if outside.prefix_len() != inside.prefix_len() {
            return Err("prefixes of two lengths".to_owned());
        }
        let zones = self.zones_of(set, "from")?;
        let [zone] = &zones[..] else { return Err("from several zones".to_owned()) };
        let name = names.table(0, tree.word(rule), self.draft.static_nat.len())?;
        let [seen, own] = [outside, inside].map(|prefix| short(&prefix.into()));
        self.draft.static_nat.push(DraftStaticNat { name, zone: zone.clone(), outside: seen, inside: own });
        names.uses(zone, outside.hosts());
        Ok(())
    }

    fn destination_rule(
        &mut self,
        (nat, set): (Id, Id),
        rule: Id,
        names: &mut NatNames,
    ) -> Result<(), Unsaid> {
        let tree = self.tree;
        matches_only(tree, rule, &["destination-address", "destination-port", "protocol"])?;
        let destination = one_v4(tree, rule, &["match", "destination-address"])?;
        let pool = tree.value(rule, &["then", "destination-nat", "pool"]);
        let pool = pool.ok_or("only `destination-nat pool` is here")?;
        let pool =
            tree.at(nat, &["destination", "pool", tree.word(pool)]).ok_or("a pool that is not there")?;
        let server = one_v4(tree, pool, &["address"])?;
        if server.prefix_len() != 32 {
            return Err("to several servers".to_owned());
        }
        let said = tree.value(pool, &["address"]);
        let port =
            said.and_then(|said| tree.value(said, &["port"])).or(tree.value(pool, &["address", "port"]));
        let port = port.map(|port| tree.word(port).parse::<u16>().map_err(|_| "with a port that is none"));
        let port = port.transpose()?;
        let ports = tree.below(rule, &["match", "destination-port"]).map(|first| {
            let last = tree.value(first, &["to"]).map(|last| format!("-{}", tree.word(last)));
            format!("{}{}", tree.word(first), last.unwrap_or_default())
        });
        let ports: Vec<Option<String>> = or_none(ports.collect());
        if port.is_some() && ports == [None] {
            return Err("to another port, without `destination-port`".to_owned());
        }
        let protocols =
            tree.below(rule, &["match", "protocol"]).map(|protocol| tree.word(protocol).to_owned());
        let mut protocols: Vec<Option<String>> = or_none(protocols.collect());
        if ports != [None] && protocols == [None] {
            protocols = ["tcp", "udp"].map(|protocol| Some(protocol.to_owned())).to_vec();
        }
        let zones = self.zones_of(set, "from")?;
        for (zone, protocol, destination_port) in zones
            .iter()
            .flat_map(|zone| protocols.iter().map(move |protocol| (zone, protocol)))
            .flat_map(|(zone, protocol)| ports.iter().map(move |port| (zone, protocol, port)))
        {
            let name = names.table(1, tree.word(rule), self.draft.destination_nat.len())?;
            self.draft.destination_nat.push(DraftDestinationNat {
                name,
                from: zone.clone(),
                source: Vec::new(),
                destination: vec![short(&destination.into())],
                protocol: protocol.iter().cloned().collect(),
                destination_port: destination_port.iter().cloned().collect(),
                address: server.addr().to_string(),
                port,
            });
            names.uses(zone, destination.hosts());
        }
        Ok(())
    }

    fn source_rule(
        &mut self,
        (top, nat, set): (Id, Id, Id),
        rule: Id,
        names: &mut NatNames,
    ) -> Result<Result<(), Unsaid>, ImportRefusal> {
        let tree = self.tree;
        let lists =
            ["source-address", "source-address-name", "destination-address", "destination-address-name"];
        if let Err(why) = matches_only(tree, rule, &lists) {
            return Ok(Err(why));
        }
        let mut sides = [const { Vec::new() }; 2];
        for (side, [literal, named]) in sides.iter_mut().zip([[lists[0], lists[1]], [lists[2], lists[3]]]) {
            side.extend(tree.below(rule, &["match", literal]).map(|prefix| tree.word(prefix).to_owned()));
            if let Some(list) = tree.at(rule, &["match", named]) {
                let (mut doubts, list) = (Vec::new(), (None, Some(list), false));
                match self.books.side(list, Reading::Surely, self.draft, &mut doubts)? {
                    RuleSide::Names(sets) if doubts.is_empty() => side.extend(sets),
                    RuleSide::Any if doubts.is_empty() => side.push("0.0.0.0/0".to_owned()),
                    _ => return Ok(Err("for an address that is not wholly known".to_owned())),
                }
            }
        }
        Ok(self.source_table((top, nat, set), rule, sides, names))
    }

    fn source_table(
        &mut self,
        (top, nat, set): (Id, Id, Id),
        rule: Id,
        sides: [Vec<String>; 2],
        names: &mut NatNames,
    ) -> Result<(), Unsaid> {
        let tree = self.tree;
        let [source, destination] = sides.map(|side| match side.iter().any(|prefix| prefix == "0.0.0.0/0") {
            true => Vec::new(),
            false => side,
        });
        let (froms, tos) = (self.zones_of(set, "from")?, self.zones_of(set, "to")?);
        let then = tree.value(rule, &["then", "source-nat"]).ok_or("it has no `then source-nat`")?;
        let address = match tree.word(then) {
            "off" => "keep".to_owned(),
            "pool" => {
                let pool = tree.value(then, &[]).map_or("", |pool| tree.word(pool));
                self.pool(nat, pool, &tos, names)?
            }
            "interface" => {
                let own = |zone: &String| {
                    let all = interfaces(tree, top, |name| self.zones.get(name) == Some(zone));
                    all.first().map(|own| (zone.clone(), *own))
                };
                match tos.iter().map(own).collect::<Option<Vec<_>>>() {
                    Some(all) => {
                        all.into_iter().for_each(|(zone, own)| names.uses(&zone, [own]));
                        "group".to_owned()
                    }
                    // It comes by DHCP: no group can have it.
                    None => "interface".to_owned(),
                }
            }
            other => return Err(format!("`source-nat {other}` is not here")),
        };
        for (from, to) in froms.iter().flat_map(|from| tos.iter().map(move |to| (from, to))) {
            let name = names.table(2, tree.word(rule), self.draft.source_nat.len())?;
            let (from, to) = (from.clone(), to.clone());
            let (source, destination, address) = (source.clone(), destination.clone(), address.clone());
            self.draft.source_nat.push(DraftSourceNat { name, from, to, source, destination, address });
        }
        Ok(())
    }

    /// The pool of that name here; it is written when it is first used.
    fn pool(
        &mut self,
        nat: Id,
        name: &str,
        zones: &[String],
        names: &mut NatNames,
    ) -> Result<String, Unsaid> {
        if let Some(own) = names.pools.get(name) {
            return Ok(own.clone());
        }
        let tree = self.tree;
        let pool = tree.at(nat, &["source", "pool", name]).ok_or("a pool that is not there")?;
        let mut addresses: Vec<Ipv4Net> = Vec::new();
        for address in tree.below(pool, &["address"]) {
            addresses.extend(range_of(tree, address).ok_or("a pool without IPv4 addresses")?);
        }
        for part in tree.children(pool).filter(|part| !["address", "description"].contains(&tree.word(*part)))
        {
            self.judged.push((part, "pools here have no such setting: ports are drawn".to_owned()));
        }
        if addresses.is_empty() {
            return Err("a pool without addresses".to_owned());
        }
        let own = names.pool_names.name(name, |name| !RESERVED.contains(&name));
        names.pools.insert(name.to_owned(), own.clone());
        let written = addresses.iter().map(|prefix| short(&(*prefix).into())).collect();
        self.draft.nat_pool.push(DraftNatPool { name: own.clone(), addresses: written, full_cone: false });
        for zone in zones {
            names.uses(zone, addresses.iter().flat_map(Ipv4Net::hosts));
        }
        Ok(own)
    }

    /// Addresses that the source answers for are those of a group here, whoever has them there: an interface, or `proxy-arp`.
    fn answer_for(&mut self, top: Id, nat: Id, names: NatNames) {
        let tree = self.tree;
        let by_proxy = tree.below(nat, &["proxy-arp", "interface"]).flat_map(|interface| {
            tree.below(interface, &["address"]).filter_map(|address| range_of(tree, address)).flatten()
        });
        let by_proxy: Vec<Ipv4Net> = by_proxy.collect();
        let own: BTreeSet<Ipv4Addr> = interfaces(tree, top, |_| true).into_iter().collect();
        let mut left = ADDRESSES_MAX;
        let mut addresses = BTreeMap::new();
        for (zone, used) in names.answered {
            let is_answered = |address: &Ipv4Addr| {
                own.contains(address) || by_proxy.iter().any(|prefix| prefix.contains(address))
            };
            // Those of interfaces first: a group's first address is the one that all share.
            let (first, rest): (Vec<_>, Vec<_>) =
                used.into_iter().filter(is_answered).partition(|address| own.contains(address));
            let all: Vec<String> = first.into_iter().chain(rest).take(left).map(|a| a.to_string()).collect();
            left -= all.len();
            if !all.is_empty() {
                addresses.insert(zone.replace('.', "_"), all);
            }
        }
        if addresses.is_empty() {
            return;
        }
        let said = "Outside addresses belong to a [[group]] here, and to no interface. Its ports are called as their zones: write the \
                    names that your ports have";
        self.report.remarks.push(said.to_owned());
        self.draft.group.push(DraftGroup { id: 1, addresses });
    }
}

impl NatNames {
    fn table(&mut self, kind: usize, wanted: &str, tables: usize) -> Result<String, Unsaid> {
        match tables < NAT_TABLES_MAX {
            true => Ok(self.tables[kind].name(wanted, |_| true)),
            false => Err(format!("more than {NAT_TABLES_MAX} tables")),
        }
    }

    /// Hosts in a zone, or anywhere, know these addresses.
    fn uses(&mut self, zone: &str, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        let used = self.answered.entry(zone.to_owned()).or_default();
        used.extend(addresses.into_iter().take(ADDRESSES_MAX));
    }
}

/// Refuses a rule that matches on more than these.
fn matches_only(tree: &WordTree<'_>, rule: Id, known: &[&str]) -> Result<(), Unsaid> {
    let mut fields = tree.below(rule, &["match"]);
    let other = fields.find(|field| !known.contains(&tree.word(*field)));
    other.map_or(Ok(()), |field| Err(format!("tables here do not match on {}", tree.word(field))))
}

/// The one IPv4 prefix at the end of a path.
fn one_v4(tree: &WordTree<'_>, from: Id, path: &[&str]) -> Result<Ipv4Net, Unsaid> {
    let mut values = tree.below(from, path).filter(|value| tree.word(*value) != "port");
    let (Some(value), None) = (values.next(), values.next()) else {
        return Err("without exactly one address".to_owned());
    };
    match super::prefixes::parse(tree.word(value)) {
        Some(IpNet::V4(prefix)) => Ok(prefix),
        _ => Err(format!("{} is no IPv4 prefix", tree.word(value))),
    }
}

/// `192.0.2.10/31`, or `192.0.2.10/32 to 192.0.2.12/32`.
fn range_of(tree: &WordTree<'_>, address: Id) -> Option<Vec<Ipv4Net>> {
    let host = |text: &str| text.split('/').next().unwrap_or_default().to_owned();
    let prefixes = match tree.value(address, &["to"]) {
        Some(last) => range(&host(tree.word(address)), &host(tree.word(last)))?,
        None => vec![super::prefixes::parse(tree.word(address))?],
    };
    let v4 = prefixes.into_iter().map(|prefix| if let IpNet::V4(v4) = prefix { Some(v4) } else { None });
    v4.collect()
}

/// IPv4 addresses of the interfaces in zones of these names.
fn interfaces(tree: &WordTree<'_>, top: Id, is_meant: impl Fn(&str) -> bool) -> Vec<Ipv4Addr> {
    let zones = tree.below(top, &["security", "zones", "security-zone"]);
    let names =
        zones.filter(|zone| is_meant(tree.word(*zone))).flat_map(|zone| tree.below(zone, &["interfaces"]));
    let addresses = names.flat_map(|name| {
        let (interface, unit) = tree.word(name).split_once('.').unwrap_or((tree.word(name), "0"));
        tree.below(top, &["interfaces", interface, "unit", unit, "family", "inet", "address"])
    });
    let host = |id: Id| tree.word(id).split('/').next()?.parse().ok();
    addresses.filter_map(host).collect()
}

/// A prefix; one of a single host as its address.
fn short(prefix: &IpNet) -> String {
    match prefix.prefix_len() == prefix.max_prefix_len() {
        true => prefix.addr().to_string(),
        false => prefix.to_string(),
    }
}

/// Nothing said is one case, too.
fn or_none(all: Vec<String>) -> Vec<Option<String>> {
    if all.is_empty() { vec![None] } else { all.into_iter().map(Some).collect() }
}
