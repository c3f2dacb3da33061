//! Position and rate limits of the ageing sweep.

use super::replica::QUIET_PER_MS;
use crate::time::Now;

/// Duration of one sweep pass over the session table.
pub(in crate::engine) const PASS_MS: u64 = 1000;
/// Maximum number of slots that one call scans, so that the sweep never delays a packet batch for long.
const SLICE_MAX: u32 = 65_536;
/// Maximum number of unshared sessions (those that no peer has reported) that the sweep of a replicating
/// shard ages out per millisecond. When aggressive ageing starts, much of the table expires at once, and a
/// peer that cannot keep up with the deletions would need a full resync.
const ENDS_PER_MS: u64 = 150;
/// Maximum burst of deletions that the rate limiter can accumulate.
const ENDS_MAX: u64 = 250 * ENDS_PER_MS;

/// Cursor and rate limiters of the ageing sweep.
#[derive(Default)]
pub(in crate::engine) struct SweepHand {
    pub(in crate::engine) next: u32,
    pub(in crate::engine) last: Now,
    /// Scan work carried over to the next call of the sweep, in slots multiplied by `PASS_MS`.
    debt: u64,
    /// Remaining tokens for ageing out sessions.
    ends_left: u64,
    /// Remaining tokens for replicating the last state of sessions that have gone idle.
    sends_left: u64,
}

impl SweepHand {
    /// Refills the rate limiters for `elapsed_ms` and returns the number of slots to scan now. `slots` is the
    /// number of slots in a full pass.
    pub(in crate::engine) fn owed(&mut self, elapsed_ms: u64, slots: u32) -> u32 {
        self.ends_left = (self.ends_left + elapsed_ms * ENDS_PER_MS).min(ENDS_MAX);
        self.sends_left = (self.sends_left + elapsed_ms * QUIET_PER_MS).min(PASS_MS * QUIET_PER_MS);
        self.debt += elapsed_ms * u64::from(slots);
        let owed = self.debt / PASS_MS;
        // After a long pause, discard any backlog beyond `SLICE_MAX` slots.
        self.debt = if owed > u64::from(SLICE_MAX) { 0 } else { self.debt % PASS_MS };
        owed.min(u64::from(SLICE_MAX)) as u32
    }

    /// Consumes a token for ageing out a session. Returns false if none is left.
    pub(in crate::engine) fn may_end(&mut self) -> bool {
        take_one(&mut self.ends_left)
    }

    /// Returns true if a token for replicating an idle session is available, without consuming it. Sessions
    /// that get no token are sent in the next pass.
    pub(in crate::engine) fn may_send_more(&self) -> bool {
        self.sends_left > 0
    }

    /// Consumes a token for replicating an idle session. Returns false if none is left.
    pub(in crate::engine) fn may_send(&mut self) -> bool {
        take_one(&mut self.sends_left)
    }
}

fn take_one(left: &mut u64) -> bool {
    let rest = left.checked_sub(1);
    *left = rest.unwrap_or(0);
    rest.is_some()
}
