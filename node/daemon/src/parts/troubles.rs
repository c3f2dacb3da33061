//! What is missing around the daemon though it forwards without it: `status` names it for as long as that lasts.

use std::collections::BTreeMap;
use std::sync::Mutex;
use tidegate_api::lock;

/// What is missing now, by what it is about.
#[derive(Debug, Default)]
pub(crate) struct Troubles(Mutex<BTreeMap<&'static str, String>>);

impl Troubles {
    /// Something is missing, with the reason. The log says so once.
    pub(crate) fn note(&self, about: &'static str, why: String) {
        let mut all = lock(&self.0);
        if all.get(about) != Some(&why) {
            tracing::warn!("{why}");
            all.insert(about, why);
        }
    }

    /// It is there again.
    pub(crate) fn end(&self, about: &'static str) {
        if let Some(why) = lock(&self.0).remove(about) {
            tracing::info!("problem resolved (was: {why})");
        }
    }

    /// All reasons.
    pub(crate) fn now(&self) -> Vec<String> {
        lock(&self.0).values().cloned().collect()
    }
}
