//! Ends the sessions that cannot continue on their new path, so that their hosts reconnect
//! (`docs/internals/sessions.md#uplinks`).
//!
//! A session with traffic is found by its next packet. Idle translated sessions are found by a table scan,
//! which runs after each related routing change and is repeated while any session is waiting for its path.

use super::revocation::RevocationTrigger;
use crate::addr::{Addr, proto};
use crate::drops::DropReason;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::path::stall::StallTimer;
use crate::engine::{Forwarder, Frame, ShardState, UPLINK_LOSS_GRACE_MS, Verdict};
use crate::names::ZoneId;
use crate::packet::L4;
use crate::session::uplink::SessionUplink;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;

/// Target duration of one pass over the table.
const PASS_DURATION_MS: u64 = 1_000;
/// Range for the number of slots per step. The maximum bounds the delay to the next batch.
const SLOTS_PER_STEP_RANGE: std::ops::RangeInclusive<u64> = 256..=4_096;
/// Pause between two passes over the waiting sessions. A next hop for a reset can be resolved in this time.
const REPEAT_DELAY_MS: u64 = 100;
const RESETS_PER_SESSION: usize = 2;

/// The state of the scan for sessions that have lost their uplink.
#[derive(Default)]
pub(in crate::engine) struct UplinkLossScan {
    /// True while another node is expected to take over with a route that this node has lost.
    is_route_failover_pending: bool,
    next_slot: u32,
    /// True if the routes have changed since the current pass started.
    needs_full_pass: bool,
    /// False if the current pass checks only the sessions that are marked as lost.
    is_full_pass: bool,
    /// True if a session was marked as lost in this pass, so that another pass must follow.
    pub(super) has_waiting_sessions: bool,
    /// The earliest start of the next pass over the waiting sessions.
    repeat_at: Now,
}

impl Forwarder {
    /// Sets whether a ready standby has a route that this node has lost, and is expected to take over. While
    /// that is so, no session is ended for a lost uplink.
    pub fn set_route_failover_pending(&mut self, is_pending: bool) {
        self.uplink_loss_scan.is_route_failover_pending = is_pending;
    }

    /// Handles a packet of a session that cannot take its path. The packet is dropped, unless the session ends
    /// now and the packet can start a new one.
    #[cold]
    pub(super) fn process_packet_without_path<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        reason: DropReason,
        now: Now,
    ) -> Verdict {
        // Routing rules may depend on the ingress interface, which only a forwarded packet would record.
        state.sessions.cold_mut(slot).ingress_ports_plus_1[direction] = ctx.ingress_port.0 + 1;

        if self.end_if_path_lost(state, slot, RevocationTrigger::Packet)
            && direction == Direction::Original
            && can_start_session(ctx)
        {
            return self.process_first_packet(state, frame, ctx, None, now);
        }
        self.uplink_loss_scan.has_waiting_sessions |= state.sessions.uplink_entry(slot).is_marked_lost();
        Verdict::Drop(reason)
    }

    /// Observes a packet of a session that stays on its uplink while it works. Returns a verdict if the session has
    /// stalled and ended.
    #[cold]
    pub(super) fn end_if_stalled<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        now: Now,
    ) -> Option<Verdict> {
        let timer: &mut StallTimer = &mut state.routing.stall_timers.as_mut_slice()[slot.0 as usize];
        if direction == Direction::Reply {
            *timer = StallTimer::default();
            return None;
        }
        let has_stalled: bool = match &ctx.packet.l4_info {
            L4::Tcp(segment) => {
                timer.observe_segment(segment, &state.sessions.cold_lines(slot).tracking_by_direction, now)
            }
            L4::LaterFragment => false,
            _ => timer.observe_datagram(now),
        };
        let has_ended: bool = has_stalled
            && state.path_follower().confirm_stall(slot)
            && self.end_for_path_change(state, slot, RevocationTrigger::Packet);
        has_ended.then(|| match can_start_session(ctx) {
            true => self.process_first_packet(state, frame, ctx, None, now),
            false => Verdict::Drop(DropReason::UplinkLost),
        })
    }

    /// Advances the scan in proportion to `elapsed_ms`.
    #[inline]
    pub(super) fn advance_uplink_loss_scan(&mut self, state: &mut ShardState, elapsed_ms: u64) {
        let scan: &mut UplinkLossScan = &mut self.uplink_loss_scan;
        state.routing.change.age_ms(state.clock);
        if !std::mem::replace(&mut state.routing.change.is_scan_scheduled, true) {
            scan.needs_full_pass = state.nat.nat_rules().is_some();
        }
        let is_repeat_due: bool = scan.has_waiting_sessions && state.clock >= scan.repeat_at;
        if elapsed_ms > 0 && (scan.needs_full_pass || scan.next_slot != 0 || is_repeat_due) {
            self.uplink_loss_scan_step(state, elapsed_ms);
        }
    }

    fn uplink_loss_scan_step(&mut self, state: &mut ShardState, elapsed_ms: u64) {
        let first_slot: u32 = self.uplink_loss_scan.next_slot;
        if first_slot == 0 {
            if self.outbox.free_packet_slots() < RESETS_PER_SESSION {
                return;
            }
            self.uplink_loss_scan.is_full_pass = std::mem::take(&mut self.uplink_loss_scan.needs_full_pass);
            self.uplink_loss_scan.has_waiting_sessions = false;
        }
        let (end, next): (u32, Option<u32>) =
            state.sessions.scan_end_and_next_cursor(first_slot, slots_per_scan_step(state, elapsed_ms));
        let checks_all: bool = self.uplink_loss_scan.is_full_pass || self.uplink_loss_scan.needs_full_pass;
        for slot in (first_slot..end).map(SlotId) {
            if self.outbox.free_packet_slots() < RESETS_PER_SESSION {
                self.uplink_loss_scan.next_slot = slot.0;
                return;
            }
            if (checks_all || state.sessions.uplink_entry(slot).is_marked_lost())
                && state.sessions.hot(slot).in_use()
                && !self.end_if_path_lost(state, slot, RevocationTrigger::Sweep)
            {
                self.uplink_loss_scan.has_waiting_sessions |=
                    state.sessions.uplink_entry(slot).is_marked_lost();
            }
        }
        self.uplink_loss_scan.next_slot = next.unwrap_or(0);
        self.uplink_loss_scan.repeat_at = Now(state.clock.0 + REPEAT_DELAY_MS);
    }

    /// Ends the session if its path has been lost for the grace period. Returns true if the session has ended.
    fn end_if_path_lost(&mut self, state: &mut ShardState, slot: SlotId, trigger: RevocationTrigger) -> bool {
        let is_suspected: bool =
            trigger == RevocationTrigger::Packet || state.sessions.uplink_entry(slot).is_marked_lost();
        state
            .path_follower()
            .update_path_loss(slot, is_suspected && !self.is_policy_behind)
            .is_some_and(|lost_ms| lost_ms >= UPLINK_LOSS_GRACE_MS)
            && self.carries(state, slot, trigger)
            && self.end_for_path_change(state, slot, trigger)
    }

    /// Ends the session unless a standby is about to take over. Resets the endpoints of a TCP connection that can
    /// still be reached. Returns true if the session has ended.
    fn end_for_path_change(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        trigger: RevocationTrigger,
    ) -> bool {
        if self.uplink_loss_scan.is_route_failover_pending {
            return false;
        }
        // A client that is still connecting needs no reset, because its next SYN takes the other uplink.
        let connection_state: State = State::from_u8(state.sessions.hot(slot).connection_state);
        let needs_reset: bool =
            matches!(connection_state, State::SynReceived | State::Established | State::HalfClosed);
        if needs_reset && !self.resetter(state).reset_both_endpoints(slot, trigger) {
            return false;
        }
        let claim = state.ownership().uplink_loss_claim(slot);
        state.ending().end_session_with_claim(slot, EndReason::PathChanged, claim);
        true
    }

    /// Returns true if the session's traffic passes through this node. A standby must not end a session for a
    /// route that only the standby has lost.
    fn carries(&self, state: &ShardState, slot: SlotId, trigger: RevocationTrigger) -> bool {
        let has_last_packet: bool = trigger == RevocationTrigger::Packet
            || state.replication.was_last_packet_local(&state.sessions, slot);
        if has_last_packet && self.virtual_addresses.is_sharing_standby(state.clock) {
            return true;
        }
        let is_inbound: bool =
            matches!(state.sessions.uplink_entry(slot).uplink(), SessionUplink::Inbound { .. });
        let outgoing: Direction = Direction::from_is_reply(is_inbound);
        let public_source: Option<Addr> = state.nat.public_source(&state.sessions, slot, outgoing);
        if let Some(address) =
            public_source.filter(|address| self.virtual_addresses.is_virtual_address(*address))
        {
            return self.virtual_addresses.is_active_for_address(address, state.clock);
        }
        // The session's packets arrive at the virtual addresses in its zones, if there are any.
        let zones: [Option<ZoneId>; 2] = state.sessions.hot(slot).ingress_zones.map(Some);
        let mut is_active_for_gateways = state
            .routing
            .virtual_addresses
            .addresses
            .iter()
            .filter(|entry| state.routes.port(entry.port).is_some_and(|port| zones.contains(&port.zone)))
            .map(|entry| self.virtual_addresses.is_active_for_group(entry.group, state.clock));
        let first: Option<bool> = is_active_for_gateways.next();
        match first {
            Some(is_active) if is_active_for_gateways.all(|other| other == is_active) => is_active,
            _ => has_last_packet,
        }
    }
}

fn can_start_session(ctx: &PacketContext) -> bool {
    ctx.tuple.protocol != proto::TCP || is_opening_packet(ctx)
}

/// Returns the number of slots that a scan visits after `elapsed_ms`.
fn slots_per_scan_step(state: &ShardState, elapsed_ms: u64) -> u32 {
    (elapsed_ms * u64::from(state.sessions.slot_high_water_mark()))
        .div_ceil(PASS_DURATION_MS)
        .clamp(*SLOTS_PER_STEP_RANGE.start(), *SLOTS_PER_STEP_RANGE.end()) as u32
}
