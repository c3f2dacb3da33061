//! What admission and displacement remember between flows.

use crate::engine::limits::{CandidateSearches, LimitKind, Shortage, UnusedSessions};
use crate::time::Now;
use std::ops::Range;

/// After a displacement, new handshakes are kept out of the XDP fast path for this long.
const DISPLACEMENT_COOLDOWN_MS: u64 = 1_000;

/// Number of shortages for which samples of finished sessions are kept.
const SAMPLED_SHORTAGES: usize = 16;

pub(in crate::engine) struct AdmissionState {
    /// Indexed by [`LimitKind`], and then by whether the limit is log-only.
    pub(in crate::engine) hit_event_throttles: [[HitEventThrottle; 2]; LimitKind::COUNT],
    /// Time at which a handshake was last displaced to free its slot.
    pub(in crate::engine) last_displacement_at: Option<Now>,
    pub(in crate::engine) candidate_searches: CandidateSearches<Shortage>,
    /// Those among all sessions, and those among one source's. Each has a budget that the other searches cannot use up.
    pub(in crate::engine) unused_searches: [CandidateSearches<UnusedSessions>; 2],
    /// The highest session count at a recent displacement of an idle session, and when it is forgotten.
    pub(in crate::engine) peak_count_until: (u32, Now),
    /// The latest time in which SYNs have kept finding little or no room.
    pub(in crate::engine) syn_pressure: Range<Now>,
}

impl AdmissionState {
    pub(in crate::engine) fn new(capacity: u32) -> AdmissionState {
        AdmissionState {
            hit_event_throttles: Default::default(),
            last_displacement_at: None,
            candidate_searches: CandidateSearches::new(capacity, SAMPLED_SHORTAGES),
            unused_searches: [2, SAMPLED_SHORTAGES].map(|keys| CandidateSearches::new(capacity, keys)),
            peak_count_until: (0, Now(0)),
            syn_pressure: Now(0)..Now(0),
        }
    }

    /// Returns true if a handshake was displaced within the last second.
    #[inline]
    pub(in crate::engine) fn is_displacing_handshakes(&self, now: Now) -> bool {
        self.last_displacement_at.is_some_and(|at: Now| now.ms_since(at) < DISPLACEMENT_COOLDOWN_MS)
    }
}

/// Limits the events about limit hits to one per kind and millisecond.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct HitEventThrottle {
    pub(in crate::engine) last_event_at: Option<Now>,
    pub(in crate::engine) unreported_flows: u32,
}
