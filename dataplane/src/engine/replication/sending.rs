//! Outbound replication: logs this node's own observations once each, and reads them back as records for
//! peers.

use super::counters::ReplicationCounters;
use super::log::ChangeLogEntry;
use super::meta::meta_flag;
use super::{ChangeLogOverrun, LoggedChange, Replication};
use crate::addr::proto;
use crate::engine::sessions::Sessions;
use crate::session::record::{ColdLines, DirectionState, SessionId};
use crate::session::replica::{DeletionClaim, DeletionRecord};
use crate::session::tcp::track_flag;
use crate::session::{Direction, EndReason};
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Maximum number of log entries that one call of `ShardState::next_change` examines.
const CHANGE_LOG_SCAN_ENTRIES_MAX: u32 = 512;

const ACTIVITY_REPORT_INTERVAL_MS: u32 = 1_000;

/// Subtracted from a session's last-sent time to make a refresh overdue in every timeout class.
pub(super) const FORCE_REFRESH_BACKDATE_MS: u32 = 1 << 30;

impl Replication {
    /// Returns the sequence number that the next change will get.
    pub(in crate::engine) fn change_log_head(&self) -> u64 {
        self.active.as_ref().map_or(1, |r| r.change_log.head_seq())
    }

    /// Returns the next change at or after sequence number `cursor`, and advances `cursor` past it.
    pub(in crate::engine) fn next_change(
        &self,
        cursor: &mut u64,
        now: Now,
    ) -> Result<Option<LoggedChange>, ChangeLogOverrun> {
        let Some(r) = &self.active else { return Ok(None) };
        *cursor = (*cursor).max(1);
        if *cursor < r.change_log.first_readable_seq() {
            return Err(ChangeLogOverrun);
        }
        for _ in 0..CHANGE_LOG_SCAN_ENTRIES_MAX {
            let Some(entry) = r.change_log.get(*cursor) else { break };
            let seq = *cursor;
            *cursor += 1;
            match entry {
                ChangeLogEntry::Slot(slot) if r.session_meta.get(slot).newest_change_log_seq == seq => {
                    return Ok(Some(LoggedChange::Session(slot)));
                }
                ChangeLogEntry::Tombstone(at) => match r.change_log.tombstones.get(at) {
                    Some(tombstone) if tombstone.change_log_seq == seq => {
                        return Ok(Some(LoggedChange::Deletion(tombstone.to_deletion(now))));
                    }
                    _ => (),
                },
                ChangeLogEntry::Slot(_) => (),
            }
        }
        Ok(None)
    }

    /// Returns true if the session's latest known packet passed through this node.
    pub(in crate::engine) fn was_last_packet_local(&self, sessions: &Sessions, slot: SlotId) -> bool {
        let Some(r) = &self.active else { return true };
        let meta = r.session_meta.get(slot);
        !meta.has_flag(meta_flag::PEER_REPORTED_PACKET)
            || meta.peer_last_seen_ms != sessions.hot(slot).last_seen_ms
    }

    /// Returns true if this run of the node has forwarded the session's last packet, or one so shortly before it that
    /// the network delay hides their order.
    pub(in crate::engine) fn has_forwarded_last_packet(&self, sessions: &Sessions, slot: SlotId) -> bool {
        self.has_seen_local_packet(slot)
            && !sessions.is_dormant(slot)
            && (self.was_last_packet_local(sessions, slot)
                || self.peer_packets_and_bytes(slot).0 == [0; 2]
                || self.active.as_ref().is_some_and(|r| r.session_meta.get(slot).may_report_be_echo()))
    }

    /// Returns true if the session is too young to be replicated (`min_age_s`).
    pub(in crate::engine) fn is_below_min_age(&self, sessions: &Sessions, slot: SlotId, now: Now) -> bool {
        let min_age_ms = self.active.as_ref().map_or(0, |r| r.min_session_age_ms);
        min_age_ms > 0 && sessions.cold_lines(slot).age_ms(now) < min_age_ms
    }

    /// Logs a new session immediately, ignoring `min_age_s`, unless it has been logged already. Returns the
    /// sequence number of its log entry, or `None` if the session is not replicated.
    pub(in crate::engine) fn log_ignoring_min_age(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        now: Now,
    ) -> Option<u64> {
        let r = self.active.as_mut()?;
        let meta = r.session_meta.get_mut(slot);
        meta.set_flag(meta_flag::BELOW_MIN_AGE, false);
        if meta.newest_change_log_seq == 0 {
            self.log_session(sessions, counters, slot, now);
        }
        self.active.as_ref().map(|r| r.session_meta.get(slot).newest_change_log_seq).filter(|seq| *seq != 0)
    }

    /// Initializes the replication metadata of a locally created session and logs the session. Logging is
    /// deferred if `min_age_s` is set.
    pub(in crate::engine) fn log_new_session(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        supersedes: Option<SessionId>,
        now: Now,
    ) {
        let is_local_only = sessions.is_local_only(slot);
        let Some(r) = &mut self.active else { return };
        r.session_meta.clear(slot);
        if is_local_only {
            return;
        }
        let meta = r.session_meta.get_mut(slot);
        meta.set_superseded_id(supersedes);
        if r.min_session_age_ms > 0 {
            meta.set_flag(meta_flag::BELOW_MIN_AGE, true);
            r.session_meta
                .set_synced_last_seen_ms(slot, now.wrapping_ms_u32().wrapping_sub(FORCE_REFRESH_BACKDATE_MS));
            return;
        }
        self.log_session(sessions, counters, slot, now);
    }

    /// Logs a change that peers need immediately, such as new TCP state flags, and schedules a retry of the
    /// records waiting for the session's tuple.
    #[cold]
    pub(in crate::engine) fn log_urgent_change(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        now: Now,
    ) {
        if self.active.is_some() {
            self.log_session(sessions, counters, slot, now);
            self.schedule_deferred_retry(sessions, slot);
        }
    }

    /// Logs a replica on its first local packet, so that the owner learns of the traffic immediately.
    pub(in crate::engine) fn log_first_local_packet(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        now: Now,
    ) {
        let Some(r) = &mut self.active else { return };
        let meta = r.session_meta.get_mut(slot);
        if meta.has_flag(meta_flag::NO_LOCAL_PACKET) {
            meta.set_flag(meta_flag::NO_LOCAL_PACKET, false);
            self.log_session(sessions, counters, slot, now);
        }
    }

    /// Logs a packet of the session, unless peers know of one within `ACTIVITY_REPORT_INTERVAL_MS`.
    pub(in crate::engine) fn log_once_per_second(
        &mut self,
        sessions: &mut Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        now: Now,
    ) {
        let sent_ms =
            self.active.as_ref().map_or(0, |r| r.session_meta.synced_last_seen_ms()[slot.0 as usize]);
        if now.wrapping_ms_u32().wrapping_sub(sent_ms) >= ACTIVITY_REPORT_INTERVAL_MS {
            sessions.hot_mut(slot).last_seen_ms = now.wrapping_ms_u32();
            self.log_session(sessions, counters, slot, now);
        }
    }

    /// Reports to peers that this node sees a TCP direction again after a gap, so that nodes that saw it
    /// earlier stop enforcing their stale window. The report is logged immediately, or by the sweep if
    /// this direction was reported within about a second.
    #[cold]
    pub(in crate::engine) fn log_resumed_tcp_tracking(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        direction: Direction,
        now: Now,
    ) {
        let seen_ms = sessions.hot(slot).last_seen_ms;
        let Some(r) = &mut self.active else { return };
        if r.session_meta.get_mut(slot).tcp_resume_throttle.try_acquire(direction, now.wrapping_ms_u32()) {
            self.log_session(sessions, counters, slot, now);
        } else {
            r.session_meta.set_synced_last_seen_ms(slot, seen_ms.wrapping_sub(FORCE_REFRESH_BACKDATE_MS));
        }
    }

    /// Reports that this node forwards TCP segments that it cannot verify: about once per second, and when their
    /// byte count doubles. The record contains none of their numbers, but its counters show the connection's former
    /// node how far the window may have moved.
    #[cold]
    pub(in crate::engine) fn log_unverified_tcp_segment(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        doubles_byte_count: bool,
        now: Now,
    ) {
        let Some(r) = self.active.as_mut().filter(|_| sessions.is_shared_with_peer(slot)) else { return };
        if r.session_meta.get_mut(slot).tcp_resume_throttle.try_acquire_for_unverified(now.wrapping_ms_u32())
            || doubles_byte_count
        {
            self.log_session(sessions, counters, slot, now);
        }
    }

    /// Logs the session's current state. Returns false if the session is not replicated, or not yet.
    pub(in crate::engine) fn log_session(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        now: Now,
    ) -> bool {
        let seen_ms = sessions.hot(slot).last_seen_ms;
        let age_ms = sessions.cold_lines(slot).age_ms(now);
        if sessions.is_local_only(slot) {
            return false;
        }
        let Some(r) = &mut self.active else { return false };
        if r.session_meta.get(slot).has_flag(meta_flag::BELOW_MIN_AGE) {
            if age_ms < r.min_session_age_ms {
                return false;
            }
            r.session_meta.get_mut(slot).set_flag(meta_flag::BELOW_MIN_AGE, false);
        }
        let meta = r.session_meta.get_mut(slot);
        meta.newest_change_log_seq = r.change_log.push_slot(slot);
        meta.set_flag(meta_flag::HAS_UNSENT_COUNTS, false);
        r.session_meta.set_synced_last_seen_ms(slot, seen_ms);
        counters.logged += 1;
        true
    }

    /// Returns true if this node has forwarded packets of the session since it last logged it.
    pub(in crate::engine) fn has_unsent_activity(&self, sessions: &Sessions, slot: SlotId) -> bool {
        let (hot, Some(r)) = (sessions.hot(slot), &self.active) else { return false };
        let unsent_ms =
            hot.last_seen_ms.wrapping_sub(r.session_meta.synced_last_seen_ms()[slot.0 as usize]) as i32;
        hot.in_use() && (unsent_ms > 0 || r.session_meta.get(slot).has_flag(meta_flag::HAS_UNSENT_COUNTS))
    }

    /// Writes and logs a tombstone for a session that this node is about to end. Does nothing if the session
    /// is still held back by `min_age_s`, or is local-only and was never logged.
    pub(in crate::engine) fn log_deletion(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slot: SlotId,
        reason: EndReason,
        claim: Option<DeletionClaim>,
        now: Now,
    ) {
        let Some(r) = &self.active else { return };
        let meta = r.session_meta.get(slot);
        // A session that is now local-only may have been replicated earlier. Peers then need the deletion, or
        // they would keep forwarding its packets.
        if meta.has_flag(meta_flag::BELOW_MIN_AGE)
            || sessions.is_local_only(slot) && meta.newest_change_log_seq == 0
        {
            return;
        }
        let reason: EndReason = claim.map_or(reason, DeletionClaim::reason);
        let deletion = DeletionRecord { claim, ..deletion_record(sessions, slot, reason, now) };
        self.add_and_log_tombstone(counters, &deletion, now);
    }

    /// Records that every connected peer has the changes below sequence number `below`, so overwriting their
    /// tombstones loses nothing.
    pub(in crate::engine) fn mark_log_delivered_below(&mut self, below: u64) {
        if let Some(r) = &mut self.active {
            r.change_log.mark_delivered_below(below);
        }
    }

    /// Sets the age in seconds below which sessions are not replicated.
    pub(in crate::engine) fn set_min_age(&mut self, min_age_s: u32) {
        if let Some(r) = &mut self.active {
            r.min_session_age_ms = u64::from(min_age_s) * 1000;
        }
    }

    /// Returns true if this node has ever logged the session, or has restored it.
    pub(in crate::engine) fn may_have_sent(&self, sessions: &Sessions, slot: SlotId) -> bool {
        self.active.as_ref().is_some_and(|r| {
            r.session_meta.get(slot).newest_change_log_seq != 0
                || self.is_dormant_from_own_file(sessions, slot)
        })
    }

    pub(in crate::engine) fn is_dormant_from_own_file(&self, sessions: &Sessions, slot: SlotId) -> bool {
        sessions.is_dormant(slot) && self.has_seen_local_packet(slot)
    }

    /// Leaves a restored session to the resync that follows the restore.
    pub(in crate::engine) fn add_restored_session(&mut self, sessions: &Sessions, slot: SlotId) {
        if let Some(r) = &mut self.active {
            r.session_meta.set_synced_last_seen_ms(slot, sessions.hot(slot).last_seen_ms);
        }
    }
}

/// Returns the per-direction state as sent to peers. For protocols other than TCP, it only says whether
/// the direction has been seen.
pub(in crate::engine) fn replicated_directions(sessions: &Sessions, slot: SlotId) -> [DirectionState; 2] {
    directions_for_peers(sessions.hot(slot), sessions.cold_lines(slot))
}

/// Builds the deletion record for a session.
pub(in crate::engine) fn deletion_record(
    sessions: &Sessions,
    slot: SlotId,
    reason: EndReason,
    now: Now,
) -> DeletionRecord {
    DeletionRecord {
        id: sessions.cold_lines(slot).id(),
        tuple: sessions.original_tuple(slot),
        reason,
        claim: None,
        idle_ms: sessions.hot(slot).idle_ms(now.wrapping_ms_u32()),
        tcp_tracking_flags: replicated_directions(sessions, slot).map(|f| f.tcp_tracking_flags),
    }
}

pub(in crate::engine) fn directions_for_peers(hot: &HotLine, cold: &ColdLines) -> [DirectionState; 2] {
    if hot.protocol == proto::TCP {
        let without_unverified_fin = |direction: DirectionState| DirectionState {
            tcp_tracking_flags: direction.tcp_tracking_flags & !track_flag::FIN_UNVERIFIED,
            ..direction
        };
        return cold.tracking_by_direction.map(without_unverified_fin);
    }
    let seen_only = |bits: u8| DirectionState {
        tcp_tracking_flags: bits & track_flag::PICKED_UP_MIDSTREAM,
        ..DirectionState::default()
    };
    [
        seen_only(track_flag::PICKED_UP_MIDSTREAM),
        seen_only(cold.tracking_by_direction[Direction::Reply].tcp_tracking_flags),
    ]
}
