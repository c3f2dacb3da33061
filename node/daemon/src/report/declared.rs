//! Every metric of the node, declared in one place: name, kind, meaning.

/// Kind of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MetricKind {
    /// Only grows.
    Counter,
    /// Goes up and down.
    Gauge,
}
use MetricKind::{Counter, Gauge};

/// A metric's name (without the prefix `tidegate_`), kind and meaning.
pub(crate) type Declared = (&'static str, MetricKind, &'static str);

/// All of them. Setting one that is not declared here is a bug that a test finds.
pub(crate) const DECLARED: &[Declared] = &[
    ("info", Gauge, "Always 1; version and node name as labels"),
    ("uptime_seconds", Gauge, "Time since the daemon started"),
    ("degraded", Gauge, "Things that should work and do not (see tidegate status)"),
    ("failover_ready", Gauge, "1: any one member of the cluster may fail (see tidegate status)"),
    ("policy_revision", Gauge, "Number of the policy in force; 0 without one"),
    ("cluster_member", Gauge, "1 if the node is a member of a cluster in good standing"),
    ("cluster_generation", Gauge, "Generation of the cluster; one more for each forced recovery"),
    ("cluster_members", Gauge, "Members of the cluster"),
    ("cluster_voters", Gauge, "Members that vote"),
    ("cluster_quorum", Gauge, "1 if this node hears a leader with a quorum: changes can be agreed on"),
    (
        "cluster_occupancy_percent",
        Gauge,
        "Sessions of the cluster, as a share of those for which every node has room",
    ),
    ("cluster_sessions", Gauge, "Sessions in the cluster, each counted once"),
    ("cluster_peer_connected", Gauge, "1 if this node is connected to that member"),
    ("cluster_peer_rtt_seconds", Gauge, "Round trip time to that member"),
    ("sync_in_sync", Gauge, "1 if this node holds all sessions that it needs to take over"),
    ("sync_view_nodes", Gauge, "Nodes that are alive as this node believes, by state"),
    ("sync_detection_seconds", Gauge, "How long it takes until a dead node is noticed"),
    ("sync_pauses_total", Counter, "Times that this process was stopped for that long"),
    ("sync_asking_sessions", Gauge, "Sessions whose end waits for other nodes' word"),
    ("sync_parked_packets", Gauge, "Early packets that wait for their session"),
    ("sync_held_packets", Gauge, "First packets that wait until other nodes hold their session"),
    ("sync_engine_total", Counter, "What the engines counted of replication, by what happened"),
    ("sync_peer_connected", Gauge, "1 if records of sessions can flow to and from that peer"),
    ("sync_peer_alive", Gauge, "1 if that peer counts as alive"),
    ("sync_peer_in_sync", Gauge, "1 if that peer holds all sessions of this node"),
    ("sync_peer_lag_changes", Gauge, "Changes that were not sent to that peer yet"),
    ("sync_peer_pending_bytes", Gauge, "Bytes that that peer has not acknowledged yet"),
    ("sync_peer_sent_bytes_total", Counter, "Bytes of records sent to that peer"),
    ("sync_peer_received_bytes_total", Counter, "Bytes of records received from that peer"),
    ("sync_peer_records_sent_total", Counter, "Records sent to that peer, by kind"),
    ("sync_peer_records_received_total", Counter, "Records of that peer, by what became of them"),
    ("sync_peer_records_refused_total", Counter, "Records of that peer that were refused, by reason"),
    ("sync_peer_resyncs_total", Counter, "Resyncs that were needed with that peer, by reason"),
    ("sync_peer_heartbeat_age_seconds", Gauge, "Age of that peer's newest heartbeat"),
    ("sync_peer_rtt_seconds", Gauge, "Round trip time of records to that peer"),
    ("cluster_policy_agreed_revision", Gauge, "The revision that the node is to enforce; 0: none"),
    ("cluster_policy_enforced_revision", Gauge, "The revision that all of its engines enforce; 0: none"),
    ("cluster_policy_pending_seconds", Gauge, "Time until the policy on trial falls back; 0: none is"),
    ("cluster_handshakes_refused_total", Counter, "Handshakes between nodes that failed"),
    ("cluster_hellos_refused_total", Counter, "Peers refused by version, membership, generation or store"),
    ("cluster_joins_refused_total", Counter, "Join requests that were refused"),
    ("cluster_messages_refused_total", Counter, "Malformed or oversized messages of peers"),
    ("cluster_messages_dropped_total", Counter, "Raft messages dropped because a queue was full"),
    ("raft_leader", Gauge, "1 if this node leads"),
    ("raft_term", Gauge, "Raft term"),
    ("raft_commit_index", Gauge, "Log index of the last committed entry that this node knows"),
    ("raft_applied_index", Gauge, "Log index of the last entry that this node applied"),
    ("raft_proposals_total", Counter, "Changes that this node was asked for"),
    ("raft_elections_total", Counter, "Changes of the term that this node saw"),
    (
        "drill_last_passed_timestamp_seconds",
        Gauge,
        "Start of the last drill that passed here, as Unix time; 0: none",
    ),
    ("certificate_expiry_timestamp_seconds", Gauge, "End of the node's certificate, as Unix time"),
    ("table_capacity_sessions", Gauge, "Sessions that the table can hold (J14)"),
    ("table_in_use_sessions", Gauge, "Sessions in the table"),
    ("sessions_created_total", Counter, "Sessions set up"),
    ("sessions_failed_total", Counter, "New sessions refused because the table was full (J14)"),
    ("sessions_ended_total", Counter, "Sessions that ended, by cause"),
    (
        "sessions_reaped_total",
        Counter,
        "Sessions that ended before their timeout, because ageing was aggressive or handshakes were too many (J21)",
    ),
    ("ageing_epoch", Gauge, "Number of the ageing epoch; one more for each begin and end (J23)"),
    ("group_held", Gauge, "1 while this node answers for the virtual addresses of the group"),
    ("group_claim", Gauge, "Number of the group's newest claim; one more for each change of holder"),
    ("gateway_serves", Gauge, "1 while clients reach the tunnel gateway on this node"),
    (
        "gateway_certificate_expiry_timestamp_seconds",
        Gauge,
        "End of the certificate that the tunnel gateway shows, as Unix time",
    ),
    (
        "gateway_crl_expiry_timestamp_seconds",
        Gauge,
        "When the first revocation list of an auth group expires, as Unix time; 0: one is missing",
    ),
    ("gateway_tunnels", Gauge, "Short-lived tunnels, cached and dormant federations, by state (B4)"),
    ("gateway_tunnels_total", Counter, "The same, all that there ever were"),
    ("gateway_authentications_total", Counter, "Credentials that clients showed, by means and result"),
    ("gateway_tokens_refused_total", Counter, "Reconnect tokens that were refused, by reason (B7)"),
    ("gateway_packets_total", Counter, "Packets through tunnels, by direction: from clients, to clients"),
    ("gateway_bytes_total", Counter, "Their bytes"),
    ("wireguard_peers", Gauge, "Peers of WireGuard in the policy"),
    ("wireguard_peers_connected", Gauge, "Those that have a tunnel at this node"),
    (
        "wireguard_handshakes_total",
        Counter,
        "Initiations sent and answered; those of peers answered by a response or a cookie",
    ),
    (
        "gateway_dropped_packets_total",
        Counter,
        "Packets of tunnels that were dropped at their end, by reason",
    ),
    ("ageing_aggressive", Gauge, "1 while sessions age aggressively (J21)"),
    ("sessions_never", Gauge, "Live sessions without a timeout (F6)"),
    ("sessions_never_capped_total", Counter, "Sessions that were refused `never` by its cap (F6)"),
    ("forwarded_packets_total", Counter, "Packets forwarded"),
    ("forwarded_bytes_total", Counter, "IP bytes forwarded"),
    ("express_sessions", Gauge, "Sessions whose packets go by the express lane"),
    ("express_packets_total", Counter, "Packets forwarded by the express lane; part of the others"),
    ("express_bytes_total", Counter, "IP bytes forwarded by the express lane; part of the others"),
    ("dropped_packets_total", Counter, "Packets dropped, by reason"),
    (
        "waiting_packets_total",
        Counter,
        "Early packets of sessions from other nodes (parked, and what became of them), and first packets that waited for peers (setup)",
    ),
    (
        "helper_gates_total",
        Counter,
        "Data connections that FTP announced: gates opened, used and never used (J12)",
    ),
    (
        "helper_refused_total",
        Counter,
        "Data connections that FTP announced and that get no gate, by reason (J12)",
    ),
    ("tcp_ignored_segments_total", Counter, "TCP segments forwarded without effect on their session"),
    (
        "tcp_relearned_segments_total",
        Counter,
        "TCP segments forwarded while a bound of their window was learned (again) and not enforced",
    ),
    ("icmp_errors_sent_total", Counter, "ICMP errors written by the node"),
    ("icmp_errors_limited_total", Counter, "ICMP errors left out by their rate limit"),
    ("tcp_resets_sent_total", Counter, "TCP resets written for `reject` and `tcp_rst`"),
    (
        "virtual_answers_total",
        Counter,
        "Answers for virtual addresses: ARP, neighbour and router discovery, ping",
    ),
    ("virtual_announcements_total", Counter, "Frames that told hosts unasked where virtual addresses are"),
    ("fragmented_packets_total", Counter, "IPv4 packets fragmented for a smaller MTU"),
    ("fragments_capacity_datagrams", Gauge, "Incomplete datagrams that the fragment cache can hold"),
    ("fragments_in_use_datagrams", Gauge, "Incomplete datagrams in the fragment cache"),
    (
        "fragments_datagrams_total",
        Counter,
        "Fragmented datagrams, by what became of them: completed, refused, expired, evicted",
    ),
    ("nat_draws_total", Counter, "Outside ports that were drawn for translated flows"),
    ("nat_tries_total", Counter, "Ports that were tried for them"),
    ("handovers_total", Counter, "Packets that a worker handed to another, whose shard they belong to"),
    ("sweep_passes_total", Counter, "Full passes of the ageing sweep"),
    ("events_left_out_total", Counter, "Events that the control side did not hear of"),
    (
        "log_records_total",
        Counter,
        "Records of flows, by target and result (sent, left_out by rate or queue, failed)",
    ),
    ("watch_events_left_out_total", Counter, "Events that `session watch` did not keep up with"),
    ("log_lines_left_out_total", Counter, "Log lines left out by their rate bound"),
    ("log_lines_lost_total", Counter, "Log lines that could not be written in time"),
    ("worker_alive", Gauge, "1 if the worker answered at the last look"),
    ("worker_heartbeats_total", Counter, "Passes of the worker's loop"),
    ("worker_batches_total", Counter, "Batches given to the engine"),
    ("worker_sleeps_total", Counter, "Times that the worker slept for want of packets"),
    ("worker_commands_total", Counter, "Commands of the control side carried out"),
    ("worker_held_frames", Gauge, "Frames that wait for a neighbour"),
    ("worker_held_fragments", Gauge, "Frames that wait for the first fragment of their datagram"),
    (
        "worker_pool_empty_total",
        Counter,
        "Times that a worker's frame pool was empty when frames were wanted",
    ),
    ("worker_outbox_dropped_total", Counter, "Packets of the node's own that found no frame or no room"),
    ("worker_events_left_out_total", Counter, "Events that found no room on their way to the control side"),
    ("worker_transmit_for_others_total", Counter, "Frames sent for workers without a queue of the port"),
    ("handovers_received_total", Counter, "Packets that a worker got from another"),
    ("handovers_refused_total", Counter, "Packets dropped because the ring to the other worker was full"),
    ("frames", Gauge, "Frames of packet memory, by where they are; their sum never changes"),
    ("port_up", Gauge, "1 if the port carries traffic"),
    ("port_opened_total", Counter, "Times that the port was opened"),
    ("port_receive_packets_total", Counter, "Packets received by the dataplane"),
    ("port_receive_bytes_total", Counter, "Bytes received by the dataplane"),
    ("port_transmit_packets_total", Counter, "Packets sent by the dataplane"),
    ("port_transmit_bytes_total", Counter, "Bytes sent by the dataplane"),
    ("port_kernel_events_total", Counter, "What kernel and XDP program counted on the port, by cause"),
    ("wall_kernel_forwarding_off", Gauge, "1 if kernel forwarding is off everywhere"),
    ("wall_settings_wrong", Gauge, "Kernel settings that are wrong and cannot be set right"),
    ("wall_settings_repaired_total", Counter, "Kernel settings that were found wrong and set right"),
    ("wall_xdp_program_attached", Gauge, "1 if every open port has the XDP program"),
    ("route_generation", Gauge, "Generation of the route snapshot in force"),
    ("routes", Gauge, "Routes in the snapshot"),
    ("neighbours", Gauge, "Resolved neighbours in the snapshot"),
    ("route_resyncs_total", Counter, "Times that all kernel tables were read again after lost events"),
    ("route_audit_finds_total", Counter, "Times that the periodic audit found an untold change"),
    ("neighbour_requests_total", Counter, "Neighbour requests, by what became of them"),
];

#[cfg(test)]
mod tests {
    use super::DECLARED;
    use std::collections::BTreeSet;

    /// The names behind each `tidegate_` of a text.
    fn named(text: &str) -> BTreeSet<&str> {
        let of_a_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        text.split("tidegate_")
            .skip(1)
            .map(|rest| rest.split(|c| !of_a_name(c)).next().unwrap_or(""))
            .collect()
    }

    // Red when a metric is renamed or mistyped: an alert without its metric never comes, and a panel stays empty.
    #[test]
    fn alerts_and_dashboard_name_metrics_that_exist() {
        let declared: BTreeSet<&str> = DECLARED.iter().map(|(name, ..)| *name).collect();
        for (file, text) in [
            ("alerts.yml", include_str!("../../../../deploy/prometheus/alerts.yml")),
            ("alerts_test.yml", include_str!("../../../../deploy/prometheus/alerts_test.yml")),
            ("tidegate.json", include_str!("../../../../deploy/grafana/tidegate.json")),
        ] {
            let names = named(text);
            assert!(names.len() >= 10, "{file}: {names:?}");
            let unknown: Vec<_> = names.difference(&declared).collect();
            assert!(unknown.is_empty(), "{file} names metrics that do not exist: {unknown:?}");
        }
    }

    // Red when a metric is missing in the manual, or described there and gone.
    #[test]
    fn the_manual_names_every_metric() {
        let manual = include_str!("../../../../docs/operating/logs-and-metrics.md");
        let rows = manual.lines().filter_map(|line| line.strip_prefix("| `tidegate_")?.split('`').next());
        let rows: BTreeSet<&str> = rows.collect();
        assert_eq!(rows, DECLARED.iter().map(|(name, ..)| *name).collect());
    }
}
