//! The TCP resets that are owed to the endpoints of ended sessions (`docs/internals/sessions.md#resets`).

use crate::engine::limits::RateLimit;
use crate::engine::replication::IdleQuery;
use crate::names::ZoneId;
use crate::packet::build::TcpReset;
use crate::route::RouteResolution;
use crate::session::record::SessionId;
use crate::time::Now;
use std::collections::VecDeque;

const QUEUED_RESETS_MAX: usize = 262_144;
const HELD_SESSIONS_MAX: usize = 16_384;
/// A retry counts too, which bounds the requests for neighbour resolution.
const ATTEMPTS_PER_S: u32 = 10_000;
/// The answer to a probe costs up to three error replies, and probes may use half of their rate.
const ERROR_REPLIES_PER_PROBE: u32 = 6;
const RETRY_DELAY_MS: u64 = 250;
const NEIGHBOUR_TIMEOUT_MS: u64 = 3_000;

/// A reset, with the route and the zone of the endpoint that receives it.
#[derive(Clone, Copy)]
pub(in crate::engine) struct RoutedReset {
    pub(in crate::engine) segment: TcpReset,
    pub(in crate::engine) route: RouteResolution,
    pub(in crate::engine) zone: ZoneId,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum ResetStep {
    Reset,
    /// A peer saw the last packet, so the sequence number may be outdated.
    ResetThenProbe,
    /// A keepalive. An endpoint that has ignored the reset answers it, and gets a reset for that answer.
    Probe,
}

#[derive(Clone, Copy)]
pub(in crate::engine) struct QueuedReset {
    pub(in crate::engine) reset: RoutedReset,
    pub(in crate::engine) step: ResetStep,
    /// False if the connection may continue on a peer that has not answered.
    pub(in crate::engine) is_confirmed: bool,
    due_at: Now,
    first_deferred_at: Option<Now>,
}

/// The resets for both endpoints of a session.
#[derive(Clone, Copy)]
pub(in crate::engine) struct SessionResets {
    pub(in crate::engine) resets: [RoutedReset; 2],
    pub(in crate::engine) step: ResetStep,
    /// True if the connection does not depend on the groups, so that only the peers can tell that it is idle.
    pub(in crate::engine) was_on_standby: bool,
}

/// The resets of displaced sessions, which wait for the peers' answers to an idle query.
#[derive(Default)]
pub(in crate::engine) struct HeldResets {
    entries: VecDeque<(IdleQuery, SessionResets)>,
    /// Number of entries, from the front, whose queries have been taken.
    queried: usize,
}

impl HeldResets {
    /// Returns false if there is no room.
    pub(in crate::engine) fn hold(&mut self, query: IdleQuery, resets: SessionResets) -> bool {
        let has_room = self.entries.len() < self.entries.capacity();
        self.entries.extend(has_room.then_some((query, resets)));
        has_room
    }

    pub(in crate::engine) fn take_queries(&mut self, max: usize) -> impl Iterator<Item = IdleQuery> {
        let first = self.queried;
        self.queried = self.entries.len().min(first.saturating_add(max));
        self.entries.range(first..self.queried).map(|(query, _)| *query)
    }

    pub(in crate::engine) fn release(&mut self, id: SessionId) -> Option<SessionResets> {
        let index = self.entries.range(..self.queried).position(|(query, _)| query.id == id)?;
        self.queried -= 1;
        self.entries.remove(index).map(|(_, resets)| resets)
    }
}

struct PacedQueue {
    entries: VecDeque<QueuedReset>,
    rate_limit: RateLimit,
}

impl PacedQueue {
    fn new(rate_per_s: u32) -> PacedQueue {
        PacedQueue { entries: VecDeque::new(), rate_limit: RateLimit::new(rate_per_s) }
    }

    #[inline]
    fn pop(&mut self, now: Now) -> Option<QueuedReset> {
        self.entries.pop_front_if(|entry| entry.due_at <= now && self.rate_limit.try_acquire(now))
    }
}

pub(in crate::engine) struct ResetQueue {
    resets: PacedQueue,
    probes: PacedQueue,
    /// When the sweep last saw a group whose hosts could use another node.
    pub(in crate::engine) last_standby_at: Now,
    /// True if the sweep last saw this node active for all groups.
    pub(in crate::engine) is_node_active: bool,
    /// True if the sweep last saw this node active for some group. Only a policy with timed rules updates this.
    pub(in crate::engine) is_active_for_any_group: bool,
    pub(in crate::engine) held: HeldResets,
}

impl ResetQueue {
    pub(in crate::engine) fn new(error_replies_per_s: u32) -> ResetQueue {
        ResetQueue {
            resets: PacedQueue::new(ATTEMPTS_PER_S),
            probes: PacedQueue::new(error_replies_per_s.div_ceil(ERROR_REPLIES_PER_PROBE)),
            last_standby_at: Now(0),
            is_node_active: false,
            is_active_for_any_group: false,
            held: HeldResets::default(),
        }
    }

    /// Allocates the queue, unless that is done. Without enough memory, the queue stays full.
    pub(in crate::engine) fn allocate(&mut self, session_capacity: u32) {
        let capacity: usize = QUEUED_RESETS_MAX.min(2 * session_capacity as usize);
        for entries in [&mut self.resets.entries, &mut self.probes.entries] {
            let _ = entries.try_reserve_exact(capacity.saturating_sub(entries.len()));
        }
        let held = &mut self.held.entries;
        let _ = held.try_reserve_exact(HELD_SESSIONS_MAX.min(capacity).saturating_sub(held.len()));
    }

    #[inline]
    pub(in crate::engine) fn is_empty(&self) -> bool {
        self.resets.entries.is_empty() && self.probes.entries.is_empty()
    }

    pub(in crate::engine) fn has_room_for_session(&self) -> bool {
        self.resets.entries.len() + 2 <= self.resets.entries.capacity()
    }

    /// Returns false if the queue is full.
    pub(in crate::engine) fn push(
        &mut self,
        reset: RoutedReset,
        step: ResetStep,
        is_confirmed: bool,
    ) -> bool {
        self.append(QueuedReset { reset, step, is_confirmed, due_at: Now(0), first_deferred_at: None })
    }

    fn append(&mut self, entry: QueuedReset) -> bool {
        let entries =
            if entry.step == ResetStep::Probe { &mut self.probes.entries } else { &mut self.resets.entries };
        if entries.is_empty() {
            // Rewind the ring, so that only a burst makes its memory resident.
            entries.clear();
        }
        let has_room: bool = entries.len() < entries.capacity();
        if has_room {
            entries.push_back(entry);
        }
        has_room
    }

    /// Removes the oldest entry, if it is due and the rate allows that.
    #[inline]
    pub(in crate::engine) fn pop(&mut self, now: Now) -> Option<QueuedReset> {
        self.resets.pop(now).or_else(|| self.probes.pop(now))
    }

    /// Queues an entry for a retry. Returns false, and discards it, if it has waited too long.
    pub(in crate::engine) fn defer(&mut self, mut entry: QueuedReset, now: Now) -> bool {
        now.ms_since(*entry.first_deferred_at.get_or_insert(now)) < NEIGHBOUR_TIMEOUT_MS
            && self.append(QueuedReset { due_at: Now(now.0 + RETRY_DELAY_MS), ..entry })
    }

    /// Queues the probe that follows a reset, if it fits. Its delay lets the peers delete the session first.
    pub(in crate::engine) fn schedule_probe(&mut self, entry: QueuedReset, now: Now) {
        self.defer(QueuedReset { step: ResetStep::Probe, first_deferred_at: None, ..entry }, now);
    }
}
