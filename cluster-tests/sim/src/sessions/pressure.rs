//! Fills the tables and the NAT ports with finished flows, and checks what the nodes displace.

use super::flows::{FlowKind, SimFlow};
use super::oracle::{SessionViolation, TIMING_TOLERANCE_US};
use super::routing::SimRouting;
use super::world::SessionWorld;
use tidegate_dataplane::engine::SessionEvent;
use tidegate_dataplane::session::EndReason;

const PRESSURE_STEPS: u32 = 70;
const STEP_US: u64 = 100_000;
/// The queries of 5 s need more NAT ports than a node has, and those of 3 s need fewer.
const QUERIES_PER_STEP: u32 = 12;

impl SessionWorld {
    /// Sends single queries to one server through one node, beside the usual traffic. Call this only after the
    /// nodes have converged.
    pub(super) fn run_pressure_phase(&mut self) -> Result<(), SessionViolation> {
        self.log(None, || "a flood of finished flows".to_owned());
        let node: usize = if self.plan.has_virtual_nat_address {
            0
        } else {
            self.rng.range(0, self.machines.len() as u64) as usize
        };
        self.routing = SimRouting::Single(node);
        self.oracle.pressure_first_flow = Some(self.flows.len());
        for _ in 0..PRESSURE_STEPS {
            for query in 0..QUERIES_PER_STEP {
                let mut flow =
                    SimFlow::new(self.flows.len() as u32, FlowKind::UdpShort, &self.plan, &mut self.rng);
                // The longer flows compete for the same ports, and must be spared.
                flow.become_query(if query == 0 { 3 } else { 1 }, node);
                self.add_flow(flow);
            }
            self.run_until(self.time.now + STEP_US)?;
        }
        self.oracle.pressure_first_flow = None;
        let workers = self.machines.iter().flat_map(|machine| &machine.node).flat_map(|node| &node.workers);
        self.counts.sessions_displaced =
            workers.map(|it| it.engine.shard_state.counters().sessions_displaced).sum();
        self.run_until(self.time.now + FlowKind::UdpShort.policy_timeout_us())?;
        self.run_until_converged()
    }

    /// Checks that a session of the pressure phase ends before its timeout only if its hosts have finished.
    pub(super) fn check_displacement(
        &self,
        index: usize,
        event: &SessionEvent,
        reason: EndReason,
    ) -> Result<(), SessionViolation> {
        let flow: &SimFlow = &self.flows[index];
        let is_early: bool = self.oracle.pressure_first_flow.is_some_and(|first| index >= first)
            && matches!(reason, EndReason::Aged | EndReason::Closed | EndReason::Reset)
            && event.remaining_timeout_ms.is_some_and(|ms| ms * 1_000 > TIMING_TOLERANCE_US);
        let is_running: bool = match flow.kind.is_tcp() {
            true => flow.is_connected(),
            false => {
                event.packets_by_direction.iter().any(|count| *count > 1)
                    || self
                        .oracle
                        .last_forwarded_at(index)
                        .is_some_and(|at| at + 3_000_000 > self.time.now + TIMING_TOLERANCE_US)
            }
        };
        match is_early && is_running {
            true => Err(SessionViolation {
                message: format!("{} of a running flow was displaced", event.id),
                flow: Some(index),
            }),
            false => Ok(()),
        }
    }
}
