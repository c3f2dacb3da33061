//! Evaluates each redundancy group's monitors against this node's interfaces, neighbours and routes.

use super::router_adverts::{AdvertisementHistory, AdvertisingLink};
use crate::ports::{PortRuntimeMap, down_cause};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::ReadinessIssue;
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::group::{GroupId, VirtualAddress, VirtualAddresses, VirtualMac};
use tidegate_dataplane::route::{PortId, Route};
use tidegate_dataplane::time::Now;
use tidegate_health::group::{GroupHealth, GroupHealthTracker, GroupObservations, GroupYieldReasons};
use tidegate_health::report::ReadinessComparison;
use tidegate_health::service::ServiceHealth;
use tidegate_netlink::ForwardingState;
use tidegate_rules::{HealthMonitor, Policy, RedundancyGroup};
use tidegate_sync::groups::{CandidateRank, ElectionInputs};

/// Grace period for the first reply from a newly monitored neighbour.
const NEIGHBOUR_FIRST_REPLY_GRACE_MS: u64 = 3_000;
/// Time in which all nodes notice a change of an uplink's carrier. The kernel can delay its report by a second.
const CARRIER_SETTLING_MS: u64 = 1_500;
/// Time in which all nodes notice the loss of a neighbour. Each starts to probe it once a second.
const NEIGHBOUR_LOSS_SETTLING_MS: u64 = 2_000;
/// The same for its return. A failed neighbour is asked every one or two seconds, and a request may be lost.
const NEIGHBOUR_RETURN_SETTLING_MS: u64 = 4_000;
/// Time in which a peer notices the same loss, lets it settle, and reports it to this node.
const NEIGHBOUR_LOSS_REPORTED_MS: u64 = 3 * NEIGHBOUR_LOSS_SETTLING_MS;

/// This node's priority, health and virtual addresses for all groups.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct LocalGroupState {
    pub(super) groups: BTreeMap<GroupId, GroupHealth>,
    // These three fields repeat parts of `groups` in the form that the election takes.
    pub(super) election_inputs: Vec<ElectionInputs>,
    pub(super) candidate_ranks: Vec<CandidateRank>,
    pub(super) less_ready_group_peer_pairs: Vec<(GroupId, u16)>,
    /// The virtual addresses on interfaces that this node has.
    pub(super) virtual_addresses: Arc<VirtualAddresses>,
}

impl LocalGroupState {
    pub(super) fn issues(&self, group: GroupId) -> &[ReadinessIssue] {
        self.groups.get(&group).map_or(&[], |health| &health.issues)
    }
}

/// The inputs from which `LocalGroupState` is computed.
pub(super) struct HealthInputs<'a> {
    pub(super) node_id: u16,
    pub(super) node_name: &'a str,
    pub(super) port_configs: &'a [PortConfig],
    pub(super) policy: Option<&'a Policy>,
    pub(super) forwarding: &'a ForwardingState,
    pub(super) port_runtimes: &'a PortRuntimeMap,
    /// The reasons why this node yields its groups to other nodes.
    pub(super) yield_reasons: GroupYieldReasons,
    pub(super) comparison: &'a ReadinessComparison,
    /// The groups for which this node is active.
    pub(super) active_groups: &'a [GroupId],
    pub(super) services: &'a BTreeMap<String, ServiceHealth>,
    /// The ports of the policy's `[[uplink]]` entries.
    pub(super) uplink_ports: &'a [String],
    pub(super) now: Now,
}

impl HealthInputs<'_> {
    fn port_id(&self, name: &str) -> Option<PortId> {
        self.port_configs.iter().position(|port| port.name == name).map(|at| PortId(at as u8))
    }

    fn has_carrier(&self, id: PortId) -> bool {
        self.forwarding.port_infos.iter().any(|info| info.id == id && info.up)
    }

    fn can_carry_traffic(&self, id: PortId) -> bool {
        self.has_carrier(id) && !self.forwarding.ports_not_forwarding.contains(&id)
    }

    /// Returns the interface whose connected subnet contains `address`.
    pub(super) fn port_for_address(&self, address: IpAddr) -> Option<PortId> {
        let contains_address =
            |net: &IpNet| net.prefix_len() < net.max_prefix_len() && net.contains(&address);
        self.forwarding
            .ports
            .iter()
            .find(|port| port.addresses.iter().any(contains_address))
            .map(|port| port.id)
    }

    fn is_neighbour_resolved(&self, neighbour: IpAddr) -> bool {
        let is_resolved = |port| self.forwarding.neighbour_macs.contains_key(&(port, Addr::from(neighbour)));
        self.port_for_address(neighbour).is_some_and(is_resolved)
    }

    /// Evaluates a monitor. Returns the readiness issue if the monitor fails.
    fn evaluate_monitor(&self, monitor: &HealthMonitor) -> Option<ReadinessIssue> {
        match monitor {
            HealthMonitor::Port(name) => match self.port_id(name) {
                Some(id) if self.can_carry_traffic(id) => None,
                Some(id) if self.has_carrier(id) => {
                    Some(ReadinessIssue::NotForwarding { port: name.to_string() })
                }
                Some(id) => Some(ReadinessIssue::NoCarrier {
                    port: name.to_string(),
                    cause: down_cause(id, self.forwarding, self.port_runtimes),
                }),
                None => Some(ReadinessIssue::NoPort { port: name.to_string() }),
            },
            HealthMonitor::Neighbour(address) => (!self.is_neighbour_resolved(*address))
                .then(|| ReadinessIssue::MonitoredNeighbourUnreachable { address: address.to_string() }),
            HealthMonitor::Service(name) => self.services.get(&**name)?.problem.as_ref().map(|reason| {
                ReadinessIssue::ServiceFailed { service: name.to_string(), reason: reason.clone() }
            }),
            HealthMonitor::Route(prefix) => {
                let is_usable = |route: &Route| {
                    matches!(route, Route::Via(hops) if hops.iter().any(|hop| {
                        hop.port.is_some_and(|port| self.can_carry_traffic(port))
                    }))
                };
                (!self.forwarding.routes.main_table.get(prefix).is_some_and(is_usable)
                    || self.forwarding.is_blocked_default_route(prefix))
                .then(|| ReadinessIssue::NoMonitoredRoute { prefix: prefix.to_string() })
            }
        }
    }
}

/// Returns the gateways of the best default routes if a group has `balance`. A standby must reach them to share hosts.
pub(crate) fn watched_gateways(
    groups: &[RedundancyGroup],
    forwarding: &ForwardingState,
) -> impl Iterator<Item = (PortId, Addr)> {
    let is_balanced: bool = groups.iter().any(|group| !group.balanced_ports.is_empty());
    let prefixes = [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())];
    let hops = prefixes.into_iter().flat_map(move |prefix| match forwarding.routes.main_table.get(&prefix) {
        Some(Route::Via(hops)) if is_balanced => &hops[..],
        _ => &[],
    });
    hops.filter_map(|hop| hop.port.zip(hop.gateway))
}

/// The history of monitor failures and advertised IPv6 prefixes, which is kept between evaluations.
#[derive(Default)]
pub(super) struct MonitorAndPrefixHistory {
    trackers: BTreeMap<GroupId, GroupHealthTracker>,
    /// For each monitored neighbour, the time since which its first reply has been awaited, or `None` once it
    /// has answered.
    neighbour_first_reply_awaited_since: BTreeMap<IpAddr, Option<Now>>,
    advertised: AdvertisementHistory,
    settling_monitors: Vec<SettlingMonitor>,
}

/// An uplink's carrier or a monitored neighbour. These can change for all nodes at once.
struct SettlingMonitor {
    monitor: HealthMonitor,
    is_up: bool,
    /// The start of the last outage.
    lost_at: Now,
    /// `None` unless the last change is still settling.
    settles_at: Option<Now>,
}

impl SettlingMonitor {
    /// Returns true if a neighbour is back, and no peer still misses it. A standby then has no reason to wait. A peer may
    /// not have reported a recent loss yet, but that must not delay the failover from a peer with a failed port.
    fn is_back_for_all_nodes(&self, group: GroupId, inputs: &HealthInputs<'_>) -> bool {
        let HealthMonitor::Neighbour(address) = self.monitor else { return false };
        let ReadinessComparison { readiness_by_node, nodes_with_recent_report, .. } = inputs.comparison;
        let reports = nodes_with_recent_report.iter().filter_map(|node| readiness_by_node.get(node));
        let mut issues = reports.filter_map(|report| report.issues_by_group.get(&group.0)).flatten();
        let loss = ReadinessIssue::MonitoredNeighbourUnreachable { address: address.to_string() };
        self.is_up
            && !nodes_with_recent_report.is_empty()
            && issues.clone().all(|issue| *issue != loss)
            && (inputs.now.ms_since(self.lost_at) >= NEIGHBOUR_LOSS_REPORTED_MS
                || issues.any(|issue| issue.failed_port().is_some()))
    }
}

impl MonitorAndPrefixHistory {
    /// Computes this node's current priority, health and virtual addresses for each group.
    pub(super) fn evaluate_groups(
        &mut self,
        groups: &[RedundancyGroup],
        inputs: &HealthInputs<'_>,
    ) -> LocalGroupState {
        self.trackers.retain(|id, _| groups.iter().any(|group| group.id == *id));
        self.track_first_neighbour_replies(groups, inputs);
        self.track_settling_monitors(inputs);
        let mut local = LocalGroupState::default();
        let mut addresses = VirtualAddresses::default();
        let ports = (0..).map(PortId).zip(inputs.port_configs);
        let working_ports: Vec<&str> =
            ports.filter(|(id, _)| inputs.can_carry_traffic(*id)).map(|(_, port)| &*port.name).collect();
        let is_servable = |(port, address): &(Arc<str>, IpAddr)| {
            inputs.port_id(port).is_some()
                && !inputs.forwarding.local_addresses.contains(&Addr::from(*address))
        };
        for group in groups {
            let observed = GroupObservations {
                node_id: inputs.node_id,
                node_name: inputs.node_name,
                is_active: inputs.active_groups.contains(&group.id),
                can_serve: group.virtual_addresses.iter().any(is_servable),
                failures: self.find_failures(group, inputs),
                working_ports: &working_ports,
                services: inputs.services,
                yield_reasons: inputs.yield_reasons,
            };
            let mut health: GroupHealth = self.trackers.entry(group.id).or_default().evaluate(
                group,
                &observed,
                inputs.comparison,
                inputs.now,
            );
            health.inputs.has_silent_gateway = watched_gateways(groups, inputs.forwarding)
                .any(|it| !inputs.forwarding.neighbour_macs.contains_key(&it));
            local.election_inputs.push(health.inputs);
            local.candidate_ranks.extend(&health.ranks);
            local.less_ready_group_peer_pairs.extend(&health.less_ready_peers);
            local.groups.insert(group.id, health);
            let to_virtual_address = |(port, address): &(Arc<str>, IpAddr)| {
                let (group, address) = (group.id, Addr::from(*address));
                inputs.port_id(port).map(|port| VirtualAddress { group, port, address })
            };
            addresses.addresses.extend(group.virtual_addresses.iter().filter_map(to_virtual_address));
            addresses.balanced_ports.extend(
                group.balanced_ports.iter().filter_map(|name| Some((inputs.port_id(name)?, group.id))),
            );
            addresses.virtual_macs.extend(group.virtual_macs.iter().filter_map(|(name, mac)| {
                Some(VirtualMac { group: group.id, port: inputs.port_id(name)?, mac: *mac, is_usable: true })
            }));
        }
        let link = |name: &str| {
            let port: PortId = inputs.port_id(name)?;
            let state = inputs.forwarding.ports.iter().find(|state| state.id == port);
            let zone: &str = &inputs.port_configs[usize::from(port.0)].zone;
            Some(AdvertisingLink {
                port,
                addresses: state.map_or(&[], |state| &state.addresses),
                nat64_prefixes: inputs.policy.map(|it| it.nat64_prefixes_from(zone)).unwrap_or_default(),
            })
        };
        addresses.router_adverts = self.advertised.build_router_adverts(groups, &link, inputs.now);
        local.virtual_addresses = Arc::new(addresses);
        local
    }

    fn track_first_neighbour_replies(&mut self, groups: &[RedundancyGroup], inputs: &HealthInputs<'_>) {
        let before = std::mem::take(&mut self.neighbour_first_reply_awaited_since);
        for monitor in groups.iter().flat_map(|group| &group.monitors) {
            if let HealthMonitor::Neighbour(address) = monitor {
                let since = before.get(address).copied().unwrap_or(Some(inputs.now));
                self.neighbour_first_reply_awaited_since
                    .insert(*address, since.filter(|_| !inputs.is_neighbour_resolved(*address)));
            }
        }
    }

    pub(super) fn is_any_monitor_settling(&self) -> bool {
        self.settling_monitors.iter().any(|it| it.settles_at.is_some())
    }

    fn track_settling_monitors(&mut self, inputs: &HealthInputs<'_>) {
        let uplinks = inputs.uplink_ports.iter().map(|port| HealthMonitor::Port(port.as_str().into()));
        let neighbours =
            self.neighbour_first_reply_awaited_since.keys().copied().map(HealthMonitor::Neighbour);
        let track = |monitor: HealthMonitor| {
            let is_up: bool = match &monitor {
                HealthMonitor::Port(port) => inputs.port_id(port).is_some_and(|id| inputs.has_carrier(id)),
                _ => {
                    self.is_monitor_in_initial_grace(&monitor, inputs.now)
                        || inputs.evaluate_monitor(&monitor).is_none()
                }
            };
            let before: Option<&SettlingMonitor> =
                self.settling_monitors.iter().find(|it| it.monitor == monitor);
            let after_ms = |ms: u64| Some(Now(inputs.now.0 + ms));
            let settles_at: Option<Now> = before.and_then(|before| match monitor {
                _ if before.is_up == is_up => before.settles_at,
                // A carrier that keeps flapping must not hide its failure.
                HealthMonitor::Port(_) => before.settles_at.or(after_ms(CARRIER_SETTLING_MS)),
                // Nor must a lossy port. The standbys still count the neighbour's previous loss, if they shared it.
                _ if !is_up && before.settles_at.is_some() => None,
                _ => after_ms(if is_up { NEIGHBOUR_RETURN_SETTLING_MS } else { NEIGHBOUR_LOSS_SETTLING_MS }),
            });
            let lost_at: Now = before.filter(|it| is_up || !it.is_up).map_or(inputs.now, |it| it.lost_at);
            SettlingMonitor { monitor, is_up, lost_at, settles_at: settles_at.filter(|at| inputs.now < *at) }
        };
        self.settling_monitors = uplinks.chain(neighbours).map(track).collect();
    }

    /// While a monitor settles, it counts as up on the active node and as down on a standby. A modem or router that
    /// restarts therefore moves no group, whichever node notices first.
    fn evaluate_settled(
        &self,
        monitor: &HealthMonitor,
        group: GroupId,
        inputs: &HealthInputs<'_>,
    ) -> Option<ReadinessIssue> {
        let issue = inputs.evaluate_monitor(monitor);
        let is_settling = |it: &SettlingMonitor| {
            it.monitor == *monitor && it.settles_at.is_some() && !it.is_back_for_all_nodes(group, inputs)
        };
        if !self.settling_monitors.iter().any(is_settling) {
            return issue;
        }
        (!inputs.active_groups.contains(&group)).then(|| issue.unwrap_or(ReadinessIssue::MonitorHoldDown))
    }

    /// Returns true if a neighbour monitor is still in its initial grace period.
    fn is_monitor_in_initial_grace(&self, monitor: &HealthMonitor, now: Now) -> bool {
        let HealthMonitor::Neighbour(address) = monitor else { return false };
        let since = self.neighbour_first_reply_awaited_since.get(address).copied().flatten();
        since.is_some_and(|since| now.ms_since(since) < NEIGHBOUR_FIRST_REPLY_GRACE_MS)
    }

    /// Returns the group's failed monitors, and its addresses that are also local addresses.
    fn find_failures(&self, group: &RedundancyGroup, inputs: &HealthInputs<'_>) -> Vec<ReadinessIssue> {
        let implicit_monitors = group_port_names(group).into_iter().cloned().map(HealthMonitor::Port);
        let explicit_monitors =
            group.monitors.iter().filter(|monitor| !is_implicit_monitor(group, monitor)).cloned();
        let due_monitors = implicit_monitors
            .chain(explicit_monitors)
            .filter(|monitor| !self.is_monitor_in_initial_grace(monitor, inputs.now));
        let mut issues: Vec<ReadinessIssue> =
            due_monitors.filter_map(|monitor| self.evaluate_settled(&monitor, group.id, inputs)).collect();
        let locally_assigned = group
            .virtual_addresses
            .iter()
            .filter(|(_, it)| inputs.forwarding.local_addresses.contains(&Addr::from(*it)));
        issues.extend(
            locally_assigned
                .map(|(_, address)| ReadinessIssue::AddressAssignedLocally { address: address.to_string() }),
        );
        issues
    }
}

/// Returns the names of the interfaces that have addresses of the group, without duplicates.
fn group_port_names(group: &RedundancyGroup) -> Vec<&Arc<str>> {
    let mut ports: Vec<&Arc<str>> = Vec::new();
    for (port, _) in &group.virtual_addresses {
        if !ports.contains(&port) {
            ports.push(port);
        }
    }
    ports
}

/// Returns true if the monitor names an interface with an address of the group. Such interfaces are monitored
/// implicitly.
fn is_implicit_monitor(group: &RedundancyGroup, monitor: &HealthMonitor) -> bool {
    matches!(monitor, HealthMonitor::Port(name) if group.virtual_addresses.iter().any(|(port, _)| port == name))
}

#[cfg(test)]
#[path = "health_tests.rs"]
mod tests;
