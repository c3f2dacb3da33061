//! Whether routers should send traffic to this node.
//!
//! A node stands back only for one that does better: what all nodes lack must not take the routes from all of them.

use crate::node::Node;
use crate::parts::cluster::report;
use std::sync::atomic::Ordering;
use tidegate_api::{Fitness, PortShow, lacks_in_words};
use tidegate_workers::dataplane::DataplaneNumbers;

/// What this node finds of itself.
pub(super) struct SelfCheck {
    /// Why nothing would pass.
    pub(super) unable: Option<String>,
    /// What it lacks that another node has.
    pub(super) outdone: Option<String>,
    pub(super) out_of_sync: Option<String>,
    pub(super) old_policy: Option<String>,
    pub(super) is_drained: bool,
}

impl SelfCheck {
    /// All but `outdone`, which the caller knows.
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

    /// With what it lacks beside another node.
    pub(super) fn lacking(self, lacks: &[tidegate_api::Lack]) -> SelfCheck {
        SelfCheck { outdone: Some(lacks_in_words(lacks)), ..self }
    }

    /// The worst of it, and why.
    pub(super) fn fitness(&self) -> (Fitness, Option<String>) {
        let worst_first = [
            (Fitness::Unable, self.unable.clone()),
            (Fitness::Lacking, self.outdone.clone()),
            (Fitness::Behind, self.out_of_sync.clone().or_else(|| self.old_policy.clone())),
            (Fitness::Drained, self.is_drained.then(|| "the node is drained".to_owned())),
        ];
        worst_first.into_iter().find(|(_, why)| why.is_some()).unwrap_or((Fitness::Fit, None))
    }

    /// Why routers should send nothing here. `best`: of the other nodes that are there.
    pub(super) fn objection(&self, best: Option<Fitness>) -> Option<String> {
        let (own, why) = self.fitness();
        match best {
            _ if own == Fitness::Unable => why,
            Some(best) => why.filter(|_| best < own),
            // It hears nobody, and knows that nodes on the other side of a cut have sessions that it lacks.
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
        // Go by a node's own troubles alone, and two full tables or two drained nodes take all routes away.
        let all = [Fitness::Fit, Fitness::Drained, Fitness::Behind, Fitness::Lacking, Fitness::Unable];
        for (own, other) in all.into_iter().flat_map(|own| all.map(|other| (own, other))) {
            let stays = check(own).objection(Some(other)).is_none();
            assert_eq!(stays, own <= other && own != Fitness::Unable, "{own:?} beside {other:?}");
        }
        let alone = all.map(|own| check(own).objection(None).is_none());
        assert_eq!(alone, [true, true, false, false, false]);
    }
}
