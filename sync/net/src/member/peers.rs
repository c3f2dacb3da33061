//! The peer table: send queues, inbound and outbound connections, and status for each other member.

use super::health::PeerHealth;
use super::peer::DialledPeer;
use crate::member::counters::{Counting, count};
use crate::quic::endpoint::Close;
use crate::quic::frame::RAFT_LONGEST;
use crate::quic::hello::{BUILD_LONGEST, Hello, printable};
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_sync::cluster::{ClusterState, Member, NodeId};
use tidegate_sync::format::Format;
use tidegate_sync::raft::{Follows, INFLIGHT, follows};
use tokio::sync::{mpsc, watch};

/// Capacity of a peer's queue of short Raft messages. Further messages are dropped, and Raft retransmits
/// them.
const QUEUE: usize = 1_024;
/// Capacity of a peer's queue of large Raft messages, which fills while the peer catches up. Each message is
/// a batch of entries of up to 1 MiB, or one large policy. At most one snapshot is in flight.
///
/// The queue can hold all of the log that a leader keeps in memory, so that a slow peer does not cause drops
/// and retransmissions. If the queue does overflow, Raft is notified and resumes from the peer's position in
/// the log.
const BULK: usize = 4 * INFLIGHT;

/// The outbound connection and Raft send queues for another member.
pub(crate) struct MemberPeer {
    pub(crate) dialled: DialledPeer,
    /// Short messages, sent in order on one stream.
    queue: mpsc::Sender<Vec<u8>>,
    /// Large messages, each sent on its own stream, and any messages that must not overtake them.
    bulk: mpsc::Sender<Vec<u8>>,
    /// True while the `bulk` queue has a message that is waiting, being sent or not acknowledged yet.
    pub(crate) bulk_leaves: AtomicBool,
    /// The outbound connection, if established.
    pub(crate) connection: watch::Sender<Option<Connection>>,
    /// The hello from the peer process that was last reached.
    hello: Mutex<Option<Hello>>,
}

/// The receivers of a peer's send queues, owned by its dial task.
pub(crate) struct PeerQueues {
    pub(crate) queue: mpsc::Receiver<Vec<u8>>,
    pub(crate) bulk: mpsc::Receiver<Vec<u8>>,
}

impl MemberPeer {
    pub(crate) fn new(id: NodeId, member: &Member) -> (Arc<Self>, PeerQueues) {
        let (queue, queue_rx) = mpsc::channel(QUEUE);
        let (bulk, bulk_rx) = mpsc::channel(BULK);
        let peer = MemberPeer {
            dialled: DialledPeer::new(id, member),
            queue,
            bulk,
            bulk_leaves: AtomicBool::new(false),
            connection: watch::Sender::new(None),
            hello: Mutex::default(),
        };
        (Arc::new(peer), PeerQueues { queue: queue_rx, bulk: bulk_rx })
    }

    /// Selects the queue for a Raft message. Returns `None` if the message should be dropped, because it only
    /// updates the commit index and would have to wait behind large messages.
    fn queue_for(&self, message: &[u8]) -> Option<&mpsc::Sender<Vec<u8>>> {
        if message.len() > RAFT_LONGEST {
            return Some(&self.bulk);
        }
        let is_behind = self.bulk_leaves.load(Ordering::Acquire) || self.bulk.capacity() < BULK;
        match if is_behind { follows(message) } else { Follows::Nothing } {
            Follows::Log => Some(&self.bulk),
            Follows::Commit => None,
            Follows::Nothing => Some(&self.queue),
        }
    }

    pub(crate) fn hello(&self) -> MutexGuard<'_, Option<Hello>> {
        self.hello.lock().unwrap_or_else(|e| e.into_inner())
    }
}

/// An inbound connection, with the random ID from the peer's hello that changes whenever the peer restarts.
#[derive(Clone)]
pub(crate) struct Inbound {
    pub(crate) connection: Connection,
    pub(crate) boot: [u8; 16],
}

/// All other members, with their inbound and outbound connections.
#[derive(Default)]
pub(crate) struct Peers {
    dialled: Mutex<BTreeMap<NodeId, Arc<MemberPeer>>>,
    inbound: Mutex<BTreeMap<NodeId, Inbound>>,
    /// The newest cluster format that each peer reported. Entries are kept while a peer is down.
    formats: Mutex<BTreeMap<NodeId, Format>>,
}

impl Peers {
    pub(crate) fn dialled(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<MemberPeer>>> {
        self.dialled.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn inbound(&self) -> MutexGuard<'_, BTreeMap<NodeId, Inbound>> {
        self.inbound.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn formats(&self) -> MutexGuard<'_, BTreeMap<NodeId, Format>> {
        self.formats.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Records the newest cluster format that a peer supports.
    pub(crate) fn speaks(&self, id: NodeId, newest: Format) {
        self.formats().insert(id, newest);
    }

    /// Returns the newest cluster format that a peer has reported, if any.
    pub(crate) fn spoken_by(&self, id: NodeId) -> Option<Format> {
        self.formats().get(&id).copied()
    }

    /// Queues a Raft message for a peer. Returns the message as the error if the peer is not connected or its
    /// queue is full. A message that only updates the commit index is silently dropped if it would have to
    /// wait behind large messages.
    pub(crate) fn send(&self, to: NodeId, message: Vec<u8>, counting: &Counting) -> Result<(), Vec<u8>> {
        let Some(peer) = self.dialled().get(&to).cloned() else { return Err(message) };
        if peer.connection.borrow().is_none() {
            return Err(message);
        }
        let Some(queue) = peer.queue_for(&message) else { return Ok(()) };
        queue.try_send(message).map_err(|refused| {
            count(&counting.messages_dropped);
            refused.into_inner()
        })
    }

    /// Returns the outbound connection to a peer, or the reason why there is none.
    pub(crate) fn connection(&self, to: NodeId) -> Result<Connection, String> {
        let peer = self
            .dialled()
            .get(&to)
            .cloned()
            .ok_or_else(|| format!("node {to} is not a member of the cluster"))?;
        let connection = peer.connection.borrow().clone();
        connection.ok_or_else(|| {
            let error = peer.dialled.last().error.clone();
            error.unwrap_or_else(|| "not connected yet".to_owned())
        })
    }

    /// Waits up to `within` for the outbound connection, then returns the result of [`Peers::connection`].
    pub(crate) async fn connected(&self, to: NodeId, within: Duration) -> Result<Connection, String> {
        let peer = self.dialled().get(&to).cloned();
        if let Some(peer) = peer {
            let mut connection = peer.connection.subscribe();
            let _ = tokio::time::timeout(within, connection.wait_for(Option::is_some)).await;
        }
        self.connection(to)
    }

    pub(crate) fn inbound_of(&self, id: NodeId) -> Option<Inbound> {
        self.inbound().get(&id).cloned()
    }

    /// Returns the source IP address of the peer's inbound connection, with the port of the first `known`
    /// address. Returns `None` if there is no inbound connection or its IP address is already in `known`.
    pub(crate) fn calls_from(&self, id: NodeId, known: &[SocketAddr]) -> Option<SocketAddr> {
        let from = self.inbound_of(id)?.connection.remote_address().ip().to_canonical();
        let port = known.first()?.port();
        known.iter().all(|address| address.ip() != from).then(|| SocketAddr::new(from, port))
    }

    /// Registers an inbound connection and closes the previous one. If the peer has restarted, also closes
    /// the outbound connection to its old process.
    pub(crate) fn arrived(&self, id: NodeId, inbound: Inbound) {
        let peer = self.dialled().get(&id).cloned();
        if let Some(peer) = peer {
            peer.dialled.is_there.notify_one();
            if peer.hello().as_ref().is_some_and(|hello| hello.boot != inbound.boot)
                && let Some(connection) = &*peer.connection.borrow()
            {
                connection.close(Close::Replaced.code(), b"the remote daemon has restarted");
            }
        }
        if let Some(old) = self.inbound().insert(id, inbound) {
            old.connection.close(Close::Replaced.code(), b"replaced by a newer connection");
        }
    }

    /// Unregisters a closed inbound connection, unless a newer one has replaced it.
    pub(crate) fn left(&self, id: NodeId, connection: &Connection) {
        let mut inbound = self.inbound();
        if inbound.get(&id).is_some_and(|i| i.connection.stable_id() == connection.stable_id()) {
            inbound.remove(&id);
        }
    }

    /// Drops all inbound connections. Called when the member has stopped.
    pub(crate) fn forget_inbound(&self) {
        self.inbound().clear();
    }

    pub(crate) fn close_all(&self, why: Close, text: &str) {
        for peer in self.dialled().values() {
            if let Some(connection) = &*peer.connection.borrow() {
                connection.close(why.code(), text.as_bytes());
            }
        }
        for inbound in self.inbound().values() {
            inbound.connection.close(why.code(), text.as_bytes());
        }
    }

    /// Returns the connection status of every member in `state` except `me`.
    pub(crate) fn health(&self, me: NodeId, state: &ClusterState) -> Vec<PeerHealth> {
        let (dialled, inbound, formats) = (self.dialled(), self.inbound(), self.formats());
        let others = state.members.iter().filter(|(id, _)| **id != me);
        let health = |(id, member): (&NodeId, &Member)| {
            let peer = dialled.get(id);
            let connection = peer.and_then(|peer| peer.connection.borrow().clone());
            let last = peer.map(|peer| peer.dialled.last().clone()).unwrap_or_default();
            let hello = peer.and_then(|peer| peer.hello().clone());
            PeerHealth {
                id: *id,
                name: member.name.clone(),
                role: member.role,
                connected: connection.is_some(),
                connected_from: inbound.contains_key(id),
                address: last.address,
                rtt_ms: connection.map(|c| c.rtt().as_secs_f64() * 1e3),
                last_error: last.error,
                build: hello.map(|hello| printable(&hello.build, BUILD_LONGEST)),
                format: formats.get(id).copied(),
            }
        };
        others.map(health).collect()
    }
}
