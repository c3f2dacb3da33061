//! Decides whether routers should send traffic to this node.
//!
//! While a peer is reachable, a node that can still forward withdraws only in favour of a healthier peer, so
//! that a problem common to all nodes does not withdraw all routes. A node that cannot forward at all always
//! withdraws.

use crate::node::Node;
use crate::parts::cluster::report;
use std::sync::atomic::Ordering;
use tidegate_api::{Fitness, PortShow, lacks_in_words};
use tidegate_workers::dataplane::DataplaneNumbers;

/// The result of this node's own health check.
pub(super) struct SelfCheck {
    /// The reason that the node cannot forward at all.
    pub(super) unable: Option<String>,
    /// The node's readiness issues, if another node is in better condition.
    pub(super) outdone: Option<String>,
    pub(super) out_of_sync: Option<String>,
    pub(super) old_policy: Option<String>,
    pub(super) is_drained: bool,
}

impl SelfCheck {
    /// Checks the node's own health. Leaves `outdone` empty; the caller sets it with `lacking` if another
    /// node is in better condition.
    pub(super) fn of(node: &Node) -> SelfCheck {
        let ports = node.port_list(&DataplaneNumbers::default()).ports;
        let unable = [
            (node.alive.iter().any(|it| !it.load(Ordering::Relaxed)), "a worker is not responding"),
            (node.core.policy.current().is_none(), "no policy is active"),
            (!node.core.mirror.status().in_sync, "the kernel's current routes have not been read yet"),
            (!ports.iter().any(PortShow::carries_traffic), "no port is up"),
        ];
        let status = node.core.membership.cluster();
        let status = status.map(|it| report::status_with(&it, &node.core.membership.view(), Vec::new()));
        SelfCheck {
            unable: unable.into_iter().find(|(is_so, _)| *is_so).map(|(_, why)| why.to_owned()),
            outdone: None,
            out_of_sync: node.replication.quick_status(&node.core.node_names()),
            old_policy: status.and_then(|it| it.standing_note.clone().or_else(|| report::not_enforced(&it))),
            is_drained: node.redundancy.is_drained(),
        }
    }

    /// Adds the readiness issues found by comparison with other nodes.
    pub(super) fn lacking(self, lacks: &[tidegate_api::Lack]) -> SelfCheck {
        SelfCheck { outdone: Some(lacks_in_words(lacks)), ..self }
    }

    /// Returns the most severe finding and its reason.
    pub(super) fn fitness(&self) -> (Fitness, Option<String>) {
        let worst_first = [
            (Fitness::Unable, self.unable.clone()),
            (Fitness::Lacking, self.outdone.clone()),
            (Fitness::Behind, self.out_of_sync.clone().or_else(|| self.old_policy.clone())),
            (Fitness::Drained, self.is_drained.then(|| "the node is drained".to_owned())),
        ];
        worst_first.into_iter().find(|(_, why)| why.is_some()).unwrap_or((Fitness::Fit, None))
    }

    /// Returns the reason that routers should not send traffic here. `best` is the best fitness among the
    /// reachable peers.
    pub(super) fn objection(&self, best: Option<Fitness>) -> Option<String> {
        let (own, why) = self.fitness();
        match best {
            _ if own == Fitness::Unable => why,
            Some(best) => why.filter(|_| best < own),
            // No peer is reachable. Withdraw only if this node is not in sync, or if a node across a
            // partition is known to have sessions that this node is missing.
            None => self.outdone.clone().or_else(|| self.out_of_sync.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(fitness: Fitness) -> SelfCheck {
        let why = |of| (fitness == of).then(|| "why".to_owned());
        SelfCheck {
            unable: why(Fitness::Unable),
            outdone: why(Fitness::Lacking),
            out_of_sync: why(Fitness::Behind),
            old_policy: None,
            is_drained: fitness == Fitness::Drained,
        }
    }

    #[test]
    fn of_two_nodes_the_better_one_keeps_its_routes() {
        // If each node considered only its own problems, two full tables or two drained nodes would withdraw
        // all routes.
        let all = [Fitness::Fit, Fitness::Drained, Fitness::Behind, Fitness::Lacking, Fitness::Unable];
        for (own, other) in all.into_iter().flat_map(|own| all.map(|other| (own, other))) {
            let stays = check(own).objection(Some(other)).is_none();
            assert_eq!(stays, own <= other && own != Fitness::Unable, "{own:?} beside {other:?}");
        }
        let alone = all.map(|own| check(own).objection(None).is_none());
        assert_eq!(alone, [true, true, false, false, false]);
    }
}
