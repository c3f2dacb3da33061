//! Finds replicated sessions whose hosts this node has no route to.

use crate::node::Node;
use tidegate_api::ReadinessIssue;
use tidegate_dataplane::engine::{Engine, MissingRoute};
use tidegate_dataplane::time::Now;
use tidegate_rules::TUNNEL_ZONE;

/// Number of session slots that a worker scans for missing routes per call, to bound packet latency.
const SESSION_SLOTS_PER_SCAN_STEP: u32 = 1_024;
/// Maximum number of such calls per worker in each readiness check.
const MAX_SCAN_STEPS_PER_CHECK: usize = 4;

/// Finds replicated sessions for which this node has no route into the session's zone, by scanning the
/// workers' session tables incrementally.
#[derive(Default)]
pub(super) struct MissingRouteScanner {
    worker_scans: Vec<WorkerMissingRouteScan>,
    /// Generation of the route snapshot to which the results apply.
    route_generation: u32,
}

/// The scan of one worker's table.
#[derive(Clone, Default)]
struct WorkerMissingRouteScan {
    next_session_slot: u32,
    /// The zones with missing routes found in the current pass.
    missing_routes_this_pass: Vec<MissingRoute>,
    /// The zones with missing routes found in the last complete pass.
    missing_routes_in_previous_pass: Vec<MissingRoute>,
}

impl MissingRouteScanner {
    pub(super) async fn find_missing_routes(&mut self, node: &Node) -> Vec<ReadinessIssue> {
        let route_generation = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.generation();
        // Only findings can be outdated. Otherwise the scan continues, or it would never finish while routes keep changing.
        let has_findings: bool = self
            .worker_scans
            .iter()
            .any(|it| it.missing_routes_this_pass.len() + it.missing_routes_in_previous_pass.len() > 0);
        if std::mem::replace(&mut self.route_generation, route_generation) != route_generation && has_findings
            || self.worker_scans.is_empty()
        {
            let worker_scans =
                vec![WorkerMissingRouteScan::default(); usize::from(node.core.workers.worker_count())];
            *self = MissingRouteScanner { worker_scans, route_generation };
        }
        for (worker, worker_scan) in (0..).zip(&mut self.worker_scans) {
            worker_scan.scan_next_slots(node, worker).await;
        }
        let mut all = Vec::new();
        for worker_scan in &self.worker_scans {
            let latest = if worker_scan.missing_routes_this_pass.is_empty() {
                &worker_scan.missing_routes_in_previous_pass
            } else {
                &worker_scan.missing_routes_this_pass
            };
            latest.iter().for_each(|missing| merge_missing_route(&mut all, *missing));
        }
        let names = node.core.policy.name_registry();
        let to_issue = |missing: &MissingRoute| ReadinessIssue::NoRouteToHosts {
            zone: names.zone_name(missing.zone).to_owned(),
            affected_sessions: missing.affected_sessions,
            example_host: missing.example_host.to_string(),
        };
        // Ignore the tunnel zone, because VPN clients are reached through whichever node serves their tunnel.
        all.iter().filter(|missing| names.zone_name(missing.zone) != TUNNEL_ZONE).map(to_issue).collect()
    }
}

impl WorkerMissingRouteScan {
    async fn scan_next_slots(&mut self, node: &Node, worker: u16) {
        for _ in 0..MAX_SCAN_STEPS_PER_CHECK {
            let cursor = self.next_session_slot;
            let scan = move |engine: &mut Engine, now: Now| {
                engine.shard_state.inspector().scan_missing_routes(cursor, SESSION_SLOTS_PER_SCAN_STEP, now)
            };
            let Ok((missing, next)) = node.core.workers.run_on_worker(worker, scan).await else { return };
            missing
                .into_iter()
                .for_each(|missing| merge_missing_route(&mut self.missing_routes_this_pass, missing));
            self.next_session_slot = next.unwrap_or(0);
            if next.is_none() {
                self.missing_routes_in_previous_pass = std::mem::take(&mut self.missing_routes_this_pass);
                return;
            }
        }
    }
}

fn merge_missing_route(all: &mut Vec<MissingRoute>, missing: MissingRoute) {
    match all.iter_mut().find(|known| known.zone == missing.zone) {
        Some(known) => known.affected_sessions += missing.affected_sessions,
        None => all.push(missing),
    }
}
