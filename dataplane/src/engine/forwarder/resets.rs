//! Sends TCP resets when the policy refuses a connection or this node has no session for it (J1, J7). Both
//! endpoints get a reset that they will accept. Resets that answer a packet share a rate limit with the ICMP
//! errors that the engine generates.

use super::Transmitter;
use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::ageing::{QueuedReset, ResetStep, RoutedReset};
use crate::engine::forwarder::egress::generated_packet_egress;
use crate::engine::forwarder::park::may_reject_sessionless;
use crate::engine::limits::RESETS_AFTER_EDGE_MS;
use crate::engine::packet_context::PacketContext;
use crate::engine::packet_context::is_opening_packet;
use crate::engine::state::edges::EdgeAction;
use crate::engine::{Forwarder, Frame, SessionFilter, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::build::TcpReset;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::route::{Egress, NextHop, PacketTuples, RouteResolution};
use crate::session::record::{cold_flag, local_flag};
use crate::session::replica::DeletionClaim;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Action, Flow, PolicyDecision, TimedRules};

/// Time that a standalone node needs to open its ports and read its routes. It restores its sessions before that.
const STARTUP_MS: u64 = 2_000;

/// Indicates whether a packet or the sweep found that a session must end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum RevocationTrigger {
    Packet,
    Sweep,
}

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
            self.transmitter().send_reset_or_unreachable(state, frame.data(), ctx, now);
            if let Err(Some(await_verdict)) = self.send_reset_to_receiver(state, ctx, now) {
                return await_verdict;
            }
        }
        Verdict::Drop(reason)
    }

    /// Notifies the sender of a first packet that a rule rejects (J1). For a mid-stream segment, also resets
    /// the receiver.
    pub(in crate::engine) fn reject_first_packet(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        ctx: &PacketContext,
        now: Now,
    ) {
        self.transmitter().send_reset_or_unreachable(state, data, ctx, now);
        if !is_opening_packet(ctx) {
            let _ = self.send_reset_to_receiver(state, ctx, now);
        }
    }

    /// Sends a reset to the receiver of a dropped segment, on behalf of the segment's sender. Does nothing
    /// unless the segment has ACK without SYN, that is, belongs to an established connection. Returns
    /// `Err(None)` if there is no route, and `Err(Some(verdict))` if the next hop must be resolved first.
    fn send_reset_to_receiver(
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
        let egress: Egress = generated_packet_egress(state, route)?;
        let Some(mut tuple) = self.nat_selector().predict_nat_tuple(state, ctx, &egress, now) else {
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
        self.transmitter().send_reset(state, &reset, &egress, now);
        // The sequence number of a keep-alive is one less than the receiver expects.
        if segment.payload_len <= 1 && segment.flags & tcp_flags::FIN == 0 {
            let next_seq_reset = TcpReset { seq: Some(segment.seq.wrapping_add(1)), ..reset };
            self.transmitter().send_reset(state, &next_seq_reset, &egress, now);
        }
        Ok(())
    }

    /// Like [`ShardState::clear_sessions_without_resets`], but resets the connections that would otherwise continue in reverse.
    /// Stops early if the outbox is full.
    pub fn clear_sessions(
        &mut self,
        state: &mut ShardState,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
    ) -> (Option<u32>, u32) {
        state.clear_sessions_after(cursor, scan_max, filter, now, &mut |state, slot| {
            !would_be_readmitted_in_reverse(state, slot)
                || self.transmitter().reset_both_endpoints(state, slot, RevocationTrigger::Sweep)
        })
    }

    /// Fills the rest of the outbox with resets for sessions that have ended.
    #[inline]
    pub(super) fn send_queued_resets(&mut self, state: &mut ShardState) {
        while self.outbox.free_packet_slots() > 0
            && let Some(entry) = state.reset_queue.pop(state.clock)
        {
            if entry.is_confirmed
                || self.virtual_addresses.is_exclusively_active() && self.is_active_for_all_groups(state)
            {
                self.transmitter().send_or_defer_reset(state, entry);
            }
        }
    }

    pub(super) fn is_active_for_all_groups(&self, state: &ShardState) -> bool {
        state.policy().is_some_and(|policy| {
            !policy.groups().is_empty()
                && policy
                    .groups()
                    .iter()
                    .all(|group| self.virtual_addresses.is_active_for_group(group.id, state.clock))
        })
    }
}

impl Transmitter<'_> {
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
            self.send_reset_or_unreachable(state, data, ctx, now);
        }
        Verdict::Drop(DropReason::NatMismatch)
    }

    /// Ends a live session that the policy no longer permits. Leaves a peer's session to that peer, unless only
    /// the time denies it while their link is down.
    ///
    /// Resets both endpoints of a TCP connection if `action` is reject, if an edge denies it, or if it would otherwise
    /// continue in reverse. While the resets must wait, the session forwards nothing.
    pub(super) fn revoke_session(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        action: Action,
        trigger: RevocationTrigger,
    ) {
        // Peers may be at another policy revision or a moment behind, so normally only the owner ends a session.
        let may_revoke: bool = state.ownership().may_revoke(slot);
        if !may_revoke && !state.ownership().has_unlinked_owner(slot) {
            return;
        }
        let is_denied_by_time: bool = state.evaluator().is_denied_by_time(slot);
        if !may_revoke && !is_denied_by_time {
            return;
        }
        let is_edge: bool = is_denied_by_time && state.evaluator().has_crossed_edge(slot);
        let may_end: bool = match is_denied_by_time.then(|| state.ending().edge_action(slot)) {
            Some(EdgeAction::Pause) => false,
            Some(EdgeAction::LeaveToPeers) => true,
            _ if would_be_readmitted_in_reverse(state, slot) => {
                self.reset_both_endpoints(state, slot, trigger)
            }
            _ if is_edge => {
                let is_restored: bool = state.sessions.cold_lines(slot).has_local_flag(local_flag::RESTORED);
                (state.clock.0 >= STARTUP_MS || !is_restored) && state.ending().queue_edge_resets(slot)
            }
            _ if action == Action::Reject && is_open_connection(state, slot) => {
                let Some(resets) = resets_for_both_endpoints(state, slot, trigger) else { return };
                resets.iter().for_each(|(reset, egress)| self.send_reset(state, reset, egress, state.clock));
                true
            }
            _ => true,
        };
        if !may_end {
            return;
        }
        // The time can make any revision deny a session, including one that the cluster has replaced.
        let claim: Option<DeletionClaim> = if is_edge {
            Some(DeletionClaim::Edge(state.evaluator().policy_version()))
        } else if is_denied_by_time {
            Some(DeletionClaim::PolicyDenial(state.evaluator().policy_version()))
        } else {
            state.evaluator().denial_claim(slot)
        };
        state.ending().end_session_with_claim(slot, EndReason::Denied, claim);
    }

    /// Resets a live connection regardless of the rate limit. Returns false if the caller must retry later.
    pub(super) fn reset_both_endpoints(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        trigger: RevocationTrigger,
    ) -> bool {
        if self.outbox.free_packet_slots() < Direction::BOTH.len() {
            return false;
        }
        let Some(resets) = resets_for_both_endpoints(state, slot, trigger) else { return false };
        resets.iter().for_each(|(reset, egress)| self.queue_reset(state, reset, egress));
        true
    }

    #[cold]
    fn send_or_defer_reset(&mut self, state: &mut ShardState, entry: QueuedReset) {
        let RoutedReset { segment, mut route, zone } = entry.reset;
        // The neighbours may have changed since the session ended.
        if let RouteResolution::Routed { port, next_hop, .. } = route {
            let hop = NextHop { port: Some(port), gateway: Some(next_hop), weight: 1, mtu: None };
            route = state.routes.resolve_hop(&hop, segment.tuple.dst);
        }
        let egress: Egress = match generated_packet_egress(state, route) {
            Ok(egress) if egress.zone == Some(zone) => egress,
            Err(Some(_)) if state.reset_queue.defer(entry, state.clock) => return,
            _ => {
                state.counters.resets_dropped += u64::from(entry.step != ResetStep::Probe);
                return;
            }
        };
        if entry.step == ResetStep::Probe {
            self.outbox.push(egress.port, |out| segment.write_keepalive(out, egress.src_mac, egress.dst_mac));
        } else {
            self.queue_reset(state, &segment, &egress);
        }
        if entry.step == ResetStep::ResetThenProbe {
            state.reset_queue.schedule_probe(entry, state.clock);
        }
    }

    fn send_reset(&mut self, state: &mut ShardState, reset: &TcpReset, egress: &Egress, now: Now) {
        if self.error_reply_limits.resets.try_acquire(now) {
            self.queue_reset(state, reset, egress);
        } else {
            state.counters.error_replies_rate_limited += 1;
        }
    }

    /// Queues a reset for transmission without checking the rate limit.
    fn queue_reset(&mut self, state: &mut ShardState, reset: &TcpReset, egress: &Egress) {
        if self.outbox.push(egress.port, |out| reset.write(out, egress.src_mac, egress.dst_mac)) {
            state.counters.resets_sent += 1;
        }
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

/// Returns the resets for those endpoints of a live connection that have a route. Returns `None` if a next
/// hop is being resolved and the caller should retry later. Once the sweep has deferred the resets, the
/// next call skips any endpoint that is still unresolved.
fn resets_for_both_endpoints(
    state: &mut ShardState,
    slot: SlotId,
    trigger: RevocationTrigger,
) -> Option<ArrayVec<(TcpReset, Egress), 2>> {
    state.sessions.unoffload(slot);
    let resets = state.router().resets(slot).map(|it| (it, generated_packet_egress(state, it.route)));
    if resets.iter().any(|(_, route)| matches!(route, Err(Some(_))))
        && state.sessions.cold_lines(slot).flags & cold_flag::REJECT_AWAITING_NEIGHBOUR == 0
    {
        if trigger == RevocationTrigger::Sweep {
            state.sessions.cold_mut(slot).flags |= cold_flag::REJECT_AWAITING_NEIGHBOUR;
        }
        return None;
    }
    let routed = resets.into_iter().filter_map(|(reset, egress)| {
        Some((reset.segment, egress.ok().filter(|egress| egress.zone == Some(reset.zone))?))
    });
    Some(routed.collect())
}

fn is_open_connection(state: &ShardState, slot: SlotId) -> bool {
    let hot = state.sessions.hot(slot);
    hot.protocol == proto::TCP && !State::from_u8(hot.connection_state).is_closing()
}

/// Returns true if, without this session, the server's next segment would start another under a rule with
/// `tcp_checks = false`. The client's segments would then pass as replies.
fn would_be_readmitted_in_reverse(state: &ShardState, slot: SlotId) -> bool {
    state.policy().is_some_and(|policy| policy.tcp().has_unchecked_rules)
        && is_open_connection(state, slot)
        && state
            .evaluator()
            .permission_for_reply_as_new_flow(slot)
            .is_some_and(|decision| decision.skips_tcp_checks)
}
