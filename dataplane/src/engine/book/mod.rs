//! Per-shard state: the session table, active policy, routes, NAT and replication state.
//!
//! The [`Forwarder`](super::Forwarder) updates this state for packets, and replication ([`replica`]) updates
//! it for records from peers. Neither calls the other. They communicate through [`Awaited`] and [`Learned`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `sessions` | Session table, idle timeouts and admission limits |
//! | `judge`, `leaves` | Policy evaluation for live sessions and multicast egress interfaces |
//! | `track` | Per-packet updates of session state and timeout |
//! | `translate` | NAT |
//! | `way`, `express` | Egress resolution and offload to the XDP fast path |
//! | `follow` | TCP connections that open and close in the fast path |
//! | `lost_ways` | Detection of replicas for which this node has no route |
//! | `helper` | FTP ALG |
//! | `inspect`, `filter` | Session list, show, summary and clear |
//! | `candidate` | Dry run of a candidate policy |
//! | `numbers` | Name and timeout class IDs that sessions still use |
//! | `fill` | Dummy sessions for drills |
//! | `replica` | Records sent to and received from peers |
//! | `counters` | Statistics |
//! | `hand` | Position and rate limits of the ageing sweep |
//! | `unanswered` | Recent flows that got no reply |
//! | `events`, `session_events` | Control plane events: unresolved neighbours, and watched or logged sessions |

pub(super) mod candidate;
pub(in crate::engine) mod counters;
pub(super) mod events;
pub(super) mod express;
pub(super) mod fill;
pub(super) mod filter;
mod follow;
pub(super) mod hand;
pub(super) mod helper;
pub(super) mod inspect;
pub(super) mod judge;
pub(super) mod leaves;
pub(super) mod lost_ways;
mod numbers;
pub(in crate::engine) mod replica;
pub(super) mod session_events;
pub(super) mod sessions;
pub(super) mod track;
pub(super) mod translate;
pub(super) mod unanswered;
pub(super) mod way;

use crate::addr::Key;
use crate::drops::DropReason;
use crate::engine::book::events::EventQueue;
use crate::engine::book::hand::SweepHand;
use crate::engine::book::helper::Helper;
use crate::engine::book::sessions::{Pressure, Sessions, Sources};
use crate::engine::book::translate::Translation;
use crate::engine::{EngineConfig, hot_flag};
use crate::route::Snapshot;
use crate::session::EndReason;
use crate::session::owner::ClusterView;
use crate::table::{PolicyStamp, SlotId, Table, TableError};
use crate::time::Now;
use counters::Counters;
use replica::SessionReplication;
use std::sync::Arc;
use tidegate_rules::{ListedAddresses, Policy};
use unanswered::UnansweredFlows;

/// Maximum number of newly arrived replicas recorded so that the forwarder can release the packets parked for
/// them. If the list is full, the affected packets stay parked until their timeout.
const ARRIVED_MAX: usize = 1024;

/// Flags that the forwarder sets to show what its queued packets are waiting for.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct Awaited {
    /// Packets are parked until their sessions arrive from peers.
    pub(in crate::engine) sessions: bool,
    /// First packets are held until peers acknowledge their sessions.
    pub(in crate::engine) peers: bool,
    /// Replies to NAT addresses are parked until a peer replicates their sessions, which may arrive on any
    /// worker.
    pub(in crate::engine) replies: bool,
}

/// Replication progress that may release queued packets. The forwarder consumes it.
pub(in crate::engine) struct Learned {
    /// Key and key hash of each newly inserted replica.
    pub(in crate::engine) arrived: Vec<(Key, u64)>,
    /// Change log sequence numbers below which all changes are acknowledged by at least one connected peer
    /// (first) and by all connected peers (second). Both are `u64::MAX` if no peer is connected.
    pub(in crate::engine) held_by: (u64, u64),
    /// Round-trip time to the slowest connected peer, or `None` until it is measured.
    pub(in crate::engine) round_trip_us: Option<u64>,
}

/// The state of one shard: its session table, and the policy, routes, NAT and replication state that govern
/// the sessions.
///
/// [`Engine::new`](crate::engine::Engine::new) creates this state. To use it:
///
/// - Before the first policy and the first packet, attach node-wide state with `share_sources`,
///   `share_helpers` and `open_express`.
/// - Load a policy with `Engine::set_policy`, and supply changes with `set_routes`, `set_lists` and
///   `set_view`.
/// - Call `Engine::process` for each packet batch and then `Engine::sweep`. Collect events with
///   `take_events`.
/// - With replication enabled, pass records from peers to `apply_copy` and `apply_end`, and read local
///   changes with `next_change`.
/// - Between batches, serve the control plane with `list`, `tally` and `clear`.
pub struct Book {
    pub(in crate::engine) config: EngineConfig,
    pub(in crate::engine) sessions: Sessions,
    pub(in crate::engine) policy: Option<Arc<Policy>>,
    /// Current contents of the address lists. They persist across policy changes.
    listed: Arc<ListedAddresses>,
    /// Number of times a policy has been activated or withdrawn. `stamp` is derived from it.
    pub(in crate::engine) policies: u32,
    pub(in crate::engine) stamp: PolicyStamp,
    /// True while the policy is awaiting confirmation. Sessions that it denies are kept in case it is rolled
    /// back.
    pub(in crate::engine) is_on_trial: bool,
    /// True if the policy may be stale because the cluster may have committed a newer one.
    is_policy_doubtful: bool,
    pub(in crate::engine) replication: Option<Box<SessionReplication>>,
    /// True if all nodes support cluster format 1, which added FTP gates, child sessions and retained
    /// timeouts.
    pub(in crate::engine) peers_read_format_1: bool,
    /// True if some node treats every ICMP query as an echo request. Sessions for other ICMP queries are then
    /// not replicated.
    pub(in crate::engine) peers_know_pings_alone: bool,
    pub(in crate::engine) helper: Helper,
    pub(in crate::engine) translation: Translation,
    pub(in crate::engine) view: Option<Arc<ClusterView>>,
    pub(in crate::engine) routes: Arc<Snapshot>,
    pub(in crate::engine) counters: Counters,
    /// Number of session IDs that this shard has allocated.
    pub(in crate::engine) sessions_made: u64,
    pub(in crate::engine) events: EventQueue,
    /// Time at which this node joined the cluster.
    pub(in crate::engine) member_since: Now,
    /// True while an operator is watching sessions, so that events are reported regardless of the rules'
    /// `log` setting.
    pub(in crate::engine) watched: bool,
    /// The `now` argument of the call in progress.
    pub(in crate::engine) clock: Now,
    /// Time at which TCP state changes were last collected from the XDP fast path.
    followed_at: Now,
    pub(in crate::engine) hand: SweepHand,
    pub(in crate::engine) awaited: Awaited,
    pub(in crate::engine) learned: Learned,
    pub(in crate::engine) unanswered: UnansweredFlows,
}

impl Book {
    pub(in crate::engine) fn new(config: EngineConfig, routes: Arc<Snapshot>) -> Result<Book, TableError> {
        let table = Table::try_new(config.capacity, config.hash_key)?;
        Ok(Book {
            sessions: Sessions::new(table, Arc::new(Sources::new(config.hash_key))),
            config,
            policy: None,
            listed: Arc::default(),
            policies: 0,
            stamp: PolicyStamp::from(0),
            is_on_trial: false,
            is_policy_doubtful: false,
            replication: None,
            peers_read_format_1: false,
            peers_know_pings_alone: false,
            helper: Helper::default(),
            translation: Translation::new(&config),
            view: None,
            routes,
            counters: Counters::default(),
            sessions_made: 0,
            events: EventQueue::default(),
            member_since: Now(0),
            watched: false,
            clock: Now(0),
            followed_at: Now(0),
            hand: SweepHand::default(),
            awaited: Awaited::default(),
            learned: Learned { arrived: Vec::new(), held_by: (u64::MAX, u64::MAX), round_trip_us: None },
            unanswered: UnansweredFlows::default(),
        })
    }

    /// Activates a policy that needs no confirmation. Returns the previous policy.
    pub(in crate::engine) fn set_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        self.is_on_trial = false;
        self.sessions.set_policy(&policy);
        self.translation.set_policy(&policy);
        self.next_stamp();
        let before = self.policy.replace(Arc::new(policy.with_lists(&self.listed)));
        self.set_min_age();
        before
    }

    /// Replaces the contents of the address lists. New flows use them immediately, and live sessions once
    /// [`Forwarder::judge_sessions_of`](crate::engine::Forwarder) has re-evaluated them. Returns the previous
    /// lists, so that the caller can free them outside the worker.
    pub fn set_lists(&mut self, listed: Arc<ListedAddresses>) -> Arc<ListedAddresses> {
        self.policy = self.policy.as_ref().map(|policy| Arc::new(policy.with_lists(&listed)));
        std::mem::replace(&mut self.listed, listed)
    }

    /// Removes the session from the fast path and marks it for re-evaluation, as after a policy change.
    pub(in crate::engine) fn unjudge(&mut self, slot: SlotId) {
        self.sessions.leave_lane(slot);
        self.sessions.hot_mut(slot).judged_by = PolicyStamp::from(self.policies.wrapping_sub(1));
    }

    /// Deactivates the policy and returns it.
    pub(in crate::engine) fn withdraw_policy(&mut self) -> Option<Arc<Policy>> {
        self.is_on_trial = false;
        self.next_stamp();
        self.policy.take()
    }

    /// Records whether the policy may be stale because the worker was paused. While it may be, neither the engine nor the
    /// XDP fast path forwards anything.
    pub fn doubt_policy(&mut self, is_doubtful: bool) {
        self.is_policy_doubtful = is_doubtful;
        if is_doubtful {
            self.sessions.express.outdate();
        }
    }

    /// Returns true while forwarding is suspended because the policy may be stale.
    #[inline]
    pub fn doubts_policy(&self) -> bool {
        self.is_policy_doubtful
    }

    /// Records that a replica was inserted, so that the forwarder can release packets parked for it.
    pub(in crate::engine) fn note_arrival(&mut self, key: Key, hash: u64) {
        if self.awaited.sessions && self.learned.arrived.len() < ARRIVED_MAX {
            self.learned.arrived.push((key, hash));
        }
    }

    /// Records that at least one connected peer has acknowledged all changes below `by_one`, and every
    /// connected peer all changes below `by_all`. If no peer is connected, pass `u64::MAX` for both, so that
    /// no packet is held.
    pub fn acknowledged(&mut self, by_one: u64, by_all: u64) {
        self.learned.held_by = (by_one, by_all);
    }

    /// Returns true if first packets are held until peers acknowledge their sessions.
    pub fn holds_packets(&self) -> bool {
        self.awaited.peers
    }

    /// Returns true if packets are parked until their sessions arrive from peers.
    pub fn awaits_sessions(&self) -> bool {
        self.awaited.sessions
    }

    /// Returns true if replies to NAT addresses are parked. This worker must then poll for their sessions,
    /// which may be replicated to other workers.
    pub fn looks_for_replies(&self) -> bool {
        self.awaited.replies
    }

    /// Sets the estimated round-trip time to the slowest connected peer. Unless the policy sets `park_ms`,
    /// this value determines how long a packet waits for its session to be replicated.
    pub fn set_peer_round_trip_us(&mut self, us: u64) {
        self.learned.round_trip_us = Some(us);
    }

    /// Prefaults the session table (J14), so that no packet incurs a page fault. Does nothing before Linux
    /// 5.14. Fails if the system does not have enough memory.
    pub fn make_resident(&self) -> Result<(), TableError> {
        self.sessions.make_resident()
    }

    fn next_stamp(&mut self) {
        self.policies = self.policies.wrapping_add(1);
        self.stamp = PolicyStamp::from(self.policies);
        self.sessions.express.outdate();
    }

    /// Records that the node has joined a cluster. New session IDs contain `node_id`.
    pub fn set_node_id(&mut self, node_id: u16) {
        self.config.node_id = node_id;
        self.member_since = self.clock;
    }

    /// Returns the active policy.
    pub fn policy(&self) -> Option<&Arc<Policy>> {
        self.policy.as_ref()
    }

    /// Returns the revision of the active policy, or 0 if there is none.
    pub(in crate::engine) fn revision(&self) -> u32 {
        self.policy.as_ref().map_or(0, |p| p.revision())
    }

    /// Activates a route snapshot and invalidates the fast path entries. The snapshot's generation must
    /// differ from the previous one.
    pub fn set_routes(&mut self, routes: Arc<Snapshot>) {
        self.routes = routes;
        self.sessions.express.outdate();
    }

    /// Counts a packet that the worker dropped outside the engine, for example because of a full ring or an
    /// unresolved neighbour.
    pub fn count_drop(&mut self, reason: DropReason) {
        self.counters.drops.count(reason);
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the number of sessions in the table and the table's capacity.
    pub fn occupancy(&self) -> (u32, u32) {
        (self.sessions.len(), self.sessions.capacity())
    }

    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Ends a session: counts the removal, reports it to peers, watchers and the log, and frees the slot
    /// immediately.
    pub(in crate::engine) fn end(&mut self, slot: SlotId, reason: EndReason) {
        self.sessions.leave_lane(slot);
        if self.sessions.cold(slot).unfollowed != 0 {
            self.follow_facts(slot);
        }
        if reason == EndReason::Aged {
            let hot = self.sessions.hot(slot);
            let (class, idle_ms) = (hot.class, hot.idle_ms(self.clock.ms32()));
            self.sessions.expiry.count_reaped(class, idle_ms, &mut self.counters.reaped);
            self.note_unanswered(slot);
        }
        self.log_end(slot, reason);
        self.report_end(slot, reason);
        self.counters.ended[reason as usize] += 1;
        self.free(slot);
    }

    /// Removes the session locally and releases its NAT, ALG and replication state. Unlike `end`, this does
    /// not count the removal or report it to peers.
    pub(in crate::engine) fn free(&mut self, slot: SlotId) {
        self.counters.never_sessions -= u64::from(self.sessions.hot(slot).flags & hot_flag::NEVER != 0);
        self.forget_helped(slot);
        self.quarantine_outside_ends(slot);
        self.forget_side(slot);
        self.sessions.free(slot);
    }

    /// Sets the cluster's session table pressure. The change is immediate: a session that has expired under
    /// the new timeouts does not match its next packet.
    pub fn set_pressure(&mut self, pressure: Pressure) {
        self.sessions.set_pressure(pressure);
    }

    /// Returns the session table pressure that this shard currently applies.
    pub fn pressure(&self) -> Pressure {
        self.sessions.pressure()
    }

    /// Shares the per-source session counts with the node's other shards. Call this before loading the first
    /// policy.
    pub fn share_sources(&mut self, sources: Arc<Sources>) {
        self.sessions.set_sources(sources);
    }
}
