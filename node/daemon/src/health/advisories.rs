//! Finds the conditions that have no effect on where traffic goes.

use crate::node::Node;
use crate::readiness::silent_ports;
use crate::redundancy::report as group_report;
use crate::services::virtual_services::{describe_missing_addresses, describe_unanswered_services};
use crate::telemetry::log_queue;
use std::time::Duration;
use tidegate_api as api;
use tidegate_config::Config;
use tidegate_config::local_sockets::port_forward_conflict_warnings;
use tidegate_health::condition::Condition;
use tidegate_health::issue::ReadinessIssue;
use tidegate_rules::RedundancyGroup;
use tidegate_sync::format::Format;
use tidegate_util::{lock, pending_writes};
use tidegate_workers::metrics::MetricsSnapshot;

/// Time after the kernel has last refused a neighbour for which the node stays degraded.
const NEIGHBOUR_TABLE_FULL_DURATION: Duration = Duration::from_secs(30);

/// The parts of `status` from which conditions follow.
pub(crate) struct StatusDetails<'a> {
    pub(crate) metrics: &'a MetricsSnapshot,
    pub(crate) cluster: Option<&'a api::ClusterStatus>,
    pub(crate) sync: Option<&'a api::SyncStatus>,
    pub(crate) ports: &'a api::PortList,
    pub(crate) guards: &'a api::GuardStatus,
    pub(crate) routes: &'a api::RouteStatus,
    pub(crate) groups: &'a api::GroupList,
    pub(crate) limit_episodes: &'a [api::LimitEpisode],
}

/// Returns the current content of `node.toml`, unless it is unreadable or is not a regular file.
pub(crate) fn read_config_file(config: &Config) -> Option<Vec<u8>> {
    config.config_file_path.is_file().then(|| std::fs::read(&config.config_file_path).ok()).flatten()
}

pub(super) fn add_conditions(node: &Node, details: &StatusDetails<'_>, conditions: &mut Vec<Condition>) {
    if !node.is_witness() {
        add_dataplane_conditions(node, details, conditions);
        conditions.extend(group_report::conditions(&node.core, &node.redundancy, details.groups));
        conditions.extend(silent_ports::conditions(node));
    }
    conditions.extend(node.problems.conditions());
    if pending_writes::is_disk_stalled() {
        let directory = node.core.config.cluster.state_directory.display().to_string();
        conditions.push(Condition::DiskStalled { directory });
    }
    for (id, report) in &node.redundancy.readiness_comparison().readiness_by_node {
        if report.issues.contains(&ReadinessIssue::ChangesLost) {
            conditions
                .extend(node.core.node_names().remove(id).map(|peer| Condition::PeerLostChanges { peer }));
        }
    }
    if let Some(cluster) = node.core.membership.cluster() {
        conditions.extend(
            cluster
                .members_with_different_state()
                .into_iter()
                .filter(|_| !cluster.has_lost_changes())
                .map(|peer| Condition::StateDiffers { peer }),
        );
        conditions.extend(cluster.format_lag(Format::PREVIOUS).map(|lag| {
            Condition::ClusterFormatTooOld(format!(
                "the cluster refuses changes, because it uses format version {} and this release needs version {}; {}; {}",
                lag.current, lag.needed, lag.cause(), lag.remedy()
            ))
        }));
        conditions.extend(
            cluster
                .non_local_listen_addresses()
                .into_iter()
                .map(|it| Condition::ClusterAddressAbsent { address: it.to_string() }),
        );
    }
    for condition in details.sync.iter().flat_map(|it| &it.peers).filter_map(api::SyncPeer::condition) {
        if !conditions.contains(&condition) {
            conditions.push(condition);
        }
    }
    conditions.extend(node.replication.lost_network_conditions(&node.core.node_names()));
    conditions.extend(node.gateway.health_problems().into_iter().map(Condition::VpnGateway));
    conditions.extend(node.host_names.status_notes().into_iter().map(Condition::StaleHostNames));
    let outdated =
        node.list_freshness.outdated_by_list(&node.core).into_iter().filter(|(_, is_outdated)| *is_outdated);
    conditions.extend(outdated.map(|(list, _)| Condition::ListOutdated { list }));
    let count = node.core.address_lists.active_lists().blocked_prefixes.len();
    conditions.extend((count >= api::UNRESERVED_BLOCKS_MAX).then_some(Condition::BlocksNearlyFull { count }));
    conditions.extend(log_queue::output_failure_message().map(Condition::LogOutputFailed));
    conditions.extend(node.flow_logs.conditions());
    conditions.extend(configuration_notices(node, details).into_iter().map(Condition::ConfigurationNotice));
    if node.config_file_at_start.is_some() && node.config_file_at_start != read_config_file(&node.core.config)
    {
        conditions
            .push(Condition::ConfigEdited { file: node.core.config.config_file_path.display().to_string() });
    }
}

fn add_dataplane_conditions(node: &Node, details: &StatusDetails<'_>, conditions: &mut Vec<Condition>) {
    let StatusDetails { metrics, guards, routes, limit_episodes, .. } = details;
    conditions.extend((!guards.kernel_forwarding_off).then_some(Condition::KernelForwardingOn));
    conditions.extend((!guards.xdp_program_attached).then_some(Condition::XdpProgramMissing));
    conditions.extend(
        guards.wrong_settings.iter().cloned().map(|setting| Condition::WrongKernelSetting { setting }),
    );
    conditions.extend(routes.error.clone().map(|error| Condition::RoutesNotTracked { error }));
    let behind_s: Option<u64> =
        node.core.kernel_mirror.status().behind_since.map(|since| since.elapsed().as_secs());
    conditions.extend(behind_s.filter(|seconds| *seconds > 0).map(|_| Condition::RoutesBehind));
    let full_tables = node.core.neighbour_resolver.stats().full_tables(NEIGHBOUR_TABLE_FULL_DURATION);
    conditions.extend(full_tables.map(|family| Condition::NeighbourTableFull { family }));
    conditions.extend(node.zone_services_status.enforcement_error().map(Condition::ServicesNotEnforced));
    let inherited: Vec<String> = node.zone_services_status.ports_with_inherited_advertisements();
    conditions.extend(inherited.into_iter().map(|port| Condition::AcceptRaUnset { port }));
    let foreign_tables: Vec<String> = node.zone_services_status.foreign_forward_tables();
    conditions.extend(foreign_tables.into_iter().map(|table| Condition::ForeignForwardChain { table }));
    if let Some(policy) = node.core.policy.active_policy().filter(|_| !node.is_witness()) {
        conditions.extend(
            policy.describe_missing_services(&node.core.config.ports).map(Condition::ServicesMissing),
        );
        conditions.extend(
            describe_unanswered_services(&node.core, &policy.policy_file)
                .into_iter()
                .map(Condition::VirtualServiceDown),
        );
    }
    let is_full = metrics
        .engine_metrics_by_worker()
        .any(|(_, engine)| engine.table_summary.is_unreserved_capacity_full);
    if is_full && !is_making_room(node, limit_episodes) {
        conditions.push(Condition::TableFull);
    }
    conditions.extend(limit_episodes.iter().map(|episode| match episode.action {
        api::LimitAction::Refused => Condition::LimitRefusesFlows(episode.message.clone()),
        _ => Condition::LimitReached(episode.message.clone()),
    }));
    conditions.extend(lock(&node.worker_saturation_note).clone().map(Condition::WorkerSaturated));
    let forwarding = node.core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    conditions.extend(forwarding.blocking_rules.iter().map(|rule| {
        Condition::RoutingRuleDrops(format!(
            "{} to the default route is dropped because of routing rule `{}`; remove or narrow the rule (`{} rule`)",
            if rule.affects_whole_network { "traffic" } else { "some traffic" },
            rule.text,
            if rule.is_v6 { "ip -6" } else { "ip" }
        ))
    }));
    let failed_members = forwarding.bond_members.values().filter(|it| !(it.is_mii_up && it.link.oper_up));
    conditions.extend(failed_members.map(|it| Condition::BondMemberDown { interface: it.link.name.clone() }));
}

/// Returns true while new flows may displace idle sessions, and none is refused for lack of a slot. The table then stays full.
fn is_making_room(node: &Node, episodes: &[api::LimitEpisode]) -> bool {
    const LACK_OF_SLOTS: [&str; 4] = ["table_full", "table_reserved", "source_share", "destination_share"];
    node.core.policy.active_policy().is_some_and(|it| it.policy.aging().displace_idle.is_some())
        && node.ageing.status().aggressive
        && !episodes.iter().any(|it| LACK_OF_SLOTS.contains(&it.kind.as_str()))
}

/// Returns notices about the interfaces, routes, policy and kernel settings.
fn configuration_notices(node: &Node, details: &StatusDetails<'_>) -> Vec<String> {
    let ports = details.ports.ports.iter();
    let mut notices: Vec<String> =
        ports.filter_map(|port| Some(format!("port {}: {}", port.name, port.note.as_ref()?))).collect();
    notices.extend(details.routes.unsupported_route_notes.iter().cloned());
    if let Some(policy) = node.core.policy.active_policy() {
        let is_standby = |group: &&RedundancyGroup| {
            node.redundancy.activation_number(group.id) == 0 && node.redundancy.is_active_for_any_group()
        };
        for group in policy.policy.groups().iter().filter(is_standby) {
            notices.extend(group.services().map(|name| format!(
"service {name} follows group {}, so hosts that use this node as their gateway cannot reach it", group.id.0)));
        }
        let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
        for nat in &policy.policy_file.destination_nat {
            notices.extend(nat.address.filter(|it| routes.is_local_address(std::net::IpAddr::V4(*it).into())).map(|address| {
                format!("destination_nat `{}` cannot forward to this node's own address {address}; use a [[virtual_service]]", nat.name)
            }));
        }
        notices.extend(describe_missing_addresses(&node.core, &policy.policy_file));
        notices.extend(policy.describe_zones_without_port(&node.core.config.ports));
        notices.extend(
            port_forward_conflict_warnings("policy", &policy.policy_file).into_iter().map(|it| it.message),
        );
    }
    notices.extend(node.zone_services_status.other_firewall_warning());
    notices.extend(node.zone_services_status.forward_chain_note());
    notices.extend(super::ipsec::policy_note(&node.core));
    notices.extend(details.cluster.and_then(|_| node.core.config.describe_missing_member_marker()));
    // A member's cluster status already includes the commit-confirm state.
    notices.extend(node.commit_confirm.awaiting_confirmation_notice().filter(|_| details.cluster.is_none()));
    notices.extend(details.guards.unset_router_settings.iter().map(|setting| {
        format!(
            "IPv6 hosts may stop using this node as their default router, because its neighbour \
             advertisements lack the Router flag; run `sysctl -w {setting}=1` to set the flag"
        )
    }));
    notices
}
