//! Finds the sessions that have been idle longest, as candidates for displacement.
//!
//! Packets maintain no order of sessions. A shortage instead takes an even sample of the table, sorts it, and
//! uses its oldest part. A budget bounds the time that this takes from forwarding.

use super::unanswered::SourcePrefix;
use crate::addr::{Addr, Tuple, proto};
use crate::engine::hot_flag;
use crate::engine::sessions::Sessions;
use crate::nat::port_blocks::PortBlocks;
use crate::session::State;
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Idle time after which a late reply, a retransmission or a peer's report is unlikely.
const IDLE_MS_MIN: u32 = 3_000;
/// The same for a closed or reset connection that only this node has forwarded.
const CLOSED_IDLE_MS_MIN: u32 = 1_000;
const SAMPLE_SLOTS: u32 = 16_384;
/// Unless a sample covers the table, only this part of it is displaced before the next one is taken.
const USED_PART_OF_SAMPLE: usize = 8;
/// The budget counts visits to slots. Checking a candidate costs as much as this many.
const CANDIDATE_COST: u64 = 24;
const BUDGET_PER_MS: u64 = 20_000;
const BUDGET_MAX: u64 = 32 * SAMPLE_SLOTS as u64;
/// After a fruitless pass over the table, the search pauses this long for each of its samples.
const PAUSE_MS_PER_SAMPLE: u64 = 25;

/// The ports of one public address towards one server and port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct PortRange {
    /// The NAT tuple of the range's sessions, with the source port 0.
    pub(in crate::engine) nat_tuple: Tuple,
    /// The server's IPv4 address and port before destination NAT.
    pub(in crate::engine) addressed: (Addr, u16),
    pub(in crate::engine) ports: PortBlocks,
    /// True if this node is the active node of the public address.
    pub(in crate::engine) is_active_address: bool,
}

/// The resource that a new flow needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Shortage {
    /// A slot, or a share of the table.
    Slots,
    PortShare(PortRange),
    Ports(PortRange),
}

impl Shortage {
    /// Returns true if, as far as its hot line shows, the session is finished.
    #[inline]
    pub(in crate::engine) fn looks_finished(&self, hot: &HotLine, now: Now) -> bool {
        // For slots, handshakes have a queue of their own.
        is_idle_candidate(hot, *self != Shortage::Slots, now)
    }

    /// Returns true if, as far as its hot line shows, the session's end would help.
    #[inline]
    pub(in crate::engine) fn may_be_eased_by(&self, hot: &HotLine) -> bool {
        match self {
            Shortage::Slots => true,
            Shortage::PortShare(range) | Shortage::Ports(range) => {
                let tuple: Tuple = hot.key().tuple(hot.is_original_low_to_high());
                (tuple.dst.embedded_v4(), tuple.dst_port) == range.addressed
                    && tuple.protocol == range.nat_tuple.protocol
            }
        }
    }
}

/// Returns true if the state and the idle time of a session allow its displacement.
#[inline]
pub(in crate::engine) fn is_idle_candidate(hot: &HotLine, includes_handshakes: bool, now: Now) -> bool {
    let idle_ms_min: u32 = match (hot.protocol, State::from_u8(hot.connection_state)) {
        (proto::TCP, state) if state.is_closing() && hot.flags & hot_flag::SHARED_WITH_PEER == 0 => {
            CLOSED_IDLE_MS_MIN
        }
        (proto::TCP, State::TimeWait | State::Closed | State::Reset) | (proto::UDP, _) => IDLE_MS_MIN,
        (proto::TCP, State::SynSent | State::SynReceived) if includes_handshakes => IDLE_MS_MIN,
        _ => return false,
    };
    hot.in_use() && hot.idle_ms(now.wrapping_ms_u32()) >= idle_ms_min
}

/// The sessions that `aging.displace_idle` looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct UnusedSessions {
    /// Selects the unanswered flows that have been silent for this long, and not idle sessions.
    pub(in crate::engine) silence_ms: Option<u64>,
    /// `None` for those of all sources.
    pub(in crate::engine) source: Option<SourcePrefix>,
}

#[derive(Default)]
struct Search {
    /// Whether each remaining candidate has priority, its idle time and its slot. The last one is used first.
    candidates: Vec<(bool, u32, u32)>,
    samples_taken: u32,
    displacements_left: usize,
    fruitless_samples: u32,
    paused_until: Now,
    last_used: Now,
}

impl Search {
    fn take_sample(
        &mut self,
        sessions: &Sessions,
        stride: u32,
        now: Now,
        priority: impl Fn(SlotId, &HotLine) -> Option<bool>,
    ) {
        self.samples_taken = self.samples_taken.wrapping_add(1);
        self.fruitless_samples += 1;
        let slots = (self.samples_taken % stride..sessions.slot_high_water_mark()).step_by(stride as usize);
        let hot_lines: &[HotLine] = sessions.hot_lines();
        self.candidates.extend(slots.filter_map(|slot| {
            let hot: &HotLine = &hot_lines[slot as usize];
            Some((priority(SlotId(slot), hot)?, hot.idle_ms(now.wrapping_ms_u32()), slot))
        }));
        self.candidates.sort_unstable();
        self.displacements_left =
            self.candidates.len().div_ceil(if stride == 1 { 1 } else { USED_PART_OF_SAMPLE });
    }
}

/// The searches of one shard. Each belongs to a key, such as a shortage. The default value has none, and finds nothing.
pub(in crate::engine) struct CandidateSearches<Key> {
    searches: Vec<(Option<Key>, Search)>,
    budget: u64,
    budget_updated_at: Now,
}

impl<Key> Default for CandidateSearches<Key> {
    fn default() -> Self {
        CandidateSearches { searches: Vec::new(), budget: 0, budget_updated_at: Now(0) }
    }
}

impl<Key: Copy + PartialEq> CandidateSearches<Key> {
    /// `keys` is the number of keys whose samples are kept.
    pub(in crate::engine) fn new(session_capacity: u32, keys: usize) -> Self {
        let search = || Search {
            candidates: Vec::with_capacity(session_capacity.min(SAMPLE_SLOTS) as usize),
            ..Search::default()
        };
        CandidateSearches {
            searches: (0..keys).map(|_| (None, search())).collect(),
            ..CandidateSearches::default()
        }
    }

    /// Returns the oldest candidate that `is_displaceable` accepts, unless the budget runs out first.
    /// `priority` is the cheaper test that selects the sample. It returns `Some(true)` for those that go first.
    pub(in crate::engine) fn find(
        &mut self,
        key: Key,
        sessions: &Sessions,
        now: Now,
        priority: impl Fn(SlotId, &HotLine) -> Option<bool>,
        is_displaceable: impl Fn(SlotId) -> bool,
    ) -> Option<SlotId> {
        let elapsed_ms: u64 = now.ms_since(std::mem::replace(&mut self.budget_updated_at, now));
        self.budget = (self.budget + elapsed_ms * BUDGET_PER_MS).min(BUDGET_MAX);
        let search: &mut Search = match self.searches.iter().position(|it| it.0 == Some(key)) {
            Some(index) => &mut self.searches[index].1,
            None => {
                let (old_key, oldest) =
                    self.searches.iter_mut().min_by_key(|it| (it.0.is_some(), it.1.last_used))?;
                oldest.candidates.clear();
                (*old_key, oldest.fruitless_samples, oldest.paused_until) = (Some(key), 0, now);
                oldest
            }
        };
        search.last_used = now;
        let stride: u32 = sessions.slot_high_water_mark().div_ceil(SAMPLE_SLOTS).max(1);
        while now >= search.paused_until {
            if !search.candidates.is_empty() {
                self.budget = self.budget.checked_sub(CANDIDATE_COST)?;
            }
            match search.candidates.pop().map(|(_, idle_ms, slot)| (idle_ms, SlotId(slot))) {
                Some((idle_ms, slot))
                    if sessions.hot(slot).idle_ms(now.wrapping_ms_u32()) >= idle_ms
                        && is_displaceable(slot) =>
                {
                    (search.fruitless_samples, search.displacements_left) =
                        (0, search.displacements_left - 1);
                    if search.displacements_left == 0 {
                        search.candidates.clear();
                    }
                    return Some(slot);
                }
                Some(_) => {}
                None if search.fruitless_samples >= stride => {
                    search.fruitless_samples = 0;
                    search.paused_until = Now(now.0 + u64::from(stride) * PAUSE_MS_PER_SAMPLE);
                }
                None => {
                    self.budget =
                        self.budget.checked_sub((sessions.slot_high_water_mark() / stride).into())?;
                    search.take_sample(sessions, stride, now, &priority);
                }
            }
        }
        None
    }
}
