//! Builds the responses for `status`, `/livez` and `/readyz`.

use crate::cluster::report;
use crate::core::display;
use crate::health::{self, StatusDetails};
use crate::node::Node;
use crate::policy::ActivePolicy;
use crate::readiness;
use crate::redundancy;
use crate::report::impact;
use crate::report::impact::ClusterReadiness;
use crate::telemetry::limits::Episode;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tidegate_api as api;
use tidegate_api::PortState;
use tidegate_dataplane::route::{PortId, Route};
use tidegate_health::condition::Description;
use tidegate_health::severity::Severity;
use tidegate_health::verdict;
use tidegate_util::lock;
use tidegate_workers::dataplane::DataplaneMetrics;
use tidegate_workers::metrics::MetricsSnapshot;
use tidegate_xdp::Hook;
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
                (Some(tidegate_netlink::KernelLink { name, master: Some(master), .. }), _) => {
                    let problem = format!(
                        "{name} has joined {0}; run `ip link set dev {name} nomaster`, or select {0} in the [[port]]",
                        master.name
                    );
                    (PortState::Down, Some(problem))
                }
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
                    Hook::Xdp => api::XdpMode::Native,
                    Hook::Tc => api::XdpMode::Tc,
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
        self.build_status(metrics, self.local_cluster_status())
    }

    pub(crate) fn local_cluster_status(&self) -> Option<api::ClusterStatus> {
        let membership = &self.core.membership;
        Some(report::cluster_status_from_member_reports(
            &membership.cluster()?,
            &membership.policy_enforcement(),
            Vec::new(),
        ))
    }

    /// Returns the data for `sync status`, or `None` if the node is not in a cluster or has only just joined.
    pub(crate) fn sync_status(&self, metrics: &MetricsSnapshot) -> Option<api::SyncStatus> {
        self.replication.sync_status(&self.core, metrics, &health::collect(self, None).failed_links)
    }

    fn build_status(&self, metrics: &MetricsSnapshot, cluster: Option<api::ClusterStatus>) -> api::Status {
        let ports: api::PortList = self.port_list(&DataplaneMetrics::default());
        let guards: api::GuardStatus = lock(&self.fail_closed_guard_status).clone();
        let routes: api::RouteStatus = self.route_status();
        let sync: Option<api::SyncStatus> = self.sync_status(metrics);
        let policy: Option<Arc<ActivePolicy>> = self.core.policy.active_policy();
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
        let socket_memory_bytes: u64 = self.core.port_control.socket_kernel_memory_bytes();
        let limit_episodes: Vec<api::LimitEpisode> = self.limit_episodes();
        let details = StatusDetails {
            metrics,
            cluster: cluster.as_ref(),
            sync: sync.as_ref(),
            ports: &ports,
            guards: &guards,
            routes: &routes,
            groups: &group_list,
            limit_episodes: &limit_episodes,
        };
        let conditions: Vec<Description> = verdict::status(&health::collect(self, Some(&details)).conditions);
        let messages = |are_notes: bool| {
            conditions
                .iter()
                .filter(|it| (it.severity == Severity::Note) == are_notes)
                .map(|it| it.message.clone())
                .collect()
        };
        api::Status {
            version: api::Version::current().version,
            node: self.name(),
            node_id: self.id(),
            role: self.core.config.role.into_str().into(),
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
            uplinks: self.core.uplinks.load().to_vec(),
            config_file: std::path::absolute(&self.core.config.config_file_path)
                .ok()
                .map(|it| it.display().to_string()),
            fragments: fragment_cache_usage(metrics),
            fastpath: fastpath_usage(metrics, &ports),
            degraded_reasons: messages(false),
            notes: messages(true),
            conditions: conditions.into_iter().map(api::ConditionInfo::from).collect(),
            guards,
            routes,
        }
    }

    fn limit_episodes(&self) -> Vec<api::LimitEpisode> {
        let episodes: Vec<Episode> =
            self.worker_event_handler.limit_reporter.current_episodes(Instant::now());
        episodes.iter().map(Episode::to_api).collect()
    }

    /// Reports whether forwarding survives the loss of any one member. Returns `None` on a witness, and on a node
    /// that is standalone or the only member.
    fn redundancy_status(
        &self,
        cluster: Option<&api::ClusterStatus>,
        groups: &api::GroupList,
    ) -> Option<api::RedundancyStatus> {
        let cluster: &api::ClusterStatus = cluster.filter(|it| it.members.len() > 1 && !self.is_witness())?;
        let mut status = impact::redundancy_status(&impact::member_loss_impacts(
            cluster,
            groups,
            &self.cluster_readiness(),
        ));
        for group in groups.groups.iter().filter(|it| it.active_node.is_none()) {
            status.is_redundant = false;
            status.problems.push(format!("group {} has no active node", group.id));
        }
        Some(status)
    }

    /// Runs the liveness probe, which passes if all workers respond.
    pub(crate) fn liveness_probe(&self) -> api::HealthProbe {
        let problems: Vec<String> = health::dead_workers(self).map(|it| it.describe().message).collect();
        api::HealthProbe { ok: problems.is_empty(), problems }
    }

    pub(crate) fn readiness_probe(&self) -> api::HealthProbe {
        let problems: Vec<String> = verdict::readiness_problems(&health::collect(self, None).conditions);
        api::HealthProbe { ok: problems.is_empty(), problems }
    }

    /// Returns the nodes' sync state and readiness issues, as known locally.
    pub(crate) fn cluster_readiness(&self) -> ClusterReadiness {
        ClusterReadiness {
            failed_links: health::collect(self, None).failed_links,
            in_sync_node_ids: impact::in_sync_node_ids(self.replication.cluster_view().as_deref()),
            is_handover_running: self
                .replication
                .cluster_view()
                .is_some_and(|it| it.restart.is_handover_running),
            issues_by_node: readiness::issues_by_node(self),
            silent_ports: readiness::silent_ports::faults(self),
        }
    }

    fn alive_worker_count(&self) -> u16 {
        self.workers_alive.iter().filter(|a| a.load(Ordering::Relaxed)).count() as u16
    }

    fn route_status(&self) -> api::RouteStatus {
        let update = self.core.kernel_mirror.subscribe_updates().borrow().clone();
        let status = self.core.kernel_mirror.status();
        api::RouteStatus {
            generation: update.snapshot.generation(),
            routes: update.forwarding_state.routes.route_count() as u64,
            neighbours: update.forwarding_state.neighbour_macs.count() as u64,
            resyncs: status.full_resync_count,
            unsupported_route_notes: update.forwarding_state.routes.unusable_route_and_rule_notes.clone(),
            error: status.error,
        }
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
        tc_ports: ports
            .ports
            .iter()
            .filter(|port| port.xdp_mode == Some(api::XdpMode::Tc))
            .map(|port| port.name.clone())
            .collect(),
        excluded_ports: excluded_ports
            .into_iter()
            .filter_map(|port| Some((port.name.clone(), port.no_fastpath_reason.clone()?)))
            .collect(),
    }
}
