//! One shard of the dataplane: takes a batch of frames and returns their verdicts.
//!
//! An [`Engine`] performs no I/O. It never waits for other threads, apart from short locks on NAT and ALG
//! state that the workers share, and does not allocate or log per packet. It gets the time through `now`;
//! only taps read a clock, for their timestamps. A worker owns one engine and calls [`Engine::process`], then
//! [`Engine::sweep`]. The control plane accesses the engine only through closures, each doing bounded work,
//! that the worker runs between batches.
//!
//! | Module | Contents |
//! |---|---|
//! | `book` | Shard state: the session table and everything that governs sessions |
//! | `forwarder` | Packet processing, based on the shard state |
//! | `book/replica` | Replication to and from peers, which updates the shard state but handles no packets |
//! | `io` | Inputs and outputs: frames, verdicts and the outbox |
//! | `packet_context` | The state of a packet during batch processing |
//!
//! Replication never calls the forwarder. It leaves notifications in the shard state, which the forwarder
//! polls.

mod book;
mod forwarder;
mod io;

pub use crate::table::shard_of;
pub use book::Book;
pub use book::candidate::PolicyTrial;
pub use book::counters::{Counters, Reaped, WaitingCounters};
pub use book::fill::{dummy_ageing_window_ms, filled};
pub use book::filter::{Bounds, Children, Detail, Outline, PortFilter, SessionFilter, Whose};
pub use book::helper::{HelperCounters, HelperRefusal, SharedHelpers};
pub use book::inspect::{SessionView, Summary, Tally, WingView};
pub use book::lost_ways::LostWay;
pub use book::replica::*;
pub use book::session_events::{Happened, SessionEvent};
pub use book::sessions::{Pressure, Sources, refresh_ms, staleness_bound_ms};
pub use book::unanswered::UnansweredFlow;
pub use forwarder::Forwarder;
pub use forwarder::limit::RateLimit;
pub use forwarder::recent::RecentDrop;
pub use forwarder::tap::{PacketFate, Sighting, TAPS_MAX, Tap, TapKind, TapOwner, TapTake, TappedPacket};
pub use io::*;

use crate::fragment::FragmentConfig;
use crate::route::Snapshot;
use crate::table::TableError;
use crate::time::Now;
use arrayvec::ArrayVec;
use std::sync::Arc;
use tidegate_rules::Policy;

/// The bits of `HotLine::flags` that the engine defines.
mod hot_flag {
    /// The policy has changed since the session's rule and timeout were looked up. The next packet repeats
    /// the lookup (F7).
    pub(super) const REJUDGE: u8 = 1 << 2;
    /// The session counts towards the limit on sessions with the timeout `never` (F6).
    pub(super) const NEVER: u8 = 1 << 3;
    /// The rule requires log records when the session is created and when it ends.
    pub(super) const LOG: u8 = 1 << 4;
    /// A peer created the session, or has reported that it also has the session.
    pub(super) const SHARED: u8 = 1 << 5;
    /// The policy excludes the session from replication.
    pub(super) const UNSYNCED: u8 = 1 << 6;
    /// The first packet is held until peers acknowledge the session. Later packets queue behind it.
    pub(super) const HELD: u8 = 1 << 7;
}

/// Parameters for creating an engine.
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Index of this shard, in `0..shards`.
    pub shard: u16,
    /// Number of shards (workers) on the node, at least 1.
    pub shards: u16,
    /// Maximum number of sessions in this shard.
    pub capacity: u32,
    /// Key for the tuple hash. It is random per incarnation, and the same for all shards of a node.
    pub hash_key: [u64; 2],
    /// The node's ID, used in session IDs.
    pub node_id: u16,
    /// The node's incarnation number, used in session IDs.
    pub boot: u32,
    /// Maximum number of ICMP errors and resets that this shard sends per second.
    pub icmp_errors_per_s: u32,
    /// Settings for tracking the fragments of incomplete datagrams in this shard.
    pub fragments: FragmentConfig,
}

/// An error from creating an engine.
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
/// call [`Engine::enable_replication`] or [`Engine::replicate_with`]. For each batch, call
/// [`Engine::process`], act on the verdicts, drain the [`Outbox`] and the events, and call [`Engine::sweep`].
pub struct Engine {
    /// The session table and all state that governs sessions.
    pub book: Book,
    /// State that concerns only packet processing.
    pub forwarder: Forwarder,
}

impl Engine {
    /// Creates an engine without a policy, which drops all traffic as `no_policy` until one is set. Fails if
    /// the session table or the fragment cache cannot be allocated.
    pub fn new(config: EngineConfig, routes: Arc<Snapshot>) -> Result<Self, EngineError> {
        Ok(Engine { forwarder: Forwarder::new(&config)?, book: Book::new(config, routes)? })
    }

    /// Activates a policy atomically, starting with the next packet. Live sessions are re-evaluated on their
    /// next packet, or by the sweep within about a second.
    ///
    /// Returns the previous policy so that another thread can drop it. Freeing a large policy takes
    /// milliseconds, which would stall the worker.
    pub fn set_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        self.forwarder.hits.follow(self.book.policy.as_deref(), &policy);
        self.forwarder.gateway = policy.gateway_place();
        let before = self.book.set_policy(policy);
        self.forwarder.set_parking(&self.book);
        before
    }

    /// Activates a policy that is awaiting confirmation, and returns the previous one. Sessions that it
    /// denies stop forwarding but are kept. They resume if a later policy permits them, and end if this
    /// policy is confirmed.
    pub fn set_policy_on_trial(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        let before = self.set_policy(policy);
        self.book.is_on_trial = true;
        before
    }

    /// Removes the policy. All further packets are dropped, including those of live sessions.
    ///
    /// Returns the previous policy, as [`Engine::set_policy`] does.
    pub fn withdraw_policy(&mut self) -> Option<Arc<Policy>> {
        self.forwarder.gateway = None;
        self.book.withdraw_policy()
    }

    /// Enables replication: session changes are sent to peers, and packets may be queued to wait for peers.
    /// Call this at most once. Fails if the replication state cannot be allocated.
    pub fn enable_replication(&mut self, config: ReplicationConfig) -> Result<(), TableError> {
        self.replicate_with(config, ReplicationMemory::new(self.book.occupancy().1)?);
        Ok(())
    }

    /// Enables replication with preallocated `memory`, which must be sized for the capacity that
    /// [`Book::occupancy`] reports.
    pub fn replicate_with(&mut self, config: ReplicationConfig, memory: ReplicationMemory) {
        self.book.enable_replication(config, memory);
        self.forwarder.wait_for_peers(&self.book);
    }

    /// Processes a batch of frames. See [`Forwarder::process`].
    pub fn process<F: Frame>(
        &mut self,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        self.forwarder.process(&mut self.book, frames, verdicts, now);
    }

    /// Ages sessions and releases queued packets that have timed out. See [`Forwarder::sweep`].
    pub fn sweep(&mut self, now: Now) {
        self.forwarder.sweep(&mut self.book, now);
    }

    /// Releases queued packets whose session or acknowledgement has arrived from a peer. [`Engine::sweep`]
    /// also does this.
    pub fn go_on(&mut self, now: Now) {
        self.forwarder.heed(&mut self.book, now);
    }
}

mod packet_context;
#[cfg(test)]
mod tests;
