//! Applies the zones' `services` to transit flows for the other nodes. A peer cannot do that itself, because such a
//! flow reaches it from the zone of its own address, and not from the client's.

use crate::addr::Addr;
use crate::engine::ShardState;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::packet::L4;
use crate::route::TUNNEL_PORT;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::{NodePorts, Policy};

/// What an engine must know to decide on flows to the other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerAccess {
    /// The addresses on the peers' firewall interfaces, each with its node's configurable ports.
    pub ports_by_address: BTreeMap<Addr, Arc<NodePorts>>,
    /// The cluster addresses of the other members, including witnesses.
    pub member_addresses: BTreeSet<IpAddr>,
}

impl ShardState {
    pub fn set_peer_access(&mut self, access: PeerAccess) {
        self.peer_access = access;
    }
}

impl PeerAccess {
    /// Returns true if the packet opens a flow to a peer that this node would refuse for an address of its own.
    #[inline]
    pub(in crate::engine) fn is_refused_peer_service(&self, policy: &Policy, ctx: &PacketContext) -> bool {
        let ports = self.ports_by_address.get(&ctx.tuple.dst);
        ports.is_some_and(|ports| !self.permits_peer_service(policy, ctx, ports))
    }

    #[cold]
    fn permits_peer_service(&self, policy: &Policy, ctx: &PacketContext, ports: &NodePorts) -> bool {
        // A later segment can only belong to a connection that the peer has opened or accepted.
        let is_mid_stream = matches!(ctx.packet.l4_info, L4::Tcp(_)) && !is_opening_packet(ctx);
        let is_port_forward = ctx.has_dnat_tuple()
            && policy.nat_rules().is_some_and(|nat| !nat.is_static_public_address(ctx.packet.tuple.dst));
        let is_from_tunnel = ctx.ingress_port == TUNNEL_PORT;
        is_mid_stream
            || is_port_forward
            || !is_from_tunnel && ports.is_always_permitted(&ctx.tuple, &self.member_addresses)
            || policy
                .zone_services(ctx.zone)
                .map_or(!is_from_tunnel, |services| services.find_permitting(ports, &ctx.tuple).is_some())
    }
}
