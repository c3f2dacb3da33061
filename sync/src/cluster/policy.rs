//! The history of policy revisions, and the selection of the active revision.

use super::command::Lease;
use super::history::History;
use super::ids::NodeId;
use super::outcome::{Outcome, ProposalRefusal};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// The origin of a revision's text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RevisionSource {
    /// The first member's policy at the time the cluster was created.
    Founding,
    /// Submitted with `policy apply`.
    Apply,
    /// Copied from the given revision by `policy rollback`.
    Rollback(u32),
}

/// The commit-confirm state of a revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RevisionState {
    /// Confirmed, or applied without commit-confirm.
    Confirmed,
    /// Awaiting confirmation.
    Pending(Lease),
    /// Not confirmed in time. The cluster rolled back to the last confirmed revision.
    Expired,
    /// Superseded by a newer revision while awaiting confirmation.
    Replaced,
}

/// A numbered version of the policy, with its audit metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Revision {
    /// Sequential revision number, starting at 1.
    pub number: u32,
    /// Contents of the policy file, or `None` if the text has been pruned from the history.
    pub text: Option<Arc<str>>,
    /// SHA-256 of the text.
    pub sha256: [u8; 32],
    /// Length of the text in bytes.
    pub bytes: u64,
    /// The user who requested the revision.
    pub by: String,
    /// The node that received the request.
    pub via: NodeId,
    /// Time of the request by the clock of `via`, as Unix time in milliseconds.
    pub at_unix_ms: u64,
    pub source: RevisionSource,
    /// Commit-confirm state.
    pub standing: RevisionState,
}

/// The retained policy revisions, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PolicyLog {
    revisions: History<Revision>,
    newest: u32,
    confirmed: u32,
}

/// Audit metadata of a request for a new revision: the user, the receiving node and the time.
pub(super) struct Requester<'a> {
    pub(super) by: &'a str,
    pub(super) via: NodeId,
    pub(super) at_unix_ms: u64,
}

impl PolicyLog {
    /// Maximum length of a policy, in bytes.
    pub const LONGEST: usize = tidegate_rules::CLUSTER_BYTES_MAX;
    /// Number of revisions to retain. The last confirmed revision and its successors are never pruned.
    pub const REMEMBERED: usize = 4_096;
    /// Number of most recent policy texts that are always retained, regardless of their size.
    pub const TEXTS: usize = 8;
    /// Size budget for policy texts, in bytes. Texts older than the newest [`Self::TEXTS`] are retained while
    /// the total fits this budget.
    pub const TEXT_BYTES: u64 = 16 << 20;

    /// Returns the active revision according to the Raft log: the newest revision, or the last confirmed one
    /// if the newest has expired.
    ///
    /// A node without quorum reverts to [`PolicyLog::fallback`] on its own when the confirmation timeout
    /// expires.
    pub fn in_force(&self) -> Option<&Revision> {
        match self.get(self.newest) {
            Some(newest) if newest.standing != RevisionState::Expired => Some(newest),
            _ => self.fallback(),
        }
    }

    /// Returns the last confirmed revision.
    pub fn fallback(&self) -> Option<&Revision> {
        self.get(self.confirmed)
    }

    /// Returns the revision that is awaiting confirmation, if any, and its confirmation timeout.
    pub fn pending(&self) -> Option<(&Revision, Lease)> {
        let newest = self.get(self.newest)?;
        match newest.standing {
            RevisionState::Pending(lease) => Some((newest, lease)),
            _ => None,
        }
    }

    /// Returns the revision with the given number, or `None` if it does not exist or has been pruned.
    pub fn get(&self, number: u32) -> Option<&Revision> {
        let first = self.revisions.front()?.number;
        self.revisions.get(number.checked_sub(first)? as usize)
    }

    /// Iterates over the retained revisions, oldest first.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Revision> {
        self.revisions.iter()
    }

    fn get_mut(&mut self, number: u32) -> Option<&mut Revision> {
        let first = self.revisions.front()?.number;
        self.revisions.get_mut(number.checked_sub(first)? as usize)
    }

    fn number_in_force(&self) -> u32 {
        self.in_force().map_or(0, |r| r.number)
    }

    pub(super) fn found(&mut self, text: Arc<str>, by: &str, at_unix_ms: u64) {
        self.add(text, RevisionSource::Founding, None, &Requester { by, via: NodeId(1), at_unix_ms });
    }

    pub(super) fn apply(
        &mut self,
        base: u32,
        text: &Arc<str>,
        lease: Option<Lease>,
        asked: &Requester<'_>,
    ) -> Outcome {
        if text.len() > Self::LONGEST {
            return Outcome::Refused(ProposalRefusal::TooLong { bytes: text.len(), limit: Self::LONGEST });
        }
        let now = self.number_in_force();
        let same = self.in_force().is_some_and(|r| r.sha256 == digest(text));
        if same {
            return Outcome::Revision { number: now, unchanged: true };
        }
        if base != now {
            return Outcome::Refused(ProposalRefusal::RevisionMoved { base, now });
        }
        self.add(text.clone(), RevisionSource::Apply, lease, asked)
    }

    pub(super) fn rollback(
        &mut self,
        base: u32,
        to: u32,
        lease: Option<Lease>,
        asked: &Requester<'_>,
    ) -> Outcome {
        let Some(text) = self.get(to).and_then(|r| r.text.clone()) else {
            return Outcome::Refused(ProposalRefusal::NoSuchRevision(to));
        };
        let now = self.number_in_force();
        if base != now {
            return Outcome::Refused(ProposalRefusal::RevisionMoved { base, now });
        }
        if self.in_force().is_some_and(|r| r.sha256 == digest(&text)) {
            return Outcome::Revision { number: now, unchanged: true };
        }
        self.add(text, RevisionSource::Rollback(to), lease, asked)
    }

    pub(super) fn confirm(&mut self, revision: u32) -> Outcome {
        let newest = self.newest;
        match self.get_mut(revision) {
            None => Outcome::Refused(ProposalRefusal::NoSuchRevision(revision)),
            Some(r) => match r.standing {
                RevisionState::Pending(_) if revision == newest => {
                    r.standing = RevisionState::Confirmed;
                    self.confirmed = revision;
                    self.drop_old();
                    Outcome::Revision { number: revision, unchanged: false }
                }
                // Confirmation is idempotent.
                RevisionState::Confirmed if revision == newest => {
                    Outcome::Revision { number: revision, unchanged: true }
                }
                RevisionState::Expired => Outcome::Refused(ProposalRefusal::LeaseExpired(revision)),
                _ => Outcome::Refused(ProposalRefusal::NotPending(revision)),
            },
        }
    }

    pub(super) fn expire(&mut self, revision: u32) -> Outcome {
        let newest = self.newest;
        match self.get_mut(revision).filter(|_| revision == newest) {
            Some(r) if matches!(r.standing, RevisionState::Pending(_)) => {
                r.standing = RevisionState::Expired;
                Outcome::Revision { number: self.confirmed, unchanged: false }
            }
            _ => Outcome::Refused(ProposalRefusal::NotPending(revision)),
        }
    }

    /// Records the time left to confirm `revision`. The remaining time can only decrease.
    pub(super) fn count_trial(&mut self, revision: u32, left_ms: u64) -> Outcome {
        let newest = self.newest;
        match self.get_mut(revision).filter(|_| revision == newest).map(|r| &mut r.standing) {
            Some(RevisionState::Pending(lease)) => {
                lease.within_ms = lease.within_ms.min(left_ms);
                Outcome::Done
            }
            _ => Outcome::Refused(ProposalRefusal::NotPending(revision)),
        }
    }

    fn add(
        &mut self,
        text: Arc<str>,
        source: RevisionSource,
        lease: Option<Lease>,
        asked: &Requester<'_>,
    ) -> Outcome {
        if let Some(last) = self.get_mut(self.newest)
            && matches!(last.standing, RevisionState::Pending(_))
        {
            last.standing = RevisionState::Replaced;
        }
        self.newest += 1;
        self.revisions.push_back(Revision {
            number: self.newest,
            sha256: digest(&text),
            bytes: text.len() as u64,
            text: Some(text),
            by: asked.by.to_owned(),
            via: asked.via,
            at_unix_ms: asked.at_unix_ms,
            source,
            standing: lease.map_or(RevisionState::Confirmed, RevisionState::Pending),
        });
        if lease.is_none() {
            self.confirmed = self.newest;
        }
        self.drop_old();
        Outcome::Revision { number: self.newest, unchanged: false }
    }

    /// Prunes old revisions and texts. Always retains the active revision, the last confirmed revision and
    /// the newest texts.
    fn drop_old(&mut self) {
        while self.revisions.len() > Self::REMEMBERED
            && self.revisions.front().is_some_and(|r| r.number != self.confirmed)
        {
            // Free the text now, because it may be large. The entry itself stays allocated until its
            // `History` page is dropped.
            self.drop_text(0);
            self.revisions.drop_front();
        }
        let (confirmed, mut kept, mut bytes) = (self.confirmed, 0, 0);
        let mut too_old = Vec::new();
        for (place, revision) in self.revisions.iter().enumerate().rev() {
            if revision.text.is_none() {
                continue;
            }
            kept += 1;
            bytes += revision.bytes;
            if kept > Self::TEXTS && bytes > Self::TEXT_BYTES && revision.number != confirmed {
                too_old.push(place);
            }
        }
        too_old.into_iter().for_each(|place| self.drop_text(place));
    }

    fn drop_text(&mut self, place: usize) {
        if let Some(revision) = self.revisions.get_mut(place) {
            revision.text = None;
        }
    }
}

fn digest(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}
