//! What is replicated: this node's own observations, logged once each, and read out as copies.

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

/// Entries that one call of [`Book::next_change`] looks at, at most.
const LOOK_MAX: u32 = 512;

/// Queries of one session that follow closer than this are not sent.
const QUERY_MS: u32 = 1_000;

/// Added to the age of the last copy of a session that was never sent: overdue, whatever its class.
pub(super) const OVERDUE_MS: u32 = 1 << 30;

impl Book {
    /// The number that the next change gets; the first is 1.
    pub fn log_head(&self) -> u64 {
        self.replication.as_ref().map_or(1, |r| r.log.head())
    }

    /// The next change from `cursor` on (the number of the entry to look at; behind it afterwards). What a newer
    /// change covers is skipped. `None`: nothing more, or nothing in a bounded look; there is nothing
    /// more when the cursor has come to [`Book::log_head`].
    ///
    /// # Errors
    /// When the log no longer holds all that this reader lacks.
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

    /// This node's copy of the session in a slot, as it is now.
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

    /// The facts of a session as they are sent: without TCP only which wing was seen.
    pub(super) fn facts(&self, slot: SlotId) -> [WingFacts; 2] {
        facts_sent(self.sessions.hot(slot), self.sessions.cold(slot))
    }

    /// Notes whether policy lets others know of a session. `true`: it did not, and does now.
    pub(in crate::engine) fn set_synced(&mut self, slot: SlotId, synced: bool) -> bool {
        let synced = synced && self.may_send_child(slot) && self.may_send_query(slot);
        let hot = self.sessions.hot_mut(slot);
        let before = hot.flags & hot_flag::UNSYNCED == 0;
        hot.flags = if synced { hot.flags & !hot_flag::UNSYNCED } else { hot.flags | hot_flag::UNSYNCED };
        synced && !before
    }

    /// Whether all nodes know a session's ICMP query for what it is.
    fn may_send_query(&self, slot: SlotId) -> bool {
        let is_icmp = || matches!(self.sessions.hot(slot).protocol, proto::ICMP | proto::ICMPV6);
        if !self.peers_know_pings_alone || !is_icmp() {
            return true;
        }
        let Tuple { src_port, dst_port, .. } = self.sessions.first_tuple(slot);
        [src_port, dst_port].contains(&ICMP_ECHO_PORT)
    }

    /// Policy was changed, and no packet came since: others hear of what was this node's alone.
    pub(in crate::engine) fn follow_sync(&mut self, slot: SlotId, judgement: &Judgement) {
        if self.replication.is_some() && self.set_synced(slot, judgement.sync) && self.is_mine(slot) {
            self.note_judgement(slot, judgement);
            self.log_change(slot);
        }
    }

    /// Whether the last packet that is known of a session came by here.
    pub(in crate::engine) fn saw_last_packet(&self, slot: SlotId) -> bool {
        let Some(r) = &self.replication else { return true };
        let side = r.sides.line(slot);
        !side.has(side_flag::HEARD) || side.heard_ms != self.sessions.hot(slot).last_seen_ms
    }

    /// Whether other nodes are to hear of a session later (`min_age_s`).
    pub(in crate::engine) fn is_too_young(&self, slot: SlotId, now: Now) -> bool {
        let min_age_ms = self.replication.as_ref().map_or(0, |r| r.min_age_ms);
        min_age_ms > 0 && self.sessions.cold(slot).age_ms(now) < min_age_ms
    }

    /// The age from which sessions are sent, as the policy in force says.
    pub(in crate::engine) fn set_min_age(&mut self) {
        let min_age_s = self.policy.as_ref().map_or(0, |p| p.replication().min_age_s);
        if let Some(r) = &mut self.replication {
            r.min_age_ms = u64::from(min_age_s) * 1000;
        }
    }

    /// Sends a session that was set up just now, whatever its age; the number of that news. `None` when it is
    /// not for others.
    pub(in crate::engine) fn send_at_once(&mut self, slot: SlotId) -> Option<u64> {
        let r = self.replication.as_mut()?;
        let side = r.sides.line_mut(slot);
        side.set(side_flag::YOUNG, false);
        if side.newest == 0 {
            self.log_slot(slot);
        }
        self.replication.as_ref().map(|r| r.sides.line(slot).newest).filter(|number| *number != 0)
    }

    /// A session was set up here.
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

    /// Facts grew here, or else something happened that others must know at once.
    #[cold]
    pub(in crate::engine) fn log_change(&mut self, slot: SlotId) {
        if self.replication.is_some() {
            self.log_slot(slot);
            self.look_again(slot);
        }
    }

    /// The first packet of a copy came by here: its owner hears of that at once.
    pub(in crate::engine) fn note_seen(&mut self, slot: SlotId) {
        let Some(r) = &mut self.replication else { return };
        let side = r.sides.line_mut(slot);
        if side.has(side_flag::UNSEEN) {
            side.set(side_flag::UNSEEN, false);
            self.log_slot(slot);
        }
    }

    /// A further query of a session whose answers come by another node: that forgets it soon after each answer.
    pub(in crate::engine) fn send_query(&mut self, slot: SlotId, now: Now) {
        let sent_ms = self.replication.as_ref().map_or(0, |r| r.sides.sent_ms()[slot.0 as usize]);
        if now.ms32().wrapping_sub(sent_ms) >= QUERY_MS {
            self.sessions.hot_mut(slot).last_seen_ms = now.ms32();
            self.log_slot(slot);
        }
    }

    /// A TCP wing that was not seen here of late is seen again: others that saw it before must not hold it to the window
    /// that they know. At once, or with the sweep when that was sent a moment ago.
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

    /// Logs a session's present state. `false` when it is not for others (yet).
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

    /// This node is about to leave: reports all packets that others have not heard of, in at most `max` slots from `place`
    /// on. Where to go on; `None` at the end.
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

    /// A session is about to end by a decision of this node: a tombstone is written and logged.
    pub(in crate::engine) fn log_end(&mut self, slot: SlotId, reason: EndReason) {
        let Some(r) = &self.replication else { return };
        let side = r.sides.line(slot);
        // What policy keeps here by now others may hold from before: they would go on with it.
        if side.has(side_flag::YOUNG) || self.sessions.is_unsynced(slot) && side.newest == 0 {
            return;
        }
        let note = self.end_note(slot, reason);
        self.bury_and_log(&note);
    }

    /// How a session ends, as peers hear it.
    pub(super) fn end_note(&self, slot: SlotId, reason: EndReason) -> EndNote {
        EndNote {
            id: self.sessions.cold(slot).id(),
            tuple: self.sessions.first_tuple(slot),
            reason,
            age_ms: self.sessions.hot(slot).idle_ms(self.clock.ms32()),
            bits: self.facts(slot).map(|f| f.bits),
        }
    }

    /// Writes a tombstone of a decision of this node, or one that it passes on, and logs it.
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

    /// Changes below that number are known to every connected peer: their tombstones may be overwritten without
    /// anybody missing them. They are kept as long as there is room.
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
