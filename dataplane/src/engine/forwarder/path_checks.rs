//! Checks that depend on a packet's path and not on the rules: the route back to the source, and the kernel's
//! IPsec policies.

use crate::addr::Tuple;
use crate::engine::ShardState;
use crate::engine::packet_context::PacketContext;
use crate::names::ZoneId;
use crate::packet;
use crate::route::{PacketTuples, PortId, RouteKey};

/// Returns true if the packet's zone sets `reverse_path`, and the route to its source leads elsewhere.
#[inline]
pub(super) fn fails_reverse_path_check(state: &ShardState, data: &[u8], ctx: &PacketContext) -> bool {
    state.policy.as_ref().is_some_and(|policy| policy.checks_reverse_path(ctx.zone))
        && !state.routes.is_reverse_path_in_zone(
            ctx.tuple.src,
            ctx.tuple.dst,
            received_tuple(data, ctx).dst,
            ctx.zone,
        )
}

/// Returns true if a new flow is translated on arrival, and reply-to must not answer it. Its session would
/// capture the server's packets for the real owner of the source address.
#[inline]
pub(super) fn is_reply_forbidden(
    state: &ShardState,
    data: &[u8],
    ctx: &PacketContext,
    out_port: PortId,
) -> bool {
    let key = RouteKey { src: ctx.tuple.dst, dst: ctx.tuple.src, ingress_port: Some(out_port) };
    ctx.is_dnat_or_prefix_translated()
        && state.routes.is_reply_via_forbidden(&key, received_tuple(data, ctx).dst, ctx.ingress_port)
}

/// Returns true if an IPsec policy covers the first packet of a flow. `nat_tuple` is the result of IPv4 NAT.
#[inline]
pub(super) fn new_flow_requires_ipsec(
    state: &ShardState,
    data: &[u8],
    ctx: &PacketContext,
    (to_zone, out_port): (ZoneId, PortId),
    nat_tuple: Option<Tuple>,
) -> bool {
    let Some(ipsec) = state.routes.ipsec_policies() else { return false };
    let real: Tuple = ctx.tuple;
    let prefix_source = state.nat.nat_rules().and_then(|nat| match ctx.is_prefix_translated {
        true => nat.prefix_nat_to_public_zoneless(real.src),
        false => nat.prefix_nat_to_public(to_zone, real.src),
    });
    let sent: Tuple = nat_tuple.unwrap_or(Tuple { src: prefix_source.unwrap_or(real.src), ..real });
    ipsec.forbids_cleartext(&PacketTuples { received: received_tuple(data, ctx), real, sent }, out_port)
}

/// Returns true if an IPsec policy covers the parsed headers of a multicast packet or an ICMP error.
#[inline]
pub(super) fn requires_ipsec(state: &ShardState, ctx: &PacketContext, out_port: PortId) -> bool {
    state
        .routes
        .ipsec_policies()
        .is_some_and(|ipsec| ipsec.forbids_cleartext(&PacketTuples::untranslated(ctx.packet.tuple), out_port))
}

/// Returns the tuple of a first packet before any translation.
fn received_tuple(data: &[u8], ctx: &PacketContext) -> Tuple {
    let on_wire: Option<Tuple> = ctx.is_prefix_translated.then(|| packet::peek_tuple(data)).flatten();
    Tuple { dst: on_wire.unwrap_or(ctx.packet.tuple).dst, ..ctx.packet.tuple }
}
