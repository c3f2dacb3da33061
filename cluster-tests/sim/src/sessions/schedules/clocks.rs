//! The members' clocks, of which one may be wrong, and the rounds in which the nodes compare them.

use super::ScheduleRun;
use super::timetable::START_UNIX_MS;
use tidegate_sync::agreed_time::{AgreedTime, ClockReport, LocalClocks, READING_TIMEOUT_MS};
use tidegate_test_support::SeededRng;

const COMPARISON_INTERVAL_MS: i64 = 2_000;
const WAITING_INTERVAL_MS: i64 = 250;
const STARTUP_WAIT_MS: i64 = 10_000;

#[derive(Default)]
struct MemberClock {
    wall_error_ms: i64,
    /// Adds to the error from `error_set_at`.
    drift_per_mille: i64,
    error_set_at: i64,
    started_at: i64,
    uptime_at_start_ms: i64,
    /// The time from which the member's connections are up.
    answers_from: i64,
    next_round_at: i64,
    has_compared: bool,
    state: AgreedTime,
    /// True once the member could compare all three clocks, or learn the time from a member that could.
    is_informed: bool,
}

impl MemberClock {
    fn read(&self, now: i64) -> LocalClocks {
        let error_ms: i64 = self.wall_error_ms + (now - self.error_set_at) * self.drift_per_mille / 1_000;
        LocalClocks {
            unix_ms: START_UNIX_MS + now + error_ms,
            since_boot_ms: self.uptime_at_start_ms + now - self.started_at,
        }
    }
}

pub(super) struct Clocks {
    members: Vec<MemberClock>,
    /// The only member whose clock is ever wrong. Two members could not outvote it.
    faulty: Option<usize>,
}

impl Clocks {
    pub(super) fn random(members: usize, rng: &mut SeededRng) -> Self {
        let faulty: Option<usize> =
            (members > 2 && rng.chance_per_mille(600)).then(|| rng.range(0, 3) as usize);
        let clock =
            |_| MemberClock { wall_error_ms: rng.range(0, 200) as i64 - 100, ..MemberClock::default() };
        let mut clocks = Clocks { members: (0..members).map(clock).collect(), faulty };
        if rng.chance_per_mille(600) {
            clocks.set_faulty_clock(0, rng);
        }
        clocks
    }

    /// Gives the faulty clock another error, or corrects it. Returns a description, if there is such a clock.
    pub(super) fn set_faulty_clock(&mut self, now: i64, rng: &mut SeededRng) -> Option<String> {
        let clock: &mut MemberClock = &mut self.members[self.faulty?];
        let sign: i64 = if rng.chance_per_mille(500) { 1 } else { -1 };
        (clock.wall_error_ms, clock.drift_per_mille) = match rng.range(0, 10) {
            0 => (0, 0),
            1 => (-START_UNIX_MS, 0),
            2 => (0, sign * rng.range(50, 500) as i64),
            3..6 => (sign * 7_200_000, 0),
            _ => (sign * rng.range(2_000, 70_000) as i64, 0),
        };
        clock.error_set_at = now;
        let (error, drift) = (clock.wall_error_ms, clock.drift_per_mille);
        Some(format!(
            "the clock of member {} is {error} ms off, and drifts by {drift} in 1000",
            self.faulty? + 1
        ))
    }

    pub(super) fn restart(&mut self, member: usize, now: i64, rng: &mut SeededRng) {
        let clock: &mut MemberClock = &mut self.members[member];
        let answers_from: i64 = now + rng.range(0, 600) as i64;
        *clock = MemberClock {
            started_at: now,
            uptime_at_start_ms: rng.range(5_000, 100_000) as i64,
            answers_from,
            next_round_at: now,
            has_compared: false,
            state: AgreedTime::Waiting,
            is_informed: false,
            ..*clock
        };
    }

    /// Returns the time by which the member judges rules, since the start of the run.
    pub(super) fn time(&self, member: usize, now: i64) -> Option<i64> {
        let clock: &MemberClock = &self.members[member];
        Some(clock.state.unix_ms(clock.read(now))? - START_UNIX_MS)
    }

    pub(super) fn has_compared(&self, member: usize) -> bool {
        self.members[member].has_compared
    }

    pub(super) fn has_faulty_member(&self) -> bool {
        self.faulty.is_some()
    }

    pub(super) fn must_be_right(&self, member: usize, now: i64) -> bool {
        self.members[member].is_informed || self.faulty.is_none() && self.time(member, now).is_some()
    }
}

impl ScheduleRun<'_> {
    pub(super) fn compare_clocks(&mut self) {
        for node in 0..self.site.nodes {
            if self.site.is_running[node] && self.clocks.members[node].next_round_at <= self.now {
                self.run_round(node);
            }
        }
    }

    fn run_round(&mut self, node: usize) {
        let (now, clocks, rng) = (self.now, &mut self.clocks.members, &mut self.world.rng);
        let local: LocalClocks = clocks[node].read(now);
        let is_connected = |it: usize| clocks[it].answers_from <= now;
        let answers = |it: &usize| {
            *it != node && self.site.reaches(node, *it) && is_connected(*it) && is_connected(node)
        };
        let others: Vec<usize> = (0..self.site.members).filter(answers).collect();
        let read = |other: &usize| {
            let round_trip_ms: u64 = if rng.chance_per_mille(50) {
                rng.range(10, READING_TIMEOUT_MS as u64)
            } else {
                rng.range(1, 10)
            };
            let other: &MemberClock = &clocks[*other];
            let report: ClockReport =
                other.state.report(other.read(now - rng.range(0, round_trip_ms) as i64));
            report.after_round_trip(local.since_boot_ms - round_trip_ms as i64, local.since_boot_ms, local)
        };
        let reports: Vec<ClockReport> = others.iter().filter_map(read).collect();
        let is_informed: bool = others.len() == 2 || others.iter().any(|it| clocks[*it].is_informed);
        let clock: &mut MemberClock = &mut clocks[node];
        let may_wait: bool = others.len() + 1 < self.site.members && now - clock.started_at < STARTUP_WAIT_MS;
        let before: Option<i64> = clock.state.unix_ms(local);
        clock.state = clock.state.after_round(local, &reports, may_wait);
        if !std::mem::replace(&mut clock.has_compared, true) {
            clock.state = clock.state.without_pause();
        }
        clock.is_informed |= is_informed;
        let is_waiting: bool = clock.state == AgreedTime::Waiting;
        clock.next_round_at = now + if is_waiting { WAITING_INTERVAL_MS } else { COMPARISON_INTERVAL_MS };
        let (state, is_informed) = (clock.state, clock.is_informed);
        if let Some(index) = others.iter().position(|it| Some(*it) == self.site.witness()) {
            let witness: &mut MemberClock = &mut clocks[others[index]];
            if let Some(correction) = state.correction_for(local, reports[index]) {
                witness.state = witness.state.after_correction(witness.read(now), correction);
            }
            witness.is_informed |= is_informed;
        }
        if state.unix_ms(local).map(|it| it / 1_000) != before.map(|it| it / 1_000) {
            let time: Option<i64> = self.clocks.time(node, now);
            self.world.log(None, || {
                format!("node {} reads {others:?} and takes the time {time:?}: {state:?}", node + 1)
            });
        }
    }
}
