//! Coverage counters of the redundancy group simulation.

use crate::coverage::counts;

counts! {
    /// Seconds of virtual time.
    virtual_seconds: 4_000,
    /// Moves of a group to another node.
    group_moves: 150,
    /// Nodes that were isolated from all other members.
    nodes_isolated: 60,
    /// Heartbeat paths that were cut in one direction.
    one_way_cuts: 60,
    /// Processes that were paused.
    pauses: 60,
    restarts: 60,
    /// Periods of random heartbeat loss.
    loss_periods: 60,
    /// Periods in which no member could reach another, as when the sync network's switch fails.
    sync_network_failures: 60,
    /// Nodes that restarted while isolated from all other members.
    isolated_restarts: 60,
    /// Active nodes that died while all members were isolated.
    isolated_active_node_crashes: 60,
    /// Switchovers requested by an operator.
    switchovers: 60,
    /// Changes of the heartbeat interval, applied to one node at a time.
    interval_changes: 60,
    carrier_losses: 100,
    route_losses: 100,
    /// Periods in which routes disappear briefly.
    route_churns: 30,
    replication_failures: 80,
    /// Periods in which a monitor fails on whichever node is active.
    role_faults: 20,
    /// Checks in which only some nodes could forward everything.
    contested_settlements: 100,
}
