//! Declares the name, labels and help text of every metric.

pub(crate) struct MetricDefinition {
    /// The name without the `tidegate_` prefix.
    pub(crate) name: &'static str,
    pub(crate) labels: &'static [&'static str],
    pub(crate) help: &'static str,
}

impl MetricDefinition {
    /// Returns true for a counter, and false for a gauge.
    pub(crate) fn is_counter(&self) -> bool {
        self.name.ends_with("_total")
    }
}

/// Returns all metrics. Setting an undeclared metric or label fails a debug assertion.
pub(crate) fn metric_definitions() -> impl Iterator<Item = &'static MetricDefinition> {
    METRICS_BY_TOPIC.iter().flat_map(|(_, metrics)| *metrics)
}

macro_rules! metrics_by_topic {
    ($($topic:literal { $($(#[doc = $help:literal])+ $name:ident($($label:ident),*);)+ })+) => {
        const METRICS_BY_TOPIC: &[(&str, &[MetricDefinition])] = &[$(($topic, &[$(MetricDefinition {
            name: stringify!($name),
            labels: &[$(stringify!($label)),*],
            help: concat!($($help),+).trim_ascii(),
        }),+])),+];
    };
}

metrics_by_topic! {
    "node" {
        /// Always 1. The labels give the version and the node name.
        info(version, node);
        /// Time since the daemon started.
        uptime_seconds();
        /// Number of problems on this node. `tidegate status` lists the problems.
        degraded();
        /// 1 for each condition that the node has. Other conditions have no series.
        condition(code, severity);
        /// 1 if the cluster is redundant: it survives the loss of any one member. If the value is 0,
        /// `tidegate status` gives the reasons. Only firewall nodes in a cluster of two or more members
        /// export this metric.
        failover_ready();
        /// Revision of the active policy, or 0 if there is none.
        policy_revision();
        /// Number of stale host names in the address list. Only lists that contain host names have a series.
        list_stale_host_names(list);
        /// 1 if the address list has not been replaced within its `max_age_s`. Only lists with that key have a series.
        list_outdated(list);
        /// Start time of the last successful failover drill that was run from this node. The value is 0 if no
        /// such drill has passed.
        drill_last_passed_timestamp_seconds();
    }
    "sessions" {
        /// Maximum number of sessions in this worker's part of the session table.
        table_capacity_sessions(worker);
        /// Sessions in the table.
        table_in_use_sessions(worker);
        /// Sessions in the cluster, each counted once. A standalone node also exports this metric.
        cluster_sessions();
        /// Sessions in the cluster, as a percentage of the smallest `table.capacity` of any node. A
        /// standalone node also exports this metric.
        cluster_occupancy_percent();
        /// Sessions created.
        sessions_created_total(worker);
        /// Sessions that ended. The causes are explained in docs/reference/session-behaviour.md.
        sessions_ended_total(worker, cause);
        /// New sessions refused because the session table was full or had only reserved slots left. Refusals
        /// by fair share, by configured limits and for NAT ports are not included.
        sessions_failed_total(worker);
        /// New flows that have reached a limit in a current episode. `address`, `zone` and `limit` are empty
        /// for a full table, and for addresses that are not named individually. A series disappears 10 s
        /// after its last flow. The label `address` shows host addresses to anyone who can read the metrics.
        limit_episode_flows(kind, action, address, zone, limit);
        /// New flows that exceeded a limit with `log_only = true`, and were therefore not refused.
        log_only_limit_hits_total(worker);
        /// SYN challenges that a client answered correctly. The challenged SYNs are counted as drops with the
        /// reason `syn_challenged`.
        syn_challenges_answered_total(worker);
        /// 1 while aggressive ageing is active.
        ageing_aggressive();
        /// A number that increases by one whenever aggressive ageing starts or stops.
        ageing_epoch();
        /// Sessions that were removed before their normal timeout. The cause is `early_ageout` if aggressive
        /// ageing shortened the timeout by `aging.early_ageout`, or `early` if an `aging.early` entry (per
        /// application or protocol) applied. The cause `half_open` counts incomplete TCP handshakes that were
        /// displaced, for lack of slots or at `limits.half_open_percent`. The cause `displace_idle` counts
        /// idle established sessions that new flows displaced.
        sessions_reaped_total(worker, cause);
        /// Current number of sessions that have no timeout.
        sessions_never(worker);
        /// Finished sessions that ended early to make room for new flows.
        sessions_displaced_total(worker);
        /// Sessions that were configured never to expire, but got a timeout of 32 days (2,764,800 s) instead.
        /// This happens when too many sessions already have no timeout.
        sessions_never_capped_total(worker);
        /// Completed scans of the session table for idle sessions. The table is scanned about once per
        /// second.
        sweep_passes_total(worker);
    }
    "forwarding" {
        /// Packets forwarded.
        forwarded_packets_total(worker);
        /// IP bytes forwarded.
        forwarded_bytes_total(worker);
        /// Packets forwarded by the fast path. These packets are included in
        /// `tidegate_forwarded_packets_total`.
        express_packets_total(worker);
        /// IP bytes forwarded by the fast path. These bytes are included in
        /// `tidegate_forwarded_bytes_total`.
        express_bytes_total(worker);
        /// Sessions offloaded to the fast path.
        express_sessions(worker);
        /// Sessions that cannot use the fast path, because all its entries were taken when they were created.
        express_full_sessions_total(worker);
        /// Sessions that found no place in the fast path's index. A worker forwards them until there is one.
        express_index_full_sessions_total(worker);
        /// Packets dropped, by drop reason.
        dropped_packets_total(reason);
        /// IP bytes that a bandwidth limit has measured, for `upload` and `download`. The result is `within`,
        /// `dropped`, or `logged` for the excess that `log_only` has forwarded.
        bandwidth_limit_bytes_total(limit, direction, result);
        /// TCP segments that were forwarded but ignored by TCP state tracking, such as a SYN on an
        /// established connection.
        tcp_ignored_segments_total(worker);
        /// TCP segments that were forwarded without a full window check. This happens while the node learns
        /// or relearns a connection's TCP window, for example after a failover.
        tcp_relearned_segments_total(worker);
        /// TCP resets that this node sent because of a `reject` rule, or because a connection had lost its
        /// session and its rule has `tcp_rst = true`.
        tcp_resets_sent_total(worker);
        /// TCP resets for ended sessions of a rule with `tcp_rst = true` that this node could not send, because
        /// their queue was full or the host was unreachable.
        tcp_resets_dropped_total(worker);
        /// ICMP errors sent by this node.
        icmp_errors_sent_total(worker);
        /// ICMP errors and TCP resets suppressed by the rate limit.
        icmp_errors_limited_total(worker);
        /// IPv4 packets that this node fragmented to fit a smaller MTU.
        fragmented_packets_total(worker);
        /// Maximum number of incomplete datagrams that the fragment cache can hold.
        fragments_capacity_datagrams(worker);
        /// Incomplete datagrams in the fragment cache.
        fragments_in_use_datagrams(worker);
        /// Fragmented datagrams, by result: `completed`, `refused` (overlapping or contradictory fragments),
        /// `expired` (timed out) or `evicted` (the cache was full).
        fragments_datagrams_total(worker, result);
    }
    "nat" {
        /// Searches for a free NAT port. One search can try several ports.
        nat_draws_total(worker);
        /// Candidate ports that were tried during NAT port allocation.
        nat_tries_total(worker);
        /// Pinholes (temporary firewall openings) that this node created for FTP data connections. The result
        /// is `opened` (the control connection announced a data connection), `used` (the data connection was
        /// admitted) or `unused` (the data connection never arrived).
        helper_gates_total(worker, result);
        /// Announced FTP data connections that the FTP helper refused to permit. The reason is `third_party`
        /// (the announced address belongs to a third host), `low_port` (the port is below 1024), `unclear`
        /// (the announcement could not be parsed), `full` (a size limit was reached) or `translated` (the
        /// client is behind a shared NAT address).
        helper_refused_total(worker, reason);
    }
    "groups" {
        /// 1 while this node is the active node of the redundancy group. If more than one node reports 1 for
        /// the same group, the group is in split brain.
        group_held(group);
        /// A number that increases by one whenever the redundancy group changes its active node.
        group_claim(group);
        /// 1 while this node is a standby that carries a share of the group's hosts.
        group_sharing(group);
        /// 1 for the reason why this standby carries no hosts of a group with `balance`: `waiting`, `not_ready`,
        /// `not_in_sync`, `no_contact`, `priority_zero` or `accepted_difference`.
        group_not_sharing(group, reason);
        /// ARP, neighbour discovery, router discovery and ping replies that this node sent for virtual
        /// addresses.
        virtual_answers_total(worker);
        /// Unsolicited announcements of virtual addresses, such as gratuitous ARP.
        virtual_announcements_total(worker);
    }
    "vpn" {
        /// 1 while this node serves VPN clients, as the active node of the gateway's redundancy group.
        gateway_serves();
        /// Expiry time of the tunnel gateway's certificate.
        gateway_certificate_expiry_timestamp_seconds();
        /// Earliest expiry time among the certificate revocation lists (CRLs) of an `[[auth_group]]`. The
        /// value is 0 if a CRL is missing.
        gateway_crl_expiry_timestamp_seconds(group);
        /// `short_lived` counts tunnels that are being set up. `cached` counts logins that are carrying
        /// traffic, and `dormant` counts idle logins. A login is a client's authentication, and can outlast
        /// its tunnels.
        gateway_tunnels(state);
        /// Times a tunnel or login entered each state of `tidegate_gateway_tunnels`.
        gateway_tunnels_total(state);
        /// Client authentication attempts. The `means` label is the method: `password`, `certificate`,
        /// `radius` or `token`. The result is `accepted` or `refused`.
        gateway_authentications_total(means, result);
        /// Rejected reconnect tokens (single-use tokens that let a client reconnect without its credentials),
        /// by reason, such as `used` or `expired`.
        gateway_tokens_refused_total(reason);
        /// Packets carried by tunnels. The direction is `from_clients` or `to_clients`.
        gateway_packets_total(direction);
        /// Bytes carried by tunnels. The direction is `from_clients` or `to_clients`.
        gateway_bytes_total(direction);
        /// Tunnel packets dropped by the gateway. The reasons are explained in
        /// docs/operating/tunnel-gateway.md.
        gateway_dropped_packets_total(reason);
        /// WireGuard peers in the policy.
        wireguard_peers();
        /// WireGuard peers with a tunnel to this node.
        wireguard_peers_connected();
        /// WireGuard handshake messages. The kind is `call` (initiation sent), `call_answered` (response
        /// received), `response` (response sent) or `cookie` (cookie reply sent because this node was under
        /// load).
        wireguard_handshakes_total(kind);
    }
    "interfaces" {
        /// 1 if the uplink is up, and 0 if it is down. There is no series while its state is unknown.
        uplink_up(uplink, family);
        /// Median round-trip time of the uplink's probes.
        uplink_latency_seconds(uplink, family);
        /// Share of the uplink's probes that were lost.
        uplink_loss_ratio(uplink, family);
        /// 1 if the interface is up and able to carry traffic.
        port_up(port);
        /// Times the daemon started or restarted packet processing on the interface.
        port_opened_total(port);
        /// Packets received by the dataplane.
        port_receive_packets_total(port);
        /// Bytes received by the dataplane.
        port_receive_bytes_total(port);
        /// Packets sent by the dataplane.
        port_transmit_packets_total(port);
        /// Bytes sent by the dataplane.
        port_transmit_bytes_total(port);
        /// Kernel and XDP events on the interface, such as dropped packets, by cause. The causes are
        /// explained in docs/reference/metrics.md.
        port_kernel_events_total(port, cause);
    }
    "kernel" {
        /// 1 if kernel forwarding is disabled on all interfaces, as fail-closed operation requires.
        wall_kernel_forwarding_off();
        /// Kernel settings that should prevent unfiltered forwarding, but have a wrong value that the daemon
        /// cannot correct.
        wall_settings_wrong();
        /// Times the daemon corrected a kernel setting that fail-closed operation (no unfiltered forwarding)
        /// depends on.
        wall_settings_repaired_total();
        /// 1 if the XDP program is attached to every interface that the daemon has opened.
        wall_xdp_program_attached();
        /// Routes in the dataplane's copy of the kernel routing tables.
        routes();
        /// Neighbours that have a resolved MAC address in the dataplane's copy of the kernel neighbour table.
        neighbours();
        /// A number that increases whenever the dataplane's copy of the kernel's routes and neighbours
        /// changes.
        route_generation();
        /// Times the daemon reread all kernel tables because netlink events were lost.
        route_resyncs_total();
        /// Changes of `fib_multipath_hash_policy` or of an interface's IPv6 MTU that the daemon found by polling,
        /// because netlink does not report them.
        route_audit_finds_total();
        /// Neighbour resolution requests to the kernel. The result is `requested` (to resolve a missing
        /// neighbour), `confirmed` (to refresh a stale neighbour), `left_out` (suppressed as a repeat or by
        /// the rate limit) or `refused` (rejected by the kernel).
        neighbour_requests_total(result);
    }
    "logs" {
        /// Session log and IPFIX records. The result is `sent`, `left_out` (discarded by the rate limit or a
        /// full queue) or `failed`.
        log_records_total(target, result);
        /// Lines of the daemon's log that a rate limit suppressed.
        log_lines_left_out_total();
        /// Log lines that were lost because they could not be written in time. Either the process that reads
        /// the log had stalled, or the disk was full.
        log_lines_lost_total();
        /// Events discarded because `tidegate session watch` could not keep up.
        watch_events_left_out_total();
        /// Dataplane events discarded inside a worker, because the worker's own event buffer was full.
        events_left_out_total(worker);
        /// Events discarded because the queue from the worker to the control plane was full.
        worker_events_left_out_total(worker);
    }
    "workers" {
        /// 1 if the worker answered the daemon's last health check (one per second).
        worker_alive(worker);
        /// Iterations of the worker's main loop. If this counter stops increasing, the worker is hung.
        worker_heartbeats_total(worker);
        /// Packet batches processed.
        worker_batches_total(worker);
        /// Times the worker slept because it had no packets to process.
        worker_sleeps_total(worker);
        /// Control plane commands executed by the worker.
        worker_commands_total(worker);
        /// Frames waiting for neighbour resolution.
        worker_held_frames(worker);
        /// Frames waiting for the first fragment of their datagram.
        worker_held_fragments(worker);
        /// Times the worker needed a packet buffer and its pool was empty. If this counter increases, raise
        /// `frames.per_worker`.
        worker_pool_empty_total(worker);
        /// Packets that the node itself generated, but had to drop because no packet buffer or queue space
        /// was free.
        worker_outbox_dropped_total(worker);
        /// Frames that this worker sent for another worker, because that worker has no queue on the outgoing
        /// interface.
        worker_transmit_for_others_total(worker);
        /// Packets that this worker passed to another worker, because the other worker owns the session.
        handovers_total(worker);
        /// Packets received from another worker.
        handovers_received_total(worker);
        /// Packets dropped because the queue to another worker was full.
        handovers_refused_total(worker);
        /// Packet buffers, by location: `free`, `lent` (given to the kernel), `held` (storing a queued
        /// packet) or `rings` (in a queue between workers). The total is constant, and `rings` is 0 on an
        /// idle node.
        frames(place);
    }
    "cluster" {
        /// 1 if this node is a current member of a cluster.
        cluster_member();
        /// 1 if this node can reach a Raft leader that has quorum, so changes can be committed.
        cluster_quorum();
        /// Number of cluster members (nodes and witnesses).
        cluster_members();
        /// Number of voting cluster members.
        cluster_voters();
        /// A number that increases by one with each forced recovery (`cluster recover --force`).
        cluster_generation();
        /// 1 if the control (Raft) connection to the member is up.
        cluster_peer_connected(peer);
        /// Round-trip time to the member.
        cluster_peer_rtt_seconds(peer);
        /// Policy revision that the cluster has agreed on and that this node should enforce, or 0 if there is
        /// none.
        cluster_policy_agreed_revision();
        /// Policy revision that is active on all workers of this node, or 0 if there is none.
        cluster_policy_enforced_revision();
        /// Time left to confirm a new policy before it is rolled back. The value is 0 if no policy is
        /// awaiting confirmation.
        cluster_policy_pending_seconds();
        /// Expiry time of this member's certificate.
        certificate_expiry_timestamp_seconds();
        /// Failed TLS handshakes between members.
        cluster_handshakes_refused_total();
        /// Connections from other nodes that this node rejected after the TLS handshake. For example, the
        /// other node runs an incompatible version or is not a member. It may also have been excluded by
        /// `cluster recover --force`, or have a wiped or replaced Raft database.
        cluster_hellos_refused_total();
        /// Rejected join requests.
        cluster_joins_refused_total();
        /// Malformed or oversized messages received from peers.
        cluster_messages_refused_total();
        /// Raft messages dropped because a queue was full.
        cluster_messages_dropped_total();
        /// 1 if this node is the Raft leader.
        raft_leader();
        /// Current Raft term.
        raft_term();
        /// Index of the last Raft log entry that this node knows to be committed.
        raft_commit_index();
        /// Index of the last Raft log entry that this node applied.
        raft_applied_index();
        /// Changes to the cluster that were submitted to Raft through this node.
        raft_proposals_total();
        /// Times this node saw the Raft term change.
        raft_elections_total();
    }
    "replication" {
        /// 1 if this node has all the sessions that it would need after a failover.
        sync_in_sync();
        /// Nodes that this node considers alive, by sync state: `in_sync` or `not_in_sync`.
        sync_view_nodes(state);
        /// Time that this node needs to detect the failure of a peer.
        sync_detection_seconds();
        /// Times the daemon stalled for longer than the failure detection time
        /// (`tidegate_sync_detection_seconds`).
        sync_pauses_total();
        /// Sessions that are idle on this node and due to expire. Before removing them, the node asks its
        /// peers whether they have seen recent traffic.
        sync_asking_sessions();
        /// Packets that are queued because their session has not yet been replicated from a peer.
        sync_parked_packets();
        /// Packets of new sessions that this node holds until peers acknowledge the session (`setup_ack`).
        sync_held_packets();
        /// Packets that had to wait for session replication, by outcome. If the result starts with `park`,
        /// the packet waited for its session to arrive from a peer. If the result starts with `setup`, the
        /// packet waited for a peer to acknowledge a new session.
        waiting_packets_total(worker, result);
        /// 1 if the replication connection to the peer is up.
        sync_peer_connected(peer);
        /// 1 if this node considers the peer alive.
        sync_peer_alive(peer);
        /// 1 if the peer has all of this node's sessions.
        sync_peer_in_sync(peer);
        /// Session changes not yet sent to the peer.
        sync_peer_lag_changes(peer);
        /// Bytes of replication records not yet acknowledged by the peer.
        sync_peer_pending_bytes(peer);
        /// Sessions that the comparison with the peer has repaired, on either node. It should rise only after
        /// a fault.
        sync_peer_repaired_sessions_total(peer);
        /// Time since the two session tables were last found equal. Absent until they first are.
        sync_peer_tables_agreed_age_seconds(peer);
        /// Bytes of replication records sent to the peer.
        sync_peer_sent_bytes_total(peer);
        /// Bytes of replication records received from the peer.
        sync_peer_received_bytes_total(peer);
        /// Replication records sent to the peer. The kind is `changes` (session updates), `resync` (sessions
        /// sent during a resync), `ends` (session deletions) or `questions` (queries about idle sessions).
        sync_peer_records_sent_total(peer, kind);
        /// Replication records received from the peer, by result.
        sync_peer_records_received_total(peer, result);
        /// Replication records that this node received from the peer and rejected. This counter should not
        /// increase.
        sync_peer_records_refused_total(peer, reason);
        /// Resyncs (full session transfers) with the peer, by reason.
        sync_peer_resyncs_total(peer, reason);
        /// Time since the last heartbeat from the peer.
        sync_peer_heartbeat_age_seconds(peer);
        /// Round-trip time of replication records to the peer.
        sync_peer_rtt_seconds(peer);
        /// Internal replication counters for developers. The `what` label names the event.
        sync_engine_total(what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use tidegate_snapshots::manual::{check_page, table};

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
        let declared: BTreeSet<&str> = metric_definitions().map(|it| it.name).collect();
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

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<_> = metric_definitions().map(|it| it.name).collect();
        assert_eq!(names.len(), metric_definitions().count());
    }

    #[test]
    fn snapshot_of_metrics_page() {
        let row = |it: &MetricDefinition| {
            let labels =
                if it.labels.is_empty() { String::new() } else { format!("{{{}}}", it.labels.join(",")) };
            [format!("`tidegate_{}{labels}`", it.name), it.help.to_owned()]
        };
        let tables = METRICS_BY_TOPIC.iter().map(|(topic, metrics)| {
            (topic, table(["Metric and labels", "Description"], metrics.iter().map(row)))
        });
        check_page("reference/metrics.md", tables);
    }
}
