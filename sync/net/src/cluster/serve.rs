//! Handles inbound connections: the TLS handshake, the hello, and then Raft messages and requests.
//!
//! All input is untrusted. A protocol violation closes the connection. Input that is merely late or excessive
//! is dropped and counted.

use super::rpc;
use super::{admit, answer, relay};
use crate::member::counters::count;
use crate::member::greet::{self, CallerError};
use crate::member::input::ThreadInput;
use crate::member::lobby::{CROWDED, HANDSHAKE, Lobby, LobbyPlace};
use crate::member::peers::Inbound;
use crate::member::shared::MemberShared;
use crate::member::tls;
use crate::pki::Accepted;
use crate::quic::endpoint::{self, Close};
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::printable;
use quinn::{Connection, Endpoint, Incoming, RecvStream};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_sync::cluster::NodeId;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of connections per listen address, including closed ones that are still draining. Further
/// connections are refused immediately. This is far more than a cluster needs, which is two per peer: one for
/// Raft and requests, and one for session replication.
const CONNECTIONS: usize = 1_024;
/// Maximum number of concurrent requests from one peer. Further requests wait in their streams.
const QUESTIONS: usize = 32;

/// Accepts connections on one listen address until the member stops.
pub(crate) async fn listen(shared: Arc<MemberShared>, endpoint: Endpoint, lobby: Arc<Lobby>) {
    while let Some(incoming) = endpoint.accept().await {
        // Validate the source address with a QUIC Retry first, so that spoofed packets cannot make this node
        // allocate connection state or start a TLS handshake.
        if !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        if endpoint.open_connections() >= CONNECTIONS {
            count(&shared.counting.handshakes_refused);
            incoming.refuse();
            continue;
        }
        let place = lobby.enter(incoming.remote_address().ip());
        let task = shared.clone();
        shared.spawn(async move {
            let from = incoming.remote_address();
            let shaken = tokio::select! {
                shaken = timeout(HANDSHAKE, shake_hands(incoming)) => shaken,
                () = place.taken() => Ok(Err(CROWDED.to_owned())),
            };
            match shaken {
                Ok(Ok(connection)) => connected(&task, connection, place).await,
                Ok(Err(why)) => refused_handshake(&task, from, &why),
                Err(_) => refused_handshake(&task, from, "the handshake timed out"),
            }
        });
    }
}

async fn shake_hands(incoming: Incoming) -> Result<Connection, String> {
    let connecting = incoming.accept().map_err(|e| tls::close_reason(&e))?;
    connecting.await.map_err(|e| tls::close_reason(&e))
}

fn refused_handshake(shared: &MemberShared, from: SocketAddr, why: &str) {
    count(&shared.counting.handshakes_refused);
    if let Some(held) = shared.may_log(&format!("handshake {why}")) {
        tracing::warn!("a connection from {from} was refused: {}{held}", printable(why, 400));
    }
}

/// Dispatches a connection after its TLS handshake. A member's connection keeps its pending-handshake slot
/// until its hello is accepted.
async fn connected(shared: &Arc<MemberShared>, connection: Connection, place: LobbyPlace) {
    let from = connection.remote_address();
    match tls::accepted(&connection) {
        Ok(Accepted::Joining) => admit::serve(shared, &connection, &place).await,
        Ok(Accepted::Member(id)) => member(shared, id, connection, place).await,
        Ok(Accepted::Sync(id)) => {
            let server = shared.records().clone();
            match server {
                Some(server) => server.serve(id, connection, place).await,
                None => connection.close(Close::Refused.code(), b"session replication is not running"),
            }
        }
        Err(why) => {
            connection.close(Close::Refused.code(), why.as_bytes());
            refused_handshake(shared, from, &why);
        }
    }
}

async fn member(shared: &Arc<MemberShared>, id: NodeId, connection: Connection, place: LobbyPlace) {
    if let Err(why) = greet::in_time(&place, let_in(shared, id, &connection)).await {
        shared.peers.left(id, &connection);
        if matches!(why, CallerError::Refused(_)) || why.is_violation() {
            count(&shared.counting.hellos_refused);
        }
        return greet::turn_away(shared, id, &connection, "", &why).await;
    }
    drop(place);
    let why = tokio::select! {
        why = questions(shared, id, &connection) => why,
        why = messages(shared, id, &connection) => why,
    };
    ended(shared, id, &connection, &why);
    shared.peers.left(id, &connection);
}

async fn let_in(shared: &Arc<MemberShared>, id: NodeId, connection: &Connection) -> Result<(), CallerError> {
    let caller = greet::hear_hello(shared, id, connection).await?;
    // Raise the connection's stream limits and receive window before responding, because the peer may start
    // sending as a member right after the response.
    endpoint::trust(connection);
    shared.peers.arrived(id, Inbound { connection: connection.clone(), boot: caller.hello.boot });
    let state = shared.state();
    if state.removed.contains_key(&id) {
        // The node was removed after its hello was checked.
        connection.close(Close::Removed.code(), format!("node {id} was removed from the cluster").as_bytes());
        return Err(CallerError::Other("the connecting node was removed from the cluster"));
    }
    Ok(caller.answer(shared, state.members.clone(), &[]).await?)
}

/// Closes the connection if `why` is a protocol violation by the peer.
fn ended(shared: &MemberShared, id: NodeId, connection: &Connection, why: &MessageError) {
    if !why.is_violation() {
        return;
    }
    count(&shared.counting.messages_refused);
    connection.close(Close::Violation.code(), why.to_string().as_bytes());
    if let Some(held) = shared.may_log(&format!("violation {id}")) {
        tracing::warn!("closed the connection from node {id} after a protocol violation: {why}{held}");
    }
}

/// Accepts a peer's requests and handles each in its own task.
async fn questions(shared: &Arc<MemberShared>, id: NodeId, connection: &Connection) -> MessageError {
    let places = Arc::new(Semaphore::new(QUESTIONS));
    let relayed = Arc::new(Semaphore::new(relay::RELAYED));
    loop {
        let Ok(place) = places.clone().acquire_owned().await else { return MessageError::Short };
        let (mut send, mut receive) = match connection.accept_bi().await {
            Ok(streams) => streams,
            Err(error) => return quinn::ReadError::from(error).into(),
        };
        let (task, connection, relayed) = (shared.clone(), connection.clone(), relayed.clone());
        shared.spawn(async move {
            let result = async {
                match frame::read_header(&mut receive).await? {
                    (MessageKind::Request, length) => {
                        let request = rpc::read_request(&mut receive, length).await?;
                        let answer = answer::answer(&task, id, request).await;
                        rpc::write_answer(&mut send, &answer).await
                    }
                    (MessageKind::Ask, length) => {
                        relay::serve(&task, id, length, &mut send, &mut receive, &relayed).await
                    }
                    (got, _) => Err(MessageError::Unexpected { got, wanted: MessageKind::Request }),
                }
            };
            if let Err(error) = result.await {
                ended(&task, id, &connection, &error);
            }
            drop(place);
        });
    }
}

/// Receives a peer's Raft messages.
async fn messages(shared: &Arc<MemberShared>, id: NodeId, connection: &Connection) -> MessageError {
    // Read only one long message at a time, because each is buffered in memory as it arrives.
    let long = Arc::new(Semaphore::new(1));
    loop {
        let stream = match connection.accept_uni().await {
            Ok(stream) => stream,
            Err(error) => return quinn::ReadError::from(error).into(),
        };
        let (task, connection, long) = (shared.clone(), connection.clone(), long.clone());
        shared.spawn(async move {
            if let Err(error) = read_stream(&task, id, stream, &long).await {
                ended(&task, id, &connection, &error);
            }
        });
    }
}

async fn read_stream(
    shared: &Arc<MemberShared>,
    from: NodeId,
    mut stream: RecvStream,
    long: &Semaphore,
) -> Result<(), MessageError> {
    match frame::read_header(&mut stream).await? {
        (MessageKind::Raft, _) => {
            while let Some(message) = frame::read_raft(&mut stream).await? {
                shared.input(ThreadInput::Step { from, message });
            }
            Ok(())
        }
        (MessageKind::Bulk, length) => {
            let _one = long.acquire().await;
            let message = frame::read_body(&mut stream, length).await?;
            shared.input(ThreadInput::Step { from, message });
            Ok(())
        }
        (got, _) => Err(MessageError::Unexpected { got, wanted: MessageKind::Raft }),
    }
}
