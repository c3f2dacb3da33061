//! Invariants that judge a repair by what the hosts experience, because the nodes can agree on a wrong result.

use super::flows::FlowKind;
use super::oracle::SessionViolation;
use super::world::SessionWorld;
use tidegate_dataplane::engine::SessionSnapshot;
use tidegate_dataplane::session::State;

impl SessionWorld {
    /// Returns the node's sessions, each with its flow.
    pub(super) fn sessions_by_flow(&self, node_index: usize) -> Vec<(usize, SessionSnapshot)> {
        let with_flow =
            |session: SessionSnapshot| Some((self.flow_of(&session.directions[0].tuple)?, session));
        self.node_sessions(node_index).into_iter().filter_map(with_flow).collect()
    }

    /// Checks that no node has a session that the committed policy denies, or keeps the long timeout for a
    /// connection that both hosts have closed.
    pub(super) fn check_no_stale_sessions(&mut self) -> Result<(), SessionViolation> {
        for node_index in self.running_nodes() {
            for (flow, session) in self.sessions_by_flow(node_index) {
                let kind: FlowKind = self.flows[flow].kind;
                let problem: &str =
                    if kind == FlowKind::UdpSometimesDenied && self.revision_denies[self.revision as usize] {
                        "the committed policy denies"
                    } else if kind.has_long_timeout()
                    && matches!(session.state, State::Established | State::HalfClosed)
                    && self.oracle.closed_flows.contains(&flow)
                    && !self.oracle.closes_lost_in_crash.contains(&flow)
                    // docs/reference/limits.md: the connection began on both sides of a partition.
                    && !self.oracle.was_duplicated_by_partition(session.id)
                    {
                        "both hosts have closed"
                    } else {
                        continue;
                    };
                let message: String = format!(
                    "node {} keeps {} as {:?}, which {problem}",
                    node_index + 1,
                    session.id,
                    session.state
                );
                return Err(SessionViolation { message, flow: Some(flow) });
            }
        }
        self.oracle.replicated_closes.clone_from(&self.oracle.closed_flows);
        Ok(())
    }

    /// Checks that every node has the sessions that had to survive a long fault, and ends their protection.
    pub(super) fn check_protected_sessions_survived(&mut self) -> Result<(), SessionViolation> {
        for node_index in self.running_nodes() {
            let sessions: Vec<SessionSnapshot> = self.node_sessions(node_index);
            for (flow, id) in &self.oracle.protected_sessions {
                if !sessions.iter().any(|session| session.id == *id) {
                    let message: String =
                        format!("node {} has lost {id}, which had to survive", node_index + 1);
                    return Err(SessionViolation { message, flow: Some(*flow) });
                }
            }
        }
        self.counts.connections_protected += std::mem::take(&mut self.oracle.protected_sessions).len() as u64;
        Ok(())
    }

    pub(super) fn repaired_sessions(&self) -> u64 {
        self.machines
            .iter()
            .filter_map(|machine| machine.node.as_ref())
            .map(|node| node.repaired_sessions())
            .sum()
    }

    /// Checks that the timeouts have recovered from aggressive ageing on every node.
    pub(super) fn check_normal_ageing(&self) -> Result<(), SessionViolation> {
        let mut workers =
            self.machines.iter().flat_map(|machine| &machine.node).flat_map(|node| &node.workers);
        match workers.all(|worker| worker.engine.shard_state.replica_reader().accepts_repairs()) {
            true => Ok(()),
            false => Err("a table is still full or ageing aggressively".to_owned().into()),
        }
    }

    /// Returns true if the tables are equal, including the revived sessions that convergence ignores.
    pub(super) fn has_nothing_to_repair(&self) -> bool {
        let tables: Vec<_> =
            self.running_nodes().into_iter().map(|node| self.describe_sessions(node)).collect();
        let mut sessions = self.running_nodes().into_iter().flat_map(|node| self.node_sessions(node));
        sessions.all(|it| {
            it.remaining_ms == Some(0)
                || tables.iter().all(|table| table.get(&it.id) == tables[0].get(&it.id))
        })
    }

    /// Checks that the background comparison is not hiding a bug in normal replication.
    pub(super) fn check_nothing_was_repaired(
        &self,
        count_before: Option<u64>,
    ) -> Result<(), SessionViolation> {
        match count_before.map_or(0, |before| self.repaired_sessions() - before) {
            0 => Ok(()),
            count => Err(format!("a healthy cluster repaired {count} sessions").into()),
        }
    }
}
