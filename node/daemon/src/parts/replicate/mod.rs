//! Replication in the node: from each worker's shard to the peers and back, and who is there.
//!
//! | file | holds |
//! |---|---|
//! | `session_sync` | what runs in each worker, after its engine: the shard and its ends of the channels |
//! | `links` | links to peers as they come and go, and what comes in by them |
//! | `coordinate` | the coordinator, on the thread of the heartbeats: what it is told, and what it orders |
//! | `witness` | the same thread on a witness, which only says whom it hears |
//! | `follow` | starts and ends all of it with the node's membership, and hands on members, policy and names |
//! | `nat_ports` | which ports this node draws for translated flows |
//! | `room` | room for the names and timeouts of the next policy |
//! | `report` | what of it is shown |
//! | `tables` | how full the session tables are, here and on the peers |
//!
//! Batches go from a worker straight to its stream of a link; what comes in waits, bounded, in the worker's own
//! channel, and nothing more is read from that stream meanwhile. Acknowledgements leave from the worker that was
//! the last to apply a batch. Everything else (views, links, resyncs) is rare and goes by a channel that is
//! never full.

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

/// What the engines were made with that replication must know.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// Boot number, in the ids of sessions.
    pub(crate) boot: u32,
    /// Key of the hash by which flows belong to workers.
    pub(crate) hash_key: [u64; 2],
    /// Zero of the engines' clock.
    pub(crate) started: Started,
}

/// What is counted of a peer outside of the shards.
#[derive(Clone, Debug, Default)]
struct PeerCounts {
    /// Names that were learned from it.
    names: u32,
    refused: [u64; Doubt::ALL.len()],
}

/// Replication of one node, from its start on; at rest while the node is in no cluster.
pub(crate) struct Replication {
    origin: Origin,
    workers: NodeWorkers,
    policy: Arc<PolicyStore>,
    redundancy: Arc<Redundancy>,
    journal: Arc<Journal>,
    hasher: TupleHasher,
    /// The ways to the shards, from the first membership on.
    inboxes: OnceLock<Vec<ShardInbox>>,
    /// Node numbers by place. A place stays with its node for the life of the process.
    places: Mutex<Vec<u16>>,
    links: Mutex<BTreeMap<u16, links::LiveLink>>,
    counted: Mutex<BTreeMap<u16, PeerCounts>>,
    /// Held for reading while a batch is on its way from a stream to the shards.
    intake: tokio::sync::RwLock<()>,
    to_coordinator: Sender<ToCoordinator>,
    for_coordinator: Mutex<Receiver<ToCoordinator>>,
    view: ArcSwapOption<ClusterView>,
    /// The coordinator as it was a moment ago, while there is one.
    status: ArcSwapOption<CoordinatorStatus>,
    /// Links and heartbeats, while the node is a full member.
    exchange: Mutex<Option<Exchange>>,
    /// Whether there should be a coordinator.
    wanted: AtomicBool,
    /// Whether the cluster has agreed on a later format than the first: peers say what they wait for.
    peers_read_format_1: AtomicBool,
    /// On a witness, the roles in each redundancy group according to the nodes' heartbeats.
    witnessed: Arc<Mutex<Vec<witness::GroupRoles>>>,
}

impl Replication {
    /// At rest.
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

    /// The engines' clock.
    fn now(&self) -> Now {
        self.origin.started.reading()
    }

    /// Which worker's shard a flow belongs to.
    fn shard_of(&self, tuple: &Tuple) -> u16 {
        shard_of(self.hasher.hash(&tuple.canonical().0), self.workers.count())
    }

    /// Who is there, as this node believes; `None` while it is in no cluster.
    pub(crate) fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.load_full()
    }

    /// As if heartbeats had told that nobody else is alive.
    #[cfg(test)]
    pub(crate) fn hears_nobody(&self) {
        let me = tidegate_dataplane::session::owner::Boot { node: 1, boot: self.origin.boot };
        self.view.store(Some(Arc::new(ClusterView::alone(me))));
    }

    /// Whether this node is a full member, that is to share its sessions.
    fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::Relaxed)
    }

    /// The place of a node; a new one if it is new. `None`: all are taken.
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

    /// The node at a place.
    fn node_at(&self, peer: Peer) -> Option<u16> {
        lock(&self.places).get(usize::from(peer.0)).copied()
    }

    fn inboxes(&self) -> &[ShardInbox] {
        self.inboxes.get().map_or(&[], |inboxes| inboxes)
    }

    /// Tells all shards.
    fn broadcast(&self, make: impl Fn() -> ToShard) {
        for inbox in self.inboxes() {
            inbox.control(WorkerNotice::Node(make()));
        }
    }

    /// Hands the names on that this process knows: before a policy that uses them.
    pub(crate) fn send_names(&self) {
        let names = self.policy.names();
        self.broadcast(|| ToShard::Names(names.clone()));
    }

    /// Everything that this node and a peer own is told anew, both ways.
    pub(crate) fn resync(&self, node: u16) {
        self.tell(ToCoordinator::Resync(node));
        self.tell(ToCoordinator::Ask(node));
    }

    /// An operator wants something of a redundancy group.
    pub(crate) fn wish(&self, wish: OperatorWish) {
        self.tell(ToCoordinator::Wish(wish));
    }

    /// Tells the coordinator; without one it is of no account.
    fn tell(&self, what: ToCoordinator) {
        // The receiver is held by this very value.
        let _ = self.to_coordinator.send(what);
    }
}
