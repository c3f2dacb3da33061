//! Selects the gateway addresses of the client and the server: a node's own addresses, or virtual addresses
//! from the policy's redundancy groups.

use super::spec::{LabSpec, Routing};
use crate::LabError;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use tidegate_rules::RedundancyGroup;

/// The pseudo node number that makes a [`super::route::HostRoute`] use the virtual addresses, and thus whichever node is
/// active.
pub const VIRTUAL_HOP: u32 = 254;

/// The IPv4 and IPv6 addresses of a host's gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    pub ipv4: String,
    pub ipv6: String,
}

/// The gateways of the client and the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualGateways {
    /// The client's gateway.
    pub outside: Gateway,
    /// The server's gateway.
    pub inside: Gateway,
}

impl VirtualGateways {
    /// Returns the gateways for a new lab. Node 1's own address is used wherever no virtual address is
    /// defined.
    pub(super) fn from_spec(
        spec: &LabSpec,
        outside: &LabLink,
        inside: &LabLink,
    ) -> Result<VirtualGateways, LabError> {
        let node_gateways =
            |number| VirtualGateways { outside: outside.gateway(number), inside: inside.gateway(number) };
        let groups = match (spec.routing, &spec.policy) {
            (Routing::Virtual, Some(policy)) => parse_groups(policy),
            (Routing::Virtual, None) => return Ok(node_gateways(VIRTUAL_HOP)),
            _ => return Ok(node_gateways(1)),
        };
        if groups.is_empty() {
            let reason =
                "virtual takes a policy with a [[group]], which gives client and server their gateways";
            return Err(LabError::BadOption { option: "routing", reason: reason.into() });
        }
        let first_gateway = |link: &LabLink| {
            let on_port = groups
                .iter()
                .flat_map(|group| &group.virtual_addresses)
                .filter(|(port, _)| **port == *link.port);
            let addresses: Vec<IpAddr> = on_port.map(|(_, address)| *address).collect();
            let find_address = |is_family: fn(&IpAddr) -> bool, fallback: String| {
                addresses.iter().find(|address| is_family(address)).map_or(fallback, IpAddr::to_string)
            };
            let Gateway { ipv4, ipv6 } = link.gateway(1);
            Gateway { ipv4: find_address(IpAddr::is_ipv4, ipv4), ipv6: find_address(IpAddr::is_ipv6, ipv6) }
        };
        Ok(VirtualGateways { outside: first_gateway(outside), inside: first_gateway(inside) })
    }
}

/// Returns true if a policy defines redundancy groups. Returns false for an invalid policy, whose errors the
/// daemon reports.
pub fn has_groups(policy: &str) -> bool {
    !parse_groups(policy).is_empty()
}

fn parse_groups(policy: &str) -> Vec<RedundancyGroup> {
    tidegate_policy::check(policy, "policy.toml").parsed_policy.map(|file| file.groups).unwrap_or_default()
}

/// The subnet on one side of the nodes, with one host on it. It is a veth pair in a lab with one member, and
/// otherwise a switched segment that connects all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabLink {
    /// The `[[port]]` name, which is also the interface name in each node's namespace.
    pub port: &'static str,
    /// The host's namespace.
    pub host_netns: String,
    /// The interface name in the host's namespace.
    pub host_ifname: &'static str,
    /// The subnet number N in 10.81.N.0/24 and fd81:N::/64. Node K has host number K, and the client or
    /// server has host number 10.
    pub subnet: u32,
}

impl LabLink {
    /// Returns the IPv4 address of a node.
    pub fn node_ipv4(&self, number: u32) -> String {
        format!("10.81.{}.{number}", self.subnet)
    }

    /// Returns the IPv6 address of a node.
    pub fn node_ipv6(&self, number: u32) -> String {
        format!("fd81:{}::{number}", self.subnet)
    }

    /// Returns both addresses of a node, for use as a host's gateway.
    pub fn gateway(&self, number: u32) -> Gateway {
        Gateway { ipv4: self.node_ipv4(number), ipv6: self.node_ipv6(number) }
    }

    /// Returns one of the host's IPv4 addresses. `index` 0 is the first.
    pub fn host_ipv4(&self, index: u32) -> String {
        format!("10.81.{}.{}", self.subnet, 10 + index)
    }

    /// Returns one of the host's IPv6 addresses. `index` 0 is the first.
    pub fn host_ipv6(&self, index: u32) -> String {
        format!("fd81:{}::{}", self.subnet, 10 + index)
    }
}

#[cfg(test)]
mod tests {
    use super::super::files::VIRTUAL_GROUP_TOML;
    use super::super::{DEFAULT_POLICY, LabPlan};
    use super::*;

    fn gateways(policy: Option<&str>) -> Result<VirtualGateways, LabError> {
        let spec = LabSpec { nodes: 2, policy: policy.map(str::to_owned), ..LabSpec::new("a") };
        let spec = LabSpec { routing: Routing::Virtual, ..spec };
        LabPlan::new(&spec, std::path::Path::new("/x")).map(|plan| plan.gateways)
    }

    /// Fails if hosts would use addresses other than those in the policy, or if the lab adds its own group to
    /// a custom policy.
    #[test]
    fn gateways_use_first_virtual_addresses_in_policy() {
        let defaults = gateways(None).unwrap();
        assert_eq!(
            (defaults.outside.ipv4.as_str(), defaults.inside.ipv6.as_str()),
            ("10.81.1.254", "fd81:2::254")
        );
        assert_eq!(gateways(Some(&format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}"))).unwrap(), defaults);
        assert!(matches!(gateways(Some(DEFAULT_POLICY)), Err(LabError::BadOption { option: "routing", .. })));
        let group =
            "\n[[group]]\nid = 9\naddresses = { outside = [\"fe80::1\", \"10.81.1.77\", \"10.81.1.78\"] }\n";
        let custom = gateways(Some(&format!("{DEFAULT_POLICY}{group}"))).unwrap();
        assert_eq!((custom.outside.ipv4.as_str(), custom.outside.ipv6.as_str()), ("10.81.1.77", "fe80::1"));
        assert_eq!(custom.inside.ipv4, "10.81.2.1", "no virtual one is named there");
    }
}
