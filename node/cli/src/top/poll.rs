//! Polls the daemon for table occupancy and the top sessions, and subscribes to events.
//!
//! Each query runs independently of the others. A session query is followed by a pause at least as long as
//! the query took, so that `top` does not keep a large table under constant scan. Only data that a screen
//! shows is requested.

use super::event::TopEvent;
use super::hosts::SessionGroupingAndSort;
use super::state::{TopSessions, TopUpdate, merge_unanswered_nodes_and_workers};
use crate::TopOrder;
use std::collections::BTreeSet;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::request;
use tidegate_api::{
    ClusterOccupancy, EventLine, GroupList, HostsQuery, SessionListEnd, SessionListLine, SessionQuery,
    TopHosts, WatchLine,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

/// Timeout for the occupancy and group queries, which normally return immediately.
const STATUS_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for session queries. Sorting a large table is slow.
const SESSION_QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum period over which the daemon counts refused connection attempts in the first top hosts query after
/// the view changes, so that the new view appears quickly.
const INITIAL_REFUSAL_SAMPLE_PERIOD_MAX: Duration = Duration::from_millis(500);
/// Maximum number of rows to request for the top hosts view.
const HOST_ROWS_MAX: u16 = 1_000;
/// Minimum number of sessions to fetch as candidates for sorting by rate. The daemon does not track rates.
const RATE_SORT_CANDIDATES_MIN: u16 = 100;
/// When sorting by rate, sessions younger than this are fetched in an additional query, because a new session
/// can have a high rate but still a low byte count.
const YOUNG_SESSION_QUERY_MAX_AGE: &str = "10m";
/// Maximum number of session events to read per refresh interval. Above this, the subscription is dropped for
/// `EVENT_BACKOFF_IN_REFRESH_INTERVALS` intervals, because more events would be unreadable and only add load.
const SESSION_EVENTS_PER_REFRESH_MAX: u32 = 50;
const EVENT_BACKOFF_IN_REFRESH_INTERVALS: u32 = 5;
/// Delay before resubscribing to cluster events after the daemon disconnects. The last `EVENT_DEDUP_CACHE_CAPACITY` events
/// are remembered to suppress duplicates.
const CLUSTER_EVENT_RESUBSCRIBE_DELAY: Duration = Duration::from_secs(10);
const EVENT_DEDUP_CACHE_CAPACITY: usize = 1_000;

/// The filter, order and number of the sessions to fetch.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct SessionSelection {
    pub(super) filter: SessionQuery,
    pub(super) sort_order: TopOrder,
    pub(super) max_sessions: u16,
    /// If set, sessions are aggregated by host, rule or port, as this view specifies, instead of being listed
    /// individually.
    pub(super) hosts_view: Option<SessionGroupingAndSort>,
}

impl SessionSelection {
    /// Returns the daemon queries that fetch these sessions.
    fn queries(&self) -> Vec<SessionQuery> {
        let sorted_query = |sort: &str, count: u16| SessionQuery {
            sort: Some(sort.to_owned()),
            limit: Some(count.into()),
            ..self.filter.clone()
        };
        match self.sort_order {
            TopOrder::Bytes => vec![sorted_query("bytes:desc", self.max_sessions)],
            TopOrder::Duration => vec![sorted_query("duration:desc", self.max_sessions)],
            TopOrder::Remaining => vec![sorted_query("remaining", self.max_sessions)],
            TopOrder::Rate => {
                let largest = sorted_query("bytes:desc", self.max_sessions.max(RATE_SORT_CANDIDATES_MIN));
                let young = SessionQuery {
                    max_duration: Some(YOUNG_SESSION_QUERY_MAX_AGE.to_owned()),
                    ..largest.clone()
                };
                // If the user set a maximum duration, the query for young sessions must not override it.
                if self.filter.max_duration.is_none() { vec![largest, young] } else { vec![largest] }
            }
        }
    }
}

/// Fetches the occupancy of the session tables. This query is cheap for the daemon.
pub(super) async fn fetch_occupancy(client: &ControlClient) -> Result<ClusterOccupancy, CommandFailure> {
    let response = timeout(STATUS_QUERY_TIMEOUT, client.get(request::Occupancy)).await;
    response.unwrap_or_else(|_| Err(timeout_error(STATUS_QUERY_TIMEOUT)))
}

/// Fetches the redundancy groups. Returns `None` on any failure. If the daemon is unreachable, the occupancy
/// query reports that.
pub(super) async fn fetch_groups(client: &ControlClient) -> Option<GroupList> {
    timeout(STATUS_QUERY_TIMEOUT, client.get(request::Groups)).await.ok()?.ok()
}

fn timeout_error(time_limit: Duration) -> CommandFailure {
    CommandFailure::new(
        Exit::Unreachable,
        format!("the daemon did not respond within {} s", time_limit.as_secs()),
    )
}

/// Fetches the selected sessions, merging the results of all queries without duplicates.
pub(super) async fn fetch_sessions(
    client: &ControlClient,
    selection: &SessionSelection,
) -> Result<TopSessions, CommandFailure> {
    let fetch = async {
        let mut merged = TopSessions::default();
        let mut seen_ids = BTreeSet::new();
        for (index, query) in selection.queries().iter().enumerate() {
            let (sessions, end) = read_session_list(client, query).await?;
            merged.sessions.extend(sessions.into_iter().filter(|s| seen_ids.insert(s.id.clone())));
            if index == 0 {
                merged.sessions_matching_filter = end.matching_sessions.unwrap_or(end.listed_sessions);
            }
            merged
                .unanswered_nodes
                .extend(merge_unanswered_nodes_and_workers(&end.unanswered_nodes, &end.unanswered_workers));
        }
        Ok(merged)
    };
    timeout(SESSION_QUERY_TIMEOUT, fetch).await.unwrap_or_else(|_| Err(timeout_error(SESSION_QUERY_TIMEOUT)))
}

/// Fetches the top hosts. The daemon counts refused connection attempts for `sample_period` before it
/// responds.
pub(super) async fn fetch_hosts(
    client: &ControlClient,
    selection: &SessionSelection,
    SessionGroupingAndSort { group_by, sort_by }: SessionGroupingAndSort,
    sample_period: Duration,
) -> Result<TopHosts, CommandFailure> {
    let (limit, sample_period_ms) =
        (selection.max_sessions.min(HOST_ROWS_MAX), sample_period.as_millis() as u64);
    let query = HostsQuery { group_by, sort_by, limit, sample_period_ms, filter: selection.filter.clone() };
    let time_limit = SESSION_QUERY_TIMEOUT + sample_period;
    timeout(time_limit, client.query(request::TopHosts, &query))
        .await
        .unwrap_or_else(|_| Err(timeout_error(time_limit)))
}

async fn read_session_list(
    client: &ControlClient,
    query: &SessionQuery,
) -> Result<(Vec<tidegate_api::SessionDetails>, SessionListEnd), CommandFailure> {
    let mut lines = client.open_stream(request::Sessions, query).await?;
    let mut sessions = Vec::new();
    while let Some(line) = lines.next_value().await? {
        match line {
            SessionListLine::Session(session) => sessions.push(*session),
            SessionListLine::End(end) => return Ok((sessions, end)),
        }
    }
    Err(CommandFailure::error("the daemon's response was truncated"))
}

/// Runs all polling loops and subscriptions until the receiver of `updates` is dropped.
pub(super) async fn run_pollers(
    client: &ControlClient,
    interval: Duration,
    selection: watch::Receiver<SessionSelection>,
    started_at: Instant,
    updates: mpsc::Sender<TopUpdate>,
) {
    let filter = selection.borrow().filter.clone();
    tokio::join!(
        poll_occupancy_and_groups(client, interval, &updates),
        poll_sessions_or_hosts(client, interval, selection, started_at, &updates),
        forward_session_events(client, interval, &filter, &updates),
        forward_cluster_events(client, &updates),
    );
}

async fn poll_occupancy_and_groups(
    client: &ControlClient,
    interval: Duration,
    updates: &mpsc::Sender<TopUpdate>,
) {
    loop {
        sleep(interval).await;
        if let Some(groups) = fetch_groups(client).await
            && updates.send(TopUpdate::Groups(groups)).await.is_err()
        {
            return;
        }
        let response = fetch_occupancy(client).await.map_err(|e| e.message);
        if updates.send(TopUpdate::Occupancy(response)).await.is_err() {
            return;
        }
    }
}

async fn poll_sessions_or_hosts(
    client: &ControlClient,
    interval: Duration,
    mut selection: watch::Receiver<SessionSelection>,
    started_at: Instant,
    updates: &mpsc::Sender<TopUpdate>,
) {
    let (mut last_query_time, mut selection_changed) = (Duration::ZERO, false);
    loop {
        let current = selection.borrow_and_update().clone();
        let poll_once = async {
            let Some(view) = current.hosts_view else {
                sleep(if selection_changed { Duration::ZERO } else { interval.max(last_query_time) }).await;
                let query_start = started_at.elapsed();
                let response = fetch_sessions(client, &current).await.map_err(|e| e.message);
                return (started_at.elapsed() - query_start, TopUpdate::Sessions(query_start, response));
            };
            // Do not sleep for the refresh interval here: the top hosts query itself lasts that long, while
            // the daemon counts refused connection attempts.
            sleep(if selection_changed { Duration::ZERO } else { last_query_time }).await;
            let (query_start, sample_period) = (
                Instant::now(),
                if selection_changed { interval.min(INITIAL_REFUSAL_SAMPLE_PERIOD_MAX) } else { interval },
            );
            let response = fetch_hosts(client, &current, view, sample_period).await.map_err(|e| e.message);
            (
                if response.is_ok() { query_start.elapsed().saturating_sub(sample_period) } else { interval },
                TopUpdate::Hosts(response),
            )
        };
        // Restart the query immediately if the sort order, the view or the number of rows changes.
        let update = tokio::select! {
            update = poll_once => Some(update),
            changed = selection.changed() => if changed.is_err() { return } else { None },
        };
        selection_changed = update.is_none();
        let Some((query_time, update)) = update else { continue };
        last_query_time = query_time;
        if updates.send(update).await.is_err() {
            return;
        }
    }
}

/// Sends session creation and deletion events to the display. Errors are ignored, because the other queries
/// report an unreachable daemon.
async fn forward_session_events(
    client: &ControlClient,
    interval: Duration,
    filter: &SessionQuery,
    updates: &mpsc::Sender<TopUpdate>,
) {
    while !updates.is_closed() {
        let mut pause = interval;
        if let Ok(mut lines) = client.open_stream(request::WatchSessions, filter).await {
            let (mut window_start, mut count) = (Instant::now(), 0);
            while let Ok(Some(line)) = lines.next_line().await {
                if window_start.elapsed() >= interval {
                    (window_start, count) = (Instant::now(), 0);
                }
                count += 1;
                if count > SESSION_EVENTS_PER_REFRESH_MAX {
                    pause = interval * EVENT_BACKOFF_IN_REFRESH_INTERVALS;
                    break;
                }
                let update = match serde_json::from_slice(&line) {
                    Ok(WatchLine::EventsOmitted { count }) => Some(TopUpdate::EventsOmitted(count)),
                    Ok(line) => TopEvent::from_session_line(&line).map(TopUpdate::Event),
                    Err(_) => None,
                };
                if let Some(update) = update
                    && updates.send(update).await.is_err()
                {
                    return;
                }
            }
        }
        sleep(pause).await;
    }
}

/// Sends cluster events to the display: first the recent ones, then new ones as they occur.
async fn forward_cluster_events(client: &ControlClient, updates: &mpsc::Sender<TopUpdate>) {
    // Remember each event's node ID and number, because the daemon sends the recent events again after a
    // reconnect.
    let mut seen_events: Vec<(u16, u64)> = Vec::new();
    while !updates.is_closed() {
        if let Ok(mut lines) = client.open_stream(request::WatchEvents, &Default::default()).await {
            while let Ok(Some(line)) = lines.next_line().await {
                let Ok(EventLine::Event(event)) = serde_json::from_slice(&line) else { continue };
                let event_id = (event.node_id, event.sequence_number);
                if seen_events.contains(&event_id) {
                    continue;
                }
                seen_events.push(event_id);
                if seen_events.len() > EVENT_DEDUP_CACHE_CAPACITY {
                    seen_events.remove(0);
                }
                if updates.send(TopUpdate::Event(TopEvent::from_cluster_event(&event))).await.is_err() {
                    return;
                }
            }
        }
        sleep(CLUSTER_EVENT_RESUBSCRIBE_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_queries_always_have_limit() {
        // Without a limit, every poll would fetch the entire table.
        let filter = SessionQuery { protocol: Some("tcp".into()), ..SessionQuery::default() };
        let mut selection =
            SessionSelection { filter, sort_order: TopOrder::Remaining, max_sessions: 30, hosts_view: None };
        let [query] = &selection.queries()[..] else { panic!("one question") };
        assert_eq!((query.sort.as_deref(), query.limit), (Some("remaining"), Some(30)));
        assert_eq!(query.protocol.as_deref(), Some("tcp"));
        // Sorting by rate needs both the sessions with the most bytes and the young sessions.
        selection.sort_order = TopOrder::Rate;
        let queries = selection.queries();
        assert!(queries.iter().all(|q| q.limit == Some(100) && q.protocol.is_some()), "{queries:?}");
        assert_eq!([&queries[0].max_duration, &queries[1].max_duration], [&None, &Some("10m".into())]);
        selection.filter.max_duration = Some("5s".into());
        assert_eq!(selection.queries().len(), 1);
    }
}
