//! The peer table: send queues, inbound and outbound connections, and status for each other member.

use super::health::PeerHealth;
use super::peer::PeerDialState;
use crate::member::counters::{AtomicConnectionCounters, increment};
use crate::quic::endpoint::CloseCode;
use crate::quic::frame::MAX_SHARED_STREAM_MESSAGE_BYTES;
use crate::quic::hello::{Hello, MAX_BUILD_STRING_CHARS, sanitize_for_log};
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_sync::cluster::{ClusterState, Member, NodeId};
use tidegate_sync::format::Format;
use tidegate_sync::raft::{INFLIGHT_MESSAGES_MAX, MessageOrderingConstraint, ordering_constraint};
use tokio::sync::{mpsc, watch};

/// Capacity of a peer's queue of short Raft messages. Further messages are dropped, and Raft retransmits
/// them.
const SHORT_RAFT_MESSAGE_QUEUE_CAPACITY: usize = 1_024;
/// Capacity of a peer's queue of large Raft messages, which fills while the peer catches up. Each message is
/// a batch of entries of up to 1 MiB, or one large policy. At most one snapshot is in flight.
///
/// The queue can hold all of the log that a leader keeps in memory, so that a slow peer does not cause drops
/// and retransmissions. If the queue does overflow, Raft is notified and resumes from the peer's position in
/// the log.
const BULK_QUEUE_CAPACITY: usize = 4 * INFLIGHT_MESSAGES_MAX;

/// The outbound connection and Raft send queues for another member.
pub(crate) struct OutboundPeer {
    pub(crate) dial_state: PeerDialState,
    /// Short messages, sent in order on one stream.
    short_message_queue: mpsc::Sender<Vec<u8>>,
    /// Large messages, each sent on its own stream, and any messages that must not overtake them.
    large_message_queue: mpsc::Sender<Vec<u8>>,
    /// True while `large_message_queue` has a message that is waiting, being sent or not acknowledged yet.
    pub(crate) has_pending_bulk_message: AtomicBool,
    /// The outbound connection, if established.
    pub(crate) connection: watch::Sender<Option<Connection>>,
    /// The hello from the peer process that was last reached.
    last_received_hello: Mutex<Option<Hello>>,
}

/// The receivers of a peer's send queues, owned by its dial task.
pub(crate) struct PeerQueues {
    pub(crate) short_message_queue: mpsc::Receiver<Vec<u8>>,
    pub(crate) bulk_queue: mpsc::Receiver<Vec<u8>>,
}

impl OutboundPeer {
    pub(crate) fn new(id: NodeId, member: &Member) -> (Arc<Self>, PeerQueues) {
        let (short_message_queue, short_rx) = mpsc::channel(SHORT_RAFT_MESSAGE_QUEUE_CAPACITY);
        let (large_message_queue, bulk_rx) = mpsc::channel(BULK_QUEUE_CAPACITY);
        let peer = OutboundPeer {
            dial_state: PeerDialState::new(id, member),
            short_message_queue,
            large_message_queue,
            has_pending_bulk_message: AtomicBool::new(false),
            connection: watch::Sender::new(None),
            last_received_hello: Mutex::default(),
        };
        (Arc::new(peer), PeerQueues { short_message_queue: short_rx, bulk_queue: bulk_rx })
    }

    /// Selects the queue for a Raft message. Returns `None` if the message should be dropped, because it only
    /// updates the commit index and would have to wait behind large messages.
    fn queue_for(&self, message: &[u8]) -> Option<&mpsc::Sender<Vec<u8>>> {
        if message.len() > MAX_SHARED_STREAM_MESSAGE_BYTES {
            return Some(&self.large_message_queue);
        }
        let has_bulk_backlog = self.has_pending_bulk_message.load(Ordering::Acquire)
            || self.large_message_queue.capacity() < BULK_QUEUE_CAPACITY;
        match if has_bulk_backlog {
            ordering_constraint(message)
        } else {
            MessageOrderingConstraint::Unordered
        } {
            MessageOrderingConstraint::InOrder => Some(&self.large_message_queue),
            MessageOrderingConstraint::InOrderOrDrop => None,
            MessageOrderingConstraint::Unordered => Some(&self.short_message_queue),
        }
    }

    pub(crate) fn last_received_hello(&self) -> MutexGuard<'_, Option<Hello>> {
        self.last_received_hello.lock().unwrap_or_else(|e| e.into_inner())
    }
}

/// An inbound connection, with the random ID from the peer's hello that changes whenever the peer restarts.
#[derive(Clone)]
pub(crate) struct InboundConnection {
    pub(crate) connection: Connection,
    pub(crate) process_id: [u8; 16],
}

/// All other members, with their inbound and outbound connections.
#[derive(Default)]
pub(crate) struct PeerTable {
    outbound_peers: Mutex<BTreeMap<NodeId, Arc<OutboundPeer>>>,
    inbound_connections: Mutex<BTreeMap<NodeId, InboundConnection>>,
    /// The newest cluster format that each peer reported. Entries are kept while a peer is down.
    newest_format_by_peer: Mutex<BTreeMap<NodeId, Format>>,
}

impl PeerTable {
    pub(crate) fn outbound_peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<OutboundPeer>>> {
        self.outbound_peers.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn inbound_connections(&self) -> MutexGuard<'_, BTreeMap<NodeId, InboundConnection>> {
        self.inbound_connections.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn newest_format_by_peer(&self) -> MutexGuard<'_, BTreeMap<NodeId, Format>> {
        self.newest_format_by_peer.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Records the newest cluster format that a peer supports.
    pub(crate) fn set_newest_supported_format(&self, id: NodeId, newest: Format) {
        self.newest_format_by_peer().insert(id, newest);
    }

    /// Returns the newest cluster format that a peer has reported, if any.
    pub(crate) fn newest_supported_format(&self, id: NodeId) -> Option<Format> {
        self.newest_format_by_peer().get(&id).copied()
    }

    /// Queues a Raft message for a peer. Returns the message as the error if the peer is not connected or its
    /// queue is full. A message that only updates the commit index is silently dropped if it would have to
    /// wait behind large messages.
    pub(crate) fn send_raft_message(
        &self,
        to: NodeId,
        message: Vec<u8>,
        counters: &AtomicConnectionCounters,
    ) -> Result<(), Vec<u8>> {
        let Some(peer) = self.outbound_peers().get(&to).cloned() else { return Err(message) };
        if peer.connection.borrow().is_none() {
            return Err(message);
        }
        let Some(queue) = peer.queue_for(&message) else { return Ok(()) };
        queue.try_send(message).map_err(|error| {
            increment(&counters.messages_dropped);
            error.into_inner()
        })
    }

    /// Returns the outbound connection to a peer, or the reason why there is none.
    pub(crate) fn outbound_connection(&self, to: NodeId) -> Result<Connection, String> {
        let peer = self
            .outbound_peers()
            .get(&to)
            .cloned()
            .ok_or_else(|| format!("node {to} is not a member of the cluster"))?;
        let connection = peer.connection.borrow().clone();
        connection.ok_or_else(|| {
            let error = peer.dial_state.last_dial().error.clone();
            error.unwrap_or_else(|| "not connected yet".to_owned())
        })
    }

    /// Waits up to `time_limit` for the outbound connection, then returns the result of
    /// [`PeerTable::outbound_connection`].
    pub(crate) async fn wait_connected(
        &self,
        to: NodeId,
        time_limit: Duration,
    ) -> Result<Connection, String> {
        let peer = self.outbound_peers().get(&to).cloned();
        if let Some(peer) = peer {
            let mut connection = peer.connection.subscribe();
            let _ = tokio::time::timeout(time_limit, connection.wait_for(Option::is_some)).await;
        }
        self.outbound_connection(to)
    }

    pub(crate) fn inbound_connection(&self, id: NodeId) -> Option<InboundConnection> {
        self.inbound_connections().get(&id).cloned()
    }

    /// Returns the source IP address of the peer's inbound connection, with the port of the first `known`
    /// address. Returns `None` if there is no inbound connection or its IP address is already in `known`.
    pub(crate) fn new_address_from_inbound_connection(
        &self,
        id: NodeId,
        known: &[SocketAddr],
    ) -> Option<SocketAddr> {
        let from = self.inbound_connection(id)?.connection.remote_address().ip().to_canonical();
        let port = known.first()?.port();
        known.iter().all(|address| address.ip() != from).then(|| SocketAddr::new(from, port))
    }

    /// Registers an inbound connection and closes the previous one. If the peer has restarted, also closes
    /// the outbound connection to its old process.
    pub(crate) fn register_inbound(&self, id: NodeId, inbound: InboundConnection) {
        let peer = self.outbound_peers().get(&id).cloned();
        if let Some(peer) = peer {
            peer.dial_state.inbound_connection_notify.notify_one();
            if peer.last_received_hello().as_ref().is_some_and(|hello| hello.process_id != inbound.process_id)
                && let Some(connection) = &*peer.connection.borrow()
            {
                connection.close(CloseCode::Replaced.code(), b"the remote daemon has restarted");
            }
        }
        if let Some(old) = self.inbound_connections().insert(id, inbound) {
            old.connection.close(CloseCode::Replaced.code(), b"replaced by a newer connection");
        }
    }

    /// Unregisters a closed inbound connection, unless a newer one has replaced it.
    pub(crate) fn unregister_inbound(&self, id: NodeId, connection: &Connection) {
        let mut inbound = self.inbound_connections();
        if inbound.get(&id).is_some_and(|i| i.connection.stable_id() == connection.stable_id()) {
            inbound.remove(&id);
        }
    }

    /// Drops all inbound connections. Called when the member has stopped.
    pub(crate) fn clear_inbound(&self) {
        self.inbound_connections().clear();
    }

    pub(crate) fn close_all(&self, close_code: CloseCode, reason: &str) {
        for peer in self.outbound_peers().values() {
            if let Some(connection) = &*peer.connection.borrow() {
                connection.close(close_code.code(), reason.as_bytes());
            }
        }
        for inbound in self.inbound_connections().values() {
            inbound.connection.close(close_code.code(), reason.as_bytes());
        }
    }

    /// Returns the connection status of every member in `state` except `local_id`.
    pub(crate) fn health(&self, local_id: NodeId, state: &ClusterState) -> Vec<PeerHealth> {
        let (outbound, inbound, formats) =
            (self.outbound_peers(), self.inbound_connections(), self.newest_format_by_peer());
        let others = state.members.iter().filter(|(id, _)| **id != local_id);
        let health = |(id, member): (&NodeId, &Member)| {
            let peer = outbound.get(id);
            let connection = peer.and_then(|peer| peer.connection.borrow().clone());
            let last_dial = peer.map(|peer| peer.dial_state.last_dial().clone()).unwrap_or_default();
            let hello = peer.and_then(|peer| peer.last_received_hello().clone());
            PeerHealth {
                id: *id,
                name: member.name.clone(),
                role: member.role,
                outbound_connected: connection.is_some(),
                inbound_connected: inbound.contains_key(id),
                address: last_dial.address,
                rtt_ms: connection.map(|c| c.rtt().as_secs_f64() * 1e3),
                last_error: last_dial.error,
                software_build: hello.map(|hello| sanitize_for_log(&hello.build, MAX_BUILD_STRING_CHARS)),
                newest_supported_format: formats.get(id).copied(),
            }
        };
        others.map(health).collect()
    }
}
