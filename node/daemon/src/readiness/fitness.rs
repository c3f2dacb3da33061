//! Decides whether routers should send traffic to this node.
//!
//! While a peer is reachable, a node that can still forward withdraws only in favour of a healthier peer, so
//! that a problem common to all nodes does not withdraw all routes. A node that cannot forward at all always
//! withdraws.

use crate::cluster::report;
use crate::node::Node;
use std::sync::atomic::Ordering;
use tidegate_api::{ForwardingFitness, PortDetails, describe_issues};
use tidegate_workers::dataplane::DataplaneMetrics;

/// The result of this node's own health check.
pub(super) struct SelfCheckResult {
    /// The reason that the node cannot forward at all.
    pub(super) cannot_forward_reason: Option<String>,
    /// The node's readiness issues, if another node is in better condition.
    pub(super) not_ready_reason: Option<String>,
    pub(super) out_of_sync_reason: Option<String>,
    pub(super) outdated_policy_reason: Option<String>,
    pub(super) is_drained: bool,
}

impl SelfCheckResult {
    /// Checks the node's own health. Leaves `not_ready_reason` empty; the caller sets it with `with_issues` if another
    /// node is in better condition.
    pub(super) fn from_node(node: &Node) -> SelfCheckResult {
        let ports = node.port_list(&DataplaneMetrics::default()).ports;
        let fatal_conditions = [
            (node.workers_alive.iter().any(|it| !it.load(Ordering::Relaxed)), "a worker is not responding"),
            (node.core.policy.active_policy().is_none(), "no policy is active"),
            (!node.core.kernel_mirror.status().in_sync, "the kernel's current routes have not been read yet"),
            (!ports.iter().any(PortDetails::carries_traffic), "no port is up"),
        ];
        let status = node.core.membership.cluster();
        let status = status.map(|it| {
            report::cluster_status_from_member_reports(
                &it,
                &node.core.membership.policy_enforcement(),
                Vec::new(),
            )
        });
        SelfCheckResult {
            cannot_forward_reason: fatal_conditions
                .into_iter()
                .find(|(applies, _)| *applies)
                .map(|(_, reason)| reason.to_owned()),
            not_ready_reason: None,
            out_of_sync_reason: node.replication.out_of_sync_reason(&node.core.node_names()),
            outdated_policy_reason: status.and_then(|it| {
                it.membership_note.clone().or_else(|| report::policy_not_enforced_reason(&it))
            }),
            is_drained: node.redundancy.is_drained(),
        }
    }

    /// Adds the readiness issues found by comparison with other nodes.
    pub(super) fn with_issues(self, issues: &[tidegate_api::ReadinessIssue]) -> SelfCheckResult {
        SelfCheckResult { not_ready_reason: Some(describe_issues(issues)), ..self }
    }

    /// Returns the most severe finding and its reason.
    pub(super) fn forwarding_fitness_and_reason(&self) -> (ForwardingFitness, Option<String>) {
        let worst_first = [
            (ForwardingFitness::CannotForward, self.cannot_forward_reason.clone()),
            (ForwardingFitness::NotReady, self.not_ready_reason.clone()),
            (
                ForwardingFitness::SessionsOrPolicyStale,
                self.out_of_sync_reason.clone().or_else(|| self.outdated_policy_reason.clone()),
            ),
            (ForwardingFitness::Drained, self.is_drained.then(|| "the node is drained".to_owned())),
        ];
        worst_first.into_iter().find(|(_, reason)| reason.is_some()).unwrap_or((ForwardingFitness::Fit, None))
    }

    /// Returns the reason that routers should not send traffic here. `best_peer_fitness` is the best fitness among the
    /// reachable peers.
    pub(super) fn route_withdrawal_reason(
        &self,
        best_peer_fitness: Option<ForwardingFitness>,
    ) -> Option<String> {
        let (local, reason) = self.forwarding_fitness_and_reason();
        match best_peer_fitness {
            _ if local == ForwardingFitness::CannotForward => reason,
            Some(best_peer_fitness) => reason.filter(|_| best_peer_fitness < local),
            // No peer is reachable. Withdraw only if this node is not in sync, or if a node across a
            // partition is known to have sessions that this node is missing.
            None => self.not_ready_reason.clone().or_else(|| self.out_of_sync_reason.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn self_check_with(fitness: ForwardingFitness) -> SelfCheckResult {
        let reason = |level| (fitness == level).then(|| "why".to_owned());
        SelfCheckResult {
            cannot_forward_reason: reason(ForwardingFitness::CannotForward),
            not_ready_reason: reason(ForwardingFitness::NotReady),
            out_of_sync_reason: reason(ForwardingFitness::SessionsOrPolicyStale),
            outdated_policy_reason: None,
            is_drained: fitness == ForwardingFitness::Drained,
        }
    }

    #[test]
    fn healthier_node_keeps_its_routes() {
        // If each node considered only its own problems, two full tables or two drained nodes would withdraw
        // all routes.
        let all = [
            ForwardingFitness::Fit,
            ForwardingFitness::Drained,
            ForwardingFitness::SessionsOrPolicyStale,
            ForwardingFitness::NotReady,
            ForwardingFitness::CannotForward,
        ];
        for (local, other) in all.into_iter().flat_map(|local| all.map(|other| (local, other))) {
            let keeps_routes = self_check_with(local).route_withdrawal_reason(Some(other)).is_none();
            assert_eq!(
                keeps_routes,
                local <= other && local != ForwardingFitness::CannotForward,
                "{local:?} beside {other:?}"
            );
        }
        let alone = all.map(|local| self_check_with(local).route_withdrawal_reason(None).is_none());
        assert_eq!(alone, [true, true, false, false, false]);
    }
}
