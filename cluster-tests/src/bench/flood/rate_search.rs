//! A bounded search for the highest flood rate that a firewall withstands.

use crate::LabError;

/// The lowest rate that the search requests, in packets per second.
const MIN_RATE_PER_S: f64 = 20_000.0;

/// The outcome of offering one rate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trial {
    /// The rate that the generator achieved, which can be lower than the requested one.
    pub(super) achieved_per_s: f64,
    pub(super) has_passed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct SearchResult {
    /// The highest achieved rate of a trial that passed.
    pub(super) max_per_s: f64,
    /// True if the firewall withstood the generator's full speed, so that `max_per_s` is only a lower bound.
    pub(super) is_generator_limited: bool,
}

/// Tries the generator's full speed, and then bisects the range below it on a logarithmic scale. `run_trial`
/// receives the requested rate, or `None` for full speed. Returns `None` if even the lowest rate fails.
pub(super) fn search_max_rate(
    bisection_steps: u32,
    mut run_trial: impl FnMut(Option<f64>) -> Result<Trial, LabError>,
) -> Result<Option<SearchResult>, LabError> {
    let full_speed: Trial = run_trial(None)?;
    if full_speed.has_passed {
        return Ok(Some(SearchResult { max_per_s: full_speed.achieved_per_s, is_generator_limited: true }));
    }
    let (mut low, mut high): (f64, f64) = (MIN_RATE_PER_S, full_speed.achieved_per_s.max(MIN_RATE_PER_S));
    let mut best_per_s: Option<f64> = None;
    for _ in 0..bisection_steps {
        let requested_per_s: f64 = (low * high).sqrt();
        let trial: Trial = run_trial(Some(requested_per_s))?;
        if trial.has_passed {
            low = requested_per_s;
            best_per_s = Some(trial.achieved_per_s.max(best_per_s.unwrap_or(0.0)));
        } else {
            high = requested_per_s;
        }
    }
    if best_per_s.is_none() {
        let trial: Trial = run_trial(Some(MIN_RATE_PER_S))?;
        best_per_s = trial.has_passed.then_some(trial.achieved_per_s);
    }
    Ok(best_per_s.map(|max_per_s| SearchResult { max_per_s, is_generator_limited: false }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches with a generator that reaches a million packets per second, and 90% of any requested rate.
    fn search(firewall_limit_per_s: f64) -> Option<SearchResult> {
        let run_trial = |requested_per_s: Option<f64>| {
            let achieved_per_s = requested_per_s.map_or(1e6, |rate| rate * 0.9);
            Ok(Trial { achieved_per_s, has_passed: achieved_per_s <= firewall_limit_per_s })
        };
        search_max_rate(6, run_trial).unwrap()
    }

    /// Fails if the search reports a requested rate, or the rate of a trial that failed.
    #[test]
    fn search_reports_highest_achieved_rate() {
        for limit in [18_500.0, 100_000.0, 700_000.0] {
            let result = search(limit).unwrap();
            assert!((limit * 0.93..=limit).contains(&result.max_per_s), "{limit}: {result:?}");
            assert!(!result.is_generator_limited);
        }
        assert_eq!(search(1_000.0), None);
    }

    /// Fails if the generator's maximum is presented as the firewall's.
    #[test]
    fn search_detects_generator_limit() {
        assert_eq!(search(2e6), Some(SearchResult { max_per_s: 1e6, is_generator_limited: true }));
    }
}
