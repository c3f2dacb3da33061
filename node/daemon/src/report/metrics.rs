//! Renders the node's Prometheus metrics, which [`crate::report::metric_definitions`] defines.
//!
//! This module keeps no counters. Each scrape reads the workers' published numbers and the node's status into
//! a fresh recorder. A removed peer therefore has no series, and a counter reset is visible. Scrapes that
//! arrive close together share one response.

use crate::node::Node;
use crate::report::metric_definitions::metric_definitions;
use metrics::{Label, with_local_recorder};
use metrics_exporter_prometheus::PrometheusBuilder;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidegate_api::LimitEpisode;
use tidegate_api::MembershipStatus;
use tidegate_api::PortList;
use tidegate_dataplane::drops::DropCounters;
use tidegate_dataplane::engine::AlgRefusal;
use tidegate_dataplane::session::EndReason;
use tidegate_rules::Bandwidth;
use tidegate_sync::ageing::occupancy::SessionTableOccupancy;
use tidegate_sync::groups::SharingState;
use tidegate_workers::dataplane::DataplaneMetrics;
use tidegate_workers::metrics::MetricsSnapshot;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Lifetime of the cached response.
pub(crate) const RESPONSE_CACHE_TTL: Duration = Duration::from_millis(100);

/// Renders the metrics and caches the last response.
#[derive(Default)]
pub(crate) struct MetricsRenderer {
    cached_response: Mutex<Option<(Instant, String)>>,
}

impl MetricsRenderer {
    /// Returns the metrics in the Prometheus text format.
    pub(crate) async fn render(&self, node: &Node) -> String {
        let mut cached = self.cached_response.lock().await;
        if let Some((rendered_at, text)) = &*cached
            && rendered_at.elapsed() < RESPONSE_CACHE_TTL
        {
            return text.clone();
        }
        let snapshot = node.core.workers.fresh_metrics().await;
        let status = node.local_status(&snapshot);
        let dataplane_metrics = node.core.port_control.metrics(&snapshot.metrics_by_worker);
        let port_list = node.port_list(&dataplane_metrics);
        let recorder = PrometheusBuilder::new().build_recorder();
        with_local_recorder(&recorder, || {
            register_metric_descriptions();
            set_node_metrics(node, &status);
            set_cluster_metrics(node, &status);
            set_occupancy_metrics(node);
            set_limit_episode_metrics(node);
            set_group_metrics(node);
            set_gateway_metrics(node);
            status.sync.iter().for_each(set_sync_metrics);
            set_engine_metrics(node, &snapshot);
            set_port_metrics(&port_list);
            set_dataplane_metrics(&dataplane_metrics);
            let (reason, packets, _) = node.zone_services_status.drop_reason_count_and_description();
            set_metric("dropped_packets_total", &[("reason", reason)], packets as f64);
        });
        let text = recorder.handle().render();
        *cached = Some((Instant::now(), text.clone()));
        text
    }
}

fn register_metric_descriptions() {
    for definition in metric_definitions() {
        let name = format!("tidegate_{}", definition.name);
        match definition.is_counter() {
            true => metrics::describe_counter!(name, definition.help),
            false => metrics::describe_gauge!(name, definition.help),
        }
    }
}

/// Sets a declared metric.
fn set_metric(name: &'static str, labels: &[(&'static str, &str)], value: f64) {
    let labels: Vec<Label> = labels.iter().map(|(k, v)| Label::new(*k, (*v).to_owned())).collect();
    let Some(definition) = metric_definitions().find(|it| it.name == name) else {
        debug_assert!(false, "metric {name} is not declared");
        return;
    };
    debug_assert!(labels.iter().all(|it| definition.labels.contains(&it.key())), "{name}: {labels:?}");
    let full_name = format!("tidegate_{name}");
    match definition.is_counter() {
        true => metrics::counter!(full_name, labels).absolute(value as u64),
        false => metrics::gauge!(full_name, labels).set(value),
    }
}

fn set_node_metrics(node: &Node, status: &tidegate_api::Status) {
    set_metric("info", &[("version", status.version.as_str()), ("node", status.node.as_str())], 1.0);
    set_metric("uptime_seconds", &[], status.uptime_s);
    set_metric("degraded", &[], status.degraded_reasons.len() as f64);
    for condition in &status.conditions {
        set_metric("condition", &[("code", &condition.code), ("severity", &condition.severity)], 1.0);
    }
    for uplink in status.uplinks.iter().filter(|it| it.state != tidegate_api::UplinkState::Unknown) {
        let labels = [("uplink", &*uplink.name), ("family", &uplink.family)];
        set_metric("uplink_up", &labels, f64::from(uplink.state == tidegate_api::UplinkState::Up));
        if let Some(ms) = uplink.latency_ms {
            set_metric("uplink_latency_seconds", &labels, ms / 1_000.0);
        }
        if let Some(percent) = uplink.loss_percent {
            set_metric("uplink_loss_ratio", &labels, f64::from(percent) / 100.0);
        }
    }
    if let Some(failover) = &status.redundancy {
        set_metric("failover_ready", &[], f64::from(u8::from(failover.is_redundant)));
    }
    set_metric("policy_revision", &[], f64::from(status.policy_revision.unwrap_or(0)));
    set_metric("watch_events_left_out_total", &[], node.session_watchers.events_dropped() as f64);
    for log in node.flow_logs.stats() {
        for (result, count) in
            [("sent", log.sent_records), ("left_out", log.dropped_records), ("failed", log.failed_records)]
        {
            let labels = [("target", log.target.as_str()), ("result", result)];
            set_metric("log_records_total", &labels, count as f64);
        }
    }
    set_metric(
        "log_lines_left_out_total",
        &[],
        node.worker_event_handler.limit_reporter.suppressed_log_lines() as f64,
    );
    set_metric("log_lines_lost_total", &[], crate::telemetry::log_queue::dropped_line_count() as f64);
    // A witness has no fail-closed protections or routes, and zeros would look like a fault.
    if node.is_witness() {
        return;
    }
    let last_passed_unix_s = node.drills.report_store.last_passed().and_then(|drill| drill.started_unix_s());
    set_metric("drill_last_passed_timestamp_seconds", &[], last_passed_unix_s.unwrap_or_default() as f64);
    for (list, is_outdated) in node.list_freshness.outdated_by_list(&node.core) {
        set_metric("list_outdated", &[("list", list.as_str())], f64::from(u8::from(is_outdated)));
    }
    for (list, stale) in node.host_names.stale_names_by_list() {
        set_metric("list_stale_host_names", &[("list", list.as_str())], stale.len() as f64);
    }
    let guards = &status.guards;
    set_metric("wall_kernel_forwarding_off", &[], f64::from(u8::from(guards.kernel_forwarding_off)));
    set_metric("wall_settings_wrong", &[], guards.wrong_settings.len() as f64);
    set_metric("wall_settings_repaired_total", &[], guards.settings_repaired as f64);
    set_metric("wall_xdp_program_attached", &[], f64::from(u8::from(guards.xdp_program_attached)));
    let route_status = &status.routes;
    set_metric("route_generation", &[], f64::from(route_status.generation));
    set_metric("routes", &[], route_status.routes as f64);
    set_metric("neighbours", &[], route_status.neighbours as f64);
    set_metric("route_resyncs_total", &[], route_status.resyncs as f64);
    set_metric(
        "route_audit_finds_total",
        &[],
        node.core.kernel_mirror.status().changes_without_netlink_event as f64,
    );
    let resolver_stats = node.core.neighbour_resolver.stats();
    for (result, count) in [
        ("requested", &resolver_stats.resolutions_requested),
        ("confirmed", &resolver_stats.stale_neighbour_probes_sent),
        ("left_out", &resolver_stats.dropped_requests),
        ("refused", &resolver_stats.refused_by_kernel),
    ] {
        set_metric("neighbour_requests_total", &[("result", result)], count.load(Ordering::Relaxed) as f64);
    }
}

fn set_cluster_metrics(node: &Node, status: &tidegate_api::Status) {
    let (Some(cluster), Some(cluster_status)) = (node.core.membership.cluster(), &status.cluster) else {
        return;
    };
    let as_gauge = |b: bool| f64::from(u8::from(b));
    let health = cluster.health();
    set_metric("cluster_member", &[], as_gauge(cluster_status.membership == MembershipStatus::Member));
    set_metric("cluster_generation", &[], f64::from(cluster_status.recovery_generation));
    set_metric("cluster_members", &[], cluster_status.members.len() as f64);
    set_metric("cluster_voters", &[], cluster_status.members.iter().filter(|m| m.is_voter).count() as f64);
    set_metric("cluster_quorum", &[], as_gauge(cluster_status.has_quorum));
    for peer in &health.peers {
        let labels = [("peer", peer.name.as_str())];
        set_metric("cluster_peer_connected", &labels, as_gauge(peer.outbound_connected));
        if let Some(ms) = peer.rtt_ms {
            set_metric("cluster_peer_rtt_seconds", &labels, ms / 1e3);
        }
    }
    let policy = &cluster_status.policy;
    set_metric("cluster_policy_agreed_revision", &[], f64::from(policy.agreed_revision.unwrap_or(0)));
    set_metric("cluster_policy_enforced_revision", &[], f64::from(policy.enforced_revision.unwrap_or(0)));
    set_metric(
        "cluster_policy_pending_seconds",
        &[],
        policy.pending.as_ref().map_or(0.0, |p| p.confirm_remaining_s),
    );
    let counters = &health.counters;
    for (name, value) in [
        ("cluster_handshakes_refused_total", counters.handshakes_refused),
        ("cluster_hellos_refused_total", counters.hellos_refused),
        ("cluster_joins_refused_total", counters.joins_refused),
        ("cluster_messages_refused_total", counters.messages_refused),
        ("cluster_messages_dropped_total", counters.messages_dropped),
        ("raft_term", cluster_status.raft_term),
        ("raft_commit_index", cluster_status.commit_index),
        ("raft_applied_index", cluster_status.applied_index),
        ("raft_proposals_total", counters.proposals_submitted),
        ("raft_elections_total", counters.elections),
    ] {
        set_metric(name, &[], value as f64);
    }
    set_metric("raft_leader", &[], as_gauge(cluster_status.leader_id == Some(cluster_status.node_id)));
    set_metric("certificate_expiry_timestamp_seconds", &[], health.certificate_not_after_unix_s as f64);
}

/// Sets the cluster occupancy and ageing metrics, except on a witness, which has no session table.
fn set_occupancy_metrics(node: &Node) {
    if !node.is_witness() {
        let occupancy = SessionTableOccupancy::from_tables(&node.ageing.table_usages());
        set_metric("cluster_sessions", &[], occupancy.sessions as f64);
        set_metric("cluster_occupancy_percent", &[], occupancy.percent());
        let ageing = node.ageing.status();
        set_metric("ageing_epoch", &[], ageing.epoch as f64);
        set_metric("ageing_aggressive", &[], f64::from(u8::from(ageing.aggressive)));
    }
}

/// Sets one series for each current episode. The episodes of one kind that may not be named share a series
/// whose address, zone and limit are empty.
fn set_limit_episode_metrics(node: &Node) {
    let mut flows_by_labels: BTreeMap<[String; 5], u64> = BTreeMap::new();
    for episode in node.worker_event_handler.limit_reporter.current_episodes(Instant::now().into_std()) {
        let LimitEpisode { kind, action, address, zone, limit_name, flows, .. }: LimitEpisode =
            episode.to_api();
        let label = |value: Option<String>| value.filter(|_| episode.is_announced()).unwrap_or_default();
        let labels: [String; 5] = [kind, action.to_string(), label(address), label(zone), label(limit_name)];
        *flows_by_labels.entry(labels).or_default() += flows;
    }
    for (values, flows) in &flows_by_labels {
        let [kind, action, address, zone, limit]: [&str; 5] = values.each_ref().map(String::as_str);
        set_metric(
            "limit_episode_flows",
            &[("kind", kind), ("action", action), ("address", address), ("zone", zone), ("limit", limit)],
            *flows as f64,
        );
    }
}

fn set_group_metrics(node: &Node) {
    for group in &node.redundancy.watch_election().borrow().groups {
        let id = group.group.0.to_string();
        let labels = [("group", id.as_str())];
        set_metric("group_held", &labels, f64::from(u8::from(group.address_announcement_seq != 0)));
        set_metric("group_claim", &labels, f64::from(group.active_node_claim.sequence_number));
        set_metric("group_sharing", &labels, f64::from(group.sharing == SharingState::Sharing));
        for obstacle in SharingState::ALL.into_iter().filter_map(SharingState::obstacle) {
            let applies: bool = group.sharing.obstacle() == Some(obstacle);
            set_metric("group_not_sharing", &[labels[0], ("reason", obstacle.0)], f64::from(applies));
        }
    }
}

/// Sets the VPN metrics if the policy has a gateway.
fn set_gateway_metrics(node: &Node) {
    let Some(status) = node.gateway.status(&node.core, &node.redundancy) else { return };
    set_metric("gateway_serves", &[], f64::from(u8::from(status.is_serving)));
    if let Some(expires_unix_s) = status.certificate_expiry_unix_s {
        set_metric("gateway_certificate_expiry_timestamp_seconds", &[], expires_unix_s as f64);
    }
    for revocation in &status.revocation {
        let expires_unix_s = revocation.earliest_crl_expiry_unix_s.unwrap_or(0) as f64;
        set_metric(
            "gateway_crl_expiry_timestamp_seconds",
            &[("group", &revocation.auth_group)],
            expires_unix_s,
        );
    }
    for (state, usage) in node.gateway.client_counts_by_state() {
        set_metric("gateway_tunnels", &[("state", state)], usage.current as f64);
        set_metric("gateway_tunnels_total", &[("state", state)], usage.cumulative as f64);
    }
    if let Some(it) = &status.wireguard {
        set_metric("wireguard_peers", &[], it.peers as f64);
        set_metric("wireguard_peers_connected", &[], it.connected_peers as f64);
        let counts = [
            ("call", it.initiations_sent),
            ("call_answered", it.initiations_answered),
            ("response", it.handshake_responses_sent),
            ("cookie", it.cookie_replies_sent),
        ];
        for (kind, count) in counts {
            set_metric("wireguard_handshakes_total", &[("kind", kind)], count as f64);
        }
    }
    for it in &status.authentications {
        let labels = [("means", it.method.as_str()), ("result", it.result.as_str())];
        set_metric("gateway_authentications_total", &labels, it.count as f64);
    }
    for (name, reasons) in [
        ("gateway_tokens_refused_total", &status.tokens_refused),
        ("gateway_dropped_packets_total", &status.dropped_packets),
    ] {
        for it in reasons {
            set_metric(name, &[("reason", it.reason.as_str())], it.count as f64);
        }
    }
    for (direction, (packets, bytes)) in
        ["from_clients", "to_clients"].into_iter().zip(node.gateway.rx_tx_packets_and_bytes())
    {
        set_metric("gateway_packets_total", &[("direction", direction)], packets as f64);
        set_metric("gateway_bytes_total", &[("direction", direction)], bytes as f64);
    }
}

fn set_sync_metrics(status: &tidegate_api::SyncStatus) {
    let as_gauge = |b: bool| f64::from(u8::from(b));
    set_metric("sync_in_sync", &[], as_gauge(status.in_sync));
    let in_sync = status.membership_view.iter().filter(|n| n.in_sync).count();
    set_metric("sync_view_nodes", &[("state", "in_sync")], in_sync as f64);
    set_metric(
        "sync_view_nodes",
        &[("state", "not_in_sync")],
        (status.membership_view.len() - in_sync) as f64,
    );
    set_metric("sync_detection_seconds", &[], f64::from(status.failure_detection_ms) / 1e3);
    set_metric("sync_pauses_total", &[], status.stall_count as f64);
    set_metric("sync_asking_sessions", &[], status.awaiting_idle_query as f64);
    set_metric("sync_parked_packets", &[], status.packets_awaiting_session as f64);
    set_metric("sync_held_packets", &[], status.packets_awaiting_setup_ack as f64);
    for (event, count) in &status.counters {
        set_metric("sync_engine_total", &[("what", event)], *count as f64);
    }
    for peer_status in &status.peers {
        let peer = ("peer", peer_status.node.as_str());
        for (name, value) in [
            ("sync_peer_connected", as_gauge(peer_status.connected)),
            ("sync_peer_alive", as_gauge(peer_status.alive)),
            ("sync_peer_in_sync", as_gauge(peer_status.in_sync)),
            ("sync_peer_lag_changes", peer_status.unsent_session_updates as f64),
            ("sync_peer_pending_bytes", peer_status.pending_bytes as f64),
            ("sync_peer_sent_bytes_total", peer_status.bytes_sent as f64),
            ("sync_peer_received_bytes_total", peer_status.bytes_received as f64),
            ("sync_peer_repaired_sessions_total", peer_status.repaired_sessions as f64),
        ] {
            set_metric(name, &[peer], value);
        }
        if let Some(age_ms) = peer_status.tables_agreed_age_ms {
            set_metric("sync_peer_tables_agreed_age_seconds", &[peer], age_ms as f64 / 1000.0);
        }
        for (name, label, counts) in [
            ("sync_peer_records_sent_total", "kind", &peer_status.records_sent),
            ("sync_peer_records_received_total", "result", &peer_status.records_received),
            ("sync_peer_records_refused_total", "reason", &peer_status.rejected_records_by_reason),
            ("sync_peer_resyncs_total", "reason", &peer_status.resyncs_by_reason),
        ] {
            for (value, count) in counts {
                set_metric(name, &[peer, (label, value)], *count as f64);
            }
        }
        if let Some(age) = peer_status.last_heartbeat_age_ms {
            set_metric("sync_peer_heartbeat_age_seconds", &[peer], age as f64 / 1e3);
        }
        if let Some(us) = peer_status.rtt_us {
            set_metric("sync_peer_rtt_seconds", &[peer], us as f64 / 1e6);
        }
    }
}

fn set_engine_metrics(node: &Node, snapshot: &MetricsSnapshot) {
    let mut drops = DropCounters::default();
    for (worker, alive) in node.workers_alive.iter().enumerate() {
        let label = worker.to_string();
        set_metric("worker_alive", &[("worker", &label)], f64::from(u8::from(alive.load(Ordering::Relaxed))));
    }
    for (worker, engine_metrics) in snapshot.engine_metrics_by_worker() {
        let label = worker.to_string();
        let labels = [("worker", label.as_str())];
        let counters = &engine_metrics.counters;
        drops.add(&counters.drops);
        set_metric("table_capacity_sessions", &labels, engine_metrics.table_summary.capacity as f64);
        set_metric("table_in_use_sessions", &labels, engine_metrics.table_summary.in_use as f64);
        set_metric("sessions_never", &labels, counters.never_expiring_sessions as f64);
        set_metric("express_sessions", &labels, f64::from(engine_metrics.fastpath_sessions_and_traffic.0));
        for (name, value) in [
            ("sessions_created_total", counters.sessions_created),
            ("sessions_failed_total", counters.creation_failures),
            ("log_only_limit_hits_total", counters.log_only_limit_hits),
            ("syn_challenges_answered_total", counters.syn_challenges_answered),
            ("sessions_displaced_total", counters.sessions_displaced),
            ("sessions_never_capped_total", counters.never_timeouts_capped),
            ("forwarded_packets_total", counters.forwarded_packets),
            ("forwarded_bytes_total", counters.forwarded_bytes),
            ("express_packets_total", counters.fastpath_packets),
            ("express_bytes_total", counters.fastpath_bytes),
            ("express_full_sessions_total", counters.sessions_without_fastpath_entry),
            ("express_index_full_sessions_total", counters.sessions_refused_by_fastpath_index),
            ("tcp_ignored_segments_total", counters.tcp_ignored_segments),
            (
                "tcp_relearned_segments_total",
                counters.tcp_window_bounds_relearned + counters.fastpath_one_sided_segments,
            ),
            ("icmp_errors_sent_total", counters.icmp_errors_sent),
            ("icmp_errors_limited_total", counters.error_replies_rate_limited),
            ("tcp_resets_sent_total", counters.resets_sent),
            ("tcp_resets_dropped_total", counters.resets_dropped),
            ("virtual_answers_total", counters.virtual_address_replies),
            ("virtual_announcements_total", counters.virtual_address_announcements),
            ("fragmented_packets_total", counters.packets_fragmented),
            ("nat_draws_total", counters.nat_port_searches),
            ("nat_tries_total", counters.nat_ports_tried),
            ("handovers_total", counters.packets_passed_between_workers),
            ("sweep_passes_total", counters.ageing_sweep_passes),
            ("events_left_out_total", counters.events_dropped),
        ] {
            set_metric(name, &labels, value as f64);
        }
        let (in_use, capacity) = engine_metrics.fragment_cache_len_and_capacity;
        set_metric("fragments_in_use_datagrams", &labels, f64::from(in_use));
        set_metric("fragments_capacity_datagrams", &labels, f64::from(capacity));
        let fragment_counters = &engine_metrics.fragment_counters;
        for (result, count) in [
            ("completed", fragment_counters.completed_datagrams),
            ("refused", fragment_counters.rejected_datagrams),
            ("expired", fragment_counters.expired_datagrams),
            ("evicted", fragment_counters.evicted_datagrams),
        ] {
            let labels = [("worker", label.as_str()), ("result", result)];
            set_metric("fragments_datagrams_total", &labels, count as f64);
        }
        for (result, packets) in counters.queued_packets.names_and_values() {
            let labels = [("worker", label.as_str()), ("result", result)];
            set_metric("waiting_packets_total", &labels, packets as f64);
        }
        let reaped = &counters.reaped_early;
        for (cause, count) in [
            ("early_ageout", reaped.early_ageout),
            ("early", reaped.early_cutoff),
            ("half_open", reaped.half_open),
            ("displace_idle", reaped.displace_idle),
        ] {
            let labels = [("worker", label.as_str()), ("cause", cause)];
            set_metric("sessions_reaped_total", &labels, count as f64);
        }
        let alg_counters = &counters.alg;
        for (result, count) in [
            ("opened", alg_counters.pinholes_opened),
            ("used", alg_counters.pinholes_used),
            ("unused", alg_counters.pinholes_removed_unused),
        ] {
            let labels = [("worker", label.as_str()), ("result", result)];
            set_metric("helper_gates_total", &labels, count as f64);
        }
        for reason in AlgRefusal::ALL {
            let labels = [("worker", label.as_str()), ("reason", reason.into_str())];
            set_metric(
                "helper_refused_total",
                &labels,
                alg_counters.refused_announcements_by_reason[reason as usize] as f64,
            );
        }
        for cause in EndReason::ALL {
            let labels = [("worker", label.as_str()), ("cause", cause.into_str())];
            set_metric(
                "sessions_ended_total",
                &labels,
                counters.sessions_ended_by_reason[cause as usize] as f64,
            );
        }
    }
    for (reason, packets) in drops.iter() {
        set_metric("dropped_packets_total", &[("reason", reason.name())], packets as f64);
    }
    set_bandwidth_metrics(snapshot);
}

fn set_bandwidth_metrics(snapshot: &MetricsSnapshot) {
    let mut sums: BTreeMap<[&str; 3], u64> = BTreeMap::new();
    for usage in snapshot.engine_metrics_by_worker().flat_map(|(_, it)| &it.bandwidth_usage) {
        for (result, bytes) in
            [("within", usage.within), ("dropped", usage.dropped), ("logged", usage.logged)]
        {
            for (direction, bytes) in Bandwidth::DIRECTIONS.into_iter().zip(bytes) {
                *sums.entry([&usage.limit_name, direction, result]).or_default() += bytes;
            }
        }
    }
    for ([limit, direction, result], bytes) in sums {
        let labels = [("limit", limit), ("direction", direction), ("result", result)];
        set_metric("bandwidth_limit_bytes_total", &labels, bytes as f64);
    }
}

fn set_port_metrics(port_list: &PortList) {
    for port in &port_list.ports {
        let labels = [("port", port.name.as_str())];
        set_metric("port_up", &labels, f64::from(u8::from(port.carries_traffic())));
        set_metric("port_opened_total", &labels, port.times_opened as f64);
        set_metric("port_receive_packets_total", &labels, port.rx_packets as f64);
        set_metric("port_receive_bytes_total", &labels, port.rx_bytes as f64);
        set_metric("port_transmit_packets_total", &labels, port.tx_packets as f64);
        set_metric("port_transmit_bytes_total", &labels, port.tx_bytes as f64);
        for (cause, count) in &port.kernel_counters {
            let labels = [("port", port.name.as_str()), ("cause", cause.as_str())];
            set_metric("port_kernel_events_total", &labels, *count as f64);
        }
    }
}

fn set_dataplane_metrics(dataplane_metrics: &DataplaneMetrics) {
    for (reason, packets, _) in dataplane_metrics.kernel_drops() {
        set_metric("dropped_packets_total", &[("reason", reason)], packets as f64);
    }
    for (worker, worker_metrics) in &dataplane_metrics.metrics_by_worker {
        let label = worker.to_string();
        for (name, value) in worker_metrics {
            set_metric(name, &[("worker", &label)], *value as f64);
        }
    }
    for (location, count) in &dataplane_metrics.frames_by_location {
        set_metric("frames", &[("place", location)], *count as f64);
    }
}
