//! A node returns to a cluster whose links need many seconds for the session table. No further fault occurs,
//! so one transfer must make the node ready.

use super::flows::FlowKind;
use super::oracle::SessionViolation;
use super::routing::SimRouting;
use super::world::{SessionSimEvent, SessionWorld};
use strum::VariantArray;

const SESSIONS: u64 = 8_000;
const SESSIONS_PER_STEP: u64 = 100;
/// The size of an established TCP session on the wire, with its supplement.
const SESSION_BYTES: u64 = 170;
/// The time for connecting, for agreeing on the view and for the sweep.
const OVERHEAD_MS: u64 = 3_000;

/// The reason why a node has to catch up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
pub(super) enum Absence {
    Restart,
    Stall,
    /// The stall outlasts the tombstones, so the peers also start a resync without being asked.
    LongStall,
    Partition,
    LongPartition,
}

impl Absence {
    pub(super) const ALL: [Absence; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

impl SessionWorld {
    pub(super) fn simulate_catch_up(&mut self, absence: Absence) -> Result<(), SessionViolation> {
        // After a short partition of a pair, both nodes resume without a resync.
        self.plan.use_large_tables(if absence == Absence::Partition { 3 } else { 2 }, 2 * SESSIONS as u32);
        self.form_cluster()?;
        self.fill_tables()?;
        let node = self.machines.len() - 1;
        let sent_before = self.sessions_resynced_to(node);
        let transfer_ms = self.rng.range(6_000, 16_000);
        self.net.bytes_per_s = Some(SESSIONS * SESSION_BYTES * 1_000 / transfer_ms);
        self.run_absence(node, absence)?;
        self.run_for_ms(transfer_ms + OVERHEAD_MS)?;
        let is_ready = self.is_ready(node);
        // A redundant transfer may also begin after the node is ready.
        self.run_for_ms(OVERHEAD_MS)?;
        let sent = self.sessions_resynced_to(node) - sent_before;
        if !is_ready || sent > SESSIONS * 11 / 10 {
            return Err(SessionViolation::from(format!(
                "{absence:?}: {sent} records for {SESSIONS} sessions, ready after one transfer: {is_ready}; {}",
                self.describe_nodes()
            )));
        }
        self.run_until_converged()
    }

    /// Opens idle connections through all nodes but the last. All other traffic takes the first node.
    fn fill_tables(&mut self) -> Result<(), SessionViolation> {
        self.is_in_long_fault = true;
        self.routing = SimRouting::Single(0);
        for step in 0..(SESSIONS / SESSIONS_PER_STEP) as usize {
            let (first, node) = (self.flows.len(), step % (self.machines.len() - 1));
            (0..SESSIONS_PER_STEP).for_each(|_| self.start_flow(FlowKind::TcpIdle));
            self.flows[first..].iter_mut().for_each(|flow| flow.fixed_node = Some(node));
            self.run_for_ms(20)?;
        }
        self.run_for_ms(7_000)
    }

    fn run_absence(&mut self, node: usize, absence: Absence) -> Result<(), SessionViolation> {
        let is_long = matches!(absence, Absence::LongStall | Absence::LongPartition);
        let absence_ms = if is_long { 33_000 } else { 3_000 };
        match absence {
            Absence::Restart => self.crash(node),
            Absence::Stall | Absence::LongStall => self.pause_node_for(node, absence_ms * 1_000),
            Absence::Partition | Absence::LongPartition => {
                self.cut_off(node, 0..node);
                let heal = SessionSimEvent::HealNetwork(self.latest_fault_id);
                self.time.schedule(self.time.now + absence_ms * 1_000, heal);
            }
        }
        self.run_for_ms(absence_ms)
    }

    /// Returns the number of session records that the other nodes' resyncs have sent to a node.
    fn sessions_resynced_to(&self, node: usize) -> u64 {
        let statuses = self.machines.iter().flat_map(|it| &it.node).flat_map(|it| it.peer_statuses());
        statuses.filter(|it| usize::from(it.peer.0) == node).map(|it| it.sent.resync_sessions).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if either side repeats its request while the transfer progresses. With some other seeds, a node
    // resumes from the change log after a short stall, and needs no resync.
    #[test]
    fn returning_node_receives_each_session_once() {
        for (seed, absence) in [185, 111, 37, 148, 74].into_iter().zip(Absence::ALL) {
            let mut world = SessionWorld::new(seed, false);
            assert_eq!(world.simulate_catch_up(absence).map_err(|it| it.message), Ok(()));
            assert!(world.sessions_resynced_to(world.machines.len() - 1) > SESSIONS / 4, "{absence:?}");
        }
    }
}
