//! Handles `request::WatchSessions`, which streams session events as JSON lines until the client
//! disconnects.
//!
//! Each node reports the sessions that it currently owns. Lines from other nodes are relayed as they arrive.
//! A client that reads too slowly loses some events and receives the number lost.

use super::query::SessionFilterNames;
use super::targets::QueryTargets;
use super::{cluster_wide, query, targets};
use crate::commands::error::{ApiError, StreamResult};
use crate::commands::json_lines::{ChunkSender, MAX_BUFFERED_CHUNKS, encode_line, stream_lines};
use crate::commands::relay;
use crate::commands::relay::{LocalStream, RelayedEndpoint};
use crate::member_client;
use crate::member_client::{RemoteMember, ResponseLines};
use crate::node::Node;
use crate::telemetry::flowlog::{
    FlowLogWatcherItem, SessionWatcher, WATCHERS_MAX, WallClockConverter, session_watch_line,
};
use std::sync::Arc;
use tidegate_api::request::WatchSessions;
use tidegate_api::{SessionQuery, WatchLine};
use tidegate_dataplane::engine::SessionFilter;
use tokio::sync::mpsc;

/// Approximate maximum chunk size in bytes. Queued events are batched into one chunk.
const RESPONSE_CHUNK_BYTES: usize = 32 * 1024;

pub(crate) async fn watch(node: Arc<Node>, query: SessionQuery) -> StreamResult {
    let filter = query::parse_filter_rejecting_sort_limit(&query, &SessionFilterNames::from_node(&node))?;
    let is_cluster_wide = !query.local_table_only && member_client::is_clustered(&node.core);
    let targets = match is_cluster_wide {
        true => targets::select_targets(&node, &query)?,
        false => QueryTargets { includes_local: true, remote_members: Vec::new() },
    };
    let local = match targets.includes_local {
        true => Some(node.session_watchers.subscribe(filter).await.ok_or_else(too_many_watchers_error)?),
        false => None,
    };
    let forwarded_query = cluster_wide::query_for_peers(&query);
    Ok(stream_lines(move |sender| {
        merge_event_streams(node, local, targets.remote_members, forwarded_query, is_cluster_wide, sender)
    }))
}

/// Subscribes to the session events of all nodes, for use inside this daemon. This node's own events are
/// silently omitted if it already has `WATCHERS_MAX` watchers.
pub(crate) async fn subscribe_all_nodes(node: &Arc<Node>) -> ResponseLines {
    let local = match node.is_witness() {
        true => None,
        false => node.session_watchers.subscribe(SessionFilter::default()).await,
    };
    let (sender, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let others: Vec<RemoteMember> = node.other_forwarding_nodes();
    tokio::spawn(merge_event_streams(node.clone(), local, others, SessionQuery::default(), true, sender));
    ResponseLines::from_local(receiver)
}

/// Streams the events of the sessions that this node owns to another member.
pub(crate) async fn watch_on_member_request(node: Arc<Node>, query: SessionQuery) -> StreamResult {
    let filter = query::parse_filter_rejecting_sort_limit(&query, &SessionFilterNames::from_node(&node))?;
    let watcher = node.session_watchers.subscribe(filter).await.ok_or_else(too_many_watchers_error)?;
    Ok(stream_lines(move |sender| {
        merge_event_streams(node, Some(watcher), Vec::new(), SessionQuery::default(), true, sender)
    }))
}

pub(crate) fn too_many_watchers_error() -> ApiError {
    let message = format!(
        "too many commands are watching sessions (the limit is {WATCHERS_MAX})\n  \
         help: stop one of these commands first"
    );
    ApiError::degraded(message)
}

/// Merges this node's events with those of the other nodes until the client disconnects.
async fn merge_event_streams(
    node: Arc<Node>,
    local: Option<SessionWatcher>,
    others: Vec<RemoteMember>,
    query: SessionQuery,
    owned_only: bool,
    sender: ChunkSender,
) {
    let local = local.map(|mut watcher| LocalStream {
        unanswered_workers: std::mem::take(&mut watcher.unanswered_workers),
        producer: stream_local_events(&node, watcher, owned_only, &sender),
    });
    relay::merge_streams(&node, local, others, WatchSessions, query, &sender).await;
}

impl RelayedEndpoint for WatchSessions {
    type ResponseLine = WatchLine;
}

/// Sends this node's session events, ageing mode changes and counts of dropped events to the client. If
/// `owned_only` is set, skips sessions that another node owns.
async fn stream_local_events(
    node: &Node,
    mut watcher: SessionWatcher,
    owned_only: bool,
    sender: &ChunkSender,
) {
    let clock = WallClockConverter { engine_clock: node.core.clock };
    loop {
        // Detect a client disconnect even while there are no events.
        let item = tokio::select! {
            item = watcher.next() => item,
            () = sender.closed() => return,
        };
        let Some(mut item) = item else { return };
        let names = node.name_resolver();
        let mut chunk = Vec::new();
        loop {
            let output_line = match item {
                // Only the session owner reports the event.
                FlowLogWatcherItem::Event(event)
                    if owned_only
                        && names.cluster_view.as_ref().is_some_and(|v| !v.is_owned_locally(event.id)) =>
                {
                    None
                }
                FlowLogWatcherItem::Event(event) => Some(session_watch_line(&event, &names, clock)),
                FlowLogWatcherItem::AgeingTransition(transition) => {
                    Some(WatchLine::Ageing(Box::new((*transition).clone())))
                }
                FlowLogWatcherItem::EventsDropped(count) => Some(WatchLine::EventsOmitted { count }),
            };
            if let Some(output_line) = output_line {
                chunk.extend_from_slice(&encode_line(&output_line));
            }
            if chunk.len() >= RESPONSE_CHUNK_BYTES {
                break;
            }
            match watcher.try_next() {
                Some(next_item) => item = next_item,
                None => break,
            }
        }
        if !chunk.is_empty() && sender.send(Ok(chunk.into())).await.is_err() {
            return;
        }
    }
}
