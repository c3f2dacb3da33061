//! Collects this node's conditions from its components. [`tidegate_health`] decides what they mean.
//!
//! | Module | Contents |
//! |---|---|
//! | `advertise` | Monitors replication, and keeps the summary in this node's heartbeats current |
//! | `advisories` | The conditions that only `status` and the metrics need |
//! | `ipsec` | Packets that are dropped because they require IPsec |
//! | `min_age` | Replies that peers drop because of `min_age_s` |

mod advertise;
mod advisories;
pub(crate) mod ipsec;
pub(crate) mod min_age;

pub(crate) use advertise::advertise_health;
pub(crate) use advisories::{StatusDetails, read_config_file};

use crate::cluster::report as cluster_report;
use crate::node::Node;
use crate::readiness::local_readiness;
use crate::redundancy::ElectionSnapshot;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidegate_api::{ClusterStatus, NodeReadiness, PortDetails, PortState, SyncStatus};
use tidegate_dataplane::route::{PortId, PortSet};
use tidegate_health::condition::Condition;
use tidegate_health::peers::{Peer, PeerView};
use tidegate_health::report::ReadinessComparison;
use tidegate_sync::forwarding_advert::ForwardingAdvert;
use tidegate_util::lock;
use tidegate_workers::dataplane::DataplaneMetrics;

#[derive(Default)]
pub(crate) struct NodeHealth {
    pub(crate) conditions: Vec<Condition>,
    /// The pairs of live nodes that cannot replicate, in both orders.
    pub(crate) failed_links: BTreeSet<(u16, u16)>,
    /// True if a peer may have withdrawn its routes in favour of this node.
    pub(crate) is_covering_for_peer: bool,
    /// `None` on a witness and on a standalone node.
    advert: Option<ForwardingAdvert>,
    ports_down_on_peers: Vec<(u16, PortSet)>,
}

/// Returns the node's current conditions, without querying workers or other members. Without `details`, it skips
/// conditions that have no effect on where traffic goes, because some of them are slow to find.
pub(crate) fn collect(node: &Node, details: Option<&StatusDetails<'_>>) -> NodeHealth {
    let mut health = NodeHealth { conditions: dead_workers(node).collect(), ..NodeHealth::default() };
    let cluster: Option<ClusterStatus> =
        details.and_then(|it| it.cluster.cloned()).or_else(|| node.local_cluster_status());
    if !node.is_witness() {
        add_forwarding_conditions(
            node,
            cluster.as_ref(),
            details.and_then(|it| it.sync),
            &mut health.conditions,
        );
    }
    match &cluster {
        Some(cluster) => health.conditions.extend(cluster_report::conditions(cluster)),
        None if node.is_witness() => health.conditions.push(Condition::WitnessWithoutCluster),
        None => health.conditions.push(Condition::Standalone),
    }
    if cluster.is_some() && !node.is_witness() {
        compare_with_peers(node, &mut health);
    }
    if let Some(details) = details {
        advisories::add_conditions(node, details, &mut health.conditions);
    }
    health
}

pub(crate) fn dead_workers(node: &Node) -> impl Iterator<Item = Condition> {
    let dead =
        node.workers_alive.iter().enumerate().filter(|(_, is_alive)| !is_alive.load(Ordering::Relaxed));
    dead.map(|(worker, _)| Condition::WorkerDead(worker))
}

fn add_forwarding_conditions(
    node: &Node,
    cluster: Option<&ClusterStatus>,
    sync: Option<&SyncStatus>,
    conditions: &mut Vec<Condition>,
) {
    let ports: Vec<PortDetails> = node.port_list(&DataplaneMetrics::default()).ports;
    if conditions.is_empty() && ports.iter().all(PortDetails::carries_traffic) {
        // A port opens slightly before the workers start using it.
        let unready =
            node.core.update_delivery.workers_with_stale_port_state(ports.iter().map(|it| PortId(it.id)));
        conditions.extend(unready.into_iter().map(Condition::WorkerNotReady));
    }
    conditions.extend(ports.iter().filter_map(port_condition));
    if !ports.is_empty() && !ports.iter().any(PortDetails::carries_traffic) {
        conditions.push(Condition::NoPortUp);
    }
    let policy_problem: Option<String> = cluster.and_then(cluster_report::policy_not_enforced_reason);
    match node.core.policy.active_policy() {
        Some(active) => {
            conditions.extend(policy_problem.map(Condition::PolicyNotEnforced));
            let zoneless = ports
                .into_iter()
                .filter(|port| active.policy.zones().iter().all(|zone| *zone.name != *port.zone));
            conditions
                .extend(zoneless.map(|port| Condition::UndefinedZone { port: port.name, zone: port.zone }));
        }
        None => conditions.push(Condition::NoPolicy(policy_problem.unwrap_or_else(|| {
            if let Some(reason) = node.core.policy.former_member_error().filter(|_| cluster.is_none()) {
                return reason.to_string();
            }
            "no policy is loaded, so all traffic is denied; join a cluster (`tidegate cluster join TOKEN`), \
             create one (`tidegate cluster init`), or set `policy` in the configuration to a policy file"
                .to_owned()
        }))),
    }
    conditions.extend((!node.core.kernel_mirror.status().in_sync).then_some(Condition::RoutesNotRead));
    // Only `status` shows the progress of a resync, because other callers log each new reason.
    let out_of_sync_reason = match sync {
        Some(sync) => sync.out_of_sync_reason(),
        None => node.replication.out_of_sync_reason(&node.core.node_names()),
    };
    conditions.extend(out_of_sync_reason.map(Condition::OutOfSync));
    conditions.extend(node.redundancy.is_drained().then_some(Condition::Drained));
    conditions.extend(node.redundancy.is_drained_without_peer().then_some(Condition::DrainedWithoutPeer));
    conditions.extend(node.is_stopping.load(Ordering::Relaxed).then_some(Condition::Stopping));
}

fn port_condition(port: &PortDetails) -> Option<Condition> {
    let name: &str = &port.name;
    let text: String = match (&port.state, &port.problem) {
        (_, None) if port.carries_traffic() => return None,
        (_, None) => format!("port {name} is still being initialised"),
        (PortState::Up, Some(problem)) => format!("port {name}: {problem}"),
        // `absent` also covers an interface that exists but that the dataplane has not opened.
        (PortState::Absent, Some(problem)) if port.interface.is_some() => {
            format!("Tidegate cannot attach to port {name}: {problem}")
        }
        (state, Some(problem)) => format!("port {name} is {state}: {problem}"),
    };
    Some(if port.carries_traffic() { Condition::PortFault(text) } else { Condition::PortDown(text) })
}

fn compare_with_peers(node: &Node, health: &mut NodeHealth) {
    let comparison: Arc<ReadinessComparison> = node.redundancy.readiness_comparison();
    let election: Arc<ElectionSnapshot> = node.redundancy.watch_election().borrow().clone();
    let (local_id, others) = (node.id(), node.other_forwarding_nodes());
    let is_active =
        |id: u16| election.groups.iter().any(|it| election.active_node(it.group, local_id) == Some(id));
    let running =
        others.iter().filter(|it| it.is_alive() || election.forwarding_adverts.contains_key(&it.id));
    let live_peers = running.map(|other| Peer {
        id: other.id,
        name: other.name.clone(),
        is_active: is_active(other.id),
        report: comparison.readiness_by_node.get(&other.id),
        advert: election.forwarding_adverts.get(&other.id).copied(),
    });
    let local: NodeReadiness = local_readiness(node);
    let view = PeerView {
        local_id,
        local: &local,
        is_active: is_active(local_id),
        members: others.iter().map(|other| other.id).chain([local_id]).collect(),
        live_peers: live_peers.collect(),
        unreplicated_peers: lock(&node.unreplicated_peers).clone(),
    };
    if !comparison.is_first_peer_comparison_done && !view.live_peers.is_empty() {
        health.conditions.push(Condition::FirstComparisonPending);
    }
    health.is_covering_for_peer = view.is_covering_for_peer();
    health.advert = Some(view.add_conditions(&mut health.conditions));
    (health.failed_links, health.ports_down_on_peers) = (view.failed_links(), view.ports_down_on_peers());
}
