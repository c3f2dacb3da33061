//! Requests between daemons, with streaming responses of any length.
//!
//! Each request uses a bidirectional stream on the connection that the requester opened. The request is a
//! single message. The response is a status, followed by bytes until the stream ends. An incomplete response
//! causes an error and is never silently truncated. These streams have the lowest priority on the connection,
//! and a slow reader blocks only its own stream.
//!
//! A request that changes state runs only after the requester confirms that it is still waiting. After a
//! partition or a stall, a request can arrive seconds late, when the operator has already seen a timeout.

use crate::member::request::{NodeRequest, NodeResponse};
use crate::member::shared::SharedMemberState;
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::sanitize_for_log;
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
const MAX_CONCURRENT_REQUESTS_PER_PEER: usize = 8;
/// The separate limit for paths that end in `/watch` or `/top`. Such requests last long, so they would block all
/// others. Their readers never stall.
const MAX_CONCURRENT_WATCHES_PER_PEER: usize = 48;
/// Maximum request size in bytes.
const MAX_REQUEST_BYTES: usize = 128 << 10;
/// Maximum number of response bytes per read.
const READ_CHUNK_BYTES: usize = 64 << 10;
/// Stream priority, below that of Raft's streams (0 and higher).
const RELAY_STREAM_PRIORITY: i32 = -1;
/// Timeout for receiving a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The interim status that asks the requester to confirm that it is still waiting, like HTTP 100 Continue.
const STATUS_CONTINUE: u16 = 100;
/// The stream reset code for a response that the sender aborted.
const ABORTED_RESPONSE_RESET_CODE: VarInt = VarInt::from_u32(1);

/// The requests that one peer may still start.
pub(super) struct RequestPermits {
    requests: Semaphore,
    watches: Semaphore,
}

impl RequestPermits {
    pub(super) fn new() -> RequestPermits {
        RequestPermits {
            requests: Semaphore::new(MAX_CONCURRENT_REQUESTS_PER_PEER),
            watches: Semaphore::new(MAX_CONCURRENT_WATCHES_PER_PEER),
        }
    }
}

/// An incoming response. Dropping it early makes the peer stop producing the body.
pub struct IncomingResponse {
    /// An HTTP status code.
    pub status: u16,
    stream: RecvStream,
}

impl IncomingResponse {
    /// Returns the next chunk of the body, or `None` at the end. Fails if the peer aborted the response or
    /// the connection broke.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, String> {
        match self.stream.read_chunk(READ_CHUNK_BYTES, true).await {
            Ok(chunk) => Ok(chunk.map(|c| c.bytes)),
            Err(quinn::ReadError::Reset(_)) => Err("the peer aborted its response".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Reads the entire body. Fails like [`IncomingResponse::next_chunk`], or if the body exceeds `max_bytes`
    /// bytes.
    pub async fn read_to_end(mut self, max_bytes: usize) -> Result<Vec<u8>, String> {
        let mut body = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            if body.len() + chunk.len() > max_bytes {
                return Err("the peer's response is too long".to_owned());
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }
}

/// Sends a request to a member. The status must arrive before `time_limit` elapses.
pub(super) async fn send_request(
    shared: &Arc<SharedMemberState>,
    node: NodeId,
    request: &NodeRequest,
    time_limit: Duration,
) -> Result<IncomingResponse, String> {
    let exchange = async {
        let connection = shared.peers.wait_connected(node, time_limit).await?;
        request_on_connection(&connection, request).await.map_err(|e| e.to_string())
    };
    match timeout(time_limit, exchange).await {
        Ok(reply) => reply,
        Err(_) => Err(format!("no answer within {} ms", time_limit.as_millis())),
    }
}

async fn request_on_connection(
    connection: &Connection,
    request: &NodeRequest,
) -> Result<IncomingResponse, MessageError> {
    let (mut send, mut stream) = connection.open_bi().await.map_err(quinn::ReadError::from)?;
    frame::write_message(&mut send, MessageKind::ApiRequest, &codec::encode(request)).await?;
    let mut status = read_status(&mut stream).await?;
    if status == STATUS_CONTINUE {
        frame::write_message(&mut send, MessageKind::ApiRequest, &[]).await?;
        status = read_status(&mut stream).await?;
    }
    let _ = send.finish();
    Ok(IncomingResponse { status, stream })
}

async fn read_status(receive: &mut RecvStream) -> Result<u16, MessageError> {
    let head = frame::read_message(receive, MessageKind::ApiResponse).await?;
    Ok(codec::decode::<u16, 16>(&head)?)
}

/// Sends `STATUS_CONTINUE`, and returns true if the requester confirms that it is still waiting.
async fn confirm_requester_waiting(
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<bool, MessageError> {
    frame::write_message(send, MessageKind::ApiResponse, &codec::encode(&STATUS_CONTINUE)).await?;
    Ok(matches!(
        timeout(REQUEST_TIMEOUT, frame::read_message(receive, MessageKind::ApiRequest)).await,
        Ok(Ok(_))
    ))
}

/// Handles a request whose frame header has been read. An error means that the peer violated the protocol or
/// disconnected.
pub(super) async fn serve_request(
    shared: &Arc<SharedMemberState>,
    from: NodeId,
    length: usize,
    send_stream: &mut SendStream,
    receive: &mut RecvStream,
    permits: &RequestPermits,
) -> Result<(), MessageError> {
    let Ok(body) = timeout(REQUEST_TIMEOUT, frame::read_body(receive, length)).await else { return Ok(()) };
    let mut request = codec::decode::<NodeRequest, MAX_REQUEST_BYTES>(&body?)?;
    request.requested_by = format!("{} (via node {from})", sanitize_for_log(&request.requested_by, 200));
    let _ = send_stream.set_priority(RELAY_STREAM_PRIORITY);
    let handler = shared.request_handler.get().cloned();
    let is_watch =
        request.path.split('?').next().is_some_and(|path| path.ends_with("/watch") || path.ends_with("/top"));
    let permit = if is_watch { &permits.watches } else { &permits.requests }.try_acquire();
    let is_firewall_node =
        shared.cluster_state.borrow().members.get(&from).is_some_and(|m| m.role == Role::Node);
    let response = match (handler, &permit) {
        _ if !is_firewall_node => {
            error_response(403, "you ran the command on a witness. Run it on a firewall node instead")
        }
        (None, _) => error_response(503, "the node is still starting"),
        (_, Err(_)) => error_response(503, "the node is busy with too many other commands. Try again"),
        (Some(_), Ok(_))
            if request.body.is_some() && !confirm_requester_waiting(send_stream, receive).await? =>
        {
            return Ok(());
        }
        (Some(handler), Ok(_)) => handler(from, request).await,
    };
    let NodeResponse { status, mut body } = response;
    let mut guard = IncompleteResponseResetGuard { send_stream, is_complete: false };
    frame::write_message(guard.send_stream, MessageKind::ApiResponse, &codec::encode(&status)).await?;
    loop {
        // Detect that the requester has gone even while there is nothing to write.
        let chunk = tokio::select! {
            chunk = body.next() => chunk,
            _ = guard.send_stream.stopped() => return Ok(()),
        };
        match chunk {
            Some(Ok(chunk)) => guard.send_stream.write_all(&chunk).await?,
            Some(Err(reason)) => {
                tracing::debug!(%from, why = reason, "a response to a peer was aborted");
                return Ok(());
            }
            None => {
                guard.is_complete = true;
                let _ = guard.send_stream.finish();
                return Ok(());
            }
        }
    }
}

/// A guard that resets the stream unless the response is complete, for example after an error, a panic in the
/// handler or a shutdown. quinn finishes a stream on drop, so a partial response would otherwise look
/// complete.
struct IncompleteResponseResetGuard<'a> {
    send_stream: &'a mut SendStream,
    is_complete: bool,
}

impl Drop for IncompleteResponseResetGuard<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            let _ = self.send_stream.reset(ABORTED_RESPONSE_RESET_CODE);
        }
    }
}

fn error_response(status: u16, reason: &'static str) -> NodeResponse {
    NodeResponse { status, body: futures::stream::once(async move { Ok(reason.into()) }).boxed() }
}
