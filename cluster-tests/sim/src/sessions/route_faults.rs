//! Withdraws and restores the route of an uplink, in runs with two uplinks.

use super::oracle::{SessionViolation, TIMING_TOLERANCE_US};
use super::uplink_checks::{GRACE_US, LOSS_DEADLINE_US};
use super::uplinks::{RouteOutage, UplinkLayout};
use super::world::{SessionSimEvent, SessionWorld};

/// The time within which a session's move to another uplink must reach all nodes of a healthy cluster, in
/// microseconds.
const MOVE_REPLICATION_US: u64 = 500_000;

impl SessionWorld {
    /// Withdraws a random uplink's route or restores the absent one, and schedules the next change. Does
    /// nothing outside a fault phase.
    pub(super) fn change_random_route(&mut self) {
        if !self.in_fault_phase {
            return;
        }
        let delay_us: u64 = if self.route_outage.is_some() {
            self.restore_route();
            self.rng.range(200_000, 2_000_000)
        } else {
            let uplink: usize = self.rng.range(0, 2) as usize;
            self.withdraw_route(RouteOutage { uplink, spared_node: None });
            self.rng.range(50_000, GRACE_US + 1_500_000)
        };
        self.time.schedule(self.time.now + delay_us, SessionSimEvent::ChangeRoute);
    }

    fn withdraw_route(&mut self, outage: RouteOutage) {
        self.log(None, || format!("a route is withdrawn: {outage:?}"));
        self.counts.route_withdrawals += 1;
        self.route_outage = Some(outage);
        self.uplink_oracle.record_withdrawal(outage.uplink);
    }

    /// Restores the absent route, if there is one.
    pub(super) fn restore_route(&mut self) {
        if let Some(outage) = self.route_outage.take() {
            self.log(None, || format!("the route of uplink {} returns", outage.uplink));
        }
    }

    /// Gives a node the current routes. Call this before each poll of its workers.
    pub(super) fn update_node_routes(&mut self, node_index: usize) -> Result<(), SessionViolation> {
        let now: u64 = self.time.now;
        let outage: Option<RouteOutage> =
            self.route_outage.filter(|outage| outage.spared_node != Some(node_index));
        let Some(node) = self.unpaused_node(node_index) else { return Ok(()) };
        node.set_withdrawn_uplink(outage.map(|outage| outage.uplink), now)?;
        let has_grace_expired: bool = node.routes_changed_at + GRACE_US < now + TIMING_TOLERANCE_US;
        if let Some(RouteOutage { uplink, spared_node: None }) = outage
            && has_grace_expired
        {
            self.uplink_oracle.flow_count_at_last_loss[uplink] = self.flows.len();
        }
        Ok(())
    }

    /// Withdraws routes while the cluster has no other fault, so that the outcome for every session is known.
    /// Call this only after the nodes have converged.
    pub(super) fn run_route_outage_phase(&mut self, layout: UplinkLayout) -> Result<(), SessionViolation> {
        self.log(None, || "route outages without other faults".to_owned());
        self.uplink_oracle.begin_outage_phase(self.flows.len());
        let uplink: usize = self.rng.range(0, 2) as usize;
        let on_all_nodes: RouteOutage = RouteOutage { uplink, spared_node: None };

        // Each absence is shorter than the grace period, but the two together are longer.
        for _ in 0..2 {
            let duration_us: u64 = self.rng.range(GRACE_US * 6 / 10, GRACE_US * 9 / 10);
            self.run_outage(on_all_nodes, duration_us)?;
            self.restore_route_and_run(MOVE_REPLICATION_US)?;
        }

        // The standbys lose the route, and the active node keeps it.
        if layout == UplinkLayout::ZonePerUplink && self.plan.has_virtual_nat_address {
            let spared_node: Option<usize> = self.routable_nodes().first().copied();
            self.run_outage(RouteOutage { uplink, spared_node }, LOSS_DEADLINE_US)?;
            self.restore_route_and_run(MOVE_REPLICATION_US)?;
        }

        self.run_until(self.time.now + 1_000_000)?;
        self.run_outage(on_all_nodes, LOSS_DEADLINE_US + 1_000_000)?;
        self.check_lost_sessions_ended(uplink)?;
        // Every long-lived flow sends a packet in this time, which shows whether its session has moved back.
        self.restore_route_and_run(3_000_000)?;
        self.uplink_oracle.outage_phase_first_flow = None;
        self.run_until_converged()
    }

    /// Withdraws a route and runs for `duration_us`, which must be at least `MOVE_REPLICATION_US`.
    fn run_outage(&mut self, outage: RouteOutage, duration_us: u64) -> Result<(), SessionViolation> {
        let end: u64 = self.time.now + duration_us;
        self.withdraw_route(outage);
        self.uplink_oracle.moves_are_binding_until = end - MOVE_REPLICATION_US;
        self.run_until(end)
    }

    fn restore_route_and_run(&mut self, duration_us: u64) -> Result<(), SessionViolation> {
        self.restore_route();
        self.run_until(self.time.now + duration_us)
    }
}
