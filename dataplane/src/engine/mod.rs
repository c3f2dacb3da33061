//! One shard of the dataplane: batch in, verdicts out.
//!
//! An [`Engine`] is pure: it never blocks, allocates or logs per packet, and knows time only as
//! `now`. A worker owns one and calls [`Engine::process`], then [`Engine::sweep`]; the control side
//! reaches it only through closures that the worker runs between batches, each bounded.
//!
//! | room | holds |
//! |---|---|
//! | `book` | the sessions, and all that decides about them |
//! | `forwarder` | what becomes of packets, by the book |
//! | `book/replica` | what is told to other nodes, and what they tell: it changes the book, and knows no packet |
//! | `io`, `packet_context` | the border: frames, verdicts, outbox; a packet on its way through a batch |
//!
//! Forwarder and replica do not know each other. What the one waits for of the other goes through the book.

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

/// Bits of the hot line's flags that belong to the engine.
mod hot_flag {
    /// The policy changed since the session's rule and timeout were looked up: its next packet does
    /// that (F7).
    pub(super) const REJUDGE: u8 = 1 << 2;
    /// The session counts against the cap of `never` (F6).
    pub(super) const NEVER: u8 = 1 << 3;
    /// The rule wants the session's end logged.
    pub(super) const LOG: u8 = 1 << 4;
    /// Another node holds the session too, as far as it told, or made it.
    pub(super) const SHARED: u8 = 1 << 5;
    /// Policy keeps the session to this node.
    pub(super) const UNSYNCED: u8 = 1 << 6;
    /// Its first packet waits until peers hold it; further ones queue behind.
    pub(super) const HELD: u8 = 1 << 7;
}

/// What an engine is made with.
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Number of this shard, `0..shards`.
    pub shard: u16,
    /// How many shards (workers) the node has, at least 1.
    pub shards: u16,
    /// Sessions that this shard holds at most.
    pub capacity: u32,
    /// Key of the tuple hash: random per boot, the same for all shards of a node.
    pub hash_key: [u64; 2],
    /// The node's number, part of session identities.
    pub node_id: u16,
    /// Boot number of the node, part of session identities.
    pub boot: u32,
    /// ICMP errors and resets that this shard writes in a second, at most.
    pub icmp_errors_per_s: u32,
    /// Incomplete datagrams that this shard checks the fragments of.
    pub fragments: FragmentConfig,
}

/// Why an engine cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The session table.
    #[error("cannot allocate the session table: {0}")]
    Table(#[from] TableError),
    /// The fragment cache.
    #[error(
        "cannot allocate the fragment cache for {datagrams} datagrams ({source}): lower \
         `fragments.datagrams`"
    )]
    Fragments {
        /// Datagrams that it was to hold.
        datagrams: u32,
        /// What the allocator said.
        source: std::collections::TryReserveError,
    },
}

/// One shard: the book of its sessions, and what forwards by it.
pub struct Engine {
    /// The sessions, and all that decides about them.
    pub book: Book,
    /// What is about packets alone.
    pub forwarder: Forwarder,
}

impl Engine {
    /// An engine without a policy: it drops everything (`no_policy`) until it has one.
    ///
    /// # Errors
    /// When the memory of the table or of the fragment cache cannot be had.
    pub fn new(config: EngineConfig, routes: Arc<Snapshot>) -> Result<Self, EngineError> {
        Ok(Engine { forwarder: Forwarder::new(&config)?, book: Book::new(config, routes)? })
    }

    /// Puts a policy in force: the next packet, and every packet after it, sees all of it. Live
    /// sessions are judged again at their next packet, or by the sweep within about a second.
    ///
    /// Returns the policy before: a large one takes milliseconds to free, which is nothing for a
    /// worker to do.
    pub fn set_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        self.forwarder.hits.follow(self.book.policy.as_deref(), &policy);
        self.forwarder.gateway = policy.gateway_place();
        let before = self.book.set_policy(policy);
        self.forwarder.set_parking(&self.book);
        before
    }

    /// The same for a policy on trial: sessions that it denies forward nothing, and stay. They go on if another policy
    /// permits them, and end if it is put in force for good.
    pub fn set_policy_on_trial(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        let before = self.set_policy(policy);
        self.book.is_on_trial = true;
        before
    }

    /// Takes the policy away: from the next packet on everything is dropped, live sessions included.
    ///
    /// Returns the policy before, as [`Engine::set_policy`] does.
    pub fn withdraw_policy(&mut self) -> Option<Arc<Policy>> {
        self.forwarder.gateway = None;
        self.book.withdraw_policy()
    }

    /// Turns replication on, once: from here on changes are told, and packets may wait for other nodes.
    ///
    /// # Errors
    /// When the memory is not to be had.
    pub fn enable_replication(&mut self, config: ReplicationConfig) -> Result<(), TableError> {
        self.replicate_with(config, ReplicationMemory::new(self.book.occupancy().1)?);
        Ok(())
    }

    /// The same with memory that was made elsewhere, for [`Book::occupancy`]'s capacity.
    pub fn replicate_with(&mut self, config: ReplicationConfig, memory: ReplicationMemory) {
        self.book.enable_replication(config, memory);
        self.forwarder.wait_for_peers(&self.book);
    }

    /// Decides about a batch of frames: see [`Forwarder::process`].
    pub fn process<F: Frame>(
        &mut self,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        self.forwarder.process(&mut self.book, frames, verdicts, now);
    }

    /// Ages sessions, and lets packets go that have waited long enough: see [`Forwarder::sweep`].
    pub fn sweep(&mut self, now: Now) {
        self.forwarder.sweep(&mut self.book, now);
    }

    /// Lets packets go on that waited for what other nodes have told since.
    pub fn go_on(&mut self, now: Now) {
        self.forwarder.heed(&mut self.book, now);
    }
}

mod packet_context;
#[cfg(test)]
mod tests;
