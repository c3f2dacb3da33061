//! Commit-confirm on a standalone node: the previous policy is restored unless the new one is confirmed in
//! time. A cluster keeps this state in Raft instead.

use crate::parts::policy::PolicyInForce;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_api::lock;

/// The revision that is awaiting confirmation, if any.
#[derive(Debug, Default)]
pub(crate) struct Trial(Mutex<Option<OnTrial>>);

#[derive(Debug)]
struct OnTrial {
    revision: u32,
    /// The rollback target: the last policy that was confirmed or needed no confirmation.
    before: Arc<PolicyInForce>,
    ends: Instant,
}

impl Trial {
    /// Records that a revision became active and must be confirmed `within` the given time, or is final if
    /// that is `None`. Returns true if a rollback is now pending, which requires an earlier policy.
    pub(crate) fn begin(
        &self,
        revision: u32,
        before: Option<Arc<PolicyInForce>>,
        within: Option<Duration>,
    ) -> bool {
        let mut now = lock(&self.0);
        let confirmed = now.take().map(|trial| trial.before).or(before);
        *now = within.zip(confirmed).map(|(within, before)| OnTrial {
            revision,
            before,
            ends: Instant::now() + within,
        });
        now.is_some()
    }

    /// Ends the wait for confirmation of `revision`, or of any revision if it is `None`. Returns the rollback
    /// target if there was a match.
    pub(crate) fn end(&self, revision: Option<u32>) -> Option<Arc<PolicyInForce>> {
        let mut now = lock(&self.0);
        let ended = now.take_if(|trial| revision.is_none_or(|revision| revision == trial.revision));
        ended.map(|trial| trial.before)
    }

    /// Returns a notice for the operator if a revision is awaiting confirmation.
    pub(crate) fn note(&self) -> Option<String> {
        let now = lock(&self.0);
        let OnTrial { revision, ends, .. } = now.as_ref()?;
        let left = ends.saturating_duration_since(Instant::now()).as_secs();
        Some(format!(
            "policy revision {revision} is awaiting confirmation: run `tidegate policy confirm` within \
             {left} s, or it will be rolled back"
        ))
    }
}
