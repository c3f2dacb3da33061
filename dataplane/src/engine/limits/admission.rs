//! What admission and displacement remember between flows.

use crate::engine::limits::{CandidateSearches, LimitKind};
use crate::time::Now;

/// After a displacement, new handshakes are kept out of the XDP fast path for this long.
const DISPLACEMENT_COOLDOWN_MS: u64 = 1_000;

/// Number of shortages for which samples of finished sessions are kept.
const SAMPLED_SHORTAGES: usize = 16;

pub(in crate::engine) struct AdmissionState {
    /// Indexed by [`LimitKind`], and then by whether the limit is log-only.
    pub(in crate::engine) hit_event_throttles: [[HitEventThrottle; 2]; LimitKind::COUNT],
    /// Time at which a handshake was last displaced to free its slot.
    pub(in crate::engine) last_displacement_at: Option<Now>,
    pub(in crate::engine) candidate_searches: CandidateSearches,
    /// Has its own budget, which a fruitless search for finished sessions cannot use up.
    pub(in crate::engine) idle_search: CandidateSearches,
    /// The highest session count at a recent displacement of an idle session, and when it is forgotten.
    pub(in crate::engine) peak_count_until: (u32, Now),
    /// Until this time, what looks like a flood may be a burst of real clients.
    pub(in crate::engine) burst_until: Now,
}

impl AdmissionState {
    pub(in crate::engine) fn new(capacity: u32) -> AdmissionState {
        AdmissionState {
            hit_event_throttles: Default::default(),
            last_displacement_at: None,
            candidate_searches: CandidateSearches::new(capacity, SAMPLED_SHORTAGES),
            idle_search: CandidateSearches::new(capacity, 1),
            peak_count_until: (0, Now(0)),
            burst_until: Now(0),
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
