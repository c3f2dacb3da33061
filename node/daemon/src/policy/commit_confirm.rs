//! Commit-confirm on a standalone node: the previous policy is restored unless the new one is confirmed in
//! time. A cluster keeps this state in Raft instead.

use crate::policy::ActivePolicy;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_util::lock;

/// The revision that is awaiting confirmation, if any.
#[derive(Debug, Default)]
pub(crate) struct CommitConfirm(Mutex<Option<UnconfirmedRevision>>);

#[derive(Debug)]
struct UnconfirmedRevision {
    revision: u32,
    /// The rollback target: the last policy that was confirmed or needed no confirmation.
    rollback_target: Arc<ActivePolicy>,
    deadline: Instant,
}

impl CommitConfirm {
    /// Records that a revision became active and must be confirmed within `confirm_timeout`, or is final if
    /// that is `None`. Returns true if a rollback is now pending, which requires an earlier policy.
    pub(crate) fn record_activation_and_arm_rollback(
        &self,
        revision: u32,
        previous: Option<Arc<ActivePolicy>>,
        confirm_timeout: Option<Duration>,
    ) -> bool {
        let mut state = lock(&self.0);
        let confirmed = state.take().map(|unconfirmed| unconfirmed.rollback_target).or(previous);
        *state = confirm_timeout.zip(confirmed).map(|(confirm_timeout, rollback_target)| {
            UnconfirmedRevision { revision, rollback_target, deadline: Instant::now() + confirm_timeout }
        });
        state.is_some()
    }

    /// Returns the rollback target if `revision`, or any revision if it is `None`, is awaiting confirmation.
    pub(crate) fn rollback_target(&self, revision: Option<u32>) -> Option<Arc<ActivePolicy>> {
        let state = lock(&self.0);
        let pending = state.as_ref().filter(|it| revision.is_none_or(|revision| revision == it.revision));
        pending.map(|unconfirmed| unconfirmed.rollback_target.clone())
    }

    /// Ends the wait for confirmation of `revision`, or of any revision if it is `None`. Returns the rollback
    /// target if there was a match.
    pub(crate) fn take_rollback_target(&self, revision: Option<u32>) -> Option<Arc<ActivePolicy>> {
        let mut state = lock(&self.0);
        let ended =
            state.take_if(|unconfirmed| revision.is_none_or(|revision| revision == unconfirmed.revision));
        ended.map(|unconfirmed| unconfirmed.rollback_target)
    }

    /// Returns a notice for the operator if a revision is awaiting confirmation.
    pub(crate) fn awaiting_confirmation_notice(&self) -> Option<String> {
        let state = lock(&self.0);
        let UnconfirmedRevision { revision, deadline, .. } = state.as_ref()?;
        let remaining_s = deadline.saturating_duration_since(Instant::now()).as_secs();
        Some(format!(
            "policy revision {revision} is awaiting confirmation: run `tidegate policy confirm` within \
             {remaining_s} s, or it will be rolled back"
        ))
    }
}
