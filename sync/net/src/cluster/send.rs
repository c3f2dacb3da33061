//! Maintains this node's outbound connection to each member, and sends Raft messages over it.

use crate::member::dial::{self, DialError, Purpose};
use crate::member::input::ThreadInput;
use crate::member::peer::DialledPeer;
use crate::member::peers::{MemberPeer, PeerQueues};
use crate::member::shared::MemberShared;
use crate::member::tls;
use crate::quic::endpoint::Close;
use crate::quic::frame::{self, MessageError, MessageKind};
use quinn::{Connection, ConnectionError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId};

const RAFT: Purpose = Purpose {
    words: "",
    pauses: (Duration::from_millis(100), Duration::from_secs(3)),
    config: |tls| &tls.client,
};
/// Short Raft messages are batched into one write until the batch reaches this many bytes.
const WRITE: usize = 256 << 10;

/// Reconciles the peer table with the member list. Connects to new members, and immediately closes the
/// connections of removed members.
pub(crate) fn follow(shared: &Arc<MemberShared>, members: &BTreeMap<NodeId, Member>) {
    let mut new = Vec::new();
    let mut dialled = shared.peers.dialled();
    for (id, member) in members.iter().filter(|(id, _)| **id != shared.id) {
        match dialled.get(id) {
            Some(peer) => peer.dialled.follow(member),
            None => {
                let (peer, queues) = MemberPeer::new(*id, member);
                dialled.insert(*id, peer.clone());
                new.push((peer, queues));
            }
        }
    }
    let text = |id: &NodeId| format!("node {id} was removed from the cluster");
    dialled.retain(|id, peer| {
        let member = members.contains_key(id);
        if !member {
            if let Some(connection) = &*peer.connection.borrow() {
                connection.close(Close::Removed.code(), text(id).as_bytes());
            }
            peer.dialled.remove();
        }
        member
    });
    drop(dialled);
    shared.peers.formats().retain(|id, _| members.contains_key(id));
    shared.peers.inbound().retain(|id, inbound| {
        let member = members.contains_key(id);
        if !member {
            inbound.connection.close(Close::Removed.code(), text(id).as_bytes());
        }
        member
    });
    for (peer, queues) in new {
        shared.spawn(crate::cluster::send::keep(shared.clone(), peer, queues));
    }
}

/// Maintains a connection to a peer until either the peer or this node is no longer a member.
pub(crate) async fn keep(shared: Arc<MemberShared>, peer: Arc<MemberPeer>, mut queues: PeerQueues) {
    tokio::select! {
        biased;
        () = peer.dialled.removed() => {}
        () = shared.out() => {}
        () = keep_on(&shared, &peer, &mut queues) => {}
    }
    if let Some(connection) = peer.connection.send_replace(None) {
        connection.close(Close::Shutdown.code(), b"");
    }
}

async fn keep_on(shared: &Arc<MemberShared>, peer: &MemberPeer, queues: &mut PeerQueues) {
    loop {
        let meet = |connection| meet(shared, peer, connection);
        let connection = dial::dial(shared, &peer.dialled, &RAFT, meet).await;
        let end = session(shared, peer, queues, connection).await;
        ended(shared, &peer.dialled, &end);
        dial::pause_about(RAFT.pauses.0).await;
    }
}

async fn meet(
    shared: &Arc<MemberShared>,
    peer: &MemberPeer,
    connection: Connection,
) -> Result<Connection, DialError> {
    let answered = dial::say_hello(shared, peer.dialled.id, &connection, &[]).await?;
    *peer.hello() = Some(answered.hello);
    shared.learn_members(peer.dialled.id, answered.members);
    Ok(connection)
}

fn ended(shared: &Arc<MemberShared>, peer: &DialledPeer, end: &ConnectionError) {
    if Close::Removed.is(end) {
        shared.learn_removal(peer.id);
    }
    let mut last = peer.last();
    let address = last.address.map_or_else(String::new, |address| address.to_string());
    let why = tls::close_reason(end);
    if shared.takes_part()
        && !Close::Replaced.is(end)
        && let Some(held) = shared.may_log(&format!("connection {}", peer.id))
    {
        tracing::warn!("lost the connection to node {} at {address} ({why}){held}", peer.id);
    }
    last.error = Some(format!("{address}: {why}"));
}

/// Publishes `connection` as the peer's outbound connection and sends queued Raft messages on it until it
/// closes. Then reports the peer to Raft as unreachable, and returns the close reason.
async fn session(
    shared: &Arc<MemberShared>,
    peer: &MemberPeer,
    queues: &mut PeerQueues,
    connection: Connection,
) -> ConnectionError {
    // Discard the stale messages that were queued for the previous connection.
    while queues.queue.try_recv().is_ok() {}
    while queues.bulk.try_recv().is_ok() {}
    peer.connection.send_replace(Some(connection.clone()));
    tracing::info!("connected to node {} at {}", peer.dialled.id, connection.remote_address());
    let end = tokio::select! {
        end = connection.closed() => end,
        end = send(&connection, queues, &peer.bulk_leaves) => end,
    };
    peer.connection.send_replace(None);
    connection.close(Close::Done.code(), b"");
    shared.input(ThreadInput::Unreachable(peer.dialled.id));
    end
}

/// Sends the queued messages. Short messages are batched on one stream. Long messages are sent one at a time,
/// each on its own stream.
async fn send(connection: &Connection, queues: &mut PeerQueues, leaves: &AtomicBool) -> ConnectionError {
    let PeerQueues { queue, bulk } = queues;
    if let Err(error) = tokio::try_join!(write_short(connection, queue), write_bulk(connection, bulk, leaves))
    {
        tracing::debug!("cannot send Raft messages: {error}");
    }
    // If a write fails while the connection is still open, the peer has refused the stream.
    connection.close(Close::Violation.code(), b"a QUIC stream was refused");
    connection.closed().await
}

async fn write_short(
    connection: &Connection,
    queue: &mut tokio::sync::mpsc::Receiver<Vec<u8>>,
) -> Result<(), MessageError> {
    let mut stream = connection.open_uni().await.map_err(quinn::ReadError::from)?;
    // Short messages take priority over long ones, even while a long one is being sent.
    let _ = stream.set_priority(1);
    stream.write_all(&frame::header(MessageKind::Raft, 0)).await?;
    let mut batch = Vec::new();
    while let Some(message) = queue.recv().await {
        frame::put_raft(&mut batch, &message);
        while batch.len() < WRITE
            && let Ok(message) = queue.try_recv()
        {
            frame::put_raft(&mut batch, &message);
        }
        stream.write_all(&batch).await?;
        batch.clear();
    }
    Ok(())
}

/// Sends long messages. Each must be acknowledged before the next is sent, because QUIC does not order data
/// across streams.
async fn write_bulk(
    connection: &Connection,
    bulk: &mut tokio::sync::mpsc::Receiver<Vec<u8>>,
    leaves: &AtomicBool,
) -> Result<(), MessageError> {
    loop {
        leaves.store(!bulk.is_empty(), Ordering::Release);
        let Some(message) = bulk.recv().await else { return Ok(()) };
        leaves.store(true, Ordering::Release);
        let mut stream = connection.open_uni().await.map_err(quinn::ReadError::from)?;
        stream.write_all(&frame::header(MessageKind::Bulk, message.len())).await?;
        stream.write_all(&message).await?;
        let _ = stream.finish();
        let _ = stream.stopped().await;
    }
}
