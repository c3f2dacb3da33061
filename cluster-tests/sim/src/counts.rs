//! Coverage counters of the Raft simulation.

use super::coverage::counts;

counts! {
    /// Seconds of virtual time.
    virtual_seconds: 4_000,
    /// Elections that produced a leader.
    elections: 800,
    /// Terms in which no leader was elected.
    terms_without_leader: 200,
    /// Requested leadership transfers.
    leader_transfers: 80,
    /// Log compactions into a snapshot.
    compactions: 2_500,
    /// Snapshots that a node installed from its leader.
    snapshots_installed: 900,
    /// Nodes that were admitted.
    joins: 700,
    /// Nodes that were removed.
    removals: 300,
    /// Changes of the voter set through joint consensus.
    joint_changes: 200,
    /// Simulated power failures of a node.
    crashes: 2_000,
    /// Crashes in the middle of a transaction.
    crashes_while_writing: 300,
    /// Crashes after a write, before the messages that depended on it were sent.
    crashes_before_sending: 300,
    /// Crashes immediately after granting a vote.
    crashes_after_voting: 500,
    /// Power failures of all nodes at once.
    blackouts: 150,
    /// Unsynced writes that a crash discarded.
    writes_lost: 2_000,
    /// Unsynced writes that a crash persisted only in part.
    writes_torn: 130,
    /// Partitions into two disconnected sides.
    partitions_full: 200,
    /// Partitions in which a node can only send or only receive.
    partitions_one_way: 200,
    /// Partitions into two sides that one node bridges.
    partitions_bridge: 200,
    /// Bridge partitions in which the bridging node is down for a while, so that two candidates then need its
    /// vote.
    contested_elections: 120,
    /// Leaders that were cut off from all other nodes.
    leaders_isolated: 130,
    messages_lost: 60_000,
    /// Messages that were duplicated.
    messages_duplicated: 10_000,
    /// Messages that were rejected as invalid.
    messages_rejected: 0,
    /// Policies that were acknowledged.
    policies_applied: 4_000,
    /// Revisions that expired without confirmation.
    revisions_expired: 400,
    /// Policies that were confirmed.
    confirmations: 1_000,
    /// Policies that were rolled back.
    rollbacks: 400,
    /// Reads that were answered.
    reads: 15_000,
    /// Requests that were refused, for example because their base revision was outdated.
    refusals: 8_000,
    /// Requests whose outcome stayed unknown.
    unknown_outcomes: 2_000,
    /// States compared with another node's at the same index.
    digests_compared: 10_000,
    /// Members that stopped after their disk had returned to an earlier state.
    reverted_members_stopped: 20,
    /// Reverted members that got the lost changes back from a new leader.
    reverted_members_repaired: 50,
    /// Reverted members whose leader failed just after it had shown them the loss.
    leaders_lost_before_repair: 5,
    /// Sole voters that took part in Raft again after the revert of their peer.
    stopped_voters_resumed: 5,
    /// Reverted sole voters that had lost only elections, and kept their later changes.
    reverted_voters_continued: 5,
    /// Reverted sole voters whose log overtook the peer's before the two met.
    reverted_logs_overtaking: 10,
}
