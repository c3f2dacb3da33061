//! Builds the session table occupancy report.

use super::AgeingManager;
use super::history::OCCUPANCY_TREND_STEP_MS;
use tidegate_api::{ClusterOccupancy, NodeOccupancy, TotalOccupancy, UnansweredNode};
use tidegate_sync::ageing::occupancy::{SessionTableOccupancy, TableUsage};

impl AgeingManager {
    /// Returns the data for `cluster occupancy`. Sends no requests, because workers publish their figures and
    /// peers include theirs in every heartbeat.
    pub(crate) fn occupancy_report(&self) -> ClusterOccupancy {
        let tables = self.table_usages();
        let watermarks = super::mode::active_watermarks(&self.core);
        let history = self.lock_occupancy_history();
        let mut members = self.core.forwarding_nodes();
        members.sort_unstable();
        let (mut nodes, mut unanswered_nodes) = (Vec::new(), Vec::new());
        for (node_id, name) in members {
            let find_table = |tables: &[TableUsage]| tables.iter().find(|t| t.node == node_id).copied();
            match find_table(&tables) {
                Some(table) => nodes.push(NodeOccupancy {
                    node: name,
                    node_id,
                    owned_sessions: table.owned_sessions,
                    used_slots: table.used_slots,
                    capacity: table.capacity,
                    occupancy_percent: table.percent(),
                    session_growth_per_s: history
                        .growth_per_s(|sample| find_table(sample).map(|t| t.used_slots)),
                }),
                None => unanswered_nodes.push(UnansweredNode {
                    node: name,
                    node_id,
                    reason: self.reason_for_missing_occupancy(node_id),
                }),
            }
        }
        let total = SessionTableOccupancy::from_tables(&tables);
        ClusterOccupancy {
            nodes,
            cluster: TotalOccupancy {
                sessions: total.sessions,
                capacity: total.capacity,
                occupancy_percent: total.percent(),
                session_growth_per_s: history
                    .growth_per_s(|sample| Some(SessionTableOccupancy::from_tables(sample).sessions)),
            },
            high_watermark_percent: watermarks.high_percent,
            low_watermark_percent: watermarks.low_percent,
            ageing: self.status(),
            history_percent: history.peak_percent_per_step(),
            history_step_s: (OCCUPANCY_TREND_STEP_MS / 1_000) as u32,
            unanswered_nodes,
        }
    }

    /// Explains why no table figures are available for a member.
    fn reason_for_missing_occupancy(&self, member: u16) -> String {
        let is_alive =
            self.replication.cluster_view().is_some_and(|v| v.alive_nodes().iter().any(|b| b.node == member));
        let reason = if is_alive { "the node is up, but sent no data" } else { "the node is down" };
        reason.to_owned()
    }
}
