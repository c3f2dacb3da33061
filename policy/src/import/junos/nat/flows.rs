//! Describes the set of flows that a NAT rule matches.

use super::super::super::draft::DraftTerm;
use super::super::tree::Id;
use super::values::{Ports, overlap, port_text, short};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use tidegate_rules::addr::proto;

/// The protocols for which a Tidegate NAT rule can match ports.
pub(super) const WITH_PORTS: [u8; 2] = [proto::TCP, proto::UDP];

/// The match criteria of a NAT rule. Zones have their Junos names, and `any` matches all zones.
#[derive(Clone, Debug)]
pub(super) struct Flows {
    pub(super) from: Vec<String>,
    pub(super) to: Vec<String>,
    pub(super) source: Addresses,
    pub(super) destination: Addresses,
    /// Empty matches all protocols.
    pub(super) services: Vec<Service>,
}

/// The source or destination addresses of a NAT rule.
#[derive(Clone, Debug)]
pub(super) struct Addresses {
    /// Sorted and disjoint.
    pub(super) nets: Vec<IpNet>,
    /// The tree node that lists the address book names from which `nets` was resolved, if the rule uses only
    /// names.
    pub(super) names: Option<Id>,
}

/// A set of protocols that share the same destination ports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Service {
    pub(super) protocols: Vec<u8>,
    /// Empty matches all ports.
    pub(super) ports: Vec<Ports>,
}

impl Flows {
    /// Returns true if a flow can match both sets of criteria.
    pub(super) fn meet(&self, other: &Flows) -> bool {
        let is_any = self.services.is_empty() || other.services.is_empty();
        zones_meet(&self.from, &other.from)
            && zones_meet(&self.to, &other.to)
            && overlap(&self.destination.nets, &other.destination.nets)
            && overlap(&self.source.nets, &other.source.nets)
            && (is_any || self.services.iter().any(|one| other.services.iter().any(|other| one.meets(other))))
    }

    pub(super) fn has_ipv4(&self) -> bool {
        [&self.source, &self.destination].iter().all(|side| matches!(side.nets.first(), Some(IpNet::V4(_))))
    }

    pub(super) fn has_ipv6(&self) -> bool {
        [&self.source, &self.destination].iter().all(|side| matches!(side.nets.last(), Some(IpNet::V6(_))))
    }

    pub(super) fn zone_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.from.iter().flat_map(|from| self.to.iter().map(move |to| (from.as_str(), to.as_str())))
    }

    /// Converts the services to application terms.
    pub(super) fn terms(&self) -> Vec<DraftTerm> {
        let mut terms = Vec::new();
        for Service { protocols, ports } in &self.services {
            for protocol in protocols {
                let all = DraftTerm { protocol: u32::from(*protocol), ..DraftTerm::default() };
                let some =
                    |ports: &Ports| DraftTerm { destination_port: Some(port_text(*ports)), ..all.clone() };
                terms.extend(ports.iter().map(some));
                terms.extend(ports.is_empty().then_some(all));
            }
        }
        terms
    }
}

impl Addresses {
    pub(super) fn any() -> Self {
        Addresses::of(&[Ipv4Net::default().into(), Ipv6Net::default().into()])
    }

    pub(super) fn of(nets: &[IpNet]) -> Self {
        Addresses { nets: IpNet::aggregate(&nets.to_vec()), names: None }
    }

    pub(super) fn v4(&self) -> Vec<Ipv4Net> {
        self.nets.iter().filter_map(|net| if let IpNet::V4(v4) = net { Some(*v4) } else { None }).collect()
    }

    /// Returns true if every prefix covers an entire address family.
    pub(super) fn is_all(&self) -> bool {
        self.nets.iter().all(|net| net.prefix_len() == 0)
    }

    /// Returns the addresses as a `source` or `destination` list of a `[[rule]]`.
    pub(super) fn rule_side(&self) -> Vec<String> {
        match self.is_all() && self.nets.len() != 1 {
            true => vec!["any".to_owned()],
            false => self.nets.iter().copied().map(short).collect(),
        }
    }
}

impl Service {
    fn meets(&self, other: &Service) -> bool {
        let is_all = self.ports.is_empty() || other.ports.is_empty();
        let is_shared = |(first, last): &Ports| other.ports.iter().any(|(a, b)| first <= b && a <= last);
        self.protocols.iter().any(|one| other.protocols.contains(one))
            && (is_all || self.ports.iter().any(is_shared))
    }
}

/// Returns true if `zones` contains `zone` or `any`.
pub(super) fn has_zone(zones: &[String], zone: &str) -> bool {
    zones.iter().any(|one| one == zone || one == "any")
}

fn zones_meet(these: &[String], those: &[String]) -> bool {
    these.iter().any(|zone| zone == "any" || has_zone(those, zone))
}
