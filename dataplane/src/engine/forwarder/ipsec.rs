//! Checks packets against the kernel's IPsec policies. Live sessions are checked when they are routed.

use super::prefix_nat::first_packet_tuple;
use crate::addr::{Addr, Tuple};
use crate::engine::ShardState;
use crate::engine::packet_context::PacketContext;
use crate::engine::path::FirstHop;
use crate::route::RouteSnapshot;
use crate::route::{PacketTuples, PortId};

/// Returns true if an IPsec policy covers the first packet of a flow. `nat_tuple` is the result of IPv4 NAT.
#[inline]
pub(super) fn new_flow_requires_ipsec(
    state: &ShardState,
    ctx: &PacketContext,
    addressed: Addr,
    hop: &FirstHop,
    nat_tuple: Option<Tuple>,
) -> bool {
    let Some(ipsec) = state.routes.ipsec_policies() else { return false };
    let received: Tuple = Tuple { dst: addressed, ..ctx.packet.tuple };
    let sent: Tuple = nat_tuple.unwrap_or_else(|| first_packet_tuple(&state.nat, ctx, hop.zone));
    ipsec.forbids_cleartext(&PacketTuples { received, real: ctx.tuple, sent }, hop.port)
}

/// Returns true if an IPsec policy covers the parsed headers of a multicast packet or an ICMP error.
#[inline]
pub(super) fn requires_ipsec(routes: &RouteSnapshot, ctx: &PacketContext, out_port: PortId) -> bool {
    routes
        .ipsec_policies()
        .is_some_and(|ipsec| ipsec.forbids_cleartext(&PacketTuples::untranslated(ctx.packet.tuple), out_port))
}
