//! Applies session deletions received from peers.

use super::tombs::is_over_for_good;
use super::{Applied, Book, Peer, Refusal};
use crate::planted::{Fault, is_planted};
use crate::session::EndReason;
use crate::session::copy::EndNote;
use crate::session::owner::Boot;
use crate::session::record::WingFacts;
use crate::table::SlotId;
use crate::time::Now;

impl Book {
    /// Applies a deletion from incarnation `sender` of `peer`, and counts the result. A deletion by ageing is
    /// only a claim, which this node refuses if it knows of a more recent packet or, normally, if the peer
    /// does not own the session. Any other deletion is final and is valid regardless of the cluster view, but
    /// a `Superseded` deletion is refused if the session is still live.
    pub fn apply_end(&mut self, peer: Peer, sender: Boot, end: &EndNote, now: Now) -> Applied {
        self.clock = now;
        let applied = self.take_end(peer, sender, end, now);
        self.counters.replication.count(applied);
        self.hear_the_dead(peer, sender, applied, (end.id, &end.tuple));
        // The deferred record of a session that won a collision may be waiting for this tuple, and parked
        // packets may be waiting for that session.
        self.retry_early(now);
        applied
    }

    fn take_end(&mut self, peer: Peer, sender: Boot, end: &EndNote, now: Now) -> Applied {
        if let Err(refusal) = self.admit(peer, sender, None, self.sessions.hash(&end.tuple.canonical().0)) {
            return Applied::Refused(refusal);
        }
        let Some(slot) = self.sessions.find_id(end.id, &end.tuple) else {
            let known = self.tomb(end.id).is_some();
            if !known && end.reason == EndReason::Aged && self.go_on_with_winner(peer, sender, end) {
                return Applied::Answered;
            }
            self.remember(end, Some(peer));
            return if known { Applied::Unchanged } else { Applied::New };
        };
        self.sessions.catch_up(slot);
        if self.sessions.first_tuple(slot) != end.tuple {
            return Applied::Refused(Refusal::Absurd("birth"));
        }
        if self.sessions.is_unsynced(slot) && !self.sessions.is_shared(slot) {
            return Applied::Refused(Refusal::NotSynced);
        }
        match end.reason {
            EndReason::Aged => self.take_idle_end(peer, sender, slot, end, now),
            EndReason::Superseded if !self.gives_way(slot, end.bits) => self.refuse_superseded(slot, end),
            EndReason::Superseded => {
                self.keep_for_winner(slot, peer, sender);
                self.end_superseded(peer, slot, end)
            }
            _ => self.end_as_received(peer, slot, end),
        }
    }

    /// Merges the deletion's TCP flags into the session. The flags are valid even if the deletion is refused.
    fn learn_from(&mut self, slot: SlotId, end: &EndNote) {
        let facts = end.bits.map(|bits| WingFacts { bits, ..WingFacts::default() });
        self.join_facts_of(slot, &facts, [false; 2]);
    }

    /// Refuses a `Superseded` deletion because the local and received TCP flags together show that the
    /// session is still live, and replicates the session to correct the peer. If another session does use the
    /// tuple, the collision is resolved when its record arrives.
    fn refuse_superseded(&mut self, slot: SlotId, end: &EndNote) -> Applied {
        self.learn_from(slot, end);
        self.log_slot(slot);
        Applied::Answered
    }

    /// Accepts a `Superseded` deletion because the combined flags show that the session is finished.
    ///
    /// Relays the deletion if either node could not have concluded that alone, because the peer from which
    /// that node got the session may not know it either. Also relays it if this node has replicated the
    /// session: a node's records arrive in order, and its last record must be the deletion.
    fn end_superseded(&mut self, peer: Peer, slot: SlotId, end: &EndNote) -> Applied {
        let own = self.facts(slot).map(|f| f.bits);
        let known = EndNote { bits: [end.bits[0] | own[0], end.bits[1] | own[1]], ..*end };
        let was_sent = self.replication.as_ref().is_some_and(|r| r.sides.line(slot).newest != 0);
        let knew = |bits| is_over_for_good(end.tuple.protocol, bits);
        if was_sent || !knew(own) || known.bits != end.bits && !knew(end.bits) {
            self.bury_and_log(&known);
        }
        self.end_as_received(peer, slot, &known)
    }

    fn take_idle_end(&mut self, peer: Peer, sender: Boot, slot: SlotId, end: &EndNote, now: Now) -> Applied {
        // If the connection closed on another node, merging the flags gives it the timeout of a closed
        // connection here too.
        if !is_planted(Fault::ClosedUnseen) {
            self.learn_from(slot, end);
        }
        if self.is_younger(slot, Some(peer), end.age_ms, now) && !is_planted(Fault::ClaimsBelieved) {
            self.counters.replication.claims_refused += 1;
            self.log_slot(slot);
            return Applied::Answered;
        }
        let owner = self.view.as_ref().map(|v| v.owner(end.id));
        let me = self.view.as_ref().map(|v| v.me);
        let class = self.sessions.hot(slot).class;
        let by_two_owners = owner == me && end.age_ms > self.sessions.expiry.allowed_ms(class);
        if owner != Some(sender) && !by_two_owners {
            return Applied::Refused(Refusal::NotOwner);
        }
        self.end_as_received(peer, slot, end)
    }

    fn end_as_received(&mut self, peer: Peer, slot: SlotId, end: &EndNote) -> Applied {
        self.remember(end, Some(peer));
        self.free(slot);
        Applied::Merged
    }
}
