//! Outbound replication: logs this node's own observations once each, and reads them back as records for
//! peers.

use super::log::LogEntry;
use super::side::side_flag;
use super::tombs::Tomb;
use super::{Book, Change, FellOut, hot_flag};
use crate::addr::{ICMP_ECHO_PORT, Tuple, proto};
use crate::session::EndReason;
use crate::session::copy::{Birth, EndNote, SessionCopy, TranslatedEnds};
use crate::session::record::{Cold, SessionId, WingFacts};
use crate::session::tcp::fact;
use crate::table::{HotLine, SlotId};
use crate::time::Now;
use tidegate_rules::Judgement;

/// Maximum number of log entries that one call of [`Book::next_change`] examines.
const LOOK_MAX: u32 = 512;

/// Minimum interval between replication updates triggered by repeated ICMP queries of one session.
const QUERY_MS: u32 = 1_000;

/// Subtracted from a session's last-sent time to make a refresh overdue in every timeout class.
pub(super) const OVERDUE_MS: u32 = 1 << 30;

impl Book {
    /// Returns the sequence number that the next change will get. Numbers start at 1.
    pub fn log_head(&self) -> u64 {
        self.replication.as_ref().map_or(1, |r| r.log.head())
    }

    /// Returns the next change at or after sequence number `cursor`, and advances `cursor` past it. Entries
    /// superseded by a newer change are skipped.
    ///
    /// The work per call is bounded, so `None` means that the log is drained only if `cursor` has reached
    /// [`Book::log_head`].
    ///
    /// # Errors
    /// Returns [`FellOut`] if the log has already dropped entries that this reader needs.
    pub fn next_change(&self, cursor: &mut u64, now: Now) -> Result<Option<Change>, FellOut> {
        let Some(r) = &self.replication else { return Ok(None) };
        *cursor = (*cursor).max(1);
        if *cursor < r.log.first() {
            return Err(FellOut);
        }
        for _ in 0..LOOK_MAX {
            let Some(entry) = r.log.get(*cursor) else { break };
            let number = *cursor;
            *cursor += 1;
            match entry {
                LogEntry::Slot(slot) if r.sides.line(slot).newest == number => {
                    return Ok(Some(Change::Session(slot)));
                }
                LogEntry::Tomb(at) => match r.log.tombs.get(at) {
                    Some(tomb) if tomb.number == number => return Ok(Some(Change::End(tomb.note(now)))),
                    _ => (),
                },
                LogEntry::Slot(_) => (),
            }
        }
        Ok(None)
    }

    /// Builds the replication record for the session's current state. Returns `None` if the slot is empty or
    /// the session's NAT mapping predates joining the cluster.
    pub fn copy(&self, slot: SlotId, now: Now) -> Option<SessionCopy> {
        let is_there = self.sessions.hot_lines().get(slot.0 as usize).is_some_and(|hot| hot.in_use());
        if !is_there || self.is_void(slot) {
            return None;
        }
        let (hot, cold) = self.sessions.as_seen(slot);
        let birth = Birth {
            id: cold.id(),
            tuple: self.sessions.first_tuple(slot),
            zones: hot.zone,
            rule: cold.rule,
            application: cold.application,
            revision: if self.has_foreign_revision(slot) { 0 } else { cold.revision },
            supersedes: self.replication.as_ref().and_then(|r| r.sides.line(slot).supersedes()),
            parent: self.parent_of(slot),
            outside: self.outside_ends(slot).as_ref().and_then(TranslatedEnds::of),
        };
        Some(SessionCopy {
            birth,
            facts: facts_sent(&hot, &cold),
            sighted: cold.tcp_seen_ms.map(|seen| seen != 0),
            age_ms: hot.idle_ms(now.ms32()),
            created_age_ms: cold.age_ms(now),
            packets: cold.packets,
            bytes: cold.bytes,
        })
    }

    /// Returns the per-direction state as sent to peers. For protocols other than TCP, it only says whether
    /// the direction has been seen.
    pub(super) fn facts(&self, slot: SlotId) -> [WingFacts; 2] {
        facts_sent(self.sessions.hot(slot), self.sessions.cold(slot))
    }

    /// Records whether the policy replicates the session. An FTP data connection or ICMP query that some
    /// node's release does not support stays local-only regardless. Returns true if the session was
    /// local-only and is now replicated.
    pub(in crate::engine) fn set_synced(&mut self, slot: SlotId, synced: bool) -> bool {
        let synced = synced && self.may_send_child(slot) && self.may_send_query(slot);
        let hot = self.sessions.hot_mut(slot);
        let before = hot.flags & hot_flag::UNSYNCED == 0;
        hot.flags = if synced { hot.flags & !hot_flag::UNSYNCED } else { hot.flags | hot_flag::UNSYNCED };
        synced && !before
    }

    /// Returns false if the session is an ICMP query other than echo and some node would mistake it for an
    /// echo.
    fn may_send_query(&self, slot: SlotId) -> bool {
        let is_icmp = || matches!(self.sessions.hot(slot).protocol, proto::ICMP | proto::ICMPV6);
        if !self.peers_know_pings_alone || !is_icmp() {
            return true;
        }
        let Tuple { src_port, dst_port, .. } = self.sessions.first_tuple(slot);
        [src_port, dst_port].contains(&ICMP_ECHO_PORT)
    }

    /// Applies a new policy's replication setting to a session that has seen no packet since the change. If
    /// this node owns the session and it was local-only until now, logs it for peers.
    pub(in crate::engine) fn follow_sync(&mut self, slot: SlotId, judgement: &Judgement) {
        if self.replication.is_some() && self.set_synced(slot, judgement.sync) && self.is_mine(slot) {
            self.note_judgement(slot, judgement);
            self.log_change(slot);
        }
    }

    /// Returns true if the session's latest known packet passed through this node.
    pub(in crate::engine) fn saw_last_packet(&self, slot: SlotId) -> bool {
        let Some(r) = &self.replication else { return true };
        let side = r.sides.line(slot);
        !side.has(side_flag::HEARD) || side.heard_ms != self.sessions.hot(slot).last_seen_ms
    }

    /// Returns true if the session is too young to be replicated (`min_age_s`).
    pub(in crate::engine) fn is_too_young(&self, slot: SlotId, now: Now) -> bool {
        let min_age_ms = self.replication.as_ref().map_or(0, |r| r.min_age_ms);
        min_age_ms > 0 && self.sessions.cold(slot).age_ms(now) < min_age_ms
    }

    /// Loads the minimum session age for replication from the active policy.
    pub(in crate::engine) fn set_min_age(&mut self) {
        let min_age_s = self.policy.as_ref().map_or(0, |p| p.replication().min_age_s);
        if let Some(r) = &mut self.replication {
            r.min_age_ms = u64::from(min_age_s) * 1000;
        }
    }

    /// Logs a new session immediately, ignoring `min_age_s`, unless it has been logged already. Returns the
    /// sequence number of its log entry, or `None` if the session is not replicated.
    pub(in crate::engine) fn send_at_once(&mut self, slot: SlotId) -> Option<u64> {
        let r = self.replication.as_mut()?;
        let side = r.sides.line_mut(slot);
        side.set(side_flag::YOUNG, false);
        if side.newest == 0 {
            self.log_slot(slot);
        }
        self.replication.as_ref().map(|r| r.sides.line(slot).newest).filter(|number| *number != 0)
    }

    /// Initializes the replication metadata of a locally created session and logs the session. Logging is
    /// deferred if `min_age_s` is set.
    pub(in crate::engine) fn log_birth(&mut self, slot: SlotId, supersedes: Option<SessionId>) {
        let now = self.clock;
        let unsynced = self.sessions.is_unsynced(slot);
        let Some(r) = &mut self.replication else { return };
        r.sides.clear(slot);
        if unsynced {
            return;
        }
        let side = r.sides.line_mut(slot);
        side.set_supersedes(supersedes);
        if r.min_age_ms > 0 {
            side.set(side_flag::YOUNG, true);
            r.sides.set_sent_ms(slot, now.ms32().wrapping_sub(OVERDUE_MS));
            return;
        }
        self.log_slot(slot);
    }

    /// Logs a change that peers need immediately, such as new TCP state flags, and schedules a retry of the
    /// records waiting for the session's tuple.
    #[cold]
    pub(in crate::engine) fn log_change(&mut self, slot: SlotId) {
        if self.replication.is_some() {
            self.log_slot(slot);
            self.look_again(slot);
        }
    }

    /// Logs a replica on its first local packet, so that the owner learns of the traffic immediately.
    pub(in crate::engine) fn note_seen(&mut self, slot: SlotId) {
        let Some(r) = &mut self.replication else { return };
        let side = r.sides.line_mut(slot);
        if side.has(side_flag::UNSEEN) {
            side.set(side_flag::UNSEEN, false);
            self.log_slot(slot);
        }
    }

    /// Logs a repeated ICMP query, at most once per `QUERY_MS`. The replies may pass through another node,
    /// which expires the session soon after each reply.
    pub(in crate::engine) fn send_query(&mut self, slot: SlotId, now: Now) {
        let sent_ms = self.replication.as_ref().map_or(0, |r| r.sides.sent_ms()[slot.0 as usize]);
        if now.ms32().wrapping_sub(sent_ms) >= QUERY_MS {
            self.sessions.hot_mut(slot).last_seen_ms = now.ms32();
            self.log_slot(slot);
        }
    }

    /// Reports to peers that this node sees a TCP direction again after a gap, so that nodes that saw it
    /// earlier stop enforcing their stale window. The report is logged immediately, or by the sweep if
    /// another was sent within about a second.
    #[cold]
    pub(in crate::engine) fn send_sight(&mut self, slot: SlotId) {
        let (seen, now) = (self.sessions.hot(slot).last_seen_ms, self.clock);
        let Some(r) = &mut self.replication else { return };
        if r.sides.line_mut(slot).may_send_sight(now.ms32()) {
            self.log_slot(slot);
        } else {
            r.sides.set_sent_ms(slot, seen.wrapping_sub(OVERDUE_MS));
        }
    }

    /// Logs the session's current state. Returns false if the session is not replicated, or not yet.
    pub(super) fn log_slot(&mut self, slot: SlotId) -> bool {
        let (seen, now) = (self.sessions.hot(slot).last_seen_ms, self.clock);
        let age_ms = self.sessions.cold(slot).age_ms(now);
        if self.sessions.is_unsynced(slot) {
            return false;
        }
        let Some(r) = &mut self.replication else { return false };
        if r.sides.line(slot).has(side_flag::YOUNG) {
            if age_ms < r.min_age_ms {
                return false;
            }
            r.sides.line_mut(slot).set(side_flag::YOUNG, false);
        }
        r.sides.line_mut(slot).newest = r.log.push_slot(slot);
        r.sides.set_sent_ms(slot, seen);
        self.counters.replication.logged += 1;
        true
    }

    /// Logs every session with unreported packets, in up to `max` slots from index `place`. Used before this
    /// node shuts down. Returns the next index, or `None` at the end of the table.
    pub fn send_unsent(&mut self, place: u32, max: u32, now: Now) -> Option<u32> {
        self.clock = now;
        let end = place.saturating_add(max).min(self.sessions.slots_used());
        self.sessions.catch_up_all(place..end);
        for slot in (place..end).map(SlotId) {
            let (hot, r) = (self.sessions.hot(slot), self.replication.as_ref()?);
            let unsent_ms = hot.last_seen_ms.wrapping_sub(r.sides.sent_ms()[slot.0 as usize]) as i32;
            if hot.in_use() && unsent_ms > 0 {
                self.log_slot(slot);
            }
        }
        (end < self.sessions.slots_used()).then_some(end)
    }

    /// Writes and logs a tombstone for a session that this node is about to end. Does nothing if the session
    /// is still held back by `min_age_s`, or is local-only and was never logged.
    pub(in crate::engine) fn log_end(&mut self, slot: SlotId, reason: EndReason) {
        let Some(r) = &self.replication else { return };
        let side = r.sides.line(slot);
        // A session that is now local-only may have been replicated earlier. Peers then need the deletion, or
        // they would keep forwarding its packets.
        if side.has(side_flag::YOUNG) || self.sessions.is_unsynced(slot) && side.newest == 0 {
            return;
        }
        let note = self.end_note(slot, reason);
        self.bury_and_log(&note);
    }

    /// Builds the deletion record for a session.
    pub(super) fn end_note(&self, slot: SlotId, reason: EndReason) -> EndNote {
        EndNote {
            id: self.sessions.cold(slot).id(),
            tuple: self.sessions.first_tuple(slot),
            reason,
            age_ms: self.sessions.hot(slot).idle_ms(self.clock.ms32()),
            bits: self.facts(slot).map(|f| f.bits),
        }
    }

    /// Writes and logs a tombstone for a deletion that this node decided or is relaying.
    pub(super) fn bury_and_log(&mut self, note: &EndNote) {
        let now = self.clock;
        let Some(r) = &mut self.replication else { return };
        r.foreign.remove(note.id);
        let at = match r.log.tombs.find(note.id) {
            Some(at) => {
                r.log.tombs.strengthen(at, note, now);
                at
            }
            None => {
                let (at, gone) = r.log.tombs.push(Tomb::new(note, None, now));
                if let Some(gone) = gone
                    && r.log.lose(gone.number)
                {
                    self.counters.replication.tombstones_lost += 1;
                }
                at
            }
        };
        r.log.push_tomb(at);
        self.counters.replication.logged += 1;
    }

    /// Records that every connected peer has the changes below sequence number `below`, so overwriting their
    /// tombstones loses nothing. The tombstones are still kept until the space is needed.
    pub fn release_tombstones(&mut self, below: u64) {
        if let Some(r) = &mut self.replication {
            r.log.release(below);
        }
    }
}

fn facts_sent(hot: &HotLine, cold: &Cold) -> [WingFacts; 2] {
    if hot.protocol == proto::TCP {
        let received = |wing: WingFacts| WingFacts { bits: wing.bits & !fact::FIN_CLAIMED, ..wing };
        return cold.wings.map(received);
    }
    let seen = |bits: u8| WingFacts { bits: bits & fact::MID, ..WingFacts::default() };
    [seen(fact::MID), seen(cold.wings[1].bits)]
}
