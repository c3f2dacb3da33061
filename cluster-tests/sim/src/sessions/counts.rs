//! Coverage counters of the session simulation. The number beside each is the minimum for 200 seeds.
// Some doc comments below also describe the counters that follow them.
use crate::tally::counts;

counts! {
    /// Seconds of virtual time.
    virtual_seconds: 3_500,
    /// Packets that hosts sent. `repetitions` counts the retransmissions among them.
    packets: 1_500_000,
    repetitions: 100_000,
    /// Packets that nodes forwarded and dropped.
    forwarded: 1_500_000,
    packets_dropped: 25_000,
    /// Packets that were routed to a node that was down.
    packets_to_the_dead: 40_000,
    /// Segments of live connections that were dropped in the calm phase, because the segment that they answer
    /// passed through another node.
    out_of_window: 0,
    /// Sessions that were created.
    sessions: 200_000,
    /// Sessions and replicas that ended. `aged` counts those that timed out.
    ends: 150_000,
    aged: 150_000,
    /// The peak session count on one node, summed over all seeds.
    most_sessions: 50_000,
    /// Connections that were reopened with the same ports, and connections that a host reset.
    reopened: 15_000,
    resets: 850,
    /// Connections that failed during faults.
    failures: 1_000,
    /// Changes in how packets are routed to the nodes.
    moves: 3_500,
    /// Partitions during which all traffic moved to one node.
    moves_in_cuts: 100,
    /// Node starts, crashes and pauses.
    starts: 700,
    crashes: 350,
    freezes: 250,
    /// Two-way partitions, one-way partitions and periods of network impairment.
    cuts: 300,
    one_way_cuts: 300,
    storms: 250,
    /// Policy revisions. `denials` counts those that deny live sessions.
    policies: 200,
    denials: 100,
    /// Bursts of many new flows.
    floods: 150,
    /// Periods of aggressive ageing.
    epochs: 50,
    /// Datagrams between nodes that were lost, duplicated or corrupted.
    datagrams_lost: 85_000,
    datagrams_twice: 35_000,
    datagrams_spoilt: 5_500,
    /// Replication links, and the batches and bytes that they carried.
    links: 1_000,
    batches: 1_500_000,
    batch_bytes: 300_000_000,
    /// Times when a worker's ring stayed full.
    rings_full: 40_000,
    /// Permanent session ends, which a newer replica cannot undo. `cleared` counts those caused by an
    /// operator.
    final_ends: 25_000,
    cleared: 1_500,
    /// NAT sessions, counted once per check.
    translated: 1_000_000,
    /// Sessions that ended because a later session has the same NAT tuple.
    displaced: 0,
    /// Sessions that were briefly seen without an owner.
    orphans: 35_000,
    /// Sessions that were compared between nodes.
    sessions_compared: 25_000,
}
