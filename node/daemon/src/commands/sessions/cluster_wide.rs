//! Cluster-wide session commands. Each node responds for the sessions that it owns, and this module merges
//! the responses. Long responses are streamed line by line.

use super::activity::update_owners;
use super::clear;
use super::local;
use super::local::ValidatedListRequest;
use super::ownership::ListScope;
use super::ownership::{encode_cluster_view, owner_filter_for};
use super::slice::LineFormat;
use super::sort::SortOrder;
use super::targets::{QueryTargets, select_targets};
use crate::commands::error::{ApiError, StreamResult};
use crate::commands::json_lines::{ChunkSender, MAX_BUFFERED_CHUNKS, encode_line, stream_lines};
use crate::member_client::{
    MemberRequestError, MemberResponses, RemoteMember, ResponseLines, SESSION_SCAN_REQUEST_TIMEOUT,
    request_from_members,
};
use crate::node::Node;
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_api::{
    ClearReply, ClearRequest, NodeSummary, SessionDetails, SessionListEnd, SessionListLine, SessionQuery,
    SessionRowLine, SessionSummary, UnansweredNode, request,
};
use tidegate_dataplane::session::record::SessionId;
use tokio::sync::mpsc;

/// Lines are batched into chunks of about this many bytes.
const RESPONSE_CHUNK_BYTES: usize = 64 << 10;

/// Returns the query to forward to another node, without the options that select nodes.
pub(crate) fn query_for_peers(query: &SessionQuery) -> SessionQuery {
    SessionQuery { node: None, owner: None, local_table_only: false, ..query.clone() }
}

/// Attaches this node's cluster view to the query, so that all nodes determine session ownership
/// consistently.
pub(crate) fn attach_cluster_view(node: &Node, query: SessionQuery) -> SessionQuery {
    SessionQuery { possible_owners: encode_cluster_view(node), ..query }
}

/// Streams the cluster-wide `session list`.
pub(crate) fn list(node: Arc<Node>, query: SessionQuery, listing: ValidatedListRequest) -> StreamResult {
    let targets = select_targets(&node, &query)?;
    let query = attach_cluster_view(&node, query);
    let listing = listing.with_owner_filter(owner_filter_for(&node, &query, ListScope::Owned));
    Ok(stream_lines(move |sender| async move {
        update_owners(&node, &query).await;
        let trailer = match listing.order {
            None => stream_unsorted(&node, &query, listing, targets, &sender).await,
            Some(order) => stream_sorted(&node, &query, listing, order, targets, &sender).await,
        };
        if let Some(trailer) = trailer {
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(encode_line(&SessionListLine::End(trailer)))).await;
        }
    }))
}

/// Collects up to `limit` matching sessions from all nodes that respond, and maps each through `map_session`.
pub(crate) async fn collect_sessions<T>(
    node: &Arc<Node>,
    query: &SessionQuery,
    limit: usize,
    map_session: impl Fn(SessionDetails) -> T,
) -> Result<Vec<T>, ApiError> {
    let mut targets = select_targets(node, query)?;
    targets.includes_local &= !node.is_witness();
    let query = attach_cluster_view(node, query.clone());
    let listing = ValidatedListRequest::from_query(node, &query, ListScope::Owned, LineFormat::Details)?
        .with_owner_filter(owner_filter_for(node, &query, ListScope::Owned));
    update_owners(node, &query).await;
    let mut found = Vec::new();
    for member in nodes_to_query(&targets) {
        let Ok(mut lines) = open_listing(node, member, &query, &listing).await else { continue };
        while let Ok(Some(line)) = lines.next_line().await {
            if let Ok(SessionListLine::Session(session)) = serde_json::from_slice(&line)
                && found.len() < limit
            {
                found.push(map_session(*session));
            }
        }
    }
    Ok(found)
}

/// Starts listing the sessions of `member`, or of this node if `member` is `None`.
async fn open_listing(
    node: &Arc<Node>,
    member: Option<&RemoteMember>,
    query: &SessionQuery,
    listing: &ValidatedListRequest,
) -> Result<ResponseLines, String> {
    let Some(member) = member else {
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        tokio::spawn(local::stream_local_listing(node.clone(), listing.clone(), sender));
        return Ok(ResponseLines::from_local(receiver));
    };
    let query = SessionQuery { limit: Some(listing.limit).filter(|l| *l < u64::MAX), ..query.clone() };
    let query = query_for_peers(&query);
    if listing.format == LineFormat::Rows {
        match member.request_stream(&node.core, request::SessionRows, &query).await {
            // A member of release 0.10 has no rows.
            Err(MemberRequestError::NotFound) => {}
            result => return result.map_err(MemberRequestError::into_message),
        }
    }
    member
        .request_stream(&node.core, request::Sessions, &query)
        .await
        .map_err(MemberRequestError::into_message)
}

fn nodes_to_query(targets: &QueryTargets) -> impl Iterator<Item = Option<&RemoteMember>> {
    targets.includes_local.then_some(None).into_iter().chain(targets.remote_members.iter().map(Some))
}

/// Merges the trailer of one node's listing, which is its last line and has the totals, into `trailer`.
fn merge_listing_totals(
    trailer: &mut SessionListEnd,
    member: Option<&RemoteMember>,
    node_trailer: SessionListEnd,
) {
    if let Some(matched) = node_trailer.matching_sessions {
        *trailer.matching_sessions.get_or_insert(0) += matched;
    }
    match member {
        None => trailer.unanswered_workers.extend(node_trailer.unanswered_workers),
        Some(member) if !node_trailer.unanswered_workers.is_empty() => {
            trailer.unanswered_nodes.push(
                member.to_unanswered_node(describe_unanswered_workers(&node_trailer.unanswered_workers)),
            );
        }
        Some(_) => {}
    }
}

fn describe_unanswered_workers(workers: &[u16]) -> String {
    let list: Vec<String> = workers.iter().map(u16::to_string).collect();
    format!("worker {} did not answer", list.join(", "))
}

/// Streams an unsorted listing, one node after another. Returns `None` if the client disconnected.
async fn stream_unsorted(
    node: &Arc<Node>,
    query: &SessionQuery,
    listing: ValidatedListRequest,
    targets: QueryTargets,
    sender: &ChunkSender,
) -> Option<SessionListEnd> {
    let mut trailer = SessionListEnd::default();
    for member in nodes_to_query(&targets) {
        let remaining_listing =
            ValidatedListRequest { limit: listing.limit - trailer.listed_sessions, ..listing.clone() };
        if remaining_listing.limit == 0 {
            break;
        }
        let result = match open_listing(node, member, query, &remaining_listing).await {
            Ok(mut lines) => forward_listing(&mut lines, &mut trailer.listed_sessions, sender).await?,
            Err(reason) => Err(reason),
        };
        match result {
            Ok(node_trailer) => merge_listing_totals(&mut trailer, member, node_trailer),
            Err(reason) => trailer.unanswered_nodes.push(unanswered_node(node, member, reason)),
        }
    }
    Some(trailer)
}

/// Describes a node whose sessions are missing. A `member` of `None` means this node.
fn unanswered_node(node: &Node, member: Option<&RemoteMember>, reason: String) -> UnansweredNode {
    match member {
        Some(member) => member.to_unanswered_node(reason),
        None => UnansweredNode { node: node.name(), node_id: node.id(), reason },
    }
}

/// Forwards one node's session lines and returns its trailer. Returns `None` if the client disconnected.
async fn forward_listing(
    lines: &mut ResponseLines,
    listed: &mut u64,
    sender: &ChunkSender,
) -> Option<Result<SessionListEnd, String>> {
    let mut chunk = BytesMut::new();
    loop {
        let next = lines.next_line().await;
        let outcome = match next {
            Ok(Some(line)) if SessionRowLine::is_row_or_session(&line) => {
                chunk.extend_from_slice(&line);
                *listed += 1;
                None
            }
            Ok(Some(line)) => Some(match serde_json::from_slice(&line) {
                Ok(SessionListLine::End(trailer)) => Ok(trailer),
                _ => Err("cannot parse the response".to_owned()),
            }),
            Ok(None) => Some(Err("the response was truncated".to_owned())),
            Err(reason) => Some(Err(reason)),
        };
        if (chunk.len() >= RESPONSE_CHUNK_BYTES || outcome.is_some()) && !chunk.is_empty() {
            sender.send(Ok(chunk.split().freeze())).await.ok()?;
        }
        if let Some(outcome) = outcome {
            return Some(outcome);
        }
    }
}

/// One node's sorted listing. `next_session` is its next session, with the sort key.
struct SortedNodeListing<'a> {
    remote_member: Option<&'a RemoteMember>,
    response_lines: ResponseLines,
    next_session: Option<((u128, SessionId), Bytes)>,
}

impl SortedNodeListing<'_> {
    /// Reads the next session into `next_session`. At the end of the listing or on an error, clears `next_session` and
    /// updates `trailer`.
    async fn read_next_session(&mut self, order: SortOrder, node: &Node, trailer: &mut SessionListEnd) {
        let next = async {
            let line = self.response_lines.next_line().await?.ok_or("the response was truncated")?;
            let parsed: SessionListLine =
                serde_json::from_slice(&line).map_err(|e| format!("cannot parse the response: {e}"))?;
            Ok::<_, String>((parsed, line))
        };
        self.next_session = match next.await {
            Ok((SessionListLine::Session(session), line)) => Some((order.key_from_details(&session), line)),
            Ok((SessionListLine::End(node_trailer), _)) => {
                merge_listing_totals(trailer, self.remote_member, node_trailer);
                None
            }
            Err(reason) => {
                trailer.unanswered_nodes.push(unanswered_node(node, self.remote_member, reason));
                None
            }
        };
    }
}

/// Merges the nodes' sorted listings and streams the first `limit` sessions. Returns `None` if the client
/// disconnected.
async fn stream_sorted(
    node: &Arc<Node>,
    query: &SessionQuery,
    listing: ValidatedListRequest,
    order: SortOrder,
    targets: QueryTargets,
    sender: &ChunkSender,
) -> Option<SessionListEnd> {
    let mut trailer = SessionListEnd::default();
    let listing = &listing;
    let opened = nodes_to_query(&targets)
        .map(|member| async move { (member, open_listing(node, member, query, listing).await) });
    let mut node_streams = Vec::new();
    for (remote_member, lines) in join_all(opened).await {
        match lines {
            Ok(response_lines) => {
                let mut node_stream = SortedNodeListing { remote_member, response_lines, next_session: None };
                node_stream.read_next_session(order, node, &mut trailer).await;
                node_streams.push(node_stream);
            }
            Err(reason) => trailer.unanswered_nodes.push(unanswered_node(node, remote_member, reason)),
        }
    }
    let mut chunk = BytesMut::new();
    loop {
        let heads =
            node_streams.iter().enumerate().filter_map(|(i, p)| Some((p.next_session.as_ref()?.0, i)));
        let Some((_, next_index)) = heads.min() else { break };
        let node_stream = &mut node_streams[next_index];
        let head = node_stream.next_session.take();
        // Keep reading beyond the limit, because each node's trailer contains its match count.
        if let Some((_, line)) = head.filter(|_| trailer.listed_sessions < listing.limit) {
            chunk.extend_from_slice(&line);
            trailer.listed_sessions += 1;
        }
        node_stream.read_next_session(order, node, &mut trailer).await;
        if chunk.len() >= RESPONSE_CHUNK_BYTES {
            sender.send(Ok(chunk.split().freeze())).await.ok()?;
        }
    }
    if !chunk.is_empty() {
        sender.send(Ok(chunk.freeze())).await.ok()?;
    }
    Some(trailer)
}

/// Implements `session show`. Returns the owner's version of the session, or a replica if the owner does not
/// respond.
pub(crate) async fn show(
    node: &Arc<Node>,
    query: &SessionQuery,
    id: &str,
) -> Result<SessionDetails, ApiError> {
    let QueryTargets { includes_local, remote_members } = select_targets(node, query)?;
    update_owners(node, query).await;
    let (local_session, unanswered_workers): (Option<SessionDetails>, Vec<u16>) =
        if includes_local { local::find_local_session(node, query).await? } else { (None, Vec::new()) };
    if let Some(session) = local_session.clone().filter(|s| s.owner_node == node.name()) {
        return Ok(session);
    }
    let forwarded = query_for_peers(query);
    let requests = remote_members
        .iter()
        .map(|m| m.send_request(&node.core, request::Session, &forwarded, SESSION_SCAN_REQUEST_TIMEOUT));
    let mut found: Vec<SessionDetails> = local_session.into_iter().collect();
    let mut failures = Vec::new();
    for (member, response) in remote_members.iter().zip(join_all(requests).await) {
        match response {
            // The owner's version is authoritative.
            Ok(session) if session.owner_node == member.name => return Ok(session),
            Ok(session) => found.push(session),
            Err(MemberRequestError::NotFound) => {}
            Err(MemberRequestError::Failed(reason) | MemberRequestError::Refused(reason)) => {
                failures.push(format!("{}: {reason}", member.name))
            }
        }
    }
    failures
        .extend((!unanswered_workers.is_empty()).then(|| describe_unanswered_workers(&unanswered_workers)));
    match (found.into_iter().next(), failures.is_empty()) {
        (Some(session), _) => Ok(session),
        (None, true) => Err(ApiError::not_found(format!("there is no session {id}; it may have ended"))),
        (None, false) => Err(ApiError::degraded(format!(
            "session {id} was not found, but may exist on these nodes or workers, which did not answer:\n  \
             {}",
            failures.join("\n  ")
        ))),
    }
}

/// Implements the cluster-wide `session summary`.
pub(crate) async fn summary(node: &Arc<Node>, query: &SessionQuery) -> Result<SessionSummary, ApiError> {
    let QueryTargets { includes_local, remote_members } = select_targets(node, query)?;
    let query = &attach_cluster_view(node, query.clone());
    let forwarded = query_for_peers(query);
    let mut summaries = Vec::new();
    if includes_local {
        summaries.push(local::local_summary(node, query, ListScope::Owned).await?);
    }
    let MemberResponses { responses, mut unanswered_nodes } = request_from_members(
        &node.core,
        &remote_members,
        request::SummarizeSessions,
        &forwarded,
        SESSION_SCAN_REQUEST_TIMEOUT,
    )
    .await;
    for (member, node_summary) in responses {
        unanswered_nodes.extend(unanswered_node_from_workers(member, &node_summary.unanswered_workers));
        summaries.push(SessionSummary { unanswered_workers: Vec::new(), ..node_summary });
    }
    let mut sum = summaries.into_iter().reduce(merge_summaries).unwrap_or_default();
    sum.nodes.sort_by_key(|n: &NodeSummary| n.node_id);
    sum.unanswered_nodes = unanswered_nodes;
    Ok(sum)
}

/// Reports another node as unresponsive if any of its workers did not respond.
pub(crate) fn unanswered_node_from_workers(member: &RemoteMember, workers: &[u16]) -> Option<UnansweredNode> {
    (!workers.is_empty()).then(|| member.to_unanswered_node(describe_unanswered_workers(workers)))
}

fn merge_summaries(mut a: SessionSummary, b: SessionSummary) -> SessionSummary {
    let merge_counts = |a: &mut BTreeMap<String, u64>, b: BTreeMap<String, u64>| {
        b.into_iter().for_each(|(k, n)| *a.entry(k).or_default() += n);
    };
    a.table_capacity = a.table_capacity.min(b.table_capacity);
    for (sum, increment) in [
        (&mut a.unicast, b.unicast),
        (&mut a.multicast, b.multicast),
        (&mut a.valid, b.valid),
        (&mut a.handshake_pending, b.handshake_pending),
        (&mut a.invalidated, b.invalidated),
        (&mut a.denied_by_policy, b.denied_by_policy),
        (&mut a.without_timeout, b.without_timeout),
        (&mut a.infinite_timeouts_capped, b.infinite_timeouts_capped),
        (&mut a.in_use, b.in_use),
        (&mut a.replicas, b.replicas),
        (&mut a.created, b.created),
        (&mut a.refused_table_full, b.refused_table_full),
    ] {
        *sum += increment;
    }
    a.matching_sessions = a.matching_sessions.map(|n| n + b.matching_sessions.unwrap_or(0));
    merge_counts(&mut a.by_protocol, b.by_protocol);
    merge_counts(&mut a.by_state, b.by_state);
    merge_counts(&mut a.ended_by_cause, b.ended_by_cause);
    a.nodes.extend(b.nodes);
    a.unanswered_workers.extend(b.unanswered_workers);
    a
}

/// Implements the cluster-wide `session clear` and its preview.
pub(crate) async fn clear(node: &Arc<Node>, request: &ClearRequest) -> Result<ClearReply, ApiError> {
    let QueryTargets { includes_local, remote_members } = select_targets(node, &request.query)?;
    let forwarded = ClearRequest { query: query_for_peers(&request.query), ..request.clone() };
    let local = async {
        match includes_local {
            true => clear::clear_local(node, request).await,
            false => Ok(ClearReply::default()),
        }
    };
    let requests = request_from_members(
        &node.core,
        &remote_members,
        request::ClearSessions,
        &forwarded,
        SESSION_SCAN_REQUEST_TIMEOUT,
    );
    let (local, MemberResponses { responses, unanswered_nodes }) = tokio::join!(local, requests);
    let mut reply = local?;
    reply.unanswered_nodes.extend(unanswered_nodes);
    for (member, node_reply) in responses {
        reply.cleared += node_reply.cleared;
        reply.nodes.extend(node_reply.nodes);
        reply.operator_ssh_session = reply.operator_ssh_session.take().or(node_reply.operator_ssh_session);
        reply.unanswered_nodes.extend(unanswered_node_from_workers(member, &node_reply.unanswered_workers));
    }
    reply.nodes.sort_by_key(|n| n.node_id);
    Ok(reply)
}
