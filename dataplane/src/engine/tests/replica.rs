//! Tests for session replication between engines, which exchange records directly instead of over a network
//! (`docs/internals/replication.md`).

use super::*;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};

mod admission;
mod ageing;
mod basic;
mod claims;
mod collisions;
mod converge;
mod corrupted;
mod divergence;
mod nat;
mod partitions;
mod resyncs;
mod simulation_regressions;
mod split_directions;
mod tcp_windows;

pub(super) fn incarnation_of(node: u16) -> NodeIncarnation {
    NodeIncarnation { node, incarnation: 7 }
}

/// The engines of nodes 1 to n, with each node's read position in the change logs of the others.
///
/// Use `replicate` or `wait_ms` to replicate everything, or `read_records` and `apply` to drop, delay or
/// reorder individual records.
pub(super) struct EngineCluster {
    pub(super) nodes: Vec<EngineLab>,
    /// `cursors[from][to]` is the position of `to` in the change log of `from`. Indexes are node IDs minus 1.
    cursors: Vec<Vec<u64>>,
    pub(super) generation: u32,
}

impl EngineCluster {
    pub(super) fn new(node_count: u16) -> EngineCluster {
        EngineCluster::with_policy(node_count, POLICY)
    }

    pub(super) fn with_policy(node_count: u16, policy: &str) -> EngineCluster {
        let mut nodes: Vec<EngineLab> =
            (1..=node_count).map(|node| EngineLab::for_node(node, policy)).collect();
        for lab in &mut nodes {
            lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
        }
        let mut cluster = EngineCluster {
            nodes,
            cursors: vec![vec![1; node_count.into()]; node_count.into()],
            generation: 1,
        };
        let all: Vec<u16> = (1..=node_count).collect();
        (1..=node_count).for_each(|node| cluster.set_view(node, &all));
        cluster
    }

    /// Sets the cluster view of node `node`, in which the nodes in `alive` are alive and in sync.
    pub(super) fn set_view(&mut self, node: u16, alive: &[u16]) {
        let view =
            ClusterLivenessView::new(incarnation_of(node), [], alive.iter().map(|n| incarnation_of(*n)), 100);
        let lab = self.node(node);
        lab.engine.shard_state.set_cluster_view(Arc::new(view));
        lab.engine.release_queued_packets(lab.now);
    }

    /// Gives every node a view in which it is alone.
    pub(super) fn partition(&mut self) {
        for node in 1..=self.nodes.len() as u16 {
            self.set_view(node, &[node]);
            let lab = self.node(node);
            lab.engine.shard_state.set_absent_peer_last_linked_at(Some(lab.now));
        }
    }

    /// Ends a partition in the views of all nodes, without exchanging records.
    pub(super) fn heal(&mut self) {
        let all: Vec<u16> = (1..=self.nodes.len() as u16).collect();
        for node in &all {
            self.set_view(*node, &all);
            self.node(*node).engine.shard_state.set_absent_peer_last_linked_at(None);
        }
    }

    pub(super) fn node(&mut self, node: u16) -> &mut EngineLab {
        &mut self.nodes[usize::from(node) - 1]
    }

    pub(super) fn peer_index(node: u16) -> PeerIndex {
        PeerIndex(node as u8 - 1)
    }

    /// Returns the records that `from` has not yet sent to `to`, and advances the cursor past them.
    pub(super) fn read_records(&mut self, from: u16, to: u16) -> Vec<ReplicationRecord> {
        let now = self.node(from).now;
        let mut cursor = self.cursors[usize::from(from) - 1][usize::from(to) - 1];
        let engine = &self.node(from).engine;
        let mut records = Vec::new();
        while cursor < engine.shard_state.change_log_head() {
            match engine.shard_state.next_change(&mut cursor, now).unwrap() {
                Some(LoggedChange::Session(slot)) => records.push(ReplicationRecord::Session(
                    engine.shard_state.replica_reader().session_record(slot, now).unwrap(),
                )),
                Some(LoggedChange::Deletion(deletion)) => records.push(ReplicationRecord::Deletion(deletion)),
                None => (),
            }
        }
        self.cursors[usize::from(from) - 1][usize::from(to) - 1] = cursor;
        records
    }

    /// Applies a record from node `from` on node `to`.
    pub(super) fn apply(&mut self, from: u16, to: u16, record: &ReplicationRecord) -> ApplyOutcome {
        let generation = self.generation;
        let lab = self.node(to);
        let outcome = match record {
            ReplicationRecord::Session(session) => lab.engine.shard_state.apply_session_record(
                EngineCluster::peer_index(from),
                incarnation_of(from),
                generation,
                session,
                lab.now,
            ),
            ReplicationRecord::Deletion(deletion) => lab.engine.shard_state.apply_deletion(
                EngineCluster::peer_index(from),
                incarnation_of(from),
                deletion,
                lab.now,
            ),
        };
        lab.engine.release_queued_packets(lab.now);
        outcome
    }

    /// Exchanges records among all nodes until none are pending.
    pub(super) fn replicate(&mut self) {
        for _ in 0..100 {
            let mut exchanged = 0;
            for from in 1..=self.nodes.len() as u16 {
                for to in (1..=self.nodes.len() as u16).filter(|to| *to != from) {
                    for record in self.read_records(from, to) {
                        exchanged += 1;
                        self.apply(from, to, &record);
                    }
                }
            }
            if exchanged == 0 {
                return;
            }
        }
        panic!("the nodes never stop talking");
    }

    /// Advances the clock on all nodes. Every 10 ms, it runs the sweep, exchanges records and resolves idle
    /// queries.
    pub(super) fn wait_ms(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            for lab in &mut self.nodes {
                lab.wait_ms(10);
            }
            self.replicate();
            self.resolve_idle_queries();
        }
    }

    /// Delivers every pending idle query to all peers, and then completes it on the owner.
    pub(super) fn resolve_idle_queries(&mut self) {
        for owner in 1..=self.nodes.len() as u16 {
            let mut queries = Vec::new();
            self.node(owner).engine.shard_state.take_idle_queries(usize::MAX, &mut queries);
            if queries.is_empty() {
                continue;
            }
            for to in (1..=self.nodes.len() as u16).filter(|to| *to != owner) {
                let lab = self.node(to);
                queries
                    .iter()
                    .for_each(|(_, query)| lab.engine.shard_state.answer_idle_query(query, lab.now));
            }
            self.replicate();
            let lab = self.node(owner);
            queries.iter().for_each(|(slot, query)| {
                lab.engine.shard_state.complete_idle_query(*slot, query.id, true, lab.now)
            });
        }
        self.replicate();
    }

    /// Returns the number of sessions on each node.
    pub(super) fn session_counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|lab| lab.sessions().len()).collect()
    }

    /// Returns, for each node, the session fields on which all nodes must agree, sorted by session ID.
    pub(super) fn verified_fields(&self) -> Vec<Vec<ReplicaComparisonFields>> {
        let fields_of = |lab: &EngineLab| {
            let mut all = Vec::new();
            for bucket in 0..VERIFY_BUCKETS {
                lab.engine.shard_state.inspector().collect_sessions_in_digest_bucket(
                    bucket,
                    0,
                    u32::MAX,
                    lab.now,
                    &mut all,
                    &mut Vec::new(),
                );
            }
            all.sort_by_key(|f| f.id);
            all
        };
        self.nodes.iter().map(fields_of).collect()
    }
}

/// A replication record: a session update or a deletion.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum ReplicationRecord {
    Session(crate::session::replica::SessionRecord),
    Deletion(crate::session::replica::DeletionRecord),
}
