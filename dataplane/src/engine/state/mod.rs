//! Per-shard state: the components of a shard, and the operations that span several of them.
//!
//! The components (`sessions`, `limits`, `nat`, `alg`, `replication`, `ageing`, `path` and `fastpath`) never
//! import this module. [`ShardState`] holds them, and lends them to the [`borrowers`], which perform the operations.
//!
//! The [`Forwarder`](super::Forwarder) updates this state for packets, and replication ([`replica`]) updates
//! it for records from peers. Neither calls the other. They communicate through [`QueuedPacketWaitFlags`] and
//! [`ReplicationProgress`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | This module | Construction, and activating policies and routes |
//! | `borrowers` | The types that perform the operations, what each borrows, and the modules that have their methods |
//! | `activation` | What the shard knows about its policy, apart from the rules |
//! | `reconnect` | SYNs that arrive on open connections |
//! | `nat`, `fastpath` | Attaching and polling the state that the shard shares with other workers and the kernel |
//! | `alg` | Admitting, replicating and ending FTP data connections |
//! | `replica` | Records sent to and received from peers |
//! | `dummy_sessions` | Dummy sessions for drills |
//! | `surroundings` | What a temporary engine must know to decide like this shard |
//! | `counters` | Statistics |
//! | `events`, `session_events` | Control plane events: unresolved neighbours, watched or logged sessions |

mod activation;
mod admission;
mod alg;
pub(super) mod borrowers;
pub(super) mod counters;
mod displacement;
pub(super) mod dummy_sessions;
pub(super) mod edges;
mod ending;
pub(super) mod evaluate;
pub(super) mod events;
mod fastpath;
mod finished;
mod idle_displacement;
mod limit_check;
pub(super) mod multicast;
mod nat;
mod offload;
mod ownership;
pub(super) mod paths;
pub(super) mod peer_access;
pub(super) mod reconnect;
mod replica;
pub(super) mod router;
pub(super) mod session_events;
pub(super) mod settings;
pub(super) mod surroundings;
pub(super) mod track;

use crate::addr::{Addr, SessionKey};
use crate::drops::DropReason;
use crate::engine::EngineConfig;
use crate::engine::ageing::{ResetQueue, SweepCursor, UnansweredFlows};
use crate::engine::alg::AlgState;
use crate::engine::fastpath::FastPathPoller;
use crate::engine::limits::{AdmissionState, Limits};
use crate::engine::nat::NatState;
use crate::engine::path::routing::Routing;
use crate::engine::replication::Replication;
use crate::engine::sessions::{Sessions, TablePressure};
use crate::engine::state::activation::Activation;
use crate::engine::state::counters::EngineCounters;
use crate::engine::state::events::EventQueue;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::route::{RouteSnapshot, SnapshotChanges};
use crate::session::owner::ClusterLivenessView;
use crate::table::{SessionTable, SlotId, TableError};
use crate::time::Now;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_rules::{AddressListSnapshot, Policy};

/// Flags that the forwarder sets to show what its queued packets are waiting for.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct QueuedPacketWaitFlags {
    /// Packets are parked until their sessions arrive from peers.
    pub(in crate::engine) awaits_sessions: bool,
    /// First packets are held until peers acknowledge their sessions.
    pub(in crate::engine) awaits_acks: bool,
    /// Replies to NAT addresses are parked until a peer replicates their sessions, which may arrive on any
    /// worker.
    pub(in crate::engine) awaits_nat_sessions: bool,
}

/// The change log sequence numbers below which connected peers have acknowledged all changes. Each is `u64::MAX` if
/// there is no peer to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AckWatermarks {
    pub by_any_peer: u64,
    pub by_all_peers: u64,
    /// For the automatic wait: by all peers that respond, and that may receive a reply.
    pub by_forwarding_peers: u64,
}

impl AckWatermarks {
    pub(in crate::engine) const NO_PEERS: AckWatermarks = AckWatermarks::all_at(u64::MAX);

    pub(in crate::engine) const fn all_at(seq: u64) -> AckWatermarks {
        AckWatermarks { by_any_peer: seq, by_all_peers: seq, by_forwarding_peers: seq }
    }
}

/// Replication progress that may release queued packets. The forwarder consumes it.
pub(in crate::engine) struct ReplicationProgress {
    /// Key and key hash of each newly inserted replica.
    pub(in crate::engine) new_replicas: Vec<(SessionKey, u64)>,
    pub(in crate::engine) acked_below: AckWatermarks,
    /// Round-trip time to the slowest connected peer, or `None` until it is measured.
    pub(in crate::engine) round_trip_us: Option<u64>,
}

/// The state of one shard: its session table, and the policy, routes, NAT and replication state that govern
/// the sessions.
///
/// [`Engine::new`](crate::engine::Engine::new) creates this state. To use it:
///
/// - Before the first policy and the first packet, attach node-wide state with `set_shared_limit_state`,
///   `set_shared_alg_state` and `attach_fastpath`.
/// - Load a policy with `Engine::set_policy`, and supply changes with `set_routes`, `set_address_lists` and
///   `set_cluster_view`.
/// - Call `Engine::process_batch` for each packet batch and then `Engine::sweep_expired`. Collect events with
///   `take_events`.
/// - With replication enabled, pass records from peers to `apply_session_record` and `apply_deletion`, and
///   read local changes with `next_change`.
/// - Between batches, serve the control plane with `inspector`.
pub struct ShardState {
    pub(in crate::engine) config: EngineConfig,
    pub(in crate::engine) sessions: Sessions,
    pub(in crate::engine) limits: Limits,
    reconnecting_syns: reconnect::ReconnectingSyns,
    /// The other nodes' own addresses.
    peer_addresses: BTreeSet<Addr>,
    pub(in crate::engine) peer_access: peer_access::PeerAccess,
    pub(in crate::engine) known_providers: crate::route::KnownProviders,
    drained_peers: BTreeSet<u16>,
    pub(in crate::engine) policy: Option<Arc<Policy>>,
    pub(in crate::engine) activation: Activation,
    pub(in crate::engine) routing: Routing,
    admission_state: AdmissionState,
    pub(in crate::engine) replication: Replication,

    pub(in crate::engine) alg: AlgState,
    pub(in crate::engine) nat: NatState,
    pub(in crate::engine) cluster_view: Option<Arc<ClusterLivenessView>>,
    pub(in crate::engine) routes: Arc<RouteSnapshot>,
    pub(in crate::engine) counters: EngineCounters,
    /// Number of session IDs that this shard has allocated.
    pub(in crate::engine) session_ids_allocated: u64,
    pub(in crate::engine) events: EventQueue,
    /// The `now` argument of the call in progress.
    pub(in crate::engine) clock: Now,
    fastpath_poller: FastPathPoller,
    pub(in crate::engine) sweep_cursor: SweepCursor,
    pub(in crate::engine) queued_packet_waits: QueuedPacketWaitFlags,
    pub(in crate::engine) replication_progress: ReplicationProgress,
    pub(in crate::engine) unanswered_flows: UnansweredFlows,
    pub(in crate::engine) reset_queue: ResetQueue,
}

impl ShardState {
    pub(in crate::engine) fn new(
        config: EngineConfig,
        routes: Arc<RouteSnapshot>,
    ) -> Result<ShardState, TableError> {
        let table = SessionTable::try_new(config.slot_count(), config.hash_key)?;
        let limits: Limits = Limits::new(&config)?;
        Ok(ShardState {
            sessions: Sessions::new(table, config.session_capacity),
            nat: NatState::new(&config, limits.shared().clone()),
            limits,
            reconnecting_syns: Default::default(),
            peer_addresses: BTreeSet::new(),
            peer_access: Default::default(),
            known_providers: Default::default(),
            drained_peers: BTreeSet::new(),
            config,
            policy: None,
            admission_state: AdmissionState::new(config.session_capacity),
            routing: Routing::new(config.slot_count())?,
            activation: Activation::new(),
            replication: Replication::new(&config),
            alg: AlgState::new(&config),
            cluster_view: None,
            routes,
            counters: EngineCounters::default(),
            session_ids_allocated: 0,
            events: EventQueue::default(),
            clock: Now(0),
            fastpath_poller: FastPathPoller::default(),
            sweep_cursor: SweepCursor::default(),
            queued_packet_waits: QueuedPacketWaitFlags::default(),
            replication_progress: ReplicationProgress {
                new_replicas: Vec::new(),
                acked_below: AckWatermarks::NO_PEERS,
                round_trip_us: None,
            },
            unanswered_flows: UnansweredFlows::default(),
            reset_queue: ResetQueue::new(config.icmp_errors_per_s),
        })
    }

    /// Activates a policy that needs no confirmation. Returns the previous policy.
    pub(in crate::engine) fn set_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        self.sessions.set_policy(&policy);
        self.limits.set_policy(&policy);
        self.nat.set_policy(&policy);
        self.activation.record_policy(policy.contents_hash(), self.clock);
        if policy.tcp().has_tcp_rst_rules || policy.has_timed_rules() {
            self.reset_queue.allocate(self.config.session_capacity);
        }
        if self.router().paths().uplinks != policy.uplinks() {
            self.routing.egress_generation = self.routing.egress_generation.wrapping_add(1);
            self.routing.change.record(true);
        }
        self.advance_policy_stamp(false);
        if policy.has_timed_rules() {
            // Sessions from peers or from a file may have crossed an edge that this shard has not seen.
            self.advance_policy_stamp(true);
            if self.policy.is_none() {
                self.activation.last_edge_generation = Some(self.activation.generation);
            }
        }
        let previous =
            self.policy.replace(Arc::new(policy.with_address_lists(&self.activation.address_lists)));
        self.reload_min_replication_age();
        previous
    }

    /// Sets the newest revision that the cluster has rolled back, or 0. A rollback that this node made on its own does
    /// not count. Call this before activating a policy, and activate the same policy again if only this has changed.
    pub fn set_rolled_back_revision(&mut self, revision: u32) {
        self.activation.rolled_back_revision =
            if is_injected(InjectedBug::RollbackForgotten) { 0 } else { revision };
    }

    /// Sets the policy to which an unconfirmed one would roll back. Without it, an edge may not end its connections
    /// before the confirmation. Returns the previous target, so that the caller can free it outside the worker.
    pub fn set_rollback_target(&mut self, target: Option<&Policy>) -> Option<Arc<Policy>> {
        let target = target.map(|it| Arc::new(it.with_address_lists(&self.activation.address_lists)));
        std::mem::replace(&mut self.activation.rollback_target, target)
    }

    /// Replaces the active policy or its rollback target with the same one at another time ([`Policy::at_time`]). This
    /// is no activation, so an unconfirmed policy stays unconfirmed. Does nothing for another revision, or if the same
    /// rules are active.
    pub fn switch_timed_rules(&mut self, policy: &Policy, now: Now) {
        let outdated: Option<&mut Arc<Policy>> = (self.policy.iter_mut())
            .chain(&mut self.activation.rollback_target)
            .find(|it| it.revision() == policy.revision() && !it.has_same_active_rules(policy));
        if let Some(outdated) = outdated {
            *outdated = Arc::new(policy.with_address_lists(&self.activation.address_lists));
            self.advance_policy_stamp(true);
            self.activation.last_edge_at = Some(now);
            self.activation.last_edge_generation = Some(self.activation.generation);
        }
    }

    /// Replaces the contents of the address lists. New flows use them immediately, and live sessions once
    /// [`Forwarder::start_address_list_scan`](crate::engine::Forwarder) has re-evaluated them. Returns the
    /// previous lists, so that the caller can free them outside the worker.
    pub fn set_address_lists(&mut self, address_lists: Arc<AddressListSnapshot>) -> Arc<AddressListSnapshot> {
        for policy in self.policy.iter_mut().chain(&mut self.activation.rollback_target) {
            *policy = Arc::new(policy.with_address_lists(&address_lists));
        }
        if address_lists.raft_index != self.activation.address_lists.raft_index {
            self.activation.lists_changed_at = self.clock;
        }
        std::mem::replace(&mut self.activation.address_lists, address_lists)
    }

    /// Removes the session from the fast path and marks it for re-evaluation, as after a policy change.
    pub(in crate::engine) fn mark_for_reevaluation(&mut self, slot: SlotId) {
        self.sessions.unoffload(slot);
        let stamp = &mut self.sessions.hot_mut(slot).policy_stamp;
        if *stamp == self.activation.stamp {
            *stamp = self.activation.stamp_without_edge();
        }
    }

    /// Deactivates the policy and returns it.
    pub(in crate::engine) fn withdraw_policy(&mut self) -> Option<Arc<Policy>> {
        self.activation.is_unconfirmed = false;
        self.advance_policy_stamp(false);
        self.policy.take()
    }

    /// Records whether the policy may be stale because the worker was paused. While it may be, neither the
    /// engine nor the XDP fast path forwards anything.
    pub fn set_policy_stale(&mut self, is_stale: bool) {
        self.activation.is_stale = is_stale;
        if is_stale {
            self.sessions.fastpath_mut().invalidate_all();
        }
    }

    /// Returns true while forwarding is suspended because the policy may be stale.
    #[inline]
    pub fn is_policy_stale(&self) -> bool {
        self.activation.is_stale
    }

    pub fn set_peer_ack_watermarks(&mut self, acked_below: AckWatermarks) {
        self.replication_progress.acked_below = acked_below;
    }

    /// Sets the IDs of the drained peers to which hosts and routers no longer send traffic.
    pub fn set_drained_peers(&mut self, nodes: BTreeSet<u16>) {
        self.drained_peers = nodes;
    }

    pub fn is_peer_drained(&self, node: u16) -> bool {
        self.drained_peers.contains(&node)
    }

    /// Returns true if first packets are held until peers acknowledge their sessions.
    pub fn has_packets_awaiting_acks(&self) -> bool {
        self.queued_packet_waits.awaits_acks
    }

    /// Returns true if TCP resets wait for the next calls of the sweep.
    pub fn has_queued_resets(&self) -> bool {
        !self.reset_queue.is_empty()
    }

    /// Returns true if packets are parked until their sessions arrive from peers.
    pub fn has_packets_awaiting_sessions(&self) -> bool {
        self.queued_packet_waits.awaits_sessions
    }

    /// Returns true if replies to NAT addresses are parked. This worker must then poll for their sessions,
    /// which may be replicated to other workers.
    pub fn has_parked_nat_replies(&self) -> bool {
        self.queued_packet_waits.awaits_nat_sessions
    }

    /// Sets the estimated round-trip time to the slowest connected peer. Unless the policy sets `park_ms`,
    /// this value determines how long a packet waits for its session to be replicated.
    pub fn set_peer_round_trip_us(&mut self, us: u64) {
        self.replication_progress.round_trip_us = Some(us);
    }

    /// Prefaults the session table (J14), so that no packet incurs a page fault. Does nothing before Linux
    /// 5.14. Fails if the system does not have enough memory.
    pub fn prefault_session_table(&self) -> Result<(), TableError> {
        self.limits.handshakes().make_resident()?;
        self.sessions.make_resident()
    }

    fn advance_policy_stamp(&mut self, is_edge: bool) {
        self.activation.advance_stamp(is_edge);
        self.sessions.fastpath_mut().invalidate_all();
    }

    /// Records that the node has joined a cluster. New session IDs contain `node_id`.
    pub fn set_node_id(&mut self, node_id: u16) {
        self.config.node_id = node_id;
        self.activation.joined_cluster_at = self.clock;
    }

    /// Sets the other nodes' own addresses.
    pub fn set_peer_addresses(&mut self, addresses: BTreeSet<Addr>) {
        self.peer_addresses = addresses;
    }

    /// Returns the active policy.
    pub fn policy(&self) -> Option<&Arc<Policy>> {
        self.policy.as_ref()
    }

    /// Activates a route snapshot, whose generation must differ from the previous one. Cached egresses and fast-path
    /// entries stay valid unless a session may depend on what has changed.
    pub fn set_routes(&mut self, routes: Arc<RouteSnapshot>) {
        let changes: SnapshotChanges = routes.changes_since(&self.routes, &self.routing.usage);
        self.known_providers.learn(&self.routes);
        self.routes = routes;
        if changes.has_routing_changed {
            self.routing.change.record(changes.affects_paths);
        }
        if changes.affects_paths {
            // The sessions add their hosts again with their next packets, or in the scan for lost uplinks.
            self.routing.usage.clear_hosts();
        }
        if changes.affects_egresses {
            self.routing.usage.clear_neighbours();
            self.routing.egress_generation = self.routing.egress_generation.wrapping_add(1);
            self.sessions.fastpath_mut().invalidate_all();
        }
    }

    /// Counts a packet that the worker dropped outside the engine, for example because of a full ring or an
    /// unresolved neighbour.
    pub fn count_drop(&mut self, reason: DropReason) {
        self.counters.drops.increment(reason);
    }

    pub fn counters(&self) -> &EngineCounters {
        &self.counters
    }

    /// Returns the number of sessions in the table and the number of its slots, including the extra ones for replicas.
    pub fn session_count_and_capacity(&self) -> (u32, u32) {
        (self.sessions.len(), self.sessions.capacity())
    }

    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Sets the cluster's session table pressure. The change is immediate: a session that has expired under
    /// the new timeouts does not match its next packet.
    pub fn set_table_pressure(&mut self, pressure: TablePressure) {
        self.sessions.set_pressure(pressure);
    }

    /// Returns the session table pressure that this shard currently applies.
    pub fn table_pressure(&self) -> TablePressure {
        self.sessions.pressure()
    }
}
