//! The state of one run.

use super::clocks::Clocks;
use super::connection_checks::ConnectionChecks;
use super::consensus::Consensus;
use super::daemon::Daemon;
use super::edge_checks::EdgeChecks;
use super::faults::Faults;
use super::hosts::Connection;
use super::routes::Routes;
use super::site::{NODES_MAX, Site};
use super::timetable::Timetable;
use crate::sessions::clean_stop::{Disks, Safeguards};
use crate::sessions::counts::Counts;
use crate::sessions::world::SessionWorld;

pub(super) struct ScheduleRun<'a> {
    pub(super) world: &'a mut SessionWorld,
    pub(super) now: i64,
    pub(super) counts: Counts,
    pub(super) site: Site,
    pub(super) disks: Disks,
    pub(super) consensus: Consensus,
    pub(super) clocks: Clocks,
    pub(super) daemons: [Daemon; NODES_MAX],
    pub(super) routes: Routes,
    pub(super) faults: Faults,
    pub(super) connections: Vec<Connection>,
    pub(super) connection_checks: ConnectionChecks,
    pub(super) edge_checks: EdgeChecks,
}

impl<'a> ScheduleRun<'a> {
    pub(super) fn new(world: &'a mut SessionWorld) -> Self {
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

    pub(super) fn random_ms(&mut self, low: u64, high: u64) -> i64 {
        self.world.rng.range(low, high) as i64
    }

    pub(super) fn random_index(&mut self, count: usize) -> usize {
        self.world.rng.range(0, count as u64) as usize
    }
}
