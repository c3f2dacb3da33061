//! The table of the other members: queues towards them, connections from them, and how they are.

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

/// Raft messages that wait for a peer's connection to take them; more are dropped, Raft sends again.
const QUEUE: usize = 1_024;
/// Long messages that wait: batches of entries, up to 1 MiB or one long policy each, while a peer catches up. Of snapshots
/// only one is under way. There is room for all of a log that a leader holds in memory, so that nothing of it is dropped,
/// and sent again, because the peer is slow; at the bound Raft is told and begins again where the peer is.
const BULK: usize = 4 * INFLIGHT;

/// Another member, as this node dials it.
pub(crate) struct MemberPeer {
    pub(crate) dialled: DialledPeer,
    /// Short messages, sent in order on one stream.
    queue: mpsc::Sender<Vec<u8>>,
    /// Long ones, each on a stream of its own, and what must not overtake them.
    bulk: mpsc::Sender<Vec<u8>>,
    /// A long message is on its way.
    pub(crate) bulk_leaves: AtomicBool,
    /// The connection that this node dialled.
    pub(crate) connection: watch::Sender<Option<Connection>>,
    /// What the process said of itself that was reached last.
    hello: Mutex<Option<Hello>>,
}

/// The receiving ends of a peer's queues, for its dialling task.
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

    /// The queue that a message belongs into; none: it is not worth a place behind long ones.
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

/// A connection that a peer dialled.
#[derive(Clone)]
pub(crate) struct Inbound {
    pub(crate) connection: Connection,
    pub(crate) boot: [u8; 16],
}

/// All other members, with the connections from and to them.
#[derive(Default)]
pub(crate) struct Peers {
    dialled: Mutex<BTreeMap<NodeId, Arc<MemberPeer>>>,
    inbound: Mutex<BTreeMap<NodeId, Inbound>>,
    /// The newest format that each said it speaks; kept while it is down.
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

    /// A peer said up to which format it speaks.
    pub(crate) fn speaks(&self, id: NodeId, newest: Format) {
        self.formats().insert(id, newest);
    }

    /// Up to which format a peer said that it speaks.
    pub(crate) fn spoken_by(&self, id: NodeId) -> Option<Format> {
        self.formats().get(&id).copied()
    }

    /// Hands a Raft message to a peer's queue.
    ///
    /// # Errors
    /// The message: the peer is not connected, or the queue is full.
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

    /// This node's own connection to a peer, or why there is none.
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

    /// [`Peers::connection`], once it is up; waited for so long.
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

    /// Where a peer calls from, with the port at which it listened, if it is none of these addresses.
    pub(crate) fn calls_from(&self, id: NodeId, known: &[SocketAddr]) -> Option<SocketAddr> {
        let from = self.inbound_of(id)?.connection.remote_address().ip().to_canonical();
        let port = known.first()?.port();
        known.iter().all(|address| address.ip() != from).then(|| SocketAddr::new(from, port))
    }

    /// Takes note of a connection that a peer dialled; the one before it is closed, and this node's own if it
    /// leads to a process that is no more.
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

    /// Forgets a connection that ended, unless a newer one took its place.
    pub(crate) fn left(&self, id: NodeId, connection: &Connection) {
        let mut inbound = self.inbound();
        if inbound.get(&id).is_some_and(|i| i.connection.stable_id() == connection.stable_id()) {
            inbound.remove(&id);
        }
    }

    /// Lets go of the connections that peers dialled: the member has ended.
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

    /// Health of all other members of a state.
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
