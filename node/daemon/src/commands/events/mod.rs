//! Handles `request::Events`: merges the journals of all members into one timeline.
//!
//! The node that receives the request queries all other members. An event that every member records, such as
//! the start of aggressive ageing or a policy change, appears once, with the timestamp of the first node that
//! recorded it.

mod follow;
mod merge;

use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::commands::json_lines::stream_lines;
use crate::core::journal::keep_newest_events;
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, MemberRequestError, RemoteMember};
use crate::node::Node;
use follow::EventFollower;
use futures::future::join_all;
use merge::merge_events;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_api::{EventList, EventQuery, LocalEventQuery, LocalEvents, request};
use tidegate_policy::times::parse_time_with_offset;

/// Number of events shown if `--since` is not given.
const DEFAULT_EVENT_COUNT: usize = 50;
/// Number of events to fetch from each node. This exceeds `DEFAULT_EVENT_COUNT`, because duplicates are merged.
const EVENTS_FETCHED_PER_NODE: usize = 4 * DEFAULT_EVENT_COUNT;

/// Converts the client's query to a journal query, resolving a relative time against this node's clock.
fn to_journal_query(query: &EventQuery) -> Result<LocalEventQuery, ApiError> {
    let Some(text) = &query.since else {
        return Ok(LocalEventQuery {
            max_newest_events: Some(EVENTS_FETCHED_PER_NODE),
            ..LocalEventQuery::default()
        });
    };
    let since_unix_ms = parse_time_ms(text, SystemTime::now()).ok_or_else(|| {
        ApiError::usage(format!(
            "--since {text}: invalid time\n  \
             help: give a time relative to now, such as 10m (10 minutes ago), or a timestamp such as \
             2026-01-31T03:00:00Z"
        ))
    })?;
    Ok(LocalEventQuery { since_unix_ms: Some(since_unix_ms), ..LocalEventQuery::default() })
}

/// Parses a time into Unix milliseconds. Accepts a duration before `now` or an RFC 3339 timestamp, which
/// defaults to UTC.
pub(crate) fn parse_time_ms(text: &str, now: SystemTime) -> Option<u64> {
    let text = text.trim();
    let time = match tidegate_api::value_text::parse_duration(text) {
        // A duration that reaches too far back selects everything.
        Some(ago) => now.checked_sub(ago).unwrap_or(UNIX_EPOCH),
        // Also accept a timestamp without seconds.
        None => humantime::parse_rfc3339_weak(text)
            .or_else(|_| humantime::parse_rfc3339_weak(&format!("{text}:00")))
            .ok()
            .or_else(|| {
                Some(UNIX_EPOCH + Duration::from_secs(parse_time_with_offset(text).ok()?.max(0) as u64))
            })?,
    };
    Some(time.duration_since(UNIX_EPOCH).map_or(0, |since_epoch| since_epoch.as_millis() as u64))
}

/// Returns this node's events to another member.
pub(crate) async fn serve_local_events_to_member(
    node: Arc<Node>,
    journal_query: LocalEventQuery,
) -> ApiResult<LocalEvents> {
    Ok(node.local_events(&journal_query))
}

/// Fetches another member's events. Also advances the local journal's clock, so that later local events sort
/// after all of that member's events.
async fn fetch_member_events(
    node: &Node,
    member: &RemoteMember,
    journal_query: &LocalEventQuery,
    timeout: Duration,
) -> Result<LocalEvents, String> {
    let response = member
        .send_request(&node.core, request::LocalEvents, journal_query, timeout)
        .await
        .map_err(MemberRequestError::into_message)?;
    node.core.journal.observe_peer_timestamp(response.newest_known_event_unix_ms);
    Ok(response)
}

pub(crate) async fn list_events(node: Arc<Node>, query: EventQuery) -> ApiResult<EventList> {
    let journal_query = to_journal_query(&query)?;
    let mut list = collect_all_events(&node, &journal_query).await;
    if journal_query.max_newest_events.is_some() {
        keep_newest_events(&mut list.events, DEFAULT_EVENT_COUNT);
    }
    Ok(list)
}

/// Fetches and merges the events of all members.
pub(crate) async fn collect_all_events(node: &Node, journal_query: &LocalEventQuery) -> EventList {
    collect_events_keeping_apart(node, journal_query, None).await
}

/// Like [`collect_all_events`], but keeps each node's own event of the given kind, with its own time.
pub(crate) async fn collect_events_keeping_apart(
    node: &Node,
    journal_query: &LocalEventQuery,
    kind: Option<tidegate_api::EventKind>,
) -> EventList {
    let others = node.other_members();
    let results = join_all(
        others
            .iter()
            .map(|member| fetch_member_events(node, member, journal_query, CHEAP_MEMBER_REQUEST_TIMEOUT)),
    )
    .await;
    let mut events = node.local_events(journal_query).events;
    let mut unanswered_nodes = Vec::new();
    for (member, result) in others.iter().zip(results) {
        match result {
            Ok(response) => events.extend(response.events),
            Err(reason) => unanswered_nodes.push(member.to_unanswered_node(reason)),
        }
    }
    for event in events.iter_mut().filter(|event| Some(&event.kind) == kind.as_ref()) {
        event.dedup_key = None;
    }
    EventList { events: merge_events(events), unanswered_nodes }
}

/// Streams the requested past events and then new ones, until the client disconnects.
pub(crate) async fn watch_events(node: Arc<Node>, query: EventQuery) -> StreamResult {
    let initial_query = to_journal_query(&query)?;
    Ok(stream_lines(move |sender| EventFollower::new(initial_query).run(node, sender)))
}

#[cfg(test)]
mod tests;
