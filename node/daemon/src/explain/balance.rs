//! Names the node that carries a host on a balanced interface.

use crate::node::Node;
use tidegate_api::ExplainStep;
use tidegate_dataplane::addr::Addr;

/// Returns `None` unless `host` is a known neighbour on such an interface.
pub(super) fn balance_step(node: &Node, host: Addr) -> Option<ExplainStep> {
    let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    let election = node.redundancy.watch_election().borrow().clone();
    node.core.policy.active_policy()?.policy.groups().iter().find_map(|group| {
        let mut ports = routes.ports().filter(|port| group.balanced_ports.contains(&port.name));
        let mac = ports.find_map(|port| routes.neighbour_mac(port.id, host))?;
        let id: u16 = election
            .group(group.id)?
            .hosts
            .nodes
            .node_for(mac)
            .or(election.active_node(group.id, node.id()))?;
        let description: String = format!(
            "group {} assigns this host ({mac}) to node {}",
            group.id.0,
            node.core.node_names().get(&id)?
        );
        Some(ExplainStep { kind: "balance".to_owned(), description, fails: false })
    })
}
