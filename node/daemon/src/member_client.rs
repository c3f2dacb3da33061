//! Sends requests to the daemons of other members.
//!
//! Each member answers only for the sessions that it owns, so the responses of all members add up without
//! duplicates.

use crate::core::NodeCore;
use crate::replication::NodeReplicationState;
use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, FutureExt, join_all};
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::time::Duration;
use tidegate_api::exit::Exit;
use tidegate_api::request::{ApiRequest, CallableBy, JsonLines, MemberCaller, encode_request};
use tidegate_api::{ErrorBody, UnansweredNode};
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync_net::cluster::{IncomingResponse, NodeRequest};
use tokio::sync::mpsc;

/// Timeout for a member to start responding to a cheap request.
pub(crate) const CHEAP_MEMBER_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a request that makes the member scan its session table.
pub(crate) const SESSION_SCAN_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Time that a member that is believed to be down gets to start responding, in place of the request's own
/// timeout.
const DOWN_MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum size in bytes of a response that is not streamed.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum size in bytes of one line of a streamed response.
const MAX_STREAMED_LINE_BYTES: usize = 1 << 20;

/// The path and the body of a request.
type EncodedRequest = serde_json::Result<(String, Option<Vec<u8>>)>;
type BodyResult = Result<Vec<u8>, MemberRequestError>;

/// Another cluster member to which requests can be sent.
#[derive(Clone, Debug)]
pub(crate) struct RemoteMember {
    pub(crate) id: u16,
    pub(crate) name: String,
    pub(crate) role: Role,
    is_alive: bool,
}

/// The reason why a request to a member failed.
pub(crate) enum MemberRequestError {
    /// The member returned status 404.
    NotFound,
    /// A safety check of the member refused the request.
    Refused(String),
    /// The member did not respond, or returned an error or an invalid response.
    Failed(String),
}

impl MemberRequestError {
    /// Returns the error message, for a request that every member is expected to support.
    pub(crate) fn into_message(self) -> String {
        match self {
            MemberRequestError::Failed(message) | MemberRequestError::Refused(message) => message,
            MemberRequestError::NotFound => {
                "that node does not support this request, and may be running a different release".to_owned()
            }
        }
    }
}

impl RemoteMember {
    pub(crate) fn to_unanswered_node(&self, reason: impl Into<String>) -> UnansweredNode {
        UnansweredNode { node: self.name.clone(), node_id: self.id, reason: reason.into() }
    }

    /// Returns true if the member is believed to be alive.
    pub(crate) fn is_alive(&self) -> bool {
        self.is_alive
    }

    /// Treats the member as alive, so that it gets the full timeout even before its heartbeats arrive.
    pub(crate) fn assume_alive(self) -> RemoteMember {
        RemoteMember { is_alive: true, ..self }
    }

    /// Sends a request and returns the parsed response, which must be complete within `timeout`. A member
    /// that is believed to be down must start responding within `DOWN_MEMBER_RESPONSE_TIMEOUT`.
    pub(crate) async fn send_request<Q>(
        &self,
        core: &NodeCore,
        endpoint: Q,
        request: &Q::Request,
        timeout: Duration,
    ) -> Result<Q::Response, MemberRequestError>
    where
        Q: CallableBy<MemberCaller> + ApiRequest<Response: DeserializeOwned>,
    {
        parse_response(self.fetch_body(core, encode_request(endpoint, request), timeout).await)
    }

    /// The future is boxed, so that it is compiled once and not into each caller.
    fn fetch_body<'a>(
        &'a self,
        core: &'a NodeCore,
        request: EncodedRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, BodyResult> {
        let read = async move {
            let reply = self.send_without_decoding_response(core, request, timeout).await?;
            reply.read_to_end(MAX_RESPONSE_BYTES).await.map_err(MemberRequestError::Failed)
        };
        let timeout_error =
            move |_| MemberRequestError::Failed(format!("no answer within {} ms", timeout.as_millis()));
        Box::pin(async move { tokio::time::timeout(timeout, read).await.map_err(timeout_error)? })
    }

    /// Sends a request and returns the response as a stream of lines. The response must start within `CHEAP_MEMBER_REQUEST_TIMEOUT`,
    /// or within `DOWN_MEMBER_RESPONSE_TIMEOUT` if the member is believed to be down.
    pub(crate) async fn request_stream<Q, T>(
        &self,
        core: &NodeCore,
        endpoint: Q,
        request: &Q::Request,
    ) -> Result<ResponseLines, MemberRequestError>
    where
        Q: CallableBy<MemberCaller> + ApiRequest<Response = JsonLines<T>>,
    {
        self.send_without_decoding_response(
            core,
            encode_request(endpoint, request),
            CHEAP_MEMBER_REQUEST_TIMEOUT,
        )
        .boxed()
        .await
        .map(ResponseLines::from_remote)
    }

    async fn send_without_decoding_response(
        &self,
        core: &NodeCore,
        request: EncodedRequest,
        timeout: Duration,
    ) -> Result<IncomingResponse, MemberRequestError> {
        let Some(cluster) = core.membership.cluster() else {
            return Err(MemberRequestError::Failed(format!(
                "the local node {} is no longer in a cluster",
                core.name()
            )));
        };
        let (path, body) = request.map_err(|e| MemberRequestError::Failed(e.to_string()))?;
        let request = NodeRequest { path, body, requested_by: format!("an operator at {}", core.name()) };
        let timeout = if self.is_alive { timeout } else { DOWN_MEMBER_RESPONSE_TIMEOUT };
        let reply = cluster.send_request(NodeId(self.id.into()), &request, timeout).await;
        let reply = reply.map_err(MemberRequestError::Failed)?;
        if (200..300).contains(&reply.status) {
            return Ok(reply);
        }
        let status = reply.status;
        let text = reply.read_to_end(MAX_STREAMED_LINE_BYTES).await.map_err(MemberRequestError::Failed)?;
        let text = match serde_json::from_slice::<ErrorBody>(&text) {
            Ok(error) if error.exit_code == Exit::Refused => {
                return Err(MemberRequestError::Refused(error.message));
            }
            Ok(error) => error.message,
            Err(_) => String::from_utf8_lossy(&text).into_owned(),
        };
        Err(if status == 404 { MemberRequestError::NotFound } else { MemberRequestError::Failed(text) })
    }
}

fn parse_response<T: DeserializeOwned>(body: BodyResult) -> Result<T, MemberRequestError> {
    serde_json::from_slice(&body?)
        .map_err(|e| MemberRequestError::Failed(format!("cannot parse the member's reply: {e}")))
}

/// The members' responses to one request.
pub(crate) struct MemberResponses<'a, T> {
    pub(crate) responses: Vec<(&'a RemoteMember, T)>,
    pub(crate) unanswered_nodes: Vec<UnansweredNode>,
}

/// Sends a request to all `members` concurrently.
pub(crate) async fn request_from_members<'a, Q>(
    core: &NodeCore,
    members: &'a [RemoteMember],
    endpoint: Q,
    request: &Q::Request,
    timeout: Duration,
) -> MemberResponses<'a, Q::Response>
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response: DeserializeOwned>,
{
    let requests: Vec<BoxFuture<'_, BodyResult>> = members
        .iter()
        .map(|member| member.fetch_body(core, encode_request(endpoint, request), timeout))
        .collect();
    let mut collected = MemberResponses { responses: Vec::new(), unanswered_nodes: Vec::new() };
    for (member, response) in members.iter().zip(join_all(requests).await) {
        match parse_response(response) {
            Ok(response) => collected.responses.push((member, response)),
            Err(error) => collected.unanswered_nodes.push(member.to_unanswered_node(error.into_message())),
        }
    }
    collected
}

/// Returns true if this node is a current member of a cluster, so that other nodes' sessions count too.
pub(crate) fn is_clustered(core: &NodeCore) -> bool {
    core.membership
        .cluster()
        .is_some_and(|c| c.subscribe_state().borrow().members.contains_key(&c.local_node_id()))
}

/// Returns all other forwarding nodes.
pub(crate) fn other_forwarding_nodes(
    core: &NodeCore,
    replication: &NodeReplicationState,
) -> Vec<RemoteMember> {
    other_members_by_role(core, replication, |role| role == Role::Node)
}

/// Returns all other members, including witnesses.
pub(crate) fn other_members(core: &NodeCore, replication: &NodeReplicationState) -> Vec<RemoteMember> {
    other_members_by_role(core, replication, |_| true)
}

fn other_members_by_role(
    core: &NodeCore,
    replication: &NodeReplicationState,
    role_filter: impl Fn(Role) -> bool,
) -> Vec<RemoteMember> {
    let Some(cluster) = core.membership.cluster() else { return Vec::new() };
    let state = cluster.subscribe_state().borrow().clone();
    let (view, peers) = (replication.cluster_view(), cluster.health().peers);
    let others =
        state.members.iter().filter(|(id, m)| role_filter(m.role) && **id != cluster.local_node_id());
    others
        .filter_map(|(id, m)| {
            let number = u16::try_from(id.0).ok()?;
            let is_alive = match &view {
                Some(view) if m.role == Role::Node => view.alive_nodes().iter().any(|b| b.node == number),
                // The member is a witness, or replication has not started, so there is no heartbeat state.
                // Assume that a forwarding node is alive, and that a witness is alive if it is connected.
                _ => {
                    m.role == Role::Node || peers.iter().any(|peer| peer.id == *id && peer.outbound_connected)
                }
            };
            Some(RemoteMember { id: number, name: m.name.clone(), role: m.role, is_alive })
        })
        .collect()
}

/// The lines of a streamed response from this node or another.
pub(crate) struct ResponseLines {
    body_source: ResponseBodySource,
    buffer: BytesMut,
}

enum ResponseBodySource {
    Local(mpsc::Receiver<Result<Bytes, Infallible>>),
    Remote(IncomingResponse),
}

impl ResponseLines {
    pub(crate) fn from_local(receiver: mpsc::Receiver<Result<Bytes, Infallible>>) -> ResponseLines {
        ResponseLines { body_source: ResponseBodySource::Local(receiver), buffer: BytesMut::new() }
    }

    fn from_remote(reply: IncomingResponse) -> ResponseLines {
        ResponseLines { body_source: ResponseBodySource::Remote(reply), buffer: BytesMut::new() }
    }

    /// Returns the next line, including its newline, or `None` at the end of the stream.
    pub(crate) async fn next_line(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            if let Some(line) = tidegate_api::client::split_first_line(&mut self.buffer) {
                return Ok(Some(line));
            }
            if self.buffer.len() > MAX_STREAMED_LINE_BYTES {
                return Err("the node's reply was too large".to_owned());
            }
            let chunk = match &mut self.body_source {
                ResponseBodySource::Local(receiver) => receiver.recv().await.map(|Ok(bytes)| bytes),
                ResponseBodySource::Remote(reply) => reply.next_chunk().await?,
            };
            match chunk {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err("the node's reply broke off before it was complete".to_owned()),
            }
        }
    }
}
