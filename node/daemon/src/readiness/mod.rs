//! Determines whether this node is ready to take over another node's traffic.
//!
//! Members query each other's interfaces and routes about once a second. Each node compares itself with the
//! others and reports its own readiness issues ([`ReadinessIssue`]). `status`, `/readyz`, `cluster impact`,
//! switchovers and drills use these issues, and heartbeats carry them as a number.
//!
//! | File | Responsibility |
//! |---|---|
//! | `compare` | Compares this node with its peers |
//! | `fitness` | Decides whether routers should send traffic to this node |
//! | `quiet_ports` | Detects interfaces behind a switch that is not forwarding yet |
//! | `route_failover` | Decides when a group moves to a standby that has a route which this node is missing |
//! | `routes` | Reports this node's routes, and finds the routes that only a peer has |

mod compare;
mod fitness;
mod quiet_ports;
mod route_failover;
mod routes;

use crate::member_client::{MemberRequestError, RemoteMember};
use crate::node::Node;
use crate::ports::down_cause;
use crate::redundancy::{ElectionSnapshot, ReadinessComparison};
use compare::{NodeHealthRank, ReadinessIssueDebouncer, is_accepted};
use fitness::SelfCheckResult;
use futures::future::join_all;
use quiet_ports::QuietPortDetector;
use route_failover::{GroupState, RouteComparison, RouteFailover, RouteFailoverDecision};
use routes::SpecificRouteHistory;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::request::{self, NoParams};
use tidegate_api::{
    ForwardingFitness, NodeReadiness, PortDownCause, PortReadiness, PortState, ReadinessIssue,
};
use tidegate_dataplane::engine::{Engine, MissingRoute};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::owner::ClusterLivenessView;
use tidegate_dataplane::time::Now;
use tidegate_netlink::ForwardingState;
use tidegate_rules::TUNNEL_ZONE;
use tidegate_sync_net::cluster::MembershipState;
use tidegate_workers::dataplane::DataplaneMetrics;
use tokio::time::sleep;

/// Polling interval and timeout for querying the other members.
const MEMBER_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which this node's routes are compared with the peers' last reports. A failover must be known to be
/// pending before the engines' grace period for a lost uplink ends.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Age beyond which a peer's report no longer justifies a route failover.
const MAX_REPORT_AGE: Duration = Duration::from_secs(4);
/// Target number of queries per second. In a larger cluster, each member is queried less often.
const TARGET_MEMBER_QUERIES_PER_S: usize = 8;
/// Number of session slots that a worker scans for missing routes per call, to bound packet latency.
const SESSION_SLOTS_PER_SCAN_STEP: u32 = 1_024;
/// Maximum number of such calls per worker in each readiness check.
const MAX_SCAN_STEPS_PER_CHECK: usize = 4;

/// Keeps this node's readiness issues up to date. Never returns.
pub(crate) async fn monitor_readiness(node: Arc<Node>) {
    let mut memberships = node.core.membership.subscribe_to_cluster_handle();
    loop {
        if memberships.wait_for(Option::is_some).await.is_err() {
            return std::future::pending().await;
        }
        let mut checker = ReadinessChecker::default();
        while node.core.membership.cluster().is_some() {
            let delay = checker.compare_and_publish_issues(&node).await;
            let next_query_at: Instant = Instant::now() + delay;
            while Instant::now() < next_query_at {
                checker.update_route_failover(&node).await;
                sleep(ROUTE_CHECK_INTERVAL.min(next_query_at.saturating_duration_since(Instant::now())))
                    .await;
            }
        }
        checker.apply_route_failover(&node, RouteFailoverDecision::default()).await;
        node.redundancy.publish_readiness_comparison(ReadinessComparison::default());
        node.core.membership.update_policy_enforcement(|enforcement| enforcement.newest_peer_revision = None);
    }
}

/// State that is kept between readiness checks.
#[derive(Default)]
struct ReadinessChecker {
    readiness_by_node: BTreeMap<u16, NodeReadiness>,
    report_received_at: BTreeMap<u16, Instant>,
    route_history: SpecificRouteHistory,
    route_failover: RouteFailover,
    /// The value of `RouteFailoverDecision::is_pending` that all workers have confirmed, if any.
    is_failover_pending_on_workers: Option<bool>,
    debouncer: ReadinessIssueDebouncer,
    quiet_port_detector: QuietPortDetector,
    route_scanner: MissingRouteScanner,
}

impl ReadinessChecker {
    /// Queries the other members and publishes this node's readiness issues. Returns the delay until the next
    /// check.
    async fn compare_and_publish_issues(&mut self, node: &Arc<Node>) -> Duration {
        let others = node.other_forwarding_nodes();
        self.readiness_by_node.retain(|id, _| others.iter().any(|other| other.id == *id));
        self.report_received_at.retain(|id, _| others.iter().any(|other| other.id == *id));
        let responses = join_all(others.iter().map(|other| query_readiness(node, other))).await;
        let mut all_responded = true;
        let mut newest_peer_revision = None;
        for (other, response) in others.iter().zip(responses) {
            match response {
                Ok(readiness) => {
                    newest_peer_revision = newest_peer_revision.max(readiness.policy_revision);
                    self.readiness_by_node.insert(other.id, readiness);
                    self.report_received_at.insert(other.id, Instant::now());
                }
                // An older release does not have this endpoint. The member's state is unknown, which is not a
                // readiness issue.
                Err(MemberRequestError::NotFound) => {}
                Err(MemberRequestError::Failed(_)) => all_responded = false,
            }
        }
        if node.core.membership.policy_enforcement().newest_peer_revision != newest_peer_revision {
            node.core.membership.update_policy_enforcement(|enforcement| {
                enforcement.newest_peer_revision = newest_peer_revision
            });
        }
        self.update_route_failover(node).await;
        let local = local_readiness(node);
        self.route_history.record(&local);
        let mut issues =
            compare::issues_relative_to_peers(&local, &self.route_history, &self.readiness_by_node);
        issues.extend(self.route_scanner.find_missing_routes(node).await);
        let mut issues = self.debouncer.debounce(issues, Instant::now());
        issues.extend(self.quiet_port_issues(node, &local).await);
        let accepted = operator_accepted_issue_names(node, &self.readiness_by_node);
        let (accepted_differences, mut issues): (Vec<ReadinessIssue>, Vec<ReadinessIssue>) =
            issues.into_iter().partition(|issue| is_accepted(issue, &accepted));
        issues.extend(self_detected_issues(node));
        node.redundancy.publish_readiness_comparison(ReadinessComparison {
            node_wide_issues: issues,
            accepted_differences,
            readiness_by_node: self.readiness_by_node.clone(),
            is_first_peer_comparison_done: true,
        });
        if all_responded {
            MEMBER_QUERY_INTERVAL * others.len().div_ceil(TARGET_MEMBER_QUERIES_PER_S).max(1) as u32
        } else {
            MEMBER_QUERY_INTERVAL / 2
        }
    }

    /// Compares this node's current routes with the peers' last reports, and acts on the result.
    async fn update_route_failover(&mut self, node: &Node) {
        let local: NodeReadiness = local_routes(node);
        self.route_history.record(&local);
        let now: Instant = Instant::now();
        let view: Option<Arc<ClusterLivenessView>> = node.replication.cluster_view();
        let is_usable = |id: u16| {
            view.as_ref().is_some_and(|view| view.in_sync_nodes().iter().any(|it| it.node == id))
                && self.report_received_at.get(&id).is_some_and(|at| now.duration_since(*at) < MAX_REPORT_AGE)
        };
        let accepted: Vec<String> = operator_accepted_issue_names(node, &self.readiness_by_node);
        let routes: RouteComparison<'_> = RouteComparison {
            local: &local,
            history: &self.route_history,
            peers: self
                .readiness_by_node
                .iter()
                .filter(|(id, _)| is_usable(**id))
                .map(|(id, report)| (*id, report))
                .collect(),
            accepted: &accepted,
        };
        let decision: RouteFailoverDecision = self.route_failover.evaluate(&routes, &group_states(node), now);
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
        let mut issues = Vec::new();
        for (index, port) in local.ports.iter().enumerate() {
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

/// Returns the names of the readiness issues that an operator has accepted with `tidegate node accept`. An
/// issue accepted on any node is accepted on all.
fn operator_accepted_issue_names(node: &Node, others: &BTreeMap<u16, NodeReadiness>) -> Vec<String> {
    let accepted_by_peers = others.values().flat_map(|other| other.accepted_differences.iter().cloned());
    node.accepted_peer_differences.names().into_iter().chain(accepted_by_peers).collect()
}

/// Returns this node's interfaces, routes and readiness issues, as reported to other members.
pub(crate) fn local_readiness(node: &Node) -> NodeReadiness {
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
    let groups = node.redundancy.readiness_issues().into_iter().map(|(id, issues)| (id.0, issues));
    NodeReadiness {
        ports: ports.collect(),
        policy_revision: node
            .core
            .membership
            .policy_enforcement()
            .enforced_revision
            .map(|(revision, _)| revision),
        issues: current_node_wide_issues(node),
        issues_by_group: groups.collect(),
        accepted_differences: node.accepted_peer_differences.names(),
        fitness: self_check(node).forwarding_fitness_and_reason().0,
        ..routes::route_report(&update.forwarding_state, &node.core.config.ports)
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

/// Returns the readiness issues that need no comparison with another node.
fn self_detected_issues(node: &Node) -> Vec<ReadinessIssue> {
    let mut issues = Vec::new();
    let Some(cluster) = node.core.membership.cluster() else { return issues };
    if matches!(*cluster.subscribe_membership_state().borrow(), MembershipState::StoreFailed { .. }) {
        issues.push(ReadinessIssue::RaftStoreFailed);
    }
    if node.core.address_lists.has_missed_changes() {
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
    if node.redundancy.watch_election().borrow().has_group_on_unreachable_node() {
        issues.push(ReadinessIssue::PeerSessionsMissing);
    }
    issues
}

/// Returns true if a reachable node is in better condition, or if an unreachable node is still answering for
/// virtual addresses. A lone survivor is otherwise as ready as it can be.
pub(crate) fn has_healthier_peer(node: &Node) -> bool {
    let comparison = node.redundancy.readiness_comparison();
    let issues: Vec<ReadinessIssue> = current_node_wide_issues(node);
    if node.redundancy.watch_election().borrow().has_group_on_unreachable_node() {
        return true;
    }
    let election = node.redundancy.watch_election().borrow().clone();
    let is_active =
        |id: u16| election.groups.iter().any(|it| election.active_node(it.group, node.id()) == Some(id));
    let local_condition: NodeHealthRank<'_> =
        NodeHealthRank { issues: &issues, is_active: is_active(node.id()) };
    let others = node.other_forwarding_nodes();
    let alive_peers = others.iter().filter(|other| other.is_alive());
    let mut peer_conditions = alive_peers.filter_map(|other| {
        Some(NodeHealthRank {
            issues: &comparison.readiness_by_node.get(&other.id)?.issues,
            is_active: is_active(other.id),
        })
    });
    peer_conditions.any(|peer| compare::is_peer_healthier(peer, local_condition))
}

/// Returns true if other members are reachable but the first comparison with them has not finished.
pub(crate) fn is_first_peer_comparison_pending(node: &Node) -> bool {
    !node.redundancy.readiness_comparison().is_first_peer_comparison_done
        && node.other_forwarding_nodes().iter().any(RemoteMember::is_alive)
}

/// Returns the reason that routers should not send traffic to this node, if any.
pub(crate) fn route_withdrawal_reason(node: &Node) -> Option<String> {
    if node.core.membership.cluster().is_none() {
        // A standalone node has no peer to compare with, so its own state decides.
        let drained = node.redundancy.is_drained().then(|| ReadinessIssue::Drained.to_string());
        return node.readiness_probe().problems.into_iter().next().or(drained);
    }
    if is_first_peer_comparison_pending(node) {
        return Some(
            "this node has not yet compared its interfaces and routes with those of its peers".to_owned(),
        );
    }
    let (comparison, others) = (node.redundancy.readiness_comparison(), node.other_forwarding_nodes());
    let alive_peers = others.iter().filter(|other| other.is_alive());
    // A peer that has not reported yet has only just appeared, and does not count as healthier.
    let peer_fitness = |other: &RemoteMember| {
        comparison.readiness_by_node.get(&other.id).map_or(ForwardingFitness::CannotForward, |it| it.fitness)
    };
    self_check(node).route_withdrawal_reason(alive_peers.map(peer_fitness).min())
}

fn self_check(node: &Node) -> SelfCheckResult {
    let check = SelfCheckResult::from_node(node);
    if has_healthier_peer(node) { check.with_issues(&current_node_wide_issues(node)) } else { check }
}

fn local_routes(node: &Node) -> NodeReadiness {
    let forwarding: Arc<ForwardingState> =
        node.core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    routes::route_report(&forwarding, &node.core.config.ports)
}

fn group_states(node: &Node) -> Vec<GroupState> {
    let election: Arc<ElectionSnapshot> = node.redundancy.watch_election().borrow().clone();
    let mut issues: BTreeMap<GroupId, Vec<ReadinessIssue>> = node.redundancy.readiness_issues();
    election
        .groups
        .iter()
        .filter_map(|status| {
            Some(GroupState {
                group: status.group,
                claim: status.active_node_claim,
                is_active_here: status.address_announcement_seq != 0,
                local_penalty: node.redundancy.election_inputs(status.group)?.penalty_without_drain,
                local_issues: issues.remove(&status.group).unwrap_or_default(),
                adverts: election
                    .adverts_by_node
                    .iter()
                    .filter_map(|(id, _)| Some((*id, *election.advert(*id, status.group)?)))
                    .collect(),
            })
        })
        .collect()
}

/// Finds replicated sessions for which this node has no route into the session's zone, by scanning the
/// workers' session tables incrementally.
#[derive(Default)]
struct MissingRouteScanner {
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
    async fn find_missing_routes(&mut self, node: &Node) -> Vec<ReadinessIssue> {
        let route_generation = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.generation();
        if self.route_generation != route_generation || self.worker_scans.is_empty() {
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
                engine.shard_state.scan_missing_routes(cursor, SESSION_SLOTS_PER_SCAN_STEP, now)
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
