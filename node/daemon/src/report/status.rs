//! Builds the responses for `status`, `/livez` and `/readyz`.

use crate::cluster::report;
use crate::core::display;
use crate::node::Node;
use crate::policy::ActivePolicy;
use crate::readiness;
use crate::redundancy::{self, ReadinessComparison};
use crate::report::impact;
use crate::report::impact::ClusterReadiness;
use crate::telemetry::limits::Episode;
use crate::telemetry::log_queue;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tidegate_api as api;
use tidegate_api::PortState;
use tidegate_api::ReadinessIssue;
use tidegate_config::local_sockets::port_forward_conflict_warnings;
use tidegate_dataplane::route::{PortId, Route};
use tidegate_util::lock;
use tidegate_workers::dataplane::DataplaneMetrics;
use tidegate_workers::metrics::MetricsSnapshot;
use tidegate_xdp::XdpMode;
use tidegate_xdp::socket::SocketMode;

impl Node {
    /// Returns the current state of the ports, with counters from `metrics`.
    pub(crate) fn port_list(&self, metrics: &DataplaneMetrics) -> api::PortList {
        let update = self.core.kernel_mirror.subscribe_updates().borrow().clone();
        let uplinks: Vec<PortId> = [IpNet::from(Ipv4Net::default()), IpNet::from(Ipv6Net::default())]
            .iter()
            .filter_map(|prefix| match update.forwarding_state.routes.main_table.get(prefix)? {
                Route::Via(hops) => Some(hops),
                _ => None,
            })
            .flatten()
            .filter_map(|hop| hop.port)
            .collect();
        let ports = self.core.config.ports.iter().enumerate().map(|(i, config)| {
            let id = PortId(i as u8);
            let state = update.forwarding_state.ports.get(i);
            let link = state.and_then(|s| s.link.as_ref());
            let runtime = self.port_runtimes.get(&id).map(|r| r.clone()).unwrap_or_default();
            let counters = metrics.ports.get(&id).cloned().unwrap_or_default();
            let is_open = link.is_some_and(|l| runtime.open_ifindex == Some(l.ifindex));
            let (port_state, problem) = match (link, is_open) {
                (Some(l), true) if l.oper_up => (PortState::Up, runtime.problem.clone()),
                (Some(l), true) if l.admin_up => {
                    let problem = format!("no carrier on {}; check the cable and the link partner", l.name);
                    (PortState::Down, Some(problem))
                }
                (Some(l), true) => (
                    PortState::Down,
                    Some(format!("{} is administratively down; run `ip link set dev {0} up`", l.name)),
                ),
                _ => (
                    PortState::Absent,
                    runtime.problem.clone().or_else(|| state.and_then(|s| s.no_link_reason.clone())),
                ),
            };
            api::PortDetails {
                name: config.name.clone(),
                id: id.0,
                zone: config.zone.clone(),
                interface_selector: config.selector.to_string(),
                interface: link.map(|l| l.name.clone()),
                ifindex: link.map(|l| l.ifindex),
                is_up_but_not_forwarding: port_state == PortState::Up && runtime.is_not_forwarding,
                xdp_mode: runtime.xdp_and_socket_modes.map(|(mode, _)| match mode {
                    XdpMode::Driver => api::XdpMode::Native,
                    XdpMode::Generic => api::XdpMode::Generic,
                }),
                socket_mode: runtime.xdp_and_socket_modes.map(|(_, mode)| match mode {
                    SocketMode::Copy => api::SocketMode::Copy,
                    SocketMode::ZeroCopy => api::SocketMode::ZeroCopy,
                }),
                state: port_state,
                problem,
                note: runtime.operator_notice.clone(),
                is_fastpath_available: is_open && runtime.no_fastpath_reason.is_none(),
                no_fastpath_reason: runtime.no_fastpath_reason.clone(),
                mac: link.and_then(|l| l.mac).map(|m| m.to_string()),
                mtu: link.map(|l| l.mtu),
                forwarding_mtu: runtime.forwarding_mtu,
                bond_members: runtime
                    .bond_members
                    .iter()
                    .map(|(name, is_active)| api::BondMember {
                        interface: name.clone(),
                        is_active: *is_active,
                    })
                    .collect(),
                addresses: state
                    .map_or(Vec::new(), |s| s.addresses.iter().map(ToString::to_string).collect()),
                has_default_route: uplinks.contains(&id),
                queues: runtime.queue_count,
                may_receive_partial_checksums: state.is_some_and(|s| s.allows_partial_checksums),
                times_opened: counters.times_opened,
                rx_packets: counters.rx_packets,
                rx_bytes: counters.rx_bytes,
                tx_packets: counters.tx_packets,
                tx_bytes: counters.tx_bytes,
                kernel_counters: counters
                    .kernel_counters
                    .into_iter()
                    .map(|(k, n)| (k.to_owned(), n))
                    .collect(),
            }
        });
        api::PortList { ports: ports.collect() }
    }

    /// Returns the node's full status, which queries the workers and the other members.
    pub(crate) async fn status(&self) -> api::Status {
        let cluster = match self.core.membership.cluster() {
            Some(cluster) => Some(report::cluster_status(&cluster, &self.core.membership).await),
            None => None,
        };
        self.build_status(&self.core.workers.fresh_metrics().await, cluster)
    }

    /// Returns the status from `metrics` and local state, without querying workers or other members.
    pub(crate) fn local_status(&self, metrics: &MetricsSnapshot) -> api::Status {
        let cluster = self.core.membership.cluster();
        self.build_status(
            metrics,
            cluster.map(|c| {
                report::cluster_status_from_member_reports(
                    &c,
                    &self.core.membership.policy_enforcement(),
                    Vec::new(),
                )
            }),
        )
    }

    fn build_status(&self, metrics: &MetricsSnapshot, cluster: Option<api::ClusterStatus>) -> api::Status {
        let ports: api::PortList = self.port_list(&DataplaneMetrics::default());
        let guards: api::GuardStatus = lock(&self.fail_closed_guard_status).clone();
        let routes: api::RouteStatus = self.route_status();
        let mut degraded: Vec<String> = self.local_problems(metrics, &ports, &guards, &routes);
        degraded.extend(self.membership_problems(cluster.as_ref()));
        let sync: Option<api::SyncStatus> = self.replication.sync_status(&self.core, metrics);
        degraded.extend(self.redundancy_problems(sync.as_ref()));
        degraded.extend(self.gateway.health_problems());
        let policy: Option<Arc<ActivePolicy>> = self.core.policy.active_policy();
        let mut notes: Vec<String> =
            self.configuration_notes(policy.as_deref(), &ports, &guards, &routes, cluster.is_none());
        let group_list: api::GroupList = redundancy::report::group_list(
            &self.core,
            &self.redundancy,
            self.replication.cluster_view().as_deref(),
        );
        let failover: Option<api::RedundancyStatus> = self.redundancy_status(cluster.as_ref(), &group_list);
        let groups: Vec<api::GroupSummary> = match self.is_witness() {
            true => self.replication.witnessed_groups(&self.core.node_names()),
            false => impact::group_summaries(&group_list),
        };
        notes.extend(self.redundancy_notes());
        if !self.is_witness() {
            notes.extend(redundancy::report::preferred_node_notes(&self.redundancy, &group_list));
        }
        notes.extend(self.host_names.status_notes());
        notes.extend(lock(&self.worker_saturation_note).clone());
        let socket_memory_bytes: u64 = self.core.port_control.socket_kernel_memory_bytes();
        let limit_episodes: Vec<api::LimitEpisode> = self.limit_episodes();
        for episode in &limit_episodes {
            match episode.action {
                api::LimitAction::Refused => degraded.push(episode.message.clone()),
                _ => notes.push(episode.message.clone()),
            }
        }
        api::Status {
            version: api::Version::current().version,
            node: self.name(),
            node_id: self.id(),
            role: self.core.config.role.name().into(),
            pid: std::process::id(),
            uptime_s: self.core.clock.elapsed().as_secs_f64(),
            policy_revision: policy.as_ref().map(|p| p.policy.revision()),
            policy_sha256: policy.as_ref().map(|p| display::to_hex(&p.sha256)),
            cluster,
            sync,
            redundancy: failover,
            groups,
            ports_up: ports.ports.iter().filter(|p| p.carries_traffic()).count() as u32,
            ports_configured: ports.ports.len() as u32,
            workers_alive: self.alive_worker_count(),
            workers_started: self.core.workers.worker_count(),
            socket_kernel_memory_bytes: (socket_memory_bytes > 0).then_some(socket_memory_bytes),
            table: session_table_usage(metrics),
            ageing: self.ageing.status(),
            limit_episodes,
            fragments: fragment_cache_usage(metrics),
            fastpath: fastpath_usage(metrics, &ports),
            degraded_reasons: degraded,
            notes,
            guards,
            routes,
        }
    }

    fn limit_episodes(&self) -> Vec<api::LimitEpisode> {
        let episodes: Vec<Episode> =
            self.worker_event_handler.limit_reporter.current_episodes(Instant::now());
        episodes.iter().map(Episode::to_api).collect()
    }

    /// Returns the reasons for being degraded that concern only this node, such as a dead worker, a full session
    /// table or a failure to write the log.
    fn local_problems(
        &self,
        metrics: &MetricsSnapshot,
        ports: &api::PortList,
        guards: &api::GuardStatus,
        routes: &api::RouteStatus,
    ) -> Vec<String> {
        let mut problems: Vec<String> = self.forwarding_problems(ports, guards, routes);
        if problems.is_empty() && !self.is_witness() {
            problems.extend(self.unready_worker_problems());
        }
        problems.extend(table_full_problem(metrics));
        problems.extend(log_queue::output_failure_message());
        problems.extend(self.problems.descriptions());
        problems.extend(self.zone_services_status.enforcement_error());
        problems
    }

    /// Returns the problems with this node's cluster addresses and membership. `cluster` is `None` if the node
    /// is not a member.
    fn membership_problems(&self, cluster: Option<&api::ClusterStatus>) -> Vec<String> {
        let mut problems: Vec<String> = Vec::new();
        let absent_addresses: Vec<SocketAddr> = self
            .core
            .membership
            .cluster()
            .map(|cluster| cluster.non_local_listen_addresses())
            .unwrap_or_default();
        problems.extend(absent_addresses.iter().map(|address| {
            format!(
                "other members connect to this member at {address}, but that address is not assigned to \
                 this machine; if the address has changed, update `cluster.listen` and restart the daemon"
            )
        }));
        match cluster {
            Some(cluster) => problems.extend(report::degraded_reasons(cluster)),
            None => problems.extend(self.cluster_required_problem()),
        }
        problems
    }

    /// Returns the problems with session replication, redundancy groups and readiness for a failover.
    fn redundancy_problems(&self, sync: Option<&api::SyncStatus>) -> Vec<String> {
        let mut problems: Vec<String> = Vec::new();
        match sync {
            Some(sync) => problems.extend(sync.problems()),
            None => problems.extend(self.replication.out_of_sync_reason(&self.core.node_names())),
        }
        problems.extend(redundancy::report::health_problems(&self.core, &self.redundancy));
        problems.extend(self.describe_readiness_issues());
        problems
    }

    /// Returns notes about the interfaces, routes, policy and kernel settings. A note does not make the node
    /// degraded.
    fn configuration_notes(
        &self,
        policy: Option<&ActivePolicy>,
        ports: &api::PortList,
        guards: &api::GuardStatus,
        routes: &api::RouteStatus,
        is_standalone: bool,
    ) -> Vec<String> {
        let port_notes = ports
            .ports
            .iter()
            .filter_map(|port| Some(format!("port {}: {}", port.name, port.note.as_ref()?)));
        let portless_zone_notes =
            policy.iter().filter_map(|p| p.describe_zones_without_port(&self.core.config.ports));
        // Only a standalone node needs this note, because a member's cluster status includes the
        // commit-confirm state.
        let commit_confirm_note: Option<String> =
            self.commit_confirm.awaiting_confirmation_notice().filter(|_| is_standalone);
        let open_zone_notes = policy
            .iter()
            .filter_map(|p| p.describe_zones_without_service_restriction(&self.core.config.ports));
        let forward_conflict_notes = policy
            .iter()
            .flat_map(|p| port_forward_conflict_warnings("policy", &p.policy_file))
            .map(|finding| finding.message);
        let router_flag_notes = guards.unset_router_settings.iter().map(|setting| {
            format!(
                "IPv6 hosts may stop using this node as their default router, because its neighbour \
                 advertisements lack the Router flag; run `sysctl -w {setting}=1` to set the flag"
            )
        });
        port_notes
            .chain(routes.unsupported_route_notes.iter().cloned())
            .chain(portless_zone_notes)
            .chain(open_zone_notes)
            .chain(self.zone_services_status.other_firewall_warning())
            .chain(self.zone_services_status.forward_chain_note())
            .chain(super::ipsec::policy_note(&self.core))
            .chain(commit_confirm_note)
            .chain(forward_conflict_notes)
            .chain(router_flag_notes)
            .collect()
    }

    /// Returns a warning if this node has only one cluster address, and a note for each difference between nodes that
    /// an operator has accepted with `tidegate node accept`.
    fn redundancy_notes(&self) -> Vec<String> {
        let comparison: Arc<ReadinessComparison> = self.redundancy.readiness_comparison();
        redundancy::report::single_cluster_address_warning(&self.core, &self.redundancy)
            .into_iter()
            .chain(comparison.accepted_differences.iter().map(|issue| format!("{issue} (accepted)")))
            .collect()
    }

    /// Reports whether forwarding survives the loss of any one member. Returns `None` on a witness, and on a node
    /// that is standalone or the only member.
    fn redundancy_status(
        &self,
        cluster: Option<&api::ClusterStatus>,
        groups: &api::GroupList,
    ) -> Option<api::RedundancyStatus> {
        let cluster: &api::ClusterStatus = cluster.filter(|it| it.members.len() > 1 && !self.is_witness())?;
        Some(impact::redundancy_status(&impact::member_loss_impacts(
            cluster,
            groups,
            &self.cluster_readiness(),
        )))
    }

    /// Runs the liveness probe, which passes if all workers respond.
    pub(crate) fn liveness_probe(&self) -> api::HealthProbe {
        let problems = self.dead_worker_problems();
        api::HealthProbe { ok: problems.is_empty(), problems }
    }

    /// Returns a problem message if this node, which is not in a cluster, cannot work without one: it is a
    /// witness, or has no policy.
    fn cluster_required_problem(&self) -> Option<String> {
        if self.is_witness() {
            Some("this witness is not in a cluster; run `tidegate cluster join TOKEN`".to_owned())
        } else if self.core.policy.active_policy().is_none() {
            Some(
                "no policy is loaded, so all traffic is denied; join a cluster (`tidegate cluster join \
                 TOKEN`), create one (`tidegate cluster init`), or set `policy` in the configuration to a \
                 policy file"
                    .to_owned(),
            )
        } else {
            None
        }
    }

    /// Runs the readiness probe. A node needs an active policy (for a member, the committed one), ports that
    /// are up, live workers and current routes. A member must also be in sync and have finished comparing
    /// itself with its peers, and its readiness issues count if another node is in better condition. A
    /// witness fails only on a problem with its membership.
    pub(crate) fn readiness_probe(&self) -> api::HealthProbe {
        let mut problems = self.dead_worker_problems();
        match self.core.membership.cluster() {
            Some(cluster) => {
                let status = report::cluster_status_from_member_reports(
                    &cluster,
                    &self.core.membership.policy_enforcement(),
                    Vec::new(),
                );
                problems.extend(status.membership_note.clone());
                problems.extend(report::policy_not_enforced_reason(&status));
                problems.extend(self.replication.out_of_sync_reason(&self.core.node_names()));
            }
            // A witness that is waiting to join counts as ready. `status` reports the missing cluster.
            None if self.is_witness() => {}
            None => problems.extend(self.cluster_required_problem()),
        }
        if self.is_witness() {
            return api::HealthProbe { ok: problems.is_empty(), problems };
        }
        let ports = self.port_list(&DataplaneMetrics::default());
        problems.extend(port_problems(&ports, |port| !port.carries_traffic()));
        if problems.is_empty() {
            problems.extend(self.unready_worker_problems());
        }
        let mirror = self.core.kernel_mirror.status();
        if !mirror.in_sync {
            problems.push("the kernel's current routes have not been read yet".to_owned());
        }
        if readiness::has_healthier_peer(self) {
            problems.extend(self.describe_readiness_issues());
        }
        if problems.is_empty() && readiness::is_first_peer_comparison_pending(self) {
            problems.push(
                "the node is still comparing its interfaces and routes with those of its peers; wait for \
                 the comparison to finish"
                    .to_owned(),
            );
        }
        api::HealthProbe { ok: problems.is_empty(), problems }
    }

    /// Reports the workers that cannot send on every port yet. A port opens slightly before the workers start
    /// using it.
    fn unready_worker_problems(&self) -> Vec<String> {
        let ports = (0..self.core.config.ports.len()).map(|i| PortId(i as u8));
        let unready = self.core.update_delivery.workers_with_stale_port_state(ports);
        unready
            .iter()
            .map(|w| format!("worker thread {w} is not ready yet: it cannot send packets on some interfaces"))
            .collect()
    }

    /// Returns the nodes' sync state and readiness issues, as known locally.
    pub(crate) fn cluster_readiness(&self) -> ClusterReadiness {
        let comparison = self.redundancy.readiness_comparison();
        let peer_issues = comparison
            .readiness_by_node
            .iter()
            .map(|(id, peer_report)| (u64::from(*id), peer_report.issues.clone()));
        ClusterReadiness {
            in_sync_node_ids: impact::in_sync_node_ids(self.replication.cluster_view().as_deref()),
            issues_by_node: peer_issues
                .chain([(u64::from(self.id()), readiness::current_node_wide_issues(self))])
                .collect(),
        }
    }

    /// Describes this node's readiness issues. Omits those about a port that is down, is not forwarding or
    /// has received nothing yet, and a failed Raft store.
    fn describe_readiness_issues(&self) -> Vec<String> {
        let mut issues = readiness::current_node_wide_issues(self);
        issues.retain(|it| {
            !matches!(
                it,
                ReadinessIssue::NoCarrier { .. }
                    | ReadinessIssue::NotForwarding { .. }
                    | ReadinessIssue::NoPacketsReceived { .. }
                    | ReadinessIssue::RaftStoreFailed
            )
        });
        let describe = |issue: &ReadinessIssue| match issue.accept_command_argument() {
            Some(name) => format!("{issue} (if this is intended, run `tidegate node accept {name}`)"),
            None => issue.to_string(),
        };
        issues.iter().map(describe).collect()
    }

    fn alive_worker_count(&self) -> u16 {
        self.workers_alive.iter().filter(|a| a.load(Ordering::Relaxed)).count() as u16
    }

    fn dead_worker_problems(&self) -> Vec<String> {
        let dead = self.workers_alive.iter().enumerate().filter(|(_, a)| !a.load(Ordering::Relaxed));
        dead.map(|(w, _)| format!("worker {w} is not responding")).collect()
    }

    fn route_status(&self) -> api::RouteStatus {
        let update = self.core.kernel_mirror.subscribe_updates().borrow().clone();
        let status = self.core.kernel_mirror.status();
        api::RouteStatus {
            generation: update.snapshot.generation(),
            routes: update.forwarding_state.routes.route_count() as u64,
            neighbours: update.forwarding_state.neighbour_macs.len() as u64,
            resyncs: status.full_resync_count,
            unsupported_route_notes: update.forwarding_state.routes.unusable_route_and_rule_notes.clone(),
            error: status.error,
        }
    }

    /// Returns the problems with workers, interfaces, fail-closed protections and route tracking.
    fn forwarding_problems(
        &self,
        ports: &api::PortList,
        guards: &api::GuardStatus,
        routes: &api::RouteStatus,
    ) -> Vec<String> {
        let mut reasons = self.dead_worker_problems();
        reasons.extend(port_problems(ports, |port| port.state != PortState::Up || port.problem.is_some()));
        if let Some(active_policy) = self.core.policy.active_policy() {
            let zones = active_policy.policy.zones();
            let zoneless_ports =
                self.core.config.ports.iter().filter(|p| !zones.iter().any(|z| *z.name == *p.zone));
            reasons.extend(zoneless_ports.map(|p| {
                format!(
                    "port {} is configured in zone \"{}\", but the policy has no zone of that name; traffic \
                     received on this port is dropped",
                    p.name, p.zone
                )
            }));
        }
        if self.is_witness() {
            return reasons;
        }
        if !guards.kernel_forwarding_off {
            reasons.push(
                "KERNEL FORWARDING IS ON and cannot be switched off: transit traffic may bypass the policy"
                    .to_owned(),
            );
        }
        reasons.extend(
            guards.wrong_settings.iter().map(|s| format!("fail-closed protection is not guaranteed: {s}")),
        );
        if !guards.xdp_program_attached {
            reasons.push(
                "the XDP program is missing on one of Tidegate's interfaces: transit traffic on that \
                 interface may reach the kernel without being checked against the policy"
                    .to_owned(),
            );
        }
        reasons.extend(routes.error.iter().map(|e| {
            format!(
                "cannot track changes to the kernel's routing table ({e}); Tidegate forwards with the \
                 last known routes and keeps retrying"
            )
        }));
        reasons
    }
}

fn session_table_usage(metrics: &MetricsSnapshot) -> api::SessionTableUsage {
    let capacity: u64 =
        metrics.engine_metrics_by_worker().map(|(_, engine)| engine.table_summary.capacity).sum();
    let in_use: u64 = metrics.engine_metrics_by_worker().map(|(_, engine)| engine.table_summary.in_use).sum();
    let occupancy_percent: f64 = if capacity == 0 { 0.0 } else { in_use as f64 * 100.0 / capacity as f64 };
    api::SessionTableUsage { capacity, in_use, occupancy_percent }
}

fn fragment_cache_usage(metrics: &MetricsSnapshot) -> api::FragmentCacheUsage {
    metrics.engine_metrics_by_worker().fold(api::FragmentCacheUsage::default(), |mut all, (_, n)| {
        all.in_use += u64::from(n.fragment_cache_len_and_capacity.0);
        all.capacity += u64::from(n.fragment_cache_len_and_capacity.1);
        all.evicted += n.fragment_counters.evicted_datagrams;
        all
    })
}

fn fastpath_usage(metrics: &MetricsSnapshot, ports: &api::PortList) -> api::FastPathUsage {
    let (fastpath_ports, excluded_ports): (Vec<_>, Vec<_>) =
        ports.ports.iter().partition(|port| port.is_fastpath_available);
    api::FastPathUsage {
        sessions: metrics
            .engine_metrics_by_worker()
            .map(|(_, n)| u64::from(n.fastpath_sessions_and_traffic.0))
            .sum(),
        packets: metrics.engine_metrics_by_worker().map(|(_, n)| n.counters.fastpath_packets).sum(),
        ports: fastpath_ports.into_iter().map(|port| port.name.clone()).collect(),
        excluded_ports: excluded_ports
            .into_iter()
            .filter_map(|port| Some((port.name.clone(), port.no_fastpath_reason.clone()?)))
            .collect(),
    }
}

/// Returns a message if a full session table is causing new sessions to be refused.
fn table_full_problem(metrics: &MetricsSnapshot) -> Option<String> {
    let is_full: bool = metrics
        .engine_metrics_by_worker()
        .any(|(_, engine)| engine.table_summary.is_unreserved_capacity_full);
    is_full.then(|| {
        "the session table is full, so this node refuses new sessions unless they match a rule with \
         `critical = true`; see `table.capacity`"
            .to_owned()
    })
}

fn port_problems(
    ports: &api::PortList,
    has_problem: fn(&api::PortDetails) -> bool,
) -> impl Iterator<Item = String> + '_ {
    ports.ports.iter().filter(move |p| has_problem(p)).map(|p| {
        let Some(problem) = &p.problem else { return format!("port {} is still being initialised", p.name) };
        match &p.state {
            PortState::Up => format!("port {}: {problem}", p.name),
            // `absent` also covers an interface that exists but that the dataplane has not opened.
            PortState::Absent if p.interface.is_some() => {
                format!("Tidegate cannot attach to port {}: {problem}", p.name)
            }
            state => format!("port {} is {state}: {problem}", p.name),
        }
    })
}
