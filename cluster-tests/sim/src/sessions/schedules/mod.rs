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
mod run;
mod site;
mod timetable;
mod traffic;

use super::oracle::SessionViolation;
use super::world::SessionWorld;
use run::ScheduleRun;
use timetable::LAST_EDGE_S;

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

impl ScheduleRun<'_> {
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
