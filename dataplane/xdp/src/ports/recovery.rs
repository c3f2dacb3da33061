//! Decides when the XDP program of an interface may be attached again.
//!
//! Attaching a program takes the link down on many drivers, and the link's return is itself a reason to
//! attach. So the link-up that follows an attach is ignored, and each kind of repair is limited to a few
//! attempts in a row.

use crate::port::LinkState;
use std::time::{Duration, Instant};

/// The number of attempts in a row that are allowed.
const MAX_CONSECUTIVE_REPAIR_ATTEMPTS: u8 = 3;
/// The attempt count is reset once no attempt has been requested for this long.
const REPAIR_ATTEMPTS_RESET_AFTER: Duration = Duration::from_secs(60);

/// Limits the consecutive attempts at one kind of XDP program repair.
#[derive(Debug, Default)]
pub(super) struct RepairAttemptLimiter {
    consecutive_attempts: u8,
    last_attempt_requested_at: Option<Instant>,
}

impl RepairAttemptLimiter {
    /// Returns true if an attempt is allowed now. A refused request also restarts the quiet period, so a
    /// cause that keeps recurring gets no further attempts.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        if self
            .last_attempt_requested_at
            .replace(now)
            .is_some_and(|last| now.duration_since(last) >= REPAIR_ATTEMPTS_RESET_AFTER)
        {
            self.consecutive_attempts = 0;
        }
        self.consecutive_attempts = self.consecutive_attempts.saturating_add(1);
        self.consecutive_attempts <= MAX_CONSECUTIVE_REPAIR_ATTEMPTS
    }
}

/// The repair history of one interface. It outlives the interface's program and sockets.
#[derive(Debug, Default)]
pub(super) struct RepairHistory {
    /// Attempts to switch from TC mode to native XDP.
    pub(super) native_xdp_retry_limiter: RepairAttemptLimiter,
    /// Replacements of the XDP program because frames reached the kernel's stack without passing through it.
    pub(super) xdp_bypass_repair_limiter: RepairAttemptLimiter,
    link_up_repair_limiter: RepairAttemptLimiter,
    last_link_state: LinkState,
    /// The link was down right after an attach, so the next link-up is probably the result of that attach.
    expects_link_up_from_attach: bool,
}

impl RepairHistory {
    /// Records the state of the link right after a program was attached.
    pub(super) fn record_attach(&mut self, link: LinkState) {
        self.last_link_state = link;
        self.expects_link_up_from_attach = !link.is_up;
    }

    /// Records the state of the link. Returns true if the link has come back up and the XDP program should be
    /// replaced. Returns false for the link-up that an attach caused, and after too many replacements in a
    /// row.
    pub(super) fn observe_link(&mut self, link: LinkState, now: Instant) -> bool {
        let came_up: bool = std::mem::replace(&mut self.last_link_state, link) != link && link.is_up;
        came_up
            && !std::mem::take(&mut self.expects_link_up_from_attach)
            && self.link_up_repair_limiter.try_acquire(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(is_up: bool, carrier_changes: u32) -> LinkState {
        LinkState { is_up, carrier_changes }
    }

    #[test]
    fn program_is_replaced_once_for_each_link_up() {
        let (now, mut recovery) = (Instant::now(), RepairHistory::default());
        recovery.record_attach(link(true, 1));
        let states = [link(true, 1), link(false, 2), link(true, 3), link(true, 3), link(true, 5)];
        // The last flap began and ended between two checks.
        assert_eq!(states.map(|state| recovery.observe_link(state, now)), [false, false, true, false, true]);
    }

    #[test]
    fn link_up_caused_by_attach_is_ignored() {
        let (now, mut recovery) = (Instant::now(), RepairHistory::default());
        recovery.record_attach(link(false, 2));
        assert!(!recovery.observe_link(link(true, 3), now));
        assert!(recovery.observe_link(link(true, 5), now));
    }

    // This driver takes the link down only after the attach has returned, so the flap appears to have an
    // external cause.
    #[test]
    fn delayed_link_reset_does_not_loop() {
        let (start, mut recovery) = (Instant::now(), RepairHistory::default());
        recovery.record_attach(link(true, 1));
        let (mut changes, mut replacements) = (3, 0);
        for second in (0..600).step_by(5) {
            if recovery.observe_link(link(true, changes), start + Duration::from_secs(second)) {
                recovery.record_attach(link(true, changes));
                replacements += 1;
                changes += 2;
            }
        }
        assert_eq!(replacements, MAX_CONSECUTIVE_REPAIR_ATTEMPTS);
    }

    #[test]
    fn attempts_reset_only_after_quiet_period() {
        let (start, mut attempts) = (Instant::now(), RepairAttemptLimiter::default());
        let allowed =
            [0, 30, 60, 90, 120, 179, 239].map(|s| attempts.try_acquire(start + Duration::from_secs(s)));
        assert_eq!(allowed, [true, true, true, false, false, false, true]);
    }
}
