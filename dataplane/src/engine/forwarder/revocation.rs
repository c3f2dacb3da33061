//! Ends the live sessions that must not continue, and resets their endpoints.

use super::Resetter;
use crate::addr::proto;
use crate::engine::ageing::{QueuedReset, ResetStep, RoutedReset};
use crate::engine::forwarder::egress::generated_packet_egress;
use crate::engine::state::borrowers::Ending;
use crate::engine::state::edges::EdgeAction;
use crate::packet::build::TcpReset;
use crate::route::{Egress, NextHop, RouteResolution};
use crate::session::record::{cold_flag, local_flag};
use crate::session::replica::DeletionClaim;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::Action;

/// Time that a standalone node needs to open its ports and read its routes. It restores its sessions before that.
const STARTUP_MS: u64 = 2_000;

/// Indicates whether a packet or the sweep found that a session must end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum RevocationTrigger {
    Packet,
    Sweep,
}

impl Resetter<'_> {
    /// Ends a live session that the policy no longer permits. Leaves a peer's session to that peer, unless only
    /// the time denies it while their link is down.
    ///
    /// Resets both endpoints of a TCP connection if `action` is reject, if an edge denies it, or if it would otherwise
    /// continue in reverse. While the resets must wait, the session forwards nothing.
    pub(super) fn revoke_session(&mut self, slot: SlotId, action: Action, trigger: RevocationTrigger) {
        // Peers may be at another policy revision or a moment behind, so normally only the owner ends a session.
        let may_revoke: bool = self.shard.ownership().may_revoke(slot);
        if !may_revoke && !self.shard.ownership().has_unlinked_owner(slot) {
            return;
        }
        let is_denied_by_time: bool = self.shard.evaluator().is_denied_by_time(slot);
        if !may_revoke && !is_denied_by_time {
            return;
        }
        let is_edge: bool = is_denied_by_time && self.shard.evaluator().has_crossed_edge(slot);
        let may_end: bool = match is_denied_by_time.then(|| self.shard.edge_action(slot)) {
            Some(EdgeAction::Pause) => false,
            Some(EdgeAction::LeaveToPeers) => true,
            _ if would_be_readmitted_in_reverse(&self.shard, slot) => {
                self.reset_both_endpoints(slot, trigger)
            }
            _ if is_edge => {
                let is_restored: bool =
                    self.shard.sessions.cold_lines(slot).has_local_flag(local_flag::RESTORED);
                (self.shard.clock.0 >= STARTUP_MS || !is_restored) && self.shard.queue_edge_resets(slot)
            }
            _ if action == Action::Reject && is_open_connection(&self.shard, slot) => {
                let Some(resets) = resets_for_both_endpoints(&mut self.shard, slot, trigger) else { return };
                resets.iter().for_each(|(reset, egress)| self.send_reset(reset, egress, self.shard.clock));
                true
            }
            _ => true,
        };
        if !may_end {
            return;
        }
        // The time can make any revision deny a session, including one that the cluster has replaced.
        let claim: Option<DeletionClaim> = if is_edge {
            Some(DeletionClaim::Edge(self.shard.evaluator().policy_version()))
        } else if is_denied_by_time {
            Some(DeletionClaim::PolicyDenial(self.shard.evaluator().policy_version()))
        } else {
            self.shard.evaluator().denial_claim(slot)
        };
        self.shard.end_session_with_claim(slot, EndReason::Denied, claim);
    }

    /// Resets a live connection regardless of the rate limit. Returns false if the caller must retry later.
    pub(super) fn reset_both_endpoints(&mut self, slot: SlotId, trigger: RevocationTrigger) -> bool {
        if self.outbox.free_packet_slots() < Direction::BOTH.len() {
            return false;
        }
        let Some(resets) = resets_for_both_endpoints(&mut self.shard, slot, trigger) else { return false };
        resets.iter().for_each(|(reset, egress)| self.queue_reset(reset, egress));
        true
    }

    #[cold]
    pub(super) fn send_or_defer_reset(&mut self, entry: QueuedReset) {
        let RoutedReset { segment, mut route, zone } = entry.reset;
        // The neighbours may have changed since the session ended.
        if let RouteResolution::Routed { port, next_hop, .. } = route {
            let hop = NextHop { port: Some(port), gateway: Some(next_hop), weight: 1, mtu: None };
            route = self.shard.routes.resolve_hop(&hop, segment.tuple.dst);
        }
        let egress: Egress = match generated_packet_egress(&mut self.shard.on_link(), route) {
            Ok(egress) if egress.zone == Some(zone) => egress,
            Err(Some(_)) if self.shard.reset_queue.defer(entry, self.shard.clock) => return,
            _ => {
                self.shard.counters.resets_dropped += u64::from(entry.step != ResetStep::Probe);
                return;
            }
        };
        if entry.step == ResetStep::Probe {
            self.outbox.push(egress.port, |out| segment.write_keepalive(out, egress.src_mac, egress.dst_mac));
        } else {
            self.queue_reset(&segment, &egress);
        }
        if entry.step == ResetStep::ResetThenProbe {
            self.shard.reset_queue.schedule_probe(entry, self.shard.clock);
        }
    }

    pub(super) fn send_reset(&mut self, reset: &TcpReset, egress: &Egress, now: Now) {
        if self.rate_limit.try_acquire(now) {
            self.queue_reset(reset, egress);
        } else {
            self.shard.counters.error_replies_rate_limited += 1;
        }
    }

    /// Queues a reset for transmission without checking the rate limit.
    fn queue_reset(&mut self, reset: &TcpReset, egress: &Egress) {
        if self.outbox.push(egress.port, |out| reset.write(out, egress.src_mac, egress.dst_mac)) {
            self.shard.counters.resets_sent += 1;
        }
    }
}

/// Returns the resets for those endpoints of a live connection that have a route. Returns `None` if a next
/// hop is being resolved and the caller should retry later. Once the sweep has deferred the resets, the
/// next call skips any endpoint that is still unresolved.
fn resets_for_both_endpoints(
    state: &mut Ending<'_>,
    slot: SlotId,
    trigger: RevocationTrigger,
) -> Option<ArrayVec<(TcpReset, Egress), 2>> {
    state.sessions.unoffload(slot);
    let resets =
        state.router().resets(slot).map(|it| (it, generated_packet_egress(&mut state.on_link(), it.route)));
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

fn is_open_connection(state: &Ending<'_>, slot: SlotId) -> bool {
    let hot = state.sessions.hot(slot);
    hot.protocol == proto::TCP && !State::from_u8(hot.connection_state).is_closing()
}

/// Returns true if, without this session, the server's next segment would start another under a rule with
/// `tcp_checks = false`. The client's segments would then pass as replies.
pub(super) fn would_be_readmitted_in_reverse(state: &Ending<'_>, slot: SlotId) -> bool {
    state.policy.as_ref().is_some_and(|policy| policy.tcp().has_unchecked_rules)
        && is_open_connection(state, slot)
        && state
            .evaluator()
            .permission_for_reply_as_new_flow(slot)
            .is_some_and(|decision| decision.skips_tcp_checks)
}
