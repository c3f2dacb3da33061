//! Merges the streams of all nodes into one response, and reconnects to nodes whose stream fails.
//!
//! The status lines (`Watching`, `Lost`, `Found` and `LeftOut`) have the same format in every such stream, so
//! this module writes them as `WatchLine` values.

use super::lines::{Sender, line};
use crate::node::Node;
use crate::parts::members::{AnswerLines, NoMemberAnswer, OtherMember, SOON};
use bytes::BytesMut;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::WatchLine;
use tidegate_api::question::{AskedBy, Lines, Members, Question};
use tokio::task::JoinSet;

/// Maximum number of bytes that are buffered per node for a slow client.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// Delay before reconnecting to a node whose stream failed.
const AGAIN: Duration = Duration::from_secs(1);

/// An endpoint for which all nodes stream lines until the client disconnects.
pub(super) trait Relayed:
    AskedBy<Members> + Question<Request: Clone + Sync, Answer = Lines<Self::Line>>
{
    /// The type of one line of the response.
    type Line;

    /// Forwards another node's lines until its stream fails, and returns the reason.
    fn pass(
        _: &Node,
        _: &OtherMember,
        lines: &mut AnswerLines,
        sender: &Sender,
    ) -> impl Future<Output = String> + Send {
        pass_lines(lines, sender)
    }
}

/// This node's contribution to a merged stream.
pub(super) struct OwnPart<F> {
    /// Workers that did not respond and are missing from the stream.
    pub(super) unanswered_workers: Vec<u16>,
    /// A future that sends this node's lines until the client disconnects.
    pub(super) tell: F,
}

/// Streams the lines of this node and of `others` until the client disconnects.
pub(super) async fn together<Q: Relayed>(
    node: &Arc<Node>,
    mut own: Option<OwnPart<impl Future<Output = ()>>>,
    others: Vec<OtherMember>,
    (question, request): (Q, Q::Request),
    sender: &Sender,
) {
    // Subscribe to all nodes first, because the first line promises that the stream is complete from then on.
    let opened = join_all(others.iter().map(|member| open(node, member, question, &request))).await;
    let mut nodes: Vec<String> = own.iter().map(|_| node.name()).collect();
    let mut unanswered_nodes = Vec::new();
    for (member, lines) in others.iter().zip(&opened) {
        match lines {
            Ok(_) => nodes.push(member.name.clone()),
            Err(why) => unanswered_nodes.push(member.unanswered(why.clone())),
        }
    }
    let unanswered_workers = own.as_mut().map(|own| std::mem::take(&mut own.unanswered_workers));
    let first = WatchLine::Watching {
        node: node.name(),
        nodes,
        unanswered_workers: unanswered_workers.unwrap_or_default(),
        unanswered_nodes,
    };
    if sender.send(Ok(line(&first))).await.is_err() {
        return;
    }
    // Dropping the set on return cancels the other nodes' streams.
    let mut passing = JoinSet::new();
    for (member, lines) in others.into_iter().zip(opened) {
        let (node, request, sender) = (node.clone(), request.clone(), sender.clone());
        passing
            .spawn(async move { pass_on(&node, &member, (question, &request), lines.ok(), &sender).await });
    }
    match own {
        Some(own) => own.tell.await,
        None => sender.closed().await,
    }
}

/// Opens another node's stream and consumes its first line.
async fn open<Q: Relayed>(
    node: &Node,
    member: &OtherMember,
    question: Q,
    request: &Q::Request,
) -> Result<AnswerLines, String> {
    let asked = member.follow(&node.core, question, request).await;
    let mut lines = asked.map_err(NoMemberAnswer::why)?;
    let first = tokio::time::timeout(SOON, lines.next()).await.map_err(|_| "the request timed out")??;
    match first {
        Some(_) => Ok(lines),
        None => Err(CUT_OFF.to_owned()),
    }
}

/// The reason that is reported when a node's stream ends unexpectedly.
pub(super) const CUT_OFF: &str = "the response was interrupted";

/// Forwards another node's lines, and reconnects whenever its stream fails.
async fn pass_on<Q: Relayed>(
    node: &Node,
    member: &OtherMember,
    (question, request): (Q, &Q::Request),
    mut lines: Option<AnswerLines>,
    sender: &Sender,
) {
    // The node may have been down when the stream started.
    let member = &member.clone().patiently();
    loop {
        if let Some(mut lines) = lines {
            let why = Q::pass(node, member, &mut lines, sender).await;
            let lost = WatchLine::Lost(member.unanswered(why));
            if sender.send(Ok(line(&lost))).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(AGAIN).await;
        lines = open(node, member, question, request).await.ok();
        let found = WatchLine::Found { node: member.name.clone() };
        if lines.is_some() && sender.send(Ok(line(&found))).await.is_err() {
            return;
        }
    }
}

/// Forwards lines until the other node's stream fails, and returns the reason. Lines for a slow client are
/// buffered up to `WAITING_BYTES_MAX` and then dropped and counted, so that the connection to the other node
/// never blocks.
async fn pass_lines(lines: &mut AnswerLines, sender: &Sender) -> String {
    let mut waiting = BytesMut::new();
    let mut left_out = 0;
    loop {
        let next = tokio::select! {
            next = lines.next() => next,
            place = sender.reserve(), if !waiting.is_empty() => {
                let Ok(place) = place else { return "the client disconnected".to_owned() };
                place.send(Ok(waiting.split().freeze()));
                continue;
            }
        };
        let why = match next {
            Ok(Some(next)) if waiting.len() + next.len() > WAITING_BYTES_MAX => {
                left_out += 1;
                drop(next);
                continue;
            }
            Ok(Some(next)) => {
                if left_out > 0 {
                    waiting.extend_from_slice(&line(&WatchLine::LeftOut {
                        count: std::mem::take(&mut left_out),
                    }));
                }
                waiting.extend_from_slice(&next);
                continue;
            }
            Ok(None) => CUT_OFF.to_owned(),
            Err(why) => why,
        };
        if !waiting.is_empty() {
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(waiting.freeze())).await;
        }
        return why;
    }
}
