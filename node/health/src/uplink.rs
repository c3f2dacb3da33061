//! Decides from probe results whether an uplink works, and selects the uplinks for new flows.
//!
//! Time is counted in ticks that the daemon has run, so that a stalled node does not blame its providers.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

pub const TICK_MS: u64 = 250;
pub const TICKS_PER_S: u32 = 4;
/// An uplink is down after this many ticks without an answer. Ten rounds of probes fit into this time.
const SILENT_TICKS_MAX: u32 = 14;
/// Latency and loss cover this many rounds.
const ROUNDS_KEPT: usize = 60;
/// An uplink is lossy once it has lost a third of those rounds, and until it loses at most a tenth.
const LOSSY_FROM_LOST_ROUNDS: usize = ROUNDS_KEPT / 3;
const LOSSY_UNTIL_PERCENT: usize = 10;
/// An assumed health outlasts its source by this time, which covers a failover and the first probes after it.
const ASSUMED_TICKS_MAX: u32 = 10 * TICKS_PER_S;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UplinkHealth {
    Up,
    /// The uplink works, but with sustained heavy loss.
    Lossy,
    /// The uplink has failed, and answers again. It returns after its hold time.
    Recovering,
    Silent,
    /// The uplink has no address yet, or its service is not running on this node. This is not a failure.
    Stopped,
    /// The interface is down, or the kernel has refused the route.
    Unusable,
    /// The node cannot probe, or has no result yet. The uplink is used as if it were up.
    #[serde(other)]
    Unknown,
}

impl UplinkHealth {
    pub fn is_down(self) -> bool {
        matches!(self, Self::Recovering | Self::Silent | Self::Unusable)
    }

    /// Returns true if probes have shown this, so that it probably holds for the other nodes too.
    pub fn is_probe_result(self) -> bool {
        matches!(self, Self::Up | Self::Lossy | Self::Recovering | Self::Silent)
    }

    pub(crate) fn rank(self) -> u8 {
        match self {
            Self::Up | Self::Unknown => 0,
            Self::Lossy => 1,
            Self::Recovering => 2,
            Self::Silent => 3,
            Self::Stopped => 4,
            Self::Unusable => 5,
        }
    }
}

/// Returns true if `uplink` should carry new flows. `all` has the health and priority of each uplink in its address
/// family. If all are silent, the priorities decide, because the targets may be at fault.
pub fn is_selected(uplink: (UplinkHealth, u8), mut all: impl Iterator<Item = (UplinkHealth, u8)>) -> bool {
    let order = |(health, priority): (UplinkHealth, u8)| (health.rank(), priority);
    uplink.0 != UplinkHealth::Unusable && all.all(|other| order(uplink) <= order(other))
}

/// Returns true if the uplink's `table` should have its route. This is [`is_selected`] without the priorities.
pub fn is_healthiest(uplink: UplinkHealth, all: impl Iterator<Item = UplinkHealth>) -> bool {
    is_selected((uplink, 0), all.map(|health| (health, 0)))
}

/// One probe to each target.
struct Round {
    sequence: u16,
    sent_at_us: u64,
    /// One bit for each target.
    answered_targets: u8,
    first_rtt_us: Option<u64>,
}

/// The probe history of one uplink in one address family.
pub struct UplinkMonitor {
    health: UplinkHealth,
    is_lossy: bool,
    /// True if the uplink has fallen silent again during its hold time, and has not been up since.
    is_flapping: bool,
    /// What counts for the routes while the health is unknown, and for how many more ticks.
    assumed: Option<(UplinkHealth, u32)>,
    silent_ticks: u32,
    recovering_ticks: u32,
    ticks_since_round: u32,
    rounds: VecDeque<Round>,
}

impl UplinkMonitor {
    pub fn new(health: UplinkHealth) -> UplinkMonitor {
        UplinkMonitor {
            health,
            is_lossy: false,
            is_flapping: false,
            assumed: None,
            silent_ticks: 0,
            recovering_ticks: 0,
            ticks_since_round: TICKS_PER_S,
            rounds: VecDeque::new(),
        }
    }

    pub fn health(&self) -> UplinkHealth {
        if self.health == UplinkHealth::Up && self.is_lossy { UplinkHealth::Lossy } else { self.health }
    }

    /// Returns the health by which the node routes.
    pub fn effective_health(&self) -> UplinkHealth {
        self.assumed.filter(|_| self.health == UplinkHealth::Unknown).map_or(self.health(), |(it, _)| it)
    }

    /// Returns true if the uplink's sessions cannot count on it. They can from its first reply after a single outage.
    pub fn has_failed(&self) -> bool {
        match self.effective_health() {
            UplinkHealth::Recovering => self.is_flapping,
            health => health.is_down(),
        }
    }

    /// Advances by one tick in which the uplink cannot be probed. If that leaves its `health` unknown, the node routes
    /// by the result `on_peers`, so that it neither uses nor takes over with a dead line.
    pub fn tick_without_probe(&mut self, health: UplinkHealth, on_peers: Option<UplinkHealth>) {
        let assumed = on_peers
            .or(Some(self.health()).filter(|it| it.is_probe_result()))
            .map(|it| (it, ASSUMED_TICKS_MAX))
            .or_else(|| self.assumed.and_then(|(it, ticks)| Some((it, ticks.checked_sub(1)?))))
            .filter(|_| health == UplinkHealth::Unknown);
        let is_lossy: bool = matches!(assumed, Some((UplinkHealth::Lossy, _)));
        *self = UplinkMonitor { assumed, is_lossy, ..UplinkMonitor::new(health) };
    }

    /// Advances by one tick in which the uplink can be probed. Returns a sequence number if a round is due: once
    /// per second, and at every tick while an answer is overdue.
    pub fn tick(&mut self, now_us: u64) -> Option<u16> {
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        self.ticks_since_round += 1;
        if self.health == UplinkHealth::Stopped {
            self.health = UplinkHealth::Unknown;
        }
        self.is_flapping &= self.health.is_down();
        if self.silent_ticks >= SILENT_TICKS_MAX || self.health == UplinkHealth::Unusable {
            self.is_flapping |= self.health == UplinkHealth::Recovering;
            self.health = UplinkHealth::Silent;
        }
        self.recovering_ticks =
            if self.health == UplinkHealth::Recovering { self.recovering_ticks + 1 } else { 0 };
        if self.ticks_since_round < TICKS_PER_S
            && !(TICKS_PER_S..SILENT_TICKS_MAX).contains(&self.silent_ticks)
        {
            return None;
        }
        self.ticks_since_round = 0;
        let sequence = self.rounds.front().map_or(0, |round| round.sequence.wrapping_add(1));
        self.rounds.push_front(Round {
            sequence,
            sent_at_us: now_us,
            answered_targets: 0,
            first_rtt_us: None,
        });
        self.rounds.truncate(ROUNDS_KEPT);
        Some(sequence)
    }

    /// Records an echo reply. A late reply counts too, because a congested uplink still works.
    pub fn record_reply(&mut self, sequence: u16, target: usize, hold_s: u32, now_us: u64) {
        let Some(index) = self.rounds.iter().position(|round| round.sequence == sequence) else { return };
        let round: &mut Round = &mut self.rounds[index];
        round.answered_targets |= 1 << target;
        round.first_rtt_us.get_or_insert(now_us.saturating_sub(round.sent_at_us));
        if self.health == UplinkHealth::Silent {
            // An outage is not loss, or it would delay the failback. The first reply may be to an older probe that
            // has waited for ARP.
            let unanswered =
                self.rounds.iter().skip(index + 1).take_while(|it| it.first_rtt_us.is_none()).count();
            self.rounds.drain(index + 1..index + 1 + unanswered);
        }
        self.record_answer(hold_s);
    }

    /// Decides after a reply whether the uplink is lossy. A gateway may limit its replies, so only targets can show that.
    pub fn update_is_lossy(&mut self, has_targets: bool, now_us: u64) {
        let (lost, finished) = self.lost_and_finished_rounds(now_us);
        let is_clean: bool = finished >= ROUNDS_KEPT / 2 && 100 * lost <= LOSSY_UNTIL_PERCENT * finished;
        self.is_lossy = has_targets && (lost >= LOSSY_FROM_LOST_ROUNDS || self.is_lossy && !is_clean);
    }

    /// Records that the uplink works at this moment.
    pub fn record_answer(&mut self, hold_s: u32) {
        self.silent_ticks = 0;
        let must_wait = self.health.is_down() && self.recovering_ticks < hold_s * TICKS_PER_S;
        self.health = if must_wait { UplinkHealth::Recovering } else { UplinkHealth::Up };
    }

    /// Lets a recovering uplink return at once, because it carries the traffic. Otherwise, the uplinks that recover
    /// from a common outage would displace each other as their hold times end.
    pub fn end_hold(&mut self) {
        if self.health == UplinkHealth::Recovering {
            self.health = UplinkHealth::Up;
        }
    }

    /// Returns the median round-trip time, unless the uplink is silent.
    pub fn latency_us(&self) -> Option<u64> {
        let mut times: Vec<_> = self.rounds.iter().filter_map(|round| round.first_rtt_us).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied().filter(|_| self.health != UplinkHealth::Silent)
    }

    /// Returns the loss of the most reliable target, apart from rounds that may still be answered.
    pub fn loss_percent(&self, now_us: u64) -> Option<u8> {
        let (lost, finished) = self.lost_and_finished_rounds(now_us);
        (100 * lost).checked_div(finished).map(|percent| percent as u8)
    }

    fn lost_and_finished_rounds(&self, now_us: u64) -> (usize, usize) {
        let finished =
            self.rounds.iter().filter(|it| it.first_rtt_us.is_some() || now_us > it.sent_at_us + 2_000_000);
        let lost = |target| finished.clone().filter(|it| it.answered_targets >> target & 1 == 0).count();
        ((0..u8::BITS).map(lost).min().unwrap_or(0), finished.count())
    }
}

#[cfg(test)]
mod tests {
    use super::UplinkHealth::*;
    use super::*;

    /// Runs the monitor, and returns its health after each tick. Only the second target ever answers.
    fn run(
        monitor: &mut UplinkMonitor,
        seconds: u32,
        mut answers: impl FnMut() -> bool,
    ) -> Vec<UplinkHealth> {
        let step = |_| {
            if let Some(sequence) = monitor.tick(0).filter(|_| answers()) {
                monitor.record_reply(sequence, 1, 10, 700);
                monitor.update_is_lossy(true, u64::MAX);
            }
            monitor.health()
        };
        (0..seconds * TICKS_PER_S).map(step).collect()
    }

    #[test]
    fn fails_quickly_and_returns_after_the_hold_time() {
        let mut monitor = UplinkMonitor::new(Unknown);
        run(&mut monitor, 5, || true);
        assert_eq!(
            (monitor.health(), monitor.latency_us(), monitor.loss_percent(u64::MAX)),
            (Up, Some(700), Some(0))
        );
        for _ in 0..2 {
            assert_eq!(run(&mut monitor, 4, || false).pop(), Some(Silent));
            assert_eq!(run(&mut monitor, 9, || true).pop(), Some(Recovering));
        }
        assert_eq!(run(&mut monitor, 3, || true).pop(), Some(Up));
    }

    #[test]
    fn only_an_answering_uplink_can_skip_its_hold_time() {
        let mut monitor = UplinkMonitor::new(Silent);
        monitor.end_hold();
        assert_eq!(run(&mut monitor, 1, || true).pop(), Some(Recovering));
        monitor.end_hold();
        assert_eq!(run(&mut monitor, 1, || true).pop(), Some(Up));
    }

    #[test]
    fn a_day_with_ten_percent_loss_each_way_causes_no_failure() {
        let (mut monitor, mut random) = (UplinkMonitor::new(Up), tidegate_test_support::SeededRng::new(95));
        let states = run(&mut monitor, 86_400, || !random.chance_percent(19.0));
        assert!(states.iter().all(|it| !it.is_down()));
        assert!((5..40).contains(&monitor.loss_percent(u64::MAX).unwrap()));
    }

    fn losing_one_in(period: u32) -> impl FnMut() -> bool {
        let mut rounds = (0..period).cycle();
        move || rounds.next() != Some(0)
    }

    #[test]
    fn heavy_loss_counts_until_the_line_is_nearly_clean() {
        let mut monitor = UplinkMonitor::new(Up);
        assert!(run(&mut monitor, 300, losing_one_in(5)).iter().all(|it| *it == Up));
        assert_eq!(run(&mut monitor, 30, losing_one_in(2)).pop(), Some(Lossy));
        assert!(run(&mut monitor, 300, losing_one_in(5)).iter().all(|it| *it == Lossy));
        assert_eq!(run(&mut monitor, 60, || true).pop(), Some(Up));
    }

    #[test]
    fn an_outage_is_not_loss() {
        let mut monitor = UplinkMonitor::new(Up);
        run(&mut monitor, 100, || false);
        assert_eq!(run(&mut monitor, 12, || true).pop(), Some(Up));
    }

    #[test]
    fn an_outage_is_not_loss_if_arp_releases_older_probes() {
        let mut monitor = UplinkMonitor::new(Up);
        let sequences: Vec<_> = (0..30 * TICKS_PER_S).filter_map(|_| monitor.tick(0)).collect();
        for sequence in sequences.last_chunk::<3>().unwrap() {
            monitor.record_reply(*sequence, 1, 10, 700);
            monitor.update_is_lossy(true, u64::MAX);
        }
        assert_eq!(run(&mut monitor, 12, || true).pop(), Some(Up));
    }

    #[test]
    fn sessions_cannot_count_on_a_flapping_uplink() {
        let mut monitor = UplinkMonitor::new(Up);
        let failed = [2, 2, 30, 2].map(|working_s| {
            run(&mut monitor, 5, || false);
            run(&mut monitor, working_s, || true);
            monitor.has_failed()
        });
        assert_eq!(failed, [false, true, false, false]);
    }

    #[test]
    fn a_peers_result_counts_until_the_first_own_one() {
        let mut monitor = UplinkMonitor::new(Unknown);
        monitor.tick_without_probe(Unknown, Some(Silent));
        monitor.tick_without_probe(Unknown, None);
        run(&mut monitor, 2, || false);
        assert_eq!((monitor.health(), monitor.effective_health()), (Unknown, Silent));
        run(&mut monitor, 1, || true);
        assert_eq!(monitor.effective_health(), Up);
        (0..ASSUMED_TICKS_MAX + 2).for_each(|_| monitor.tick_without_probe(Unknown, None));
        assert_eq!(monitor.effective_health(), Unknown);
    }

    #[test]
    fn health_comes_before_priority() {
        for (uplinks, expected) in [
            ([(Up, 1), (Up, 1)], [true, true]),
            ([(Unknown, 1), (Up, 2)], [true, false]),
            ([(Lossy, 1), (Up, 2)], [false, true]),
            ([(Silent, 1), (Lossy, 2)], [false, true]),
            ([(Recovering, 1), (Up, 2)], [false, true]),
            ([(Silent, 1), (Recovering, 2)], [false, true]),
            ([(Silent, 1), (Silent, 2)], [true, false]),
            ([(Stopped, 1), (Up, 2)], [false, true]),
            ([(Unusable, 1), (Silent, 2)], [false, true]),
            ([(Unusable, 1), (Unusable, 2)], [false, false]),
        ] {
            assert_eq!(uplinks.map(|it| is_selected(it, uplinks.into_iter())), expected, "{uplinks:?}");
        }
    }
}
