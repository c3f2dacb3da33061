//! A node of the Raft simulation, with its disk, clock and Raft member.

use super::check::BrokenRule;
use super::counts::Counts;
use super::disk::SimDisk;
use super::rng::Rng;
use std::collections::BTreeMap;
use tidegate_sync::cluster::{ClusterState, NodeId, RequestId, StoreId};
use tidegate_sync::raft::{CompactAfter, RaftMember, ReplicaConfig, found};
use tidegate_sync_net::store::RaftStore;

pub(super) struct RaftSimNode {
    pub(super) id: NodeId,
    disk: SimDisk,
    /// `None` while the node is down.
    pub(super) replica: Option<RaftMember<RaftStore>>,
    /// The number of times that the node has started.
    pub(super) run: u64,
    /// The tick interval in microseconds of virtual time. It varies between nodes to model clock drift.
    pub(super) tick: u64,
    /// The offset of the node's clocks, in milliseconds.
    pub(super) ahead_ms: u64,
    /// If set, the power fails after the next write, before the messages that depend on it are sent.
    pub(super) doomed: bool,
    /// Forwarded proposals that await a response, each with the requesting node and the operation number.
    pub(super) askers: BTreeMap<RequestId, (NodeId, u64)>,
    /// Maps each pending read ID to its operation number.
    pub(super) reads: BTreeMap<u64, u64>,
    pub(super) snapshot_seen: u64,
    /// True if the last message received was a snapshot.
    pub(super) offered_snapshot: bool,
    pub(super) joint_seen: bool,
    compact_after: u64,
    seed: u64,
}

impl RaftSimNode {
    /// Creates and starts a node. With `state`, the node founds a new cluster. Otherwise its store is empty.
    pub(super) fn new(
        id: NodeId,
        store: StoreId,
        state: Option<&ClusterState>,
        compact_after: u64,
        rng: &mut Rng,
    ) -> Result<Self, BrokenRule> {
        let disk = SimDisk::default();
        let mut created =
            RaftStore::create(disk.open(), store).map_err(|e| format!("create a store: {e}"))?;
        if let Some(state) = state {
            found(&mut created, state, 1).map_err(|e| format!("found a cluster: {e}"))?;
        }
        created.close().map_err(|e| format!("close a store: {e}"))?;
        let mut node = RaftSimNode {
            id,
            disk,
            replica: None,
            run: 0,
            tick: rng.range(42_000, 58_000),
            ahead_ms: rng.range(0, 1_200_000),
            doomed: false,
            askers: BTreeMap::new(),
            reads: BTreeMap::new(),
            snapshot_seen: 0,
            offered_snapshot: false,
            joint_seen: false,
            compact_after,
            seed: rng.next(),
        };
        node.start()?;
        Ok(node)
    }

    /// Starts the node from the contents of its disk.
    pub(super) fn start(&mut self) -> Result<(), BrokenRule> {
        self.run += 1;
        let store = RaftStore::open(self.disk.open());
        let store = store.map_err(|e| format!("node {} does not start after a crash: {e}", self.id))?;
        let mut config = ReplicaConfig::new(self.id, self.seed.wrapping_add(self.run));
        config.compact_after = CompactAfter { entries: self.compact_after, bytes: 1 << 20 };
        let replica = RaftMember::open(config, store);
        let replica = replica.map_err(|e| format!("node {} does not start after a crash: {e}", self.id))?;
        self.snapshot_seen = replica.status().snapshot;
        self.replica = Some(replica);
        Ok(())
    }

    /// Simulates a power failure, discarding all in-memory state.
    pub(super) fn crash(&mut self, rng: &mut Rng, counts: &mut Counts) {
        let losses = self.disk.crash(rng.next());
        counts.crashes += 1;
        counts.writes_lost += losses.lost;
        counts.writes_torn += losses.torn;
        if let Some(replica) = self.replica.take() {
            replica.into_store().abandon();
        }
        self.doomed = false;
        self.askers.clear();
        self.reads.clear();
        self.joint_seen = false;
    }

    /// Schedules a power failure after `writes` more disk writes or syncs.
    pub(super) fn fail_while_writing(&self, writes: u64) {
        self.disk.fail_after(writes);
    }

    /// Returns true if the scheduled power failure has happened.
    pub(super) fn power_failed(&self) -> bool {
        self.disk.has_failed()
    }

    /// Returns the node's cluster state, or `None` if the node is down or has no state yet.
    pub(super) fn state(&self) -> Option<&ClusterState> {
        self.replica.as_ref()?.state().map(|s| &**s)
    }
}
