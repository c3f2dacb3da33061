use super::*;
use crate::report::{PortReadiness, UplinkRoute};
use tidegate_dataplane::session::owner::NodeIncarnation;

const GROUP: GroupId = GroupId(1);

/// Returns the report of a node with a default route through each of the given interfaces.
fn with_uplinks(ports: &[&str]) -> NodeReadiness {
    let port =
        |name: &str| PortReadiness { port: name.into(), zone: "wan".into(), ..PortReadiness::default() };
    let uplink = |port: &&str| UplinkRoute {
        prefix: "0.0.0.0/0".into(),
        port: (*port).into(),
        gateway_count: 1,
        unprobed_count: 0,
    };
    NodeReadiness {
        ports: vec![port("wan1"), port("wan2")],
        uplinks: ports.iter().map(uplink).collect(),
        ..NodeReadiness::default()
    }
}

/// A cluster as seen by node 1.
struct Cluster {
    local: NodeReadiness,
    peers: BTreeMap<u16, NodeReadiness>,
    accepted: Vec<String>,
    group: GroupState,
    failover: RouteFailover,
    now: Now,
}

fn claim_of(node: u16, reason: ClaimReason) -> ActiveNodeClaim {
    ActiveNodeClaim::default().next(Some(NodeIncarnation { node, incarnation: 1 }), reason)
}

impl Cluster {
    /// Returns a pair with the given uplinks, in which node 1 is active.
    fn pair(local: &[&str], standby: &[&str]) -> Cluster {
        let mut cluster = Cluster {
            local: with_uplinks(local),
            peers: BTreeMap::new(),
            accepted: Vec::new(),
            group: GroupState {
                group: GROUP,
                claim: claim_of(1, ClaimReason::Vacant),
                is_active_here: true,
                local_penalty: 0,
                local_issues: Vec::new(),
                ranks: Vec::new(),
                adverts: BTreeMap::new(),
            },
            failover: RouteFailover::default(),
            now: Now(0),
        };
        cluster.set_peer(2, 100, standby);
        cluster
    }

    fn set_peer(&mut self, id: u16, priority: u8, uplinks: &[&str]) {
        let advert = GroupAdvert {
            group_id: GROUP,
            winning_claim: self.group.claim,
            priority,
            health_penalty: 0,
            sharing: Default::default(),
        };
        self.group.adverts.insert(id, advert);
        self.peers.insert(id, with_uplinks(uplinks));
    }

    /// Advances the time. Returns whether a failover is pending, and the target if the handover is due.
    fn after(&mut self, ms: u64) -> (bool, Option<u16>) {
        self.now.0 += ms;
        let routes = RouteComparison {
            local: &self.local,
            history: &SpecificRouteHistory::default(),
            peers: self.peers.iter().map(|(id, peer)| (*id, peer)).collect(),
            accepted: &self.accepted,
        };
        let decision = self.failover.evaluate(&routes, std::slice::from_ref(&self.group), self.now);
        (decision.is_pending, decision.due_handovers.first().map(|handover| handover.target))
    }

    /// Returns the decision after the current state has lasted for the whole delay.
    fn settle(&mut self) -> (bool, Option<u16>) {
        self.after(0);
        self.after(ROUTE_FAILOVER_DELAY_MS)
    }
}

#[test]
fn failover_is_pending_before_it_is_due() {
    let mut cluster = Cluster::pair(&["wan2"], &["wan1", "wan2"]);
    assert_eq!(cluster.after(0), (true, None));
    assert_eq!(cluster.after(ROUTE_FAILOVER_DELAY_MS / 2), (true, None));
    assert_eq!(cluster.after(ROUTE_FAILOVER_DELAY_MS / 2), (true, Some(2)));
}

#[test]
fn returning_route_restarts_the_delay() {
    let mut cluster = Cluster::pair(&[], &["wan1"]);
    cluster.after(0);
    cluster.local = with_uplinks(&["wan1"]);
    assert_eq!(cluster.after(ROUTE_FAILOVER_DELAY_MS / 2), (false, None));
    cluster.local = with_uplinks(&[]);
    assert_eq!(cluster.after(ROUTE_FAILOVER_DELAY_MS), (true, None));
}

#[test]
fn equal_or_different_losses_move_nothing() {
    assert_eq!(Cluster::pair(&[], &[]).settle(), (false, None));
    assert_eq!(Cluster::pair(&["wan2"], &["wan2"]).settle(), (false, None));
    assert_eq!(Cluster::pair(&["wan2"], &["wan1"]).settle(), (false, None));
}

#[test]
fn accepted_difference_moves_nothing() {
    let mut cluster = Cluster::pair(&["wan2"], &["wan1", "wan2"]);
    cluster.accepted = vec!["way:wan".to_owned()];
    assert_eq!(cluster.settle(), (false, None));
}

#[test]
fn lost_rule_route_blocks_no_failover() {
    let mut cluster = Cluster::pair(&["wan2"], &["wan1", "wan2"]);
    let issue = ReadinessIssue::NoRuleRoute { table: 100, zone: "dmz".into() };
    cluster.peers.get_mut(&2).unwrap().issues_by_group.insert(GROUP.0, vec![issue]);
    cluster.group.adverts.get_mut(&2).unwrap().health_penalty = penalty::MINOR_ISSUE;
    assert_eq!(cluster.settle(), (true, Some(2)));
}

#[test]
fn unready_standby_is_no_target() {
    let faults: [fn(&mut Cluster); 5] = [
        |cluster| cluster.group.adverts.get_mut(&2).unwrap().priority = 0,
        |cluster| cluster.group.adverts.get_mut(&2).unwrap().health_penalty = 2,
        |cluster| cluster.group.adverts.clear(),
        |cluster| cluster.peers.clear(),
        |cluster| {
            cluster.peers.get_mut(&2).unwrap().issues_by_group.insert(1, vec![ReadinessIssue::NoNatPorts]);
        },
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        let mut cluster = Cluster::pair(&[], &["wan1"]);
        fault(&mut cluster);
        assert_eq!(cluster.settle(), (false, None), "fault {index}");
    }
}

#[test]
fn target_has_the_route_despite_lower_priority() {
    let mut cluster = Cluster::pair(&[], &["wan1"]);
    cluster.set_peer(3, 200, &[]);
    assert_eq!(cluster.settle(), (true, Some(2)));
}

#[test]
fn forced_failover_stands_until_another_loss() {
    let mut cluster = Cluster::pair(&["wan2"], &["wan1", "wan2"]);
    cluster.group.claim = claim_of(1, ClaimReason::Forced);
    assert_eq!(cluster.settle(), (false, None));
    cluster.local = with_uplinks(&[]);
    assert_eq!(cluster.settle(), (true, Some(2)));
}

#[test]
fn sessions_stay_protected_after_the_handover() {
    // Fails if the former active node may end idle sessions whose uplink the new active node has.
    let mut cluster = Cluster::pair(&["wan2"], &["wan1", "wan2"]);
    (cluster.group.claim, cluster.group.is_active_here) = (claim_of(2, ClaimReason::MonitorsFailed), false);
    assert_eq!(cluster.settle(), (true, None));
    cluster.set_peer(2, 100, &["wan2"]);
    assert_eq!(cluster.after(0), (false, None));
}

#[test]
fn each_route_has_its_own_delay() {
    // Fails if a series of short differences adds up to a failover.
    let mut cluster = Cluster::pair(&[], &["wan1", "wan2"]);
    for kept in ["wan1", "wan2"].repeat(10) {
        cluster.local = with_uplinks(&[kept]);
        assert_eq!(cluster.after(1_000), (true, None));
    }
}

#[test]
fn last_default_route_outweighs_only_spare_uplinks() {
    for (local, minor_failures, target) in [(&[][..], 1, Some(2)), (&[], 0, None), (&["wan2"], 1, None)] {
        let mut cluster = Cluster::pair(local, &["wan1"]);
        cluster.group.adverts.get_mut(&2).unwrap().health_penalty = 2;
        let rank = CandidateRank {
            group: GROUP,
            node: 2,
            health_penalty: 2,
            minor_failures,
            missing_default_routes: 0,
            has_role_fault: false,
        };
        cluster.group.ranks = vec![CandidateRank { node: 1, ..rank }, rank];
        assert_eq!(cluster.settle().1, target, "{local:?} {minor_failures}");
    }
}
