//! Tracks the sessions that existed before a drill, and the reasons why any of them ended.

use crate::control::sessions::{cluster_wide, watch};
use crate::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::{SessionQuery, WatchLine};
use tidegate_util::lock;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Maximum number of sessions to track.
const MAX_TRACKED_SESSIONS: usize = 10_000;
/// Minimum age of a tracked session. Younger sessions may not have been replicated yet.
const MIN_TRACKED_SESSION_AGE: &str = "1s";
/// Longest wait for the end event of a session that is no longer listed.
const SESSION_END_EVENT_TIMEOUT: Duration = Duration::from_secs(3);
const SESSION_END_EVENT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The IDs of the sessions that existed at the start of a drill, and their end reasons.
pub(super) struct SessionTracker {
    pub(super) initial_session_ids: Vec<String>,
    end_reasons_by_id: Arc<Mutex<BTreeMap<String, String>>>,
    end_event_listener_task: JoinHandle<()>,
}

impl SessionTracker {
    /// Records up to `MAX_TRACKED_SESSIONS` existing sessions that are at least `MIN_TRACKED_SESSION_AGE` old, and starts collecting
    /// their end reasons.
    pub(super) async fn start(node: &Arc<Node>) -> SessionTracker {
        let mut lines = watch::subscribe_all_nodes(node).await;
        // The first line arrives once the subscription is active on all nodes that respond.
        drop(lines.next_line().await);
        let query = SessionQuery {
            min_duration: Some(MIN_TRACKED_SESSION_AGE.to_owned()),
            ..SessionQuery::default()
        };
        let initial_session_ids =
            cluster_wide::collect_sessions(node, &query, MAX_TRACKED_SESSIONS, |session| session.id)
                .await
                .unwrap_or_default();
        let end_reasons_by_id =
            Arc::new(Mutex::new(initial_session_ids.iter().map(|id| (id.clone(), String::new())).collect()));
        let shared_reasons: Arc<Mutex<BTreeMap<String, String>>> = end_reasons_by_id.clone();
        let end_event_listener_task = tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                let Ok(WatchLine::Ended(flow)) = serde_json::from_slice(&line) else { continue };
                let (Some(id), Some(reason)) = (flow.session_id, flow.end_reason) else { continue };
                if let Some(entry) = lock(&shared_reasons).get_mut(&id) {
                    *entry = reason;
                }
            }
        });
        SessionTracker { initial_session_ids, end_reasons_by_id, end_event_listener_task }
    }

    /// Returns the reported end reason of each tracked session that has ended, by session ID.
    ///
    /// An expired session disappears from listings before its end event arrives. This function therefore
    /// waits, for a limited time, until every session that is missing from `listed` has a reason.
    pub(super) async fn wait_for_end_reasons(&self, listed: &BTreeSet<String>) -> BTreeMap<String, String> {
        let is_event_pending = || {
            lock(&self.end_reasons_by_id).iter().any(|(id, reason)| reason.is_empty() && !listed.contains(id))
        };
        // After a timeout, the sessions without a reason count as lost.
        let _ = timeout(SESSION_END_EVENT_TIMEOUT, async {
            while is_event_pending() {
                sleep(SESSION_END_EVENT_POLL_INTERVAL).await;
            }
        })
        .await;
        let reasons_by_id = lock(&self.end_reasons_by_id);
        reasons_by_id
            .iter()
            .filter(|(_, cause)| !cause.is_empty())
            .map(|(id, cause)| (id.clone(), cause.clone()))
            .collect()
    }

    /// Returns the IDs of the current sessions on all nodes that respond, or an empty list if the query
    /// fails.
    pub(super) async fn list_current_session_ids(&self, node: &Arc<Node>) -> Vec<String> {
        // Use no limit, so that new sessions cannot push the tracked ones out of the result.
        cluster_wide::collect_sessions(node, &SessionQuery::default(), usize::MAX, |session| session.id)
            .await
            .unwrap_or_default()
    }
}

impl Drop for SessionTracker {
    fn drop(&mut self) {
        self.end_event_listener_task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn late_end_event_is_awaited() {
        let initial_session_ids = vec!["expired".to_owned(), "alive".to_owned()];
        let end_reasons_by_id: Arc<Mutex<BTreeMap<_, _>>> =
            Arc::new(Mutex::new(initial_session_ids.iter().map(|id| (id.clone(), String::new())).collect()));
        let shared_reasons = end_reasons_by_id.clone();
        // On this single-threaded runtime, the event arrives only if `wait_for_end_reasons` waits.
        let end_event_listener_task = tokio::spawn(async move {
            lock(&shared_reasons).insert("expired".to_owned(), "timeout".to_owned());
        });
        let tracker = SessionTracker { initial_session_ids, end_reasons_by_id, end_event_listener_task };
        let reasons = tracker.wait_for_end_reasons(&BTreeSet::from(["alive".to_owned()])).await;
        assert_eq!(reasons, BTreeMap::from([("expired".to_owned(), "timeout".to_owned())]));
    }
}
