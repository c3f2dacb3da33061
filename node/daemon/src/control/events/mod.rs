//! Handles `question::Events`: merges the journals of all members into one timeline.
//!
//! The node that receives the request queries all other members. An event that every member records, such as
//! an ageing epoch or a policy change, appears once, with the timestamp of the first node that recorded it.

mod follow;
mod merge;

use super::error::{Answer, ApiError, StreamAnswer};
use super::lines::lines;
use crate::node::Node;
use crate::parts::members::{NoMemberAnswer, OtherMember, SOON};
use follow::EventFollower;
use futures::future::join_all;
use merge::merged;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_api::{EventList, EventQuery, OwnEventQuery, OwnEvents, question};

/// Number of events shown if `--since` is not given.
const SHOWN: usize = 50;
/// Number of events to fetch from each node. This exceeds `SHOWN`, because duplicates are merged.
const ASKED: usize = 4 * SHOWN;

/// Converts the client's query to a journal query, resolving a relative time against this node's clock.
fn asked(query: &EventQuery) -> Result<OwnEventQuery, ApiError> {
    let Some(text) = &query.since else {
        return Ok(OwnEventQuery { last: Some(ASKED), ..OwnEventQuery::default() });
    };
    let since = since(text, SystemTime::now()).ok_or_else(|| {
        ApiError::usage(format!(
            "--since {text}: invalid time\n  \
             help: give a time relative to now, such as 10m (10 minutes ago), or a timestamp such as \
             2026-01-31T03:00:00Z"
        ))
    })?;
    Ok(OwnEventQuery { since_unix_ms: Some(since), ..OwnEventQuery::default() })
}

/// Parses a time into Unix milliseconds. Accepts a duration before `now` or an RFC 3339 timestamp, which
/// defaults to UTC.
pub(super) fn since(text: &str, now: SystemTime) -> Option<u64> {
    let text = text.trim();
    let ago = text.parse().ok().map(Duration::from_secs).or_else(|| humantime::parse_duration(text).ok());
    let time = match ago {
        // A duration that reaches too far back selects everything.
        Some(ago) => now.checked_sub(ago).unwrap_or(UNIX_EPOCH),
        // Also accept a timestamp without seconds.
        None => humantime::parse_rfc3339_weak(text)
            .or_else(|_| humantime::parse_rfc3339_weak(&format!("{text}:00")))
            .ok()?,
    };
    Some(time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64))
}

/// Returns this node's events to another member.
pub(super) async fn own(node: Arc<Node>, asked: OwnEventQuery) -> Answer<OwnEvents> {
    Ok(node.events_here(&asked))
}

/// Fetches another member's events. Also advances the local journal's clock, so that later local events sort
/// after all of that member's events.
async fn ask(
    node: &Node,
    member: &OtherMember,
    asked: &OwnEventQuery,
    within: Duration,
) -> Result<OwnEvents, String> {
    let own =
        member.ask(&node.core, question::OwnEvents, asked, within).await.map_err(NoMemberAnswer::why)?;
    node.core.journal.heard_ms(own.latest_unix_ms);
    Ok(own)
}

pub(super) async fn list(node: Arc<Node>, query: EventQuery) -> Answer<EventList> {
    let asked = asked(&query)?;
    let mut list = gather(&node, &asked).await;
    if asked.last.is_some() {
        list.events.drain(..list.events.len().saturating_sub(SHOWN));
    }
    Ok(list)
}

/// Fetches and merges the events of all members.
pub(super) async fn gather(node: &Node, asked: &OwnEventQuery) -> EventList {
    let others = node.all_others();
    let answers = join_all(others.iter().map(|member| ask(node, member, asked, SOON))).await;
    let mut events = node.events_here(asked).events;
    let mut unanswered_nodes = Vec::new();
    for (member, answer) in others.iter().zip(answers) {
        match answer {
            Ok(own) => events.extend(own.events),
            Err(why) => unanswered_nodes.push(member.unanswered(why)),
        }
    }
    EventList { events: merged(events), unanswered_nodes }
}

/// Streams the requested past events and then new ones, until the client disconnects.
pub(super) async fn watch(node: Arc<Node>, query: EventQuery) -> StreamAnswer {
    let first = asked(&query)?;
    Ok(lines(move |sender| EventFollower::new(first).run(node, sender)))
}

#[cfg(test)]
mod tests;
