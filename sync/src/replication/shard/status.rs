//! Replication status and counters of a shard.

use super::ResyncReason;
use tidegate_dataplane::engine::PeerIndex;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// Counters of the records sent to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SentCounters {
    /// Session records sent because of a change.
    pub changed_sessions: u64,
    /// Session records sent in resyncs.
    pub resync_sessions: u64,
    /// Session deletions.
    pub deletions: u64,
    /// Idle queries.
    pub idle_queries: u64,
    pub batches: u64,
    /// Total size of the batch frames.
    pub batch_bytes: u64,
}

/// Counters of the records received from a peer, by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReceivedCounters {
    /// Session records that created a replica.
    pub replicas_created: u64,
    /// Session records that updated an existing session.
    pub sessions_merged: u64,
    /// Session records and deletions that changed nothing.
    pub records_without_effect: u64,
    /// Session records and deletions that this node answered with its own, more recent state.
    pub answered_with_newer_state: u64,
    /// Deletions that were applied.
    pub deletions_applied: u64,
    /// Session records dropped because the table was full.
    pub dropped_table_full: u64,
    /// Session records and deletions that the engine rejected.
    pub rejected_records: u64,
    pub idle_queries: u64,
    /// Batches delivered to this shard.
    pub batches: u64,
}

/// One shard's replication status for one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerReplicationStatus {
    pub peer: PeerIndex,
    /// The incarnation that is connected, or was last connected.
    pub incarnation: NodeIncarnation,
    /// Link number, or `None` while the link is down.
    pub link_number: Option<u64>,
    /// Change log entries not yet sent, or 0 while the link is down.
    pub unsent_change_log_entries: u64,
    /// Bytes encoded but not yet acknowledged.
    pub pending_bytes: u64,
    /// Batches sent but not yet acknowledged.
    pub batches_unacked: u64,
    /// Time since which the peer has acknowledged nothing, although batches are outstanding.
    pub awaiting_ack_since: Option<Now>,
    /// Whether acknowledgements take too long for a standby to share hosts. Measured only with `balance`.
    pub are_acks_slow: bool,
    /// The peer has acknowledged all changes below this log sequence number. Does not advance while the peer
    /// needs a resync.
    pub acked_below_seq: u64,
    /// The outgoing resync, if any: its number, its start time (ms of [`Now`]) and
    /// the number of sessions sent so far.
    pub outgoing_resync_progress: Option<(u64, u64, u64)>,
    /// The incoming resync, if any: its number, its start time and whether its sweep has begun.
    pub incoming_resync_progress: Option<(u64, u64, bool)>,
    /// The reason for the resync that this shard is waiting for, if any.
    pub pending_resync_reason: Option<ResyncReason>,
    /// Whether some of the peer's sessions did not fit into the local table.
    pub is_table_full: bool,
    /// Number of sessions that the background comparison has repaired, on either node.
    pub repaired_sessions: u64,
    /// The start of the last comparison with this incarnation that found no difference.
    pub tables_agreed_at: Option<Now>,
    /// Number of consecutive comparisons, up to the latest, that have had to repair sessions.
    pub rounds_with_repairs: u32,
    /// Totals over all links to this peer.
    pub sent: SentCounters,
    /// Totals over all links from this peer.
    pub received: ReceivedCounters,
    /// Number of records that the engine rejected, by the stable name of the reason.
    pub rejected_records_by_reason: Vec<(&'static str, u64)>,
    /// Number of times that this shard found a resync necessary, by reason, indexed like
    /// [`ResyncReason::ALL`].
    pub resync_counts_by_reason: [u64; ResyncReason::ALL.len()],
}

/// The replication status of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardStatus {
    /// Every peer that has ever connected, in order of peer index.
    pub peers: Vec<PeerReplicationStatus>,
    /// Sequence number of the next log entry.
    pub change_log_head: u64,
    /// Whether ageing is suspended after a stall.
    pub ageing_suspended: bool,
    /// Number of worker stalls detected.
    pub stall_count: u64,
    /// Number of sessions whose expiry is waiting for answers to idle queries.
    pub pending_idle_queries: u64,
    /// Number of batches discarded because their link had closed.
    pub batches_from_closed_links: u64,
}
