//! Converts a firewall filter that consists of discarding terms and a final accept to deny rules. The accept
//! only hands packets to the security policies, so it becomes no rule.

use super::super::ImportError;
use super::super::draft::{DraftRule, DraftTerm};
use super::super::prefixes::parse_prefix;
use super::super::report::TrafficEffect;
use super::applications::MAX_TERMS_PER_APPLICATION;
use super::dhcp::DHCPV6_SERVICE;
use super::filters::{FILTER_STATEMENTS, address_family, find_definition, has_only, has_only_values};
use super::policies::RuleWriter;
use super::terms::{PROTOCOLS_WITH_PORTS, is_icmp, parse_port_range, parse_protocol};
use super::tree::{ConfigTree, StatementId};
use crate::draft::format_port_range;
use ipnet::IpNet;
use tidegate_rules::addr::proto;
use tidegate_rules::{ApplicationTerm, NODE_SERVICES, NodeServicePorts, PREDEFINED_APPLICATIONS, PortRange};

/// The lowest port that source NAT assigns in Junos.
const FIRST_NAT_PORT: u16 = 1024;
const DHCPV6_TERMS: &[ApplicationTerm] = &[ApplicationTerm {
    protocol: proto::UDP,
    source_ports: PortRange::ALL,
    destination_ports: PortRange { first: 547, last: 547 },
}];

/// The conditions on one endpoint of a packet. An empty list matches everything.
#[derive(Default, PartialEq)]
struct Endpoint {
    prefixes: Vec<IpNet>,
    ports: Vec<(u16, u16)>,
}

/// The packets that a term discards.
#[derive(PartialEq)]
struct Discard {
    term: StatementId,
    /// An empty list matches all protocols.
    protocols: Vec<u32>,
    /// The endpoint in the filter's zone. The filter and the rules see the same address and port.
    near: Endpoint,
    /// The other endpoint, which NAT may present to the zone with a different address and port.
    far: Endpoint,
}

/// A filter that deny rules can replace in one zone.
#[derive(PartialEq)]
pub(super) struct DiscardFilter {
    definition: StatementId,
    zone: String,
    is_ipv4: bool,
    discards: Vec<Discard>,
}

impl DiscardFilter {
    /// Reads the filter that a statement such as `input NAME` applies in `zone`. Returns `None` if deny rules
    /// could miss a flow that the filter discards.
    pub(super) fn read(
        tree: &ConfigTree<'_>,
        root: StatementId,
        direction: StatementId,
        zone: &str,
    ) -> Option<Self> {
        let is_input = match tree.word(direction) {
            "input" | "input-list" => true,
            "output" | "output-list" => false,
            _ => return None,
        };
        let is_ipv4 = address_family(tree, direction)? == "inet";
        let [name] = plain_values(tree, direction)?[..] else { return None };
        let definition = find_definition(tree, root, direction, name)?;
        let mut terms = Vec::from_iter(tree.statements_at(definition, &["term"]));
        let last = terms.pop()?;
        if !has_only(tree, definition, &FILTER_STATEMENTS)
            || !has_only(tree, last, &["then"])
            || terminating_action(tree, last)? != "accept"
        {
            return None;
        }
        let mut discards = Vec::new();
        for term in terms {
            if !has_only(tree, term, &["from", "then"])
                || !matches!(terminating_action(tree, term)?, "discard" | "reject")
            {
                return None;
            }
            let start = discards.len();
            for sides in [[0, 0], [0, 1], [1, 0], [1, 1]] {
                let discard = read_discard(tree, term, is_input, is_ipv4, sides)?;
                if !discards[start..].contains(&discard) {
                    discards.push(discard);
                }
            }
        }
        let filter = DiscardFilter { definition, zone: zone.to_owned(), is_ipv4, discards };
        (!filter.nat_may_change_match(tree, root)).then_some(filter)
    }

    /// Returns true if the filter may match a translated address or port that the rules do not see. Checks the
    /// Junos rule sets, because the import may have skipped some of their rules.
    fn nat_may_change_match(&self, tree: &ConfigTree<'_>, root: StatementId) -> bool {
        let rule_sets = |kind| tree.statements_at(root, &["security", "nat", kind, "rule-set"]);
        let may_cover_zone = |rule_set, side| {
            tree.find_active_path(rule_set, &[side]).is_none_or(|context| {
                !has_only(tree, context, &["zone"]) || tree.contains_any_word(context, &[&self.zone, "any"])
            })
        };
        let has_destination_nat = rule_sets("static").next().is_some()
            || rule_sets("destination").any(|set| may_cover_zone(set, "from"));
        let has_source_nat = rule_sets("source")
            .any(|set| may_cover_zone(set, "to") || tree.contains_any_word(set, &["persistent-nat"]));
        (has_destination_nat || has_source_nat)
            && self.discards.iter().any(|Discard { far, .. }| {
                far.prefixes.iter().any(|prefix| prefix.prefix_len() > 0)
                    || far.ports.iter().any(|(_, last)| has_destination_nat || *last >= FIRST_NAT_PORT)
            })
    }

    /// Returns the services of the firewall itself whose packets the filter may discard, for any address.
    pub(super) fn affected_services(&self) -> impl Iterator<Item = &'static str> {
        let node_services = NODE_SERVICES.iter().filter_map(|service| match service.ports {
            NodeServicePorts::Fixed(terms) => Some((service.name, terms)),
            NodeServicePorts::Cluster | NodeServicePorts::Metrics => None,
        });
        let may_discard = |term: &ApplicationTerm| {
            let ports = term.destination_ports;
            self.discards.iter().any(|Discard { protocols, far, .. }| {
                (protocols.is_empty() || protocols.contains(&term.protocol.into()))
                    && (far.ports.is_empty()
                        || far.ports.iter().any(|(first, last)| *first <= ports.last && ports.first <= *last))
            })
        };
        let services = PREDEFINED_APPLICATIONS
            .iter()
            .map(|it| (it.name, it.terms))
            .chain(node_services)
            .chain([(DHCPV6_SERVICE, DHCPV6_TERMS)]);
        services.filter(move |(_, terms)| terms.iter().any(may_discard)).map(|(name, _)| name)
    }

    /// Appends and reports the deny rules. A stateless filter drops replies too, so each term denies flows both
    /// from and to the zone.
    pub(super) fn write_rules(&self, writer: &mut RuleWriter<'_, '_, '_>) -> Result<(), ImportError> {
        let (tree, zone) = (writer.tree, self.zone.as_str());
        let (filter, line) = (tree.word(self.definition), tree.line(self.definition));
        let reason = format!(
            "the firewall filter `{filter}` became deny rules for the whole zone, including flows whose replies \
             it discards. The rules do not apply to the ICMP errors and FTP data connections of permitted sessions"
        );
        let addresses = |endpoint: &Endpoint| match endpoint.prefixes.as_slice() {
            [] => vec![if self.is_ipv4 { "0.0.0.0/0" } else { "::/0" }.to_owned()],
            prefixes => prefixes.iter().map(IpNet::to_string).collect(),
        };
        for Discard { term, protocols, near, far } in &self.discards {
            let name = format!("filter-{filter}-{}", tree.word(*term));
            for (from, to, source, destination) in [(zone, "any", near, far), ("any", zone, far, near)] {
                let terms = application_terms(protocols, source, destination);
                let application = writer.applications.get_or_create_application_matching_terms(
                    &name,
                    terms,
                    writer.draft_policy,
                );
                let rule = DraftRule {
                    action: "deny",
                    source: addresses(source),
                    destination: addresses(destination),
                    application: vec![application],
                    denies_more_than_original: true,
                    ..DraftRule::default()
                };
                writer.push_rule(&name, from, to, rule, tree.line(*term))?;
                let final_name = writer.draft_policy.rule.last().map_or(&name, |rule| &rule.name);
                let label = format!("{final_name} ({from} to {to})");
                writer.report.add_finding(line, &reason, TrafficEffect::DeniesMore, Some(&label));
            }
        }
        writer.pending_import_statuses.push((self.definition, String::new()));
        Ok(())
    }
}

/// Returns the values of a statement, or `None` if there are none or one has a qualifier such as `except`.
fn plain_values<'a>(tree: &'a ConfigTree<'_>, id: StatementId) -> Option<Vec<&'a str>> {
    let values = Vec::from_iter(tree.statements_at(id, &[]).map(|value| tree.word(value)));
    (!values.is_empty() && has_only_values(tree, id)).then_some(values)
}

/// Returns the only action of a term, apart from counting and logging.
fn terminating_action<'a>(tree: &'a ConfigTree<'_>, term: StatementId) -> Option<&'a str> {
    let mut found = None;
    for action in tree.statements_at(term, &["then"]) {
        match tree.word(action) {
            "count" if has_only_values(tree, action) => {}
            "log" | "syslog" if has_only(tree, action, &[]) => {}
            word if found.is_none() && (word == "reject" || has_only(tree, action, &[])) => {
                found = Some(word)
            }
            _ => return None,
        }
    }
    found
}

/// Reads the conditions of a term. `address` and `port` match either endpoint, so the caller selects a side for
/// each: 0 is the source, and 1 is the destination.
fn read_discard(
    tree: &ConfigTree<'_>,
    term: StatementId,
    is_input: bool,
    is_ipv4: bool,
    [address_side, port_side]: [usize; 2],
) -> Option<Discard> {
    let mut protocols = Vec::new();
    let mut endpoints = <[Endpoint; 2]>::default();
    // A policy cannot contain IPv4-mapped addresses.
    let is_in_family =
        |prefix: &IpNet| prefix.addr().is_ipv4() == is_ipv4 && prefix.addr().to_canonical() == prefix.addr();
    for condition in tree.statements_at(term, &["from"]) {
        let word = tree.word(condition);
        let (side, field) = match word.split_once('-') {
            Some(("source", field)) => (Some(0), field),
            Some(("destination", field)) => (Some(1), field),
            _ => (None, word),
        };
        for value in plain_values(tree, condition)? {
            match field {
                "address" => endpoints[side.unwrap_or(address_side)]
                    .prefixes
                    .push(parse_prefix(value).filter(is_in_family)?),
                "port" => endpoints[side.unwrap_or(port_side)].ports.push(parse_port_range(value)?),
                "protocol" | "next-header" | "payload-protocol" => protocols.push(parse_protocol(value)?),
                _ => return None,
            }
        }
    }
    let [source, destination] = endpoints;
    let has_ports = !source.ports.is_empty() || !destination.ports.is_empty();
    // Rules cannot match ICMP errors or IPv6 extension headers. Without a protocol, Junos compares ports with the
    // payload of any protocol.
    let is_supported = |protocol: &u32| {
        PROTOCOLS_WITH_PORTS.contains(protocol) || (is_ipv4 && !has_ports && !is_icmp(*protocol))
    };
    if !protocols.iter().all(is_supported)
        || (has_ports && protocols.is_empty())
        || protocols.len() * source.ports.len().max(1) * destination.ports.len().max(1)
            > MAX_TERMS_PER_APPLICATION
    {
        return None;
    }
    let (near, far) = if is_input { (source, destination) } else { (destination, source) };
    Some(Discard { term, protocols, near, far })
}

fn application_terms(protocols: &[u32], source: &Endpoint, destination: &Endpoint) -> Vec<DraftTerm> {
    let ports = |endpoint: &Endpoint| match endpoint.ports.as_slice() {
        [] => vec![None],
        ranges => ranges.iter().map(|range| Some(format_port_range(*range))).collect(),
    };
    let mut terms = Vec::new();
    for &protocol in protocols {
        for source_port in ports(source) {
            for destination_port in ports(destination) {
                terms.push(DraftTerm {
                    protocol,
                    source_port: source_port.clone(),
                    destination_port,
                    icmp_type: None,
                });
            }
        }
    }
    terms
}
