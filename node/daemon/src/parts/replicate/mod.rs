//! Connects each worker's replication shard to the peers, and tracks which peers are alive.
//!
//! | File | Responsibility |
//! |---|---|
//! | `session_sync` | The part that runs in each worker after its engine: the shard and its channels |
//! | `links` | Link events and incoming frames |
//! | `coordinate` | The coordinator on the heartbeat thread |
//! | `witness` | The heartbeat thread of a witness, which reports the nodes that it can reach |
//! | `follow` | Starts and stops replication with the membership, and passes on members, policy and names |
//! | `nat_ports` | The ports that this node may allocate for NAT |
//! | `room` | Frees name and timeout ids for the next policy |
//! | `report` | Status reporting |
//! | `tables` | Session table occupancy of the peers |
//!
//! A worker sends batches directly to its own stream on each link. Incoming records wait in a bounded channel
//! per worker, and a full channel applies backpressure to the stream. The last worker to apply a batch sends
//! the acknowledgement. Rare control messages (views, links, resyncs) use an unbounded channel.

mod coordinate;
mod follow;
mod links;
mod membership;
mod nat_ports;
pub(crate) mod report;
mod room;
mod session_sync;
mod tables;
mod witness;

pub(crate) use follow::follow;
pub(crate) use nat_ports::let_go_at_end;

use crate::parts::groups::Redundancy;
use crate::parts::journal::Journal;
use crate::parts::policy::PolicyStore;
use arc_swap::ArcSwapOption;
use coordinate::ToCoordinator;
use session_sync::{ShardInbox, WorkerNotice};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, OnceLock};
use tidegate_api::lock;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{PEERS_MAX, Peer, shard_of};
use tidegate_dataplane::session::owner::ClusterView;
use tidegate_dataplane::table::TupleHasher;
use tidegate_dataplane::time::{Now, Started};
use tidegate_sync::groups::OperatorWish;
use tidegate_sync::replication::coordinator::CoordinatorStatus;
use tidegate_sync::replication::{Doubt, ToShard};
use tidegate_sync_net::replicate::Exchange;
use tidegate_workers::NodeWorkers;

/// Engine parameters that replication must share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// This node's incarnation number, which is part of its session ids.
    pub(crate) boot: u32,
    /// Key of the hash that assigns flows to workers.
    pub(crate) hash_key: [u64; 2],
    /// Epoch of the engines' clock.
    pub(crate) started: Started,
}

/// Per-peer counters that are kept outside the shards.
#[derive(Clone, Debug, Default)]
struct PeerCounts {
    /// Number of zone, rule and application names learned from the peer since unused IDs were last freed.
    names: u32,
    refused: [u64; Doubt::ALL.len()],
}

/// A node's replication state. It exists from startup, and is idle while the node is not in a cluster.
pub(crate) struct Replication {
    origin: Origin,
    workers: NodeWorkers,
    policy: Arc<PolicyStore>,
    redundancy: Arc<Redundancy>,
    journal: Arc<Journal>,
    hasher: TupleHasher,
    /// One inbox per worker, created when the node first becomes a member.
    inboxes: OnceLock<Vec<ShardInbox>>,
    /// Node ids by peer index. A node keeps its index for the life of the process.
    places: Mutex<Vec<u16>>,
    links: Mutex<BTreeMap<u16, links::LiveLink>>,
    counted: Mutex<BTreeMap<u16, PeerCounts>>,
    /// Read-locked while a batch from a peer is decoded and queued for the shards. The write lock pauses all
    /// incoming batches.
    intake: tokio::sync::RwLock<()>,
    to_coordinator: Sender<ToCoordinator>,
    for_coordinator: Mutex<Receiver<ToCoordinator>>,
    view: ArcSwapOption<ClusterView>,
    /// The latest published coordinator status, or `None` if no coordinator is running.
    status: ArcSwapOption<CoordinatorStatus>,
    /// Links and heartbeats, while the node is a cluster member.
    exchange: Mutex<Option<Exchange>>,
    /// True if a coordinator should be running.
    wanted: AtomicBool,
    /// True once the cluster uses a format later than the first. Peers then flag the batches whose
    /// acknowledgement they are waiting for.
    peers_read_format_1: AtomicBool,
    /// On a witness, the roles in each redundancy group according to the nodes' heartbeats.
    witnessed: Arc<Mutex<Vec<witness::GroupRoles>>>,
}

impl Replication {
    /// Creates the state with replication idle.
    pub(crate) fn new(
        origin: Origin,
        workers: NodeWorkers,
        policy: Arc<PolicyStore>,
        redundancy: Arc<Redundancy>,
        journal: Arc<Journal>,
    ) -> Arc<Replication> {
        let (to_coordinator, for_coordinator) = mpsc::channel();
        Arc::new(Replication {
            origin,
            workers,
            policy,
            redundancy,
            journal,
            hasher: TupleHasher::new(origin.hash_key),
            inboxes: OnceLock::new(),
            places: Mutex::default(),
            links: Mutex::default(),
            counted: Mutex::default(),
            intake: tokio::sync::RwLock::default(),
            to_coordinator,
            for_coordinator: Mutex::new(for_coordinator),
            view: ArcSwapOption::empty(),
            status: ArcSwapOption::empty(),
            exchange: Mutex::default(),
            wanted: AtomicBool::new(false),
            peers_read_format_1: AtomicBool::new(false),
            witnessed: Arc::default(),
        })
    }

    /// Returns the current time on the engines' clock.
    fn now(&self) -> Now {
        self.origin.started.reading()
    }

    /// Returns the index of the shard that handles this flow.
    fn shard_of(&self, tuple: &Tuple) -> u16 {
        shard_of(self.hasher.hash(&tuple.canonical().0), self.workers.count())
    }

    /// Returns this node's view of the live nodes, or `None` if it is not in a cluster.
    pub(crate) fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.load_full()
    }

    /// Sets a view in which no other node is alive.
    #[cfg(test)]
    pub(crate) fn hears_nobody(&self) {
        let me = tidegate_dataplane::session::owner::Boot { node: 1, boot: self.origin.boot };
        self.view.store(Some(Arc::new(ClusterView::alone(me))));
    }

    /// Returns true if this node is a cluster member that should replicate its sessions.
    fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::Relaxed)
    }

    /// Returns the node's peer index, allocating one if needed. Returns `None` if all indexes are taken.
    fn place(&self, node: u16) -> Option<Peer> {
        let mut places = lock(&self.places);
        let at = places.iter().position(|n| *n == node).unwrap_or(places.len());
        if at >= PEERS_MAX {
            return None;
        }
        if at == places.len() {
            places.push(node);
        }
        Some(Peer(at as u8))
    }

    /// Returns the node id for a peer index.
    fn node_at(&self, peer: Peer) -> Option<u16> {
        lock(&self.places).get(usize::from(peer.0)).copied()
    }

    fn inboxes(&self) -> &[ShardInbox] {
        self.inboxes.get().map_or(&[], |inboxes| inboxes)
    }

    /// Sends a control message to every shard.
    fn broadcast(&self, make: impl Fn() -> ToShard) {
        for inbox in self.inboxes() {
            inbox.control(WorkerNotice::Node(make()));
        }
    }

    /// Sends the current name table to the shards. Call this before installing a policy that uses new names.
    pub(crate) fn send_names(&self) {
        let names = self.policy.names();
        self.broadcast(|| ToShard::Names(names.clone()));
    }

    /// Starts a resync with the peer in both directions.
    pub(crate) fn resync(&self, node: u16) {
        self.tell(ToCoordinator::Resync(node));
        self.tell(ToCoordinator::Ask(node));
    }

    /// Passes an operator command for a redundancy group to the coordinator.
    pub(crate) fn wish(&self, wish: OperatorWish) {
        self.tell(ToCoordinator::Wish(wish));
    }

    /// Queues a message for the coordinator. The message has no effect if no coordinator is running.
    fn tell(&self, what: ToCoordinator) {
        // Sending cannot fail, because `self` owns the receiver.
        let _ = self.to_coordinator.send(what);
    }
}
