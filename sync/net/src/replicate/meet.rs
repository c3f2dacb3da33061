//! Setup of a replication connection, on both the client and the server. Each side sends the hello that
//! starts every connection between members, followed by a `Greeting`. From then on, the client authenticates
//! its heartbeats with the connection's key.

use super::greeting::Greeting;
use super::keys::{Hearing, Seal, Speaking};
use super::shared::{ExchangePeer, ExchangeShared, PeerConnection};
use crate::member::counters::count;
use crate::member::dial::{self, DialError, Purpose};
use crate::member::greet::{self, CallerError};
use crate::member::lobby::LobbyPlace;
use crate::member::shared::RecordsServer;
use crate::quic::endpoint::limit_sync;
use futures::future::BoxFuture;
use quinn::Connection;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::session::owner::Boot;
use tidegate_sync::cluster::NodeId;

const RECORDS: Purpose = Purpose {
    words: " for session replication",
    pauses: (Duration::from_millis(50), Duration::from_secs(1)),
    config: |tls| &tls.sync,
};

/// Connects to a peer, retrying until a replication connection is established.
pub(super) async fn dial(exchange: &Arc<ExchangeShared>, peer: &ExchangePeer) -> PeerConnection {
    dial::dial(&exchange.shared, &peer.dialled, &RECORDS, |connection| meet(exchange, peer, connection)).await
}

async fn meet(
    exchange: &ExchangeShared,
    peer: &ExchangePeer,
    connection: Connection,
) -> Result<PeerConnection, DialError> {
    let (shared, id) = (&exchange.shared, peer.dialled.id);
    let mut answered = dial::say_hello(shared, id, &connection, &exchange.greeting().write()).await?;
    let greeting = Greeting::read(&mut answered.receive, exchange.role(id)).await?;
    let seal = Seal::of(&connection, shared.id, id).map_err(|why| DialError::Failed(why.to_owned()))?;
    let it = Boot { node: peer.node, boot: greeting.boot };
    let counters = peer.counters.clone();
    exchange.keys.speak(Speaking::new(it, seal, &exchange.sockets, &greeting.heartbeats, counters));
    Ok(PeerConnection { connection, greeting, process: answered.hello.boot })
}

impl RecordsServer for ExchangeShared {
    fn serve(
        self: Arc<Self>,
        id: NodeId,
        connection: Connection,
        place: LobbyPlace,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { serve(&self, id, &connection, place).await })
    }
}

/// Accepts an inbound replication connection from an authenticated member, and passes it to that peer's link
/// task.
async fn serve(exchange: &ExchangeShared, id: NodeId, connection: &Connection, place: LobbyPlace) {
    let Err(why) = greet::in_time(&place, let_in(exchange, id, connection)).await else { return };
    count(&exchange.connections_refused);
    if why.is_violation() {
        count(&exchange.shared.counting.messages_refused);
        if let Some(peer) = exchange.peer(id) {
            count(&peer.counters.refused);
        }
    }
    greet::turn_away(&exchange.shared, id, connection, RECORDS.words, &why).await;
}

async fn let_in(exchange: &ExchangeShared, id: NodeId, connection: &Connection) -> Result<(), CallerError> {
    let shared = &exchange.shared;
    let mut caller = greet::hear_hello(shared, id, connection).await?;
    let greeting = Greeting::read(&mut caller.receive, exchange.role(id)).await?;
    let peer = exchange.peer(id).ok_or(CallerError::Other(
        "session replication is not set up for the connecting node yet; that node will retry",
    ))?;
    limit_sync(connection, greeting.streams);
    // Install the key before responding, because the first heartbeat may follow the response immediately.
    let it = Boot { node: peer.node, boot: greeting.boot };
    let seal = Seal::of(connection, id, shared.id).map_err(CallerError::Other)?;
    exchange.keys.hear(Hearing { it, seal, counters: peer.counters.clone() });
    let process = caller.hello.boot;
    caller.answer(shared, BTreeMap::new(), &exchange.greeting().write()).await?;
    peer.dialled.is_there.notify_one();
    let side = PeerConnection { connection: connection.clone(), greeting, process };
    peer.arrivals
        .try_send(side)
        .map_err(|_| CallerError::Other("too many simultaneous replication connections"))
}
