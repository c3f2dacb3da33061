//! Declares the name, kind and help text of every metric.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MetricKind {
    Counter,
    Gauge,
}
use MetricKind::{Counter, Gauge};

/// A metric's name (without the `tidegate_` prefix), kind and help text.
pub(crate) type MetricDefinition = (&'static str, MetricKind, &'static str);

/// All metrics. Setting an undeclared metric fails a debug assertion.
pub(crate) const METRIC_DEFINITIONS: &[MetricDefinition] = &[
    ("info", Gauge, "Always 1; the labels give the version and node name"),
    ("uptime_seconds", Gauge, "Time since the daemon started"),
    ("condition", Gauge, "1 for each kind of problem or note on this node, by code and severity"),
    ("degraded", Gauge, "Number of problems on this node (see `tidegate status`)"),
    (
        "failover_ready",
        Gauge,
        "1 if the cluster is redundant: it survives the loss of any one member (see `tidegate status`)",
    ),
    ("policy_revision", Gauge, "Revision of the active policy; 0 if there is none"),
    ("list_stale_host_names", Gauge, "Host names in the address list whose addresses cannot be refreshed"),
    ("cluster_member", Gauge, "1 if this node is a cluster member, otherwise 0"),
    (
        "cluster_generation",
        Gauge,
        "Increases by one each time an operator runs `tidegate cluster recover --force` after a loss of \
         quorum",
    ),
    ("cluster_members", Gauge, "Number of cluster members (nodes and witnesses)"),
    ("cluster_voters", Gauge, "Number of voting cluster members"),
    (
        "cluster_quorum",
        Gauge,
        "1 if this node can reach a Raft leader that has quorum, which cluster changes require",
    ),
    (
        "cluster_occupancy_percent",
        Gauge,
        "Sessions in the cluster as a percentage of the capacity of the smallest session table",
    ),
    ("cluster_sessions", Gauge, "Sessions in the cluster, each counted once"),
    ("cluster_peer_connected", Gauge, "1 if this node is connected to the member"),
    ("cluster_peer_rtt_seconds", Gauge, "Round-trip time to the member"),
    (
        "sync_in_sync",
        Gauge,
        "1 if this node has replicas of all the sessions that it would need after a failover",
    ),
    ("sync_view_nodes", Gauge, "Nodes that this node considers alive, by state: in_sync or not_in_sync"),
    ("sync_detection_seconds", Gauge, "Time needed to detect a failed node"),
    ("sync_pauses_total", Counter, "Times the daemon stalled long enough for its peers to declare it dead"),
    ("sync_asking_sessions", Gauge, "Idle sessions that will expire unless another node is still using them"),
    (
        "sync_parked_packets",
        Gauge,
        "Packets that are queued until their session has been replicated from a peer",
    ),
    ("sync_held_packets", Gauge, "Packets of new sessions, queued until the peers acknowledge the session"),
    ("sync_engine_total", Counter, "Internal replication counters, by event"),
    ("sync_peer_connected", Gauge, "1 if the replication connection to the peer is up"),
    ("sync_peer_alive", Gauge, "1 if this node considers the peer alive"),
    ("sync_peer_in_sync", Gauge, "1 if the peer has all of this node's sessions"),
    ("sync_peer_lag_changes", Gauge, "Session changes not yet sent to the peer"),
    ("sync_peer_pending_bytes", Gauge, "Bytes not yet acknowledged by the peer"),
    ("sync_peer_repaired_sessions_total", Counter, "Sessions that the comparison with the peer has repaired"),
    ("sync_peer_tables_agreed_age_seconds", Gauge, "Time since the two session tables were last found equal"),
    ("sync_peer_sent_bytes_total", Counter, "Bytes of replication records sent to the peer"),
    ("sync_peer_received_bytes_total", Counter, "Bytes of replication records received from the peer"),
    ("sync_peer_records_sent_total", Counter, "Replication records sent to the peer, by kind"),
    ("sync_peer_records_received_total", Counter, "Replication records received from the peer, by result"),
    (
        "sync_peer_records_refused_total",
        Counter,
        "Replication records from the peer that were rejected, by reason",
    ),
    ("sync_peer_resyncs_total", Counter, "Resyncs with the peer, by reason"),
    ("sync_peer_heartbeat_age_seconds", Gauge, "Time since the last heartbeat from the peer"),
    ("sync_peer_rtt_seconds", Gauge, "Round-trip time of replication records to the peer"),
    (
        "cluster_policy_agreed_revision",
        Gauge,
        "Policy revision that the cluster requires this node to enforce; 0 if there is none",
    ),
    (
        "cluster_policy_enforced_revision",
        Gauge,
        "Policy revision that all workers of this node enforce; 0 if there is none",
    ),
    (
        "cluster_policy_pending_seconds",
        Gauge,
        "Time until the unconfirmed policy is rolled back; 0 if no policy is awaiting confirmation",
    ),
    ("cluster_handshakes_refused_total", Counter, "Failed TLS handshakes between members"),
    (
        "cluster_hellos_refused_total",
        Counter,
        "Peer connections that this node rejected, for example because the peer runs an incompatible \
         version or is not a cluster member",
    ),
    ("cluster_joins_refused_total", Counter, "Rejected join requests"),
    ("cluster_messages_refused_total", Counter, "Malformed or oversized messages received from peers"),
    ("cluster_messages_dropped_total", Counter, "Raft messages dropped because a queue was full"),
    ("raft_leader", Gauge, "1 if this node is the Raft leader"),
    ("raft_term", Gauge, "Raft term"),
    ("raft_commit_index", Gauge, "Index of the last committed Raft log entry, as seen by this node"),
    ("raft_applied_index", Gauge, "Index of the last Raft log entry that this node applied"),
    ("raft_proposals_total", Counter, "Cluster changes proposed through this node"),
    ("raft_elections_total", Counter, "Raft term changes seen by this node"),
    (
        "drill_last_passed_timestamp_seconds",
        Gauge,
        "Unix time at which the last successful drill from this node started; 0 if there is none",
    ),
    ("certificate_expiry_timestamp_seconds", Gauge, "Expiry of the node's certificate, as Unix time"),
    ("table_capacity_sessions", Gauge, "Capacity of the session table"),
    ("table_in_use_sessions", Gauge, "Sessions in the table"),
    ("sessions_created_total", Counter, "Sessions created"),
    (
        "sessions_failed_total",
        Counter,
        "New sessions refused because the session table was full or almost full",
    ),
    (
        "limit_episode_flows",
        Gauge,
        "New flows that have reached a limit in a current episode, by kind, action, address, zone and limit. \
         A series disappears 10 s after its last flow",
    ),
    ("log_only_limit_hits_total", Counter, "New flows that exceeded a limit with `log_only = true`"),
    ("syn_challenges_answered_total", Counter, "SYN challenges that a client answered correctly"),
    ("sessions_ended_total", Counter, "Sessions that ended, by cause"),
    (
        "sessions_reaped_total",
        Counter,
        "Sessions that were removed early: by aggressive ageing, or as unfinished TCP handshakes that new \
         flows displaced",
    ),
    (
        "ageing_epoch",
        Gauge,
        "Sequence number that increases by one whenever aggressive ageing starts or stops",
    ),
    ("group_held", Gauge, "1 while this node is the active node of the redundancy group"),
    (
        "group_claim",
        Gauge,
        "Sequence number that increases by one whenever the redundancy group's active node changes",
    ),
    ("gateway_serves", Gauge, "1 while the VPN gateway is active on this node"),
    (
        "gateway_certificate_expiry_timestamp_seconds",
        Gauge,
        "Expiry of the tunnel gateway's certificate, as Unix time",
    ),
    (
        "gateway_crl_expiry_timestamp_seconds",
        Gauge,
        "Unix time at which the first CRL for this group of VPN users expires; 0 if a CRL is missing",
    ),
    (
        "gateway_tunnels",
        Gauge,
        "Current VPN clients, by state: the label value `short_lived` means connecting, `cached` means \
         active, and `dormant` means idle",
    ),
    (
        "gateway_tunnels_total",
        Counter,
        "Times a VPN client entered each state: the label value `short_lived` means connecting, `cached` \
         means active, and `dormant` means idle",
    ),
    ("gateway_authentications_total", Counter, "Client authentication attempts, by method and result"),
    ("gateway_tokens_refused_total", Counter, "Rejected reconnect tokens, by reason"),
    ("gateway_packets_total", Counter, "Packets carried by tunnels, by direction (from or to clients)"),
    ("gateway_bytes_total", Counter, "Bytes carried by tunnels, by direction (from or to clients)"),
    ("wireguard_peers", Gauge, "WireGuard peers in the policy"),
    ("wireguard_peers_connected", Gauge, "WireGuard peers with a tunnel to this node"),
    (
        "wireguard_handshakes_total",
        Counter,
        "WireGuard handshake messages, by kind: initiations sent (`call`), responses received \
         (`call_answered`), responses sent (`response`) and cookie replies sent (`cookie`)",
    ),
    ("gateway_dropped_packets_total", Counter, "Tunnel packets dropped by the gateway, by reason"),
    ("ageing_aggressive", Gauge, "1 while aggressive ageing is active"),
    ("sessions_never", Gauge, "Current sessions without a timeout"),
    (
        "sessions_never_capped_total",
        Counter,
        "Sessions that got a 32-day timeout instead of `never`. Only 10 % of the session table may hold \
         sessions that never expire",
    ),
    ("sessions_displaced_total", Counter, "Finished sessions that ended early to make room for a new flow"),
    ("forwarded_packets_total", Counter, "Packets forwarded"),
    ("forwarded_bytes_total", Counter, "IP bytes forwarded"),
    ("express_sessions", Gauge, "Sessions offloaded to the XDP fast path"),
    (
        "express_packets_total",
        Counter,
        "Packets forwarded by the XDP fast path; included in tidegate_forwarded_packets_total",
    ),
    (
        "express_bytes_total",
        Counter,
        "IP bytes forwarded by the XDP fast path; included in tidegate_forwarded_bytes_total",
    ),
    ("dropped_packets_total", Counter, "Packets dropped, by reason"),
    (
        "waiting_packets_total",
        Counter,
        "Packets that had to wait for session replication, by result. The results are explained in \
         docs/operating/replication.md",
    ),
    ("helper_gates_total", Counter, "Pinholes for FTP data connections, by result: opened, used, unused"),
    (
        "helper_refused_total",
        Counter,
        "FTP data connections for which the FTP helper refused to open a pinhole, by reason",
    ),
    (
        "tcp_ignored_segments_total",
        Counter,
        "TCP segments that were forwarded without changing the session's state, such as a SYN on an \
         established connection",
    ),
    (
        "tcp_relearned_segments_total",
        Counter,
        "TCP segments forwarded without a full sequence number check, for example just after a failover",
    ),
    ("icmp_errors_sent_total", Counter, "ICMP errors sent by this node"),
    ("icmp_errors_limited_total", Counter, "ICMP errors and TCP resets suppressed by the rate limit"),
    (
        "tcp_resets_sent_total",
        Counter,
        "TCP resets that were sent because of a `reject` rule or the `tcp_rst` setting",
    ),
    (
        "virtual_answers_total",
        Counter,
        "Replies sent on behalf of virtual addresses (ARP, neighbour discovery, router discovery and ping)",
    ),
    (
        "virtual_announcements_total",
        Counter,
        "Unsolicited announcements of virtual addresses, such as gratuitous ARP",
    ),
    ("fragmented_packets_total", Counter, "IPv4 packets that were fragmented to fit the egress MTU"),
    (
        "fragments_capacity_datagrams",
        Gauge,
        "Maximum number of incomplete datagrams that the fragment cache can hold",
    ),
    ("fragments_in_use_datagrams", Gauge, "Incomplete datagrams in the fragment cache"),
    (
        "fragments_datagrams_total",
        Counter,
        "Fragmented datagrams, by result: completed, refused, expired, evicted",
    ),
    ("nat_draws_total", Counter, "NAT port allocations attempted"),
    ("nat_tries_total", Counter, "Candidate ports tried during NAT port allocation"),
    ("handovers_total", Counter, "Packets handed over to the worker that owns their session"),
    ("sweep_passes_total", Counter, "Completed scans of the session table for expired sessions"),
    (
        "events_left_out_total",
        Counter,
        "Events, such as session log records, that were lost because the worker's event buffer was full",
    ),
    (
        "log_records_total",
        Counter,
        "Session log records, by target and result: sent, left_out (rate limit or full queue), failed",
    ),
    (
        "watch_events_left_out_total",
        Counter,
        "Events discarded because `tidegate session watch` could not keep up",
    ),
    ("log_lines_left_out_total", Counter, "Log lines suppressed by the rate limit"),
    ("log_lines_lost_total", Counter, "Log lines that could not be written in time"),
    ("worker_alive", Gauge, "1 if the worker responded to the last health check"),
    ("worker_heartbeats_total", Counter, "Iterations of the worker's main loop"),
    ("worker_batches_total", Counter, "Packet batches processed"),
    ("worker_sleeps_total", Counter, "Times the worker slept because it had no packets to process"),
    ("worker_commands_total", Counter, "Control plane commands executed by the worker"),
    ("worker_held_frames", Gauge, "Frames waiting for neighbour resolution"),
    ("worker_held_fragments", Gauge, "Out-of-order IP fragments, queued until the first fragment arrives"),
    ("worker_pool_empty_total", Counter, "Times the worker needed a packet buffer and its pool was empty"),
    (
        "worker_outbox_dropped_total",
        Counter,
        "Locally generated packets that were dropped because no packet buffer or queue space was free",
    ),
    (
        "worker_events_left_out_total",
        Counter,
        "Events, such as requests to resolve a next hop, that were lost because the queue from the worker \
         to the control plane was full",
    ),
    (
        "worker_transmit_for_others_total",
        Counter,
        "Frames that this worker sent for other workers, because those workers have no transmit queue on \
         the egress interface",
    ),
    ("handovers_received_total", Counter, "Packets received from another worker"),
    ("handovers_refused_total", Counter, "Packets dropped because the queue to another worker was full"),
    ("frames", Gauge, "Packet buffers, by where they are currently held; the total is constant"),
    ("port_up", Gauge, "1 if the interface is up and able to carry traffic"),
    ("port_opened_total", Counter, "Times Tidegate attached to the interface"),
    ("port_receive_packets_total", Counter, "Packets received by the dataplane"),
    ("port_receive_bytes_total", Counter, "Bytes received by the dataplane"),
    ("port_transmit_packets_total", Counter, "Packets sent by the dataplane"),
    ("port_transmit_bytes_total", Counter, "Bytes sent by the dataplane"),
    (
        "port_kernel_events_total",
        Counter,
        "Kernel and XDP events on the interface, such as dropped packets, by cause. The causes are \
         explained in docs/reference/metrics.md",
    ),
    (
        "wall_kernel_forwarding_off",
        Gauge,
        "Fail-closed protection (`wall`): 1 if kernel forwarding is disabled on all interfaces",
    ),
    (
        "wall_settings_wrong",
        Gauge,
        "Number of sysctls that the daemon cannot set to the value that fail-closed protection requires",
    ),
    (
        "wall_settings_repaired_total",
        Counter,
        "Fail-closed protection (`wall`): times the daemon corrected an unsafe kernel setting",
    ),
    (
        "wall_xdp_program_attached",
        Gauge,
        "1 if the XDP program is attached to every interface that the dataplane uses",
    ),
    (
        "route_generation",
        Gauge,
        "Version number of the dataplane's copy of the kernel's routes and neighbours",
    ),
    ("routes", Gauge, "Routes in the dataplane's copy of the kernel's routing tables"),
    ("neighbours", Gauge, "Resolved neighbours in the dataplane's copy of the kernel's neighbour table"),
    ("route_resyncs_total", Counter, "Times all kernel tables were reread because netlink events were lost"),
    (
        "route_audit_finds_total",
        Counter,
        "Changes of routing settings that netlink does not report, and that polling found",
    ),
    ("neighbour_requests_total", Counter, "Neighbour resolution requests, by result"),
];

#[cfg(test)]
mod tests {
    use super::METRIC_DEFINITIONS;
    use std::collections::BTreeSet;

    /// Returns the metric names that follow each `tidegate_` in `text`.
    fn metric_names_in(text: &str) -> BTreeSet<&str> {
        let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        text.split("tidegate_")
            .skip(1)
            .map(|rest| rest.split(|c| !is_name_char(c)).next().unwrap_or(""))
            .collect()
    }

    // Fails if a metric is renamed or mistyped, which would silence an alert or leave a panel empty.
    #[test]
    fn alerts_and_dashboard_use_existing_metrics() {
        let declared: BTreeSet<&str> = METRIC_DEFINITIONS.iter().map(|(name, ..)| *name).collect();
        for (file, text) in [
            ("alerts.yml", include_str!("../../../../deploy/prometheus/alerts.yml")),
            ("alerts_test.yml", include_str!("../../../../deploy/prometheus/alerts_test.yml")),
            ("tidegate.json", include_str!("../../../../deploy/grafana/tidegate.json")),
        ] {
            let names = metric_names_in(text);
            assert!(names.len() >= 10, "{file}: {names:?}");
            let unknown: Vec<_> = names.difference(&declared).collect();
            assert!(unknown.is_empty(), "{file} names metrics that do not exist: {unknown:?}");
        }
    }

    // Fails if the manual omits a metric or describes one that no longer exists.
    #[test]
    fn manual_lists_every_metric() {
        let manual = include_str!("../../../../docs/reference/metrics.md");
        let rows = manual.lines().filter_map(|line| line.strip_prefix("| `tidegate_")?.split('`').next());
        let rows: BTreeSet<&str> = rows.collect();
        assert_eq!(rows, METRIC_DEFINITIONS.iter().map(|(name, ..)| *name).collect());
    }
}
