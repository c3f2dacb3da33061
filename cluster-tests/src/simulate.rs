//! Runs the simulator for `tidegate-lab sim` and prints the results.

use std::time::{Duration, Instant};

use tidegate_sim::{FailedSeed, SeedRun, SimTally, groups, run, run_all, sessions};

/// The subsystem to simulate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SimKind {
    /// Consensus on membership and policy.
    Members,
    /// Session replication between nodes.
    Sessions,
    /// Selection of the active node for virtual addresses.
    Groups,
}

impl SimKind {
    /// Returns the command-line flag for this kind with a trailing space, or an empty string for the default.
    fn flag(self) -> &'static str {
        match self {
            SimKind::Members => "",
            SimKind::Sessions => "--sessions ",
            SimKind::Groups => "--groups ",
        }
    }
}

/// Parameters of a simulation run.
#[derive(Clone, Copy, Debug)]
pub struct SimOrder {
    /// The first seed.
    pub first: u64,
    /// Number of consecutive seeds to run.
    pub seeds: u64,
    pub kind: SimKind,
}

/// Runs the seeds on all CPUs and prints event counts. Returns true if no seed failed and the seeds covered
/// enough events. Progress goes to standard error.
pub fn run_seeds(order: SimOrder) -> bool {
    match order.kind {
        SimKind::Members => seeds_of(order, run),
        SimKind::Sessions => seeds_of(order, sessions::run),
        SimKind::Groups => seeds_of(order, groups::run),
    }
}

fn seeds_of<C: SimTally>(order: SimOrder, run: fn(u64) -> Result<SeedRun<C>, FailedSeed>) -> bool {
    // Silence the panic hook. A panic in the product is reported as a failure, with its seed.
    std::panic::set_hook(Box::new(|_| {}));
    let SimOrder { first, seeds, .. } = order;
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let begun = Instant::now();
    let progress = |done: u64| {
        if done.is_multiple_of((seeds / 20).max(1)) {
            eprintln!("sim: {done} of {seeds} seeds");
        }
    };
    let (counts, failures) = run_all(run, (first, seeds), threads, false, &progress);
    let _ = std::panic::take_hook();
    report(&counts, &failures, order, begun.elapsed())
}

fn report<C: SimTally>(counts: &C, failures: &[FailedSeed], order: SimOrder, took: Duration) -> bool {
    let SimOrder { first, seeds, kind } = order;
    println!("seeds {first} to {} in {:.1} s:", first + seeds - 1, took.as_secs_f64());
    print!("{counts}");
    for failure in failures {
        println!("seed {}: {}", failure.seed, failure.finding);
        println!("  again: tidegate-lab sim {}--seed {}", kind.flag(), failure.seed);
    }
    // Coverage minimums are meaningful only over many seeds.
    let few = if seeds >= 100 { counts.too_few(seeds) } else { Vec::new() };
    for (what, count, floor) in &few {
        println!("too little to mean anything: {count} {}, not {floor}", what.replace('_', " "));
    }
    if failures.is_empty() && few.is_empty() {
        println!("nothing was found");
    }
    failures.is_empty() && few.is_empty()
}

/// Replays one seed, prints the result, and returns true if it passed. A session simulation also prints a
/// trace, with one line per event on the nodes or on the flow that failed.
pub fn replay(seed: u64, kind: SimKind) -> bool {
    match kind {
        SimKind::Members => judged(seed, run(seed)),
        SimKind::Groups => judged(seed, groups::run(seed)),
        SimKind::Sessions => {
            let (result, story) = sessions::run_told(seed, true);
            story.iter().for_each(|line| println!("{line}"));
            judged(seed, result)
        }
    }
}

fn judged<C: SimTally>(seed: u64, result: Result<SeedRun<C>, FailedSeed>) -> bool {
    match result {
        Ok(run) => {
            print!("{}", run.counts);
            println!("seed {seed}: nothing was found (trace {:016x})", run.trace);
            true
        }
        Err(failure) => {
            println!("seed {seed}: {}", failure.finding);
            false
        }
    }
}
