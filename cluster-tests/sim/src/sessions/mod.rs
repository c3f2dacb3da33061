//! Deterministic simulation of session replication between several nodes. The seed determines the entire run.
//!
//! The engines, the replication shards and the coordinator, which decides which nodes are alive and in sync,
//! are production code. Their environment is simulated: time, hosts whose traffic a changing routing sends
//! through the nodes, the sync network, crashes, pauses, route withdrawals and operator actions.

mod catch_up;
mod check;
mod clean_stop;
mod counts;
mod faults;
mod flows;
mod frame;
mod idle_table;
mod long_faults;
mod messaging;
mod net;
mod node;
mod numbered_connections;
mod oracle;
mod peer_links;
mod periodic_checks;
mod plan;
mod policies;
mod pressure;
mod repair_checks;
mod restart;
mod restart_hosts;
mod route_faults;
mod routing;
mod schedules;
mod tcp_endpoint;
mod traffic;
mod uplink_checks;
mod uplink_oracle;
mod uplinks;
mod world;

pub use counts::Counts;

use super::net::Impairments;
use super::{CoverageCounters, FailedSeed, SeedRun, catch_panic};
use catch_up::Absence;
use oracle::SessionViolation;
use world::{SessionSimEvent, SessionWorld, SimMachine};

/// The virtual time within which the nodes must converge after all faults are repaired, in microseconds.
const RECOVERY_TIMEOUT_US: u64 = 30_000_000;
/// The length of the calm (fault-free) phase that follows convergence, in microseconds.
const CALM_PHASE_US: u64 = 5_000_000;
/// How long the hosts stop sending before the tables are compared, in microseconds. Less than a fifth of the
/// shortest timeout.
const TRAFFIC_PAUSE_US: u64 = 300_000;
/// One in this many seeds simulates a long resync instead of random faults.
const SEEDS_PER_CATCH_UP: u64 = 37;
/// One in this many also restarts a whole cluster.
const SEEDS_PER_RESTART: u64 = 9;
/// One in this many also fills a cluster's tables with idle connections.
const SEEDS_PER_IDLE_TABLE: u64 = 19;

/// Runs the simulation for one seed.
///
/// # Errors
/// Returns the violated invariant. A panic in the product counts as a violation.
pub fn run(seed: u64) -> Result<SeedRun<Counts>, FailedSeed> {
    run_with_log(seed, false).0
}

/// Runs the simulation for one seed. If `log_events` is set, also returns the event log, limited to
/// global events and those of the flow that failed.
pub fn run_with_log(seed: u64, log_events: bool) -> (Result<SeedRun<Counts>, FailedSeed>, Vec<String>) {
    let (first, log) = run_scenario(seed, log_events, |world| simulate_replication(world, seed, log_events));
    let Ok(mut run) = first else { return (first, log) };
    match run_schedules_with_log(seed, log_events) {
        (Ok(second), _) => {
            run.counts.add(&second.counts);
            run.trace_hash ^= second.trace_hash;
            (Ok(run), log)
        }
        failure => failure,
    }
}

/// Runs only the scenario with schedules, which [`run`] includes.
///
/// # Errors
/// Returns the broken promise.
pub fn run_schedules(seed: u64) -> Result<SeedRun<Counts>, FailedSeed> {
    run_schedules_with_log(seed, false).0
}

/// Like [`run_with_log`], for the scenario of [`run_schedules`].
pub fn run_schedules_with_log(
    seed: u64,
    log_events: bool,
) -> (Result<SeedRun<Counts>, FailedSeed>, Vec<String>) {
    run_scenario(seed, log_events, schedules::simulate)
}

fn simulate_replication(
    world: &mut SessionWorld,
    seed: u64,
    log_events: bool,
) -> Result<(), SessionViolation> {
    match seed % SEEDS_PER_CATCH_UP {
        0 => return world.simulate_catch_up(Absence::ALL[seed as usize % Absence::ALL.len()]),
        _ => world.simulate()?,
    }
    let scenario: fn(&mut SessionWorld) -> Result<(), SessionViolation> = match seed {
        _ if seed.is_multiple_of(SEEDS_PER_RESTART) => |it| it.simulate_restart(clean_stop::Safeguards::ALL),
        _ if seed.is_multiple_of(SEEDS_PER_IDLE_TABLE) => SessionWorld::simulate_idle_table,
        _ => return Ok(()),
    };
    let first = std::mem::replace(world, SessionWorld::new(seed, log_events));
    (world.counts, world.time.trace_hash) = (first.counts, first.time.trace_hash);
    scenario(world)
}

fn run_scenario(
    seed: u64,
    log_events: bool,
    scenario: impl FnOnce(&mut SessionWorld) -> Result<(), SessionViolation>,
) -> (Result<SeedRun<Counts>, FailedSeed>, Vec<String>) {
    let mut world = SessionWorld::new(seed, log_events);
    let violation = catch_panic(|| scenario(&mut world)).err();
    let failed_flow = violation.as_ref().and_then(|f| f.flow);
    let event_log = world.event_log.take().unwrap_or_default();
    let is_relevant = |flow: Option<usize>| flow.is_none() || flow == failed_flow;
    let lines = event_log.into_iter().filter(|(_, flow, _)| is_relevant(*flow));
    let lines =
        lines.map(|(at, _, message)| format!("{:>10.3} ms  {message}", at as f64 / 1_000.0)).collect();
    let result = match violation {
        None => Ok(SeedRun { counts: world.counts, trace_hash: world.time.trace_hash }),
        Some(violation) => {
            let flow = violation.flow.map_or(String::new(), |f| format!("flow {f}: "));
            let description = format!("at {} ms: {flow}{}", world.time.now / 1_000, violation.message);
            Err(FailedSeed { seed, violation: description })
        }
    };
    (result, lines)
}

impl SessionWorld {
    fn simulate(&mut self) -> Result<(), SessionViolation> {
        let plan = self.plan;
        self.log(None, || format!("{plan:?}"));
        self.form_cluster()?;
        if let Some(fault) = self.plan.long_fault {
            self.run_long_fault(fault)?;
        }
        for round in 0..self.plan.fault_rounds {
            self.log(None, || format!("faults, round {}", round + 1));
            self.in_fault_phase = true;
            self.net.paths.impairments = self.plan.impairments;
            self.time.schedule(self.time.now, SessionSimEvent::InjectFault);
            if self.plan.uplinks.is_some() {
                self.time.schedule(self.time.now, SessionSimEvent::ChangeRoute);
            }
            self.run_until(self.time.now + self.plan.fault_phase_us)?;
            self.repair_all()?;
            self.run_until_converged()?;
            if round == 0 && self.plan.closes_during_partition {
                self.close_connections_during_partition()?;
            }
            self.run_calm_phase()?;
        }
        if let Some(uplinks) = self.plan.uplinks {
            self.run_route_outage_phase(uplinks.layout)?;
        }
        if self.plan.has_pressure_phase {
            self.run_pressure_phase()?;
        }
        self.expire_all_sessions()?;
        self.counts.sessions_repaired = self.repaired_sessions();
        self.counts.virtual_seconds = self.time.now / 1_000_000;
        Ok(())
    }

    /// Starts the nodes one by one under traffic, and waits until they converge.
    fn form_cluster(&mut self) -> Result<(), SessionViolation> {
        let new_machine = |n: usize| SimMachine { node_id: n as u16 + 1, incarnation: 0, node: None };
        self.machines = (0..self.plan.nodes).map(new_machine).collect();
        self.is_starting_flows = true;
        self.start_node(0)?;
        self.time.schedule(self.time.now + 50_000, SessionSimEvent::StartFlow);
        for node_index in 1..self.machines.len() {
            let pause = self.rng.range(10_000, 1_500_000);
            self.run_until(self.time.now + pause)?;
            self.start_node(node_index)?;
        }
        self.time.schedule(self.time.now, SessionSimEvent::Reroute);
        self.run_until_converged()
    }

    /// Closes connections during a partition with no other faults, and compares the nodes as soon as the
    /// partition heals.
    fn close_connections_during_partition(&mut self) -> Result<(), SessionViolation> {
        self.run_until(self.time.now + 2_000_000)?;
        let node_index = self.rng.range(0, self.machines.len() as u64) as usize;
        self.partition(node_index);
        self.close_connections_via(node_index);
        self.run_until(self.time.now + 5_000_000)?;
        self.repair_all()?;
        self.run_until_converged()
    }

    /// Ends the fault phase: heals the network, resumes or restarts all nodes, and restores the routes and
    /// normal ageing.
    fn repair_all(&mut self) -> Result<(), SessionViolation> {
        self.log(None, || "everything is repaired".to_owned());
        self.in_fault_phase = false;
        self.latest_fault_id += 1;
        self.heal_network(self.latest_fault_id);
        self.net.paths.impairments = Impairments::HEALTHY;
        self.restore_route();
        for node_index in 0..self.machines.len() {
            self.resume_node(node_index);
            self.start_node(node_index)?;
            self.set_aggressive_ageing(node_index, false);
        }
        Ok(())
    }

    /// Runs until all nodes are ready and their session tables match during a pause in traffic. Fails after
    /// `RECOVERY_TIMEOUT_US`.
    fn run_until_converged(&mut self) -> Result<(), SessionViolation> {
        let deadline = self.time.now + RECOVERY_TIMEOUT_US;
        self.oracle.still_established.clear();
        loop {
            self.run_until(self.time.now + 600_000)?;
            self.traffic_paused_until = self.time.now + TRAFFIC_PAUSE_US;
            self.run_until(self.traffic_paused_until - 1)?;
            let has_old_policy =
                |p: &usize| self.machines[*p].node.as_ref().is_some_and(|n| n.revision < self.revision);
            if (0..self.machines.len()).any(|p| has_old_policy(&p)) && self.time.now < deadline {
                continue;
            }
            if (0..self.machines.len()).all(|p| self.is_ready(p)) {
                self.check_closed_connections()?;
            }
            let result = match (0..self.machines.len()).find(|p| !self.is_ready(*p)) {
                Some(node_index) => Err(SessionViolation::from(format!(
                    "node {} is not in sync: {}",
                    node_index + 1,
                    self.describe_nodes()
                ))),
                None => self
                    .check_tables_match()
                    .and_then(|()| self.check_no_stale_sessions())
                    .and_then(|()| self.check_normal_ageing()),
            };
            match result {
                Ok(()) => return Ok(()),
                Err(violation) if self.time.now >= deadline => {
                    let message =
                        format!("no agreement after everything was repaired: {}", violation.message);
                    return Err(SessionViolation { message, ..violation });
                }
                Err(_) => {}
            }
        }
    }

    /// Runs a calm phase, in which no faults occur but the routing still changes. No live session may be
    /// disrupted.
    fn run_calm_phase(&mut self) -> Result<(), SessionViolation> {
        self.log(None, || "calm".to_owned());
        self.record_replicated_flows();
        self.choose_routing();
        self.calm_since = Some(self.time.now);
        let repaired_before: Option<u64> = self.has_nothing_to_repair().then(|| self.repaired_sessions());
        self.run_until(self.time.now + CALM_PHASE_US)?;
        self.traffic_paused_until = self.time.now + TRAFFIC_PAUSE_US;
        self.run_until(self.traffic_paused_until - 1)?;
        let result =
            self.check_tables_match().and_then(|()| self.check_nothing_was_repaired(repaired_before));
        self.calm_since = None;
        result.map_err(|f| SessionViolation { message: format!("after a calm: {}", f.message), ..f })
    }

    /// Stops all traffic and checks that every session expires on every node, or can be cleared.
    fn expire_all_sessions(&mut self) -> Result<(), SessionViolation> {
        self.log(None, || "all hosts fall silent".to_owned());
        self.is_starting_flows = false;
        for flow in &mut self.flows {
            flow.abandon();
        }
        self.run_until(self.time.now + flows::MAX_IDLE_TIMEOUT_US + self.max_expiry_delay_us() + 2_000_000)?;
        self.check_no_stale_sessions()?;
        for kind in flows::FlowKind::ALL.into_iter().filter(|kind| kind.has_long_timeout()) {
            self.clear_sessions(kind, None)?;
        }
        self.run_until(self.time.now + 500_000)?;
        for node_index in 0..self.machines.len() {
            if let Some(session) = self.node_sessions(node_index).first() {
                let flow = self.flow_of(&session.directions[0].tuple);
                let message = format!(
                    "node {} still holds {}, idle for {} ms",
                    node_index + 1,
                    session.id,
                    session.idle_ms
                );
                return Err(SessionViolation { message, flow });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn same_seed_gives_same_run() {
        crate::tests::assert_deterministic(super::run);
    }
}
