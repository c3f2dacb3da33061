//! Words about sessions that cannot be taken yet: the birth has not come, or another session has the tuple. They
//! wait, few and for a while, until it has, or until that one ends.
//!
//! Three nodes talk over three connections: what a replica saw can overtake the birth that it belongs to.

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

/// Most words that wait; the oldest goes for a new one.
const EARLY_MAX: usize = 2_048;
/// For so long one waits, in ms.
const EARLY_MS: u64 = 60_000;
/// Words that wait for one tuple: births that meet, times peers that saw packets of them. Hardly ever more than two.
const TUPLE_MAX: u8 = 8;
/// Tuples that one call of the sweep looks at again.
const STEP: usize = 64;

/// One word.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlyCopy {
    peer: Peer,
    sender: Boot,
    mark: u32,
    copy: SessionCopy,
    /// When it was as old as the copy says.
    at: Now,
    /// Since when it waits.
    since: Now,
    /// It is of a session that is over: only the one that won its tuple can use it.
    over: bool,
}

impl EarlyCopy {
    fn is_of_the_same(&self, other: &EarlyCopy) -> bool {
        let name = |w: &EarlyCopy| (w.copy.birth.id, w.peer, w.sender, w.over);
        name(self) == name(other)
    }

    /// Its copy's age, counted on to now.
    fn age_ms(&self, now: Now) -> u32 {
        self.copy.age_ms.saturating_add(u32::try_from(now.since(self.at)).unwrap_or(u32::MAX))
    }

    /// It grows older while it waits.
    fn count_on_to(&mut self, now: Now) {
        let waited_ms = now.since(self.at);
        self.copy.age_ms = self.age_ms(now);
        self.copy.created_age_ms = self.copy.created_age_ms.saturating_add(waited_ms);
        self.at = now;
    }
}

/// All that wait, by tuple and place.
pub(super) struct Early {
    entries: HashMap<(Key, u8), EarlyCopy>,
    order: VecDeque<((Key, u8), Now)>,
    /// Tuples that have become free, or whose session has come to its close.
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
                    // Two have sent where a wing is, and neither has to be right.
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

    /// The word at a place of a tuple, its age counted on to now, if it is wanted; it waits no more.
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

    /// Looks again, at the next call of the sweep, at what waits for a tuple.
    fn look_again(&mut self, key: Key) {
        let waits = |place| self.entries.get(&(key, place)).is_some_and(|w| !w.over);
        if !self.entries.is_empty() && (0..TUPLE_MAX).any(waits) && self.due.len() < EARLY_MAX {
            self.due.push(key);
        }
    }
}

impl Book {
    /// Keeps a word for later.
    pub(super) fn keep_early(&mut self, received: &ReceivedCopy<'_>) {
        let (ReceivedCopy { peer, sender, mark, copy, .. }, now) = (*received, self.clock);
        let entry = EarlyCopy { peer, sender, mark, copy: *copy, at: now, since: now, over: false };
        if let Some(r) = &mut self.replication {
            r.early.push(received.key, entry);
        }
    }

    /// A session lost its tuple to one that is not here yet, which is to have what this node has seen.
    pub(super) fn keep_for_winner(&mut self, slot: SlotId, peer: Peer, sender: Boot) {
        let (key, now) = (self.sessions.hot(slot).key(), self.clock);
        let Some(copy) = self.copy(slot, now) else { return };
        let copy = SessionCopy { packets: [0; 2], bytes: [0; 2], ..copy };
        if let Some(r) = &mut self.replication {
            r.early.push(key, EarlyCopy { peer, sender, mark: 0, copy, at: now, since: now, over: true });
        }
    }

    /// Whether a session is the one that another one here lost its tuple to: both are births of one connection, which
    /// goes on with it, whichever node sends it. Its origin's own word may be long in coming.
    pub(super) fn is_won(&self, copy: &SessionCopy) -> bool {
        let (key, _) = copy.birth.tuple.canonical();
        let Some(r) = &self.replication else { return false };
        (0..TUPLE_MAX)
            .filter_map(|place| r.early.entries.get(&(key, place)))
            .any(|entry| entry.over && lost_to(&entry.copy, copy))
    }

    /// Takes an end by age of a session that is not here, but that took its tuple from a second birth of the same
    /// connection: if packets of that one were seen here since, they are the winner's, which goes on with them.
    /// `false`: it was none, or there were none.
    pub(super) fn go_on_with_winner(&mut self, peer: Peer, sender: Boot, end: &EndNote) -> bool {
        let ((key, _), now) = (end.tuple.canonical(), self.clock);
        let Some(r) = &self.replication else { return false };
        let is_younger = |entry: &EarlyCopy| entry.age_ms(now).saturating_add(TRANSIT_MARGIN_MS) < end.age_ms;
        let lost = |entry: &&EarlyCopy| entry.over && end.id < entry.copy.birth.id && is_younger(entry);
        let mut entries = (0..TUPLE_MAX).filter_map(|place| r.early.entries.get(&(key, place)));
        let Some(loser) = entries.find(lost).map(|entry| entry.copy) else { return false };
        if loser.birth.outside.is_some() {
            // What the winner leaves with is known to who translated it.
            return false;
        }
        if self.sessions.find(&key, self.sessions.hash(&key)).is_some() {
            return false;
        }
        let [from, to] = loser.birth.zones;
        let zones = if loser.birth.tuple == end.tuple { [from, to] } else { [to, from] };
        let birth = Birth { id: end.id, tuple: end.tuple, zones, supersedes: None, ..loser.birth };
        let facts = [WingFacts::default(); 2];
        // It takes what was seen of the loser as it is put in, and others hear of that.
        let winner = SessionCopy { birth, facts, age_ms: end.age_ms, ..loser };
        self.insert_copy(&self.received(peer, sender, 0, &winner)) == Applied::New
    }

    /// A session was put in: what came too early about it counts now.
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

    /// A tuple is about to be free, or its session may give way now: what waits for it is looked at by the next call
    /// of the sweep.
    pub(super) fn look_again(&mut self, slot: SlotId) {
        let key = self.sessions.hot(slot).key();
        if let Some(r) = &mut self.replication {
            r.early.look_again(key);
        }
    }

    /// Takes what has waited for tuples that are free now, or whose sessions give way.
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

    /// Takes a word that has waited. Whoever sent it may have died meanwhile, and nobody else have heard it.
    fn place_early(&mut self, entry: &EarlyCopy) -> Applied {
        let EarlyCopy { peer, sender, mark, copy, .. } = entry;
        let applied = self.place_copy(&self.received(*peer, *sender, *mark, copy));
        self.hear_the_dead(*peer, *sender, applied, (copy.birth.id, &copy.birth.tuple));
        applied
    }

    /// A session that was sent a while ago is here only now: its owner hears of that, and may know that it is over.
    fn confirm_late(&mut self, copy: &SessionCopy) {
        if let Some(slot) = self.sessions.find_id(copy.birth.id, &copy.birth.tuple)
            && !self.is_mine(slot)
        {
            self.log_slot(slot);
        }
    }
}
