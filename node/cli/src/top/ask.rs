//! Polls the daemon for table occupancy and the top sessions, and subscribes to events.
//!
//! Each query runs independently of the others. A session query is followed by a pause at least as long as
//! the query took, so that `top` does not keep a large table under constant scan. Only data that a screen
//! shows is requested.

use super::event::TopEvent;
use super::hosts::HostsView;
use super::state::{TopNews, TopSessions, silent};
use crate::TopOrder;
use std::collections::BTreeSet;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure};
use tidegate_api::question;
use tidegate_api::{
    ClusterOccupancy, EventLine, GroupList, HostsQuery, ListEnd, ListLine, SessionQuery, TopHosts, WatchLine,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

/// Timeout for the occupancy and group queries, which normally return immediately.
const FIGURES_MAX: Duration = Duration::from_secs(5);
/// Timeout for session queries. Sorting a large table is slow.
const SESSIONS_MAX: Duration = Duration::from_secs(120);
/// Maximum period over which the daemon counts refused connection attempts in the first top hosts query after
/// the view changes, so that the new view appears quickly.
const FIRST_LOOK: Duration = Duration::from_millis(500);
/// Maximum number of rows to request for the top hosts view.
const HOSTS_MAX: u16 = 1_000;
/// Minimum number of sessions to fetch as candidates for sorting by rate. The daemon does not track rates.
const CANDIDATES: u16 = 100;
/// When sorting by rate, sessions younger than this are fetched in an additional query, because a new session
/// can have a high rate but still a low byte count.
const YOUNG: &str = "10m";
/// Maximum number of session events to read per refresh interval. Above this, the subscription is dropped for
/// `EVENTS_REST` intervals, because more events would be unreadable and only add load.
const EVENTS_MAX: u32 = 50;
const EVENTS_REST: u32 = 5;
/// Delay before resubscribing to cluster events after the daemon disconnects. The last `JOURNAL_KNOWN` events
/// are remembered to suppress duplicates.
const JOURNAL_AGAIN: Duration = Duration::from_secs(10);
const JOURNAL_KNOWN: usize = 1_000;

/// The filter, order and number of the sessions to fetch.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct WantedSessions {
    pub(super) filter: SessionQuery,
    pub(super) order: TopOrder,
    pub(super) count: u16,
    /// If set, sessions are aggregated by host, rule or port, as this view specifies, instead of being listed
    /// individually.
    pub(super) view: Option<HostsView>,
}

impl WantedSessions {
    /// Returns the daemon queries that fetch these sessions.
    fn queries(&self) -> Vec<SessionQuery> {
        let first = |sort: &str, count: u16| SessionQuery {
            sort: Some(sort.to_owned()),
            limit: Some(count.into()),
            ..self.filter.clone()
        };
        match self.order {
            TopOrder::Bytes => vec![first("bytes:desc", self.count)],
            TopOrder::Duration => vec![first("duration:desc", self.count)],
            TopOrder::Remaining => vec![first("remaining", self.count)],
            TopOrder::Rate => {
                let most = first("bytes:desc", self.count.max(CANDIDATES));
                let young = SessionQuery { max_duration: Some(YOUNG.to_owned()), ..most.clone() };
                // If the user set a maximum duration, the query for young sessions must not override it.
                if self.filter.max_duration.is_none() { vec![most, young] } else { vec![most] }
            }
        }
    }
}

/// Fetches the occupancy of the session tables. This query is cheap for the daemon.
pub(super) async fn occupancy(client: &ControlClient) -> Result<ClusterOccupancy, VerbFailure> {
    let answer = timeout(FIGURES_MAX, client.get(question::Occupancy)).await;
    answer.unwrap_or_else(|_| Err(late(FIGURES_MAX)))
}

/// Fetches the redundancy groups. Returns `None` on any failure. If the daemon is unreachable, the occupancy
/// query reports that.
pub(super) async fn groups(client: &ControlClient) -> Option<GroupList> {
    timeout(FIGURES_MAX, client.get(question::Groups)).await.ok()?.ok()
}

fn late(within: Duration) -> VerbFailure {
    VerbFailure::new(Exit::Unreachable, format!("the daemon did not respond within {} s", within.as_secs()))
}

/// Fetches the wanted sessions, merging the results of all queries without duplicates.
pub(super) async fn sessions(
    client: &ControlClient,
    wanted: &WantedSessions,
) -> Result<TopSessions, VerbFailure> {
    let ask = async {
        let mut all = TopSessions::default();
        let mut known = BTreeSet::new();
        for (number, query) in wanted.queries().iter().enumerate() {
            let (sessions, end) = list(client, query).await?;
            all.sessions.extend(sessions.into_iter().filter(|s| known.insert(s.id.clone())));
            if number == 0 {
                all.matched = end.matched.unwrap_or(end.listed);
            }
            all.silent.extend(silent(&end.unanswered_nodes, &end.unanswered_workers));
        }
        Ok(all)
    };
    timeout(SESSIONS_MAX, ask).await.unwrap_or_else(|_| Err(late(SESSIONS_MAX)))
}

/// Fetches the top hosts. The daemon counts refused connection attempts for the duration `over` before it
/// responds.
pub(super) async fn hosts(
    client: &ControlClient,
    wanted: &WantedSessions,
    HostsView { by, most }: HostsView,
    over: Duration,
) -> Result<TopHosts, VerbFailure> {
    let (limit, over_ms) = (wanted.count.min(HOSTS_MAX), over.as_millis() as u64);
    let query = HostsQuery { by, most, limit, over_ms, filter: wanted.filter.clone() };
    let within = SESSIONS_MAX + over;
    timeout(within, client.ask(question::Hosts, &query)).await.unwrap_or_else(|_| Err(late(within)))
}

async fn list(
    client: &ControlClient,
    query: &SessionQuery,
) -> Result<(Vec<tidegate_api::SessionShow>, ListEnd), VerbFailure> {
    let mut lines = client.follow(question::Sessions, query).await?;
    let mut sessions = Vec::new();
    while let Some(line) = lines.next_value().await? {
        match line {
            ListLine::Session(session) => sessions.push(*session),
            ListLine::End(end) => return Ok((sessions, end)),
        }
    }
    Err(VerbFailure::error("the daemon's response was truncated"))
}

/// Runs all polling loops and subscriptions until the receiver of `news` is dropped.
pub(super) async fn everything(
    client: &ControlClient,
    interval: Duration,
    wanted: watch::Receiver<WantedSessions>,
    began: Instant,
    news: mpsc::Sender<TopNews>,
) {
    let filter = wanted.borrow().filter.clone();
    tokio::join!(
        figures(client, interval, &news),
        lists(client, interval, wanted, began, &news),
        events(client, interval, &filter, &news),
        journal(client, &news),
    );
}

async fn figures(client: &ControlClient, interval: Duration, news: &mpsc::Sender<TopNews>) {
    loop {
        sleep(interval).await;
        if let Some(groups) = groups(client).await
            && news.send(TopNews::Groups(groups)).await.is_err()
        {
            return;
        }
        let answer = occupancy(client).await.map_err(|e| e.message);
        if news.send(TopNews::Occupancy(answer)).await.is_err() {
            return;
        }
    }
}

async fn lists(
    client: &ControlClient,
    interval: Duration,
    mut wanted: watch::Receiver<WantedSessions>,
    began: Instant,
    news: &mpsc::Sender<TopNews>,
) {
    let (mut took, mut is_new) = (Duration::ZERO, false);
    loop {
        let now = wanted.borrow_and_update().clone();
        let look = async {
            let Some(view) = now.view else {
                sleep(if is_new { Duration::ZERO } else { interval.max(took) }).await;
                let at = began.elapsed();
                let answer = sessions(client, &now).await.map_err(|e| e.message);
                return (began.elapsed() - at, TopNews::Sessions(at, answer));
            };
            // Do not sleep for the refresh interval here: the top hosts query itself lasts that long, while
            // the daemon counts refused connection attempts.
            sleep(if is_new { Duration::ZERO } else { took }).await;
            let (at, over) = (Instant::now(), if is_new { interval.min(FIRST_LOOK) } else { interval });
            let answer = hosts(client, &now, view, over).await.map_err(|e| e.message);
            (
                if answer.is_ok() { at.elapsed().saturating_sub(over) } else { interval },
                TopNews::Hosts(answer),
            )
        };
        // Restart the query immediately if the sort order, the view or the number of rows changes.
        let found = tokio::select! {
            found = look => Some(found),
            changed = wanted.changed() => if changed.is_err() { return } else { None },
        };
        is_new = found.is_none();
        let Some((needed, found)) = found else { continue };
        took = needed;
        if news.send(found).await.is_err() {
            return;
        }
    }
}

/// Sends session creation and deletion events to the display. Errors are ignored, because the other queries
/// report an unreachable daemon.
async fn events(
    client: &ControlClient,
    interval: Duration,
    filter: &SessionQuery,
    news: &mpsc::Sender<TopNews>,
) {
    while !news.is_closed() {
        let mut pause = interval;
        if let Ok(mut lines) = client.follow(question::WatchSessions, filter).await {
            let (mut since, mut count) = (Instant::now(), 0);
            while let Ok(Some(line)) = lines.next().await {
                if since.elapsed() >= interval {
                    (since, count) = (Instant::now(), 0);
                }
                count += 1;
                if count > EVENTS_MAX {
                    pause = interval * EVENTS_REST;
                    break;
                }
                let told = match serde_json::from_slice(&line) {
                    Ok(WatchLine::LeftOut { count }) => Some(TopNews::LeftOut(count)),
                    Ok(line) => TopEvent::of_session(&line).map(TopNews::Event),
                    Err(_) => None,
                };
                if let Some(told) = told
                    && news.send(told).await.is_err()
                {
                    return;
                }
            }
        }
        sleep(pause).await;
    }
}

/// Sends cluster events to the display: first the recent ones, then new ones as they occur.
async fn journal(client: &ControlClient, news: &mpsc::Sender<TopNews>) {
    // Remember each event's node ID and number, because the daemon sends the recent events again after a
    // reconnect.
    let mut told: Vec<(u16, u64)> = Vec::new();
    while !news.is_closed() {
        if let Ok(mut lines) = client.follow(question::WatchEvents, &Default::default()).await {
            while let Ok(Some(line)) = lines.next().await {
                let Ok(EventLine::Event(event)) = serde_json::from_slice(&line) else { continue };
                let number = (event.node_id, event.number);
                if told.contains(&number) {
                    continue;
                }
                told.push(number);
                if told.len() > JOURNAL_KNOWN {
                    told.remove(0);
                }
                if news.send(TopNews::Event(TopEvent::of_cluster(&event))).await.is_err() {
                    return;
                }
            }
        }
        sleep(JOURNAL_AGAIN).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_sessions_are_asked_for() {
        // Without a limit, every poll would fetch the entire table.
        let filter = SessionQuery { protocol: Some("tcp".into()), ..SessionQuery::default() };
        let mut wanted = WantedSessions { filter, order: TopOrder::Remaining, count: 30, view: None };
        let [query] = &wanted.queries()[..] else { panic!("one question") };
        assert_eq!((query.sort.as_deref(), query.limit), (Some("remaining"), Some(30)));
        assert_eq!(query.protocol.as_deref(), Some("tcp"));
        // Sorting by rate needs both the sessions with the most bytes and the young sessions.
        wanted.order = TopOrder::Rate;
        let queries = wanted.queries();
        assert!(queries.iter().all(|q| q.limit == Some(100) && q.protocol.is_some()), "{queries:?}");
        assert_eq!([&queries[0].max_duration, &queries[1].max_duration], [&None, &Some("10m".into())]);
        wanted.filter.max_duration = Some("5s".into());
        assert_eq!(wanted.queries().len(), 1);
    }
}
