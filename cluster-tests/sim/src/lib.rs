//! Deterministic simulation of entire clusters, with a virtual network, virtual clocks and virtual disks. A
//! seed determines everything that happens, so every run is reproducible.
//!
//! [`run`] simulates one seed of a Raft cluster. It runs production code: `tidegate_sync::raft`,
//! `ClusterState`, and the redb store of `tidegate_sync_net` on a disk that loses or tears unsynced writes.
//! Time, messages, power failures and operators are simulated.
//!
//! The [`sessions`], [`groups`] and [`ageing`] modules simulate session replication, redundancy groups and
//! aggressive ageing. [`run_all`] runs a range of seeds in parallel and sums their coverage counters.
#![forbid(unsafe_code)]

pub mod ageing;
mod check;
mod clients;
mod counts;
mod disk;
mod faults;
pub mod groups;
mod net;
mod node;
mod requests;
mod rng;
pub mod sessions;
mod tally;
mod time;
mod world;

pub use counts::Counts;
pub use tally::SimTally;

use check::BrokenRule;
use net::SimWeather;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_sync::format::Format;
use world::{RaftSimEvent, RaftWorld};

/// The virtual time within which a repaired cluster must converge, in microseconds.
const RECOVERY: u64 = 60_000_000;

/// A seed whose run violated an invariant.
#[derive(Clone, Debug)]
pub struct FailedSeed {
    pub seed: u64,
    /// The description of the violation.
    pub finding: String,
}

/// The result of a successful run of one seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SeedRun<C = Counts> {
    /// The coverage counters.
    pub counts: C,
    /// A fingerprint of the run, identical in every run of the same seed.
    pub trace: u64,
}

/// Runs the Raft simulation for one seed.
///
/// # Errors
/// Returns the violated invariant, or the message of a panic in production code.
pub fn run(seed: u64) -> Result<SeedRun, FailedSeed> {
    caught(|| simulate(seed)).map_err(|finding| FailedSeed { seed, finding })
}

/// Runs `simulate` and converts a panic into an error.
fn caught<T, E: From<String>>(simulate: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    catch_unwind(AssertUnwindSafe(simulate)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Err(format!("panic: {}", text.unwrap_or_default()).into())
    })
}

/// Runs `seeds` seeds, starting at `first`, on `threads` threads. Returns the summed counters and the
/// failures, sorted by seed.
///
/// Calls `progress` with the number of completed seeds after each one. Stops after the first failure if
/// `first_only` is set.
pub fn run_all<C: SimTally>(
    run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
    (first, seeds): (u64, u64),
    threads: usize,
    first_only: bool,
    progress: &(dyn Fn(u64) + Sync),
) -> (C, Vec<FailedSeed>) {
    let (next, done) = (AtomicU64::new(first), AtomicU64::new(0));
    let results = Mutex::new((C::default(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        break;
                    }
                    let result = run(seed);
                    let mut results = results.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    match result {
                        Ok(run) => results.0.add(&run.counts),
                        Err(failure) => results.1.push(failure),
                    }
                    if first_only && !results.1.is_empty() {
                        break;
                    }
                    drop(results);
                    progress(done.fetch_add(1, Ordering::Relaxed) + 1);
                }
            });
        }
    });
    let (counts, mut failures) = results.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    failures.sort_by_key(|f| f.seed);
    (counts, failures)
}

fn simulate(seed: u64) -> Result<SeedRun, BrokenRule> {
    let mut world = RaftWorld::new(seed)?;
    world.form()?;
    world.net.weather = world.plan.weather;
    world.troubled = true;
    world.time.at(world.time.now, RaftSimEvent::Wish);
    world.time.at(world.time.now, RaftSimEvent::Fault);
    world.run_until(world.time.now + world.plan.until)?;
    world.settle()?;
    world.counts.virtual_seconds = world.time.now / 1_000_000;
    Ok(SeedRun { counts: world.counts, trace: world.time.trace })
}

impl RaftWorld {
    /// Joins the initial members, without faults.
    fn form(&mut self) -> Result<(), BrokenRule> {
        self.run_until(3_000_000)?;
        for _ in 1..self.plan.members {
            self.join()?;
            self.run_until(self.time.now + 1_500_000)?;
        }
        match self.agreed() {
            Ok(()) => Ok(()),
            Err(why) => Err(format!("the cluster did not form: {why}")),
        }
    }

    /// Repairs all faults, and checks that the cluster converges and can commit one more policy.
    fn settle(&mut self) -> Result<(), BrokenRule> {
        self.troubled = false;
        self.net.heal();
        self.net.weather = SimWeather::FAIR;
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.start(id)?;
        }
        self.until_agreed()?;
        let before = self.counts.policies;
        let mut end = self.time.now + RECOVERY;
        while self.counts.policies == before && self.time.now < end {
            self.last_wish()?;
            self.run_until(self.time.now + 1_000_000)?;
        }
        end = self.time.now;
        if self.counts.policies == before {
            return Err(format!("nothing is agreed on {} s after everything was repaired", end / 1_000_000));
        }
        self.until_agreed()?;
        for id in self.running() {
            let Some(state) = self.nodes.get(&id).and_then(node::RaftSimNode::state) else { continue };
            if state.members.contains_key(&id) {
                self.check.digest(id, state, &mut self.counts)?;
            }
        }
        let leader = self.leader().and_then(|id| self.nodes.get(&id)).and_then(node::RaftSimNode::state);
        let leader = leader.ok_or("nobody leads at the end")?;
        if leader.format != Format::NEWEST {
            return Err(format!(
                "all members speak format {}, and the cluster is at {}",
                Format::NEWEST,
                leader.format
            ));
        }
        self.check.end(leader, self.time.now, &mut self.counts)
    }

    fn until_agreed(&mut self) -> Result<(), BrokenRule> {
        let end = self.time.now + RECOVERY;
        loop {
            self.run_until(self.time.now + 500_000)?;
            match self.agreed() {
                Ok(()) => return Ok(()),
                Err(why) if self.time.now >= end => {
                    let all = self.picture();
                    return Err(format!("no agreement after everything was repaired: {why}; {all}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns a short summary of each node's Raft status, for error messages.
    fn picture(&self) -> String {
        let node = |n: &node::RaftSimNode| match &n.replica {
            None => format!("{} is down", n.id),
            Some(r) => {
                let s = r.status();
                let (role, state) = (s.role.name(), r.state());
                let member = state.is_some_and(|s| s.members.contains_key(&n.id));
                format!(
                    "{} {role} term {} commit {} last {} voters {:?} joint {} member {member}",
                    n.id, s.term, s.commit, s.last, s.voters, s.joint
                )
            }
        };
        self.nodes.values().map(node).collect::<Vec<_>>().join("; ")
    }

    /// Checks that no request is pending, the intended members vote, and every member is running and has
    /// caught up with the leader.
    fn agreed(&self) -> Result<(), String> {
        let leader = self.leader().ok_or("nobody leads")?;
        let state =
            self.nodes.get(&leader).and_then(node::RaftSimNode::state).ok_or("a leader without a state")?;
        if self.joining() || !self.clients.ops.is_empty() {
            return Err(format!("{} requests are not answered", self.clients.ops.len()));
        }
        if state.voters() != state.voters_wanted() {
            return Err(format!("{:?} vote instead of {:?}", state.voters(), state.voters_wanted()));
        }
        for id in state.members.keys() {
            let Some(theirs) = self.nodes.get(id).and_then(node::RaftSimNode::state) else {
                return Err(format!("node {id} holds nothing"));
            };
            if theirs.applied != state.applied {
                return Err(format!("node {id} is at {}, the leader at {}", theirs.applied, state.applied));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that runs are reproducible. Catches ordering that does not follow from the seed, such as hash
    /// map iteration or a thread-local generator.
    pub(super) fn assert_the_same_each_time<C: PartialEq + std::fmt::Debug>(
        run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
    ) {
        for seed in [1, 2] {
            let [one, two] = [(); 2].map(|()| run(seed).map_err(|f| f.finding));
            assert_eq!(one, two, "seed {seed}");
        }
    }

    #[test]
    fn a_seed_is_the_same_each_time() {
        assert_the_same_each_time(run);
    }
}
