//! One shard of the dataplane: takes a batch of frames and returns their verdicts.
//!
//! An [`Engine`] performs no I/O. It never waits for other threads, apart from short locks on NAT and ALG
//! state that the workers share, and does not allocate or log per packet. It gets the time through `now`;
//! only taps (captures and drop monitors) read a clock, for their timestamps. A worker owns one engine and
//! calls [`Engine::process_batch`], then [`Engine::sweep_expired`]. The control plane accesses the engine only through
//! closures, each doing bounded work, that the worker runs between batches.
//!
//! | Module | Contents |
//! |---|---|
//! | `forwarder` | Packet processing, based on the shard state |
//! | `inspect` | Queries for the control plane: filters, session views, dry run and verification |
//! | `preview` | What a candidate policy would do with new flows |
//! | `state` | [`ShardState`], which holds the components below, and the types whose operations span them |
//! | `sessions` | The session table, idle timeouts and the reserve. The other components build on it |
//! | `limits` | Session counts by host, for fair share, named limits and SYN flood protection |
//! | `nat` | NAT tuples of sessions, and their quarantine |
//! | `translation` | What each kind of translation does to a packet's length |
//! | `alg` | The FTP ALG |
//! | `replication` | The change log, tombstones and per-session replication metadata |
//! | `ageing` | The pace of the sweep, and flows that expired without a reply |
//! | `fastpath` | The decision to offload a session to the XDP fast path |
//! | `path` | The path of each flow: next hop, uplink and zone |
//! | `egress` | Route lookup for forwarded packets |
//! | `io` | Inputs and outputs: frames, verdicts and the outbox |
//! | `flow_steps` | The decisions about a packet, as `explain` receives them |
//! | `packet_context` | The state of a packet during batch processing |
//!
//! Replication never calls the forwarder. It leaves notifications in the shard state, which the forwarder
//! polls.

mod ageing;
mod alg;
mod egress;
mod fastpath;
mod flow_steps;
mod forwarder;
mod inspect;
mod io;
mod limits;
mod nat;
mod path;
mod preview;
mod replication;
mod sessions;
mod state;

pub use crate::table::shard_for_flow_hash;
pub use ageing::UnansweredFlow;
pub use alg::{AlgCounters, AlgRefusal, SharedAlgState};
pub use flow_steps::{FlowOutcome, FlowPrediction, FlowQuery, FlowStep, Nat64Refusal, UplinkRole};
pub use forwarder::Forwarder;
pub use forwarder::gateway::gateway_yields_address;
pub use forwarder::recent_drops::RecentDrop;
pub use forwarder::tap::{
    PacketDisposition, PacketTap, PacketTapKind, TAPS_MAX, TapBuffer, TapOwner, TappedPacket,
    TappedPacketMetadata,
};
pub use inspect::dry_run::PolicyDryRunResult;
pub use inspect::filter::{
    ChildSessionFilter, ColdFilterFields, HotFilterFields, InclusiveBounds, OwnerFilter, PortFilter,
    SessionFilter, dummy_session_filter,
};
pub use inspect::missing_routes::MissingRoute;
pub use inspect::scan::{ScannedSession, SessionScan};
pub use inspect::verify::{BucketDigests, CorruptibleField, ReplicaComparisonFields, VERIFY_BUCKETS};
pub use inspect::views::{
    SessionCounts, SessionDirectionSnapshot, SessionOverview, SessionSnapshot, TableSummary,
};
pub use io::*;
pub use limits::{
    BandwidthUsage, DisplacementObstacle, LimitHit, LimitKind, NewFlow, RateLimit, SharedLimitState,
    SynCookieSecret,
};
pub use path::PathRule;
pub use preview::{FlowPreview, PreviewVerdict, StartedFlow};
pub use replication::*;
pub use sessions::{
    EarlyExpiryCounters, TablePressure, replica_grace_period_ms, replica_refresh_interval_ms,
};
pub use state::borrowers::{Inspector, ReplicaReader};
pub use state::counters::{EngineCounters, QueuedPacketCounters, ReversePathDrop};
pub use state::dummy_sessions::dummy_early_ageout_range_ms;
pub use state::paths::UPLINK_LOSS_GRACE_MS;
pub use state::peer_access::PeerAccess;
pub use state::session_events::{SessionEvent, SessionEventKind};
pub use state::surroundings::Surroundings;
pub use state::{AckWatermarks, ShardState};

use crate::fragment::FragmentConfig;
use crate::route::RouteSnapshot;
use crate::table::TableError;
use crate::time::Now;
use arrayvec::ArrayVec;
use std::sync::Arc;
use tidegate_rules::Policy;

/// The bits of `HotLine::flags` that the engine defines.
mod hot_flag {
    /// The policy has changed since the session's rule and timeout were looked up. The next packet repeats
    /// the lookup (F7).
    pub(super) const NEEDS_REEVALUATION: u8 = 1 << 2;
    /// The session counts towards the limit on sessions with the timeout `never` (F6).
    pub(super) const NEVER_EXPIRES: u8 = 1 << 3;
    /// The rule requires log records when the session is created and when it ends.
    pub(super) const LOGGING_ENABLED: u8 = 1 << 4;
    /// A peer created the session, or has reported that it also has the session.
    pub(super) const SHARED_WITH_PEER: u8 = 1 << 5;
    /// The policy excludes the session from replication.
    pub(super) const NOT_REPLICATED: u8 = 1 << 6;
    /// The first packet is held until peers acknowledge the session. Later packets queue behind it.
    pub(super) const AWAITING_PEER_ACK: u8 = 1 << 7;
}

/// Parameters for creating an engine.
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Index of this shard, in `0..shards`.
    pub shard_index: u16,
    /// Number of shards (workers) on the node, at least 1.
    pub shard_count: u16,
    /// This shard's part of `table.capacity`.
    pub session_capacity: u32,
    /// Further slots, which no new flow gets. See [`EngineConfig::extra_replica_slots_for`].
    pub extra_replica_slots: u32,
    /// Key for the tuple hash. It is chosen at random on each start, and the same for all shards of a node.
    pub hash_key: [u64; 2],
    /// The node's ID, used in session IDs.
    pub node_id: u16,
    /// The node's incarnation number, which identifies this run of the node in session IDs.
    pub incarnation: u32,
    /// Maximum number of "too big" errors, of other ICMP errors and of resets that this shard sends per second.
    pub icmp_errors_per_s: u32,
    /// Settings for tracking the fragments of incomplete datagrams in this shard.
    pub fragment_config: FragmentConfig,
}

impl EngineConfig {
    /// Each node spreads the sessions over its shards with its own hash key. A shard's part of a peer's full table
    /// therefore varies by about the square root of its capacity, and six times that is enough.
    pub fn extra_replica_slots_for(session_capacity: u32) -> u32 {
        6 * (session_capacity.isqrt() + 1)
    }

    pub fn slot_count(&self) -> u32 {
        self.session_capacity.saturating_add(self.extra_replica_slots)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot allocate the session table: {0}")]
    Table(#[from] TableError),
    #[error(
        "cannot allocate the fragment cache for {datagrams} datagrams ({source}): lower \
         `fragments.datagrams`"
    )]
    Fragments {
        /// The requested capacity.
        datagrams: u32,
        source: std::collections::TryReserveError,
    },
}

/// One shard of the dataplane: the session state and the forwarder that uses it.
///
/// Create the engine with [`Engine::new`], install a policy with [`Engine::set_policy`] and, in a cluster,
/// call [`Engine::enable_replication`] or [`Engine::enable_replication_with_memory`]. For each batch, call
/// [`Engine::process_batch`], act on the verdicts, drain the [`PacketOutbox`] and the events, and call [`Engine::sweep_expired`].
pub struct Engine {
    /// The session table and all state that governs sessions.
    pub shard_state: ShardState,
    /// State that concerns only packet processing.
    pub forwarder: Forwarder,
}

impl Engine {
    /// Creates an engine without a policy, which drops all traffic as `no_policy` until one is set. Fails if
    /// the session table or the fragment cache cannot be allocated.
    pub fn new(config: EngineConfig, routes: Arc<RouteSnapshot>) -> Result<Self, EngineError> {
        Ok(Engine { forwarder: Forwarder::new(&config)?, shard_state: ShardState::new(config, routes)? })
    }

    /// Activates a policy atomically, starting with the next packet. Live sessions are re-evaluated on their
    /// next packet, or by the sweep within about a second.
    ///
    /// Returns the previous policy so that another thread can drop it. Freeing a large policy takes
    /// milliseconds, which would stall the worker.
    pub fn set_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        self.forwarder.rule_hits.resize_for_policy(self.shard_state.policy.as_deref(), &policy);
        self.forwarder.gateway_binding = policy.gateway_binding();
        let previous = self.shard_state.set_policy(policy);
        self.forwarder.update_park_settings(&self.shard_state);
        previous
    }

    /// Activates a policy that is awaiting confirmation, and returns the previous one. Sessions that it
    /// denies stop forwarding but are kept. They resume if a later policy permits them, and end if this
    /// policy is confirmed.
    pub fn set_unconfirmed_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        let previous = self.set_policy(policy);
        self.shard_state.activation.is_unconfirmed = true;
        previous
    }

    /// Removes the policy. All further packets are dropped, including those of live sessions.
    ///
    /// Returns the previous policy, as [`Engine::set_policy`] does.
    pub fn withdraw_policy(&mut self) -> Option<Arc<Policy>> {
        self.forwarder.gateway_binding = None;
        self.shard_state.withdraw_policy()
    }

    /// Enables replication: session changes are sent to peers, and packets may be queued to wait for peers.
    /// Call this at most once. Fails if the replication state cannot be allocated.
    pub fn enable_replication(&mut self, config: ReplicationConfig) -> Result<(), TableError> {
        self.enable_replication_with_memory(
            config,
            ReplicationMemory::new(self.shard_state.session_count_and_capacity().1)?,
        );
        Ok(())
    }

    /// Enables replication with preallocated `memory`, which must be sized for the capacity that
    /// [`ShardState::session_count_and_capacity`] reports.
    pub fn enable_replication_with_memory(&mut self, config: ReplicationConfig, memory: ReplicationMemory) {
        self.shard_state.enable_replication(config, memory);
        self.forwarder.allocate_park_and_setup_queues(&self.shard_state);
    }

    /// Processes a batch of frames. See [`Forwarder::process_batch`].
    pub fn process_batch<F: Frame>(
        &mut self,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        self.forwarder.process_batch(&mut self.shard_state, frames, verdicts, now);
    }

    /// Ages sessions and releases queued packets that have timed out. See [`Forwarder::sweep`].
    pub fn sweep_expired(&mut self, now: Now) {
        self.forwarder.sweep(&mut self.shard_state, now);
    }

    /// Releases queued packets whose session or acknowledgement has arrived from a peer. [`Engine::sweep_expired`]
    /// also does this.
    pub fn release_queued_packets(&mut self, now: Now) {
        self.forwarder.apply_replication_progress(&mut self.shard_state, now);
    }
}

mod packet_context;
#[cfg(test)]
mod tests;
mod translation;
