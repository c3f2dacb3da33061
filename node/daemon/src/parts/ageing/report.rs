//! Builds the session table occupancy report.

use super::Ageing;
use super::history::STEP_MS;
use tidegate_api::{ClusterOccupancy, NodeOccupancy, TotalOccupancy, UnansweredNode};
use tidegate_sync::ageing::occupancy::{Occupancy, TableUse};

impl Ageing {
    /// Returns the data for `cluster occupancy`. Sends no requests, because workers publish their figures and
    /// peers include theirs in every heartbeat.
    pub(crate) fn occupancy(&self) -> ClusterOccupancy {
        let tables = self.tables();
        let marks = super::stance::watermarks(&self.core);
        let history = self.history();
        let mut members = self.core.nodes_with_sessions();
        members.sort_unstable();
        let (mut nodes, mut unanswered_nodes) = (Vec::new(), Vec::new());
        for (node_id, name) in members {
            let of = |tables: &[TableUse]| tables.iter().find(|t| t.node == node_id).copied();
            match of(&tables) {
                Some(table) => nodes.push(NodeOccupancy {
                    node: name,
                    node_id,
                    owned: table.owned,
                    used: table.used,
                    capacity: table.capacity,
                    occupancy_percent: table.percent(),
                    growth_per_s: history.growth(|then| of(then).map(|t| t.used)),
                }),
                None => {
                    unanswered_nodes.push(UnansweredNode { node: name, node_id, why: self.silence(node_id) })
                }
            }
        }
        let all = Occupancy::of(&tables);
        ClusterOccupancy {
            nodes,
            cluster: TotalOccupancy {
                sessions: all.sessions,
                capacity: all.capacity,
                occupancy_percent: all.percent(),
                growth_per_s: history.growth(|then| Some(Occupancy::of(then).sessions)),
            },
            high_watermark: marks.high,
            low_watermark: marks.low,
            ageing: self.show(),
            history_percent: history.percents(),
            history_step_s: (STEP_MS / 1_000) as u32,
            unanswered_nodes,
        }
    }

    /// Explains why no table figures are available for a member.
    fn silence(&self, member: u16) -> String {
        let is_alive = self.replication.view().is_some_and(|v| v.alive().iter().any(|b| b.node == member));
        let why = if is_alive { "the node is up, but sent no data" } else { "the node is down" };
        why.to_owned()
    }
}
