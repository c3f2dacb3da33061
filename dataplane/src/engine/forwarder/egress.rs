//! Egress lookup, and handling of packets that have no route or an unresolved next hop.

use super::Transmitter;
use crate::drops::DropReason;
use crate::engine::egress::{EgressError, egress_for_route};
use crate::engine::packet_context::PacketContext;
use crate::engine::path::{PathRule, SessionRoute};
use crate::engine::state::borrowers::OnLink;
use crate::engine::{EngineEvent, Forwarder, ShardState, Verdict};
use crate::packet::build::IcmpErrorKind;
use crate::route::{Egress, EgressId, PortId, Route, RouteKey, RouteResolution};
use crate::session::Direction;

use crate::table::SlotId;
use crate::time::Now;

impl Forwarder {
    /// Returns the egress for one direction of a session. The result is cached in the session until a related
    /// route changes. The cache is bypassed if any route depends on the ingress interface.
    #[inline]
    pub(in crate::engine) fn session_egress(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> Result<Egress, EgressError> {
        if !state.routes.routing_depends_on_ingress()
            && let Some(egress) = state.router().cached_egress(slot, direction)
        {
            return Ok(egress);
        }
        self.resolve_and_cache_session_egress(state, slot, direction, ctx.ingress_port)
    }

    #[inline(never)]
    fn resolve_and_cache_session_egress(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        direction: Direction,
        ingress_port: PortId,
    ) -> Result<Egress, EgressError> {
        let route: SessionRoute = state.path_follower().route_session_packet(slot, direction, ingress_port);
        self.uplink_loss_scan.has_waiting_sessions |= route.rule == PathRule::NotKept;
        if state.evaluator().needs_reevaluation(slot) && !self.reevaluate_on_packet(state, slot) {
            return Err(EgressError::Drop(DropReason::PolicyRevoked));
        }
        let (id, egress): (EgressId, Egress) = egress_for_route(&state.routes, route.resolution)?;
        state.routing.usage.add_egress(id);
        let generation: u32 = state.routing.egress_generation;
        // Writing would take the session out of the fast path, which may be forwarding its other direction.
        let known = state.sessions.hot(slot);
        if (known.egress_route_generation, known.egress_ids[direction]) == (generation, id.0) {
            return Ok(egress);
        }
        let hot = state.sessions.hot_mut(slot);
        if hot.egress_route_generation != generation {
            hot.egress_ids = [EgressId::UNRESOLVED.0; 2];
            hot.egress_route_generation = generation;
        }
        hot.egress_ids[direction] = id.0;
        Ok(egress)
    }
}

impl Transmitter<'_> {
    /// Handles a failed egress lookup: waits for neighbour resolution, or drops the packet and sends an ICMP
    /// error where appropriate.
    pub(super) fn handle_egress_error(
        &mut self,
        data: &[u8],
        ctx: &PacketContext,
        key: &RouteKey,
        error: EgressError,
        now: Now,
    ) -> Verdict {
        let reason = match error {
            EgressError::AwaitNeighbour(verdict) => {
                request_neighbour_resolution(&mut self.shard.on_link(), verdict);
                return verdict;
            }
            EgressError::Drop(reason) => reason,
        };
        let is_ingress_up = self.shard.routes.port(ctx.ingress_port).is_some_and(|port| port.up);
        let kind = match (reason, self.shard.routes.route(key)) {
            // The ingress interface is down too, so the interfaces are still coming up. Send no error, so
            // that the sender retries.
            (DropReason::PortDown, _) if !is_ingress_up => None,
            // Likewise, send no error if there are virtual addresses, because another node is expected to
            // take over.
            (DropReason::PortDown, _) if self.virtual_addresses.has_virtual_addresses() => None,
            (DropReason::RouteRefused, Some(Route::Blackhole)) | (DropReason::IpsecRequired, _) => None,
            (DropReason::RouteRefused, Some(Route::Prohibit)) => Some(IcmpErrorKind::AdminProhibited),
            (DropReason::RouteRefused, Some(Route::Unreachable)) if ctx.packet.is_v4 => {
                Some(IcmpErrorKind::HostUnreachable)
            }
            _ => Some(IcmpErrorKind::NetUnreachable),
        };
        if let Some(kind) = kind {
            self.send_icmp_error(data, &ctx.packet, ctx.ingress_port, kind, now);
        }
        Verdict::Drop(reason)
    }
}

/// Returns the egress for a locally generated packet that takes `route`. If the next hop is unresolved,
/// requests resolution and returns `Err` with the verdict to wait for it. `Err(None)` means that there is
/// no usable route.
pub(super) fn generated_packet_egress(
    state: &mut OnLink<'_>,
    route: RouteResolution,
) -> Result<Egress, Option<Verdict>> {
    match egress_for_route(state.routes, route) {
        Ok((_, egress)) => Ok(egress),
        Err(EgressError::AwaitNeighbour(verdict)) => {
            request_neighbour_resolution(state, verdict);
            Err(Some(verdict))
        }
        Err(EgressError::Drop(_)) => Err(None),
    }
}

pub(super) fn request_neighbour_resolution(state: &mut OnLink<'_>, verdict: Verdict) {
    if let Verdict::AwaitNeighbour { port, next_hop } = verdict {
        state.events.push(state.counters, EngineEvent::NeighbourMissing { port, next_hop });
    }
}
