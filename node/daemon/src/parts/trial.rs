//! A policy on trial on a node in no cluster: without a word in time the one before it comes back. A cluster agrees on its trials.

use crate::parts::policy::PolicyInForce;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_api::lock;

/// The trial, if there is one.
#[derive(Debug, Default)]
pub(crate) struct Trial(Mutex<Option<OnTrial>>);

#[derive(Debug)]
struct OnTrial {
    revision: u32,
    /// The last one that needed no word, or had it.
    before: Arc<PolicyInForce>,
    ends: Instant,
}

impl Trial {
    /// A policy came in force: on trial for that long, or for good. Returns whether there is one to fall back to.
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

    /// Ends the trial of that revision, or of any. Returns what was in force before it.
    pub(crate) fn end(&self, revision: Option<u32>) -> Option<Arc<PolicyInForce>> {
        let mut now = lock(&self.0);
        let ended = now.take_if(|trial| revision.is_none_or(|revision| revision == trial.revision));
        ended.map(|trial| trial.before)
    }

    /// What an operator should know of it.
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
