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
    /// The service has not connected its uplink, or passed its check, yet.
    Starting,
    Running,
    Failed,
    /// The namespace, a link or a file is missing. A standby can detect this too.
    Unavailable,
    /// An operator has stopped the unit. This clears earlier failures.
    Stopped,
}

/// With a group's ID, this names a notify command that counts as a service. No namespace can have such a name.
pub const NOTIFY_SERVICE_PREFIX: &str = "group.notify.";

/// The reason for a failure that the provider may have caused.
pub const NO_ROUTE_FROM_PROVIDER: &str = "it gets no default route from the provider";

/// What a service's history on one node means for the node's rank.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceStanding {
    Working,
    /// The service has failed since the node became active.
    Failing,
    /// The service failed when the node was last active.
    FailedEarlier,
    /// The provider did not answer this node, but has since answered a peer. This only prevents preemption.
    Excused,
    /// The service is idle, or has a fault that needs no history.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug)]
pub struct ServiceHealth {
    pub standing: ServiceStanding,
    /// The reason why the node is not ready for the service's group.
    pub problem: Option<String>,
}

#[derive(Debug)]
struct Failure {
    reason: String,
    counts_until: Now,
    standing: ServiceStanding,
}

#[derive(Debug)]
pub struct ServiceTracker {
    state: ServiceState,
    reason: String,
    state_since: Now,
    reported_at: Now,
    failure: Option<Failure>,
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
        self.failure.take_if(|it| has_started || is_reset || now >= it.counts_until);
        if is_reset || running_ms >= STABLE_AFTER_MS {
            self.failure_count = 0;
        }
        if state == ServiceState::Failed {
            // The attempts that follow a failure belong to it.
            if self.failure.is_none() {
                self.failure_count = (self.failure_count + 1)
                    .clamp(if has_started { 1 } else { 2 }, FAILURE_RETENTION_MS.len());
            }
            let counts_until = Now(now.0 + FAILURE_RETENTION_MS[self.failure_count - 1]);
            self.failure =
                Some(Failure { reason: reason.clone(), counts_until, standing: ServiceStanding::Failing });
        }
        if self.state != state {
            self.state_since = now;
        }
        (self.state, self.reason, self.reported_at) = (state, reason, now);
    }

    pub fn state(&self) -> ServiceState {
        self.state
    }

    /// Call this while another node is active for the service's group.
    pub fn record_standby_role(&mut self, works_on_peer: bool) {
        if let Some(failure) = self.failure.as_mut().filter(|it| it.standing != ServiceStanding::Excused) {
            failure.standing = match works_on_peer && failure.reason == NO_ROUTE_FROM_PROVIDER {
                true => ServiceStanding::Excused,
                false => ServiceStanding::FailedEarlier,
            };
        }
    }

    pub fn health(&self, now: Now) -> ServiceHealth {
        let (standing, problem): (ServiceStanding, Option<&str>) = match (self.state, &self.failure) {
            _ if now.ms_since(self.reported_at) > REPORT_TIMEOUT_MS => {
                (ServiceStanding::Other, Some("its unit is not running"))
            }
            (ServiceState::Unavailable, _) => (ServiceStanding::Other, Some(&self.reason)),
            (_, Some(it)) => (it.standing, (it.standing != ServiceStanding::Excused).then_some(&it.reason)),
            (ServiceState::Running, None) => (ServiceStanding::Working, None),
            (_, None) => (ServiceStanding::Other, None),
        };
        ServiceHealth { standing, problem: problem.map(str::to_owned) }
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
            assert_eq!(tracker.health(now).problem.is_some(), has_problem, "step {step}");
        }
        assert_eq!(tracker.health(Now(now.0 + 6_000)).problem.unwrap(), "its unit is not running");
    }

    #[test]
    fn peer_excuses_only_a_silent_provider() {
        for (reason, is_excused) in [(NO_ROUTE_FROM_PROVIDER, true), ("exit code 1", false)] {
            let mut tracker = ServiceTracker::new(Now(0));
            tracker.record(Failed, reason.to_owned(), Now(0));
            let is_ready = [false, true, false].map(|works_on_peer| {
                tracker.record_standby_role(works_on_peer);
                tracker.health(Now(0)).problem.is_none()
            });
            assert_eq!(is_ready, [false, is_excused, is_excused]);
            tracker.record(Failed, reason.to_owned(), Now(1));
            assert_eq!(tracker.health(Now(1)).standing, ServiceStanding::Failing);
        }
    }
}
