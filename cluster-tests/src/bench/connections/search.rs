//! The search for the highest connection rate without loss.

use crate::LabError;

/// The number of paced trials after an invalid unpaced one.
const BISECTION_STEPS: u32 = 4;
/// The number of paced trials after which the search gives up if none was valid.
const MAX_STEPS: u32 = 7;

/// The result of offering one rate.
#[derive(Debug, Clone)]
pub(in crate::bench) struct Trial {
    /// The connections per second that were completed.
    pub(in crate::bench) achieved_per_s: f64,
    /// The reason why the trial is invalid, if it is.
    pub(in crate::bench) failure: Option<String>,
}

/// Returns the highest rate that a valid trial achieved, in connections per second. `run_trial` receives the
/// rate to offer, or `None` for the first trial, which is unpaced and ends the search if it is valid. `log`
/// receives the reason for each invalid trial. Fails if no trial is valid.
pub(in crate::bench) fn search_lossless_rate(
    subject: &str,
    log: &mut dyn FnMut(&str),
    mut run_trial: impl FnMut(Option<f64>) -> Result<Trial, LabError>,
) -> Result<f64, LabError> {
    let unpaced: Trial = run_trial(None)?;
    let Some(mut last_failure): Option<String> = unpaced.failure else {
        return Ok(unpaced.achieved_per_s);
    };
    log(&format!("{subject}, unpaced ({:.0}/s): {last_failure}", unpaced.achieved_per_s));
    let (mut low, mut high): (f64, f64) = (0.0, unpaced.achieved_per_s);
    let mut best_per_s: Option<f64> = None;
    for step in 0..MAX_STEPS {
        if high == 0.0 || (step >= BISECTION_STEPS && best_per_s.is_some()) {
            break;
        }
        let offered_per_s: f64 = (low + high) / 2.0;
        let trial: Trial = run_trial(Some(offered_per_s))?;
        match trial.failure {
            None => {
                low = offered_per_s;
                best_per_s = Some(trial.achieved_per_s.max(best_per_s.unwrap_or(0.0)));
            }
            Some(failure) => {
                log(&format!("{subject}, {offered_per_s:.0}/s offered: {failure}"));
                (high, last_failure) = (offered_per_s, failure);
            }
        }
    }
    best_per_s
        .ok_or_else(|| LabError::CheckFailed(format!("{subject}: no rate was without loss: {last_failure}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a forwarder that completes `unpaced_per_s` at most, and loses connections above `limit_per_s`.
    /// Returns the result and the number of trials.
    fn search(unpaced_per_s: f64, limit_per_s: f64) -> (Option<f64>, u32) {
        let mut trials = 0;
        let result = search_lossless_rate("test", &mut |_| (), |offered_per_s| {
            trials += 1;
            let achieved_per_s = offered_per_s.map_or(unpaced_per_s, |per_s| per_s - 1.0);
            Ok(Trial { achieved_per_s, failure: (achieved_per_s > limit_per_s).then(|| "loss".to_owned()) })
        });
        (result.ok(), trials)
    }

    #[test]
    fn valid_unpaced_trial_is_the_result() {
        assert_eq!(search(1600.0, 2000.0), (Some(1600.0), 1));
    }

    /// Fails if the search reports an offered rate, or the rate of an invalid trial.
    #[test]
    fn bisection_reports_best_valid_trial() {
        assert_eq!(search(1600.0, 1050.0), (Some(999.0), 5));
        assert_eq!(search(1600.0, 30.0), (Some(24.0), 7));
    }

    #[test]
    fn search_fails_without_valid_trial() {
        assert_eq!(search(1600.0, 1.0), (None, 8));
        assert_eq!(search(0.0, -1.0), (None, 1));
    }
}
