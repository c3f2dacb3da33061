//! The state of the services that follow redundancy groups, as `namespace run` reports it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use tidegate_api::{ReadinessComparison, ServiceReport, ServiceState};
use tidegate_config::namespace::{INNER_LINK, OUTER_LINK, node_interface};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::time::Now;
use tidegate_health::service::{ServiceHealth, ServiceStanding, ServiceTracker};
use tidegate_rules::RedundancyGroup;
use tidegate_util::lock;
use tokio::sync::Notify;

/// Keeps readiness reports small.
const REASON_CHARS_MAX: usize = 200;

#[derive(Default)]
pub(crate) struct FollowingServices {
    /// Has one entry for each service that the policy monitors.
    trackers: Mutex<BTreeMap<String, ServiceTracker>>,
    pub(crate) state_changed: Notify,
}

impl FollowingServices {
    pub(crate) fn record(&self, report: &ServiceReport, now: Now) {
        if let Some(tracker) = lock(&self.trackers).get_mut(&report.service) {
            if tracker.state() != report.state {
                self.state_changed.notify_one();
            }
            tracker.record(report.state, report.reason.chars().take(REASON_CHARS_MAX).collect(), now);
        }
    }

    /// Starts to track exactly the services of `groups`, and returns their health.
    pub(crate) fn evaluate(
        &self,
        groups: &[RedundancyGroup],
        active_groups: &[GroupId],
        comparison: &ReadinessComparison,
        now: Now,
    ) -> BTreeMap<String, ServiceHealth> {
        let mut trackers = lock(&self.trackers);
        trackers
            .retain(|known, _| groups.iter().flat_map(RedundancyGroup::services).any(|name| name == known));
        for group in groups {
            for name in group.services() {
                let tracker = trackers.entry(name.to_owned()).or_insert_with(|| ServiceTracker::new(now));
                if !active_groups.contains(&group.id) {
                    tracker.record_standby_role(
                        comparison.service_on_peers(name).any(|it| it == ServiceStanding::Working),
                    );
                }
            }
        }
        trackers.iter().map(|(name, tracker)| (name.clone(), tracker.health(now))).collect()
    }

    pub(crate) fn standings(&self, now: Now) -> BTreeMap<String, ServiceStanding> {
        lock(&self.trackers)
            .iter()
            .map(|(name, tracker)| (name.clone(), tracker.health(now).standing))
            .collect()
    }

    /// Returns the state of the service that an interface leads to.
    pub(crate) fn state_behind(&self, interface: &str) -> Option<ServiceState> {
        let trackers = lock(&self.trackers);
        trackers
            .iter()
            .find(|(name, _)| {
                [INNER_LINK, OUTER_LINK].iter().any(|link| node_interface(name, link) == interface)
            })
            .map(|(_, it)| it.state())
    }
}
