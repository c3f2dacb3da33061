//! Tracks non-fatal problems in the daemon's environment. `status` shows each one until it is resolved.

use std::collections::BTreeMap;
use std::sync::Mutex;
use tidegate_health::condition::Condition;
use tidegate_util::lock;

/// A variant of [`Condition`] that takes a description.
type ProblemKind = fn(String) -> Condition;

/// The current problems, by code.
#[derive(Debug, Default)]
pub(crate) struct ProblemRegistry(Mutex<BTreeMap<&'static str, Condition>>);

impl ProblemRegistry {
    /// Records a problem, and logs it if it is new or has changed.
    pub(crate) fn report(&self, kind: ProblemKind, description: String) {
        let condition: Condition = kind(description.clone());
        if lock(&self.0).insert(condition.describe().code, condition.clone()) != Some(condition) {
            tracing::warn!("{description}");
        }
    }

    /// Clears a problem and logs the recovery.
    pub(crate) fn mark_resolved(&self, kind: ProblemKind) {
        if let Some(condition) = lock(&self.0).remove(kind(String::new()).describe().code) {
            tracing::info!("problem resolved (was: {})", condition.describe().message);
        }
    }

    /// Records the problems of one kind as one condition, or clears it if there are none.
    pub(crate) fn replace(&self, kind: ProblemKind, descriptions: &[String]) {
        match descriptions {
            [] => self.mark_resolved(kind),
            _ => self.report(kind, descriptions.join("; ")),
        }
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        lock(&self.0).values().cloned().collect()
    }
}
