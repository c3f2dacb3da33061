//! Defers session records that cannot be applied yet, because the record from the session's origin (the node
//! that created it) has not arrived or another session has the tuple. The queue is bounded in size and time.
//! A record is retried when its session arrives or when the conflicting session ends.
//!
//! Reordering is normal with three nodes, because each pair has its own connection: an update from a replica
//! can overtake the origin's first record.

use super::apply::ReceivedCopy;
use super::collide::lost_to;
use super::{Applied, Book, Peer, TRANSIT_MARGIN_MS};
use crate::addr::Key;
use crate::session::copy::{Birth, EndNote, SessionCopy};
use crate::session::owner::Boot;
use crate::session::record::WingFacts;
use crate::table::SlotId;
use crate::time::Now;
use hashbrown::HashMap;
use std::collections::VecDeque;

/// Maximum number of deferred records. At the limit, the oldest is evicted.
const EARLY_MAX: usize = 2_048;
/// Maximum time for which a record is deferred.
const EARLY_MS: u64 = 60_000;
/// Maximum number of deferred records per tuple. Each colliding session needs one entry per reporting peer,
/// which is rarely more than two in total.
const TUPLE_MAX: u8 = 8;
/// Maximum number of tuples retried per call.
const STEP: usize = 64;

/// A deferred session record.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlyCopy {
    peer: Peer,
    sender: Boot,
    mark: u32,
    copy: SessionCopy,
    /// The reference time for the ages in `copy`.
    at: Now,
    /// Time at which the record was first deferred.
    since: Now,
    /// True if the session has lost a collision. The record is kept only to be merged into the winner.
    over: bool,
}

impl EarlyCopy {
    fn is_of_the_same(&self, other: &EarlyCopy) -> bool {
        let name = |w: &EarlyCopy| (w.copy.birth.id, w.peer, w.sender, w.over);
        name(self) == name(other)
    }

    /// Returns the session's idle time as of `now`.
    fn age_ms(&self, now: Now) -> u32 {
        self.copy.age_ms.saturating_add(u32::try_from(now.since(self.at)).unwrap_or(u32::MAX))
    }

    /// Advances the record's idle time and session age to `now`.
    fn count_on_to(&mut self, now: Now) {
        let waited_ms = now.since(self.at);
        self.copy.age_ms = self.age_ms(now);
        self.copy.created_age_ms = self.copy.created_age_ms.saturating_add(waited_ms);
        self.at = now;
    }
}

/// The deferred records, keyed by tuple and an index below `TUPLE_MAX`.
pub(super) struct Early {
    entries: HashMap<(Key, u8), EarlyCopy>,
    order: VecDeque<((Key, u8), Now)>,
    /// Tuples to retry, because they have become free or their session is closing.
    due: Vec<Key>,
}

impl Early {
    pub(super) fn new() -> Self {
        Early {
            entries: HashMap::with_capacity(2 * EARLY_MAX),
            order: VecDeque::with_capacity(EARLY_MAX + 1),
            due: Vec::with_capacity(EARLY_MAX),
        }
    }

    fn push(&mut self, key: Key, entry: EarlyCopy) {
        let mut at = TUPLE_MAX - 1;
        for place in (0..TUPLE_MAX).rev() {
            match self.entries.get_mut(&(key, place)) {
                Some(known) if known.is_of_the_same(&entry) => {
                    let mut facts = known.copy.facts;
                    crate::session::tcp::merge(&mut facts, &entry.copy.facts);
                    known.copy.facts = facts;
                    // The sequence numbers now come from two reports, so neither direction is authoritative.
                    known.copy.sighted = [false; 2];
                    for w in 0..2 {
                        known.copy.packets[w] = known.copy.packets[w].max(entry.copy.packets[w]);
                        known.copy.bytes[w] = known.copy.bytes[w].max(entry.copy.bytes[w]);
                    }
                    known.count_on_to(entry.at);
                    known.copy.age_ms = known.copy.age_ms.min(entry.copy.age_ms);
                    known.mark = entry.mark;
                    return;
                }
                Some(_) => {}
                None => at = place,
            }
        }
        while self.order.len() >= EARLY_MAX {
            let Some((oldest, since)) = self.order.pop_front() else { break };
            if self.entries.get(&oldest).is_some_and(|w| w.since == since) {
                self.entries.remove(&oldest);
            }
        }
        self.order.push_back(((key, at), entry.since));
        self.entries.insert((key, at), entry);
    }

    /// Removes the record at index `place` of the tuple if `is_wanted` accepts it, and returns it with its
    /// ages advanced to `now`. An expired record is removed but not returned.
    fn take(
        &mut self,
        key: &Key,
        place: u8,
        now: Now,
        is_wanted: impl Fn(&EarlyCopy) -> bool,
    ) -> Option<EarlyCopy> {
        if !self.entries.get(&(*key, place)).is_some_and(is_wanted) {
            return None;
        }
        let mut entry = self.entries.remove(&(*key, place))?;
        entry.count_on_to(now);
        (now.since(entry.since) <= EARLY_MS).then_some(entry)
    }

    /// Schedules the tuple's deferred records, if any, for a retry in the next sweep call.
    fn look_again(&mut self, key: Key) {
        let waits = |place| self.entries.get(&(key, place)).is_some_and(|w| !w.over);
        if !self.entries.is_empty() && (0..TUPLE_MAX).any(waits) && self.due.len() < EARLY_MAX {
            self.due.push(key);
        }
    }
}

impl Book {
    /// Defers a record that cannot be applied yet.
    pub(super) fn keep_early(&mut self, received: &ReceivedCopy<'_>) {
        let (ReceivedCopy { peer, sender, mark, copy, .. }, now) = (*received, self.clock);
        let entry = EarlyCopy { peer, sender, mark, copy: *copy, at: now, since: now, over: false };
        if let Some(r) = &mut self.replication {
            r.early.push(received.key, entry);
        }
    }

    /// Saves the state of a session that lost its tuple, so that it can be merged into the winner when the
    /// winner arrives.
    pub(super) fn keep_for_winner(&mut self, slot: SlotId, peer: Peer, sender: Boot) {
        let (key, now) = (self.sessions.hot(slot).key(), self.clock);
        let Some(copy) = self.copy(slot, now) else { return };
        let copy = SessionCopy { packets: [0; 2], bytes: [0; 2], ..copy };
        if let Some(r) = &mut self.replication {
            r.early.push(key, EarlyCopy { peer, sender, mark: 0, copy, at: now, since: now, over: true });
        }
    }

    /// Returns true if a local session for the same connection has already lost a tuple collision to the
    /// session in `copy`. The winner is then accepted from any peer, because the connection depends on it and
    /// the origin's own record may be delayed.
    pub(super) fn is_won(&self, copy: &SessionCopy) -> bool {
        let (key, _) = copy.birth.tuple.canonical();
        let Some(r) = &self.replication else { return false };
        (0..TUPLE_MAX)
            .filter_map(|place| r.early.entries.get(&(key, place)))
            .any(|entry| entry.over && lost_to(&entry.copy, copy))
    }

    /// Handles a deletion by ageing for a collision winner that never reached this node. If this node has
    /// since seen packets of the losing duplicate, those packets belong to the winner, so the winner is
    /// reconstructed and inserted. Returns true if it was inserted.
    pub(super) fn go_on_with_winner(&mut self, peer: Peer, sender: Boot, end: &EndNote) -> bool {
        let ((key, _), now) = (end.tuple.canonical(), self.clock);
        let Some(r) = &self.replication else { return false };
        let is_younger = |entry: &EarlyCopy| entry.age_ms(now).saturating_add(TRANSIT_MARGIN_MS) < end.age_ms;
        let lost = |entry: &&EarlyCopy| entry.over && end.id < entry.copy.birth.id && is_younger(entry);
        let mut entries = (0..TUPLE_MAX).filter_map(|place| r.early.entries.get(&(key, place)));
        let Some(loser) = entries.find(lost).map(|entry| entry.copy) else { return false };
        if loser.birth.outside.is_some() {
            // Only the node that translated the winner knows its NAT mapping.
            return false;
        }
        if self.sessions.find(&key, self.sessions.hash(&key)).is_some() {
            return false;
        }
        let [from, to] = loser.birth.zones;
        let zones = if loser.birth.tuple == end.tuple { [from, to] } else { [to, from] };
        let birth = Birth { id: end.id, tuple: end.tuple, zones, supersedes: None, ..loser.birth };
        let facts = [WingFacts::default(); 2];
        // Insertion merges the loser's saved state into the winner and replicates the result.
        let winner = SessionCopy { birth, facts, age_ms: end.age_ms, ..loser };
        self.insert_copy(&self.received(peer, sender, 0, &winner)) == Applied::New
    }

    /// Applies the deferred records that belong to a newly inserted session.
    pub(super) fn take_early(&mut self, slot: SlotId) {
        let (key, id, now) = (self.sessions.hot(slot).key(), self.sessions.cold(slot).id(), self.clock);
        let is_of_it = |w: &EarlyCopy| w.copy.birth.id == id || w.over;
        for place in 0..TUPLE_MAX {
            let still_holds = self.sessions.hot(slot).in_use() && self.sessions.cold(slot).id() == id;
            let Some(r) = self.replication.as_mut().filter(|r| still_holds && !r.early.entries.is_empty())
            else {
                return;
            };
            match r.early.take(&key, place, now, is_of_it) {
                Some(entry) if entry.over => self.absorb_late(slot, &entry.copy),
                Some(entry) => drop(self.place_early(&entry)),
                None => (),
            }
        }
    }

    /// Schedules a retry of the deferred records for the session's tuple in the next sweep call. Call this
    /// when the slot is about to be freed, or when the session may have become replaceable.
    pub(super) fn look_again(&mut self, slot: SlotId) {
        let key = self.sessions.hot(slot).key();
        if let Some(r) = &mut self.replication {
            r.early.look_again(key);
        }
    }

    /// Retries the deferred records for up to `STEP` tuples that have become free or whose sessions can now
    /// be replaced.
    pub(in crate::engine) fn retry_early(&mut self, now: Now) {
        for _ in 0..STEP {
            let Some(r) = &mut self.replication else { return };
            let Some(key) = r.early.due.pop() else { return };
            for place in 0..TUPLE_MAX {
                let Some(r) = &mut self.replication else { return };
                let Some(entry) = r.early.take(&key, place, now, |w| !w.over) else { continue };
                if self.place_early(&entry) == Applied::New {
                    self.note_arrival(key, self.sessions.hash(&key));
                    self.confirm_late(&entry.copy);
                }
            }
        }
    }

    /// Applies a deferred record. Relays it if it changed the local state and the peer that sent it has died
    /// in the meantime, because the record may have reached no other node.
    fn place_early(&mut self, entry: &EarlyCopy) -> Applied {
        let EarlyCopy { peer, sender, mark, copy, .. } = entry;
        let applied = self.place_copy(&self.received(*peer, *sender, *mark, copy));
        self.hear_the_dead(*peer, *sender, applied, (copy.birth.id, &copy.birth.tuple));
        applied
    }

    /// Replicates a replica that was inserted from a deferred record, so that its owner can answer with a
    /// deletion if the session has ended.
    fn confirm_late(&mut self, copy: &SessionCopy) {
        if let Some(slot) = self.sessions.find_id(copy.birth.id, &copy.birth.tuple)
            && !self.is_mine(slot)
        {
            self.log_slot(slot);
        }
    }
}
