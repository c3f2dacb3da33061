//! `question::Events`: what happened, from the journals of all members, in one order.
//!
//! Whoever is asked asks all others. What all of them learn (an ageing epoch, a policy) is one event, at the time of the
//! node that noted it first.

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

/// Events that are shown when no time is given.
const SHOWN: usize = 50;
/// So many of each node are looked at for them: some are the same event.
const ASKED: usize = 4 * SHOWN;

/// What was asked for, by this node's clock.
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

/// A time in Unix milliseconds: how long ago, or an RFC 3339 time, UTC if it says nothing else.
pub(super) fn since(text: &str, now: SystemTime) -> Option<u64> {
    let text = text.trim();
    let ago = text.parse().ok().map(Duration::from_secs).or_else(|| humantime::parse_duration(text).ok());
    let time = match ago {
        // Before all times is since ever.
        Some(ago) => now.checked_sub(ago).unwrap_or(UNIX_EPOCH),
        // People leave the seconds out.
        None => humantime::parse_rfc3339_weak(text)
            .or_else(|_| humantime::parse_rfc3339_weak(&format!("{text}:00")))
            .ok()?,
    };
    Some(time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64))
}

/// This node's own, as another member asks for them.
pub(super) async fn own(node: Arc<Node>, asked: OwnEventQuery) -> Answer<OwnEvents> {
    Ok(node.events_here(&asked))
}

/// Asks another member for its events; what this node notes from now on comes after all that it knows of.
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

/// What all members noted, in one order.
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

/// The events that were asked for, then new ones as they come, until the reader goes away.
pub(super) async fn watch(node: Arc<Node>, query: EventQuery) -> StreamAnswer {
    let first = asked(&query)?;
    Ok(lines(move |sender| EventFollower::new(first).run(node, sender)))
}

#[cfg(test)]
mod tests;
