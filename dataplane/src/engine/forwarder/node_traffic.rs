//! Recognises packets that arrive through a VPN tunnel and are addressed to the node itself.
//!
//! On other interfaces, the XDP program passes such packets to the kernel. The tunnel port has no XDP program,
//! so the engine returns them to the gateway, which checks the zone's `services` and passes them on.

use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::{ShardState, Verdict};
use crate::packet::L4;
use crate::route::TUNNEL_PORT;
use crate::time::Now;

/// Returns the verdict for a packet without a session that came through a tunnel and is for the node itself.
/// Returns `None` for any other packet, including one that NAT translates.
#[inline]
pub(super) fn tunnel_to_node_verdict(state: &ShardState, ctx: &PacketContext, now: Now) -> Option<Verdict> {
    let is_for_node: bool = ctx.ingress_port == TUNNEL_PORT
        && !ctx.is_nat_undone
        && !ctx.is_prefix_translated
        && (state.routes.is_local_address(ctx.packet.tuple.dst) || is_for_virtual_service(state, ctx))
        && state.evaluator().new_flow_dnat_destination(ctx, now).is_none();
    is_for_node.then(|| match &state.policy {
        None => Verdict::Drop(DropReason::NoPolicy),
        Some(policy) if policy.is_blocked(ctx.packet.tuple.src) => Verdict::Drop(DropReason::Blocked),
        Some(_) => Verdict::Transmit(TUNNEL_PORT),
    })
}

fn is_for_virtual_service(state: &ShardState, ctx: &PacketContext) -> bool {
    // The context of an ICMP error has the tuple of the quoted reply.
    let request =
        if matches!(ctx.packet.l4_info, L4::IcmpError(_)) { ctx.tuple.reversed() } else { ctx.tuple };
    request.dst == ctx.packet.tuple.dst
        && state.policy().is_some_and(|policy| policy.virtual_service_for(&request).is_some())
}
