//! Describes the set of flows that a NAT rule matches.

use super::super::super::draft::DraftTerm;
use super::super::tree::StatementId;
use super::values::{PortRange, format_prefix, prefixes_overlap};
use crate::draft::format_port_range;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use tidegate_rules::addr::proto;

/// The protocols for which a Tidegate NAT rule can match ports.
pub(super) const PROTOCOLS_WITH_PORTS: [u8; 2] = [proto::TCP, proto::UDP];

/// The match criteria of a NAT rule. Zones have their Junos names, and `any` matches all zones.
#[derive(Clone, Debug)]
pub(super) struct NatMatch {
    pub(super) from_zones: Vec<String>,
    pub(super) to_zones: Vec<String>,
    pub(super) source_addresses: NatAddresses,
    pub(super) destination_addresses: NatAddresses,
    /// Empty matches all protocols.
    pub(super) services: Vec<NatService>,
}

/// The source or destination addresses of a NAT rule.
#[derive(Clone, Debug)]
pub(super) struct NatAddresses {
    /// Sorted and disjoint.
    pub(super) nets: Vec<IpNet>,
    /// The tree node that lists the address book names from which `nets` was resolved, if the rule uses only
    /// names.
    pub(super) address_name_list_node: Option<StatementId>,
}

/// A set of protocols that share the same destination ports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct NatService {
    pub(super) protocols: Vec<u8>,
    /// Empty matches all ports.
    pub(super) ports: Vec<PortRange>,
}

impl NatMatch {
    /// Returns true if a flow can match both sets of criteria.
    pub(super) fn overlaps(&self, other: &NatMatch) -> bool {
        let is_any = self.services.is_empty() || other.services.is_empty();
        zones_overlap(&self.from_zones, &other.from_zones)
            && zones_overlap(&self.to_zones, &other.to_zones)
            && prefixes_overlap(&self.destination_addresses.nets, &other.destination_addresses.nets)
            && prefixes_overlap(&self.source_addresses.nets, &other.source_addresses.nets)
            && (is_any
                || self
                    .services
                    .iter()
                    .any(|service| other.services.iter().any(|other| service.overlaps(other))))
    }

    pub(super) fn has_ipv4(&self) -> bool {
        [&self.source_addresses, &self.destination_addresses]
            .iter()
            .all(|side| matches!(side.nets.first(), Some(IpNet::V4(_))))
    }

    pub(super) fn has_ipv6(&self) -> bool {
        [&self.source_addresses, &self.destination_addresses]
            .iter()
            .all(|side| matches!(side.nets.last(), Some(IpNet::V6(_))))
    }

    pub(super) fn zone_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.from_zones
            .iter()
            .flat_map(|from| self.to_zones.iter().map(move |to| (from.as_str(), to.as_str())))
    }

    /// Converts the services to application terms.
    pub(super) fn to_terms(&self) -> Vec<DraftTerm> {
        let mut terms = Vec::new();
        for NatService { protocols, ports } in &self.services {
            for protocol in protocols {
                let protocol_term = DraftTerm { protocol: u32::from(*protocol), ..DraftTerm::default() };
                let port_term = |ports: &PortRange| DraftTerm {
                    destination_port: Some(format_port_range(*ports)),
                    ..protocol_term.clone()
                };
                terms.extend(ports.iter().map(port_term));
                terms.extend(ports.is_empty().then_some(protocol_term));
            }
        }
        terms
    }
}

impl NatAddresses {
    pub(super) fn any() -> Self {
        NatAddresses::from_prefixes(&[Ipv4Net::default().into(), Ipv6Net::default().into()])
    }

    pub(super) fn from_prefixes(nets: &[IpNet]) -> Self {
        NatAddresses { nets: IpNet::aggregate(&nets.to_vec()), address_name_list_node: None }
    }

    pub(super) fn ipv4_prefixes(&self) -> Vec<Ipv4Net> {
        self.nets.iter().filter_map(|net| if let IpNet::V4(v4) = net { Some(*v4) } else { None }).collect()
    }

    /// Returns true if every prefix covers an entire address family.
    pub(super) fn covers_entire_families(&self) -> bool {
        self.nets.iter().all(|net| net.prefix_len() == 0)
    }

    /// Returns the addresses as a `source` or `destination` list of a `[[rule]]`.
    pub(super) fn to_rule_addresses(&self) -> Vec<String> {
        match self.covers_entire_families() && self.nets.len() != 1 {
            true => vec!["any".to_owned()],
            false => self.nets.iter().copied().map(format_prefix).collect(),
        }
    }
}

impl NatService {
    fn overlaps(&self, other: &NatService) -> bool {
        let is_any_port = self.ports.is_empty() || other.ports.is_empty();
        let is_shared = |(first, last): &PortRange| other.ports.iter().any(|(a, b)| first <= b && a <= last);
        self.protocols.iter().any(|protocol| other.protocols.contains(protocol))
            && (is_any_port || self.ports.iter().any(is_shared))
    }
}

/// Returns true if `zones` contains `zone` or `any`.
pub(super) fn includes_zone(zones: &[String], zone: &str) -> bool {
    zones.iter().any(|name| name == zone || name == "any")
}

fn zones_overlap(left: &[String], right: &[String]) -> bool {
    left.iter().any(|zone| zone == "any" || includes_zone(right, zone))
}
