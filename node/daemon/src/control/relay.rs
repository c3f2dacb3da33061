//! Streams of all nodes as one: this node's lines and those of the others, which are asked again when they are lost.
//!
//! What is said of the nodes themselves is the same in every such stream, and written here as lines of `session watch`.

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

/// Bytes of another node's lines that wait for the reader.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// How soon a node that was lost is asked again.
const AGAIN: Duration = Duration::from_secs(1);

/// A question that all nodes answer until the reader goes away.
pub(super) trait Relayed:
    AskedBy<Members> + Question<Request: Clone + Sync, Answer = Lines<Self::Line>>
{
    /// One line of its answer.
    type Line;

    /// Passes another node's lines on until it is lost: why.
    fn pass(
        _: &Node,
        _: &OtherMember,
        lines: &mut AnswerLines,
        sender: &Sender,
    ) -> impl Future<Output = String> + Send {
        pass_lines(lines, sender)
    }
}

/// This node's part of a stream.
pub(super) struct OwnPart<F> {
    /// Workers that take no part.
    pub(super) unanswered_workers: Vec<u16>,
    /// Sends its lines, until the reader goes away.
    pub(super) tell: F,
}

/// This node's lines and those of the others, until the reader goes away.
pub(super) async fn together<Q: Relayed>(
    node: &Arc<Node>,
    mut own: Option<OwnPart<impl Future<Output = ()>>>,
    others: Vec<OtherMember>,
    (question, request): (Q, Q::Request),
    sender: &Sender,
) {
    // Everybody is asked before the first line says that everything is told from here on.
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
    // Ends with this function: so do the other nodes' answers.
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

/// Asks another node; its first line has been read.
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

/// Why a node is lost whose stream has ended.
pub(super) const CUT_OFF: &str = "the response was interrupted";

/// Passes another node's lines on; asks it again when it is lost.
async fn pass_on<Q: Relayed>(
    node: &Node,
    member: &OtherMember,
    (question, request): (Q, &Q::Request),
    mut lines: Option<AnswerLines>,
    sender: &Sender,
) {
    // It may have been away when the stream began.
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

/// Until the other node is lost: why. What the reader does not take in time waits, bounded, and is left out beyond
/// that: the way to the other node stays free.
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
            // A reader that went away needs no more.
            let _ = sender.send(Ok(waiting.freeze())).await;
        }
        return why;
    }
}
