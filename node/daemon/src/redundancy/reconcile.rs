//! Keeps this node's priority and health for each redundancy group up to date, and sends the virtual
//! addresses to the engines and interfaces.

use super::RedundancyState;
use super::address_conflicts::AddressConflict;
use super::health::{HealthInputs, LocalGroupState, MonitorAndPrefixHistory};
use super::standalone::StandaloneElection;
use crate::core::NodeCore;
use crate::core::journal::event;
use crate::ports::PortRuntimeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::{PortDownCause, ReadinessIssue};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::{GroupId, VirtualAddresses};
use tidegate_dataplane::route::PortId;
use tidegate_health::group::GroupYieldReasons;
use tidegate_netlink::MirrorUpdate;
use tidegate_rules::{HealthMonitor, Policy, RedundancyGroup};
use tokio::time::MissedTickBehavior;

/// Interval for probing monitored neighbours and re-evaluating recent failures.
const HEALTH_MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for the interfaces to come up at startup.
const STARTUP_INTERFACES_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait at shutdown for other nodes to take over the groups.
const SHUTDOWN_HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// Time to keep forwarding after a handover, so that hosts can learn the new active node. It covers two
/// announcements.
pub(crate) const FORWARDING_TIME_AFTER_HANDOVER: Duration = Duration::from_millis(250);
/// Evaluation interval while a standalone node waits to become active, or a monitor settles.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks the policy, interfaces and neighbours, and runs the `group.notify` command. Never returns.
pub(crate) async fn run_groups(
    core: Arc<NodeCore>,
    redundancy: Arc<RedundancyState>,
    runtimes: PortRuntimeMap,
) {
    let notify_context = |group| {
        (core.name(), format_group_virtual_addresses(&redundancy.local_state(), &core.config.ports, group))
    };
    let announce = |GroupId(group), is_active, failure| {
        core.journal.record(event::notify_changed(group, is_active, failure))
    };
    tokio::join!(
        redundancy.group_change_notifier.run_notify_commands(notify_context, announce),
        run_reconciler(&core, &redundancy, &runtimes),
        redundancy.renew_virtual_macs(&core)
    );
}

/// Waits for the interfaces to come up, so that their brief absence at startup does not count as a failure.
async fn wait_for_ports_up(core: &NodeCore) {
    let mut updates = core.kernel_mirror.subscribe_updates();
    let count = core.config.ports.len();
    let are_up = |update: &MirrorUpdate| {
        update.forwarding_state.port_infos.iter().filter(|info| info.up).count() == count
    };
    drop(tokio::time::timeout(STARTUP_INTERFACES_UP_TIMEOUT, updates.wait_for(are_up)).await);
}

async fn run_reconciler(core: &NodeCore, redundancy: &Arc<RedundancyState>, port_runtimes: &PortRuntimeMap) {
    wait_for_ports_up(core).await;
    let (mut updates, mut policies) =
        (core.kernel_mirror.subscribe_updates(), core.update_delivery.subscribe_policy());
    let (mut memberships, mut drain_updates) =
        (core.membership.subscribe_to_cluster_handle(), redundancy.drain_state.watch_yield_reasons());
    let mut comparisons = redundancy.readiness_comparison.subscribe();
    let (mut configured_macs, mut mac_problems) = (Vec::new(), redundancy.virtual_macs.problems.subscribe());
    let mut tick = tokio::time::interval(HEALTH_MONITOR_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut history, mut installed_addresses, mut standalone) =
        (MonitorAndPrefixHistory::default(), None, None);
    loop {
        let update = updates.borrow_and_update().clone();
        let policy = policies.borrow_and_update().policy.clone();
        let yield_reasons = *drain_updates.borrow_and_update();
        let is_standalone = memberships.borrow_and_update().is_none();
        let groups: &[RedundancyGroup] =
            &monitor_notify_command(core, redundancy, policy.as_deref().map_or(&[], Policy::groups));
        let comparison = comparisons.borrow_and_update().clone();
        let active_groups: Vec<GroupId> =
            groups.iter().map(|group| group.id).filter(|id| redundancy.activation_number(*id) != 0).collect();
        let inputs = HealthInputs {
            node_id: core.id(),
            node_name: &core.name(),
            port_configs: &core.config.ports,
            policy: policy.as_deref(),
            forwarding: &update.forwarding_state,
            port_runtimes,
            yield_reasons,
            comparison: &comparison,
            active_groups: &active_groups,
            uplink_ports: &core.uplinks.load().iter().map(|it| it.port.clone()).collect::<Vec<_>>(),
            services: &core.followers.evaluate(groups, &active_groups, &comparison, core.clock.now()),
            now: core.clock.now(),
        };
        let mut local = history.evaluate_groups(groups, &inputs);
        if configured_macs != local.virtual_addresses.virtual_macs {
            configured_macs.clone_from(&local.virtual_addresses.virtual_macs);
            redundancy.configure_virtual_macs(core, &configured_macs).await;
        }
        let problems = mac_problems.borrow_and_update().clone();
        for entry in &mut Arc::make_mut(&mut local.virtual_addresses).virtual_macs {
            entry.is_usable = !problems.contains_key(&entry.port);
        }
        if installed_addresses.as_ref() != Some(&local.virtual_addresses)
            && install_virtual_addresses(core, &local.virtual_addresses).await
        {
            installed_addresses = Some(local.virtual_addresses.clone());
        }
        report_readiness_changes(core, &redundancy.local_state(), &local, yield_reasons);
        let local = Arc::new(local);
        redundancy.local_state.send_if_modified(|before| {
            let changed = *before != local;
            before.clone_from(&local);
            changed
        });
        if is_standalone {
            standalone.get_or_insert_with(|| StandaloneElection::new(core, redundancy)).evaluate(core);
        } else {
            standalone = None;
        }
        let needs_fast_poll = standalone.as_ref().is_some_and(StandaloneElection::is_waiting_to_activate)
            || history.is_any_monitor_settling();
        tokio::select! {
            _ = tick.tick() => {
                probe_monitored_neighbours(core, groups, &inputs);
                redundancy.log_address_conflicts(core);
            }
            () = tokio::time::sleep(FAST_POLL_INTERVAL), if needs_fast_poll => {}
            changed = updates.changed() => if changed.is_err() { return std::future::pending().await },
            _ = policies.changed() => {}
            _ = drain_updates.changed() => {}
            _ = comparisons.changed() => {}
            _ = mac_problems.changed() => {}
            () = core.followers.state_changed.notified() => {}
            _ = memberships.changed() => {}
        }
    }
}

/// If the notify command may move groups, records its state, and adds it to their monitors.
fn monitor_notify_command(
    core: &NodeCore,
    redundancy: &RedundancyState,
    groups: &[RedundancyGroup],
) -> Vec<RedundancyGroup> {
    let mut groups: Vec<RedundancyGroup> = groups.to_vec();
    for group in &mut groups {
        if let Some(report) = redundancy.group_change_notifier.report_as_service(group.id) {
            core.followers.record(&report, core.clock.now());
            group.monitors.push(HealthMonitor::Service(report.service.into()));
        }
    }
    groups
}

/// Sends the virtual addresses to the interfaces and then to the engines. Returns true if the interfaces
/// accepted them. A host whose request arrives in between gets no reply and retries.
async fn install_virtual_addresses(core: &NodeCore, addresses: &Arc<VirtualAddresses>) -> bool {
    let (ports, by_port) = (core.port_control.clone(), addresses.redirected_destinations_by_port());
    let result = tokio::task::spawn_blocking(move || ports.set_virtual_addresses(by_port)).await;
    let result = result.unwrap_or_else(|e| Err(e.to_string()));
    if let Err(error) = &result {
        tracing::error!(
            %error,
            "cannot set up an interface to receive traffic for its virtual addresses; they may be \
             unreachable until a retry succeeds"
        );
    }
    core.update_delivery.set_virtual_addresses(addresses.clone());
    result.is_ok()
}

/// Probes the monitored neighbours, because their reachability is unknown without traffic.
fn probe_monitored_neighbours(core: &NodeCore, groups: &[RedundancyGroup], inputs: &HealthInputs<'_>) {
    for (port, gateway) in super::watched_gateways(groups, inputs.forwarding) {
        core.neighbour_resolver.request_probe(port, gateway);
    }
    let monitors = groups.iter().flat_map(|group| &group.monitors);
    for monitor in monitors {
        if let HealthMonitor::Neighbour(address) = monitor
            && let Some(port) = inputs.port_for_address(*address)
        {
            core.neighbour_resolver.request_probe(port, Addr::from(*address));
        }
    }
}

/// Returns the reasons why this node is not ready for a group. A daemon that is stopping advertises itself
/// to its peers as drained, but no operator has drained it.
fn not_ready_reasons(issues: &[ReadinessIssue], yield_reasons: GroupYieldReasons) -> String {
    let reason = |issue: &ReadinessIssue| match issue {
        ReadinessIssue::Drained if !yield_reasons.is_drained => "the daemon is stopping".to_owned(),
        ReadinessIssue::NotForwarding { port } => {
            format!("interface {port} is not forwarding packets (check `dmesg` for NIC driver errors)")
        }
        _ => issue.to_string(),
    };
    issues.iter().map(reason).collect::<Vec<_>>().join("; ")
}

fn report_readiness_changes(
    core: &NodeCore,
    before: &LocalGroupState,
    current: &LocalGroupState,
    yield_reasons: GroupYieldReasons,
) {
    for (id, health) in &current.groups {
        let (group, issues) = (id.0, &health.self_detected_issues[..]);
        if before.groups.get(id).map_or(&[][..], |it| &it.self_detected_issues) == issues {
            continue;
        }
        if issues.is_empty() {
            tracing::info!(
                group,
                "this node has recovered and is ready to be the active node of the redundancy group"
            );
            core.journal.record(event::monitor_recovered(group));
        } else {
            let cause: String = not_ready_reasons(issues, yield_reasons);
            let text =
                format!("this node is not ready to be the active node of the redundancy group: {cause}");
            let is_starting =
                |it: &_| matches!(it, &ReadinessIssue::NoCarrier { cause: PortDownCause::NotOpenedYet, .. });
            match issues.iter().all(is_starting) {
                true => tracing::info!(group, "{text}"),
                false => tracing::warn!(group, "{text}"),
            }
            core.journal.record(event::monitor_failed(group, &cause));
        }
    }
}

fn format_group_virtual_addresses(local: &LocalGroupState, ports: &[PortConfig], group: GroupId) -> String {
    let group_addresses = local.virtual_addresses.addresses.iter().filter(|it| it.group == group);
    let formatted = group_addresses
        .filter_map(|it| Some(format!("{}={}", ports.get(usize::from(it.port.0))?.name, it.address)));
    formatted.collect::<Vec<_>>().join(" ")
}

impl RedundancyState {
    /// Hands the groups over to other nodes before shutdown, while this node still answers for the virtual
    /// addresses. Gives up after `SHUTDOWN_HANDOVER_TIMEOUT`.
    pub(crate) async fn hand_over_groups(&self) {
        let has_peers = !self.election_snapshot.borrow().adverts_by_node.is_empty();
        if has_peers && self.carries_hosts() {
            self.drain_state.mark_shutting_down();
            let mut election = self.watch_election();
            let all_released =
                election.wait_for(|snapshot| snapshot.groups.iter().all(|group| !group.carries_hosts()));
            if tokio::time::timeout(SHUTDOWN_HANDOVER_TIMEOUT, all_released).await.is_ok() {
                tokio::time::sleep(FORWARDING_TIME_AFTER_HANDOVER).await;
            }
        }
    }

    /// Records that another machine claimed a virtual address.
    pub(crate) fn record_foreign_address_claim(&self, port: PortId, address: Addr, mac: Mac) {
        let local = self.local_state();
        let virtual_address =
            local.virtual_addresses.addresses.iter().find(|it| it.port == port && it.address == address);
        if let Some(group) = virtual_address.map(|it| it.group) {
            self.address_conflicts.record_conflicting_address_claim(
                AddressConflict { group, port, address, mac },
                self.activation_number(group),
                Instant::now(),
            );
        }
    }

    /// Returns 0 unless this node is active for the group.
    pub(crate) fn activation_number(&self, group: GroupId) -> u32 {
        self.election_snapshot.borrow().group(group).map_or(0, |group| group.address_announcement_seq)
    }

    fn log_address_conflicts(&self, core: &NodeCore) {
        for AddressConflict { port, address, mac, .. } in self
            .address_conflicts
            .confirm_new_conflicts(|group| self.activation_number(group), Instant::now())
        {
            let port = port.0;
            let interface = core.config.ports.get(usize::from(port)).map_or("?", |port| &port.name);
            tracing::error!(
                port,
                %address,
                %mac,
                "address conflict on interface {interface}: another machine is using a virtual address \
                 that is active on this node. Check for a second active node, or a host with the same \
                 address"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_daemon_is_not_reported_as_drained() {
        let stopping = GroupYieldReasons { is_shutting_down: true, ..GroupYieldReasons::default() };
        assert_eq!(not_ready_reasons(&[ReadinessIssue::Drained], stopping), "the daemon is stopping");
        let drained = GroupYieldReasons { is_drained: true, ..GroupYieldReasons::default() };
        assert_eq!(not_ready_reasons(&[ReadinessIssue::Drained], drained), "the node is drained");
    }
}
