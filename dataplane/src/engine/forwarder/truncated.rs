//! Reports the path MTU to the senders of packets that were too large to receive.
//!
//! An interface may forward less than its link's MTU. The XDP program then passes only the beginning of a
//! larger packet to the engine. Such a packet is always dropped, and never creates or changes a session.

use super::FlowDecider;
use crate::drops::DropReason;
use crate::engine::forwarder::process::packet_context;
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, ShardState, Verdict};

use crate::packet::build::IcmpErrorKind;
use crate::packet::{self, L4, TruncatedPacket};
use crate::route::PortId;
use crate::session::Direction;
use crate::table::HotLine;
use crate::time::Now;

impl Forwarder {
    /// Returns the verdict for a frame that the parser refused for `reason`. If the frame is the beginning of
    /// a packet that exceeds the interface's forwarding MTU, and its flow has a session or is permitted, sends
    /// an ICMP error with that MTU (RFC 1191, RFC 8201).
    #[cold]
    #[inline(never)]
    pub(super) fn handle_unparsable_frame(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        port: PortId,
        reason: DropReason,
        now: Now,
    ) -> Verdict {
        let is_length_error: bool = matches!(reason, DropReason::Ipv4Malformed | DropReason::Ipv6Malformed);
        let Some(mtu) = state.routes.mtu_limit(port).filter(|_| is_length_error) else {
            return Verdict::Drop(reason);
        };
        let Some(TruncatedPacket { packet, .. }) =
            packet::parse_truncated(data).filter(|truncated| truncated.ip_len > mtu)
        else {
            return Verdict::Drop(reason);
        };
        let has_flow: bool = !matches!(packet.l4_info, L4::LaterFragment | L4::IcmpOther { .. });
        if !packet.dont_fragment || packet.has_vlan || !has_flow || state.is_policy_stale() {
            return Verdict::Drop(DropReason::TooBig);
        }
        let Some(zone) = state.routes.host_zone_by_port_id(port, packet.tuple.src) else {
            return Verdict::Drop(DropReason::NoZone);
        };
        let ctx: PacketContext = match packet_context(state, packet, port, zone, 0) {
            Ok(ctx) => ctx,
            Err(verdict) => return verdict,
        };
        if has_session(state, &ctx, now) || self.decider().is_new_flow_permitted(state, data, &ctx, now) {
            let kind: IcmpErrorKind =
                IcmpErrorKind::FragmentationNeeded { mtu: u16::try_from(mtu).unwrap_or(u16::MAX) };
            self.transmitter(state).send_icmp_error(data, &packet, port, kind, now);
        }
        Verdict::Drop(DropReason::TooBig)
    }
}

impl FlowDecider<'_> {
    /// Returns true if the packet's flow has a route, and the policy permits it as a new flow.
    fn is_new_flow_permitted(&self, state: &ShardState, data: &[u8], ctx: &PacketContext, now: Now) -> bool {
        let dnat_ctx: Option<PacketContext> = state
            .evaluator()
            .new_flow_dnat_destination(ctx, now)
            .map(|destination| ctx.with_dnat_tuple(destination.tuple));
        let ctx: &PacketContext = dnat_ctx.as_ref().unwrap_or(ctx);
        !ctx.is_nat_undone
            && !state.nat.is_snat_address(&state.routes, ctx.tuple.dst)
            && state.policy().is_some_and(|policy| {
                self.route_and_evaluate(state, policy, ctx, ctx.addressed(data), now, |_| {}).is_ok()
            })
    }
}

/// Returns true if the packet belongs to a live session, and arrived in the zone that the session expects.
fn has_session(state: &ShardState, ctx: &PacketContext, now: Now) -> bool {
    state.sessions.find(&ctx.key, ctx.session_key_hash).is_some_and(|slot| {
        let hot: &HotLine = state.sessions.hot(slot);
        let direction: Direction =
            Direction::from_is_reply(hot.is_original_low_to_high() != ctx.is_low_to_high);
        hot.ingress_zones[direction] == ctx.zone && !state.sessions.is_expired(slot, now)
    })
}
