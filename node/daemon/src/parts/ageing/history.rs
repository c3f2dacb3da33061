//! History of session table occupancy over the last five minutes.

use std::collections::VecDeque;
use tidegate_dataplane::time::Now;
use tidegate_sync::ageing::occupancy::{Occupancy, TableUse};

/// Maximum age of a sample.
const KEPT_MS: u64 = 300_000;
/// Maximum number of samples, which are taken once per second. The oldest are discarded first.
const SAMPLES_MAX: usize = 300;
/// Interval that one point of the trend covers. A point does not change after its interval, so a display has
/// little to redraw.
pub(super) const STEP_MS: u64 = 5_000;
/// Window over which the growth in sessions per second is measured. It is short enough to show a burst of new
/// sessions at once, and long enough to smooth out single sessions.
const GROWTH_MS: u64 = 10_000;

struct OccupancySample {
    at: Now,
    tables: Vec<TableUse>,
}

/// Occupancy samples, oldest first.
#[derive(Default)]
pub(super) struct OccupancyHistory {
    samples: VecDeque<OccupancySample>,
}

impl OccupancyHistory {
    pub(super) fn push(&mut self, at: Now, tables: Vec<TableUse>) {
        self.samples.push_back(OccupancySample { at, tables });
        // Also expire by age, because the clock keeps running while the machine is suspended.
        while self.samples.len() > SAMPLES_MAX
            || self.samples.front().is_some_and(|s| at.since(s.at) > KEPT_MS)
        {
            self.samples.pop_front();
        }
    }

    /// Returns the recent growth per second of the value that `of` extracts. Returns `None` if there are not
    /// enough samples of that value.
    pub(super) fn growth(&self, of: impl Fn(&[TableUse]) -> Option<u64>) -> Option<f64> {
        let newest = self.samples.back()?;
        let (now, value) = (newest.at, of(&newest.tables)?);
        let lately = self.samples.iter().filter(|s| now.since(s.at) <= GROWTH_MS);
        let (at, before) = lately.filter_map(|s| Some((s.at, of(&s.tables)?))).next()?;
        let passed_ms = now.since(at);
        (passed_ms > 0).then(|| (value as f64 - before as f64) * 1e3 / passed_ms as f64)
    }

    /// Returns the cluster's peak occupancy in percent for each [`STEP_MS`] interval, oldest first.
    pub(super) fn percents(&self) -> Vec<f64> {
        let mut steps: Vec<(u64, f64)> = Vec::new();
        for sample in &self.samples {
            let (step, percent) = (sample.at.0 / STEP_MS, Occupancy::of(&sample.tables).percent());
            match steps.last_mut() {
                Some((last, highest)) if *last == step => *highest = highest.max(percent),
                _ => steps.push((step, percent)),
            }
        }
        steps.into_iter().map(|(_, percent)| (percent * 100.0).round() / 100.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tables(owned: u64) -> Vec<TableUse> {
        vec![TableUse { node: 1, owned, used: owned, capacity: 1_000 }]
    }

    fn sessions(tables: &[TableUse]) -> Option<u64> {
        Some(Occupancy::of(tables).sessions)
    }

    fn used_by(node: u16) -> impl Fn(&[TableUse]) -> Option<u64> {
        move |tables| tables.iter().find(|t| t.node == node).map(|t| t.used)
    }

    #[test]
    fn growth_is_of_the_last_seconds_and_by_the_clock() {
        // Fails if growth assumes one sample per second, or uses samples outside the growth window.
        let mut history = OccupancyHistory::default();
        assert_eq!(history.growth(sessions), None);
        history.push(Now(0), tables(900));
        assert_eq!(history.growth(sessions), None);
        history.push(Now(60_000), tables(100));
        history.push(Now(62_000), tables(150));
        assert_eq!(history.growth(sessions), Some(25.0));
        history.push(Now(65_000), tables(0));
        assert_eq!(history.growth(sessions), Some(-20.0));
    }

    #[test]
    fn a_node_that_has_just_come_grows_from_its_first_sample_on() {
        // Fails if an absent node counts as empty, which would report its whole table as growth when it
        // appears.
        let mut history = OccupancyHistory::default();
        history.push(Now(0), tables(10));
        let both = |used| [tables(10), vec![TableUse { node: 2, owned: 0, used, capacity: 1_000 }]].concat();
        history.push(Now(1_000), both(500));
        assert_eq!(history.growth(used_by(2)), None);
        history.push(Now(2_000), both(510));
        assert_eq!((history.growth(used_by(2)), history.growth(used_by(1))), (Some(10.0), Some(0.0)));
        history.push(Now(3_000), tables(10));
        assert_eq!(history.growth(used_by(2)), None);
    }

    #[test]
    fn the_trend_is_bounded_and_shows_the_highest_of_each_step() {
        // Fails if the history is unbounded, or if a step uses its last sample and so hides a short peak.
        let mut history = OccupancyHistory::default();
        for second in 0..1_000 {
            history.push(Now(second * 1_000), tables(if second == 997 { 500 } else { 100 }));
        }
        let percents = history.percents();
        assert_eq!((percents.len() as u64, history.samples.len()), (KEPT_MS / STEP_MS, SAMPLES_MAX));
        assert_eq!((percents[0], percents.last()), (10.0, Some(&50.0)));
        // The machine was suspended for about an hour.
        history.push(Now(5_000_000), tables(20));
        assert_eq!(history.percents(), [2.0]);
    }
}
