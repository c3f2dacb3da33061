//! The records that wait for one destination, in one lane per priority, and the pace at which they leave.

use super::super::rate_limit::RESERVED_SHARE_DIVISOR;
use super::super::rate_limit::RecordPriority::{self, Closing, Denial, Normal, RepeatedDenial};
use super::record::{QueuedRecord, RecordContent};
use std::collections::VecDeque;
use std::sync::Arc;
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};
use tidegate_dataplane::time::Now;

/// A destination that has not asked for a waiting record for this long is dead or stuck.
const STALL_MS: u64 = 2_000;
/// A denial is discarded after it has waited this long for a destination that works. A full queue is sent sooner
/// at the default rate.
const DENIAL_WAIT_MS_MAX: u64 = 120_000;
/// Minimum interval between two messages that only report the number of discarded records.
const LOSS_REPORT_INTERVAL_MS: u64 = 1_000;
/// Time for which `status` reports that the record of a session was lost.
const LOSS_NOTE_MS: u64 = 600_000;
/// The unused rate that an idle destination saves up. A larger burst could overflow a receiver's UDP socket.
const IDLE_CREDIT_MS: u64 = 20;
/// The rate that a sender may make up for after it was kept waiting, for example for a CPU.
const BUSY_CREDIT_MS: u64 = 200;
/// Credit is counted in thousandths of a record, so that each millisecond adds the rate per second.
const CREDIT_PER_RECORD: u64 = 1_000;
/// The unused places that a lane may keep beyond twice its length.
const SPARE_LANE_SLOTS: usize = 256;

/// The records that a destination wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subscription {
    Syslog,
    /// IPFIX with `sessions = "logged"`.
    LoggedFlows,
    /// IPFIX with `sessions = "all"`.
    AllFlows,
}

impl Subscription {
    pub(super) fn includes(self, content: &RecordContent) -> bool {
        match content {
            RecordContent::Tunnel(_) => self == Subscription::Syslog,
            RecordContent::Event(EngineEvent::Session(event)) => {
                let is_wanted_kind: bool = match event.kind {
                    SessionEventKind::Created => {
                        self == Subscription::Syslog || event.nat_endpoints.is_some()
                    }
                    SessionEventKind::Ended(_) => true,
                    SessionEventKind::StateChanged { .. } => false,
                };
                is_wanted_kind && (event.is_rule_logging_enabled || self == Subscription::AllFlows)
            }
            RecordContent::Event(event) => matches!(event, EngineEvent::Refused(_)),
        }
    }
}

/// What a destination's sender does next.
#[derive(Debug)]
pub(crate) enum NextRecord<T> {
    /// A record, and the number of records that were discarded and have not been reported yet.
    Record(T, u64),
    /// Only such a number, for a syslog server.
    LeftOut(u64),
    /// Records are waiting, but the rate allows none yet.
    Paced,
    Idle,
}

impl<T> NextRecord<T> {
    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> NextRecord<U> {
        match self {
            NextRecord::Record(record, left_out) => NextRecord::Record(convert(record), left_out),
            NextRecord::LeftOut(count) => NextRecord::LeftOut(count),
            NextRecord::Paced => NextRecord::Paced,
            NextRecord::Idle => NextRecord::Idle,
        }
    }
}

/// Counts the records that are offered to a lane.
#[derive(Clone, Copy, Default)]
struct Arrivals {
    second: u64,
    in_this_second: usize,
    in_previous_second: usize,
}

impl Arrivals {
    /// Counts a record, and returns the higher count of this second and the previous one.
    fn add(&mut self, now: Now) -> usize {
        let second: u64 = now.0 / 1_000;
        if second > self.second {
            let in_previous_second = if second == self.second + 1 { self.in_this_second } else { 0 };
            *self = Arrivals { second, in_this_second: 0, in_previous_second };
        }
        self.in_this_second += 1;
        self.in_this_second.max(self.in_previous_second)
    }
}

pub(crate) struct DestinationQueue {
    pub(super) subscription: Subscription,
    /// Indexed by [`RecordPriority`].
    lanes: [VecDeque<Arc<QueuedRecord>>; 4],
    /// The number of records that the memory of all queues could hold.
    capacity: usize,
    /// The limit of a lane of denials in a flood. Anyone can cause denials, so a flood of them is discarded and not
    /// delayed.
    denial_lane_capacity: usize,
    /// Indexed by [`RecordPriority`].
    arrivals: [Arrivals; 4],
    rate_per_s: u32,
    credit: u64,
    credited_at: Now,
    /// Counts the records that have left the lanes other than `Normal`, whose turns it decides.
    turn: u32,
    /// When the sender last asked for a record, or when a record entered the empty queue.
    attended_at: Now,
    /// When the sender last came back from a stall.
    resumed_at: Now,
    discarded_records: u64,
    unreported_records: u64,
    loss_reported_at: Option<Now>,
    session_record_lost_at: Option<Now>,
}

impl DestinationQueue {
    pub(super) fn new(subscription: Subscription, rate_per_s: u32, capacity: usize) -> DestinationQueue {
        DestinationQueue {
            subscription,
            lanes: Default::default(),
            capacity,
            denial_lane_capacity: (rate_per_s as usize).min(capacity / 8),
            arrivals: Default::default(),
            rate_per_s,
            credit: CREDIT_PER_RECORD,
            credited_at: Now(0),
            turn: 0,
            attended_at: Now(0),
            resumed_at: Now(0),
            discarded_records: 0,
            unreported_records: 0,
            loss_reported_at: None,
            session_record_lost_at: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.lanes.iter().map(VecDeque::len).sum()
    }

    /// Returns true if a record or a count of discarded records is waiting.
    pub(crate) fn has_work(&self) -> bool {
        self.len() > 0 || self.unreported_records > 0
    }

    pub(crate) fn is_stalled(&self, now: Now) -> bool {
        now.ms_since(self.attended_at) > STALL_MS
    }

    pub(crate) fn discarded_records(&self) -> u64 {
        self.discarded_records
    }

    /// Returns true if the record of a session or tunnel was lost recently. Denials do not count.
    pub(crate) fn has_lost_session_records(&self, now: Now) -> bool {
        self.session_record_lost_at.is_some_and(|at| now.ms_since(at) < LOSS_NOTE_MS)
    }

    pub(super) fn raise_rate(&mut self, rate_per_s: u32) {
        self.rate_per_s = self.rate_per_s.max(rate_per_s);
    }

    /// Queues the result of `record`, unless it is a denial and its lane is full.
    pub(super) fn push(
        &mut self,
        priority: RecordPriority,
        now: Now,
        record: impl FnOnce() -> Arc<QueuedRecord>,
    ) {
        if priority.is_denial() && !self.admit_denial(priority, now) {
            return self.count_discarded(1, false, now);
        }
        if self.len() == 0 {
            self.add_credit(now, IDLE_CREDIT_MS);
            self.attended_at = now;
        }
        self.lanes[priority as usize].push_back(record());
    }

    /// Denials that arrive within the rate are no flood, so more of them may wait while the other records have room.
    fn admit_denial(&mut self, priority: RecordPriority, now: Now) -> bool {
        let is_flood: bool = self.arrivals[priority as usize].add(now) > self.denial_lane_capacity;
        let may_wait: bool = !is_flood && self.len() < self.capacity * 3 / 4;
        self.lanes[priority as usize].len()
            < if may_wait { self.capacity / 8 } else { self.denial_lane_capacity }
    }

    pub(super) fn pop(&mut self, now: Now) -> NextRecord<Arc<QueuedRecord>> {
        if self.is_stalled(now) {
            self.resumed_at = now;
        }
        self.attended_at = now;
        if self.unreported_records > 0
            && self.loss_reported_at.is_none_or(|at| now.ms_since(at) >= LOSS_REPORT_INTERVAL_MS)
        {
            self.loss_reported_at = Some(now);
            return NextRecord::LeftOut(std::mem::take(&mut self.unreported_records));
        }
        let Some(priority) = self.lane_order().into_iter().find(|it| !self.lanes[*it as usize].is_empty())
        else {
            return NextRecord::Idle;
        };
        self.add_credit(now, BUSY_CREDIT_MS);
        let Some(record) = (self.credit >= CREDIT_PER_RECORD).then(|| self.take_oldest(priority)).flatten()
        else {
            return NextRecord::Paced;
        };
        self.credit -= CREDIT_PER_RECORD;
        self.turn = (self.turn + u32::from(priority != Normal)) % RESERVED_SHARE_DIVISOR;
        NextRecord::Record(record, std::mem::take(&mut self.unreported_records))
    }

    /// Returns the order in which the lanes are served. Each lane of denials has one turn in ten ahead of the closings,
    /// but a flood loses its turn before it could make the closings overflow.
    fn lane_order(&self) -> [RecordPriority; 4] {
        let len = |priority: RecordPriority| self.lanes[priority as usize].len();
        let has_turn = |priority: RecordPriority, turn: u32| {
            self.turn == turn
                && (len(priority) <= self.denial_lane_capacity / 2 || len(Closing) < self.capacity / 2)
        };
        // Denials that keep up are no flood, and get every second turn while the closings have room.
        let shares_rate: bool = self.turn % 2 == 1
            && len(Denial).max(len(RepeatedDenial)) <= self.denial_lane_capacity / 2
            && len(Closing) < self.capacity * 2 / 3;
        if has_turn(RepeatedDenial, 0) {
            [Normal, RepeatedDenial, Closing, Denial]
        } else if shares_rate {
            [Normal, Denial, RepeatedDenial, Closing]
        } else if has_turn(Denial, RESERVED_SHARE_DIVISOR / 2) {
            [Normal, Denial, Closing, RepeatedDenial]
        } else {
            [Normal, Closing, Denial, RepeatedDenial]
        }
    }

    fn add_credit(&mut self, now: Now, saved_ms_max: u64) {
        let rate_per_s: u64 = self.rate_per_s.into();
        let credit: u64 = self.credit + now.ms_since(self.credited_at) * rate_per_s;
        self.credit = credit.min(CREDIT_PER_RECORD + saved_ms_max * rate_per_s);
        self.credited_at = self.credited_at.max(now);
    }

    fn take_oldest(&mut self, priority: RecordPriority) -> Option<Arc<QueuedRecord>> {
        let lane: &mut VecDeque<Arc<QueuedRecord>> = &mut self.lanes[priority as usize];
        if lane.capacity() > 2 * lane.len() + SPARE_LANE_SLOTS {
            lane.shrink_to(lane.len() * 3 / 2);
        }
        lane.pop_front()
    }

    /// Removes and counts a denial that has waited too long. The time of a server's outage does not count.
    pub(super) fn discard_stale_denial(&mut self, now: Now) -> Option<Arc<QueuedRecord>> {
        let is_stale = |record: &Arc<QueuedRecord>| {
            !self.is_stalled(now) && now.ms_since(record.queued_at.max(self.resumed_at)) > DENIAL_WAIT_MS_MAX
        };
        let priority: RecordPriority = [Denial, RepeatedDenial]
            .into_iter()
            .find(|it| self.lanes[*it as usize].front().is_some_and(is_stale))?;
        self.count_discarded(1, false, now);
        self.take_oldest(priority)
    }

    /// Removes and counts the oldest closing, or else the oldest denial, or else the oldest record.
    pub(super) fn discard_least_important(&mut self, now: Now) -> Option<Arc<QueuedRecord>> {
        let priority: RecordPriority = [Closing, Denial, RepeatedDenial, Normal]
            .into_iter()
            .find(|it| !self.lanes[*it as usize].is_empty())?;
        self.count_discarded(1, !priority.is_denial(), now);
        self.take_oldest(priority)
    }

    pub(super) fn count_discarded(&mut self, count: u64, includes_sessions: bool, now: Now) {
        self.discarded_records += count;
        if self.subscription == Subscription::Syslog {
            self.unreported_records += count;
        }
        if includes_sessions {
            self.session_record_lost_at = Some(now);
        }
    }
}
