//! Coverage counters of the session simulation. The number beside each is the minimum for 200 seeds.
// Some doc comments below also describe the counters that follow them.
use crate::coverage::counts;

counts! {
    /// Seconds of virtual time.
    virtual_seconds: 3_500,
    /// Packets that hosts sent. `retransmissions` counts the retransmissions among them.
    packets_sent: 1_500_000,
    retransmissions: 100_000,
    /// Packets that nodes forwarded and dropped.
    packets_forwarded: 1_500_000,
    packets_dropped: 25_000,
    /// Packets that were routed to a node that was down.
    packets_to_down_nodes: 40_000,
    /// Segments of live connections that were dropped in the calm phase, because the segment that they answer
    /// passed through another node.
    out_of_window_drops: 0,
    /// Sessions that were created.
    sessions_created: 200_000,
    /// Sessions and replicas that ended. `sessions_expired` counts those that timed out.
    sessions_ended: 150_000,
    sessions_expired: 150_000,
    /// The peak session count on one node, summed over all seeds.
    peak_sessions: 50_000,
    /// Connections that were reopened with the same ports, and connections that a host reset.
    connections_reopened: 15_000,
    connections_reset: 850,
    /// Connections that failed during faults.
    connections_failed: 1_000,
    /// Changes in how packets are routed to the nodes.
    reroutes: 3_500,
    /// Partitions during which all traffic moved to one node.
    reroutes_in_partitions: 100,
    /// Node starts, crashes and pauses.
    node_starts: 700,
    crashes: 350,
    pauses: 250,
    /// Two-way partitions, one-way partitions and periods of network impairment.
    partitions: 300,
    one_way_partitions: 300,
    impairment_periods: 250,
    /// Policy revisions. `denying_revisions` counts those that deny live sessions.
    policy_revisions: 200,
    denying_revisions: 100,
    /// Bursts of many new flows.
    floods: 150,
    /// Periods of aggressive ageing.
    aggressive_ageing_periods: 50,
    /// Withdrawals of an uplink's route.
    route_withdrawals: 150,
    /// Packets whose uplink was checked: those of outbound sessions, and replies of port forwards.
    outbound_uplinks_checked: 200_000,
    reply_uplinks_checked: 8_000,
    /// Movable sessions that were checked again after their uplink had been withdrawn.
    sessions_followed_after_withdrawal: 1_000,
    /// Packets that were dropped, and sessions that ended, because of a lost uplink.
    uplink_loss_drops: 2_500,
    uplink_loss_ends: 400,
    /// TCP resets that the nodes generated.
    resets_generated: 150,
    /// Datagrams between nodes that were lost, duplicated or corrupted.
    datagrams_lost: 85_000,
    datagrams_duplicated: 35_000,
    datagrams_corrupted: 5_500,
    /// Replication links, and the batches and bytes that they carried.
    links_established: 1_000,
    batches: 1_500_000,
    batch_bytes: 300_000_000,
    /// Times when a worker's ring stayed full.
    rings_full: 40_000,
    /// Permanent session ends, which a newer replica cannot undo. `sessions_cleared` counts those caused by an
    /// operator.
    permanent_deletions: 25_000,
    sessions_cleared: 1_500,
    /// NAT sessions, counted once per check.
    nat_sessions: 1_000_000,
    /// Packets that NAT64 has delivered to IPv6 clients.
    nat64_replies: 10_000,
    /// Sessions that ended because a later session has the same NAT tuple.
    nat_collisions: 0,
    /// Sessions that were briefly seen without an owner.
    orphaned_sessions: 35_000,
    /// Sessions that were compared between nodes.
    sessions_compared: 25_000,
    /// Long faults, and the connections that had to survive them.
    long_faults: 40,
    connections_protected: 400,
    /// Sessions that the background comparison repaired, counted on both nodes.
    sessions_repaired: 50,
    /// Finished sessions that new flows displaced.
    sessions_displaced: 1_000,
    /// Idle connections that made room for new ones.
    idle_connections_displaced: 3_000,
    /// Restarts of all nodes, in any order.
    cluster_restarts: 15,
    /// Files from which a node restored sessions.
    files_restored: 10,
    /// With schedules: policy changes that move an edge, trials that the cluster rolled back, and trials that a node
    /// rolled back on its own.
    edges_moved: 600,
    trials_rolled_back: 200,
    local_rollbacks: 60,
    /// With schedules: faults of the network, of a node's power, of a cable and of a clock.
    partitions_with_schedules: 140,
    restarts_with_schedules: 380,
    cables_lost: 90,
    clock_errors: 50,
    /// Permitted connections that an outdated node has denied, and that worked in the end.
    connections_outlasting_old_policy: 5,
    /// Ends of connections that had to get a reset after an edge.
    edge_resets_checked: 2_000,
    /// New flows that a node had to judge by the right time, although a clock was wrong.
    flows_checked_beside_wrong_clock: 80_000,
}
