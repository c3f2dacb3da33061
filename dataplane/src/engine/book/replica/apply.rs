//! Applies session records from peers. Each record is inserted as a replica, merged, refused, or answered
//! with this node's own state.

use super::sending::OVERDUE_MS;
use super::side::side_flag;
use super::tombs::{KnownEnd, is_over_for_good};
use super::{Applied, Book, Peer, Refusal, TRANSIT_MARGIN_MS};
use crate::addr::{Key, Tuple, proto};
use crate::engine::book::leaves::marks_of;
use crate::names::ClassId;
use crate::session::copy::SessionCopy;
use crate::session::owner::Boot;
use crate::session::record::{Cold, SessionId, WingFacts};
use crate::session::tcp::{self, PeerFacts, fact};
use crate::session::{EndReason, State};
use crate::table::{PolicyStamp, SlotId};
use crate::time::Now;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;
use tidegate_rules::{Action, Judgement};

use super::hot_flag;

/// Timeout class of a replica that arrived while no policy was loaded. The replica does not age until a
/// policy is loaded.
pub(in crate::engine) const UNCLASSED: ClassId = ClassId(u16::MAX);

/// Maximum plausible idle time in a record. A correctly working peer never reports more.
const AGE_MS_MAX: u32 = TIMEOUT_S_MAX * 1000 + 86_400_000;

/// Converts the idle time reported by a peer to a local timestamp at least 1 ms in the past. Local activity
/// and activity reported by peers (`side_flag::HEARD`) are distinguished only by timestamp, so the result
/// must differ from that of a packet received here right now.
fn known_ms(age_ms: u32, now: Now) -> u32 {
    now.ms32().wrapping_sub(age_ms.max(1))
}

/// A session record from a peer, with its sender and its session table key.
#[derive(Clone, Copy)]
pub(super) struct ReceivedCopy<'a> {
    pub(super) peer: Peer,
    /// The incarnation of the peer that sent the record.
    pub(super) sender: Boot,
    /// The mark-and-sweep generation under which the record was received. It increases with each resync from
    /// the peer.
    pub(super) mark: u32,
    pub(super) copy: &'a SessionCopy,
    /// The canonical table key. `forward` is true if the original direction has the same orientation as the
    /// key.
    pub(super) key: Key,
    pub(super) forward: bool,
    pub(super) hash: u64,
}

/// The result of merging a peer's per-direction state into a session.
struct Grown {
    /// The local state changed.
    any: bool,
    /// The two states together imply TCP flags that neither had alone, so the result must be replicated.
    beyond: bool,
}

impl Book {
    /// Applies a session record from incarnation `sender` of `peer`, and counts the result. `mark` is the
    /// mark-and-sweep generation under which the record was received. It increases with each resync from the
    /// peer.
    pub fn apply_copy(
        &mut self,
        peer: Peer,
        sender: Boot,
        mark: u32,
        copy: &SessionCopy,
        now: Now,
    ) -> Applied {
        self.clock = now;
        let received = self.received(peer, sender, mark, copy);
        let applied = self.take_copy(&received);
        self.counters.replication.count(applied);
        if applied == Applied::New {
            self.note_arrival(received.key, received.hash);
        }
        self.hear_the_dead(peer, sender, applied, (copy.birth.id, &copy.birth.tuple));
        applied
    }

    /// Relays a record that changed the local state if the peer that sent it has since died, because the
    /// record may have reached no other node.
    #[inline]
    pub(super) fn hear_the_dead(
        &mut self,
        peer: Peer,
        sender: Boot,
        applied: Applied,
        (id, tuple): (SessionId, &Tuple),
    ) {
        let is_dead = |r: &super::SessionReplication| r.sides.is_dead(peer, sender);
        let is_news = matches!(applied, Applied::New | Applied::Merged);
        if is_news && self.replication.as_deref().is_some_and(is_dead) {
            self.relay(id, tuple);
        }
    }

    /// Wraps a peer's record together with its table key and hash.
    pub(super) fn received<'a>(
        &self,
        peer: Peer,
        sender: Boot,
        mark: u32,
        copy: &'a SessionCopy,
    ) -> ReceivedCopy<'a> {
        let (key, forward) = copy.birth.tuple.canonical();
        ReceivedCopy { peer, sender, mark, copy, key, forward, hash: self.sessions.hash(&key) }
    }

    fn take_copy(&mut self, received: &ReceivedCopy<'_>) -> Applied {
        if let Err(refusal) = self.admit(received.peer, received.sender, Some(received.mark), received.hash) {
            return Applied::Refused(refusal);
        }
        if let Some(why) = absurdity(received.copy) {
            return Applied::Refused(Refusal::Absurd(why));
        }
        self.place_copy(received)
    }

    /// Merges or inserts a record that has already passed the sender and plausibility checks. Resolves a
    /// collision if another session has the same tuple.
    pub(super) fn place_copy(&mut self, received: &ReceivedCopy<'_>) -> Applied {
        let id = received.copy.birth.id;
        let found = self.sessions.find(&received.key, received.hash);
        found.into_iter().for_each(|slot| self.sessions.catch_up(slot));
        match found {
            Some(slot) if self.sessions.cold(slot).id() == id => return self.merge(slot, received),
            Some(slot) if self.sessions.is_expired(slot, self.clock) => self.expire(slot),
            Some(slot) => return self.collide(slot, received),
            None => {}
        }
        match self.may_insert(received) {
            Err(no) => no,
            Ok(ended) => {
                let applied = self.insert_copy(received);
                self.remember_how_it_ended(received, ended);
                applied
            }
        }
    }

    /// Restores the TCP flags from the tombstone (`ended`) after a peer's record has revived a session, so
    /// that a closing connection stays closing. If the peer does not know about the close, replicates the
    /// session, because the tombstone that would have informed the peer is gone.
    fn remember_how_it_ended(&mut self, received: &ReceivedCopy<'_>, ended: KnownEnd) {
        if let Some(bits) = ended.filter(|_| received.key.protocol == proto::TCP)
            && let Some(slot) = self.sessions.find_id(received.copy.birth.id, &received.copy.birth.tuple)
        {
            let facts = bits.map(|bits| WingFacts { bits, ..WingFacts::default() });
            self.join_facts_of(slot, &facts, [false; 2]);
            let told = received.copy.facts.map(|wing| wing.bits);
            if is_over_for_good(proto::TCP, bits) && !is_over_for_good(proto::TCP, told) {
                self.log_slot(slot);
            }
        }
    }

    /// Checks that replication is enabled, that `sender` is a valid peer, and that the key hash `hash`
    /// belongs to this shard. Also records that the peer is alive if the view says so and, if `mark` is
    /// given, the peer's incarnation and mark-and-sweep generation.
    pub(super) fn admit(
        &mut self,
        peer: Peer,
        sender: Boot,
        mark: Option<u32>,
        hash: u64,
    ) -> Result<(), Refusal> {
        let (shard, shards) = (self.config.shard, self.config.shards);
        let Some(r) = &mut self.replication else { return Err(Refusal::NotReplicating) };
        if self.view.as_ref().is_some_and(|v| v.me == sender) || !r.sides.hear(peer, sender, mark) {
            return Err(Refusal::Absurd("peer"));
        }
        if self.view.as_ref().is_some_and(|v| v.is_alive(sender)) {
            r.alive |= peer.bit();
        }
        if crate::engine::shard_of(hash, shards) != shard {
            return Err(Refusal::WrongShard);
        }
        if let Some(mark) = mark {
            self.resync_begins(peer, mark);
        }
        Ok(())
    }

    /// Merges a peer's record into the local session with the same ID.
    fn merge(&mut self, slot: SlotId, received: &ReceivedCopy<'_>) -> Applied {
        let (copy, now) = (received.copy, self.clock);
        if self.sessions.first_tuple(slot) != copy.birth.tuple
            || self.sessions.hot(slot).zone != copy.birth.zones
        {
            return Applied::Refused(Refusal::Absurd("birth"));
        }
        if self.is_kept_here(slot, copy) {
            return Applied::Refused(Refusal::NotSynced);
        }
        let has_idled_out = |book: &Book| {
            let hot = book.sessions.hot(slot);
            hot.idle_ms(now.ms32()) > book.sessions.expiry.expiry_ms(hot.class)[0]
        };
        let (was_expired, was_over) = (has_idled_out(self), self.sessions.is_expired(slot, now));
        let grown = self.join_facts(slot, &heard(copy, now));
        let younger = self.hear_of(slot, received.peer, copy.age_ms, now);
        if was_over && self.is_mine(slot) && has_idled_out(self) {
            // The session has already expired, although the sweep has not removed it yet. A peer's replica
            // does not change that.
            self.end(slot, EndReason::Aged);
            return Applied::Answered;
        }
        self.senders(slot, received);
        // Peers may have discarded their replicas by now, and accept the session again only from its owner.
        let is_revived = was_expired && younger && self.is_mine(slot);
        if grown.beyond || is_revived {
            self.log_slot(slot);
        }
        if grown.any && self.is_mine(slot) {
            self.end_if_over(slot);
        }
        if grown.any || younger { Applied::Merged } else { Applied::Unchanged }
    }

    /// Returns true if the policy excludes the session from replication. A record from a newer policy
    /// revision clears the exclusion, because this node will receive that revision too.
    fn is_kept_here(&mut self, slot: SlotId, copy: &SessionCopy) -> bool {
        if self.sessions.is_unsynced(slot) && copy.birth.revision > self.revision() {
            self.sessions.hot_mut(slot).flags &= !hot_flag::UNSYNCED;
        }
        self.sessions.is_unsynced(slot)
    }

    /// Marks the session as shared and records the peer's packet and byte counts. Adopts the peer's creation
    /// time if it is earlier.
    fn senders(&mut self, slot: SlotId, received: &ReceivedCopy<'_>) {
        let (copy, now) = (received.copy, self.clock);
        self.sessions.hot_mut(slot).flags |= hot_flag::SHARED;
        let cold = self.sessions.cold_mut(slot);
        if copy.created_age_ms > cold.age_ms(now) {
            cold.created_ms = now.0.wrapping_sub(copy.created_age_ms);
        }
        if let Some(r) = &mut self.replication {
            r.sides.count(slot, received.peer, received.mark, (copy.packets, copy.bytes), now.ms32());
        }
    }

    /// Advances the session's last-seen time to the time that a peer reports, and applies a shorter timeout
    /// that was deferred until the next packet (F7). Returns false, and changes nothing, unless the reported
    /// packet is more recent.
    pub(super) fn hear_of(&mut self, slot: SlotId, peer: Peer, age_ms: u32, now: Now) -> bool {
        let heard_ms = known_ms(age_ms, now);
        let hot = self.sessions.hot_mut(slot);
        if heard_ms.wrapping_sub(hot.last_seen_ms) as i32 <= 0 {
            return false;
        }
        let seen_ms = std::mem::replace(&mut hot.last_seen_ms, heard_ms);
        let Some(r) = &mut self.replication else { return true };
        // Treat the new time as already replicated, except in two cases. First, local activity that is not
        // yet replicated to all peers can be echoed back, slightly newer, by the one peer that received it.
        // Second, a record that was queued while this node was paused appears newer here than on any other
        // node.
        let unsent = seen_ms.wrapping_sub(r.sides.sent_ms()[slot.0 as usize]) as i32 > 0;
        if !self.sessions.expiry.is_held() && (!unsent || heard_ms.wrapping_sub(seen_ms) > TRANSIT_MARGIN_MS)
        {
            r.sides.set_sent_ms(slot, heard_ms);
        }
        let side = r.sides.line_mut(slot);
        side.heard_ms = heard_ms;
        side.heard_from = peer.0;
        side.set(side_flag::HEARD, true);
        if side.has(side_flag::RECLASS) {
            self.classify_copy(slot, false);
        }
        true
    }

    /// Merges per-direction state from any source into the session, and replicates the session if the merge
    /// implies new TCP flags. `sighted` marks the directions whose sequence numbers were observed directly
    /// and take precedence over the stored ones.
    pub(super) fn join_facts_of(&mut self, slot: SlotId, facts: &[WingFacts; 2], sighted: [bool; 2]) {
        let heard = PeerFacts { facts, sighted, at_ms: self.clock.ms32() };
        if self.join_facts(slot, &heard).beyond {
            self.log_slot(slot);
        }
    }

    /// Merges a peer's per-direction state into the session, and recomputes the session's state and timeout
    /// class.
    fn join_facts(&mut self, slot: SlotId, heard: &PeerFacts<'_>) -> Grown {
        let is_tcp = self.sessions.hot(slot).protocol == proto::TCP;
        let received = heard.facts;
        let cold = self.sessions.cold_mut(slot);
        let before = cold.wings;
        if !is_tcp {
            let replied = received[1].bits & fact::MID;
            let any = cold.wings[1].bits & replied != replied;
            cold.wings[1].bits |= replied;
            if any && self.sessions.hot(slot).state == State::OneWay as u8 {
                self.sessions.hot_mut(slot).state = State::Replied as u8;
                self.set_class(slot);
            }
            return Grown { any, beyond: false };
        }
        tcp::hear(&mut cold.wings, &mut cold.tcp_seen_ms, heard);
        let received_bits = [before[0].bits | received[0].bits, before[1].bits | received[1].bits];
        let bits = cold.wings.map(|f| f.bits);
        let any = cold.wings != before;
        if bits != before.map(|f| f.bits) {
            self.sessions.hot_mut(slot).state = tcp::derive(bits[0], bits[1]) as u8;
            self.set_class(slot);
            self.note_if_over(slot);
            self.look_again(slot);
        }
        Grown { any, beyond: bits != received_bits }
    }

    /// Inserts a new replica from a peer's record.
    pub(super) fn insert_copy(&mut self, received: &ReceivedCopy<'_>) -> Applied {
        let (copy, birth, now) = (received.copy, &received.copy.birth, self.clock);
        if birth.outside.is_some() && !self.has_room_for_ends() {
            return Applied::NoRoom;
        }
        let Ok(slot) = self.sessions.insert(&received.key, received.hash) else { return Applied::NoRoom };
        let cold = Cold {
            revision: birth.revision,
            rule: birth.rule,
            application: birth.application,
            id_origin: birth.id.origin,
            id_boot: birth.id.boot,
            id_counter: birth.id.counter,
            created_ms: now.0,
            marks: marks_of(&birth.tuple),
            ..Cold::default()
        };
        let last_seen_ms = known_ms(copy.age_ms, now);
        let state = if birth.tuple.protocol == proto::TCP { tcp::derive(0, 0) } else { State::OneWay };
        let hot = self.sessions.begin(slot, received.forward, cold);
        hot.state = state as u8;
        hot.zone = birth.zones;
        hot.last_seen_ms = last_seen_ms;
        hot.egress = [crate::route::EgressId::NONE.0; 2];
        if let Some(outside) = &birth.outside {
            self.take_outside_ends(slot, &outside.tuple(birth.tuple.protocol));
        }
        if let Some(parent) = birth.parent {
            self.adopt_copy(slot, parent);
        }
        self.note_copy(slot, received, last_seen_ms);
        self.senders(slot, received);
        self.classify_copy(slot, false);
        self.sessions.count_source(slot);
        if self.is_kept_here(slot, copy) {
            self.free(slot);
            return Applied::Refused(Refusal::NotSynced);
        }
        let grown = self.join_facts(slot, &heard(copy, now));
        self.set_class(slot);
        // The owner replicates everything that it learns. Any other node does so only if it has inferred TCP
        // flags that the record did not contain.
        if grown.beyond || self.is_mine(slot) {
            self.log_slot(slot);
        }
        self.take_early(slot);
        Applied::New
    }

    /// Initializes the replication metadata of a newly inserted replica.
    fn note_copy(&mut self, slot: SlotId, received: &ReceivedCopy<'_>, last_seen_ms: u32) {
        let id = received.copy.birth.id;
        let is_by_owner = self.view.as_ref().is_none_or(|view| view.owner(id) == received.sender);
        let Some(r) = &mut self.replication else { return };
        r.sides.clear(slot);
        // If the record came from a node other than the owner, the owner may have ended the session without
        // ever sending it here. Mark the replica's refresh as overdue, so that the sweep sends it to the
        // owner.
        let sent_ms = if is_by_owner { last_seen_ms } else { last_seen_ms.wrapping_sub(OVERDUE_MS) };
        r.sides.set_sent_ms(slot, sent_ms);
        let side = r.sides.line_mut(slot);
        side.set_supersedes(received.copy.birth.supersedes);
        side.heard_ms = last_seen_ms;
        side.heard_from = received.peer.0;
        side.set(side_flag::HEARD, true);
        side.set(side_flag::UNSEEN, true);
    }

    /// Sets a replica's timeout and its logging, replication and ALG flags from the active policy. The next
    /// local packet is always re-evaluated, so a denied replica is kept but forwards nothing. If
    /// `longer_only` is true, a shorter timeout is deferred until any node sees another packet (F7).
    pub(in crate::engine) fn classify_copy(&mut self, slot: SlotId, longer_only: bool) {
        let Some(policy) = self.policy.clone() else {
            let none = PolicyStamp::from(self.policies.wrapping_sub(1));
            self.sessions.cold_mut(slot).service_class = UNCLASSED;
            let hot = self.sessions.hot_mut(slot);
            (hot.class, hot.judged_by) = (UNCLASSED, none);
            return;
        };
        let flow = self.judged_flow(slot);
        let cold = self.sessions.cold(slot);
        // If the session was already evaluated under the active policy revision, reuse its rule instead of
        // searching.
        let is_known = cold.revision == policy.revision() && !flow.tuple.dst.is_multicast();
        let known = is_known.then(|| policy.evaluate_by(cold.rule, &flow.tuple)).flatten();
        let j = known.unwrap_or_else(|| flow.judged_by(&policy));
        let j = Judgement { class: self.shared_class(self.sessions.hot(slot), &flow.tuple, j.class), ..j };
        // Leave a denied replica marked as unevaluated. The sweep then revisits it, and ends it if this node
        // has become the owner.
        let denied = PolicyStamp::from(self.policies.wrapping_sub(1));
        let stamp = if j.action == Action::Permit { self.stamp } else { denied };
        let hot = self.sessions.hot_mut(slot);
        hot.judged_by = stamp;
        hot.flags |= hot_flag::REJUDGE;
        self.set_logged(slot, j.log && j.action == Action::Permit);
        self.set_synced(slot, j.sync || j.action != Action::Permit);
        self.set_control(slot, j.ftp);
        let known = self.sessions.cold(slot).service_class;
        let later = longer_only
            && known != UNCLASSED
            && self.sessions.expiry.timeout_ms(j.class) < self.sessions.expiry.timeout_ms(known);
        if let Some(r) = &mut self.replication {
            r.sides.line_mut(slot).set(side_flag::RECLASS, later);
        }
        if !later {
            self.set_service_class(slot, j.class);
            self.set_class(slot);
        }
    }
}

/// Extracts the per-direction TCP state from a record, and converts the record's idle time to a local
/// timestamp.
fn heard(copy: &SessionCopy, now: Now) -> PeerFacts<'_> {
    PeerFacts { facts: &copy.facts, sighted: copy.sighted, at_ms: now.ms32().wrapping_sub(copy.age_ms) }
}

/// Checks a record for values that a correctly working peer never sends. Returns a label for the failed
/// check, or `None` if the record is plausible.
fn absurdity(copy: &SessionCopy) -> Option<&'static str> {
    let t = &copy.birth.tuple;
    let known = fact::ALL | fact::FRAGMENTED;
    if t.src.is_v4() != t.dst.is_v4() {
        return Some("families");
    }
    if copy.age_ms > AGE_MS_MAX {
        return Some("age");
    }
    if copy.facts.iter().any(|f| f.bits & !known != 0) {
        return Some("facts");
    }
    if copy.birth.supersedes == Some(copy.birth.id) {
        return Some("supersedes");
    }
    None
}
