//! Coverage counters of the redundancy group simulation.

use crate::tally::counts;

counts! {
    /// Seconds of virtual time.
    virtual_seconds: 4_000,
    /// Moves of a group to another node.
    moves: 150,
    /// Nodes that were isolated from all other members.
    nodes_cut_off: 60,
    /// Heartbeat paths that were cut in one direction.
    one_way_cuts: 60,
    /// Processes that were paused.
    freezes: 60,
    restarts: 60,
    /// Periods of random heartbeat loss.
    losses: 60,
    /// Periods in which no member could reach another, as when the sync network's switch fails.
    segment_failures: 60,
    /// Nodes that restarted while isolated from all other members.
    returns_behind_a_slow_port: 60,
    /// Active nodes that died while all members were isolated.
    holders_that_die_unheard: 60,
    /// Switchovers requested by an operator.
    moves_by_hand: 60,
    /// Changes of the heartbeat interval, applied to one node at a time.
    interval_changes: 60,
}
