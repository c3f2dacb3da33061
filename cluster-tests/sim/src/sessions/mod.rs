//! Deterministic simulation of session replication between several nodes. The seed determines the entire run.
//!
//! The engines, the replication shards and the coordinator, which decides which nodes are alive and in sync,
//! are production code. Their environment is simulated: time, hosts whose traffic a changing routing sends
//! through the nodes, the sync network, crashes, pauses and operator actions.

mod check;
mod counts;
mod exchange;
mod faults;
mod flows;
mod frame;
mod host;
mod hosts;
mod keep;
mod net;
mod node;
mod oracle;
mod plan;
mod policies;
mod replicate;
mod route;
mod world;

pub use counts::Counts;

use super::net::SimWeather;
use super::{FailedSeed, SeedRun, caught};
use oracle::BrokenSessionRule;
use world::{SessionSimEvent, SessionWorld};

/// The virtual time within which the nodes must converge after all faults are repaired, in microseconds.
const RECOVERY: u64 = 20_000_000;
/// The length of the calm (fault-free) phase that follows convergence, in microseconds.
const CALM: u64 = 5_000_000;
/// How long the hosts stop sending before the tables are compared, in microseconds. Less than a fifth of the
/// shortest timeout.
const QUIET: u64 = 300_000;

/// Runs the simulation for one seed.
///
/// # Errors
/// Returns the violated invariant. A panic in the product counts as a violation.
pub fn run(seed: u64) -> Result<SeedRun<Counts>, FailedSeed> {
    run_told(seed, false).0
}

/// Runs the simulation for one seed. If `told` is set, also returns the event log, limited to global events
/// and those of the flow that failed.
pub fn run_told(seed: u64, told: bool) -> (Result<SeedRun<Counts>, FailedSeed>, Vec<String>) {
    let mut world = SessionWorld::new(seed, told);
    let finding = caught(|| world.simulate()).err();
    let about = finding.as_ref().and_then(|f| f.flow);
    let story = world.story.take().unwrap_or_default();
    let of_it = |flow: Option<usize>| flow.is_none() || flow == about;
    let lines = story.into_iter().filter(|(_, flow, _)| of_it(*flow));
    let lines = lines.map(|(at, _, what)| format!("{:>10.3} ms  {what}", at as f64 / 1_000.0)).collect();
    let result = match finding {
        None => Ok(SeedRun { counts: world.counts, trace: world.time.trace }),
        Some(finding) => {
            let flow = finding.flow.map_or(String::new(), |f| format!("flow {f}: "));
            let finding = format!("at {} ms: {flow}{}", world.time.now / 1_000, finding.what);
            Err(FailedSeed { seed, finding })
        }
    };
    (result, lines)
}

impl SessionWorld {
    fn simulate(&mut self) -> Result<(), BrokenSessionRule> {
        let plan = self.plan;
        self.tell(None, || format!("{plan:?}"));
        self.form()?;
        for round in 0..self.plan.rounds {
            self.tell(None, || format!("trouble, round {}", round + 1));
            self.is_troubled = true;
            self.net.ways.weather = self.plan.weather;
            self.time.at(self.time.now, SessionSimEvent::Fault);
            self.run_until(self.time.now + self.plan.trouble)?;
            self.repair()?;
            self.until_agreed()?;
            if round == 0 && self.plan.ends_with_cut {
                self.cut_while_connections_close()?;
            }
            self.calm()?;
        }
        self.drain()?;
        self.counts.virtual_seconds = self.time.now / 1_000_000;
        Ok(())
    }

    /// Starts the nodes one by one under traffic, and waits until they converge.
    fn form(&mut self) -> Result<(), BrokenSessionRule> {
        self.is_busy = true;
        self.start(0)?;
        self.time.at(self.time.now + 50_000, SessionSimEvent::Wish);
        for place in 1..self.places.len() {
            let pause = self.rng.range(10_000, 1_500_000);
            self.run_until(self.time.now + pause)?;
            self.start(place)?;
        }
        self.time.at(self.time.now, SessionSimEvent::Reroute);
        self.until_agreed()
    }

    /// Closes connections during a partition with no other faults, and compares the nodes as soon as the
    /// partition heals.
    fn cut_while_connections_close(&mut self) -> Result<(), BrokenSessionRule> {
        self.run_until(self.time.now + 2_000_000)?;
        let place = self.rng.range(0, self.places.len() as u64) as usize;
        self.cut_off(place);
        self.close_apart(place);
        self.run_until(self.time.now + 5_000_000)?;
        self.repair()?;
        self.until_agreed()
    }

    /// Ends the fault phase: heals the network, resumes or restarts all nodes, and restores normal ageing.
    fn repair(&mut self) -> Result<(), BrokenSessionRule> {
        self.tell(None, || "everything is repaired".to_owned());
        self.is_troubled = false;
        self.troubles += 1;
        self.heal(self.troubles);
        self.net.ways.weather = SimWeather::FAIR;
        for place in 0..self.places.len() {
            self.thaw(place);
            self.start(place)?;
            self.set_ageing(place, false);
        }
        Ok(())
    }

    /// Runs until all nodes are ready and their session tables match during a pause in traffic. Fails after
    /// `RECOVERY`.
    fn until_agreed(&mut self) -> Result<(), BrokenSessionRule> {
        let end = self.time.now + RECOVERY;
        self.oracle.lingering.clear();
        loop {
            self.run_until(self.time.now + 600_000)?;
            self.quiet_until = self.time.now + QUIET;
            self.run_until(self.quiet_until - 1)?;
            let behind =
                |p: &usize| self.places[*p].node.as_ref().is_some_and(|n| n.revision < self.revision);
            if (0..self.places.len()).any(|p| behind(&p)) && self.time.now < end {
                continue;
            }
            if (0..self.places.len()).all(|p| self.is_ready(p)) {
                self.closed_is_closed()?;
            }
            let found = match (0..self.places.len()).find(|p| !self.is_ready(*p)) {
                Some(place) => Err(BrokenSessionRule::from(format!(
                    "node {} is not in sync: {}",
                    place + 1,
                    self.views()
                ))),
                None => self.agreed(),
            };
            match found {
                Ok(()) => return Ok(()),
                Err(finding) if self.time.now >= end => {
                    let what = format!("no agreement after everything was repaired: {}", finding.what);
                    return Err(BrokenSessionRule { what, ..finding });
                }
                Err(_) => {}
            }
        }
    }

    /// Runs a calm phase, in which no faults occur but the routing still changes. No live session may be
    /// disrupted.
    fn calm(&mut self) -> Result<(), BrokenSessionRule> {
        self.tell(None, || "calm".to_owned());
        self.solidify();
        self.reroute_now();
        self.calm_since = Some(self.time.now);
        self.run_until(self.time.now + CALM)?;
        self.quiet_until = self.time.now + QUIET;
        self.run_until(self.quiet_until - 1)?;
        let agreed = self.agreed();
        self.calm_since = None;
        agreed.map_err(|f| BrokenSessionRule { what: format!("after a calm: {}", f.what), ..f })
    }

    /// Stops all traffic and checks that every session expires on every node.
    fn drain(&mut self) -> Result<(), BrokenSessionRule> {
        self.tell(None, || "all hosts fall silent".to_owned());
        self.is_busy = false;
        for flow in &mut self.flows {
            flow.fall_silent();
        }
        self.run_until(self.time.now + flows::LONGEST + self.bound() + 2_000_000)?;
        for place in 0..self.places.len() {
            if let Some(session) = self.sessions_of(place).first() {
                let flow = frame::ends_of(&session.wings[0].tuple);
                let flow = flow.and_then(|ends| self.by_ends.get(&ends).copied());
                let what =
                    format!("node {} still holds {}, idle for {} ms", place + 1, session.id, session.idle_ms);
                return Err(BrokenSessionRule { what, flow });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_seed_is_the_same_each_time() {
        crate::tests::assert_the_same_each_time(super::run);
    }
}
