//! Replication state of one shard: the change log, the tombstones and what is known about each peer
//! (`docs/internals/replication.md`).
//!
//! [`Replication`] starts disabled, and its methods then do nothing. After [`Replication::enable`], call
//! [`Replication::log_new_session`] for a new session, [`Replication::log_urgent_change`] for a change, and
//! [`Replication::log_deletion`] and then [`Replication::clear_replication_meta`] when the session ends. Read
//! the log with [`Replication::next_change`]. Check a peer's record with [`Replication::validate_and_register_sender`]
//! before applying it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `log`, `tombstones` | The change log and the tombstones, both bounded rings |
//! | `ended_ids` | The IDs of ended sessions whose tombstones have been overwritten |
//! | `meta` | Per-session replication metadata, stored outside the session table |
//! | `sending` | Logging local changes and reading them back for transmission |
//! | `received` | Validating records from peers, and noting what each peer has reported |
//! | `deletions` | Writing tombstones and looking them up |
//! | `collisions` | Comparing two sessions that have the same tuple |
//! | `deferred` | Buffering records that cannot be applied yet |
//! | `idle` | Updates for idle sessions, and idle queries |
//! | `inherited` | Passing a session's totals on to a node that has started since |
//! | `resync` | Mark-and-sweep bookkeeping, and relaying the last records of a dead peer |
//! | `counters` | Statistics |
//!
//! This module does no encoding or I/O and never blocks. Names are represented by IDs local to this process.

mod collisions;
mod counters;
mod deferred;
mod deletions;
mod ended_ids;
mod idle;
mod inherited;
mod log;
mod meta;
mod received;
mod resync;
mod sending;
mod tombstones;

pub(in crate::engine) use collisions::{
    collision_loser_deletion, is_local_connection_newer, is_same_connection, is_session_replaceable,
    swap_directions_if_opposite,
};
pub(in crate::engine) use deferred::{DeferredRecord, RECORDS_PER_TUPLE_MAX};
pub(in crate::engine) use idle::SessionUpdateReason;
pub(in crate::engine) use received::{
    ReceivedRecord, build_received_record, find_implausible_field, remote_last_seen_ms, tcp_state_from_record,
};
pub(in crate::engine) use resync::ResyncAction;
pub(in crate::engine) use sending::{deletion_record, directions_for_peers, replicated_directions};
pub(in crate::engine) use tombstones::{TombstoneFlags, is_permanently_replaceable};

pub use counters::ReplicationCounters;
pub use idle::IdleQuery;

use crate::engine::EngineConfig;
use crate::engine::sessions::Sessions;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};
use crate::session::record::SessionId;
use crate::session::replica::{DeletionRecord, TrafficCounts};
use crate::session::tcp::UnverifiedSegments;
use crate::table::{SlotId, TableError, ZeroedArray};
use crate::time::Now;
use deferred::DeferredRecords;
use ended_ids::EndedIds;
use idle::QUEUED_IDLE_QUERIES_MAX;
use log::ChangeLog;
use meta::SessionMetaTable;
use resync::DeadPeerRecordRelayScan;
use tombstones::TombstoneRing;

/// Process-local index of a peer, in `0..PEERS_MAX`. The node assigns it, and reuses the index of a
/// former member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PeerIndex(pub u8);

/// Allowance for the network delay that an idle time reported by a peer does not include. Two last-seen times
/// closer than this are taken to refer to the same packet.
pub(in crate::engine) const NETWORK_DELAY_MARGIN_MS: u32 = 250;

/// Maximum number of peers: every node of the cluster except this one.
pub const PEERS_MAX: usize = crate::session::owner::NODES_MAX - 1;

impl PeerIndex {
    /// Returns this peer's bit in a peer bitmask.
    fn peer_mask_bit(self) -> u16 {
        1u16.checked_shl(u32::from(self.0)).unwrap_or(0)
    }
}

/// Buffer sizes and timing for replication. A field set to 0 gets its default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicationConfig {
    /// Capacity of the change log, in entries of 4 bytes. A peer that falls further behind gets a resync.
    pub change_log_capacity: u32,
    /// Capacity of each of the two tombstone rings (local and received deletions). A tombstone takes about
    /// 128 bytes.
    pub tombstone_capacity: u32,
    /// Idle time after which a session's latest state is sent to peers, since no further packet may follow.
    pub send_update_after_idle_ms: u32,
}

impl ReplicationConfig {
    fn with_defaults(self, capacity: u32) -> Self {
        let or_default = |n: u32, default: u32| if n == 0 { default } else { n };
        ReplicationConfig {
            change_log_capacity: or_default(
                self.change_log_capacity,
                capacity.saturating_mul(2).clamp(8_192, 1 << 22),
            ),
            tombstone_capacity: or_default(self.tombstone_capacity, (capacity / 4).clamp(4_096, 1 << 18)),
            send_update_after_idle_ms: or_default(self.send_update_after_idle_ms, 500),
        }
    }
}

/// Per-slot memory that replication needs in addition to the session table.
pub struct ReplicationMemory(SessionMetaTable);

impl ReplicationMemory {
    /// Allocates the memory for a table of `capacity` slots. Fails if the system is out of memory.
    pub fn new(capacity: u32) -> Result<ReplicationMemory, TableError> {
        Ok(ReplicationMemory(SessionMetaTable::try_new(capacity)?))
    }

    /// Like [`ReplicationMemory::new`], but also faults in the pages so that workers do not take page faults
    /// later. This is slow, so do not call it on a worker thread.
    pub fn new_prefaulted(capacity: u32) -> Result<ReplicationMemory, TableError> {
        let memory = ReplicationMemory::new(capacity)?;
        memory.0.prefault()?;
        Ok(memory)
    }
}

/// An entry read from the change log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoggedChange {
    /// The session in this slot has changed. Read it with `ShardState::session_record`.
    Session(SlotId),
    /// A session was deleted. The idle time in the record is relative to the time of reading.
    Deletion(DeletionRecord),
}

/// The reader's cursor precedes the oldest log entry, so the reader needs a resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the peer needs a resync: it has fallen behind, and the session change log no longer contains the \
     changes that it missed"
)]
pub struct ChangeLogOverrun;

/// The result of applying a record from a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyOutcome {
    /// The session, or its deletion, was not known on this node.
    New,
    /// The record updated an existing session.
    Merged,
    /// The record was a duplicate or irrelevant.
    Unchanged,
    /// The record was rejected. It may still have been deferred for a retry, or its TCP flags may have been
    /// merged.
    Refused(PeerRecordRefusal),
    /// The table is full or the NAT reply index could not be allocated, so this node is missing some of the
    /// peer's sessions.
    NoCapacity,
    /// This node has newer information, and logged its own state of the session, or its deletion, for all
    /// peers.
    Corrected,
}

/// The reason for rejecting a record from a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum PeerRecordRefusal {
    /// The session is unknown here and was created by a third node, which is alive and will replicate the
    /// session itself. The record is deferred until then.
    #[strum(serialize = "birth_of_another")]
    NotFromOrigin,
    /// The session ID names this node's current incarnation, which never created that session.
    #[strum(serialize = "never_made")]
    NeverCreated,
    /// The record contains values that a correct node never sends.
    #[strum(serialize = "absurd")]
    Implausible(&'static str),
    /// A deletion by ageing came from a node that does not own the session.
    NotOwner,
    /// The session belongs to another shard of this node.
    WrongShard,
    /// The local active policy excludes the session from replication.
    #[strum(serialize = "not_synced")]
    ExcludedByPolicy,
    /// Replication is disabled.
    NotReplicating,
}

/// Replication state of one shard.
pub(in crate::engine) struct Replication {
    /// `None` while replication is disabled.
    active: Option<Box<EnabledReplication>>,
    /// Index of this shard.
    shard: u16,
    /// Number of shards on the node.
    shards: u16,
    /// When a peer last dropped out of the view.
    pub(in crate::engine) peer_lost_at: Option<Now>,
    /// The nodes whose replication link is up. `None` stands for all.
    linked_nodes: Option<arrayvec::ArrayVec<u16, PEERS_MAX>>,
}

/// The part of [`Replication`] that exists only while replication is enabled.
struct EnabledReplication {
    change_log: ChangeLog,
    /// Tombstones for deletions received from peers, so that a delayed update cannot resurrect a session.
    received_tombstones: TombstoneRing,
    ended_ids: EndedIds,
    /// While any peer is missing this node's deletions, the last time at which such a peer received sessions.
    absent_peer_last_linked_at: Option<Now>,
    session_meta: SessionMetaTable,
    /// Allocated on first use. An entry is valid only if its session has `HAS_PROVISIONAL_COUNTS`.
    provisional_counts: Option<ZeroedArray<TrafficCounts>>,
    idle_queries: Vec<(SlotId, SessionId)>,
    dead_peer_relay_scan: Option<DeadPeerRecordRelayScan>,
    deferred_records: DeferredRecords,
    /// Bitmask by peer index: set if the peer's current incarnation is alive.
    alive_peers: u16,
    /// Sessions younger than this are not replicated (`[replication] min_age_s`).
    min_session_age_ms: u64,
    /// See [`ReplicationConfig::send_update_after_idle_ms`].
    send_update_after_idle_ms: u32,
    /// A (sending peer, origin) pair for each source of sessions that were rejected because their origin (the
    /// node that created them) was still alive. If the origin dies, a resync with the sending peer is
    /// requested.
    refused_senders_and_session_origins:
        arrayvec::ArrayVec<(PeerIndex, NodeIncarnation), REFUSED_SENDER_ORIGIN_PAIRS_MAX>,
    peers_needing_resync: u16,
    /// For each peer, the mark-and-sweep generation of its latest resync and the log head when that resync
    /// began. Mark-and-sweep must not remove a session that was logged after that point.
    resync_generation_and_log_head: [Option<(u32, u64)>; PEERS_MAX],
}

/// Maximum number of (sending peer, origin) pairs in `EnabledReplication::refused_senders_and_session_origins`.
const REFUSED_SENDER_ORIGIN_PAIRS_MAX: usize = 32;

impl Replication {
    pub(in crate::engine) fn new(config: &EngineConfig) -> Replication {
        Replication {
            active: None,
            shard: config.shard_index,
            shards: config.shard_count,
            peer_lost_at: None,
            linked_nodes: None,
        }
    }

    #[inline]
    pub(in crate::engine) fn is_enabled(&self) -> bool {
        self.active.is_some()
    }

    /// Clears the slot's replication metadata and schedules a retry of the records waiting for its tuple.
    /// Call this before freeing the slot.
    #[inline]
    pub(in crate::engine) fn clear_replication_meta(&mut self, sessions: &Sessions, slot: SlotId) {
        self.schedule_deferred_retry(sessions, slot);
        if self.is_known_to_absent_peer(sessions, slot) {
            self.mark_tombstone_awaited(sessions.cold_lines(slot).id());
        }
        if let Some(r) = &mut self.active {
            r.session_meta.clear(slot);
        }
    }

    /// Returns the number of live tombstones for (local, received) deletions.
    pub(in crate::engine) fn local_and_received_tombstone_counts(&self) -> (u32, u32) {
        self.active.as_ref().map_or((0, 0), |r| {
            (r.change_log.tombstones.in_use_count(), r.received_tombstones.in_use_count())
        })
    }

    /// Allocates the change log and the tombstones, and starts logging. Call this at most once.
    pub(in crate::engine) fn enable(
        &mut self,
        sessions: &Sessions,
        config: ReplicationConfig,
        memory: ReplicationMemory,
    ) {
        let config = config.with_defaults(sessions.capacity());
        let ReplicationMemory(mut session_meta) = memory;
        for (slot, hot) in (0u32..).map(SlotId).zip(sessions.hot_lines()) {
            session_meta.set_synced_last_seen_ms(slot, hot.last_seen_ms);
        }
        self.active = Some(Box::new(EnabledReplication {
            change_log: ChangeLog::new(config.change_log_capacity, config.tombstone_capacity),
            received_tombstones: TombstoneRing::new(config.tombstone_capacity),
            session_meta,
            provisional_counts: None,
            idle_queries: Vec::with_capacity(QUEUED_IDLE_QUERIES_MAX),
            dead_peer_relay_scan: None,
            ended_ids: EndedIds::new(sessions.capacity()),
            absent_peer_last_linked_at: None,
            deferred_records: DeferredRecords::new(),
            alive_peers: 0,
            min_session_age_ms: 0,
            send_update_after_idle_ms: config.send_update_after_idle_ms,
            refused_senders_and_session_origins: arrayvec::ArrayVec::new(),
            peers_needing_resync: 0,
            resync_generation_and_log_head: [None; PEERS_MAX],
        }));
    }

    /// Records which peers are alive, and requests a resync with each peer whose sessions were refused
    /// because of an origin that has now died.
    pub(in crate::engine) fn update_peers_for_view(&mut self, view: &ClusterLivenessView) {
        if let Some(r) = &mut self.active {
            r.alive_peers = r
                .session_meta
                .peer_incarnations()
                .filter(|(_, b)| view.is_alive(*b))
                .fold(0, |set, (p, _)| set | p.peer_mask_bit());
            r.session_meta.clear_dead_marks_if_alive(|it| view.is_alive(it));
            let is_origin_dead = |&(_, origin): &(PeerIndex, NodeIncarnation)| !view.is_alive(origin);
            r.peers_needing_resync |= r
                .refused_senders_and_session_origins
                .iter()
                .filter(|r| is_origin_dead(r))
                .fold(0, |set, (p, _)| set | p.peer_mask_bit());
            r.refused_senders_and_session_origins.retain(|r| !is_origin_dead(r));
        }
    }

    /// Returns the packets and bytes that other nodes forwarded for the session, per direction.
    pub(in crate::engine) fn peer_packets_and_bytes(&self, slot: SlotId) -> ([u64; 2], [u64; 2]) {
        self.active.as_ref().map_or_else(Default::default, |r| r.session_meta.peer_packets_and_bytes(slot))
    }

    /// Returns the session's last unverified TCP segment in each direction: one that did not match the known
    /// sequence numbers. Returns `None` if replication is disabled.
    pub(in crate::engine) fn unverified_segments(&self, slot: SlotId) -> Option<&UnverifiedSegments> {
        self.active.as_ref().map(|r| r.session_meta.unverified_segments(slot))
    }

    #[inline]
    pub(in crate::engine) fn unverified_segments_mut(
        &mut self,
        slot: SlotId,
    ) -> Option<&mut UnverifiedSegments> {
        self.active.as_mut().map(|r| r.session_meta.unverified_segments_mut(slot))
    }
}
