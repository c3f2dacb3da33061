//! Keeps the history of the rules' tables across restarts, so that a node notices a rule that a reboot has lost.

use std::path::{Path, PathBuf};
use tidegate_health::routes::RuleRoute;
use tidegate_util::files::write_state_file;
use tokio::task::JoinHandle;

pub(super) struct RuleRoutesFile {
    path: PathBuf,
    /// The routes that were read or last written.
    pub(super) routes: Vec<RuleRoute>,
    write: Option<JoinHandle<()>>,
}

impl RuleRoutesFile {
    /// A missing or damaged file has no routes.
    pub(super) fn load(directory: &Path) -> RuleRoutesFile {
        let path: PathBuf = directory.join("rule-routes.json");
        let routes = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        RuleRoutesFile { path, routes: routes.unwrap_or_default(), write: None }
    }

    /// Writes changed routes in the background, because a slow disk must not delay a failover.
    pub(super) fn update(&mut self, routes: Vec<RuleRoute>) {
        if routes == self.routes || self.write.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let (path, bytes) = (self.path.clone(), serde_json::to_vec(&routes).unwrap_or_default());
        self.routes = routes;
        self.write = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = write_state_file(&path, &bytes) {
                tracing::warn!(
                    "cannot save {}: {error}; a rule that a reboot loses may go unnoticed",
                    path.display()
                );
            }
        }));
    }
}
