//! Load samples for the last hour and the last day. Older samples are discarded.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use tidegate_api::{LoadSpan, LoadStep};

/// Both time series, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Steps {
    hour: VecDeque<LoadStep>,
    day: VecDeque<LoadStep>,
}

impl Steps {
    pub(super) fn is_empty(&self) -> bool {
        self.day.is_empty()
    }

    pub(super) fn of(&self, span: LoadSpan) -> Vec<LoadStep> {
        let steps = if span == LoadSpan::Hour { &self.hour } else { &self.day };
        steps.iter().cloned().collect()
    }

    /// Adds a sample to the interval that contains its timestamp, in each series, and discards expired
    /// intervals. Within an interval, counters are summed and the session count is the maximum.
    pub(super) fn add(&mut self, counted: &LoadStep) {
        for (span, steps) in [(LoadSpan::Hour, &mut self.hour), (LoadSpan::Day, &mut self.day)] {
            let unix_s = counted.unix_s - counted.unix_s % span.step_s();
            // Also remove future intervals, which remain after the clock is set back.
            steps.retain(|step| step.unix_s <= unix_s && unix_s - step.unix_s < span.length_s());
            match steps.back_mut().filter(|last| last.unix_s == unix_s) {
                Some(last) => join(last, counted),
                None => steps.push_back(LoadStep { unix_s, ..counted.clone() }),
            }
        }
    }
}

fn join(sum: &mut LoadStep, more: &LoadStep) {
    let LoadStep { unix_s: _, ms, bytes, packets, created, sessions, daemon_ms, machine_ms, drops } = more;
    let add = |sum: &mut u64, more: &u64| *sum = sum.saturating_add(*more);
    add(&mut sum.ms, ms);
    add(&mut sum.bytes, bytes);
    add(&mut sum.packets, packets);
    add(&mut sum.created, created);
    add(&mut sum.daemon_ms, daemon_ms);
    add(&mut sum.machine_ms, machine_ms);
    sum.sessions = sum.sessions.max(*sessions);
    drops.iter().for_each(|(reason, packets)| add(sum.drops.entry(reason.clone()).or_default(), packets));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_day_sums_up_and_nothing_grows_for_ever() {
        // Fails if old samples are kept, if session counts are summed, or if setting the clock back leaves
        // samples in the future.
        let mut steps = Steps::default();
        let drops = [("policy_deny".to_owned(), 2)].into();
        let counted = LoadStep { ms: 10_000, bytes: 5, sessions: 9, drops, ..LoadStep::default() };
        (0..9_000).for_each(|step| steps.add(&LoadStep { unix_s: step * 10 + 5, ..counted.clone() }));
        assert_eq!((steps.hour.len(), steps.day.len()), (360, 288));
        let last = steps.day.back().unwrap();
        assert_eq!((last.ms, last.bytes, last.sessions, last.drops["policy_deny"]), (300_000, 150, 9, 60));
        steps.add(&LoadStep { unix_s: 89_000, ..counted });
        assert_eq!(steps.hour.back().unwrap().unix_s, 89_000);
    }
}
