//! The time by which a node judges scheduled rules (`docs/operating/schedules.md#clocks`).
//!
//! Raft cannot decide it, because windows must close without a quorum. Each node compares the members' wall clocks by
//! itself, and keeps the result as an offset from the time since boot, which no one can set. When a clock is missing,
//! that time votes in its place. A witness may send no requests, so the nodes hand it their time, and it keeps the time
//! for a node that restarts.

use tidegate_dataplane::injected_bug::{InjectedBug, is_injected};

/// Clocks that differ by this much conflict.
const CLOCK_TOLERANCE_MS: i64 = 60_000;
/// A clock that is off by this much is wrong. No time is near to two clocks that differ by this much.
pub const WRONG_CLOCK_MS: i64 = 5_000;
/// A clock that is this near to the agreed time still shows it.
const NEAR_CLOCK_MS: i64 = 2_000;
/// How far a single peer can take a node ahead of its own clock. The mean of two clocks is at most this far from each.
const LEAD_MAX_MS: i64 = CLOCK_TOLERANCE_MS / 2;
/// The longest round trip of a usable reading.
pub const READING_TIMEOUT_MS: i64 = 800;
const READING_ERROR_MAX_MS: i64 = READING_TIMEOUT_MS / 2;
/// The start of 2027, the year of this release. A clock that shows an earlier time has not been set.
const EARLIEST_UNIX_MS: i64 = 1_798_761_600_000;

/// This member's clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub struct LocalClocks {
    pub unix_ms: i64,
    pub since_boot_ms: i64,
}

/// A member's times in Unix milliseconds, at the moment of the [`LocalClocks`] that go with them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockReport {
    pub wall_ms: i64,
    /// The time that the member has agreed on with others, without any pause.
    pub agreed_ms: Option<i64>,
    /// True if the member goes by its wall clock, because it has found no other.
    pub is_trusted_alone: bool,
    /// See [`AgreedTime::is_verified`].
    pub is_verified: bool,
}

impl ClockReport {
    /// Advances an answer to the moment of `local`. The other arguments are this node's times since boot. Returns
    /// `None` if the answer took too long, as it does when this node is frozen meanwhile.
    pub fn after_round_trip(
        self,
        sent_at_ms: i64,
        received_at_ms: i64,
        local: LocalClocks,
    ) -> Option<ClockReport> {
        let age_ms = local.since_boot_ms - sent_at_ms.midpoint(received_at_ms);
        let advance = |unix_ms: i64| unix_ms.saturating_add(age_ms);
        let report =
            ClockReport { wall_ms: advance(self.wall_ms), agreed_ms: self.agreed_ms.map(advance), ..self };
        (received_at_ms - sent_at_ms <= READING_TIMEOUT_MS).then_some(report)
    }

    fn known_time(&self) -> Option<KnownTime> {
        self.agreed_ms.filter(is_set).map(|unix_ms| KnownTime { is_verified: self.is_verified, unix_ms })
    }
}

/// Tells a witness the agreed time. It refers to the witness's own clock, so that a delay does not falsify it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockCorrection {
    /// What the witness's wall clock showed at the time `agreed_ms`.
    pub wall_ms: i64,
    pub agreed_ms: i64,
    pub is_verified: bool,
}

/// An agreed time. The greater of two is the better one: a verified time, and otherwise the later time, because a
/// machine that was paused falls behind, and because catching up repeats no edge.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KnownTime {
    is_verified: bool,
    unix_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AgreedTime {
    /// The node has not heard enough members yet, or the witness has not been told the time.
    #[default]
    Waiting,
    /// The node goes by its own clock, because there was no other.
    Alone,
    /// The node goes by its own clock, because the clocks conflict and no member has an agreed time.
    Disputed,
    /// The node goes by another member's clock, although no second clock confirms it.
    Following { offset_from_boot_ms: i64 },
    Agreed {
        offset_from_boot_ms: i64,
        /// The Unix time at which the node pauses after a small step back, so that no edge repeats.
        not_before_ms: i64,
        is_verified: bool,
    },
}

impl AgreedTime {
    /// Returns the Unix time in milliseconds, or `None` if it is unknown.
    pub fn unix_ms(self, local: LocalClocks) -> Option<i64> {
        match self {
            AgreedTime::Waiting => None,
            AgreedTime::Alone | AgreedTime::Disputed => Some(local.unix_ms).filter(is_set),
            AgreedTime::Following { offset_from_boot_ms } => Some(local.since_boot_ms + offset_from_boot_ms),
            AgreedTime::Agreed { offset_from_boot_ms, not_before_ms, .. } => {
                Some(not_before_ms.max(local.since_boot_ms + offset_from_boot_ms))
            }
        }
    }

    /// Returns true if the member has compared three clocks, or has learnt the time from a member that has.
    pub fn is_verified(self) -> bool {
        matches!(self, AgreedTime::Agreed { is_verified: true, .. })
    }

    pub fn report(self, local: LocalClocks) -> ClockReport {
        ClockReport {
            wall_ms: local.unix_ms,
            agreed_ms: self.known_time(local).map(|it| it.unix_ms),
            is_trusted_alone: self == AgreedTime::Alone,
            is_verified: self.is_verified(),
        }
    }

    /// Returns a node's state after a round in which `others` have answered. `may_wait` is true while a starting node
    /// expects more members.
    pub fn after_round(self, local: LocalClocks, others: &[ClockReport], may_wait: bool) -> AgreedTime {
        let is_waiting = self == AgreedTime::Waiting && may_wait;
        let mut clocks: Vec<i64> =
            others.iter().map(|it| it.wall_ms).chain([local.unix_ms]).filter(is_set).collect();
        clocks.sort_unstable();
        let middle: Option<MiddleClocks> = MiddleClocks::of(&clocks).filter(|_| !others.is_empty());
        let has_compared_three = others.len() >= 2 && middle.is_some_and(|it| !it.conflict());
        let is_averaged =
            is_injected(InjectedBug::TwoClocksAveraged) && middle.is_some_and(|it| !it.conflict());
        if let Some(known) = self.best_known_time(local, others).filter(|_| !is_averaged) {
            let unix_ms = middle.map_or(known.unix_ms, |it| it.adjust(known.unix_ms));
            let is_verified = known.is_verified || has_compared_three;
            let unix_ms = if is_verified { unix_ms } else { self.limit_lead(local, unix_ms) };
            return self.adopt(local, KnownTime { unix_ms, is_verified });
        }
        if let Some(middle) = middle.filter(|it| !it.conflict()) {
            let unix_ms = middle.low.midpoint(middle.high);
            return self.adopt(local, KnownTime { unix_ms, is_verified: has_compared_three });
        }
        // Two nodes that go by their own clocks must not swap them.
        let is_following = matches!(self, AgreedTime::Following { .. });
        let may_follow = is_following || self.unix_ms(local).is_none();
        let is_single = clocks.len() < 2;
        let leaders = others.iter().filter(|it| may_follow && (it.is_trusted_alone || is_single));
        match leaders.map(|it| it.wall_ms).find(is_set) {
            Some(time) => AgreedTime::Following { offset_from_boot_ms: time - local.since_boot_ms },
            None if is_following || is_waiting => self,
            None if is_single || self == AgreedTime::Alone => AgreedTime::Alone,
            None => AgreedTime::Disputed,
        }
    }

    /// Ends a pause. A node that has judged no rule yet needs none, because it has no edge to repeat.
    pub fn without_pause(mut self) -> AgreedTime {
        if let AgreedTime::Agreed { not_before_ms, .. } = &mut self {
            *not_before_ms = EARLIEST_UNIX_MS;
        }
        self
    }

    /// Returns what a node must tell a witness after a round, or `None` if the witness already has the node's time.
    pub fn correction_for(self, local: LocalClocks, witness: ClockReport) -> Option<ClockCorrection> {
        let KnownTime { is_verified, unix_ms } = self.known_time(local)?;
        // A witness that drifts is corrected before its time counts as later than the node's.
        let is_current = witness.known_time().is_some_and(|it| {
            it.is_verified == is_verified && is_within(it.unix_ms, unix_ms, READING_ERROR_MAX_MS / 2)
        });
        (!is_current).then_some(ClockCorrection { wall_ms: witness.wall_ms, agreed_ms: unix_ms, is_verified })
    }

    /// Returns a witness's state after a node's correction.
    pub fn after_correction(self, local: LocalClocks, correction: ClockCorrection) -> AgreedTime {
        // The clock may have been set since the node read it. The node tries again in its next round.
        if !is_within(local.unix_ms, correction.wall_ms, READING_TIMEOUT_MS) {
            return self;
        }
        let unix_ms = correction.agreed_ms.saturating_add(local.unix_ms - correction.wall_ms);
        let knows_better = self.known_time(local).is_some_and(|own| {
            own.is_verified && !correction.is_verified && is_within(own.unix_ms, unix_ms, CLOCK_TOLERANCE_MS)
        });
        match knows_better || is_injected(InjectedBug::WitnessForgetsTime) {
            true => self,
            false => self.adopt(local, KnownTime { unix_ms, is_verified: correction.is_verified }),
        }
    }

    fn known_time(self, local: LocalClocks) -> Option<KnownTime> {
        let AgreedTime::Agreed { offset_from_boot_ms, is_verified, .. } = self else { return None };
        Some(KnownTime { is_verified, unix_ms: local.since_boot_ms + offset_from_boot_ms })
    }

    /// Returns the best of the members' agreed times, except those that conflict with this node's.
    fn best_known_time(self, local: LocalClocks, others: &[ClockReport]) -> Option<KnownTime> {
        let times = others.iter().filter_map(ClockReport::known_time);
        let Some(own) = self.known_time(local) else { return times.max() };
        // Without this margin, two nodes would push each other ahead by the errors of their readings.
        let discount = |it: KnownTime| match it.is_verified == own.is_verified {
            true => KnownTime { unix_ms: it.unix_ms - READING_ERROR_MAX_MS, ..it },
            false => it,
        };
        times
            .filter(|it| is_within(it.unix_ms, own.unix_ms, CLOCK_TOLERANCE_MS))
            .map(discount)
            .chain([own])
            .max()
    }

    /// Keeps a peer whose clock runs fast from taking the time ever further, because its time since boot gains too. The
    /// limit stops only a time that creeps up to it, so that a node can catch up after a pause, or outlast a step of its clock.
    fn limit_lead(self, local: LocalClocks, unix_ms: i64) -> i64 {
        let limit_ms = local.unix_ms + LEAD_MAX_MS;
        let near_limit = limit_ms - WRONG_CLOCK_MS..limit_ms + READING_ERROR_MAX_MS;
        if self.known_time(local).is_some_and(|own| near_limit.contains(&own.unix_ms)) {
            unix_ms.min(limit_ms)
        } else {
            unix_ms
        }
    }

    fn adopt(self, local: LocalClocks, time: KnownTime) -> AgreedTime {
        let reached = self.unix_ms(local).filter(|it| is_within(*it, time.unix_ms, CLOCK_TOLERANCE_MS));
        AgreedTime::Agreed {
            offset_from_boot_ms: time.unix_ms - local.since_boot_ms,
            not_before_ms: reached.unwrap_or(time.unix_ms),
            is_verified: time.is_verified,
        }
    }
}

/// The two clocks in the middle of a round. With an odd number of clocks, both are the median.
#[derive(Clone, Copy)]
struct MiddleClocks {
    low: i64,
    high: i64,
}

impl MiddleClocks {
    /// Takes the clocks that are set, in ascending order, of a round with at least two members.
    fn of(clocks: &[i64]) -> Option<MiddleClocks> {
        match *clocks {
            [] => None,
            // The other clocks are not set, so they conflict with this one.
            [high] => Some(MiddleClocks { low: 0, high }),
            _ => Some(MiddleClocks { low: clocks[(clocks.len() - 1) / 2], high: clocks[clocks.len() / 2] }),
        }
    }

    fn differ(self) -> bool {
        self.high - self.low >= WRONG_CLOCK_MS
    }

    fn conflict(self) -> bool {
        self.high - self.low >= CLOCK_TOLERANCE_MS
    }

    /// Returns the time that follows from these clocks and an agreed time. Taking the nearer clock in all cases would
    /// let a clock that drifts away slowly take the time with it.
    fn adjust(self, agreed_ms: i64) -> i64 {
        match [self.low, self.high].into_iter().find(|it| is_within(*it, agreed_ms, NEAR_CLOCK_MS)) {
            // The other clock is the wrong one, so this one corrects the drift of the time since boot.
            Some(clock) if self.differ() => clock,
            _ if self.conflict() => agreed_ms,
            _ => agreed_ms.clamp(self.low, self.high),
        }
    }
}

fn is_set(unix_ms: &i64) -> bool {
    *unix_ms >= EARLIEST_UNIX_MS
}

fn is_within(a_ms: i64, b_ms: i64, limit_ms: i64) -> bool {
    a_ms.abs_diff(b_ms) < limit_ms.unsigned_abs()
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

    /// Returns the clocks of a member whose wall clock is off by `error_ms`, at `elapsed_ms` after [`clocks`].
    fn later(elapsed_ms: i64, error_ms: i64) -> LocalClocks {
        LocalClocks { unix_ms: NOW + elapsed_ms + error_ms, since_boot_ms: 5_000 + elapsed_ms }
    }

    fn agreed(error_ms: i64, is_verified: bool) -> AgreedTime {
        AgreedTime::Waiting.adopt(clocks(0), KnownTime { unix_ms: NOW + error_ms, is_verified })
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        for wrong in [3 * HOUR, -3 * HOUR, -NOW] {
            assert_eq!(error_after(AgreedTime::Waiting, wrong, &[starting(0), starting(0)], true), Some(0));
            assert_eq!(error_after(AgreedTime::Waiting, 0, &[starting(wrong), starting(0)], true), Some(0));
            let three = [starting(wrong), starting(0), starting(0)];
            assert_eq!(error_after(AgreedTime::Waiting, 0, &three, true), Some(0));
        }
        assert_eq!(error_after(AgreedTime::Waiting, 0, &[starting(40_000)], false), Some(20_000));
    }

    /// Fails if timed rules stay closed while a node waits for a member that is down.
    #[test]
    fn starting_node_awaits_no_third_clock() {
        for other in [starting(40_000), AgreedTime::Alone.report(clocks(40_000))] {
            assert_eq!(error_after(AgreedTime::Waiting, 0, &[other], true), Some(20_000));
        }
        assert_eq!(error_after(AgreedTime::Waiting, 0, &[starting(400)], true), Some(200));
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

    const WRONG_CLOCKS: [i64; 9] = [3_000, -3_000, 50_000, -50_000, 60_000, -60_000, HOUR, -2 * HOUR, -NOW];

    /// Fails if a node changes to the mean of two clocks when the third member fails.
    #[test]
    fn agreed_time_replaces_a_missing_clock() {
        for wrong in WRONG_CLOCKS {
            let state = AgreedTime::Waiting.after_round(clocks(0), &[starting(wrong), starting(0)], true);
            assert!(state.is_verified());
            for (own, other) in [(0, wrong), (wrong, 0)] {
                assert_eq!(state.after_round(clocks(own), &[starting(other)], false), state, "{own} {other}");
            }
        }
    }

    /// Fails if a node that restarts beside the witness alone goes by the wrong one of their clocks.
    #[test]
    fn witness_keeps_the_time_for_a_restarted_node() {
        for (own, other) in WRONG_CLOCKS.into_iter().flat_map(|it| [(0, it), (it, 0)]) {
            let correction = agreed(0, true).correction_for(clocks(0), starting(other)).unwrap();
            let witness = AgreedTime::Waiting.after_correction(later(300, other), correction);
            let report = witness.report(clocks(other));
            assert_eq!(agreed(0, true).correction_for(clocks(0), report), None);
            assert_eq!(AgreedTime::Waiting.after_round(clocks(own), &[report], true), agreed(0, true));
        }
    }

    #[test]
    fn witness_ignores_outdated_corrections() {
        let correction = agreed(-25_000, false).correction_for(clocks(0), starting(0)).unwrap();
        for local in [later(30_000, 0), clocks(-HOUR)] {
            assert_eq!(AgreedTime::Waiting.after_correction(local, correction), AgreedTime::Waiting);
        }
        assert_eq!(agreed(0, true).after_correction(clocks(0), correction), agreed(0, true));
        assert_eq!(AgreedTime::Alone.correction_for(clocks(0), starting(0)), None);
    }

    /// A paused machine's time since boot stops together with its wall clock.
    #[test]
    fn paused_witness_is_corrected() {
        for (pause, is_verified) in [(40_000, true), (HOUR, true), (HOUR, false)] {
            let witness = agreed(-pause, true);
            let report = witness.report(clocks(-pause));
            let node = agreed(0, is_verified).after_round(clocks(0), &[report], false);
            assert_eq!(node, agreed(0, is_verified));
            let correction = node.correction_for(clocks(0), report).unwrap();
            assert_eq!(witness.after_correction(clocks(-pause), correction).unix_ms(clocks(0)), Some(NOW));
        }
    }

    #[test]
    fn verified_time_overrules_a_mean() {
        for wrong in [50_000, -50_000] {
            let (mean, verified) = (agreed(wrong / 2, false), agreed(0, true));
            assert_eq!(verified.after_round(clocks(0), &[mean.report(clocks(wrong))], false), verified);
            let report =
                mean.after_round(clocks(wrong), &[verified.report(clocks(0))], false).report(clocks(0));
            assert_eq!((report.agreed_ms, report.is_verified), (Some(NOW), true));
        }
    }

    /// Fails if a small correction repeats an edge.
    #[test]
    fn time_pauses_instead_of_stepping_back() {
        let mut state = agreed(20_000, false);
        for elapsed in (0..30_000).step_by(2_000) {
            let local = later(elapsed, 0);
            state = state.after_round(local, &[AgreedTime::Waiting.report(local)], false);
            assert_eq!(state.unix_ms(local), Some(NOW + elapsed.max(20_000)));
        }
        assert_eq!(error_after(agreed(HOUR, true), 0, &[starting(0)], false), Some(0));
    }

    #[test]
    fn unused_clock_causes_no_pause() {
        let state = AgreedTime::Alone.after_round(clocks(50_000), &[starting(0), starting(0)], false);
        assert_eq!(state.unix_ms(clocks(50_000)), Some(NOW + 50_000));
        assert_eq!(state.without_pause().unix_ms(clocks(50_000)), Some(NOW));
    }

    /// Runs a pair whose readings are all `bias_ms` too late, and returns the errors of its times.
    fn run_pair(mut pair: [AgreedTime; 2], bias_ms: i64, clock_errors: impl Fn(i64) -> [i64; 2]) -> [i64; 2] {
        const ROUNDS: i64 = 1_000;
        for round in 0..=ROUNDS {
            let (elapsed, errors) = (round * 2_000, clock_errors(round));
            for (own, other) in [(0, 1), (1, 0)] {
                let report = pair[other].report(later(elapsed + bias_ms, errors[other]));
                pair[own] = pair[own].after_round(later(elapsed, errors[own]), &[report], false);
            }
        }
        pair.map(|it| it.unix_ms(later(ROUNDS * 2_000, 0)).unwrap() - NOW - ROUNDS * 2_000)
    }

    #[test]
    fn pair_converges_and_follows_a_correction() {
        assert_eq!(run_pair([AgreedTime::Waiting; 2], 0, |_| [0, 40_000]), [20_000; 2]);
        let apart = [agreed(10_000, false), agreed(30_000, false)];
        assert_eq!(run_pair(apart, 0, |_| [0, 40_000]), [30_000 - READING_ERROR_MAX_MS, 30_000]);
        for step in [10_000, -10_000, HOUR, -HOUR] {
            let errors = |round: i64| [10, 20].map(|at| if round < at { 0 } else { step });
            assert_eq!(run_pair([agreed(0, true); 2], 0, errors), [step; 2]);
        }
    }

    /// Fails if the time follows the nearer clock, or if the errors of readings add up.
    #[test]
    fn slow_errors_do_not_add_up() {
        for rate in [50, -50] {
            assert_eq!(run_pair([agreed(rate, true); 2], 0, |round| [0, (round + 1) * rate]), [0; 2]);
        }
        assert_eq!(run_pair([agreed(0, true); 2], READING_ERROR_MAX_MS, |_| [-1_000, 3_000]), [0; 2]);
    }

    /// A fast crystal also advances the time since boot. Fails if it takes the other node's time along without limit.
    #[test]
    fn fast_peer_moves_the_time_by_half_a_minute_at_most() {
        let mut pair = [agreed(0, false); 2];
        for round in 0..1_000 {
            let locals = [later(round * 2_000, 0), later(round * 2_100, 0)];
            for (own, other) in [(0, 1), (1, 0)] {
                pair[own] = pair[own].after_round(locals[own], &[pair[other].report(locals[other])], false);
            }
            let error_ms = pair[0].unix_ms(locals[0]).unwrap() - locals[0].unix_ms;
            assert!(error_ms.abs() <= 30_000, "{error_ms} ms in round {round}");
        }
    }

    #[test]
    fn paused_node_catches_up_with_its_only_peer() {
        let (local, peer) = (clocks(-45_000), agreed(0, false).report(clocks(0)));
        let time = agreed(-45_000, false).after_round(local, &[peer], false).unix_ms(local);
        assert_eq!(time, Some(NOW));
    }

    #[test]
    fn right_clock_corrects_drift_beside_a_wrong_one() {
        for wrong in [-50_000, HOUR, -NOW] {
            assert_eq!(error_after(agreed(-1_000, true), wrong, &[starting(0)], false), Some(0));
        }
        assert_eq!(error_after(agreed(-1_000, true), 0, &[], false), Some(-1_000));
    }

    #[test]
    fn node_without_a_clock_follows_the_only_one() {
        let state = AgreedTime::Waiting.after_round(clocks(-NOW), &[starting(0)], true);
        assert_eq!((state.unix_ms(clocks(-NOW)), state.report(clocks(-NOW)).agreed_ms), (Some(NOW), None));
    }

    #[test]
    fn slow_reading_is_discarded() {
        let report = agreed(0, true).report(clocks(0));
        let advanced = report.after_round_trip(4_900, 5_100, later(700, 0));
        assert_eq!(advanced, Some(agreed(0, true).report(later(700, 0))));
        assert_eq!(report.after_round_trip(4_900, 35_000, later(30_000, 0)), None);
    }
}
