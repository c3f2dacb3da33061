//! Load samples for the last hour and the last day. Older samples are discarded.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use tidegate_api::{LoadSpan, LoadStep};

/// Both time series, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct LoadSeries {
    #[serde(rename = "hour")]
    last_hour: VecDeque<LoadStep>,
    #[serde(rename = "day")]
    last_day: VecDeque<LoadStep>,
}

impl LoadSeries {
    pub(super) fn is_empty(&self) -> bool {
        self.last_day.is_empty()
    }

    pub(super) fn steps_in_span(&self, span: LoadSpan) -> Vec<LoadStep> {
        let steps = if span == LoadSpan::Hour { &self.last_hour } else { &self.last_day };
        steps.iter().cloned().collect()
    }

    /// Adds a sample to the interval that contains its timestamp, in each series, and discards expired
    /// intervals. Within an interval, counters are summed and the session count is the maximum.
    pub(super) fn add_sample(&mut self, sample: &LoadStep) {
        for (span, steps) in [(LoadSpan::Hour, &mut self.last_hour), (LoadSpan::Day, &mut self.last_day)] {
            let unix_s = sample.start_unix_s - sample.start_unix_s % span.step_s();
            // Also remove future intervals, which remain after the clock is set back.
            steps.retain(|step| step.start_unix_s <= unix_s && unix_s - step.start_unix_s < span.length_s());
            match steps.back_mut().filter(|last| last.start_unix_s == unix_s) {
                Some(last) => add_load_step(last, sample),
                None => steps.push_back(LoadStep { start_unix_s: unix_s, ..sample.clone() }),
            }
        }
    }
}

fn add_load_step(sum: &mut LoadStep, increment: &LoadStep) {
    let LoadStep {
        start_unix_s: _,
        covered_ms,
        bytes,
        packets,
        sessions_created: created,
        peak_sessions: sessions,
        daemon_cpu_ms,
        machine_cpu_ms,
        drops,
    } = increment;
    let add = |sum: &mut u64, increment: &u64| *sum = sum.saturating_add(*increment);
    add(&mut sum.covered_ms, covered_ms);
    add(&mut sum.bytes, bytes);
    add(&mut sum.packets, packets);
    add(&mut sum.sessions_created, created);
    add(&mut sum.daemon_cpu_ms, daemon_cpu_ms);
    add(&mut sum.machine_cpu_ms, machine_cpu_ms);
    sum.peak_sessions = sum.peak_sessions.max(*sessions);
    drops.iter().for_each(|(reason, packets)| add(sum.drops.entry(reason.clone()).or_default(), packets));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_aggregate_samples_and_stay_bounded() {
        // Fails if old samples are kept, if session counts are summed, or if setting the clock back leaves
        // samples in the future.
        let mut series = LoadSeries::default();
        let drops = [("policy_deny".to_owned(), 2)].into();
        let sample =
            LoadStep { covered_ms: 10_000, bytes: 5, peak_sessions: 9, drops, ..LoadStep::default() };
        (0..9_000)
            .for_each(|step| series.add_sample(&LoadStep { start_unix_s: step * 10 + 5, ..sample.clone() }));
        assert_eq!((series.last_hour.len(), series.last_day.len()), (360, 288));
        let last = series.last_day.back().unwrap();
        assert_eq!(
            (last.covered_ms, last.bytes, last.peak_sessions, last.drops["policy_deny"]),
            (300_000, 150, 9, 60)
        );
        series.add_sample(&LoadStep { start_unix_s: 89_000, ..sample });
        assert_eq!(series.last_hour.back().unwrap().start_unix_s, 89_000);
    }
}
