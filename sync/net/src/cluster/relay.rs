//! Requests between daemons, with streaming responses of any length.
//!
//! Each request uses a bidirectional stream on the connection that the requester opened. The request is a
//! single message. The response is a status, followed by bytes until the stream ends. An incomplete response
//! causes an error and is never silently truncated. These streams have the lowest priority on the connection,
//! and a slow reader blocks only its own stream.
//!
//! A request that changes state runs only after the requester confirms that it is still waiting. After a
//! partition or a stall, a request can arrive seconds late, when the operator has already seen a timeout.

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

/// Maximum number of concurrent daemon-to-daemon requests from one peer. Further requests get status 503.
/// Each stalled reader can use up a stream's flow control window, and this limit keeps the total below the
/// connection's window.
pub(super) const RELAYED: usize = 8;
/// Maximum request size in bytes.
const REQUEST_LONGEST: usize = 128 << 10;
/// Maximum number of response bytes per read.
const CHUNK: usize = 64 << 10;
/// Stream priority, below that of Raft's streams (0 and higher).
const PRIORITY: i32 = -1;
/// Timeout for receiving a request.
const REQUEST: Duration = Duration::from_secs(5);
/// The interim status that asks the requester to confirm that it is still waiting, like HTTP 100 Continue.
const CONTINUE: u16 = 100;
/// The stream reset code for a response that the sender aborted.
const BROKEN: VarInt = VarInt::from_u32(1);

/// An incoming response. Dropping it early makes the peer stop producing the body.
pub struct NodeReply {
    /// An HTTP status code.
    pub status: u16,
    receive: RecvStream,
}

impl NodeReply {
    /// Returns the next chunk of the body, or `None` at the end. Fails if the peer aborted the response or
    /// the connection broke.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        match self.receive.read_chunk(CHUNK, true).await {
            Ok(chunk) => Ok(chunk.map(|c| c.bytes)),
            Err(quinn::ReadError::Reset(_)) => Err("the peer aborted its response".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Reads the entire body. Fails like [`NodeReply::next`], or if the body exceeds `longest` bytes.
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

/// Sends a request to a member. The status must arrive before `within` elapses.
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

/// Sends `CONTINUE`, and returns true if the requester confirms that it is still waiting.
async fn still_waits(send: &mut SendStream, receive: &mut RecvStream) -> Result<bool, MessageError> {
    frame::write_message(send, MessageKind::Reply, &codec::encode(&CONTINUE)).await?;
    Ok(matches!(timeout(REQUEST, frame::read_message(receive, MessageKind::Ask)).await, Ok(Ok(_))))
}

/// Handles a request whose frame header has been read. An error means that the peer violated the protocol or
/// disconnected.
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
        // Detect that the requester has gone even while there is nothing to write.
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

/// A guard that resets the stream unless the response is complete, for example after an error, a panic in the
/// handler or a shutdown. quinn finishes a stream on drop, so a partial response would otherwise look
/// complete.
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
