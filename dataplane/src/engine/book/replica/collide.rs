//! Resolves collisions between two sessions that were created for the same tuple
//! (`docs/internals/replication.md#collisions`).

use super::apply::ReceivedCopy;
use super::side::side_flag;
use super::tombs::is_over_for_good;
use super::{Applied, Book, Peer, TRANSIT_MARGIN_MS};
use crate::addr::{Tuple, proto};
use crate::planted::{Fault, is_planted};
use crate::session::EndReason;
use crate::session::copy::{EndNote, SessionCopy};
use crate::session::record::{SessionId, WingFacts};
use crate::session::tcp::fact;
use crate::table::SlotId;
use crate::time::Now;

/// Local observations of a flow, which are carried over to the winning session after a collision.
struct Carry {
    id: SessionId,
    facts: [WingFacts; 2],
    packets: [u64; 2],
    bytes: [u64; 2],
    tcp_seen_ms: [u32; 2],
    ingress: [u8; 2],
    last_seen_ms: u32,
    /// True if a packet of the flow passed through this node.
    seen: bool,
}

/// The reason why a session loses its tuple to another session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LostTupleWhy {
    /// Both sessions were created for the same connection.
    SameConnection,
    /// The sessions are different connections, and the winner has the lower ID.
    Lower,
    /// The connection has finished. The winner either names it as its predecessor or is still active.
    Followed,
}

impl Book {
    /// Resolves a collision between a peer's record and the different local session in `slot`, which has the
    /// same tuple.
    pub(super) fn collide(&mut self, slot: SlotId, received: &ReceivedCopy<'_>) -> Applied {
        let (copy, now) = (received.copy, self.clock);
        let (found, new) = (self.sessions.cold(slot).id(), copy.birth.id);
        self.counters.replication.collisions += 1;
        let follows = copy.birth.supersedes == Some(found);
        let followed = self.supersedes(slot) == Some(new);
        if followed && self.is_over(new, copy) {
            // The record is for the session that the local one superseded. The peer that sent it does not
            // know that yet.
            self.log_slot(slot);
            return self.answer_end(new).unwrap_or(Applied::Unchanged);
        }
        if follows && self.gives_way(slot, [0; 2]) {
            if let Err(no) = self.may_insert(received) {
                return self.send_instead(slot, no);
            }
            self.supersede(slot, LostTupleWhy::Followed);
            return self.insert_copy(received);
        }
        let facts = aligned(copy.facts, copy.birth.tuple == self.sessions.first_tuple(slot));
        let same = is_same_connection(&self.facts(slot), &facts);
        let other = follows || followed || !same;
        // A closing connection never displaces a different, live connection, regardless of which ID is lower.
        let closes = [self.facts(slot), facts]
            .map(|f| is_over_for_good(copy.birth.tuple.protocol, f.map(|wing| wing.bits)));
        let later = if same || closes != [false; 2] { None } else { self.later(slot, copy, now) };
        let found_wins = match later {
            Some(found_is_later) => found_is_later,
            None if same || closes[0] == closes[1] => found < new,
            None => closes[1],
        };
        if found_wins {
            if other {
                // The record is for a different connection. Defer it, in case the local session has ended and
                // the deletion has not arrived yet.
                self.keep_early(received);
                self.log_slot(slot);
                return Applied::Answered;
            }
            return self.absorb(slot, copy, &facts, now);
        }
        if let Err(no) = self.may_insert(received) {
            return self.send_instead(slot, no);
        }
        let why = match (other, !same && (later.is_some() || closes[0] && !closes[1])) {
            (_, true) => LostTupleWhy::Followed,
            (true, false) => LostTupleWhy::Lower,
            (false, false) => LostTupleWhy::SameConnection,
        };
        self.replace(slot, received, why)
    }

    /// Determines which of two apparently live connections is the later one, since two hosts can have only
    /// one connection per tuple at a time. The later connection has completed its handshake and has clearly
    /// more recent packets. Returns `Some(true)` for the local session, `Some(false)` for the received one,
    /// and `None` if it is unclear.
    fn later(&self, slot: SlotId, copy: &SessionCopy, now: Now) -> Option<bool> {
        let is_answered = |facts: &[WingFacts; 2]| facts.iter().all(|f| f.has(fact::SYN | fact::SYN_ACKED));
        let (here_ms, there_ms) = (self.sessions.hot(slot).idle_ms(now.ms32()), copy.age_ms);
        let found = is_answered(&self.facts(slot)) && here_ms.saturating_add(TRANSIT_MARGIN_MS) < there_ms;
        let received = is_answered(&copy.facts) && there_ms.saturating_add(TRANSIT_MARGIN_MS) < here_ms;
        (found || received).then_some(found)
    }

    /// Replicates the local session if the received record was answered with a deletion, and returns the
    /// outcome `no` unchanged. The peer could not insert the local session earlier, because the deleted one
    /// still occupied the tuple there.
    fn send_instead(&mut self, slot: SlotId, no: Applied) -> Applied {
        if no == Applied::Answered {
            self.log_slot(slot);
        }
        no
    }

    /// Resolves a collision in favour of the local session: merges the loser's state into it, and logs the
    /// loser's deletion.
    fn absorb(&mut self, slot: SlotId, copy: &SessionCopy, facts: &[WingFacts; 2], now: Now) -> Applied {
        let before = self.facts(slot);
        self.join_facts_of(slot, facts, [false; 2]);
        // A node that has the loser either does not have the winner or would lose the loser's state, so send
        // the winner before the deletion.
        self.log_slot(slot);
        let loser = over_by_collision(copy.birth.id, copy.birth.tuple, copy.age_ms, copy.facts);
        self.bury_and_log(&loser);
        let heard_ms = now.ms32().wrapping_sub(copy.age_ms);
        let hot = self.sessions.hot_mut(slot);
        if heard_ms.wrapping_sub(hot.last_seen_ms) as i32 > 0 {
            hot.last_seen_ms = heard_ms;
        }
        if self.facts(slot) == before { Applied::Unchanged } else { Applied::Merged }
    }

    /// Merges into the winner in `slot` the state that this node saw on a duplicate session before the winner
    /// arrived. Does nothing unless `copy` is the same connection with a higher ID.
    pub(super) fn absorb_late(&mut self, slot: SlotId, copy: &SessionCopy) {
        let facts = aligned(copy.facts, copy.birth.tuple == self.sessions.first_tuple(slot));
        let before = self.facts(slot);
        if self.sessions.cold(slot).id() >= copy.birth.id || !is_same_connection(&before, &facts) {
            return;
        }
        self.join_facts_of(slot, &facts, [false; 2]);
        let seen_ms = self.clock.ms32().wrapping_sub(copy.age_ms);
        let younger = seen_ms.wrapping_sub(self.sessions.hot(slot).last_seen_ms) as i32 > 0;
        if younger && let Some(r) = &mut self.replication {
            r.sides.line_mut(slot).set(side_flag::UNSEEN, false);
            self.sessions.hot_mut(slot).last_seen_ms = seen_ms;
        }
        if younger || self.facts(slot) != before {
            self.log_slot(slot);
        }
    }

    /// Resolves a collision in favour of the received session: replaces the local session, carries over this
    /// node's observations, and replicates them.
    fn replace(&mut self, slot: SlotId, received: &ReceivedCopy<'_>, why: LostTupleWhy) -> Applied {
        let (copy, now) = (received.copy, self.clock);
        let other_connection = why != LostTupleWhy::SameConnection;
        let same_way = copy.birth.tuple == self.sessions.first_tuple(slot);
        let facts = aligned(self.facts(slot), same_way);
        let swap = |pair: [u64; 2]| if same_way { pair } else { [pair[1], pair[0]] };
        let cold = self.sessions.cold(slot);
        let (seen_ms, ingress) = (cold.tcp_seen_ms, cold.ingress);
        let unseen = |r: &super::SessionReplication| r.sides.line(slot).has(side_flag::UNSEEN);
        let carry = Carry {
            id: cold.id(),
            facts,
            packets: swap(cold.packets),
            bytes: swap(cold.bytes),
            tcp_seen_ms: if same_way { seen_ms } else { [seen_ms[1], seen_ms[0]] },
            ingress: if same_way { ingress } else { [ingress[1], ingress[0]] },
            last_seen_ms: self.sessions.hot(slot).last_seen_ms,
            seen: !self.replication.as_deref().is_some_and(unseen),
        };
        let (mine, loser) = (self.is_mine(slot), self.copy(slot, now));
        self.supersede(slot, why);
        let applied = self.insert_copy(received);
        if applied != Applied::New {
            return applied;
        }
        if let Some(slot) = self.sessions.find(&received.key, received.hash) {
            self.carry_over(slot, &carry, other_connection);
            if let (Some(view), Some(loser)) = (&self.view, loser)
                && other_connection
                && !mine
            {
                let loser = SessionCopy { packets: [0; 2], bytes: [0; 2], ..loser };
                self.keep_early(&ReceivedCopy {
                    sender: view.owner(loser.birth.id),
                    copy: &loser,
                    ..*received
                });
            }
        }
        applied
    }

    fn carry_over(&mut self, slot: SlotId, carry: &Carry, other_connection: bool) {
        debug_assert_ne!(self.sessions.cold(slot).id(), carry.id);
        let cold = self.sessions.cold_mut(slot);
        (cold.packets, cold.bytes, cold.ingress) = (carry.packets, carry.bytes, carry.ingress);
        if other_connection {
            return;
        }
        // The last-seen times must stay consistent with the sequence numbers that this node observed.
        cold.tcp_seen_ms = [0; 2];
        let before = self.facts(slot);
        self.join_facts_of(slot, &carry.facts, carry.tcp_seen_ms.map(|seen| seen != 0));
        self.sessions.cold_mut(slot).tcp_seen_ms = carry.tcp_seen_ms;
        let grown = self.facts(slot) != before;
        let hot = self.sessions.hot_mut(slot);
        if carry.last_seen_ms.wrapping_sub(hot.last_seen_ms) as i32 > 0 {
            hot.last_seen_ms = carry.last_seen_ms;
        }
        if carry.seen
            && let Some(r) = &mut self.replication
        {
            r.sides.line_mut(slot).set(side_flag::UNSEEN, false);
        }
        if carry.seen || grown {
            self.log_slot(slot);
        }
    }

    /// Returns the ID of the session that the one in `slot` superseded, if any.
    fn supersedes(&self, slot: SlotId) -> Option<SessionId> {
        self.replication.as_ref().and_then(|r| r.sides.line(slot).supersedes())
    }

    /// Returns true if the ended session `id` really is finished. A TCP session that was superseded, or has
    /// no tombstone, is finished only if it was closing or had no reply. Merges the record's TCP flags into
    /// the tombstone, so that all nodes with the same information reach the same result.
    pub(super) fn is_over(&mut self, id: SessionId, copy: &SessionCopy) -> bool {
        if let Some(r) = &mut self.replication {
            r.log.tombs.learn(id, copy.facts.map(|f| f.bits));
            r.foreign.learn(id, copy.facts.map(|f| f.bits));
        }
        let received = copy.facts.map(|f| f.bits);
        match self.tomb(id) {
            Some(tomb) if tomb.reason != EndReason::Superseded => true,
            Some(tomb) => {
                is_over(copy.birth.tuple.protocol, [tomb.bits[0] | received[0], tomb.bits[1] | received[1]])
            }
            None => is_over(copy.birth.tuple.protocol, received),
        }
    }

    /// Returns true if a new session with the same tuple may replace this one, given the local TCP flags and
    /// the additional `bits` that a peer reported.
    pub(super) fn gives_way(&self, slot: SlotId, bits: [u8; 2]) -> bool {
        let own = self.facts(slot).map(|f| f.bits);
        is_over(self.sessions.hot(slot).protocol, [own[0] | bits[0], own[1] | bits[1]])
    }

    /// Removes a session that lost its tuple to another session. Any node can verify that two sessions are
    /// the same connection, or that the loser was closing, so in those cases any node replicates the
    /// deletion. Otherwise only the owner does.
    fn supersede(&mut self, slot: SlotId, why: LostTupleWhy) {
        let reason = EndReason::Superseded;
        let note = self.end_note(slot, reason);
        let mine = self.is_mine(slot);
        let facts = self.facts(slot);
        let was_closing = why == LostTupleWhy::Followed && is_over_for_good(note.tuple.protocol, note.bits);
        if why == LostTupleWhy::SameConnection || was_closing || mine {
            let note = match why {
                LostTupleWhy::Followed => note,
                // The order of IDs never changes, so this deletion is final regardless of any TCP state that
                // arrives later.
                LostTupleWhy::SameConnection | LostTupleWhy::Lower => {
                    over_by_collision(note.id, note.tuple, note.age_ms, facts)
                }
            };
            self.bury_and_log(&note);
            self.report_end(slot, reason);
        } else {
            self.remember_unended(slot);
        }
        self.counters.ended[reason as usize] += u64::from(mine);
        self.free(slot);
    }

    /// Writes a local tombstone with the maximum idle time if this incarnation created the session and is
    /// discarding it without ending it. Any later record from a peer then revives the session instead of
    /// being treated as a record of an ended session.
    pub(super) fn remember_unended(&mut self, slot: SlotId) {
        if self.is_own(self.sessions.cold(slot).id()) {
            let note = EndNote { age_ms: u32::MAX, ..self.end_note(slot, EndReason::Aged) };
            self.remember(&note, None);
        }
    }

    /// Writes or updates a tombstone without replicating it. `from` is the peer that reported the deletion,
    /// if any.
    pub(super) fn remember(&mut self, note: &EndNote, from: Option<Peer>) {
        let now = self.clock;
        let Some(r) = &mut self.replication else { return };
        if let Some(at) = r.log.tombs.find(note.id) {
            return r.log.tombs.strengthen(at, note, now);
        }
        match r.foreign.find(note.id) {
            Some(at) => r.foreign.strengthen(at, note, now),
            None => {
                r.foreign.push(super::tombs::Tomb::new(note, from.map(|p| p.0), now));
            }
        }
    }

    pub(super) fn tomb(&self, id: SessionId) -> Option<&super::tombs::Tomb> {
        let r = self.replication.as_ref().filter(|_| !is_planted(Fault::TombstonesForgotten))?;
        let own = r.log.tombs.find(id).and_then(|at| r.log.tombs.get(at));
        own.or_else(|| r.foreign.find(id).and_then(|at| r.foreign.get(at)))
    }

    /// Returns the idle time and TCP flags from the session's tombstone, if there is one. The idle time is
    /// `Some` for a deletion by ageing, which a more recent packet can refute, and `None` for a final
    /// deletion.
    pub(super) fn tombstone(&self, id: SessionId, now: Now) -> Option<(Option<u32>, [u8; 2])> {
        self.tomb(id).map(|t| ((!t.reason.is_final()).then(|| t.age_ms(now)), t.bits))
    }

    pub(super) fn forget_tombstone(&mut self, id: SessionId) {
        if let Some(r) = &mut self.replication {
            r.log.tombs.remove(id);
            r.foreign.remove(id);
        }
    }
}

/// Returns true if a session with these flags may lose its tuple to a new session: it is closing, has had no
/// reply, or is not TCP.
fn is_over(protocol: u8, bits: [u8; 2]) -> bool {
    let one_sided = bits[1] & (fact::SYN | fact::MID) == 0;
    one_sided || is_over_for_good(protocol, bits)
}

/// Swaps the per-direction state unless `same_way` is true, to match a session whose original direction is
/// the opposite one.
fn aligned(facts: [WingFacts; 2], same_way: bool) -> [WingFacts; 2] {
    if same_way { facts } else { [facts[1], facts[0]] }
}

/// Builds the deletion record for the loser of a collision. For TCP, sets the RST flag so that every node
/// accepts that the session is finished.
fn over_by_collision(id: SessionId, tuple: Tuple, age_ms: u32, facts: [WingFacts; 2]) -> EndNote {
    let bits = match tuple.protocol {
        proto::TCP => [facts[0].bits | fact::RST, facts[1].bits],
        _ => facts.map(|f| f.bits),
    };
    EndNote { id, tuple, reason: EndReason::Superseded, age_ms, bits }
}

/// Returns true if both records describe the same connection, with matching zones, and `winner` has the lower
/// ID.
pub(super) fn lost_to(loser: &SessionCopy, winner: &SessionCopy) -> bool {
    let same_way = loser.birth.tuple == winner.birth.tuple;
    let [first, second] = loser.birth.zones;
    let zones = if same_way { [first, second] } else { [second, first] };
    winner.birth.id < loser.birth.id
        && zones == winner.birth.zones
        && is_same_connection(&winner.facts, &aligned(loser.facts, same_way))
}

/// Returns true if two records can describe the same connection, because their initial sequence numbers do
/// not conflict in either direction.
fn is_same_connection(a: &[WingFacts; 2], b: &[WingFacts; 2]) -> bool {
    let fits = |a: &WingFacts, b: &WingFacts| !a.has(fact::SYN) || !b.has(fact::SYN) || a.isn == b.isn;
    fits(&a[0], &b[0]) && fits(&a[1], &b[1])
}
