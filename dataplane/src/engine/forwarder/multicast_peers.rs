//! Selects the node that forwards a multicast stream, given the interfaces that are down on each node.

use crate::addr::Tuple;
use crate::engine::ShardState;
use crate::route::{MulticastRoute, PortId, PortSet};
use crate::session::Direction;
use crate::table::SlotId;

#[derive(Default)]
pub(super) struct PeerPorts {
    pub(super) down_by_node: Vec<(u16, PortSet)>,
}

impl PeerPorts {
    /// Returns true unless the route's ingress interface or `leaf` is known to be down on the node.
    fn can_serve_leaf(&self, node: u16, route: &MulticastRoute, leaf: PortId) -> bool {
        !self
            .down_by_node
            .iter()
            .any(|(id, down)| *id == node && (down.contains(route.ingress_port) || down.contains(leaf)))
    }

    /// Returns true if this node is the one that should create the stream's template.
    pub(super) fn is_designated_node(
        &self,
        state: &ShardState,
        tuple: &Tuple,
        route: &MulticastRoute,
    ) -> bool {
        let is_able =
            |node: u16| route.egress_ports.iter().any(|leaf| self.can_serve_leaf(node, route, leaf));
        state.cluster_view.as_ref().is_none_or(|view| {
            view.multicast_forwarder(tuple.src, tuple.dst, is_able).is_none_or(|node| node == view.local_node)
        })
    }

    /// Returns the permitted leaves of a peer's template that the peer cannot serve, and that fall to this node.
    pub(super) fn leaves_in_place_of_owner(
        &self,
        state: &ShardState,
        slot: SlotId,
        tuple: &Tuple,
        route: &MulticastRoute,
    ) -> PortSet {
        let Some(view) = state.cluster_view.as_ref().filter(|_| !self.down_by_node.is_empty()) else {
            return PortSet::default();
        };
        let owner: u16 = view.owner(state.sessions.cold_lines(slot).id()).node;
        let falls_to_this_node = |leaf: &PortId| {
            let is_able = |node: u16| self.can_serve_leaf(node, route, *leaf);
            !is_able(owner)
                && view.multicast_forwarder(tuple.src, tuple.dst, is_able) == Some(view.local_node)
        };
        let egress_ports: PortSet = route.egress_ports.iter().filter(falls_to_this_node).collect();
        let zone = state.sessions.hot(slot).ingress_zones[Direction::Original];
        state.evaluator().multicast_leaves(tuple, zone, &MulticastRoute { egress_ports, ..*route }).ports
    }

    /// Returns true if this node forwards the template's packets. Normally the owner does. An unreplicated
    /// template has an owner on every node, so the stream's designated node forwards instead.
    pub(super) fn should_forward_stream(
        &self,
        state: &ShardState,
        slot: SlotId,
        tuple: &Tuple,
        route: &MulticastRoute,
    ) -> bool {
        if state.sessions.is_local_only(slot) {
            self.is_designated_node(state, tuple, route)
        } else {
            state.ownership().is_local_owner(slot)
        }
    }
}
