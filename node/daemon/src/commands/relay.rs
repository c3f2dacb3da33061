//! Merges the streams of all nodes into one response, and reconnects to nodes whose stream fails.
//!
//! The status lines (`Watching`, `NodeLost`, `NodeReconnected` and `Omitted`) have the same format in every such stream, so
//! this module writes them as `WatchLine` values.

use super::json_lines::{ChunkSender, encode_line};
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, MemberRequestError, RemoteMember, ResponseLines};
use crate::node::Node;
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::WatchLine;
use tidegate_api::request::{ApiRequest, CallableBy, JsonLines, MemberCaller};
use tokio::task::JoinSet;

/// Maximum number of bytes that are buffered per node for a slow client.
const MAX_BUFFERED_BYTES_PER_NODE: usize = 1 << 20;
/// Delay before reconnecting to a node whose stream failed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// An endpoint for which all nodes stream lines until the client disconnects.
pub(crate) trait RelayedEndpoint:
    CallableBy<MemberCaller> + ApiRequest<Request: Clone + Sync, Response = JsonLines<Self::ResponseLine>>
{
    /// The type of one line of the response.
    type ResponseLine;

    /// Forwards another node's lines until its stream fails, and returns the reason.
    fn relay_member_lines(
        _: &Node,
        _: &RemoteMember,
        lines: &mut ResponseLines,
        sender: &ChunkSender,
    ) -> impl Future<Output = String> + Send {
        relay_lines(lines, sender)
    }
}

/// This node's contribution to a merged stream.
pub(crate) struct LocalStream<F> {
    /// Workers that did not respond and are missing from the stream.
    pub(crate) unanswered_workers: Vec<u16>,
    /// A future that sends this node's lines until the client disconnects.
    pub(crate) producer: F,
}

/// Streams the lines of this node and of `others` until the client disconnects.
pub(crate) async fn merge_streams<Q: RelayedEndpoint>(
    node: &Arc<Node>,
    mut local: Option<LocalStream<impl Future<Output = ()>>>,
    others: Vec<RemoteMember>,
    endpoint: Q,
    request: Q::Request,
    sender: &ChunkSender,
) {
    // Subscribe to all nodes first, because the first line promises that the stream is complete from then on.
    let opened = join_all(others.iter().map(|member| open_stream(node, member, endpoint, &request))).await;
    let mut nodes: Vec<String> = local.iter().map(|_| node.name()).collect();
    let mut unanswered_nodes = Vec::new();
    for (member, lines) in others.iter().zip(&opened) {
        match lines {
            Ok(_) => nodes.push(member.name.clone()),
            Err(reason) => unanswered_nodes.push(member.to_unanswered_node(reason.clone())),
        }
    }
    let unanswered_workers = local.as_mut().map(|local| std::mem::take(&mut local.unanswered_workers));
    let first_line = WatchLine::Watching {
        queried_node: node.name(),
        watched_nodes: nodes,
        unanswered_workers: unanswered_workers.unwrap_or_default(),
        unanswered_nodes,
    };
    if sender.send(Ok(encode_line(&first_line))).await.is_err() {
        return;
    }
    // Dropping the set on return cancels the other nodes' streams.
    let mut relay_tasks = JoinSet::new();
    for (member, lines) in others.into_iter().zip(opened) {
        let (node, request, sender) = (node.clone(), request.clone(), sender.clone());
        relay_tasks.spawn(async move {
            relay_with_reconnect(&node, &member, endpoint, &request, lines.ok(), &sender).await
        }.boxed());
    }
    match local {
        Some(local) => local.producer.await,
        None => sender.closed().await,
    }
}

/// Opens another node's stream and consumes its first line.
async fn open_stream<Q: RelayedEndpoint>(
    node: &Node,
    member: &RemoteMember,
    endpoint: Q,
    request: &Q::Request,
) -> Result<ResponseLines, String> {
    let response = member.request_stream(&node.core, endpoint, request).await;
    let mut lines = response.map_err(MemberRequestError::into_message)?;
    let first_line = tokio::time::timeout(CHEAP_MEMBER_REQUEST_TIMEOUT, lines.next_line())
        .await
        .map_err(|_| "the request timed out")??;
    match first_line {
        Some(_) => Ok(lines),
        None => Err(STREAM_INTERRUPTED_MESSAGE.to_owned()),
    }
}

/// The reason that is reported when a node's stream ends unexpectedly.
pub(crate) const STREAM_INTERRUPTED_MESSAGE: &str = "the response was interrupted";

/// Forwards another node's lines, and reconnects whenever its stream fails.
async fn relay_with_reconnect<Q: RelayedEndpoint>(
    node: &Node,
    member: &RemoteMember,
    endpoint: Q,
    request: &Q::Request,
    mut lines: Option<ResponseLines>,
    sender: &ChunkSender,
) {
    // The node may have been down when the stream started.
    let member = &member.clone().assume_alive();
    loop {
        if let Some(mut lines) = lines {
            let reason = Q::relay_member_lines(node, member, &mut lines, sender).await;
            let lost_line = WatchLine::NodeLost(member.to_unanswered_node(reason));
            if sender.send(Ok(encode_line(&lost_line))).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
        lines = open_stream(node, member, endpoint, request).await.ok();
        let reconnected_line = WatchLine::NodeReconnected { node: member.name.clone() };
        if lines.is_some() && sender.send(Ok(encode_line(&reconnected_line))).await.is_err() {
            return;
        }
    }
}

/// Forwards lines until the other node's stream fails, and returns the reason. Lines for a slow client are
/// buffered up to `MAX_BUFFERED_BYTES_PER_NODE` and then dropped and counted, so that the connection to the other node
/// never blocks.
async fn relay_lines(lines: &mut ResponseLines, sender: &ChunkSender) -> String {
    let mut buffered = BytesMut::new();
    let mut omitted = 0;
    loop {
        let next = tokio::select! {
            next = lines.next_line() => next,
            permit = sender.reserve(), if !buffered.is_empty() => {
                let Ok(permit) = permit else { return "the client disconnected".to_owned() };
                permit.send(Ok(buffered.split().freeze()));
                continue;
            }
        };
        let reason = match next {
            Ok(Some(next)) if buffered.len() + next.len() > MAX_BUFFERED_BYTES_PER_NODE => {
                omitted += 1;
                drop(next);
                continue;
            }
            Ok(Some(next)) => {
                if omitted > 0 {
                    buffered.extend_from_slice(&encode_line(&WatchLine::EventsOmitted {
                        count: std::mem::take(&mut omitted),
                    }));
                }
                buffered.extend_from_slice(&next);
                continue;
            }
            Ok(None) => STREAM_INTERRUPTED_MESSAGE.to_owned(),
            Err(reason) => reason,
        };
        if !buffered.is_empty() {
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(buffered.freeze())).await;
        }
        return reason;
    }
}
