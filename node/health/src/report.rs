//! The readiness report that nodes exchange about once per second, and the result of comparing the reports.

use crate::issue::{PortDownCause, ReadinessIssue};
use crate::service::ServiceStanding;
use crate::uplink::UplinkHealth;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The readiness report that members exchange to compare their configuration and state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReadiness {
    pub ports: Vec<PortReadiness>,
    /// The node's best default routes.
    #[serde(rename = "routes")]
    pub default_routes: Vec<ZoneRoute>,
    /// The node's default routes of any metric, by interface.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uplinks: Vec<UplinkRoute>,
    /// The node's other routes through gateways.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub specific_routes: Vec<ZoneRoute>,
    /// True if `specific_routes` is empty because the routing table is too large to compare.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub omits_specific_routes: bool,
    /// The routes in the tables that rules select for transit traffic, by table.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rule_tables: BTreeMap<u32, RuleTable>,
    /// The uplinks' own tables that a rule selects, each with the route that it has while the uplink works. `rule_tables`
    /// omits those routes, because they follow the probes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub selected_uplink_tables: BTreeSet<(u32, ZoneRoute)>,
    /// The active policy revision.
    pub policy_revision: Option<u32>,
    /// Issues that apply to every redundancy group.
    #[serde(rename = "lacks")]
    pub issues: Vec<ReadinessIssue>,
    /// All issues for each redundancy group, by group ID.
    #[serde(rename = "groups")]
    pub issues_by_group: BTreeMap<u8, Vec<ReadinessIssue>>,
    /// The virtual services that have no program and are not accepted, by group ID. They are separate from the other
    /// issues, which affect elections and routes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unanswered_services: BTreeMap<u8, Vec<ReadinessIssue>>,
    /// Why the node shares no hosts, by group ID, if its heartbeats cannot say that.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sharing_faults: BTreeMap<u8, String>,
    /// Names of the differences between nodes that an operator has accepted on the reporting node with `node
    /// accept`.
    #[serde(rename = "accepted")]
    pub accepted_differences: Vec<String>,
    /// The node's ability to forward.
    pub fitness: ForwardingFitness,
    pub ranking: Ranking,
    /// The node's own addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// Those of its addresses that are on firewall interfaces.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub port_addresses: Vec<IpAddr>,
    pub service_ports: tidegate_rules::NodePorts,
    /// The zones with a session's host to which the node has no route.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub zones_with_unroutable_hosts: BTreeSet<String>,
    /// The results of the node's own probes, by uplink and family.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub probe_results: BTreeMap<String, UplinkHealth>,
    pub port_probes: PortProbeReport,
}

/// A node's ability to forward the traffic that routers send to it, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ForwardingFitness {
    /// No issues.
    #[default]
    Fit,
    /// An operator has drained the node.
    Drained,
    /// The node is not in sync, or does not have the current policy.
    #[serde(rename = "behind")]
    SessionsOrPolicyStale,
    /// The node has a readiness issue that another node does not have.
    #[serde(rename = "lacking")]
    NotReady,
    /// The node cannot forward at all. Unknown values from a newer release also map to this.
    #[serde(rename = "unable", other)]
    CannotForward,
}

/// The state of one interface in a readiness report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PortReadiness {
    pub port: String,
    pub zone: String,
    /// True if the interface carries traffic.
    #[serde(rename = "up")]
    pub carries_traffic: bool,
    /// True if `up` is false although the link is up.
    #[serde(rename = "not_forwarding")]
    pub is_up_but_not_forwarding: bool,
    /// The reason why the interface is down, unless `up` or `not_forwarding` is true.
    pub down_cause: PortDownCause,
    pub mtu: Option<u32>,
}

/// A route and its egress zone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ZoneRoute {
    pub prefix: String,
    pub zone: String,
}

/// The routes of a table that lead through ports, or `None` if there are too many to compare.
pub type RuleTable = Option<BTreeSet<ZoneRoute>>;

/// The default routes of one address family through one interface.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UplinkRoute {
    pub prefix: String,
    pub port: String,
    /// The gateways, apart from those of uplinks that are down.
    pub gateway_count: usize,
    /// How many of them belong to uplinks that the node cannot probe. Other nodes may lack these.
    pub unprobed_count: usize,
}

impl UplinkRoute {
    pub(crate) fn required_count(&self) -> usize {
        self.gateway_count.saturating_sub(self.unprobed_count)
    }
}

/// The details by which nodes are ranked beyond their health penalties.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Ranking {
    /// The interfaces through which some node has had a default route.
    pub uplink_ports: BTreeSet<String>,
    /// By group ID.
    pub groups: BTreeMap<u8, GroupRanking>,
    pub services: BTreeMap<String, ServiceStanding>,
}

/// A node's own part of its [`CandidateRank`](tidegate_sync::groups::CandidateRank).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupRanking {
    pub health_penalty: u8,
    pub spare_uplinks_down: u8,
    /// Number of the group's services that failed when the node was last active.
    pub remembered_failures: u8,
    pub has_role_fault: bool,
}

/// The result of comparing this node with its peers.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReadinessComparison {
    /// This node's readiness issues that are not specific to a group.
    pub node_wide_issues: Vec<ReadinessIssue>,
    /// Differences between this node and its peers that an operator has accepted.
    pub accepted_differences: Vec<ReadinessIssue>,
    /// This node's value of [`NodeReadiness::unanswered_services`].
    pub unanswered_services: BTreeMap<u8, Vec<ReadinessIssue>>,
    /// The readiness that other nodes last reported, including nodes that have since failed.
    pub readiness_by_node: BTreeMap<u16, NodeReadiness>,
    pub nodes_with_recent_report: BTreeSet<u16>,
    /// Each peer's value of [`tidegate_sync::groups::CandidateRank::missing_default_routes`].
    pub missing_default_routes_by_node: BTreeMap<u16, i8>,
    /// This node's interfaces through which some node has had a default route. A failed uplink has no routes, so
    /// only the history tells it from an inside interface.
    pub uplink_ports: BTreeSet<String>,
    pub zones_with_unroutable_hosts: BTreeSet<String>,
    /// True once this node has compared itself with a peer, or has stopped waiting for one.
    pub is_first_peer_comparison_done: bool,
}

/// Returns true if `port`, which has failed, is an uplink, and another uplink works.
pub(crate) fn is_spare_uplink(
    port: &str,
    uplink_ports: &BTreeSet<String>,
    carries_traffic: impl Fn(&str) -> bool,
) -> bool {
    uplink_ports.contains(port) && uplink_ports.iter().any(|other| other != port && carries_traffic(other))
}

impl ReadinessComparison {
    /// Returns the best probe result for an uplink among the peers with a recent report.
    pub fn uplink_on_peers(&self, label: &str) -> Option<UplinkHealth> {
        self.nodes_with_recent_report
            .iter()
            .filter_map(|node| self.readiness_by_node.get(node)?.probe_results.get(label).copied())
            .min_by_key(|it| it.rank())
    }

    /// Returns the standing of a service on each peer with a recent report.
    pub fn service_on_peers(&self, name: &str) -> impl Iterator<Item = ServiceStanding> {
        self.nodes_with_recent_report
            .iter()
            .filter_map(move |node| self.readiness_by_node.get(node)?.ranking.services.get(name).copied())
    }
}

impl NodeReadiness {
    pub(crate) fn is_spare_uplink(&self, port: &str) -> bool {
        let carries_traffic = |name: &str| self.ports.iter().any(|it| it.port == name && it.carries_traffic);
        is_spare_uplink(port, &self.ranking.uplink_ports, carries_traffic)
    }
}

/// The part of a readiness report that concerns the ports with virtual addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PortProbeReport {
    pub links: BTreeMap<String, PortLink>,
    /// The age of the last answer between the node and a peer, by port and peer. Passing it on keeps the history through
    /// a takeover and through the restart of one node.
    pub answer_age_ms: BTreeMap<String, BTreeMap<u16, u64>>,
    pub silent_ports: Vec<SilentPort>,
}

/// A port that carries traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PortLink {
    /// Changes whenever the link goes down, however briefly.
    pub generation: u64,
    pub mac: [u8; 6],
    pub address: Option<IpAddr>,
}

/// A port on which the active node does not answer a standby.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SilentPort {
    pub port: String,
    pub active_node: u16,
    pub has_virtual_mac: bool,
    /// False if the port has never worked between the two nodes, or has only just come up.
    pub is_fault: bool,
}
