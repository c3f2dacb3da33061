//! Tracks non-fatal problems in the daemon's environment. `status` shows each one until it is resolved.

use std::collections::BTreeMap;
use std::sync::Mutex;
use tidegate_api::lock;

/// Descriptions of the current problems, by topic.
#[derive(Debug, Default)]
pub(crate) struct Troubles(Mutex<BTreeMap<&'static str, String>>);

impl Troubles {
    /// Records a problem, and logs it if it is new or has changed.
    pub(crate) fn note(&self, about: &'static str, why: String) {
        let mut all = lock(&self.0);
        if all.get(about) != Some(&why) {
            tracing::warn!("{why}");
            all.insert(about, why);
        }
    }

    /// Clears a problem and logs the recovery.
    pub(crate) fn end(&self, about: &'static str) {
        if let Some(why) = lock(&self.0).remove(about) {
            tracing::info!("problem resolved (was: {why})");
        }
    }

    /// Returns the descriptions of all current problems.
    pub(crate) fn now(&self) -> Vec<String> {
        lock(&self.0).values().cloned().collect()
    }
}
