//! Tracks a service that runs only on a group's active node.
//!
//! A standby cannot tell whether its stopped service would work. It therefore remembers a failure, for longer each
//! time, so that a service that fails everywhere does not pass the group back and forth.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tidegate_dataplane::time::Now;

/// Reports may pause for this long while systemd restarts the unit.
const REPORT_TIMEOUT_MS: u64 = 5_000;
/// A service that has run for this long has started successfully.
const STARTED_AFTER_MS: u64 = 10_000;
/// A service that has run for this long starts with a clean record.
const STABLE_AFTER_MS: u64 = 600_000;
/// For how long the first, the second and any further failure count. A failed start skips the first step.
const FAILURE_RETENTION_MS: [u64; 3] = [30_000, 600_000, 3_600_000];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// The service waits for the node to become active.
    Standby,
    /// The service has not connected its uplink yet.
    Starting,
    Running,
    Failed,
    /// The namespace is missing, or a link has no carrier. A standby can detect this too.
    Unavailable,
    /// An operator has stopped the unit. This clears earlier failures.
    Stopped,
}

#[derive(Debug)]
pub struct ServiceTracker {
    state: ServiceState,
    reason: String,
    state_since: Now,
    reported_at: Now,
    /// The reason for the latest failure, and when it stops counting.
    failure: Option<(String, Now)>,
    failure_count: usize,
}

impl ServiceTracker {
    pub fn new(now: Now) -> ServiceTracker {
        ServiceTracker {
            state: ServiceState::Standby,
            reason: String::new(),
            state_since: now,
            reported_at: now,
            failure: None,
            failure_count: 0,
        }
    }

    pub fn record(&mut self, state: ServiceState, reason: String, now: Now) {
        let running_ms = if self.state == ServiceState::Running { now.ms_since(self.state_since) } else { 0 };
        let (has_started, is_reset) = (running_ms >= STARTED_AFTER_MS, state == ServiceState::Stopped);
        self.failure.take_if(|(_, until)| has_started || is_reset || now >= *until);
        if is_reset || running_ms >= STABLE_AFTER_MS {
            self.failure_count = 0;
        }
        if state == ServiceState::Failed {
            // The attempts that follow a failure belong to it.
            if self.failure.is_none() {
                self.failure_count = (self.failure_count + 1)
                    .clamp(if has_started { 1 } else { 2 }, FAILURE_RETENTION_MS.len());
            }
            self.failure = Some((reason.clone(), Now(now.0 + FAILURE_RETENTION_MS[self.failure_count - 1])));
        }
        if self.state != state {
            self.state_since = now;
        }
        (self.state, self.reason, self.reported_at) = (state, reason, now);
    }

    pub fn state(&self) -> ServiceState {
        self.state
    }

    /// Returns the reason why the node is not ready for the service's group.
    pub fn problem(&self, now: Now) -> Option<&str> {
        match self.state {
            _ if now.ms_since(self.reported_at) > REPORT_TIMEOUT_MS => Some("its unit is not running"),
            ServiceState::Unavailable => Some(&self.reason),
            _ => self.failure.as_ref().map(|(reason, _)| reason.as_str()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ServiceState::*;
    use super::*;

    #[test]
    fn repeated_failures_count_for_longer() {
        let (mut tracker, mut now) = (ServiceTracker::new(Now(0)), Now(0));
        for (step, (state, seconds, has_problem)) in [
            (Unavailable, 1, true),
            (Standby, 1, false),
            (Running, 20, false),
            (Failed, 1, true),
            (Standby, 29, true),
            (Standby, 1, false),
            (Running, 20, false),
            (Failed, 1, true),
            (Standby, 599, true),
            (Running, 11, false),
            (Failed, 1, true),
            (Standby, 3_000, true),
            (Stopped, 1, false),
            (Running, 1, false),
            (Failed, 1, true),
            (Standby, 100, true),
            (Running, 9, true),
            (Running, 2, false),
        ]
        .into_iter()
        .enumerate()
        {
            for _ in 0..seconds {
                now.0 += 1_000;
                tracker.record(state, "exit code 1".to_owned(), now);
            }
            assert_eq!(tracker.problem(now).is_some(), has_problem, "step {step}");
        }
        assert_eq!(tracker.problem(Now(now.0 + 6_000)), Some("its unit is not running"));
    }
}
