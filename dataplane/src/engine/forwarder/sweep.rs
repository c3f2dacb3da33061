//! Session ageing: a clock hand sweeps the table about once a second, paced by elapsed time.
//!
//! Packets only update the last-seen time. The sweep applies the same expiry test as lookups do, and collects
//! the expired sessions. It also re-evaluates sessions that have seen no packet since the policy changed, so
//! that denied sessions end within about a second (see `reevaluate`).

use crate::engine::{BATCH_MAX, Forwarder, ShardState};
use crate::session::EndReason;
use crate::table::{HotLine, SlotId};
use crate::time::Now;
use arrayvec::ArrayVec;

/// Maximum number of sessions ended or re-evaluated per call. The next call resumes at the same slot.
const MAX_SESSIONS_PER_SWEEP_STEP: usize = 1024;

impl Forwarder {
    /// Runs periodic maintenance, and advances the sweep in proportion to the time since the last call. Call
    /// this after each batch, and at least every few milliseconds when idle.
    pub fn sweep(&mut self, state: &mut ShardState, now: Now) {
        state.clock = now;
        let elapsed_ms: u64 = state.sweep_cursor.take_elapsed_ms(now);
        state.sessions.expiry_mut().advance_clock(now);
        state.sync_fastpath();
        self.fragment_cache.expire(now);
        self.nat64.drop_incomplete_datagrams(state, now);
        state.maintain_alg(now);
        state.admission().end_displaced_nat_sessions();
        state.nat.expire_nat_quarantine(&mut state.sessions, state.cluster_view.as_deref(), state.clock);
        self.virtual_addresses.announce_addresses(&mut state.on_link(), &mut self.outbox, now);
        self.virtual_addresses.send_due_invitations(&mut state.on_link(), &mut self.outbox, now);
        if state.replication.is_enabled() {
            state.replication.advance_relay_scan(
                &state.sessions,
                &mut state.counters.replication,
                elapsed_ms,
                now,
            );
            self.release_held_packets(state, now);
            self.release_parked_packets(state, now);
            state.replica_applier().retry_deferred_records(now);
            self.apply_replication_progress(state, now);
            state.queued_packet_waits.awaits_sessions = self.parked_and_held_packet_counts().0 > 0;
        }
        state.settings().maintain_fair_share_counts();
        state.admission().trim_excess_handshakes();
        self.advance_address_list_scan(state, elapsed_ms);
        self.advance_uplink_loss_scan(state, elapsed_ms);
        self.unreachable_ports.end_unused_sessions(state);
        if elapsed_ms > 0 {
            state.reset_queue.is_node_active =
                self.virtual_addresses.is_active_for_all_groups(state.policy.as_deref(), state.clock);
            state.reset_queue.is_active_for_any_group = state.policy().is_some_and(|policy| {
                policy.has_timed_rules()
                    && policy.groups().iter().any(|it| self.virtual_addresses.is_active_for_group(it.id, now))
            });
            if !state.reset_queue.is_node_active || self.virtual_addresses.are_hosts_shared() {
                state.reset_queue.last_standby_at = now;
            }
        }
        match state.sweep_cursor.take_scan_budget(elapsed_ms, state.sessions.slot_high_water_mark()) {
            0 => {}
            slot_count => self.sweep_slots(state, slot_count, now),
        }
        self.send_queued_resets(state);
    }

    fn sweep_slots(&mut self, state: &mut ShardState, slot_count: u32, now: Now) {
        let mut found: ArrayVec<SlotId, MAX_SESSIONS_PER_SWEEP_STEP> = ArrayVec::new();
        let first_slot: u32 = state.sweep_cursor.next_slot();
        state.sessions.merge_offloaded_range(first_slot..first_slot.saturating_add(slot_count));
        let (expiries, stamp, now_ms) = (
            state.sessions.expiry_times().expiry_ms_by_class(),
            state.activation.stamp,
            now.wrapping_ms_u32(),
        );
        let is_due = |hot: &HotLine| {
            let [local_expiry_ms, _] =
                expiries.get(usize::from(hot.timeout_class.0)).copied().unwrap_or_default();
            (hot.idle_ms(now_ms) > local_expiry_ms) | (hot.policy_stamp != stamp)
        };
        let step = if let Some(synced_ms) = state.replication.synced_last_seen_ms() {
            // Most sessions are neither expired nor newly active, and must not cost a call.
            let needs_work = |slot: SlotId, hot: &HotLine| {
                (is_due(hot) | (synced_ms[slot.0 as usize] != hot.last_seen_ms))
                    && (hot.policy_stamp != stamp || state.needs_sweep(slot, hot, now))
            };
            state.sessions.sweep_slice_passing_slot_id(first_slot, slot_count, needs_work, &mut found)
        } else {
            state.sessions.sweep_slice(first_slot, slot_count, is_due, &mut found)
        };
        let scanned = first_slot..first_slot + step.slots_visited;
        state.sweep_cursor.advance_to(step.next_slot);
        let mut stale: ArrayVec<SlotId, MAX_SESSIONS_PER_SWEEP_STEP> = ArrayVec::new();
        for slot in found {
            let hot = *state.sessions.hot(slot);
            if state.replication.is_enabled() && state.needs_sweep(slot, &hot, now) {
                state.sweep_session(slot, now);
            } else if !state.replication.is_enabled() && state.sessions.is_expired(slot, now) {
                state.ending().end_session(slot, EndReason::Aged);
            }
            let hot = state.sessions.hot(slot);
            if hot.in_use() && hot.policy_stamp != stamp {
                stale.push(slot);
            }
        }
        stale.chunks(BATCH_MAX).for_each(|slots| self.reevaluate_sessions(state, slots));
        state.admission().end_dead_connections(scanned.clone());
        state.admission().recognize_streams(scanned.clone());
        state.sessions.mark_next_hops_used(scanned, &state.routes, state.routing.egress_generation, now_ms);
        if step.next_slot == 0 {
            state.counters.ageing_sweep_passes += 1;
            state.sessions.expiry_mut().finish_sweep_pass();
        }
    }
}
