//! Requests from daemon to daemon: a question of any kind whose answer streams, as long as it likes.
//!
//! Each takes a bidirectional stream on the connection that the asker dialled: the request in one message, then a
//! status, then bytes until the end. An answer that is not finished in order is broken, never short. Its
//! streams yield to everything else on the connection, and a reader that is slow holds up only its own.
//!
//! What changes something is not done before its asker has said once more that it waits: a way that was cut, or a node
//! that stood still, delivers requests seconds later, when their operators were told that there was no answer.

use crate::member::request::{NodeAnswer, NodeRequest};
use crate::member::shared::MemberShared;
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::printable;
use bytes::Bytes;
use futures::StreamExt;
use quinn::{Connection, RecvStream, SendStream, VarInt};
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync::codec;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Requests of one peer that are answered at the same time; a further one is told that the node is busy. A reader
/// that stands still holds up to a stream's window, and together they stay below the connection's.
pub(super) const RELAYED: usize = 8;
/// Longest request.
const REQUEST_LONGEST: usize = 128 << 10;
/// Bytes of an answer that are read at once.
const CHUNK: usize = 64 << 10;
/// Beside Raft's streams, whose priority is 0.
const PRIORITY: i32 = -1;
/// How long a request may take to come in.
const REQUEST: Duration = Duration::from_secs(5);
/// The status that asks whether the asker still waits; as in HTTP.
const CONTINUE: u16 = 100;
/// An answer that its maker broke off.
const BROKEN: VarInt = VarInt::from_u32(1);

/// An answer that comes in. Dropped before its end, the other side stops making it.
pub struct NodeReply {
    /// As in HTTP.
    pub status: u16,
    receive: RecvStream,
}

impl NodeReply {
    /// The next part of the body; `None` at its end.
    ///
    /// # Errors
    /// It was broken off, or the connection was.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        match self.receive.read_chunk(CHUNK, true).await {
            Ok(chunk) => Ok(chunk.map(|c| c.bytes)),
            Err(quinn::ReadError::Reset(_)) => Err("the peer aborted its response".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// All of a body that is at most so long.
    ///
    /// # Errors
    /// As [`NodeReply::next`], or it is longer.
    pub async fn all(mut self, longest: usize) -> Result<Vec<u8>, String> {
        let mut body = Vec::new();
        while let Some(part) = self.next().await? {
            if body.len() + part.len() > longest {
                return Err("the peer's response is too long".to_owned());
            }
            body.extend_from_slice(&part);
        }
        Ok(body)
    }
}

/// Asks a member; the status must come `within` that time.
pub(super) async fn ask(
    shared: &Arc<MemberShared>,
    node: NodeId,
    request: &NodeRequest,
    within: Duration,
) -> Result<NodeReply, String> {
    let exchange = async {
        let connection = shared.peers.connected(node, within).await?;
        open(&connection, request).await.map_err(|e| e.to_string())
    };
    match timeout(within, exchange).await {
        Ok(reply) => reply,
        Err(_) => Err(format!("no answer within {} ms", within.as_millis())),
    }
}

async fn open(connection: &Connection, request: &NodeRequest) -> Result<NodeReply, MessageError> {
    let (mut send, mut receive) = connection.open_bi().await.map_err(quinn::ReadError::from)?;
    frame::write_message(&mut send, MessageKind::Ask, &codec::encode(request)).await?;
    let mut status = read_status(&mut receive).await?;
    if status == CONTINUE {
        frame::write_message(&mut send, MessageKind::Ask, &[]).await?;
        status = read_status(&mut receive).await?;
    }
    let _ = send.finish();
    Ok(NodeReply { status, receive })
}

async fn read_status(receive: &mut RecvStream) -> Result<u16, MessageError> {
    let head = frame::read_message(receive, MessageKind::Reply).await?;
    Ok(codec::decode::<u16, 16>(&head)?)
}

/// Whether who asked still waits for the answer.
async fn still_waits(send: &mut SendStream, receive: &mut RecvStream) -> Result<bool, MessageError> {
    frame::write_message(send, MessageKind::Reply, &codec::encode(&CONTINUE)).await?;
    Ok(matches!(timeout(REQUEST, frame::read_message(receive, MessageKind::Ask)).await, Ok(Ok(_))))
}

/// Answers a request whose envelope was read; `Err`: the peer broke the protocol or is gone.
pub(super) async fn serve(
    shared: &Arc<MemberShared>,
    from: NodeId,
    length: usize,
    send: &mut SendStream,
    receive: &mut RecvStream,
    places: &Arc<Semaphore>,
) -> Result<(), MessageError> {
    let Ok(body) = timeout(REQUEST, frame::read_body(receive, length)).await else { return Ok(()) };
    let mut request = codec::decode::<NodeRequest, REQUEST_LONGEST>(&body?)?;
    request.by = format!("{} (via node {from})", printable(&request.by, 200));
    let _ = send.set_priority(PRIORITY);
    let handler = shared.handler.get().cloned();
    let place = places.clone().try_acquire_owned();
    let full = shared.state.borrow().members.get(&from).is_some_and(|m| m.role == Role::Node);
    let answer = match (handler, &place) {
        _ if !full => refusal(403, "you ran the command on a witness. Run it on a firewall node instead"),
        (None, _) => refusal(503, "the node is still starting"),
        (_, Err(_)) => refusal(503, "the node is busy with too many other commands. Try again"),
        (Some(_), Ok(_)) if request.body.is_some() && !still_waits(send, receive).await? => return Ok(()),
        (Some(handler), Ok(_)) => handler(from, request).await,
    };
    let NodeAnswer { status, mut body } = answer;
    let mut answering = Answering { send, whole: false };
    frame::write_message(answering.send, MessageKind::Reply, &codec::encode(&status)).await?;
    loop {
        // Also while nothing is to be written it is noticed that the asker has gone.
        let part = tokio::select! {
            part = body.next() => part,
            _ = answering.send.stopped() => return Ok(()),
        };
        match part {
            Some(Ok(part)) => answering.send.write_all(&part).await?,
            Some(Err(why)) => {
                tracing::debug!(%from, why, "a response to a peer was aborted");
                return Ok(());
            }
            None => {
                answering.whole = true;
                let _ = answering.send.finish();
                return Ok(());
            }
        }
    }
}

/// An answer in the making. Whatever ends it before its end (an error, a fault in who makes it, a node that stops)
/// breaks it off: quinn finishes a stream that is dropped, and what there was of it would pass for all.
struct Answering<'a> {
    send: &'a mut SendStream,
    whole: bool,
}

impl Drop for Answering<'_> {
    fn drop(&mut self) {
        if !self.whole {
            let _ = self.send.reset(BROKEN);
        }
    }
}

fn refusal(status: u16, why: &'static str) -> NodeAnswer {
    NodeAnswer { status, body: futures::stream::once(async move { Ok(why.into()) }).boxed() }
}
