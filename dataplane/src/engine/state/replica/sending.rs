//! Builds session records for peers, and decides which sessions are replicated.

use crate::engine::ShardState;
use crate::engine::replication::{ChangeLogOverrun, LoggedChange, directions_for_peers};
use crate::engine::state::borrowers::ReplicaReader;
use crate::session::replica::{NatEndpoints, SessionOrigin, SessionRecord};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::PolicyDecision;

impl ReplicaReader<'_> {
    /// Builds the replication record for the session's current state. Returns `None` if the slot is empty or
    /// the session's NAT mapping predates joining the cluster.
    pub fn session_record(&self, slot: SlotId, now: Now) -> Option<SessionRecord> {
        let is_in_use = self.sessions.hot_lines().get(slot.0 as usize).is_some_and(|hot| hot.in_use());
        if !is_in_use || self.nat.was_translated_before_cluster_join(self.sessions, slot) {
            return None;
        }
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        let origin = SessionOrigin {
            id: cold.id(),
            tuple: self.sessions.original_tuple(slot),
            ingress_zones: hot.ingress_zones,
            rule: cold.rule,
            application: cold.application,
            policy_revision: if self.evaluator().may_have_standalone_policy_revision(slot) {
                0
            } else {
                cold.policy_revision
            },
            superseded_session: self.replication.superseded_id(slot),
            alg_parent: self.alg.parent_of(slot),
            nat_endpoints: self
                .nat
                .nat_tuple(self.sessions, slot)
                .as_ref()
                .and_then(NatEndpoints::from_tuple),
        };
        Some(SessionRecord {
            origin,
            direction_states: directions_for_peers(&hot, &cold),
            directions_seen_by_sender: cold.tcp_last_seen_locally_ms.map(|seen_ms| seen_ms != 0),
            idle_ms: hot.idle_ms(now.wrapping_ms_u32()),
            age_ms: cold.age_ms(now),
            forwarded_packets: cold.packets_by_direction,
            forwarded_bytes: cold.bytes_by_direction,
            path: self.sessions.uplink_entry(slot).path(),
            is_dormant: self.sessions.is_dormant(slot),
        })
    }
}

impl ShardState {
    /// Returns the sequence number that the next change will get. Numbers start at 1.
    pub fn change_log_head(&self) -> u64 {
        self.replication.change_log_head()
    }

    /// Returns the next change at or after sequence number `cursor`, and advances `cursor` past it. Entries
    /// superseded by a newer change are skipped.
    ///
    /// The work per call is bounded, so `None` means that the log is drained only if `cursor` has reached
    /// [`ShardState::change_log_head`].
    ///
    /// # Errors
    /// Returns [`ChangeLogOverrun`] if the log has already dropped entries that this reader needs.
    pub fn next_change(&self, cursor: &mut u64, now: Now) -> Result<Option<LoggedChange>, ChangeLogOverrun> {
        self.replication.next_change(cursor, now)
    }

    /// Applies a new policy's replication setting to a session that has seen no packet since the change. If
    /// this node owns the session and it was local-only until now, logs it for peers.
    pub(in crate::engine) fn apply_replication_setting(&mut self, slot: SlotId, decision: &PolicyDecision) {
        if self.replication.is_enabled()
            && self.settings().set_replicated(slot, decision.is_replicated)
            && self.ownership().is_local_owner(slot)
        {
            self.record_policy_decision(slot, decision);
            self.replication.log_urgent_change(
                &self.sessions,
                &mut self.counters.replication,
                slot,
                self.clock,
            );
        }
    }

    /// Loads the minimum session age for replication from the active policy.
    pub(in crate::engine) fn reload_min_replication_age(&mut self) {
        let min_age_s = self.policy.as_ref().map_or(0, |p| p.replication().min_age_s);
        self.replication.set_min_age(min_age_s);
    }

    /// Logs the selected sessions that have unreported packets, in up to `scan_max` slots from index `cursor`.
    /// Returns their number, and the next index unless the table has ended.
    pub fn replicate_unsent_activity(
        &mut self,
        cursor: u32,
        scan_max: u32,
        is_selected: &dyn Fn(&ShardState, SlotId) -> bool,
        now: Now,
    ) -> (u32, Option<u32>) {
        self.clock = now;
        let ((end, next), mut logged) = (self.sessions.scan_end_and_next_cursor(cursor, scan_max), 0);
        self.sessions.merge_offloaded_range(cursor..end);
        for slot in (cursor..end).map(SlotId) {
            if self.replication.has_unsent_activity(&self.sessions, slot) && is_selected(self, slot) {
                logged += u32::from(self.replication.log_session(
                    &self.sessions,
                    &mut self.counters.replication,
                    slot,
                    now,
                ));
            }
        }
        (logged, next)
    }

    /// Records that every connected peer has the changes below sequence number `below`, so overwriting their
    /// tombstones loses nothing. The tombstones are still kept until the space is needed.
    pub fn mark_tombstones_acked_below(&mut self, below: u64) {
        self.replication.mark_log_delivered_below(below);
    }
}
