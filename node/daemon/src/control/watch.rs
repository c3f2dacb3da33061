//! `question::WatchSessions`: what happens to sessions, one JSON object a line, until the reader goes away.
//!
//! Each node tells of the sessions that it owns at that moment. Another node's lines are passed on as they come;
//! a reader that is too slow for them loses some, and hears how many.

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

/// Bytes of one chunk, about: what waits is sent together.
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

/// What happens to the sessions of all nodes from now on, for this node's own use.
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

/// The same as another member asks it.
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

/// This node's events and those of the others, until the reader goes away.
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

/// This node's events.
async fn tell(node: &Node, mut watch: SessionWatcher, owned: bool, sender: &Sender) {
    let clock = WallClock { start: node.core.started };
    loop {
        // A reader that goes away while nothing happens is noticed too.
        let heard = tokio::select! {
            heard = watch.next() => heard,
            () = sender.closed() => return,
        };
        let Some(mut heard) = heard else { return };
        let names = node.names();
        let mut chunk = Vec::new();
        loop {
            let next = match heard {
                // The node that owns a session tells of it.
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
