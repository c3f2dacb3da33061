//! Handles inbound connections: the TLS handshake, the hello, and then Raft messages and requests.
//!
//! All input is untrusted. A protocol violation closes the connection. Input that is merely late or excessive
//! is dropped and counted.

use super::rpc;
use super::{admit, relay, rpc_handler};
use crate::member::accept::{self, AcceptError};
use crate::member::counters::increment;
use crate::member::input::RaftInput;
use crate::member::peers::InboundConnection;
use crate::member::pending_handshakes::{
    HANDSHAKE_EVICTED_MESSAGE, HANDSHAKE_TIMEOUT, HandshakeSlot, PendingHandshakes,
};
use crate::member::shared::SharedMemberState;
use crate::member::tls;
use crate::pki::AcceptedConnectionKind;
use crate::quic::endpoint::{self, CloseCode};
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::sanitize_for_log;
use quinn::{Connection, ConnectionError, Endpoint, Incoming, RecvStream, TransportErrorCode};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_sync::cluster::NodeId;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of connections per listen address, including closed ones that are still draining. Further
/// connections are refused immediately. This is far more than a cluster needs, which is two per peer: one for
/// Raft and requests, and one for session replication.
const MAX_CONNECTIONS_PER_LISTENER: usize = 1_024;
/// Maximum number of concurrent requests from one peer. Further requests wait in their streams.
const MAX_CONCURRENT_REQUESTS_PER_PEER: usize = 80;

/// Accepts connections on one listen address until the member stops.
pub(crate) async fn accept_connections(
    shared: Arc<SharedMemberState>,
    endpoint: Endpoint,
    pending_handshakes: Arc<PendingHandshakes>,
) {
    while let Some(incoming) = endpoint.accept().await {
        // Validate the source address with a QUIC Retry first, so that spoofed packets cannot make this node
        // allocate connection state or start a TLS handshake.
        if !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        if endpoint.open_connections() >= MAX_CONNECTIONS_PER_LISTENER {
            increment(&shared.counters.handshakes_refused);
            incoming.refuse();
            continue;
        }
        let slot = pending_handshakes.allocate(incoming.remote_address().ip());
        let task_shared = shared.clone();
        shared.spawn(async move {
            let from = incoming.remote_address();
            let handshake = tokio::select! {
                handshake = timeout(HANDSHAKE_TIMEOUT, complete_handshake(incoming)) => handshake,
                () = slot.wait_evicted() => Ok(Err(HANDSHAKE_EVICTED_MESSAGE.to_owned())),
            };
            match handshake {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(connection))) => dispatch_connection(&task_shared, connection, slot).await,
                Ok(Err(reason)) => report_refused_handshake(&task_shared, from, &reason),
                Err(_) => report_refused_handshake(&task_shared, from, "the handshake timed out"),
            }
        });
    }
}

/// Returns `None` if the peer abandons the handshake, as it does when another of this node's addresses answers first.
async fn complete_handshake(incoming: Incoming) -> Result<Option<Connection>, String> {
    let connecting = incoming.accept().map_err(|e| tls::describe_connection_error(&e))?;
    match connecting.await {
        Err(ConnectionError::ConnectionClosed(close))
            if close.error_code == TransportErrorCode::APPLICATION_ERROR =>
        {
            Ok(None)
        }
        result => result.map(Some).map_err(|e| tls::describe_connection_error(&e)),
    }
}

fn report_refused_handshake(shared: &SharedMemberState, from: SocketAddr, reason: &str) {
    increment(&shared.counters.handshakes_refused);
    if let Some(suppressed) = shared.try_acquire_log_suffix(&format!("handshake {reason}")) {
        tracing::warn!("a connection from {from} was refused: {}{suppressed}", sanitize_for_log(reason, 400));
    }
}

/// Dispatches a connection after its TLS handshake. A member's connection keeps its pending-handshake slot
/// until its hello is accepted.
async fn dispatch_connection(shared: &Arc<SharedMemberState>, connection: Connection, slot: HandshakeSlot) {
    let from = connection.remote_address();
    match tls::identify_peer(&connection) {
        Ok(AcceptedConnectionKind::Joining) => {
            admit::serve_unauthenticated_connection(shared, &connection, &slot).await
        }
        Ok(AcceptedConnectionKind::Member(id)) => serve_member(shared, id, connection, slot).await,
        Ok(AcceptedConnectionKind::Replication(id)) => {
            let server = shared.replication_server().clone();
            match server {
                Some(server) => server.serve(id, connection, slot).await,
                None => connection.close(CloseCode::Refused.code(), b"session replication is not running"),
            }
        }
        Err(reason) => {
            connection.close(CloseCode::Refused.code(), reason.as_bytes());
            report_refused_handshake(shared, from, &reason);
        }
    }
}

async fn serve_member(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    connection: Connection,
    slot: HandshakeSlot,
) {
    if let Err(error) = accept::with_handshake_timeout(&slot, accept_hello(shared, id, &connection)).await {
        shared.peers.unregister_inbound(id, &connection);
        if matches!(error, AcceptError::Refused(_)) || error.is_protocol_violation() {
            increment(&shared.counters.hellos_refused);
        }
        return accept::reject_connection(shared, id, &connection, "", &error).await;
    }
    drop(slot);
    let error = tokio::select! {
        error = serve_requests(shared, id, &connection) => error,
        error = receive_raft_messages(shared, id, &connection) => error,
    };
    close_on_protocol_violation(shared, id, &connection, &error);
    shared.peers.unregister_inbound(id, &connection);
}

async fn accept_hello(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    connection: &Connection,
) -> Result<(), AcceptError> {
    let pending_hello = accept::receive_hello(shared, id, connection).await?;
    // Raise the connection's stream limits and receive window before responding, because the peer may start
    // sending as a member right after the response.
    endpoint::raise_flow_control_limits(connection);
    shared.peers.register_inbound(
        id,
        InboundConnection { connection: connection.clone(), process_id: pending_hello.hello.process_id },
    );
    let state = shared.cluster_state();
    if state.removed_members.contains_key(&id) {
        // The node was removed after its hello was checked.
        connection
            .close(CloseCode::Removed.code(), format!("node {id} was removed from the cluster").as_bytes());
        return Err(AcceptError::Other("the connecting node was removed from the cluster"));
    }
    Ok(pending_hello.accept(shared, state.members.clone(), &[]).await?)
}

/// Closes the connection if `error` is a protocol violation by the peer.
fn close_on_protocol_violation(
    shared: &SharedMemberState,
    id: NodeId,
    connection: &Connection,
    error: &MessageError,
) {
    if !error.is_protocol_violation() {
        return;
    }
    increment(&shared.counters.messages_refused);
    connection.close(CloseCode::ProtocolViolation.code(), error.to_string().as_bytes());
    if let Some(suppressed) = shared.try_acquire_log_suffix(&format!("violation {id}")) {
        tracing::warn!(
            "closed the connection from node {id} after a protocol violation: {error}{suppressed}"
        );
    }
}

/// Accepts a peer's requests and handles each in its own task.
async fn serve_requests(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    connection: &Connection,
) -> MessageError {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS_PER_PEER));
    let relay_permits = Arc::new(relay::RequestPermits::new());
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return MessageError::Truncated };
        let (mut send, mut receive) = match connection.accept_bi().await {
            Ok(streams) => streams,
            Err(error) => return quinn::ReadError::from(error).into(),
        };
        let (task_shared, connection, relay_permits) =
            (shared.clone(), connection.clone(), relay_permits.clone());
        shared.spawn(async move {
            let result = async {
                match frame::read_header(&mut receive).await? {
                    (MessageKind::Request, length) => {
                        let request = rpc::read_request(&mut receive, length).await?;
                        let response = rpc_handler::handle_request(&task_shared, id, request).await;
                        rpc::write_response(&mut send, &response).await
                    }
                    (MessageKind::ApiRequest, length) => {
                        relay::serve_request(
                            &task_shared,
                            id,
                            length,
                            &mut send,
                            &mut receive,
                            &relay_permits,
                        )
                        .await
                    }
                    (actual, _) => {
                        Err(MessageError::UnexpectedKind { actual, expected: MessageKind::Request })
                    }
                }
            };
            if let Err(error) = result.await {
                close_on_protocol_violation(&task_shared, id, &connection, &error);
            }
            drop(permit);
        });
    }
}

/// Receives a peer's Raft messages.
async fn receive_raft_messages(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    connection: &Connection,
) -> MessageError {
    // Read only one long message at a time, because each is buffered in memory as it arrives.
    let bulk_permits = Arc::new(Semaphore::new(1));
    loop {
        let stream = match connection.accept_uni().await {
            Ok(stream) => stream,
            Err(error) => return quinn::ReadError::from(error).into(),
        };
        let (task_shared, connection, bulk_permits) =
            (shared.clone(), connection.clone(), bulk_permits.clone());
        shared.spawn(async move {
            if let Err(error) = read_raft_stream(&task_shared, id, stream, &bulk_permits).await {
                close_on_protocol_violation(&task_shared, id, &connection, &error);
            }
        });
    }
}

async fn read_raft_stream(
    shared: &Arc<SharedMemberState>,
    from: NodeId,
    mut stream: RecvStream,
    bulk_permits: &Semaphore,
) -> Result<(), MessageError> {
    match frame::read_header(&mut stream).await? {
        (MessageKind::Raft, _) => {
            while let Some(message) = frame::read_raft_message(&mut stream).await? {
                shared.send_to_raft(RaftInput::Step { from, message });
            }
            Ok(())
        }
        (MessageKind::Bulk, length) => {
            let _permit = bulk_permits.acquire().await;
            let message = frame::read_body(&mut stream, length).await?;
            shared.send_to_raft(RaftInput::Step { from, message });
            Ok(())
        }
        (actual, _) => Err(MessageError::UnexpectedKind { actual, expected: MessageKind::Raft }),
    }
}
