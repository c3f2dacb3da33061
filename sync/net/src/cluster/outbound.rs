//! Maintains this node's outbound connection to each member, and sends Raft messages over it.

use crate::member::dial::{self, DialError, DialSettings};
use crate::member::input::RaftInput;
use crate::member::peer::PeerDialState;
use crate::member::peers::{OutboundPeer, PeerQueues};
use crate::member::shared::SharedMemberState;
use crate::member::tls;
use crate::quic::endpoint::CloseCode;
use crate::quic::frame::{self, MessageError, MessageKind};
use quinn::{Connection, ConnectionError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId};

const RAFT_DIAL_SETTINGS: DialSettings = DialSettings {
    connect_failure_log_suffix: "",
    backoff_range: (Duration::from_millis(100), Duration::from_secs(3)),
    select_client_config: |tls| &tls.control_client_config,
};
/// Short Raft messages are batched into one write until the batch reaches this many bytes.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// Reconciles the peer table with the member list. Connects to new members, and immediately closes the
/// connections of removed members.
pub(crate) fn reconcile_peers(shared: &Arc<SharedMemberState>, members: &BTreeMap<NodeId, Member>) {
    let mut new_peers = Vec::new();
    let mut outbound = shared.peers.outbound_peers();
    for (id, member) in members.iter().filter(|(id, _)| **id != shared.id) {
        match outbound.get(id) {
            Some(peer) => peer.dial_state.update_addresses(member),
            None => {
                let (peer, queues) = OutboundPeer::new(*id, member);
                outbound.insert(*id, peer.clone());
                new_peers.push((peer, queues));
            }
        }
    }
    let removal_message = |id: &NodeId| format!("node {id} was removed from the cluster");
    outbound.retain(|id, peer| {
        let is_member = members.contains_key(id);
        if !is_member {
            if let Some(connection) = &*peer.connection.borrow() {
                connection.close(CloseCode::Removed.code(), removal_message(id).as_bytes());
            }
            peer.dial_state.mark_removed();
        }
        is_member
    });
    drop(outbound);
    shared.peers.newest_format_by_peer().retain(|id, _| members.contains_key(id));
    shared.peers.inbound_connections().retain(|id, inbound| {
        let is_member = members.contains_key(id);
        if !is_member {
            inbound.connection.close(CloseCode::Removed.code(), removal_message(id).as_bytes());
        }
        is_member
    });
    for (peer, queues) in new_peers {
        shared.spawn(crate::cluster::outbound::maintain_peer_connection(shared.clone(), peer, queues));
    }
}

/// Maintains a connection to a peer until either the peer or this node is no longer a member.
pub(crate) async fn maintain_peer_connection(
    shared: Arc<SharedMemberState>,
    peer: Arc<OutboundPeer>,
    mut queues: PeerQueues,
) {
    tokio::select! {
        biased;
        () = peer.dial_state.wait_removed() => {}
        () = shared.wait_until_removed_or_fenced() => {}
        () = reconnect_loop(&shared, &peer, &mut queues) => {}
    }
    if let Some(connection) = peer.connection.send_replace(None) {
        connection.close(CloseCode::Shutdown.code(), b"");
    }
}

async fn reconnect_loop(shared: &Arc<SharedMemberState>, peer: &OutboundPeer, queues: &mut PeerQueues) {
    loop {
        let set_up = |connection| exchange_hellos(shared, peer, connection);
        let connection = dial::dial(shared, &peer.dial_state, &RAFT_DIAL_SETTINGS, None, set_up).await;
        let close_error = run_connection(shared, peer, queues, connection).await;
        record_disconnect(shared, &peer.dial_state, &close_error);
        dial::sleep_with_jitter(RAFT_DIAL_SETTINGS.backoff_range.0).await;
    }
}

async fn exchange_hellos(
    shared: &Arc<SharedMemberState>,
    peer: &OutboundPeer,
    connection: Connection,
) -> Result<Connection, DialError> {
    let accepted = dial::send_hello(shared, peer.dial_state.id, &connection, &[]).await?;
    *peer.last_received_hello() = Some(accepted.peer_hello);
    shared.add_peer_reported_members(peer.dial_state.id, accepted.members);
    Ok(connection)
}

fn record_disconnect(shared: &Arc<SharedMemberState>, peer: &PeerDialState, close_error: &ConnectionError) {
    if CloseCode::Removed.matches_error(close_error) {
        shared.on_own_removal_reported(peer.id);
    }
    let mut last_dial = peer.last_dial();
    let address = last_dial.address.map_or_else(String::new, |address| address.to_string());
    let reason = tls::describe_connection_error(close_error);
    if shared.is_member()
        && !CloseCode::Replaced.matches_error(close_error)
        && let Some(suppressed) = shared.try_acquire_log_suffix(&format!("connection {}", peer.id))
    {
        tracing::warn!("lost the connection to node {} at {address} ({reason}){suppressed}", peer.id);
    }
    last_dial.error = Some(format!("{address}: {reason}"));
}

/// Publishes `connection` as the peer's outbound connection and sends queued Raft messages on it until it
/// closes. Then reports the peer to Raft as unreachable, and returns the close reason.
async fn run_connection(
    shared: &Arc<SharedMemberState>,
    peer: &OutboundPeer,
    queues: &mut PeerQueues,
    connection: Connection,
) -> ConnectionError {
    // Discard the stale messages that were queued for the previous connection.
    while queues.short_message_queue.try_recv().is_ok() {}
    while queues.bulk_queue.try_recv().is_ok() {}
    peer.connection.send_replace(Some(connection.clone()));
    tracing::info!("connected to node {} at {}", peer.dial_state.id, connection.remote_address());
    let close_error = tokio::select! {
        close_error = connection.closed() => close_error,
        close_error = send_queued_raft_messages(&connection, queues, &peer.has_pending_bulk_message) => close_error,
    };
    peer.connection.send_replace(None);
    connection.close(CloseCode::Done.code(), b"");
    shared.send_to_raft(RaftInput::PeerUnreachable(peer.dial_state.id));
    close_error
}

/// Sends the queued messages. Short messages are batched on one stream. Long messages are sent one at a time,
/// each on its own stream.
async fn send_queued_raft_messages(
    connection: &Connection,
    queues: &mut PeerQueues,
    bulk_pending: &AtomicBool,
) -> ConnectionError {
    let PeerQueues { short_message_queue, bulk_queue } = queues;
    if let Err(error) = tokio::try_join!(
        write_short_raft_messages(connection, short_message_queue),
        write_bulk_raft_messages(connection, bulk_queue, bulk_pending)
    ) {
        tracing::debug!("cannot send Raft messages: {error}");
    }
    // If a write fails while the connection is still open, the peer has refused the stream.
    connection.close(CloseCode::ProtocolViolation.code(), b"a QUIC stream was refused");
    connection.closed().await
}

async fn write_short_raft_messages(
    connection: &Connection,
    queue: &mut tokio::sync::mpsc::Receiver<Vec<u8>>,
) -> Result<(), MessageError> {
    let mut stream = connection.open_uni().await.map_err(quinn::ReadError::from)?;
    // Short messages take priority over long ones, even while a long one is being sent.
    let _ = stream.set_priority(1);
    stream.write_all(&frame::encode_header(MessageKind::Raft, 0)).await?;
    let mut batch = Vec::new();
    while let Some(message) = queue.recv().await {
        frame::append_raft_message(&mut batch, &message);
        while batch.len() < WRITE_BATCH_BYTES
            && let Ok(message) = queue.try_recv()
        {
            frame::append_raft_message(&mut batch, &message);
        }
        stream.write_all(&batch).await?;
        batch.clear();
    }
    Ok(())
}

/// Sends long messages. Each must be acknowledged before the next is sent, because QUIC does not order data
/// across streams.
async fn write_bulk_raft_messages(
    connection: &Connection,
    bulk: &mut tokio::sync::mpsc::Receiver<Vec<u8>>,
    bulk_pending: &AtomicBool,
) -> Result<(), MessageError> {
    loop {
        bulk_pending.store(!bulk.is_empty(), Ordering::Release);
        let Some(message) = bulk.recv().await else { return Ok(()) };
        bulk_pending.store(true, Ordering::Release);
        let mut stream = connection.open_uni().await.map_err(quinn::ReadError::from)?;
        stream.write_all(&frame::encode_header(MessageKind::Bulk, message.len())).await?;
        stream.write_all(&message).await?;
        let _ = stream.finish();
        let _ = stream.stopped().await;
    }
}
