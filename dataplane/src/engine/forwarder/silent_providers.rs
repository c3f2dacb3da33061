//! Ends the translated sessions of a provider that is no longer preferred and has stopped answering
//! (`docs/internals/sessions.md#silent-providers`). The scan runs only while the node has such a provider.

use super::resets::RevocationTrigger;
use super::uplink_loss::{RESETS_PER_SESSION, slots_per_scan_step};
use crate::engine::path::PathStatus;
use crate::engine::{Forwarder, ShardState};
use crate::session::Direction;
use crate::session::uplink::{SessionUplink, UplinkTag};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;

/// Minimum time between the starts of two passes.
const PASS_INTERVAL_MS: u64 = 500;

/// The providers whose replies this pass has reported to the peers. For any further one, every session reports.
type ReportedProviders = ArrayVec<[UplinkTag; 2], 16>;

#[derive(Default)]
pub(super) struct SilenceScan {
    next_slot: u32,
    next_pass_at: Now,
    reported: ReportedProviders,
}

impl Forwarder {
    /// Advances the scan in proportion to `elapsed_ms`.
    #[inline]
    pub(super) fn advance_silence_scan(&mut self, state: &mut ShardState, elapsed_ms: u64) {
        let SilenceScan { next_slot, next_pass_at, .. } = self.silence_scan;
        let is_pass_due =
            || state.clock >= next_pass_at && state.nat.provider_activity().is_watched(state.clock);
        if elapsed_ms > 0 && (next_slot != 0 || is_pass_due()) {
            self.silence_scan_step(state, elapsed_ms);
        }
    }

    fn silence_scan_step(&mut self, state: &mut ShardState, elapsed_ms: u64) {
        let first_slot: u32 = self.silence_scan.next_slot;
        if first_slot == 0 {
            self.silence_scan.reported.clear();
            self.silence_scan.next_pass_at = Now(state.clock.0 + PASS_INTERVAL_MS);
        }
        let (end, next) =
            state.sessions.scan_end_and_next_cursor(first_slot, slots_per_scan_step(state, elapsed_ms));
        for slot in (first_slot..end).map(SlotId) {
            if self.outbox.free_packet_slots() < RESETS_PER_SESSION {
                self.silence_scan.next_slot = slot.0;
                return;
            }
            if state.sessions.hot(slot).in_use()
                && poll_is_provider_silent(state, slot, &mut self.silence_scan.reported)
            {
                self.end_if_carried(state, slot, RevocationTrigger::Sweep);
            }
        }
        self.silence_scan.next_slot = next.unwrap_or(0);
    }
}

/// Records the session's replies for its provider. Returns true if the session must end.
fn poll_is_provider_silent(state: &mut ShardState, slot: SlotId, reported: &mut ReportedProviders) -> bool {
    let SessionUplink::Outbound { interface, gateway } = state.sessions.uplink_entry(slot).uplink() else {
        return false;
    };
    let Some(mut watch) = state.silence_watches.get(slot.0 as usize).copied() else { return false };
    let (activity, now) = (state.nat.provider_activity(), state.clock);
    state.sessions.merge_if_offloaded(slot);
    let [requests, replies] = state.sessions.cold_lines(slot).packets_by_direction;
    let ([_, peer_replies], _) = state.replication.peer_packets_and_bytes(slot);
    let [has_sent, has_reply, has_peer_reply] = watch.update_counts([requests, replies, peer_replies]);
    if has_reply || has_peer_reply {
        activity.record_reply([interface, gateway], now);
    }
    watch.set_active(
        watch.is_active() && state.current_route(slot, Direction::Original).status == PathStatus::Demoted,
    );
    if watch.is_active() {
        activity.keep_watching(now);
        if has_reply && !state.sessions.is_local_only(slot) && !reported.contains(&[interface, gateway]) {
            // The provider would seem silent to a peer that receives no replies itself.
            reported.try_push([interface, gateway]).ok();
            state.replication.log_urgent_change(&state.sessions, &mut state.counters.replication, slot, now);
        }
    }
    let is_silent: bool = watch.poll_is_silent(has_sent, activity.last_reply([interface, gateway]), now);
    state.silence_watches[slot.0 as usize] = watch;
    // A peer that cannot change zones does not report its replies either.
    is_silent && replies > 0 && state.may_change_zones()
}
