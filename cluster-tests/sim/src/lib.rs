//! Deterministic simulation of entire clusters, with a virtual network, virtual clocks and virtual disks. A
//! seed determines everything that happens, so every run is reproducible.
//!
//! [`run`] simulates one seed of a Raft cluster. It runs production code: `tidegate_sync::raft`,
//! `ClusterState`, and the redb store of `tidegate_sync_net` on a disk that loses or tears unsynced writes.
//! Time, messages, power failures and operators are simulated.
//!
//! The [`sessions`], [`groups`] and [`ageing`] modules simulate session replication, redundancy groups and
//! aggressive ageing. [`run_seed_range`] runs a range of seeds in parallel and sums their coverage counters.
#![forbid(unsafe_code)]

pub mod ageing;
mod check;
mod clients;
mod counts;
mod coverage;
mod disk;
mod faults;
pub mod groups;
mod net;
mod node;
mod requests;
mod revert;
pub mod sessions;
mod time;
mod world;

pub use counts::Counts;
pub use coverage::CoverageCounters;

use check::Violation;
use net::Impairments;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_sync::format::Format;
use world::{RaftSimEvent, RaftWorld};

/// The virtual time within which a repaired cluster must converge, in microseconds.
const RECOVERY_TIMEOUT_US: u64 = 60_000_000;

/// Precedes the message of a panic in the description of a violation.
const PANIC_LABEL: &str = "panic: ";

/// A seed whose run violated an invariant.
#[derive(Clone, Debug)]
pub struct FailedSeed {
    pub seed: u64,
    /// The description of the violation.
    pub violation: String,
}

impl FailedSeed {
    /// Returns true if the run ended in a panic, and not in a check of the simulation.
    pub fn is_panic(&self) -> bool {
        self.violation.contains(PANIC_LABEL)
    }
}

/// The result of a successful run of one seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SeedRun<C = Counts> {
    /// The coverage counters.
    pub counts: C,
    /// A fingerprint of the run, identical in every run of the same seed.
    pub trace_hash: u64,
}

/// Runs the Raft simulation for one seed.
///
/// # Errors
/// Returns the violated invariant, or the message of a panic in production code.
pub fn run(seed: u64) -> Result<SeedRun, FailedSeed> {
    catch_panic(|| simulate(seed)).map_err(|violation| FailedSeed { seed, violation })
}

/// Runs `simulate` and converts a panic into an error.
fn catch_panic<T, E: From<String>>(simulate: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    catch_unwind(AssertUnwindSafe(simulate)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        Err(format!("{PANIC_LABEL}{}", text.unwrap_or_default()).into())
    })
}

/// Runs `seed_count` seeds, starting at `first_seed`, on `threads` threads. Returns the summed counters and the
/// failures, sorted by seed.
///
/// Calls `progress` with the number of completed seeds after each one. Stops after a failure for which
/// `ends_search` returns true.
pub fn run_seed_range<C: CoverageCounters>(
    run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
    first_seed: u64,
    seed_count: u64,
    threads: usize,
    ends_search: &(dyn Fn(&FailedSeed) -> bool + Sync),
    progress: &(dyn Fn(u64) + Sync),
) -> (C, Vec<FailedSeed>) {
    let (next_seed, done) = (AtomicU64::new(first_seed), AtomicU64::new(0));
    let results = Mutex::new((C::default(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next_seed.fetch_add(1, Ordering::Relaxed);
                    if seed >= first_seed + seed_count {
                        break;
                    }
                    let result = run(seed);
                    let mut results = results.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    match result {
                        Ok(run) => results.0.add(&run.counts),
                        Err(failure) => results.1.push(failure),
                    }
                    if results.1.iter().any(ends_search) {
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

fn simulate(seed: u64) -> Result<SeedRun, Violation> {
    let mut world = RaftWorld::new(seed)?;
    world.form_cluster()?;
    world.net.impairments = world.plan.impairments;
    world.in_fault_phase = true;
    world.time.schedule(world.time.now, RaftSimEvent::IssueRequest);
    world.time.schedule(world.time.now, RaftSimEvent::InjectFault);
    world.run_until(world.time.now + world.plan.fault_phase_us)?;
    world.recover_and_verify()?;
    revert::simulate(seed, &mut world.counts)?;
    world.counts.virtual_seconds = world.time.now / 1_000_000;
    Ok(SeedRun { counts: world.counts, trace_hash: world.time.trace_hash })
}

impl RaftWorld {
    /// Joins the initial members, without faults.
    fn form_cluster(&mut self) -> Result<(), Violation> {
        self.run_until(3_000_000)?;
        for _ in 1..self.plan.initial_members {
            self.start_join(None)?;
            self.run_until(self.time.now + 1_500_000)?;
        }
        match self.check_converged() {
            Ok(()) => Ok(()),
            Err(reason) => Err(format!("the cluster did not form: {reason}")),
        }
    }

    /// Repairs all faults, and checks that the cluster converges and can commit one more policy.
    fn recover_and_verify(&mut self) -> Result<(), Violation> {
        self.in_fault_phase = false;
        self.net.heal();
        self.net.impairments = Impairments::HEALTHY;
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.start_node(id)?;
        }
        self.run_until_converged()?;
        let before = self.counts.policies_applied;
        let mut deadline = self.time.now + RECOVERY_TIMEOUT_US;
        while self.counts.policies_applied == before && self.time.now < deadline {
            self.apply_final_policy()?;
            self.run_until(self.time.now + 1_000_000)?;
        }
        deadline = self.time.now;
        if self.counts.policies_applied == before {
            return Err(format!(
                "nothing is agreed on {} s after everything was repaired",
                deadline / 1_000_000
            ));
        }
        self.run_until_converged()?;
        for id in self.running_nodes() {
            let Some(state) = self.nodes.get(&id).and_then(node::RaftSimNode::state) else { continue };
            if state.members.contains_key(&id) {
                self.checker.check_digest(id, state, &mut self.counts)?;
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
        self.checker.check_final_state(leader, self.time.now, &mut self.counts)
    }

    fn run_until_converged(&mut self) -> Result<(), Violation> {
        let deadline = self.time.now + RECOVERY_TIMEOUT_US;
        loop {
            self.run_until(self.time.now + 500_000)?;
            match self.check_converged() {
                Ok(()) => return Ok(()),
                Err(reason) if self.time.now >= deadline => {
                    let summary = self.describe_nodes();
                    return Err(format!("no agreement after everything was repaired: {reason}; {summary}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns a short summary of each node's Raft status, for error messages.
    fn describe_nodes(&self) -> String {
        let describe = |n: &node::RaftSimNode| match &n.raft {
            None => format!("{} is down", n.id),
            Some(r) => {
                let s = r.status();
                let (role, state) = (s.role.into_str(), r.applied_cluster_state());
                let member = state.is_some_and(|s| s.members.contains_key(&n.id));
                format!(
                    "{} {role} term {} commit {} last {} voters {:?} joint {} member {member}",
                    n.id, s.term, s.commit_index, s.last_index, s.voters, s.is_joint_consensus
                )
            }
        };
        self.nodes.values().map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Checks that no request is pending, the intended members vote, and every member is running and has
    /// caught up with the leader.
    fn check_converged(&self) -> Result<(), String> {
        let leader = self.leader().ok_or("nobody leads")?;
        let state =
            self.nodes.get(&leader).and_then(node::RaftSimNode::state).ok_or("a leader without a state")?;
        if self.has_pending_join() || !self.clients.pending.is_empty() {
            return Err(format!("{} requests are not answered", self.clients.pending.len()));
        }
        if state.voters() != state.desired_voters() {
            return Err(format!("{:?} vote instead of {:?}", state.voters(), state.desired_voters()));
        }
        for id in state.members.keys() {
            let Some(member_state) = self.nodes.get(id).and_then(node::RaftSimNode::state) else {
                return Err(format!("node {id} holds nothing"));
            };
            if member_state.applied_index != state.applied_index {
                return Err(format!(
                    "node {id} is at {}, the leader at {}",
                    member_state.applied_index, state.applied_index
                ));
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
    pub(super) fn assert_deterministic<C: PartialEq + std::fmt::Debug>(
        run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
    ) {
        for seed in [1, 2] {
            let [first, second] = [(); 2].map(|()| run(seed).map_err(|f| f.violation));
            assert_eq!(first, second, "seed {seed}");
        }
    }

    #[test]
    fn same_seed_gives_same_run() {
        assert_deterministic(run);
    }
}
