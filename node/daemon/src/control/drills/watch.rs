//! Tracks the sessions that existed before a drill, and the reasons why any of them ended.

use crate::control::{everywhere, watch};
use crate::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::lock;
use tidegate_api::{SessionQuery, WatchLine};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Maximum number of sessions to track.
const SESSIONS_MAX: usize = 10_000;
/// Minimum age of a tracked session. Younger sessions may not have been replicated yet.
const AGE_MIN: &str = "1s";
/// Longest wait for the end event of a session that is no longer listed.
const END_EVENT_TIMEOUT: Duration = Duration::from_secs(3);
const END_EVENT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The IDs of the sessions that existed at the start of a drill, and their end reasons.
pub(super) struct WatchedSessions {
    pub(super) before: Vec<String>,
    ends: Arc<Mutex<BTreeMap<String, String>>>,
    listening: JoinHandle<()>,
}

impl WatchedSessions {
    /// Records up to `SESSIONS_MAX` existing sessions that are at least `AGE_MIN` old, and starts collecting
    /// their end reasons.
    pub(super) async fn open(node: &Arc<Node>) -> WatchedSessions {
        let mut lines = watch::listen(node).await;
        // The first line arrives once the subscription is active on all nodes that respond.
        drop(lines.next().await);
        let query = SessionQuery { min_duration: Some(AGE_MIN.to_owned()), ..SessionQuery::default() };
        let before =
            everywhere::some(node, &query, SESSIONS_MAX, |session| session.id).await.unwrap_or_default();
        let ends = Arc::new(Mutex::new(before.iter().map(|id| (id.clone(), String::new())).collect()));
        let noted: Arc<Mutex<BTreeMap<String, String>>> = ends.clone();
        let listening = tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next().await {
                let Ok(WatchLine::Ended(it)) = serde_json::from_slice(&line) else { continue };
                let (Some(id), Some(reason)) = (it.id, it.reason) else { continue };
                if let Some(noted) = lock(&noted).get_mut(&id) {
                    *noted = reason;
                }
            }
        });
        WatchedSessions { before, ends, listening }
    }

    /// Returns the reported end reason of each tracked session that has ended, by session ID.
    ///
    /// An expired session disappears from listings before its end event arrives. This function therefore
    /// waits, for a limited time, until every session that is missing from `listed` has a reason.
    pub(super) async fn end_reasons(&self, listed: &BTreeSet<String>) -> BTreeMap<String, String> {
        let is_event_pending =
            || lock(&self.ends).iter().any(|(id, reason)| reason.is_empty() && !listed.contains(id));
        // After a timeout, the sessions without a reason count as lost.
        let _ = timeout(END_EVENT_TIMEOUT, async {
            while is_event_pending() {
                sleep(END_EVENT_POLL_INTERVAL).await;
            }
        })
        .await;
        let ends = lock(&self.ends);
        ends.iter()
            .filter(|(_, cause)| !cause.is_empty())
            .map(|(id, cause)| (id.clone(), cause.clone()))
            .collect()
    }

    /// Returns the IDs of the current sessions on all nodes that respond, or an empty list if the query
    /// fails.
    pub(super) async fn now(&self, node: &Arc<Node>) -> Vec<String> {
        // Use no limit, so that new sessions cannot push the tracked ones out of the result.
        everywhere::some(node, &SessionQuery::default(), usize::MAX, |session| session.id)
            .await
            .unwrap_or_default()
    }
}

impl Drop for WatchedSessions {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn late_end_event_is_awaited() {
        let before = vec!["expired".to_owned(), "alive".to_owned()];
        let ends: Arc<Mutex<BTreeMap<_, _>>> =
            Arc::new(Mutex::new(before.iter().map(|id| (id.clone(), String::new())).collect()));
        let noted = ends.clone();
        // On this single-threaded runtime, the event arrives only if `end_reasons` waits.
        let listening = tokio::spawn(async move {
            lock(&noted).insert("expired".to_owned(), "timeout".to_owned());
        });
        let watched = WatchedSessions { before, ends, listening };
        let reasons = watched.end_reasons(&BTreeSet::from(["alive".to_owned()])).await;
        assert_eq!(reasons, BTreeMap::from([("expired".to_owned(), "timeout".to_owned())]));
    }
}
