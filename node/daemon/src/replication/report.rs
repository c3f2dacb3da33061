//! Builds the replication status for operators.

use super::witness::GroupRoles;
use super::{NodeReplicationState, lock};
use crate::core::NodeCore;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidegate_api::{GroupSummary, SyncPeer, SyncStatus, ViewNode};
use tidegate_dataplane::session::owner::ClusterLivenessView;
use tidegate_health::condition::Condition;
use tidegate_health::replication::{DIVERGENCE_ROUNDS, LinkProgress};
use tidegate_sync::replication::coordinator::{CoordinatorPeerStatus, CoordinatorStatus};
use tidegate_sync::replication::{PeerReplicationStatus, RejectReason, ResyncReason, ShardStatus};
use tidegate_workers::metrics::MetricsSnapshot;

fn node_name(names: &BTreeMap<u16, String>, node: u16) -> String {
    names.get(&node).cloned().unwrap_or_else(|| node.to_string())
}

/// Sums the counters by name.
fn sum_by_name(counts: impl Iterator<Item = (&'static str, u64)>) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    counts.for_each(|(name, count)| *sums.entry(name.to_owned()).or_default() += count);
    sums
}

fn nodes_in_cluster_view(view: &Arc<ClusterLivenessView>, names: &BTreeMap<u16, String>) -> Vec<ViewNode> {
    let alive = view.alive_nodes().iter();
    let node = alive.map(|b| ViewNode {
        node_id: b.node,
        node: node_name(names, b.node),
        incarnation: b.incarnation,
        alive: true,
        in_sync: view.in_sync_nodes().contains(b),
    });
    node.collect()
}

impl NodeReplicationState {
    /// Returns the data for `sync status`, or `None` if the node is not in a cluster or has only just joined.
    pub(crate) fn sync_status(
        &self,
        core: &NodeCore,
        metrics: &MetricsSnapshot,
        failed_links: &BTreeSet<(u16, u16)>,
    ) -> Option<SyncStatus> {
        let coordinator = self.coordinator_status.load_full()?;
        let view = self.cluster_view()?;
        let engines = || metrics.engine_metrics_by_worker().map(|(_, engine)| engine);
        let shards: Vec<&ShardStatus> = engines().filter_map(|e| e.replication_status.as_ref()).collect();
        let names = core.node_names();
        Some(SyncStatus {
            node: core.name(),
            node_id: coordinator.local_incarnation.node,
            incarnation: coordinator.local_incarnation.incarnation,
            in_sync: coordinator.in_sync,
            restoring: coordinator.is_restoring,
            out_of_sync_cause: coordinator.sync_wait_reason.map(|w| w.into_str().to_owned()),
            awaited_peers: coordinator
                .peers_with_incoming_resync_pending
                .iter()
                .map(|n| node_name(&names, *n))
                .collect(),
            is_table_full: coordinator.is_table_full,
            stall_count: coordinator.stall_count,
            workers_with_ageing_suspended: shards.iter().filter(|s| s.ageing_suspended).count() as u16,
            awaiting_idle_query: shards.iter().map(|s| s.pending_idle_queries).sum(),
            packets_awaiting_session: engines()
                .map(|e| u64::from(e.packets_awaiting_session_and_ack.0))
                .sum(),
            packets_awaiting_setup_ack: engines()
                .map(|e| u64::from(e.packets_awaiting_session_and_ack.1))
                .sum(),
            waited_packets_by_outcome: sum_by_name(
                engines().flat_map(|e| e.counters.queued_packets.names_and_values()),
            ),
            failure_detection_ms: view.failure_detection_ms,
            membership_view: nodes_in_cluster_view(&view, &names),
            peers: coordinator
                .peers
                .iter()
                .map(|p| SyncPeer {
                    replication_failed: failed_links.contains(&(core.id(), p.node)),
                    ..self.peer_status(p, &shards, &names)
                })
                .collect(),
            counters: sum_by_name(engines().flat_map(|e| e.counters.replication.names_and_values())),
            unanswered_workers: metrics.stalled_workers.clone(),
        })
    }

    /// Returns the state of the link to a peer, from the workers' last published metrics.
    pub(crate) fn link_progress(&self, node: u16) -> LinkProgress {
        let (workers, peer_index) = (self.workers.published_metrics(), self.peer_index(node));
        let shards = workers.iter().flat_map(|worker| &worker.pipeline_stats.replication_status);
        let mut parts = shards.flat_map(|shard| &shard.peers).filter(|part| Some(part.peer) == peer_index);
        LinkProgress {
            node,
            is_connected: lock(&self.links_by_node).contains_key(&node),
            awaiting_ack_since: parts.clone().filter_map(|part| part.awaiting_ack_since).min(),
            is_resyncing: parts.any(|part| {
                part.outgoing_resync_progress.is_some() || part.incoming_resync_progress.is_some()
            }),
        }
    }

    /// Returns the IDs of the peers that acknowledge any worker's batches too slowly for `balance`.
    pub(super) fn peers_with_slow_acks(&self) -> Vec<u16> {
        let workers = self.workers.published_metrics();
        let shards = workers.iter().flat_map(|worker| &worker.pipeline_stats.replication_status);
        let slow_parts = shards.flat_map(|shard| &shard.peers).filter(|part| part.are_acks_slow);
        slow_parts.filter_map(|part| self.node_for_peer(part.peer)).collect()
    }

    /// Returns false on a standalone node.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.coordinator_status.load().as_ref().is_some_and(|it| it.in_sync)
    }

    /// Returns a condition for each cluster address at which the heartbeats of connected peers stop, or are often lost.
    pub(crate) fn lost_network_conditions(&self, names: &BTreeMap<u16, String>) -> Vec<Condition> {
        let peers = lock(&self.transport).as_ref().map(|it| it.stats().peers).unwrap_or_default();
        let mut peers_by_address: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut lossy = Vec::new();
        for peer in peers.iter().filter(|peer| peer.link_number.is_some()) {
            lossy.extend(peer.lossy_local_addresses.iter().map(|address| Condition::ClusterNetworkLossy {
                address: address.to_string(),
                peer: node_name(names, peer.node),
            }));
            for address in &peer.silent_local_addresses {
                peers_by_address.entry(address.to_string()).or_default().push(node_name(names, peer.node));
            }
        }
        peers_by_address
            .into_iter()
            .map(|(address, peers)| Condition::ClusterNetworkLost { address, peers: peers.join(", ") })
            .chain(lossy)
            .collect()
    }

    /// Returns the reason that the node is not in sync, or `None` if it is in sync or standalone. Does not
    /// query the workers. `names` maps node ids to names.
    pub(crate) fn out_of_sync_reason(&self, names: &BTreeMap<u16, String>) -> Option<String> {
        let Some(c) = self.coordinator_status.load_full() else {
            return self.should_run_coordinator().then(|| "not in sync: replication is starting".to_owned());
        };
        basic_sync_status(&c, names).out_of_sync_reason()
    }

    /// Returns the roles in each redundancy group as a witness sees them. `names` maps node ids to names.
    pub(crate) fn witnessed_groups(&self, names: &BTreeMap<u16, String>) -> Vec<GroupSummary> {
        let witnessed: Vec<GroupRoles> = lock(&self.witnessed_group_roles).clone();
        let summary = |roles: &GroupRoles| GroupSummary {
            sharing: Vec::new(),
            id: roles.group_id.0,
            active_node: roles.active_node_id.map(|node| node_name(names, node)),
            standby_node: roles.standby_node_id.map(|node| node_name(names, node)),
        };
        witnessed.iter().map(summary).collect()
    }

    fn peer_status(
        &self,
        report: &CoordinatorPeerStatus,
        shards: &[&ShardStatus],
        names: &BTreeMap<u16, String>,
    ) -> SyncPeer {
        let mut peer = SyncPeer {
            node_id: report.node,
            node: node_name(names, report.node),
            connected: report.link_number.is_some(),
            alive: report.alive,
            in_sync: report.in_sync,
            incarnation: report.incarnation,
            heartbeat_state: report.heartbeat_state.into_str().to_owned(),
            is_seen_only_indirectly: report.is_only_indirectly_reachable,
            last_heartbeat_age_ms: report.last_heartbeat_age_ms,
            is_table_full: report.is_table_full,
            all_sessions_received: report.resync_complete,
            resync_received_sessions: report.resync_received_sessions,
            owned_sessions: report.advertised_state.map(|it| it.owned_sessions.into()),
            ..SyncPeer::default()
        };
        let peer_index = self.peer_index(report.node);
        let parts = shards.iter().flat_map(|s| &s.peers).filter(|p| Some(p.peer) == peer_index);
        parts.clone().for_each(|part| add_shard_status(&mut peer, part));
        // A shard that has never agreed has `None`, which sorts first.
        let agreed_at = parts.map(|part| part.tables_agreed_at).min().flatten();
        peer.tables_agreed_age_ms = agreed_at.map(|at| self.now().ms_since(at));
        let transport_health = lock(&self.transport).as_ref().map(|e| e.stats());
        if let Some(link_health) =
            transport_health.and_then(|e| e.peers.into_iter().find(|p| p.node == report.node))
        {
            (peer.bytes_sent, peer.bytes_received) = (link_health.bytes_sent, link_health.bytes_received);
            (peer.rtt_us, peer.unreachable_reason) = (link_health.rtt_us, link_health.last_error);
            peer.address = link_health.address.map(|a| a.to_string());
        }
        if let Some(counters) = lock(&self.peer_counters_by_node).get(&report.node) {
            let rejections =
                RejectReason::ALL.iter().zip(counters.rejected_by_reason).filter(|(_, n)| *n > 0);
            rejections.for_each(|(reason, n)| {
                *peer.rejected_records_by_reason.entry(reason.into_str().to_owned()).or_default() += n
            });
        }
        peer
    }
}

fn add_shard_status(sum: &mut SyncPeer, part: &PeerReplicationStatus) {
    sum.unsent_session_updates += part.unsent_change_log_entries;
    sum.pending_bytes += part.pending_bytes;
    sum.repaired_sessions += part.repaired_sessions;
    sum.tables_diverge |= part.rounds_with_repairs >= DIVERGENCE_ROUNDS;
    sum.pending_batches += part.batches_unacked;
    let (s, r) = (&part.sent, &part.received);
    let sent = [
        ("changes", s.changed_sessions),
        ("resync", s.resync_sessions),
        ("ends", s.deletions),
        ("questions", s.idle_queries),
    ];
    let received = [
        ("new", r.replicas_created),
        ("merged", r.sessions_merged),
        ("unchanged", r.records_without_effect),
        ("answered", r.answered_with_newer_state),
        ("ends", r.deletions_applied),
        ("no_room", r.dropped_table_full),
        ("refused", r.rejected_records),
        ("questions", r.idle_queries),
    ];
    sent.into_iter().for_each(|(kind, n)| *sum.records_sent.entry(kind.to_owned()).or_default() += n);
    received.into_iter().for_each(|(kind, n)| *sum.records_received.entry(kind.to_owned()).or_default() += n);
    // Each resync runs on every shard, so take the maximum instead of the sum.
    for (reason, n) in ResyncReason::ALL.iter().zip(part.resync_counts_by_reason) {
        let count = sum.resyncs_by_reason.entry(reason.into_str().to_owned()).or_default();
        *count = (*count).max(n);
    }
    for (reason, n) in &part.rejected_records_by_reason {
        *sum.rejected_records_by_reason.entry((*reason).to_owned()).or_default() += n;
    }
    if let Some((_, _, sessions)) = part.outgoing_resync_progress {
        *sum.resync_sent_sessions.get_or_insert(0) += sessions;
    }
    sum.is_receiving_resync |= part.incoming_resync_progress.is_some();
}

fn basic_sync_status(c: &CoordinatorStatus, names: &BTreeMap<u16, String>) -> SyncStatus {
    SyncStatus {
        in_sync: c.in_sync,
        restoring: c.is_restoring,
        out_of_sync_cause: c.sync_wait_reason.map(|w| w.into_str().to_owned()),
        awaited_peers: c.peers_with_incoming_resync_pending.iter().map(|n| node_name(names, *n)).collect(),
        is_table_full: c.is_table_full,
        ..SyncStatus::default()
    }
}
