//! Timed rules in a cluster that is in trouble. Edges pass and move, while members are cut off, restart, lose cables,
//! roll policies back and have wrong clocks. Times are milliseconds since the start of the run.
//!
//! The engines, the replication and `AgreedTime` are production code. `daemon` and `clocks` connect them as the daemon
//! does, and `consensus` and `routes` stand in for Raft and the elections. `edge_checks` and `connection_checks` judge
//! the result.

mod clocks;
mod connection_checks;
mod consensus;
mod daemon;
mod edge_checks;
mod faults;
mod hosts;
mod routes;
mod site;
mod timetable;
mod traffic;

use super::clean_stop::{Disks, Safeguards};
use super::counts::Counts;
use super::oracle::SessionViolation;
use super::world::SessionWorld;
use clocks::Clocks;
use connection_checks::ConnectionChecks;
use consensus::Consensus;
use daemon::Daemon;
use edge_checks::EdgeChecks;
use faults::Faults;
use hosts::Connection;
use routes::Routes;
use site::{NODES_MAX, Site};
use timetable::{LAST_EDGE_S, Timetable};

const STEP_MS: i64 = 25;
const CHECK_INTERVAL_MS: i64 = 250;
const FAULTS_END_MS: i64 = LAST_EDGE_S * 1_000 - 5_000;
/// By this time, the repaired cluster must have passed all checks.
const RUN_MAX_MS: i64 = FAULTS_END_MS + 60_000;

pub(super) fn simulate(world: &mut SessionWorld) -> Result<(), SessionViolation> {
    let mut run = ScheduleRun::new(world);
    (0..run.site.members).try_for_each(|member| run.start_member(member))?;
    while run.now < LAST_EDGE_S * 1_000 + 5_000 || !run.has_tested_all_connections() {
        if run.now > RUN_MAX_MS {
            return Err(format!("the cluster does not recover: {}", run.world.describe_nodes()).into());
        }
        run.step()?;
    }
    // The other scenarios must reach their minimum counts without this one.
    run.world.counts = run.counts;
    Ok(())
}

struct ScheduleRun<'a> {
    world: &'a mut SessionWorld,
    now: i64,
    counts: Counts,
    site: Site,
    disks: Disks,
    consensus: Consensus,
    clocks: Clocks,
    daemons: [Daemon; NODES_MAX],
    routes: Routes,
    faults: Faults,
    connections: Vec<Connection>,
    connection_checks: ConnectionChecks,
    edge_checks: EdgeChecks,
}

impl<'a> ScheduleRun<'a> {
    fn new(world: &'a mut SessionWorld) -> Self {
        let site: Site = Site::random(&mut world.rng);
        world.log(None, || format!("schedules on {site:?}"));
        world.plan.nodes = site.nodes;
        let workers: [u16; 4] = world.plan.workers;
        world.prepare_numbered_connections(1_024);
        let plan = &mut world.plan;
        (plan.workers, plan.starts_with_policy, plan.idle_poll_interval_us) = (workers, false, 50_000);
        (plan.heartbeat_interval_ms, plan.max_missed_heartbeats, plan.comparison_interval_ms) =
            (150, 3, 2_000);
        let rng = &mut world.rng;
        ScheduleRun {
            now: 0,
            counts: Counts::default(),
            disks: Disks::new(site.nodes, Safeguards::ALL),
            consensus: Consensus::new(site.members, Timetable::random(rng)),
            clocks: Clocks::random(site.members, rng),
            daemons: Default::default(),
            routes: Routes::random(rng),
            faults: Faults::random(rng),
            connections: Vec::new(),
            connection_checks: ConnectionChecks::default(),
            edge_checks: EdgeChecks::default(),
            site,
            world,
        }
    }

    fn random_ms(&mut self, low: u64, high: u64) -> i64 {
        self.world.rng.range(low, high) as i64
    }

    fn random_index(&mut self, count: usize) -> usize {
        self.world.rng.range(0, count as u64) as usize
    }

    fn step(&mut self) -> Result<(), SessionViolation> {
        self.world.run_for_ms(STEP_MS as u64)?;
        self.now += STEP_MS;
        self.deliver_frames()?;
        self.judge_probes()?;
        self.disks.advance(self.world)?;
        self.repair_due_faults()?;
        if self.now < FAULTS_END_MS {
            self.disturb();
        }
        self.update_site();
        self.run_consensus();
        self.operate(self.now < FAULTS_END_MS);
        self.compare_clocks();
        self.run_daemons()?;
        self.update_routes();
        self.send_traffic(self.now < FAULTS_END_MS);
        if self.now % CHECK_INTERVAL_MS == 0 {
            self.check_connections()?;
        }
        let checks_per_probe: i64 = if self.clocks.has_faulty_member() { 1 } else { 4 };
        if self.now % (checks_per_probe * CHECK_INTERVAL_MS) == 0 {
            self.send_probes();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    /// `make sim` runs many more.
    #[test]
    fn first_seeds_keep_the_promises() {
        for seed in 1..=20 {
            assert_eq!(
                crate::sessions::run_schedules(seed).err().map(|it| it.violation),
                None,
                "seed {seed}"
            );
        }
    }
}
