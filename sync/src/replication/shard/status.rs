//! Replication status and counters of a shard.

use super::ResyncWhy;
use tidegate_dataplane::engine::Peer;
use tidegate_dataplane::session::owner::Boot;

/// Counters of the records sent to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SentRecords {
    /// Session records sent because of a change.
    pub changes: u64,
    /// Session records sent in resyncs.
    pub resync: u64,
    /// Session deletions.
    pub ends: u64,
    /// Idle queries.
    pub questions: u64,
    pub batches: u64,
    /// Total size of the batch frames.
    pub bytes: u64,
}

/// Counters of the records received from a peer, by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Received {
    /// Session records that created a replica.
    pub new: u64,
    /// Session records that updated an existing session.
    pub merged: u64,
    /// Session records and deletions that changed nothing.
    pub unchanged: u64,
    /// Session records and deletions that this node answered with its own, more recent state.
    pub answered: u64,
    /// Deletions that were applied.
    pub ends: u64,
    /// Session records dropped because the table was full.
    pub no_room: u64,
    /// Session records and deletions that the engine rejected.
    pub refused: u64,
    /// Idle queries received.
    pub questions: u64,
    /// Batches delivered to this shard.
    pub batches: u64,
}

/// One shard's replication status for one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerStatus {
    /// Peer index.
    pub peer: Peer,
    /// The incarnation that is connected, or was last connected.
    pub it: Boot,
    /// Link number, or `None` while the link is down.
    pub link: Option<u64>,
    /// Change log entries not yet sent, or 0 while the link is down.
    pub lag_entries: u64,
    /// Bytes encoded but not yet acknowledged.
    pub pending_bytes: u64,
    /// Batches sent but not yet acknowledged.
    pub batches_unacked: u64,
    /// The peer has acknowledged all changes below this log sequence number. Does not advance while the peer
    /// needs a resync.
    pub acked: u64,
    /// The outgoing resync, if any: its number, its start time (ms of [`tidegate_dataplane::time::Now`]) and
    /// the number of sessions sent so far.
    pub resync_out: Option<(u64, u64, u64)>,
    /// The incoming resync, if any: its number, its start time and whether its sweep has begun.
    pub resync_in: Option<(u64, u64, bool)>,
    /// The reason for the resync that this shard is waiting for, if any.
    pub wants: Option<ResyncWhy>,
    /// Whether some of the peer's sessions did not fit into the local table.
    pub no_room: bool,
    /// Totals over all links to this peer.
    pub sent: SentRecords,
    /// Totals over all links from this peer.
    pub received: Received,
    /// Number of records that the engine rejected, by the stable name of the reason.
    pub refused: Vec<(&'static str, u64)>,
    /// Number of times that this shard found a resync necessary, by reason, indexed like [`ResyncWhy::ALL`].
    pub resyncs: [u64; ResyncWhy::ALL.len()],
}

/// The replication status of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardStatus {
    /// Every peer that has ever connected, in order of peer index.
    pub peers: Vec<PeerStatus>,
    /// Sequence number of the next log entry.
    pub log_head: u64,
    /// Whether ageing is suspended after a stall.
    pub held: bool,
    /// Number of worker stalls detected.
    pub pauses: u64,
    /// Number of sessions whose expiry is waiting for answers to idle queries.
    pub asking: u64,
    /// Number of batches discarded because their link had closed.
    pub stale: u64,
}
