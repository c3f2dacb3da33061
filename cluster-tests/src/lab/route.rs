//! Routes the lab's client and server through chosen nodes, at setup and when a test moves the traffic.

use super::gateways::{Gateway, LabLink, VIRTUAL, VirtualGateways};
use super::plan::{LabPlan, WITNESS};
use super::spec::Routing;
use super::{Lab, directory};
use crate::LabError;
use crate::sys::{Netns, read_file, require_root, write_file};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The next-hop nodes of the client and the server. With several next hops, a host selects one per flow by
/// hashing addresses and ports. The two hosts hash independently, so replies may pass through a different
/// node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    /// Next hops of the client, by node number.
    pub out: Vec<u32>,
    /// Next hops of the server, by node number.
    pub back: Vec<u32>,
}

impl HostRoute {
    /// Routes both directions through one node.
    pub fn through(node: u32) -> HostRoute {
        HostRoute { out: vec![node], back: vec![node] }
    }

    /// Routes the client's packets through node `out` and the server's through node `back`.
    pub fn split(out: u32, back: u32) -> HostRoute {
        HostRoute { out: vec![out], back: vec![back] }
    }

    /// Makes both hosts spread their flows over `nodes` (ECMP).
    pub fn spread(nodes: &[u32]) -> HostRoute {
        HostRoute { out: nodes.to_vec(), back: nodes.to_vec() }
    }

    /// Returns the initial route of a new lab.
    pub(super) fn at_first(routing: Routing, nodes: u32) -> HostRoute {
        match routing {
            Routing::Single => HostRoute::through(1),
            Routing::Asymmetric => HostRoute::split(1, 2),
            Routing::Ecmp => HostRoute::spread(&(1..=nodes).collect::<Vec<_>>()),
            Routing::Virtual => HostRoute::through(VIRTUAL),
        }
    }

    /// Interprets the node list of `--via` according to the lab's routing mode.
    fn of_list(routing: Routing, via: &[u32]) -> Result<HostRoute, LabError> {
        match (routing, via) {
            (_, [node]) => Ok(HostRoute::through(*node)),
            (Routing::Ecmp, [_, ..]) => Ok(HostRoute::spread(via)),
            (_, [out, back]) => Ok(HostRoute::split(*out, *back)),
            _ => Err(LabError::BadOption {
                option: "via",
                reason:
                    "one node, or two: out through the first, back through the second; any number in a lab \
                         with --routing ecmp"
                        .into(),
            }),
        }
    }
}

impl Lab {
    /// Replaces the default routes of the client and the server.
    pub fn route(&self, route: &HostRoute) -> Result<(), LabError> {
        set(self.plan(), route)
    }

    /// Routes both directions through one node.
    pub fn route_via(&self, node: u32) -> Result<(), LabError> {
        self.route(&HostRoute::through(node))
    }
}

/// Routes the client and server of the running lab `name` through the nodes in `via`, and returns the new
/// route.
pub fn reroute(name: &str, via: &[String]) -> Result<HostRoute, LabError> {
    require_root()?;
    let mut plan = directory::existing(name)?;
    let record = recorded(&plan)?;
    plan.gateways = record.gateways;
    let number = |text: &String| match (text.as_str(), record.routing) {
        ("virtual", Routing::Virtual) => Ok(VIRTUAL),
        _ => node_number(&plan, text),
    };
    let via = via.iter().map(number).collect::<Result<Vec<_>, _>>()?;
    let route = HostRoute::of_list(record.routing, &via)?;
    set(&plan, &route)?;
    Ok(route)
}

pub(super) fn set(plan: &LabPlan, route: &HostRoute) -> Result<(), LabError> {
    let hops = |link: &LabLink, shared: &Gateway, nodes: &[u32]| -> Vec<Gateway> {
        let hop = |node: &u32| if *node == VIRTUAL { shared.clone() } else { link.gateway(*node) };
        nodes.iter().map(hop).collect()
    };
    let (client, server) = (&plan.links[0], &plan.links[1]);
    route_host(client, &hops(client, &plan.gateways.outside, &route.out))?;
    route_host(server, &hops(server, &plan.gateways.inside, &route.back))
}

/// Replaces the host's IPv4 and IPv6 default routes on `link`. The optional second link gets a higher metric,
/// so the first link is preferred.
pub(super) fn route_host(link: &LabLink, gateways: &[Gateway]) -> Result<(), LabError> {
    let host = Netns::new(&link.host_netns);
    let metric = if link.port == "inside2" { 200 } else { 100 };
    let ifname = link.host_ifname;
    for (family, address) in
        [("", (|gateway| &gateway.ipv4) as fn(&Gateway) -> &String), ("-6", |gateway| &gateway.ipv6)]
    {
        let hop = |word: &str, gateway| format!("{word} via {} dev {ifname}", address(gateway));
        let hops = match gateways {
            [gateway] => hop("", gateway),
            _ => gateways.iter().map(|gateway| hop(" nexthop", gateway)).collect(),
        };
        host.ip(&format!("{family} route replace default metric {metric} {hops}"))?;
    }
    Ok(())
}

/// Makes the host's multipath hash include the layer 4 ports as well as the addresses.
pub(super) fn hash_by_layer_4(host: &Netns) -> Result<(), LabError> {
    host.set_sysctl("net/ipv4/fib_multipath_hash_policy", "1")?;
    host.set_sysctl("net/ipv6/fib_multipath_hash_policy", "1")
}

/// Routing settings saved in the lab's directory, so that a later command can reroute the traffic.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    routing: Routing,
    gateways: VirtualGateways,
}

/// Saves the lab's routing mode and virtual gateways for `reroute`.
pub(super) fn record(plan: &LabPlan, routing: Routing) -> Result<(), LabError> {
    let record = Record { routing, gateways: plan.gateways.clone() };
    let text = serde_json::to_string(&record).map_err(|error| LabError::Check(error.to_string()))?;
    write_file(&record_path(plan), &text)
}

fn recorded(plan: &LabPlan) -> Result<Record, LabError> {
    let text = read_file(&record_path(plan))?;
    serde_json::from_str(&text)
        .map_err(|error| LabError::Check(format!("{}: {error}", record_path(plan).display())))
}

fn record_path(plan: &LabPlan) -> PathBuf {
    plan.dir.join("routing.json")
}

/// Resolves a node's name or number. The witness is rejected.
fn node_number(plan: &LabPlan, text: &str) -> Result<u32, LabError> {
    match member_number(plan, text) {
        Some(WITNESS) | None => Err(LabError::BadOption {
            option: "via",
            reason: format!("{text:?} is no node of lab {}: write node1 or 1", plan.name),
        }),
        Some(node) => Ok(node),
    }
}

/// Resolves a member's name or number. Returns `None` if the lab has no such member.
pub(super) fn member_number(plan: &LabPlan, text: &str) -> Option<u32> {
    let is_meant = |name: &str, number: u32| name == text || number.to_string() == text;
    let found = plan.members().find(|member| is_meant(&member.name, member.number))?;
    Netns::new(&found.netns).exists().then_some(found.number)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a `--via` list produces the wrong next hops for the routing mode.
    #[test]
    fn a_list_means_what_the_labs_routing_makes_of_it() {
        let of = |routing, via: &[u32]| HostRoute::of_list(routing, via).ok();
        for routing in Routing::ALL {
            assert_eq!(of(routing, &[2]), Some(HostRoute::through(2)));
            assert_eq!(of(routing, &[]), None);
        }
        assert_eq!(of(Routing::Single, &[1, 2]), Some(HostRoute::split(1, 2)));
        assert_eq!(of(Routing::Virtual, &[VIRTUAL]), Some(HostRoute::through(VIRTUAL)));
        assert_eq!(of(Routing::Asymmetric, &[3, 2]), Some(HostRoute::split(3, 2)));
        assert_eq!(of(Routing::Ecmp, &[1, 3]), Some(HostRoute::spread(&[1, 3])));
        assert_eq!(of(Routing::Ecmp, &[1, 2, 3]), Some(HostRoute::spread(&[1, 2, 3])));
        assert_eq!(of(Routing::Single, &[1, 2, 3]), None);
    }
}
