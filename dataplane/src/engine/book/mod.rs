//! The book of a shard's sessions: who they are, what policy says of them, how long they live, and who is told.
//!
//! Two have it in their hands, and do not know each other: the [`Forwarder`](super::Forwarder), for packets, and the exchange
//! with other nodes, for what they tell ([`replica`]). What the one waits for of the other stands in [`Awaited`] and
//! [`Learned`].
//!
//! | file | holds |
//! |---|---|
//! | `sessions` | the session table, how long sessions may idle, and who still gets a new one |
//! | `judge`, `leaves` | what policy says of live sessions, and of the leaves of a multicast template |
//! | `track` | what a packet does to its session's state and timeout |
//! | `translate` | sessions whose packets leave with other ends than they come with |
//! | `way`, `express` | where a packet leads, and who may go by the express lane |
//! | `follow` | what becomes of connections that open and close in the express lane |
//! | `lost_ways` | sessions of other nodes that this one has no route for |
//! | `helper` | data connections that FTP announces |
//! | `inspect`, `filter` | list, show, summary, clear |
//! | `candidate` | what another policy would do to live sessions |
//! | `numbers` | which numbers of names and timeouts live sessions have |
//! | `fill` | sessions of nobody, with which a drill fills the table |
//! | `replica` | what is told to other nodes, and what they tell |
//! | `counters` | what is counted |
//! | `hand` | where the sweep is, and what it may do |
//! | `unanswered` | the last flows that got no answer |
//! | `events`, `session_events` | what the control side hears of: missing neighbours, sessions that are watched or logged |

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

/// Sessions that have arrived and are noted for packets that wait. Who waits for one more goes on when its time is over.
const ARRIVED_MAX: usize = 1024;

/// What packets wait for, as the forwarder says it.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct Awaited {
    /// Sessions from other nodes.
    pub(in crate::engine) sessions: bool,
    /// Peers that are to hold a session.
    pub(in crate::engine) peers: bool,
    /// Sessions from other nodes that any worker may get.
    pub(in crate::engine) replies: bool,
}

/// What replication has learned that lets packets go on, until the forwarder takes it.
pub(in crate::engine) struct Learned {
    /// Sessions that are here now and were not, by key and its hash.
    pub(in crate::engine) arrived: Vec<(Key, u64)>,
    /// Changes below these numbers are held by one connected peer, and by all of them. With no peer connected that is every
    /// number.
    pub(in crate::engine) held_by: (u64, u64),
    /// The round trip to the farthest connected peer, once it is measured.
    pub(in crate::engine) round_trip_us: Option<u64>,
}

/// The sessions of one shard, and all that decides about them.
pub struct Book {
    pub(in crate::engine) config: EngineConfig,
    pub(in crate::engine) sessions: Sessions,
    pub(in crate::engine) policy: Option<Arc<Policy>>,
    /// What the lists of this policy and the next ones hold.
    listed: Arc<ListedAddresses>,
    /// Policies put in force, or taken away, so far.
    pub(in crate::engine) policies: u32,
    pub(in crate::engine) stamp: PolicyStamp,
    /// The policy before may come back: sessions that this one denies wait for that.
    pub(in crate::engine) is_on_trial: bool,
    /// Another policy may be in force by now.
    is_policy_doubtful: bool,
    pub(in crate::engine) replication: Option<Box<SessionReplication>>,
    /// Whether all nodes of the cluster read what came with format 1: gates, children, kept timeouts.
    pub(in crate::engine) peers_read_format_1: bool,
    /// Whether a node of the cluster refuses sessions of ICMP queries other than pings.
    pub(in crate::engine) peers_know_pings_alone: bool,
    pub(in crate::engine) helper: Helper,
    pub(in crate::engine) translation: Translation,
    pub(in crate::engine) view: Option<Arc<ClusterView>>,
    pub(in crate::engine) routes: Arc<Snapshot>,
    pub(in crate::engine) counters: Counters,
    /// Sessions that it has numbered.
    pub(in crate::engine) sessions_made: u64,
    pub(in crate::engine) events: EventQueue,
    /// When it became a member.
    pub(in crate::engine) member_since: Now,
    /// Whether every session is told of.
    pub(in crate::engine) watched: bool,
    /// The `now` of the running call.
    pub(in crate::engine) clock: Now,
    /// When it last took the marks of the express lane.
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

    /// Puts a policy in force, for good; returns the one before.
    pub(in crate::engine) fn set_policy(&mut self, policy: Arc<Policy>) -> Option<Arc<Policy>> {
        self.is_on_trial = false;
        self.sessions.set_policy(&policy);
        self.translation.set_policy(&policy);
        self.next_stamp();
        let before = self.policy.replace(Arc::new(policy.with_lists(&self.listed)));
        self.set_min_age();
        before
    }

    /// New flows go by these addresses from now on; live ones once [`Forwarder::judge_sessions_of`](crate::engine::Forwarder) has come by.
    /// Returns those before, to be freed elsewhere.
    pub fn set_lists(&mut self, listed: Arc<ListedAddresses>) -> Arc<ListedAddresses> {
        self.policy = self.policy.as_ref().map(|policy| Arc::new(policy.with_lists(&listed)));
        std::mem::replace(&mut self.listed, listed)
    }

    /// A session is to be judged as after a new policy.
    pub(in crate::engine) fn unjudge(&mut self, slot: SlotId) {
        self.sessions.leave_lane(slot);
        self.sessions.hot_mut(slot).judged_by = PolicyStamp::from(self.policies.wrapping_sub(1));
    }

    /// Takes it away.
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

    /// Whether it waits for that.
    #[inline]
    pub fn doubts_policy(&self) -> bool {
        self.is_policy_doubtful
    }

    /// A session of another node is here: packets may wait for it.
    pub(in crate::engine) fn note_arrival(&mut self, key: Key, hash: u64) {
        if self.awaited.sessions && self.learned.arrived.len() < ARRIVED_MAX {
            self.learned.arrived.push((key, hash));
        }
    }

    /// Changes numbered below `by_one` are held by at least one connected peer, those below `by_all` by every connected one.
    /// `u64::MAX` for both when none is connected: then nothing waits.
    pub fn acknowledged(&mut self, by_one: u64, by_all: u64) {
        self.learned.held_by = (by_one, by_all);
    }

    /// Whether first packets wait for acknowledgements.
    pub fn holds_packets(&self) -> bool {
        self.awaited.peers
    }

    /// Whether packets wait for sessions from other nodes.
    pub fn awaits_sessions(&self) -> bool {
        self.awaited.sessions
    }

    /// Whether it must look every few moments for sessions that other workers get.
    pub fn looks_for_replies(&self) -> bool {
        self.awaited.replies
    }

    /// What the round trip to the farthest connected peer takes, the maximum while nobody knows: the time that early packets
    /// wait follows it where the policy does not set one.
    pub fn set_peer_round_trip_us(&mut self, us: u64) {
        self.learned.round_trip_us = Some(us);
    }

    /// Makes the session table resident (J14), so that no packet waits for memory.
    ///
    /// # Errors
    /// When the system does not have it.
    pub fn make_resident(&self) -> Result<(), TableError> {
        self.sessions.make_resident()
    }

    fn next_stamp(&mut self) {
        self.policies = self.policies.wrapping_add(1);
        self.stamp = PolicyStamp::from(self.policies);
        self.sessions.express.outdate();
    }

    /// The node is a member of a cluster, with this number in the ids of sessions from now on.
    pub fn set_node_id(&mut self, node_id: u16) {
        self.config.node_id = node_id;
        self.member_since = self.clock;
    }

    /// The policy in force.
    pub fn policy(&self) -> Option<&Arc<Policy>> {
        self.policy.as_ref()
    }

    /// Its revision; 0 without one.
    pub(in crate::engine) fn revision(&self) -> u32 {
        self.policy.as_ref().map_or(0, |p| p.revision())
    }

    /// Puts a route snapshot in force. Its generation must differ from the one before.
    pub fn set_routes(&mut self, routes: Arc<Snapshot>) {
        self.routes = routes;
        self.sessions.express.outdate();
    }

    /// Counts a drop that the worker decided (full rings, neighbours).
    pub fn count_drop(&mut self, reason: DropReason) {
        self.counters.drops.count(reason);
    }

    /// Everything that this engine counted.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Sessions in the table, and how many it has room for.
    pub fn occupancy(&self) -> (u32, u32) {
        (self.sessions.len(), self.sessions.capacity())
    }

    /// What this engine was made with.
    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Ends a session: counted, and its slot is free at once.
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

    /// Takes a session out of the table. Who only does this has not decided anything.
    pub(in crate::engine) fn free(&mut self, slot: SlotId) {
        self.counters.never_sessions -= u64::from(self.sessions.hot(slot).flags & hot_flag::NEVER != 0);
        self.forget_helped(slot);
        self.quarantine_outside_ends(slot);
        self.forget_side(slot);
        self.sessions.free(slot);
    }

    /// Goes by this from now on: the next packet of a session that is over by it finds none.
    pub fn set_pressure(&mut self, pressure: Pressure) {
        self.sessions.set_pressure(pressure);
    }

    /// What it goes by.
    pub fn pressure(&self) -> Pressure {
        self.sessions.pressure()
    }

    /// Counts the sessions of each source together with the other shards of the node. To be called before the first
    /// policy.
    pub fn share_sources(&mut self, sources: Arc<Sources>) {
        self.sessions.set_sources(sources);
    }
}
