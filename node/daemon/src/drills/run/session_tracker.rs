//! Tracks the sessions that existed before a drill, and the reasons why any of them ended.

use crate::commands::sessions::{cluster_wide, watch};
use crate::node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::{SessionDetails, SessionQuery, WatchLine};
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::{EndReason, State};
use tidegate_dataplane::time::Now;
use tidegate_util::lock;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of sessions to track.
const MAX_TRACKED_SESSIONS: usize = 10_000;
/// Minimum age of a tracked session. Younger sessions may not have been replicated yet.
const MIN_TRACKED_SESSION_AGE: &str = "1s";
/// Longest wait for the end event of a session that is no longer listed.
const SESSION_END_EVENT_TIMEOUT: Duration = Duration::from_secs(3);
const SESSION_END_EVENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const TOMBSTONE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the time that one search for tombstones takes from forwarding.
const TOMBSTONES_PER_CALL: usize = 1_000;
/// An open session with a more recent packet is in use.
const IN_USE_IDLE_S: f64 = 1.0;

/// The IDs of the sessions that existed at the start of a drill, and their end reasons.
pub(super) struct SessionTracker {
    pub(super) initial_session_ids: Vec<String>,
    /// When the sessions that were not in use would time out.
    expiry_by_id: BTreeMap<String, Instant>,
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
        let with_expiry = |session: SessionDetails| (expected_expiry(&session), session.id);
        let sessions = cluster_wide::collect_sessions(node, &query, MAX_TRACKED_SESSIONS, with_expiry)
            .await
            .unwrap_or_default();
        let initial_session_ids: Vec<String> = sessions.iter().map(|(_, id)| id.clone()).collect();
        let expiry_by_id = sessions.into_iter().filter_map(|(expiry, id)| Some((id, expiry?))).collect();
        let end_reasons_by_id =
            Arc::new(Mutex::new(initial_session_ids.iter().map(|id| (id.clone(), String::new())).collect()));
        let shared_reasons: Arc<Mutex<BTreeMap<String, String>>> = end_reasons_by_id.clone();
        let tombstones = poll_tombstones(node.clone(), end_reasons_by_id.clone());
        let events = async move {
            while let Ok(Some(line)) = lines.next_line().await {
                let Ok(WatchLine::Ended(flow)) = serde_json::from_slice(&line) else { continue };
                let (Some(id), Some(reason)) = (flow.session_id, flow.end_reason) else { continue };
                if let Some(entry) = lock(&shared_reasons).get_mut(&id) {
                    *entry = reason;
                }
            }
        };
        let end_event_listener_task = tokio::spawn(async { _ = tokio::join!(events, tombstones) });
        SessionTracker { initial_session_ids, expiry_by_id, end_reasons_by_id, end_event_listener_task }
    }

    /// Returns the reported end reason of each tracked session that has ended, by session ID.
    ///
    /// An expired session disappears from listings before its end event arrives. This function therefore
    /// waits, for a limited time, until every session that is missing from `listed` has a reason. An unused session
    /// whose timeout had passed at `listed_at` needs none.
    pub(super) async fn wait_for_end_reasons(
        &self,
        listed: &BTreeSet<String>,
        listed_at: Instant,
    ) -> BTreeMap<String, String> {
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
        let expired = self.expiry_by_id.iter().filter(|(_, at)| **at <= listed_at);
        let mut reasons: BTreeMap<String, String> =
            expired.map(|(id, _)| (id.clone(), EndReason::Aged.into_str().to_owned())).collect();
        reasons.extend(reasons_by_id.clone().into_iter().filter(|(_, cause)| !cause.is_empty()));
        reasons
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

/// Returns `None` for a session that is in use or has no timeout.
fn expected_expiry(session: &SessionDetails) -> Option<Instant> {
    let is_closing: bool = State::ALL.into_iter().any(|it| it.is_closing() && it.into_str() == session.state);
    let remaining_s: f64 = session.remaining_s.filter(|_| is_closing || session.idle_s >= IN_USE_IDLE_S)?;
    Instant::now().checked_add(Duration::try_from_secs_f64(remaining_s).ok()?)
}

/// A node that the drill kills or isolates sends no events, but its deletions reach this node. Never returns.
async fn poll_tombstones(node: Arc<Node>, reasons: Arc<Mutex<BTreeMap<String, String>>>) {
    loop {
        sleep(TOMBSTONE_POLL_INTERVAL).await;
        let pending: Vec<SessionId> = lock(&reasons)
            .iter()
            .filter(|(_, it)| it.is_empty())
            .filter_map(|(id, _)| id.parse().ok())
            .collect();
        for ids in pending.chunks(TOMBSTONES_PER_CALL) {
            let ids: Arc<[SessionId]> = ids.into();
            let search = move |engine: &mut Engine, now: Now| -> Vec<(SessionId, EndReason)> {
                ids.iter()
                    .filter_map(|id| Some((*id, engine.shard_state.inspector().end_reason_of(*id, now)?)))
                    .collect()
            };
            let found = node.core.workers.run_on_all(search).await.0.into_iter().flat_map(|(_, found)| found);
            lock(&reasons).extend(found.map(|(id, reason)| (id.to_string(), reason.into_str().to_owned())));
        }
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
    async fn session_is_explained_by_late_event_or_by_its_timeout() {
        let initial_session_ids = ["expired", "alive", "idle", "lost"].map(String::from).to_vec();
        let now = Instant::now();
        let expiry_by_id = [("idle".into(), now), ("lost".into(), now + Duration::from_secs(1))].into();
        let end_reasons_by_id: Arc<Mutex<BTreeMap<_, _>>> =
            Arc::new(Mutex::new(initial_session_ids.iter().map(|id| (id.clone(), String::new())).collect()));
        let shared_reasons = end_reasons_by_id.clone();
        // On this single-threaded runtime, the event arrives only if `wait_for_end_reasons` waits.
        let end_event_listener_task = tokio::spawn(async move {
            lock(&shared_reasons).insert("expired".to_owned(), "timeout".to_owned());
        });
        let tracker =
            SessionTracker { initial_session_ids, expiry_by_id, end_reasons_by_id, end_event_listener_task };
        let reasons = tracker.wait_for_end_reasons(&BTreeSet::from(["alive".to_owned()]), now).await;
        assert_eq!(
            reasons,
            BTreeMap::from([
                ("expired".to_owned(), "timeout".to_owned()),
                ("idle".into(), EndReason::Aged.into_str().into())
            ])
        );
    }
}
