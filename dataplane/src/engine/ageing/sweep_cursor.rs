//! Position and rate limits of the ageing sweep.

use crate::time::Now;

/// Duration of one sweep pass over the session table.
const SWEEP_PASS_MS: u64 = 1000;
/// Maximum number of slots that one call scans, so that the sweep never delays a packet batch for long.
const SLOTS_PER_SWEEP_STEP_MAX: u32 = 65_536;
/// Maximum number of unshared sessions (those that no peer has reported) that the sweep of a replicating
/// shard ages out per millisecond. When aggressive ageing starts, much of the table expires at once, and a
/// peer that cannot keep up with the deletions would need a full resync.
const MAX_UNSHARED_AGEOUTS_PER_MS: u64 = 150;
/// Maximum burst of deletions that the rate limiter can accumulate.
const DELETION_BURST_MAX: u64 = 250 * MAX_UNSHARED_AGEOUTS_PER_MS;

/// Maximum number of updates per millisecond for sessions that have gone idle.
const IDLE_SESSION_UPDATES_PER_MS: u64 = 10;

/// Cursor and rate limiters of the ageing sweep.
#[derive(Default)]
pub(in crate::engine) struct SweepCursor {
    next_slot: u32,
    last_run: Now,
    /// Scan work carried over to the next call of the sweep, in slots multiplied by `SWEEP_PASS_MS`.
    scan_backlog: u64,
    /// Remaining tokens for ageing out sessions.
    deletion_tokens: u64,
    /// Remaining tokens for replicating the last state of sessions that have gone idle.
    idle_update_tokens: u64,
}

impl SweepCursor {
    /// Records a call of the sweep, and returns the milliseconds since the previous one, at most one pass.
    pub(in crate::engine) fn take_elapsed_ms(&mut self, now: Now) -> u64 {
        let elapsed_ms: u64 = now.ms_since(self.last_run).min(SWEEP_PASS_MS);
        self.last_run = self.last_run.max(now);
        elapsed_ms
    }

    /// Returns the slot at which the next scan starts.
    pub(in crate::engine) fn next_slot(&self) -> u32 {
        self.next_slot
    }

    pub(in crate::engine) fn advance_to(&mut self, next_slot: u32) {
        self.next_slot = next_slot;
    }

    /// Refills the rate limiters for `elapsed_ms` and returns the number of slots to scan now. `slots` is the
    /// number of slots in a full pass.
    pub(in crate::engine) fn take_scan_budget(&mut self, elapsed_ms: u64, slots: u32) -> u32 {
        self.deletion_tokens =
            (self.deletion_tokens + elapsed_ms * MAX_UNSHARED_AGEOUTS_PER_MS).min(DELETION_BURST_MAX);
        self.idle_update_tokens = (self.idle_update_tokens + elapsed_ms * IDLE_SESSION_UPDATES_PER_MS)
            .min(SWEEP_PASS_MS * IDLE_SESSION_UPDATES_PER_MS);
        self.scan_backlog += elapsed_ms * u64::from(slots);
        let slots_due = self.scan_backlog / SWEEP_PASS_MS;
        // After a long pause, discard any backlog beyond `SLOTS_PER_SWEEP_STEP_MAX` slots.
        self.scan_backlog = if slots_due > u64::from(SLOTS_PER_SWEEP_STEP_MAX) {
            0
        } else {
            self.scan_backlog % SWEEP_PASS_MS
        };
        slots_due.min(u64::from(SLOTS_PER_SWEEP_STEP_MAX)) as u32
    }

    /// Consumes a token for ageing out a session. Returns false if none is left.
    pub(in crate::engine) fn take_deletion_token(&mut self) -> bool {
        take_token(&mut self.deletion_tokens)
    }

    /// Like `take_deletion_token`, but leaves half of the burst to ageing and to new flows.
    pub(in crate::engine) fn take_spare_deletion_token(&mut self) -> bool {
        self.deletion_tokens > DELETION_BURST_MAX / 2 && self.take_deletion_token()
    }

    /// Returns true if a token for replicating an idle session is available, without consuming it. Sessions
    /// that get no token are sent in the next pass.
    pub(in crate::engine) fn has_idle_update_token(&self) -> bool {
        self.idle_update_tokens > 0
    }

    /// Consumes a token for replicating an idle session. Returns false if none is left.
    pub(in crate::engine) fn take_idle_update_token(&mut self) -> bool {
        take_token(&mut self.idle_update_tokens)
    }
}

fn take_token(tokens: &mut u64) -> bool {
    let rest = tokens.checked_sub(1);
    *tokens = rest.unwrap_or(0);
    rest.is_some()
}
