//! Builds the replication status for operators.

use super::witness::GroupRoles;
use super::{Replication, lock};
use crate::parts::core::NodeCore;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_api::{GroupSummary, SyncPeer, SyncStatus, ViewNode};
use tidegate_dataplane::session::owner::ClusterView;
use tidegate_sync::replication::coordinator::{CoordinatorStatus, PeerReport};
use tidegate_sync::replication::detect::HeartbeatState;
use tidegate_sync::replication::{Doubt, PeerStatus, ResyncWhy, ShardStatus};
use tidegate_workers::numbers::Numbers;

fn name(names: &BTreeMap<u16, String>, node: u16) -> String {
    names.get(&node).cloned().unwrap_or_else(|| node.to_string())
}

/// Sums the counters by name.
fn sums(counts: impl Iterator<Item = (&'static str, u64)>) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    counts.for_each(|(name, count)| *sums.entry(name.to_owned()).or_default() += count);
    sums
}

fn view_nodes(view: &Arc<ClusterView>, names: &BTreeMap<u16, String>) -> Vec<ViewNode> {
    let alive = view.alive().iter();
    let node = alive.map(|b| ViewNode {
        node_id: b.node,
        node: name(names, b.node),
        boot: b.boot,
        alive: true,
        in_sync: view.in_sync().contains(b),
    });
    node.collect()
}

impl Replication {
    /// Returns the data for `sync status`, or `None` if the node is not in a cluster or has only just joined.
    pub(crate) fn status(&self, core: &NodeCore, numbers: &Numbers) -> Option<SyncStatus> {
        let coordinator = self.status.load_full()?;
        let view = self.view()?;
        let engines = || numbers.engines().map(|(_, engine)| engine);
        let shards: Vec<&ShardStatus> = engines().filter_map(|e| e.shard.as_ref()).collect();
        let names = core.node_names();
        Some(SyncStatus {
            node: core.name(),
            node_id: coordinator.me.node,
            boot: coordinator.me.boot,
            in_sync: coordinator.in_sync,
            waiting: coordinator.waiting.map(|w| w.name().to_owned()),
            missing: coordinator.missing.iter().map(|n| name(&names, *n)).collect(),
            no_room: coordinator.no_room,
            pauses: coordinator.pauses,
            workers_held: shards.iter().filter(|s| s.held).count() as u16,
            asking: shards.iter().map(|s| s.asking).sum(),
            parked_packets: engines().map(|e| u64::from(e.waiting.0)).sum(),
            held_packets: engines().map(|e| u64::from(e.waiting.1)).sum(),
            waited_packets: sums(engines().flat_map(|e| e.counters.waiting.fields())),
            detection_ms: view.detection_ms,
            view: view_nodes(&view, &names),
            peers: coordinator.peers.iter().map(|p| self.peer(p, &shards, &names)).collect(),
            counters: sums(engines().flat_map(|e| e.counters.replication.fields())),
            unanswered_workers: numbers.silent.clone(),
        })
    }

    /// Returns the reason that the node is not in sync, or `None` if it is in sync or standalone. Does not
    /// query the workers. `names` maps node ids to names.
    pub(crate) fn quick_status(&self, names: &BTreeMap<u16, String>) -> Option<String> {
        let Some(c) = self.status.load_full() else {
            return self.is_wanted().then(|| "not in sync: replication is starting".to_owned());
        };
        brief(&c, names).not_in_sync()
    }

    /// Returns the roles in each redundancy group as a witness sees them. `names` maps node ids to names.
    pub(crate) fn witnessed_groups(&self, names: &BTreeMap<u16, String>) -> Vec<GroupSummary> {
        let witnessed: Vec<GroupRoles> = lock(&self.witnessed).clone();
        let summary = |roles: &GroupRoles| GroupSummary {
            id: roles.group.0,
            active: roles.active.map(|node| name(names, node)),
            standby: roles.standby.map(|node| name(names, node)),
        };
        witnessed.iter().map(summary).collect()
    }

    fn peer(&self, report: &PeerReport, shards: &[&ShardStatus], names: &BTreeMap<u16, String>) -> SyncPeer {
        let mut peer = SyncPeer {
            node_id: report.node,
            node: name(names, report.node),
            connected: report.link.is_some(),
            alive: report.alive,
            in_sync: report.in_sync,
            boot: report.boot,
            heartbeat: state_name(report.state).to_owned(),
            indirect: report.indirect,
            last_heartbeat_age_ms: report.last_heartbeat_age_ms,
            has_no_room: report.is_full,
            caught_up: report.caught_up,
            ..SyncPeer::default()
        };
        let place = lock(&self.places).iter().position(|n| *n == report.node);
        let parts = shards.iter().flat_map(|s| &s.peers);
        parts.filter(|p| Some(usize::from(p.peer.0)) == place).for_each(|part| add(&mut peer, part));
        let exchange = lock(&self.exchange).as_ref().map(|e| e.health());
        if let Some(way) = exchange.and_then(|e| e.peers.into_iter().find(|p| p.node == report.node)) {
            (peer.bytes_sent, peer.bytes_received) = (way.bytes_sent, way.bytes_received);
            (peer.rtt_us, peer.problem) = (way.rtt_us, way.last_error);
            peer.address = way.address.map(|a| a.to_string());
        }
        if let Some(counted) = lock(&self.counted).get(&report.node) {
            let doubts = Doubt::ALL.iter().zip(counted.refused).filter(|(_, n)| *n > 0);
            doubts.for_each(|(doubt, n)| {
                *peer.refused_by_reason.entry(doubt.name().to_owned()).or_default() += n
            });
        }
        peer
    }
}

fn add(sum: &mut SyncPeer, part: &PeerStatus) {
    sum.lag_entries += part.lag_entries;
    sum.pending_bytes += part.pending_bytes;
    sum.pending_batches += part.batches_unacked;
    let (s, r) = (&part.sent, &part.received);
    let sent = [("changes", s.changes), ("resync", s.resync), ("ends", s.ends), ("questions", s.questions)];
    let received = [
        ("new", r.new),
        ("merged", r.merged),
        ("unchanged", r.unchanged),
        ("answered", r.answered),
        ("ends", r.ends),
        ("no_room", r.no_room),
        ("refused", r.refused),
        ("questions", r.questions),
    ];
    sent.into_iter().for_each(|(kind, n)| *sum.records_sent.entry(kind.to_owned()).or_default() += n);
    received.into_iter().for_each(|(kind, n)| *sum.records_received.entry(kind.to_owned()).or_default() += n);
    // Each resync runs on every shard, so take the maximum instead of the sum.
    for (why, n) in ResyncWhy::ALL.iter().zip(part.resyncs) {
        let count = sum.resyncs_by_reason.entry(why.name().to_owned()).or_default();
        *count = (*count).max(n);
    }
    for (reason, n) in &part.refused {
        *sum.refused_by_reason.entry((*reason).to_owned()).or_default() += n;
    }
    if let Some((_, _, sessions)) = part.resync_out {
        *sum.resync_sent_sessions.get_or_insert(0) += sessions;
    }
    sum.resync_coming |= part.resync_in.is_some();
}

fn state_name(state: HeartbeatState) -> &'static str {
    match state {
        HeartbeatState::Unknown => "unknown",
        HeartbeatState::OneWay => "one_way",
        HeartbeatState::Hung => "hung",
        HeartbeatState::Alive => "alive",
        HeartbeatState::Silent => "silent",
    }
}

fn brief(c: &CoordinatorStatus, names: &BTreeMap<u16, String>) -> SyncStatus {
    SyncStatus {
        in_sync: c.in_sync,
        waiting: c.waiting.map(|w| w.name().to_owned()),
        missing: c.missing.iter().map(|n| name(names, *n)).collect(),
        no_room: c.no_room,
        ..SyncStatus::default()
    }
}
