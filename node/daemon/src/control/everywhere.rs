//! Cluster-wide session commands. Each node responds for the sessions that it owns, and this module merges
//! the responses. Long responses are streamed line by line.

use super::clear;
use super::error::{ApiError, StreamAnswer};
use super::lines::{CHUNKS, Sender, line, lines};
use super::sessions::{self, CheckedListing};
use super::sort::SortOrder;
use super::targets::{Targets, targets};
use super::whose::ListScope;
use super::whose::{belief, whose};
use crate::node::Node;
use crate::parts::members::{AnswerLines, MemberAnswers, NoMemberAnswer, OtherMember, WALK_MAX, ask_each};
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_api::{
    ClearReply, ClearRequest, ListEnd, ListLine, NodeSummary, SessionQuery, SessionShow, SessionSummary,
    UnansweredNode, question,
};
use tidegate_dataplane::session::record::SessionId;
use tokio::sync::mpsc;

/// Lines are batched into chunks of about this many bytes.
const CHUNK: usize = 64 << 10;
/// The prefix that identifies a session line without parsing it.
const SESSION: &[u8] = b"{\"session\"";

/// Returns the query to forward to another node, without the options that select nodes.
pub(super) fn passed_on(query: &SessionQuery) -> SessionQuery {
    SessionQuery { node: None, owner: None, local: false, ..query.clone() }
}

/// Attaches this node's cluster view to the query, so that all nodes determine session ownership
/// consistently.
pub(super) fn by_one_view(node: &Node, query: SessionQuery) -> SessionQuery {
    SessionQuery { view: belief(node), ..query }
}

/// Streams the cluster-wide `session list`.
pub(super) fn list(node: Arc<Node>, query: SessionQuery, asked: CheckedListing) -> StreamAnswer {
    let targets = targets(&node, &query)?;
    let query = by_one_view(&node, query);
    let asked = asked.by(whose(&node, &query, ListScope::Owned));
    Ok(lines(move |sender| async move {
        let end = match asked.order {
            None => one_by_one(&node, &query, asked, targets, &sender).await,
            Some(order) => merged(&node, &query, asked, order, targets, &sender).await,
        };
        if let Some(end) = end {
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(line(&ListLine::End(end)))).await;
        }
    }))
}

/// Collects up to `most` matching sessions from all nodes that respond, and maps each through `part`.
pub(super) async fn some<T>(
    node: &Arc<Node>,
    query: &SessionQuery,
    most: usize,
    part: impl Fn(SessionShow) -> T,
) -> Result<Vec<T>, ApiError> {
    let mut targets = targets(node, query)?;
    targets.here &= !node.is_witness();
    let query = by_one_view(node, query.clone());
    let asked =
        CheckedListing::read(node, &query, ListScope::Owned)?.by(whose(node, &query, ListScope::Owned));
    let mut found = Vec::new();
    for member in sources(&targets) {
        let Ok(mut lines) = open(node, member, &query, &asked).await else { continue };
        while let Ok(Some(line)) = lines.next().await {
            if let Ok(ListLine::Session(session)) = serde_json::from_slice(&line)
                && found.len() < most
            {
                found.push(part(*session));
            }
        }
    }
    Ok(found)
}

/// Starts listing the sessions of `member`, or of this node if `member` is `None`.
async fn open(
    node: &Arc<Node>,
    member: Option<&OtherMember>,
    query: &SessionQuery,
    asked: &CheckedListing,
) -> Result<AnswerLines, String> {
    let Some(member) = member else {
        let (sender, receiver) = mpsc::channel(CHUNKS);
        tokio::spawn(sessions::send_own(node.clone(), asked.clone(), sender));
        return Ok(AnswerLines::here(receiver));
    };
    let query = SessionQuery { limit: Some(asked.limit).filter(|l| *l < u64::MAX), ..query.clone() };
    member.follow(&node.core, question::Sessions, &passed_on(&query)).await.map_err(NoMemberAnswer::why)
}

fn sources(targets: &Targets) -> impl Iterator<Item = Option<&OtherMember>> {
    targets.here.then_some(None).into_iter().chain(targets.others.iter().map(Some))
}

/// Merges the trailer of one node's listing into the overall trailer, `end`.
fn absorb(end: &mut ListEnd, member: Option<&OtherMember>, part: ListEnd) {
    if let Some(matched) = part.matched {
        *end.matched.get_or_insert(0) += matched;
    }
    match member {
        None => end.unanswered_workers.extend(part.unanswered_workers),
        Some(member) if !part.unanswered_workers.is_empty() => {
            end.unanswered_nodes.push(member.unanswered(workers(&part.unanswered_workers)));
        }
        Some(_) => {}
    }
}

fn workers(silent: &[u16]) -> String {
    let list: Vec<String> = silent.iter().map(u16::to_string).collect();
    format!("worker {} did not answer", list.join(", "))
}

/// Streams an unsorted listing, one node after another. Returns `None` if the client disconnected.
async fn one_by_one(
    node: &Arc<Node>,
    query: &SessionQuery,
    asked: CheckedListing,
    targets: Targets,
    sender: &Sender,
) -> Option<ListEnd> {
    let mut end = ListEnd::default();
    for member in sources(&targets) {
        let left = CheckedListing { limit: asked.limit - end.listed, ..asked.clone() };
        if left.limit == 0 {
            break;
        }
        let part = match open(node, member, query, &left).await {
            Ok(mut lines) => pass_on(&mut lines, &mut end.listed, sender).await?,
            Err(why) => Err(why),
        };
        match part {
            Ok(part) => absorb(&mut end, member, part),
            Err(why) => end.unanswered_nodes.push(unanswered(node, member, why)),
        }
    }
    Some(end)
}

/// Describes a node whose sessions are missing. A `member` of `None` means this node.
fn unanswered(node: &Node, member: Option<&OtherMember>, why: String) -> UnansweredNode {
    match member {
        Some(member) => member.unanswered(why),
        None => UnansweredNode { node: node.name(), node_id: node.id(), why },
    }
}

/// Forwards one node's session lines and returns its trailer. Returns `None` if the client disconnected.
async fn pass_on(
    lines: &mut AnswerLines,
    listed: &mut u64,
    sender: &Sender,
) -> Option<Result<ListEnd, String>> {
    let mut chunk = BytesMut::new();
    loop {
        let next = lines.next().await;
        let ended = match next {
            Ok(Some(line)) if line.starts_with(SESSION) => {
                chunk.extend_from_slice(&line);
                *listed += 1;
                None
            }
            Ok(Some(line)) => Some(match serde_json::from_slice(&line) {
                Ok(ListLine::End(end)) => Ok(end),
                _ => Err("cannot parse the response".to_owned()),
            }),
            Ok(None) => Some(Err("the response was truncated".to_owned())),
            Err(why) => Some(Err(why)),
        };
        if (chunk.len() >= CHUNK || ended.is_some()) && !chunk.is_empty() {
            sender.send(Ok(chunk.split().freeze())).await.ok()?;
        }
        if let Some(ended) = ended {
            return Some(ended);
        }
    }
}

/// One node's sorted listing. `head` is its next session, with the sort key.
struct SortedPart<'a> {
    member: Option<&'a OtherMember>,
    lines: AnswerLines,
    head: Option<((u128, SessionId), Bytes)>,
}

impl SortedPart<'_> {
    /// Reads the next session into `head`. At the end of the listing or on an error, clears `head` and
    /// updates `end`.
    async fn advance(&mut self, order: SortOrder, node: &Node, end: &mut ListEnd) {
        let next = async {
            let line = self.lines.next().await?.ok_or("the response was truncated")?;
            let read: ListLine =
                serde_json::from_slice(&line).map_err(|e| format!("cannot parse the response: {e}"))?;
            Ok::<_, String>((read, line))
        };
        self.head = match next.await {
            Ok((ListLine::Session(session), line)) => Some((order.key_of(&session), line)),
            Ok((ListLine::End(part), _)) => {
                absorb(end, self.member, part);
                None
            }
            Err(why) => {
                end.unanswered_nodes.push(unanswered(node, self.member, why));
                None
            }
        };
    }
}

/// Merges the nodes' sorted listings and streams the first `limit` sessions. Returns `None` if the client
/// disconnected.
async fn merged(
    node: &Arc<Node>,
    query: &SessionQuery,
    asked: CheckedListing,
    order: SortOrder,
    targets: Targets,
    sender: &Sender,
) -> Option<ListEnd> {
    let mut end = ListEnd::default();
    let asked = &asked;
    let opened =
        sources(&targets).map(|member| async move { (member, open(node, member, query, asked).await) });
    let mut parts = Vec::new();
    for (member, lines) in join_all(opened).await {
        match lines {
            Ok(lines) => {
                let mut part = SortedPart { member, lines, head: None };
                part.advance(order, node, &mut end).await;
                parts.push(part);
            }
            Err(why) => end.unanswered_nodes.push(unanswered(node, member, why)),
        }
    }
    let mut chunk = BytesMut::new();
    loop {
        let heads = parts.iter().enumerate().filter_map(|(i, p)| Some((p.head.as_ref()?.0, i)));
        let Some((_, first)) = heads.min() else { break };
        let part = &mut parts[first];
        let taken = part.head.take();
        // Keep reading beyond the limit, because each node's trailer contains its match count.
        if let Some((_, line)) = taken.filter(|_| end.listed < asked.limit) {
            chunk.extend_from_slice(&line);
            end.listed += 1;
        }
        part.advance(order, node, &mut end).await;
        if chunk.len() >= CHUNK {
            sender.send(Ok(chunk.split().freeze())).await.ok()?;
        }
    }
    if !chunk.is_empty() {
        sender.send(Ok(chunk.freeze())).await.ok()?;
    }
    Some(end)
}

/// Implements `session show`. Returns the owner's version of the session, or a replica if the owner does not
/// respond.
pub(super) async fn show(node: &Arc<Node>, query: &SessionQuery, id: &str) -> Result<SessionShow, ApiError> {
    let Targets { here, others } = targets(node, query)?;
    let own = if here { sessions::find(node, query).await? } else { (None, Vec::new()) };
    if let Some(session) = own.0.clone().filter(|s| s.owner == node.name()) {
        return Ok(session);
    }
    let passed = passed_on(query);
    let asked = others.iter().map(|m| m.ask(&node.core, question::Session, &passed, WALK_MAX));
    let mut found: Vec<SessionShow> = own.0.into_iter().collect();
    let mut silent = Vec::new();
    for (member, answer) in others.iter().zip(join_all(asked).await) {
        match answer {
            // The owner's version is authoritative.
            Ok(session) if session.owner == member.name => return Ok(session),
            Ok(session) => found.push(session),
            Err(NoMemberAnswer::NotFound) => {}
            Err(NoMemberAnswer::Silent(why)) => silent.push(format!("{}: {why}", member.name)),
        }
    }
    silent.extend((!own.1.is_empty()).then(|| workers(&own.1)));
    match (found.into_iter().next(), silent.is_empty()) {
        (Some(session), _) => Ok(session),
        (None, true) => Err(ApiError::not_found(format!("there is no session {id}; it may have ended"))),
        (None, false) => Err(ApiError::degraded(format!(
            "session {id} was not found, but may exist on these nodes or workers, which did not answer:\n  \
             {}",
            silent.join("\n  ")
        ))),
    }
}

/// Implements the cluster-wide `session summary`.
pub(super) async fn summary(node: &Arc<Node>, query: &SessionQuery) -> Result<SessionSummary, ApiError> {
    let Targets { here, others } = targets(node, query)?;
    let query = &by_one_view(node, query.clone());
    let passed = passed_on(query);
    let mut parts = Vec::new();
    if here {
        parts.push(sessions::summary_here(node, query, ListScope::Owned).await?);
    }
    let MemberAnswers { given, mut silent } =
        ask_each(&node.core, &others, question::SummarizeSessions, &passed, WALK_MAX).await;
    for (member, part) in given {
        silent.extend(there(member, &part.unanswered_workers));
        parts.push(SessionSummary { unanswered_workers: Vec::new(), ..part });
    }
    let mut sum = parts.into_iter().reduce(add).unwrap_or_default();
    sum.nodes.sort_by_key(|n: &NodeSummary| n.node_id);
    sum.unanswered_nodes = silent;
    Ok(sum)
}

/// Reports another node as unresponsive if any of its workers did not respond.
pub(super) fn there(member: &OtherMember, silent: &[u16]) -> Option<UnansweredNode> {
    (!silent.is_empty()).then(|| member.unanswered(workers(silent)))
}

fn add(mut a: SessionSummary, b: SessionSummary) -> SessionSummary {
    let map = |a: &mut BTreeMap<String, u64>, b: BTreeMap<String, u64>| {
        b.into_iter().for_each(|(k, n)| *a.entry(k).or_default() += n);
    };
    a.maximum = a.maximum.min(b.maximum);
    for (sum, part) in [
        (&mut a.unicast, b.unicast),
        (&mut a.multicast, b.multicast),
        (&mut a.valid, b.valid),
        (&mut a.pending, b.pending),
        (&mut a.invalidated, b.invalidated),
        (&mut a.in_drop, b.in_drop),
        (&mut a.never, b.never),
        (&mut a.never_capped, b.never_capped),
        (&mut a.in_use, b.in_use),
        (&mut a.copies, b.copies),
        (&mut a.created, b.created),
        (&mut a.failed, b.failed),
    ] {
        *sum += part;
    }
    a.matching = a.matching.map(|n| n + b.matching.unwrap_or(0));
    map(&mut a.by_protocol, b.by_protocol);
    map(&mut a.by_state, b.by_state);
    map(&mut a.ended, b.ended);
    a.nodes.extend(b.nodes);
    a.unanswered_workers.extend(b.unanswered_workers);
    a
}

/// Implements the cluster-wide `session clear` and its preview.
pub(super) async fn clear(node: &Arc<Node>, request: &ClearRequest) -> Result<ClearReply, ApiError> {
    let Targets { here, others } = targets(node, &request.query)?;
    let passed = ClearRequest { query: passed_on(&request.query), ..request.clone() };
    let own = async {
        match here {
            true => clear::clear_here(node, request).await,
            false => Ok(ClearReply::default()),
        }
    };
    let asked = ask_each(&node.core, &others, question::ClearSessions, &passed, WALK_MAX);
    let (own, MemberAnswers { given, silent }) = tokio::join!(own, asked);
    let mut reply = own?;
    reply.unanswered_nodes.extend(silent);
    for (member, part) in given {
        reply.cleared += part.cleared;
        reply.nodes.extend(part.nodes);
        reply.own_connection = reply.own_connection.take().or(part.own_connection);
        reply.unanswered_nodes.extend(there(member, &part.unanswered_workers));
    }
    reply.nodes.sort_by_key(|n| n.node_id);
    Ok(reply)
}
