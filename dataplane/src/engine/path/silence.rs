//! Detects that a session keeps sending through a provider that returns no replies. It compares packet counts
//! between table scans, so it covers the XDP fast path and adds no work per packet.

use crate::time::Now;
use zerocopy::FromZeros;

/// How long a session must keep sending while its provider is silent.
pub(in crate::engine) const SILENCE_MS: u64 = 5_000;
/// The time for the reply to the last of those packets, which may be the first one that expects a reply.
const LAST_REPLY_WAIT_MS: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, FromZeros)]
#[repr(u8)]
enum Phase {
    /// The session uses the best route.
    Unwatched = 0,
    Answered,
    Sending,
    /// The session has sent for `SILENCE_MS`.
    Overdue,
}

/// What the previous scan saw of a session.
#[derive(Clone, Copy, FromZeros)]
pub(in crate::engine) struct SilenceWatch {
    phase: Phase,
    phase_started_ms: u64,
    /// The low bits of the counts that `update_counts` last received.
    counts: [u16; 3],
}

impl SilenceWatch {
    pub(in crate::engine) fn is_active(&self) -> bool {
        self.phase != Phase::Unwatched
    }

    pub(in crate::engine) fn set_active(&mut self, is_active: bool) {
        if is_active != self.is_active() {
            self.phase = if is_active { Phase::Answered } else { Phase::Unwatched };
        }
    }

    /// Stores the session's packet counts, and returns which of them have grown.
    pub(in crate::engine) fn update_counts(&mut self, counts: [u64; 3]) -> [bool; 3] {
        let previous: [u16; 3] = std::mem::replace(&mut self.counts, counts.map(|count| count as u16));
        std::array::from_fn(|index| counts[index] != 0 && self.counts[index] != previous[index])
    }

    /// Returns true if the provider has stopped answering. `last_reply` is its latest reply to any session.
    pub(in crate::engine) fn poll_is_silent(&mut self, has_sent: bool, last_reply: Now, now: Now) -> bool {
        let elapsed_ms: u64 = now.ms_since(Now(self.phase_started_ms));
        self.phase = match self.phase {
            Phase::Sending | Phase::Overdue if last_reply.0 >= self.phase_started_ms => Phase::Answered,
            Phase::Answered if has_sent => Phase::Sending,
            Phase::Sending if has_sent && elapsed_ms >= SILENCE_MS => Phase::Overdue,
            phase => return phase == Phase::Overdue && elapsed_ms >= LAST_REPLY_WAIT_MS,
        };
        self.phase_started_ms = now.0;
        false
    }
}
