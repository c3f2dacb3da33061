//! Reads the NAT rules of all rule sets and their match criteria, in Junos evaluation order.

use super::super::super::draft::{Draft, DraftTerm};
use super::super::applications::JunosApplications;
use super::super::interfaces::{MAIN_INSTANCE, Units, full_name};
use super::super::policies::{HOST, OF_THE_HOST, RuleWriter};
use super::super::terms;
use super::super::tree::Id;
use super::Unsaid;
use super::flows::{Addresses, Flows, Service, WITH_PORTS};
use super::values::{self, Ports};
use std::collections::{BTreeMap, BTreeSet};

/// The context types of a rule set, in order of precedence.
const CONTEXTS: [&str; 3] = ["interface", "zone", "routing-instance"];
const FIELDS: [&str; 8] = [
    "source-address",
    "source-address-name",
    "destination-address",
    "destination-address-name",
    "source-port",
    "destination-port",
    "protocol",
    "application",
];

/// The three hierarchies of `security nat` that contain rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NatKind {
    Static,
    Destination,
    Source,
}

/// A Junos NAT rule.
#[derive(Clone, Debug)]
pub(super) struct NatRule {
    pub(super) id: Id,
    pub(super) kind: NatKind,
    pub(super) name: String,
    /// Identifies the rule in the import summary.
    pub(super) label: String,
    /// The flows that the rule matches, or a superset of them.
    pub(super) flows: Flows,
    /// The reason why `flows` may be a superset. `None` if it is exact.
    pub(super) wider: Option<Unsaid>,
    /// The statement under `then source-nat`, `then destination-nat` or `then static-nat`.
    pub(super) action: Result<Id, Unsaid>,
}

/// The `from` or `to` context of a rule set.
struct Context {
    /// Index into [`CONTEXTS`].
    rank: usize,
    zones: Vec<String>,
    wider: Option<Unsaid>,
}

struct RuleReader<'w, 'a, 't, 'd> {
    out: &'w mut RuleWriter<'a, 't, 'd>,
    units: &'w Units<'a>,
    /// A separate resolver whose output is discarded. NAT tables list protocols and ports directly, so they
    /// need no applications.
    applications: JunosApplications<'a, 't>,
}

/// Returns the static, destination and source NAT rules, in that order.
pub(super) fn read<'a>(
    out: &mut RuleWriter<'a, '_, '_>,
    (top, nat): (Id, Id),
    units: &Units<'a>,
) -> [Vec<NatRule>; 3] {
    let applications = JunosApplications::new(out.tree, top, false, &mut Draft::default());
    let mut reader = RuleReader { out, units, applications };
    [NatKind::Static, NatKind::Destination, NatKind::Source].map(|kind| reader.kind(nat, kind))
}

impl NatKind {
    pub(super) fn word(self) -> &'static str {
        match self {
            NatKind::Static => "static",
            NatKind::Destination => "destination",
            NatKind::Source => "source",
        }
    }
}

impl NatRule {
    /// Returns the rule's action. Fails if the action is missing or unsupported, or if NAT tables cannot
    /// match exactly the same flows.
    pub(super) fn exact_action(&self) -> Result<Id, Unsaid> {
        self.wider.clone().map_or(self.action.clone(), Err)
    }
}

impl RuleReader<'_, '_, '_, '_> {
    fn kind(&mut self, nat: Id, kind: NatKind) -> Vec<NatRule> {
        let tree = self.out.tree;
        let mut all = Vec::new();
        for set in tree.said(nat, &[kind.word(), "rule-set"]) {
            let from = self.context(set, "from");
            let to = match kind {
                NatKind::Source => self.context(set, "to"),
                _ => Context::any(
                    tree.at(set, &["to"]).map(|_| "`to` is valid only in a source NAT rule set".to_owned()),
                ),
            };
            if from.zones.is_empty() || to.zones.is_empty() {
                self.out.judged.push((set, OF_THE_HOST.to_owned()));
                continue;
            }
            for rule in tree.said(set, &["rule"]) {
                from.zones.iter().chain(&to.zones).for_each(|zone| drop(self.out.zone(zone)));
                all.push(((to.rank, from.rank), self.rule(rule, kind, (&from, &to))));
            }
        }
        all.sort_by_key(|(rank, _)| *rank);
        all.into_iter().map(|(_, rule)| rule).collect()
    }

    fn context(&self, set: Id, side: &str) -> Context {
        let tree = self.out.tree;
        let said: Vec<Id> = tree.said(set, &[side]).collect();
        let names: Vec<&str> =
            said.iter().flat_map(|by| tree.said(*by, &[])).map(|id| tree.word(id)).collect();
        let rank = match said[..] {
            [by] if !names.is_empty() => CONTEXTS.iter().position(|known| *known == tree.word(by)),
            _ => None,
        };
        let Some(rank) = rank else {
            return Context::any(Some(format!(
                "`{side}` in the rule set does not specify zones or interfaces"
            )));
        };
        let found = match CONTEXTS[rank] {
            "interface" => self.of_interfaces(&names),
            "zone" => Ok((names.into_iter().filter(|zone| *zone != HOST).map(str::to_owned).collect(), None)),
            _ => self.of_instances(&names).map(|zones| (zones, None)),
        };
        match found {
            Ok((zones, wider)) => Context { rank, zones, wider },
            Err(why) => Context { rank, ..Context::any(Some(why)) },
        }
    }

    /// Returns the zones of the interfaces, and a reason if those zones also contain other interfaces.
    fn of_interfaces(&self, names: &[&str]) -> Result<(Vec<String>, Option<Unsaid>), Unsaid> {
        let zone = |name: &&str| {
            self.units
                .zone_of(name)
                .ok_or(format!("the rule set matches on interface {name}, which is not in a zone"))
        };
        let zones = names.iter().map(zone).collect::<Result<BTreeSet<_>, _>>()?;
        let named: BTreeSet<String> = names.iter().map(|name| full_name(name)).collect();
        let shared =
            zones.iter().find(|zone| self.units.of_zone(zone).any(|(name, _)| !named.contains(name)));
        let wider = shared.map(|zone| {
            format!(
                "the rule set covers only some interfaces of zone {zone}, but Tidegate NAT rules can match \
                 only whole zones"
            )
        });
        Ok((zones.into_iter().map(str::to_owned).collect(), wider))
    }

    fn of_instances(&self, names: &[&str]) -> Result<Vec<String>, Unsaid> {
        let mut zones = BTreeSet::new();
        for name in names {
            let before = zones.len();
            zones.extend(self.units.zones_in(name));
            if zones.len() == before {
                return Err(format!(
                    "the rule set matches on routing instance {name}, but none of that \
                    instance's interfaces is in a zone"
                ));
            }
        }
        // The instance covers all zones, so one table for `any` suffices.
        if names == [MAIN_INSTANCE] && self.out.zones.keys().all(|zone| zones.contains(zone.as_str())) {
            return Ok(vec!["any".to_owned()]);
        }
        Ok(zones.into_iter().map(str::to_owned).collect())
    }

    fn rule(&mut self, id: Id, kind: NatKind, (from, to): (&Context, &Context)) -> NatRule {
        let tree = self.out.tree;
        let mut doubts: Vec<Unsaid> = from.wider.iter().chain(&to.wider).cloned().collect();
        let parts = tree.said(id, &[]).map(|part| tree.word(part));
        let unknown = parts.filter(|part| !["match", "then", "description"].contains(part));
        doubts.extend(unknown.map(|part| format!("the rule contains the unknown statement `{part}`")));
        let fields = tree.said(id, &["match"]).map(|field| tree.word(field));
        doubts.extend(fields.filter(|field| !FIELDS.contains(field)).map(no_match));
        let source = or_all(self.addresses(id, "source-address"), &mut doubts);
        let destination = or_all(self.addresses(id, "destination-address"), &mut doubts);
        if destination.is_none() && kind != NatKind::Source {
            doubts.push("it has no `destination-address`".to_owned());
        }
        let services = self.services(id, &mut doubts);
        if !self.ports(id, "source-port").is_ok_and(|ports| ports.is_empty()) {
            doubts.push(no_match("source-port"));
        }
        if kind == NatKind::Source && !services.is_empty() {
            doubts.push(no_match("protocol, port or application"));
        }
        let [source, destination] = [source, destination].map(|side| side.unwrap_or_else(Addresses::any));
        let name = tree.word(id).to_owned();
        let label = match kind {
            NatKind::Source => format!("{name} ({} to {})", from.zones.join(" and "), to.zones.join(" and ")),
            _ => format!("{name} (from {})", from.zones.join(" and ")),
        };
        let flows = Flows { from: from.zones.clone(), to: to.zones.clone(), source, destination, services };
        NatRule {
            id,
            kind,
            name,
            label,
            flows,
            wider: doubts.into_iter().next(),
            action: self.action(id, kind),
        }
    }

    fn action(&self, rule: Id, kind: NatKind) -> Result<Id, Unsaid> {
        let tree = self.out.tree;
        let own = format!("{}-nat", kind.word());
        let is_known = |id: &Id| [own.as_str(), "rule-session-count-alarm"].contains(&tree.word(*id));
        let mut actions = tree.said(rule, &["then", &own]);
        let action = actions.next().ok_or(format!("the rule has no `then {own}`"))?;
        match tree.said(rule, &["then"]).find(|id| !is_known(id)).or(actions.next()) {
            Some(other) => Err(format!("`{}` is not supported", tree.word(other))),
            None => Ok(action),
        }
    }

    /// Resolves the source or destination addresses of a rule. Returns `None` if the rule does not match on
    /// that field.
    fn addresses(&mut self, rule: Id, field: &str) -> Result<Option<Addresses>, Unsaid> {
        let tree = self.out.tree;
        let mut nets = Vec::new();
        for text in tree.said(rule, &["match", field]).map(|id| tree.word(id)) {
            nets.push(super::super::prefixes::parse(text).ok_or(format!("{text} is not a valid prefix"))?);
        }
        let names = tree.at(rule, &["match", &format!("{field}-name")]);
        let names = names.filter(|names| tree.said(*names, &[]).next().is_some());
        let Some(list) = names else { return Ok((!nets.is_empty()).then(|| Addresses::of(&nets))) };
        let names = names.filter(|_| nets.is_empty());
        for name in tree.said(list, &[]) {
            nets.extend(self.out.books.prefixes(tree.word(name))?);
        }
        Ok(Some(Addresses { names, ..Addresses::of(&nets) }))
    }

    /// Returns the port ranges of a match field. An empty list matches all ports.
    fn ports(&self, rule: Id, field: &str) -> Result<Vec<Ports>, Unsaid> {
        let tree = self.out.tree;
        let words = tree.at(rule, &["match", field]).map(|id| values::words(tree, id)).unwrap_or_default();
        let ports = values::ports(&words).ok_or(format!("cannot parse `{field} {}`", words.join(" ")))?;
        Ok(if field == "source-port" && ports.iter().any(|ports| is_every(*ports)) {
            Vec::new()
        } else {
            ports
        })
    }

    fn services(&mut self, rule: Id, doubts: &mut Vec<Unsaid>) -> Vec<Service> {
        let tree = self.out.tree;
        let protocol = |id: Id| {
            let number = terms::protocol(tree.word(id)).and_then(|number| u8::try_from(number).ok());
            number.ok_or(format!("unknown protocol {}", tree.word(id)))
        };
        let protocols: Vec<u8> =
            or_all(tree.said(rule, &["match", "protocol"]).map(protocol).collect(), doubts);
        let ports = or_all(self.ports(rule, "destination-port"), doubts);
        let names: Vec<&str> = tree.said(rule, &["match", "application"]).map(|id| tree.word(id)).collect();
        let has_applications = !names.is_empty() && !names.contains(&"any");
        if protocols.is_empty() && ports.is_empty() {
            let terms =
                if has_applications { or_all(self.applications.terms(&names), doubts) } else { Vec::new() };
            return of_terms(&terms, doubts);
        }
        if has_applications {
            doubts.push(no_match("both an application and a protocol or port"));
        }
        if !ports.is_empty() && !protocols.iter().all(|protocol| WITH_PORTS.contains(protocol)) {
            doubts.push(
                "it has a port number, but Tidegate NAT supports ports only for TCP and UDP".to_owned(),
            );
            return vec![Service { protocols, ports: Vec::new() }];
        }
        vec![Service { protocols: if protocols.is_empty() { WITH_PORTS.to_vec() } else { protocols }, ports }]
    }
}

impl Context {
    /// Returns a context that matches all zones. It has the highest precedence, because an unrecognized
    /// context may take precedence over all others.
    fn any(wider: Option<Unsaid>) -> Self {
        Context { rank: 0, zones: vec!["any".to_owned()], wider }
    }
}

/// Converts application terms to services, grouping protocols that have the same ports.
fn of_terms(terms: &[DraftTerm], doubts: &mut Vec<Unsaid>) -> Vec<Service> {
    let range = |text: &String| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some((first.parse().ok()?, last.parse().ok()?)).filter(|ports| !is_every(*ports))
    };
    // `None` means all ports.
    let mut by_protocol: BTreeMap<u8, BTreeSet<Option<Ports>>> = BTreeMap::new();
    for term in terms {
        let protocol = u8::try_from(term.protocol).unwrap_or(u8::MAX);
        let said = term.destination_port.as_ref().and_then(range);
        let ports = said.filter(|_| WITH_PORTS.contains(&protocol));
        if term.source_port.as_ref().and_then(range).is_some() {
            doubts.push(no_match("source-port"));
        } else if term.icmp_type.is_some() || ports != said {
            doubts.push(no_match("ICMP types or SCTP ports"));
        }
        by_protocol.entry(protocol).or_default().insert(ports);
    }
    let mut by_ports: BTreeMap<Vec<Ports>, Vec<u8>> = BTreeMap::new();
    for (protocol, ports) in by_protocol {
        by_ports
            .entry(ports.into_iter().collect::<Option<_>>().unwrap_or_default())
            .or_default()
            .push(protocol);
    }
    by_ports.into_iter().map(|(ports, protocols)| Service { protocols, ports }).collect()
}

/// Returns true if the range covers all ports. Port 0 is ignored because no flow uses it.
fn is_every((first, last): Ports) -> bool {
    first <= 1 && last == u16::MAX
}

/// Returns the parsed match condition. On an error, appends the reason to `doubts`, the reasons why the rule
/// is inexact, and returns the default, which matches everything.
fn or_all<T: Default>(read: Result<T, Unsaid>, doubts: &mut Vec<Unsaid>) -> T {
    read.unwrap_or_else(|why| {
        doubts.push(why);
        T::default()
    })
}

fn no_match(field: &str) -> Unsaid {
    format!("Tidegate cannot match on {field} in this kind of NAT rule")
}
