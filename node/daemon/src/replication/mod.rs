//! Connects each worker's replication shard to the peers, and tracks which peers are alive.
//!
//! | Module | Contents |
//! |---|---|
//! | `session_sync` | The part that runs in each worker after its engine: the shard and its channels |
//! | `links` | Link events and incoming frames |
//! | `coordinator_thread` | The coordinator on the heartbeat thread |
//! | `witness` | The heartbeat thread of a witness, which reports the nodes that it can reach |
//! | `lifecycle` | Starts and stops replication with the membership, and passes on members, policy and names |
//! | `membership` | The members that take part in replication and heartbeats |
//! | `peer_slots` | The peer index of each node |
//! | `nat_ports` | The ports that this node may allocate for NAT |
//! | `id_reclaim` | Frees name and timeout ids for the next policy |
//! | `restore` | Restores the sessions that a member saved before a restart |
//! | `report` | Status reporting |
//! | `occupancy` | Session table occupancy of the peers |
//!
//! A worker sends batches directly to its own stream on each link. Incoming records wait in a bounded channel
//! per worker, and a full channel applies backpressure to the stream. The last worker to apply a batch sends
//! the acknowledgement. Rare control messages (changes to the set of live nodes, link events, resyncs) use an
//! unbounded channel.

mod coordinator_thread;
mod id_reclaim;
mod lifecycle;
mod links;
mod membership;
mod nat_ports;
mod occupancy;
mod peer_slots;
pub(crate) mod report;
mod restore;
mod session_sync;
mod stream_progress;
mod witness;

pub(crate) use lifecycle::run_replication;
pub(crate) use nat_ports::release_nat_ports_at_shutdown;

use crate::core::journal::EventJournal;
use crate::policy::PolicyStore;
use crate::redundancy::RedundancyState;
use arc_swap::ArcSwapOption;
use coordinator_thread::CoordinatorMessage;
use session_sync::{ShardInbox, WorkerControlMessage};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, OnceLock};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{PeerIndex, shard_for_flow_hash};
use tidegate_dataplane::session::owner::ClusterLivenessView;
use tidegate_dataplane::table::TupleHasher;
use tidegate_dataplane::time::{Now, UptimeClock};
use tidegate_sync::groups::OperatorRequest;
use tidegate_sync::replication::coordinator::{CoordinatorStatus, DepartureOutcome, RestoreState};
use tidegate_sync::replication::{RejectReason, ResyncReason, ShardMessage};
use tidegate_sync_net::replicate::ReplicationTransport;
use tidegate_util::lock;
use tidegate_workers::NodeWorkers;
use tokio::sync::watch;

/// Engine parameters that replication must share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedEngineParams {
    /// This node's incarnation number, which is part of its session ids.
    pub(crate) incarnation: u32,
    /// Key of the hash that assigns flows to workers.
    pub(crate) hash_key: [u64; 2],
    /// The engines' clock.
    pub(crate) clock: UptimeClock,
}

/// Per-peer counters that are kept outside the shards.
#[derive(Clone, Debug, Default)]
struct PeerCounters {
    /// Number of zone, rule and application names learned from the peer since unused IDs were last freed.
    learned_name_count: u32,
    rejected_by_reason: [u64; RejectReason::ALL.len()],
}

/// How far a member has come with the sessions that it saved before a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RestorePhase {
    /// The node waits for its policy and its peers.
    Waiting,
    Inserting,
    /// The daemon is stopping, and leaves the file to its next start.
    Cancelled,
    /// The sessions were restored or discarded, or there were none.
    Finished(RestoreState),
}

/// A node's replication state. It exists from startup, and is idle while the node is not in a cluster.
pub(crate) struct NodeReplicationState {
    engine_params: SharedEngineParams,
    workers: NodeWorkers,
    policy: Arc<PolicyStore>,
    redundancy: Arc<RedundancyState>,
    journal: Arc<EventJournal>,
    tuple_hasher: TupleHasher,
    /// One inbox per worker, created when the node first becomes a member.
    shard_inboxes: OnceLock<Vec<ShardInbox>>,
    peer_slots: Mutex<peer_slots::PeerSlots>,
    links_by_node: Mutex<BTreeMap<u16, links::EstablishedPeerLink>>,
    peer_counters_by_node: Mutex<BTreeMap<u16, PeerCounters>>,
    /// Read-locked while a batch from a peer is decoded and queued for the shards. The write lock pauses all
    /// incoming batches.
    incoming_batch_pause_lock: tokio::sync::RwLock<()>,
    coordinator_sender: Sender<CoordinatorMessage>,
    coordinator_receiver: Mutex<Receiver<CoordinatorMessage>>,
    cluster_view: ArcSwapOption<ClusterLivenessView>,
    /// The latest published coordinator status, or `None` if no coordinator is running.
    coordinator_status: ArcSwapOption<CoordinatorStatus>,
    /// Links and heartbeats, while the node is a cluster member.
    transport: Mutex<Option<ReplicationTransport>>,
    /// True if a coordinator should be running.
    should_run_coordinator: AtomicBool,
    restore_phase: watch::Sender<RestorePhase>,
    /// For the coordinator, which takes it when it starts.
    awaits_saved_sessions: AtomicBool,
    /// Set when the transport stops.
    departure_outcome: Mutex<Option<DepartureOutcome>>,
    /// On a witness, the roles in each redundancy group according to the nodes' heartbeats.
    witnessed_group_roles: Arc<Mutex<Vec<witness::GroupRoles>>>,
}

impl NodeReplicationState {
    /// Creates the state with replication idle.
    pub(crate) fn new(
        engine_params: SharedEngineParams,
        workers: NodeWorkers,
        policy: Arc<PolicyStore>,
        redundancy: Arc<RedundancyState>,
        journal: Arc<EventJournal>,
    ) -> Arc<NodeReplicationState> {
        let (coordinator_sender, coordinator_receiver) = mpsc::channel();
        Arc::new(NodeReplicationState {
            engine_params,
            workers,
            policy,
            redundancy,
            journal,
            tuple_hasher: TupleHasher::new(engine_params.hash_key),
            shard_inboxes: OnceLock::new(),
            peer_slots: Mutex::default(),
            links_by_node: Mutex::default(),
            peer_counters_by_node: Mutex::default(),
            incoming_batch_pause_lock: tokio::sync::RwLock::default(),
            coordinator_sender,
            coordinator_receiver: Mutex::new(coordinator_receiver),
            cluster_view: ArcSwapOption::empty(),
            coordinator_status: ArcSwapOption::empty(),
            transport: Mutex::default(),
            should_run_coordinator: AtomicBool::new(false),
            restore_phase: watch::Sender::new(RestorePhase::Finished(RestoreState::Done)),
            departure_outcome: Mutex::default(),
            awaits_saved_sessions: AtomicBool::new(false),
            witnessed_group_roles: Arc::default(),
        })
    }

    /// Returns the current time on the engines' clock.
    fn now(&self) -> Now {
        self.engine_params.clock.now()
    }

    /// Returns the index of the shard that handles this flow.
    pub(crate) fn shard_of(&self, tuple: &Tuple) -> u16 {
        shard_for_flow_hash(
            self.tuple_hasher.hash(&tuple.key_and_forward_flag().0),
            self.workers.worker_count(),
        )
    }

    /// Returns this node's view of the live nodes, or `None` if it is not in a cluster.
    pub(crate) fn cluster_view(&self) -> Option<Arc<ClusterLivenessView>> {
        self.cluster_view.load_full()
    }

    /// Sets a view in which no other node is alive.
    #[cfg(test)]
    pub(crate) fn set_isolated_cluster_view(&self) {
        let me = tidegate_dataplane::session::owner::NodeIncarnation {
            node: 1,
            incarnation: self.engine_params.incarnation,
        };
        self.cluster_view.store(Some(Arc::new(ClusterLivenessView::standalone(me))));
    }

    /// Returns true if this node is a cluster member that should replicate its sessions.
    fn should_run_coordinator(&self) -> bool {
        self.should_run_coordinator.load(Ordering::Relaxed)
    }

    /// Returns the node's peer index, or `None` if it has never had a link.
    fn peer_index(&self, node: u16) -> Option<PeerIndex> {
        lock(&self.peer_slots).index_of(node)
    }

    /// Returns the node id for a peer index.
    fn node_for_peer(&self, peer: PeerIndex) -> Option<u16> {
        lock(&self.peer_slots).node_of(peer)
    }

    fn shard_inboxes(&self) -> &[ShardInbox] {
        self.shard_inboxes.get().map_or(&[], |inboxes| inboxes)
    }

    /// Sends a control message to every shard.
    fn broadcast_to_shards(&self, make_message: impl Fn() -> ShardMessage) {
        for inbox in self.shard_inboxes() {
            inbox.send_control(WorkerControlMessage::ForShard(make_message()));
        }
    }

    /// Sends the current name table to the shards. Call this before installing a policy that uses new names.
    pub(crate) fn send_name_table_to_shards(&self) {
        let names = self.policy.name_registry();
        self.broadcast_to_shards(|| ShardMessage::SetNames(names.clone()));
    }

    /// Starts a resync with the peer in both directions.
    pub(crate) fn start_resync(&self, node: u16) {
        self.send_to_coordinator(CoordinatorMessage::ResyncToPeer(node, ResyncReason::Operator));
        self.send_to_coordinator(CoordinatorMessage::ResyncFromPeer(node));
    }

    /// Passes an operator command for a redundancy group to the coordinator.
    pub(crate) fn send_group_request(&self, request: OperatorRequest) {
        self.send_to_coordinator(CoordinatorMessage::GroupRequest(request));
    }

    /// Queues a message for the coordinator. The message has no effect if no coordinator is running.
    fn send_to_coordinator(&self, message: CoordinatorMessage) {
        // Sending cannot fail, because `self` owns the receiver.
        let _ = self.coordinator_sender.send(message);
    }
}
