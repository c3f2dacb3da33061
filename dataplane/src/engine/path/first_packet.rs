//! The paths of packets that have no session: the first packet of a flow, and the VPN gateway's own packets.

use super::flow::Flow;
use super::{PathSelector, Permission, SessionRoute, port_tag};
use crate::addr::{Addr, proto};
use crate::engine::packet_context::PacketContext;
use crate::names::ZoneId;
use crate::route::{NextHop, PortId, RouteKey, RouteResolution, RouteScope, TUNNEL_PORT};
use crate::session::Direction;
use crate::session::uplink::{SessionPath, SessionUplink, UplinkTag};
use tidegate_rules::{Policy, ReversePath};

/// Where the first packet of a flow leaves.
#[derive(Clone, Copy)]
pub(in crate::engine) struct FirstHop {
    pub(in crate::engine) port: PortId,
    /// The gateway, or the destination if it is directly connected.
    pub(in crate::engine) next_hop: Addr,
    pub(in crate::engine) zone: ZoneId,
    pub(in crate::engine) scope: RouteScope,
}

// In these methods, `addressed` is the packet's destination before any translation.
impl PathSelector<'_> {
    /// Returns true if the packet's zone sets `reverse_path = true`, and the route to its source leads elsewhere.
    #[inline]
    pub(in crate::engine) fn fails_reverse_path_check(
        &self,
        policy: &Policy,
        ctx: &PacketContext,
        addressed: Addr,
    ) -> bool {
        let flow = ctx.tuple.on_client_side(&ctx.packet.tuple);
        policy.reverse_path(ctx.zone) == ReversePath::Strict
            && !self.routes.is_reverse_path_in_zone(flow, addressed, ctx.zone)
    }

    /// Returns true if a new flow is translated on arrival, and reply-to must not answer it. Its session would
    /// capture the server's packets for the real owner of the source address.
    #[inline]
    pub(in crate::engine) fn is_reply_forbidden(
        &self,
        ctx: &PacketContext,
        addressed: Addr,
        hop: &FirstHop,
    ) -> bool {
        ctx.is_dnat_or_prefix_translated()
            && self.routes.is_reply_via_forbidden(
                &ctx.reply_route_key(Some(hop.port)),
                addressed,
                ctx.ingress_port,
            )
    }

    /// Returns the path with which the flow's session starts.
    #[inline(always)]
    pub(in crate::engine) fn initial_path(
        &self,
        ctx: &PacketContext,
        addressed: Addr,
        hop: &FirstHop,
        source_scope: RouteScope,
    ) -> SessionPath {
        let uplink: SessionUplink = if ctx.is_dnat_or_prefix_translated() {
            self.arrival_uplink(ctx, addressed)
        } else if hop.next_hop == ctx.tuple.dst || hop.port == TUNNEL_PORT {
            SessionUplink::Unpinned
        } else {
            SessionUplink::Outbound {
                interface: self.tag_of(hop.port),
                gateway: UplinkTag::of_address(hop.next_hop),
            }
        };
        SessionPath { uplink, scopes: [source_scope, hop.scope], moves: 0 }
    }

    /// Returns the route that the replies to a flow that is translated on arrival will take.
    pub(in crate::engine) fn route_first_reply(
        &self,
        ctx: &PacketContext,
        addressed: Addr,
        hop: &FirstHop,
        source_scope: RouteScope,
    ) -> SessionRoute {
        self.route_flow(&Flow {
            direction: Direction::Reply,
            key: ctx.reply_route_key(Some(hop.port)),
            hash: self.routes.flow_hash(&ctx.tuple),
            egress_zone: ctx.zone,
            public_source: Some(addressed),
            path: self.initial_path(ctx, addressed, hop, source_scope),
            was_offered: false,
            had_specific_route: false,
            is_answered: false,
            opposite_port: Some(ctx.ingress_port),
            is_tcp: ctx.tuple.protocol == proto::TCP,
            permission: &|_| Permission::SameTranslation,
        })
    }

    pub(super) fn arrival_uplink(&self, ctx: &PacketContext, addressed: Addr) -> SessionUplink {
        let prefix: Option<UplinkTag> =
            ctx.is_prefix_translated.then(|| self.nat.public_prefix_tag(addressed)).flatten();
        SessionUplink::Inbound {
            interface: self.tag_of(ctx.ingress_port),
            public_prefix: prefix.unwrap_or_default(),
        }
    }

    fn tag_of(&self, port: PortId) -> UplinkTag {
        self.routes.port(port).map_or(UplinkTag::NONE, port_tag)
    }

    /// Routes the first packet of an FTP data connection over the uplink of its control connection, because
    /// the other host expects both from one address. Returns `None` if that uplink has no route.
    pub(in crate::engine) fn route_like_parent(
        &self,
        key: &RouteKey,
        parent_uplink: SessionUplink,
        public_source: Addr,
    ) -> Option<RouteResolution> {
        let hop: &NextHop = match parent_uplink {
            SessionUplink::Unpinned => return None,
            SessionUplink::Outbound { interface, gateway } => self
                .routes
                .offered_hops(key)
                .ok()?
                .all()
                .find(|hop| self.hop_tags(hop) == Some([interface, gateway]))?,
            SessionUplink::Inbound { interface, .. } => {
                self.routes.reply_hop(key, public_source, |port| port_tag(port) == interface)?
            }
        };
        Some(self.routes.resolve_hop(hop, key.dst))
    }

    /// Routes a packet of the VPN gateway through the provider of its source address.
    pub(in crate::engine) fn route_gateway_packet(&self, key: &RouteKey) -> RouteResolution {
        let (ordinary, scope) = self.routes.resolve_route_with_scope(key, 0);
        // A default route through a VPN router does not make a LAN a provider's network.
        if let RouteResolution::Routed { port, next_hop, .. } = ordinary
            && (self.routes.shares_subnet(port, key.src, next_hop)
                || scope == RouteScope::Specific && !self.routes.has_uplink_on(port))
        {
            return ordinary;
        }
        let hop = self.routes.provider_hop(key, key.src, |port| self.is_address_on_port(port.id, key.src));
        hop.map_or(ordinary, |hop| self.routes.resolve_hop(hop, key.dst))
    }
}
