//! Handles `question::WatchSessions`, which streams session events as JSON lines until the client
//! disconnects.
//!
//! Each node reports the sessions that it currently owns. Lines from other nodes are relayed as they arrive.
//! A client that reads too slowly loses some events and receives the number lost.

use super::error::{ApiError, StreamAnswer};
use super::lines::{CHUNKS, Sender, line, lines};
use super::query::Vocabulary;
use super::relay::{self, OwnPart, Relayed};
use super::targets::Targets;
use super::{everywhere, query, targets};
use crate::node::Node;
use crate::parts::flowlog::{SessionWatcher, WATCHERS_MAX, WallClock, WatcherItem, watch_line};
use crate::parts::members::{self, AnswerLines, OtherMember};
use std::sync::Arc;
use tidegate_api::question::WatchSessions;
use tidegate_api::{SessionQuery, WatchLine};
use tidegate_dataplane::engine::SessionFilter;
use tokio::sync::mpsc;

/// Approximate maximum chunk size in bytes. Queued events are batched into one chunk.
const CHUNK_BYTES: usize = 32 * 1024;

pub(super) async fn watch(node: Arc<Node>, query: SessionQuery) -> StreamAnswer {
    let filter = query::unordered(&query, &Vocabulary::of(&node))?;
    let is_everywhere = !query.local && members::is_clustered(&node.core);
    let targets = match is_everywhere {
        true => targets::targets(&node, &query)?,
        false => Targets { here: true, others: Vec::new() },
    };
    let own = match targets.here {
        true => Some(node.hub.watch(filter).await.ok_or_else(too_many)?),
        false => None,
    };
    let passed = everywhere::passed_on(&query);
    Ok(lines(move |sender| together(node, own, (targets.others, passed), is_everywhere, sender)))
}

/// Subscribes to the session events of all nodes, for use inside this daemon. This node's own events are
/// silently omitted if it already has `WATCHERS_MAX` watchers.
pub(super) async fn listen(node: &Arc<Node>) -> AnswerLines {
    let own = match node.is_witness() {
        true => None,
        false => node.hub.watch(SessionFilter::default()).await,
    };
    let (sender, receiver) = mpsc::channel(CHUNKS);
    let others = (node.others(), SessionQuery::default());
    tokio::spawn(together(node.clone(), own, others, true, sender));
    AnswerLines::here(receiver)
}

/// Streams the events of the sessions that this node owns to another member.
pub(super) async fn watch_own(node: Arc<Node>, query: SessionQuery) -> StreamAnswer {
    let filter = query::unordered(&query, &Vocabulary::of(&node))?;
    let watch = node.hub.watch(filter).await.ok_or_else(too_many)?;
    Ok(lines(move |sender| together(node, Some(watch), Default::default(), true, sender)))
}

pub(super) fn too_many() -> ApiError {
    let message = format!(
        "too many commands are watching sessions (the limit is {WATCHERS_MAX})\n  \
         help: stop one of these commands first"
    );
    ApiError::degraded(message)
}

/// Merges this node's events with those of the other nodes until the client disconnects.
async fn together(
    node: Arc<Node>,
    own: Option<SessionWatcher>,
    (others, query): (Vec<OtherMember>, SessionQuery),
    owned: bool,
    sender: Sender,
) {
    let own = own.map(|mut watch| OwnPart {
        unanswered_workers: std::mem::take(&mut watch.unanswered_workers),
        tell: tell(&node, watch, owned, &sender),
    });
    relay::together(&node, own, others, (WatchSessions, query), &sender).await;
}

impl Relayed for WatchSessions {
    type Line = WatchLine;
}

/// Sends this node's session events, ageing mode changes and counts of dropped events to the client. If
/// `owned` is set, skips sessions that another node owns.
async fn tell(node: &Node, mut watch: SessionWatcher, owned: bool, sender: &Sender) {
    let clock = WallClock { start: node.core.started };
    loop {
        // Detect a client disconnect even while there are no events.
        let heard = tokio::select! {
            heard = watch.next() => heard,
            () = sender.closed() => return,
        };
        let Some(mut heard) = heard else { return };
        let names = node.names();
        let mut chunk = Vec::new();
        loop {
            let next = match heard {
                // Only the session owner reports the event.
                WatcherItem::Event(event)
                    if owned && names.view.as_ref().is_some_and(|v| !v.is_mine(event.id)) =>
                {
                    None
                }
                WatcherItem::Event(event) => Some(watch_line(&event, &names, clock)),
                WatcherItem::Turn(turn) => Some(WatchLine::Ageing(Box::new((*turn).clone()))),
                WatcherItem::LeftOut(count) => Some(WatchLine::LeftOut { count }),
            };
            if let Some(next) = next {
                chunk.extend_from_slice(&line(&next));
            }
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
            match watch.try_next() {
                Some(more) => heard = more,
                None => break,
            }
        }
        if !chunk.is_empty() && sender.send(Ok(chunk.into())).await.is_err() {
            return;
        }
    }
}
