//! A node of the Raft simulation, with its disk, clock and Raft member.

use super::check::Violation;
use super::counts::Counts;
use super::disk::SimDisk;
use std::collections::BTreeMap;
use tidegate_sync::cluster::{ClusterState, NodeId, RequestId, StoreId};
use tidegate_sync::raft::{CompactionThresholds, RaftConfig, RaftMember, SavedLoss, bootstrap_store};
use tidegate_sync_net::store::RaftStore;
use tidegate_test_support::SeededRng;

pub(super) struct RaftSimNode {
    pub(super) id: NodeId,
    pub(super) disk: SimDisk,
    /// Stands for the marker files next to the store.
    pub(super) saved_loss: Option<SavedLoss>,
    /// `None` while the node is down.
    pub(super) raft: Option<RaftMember<RaftStore>>,
    /// The number of times that the node has started.
    pub(super) incarnation: u64,
    /// The tick interval in microseconds of virtual time. It varies between nodes to model clock drift.
    pub(super) tick_interval_us: u64,
    /// The offset of the node's clocks, in milliseconds.
    pub(super) clock_offset_ms: u64,
    /// If set, the power fails after the next write, before the messages that depend on it are sent.
    pub(super) crash_before_send: bool,
    /// Forwarded proposals that await a response, each with the requesting node and the operation number.
    pub(super) forwarded_proposals: BTreeMap<RequestId, (NodeId, u64)>,
    /// Maps each pending read ID to its operation number.
    pub(super) pending_reads: BTreeMap<u64, u64>,
    pub(super) last_snapshot_index: u64,
    /// True if the last message received was a snapshot.
    pub(super) received_snapshot: bool,
    pub(super) was_joint: bool,
    compact_after_entries: u64,
    seed: u64,
}

impl RaftSimNode {
    /// Creates and starts a node. With `state`, the node founds a new cluster. Otherwise its store is empty.
    pub(super) fn new(
        id: NodeId,
        store: StoreId,
        state: Option<&ClusterState>,
        compact_after_entries: u64,
        rng: &mut SeededRng,
    ) -> Result<Self, Violation> {
        let disk = SimDisk::default();
        let mut new_store =
            RaftStore::create(disk.open(), store).map_err(|e| format!("create a store: {e}"))?;
        if let Some(state) = state {
            bootstrap_store(&mut new_store, state, 1).map_err(|e| format!("found a cluster: {e}"))?;
        }
        new_store.close().map_err(|e| format!("close a store: {e}"))?;
        let mut node = RaftSimNode {
            id,
            disk,
            saved_loss: None,
            raft: None,
            incarnation: 0,
            tick_interval_us: rng.range(42_000, 58_000),
            clock_offset_ms: rng.range(0, 1_200_000),
            crash_before_send: false,
            forwarded_proposals: BTreeMap::new(),
            pending_reads: BTreeMap::new(),
            last_snapshot_index: 0,
            received_snapshot: false,
            was_joint: false,
            compact_after_entries,
            seed: rng.next_u64(),
        };
        node.start()?;
        Ok(node)
    }

    /// Starts the node from the contents of its disk.
    pub(super) fn start(&mut self) -> Result<(), Violation> {
        self.incarnation += 1;
        let store = RaftStore::open(self.disk.open());
        let store = store.map_err(|e| format!("node {} does not start after a crash: {e}", self.id))?;
        let mut config = RaftConfig::new(self.id, self.seed.wrapping_add(self.incarnation));
        config.saved_loss = self.saved_loss;
        config.compaction_thresholds = CompactionThresholds {
            applied_entry_count: self.compact_after_entries,
            applied_entry_bytes: 1 << 20,
        };
        let raft = RaftMember::open(config, store);
        let raft = raft.map_err(|e| format!("node {} does not start after a crash: {e}", self.id))?;
        self.last_snapshot_index = raft.status().snapshot_index;
        self.raft = Some(raft);
        Ok(())
    }

    /// Simulates a power failure, discarding all in-memory state.
    pub(super) fn crash(&mut self, rng: &mut SeededRng, counts: &mut Counts) {
        let losses = self.disk.crash(rng.next_u64());
        counts.crashes += 1;
        counts.writes_lost += losses.lost;
        counts.writes_torn += losses.torn;
        if let Some(raft) = self.raft.take() {
            self.saved_loss = raft.loss().saved();
            raft.into_store().drop_without_writing();
        }
        self.crash_before_send = false;
        self.forwarded_proposals.clear();
        self.pending_reads.clear();
        self.was_joint = false;
    }

    /// Schedules a power failure after `writes` more disk writes or syncs.
    pub(super) fn fail_while_writing(&self, writes: u64) {
        self.disk.fail_after(writes);
    }

    /// Returns true if the scheduled power failure has happened.
    pub(super) fn has_power_failed(&self) -> bool {
        self.disk.has_failed()
    }

    /// Returns the node's cluster state, or `None` if the node is down or has no state yet.
    pub(super) fn state(&self) -> Option<&ClusterState> {
        self.raft.as_ref()?.applied_cluster_state().map(|s| &**s)
    }
}
