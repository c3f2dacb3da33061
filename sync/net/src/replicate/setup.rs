//! Setup of a replication connection, on both the client and the server. Each side sends the hello that
//! starts every connection between members, followed by a `Greeting`. From then on, the client authenticates
//! its heartbeats with the connection's key.

use super::greeting::Greeting;
use super::keys::{MacKey, ReceiveKey, SendKey};
use super::shared::{PeerConnection, ReplicationPeer, SharedTransportState};
use crate::member::accept::{self, AcceptError};
use crate::member::counters::increment;
use crate::member::dial::{self, DialError, DialSettings};
use crate::member::pending_handshakes::HandshakeSlot;
use crate::member::shared::ReplicationServer;
use crate::quic::endpoint::set_replication_connection_limits;
use futures::future::BoxFuture;
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_sync::cluster::NodeId;

const REPLICATION_DIAL_SETTINGS: DialSettings = DialSettings {
    connect_failure_log_suffix: " for session replication",
    backoff_range: (Duration::from_millis(50), Duration::from_secs(1)),
    select_client_config: |tls| &tls.replication_client,
};

/// Connects to a peer, retrying until a replication connection is established.
pub(super) async fn dial(
    transport: &Arc<SharedTransportState>,
    peer: &ReplicationPeer,
    only_address: Option<SocketAddr>,
) -> PeerConnection {
    dial::dial(
        &transport.local_member,
        &peer.dial_state,
        &REPLICATION_DIAL_SETTINGS,
        only_address,
        |connection| set_up_outbound(transport, peer, connection),
    )
    .await
}

async fn set_up_outbound(
    transport: &SharedTransportState,
    peer: &ReplicationPeer,
    connection: Connection,
) -> Result<PeerConnection, DialError> {
    let (shared, id) = (&transport.local_member, peer.dial_state.id);
    let mut accepted = dial::send_hello(shared, id, &connection, &transport.greeting().encode()).await?;
    let greeting = Greeting::read(&mut accepted.receive_stream, transport.member_role(id)).await?;
    let mac_key =
        MacKey::derive(&connection, shared.id, id).map_err(|reason| DialError::Failed(reason.to_owned()))?;
    let incarnation = NodeIncarnation { node: peer.node, incarnation: greeting.incarnation };
    transport.heartbeat_keys.set_send_key(SendKey::new(
        incarnation,
        mac_key,
        &transport.bound_heartbeat_addresses,
        &greeting.heartbeat_addresses,
    ));
    Ok(PeerConnection { connection, greeting, process_instance_id: accepted.peer_hello.process_id })
}

impl ReplicationServer for SharedTransportState {
    fn serve(
        self: Arc<Self>,
        id: NodeId,
        connection: Connection,
        slot: HandshakeSlot,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { serve_inbound(&self, id, &connection, slot).await })
    }
}

/// Accepts an inbound replication connection from an authenticated member, and passes it to that peer's link
/// task.
async fn serve_inbound(
    transport: &SharedTransportState,
    id: NodeId,
    connection: &Connection,
    slot: HandshakeSlot,
) {
    let Err(error) =
        accept::with_handshake_timeout(&slot, set_up_inbound_connection(transport, id, connection)).await
    else {
        return;
    };
    increment(&transport.connections_refused);
    if error.is_protocol_violation() {
        increment(&transport.local_member.counters.messages_refused);
        if let Some(peer) = transport.peer(id) {
            increment(&peer.counters.protocol_violations);
        }
    }
    accept::reject_connection(
        &transport.local_member,
        id,
        connection,
        REPLICATION_DIAL_SETTINGS.connect_failure_log_suffix,
        &error,
    )
    .await;
}

async fn set_up_inbound_connection(
    transport: &SharedTransportState,
    id: NodeId,
    connection: &Connection,
) -> Result<(), AcceptError> {
    let shared = &transport.local_member;
    let mut pending_hello = accept::receive_hello(shared, id, connection).await?;
    let greeting = Greeting::read(&mut pending_hello.receive_stream, transport.member_role(id)).await?;
    let peer = transport.peer(id).ok_or(AcceptError::NotSetUpYet)?;
    set_replication_connection_limits(connection, greeting.stream_count);
    // Install the key before responding, because the first heartbeat may follow the response immediately.
    let incarnation = NodeIncarnation { node: peer.node, incarnation: greeting.incarnation };
    let mac_key = MacKey::derive(connection, id, shared.id).map_err(AcceptError::Other)?;
    transport.heartbeat_keys.add_receive_key(ReceiveKey {
        incarnation,
        mac_key,
        counters: peer.counters.clone(),
    });
    let process_instance_id = pending_hello.hello.process_id;
    pending_hello.accept(shared, BTreeMap::new(), &transport.greeting().encode()).await?;
    peer.dial_state.inbound_connection_notify.notify_one();
    let side = PeerConnection { connection: connection.clone(), greeting, process_instance_id };
    peer.inbound_connection_sender
        .try_send(side)
        .map_err(|_| AcceptError::Other("too many simultaneous replication connections"))
}
