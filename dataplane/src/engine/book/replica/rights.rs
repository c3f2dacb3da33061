//! Decides whether to accept an unknown session from the peer that sent it
//! (`docs/internals/replication.md#who-decides` and `docs/internals/replication.md#ends`).

use super::apply::ReceivedCopy;
use super::tombs::KnownEnd;
use super::{Applied, Book, Refusal, TRANSIT_MARGIN_MS};
use crate::session::EndReason;
use crate::session::copy::{EndNote, SessionCopy};
use crate::session::owner::Boot;
use crate::session::record::SessionId;

impl Book {
    /// Checks whether an unknown session may be inserted. Returns `Ok` with the state flags from its
    /// tombstone, if it had one. Otherwise rejects, ignores or answers the record, and returns that outcome
    /// as `Err`.
    pub(super) fn may_insert(&mut self, received: &ReceivedCopy<'_>) -> Result<KnownEnd, Applied> {
        let ReceivedCopy { peer, sender, copy, .. } = *received;
        let id = copy.birth.id;
        let origin = Boot { node: id.origin, boot: id.boot };
        let own = self.is_own(id);
        if own && id.number() / u64::from(self.config.shards) >= self.sessions_made {
            return Err(Applied::Refused(Refusal::NeverMade));
        }
        let owner = self.view.as_ref().map(|v| v.owner(id));
        let mut lives_on = false;
        let end = self.tombstone(id, self.clock);
        let known: KnownEnd = end.map(|(_, bits)| bits);
        if let Some((claim, _)) = end {
            lives_on = !self.is_over(id, copy);
            // Network delay makes a reported packet look newer than it is. Allow for that unless the sending
            // peer or this node owns the session.
            let me = self.view.as_ref().map(|v| v.me);
            let margin_ms = if owner == me || owner == Some(sender) { 0 } else { TRANSIT_MARGIN_MS };
            if claim.is_some_and(|age_ms| copy.age_ms.saturating_add(margin_ms) < age_ms) {
                self.forget_tombstone(id);
                self.counters.replication.rebirths += 1;
                return Ok(known);
            }
            if !lives_on {
                // Only the node that aged the session out may send that deletion. Any node may send a
                // deletion for another reason, which is final.
                let is_told = claim.is_none()
                    || self.replication.as_ref().is_some_and(|r| r.log.tombs.find(id).is_some());
                return match is_told.then(|| self.answer_end(id)) {
                    Some(None) => Ok(known),
                    Some(Some(answered)) => Err(answered),
                    None => Err(Applied::Unchanged),
                };
            }
        }
        if own && !lives_on && owner.is_none_or(|o| o == origin) && !self.is_aged_only(id) {
            // A session that this node created and owns, but no longer has, has ended, even if its tombstone
            // has been overwritten.
            return Err(self.bury_unknown(copy));
        }
        if self.is_revoked(id) {
            return Err(self.bury_unknown(copy));
        }
        let sent_by_origin = own || sender == origin || owner != Some(origin);
        if sent_by_origin || self.is_won(copy) {
            // The session may have been superseded by mistake, and a peer that may introduce it has found
            // that it is still alive.
            self.forget_tombstone(id);
            return Ok(known);
        }
        if let Some(r) = &mut self.replication
            && !r.refused.contains(&(peer, origin))
            && !r.refused.is_full()
        {
            r.refused.push((peer, origin));
        }
        self.keep_early(received);
        Err(Applied::Refused(Refusal::BirthOfAnother))
    }

    /// Returns true if a missing session created by this node can only have aged out, because no tombstone of
    /// a final deletion (one for any other reason) that could be its own has been overwritten since its
    /// creation.
    ///
    /// Recent traffic proves nothing here: a session that an operator cleared stays in use on nodes that have
    /// not yet received the deletion. A forgotten expiry, in contrast, does not apply to a node that has seen
    /// later packets.
    fn is_aged_only(&self, id: SessionId) -> bool {
        let Some(r) = &self.replication else { return false };
        let lost_ms = r.log.tombs.final_lost_ms(id).max(r.foreign.final_lost_ms(id));
        let made_ms = id.made_s().saturating_sub(u64::from(id.boot)) * 1000;
        made_ms > lost_ms || lost_ms == 0
    }

    /// Returns true if the session is known to have been cleared or denied although its tombstone has been
    /// overwritten. Such a session must not be accepted from a peer that missed the deletion.
    fn is_revoked(&self, id: SessionId) -> bool {
        self.replication
            .as_ref()
            .is_some_and(|r| r.log.tombs.is_revoked_lost(id) || r.foreign.is_revoked_lost(id))
    }

    fn bury_unknown(&mut self, copy: &SessionCopy) -> Applied {
        let note = EndNote {
            id: copy.birth.id,
            tuple: copy.birth.tuple,
            reason: EndReason::Closed,
            age_ms: copy.age_ms,
            bits: copy.facts.map(|f| f.bits),
        };
        self.bury_and_log(&note);
        Applied::Answered
    }
}
