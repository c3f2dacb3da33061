//! Exchanges readiness reports with the other nodes about once a second, and publishes this node's readiness
//! issues. [`tidegate_health::comparison`] compares the reports.
//!
//! | File | Responsibility |
//! |---|---|
//! | `quiet_ports` | Detects interfaces behind a switch that is not forwarding yet |
//! | `routes` | Reports this node's routes |
//! | `rule_routes_file` | Saves the routes that this node has had in the rules' tables |
//! | `session_routes` | Finds replicated sessions whose hosts this node has no route to |
//! | `silent_ports` | Finds the ports on which a standby cannot reach the active node |

mod quiet_ports;
mod routes;
mod rule_routes_file;
mod session_routes;
pub(crate) mod silent_ports;

use crate::member_client::{MemberRequestError, RemoteMember};
use crate::node::Node;
use crate::ports::down_cause;
use crate::redundancy::ElectionSnapshot;
use crate::redundancy::report::sharing_faults;
use crate::services::virtual_services::unanswered_services_by_group;
use crate::services::{self, REPORTED_ADDRESSES_MAX};
use futures::future::join_all;
use quiet_ports::QuietPortDetector;
use rule_routes_file::RuleRoutesFile;
use session_routes::MissingRouteScanner;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::request::{self, NoParams};
use tidegate_api::{
    NodeReadiness, PortDownCause, PortReadiness, PortState, Ranking, ReadinessComparison, ReadinessIssue,
};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::{Engine, PeerAccess};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_dataplane::time::Now;
use tidegate_health::comparison::PeerComparator;
use tidegate_health::group::GroupHealth;
use tidegate_health::route_failover::{GroupState, RouteFailoverDecision};
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::MembershipState;
use tidegate_util::lock;
use tidegate_workers::dataplane::DataplaneMetrics;
use tokio::time::sleep;

/// Polling interval and timeout for querying the other members.
const MEMBER_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which this node's routes are compared with the peers' last reports. A failover must be known to be
/// pending before the engines' grace period for a lost uplink ends.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Target number of queries per second. In a larger cluster, each member is queried less often.
const TARGET_MEMBER_QUERIES_PER_S: usize = 8;

/// Keeps this node's readiness issues up to date. Never returns.
pub(crate) async fn monitor_readiness(node: Arc<Node>) {
    let mut memberships = node.core.membership.subscribe_to_cluster_handle();
    loop {
        if memberships.wait_for(Option::is_some).await.is_err() {
            return std::future::pending().await;
        }
        let mut checker = ReadinessChecker::default();
        checker.protect_remembered_peers(&node).await;
        let mut file = run_blocking(|| RuleRoutesFile::load(&node.core.config.cluster.state_directory));
        checker.comparator.route_history.restore(file.routes.clone());
        while node.core.membership.cluster().is_some() {
            let delay = checker.compare_and_publish_issues(&node).await;
            file.update(checker.comparator.route_history.rule_routes());
            let next_query_at: Instant = Instant::now() + delay;
            while Instant::now() < next_query_at {
                checker.update_route_failover(&node).await;
                silent_ports::evaluate(&node);
                sleep(ROUTE_CHECK_INTERVAL.min(next_query_at.saturating_duration_since(Instant::now())))
                    .await;
            }
        }
        checker.apply_route_failover(&node, RouteFailoverDecision::default()).await;
        checker.apply_peer_addresses(&node, Default::default()).await;
        *lock(&node.port_probes) = Default::default();
        node.redundancy.publish_readiness_comparison(ReadinessComparison::default());
        node.core.membership.update_policy_enforcement(|enforcement| enforcement.newest_peer_revision = None);
    }
}

/// State that is kept between readiness checks.
#[derive(Default)]
struct ReadinessChecker {
    comparator: PeerComparator,
    /// The value of `RouteFailoverDecision::is_pending` that all workers have confirmed, if any.
    is_failover_pending_on_workers: Option<bool>,
    peer_addresses_on_workers: Option<(BTreeSet<Addr>, PeerAccess)>,
    quiet_port_detector: QuietPortDetector,
    route_scanner: MissingRouteScanner,
}

impl ReadinessChecker {
    /// Closes the services of the peers from before a restart, because the first query waits for a peer that is stopped.
    async fn protect_remembered_peers(&mut self, node: &Node) {
        let peer_ids: Vec<u16> = node.other_forwarding_nodes().iter().map(|other| other.id).collect();
        let access = node.zone_services_status.update_peer_access(&node.core, &peer_ids, &BTreeMap::new());
        self.apply_peer_addresses(node, (BTreeSet::new(), access)).await;
    }

    /// Queries the other members and publishes this node's readiness issues. Returns the delay until the next
    /// check.
    async fn compare_and_publish_issues(&mut self, node: &Arc<Node>) -> Duration {
        let others = node.other_forwarding_nodes();
        let peer_ids: Vec<u16> = others.iter().map(|other| other.id).collect();
        self.comparator.set_peers(&peer_ids);
        lock(&node.port_probes).set_peers(&peer_ids);
        silent_ports::probe_own_addresses(node);
        let asked_at: Now = node.core.clock.now();
        let mut reporters = alive_nodes(node);
        let responses = join_all(others.iter().map(|other| query_readiness(node, other))).await;
        let mut all_responded = true;
        let mut newest_peer_revision = None;
        for (other, response) in others.iter().zip(responses) {
            match response {
                Ok(mut readiness) => {
                    lock(&node.port_probes).record_report((node.id(), other.id), &mut readiness, asked_at);
                    newest_peer_revision = newest_peer_revision.max(readiness.policy_revision);
                    self.comparator.record_report(other.id, readiness, node.core.clock.now());
                }
                Err(_) => {
                    all_responded = false;
                    reporters.retain(|it| it.node != other.id);
                }
            }
        }
        if node.core.membership.policy_enforcement().newest_peer_revision != newest_peer_revision {
            node.core.membership.update_policy_enforcement(|enforcement| {
                enforcement.newest_peer_revision = newest_peer_revision
            });
        }
        self.update_route_failover(node).await;
        let core = node.core.clone();
        let scan = tokio::task::spawn_blocking(move || unanswered_services_by_group(&core));
        let unanswered_services = scan.await.unwrap_or_default();
        let local = NodeReadiness { unanswered_services, ..local_readiness(node) };
        let policy = node.core.policy.active_policy();
        let zones: Vec<String> =
            policy.iter().flat_map(|it| it.policy.zones()).map(|zone| zone.name.to_string()).collect();
        let missing_routes: Vec<ReadinessIssue> = self.route_scanner.find_missing_routes(node).await;
        let mut comparison: ReadinessComparison =
            self.comparator.compare(&local, &zones, missing_routes, node.core.clock.now());
        comparison.node_wide_issues.extend(self.quiet_port_issues(node, &local).await);
        comparison.node_wide_issues.extend(self_detected_issues(node));
        let reported = comparison
            .readiness_by_node
            .values()
            .flat_map(|it| it.addresses.iter().take(REPORTED_ADDRESSES_MAX));
        let peer_addresses: BTreeSet<Addr> = reported.copied().map(Addr::from).collect();
        let access: PeerAccess = node.zone_services_status.update_peer_access(
            &node.core,
            &peer_ids,
            &comparison.readiness_by_node,
        );
        node.redundancy.publish_readiness_comparison(comparison);
        lock(&node.reported_incarnations).extend(reporters.iter().map(|it| (it.node, it.incarnation)));
        self.apply_peer_addresses(node, (peer_addresses, access)).await;
        if all_responded {
            MEMBER_QUERY_INTERVAL * others.len().div_ceil(TARGET_MEMBER_QUERIES_PER_S).max(1) as u32
        } else {
            MEMBER_QUERY_INTERVAL / 2
        }
    }

    async fn apply_peer_addresses(&mut self, node: &Node, addresses: (BTreeSet<Addr>, PeerAccess)) {
        if self.peer_addresses_on_workers.as_ref() != Some(&addresses) {
            let (copy, access) = addresses.clone();
            let update = move |engine: &mut Engine, _: Now| {
                engine.shard_state.set_peer_addresses(copy);
                engine.shard_state.set_peer_access(access);
            };
            let unresponsive_workers: Vec<u16> = node.core.workers.run_on_all(update).await.1;
            self.peer_addresses_on_workers = unresponsive_workers.is_empty().then_some(addresses);
        }
    }

    /// Compares this node's current routes with the peers' last reports, and acts on the result.
    async fn update_route_failover(&mut self, node: &Node) {
        let view: Option<Arc<ClusterLivenessView>> = node.replication.cluster_view();
        let is_in_sync = |id: u16| view.iter().flat_map(|view| view.in_sync_nodes()).any(|it| it.node == id);
        let decision: RouteFailoverDecision = self.comparator.check_routes(
            &local_readiness(node),
            is_in_sync,
            &group_states(node),
            node.core.clock.now(),
        );
        self.apply_route_failover(node, decision).await;
    }

    /// Passes the due handovers to the election, and notifies the workers whether a failover is pending.
    async fn apply_route_failover(&mut self, node: &Node, decision: RouteFailoverDecision) {
        let RouteFailoverDecision { is_pending, due_handovers } = decision;
        node.redundancy.publish_route_handovers(due_handovers);
        if self.is_failover_pending_on_workers != Some(is_pending) {
            let update =
                move |engine: &mut Engine, _: Now| engine.forwarder.set_route_failover_pending(is_pending);
            let unresponsive_workers: Vec<u16> = node.core.workers.run_on_all(update).await.1;
            self.is_failover_pending_on_workers = unresponsive_workers.is_empty().then_some(is_pending);
        }
    }

    /// Returns an issue for each interface that has received nothing since its carrier came up, for at most a
    /// minute. Returns none unless this node is a standby: active for no group while another node is active
    /// for one.
    async fn quiet_port_issues(&mut self, node: &Node, local: &NodeReadiness) -> Vec<ReadinessIssue> {
        let metrics = node.core.workers.fresh_metrics().await;
        let dataplane_metrics = node.core.port_control.metrics(&metrics.metrics_by_worker);
        let now = Instant::now();
        let kernel = node.core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
        let mut issues = Vec::new();
        for (index, port) in local.ports.iter().enumerate() {
            // A stopped service sends nothing, and no switch delays its links.
            let link = kernel.ports.get(index).and_then(|it| it.link.as_ref());
            if link.is_some_and(|link| node.core.followers.state_behind(&link.name).is_some()) {
                continue;
            }
            let rx_packets = dataplane_metrics.ports.get(&PortId(index as u8)).map_or(0, |it| it.rx_packets);
            if self.quiet_port_detector.update_and_check_quiet(
                &port.port,
                port.carries_traffic,
                rx_packets,
                now,
            ) {
                issues.push(ReadinessIssue::NoPacketsReceived { port: port.port.clone() });
            }
        }
        let election = node.redundancy.watch_election().borrow().clone();
        let is_standby = !node.redundancy.is_active_for_any_group()
            && election.groups.iter().any(|group| election.active_node(group.group, node.id()).is_some());
        if is_standby { issues } else { Vec::new() }
    }
}

async fn query_readiness(
    node: &Arc<Node>,
    other: &RemoteMember,
) -> Result<NodeReadiness, MemberRequestError> {
    other.send_request(&node.core, request::Readiness, &NoParams {}, MEMBER_QUERY_INTERVAL).await
}

fn local_ports(node: &Node) -> Vec<PortReadiness> {
    let ports = node.port_list(&DataplaneMetrics::default()).ports.into_iter();
    let update = node.core.kernel_mirror.subscribe_updates().borrow().clone();
    let ports = ports.map(|port| PortReadiness {
        carries_traffic: port.carries_traffic(),
        is_up_but_not_forwarding: port.is_up_but_not_forwarding,
        down_cause: match port.state == PortState::Up {
            true => PortDownCause::Unknown,
            false => down_cause(PortId(port.id), &update.forwarding_state, &node.port_runtimes),
        },
        port: port.name,
        zone: port.zone,
        mtu: port.mtu,
    });
    ports.collect()
}

/// Returns this node's interfaces, routes and readiness issues. Leaves `fitness` unset.
pub(crate) fn local_readiness(node: &Node) -> NodeReadiness {
    let update = node.core.kernel_mirror.subscribe_updates().borrow().clone();
    let groups: BTreeMap<GroupId, GroupHealth> = node.redundancy.group_health();
    NodeReadiness {
        ports: local_ports(node),
        // A reverted node reuses revision numbers, so a higher one must not make its peers count as outdated.
        policy_revision: node
            .core
            .membership
            .policy_enforcement()
            .enforced_revision
            .map(|(revision, _)| revision)
            .filter(|_| !node.core.membership.has_lost_changes()),
        issues: current_node_wide_issues(node),
        issues_by_group: groups.iter().map(|(id, it)| (id.0, it.issues.clone())).collect(),
        unanswered_services: node.redundancy.readiness_comparison().unanswered_services.clone(),
        sharing_faults: sharing_faults(&node.core, &node.redundancy.watch_election().borrow()),
        accepted_differences: node.accepted_peer_differences.names(),
        addresses: update
            .forwarding_state
            .local_addresses
            .iter()
            .take(REPORTED_ADDRESSES_MAX)
            .map(|it| it.to_ip())
            .collect(),
        port_addresses: update
            .forwarding_state
            .ports
            .iter()
            .flat_map(|port| port.addresses.iter().map(|it| it.addr()))
            .take(REPORTED_ADDRESSES_MAX)
            .collect(),
        service_ports: services::node_ports(&node.core),
        zones_with_unroutable_hosts: node
            .redundancy
            .readiness_comparison()
            .zones_with_unroutable_hosts
            .clone(),
        probe_results: BTreeMap::clone(&node.core.probe_results.load()),
        ranking: Ranking {
            services: node.core.followers.standings(node.core.clock.now()),
            uplink_ports: node.redundancy.readiness_comparison().uplink_ports.clone(),
            groups: groups.iter().map(|(id, it)| (id.0, it.ranking)).collect(),
        },
        ..routes::route_report(&update.forwarding_state, &node.core.config.ports, &node.core.uplinks.load())
    }
}

/// Returns this node's current readiness issues that are not specific to a redundancy group.
pub(crate) fn current_node_wide_issues(node: &Node) -> Vec<ReadinessIssue> {
    let mut issues = node.redundancy.readiness_comparison().node_wide_issues.clone();
    for issue in self_detected_issues(node) {
        if !issues.contains(&issue) {
            issues.push(issue);
        }
    }
    issues
}

fn alive_nodes(node: &Node) -> Vec<NodeIncarnation> {
    node.replication.cluster_view().map_or(Vec::new(), |view| view.alive_nodes().to_vec())
}

/// Returns the issues of all nodes that are not specific to a redundancy group, by node ID. A port that is still being
/// opened counts at once, and so do all ports of a peer that has restarted since its last report.
pub(crate) fn issues_by_node(node: &Node) -> BTreeMap<u64, Vec<ReadinessIssue>> {
    let mut restarted = alive_nodes(node);
    restarted.retain(|it| {
        lock(&node.reported_incarnations).get(&it.node).is_some_and(|old| *old != it.incarnation)
    });
    let issues_of = |(id, report): (&u16, &NodeReadiness)| {
        let (mut issues, cause) = (report.issues.clone(), PortDownCause::NotOpenedYet);
        let has_restarted = restarted.iter().any(|it| it.node == *id);
        for port in report.ports.iter().filter(|port| has_restarted || port.down_cause == cause) {
            let issue = ReadinessIssue::NoCarrier { port: port.port.clone(), cause };
            if !issues.contains(&issue) {
                issues.push(issue);
            }
        }
        (u64::from(*id), issues)
    };
    let local = NodeReadiness {
        ports: local_ports(node),
        issues: current_node_wide_issues(node),
        ..Default::default()
    };
    let comparison = node.redundancy.readiness_comparison();
    comparison.readiness_by_node.iter().chain([(&node.id(), &local)]).map(issues_of).collect()
}

/// Returns the readiness issues that need no comparison with another node.
fn self_detected_issues(node: &Node) -> Vec<ReadinessIssue> {
    let mut issues = Vec::new();
    let Some(cluster) = node.core.membership.cluster() else { return issues };
    if matches!(
        *cluster.subscribe_membership_state().borrow(),
        MembershipState::StoreFailed { has_lost_changes: false, .. }
    ) {
        issues.push(ReadinessIssue::RaftStoreFailed);
    }
    if cluster.has_lost_changes() {
        issues.push(ReadinessIssue::ChangesLost);
    } else if node.core.address_lists.has_missed_changes() {
        issues.push(ReadinessIssue::OldLists);
    }
    let policy = node.core.policy.active_policy();
    let allocates_nat_ports = policy
        .as_ref()
        .and_then(|it| it.policy.nat_rules().cloned())
        .is_some_and(|nat| nat.allocates_ports());
    if allocates_nat_ports
        && cluster.subscribe_state().borrow().nat_ports.blocks_usable_by(cluster.local_node_id()).is_empty()
    {
        issues.push(ReadinessIssue::NoNatPorts);
    }
    if node.gateway.has_startup_error() {
        issues.push(ReadinessIssue::VpnGatewayNotRunning);
    }
    if node.core.forwarding_nodes().len() > 1
        && node.redundancy.watch_election().borrow().has_group_on_unreachable_node()
    {
        issues.push(ReadinessIssue::PeerSessionsMissing);
    }
    issues
}

fn group_states(node: &Node) -> Vec<GroupState> {
    let election: Arc<ElectionSnapshot> = node.redundancy.watch_election().borrow().clone();
    let health: BTreeMap<GroupId, GroupHealth> = node.redundancy.group_health();
    let adverts = |group: GroupId| {
        election
            .adverts_by_node
            .iter()
            .filter_map(|(id, _)| Some((*id, *election.advert(*id, group)?)))
            .collect()
    };
    election
        .groups
        .iter()
        .filter_map(|it| Some(GroupState::new(it, health.get(&it.group)?, adverts(it.group))))
        .collect()
}
