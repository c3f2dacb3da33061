//! The history of policy revisions, and the selection of the active revision.

use super::command::ConfirmTimeout;
use super::history::PagedQueue;
use super::ids::NodeId;
use super::outcome::{Outcome, ProposalRefusal};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// The origin of a revision's text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RevisionSource {
    /// The first member's policy at the time the cluster was created.
    ClusterCreation,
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
    AwaitingConfirmation(ConfirmTimeout),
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
    pub text_size_bytes: u64,
    /// The user who requested the revision.
    pub requested_by: String,
    /// The node that received the request.
    pub via_node: NodeId,
    /// Time of the request by the clock of `via_node`, as Unix time in milliseconds.
    pub at_unix_ms: u64,
    pub source: RevisionSource,
    /// Commit-confirm state.
    pub state: RevisionState,
    /// Serialized after the rest of the cluster state, since format 8.
    #[serde(skip)]
    pub comment: Option<String>,
}

/// The retained policy revisions, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PolicyLog {
    revisions: PagedQueue<Revision>,
    newest_revision_number: u32,
    last_confirmed_revision_number: u32,
}

/// Audit metadata of a request for a new revision: the user, the receiving node and the time.
pub(super) struct RevisionAuditInfo<'a> {
    pub(super) user: &'a str,
    pub(super) via_node: NodeId,
    pub(super) at_unix_ms: u64,
}

impl PolicyLog {
    pub const COMMENT_CHARS_MAX: usize = 200;
    /// Maximum length of a policy, in bytes.
    pub const POLICY_BYTES_MAX: usize = tidegate_rules::CLUSTER_POLICY_BYTES_MAX;
    /// Number of revisions to retain. The last confirmed revision and its successors are never pruned.
    pub const REVISIONS_MAX: usize = 4_096;
    /// Number of most recent policy texts that are always retained, regardless of their size.
    pub const RETAINED_POLICY_TEXTS_MIN: usize = 8;
    /// Size budget for policy texts, in bytes. Texts older than the newest [`Self::RETAINED_POLICY_TEXTS_MIN`] are
    /// retained while the total fits this budget.
    pub const RETAINED_TEXTS_BUDGET_BYTES: u64 = 16 << 20;

    /// Returns the active revision according to the Raft log: the newest revision, or the last confirmed one
    /// if the newest has expired.
    ///
    /// A node without quorum reverts to [`PolicyLog::last_confirmed_revision`] on its own when the confirmation
    /// timeout expires.
    pub fn active_revision(&self) -> Option<&Revision> {
        match self.get(self.newest_revision_number) {
            Some(newest) if newest.state != RevisionState::Expired => Some(newest),
            _ => self.last_confirmed_revision(),
        }
    }

    /// Returns the last confirmed revision.
    pub fn last_confirmed_revision(&self) -> Option<&Revision> {
        self.get(self.last_confirmed_revision_number)
    }

    /// Returns the newest revision that has expired since the last confirmed one, or 0.
    pub fn rolled_back_revision(&self) -> u32 {
        let mut unconfirmed =
            self.iter().rev().take_while(|it| it.number > self.last_confirmed_revision_number);
        unconfirmed.find(|it| it.state == RevisionState::Expired).map_or(0, |it| it.number)
    }

    /// Returns the revision that is awaiting confirmation, if any, and its confirmation timeout.
    pub fn awaiting_confirmation(&self) -> Option<(&Revision, ConfirmTimeout)> {
        let newest = self.get(self.newest_revision_number)?;
        match newest.state {
            RevisionState::AwaitingConfirmation(confirm_timeout) => Some((newest, confirm_timeout)),
            _ => None,
        }
    }

    /// Returns the revision with the given number, or `None` if it does not exist or has been pruned.
    pub fn get(&self, number: u32) -> Option<&Revision> {
        let first = self.revisions.front()?.number;
        self.revisions.get(number.checked_sub(first)? as usize)
    }

    /// Iterates over the retained revisions, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Revision> {
        self.revisions.iter()
    }

    fn get_mut(&mut self, number: u32) -> Option<&mut Revision> {
        let first = self.revisions.front()?.number;
        self.revisions.get_mut(number.checked_sub(first)? as usize)
    }

    fn active_revision_number(&self) -> u32 {
        self.active_revision().map_or(0, |r| r.number)
    }

    pub(super) fn add_initial_revision(&mut self, text: Arc<str>, user: &str, at_unix_ms: u64) {
        self.add_revision(
            text,
            RevisionSource::ClusterCreation,
            None,
            &RevisionAuditInfo { user, via_node: NodeId(1), at_unix_ms },
        );
    }

    pub(super) fn set_comment(&mut self, revision: u32, comment: &str) {
        if let Some(revision) = self.get_mut(revision) {
            revision.comment = Some(comment.chars().take(Self::COMMENT_CHARS_MAX).collect());
        }
    }

    /// Returns each comment with the number of its revision.
    pub(super) fn comments(&self) -> Vec<(u32, &str)> {
        self.revisions.iter().filter_map(|it| Some((it.number, it.comment.as_deref()?))).collect()
    }

    pub(super) fn apply_new_policy(
        &mut self,
        base: u32,
        text: &Arc<str>,
        confirm_timeout: Option<ConfirmTimeout>,
        requester: &RevisionAuditInfo<'_>,
    ) -> Outcome {
        if text.len() > Self::POLICY_BYTES_MAX {
            return Outcome::Refused(ProposalRefusal::PolicyTooLarge {
                bytes: text.len(),
                limit: Self::POLICY_BYTES_MAX,
            });
        }
        let active_number = self.active_revision_number();
        let is_unchanged = self.active_revision().is_some_and(|r| r.sha256 == text_sha256(text));
        if is_unchanged {
            return Outcome::ActiveRevision { number: active_number, unchanged: true };
        }
        if base != active_number {
            return Outcome::Refused(ProposalRefusal::RevisionConflict {
                base_revision: base,
                active_revision: active_number,
            });
        }
        self.add_revision(text.clone(), RevisionSource::Apply, confirm_timeout, requester)
    }

    pub(super) fn rollback(
        &mut self,
        base: u32,
        to: u32,
        confirm_timeout: Option<ConfirmTimeout>,
        requester: &RevisionAuditInfo<'_>,
    ) -> Outcome {
        let Some(text) = self.get(to).and_then(|r| r.text.clone()) else {
            return Outcome::Refused(ProposalRefusal::NoSuchRevision(to));
        };
        let active_number = self.active_revision_number();
        if base != active_number {
            return Outcome::Refused(ProposalRefusal::RevisionConflict {
                base_revision: base,
                active_revision: active_number,
            });
        }
        if self.active_revision().is_some_and(|r| r.sha256 == text_sha256(&text)) {
            return Outcome::ActiveRevision { number: active_number, unchanged: true };
        }
        self.add_revision(text, RevisionSource::Rollback(to), confirm_timeout, requester)
    }

    pub(super) fn confirm(&mut self, revision: u32) -> Outcome {
        let newest = self.newest_revision_number;
        match self.get_mut(revision) {
            None => Outcome::Refused(ProposalRefusal::NoSuchRevision(revision)),
            Some(r) => match r.state {
                RevisionState::AwaitingConfirmation(_) if revision == newest => {
                    r.state = RevisionState::Confirmed;
                    self.last_confirmed_revision_number = revision;
                    self.prune_revisions_and_texts();
                    Outcome::ActiveRevision { number: revision, unchanged: false }
                }
                // Confirmation is idempotent.
                RevisionState::Confirmed if revision == newest => {
                    Outcome::ActiveRevision { number: revision, unchanged: true }
                }
                RevisionState::Expired => Outcome::Refused(ProposalRefusal::ConfirmTimeoutExpired(revision)),
                _ => Outcome::Refused(ProposalRefusal::NotAwaitingConfirmation(revision)),
            },
        }
    }

    pub(super) fn expire_unconfirmed(&mut self, revision: u32) -> Outcome {
        let newest = self.newest_revision_number;
        match self.get_mut(revision).filter(|_| revision == newest) {
            Some(r) if matches!(r.state, RevisionState::AwaitingConfirmation(_)) => {
                r.state = RevisionState::Expired;
                Outcome::ActiveRevision { number: self.last_confirmed_revision_number, unchanged: false }
            }
            _ => Outcome::Refused(ProposalRefusal::NotAwaitingConfirmation(revision)),
        }
    }

    /// Records the time left to confirm `revision`. The remaining time can only decrease.
    pub(super) fn record_confirm_time_left(&mut self, revision: u32, left_ms: u64) -> Outcome {
        let newest = self.newest_revision_number;
        match self.get_mut(revision).filter(|_| revision == newest).map(|r| &mut r.state) {
            Some(RevisionState::AwaitingConfirmation(confirm_timeout)) => {
                confirm_timeout.remaining_ms = confirm_timeout.remaining_ms.min(left_ms);
                Outcome::Done
            }
            _ => Outcome::Refused(ProposalRefusal::NotAwaitingConfirmation(revision)),
        }
    }

    fn add_revision(
        &mut self,
        text: Arc<str>,
        source: RevisionSource,
        confirm_timeout: Option<ConfirmTimeout>,
        requester: &RevisionAuditInfo<'_>,
    ) -> Outcome {
        if let Some(last) = self.get_mut(self.newest_revision_number)
            && matches!(last.state, RevisionState::AwaitingConfirmation(_))
        {
            last.state = RevisionState::Replaced;
        }
        self.newest_revision_number += 1;
        self.revisions.push_back(Revision {
            number: self.newest_revision_number,
            sha256: text_sha256(&text),
            comment: None,
            text_size_bytes: text.len() as u64,
            text: Some(text),
            requested_by: requester.user.to_owned(),
            via_node: requester.via_node,
            at_unix_ms: requester.at_unix_ms,
            source,
            state: confirm_timeout.map_or(RevisionState::Confirmed, RevisionState::AwaitingConfirmation),
        });
        if confirm_timeout.is_none() {
            self.last_confirmed_revision_number = self.newest_revision_number;
        }
        self.prune_revisions_and_texts();
        Outcome::ActiveRevision { number: self.newest_revision_number, unchanged: false }
    }

    /// Prunes old revisions and texts. Always retains the active revision, the last confirmed revision and
    /// the newest texts.
    fn prune_revisions_and_texts(&mut self) {
        while self.revisions.len() > Self::REVISIONS_MAX
            && self.revisions.front().is_some_and(|r| r.number != self.last_confirmed_revision_number)
        {
            // Free the text now, because it may be large. The entry itself stays allocated until its
            // `History` page is dropped.
            self.drop_text(0);
            self.revisions.drop_front();
        }
        let (confirmed, mut kept, mut bytes) = (self.last_confirmed_revision_number, 0, 0);
        let mut too_old = Vec::new();
        for (index, revision) in self.revisions.iter().enumerate().rev() {
            if revision.text.is_none() {
                continue;
            }
            kept += 1;
            bytes += revision.text_size_bytes;
            if kept > Self::RETAINED_POLICY_TEXTS_MIN
                && bytes > Self::RETAINED_TEXTS_BUDGET_BYTES
                && revision.number != confirmed
            {
                too_old.push(index);
            }
        }
        too_old.into_iter().for_each(|index| self.drop_text(index));
    }

    fn drop_text(&mut self, index: usize) {
        if let Some(revision) = self.revisions.get_mut(index) {
            revision.text = None;
        }
    }
}

fn text_sha256(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}
