//! The time by which a node judges scheduled rules (`docs/operating/schedules.md#clocks`).
//!
//! Raft cannot decide it, because windows must close without a quorum. Each node compares the members' wall clocks by
//! itself, and keeps the result as an offset from the time since boot, which no one can set.

/// Clocks that differ by this much conflict.
pub const CLOCK_TOLERANCE_MS: i64 = 60_000;
/// The start of 2027, the year of this release. A clock that shows an earlier time has not been set.
const EARLIEST_UNIX_MS: i64 = 1_798_761_600_000;

/// This node's clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub struct LocalClocks {
    pub unix_ms: i64,
    pub since_boot_ms: i64,
}

/// A member's times in Unix milliseconds, at the moment of the [`LocalClocks`] that go with them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockReport {
    pub wall_ms: i64,
    /// The time that the member has agreed on with others.
    pub agreed_ms: Option<i64>,
    /// True if the member goes by its wall clock, because it has found no other.
    pub is_trusted_alone: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AgreedTime {
    /// The node has not heard enough members yet.
    #[default]
    Waiting,
    /// The node goes by its own clock, because there was no other.
    Alone,
    /// The node goes by its own clock, because the clocks conflict and no member has an agreed time.
    Disputed,
    /// The node goes by the clock of a member that was `Alone`, although no second clock confirms it.
    Following {
        offset_from_boot_ms: i64,
    },
    Agreed {
        offset_from_boot_ms: i64,
    },
}

impl AgreedTime {
    /// Returns the Unix time in milliseconds, or `None` if it is unknown.
    pub fn unix_ms(self, local: LocalClocks) -> Option<i64> {
        match self {
            AgreedTime::Waiting => None,
            AgreedTime::Alone | AgreedTime::Disputed => Some(local.unix_ms).filter(is_set),
            AgreedTime::Following { offset_from_boot_ms } | AgreedTime::Agreed { offset_from_boot_ms } => {
                Some(local.since_boot_ms + offset_from_boot_ms)
            }
        }
    }

    pub fn report(self, local: LocalClocks) -> ClockReport {
        ClockReport {
            wall_ms: local.unix_ms,
            agreed_ms: self.unix_ms(local).filter(|_| matches!(self, AgreedTime::Agreed { .. })),
            is_trusted_alone: self == AgreedTime::Alone,
        }
    }

    /// Returns the state after a round in which `others` have answered. `may_wait` is true while a starting node
    /// expects more members.
    pub fn after_round(self, local: LocalClocks, others: &[ClockReport], may_wait: bool) -> AgreedTime {
        let agreed = |unix_ms: i64| AgreedTime::Agreed { offset_from_boot_ms: unix_ms - local.since_boot_ms };
        let clocks: Vec<i64> =
            others.iter().map(|it| it.wall_ms).chain([local.unix_ms]).filter(is_set).collect();
        let is_single = clocks.len() < 2;
        if let Some(time) = median(clocks).filter(|_| !is_single) {
            return agreed(time);
        } else if matches!(self, AgreedTime::Agreed { .. }) {
            return self;
        }
        if let Some(time) = others.iter().filter_map(|it| it.agreed_ms).find(is_set) {
            return agreed(time);
        }
        // Two nodes that go by their own clocks must not swap them.
        let is_following = matches!(self, AgreedTime::Following { .. });
        let may_follow = is_following || self.unix_ms(local).is_none();
        match others.iter().filter(|it| it.is_trusted_alone && may_follow).map(|it| it.wall_ms).find(is_set) {
            Some(time) => AgreedTime::Following { offset_from_boot_ms: time - local.since_boot_ms },
            None if is_following => self,
            None if self == AgreedTime::Waiting && may_wait => self,
            None if is_single || self == AgreedTime::Alone => AgreedTime::Alone,
            None => AgreedTime::Disputed,
        }
    }
}

fn is_set(unix_ms: &i64) -> bool {
    *unix_ms >= EARLIEST_UNIX_MS
}

/// Returns the middle clock, or the mean of the middle two unless they conflict.
fn median(mut clocks: Vec<i64>) -> Option<i64> {
    clocks.sort_unstable();
    let (low, high) = (clocks[clocks.len().checked_sub(1)? / 2], clocks[clocks.len() / 2]);
    (high - low < CLOCK_TOLERANCE_MS).then(|| low.midpoint(high))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = EARLIEST_UNIX_MS + 1_000_000_000;
    const HOUR: i64 = 3_600_000;

    fn clocks(error_ms: i64) -> LocalClocks {
        LocalClocks { unix_ms: NOW + error_ms, since_boot_ms: 5_000 }
    }

    fn starting(error_ms: i64) -> ClockReport {
        AgreedTime::Waiting.report(clocks(error_ms))
    }

    fn error_after(
        state: AgreedTime,
        own_error_ms: i64,
        others: &[ClockReport],
        may_wait: bool,
    ) -> Option<i64> {
        let local = clocks(own_error_ms);
        state.after_round(local, others, may_wait).unix_ms(local).map(|it| it - NOW)
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        for wrong in [3 * HOUR, -3 * HOUR, -NOW] {
            assert_eq!(error_after(AgreedTime::Waiting, wrong, &[starting(0), starting(0)], true), Some(0));
            assert_eq!(error_after(AgreedTime::Waiting, 0, &[starting(wrong), starting(0)], true), Some(0));
            let three = [starting(wrong), starting(0), starting(0)];
            assert_eq!(error_after(AgreedTime::Waiting, 0, &three, true), Some(0));
        }
        assert_eq!(error_after(AgreedTime::Waiting, 0, &[starting(40_000)], true), Some(20_000));
    }

    /// Fails if a node that has agreed on the time follows a wall clock that is set wrongly afterwards.
    #[test]
    fn offset_survives_conflict_and_isolation() {
        let state = AgreedTime::Waiting.after_round(clocks(0), &[starting(0)], true);
        assert_eq!(error_after(state, HOUR, &[], false), Some(0));
        assert_eq!(error_after(state, HOUR, &[starting(0)], false), Some(0));
        assert_eq!(error_after(state, 0, &[AgreedTime::Alone.report(clocks(HOUR))], false), Some(0));
        assert_eq!(error_after(state, HOUR, &[starting(HOUR)], false), Some(HOUR), "both were corrected");
    }

    #[test]
    fn rebooted_node_adopts_its_peers_time() {
        let agreed = AgreedTime::Waiting.after_round(clocks(0), &[starting(0)], true);
        for wrong in [HOUR, -NOW] {
            for peer in [agreed, AgreedTime::Alone] {
                assert_eq!(error_after(AgreedTime::Waiting, wrong, &[peer.report(clocks(0))], true), Some(0));
            }
            assert_eq!(error_after(AgreedTime::Alone, wrong, &[agreed.report(clocks(0))], false), Some(0));
        }
    }

    #[test]
    fn lone_node_waits_and_then_follows_its_clock() {
        assert_eq!(error_after(AgreedTime::Waiting, HOUR, &[], true), None);
        assert_eq!(error_after(AgreedTime::Waiting, HOUR, &[], false), Some(HOUR));
        assert_eq!(error_after(AgreedTime::Waiting, -NOW, &[], false), None);
        let alone = AgreedTime::Waiting.after_round(clocks(HOUR), &[], false);
        assert_eq!(alone.unix_ms(clocks(0)), Some(NOW), "NTP has corrected the clock");
    }

    /// Fails if a single clock comes back to its node as an agreed time, and so outlasts its correction.
    #[test]
    fn followed_clock_is_not_agreed() {
        let follower =
            AgreedTime::Waiting.after_round(clocks(0), &[AgreedTime::Alone.report(clocks(HOUR))], true);
        assert_eq!(error_after(follower, 0, &[], false), Some(HOUR));
        let first = AgreedTime::Alone.after_round(clocks(HOUR), &[follower.report(clocks(0))], false);
        assert_eq!(first.unix_ms(clocks(0)), Some(NOW));
        assert_eq!(error_after(follower, 0, &[first.report(clocks(0))], false), Some(0));
    }

    /// Fails if a node with the right time adopts a wrong one, although nothing shows which is right.
    #[test]
    fn undecidable_conflict_spreads_no_clock() {
        let wrong = AgreedTime::Waiting.after_round(clocks(HOUR), &[starting(0)], false);
        assert_eq!(wrong, AgreedTime::Disputed);
        assert_eq!(error_after(AgreedTime::Waiting, 0, &[wrong.report(clocks(HOUR))], false), Some(0));
        assert_eq!(
            error_after(AgreedTime::Alone, 0, &[AgreedTime::Alone.report(clocks(HOUR))], false),
            Some(0)
        );
    }
}
