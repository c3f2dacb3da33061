//! Overload protection: counts sessions by host, and finds the limit that a new flow has reached
//! (`docs/internals/overload.md`).
//!
//! Call [`Limits::set_policy`] for each policy. Call [`Limits::assign_limit`] whenever the policy has evaluated
//! a session, [`Limits::update_counts`] when its TCP state changes, and [`Limits::uncount`] before removing
//! it. The `*_hit` methods only read the counts. `state::admission` acts on their results.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `admission` | What admission and displacement remember between flows |
//! | `counting` | Adding sessions to the counts and removing them |
//! | `fair_share` | The default protection against hosts that fill the table |
//! | `configured` | Session counts and rates that the policy limits |
//! | `bandwidth` | The policers of the named limits |
//! | `syn_flood` | Cookies and verified sources for the SYN challenge |
//! | `handshakes` | The queue of unfinished TCP handshakes |
//! | `unanswered` | The room that floods and large sources have under `displace_idle` |
//! | `candidates` | The search for finished sessions to displace |
//! | `rate_limit` | The token bucket for what the engine itself sends |
//! | `hit` | The description of a limit that was reached |
//! | `recent_resets` | The hosts that were reset at an edge |
//! | `shared`, `sketch`, `deadlines`, `byte_buckets` | The tables that all shards of a node share |

mod admission;
mod bandwidth;
mod byte_buckets;
mod candidates;
mod configured;
mod counting;
mod deadlines;
mod fair_share;
mod handshakes;
mod hit;
mod rate_limit;
mod recent_resets;
mod shared;
mod sketch;
mod syn_flood;
mod unanswered;

pub(in crate::engine) use admission::AdmissionState;
pub use bandwidth::BandwidthUsage;
pub(in crate::engine) use bandwidth::{DatagramPart, PacketClass, PolicedPacket};
pub(in crate::engine) use candidates::{
    CandidateSearches, PortRange, Shortage, UnusedSessions, is_idle_candidate,
};
pub(in crate::engine) use fair_share::SESSIONS_PER_FREE_SLOT_FOR_GROUP;
pub use hit::{DisplacementObstacle, LimitHit, LimitKind, NewFlow};
pub use rate_limit::RateLimit;
pub(in crate::engine) use recent_resets::RESETS_AFTER_EDGE_MS;
pub(in crate::engine) use shared::KeyKind;
pub use shared::SharedLimitState;
pub(in crate::engine) use sketch::{CountChange, KeyHash};
pub use syn_flood::SynCookieSecret;
pub(in crate::engine) use unanswered::{SourceExcess, flood_threshold};

use crate::engine::EngineConfig;
use crate::table::TableError;
use bandwidth::Policers;
use counting::CountedLimits;
use fair_share::FairShareState;
use handshakes::HandshakeQueue;
use std::sync::Arc;
use tidegate_rules::Policy;

/// The limit state of one shard.
pub(in crate::engine) struct Limits {
    shared: Arc<SharedLimitState>,
    shard_count: u32,
    /// `limits.sessions_per_source`, or 0 for no limit.
    sessions_per_source: u32,
    /// True if the policy sets `aging.displace_idle`, which needs the counts of fair share.
    has_displace_idle: bool,
    counted_limits: CountedLimits,
    policers: Policers,
    fair_share: FairShareState,
    handshakes: HandshakeQueue,
    unanswered_datagram_flows: u32,
}

impl Limits {
    pub(in crate::engine) fn new(config: &EngineConfig) -> Result<Limits, TableError> {
        Ok(Limits {
            shared: Arc::new(SharedLimitState::new(config.hash_key, config.session_capacity)),
            shard_count: config.shard_count.into(),
            sessions_per_source: 0,
            has_displace_idle: false,
            counted_limits: CountedLimits::default(),
            policers: Policers::default(),
            fair_share: FairShareState::default(),
            handshakes: HandshakeQueue::new(config.slot_count(), config.hash_key[0])?,
            unanswered_datagram_flows: 0,
        })
    }

    pub(in crate::engine) fn shared(&self) -> &Arc<SharedLimitState> {
        &self.shared
    }

    pub(in crate::engine) fn set_shared(&mut self, shared: Arc<SharedLimitState>) {
        self.shared = shared;
    }

    pub(in crate::engine) fn set_policy(&mut self, policy: &Policy) {
        self.shared.allocate_for(policy);
        self.sessions_per_source = policy.limits().sessions_per_source;
        self.has_displace_idle = policy.aging().displace_idle.is_some();
        self.counted_limits.set_limits(policy.named_limits());
        self.policers.set_limits(policy.named_limits(), &self.counted_limits.entry_plus_1_by_limit);
    }

    #[inline]
    pub(in crate::engine) fn handshakes(&self) -> &HandshakeQueue {
        &self.handshakes
    }
}
