//! Computes the table pressure: the cluster-wide facts that the engines need to protect their session tables.

use super::AgeingManager;
use crate::core::NodeCore;
use crate::redundancy::ElectionSnapshot;
use std::sync::Arc;
use tidegate_api::ForwardingFitness;
use tidegate_dataplane::engine::TablePressure;
use tidegate_health::report::ReadinessComparison;
use tidegate_rules::SessionLimitSettings;
use tidegate_sync::ageing::occupancy::TableUsage;
use tidegate_sync::cluster::{ClusterState, Role};
use tidegate_sync::groups::penalty;

pub(super) fn table_pressure(
    ageing: &AgeingManager,
    aggressive_ageing: bool,
    has_reached_low_watermark: bool,
) -> TablePressure {
    let core: &NodeCore = &ageing.core;
    let cluster_state: Option<Arc<ClusterState>> =
        core.membership.cluster().map(|cluster| cluster.subscribe_state().borrow().clone());
    let is_clustered: bool = cluster_state
        .as_ref()
        .is_some_and(|state| state.members.values().filter(|member| member.role == Role::Node).count() > 1);
    let limits: SessionLimitSettings =
        core.policy.active_policy().map(|active| *active.policy.limits()).unwrap_or_default();
    let election: Arc<ElectionSnapshot> = ageing.redundancy.watch_election().borrow().clone();
    let readiness: Arc<ReadinessComparison> = ageing.redundancy.readiness_comparison();
    let mut peer_tables: Vec<TableUsage> = ageing.replication.in_sync_peer_table_usages();
    peer_tables.retain(|table| !is_peer_drained(table.node, &election, &readiness));
    TablePressure {
        aggressive_ageing,
        has_reached_low_watermark,
        is_clustered,
        fullest_peer_free_slots: fullest_peer_free_slots(
            &peer_tables,
            limits.effective_reserve_percent(is_clustered),
        ),
    }
}

/// Returns true if the peer advertises that it is drained. A cluster without redundancy groups has no
/// advertisements, so the peer's readiness report counts too.
fn is_peer_drained(peer: u16, election: &ElectionSnapshot, readiness: &ReadinessComparison) -> bool {
    let mut adverts =
        election.adverts_by_node.iter().filter(|(node, _)| *node == peer).flat_map(|(_, adverts)| adverts);
    adverts.any(|advert| advert.health_penalty == penalty::DRAINED)
        || readiness.readiness_by_node.get(&peer).is_some_and(|it| it.fitness == ForwardingFitness::Drained)
}

/// Returns the smallest number of free unreserved slots among the tables that are at least half full. Ignores
/// tables that have no such slot left, because refusing sessions here would not help them.
fn fullest_peer_free_slots(peer_tables: &[TableUsage], reserve_percent: u32) -> Option<u32> {
    let free_unreserved_slots = |table: &TableUsage| {
        let reserved_slots: u64 = table.capacity * u64::from(reserve_percent) / 100;
        table.capacity.saturating_sub(reserved_slots + table.used_slots)
    };
    peer_tables
        .iter()
        .filter(|table| table.used_slots * 2 >= table.capacity)
        .map(free_unreserved_slots)
        .filter(|free_slots| *free_slots > 0)
        .min()
        .map(|free_slots| u32::try_from(free_slots).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::NodeReadiness;
    use tidegate_rules::GroupId;
    use tidegate_sync::groups::GroupAdvert;

    fn table(used_slots: u64, capacity: u64) -> TableUsage {
        TableUsage { node: 2, owned_sessions: 0, used_slots, capacity }
    }

    #[test]
    fn peer_counts_from_half_full_until_full() {
        // Fails if a full peer is reported with 0 free slots, which would stop the whole cluster.
        let free_slots = |used_slots| fullest_peer_free_slots(&[table(used_slots, 1_000)], 2);
        assert_eq!([499, 500, 979, 980, 1_000].map(free_slots), [None, Some(480), Some(1), None, None]);
        assert_eq!(fullest_peer_free_slots(&[table(999, 1_000)], 0), Some(1));
        assert_eq!(fullest_peer_free_slots(&[table(0, 0)], 2), None, "the peer has just started");
    }

    #[test]
    fn peer_with_fewest_free_slots_decides() {
        let tables = [table(600, 1_000), table(500, 500), table(600, 700), table(10, 50)];
        assert_eq!(fullest_peer_free_slots(&tables, 0), Some(100));
        assert_eq!(fullest_peer_free_slots(&[], 0), None);
    }

    #[test]
    fn drain_is_detected_with_and_without_groups() {
        let adverts = |health_penalty| {
            let winning_claim = Default::default();
            vec![GroupAdvert {
                group_id: GroupId(1),
                winning_claim,
                priority: 100,
                health_penalty,
                sharing: Default::default(),
            }]
        };
        let mut election = ElectionSnapshot::default();
        election.adverts_by_node.extend([(2, adverts(0)), (3, adverts(penalty::DRAINED))]);
        let drained = NodeReadiness { fitness: ForwardingFitness::Drained, ..NodeReadiness::default() };
        let readiness = ReadinessComparison {
            readiness_by_node: [(2, NodeReadiness::default()), (4, drained)].into(),
            ..ReadinessComparison::default()
        };
        assert_eq!([2, 3, 4].map(|peer| is_peer_drained(peer, &election, &readiness)), [false, true, true]);
    }
}
