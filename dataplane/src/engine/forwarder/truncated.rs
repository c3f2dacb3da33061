//! Reports the path MTU to the senders of packets that were too large to receive.
//!
//! An interface may forward less than its link's MTU. The XDP program then passes only the beginning of a
//! larger packet to the engine. Such a packet is always dropped, and never creates or changes a session.

use super::path_checks::fails_reverse_path_check;
use super::prefix_nat::reverse_prefix_translation;
use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::build::IcmpErrorKind;
use crate::packet::{self, L4, Packet, TruncatedPacket};
use crate::route::{PortId, RouteResolution};
use crate::session::Direction;
use crate::table::{HotLine, shard_for_flow_hash};
use crate::time::Now;
use tidegate_rules::Action;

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
        let ctx: PacketContext = match self.truncated_packet_context(state, packet, port) {
            Ok(ctx) => ctx,
            Err(verdict) => return verdict,
        };
        if has_session(state, &ctx, now) || is_new_flow_permitted(state, data, &ctx, now) {
            let kind: IcmpErrorKind =
                IcmpErrorKind::FragmentationNeeded { mtu: u16::try_from(mtu).unwrap_or(u16::MAX) };
            self.send_icmp_error(state, data, &packet, port, kind, now);
        }
        Verdict::Drop(DropReason::TooBig)
    }

    /// Reverses NAT and computes the session key. Returns `Err` with the verdict if the packet has no zone or
    /// belongs to another shard.
    fn truncated_packet_context(
        &self,
        state: &ShardState,
        mut packet: Packet,
        ingress_port: PortId,
    ) -> Result<PacketContext, Verdict> {
        let zone: ZoneId = state
            .routes
            .host_zone_by_port_id(ingress_port, packet.tuple.src)
            .ok_or(Verdict::Drop(DropReason::NoZone))?;
        let is_prefix_translated: bool = reverse_prefix_translation(state, &mut packet);
        let is_nat_undone: bool = self.undo_nat_for_lookup(state, &mut packet)?;
        let (key, is_low_to_high) = packet.tuple.key_and_forward_flag();
        let session_key_hash: u64 = state.sessions.hash(&key);
        let shard: u16 = shard_for_flow_hash(session_key_hash, state.config.shard_count);
        if shard != state.config.shard_index {
            return Err(Verdict::Handover(shard));
        }
        Ok(PacketContext {
            packet,
            tuple: packet.tuple,
            key,
            is_low_to_high,
            session_key_hash,
            ingress_port,
            zone,
            policy_prefix_position: None,
            batch_index: 0,
            is_nat_undone,
            is_prefix_translated,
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

/// Returns true if the packet's flow has a route, and the policy permits it as a new flow.
fn is_new_flow_permitted(state: &ShardState, data: &[u8], ctx: &PacketContext, now: Now) -> bool {
    let dnat_ctx: Option<PacketContext> =
        state.new_flow_dnat_destination(ctx, now).map(|destination| ctx.with_dnat_tuple(destination.tuple));
    let ctx: &PacketContext = dnat_ctx.as_ref().unwrap_or(ctx);
    if ctx.is_nat_undone
        || state.nat.is_snat_address(&state.routes, ctx.tuple.dst)
        || fails_reverse_path_check(state, data, ctx)
    {
        return false;
    }
    let RouteResolution::Routed { port, .. } = ctx.best_route(&state.routes) else {
        return false;
    };
    let (Some(policy), Some(to_zone)) =
        (&state.policy, state.routes.host_zone_by_port_id(port, ctx.tuple.dst))
    else {
        return false;
    };
    policy.evaluate_with_dnat_flag(ctx.zone, to_zone, &ctx.tuple, ctx.is_dnat_or_prefix_translated()).action
        == Action::Permit
}
