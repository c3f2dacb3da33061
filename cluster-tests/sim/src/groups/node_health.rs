//! The interfaces and routes of a simulated node, connected to the product's health model as in the daemon.

use super::{GROUP, GroupSimNode};
use std::collections::BTreeSet;
use tidegate_dataplane::time::Now;
use tidegate_health::comparison::PeerComparator;
use tidegate_health::condition::Condition;
use tidegate_health::group::{GroupHealth, GroupHealthTracker, GroupObservations, GroupYieldReasons};
use tidegate_health::issue::{PortDownCause, ReadinessIssue};
use tidegate_health::peers::{Peer, PeerView};
use tidegate_health::replication::{LinkProgress, ReplicationMonitor};
use tidegate_health::report::{
    ForwardingFitness, NodeReadiness, PortReadiness, Ranking, ReadinessComparison, UplinkRoute,
};
use tidegate_health::route_failover::GroupState;
use tidegate_health::service::{ServiceHealth, ServiceStanding};
use tidegate_health::verdict;
use tidegate_rules::RedundancyGroup;

pub(super) const SERVICE: &str = "dhcp";
/// Each interface is in a zone of the same name.
pub(super) const PORTS: [&str; 3] = ["inside", "wan1", "wan2"];
/// The default routes, by interface and prefix.
pub(super) const ROUTES: [(&str, &str); 4] =
    [("wan1", "0.0.0.0/0"), ("wan1", "::/0"), ("wan2", "0.0.0.0/0"), ("wan2", "::/0")];

#[derive(Clone, Default, Debug)]
pub(super) struct Faults {
    pub(super) unplugged: BTreeSet<&'static str>,
    pub(super) lost_routes: BTreeSet<(&'static str, &'static str)>,
    /// The peers that acknowledge none of this node's batches.
    pub(super) stalled_links: BTreeSet<u16>,
    /// The standing of a service that has failed.
    pub(super) service: Option<ServiceStanding>,
    pub(super) is_drained: bool,
    pub(super) monitor_fails_while_active: bool,
}

impl Faults {
    fn routes(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        ROUTES
            .into_iter()
            .filter(|route| !self.unplugged.contains(route.0) && !self.lost_routes.contains(route))
    }

    pub(super) fn can_forward_everything(&self) -> bool {
        !self.unplugged.contains("inside")
            && ROUTES.iter().all(|wanted| self.routes().any(|it| it.1 == wanted.1))
    }
}

#[derive(Default)]
pub(super) struct NodeHealth {
    pub(super) faults: Faults,
    pub(super) announces_routes: bool,
    comparator: PeerComparator,
    comparison: ReadinessComparison,
    tracker: GroupHealthTracker,
    group_health: Option<GroupHealth>,
    replication: ReplicationMonitor,
    fitness: ForwardingFitness,
}

impl NodeHealth {
    pub(super) fn report(&self) -> NodeReadiness {
        let port = |name: &str| PortReadiness {
            port: name.into(),
            zone: name.into(),
            carries_traffic: !self.faults.unplugged.contains(name),
            ..PortReadiness::default()
        };
        let uplink = |(port, prefix): (&str, &str)| UplinkRoute {
            prefix: prefix.into(),
            port: port.into(),
            gateway_count: 1,
            unprobed_count: 0,
        };
        NodeReadiness {
            ports: PORTS.map(port).into(),
            uplinks: self.faults.routes().map(uplink).collect(),
            issues: self.comparison.node_wide_issues.clone(),
            issues_by_group: self.group_health.iter().map(|it| (GROUP.0, it.issues.clone())).collect(),
            fitness: self.fitness,
            ranking: Ranking {
                services: self.faults.service.map(|it| (SERVICE.into(), it)).into_iter().collect(),
                uplink_ports: self.comparison.uplink_ports.clone(),
                groups: self.group_health.iter().map(|it| (GROUP.0, it.ranking)).collect(),
            },
            ..NodeReadiness::default()
        }
    }

    pub(super) fn compare(&mut self, reports: Vec<(u16, NodeReadiness)>, now: Now) {
        for (peer, report) in reports {
            self.comparator.record_report(peer, report, now);
        }
        self.comparison = self.comparator.compare(&self.report(), &PORTS.map(String::from), Vec::new(), now);
    }

    pub(super) fn update_election_inputs(
        &mut self,
        node: &mut GroupSimNode,
        group: &RedundancyGroup,
        now: Now,
    ) {
        let is_active: bool = node.is_active(now);
        let no_carrier =
            |port: &&str| ReadinessIssue::NoCarrier { port: (*port).into(), cause: PortDownCause::NoCarrier };
        let mut failures: Vec<ReadinessIssue> = self.faults.unplugged.iter().map(no_carrier).collect();
        if is_active && self.faults.monitor_fails_while_active {
            failures.push(ReadinessIssue::MonitoredNeighbourUnreachable { address: "192.0.2.254".into() });
        }
        if let Some(standing) = &mut self.faults.service {
            failures.push(ReadinessIssue::ServiceFailed { service: SERVICE.into(), reason: String::new() });
            if !is_active {
                *standing = ServiceStanding::FailedEarlier;
            }
        }
        let service =
            self.faults.service.map(|standing| (SERVICE.into(), ServiceHealth { standing, problem: None }));
        let working_ports: Vec<&str> =
            PORTS.into_iter().filter(|it| !self.faults.unplugged.contains(it)).collect();
        let observed = GroupObservations {
            node_id: node.local.node,
            node_name: &format!("node{}", node.local.node),
            is_active,
            can_serve: true,
            failures,
            working_ports: &working_ports,
            services: &service.into_iter().collect(),
            yield_reasons: GroupYieldReasons {
                is_drained: self.faults.is_drained,
                ..GroupYieldReasons::default()
            },
        };
        let health: GroupHealth = self.tracker.evaluate(group, &observed, &self.comparison, now);
        (node.inputs, node.ranks, node.worse_candidates) =
            (health.inputs, health.ranks.clone(), health.less_ready_peers.clone());
        let adverts =
            || node.detector.group_adverts().filter_map(|(id, it)| Some((id, *it.first()?))).collect();
        let groups: Vec<GroupState> =
            node.election.status().map(|it| GroupState::new(&it, &health, adverts())).collect();
        node.route_handovers =
            self.comparator.check_routes(&self.report(), |_| true, &groups, now).due_handovers;
        self.group_health = Some(health);
    }

    pub(super) fn update_ready_file(&mut self, node: &mut GroupSimNode, members: &BTreeSet<u16>, now: Now) {
        let active: Option<u16> =
            node.election.status().find_map(|it| it.active_node_claim.active_node).map(|it| it.node);
        let mut alive = node.detector.alive_peers(now);
        alive.retain(|peer| members.contains(&peer.id.node));
        let links = alive.iter().map(|peer| LinkProgress {
            node: peer.id.node,
            is_connected: peer.is_directly_reachable,
            awaiting_ack_since: self.faults.stalled_links.contains(&peer.id.node).then_some(Now(0)),
            is_resyncing: false,
        });
        let live_peers = alive.iter().map(|peer| peer.id.node).map(|id| Peer {
            id,
            name: String::new(),
            is_active: active == Some(id),
            report: self.comparison.readiness_by_node.get(&id),
            advert: node.detector.forwarding_advert(id),
        });
        let view = PeerView {
            local_id: node.local.node,
            local: &self.report(),
            is_active: node.is_active(now),
            members: members.clone(),
            live_peers: live_peers.collect(),
            unreplicated_peers: self.replication.failed_peers(&links.collect::<Vec<LinkProgress>>(), now),
        };
        let mut conditions: Vec<Condition> =
            self.faults.is_drained.then_some(Condition::Drained).into_iter().collect();
        node.forwarding_advert = Some(view.add_conditions(&mut conditions));
        self.fitness = verdict::fitness(&conditions);
        self.announces_routes = verdict::route_withdrawal_reason(&conditions).is_none();
    }
}
