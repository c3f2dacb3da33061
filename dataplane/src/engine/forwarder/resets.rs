//! Sends TCP resets when the policy refuses a connection or this node has no session for it (J1, J7). Both
//! endpoints get a reset that they will accept. Resets that answer a packet share a rate limit with the ICMP
//! errors that the engine generates.

use crate::drops::DropReason;
use crate::engine::forwarder::egress::generated_packet_egress;
use crate::engine::forwarder::park::may_reject_sessionless;
use crate::engine::limits::RESETS_AFTER_EDGE_MS;
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, Frame, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::build::TcpReset;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::route::{Egress, PacketTuples, RouteResolution};
use crate::time::Now;
use tidegate_rules::{Action, Flow, PolicyDecision, TimedRules};

impl Forwarder {
    /// Handles a packet that has no session and cannot create one. Parks the packet if a peer may still
    /// replicate its session, and otherwise drops it. For a TCP segment, also resets both endpoints if the
    /// policy requires that and this node is in sync.
    pub(in crate::engine) fn handle_sessionless_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        reason: DropReason,
        now: Now,
    ) -> Verdict {
        let no_session = matches!(reason, DropReason::TcpNoSession | DropReason::IcmpReplyUnmatched);
        if no_session && self.try_park(state, frame, ctx, reason, now) {
            return Verdict::Consumed;
        }
        if reason == DropReason::TcpNoSession
            && may_reject_sessionless(state)
            && (policy_requires_reset(state, ctx)
                || was_reset_at_edge(state, ctx)
                || was_ended_by_recent_edge(state, ctx))
        {
            self.transmitter(state).send_reset_or_unreachable(frame.data(), ctx, now);
            if let Err(Some(await_verdict)) = self.send_reset_to_receiver(state, ctx, now) {
                return await_verdict;
            }
        }
        Verdict::Drop(reason)
    }

    /// Sends a reset to the receiver of a dropped segment, on behalf of the segment's sender. Does nothing
    /// unless the segment has ACK without SYN, that is, belongs to an established connection. Returns
    /// `Err(None)` if there is no route, and `Err(Some(verdict))` if the next hop must be resolved first.
    pub(super) fn send_reset_to_receiver(
        &mut self,
        state: &mut ShardState,
        ctx: &PacketContext,
        now: Now,
    ) -> Result<(), Option<Verdict>> {
        let L4::Tcp(segment) = &ctx.packet.l4_info else { return Ok(()) };
        if segment.flags & (tcp_flags::SYN | tcp_flags::ACK) != tcp_flags::ACK {
            return Ok(());
        }
        let route: RouteResolution = ctx.best_route(&state.routes);
        let egress: Egress = generated_packet_egress(&mut state.on_link(), route)?;
        let Some(mut tuple) = self.nat_selector().predict_nat_tuple(state.nat_view(), ctx, &egress, now)
        else {
            return Ok(());
        };
        if let Some(nat) = state.nat.nat_rules().filter(|_| !tuple.src.is_v4()) {
            tuple.src =
                egress.zone.and_then(|zone| nat.prefix_nat_to_public(zone, tuple.src)).unwrap_or(tuple.src);
        }
        let tuples = PacketTuples { received: ctx.packet.tuple, real: ctx.tuple, sent: tuple };
        if state.routes.ipsec_policies().is_some_and(|ipsec| ipsec.forbids_cleartext(&tuples, egress.port)) {
            return Ok(());
        }
        let reset = TcpReset { tuple, seq: Some(segment.seq), ack: Some(segment.ack) };
        self.resetter(state).send_reset(&reset, &egress, now);
        // The sequence number of a keep-alive is one less than the receiver expects.
        if segment.payload_len <= 1 && segment.flags & tcp_flags::FIN == 0 {
            let next_seq_reset = TcpReset { seq: Some(segment.seq.wrapping_add(1)), ..reset };
            self.resetter(state).send_reset(&next_seq_reset, &egress, now);
        }
        Ok(())
    }

    /// Fills the rest of the outbox with resets for sessions that have ended.
    #[inline]
    pub(super) fn send_queued_resets(&mut self, state: &mut ShardState) {
        while self.outbox.free_packet_slots() > 0
            && let Some(entry) = state.reset_queue.pop(state.clock)
        {
            if entry.is_confirmed
                || self.virtual_addresses.is_exclusively_active()
                    && self.virtual_addresses.is_active_for_all_groups(state.policy.as_deref(), state.clock)
            {
                self.resetter(state).send_or_defer_reset(entry);
            }
        }
    }

    /// Drops a packet to a public NAT address that has no session, such as a late reply. A mid-stream TCP
    /// segment gets a reset if any rule uses `tcp_rst` or `reject`, or shortly after an edge, and this node is in
    /// sync. A SYN (as in a port scan) never does.
    #[cold]
    pub(super) fn drop_unmatched_nat_packet(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        ctx: &PacketContext,
        now: Now,
    ) -> Verdict {
        let is_midstream = matches!(&ctx.packet.l4_info, L4::Tcp(segment) if segment.flags & (tcp_flags::SYN | tcp_flags::RST) == 0);
        let policy_sends_resets =
            state.policy.as_ref().is_some_and(|policy| policy.tcp().replies_to_sessionless_packets);
        let follows_edge = |state: &mut ShardState| {
            was_reset_at_edge(state, ctx)
                || may_answer_after_edge(state)
                    && state.policy().is_some_and(|it| !it.is_blocked(ctx.tuple.src))
        };
        if is_midstream && (policy_sends_resets || follows_edge(state)) && may_reject_sessionless(state) {
            self.transmitter(state).send_reset_or_unreachable(data, ctx, now);
        }
        Verdict::Drop(DropReason::NatMismatch)
    }
}

/// Returns true if the policy requires resets for a TCP connection without a session, through either
/// `tcp_rst` on a rule that would permit it or a `reject` rule. Checks both directions, because either
/// endpoint may be the initiator, but a `reject` in the reverse direction counts only if the packet's own
/// direction is denied.
fn policy_requires_reset(state: &ShardState, ctx: &PacketContext) -> bool {
    let Some(policy) = state.policy.as_ref().filter(|p| p.tcp().replies_to_sessionless_packets) else {
        return false;
    };
    let Some(to_zone) = egress_zone_if_resettable(state, ctx) else { return false };
    // It is no longer known whether the reverse direction used destination NAT, so assume that it did.
    let forward_decision = policy.evaluate_with_timed_rules(ctx.flow(to_zone), TimedRules::Active);
    let reverse_decision = || policy.evaluate_with_dnat_flag(to_zone, ctx.zone, &ctx.tuple.reversed(), true);
    let permits_with_rst = |decision: &PolicyDecision| decision.action == Action::Permit && decision.tcp_rst;
    match forward_decision.action {
        Action::Reject => true,
        Action::Permit => forward_decision.tcp_rst || permits_with_rst(&reverse_decision()),
        Action::Deny => Some(reverse_decision()).is_some_and(|reverse_decision| {
            permits_with_rst(&reverse_decision) || reverse_decision.action == Action::Reject
        }),
    }
}

fn is_resettable_segment(ctx: &PacketContext) -> bool {
    matches!(&ctx.packet.l4_info, L4::Tcp(segment) if segment.flags & tcp_flags::RST == 0)
        && ctx.packet.fragmentation == Fragment::Unfragmented
}

/// Returns `None` for a RST, a fragment, and a packet that is for this node or has no route.
fn egress_zone_if_resettable(state: &ShardState, ctx: &PacketContext) -> Option<ZoneId> {
    let is_resettable = is_resettable_segment(ctx) && !state.routes.is_local_address(ctx.tuple.dst);
    is_resettable.then(|| ctx.best_egress_zone(&state.routes))?
}

/// Returns true if this node has recently reset the segment's sender at an edge, and no block has come since.
fn was_reset_at_edge(state: &ShardState, ctx: &PacketContext) -> bool {
    state.policy().is_some_and(|policy| {
        policy.has_timed_rules()
            && state.limits.shared().was_recently_reset(&ctx.packet.tuple, state.clock)
            && !policy.is_blocked(ctx.tuple.src)
            && !policy.is_blocked(ctx.tuple.dst)
    }) && is_resettable_segment(ctx)
}

/// Returns true if an edge is recent, and this node may reset connections that it does not know. An absent peer may
/// have sessions for them.
fn may_answer_after_edge(state: &mut ShardState) -> bool {
    state.activation.last_edge_at.is_some_and(|at| state.clock.ms_since(at) < RESETS_AFTER_EDGE_MS)
        && state.policy().is_some_and(|policy| !policy.is_time_unknown())
        && !state.replication.has_absent_peer()
        && state.ending().may_reset_by_time(false)
}

/// Returns true shortly after an edge, if only the time denies the segment's connection in one of its directions. This
/// covers the connections that this node never had, or has not reset itself.
fn was_ended_by_recent_edge(state: &mut ShardState, ctx: &PacketContext) -> bool {
    let (true, Some(policy)) = (may_answer_after_edge(state), state.policy()) else { return false };
    let Some(to_zone) = egress_zone_if_resettable(state, ctx) else { return false };
    [([ctx.zone, to_zone], ctx.tuple), ([to_zone, ctx.zone], ctx.tuple.reversed())].iter().any(
        |(zones, tuple)| {
            let flow = Flow::new(*zones, tuple, true);
            let permits =
                |timed_rules| policy.evaluate_with_timed_rules(flow, timed_rules).action == Action::Permit;
            permits(TimedRules::MostLenient(None)) && !permits(TimedRules::OrKeeping(None))
        },
    )
}
