//! Feeds the results of the port probes to [`tidegate_health::port_probes`], and describes its findings.

use crate::node::Node;
use crate::redundancy::ElectionSnapshot;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_dataplane::group::ActiveGroups;
use tidegate_dataplane::route::PortId;
use tidegate_health::condition::Condition;
use tidegate_health::port_probes::{PortObservations, ProbeObservation};
use tidegate_health::report::{PortLink, SilentPort};
use tidegate_netlink::{ForwardingState, PortState};
use tidegate_util::lock;

fn port_id(node: &Node, name: &str) -> Option<PortId> {
    (0..).map(PortId).zip(&node.core.config.ports).find(|(_, port)| port.name == name).map(|(id, _)| id)
}

/// Returns `None` unless the port carries traffic. A link-local address serves if the port has no other.
fn working_link(kernel: &ForwardingState, port: &PortState) -> Option<PortLink> {
    let info = kernel.port_infos.iter().find(|it| it.id == port.id && it.up)?;
    let link = port.link.as_ref().filter(|_| !kernel.ports_not_forwarding.contains(&port.id))?;
    Some(PortLink {
        generation: u64::from(link.ifindex) << 32 | u64::from(link.carrier_changes),
        mac: info.mac.0,
        address: port.addresses.first().map(|it| it.addr()),
    })
}

pub(super) fn evaluate(node: &Node) {
    let kernel: Arc<ForwardingState> =
        node.core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    let election: Arc<ElectionSnapshot> = node.redundancy.watch_election().borrow().clone();
    let (addresses, active_groups): (_, Arc<ActiveGroups>) =
        (node.redundancy.virtual_addresses(), node.redundancy.active_groups());
    let learned_mac = |port: &str, address: IpAddr| {
        let key = (port_id(node, port)?, address.into());
        kernel.neighbour_macs.get(&key).copied().filter(|_| !kernel.static_neighbours.contains_key(&key))
    };
    let mut observed = PortObservations {
        links: BTreeMap::new(),
        probes: Vec::new(),
        incarnations: election.reachable_nodes.iter().map(|it| (it.node, it.incarnation)).collect(),
        learned_mac: &learned_mac,
    };
    for (group, id) in addresses.addresses.iter().map(|it| (it.group, it.port)).collect::<BTreeSet<_>>() {
        let index: usize = id.0.into();
        let Some((config, port)) = node.core.config.ports.get(index).zip(kernel.ports.get(index)) else {
            continue;
        };
        // The link to a service's namespace leads to no other node.
        if port.link.as_ref().is_some_and(|link| node.core.followers.state_behind(&link.name).is_some()) {
            continue;
        }
        observed.links.extend(working_link(&kernel, port).map(|link| (config.name.clone(), link)));
        observed.probes.push(ProbeObservation {
            group,
            port: &config.name,
            virtual_mac: addresses.virtual_mac(group, id),
            active_peer: active_groups.active_peer(group),
            answered_at: active_groups.shared_hosts(group).answered_at(id),
        });
    }
    lock(&node.port_probes).evaluate(&observed, node.core.clock.now());
}

/// Lets the kernel probe the active node's own address where its virtual MAC address has not answered yet.
pub(super) fn probe_own_addresses(node: &Node) {
    for (port, address) in lock(&node.port_probes).addresses_to_resolve() {
        port_id(node, port)
            .into_iter()
            .for_each(|id| node.core.neighbour_resolver.request_probe(id, (*address).into()));
    }
}

fn is_accepted(node: &Node, port: &str) -> bool {
    let (name, comparison) = (format!("silent:{port}"), node.redundancy.readiness_comparison());
    node.accepted_peer_differences.names().contains(&name)
        || comparison.readiness_by_node.values().any(|it| it.accepted_differences.contains(&name))
}

/// Returns the silent ports that are faults and have not been accepted, each with the ID of the standby.
pub(crate) fn faults(node: &Node) -> Vec<(u16, SilentPort)> {
    let mut ports: Vec<(u16, SilentPort)> =
        lock(&node.port_probes).silent_ports(node.id(), node.core.clock.now());
    ports.retain(|(_, it)| it.is_fault && !is_accepted(node, &it.port));
    ports
}

pub(crate) fn conditions(node: &Node) -> Vec<Condition> {
    let ports: Vec<(u16, SilentPort)> =
        lock(&node.port_probes).silent_ports(node.id(), node.core.clock.now());
    let names: BTreeMap<u16, String> = node.core.node_names();
    let name = |id: u16| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let describe = |(standby, SilentPort { port, active_node, has_virtual_mac, is_fault }): (
        u16,
        SilentPort,
    )| {
        let text: String = format!(
            "node {} does not answer the probes of node {} on port {port}",
            name(active_node),
            name(standby)
        );
        let cause: &str = match has_virtual_mac {
            true => "check that no MAC filter or hypervisor drops the virtual MAC address, and check",
            false => "check",
        };
        match (is_accepted(node, &port), is_fault) {
            (true, _) => Condition::PortUnproved(format!("{text} (accepted)")),
            (false, false) => Condition::PortUnproved(format!(
                "{text}, which is normal if the switch isolates the nodes or is not forwarding yet"
            )),
            (false, true) => Condition::SilentPort(format!(
                "{text}; {cause} both nodes' switch ports and VLANs. A `neighbour` monitor can tell whose port is \
                 broken, and moves the group (if this is intended, run `tidegate node accept silent:{port}`)"
            )),
        }
    };
    ports.into_iter().collect::<BTreeSet<_>>().into_iter().map(describe).collect()
}
