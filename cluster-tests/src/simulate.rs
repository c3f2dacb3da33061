//! Runs the simulator for `tidegate-lab sim` and prints the results.

use std::time::{Duration, Instant};

use tidegate_sim::{CoverageCounters, FailedSeed, SeedRun, groups, run, run_seed_range, sessions};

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
pub struct SimOptions {
    /// The first seed.
    pub first_seed: u64,
    /// Number of consecutive seeds to run.
    pub seed_count: u64,
    pub kind: SimKind,
}

/// Runs the seeds on all CPUs and prints event counts. Returns true if no seed failed and the seeds covered
/// enough events. Progress goes to standard error.
pub fn run_seeds(options: SimOptions) -> bool {
    match options.kind {
        SimKind::Members => run_seeds_with(options, run),
        SimKind::Sessions => run_seeds_with(options, sessions::run),
        SimKind::Groups => run_seeds_with(options, groups::run),
    }
}

fn run_seeds_with<C: CoverageCounters>(
    options: SimOptions,
    run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
) -> bool {
    // Silence the panic hook. A panic in the product is reported as a failure, with its seed.
    std::panic::set_hook(Box::new(|_| {}));
    let SimOptions { first_seed, seed_count, .. } = options;
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let start = Instant::now();
    let progress = |done: u64| {
        if done.is_multiple_of((seed_count / 20).max(1)) {
            eprintln!("sim: {done} of {seed_count} seeds");
        }
    };
    let (counts, failures) = run_seed_range(run, first_seed, seed_count, threads, &|_| false, &progress);
    let _ = std::panic::take_hook();
    print_report(&counts, &failures, options, start.elapsed())
}

fn print_report<C: CoverageCounters>(
    counts: &C,
    failures: &[FailedSeed],
    options: SimOptions,
    elapsed: Duration,
) -> bool {
    let SimOptions { first_seed, seed_count, kind } = options;
    println!("seeds {first_seed} to {} in {:.1} s:", first_seed + seed_count - 1, elapsed.as_secs_f64());
    print!("{counts}");
    for failure in failures {
        println!("seed {}: {}", failure.seed, failure.violation);
        println!("  again: tidegate-lab sim {}--seed {}", kind.flag(), failure.seed);
    }
    // Coverage minimums are meaningful only over many seeds.
    let coverage_gaps = if seed_count >= 100 { counts.below_minimum(seed_count) } else { Vec::new() };
    for (event, count, minimum) in &coverage_gaps {
        println!("too little to mean anything: {count} {}, not {minimum}", event.replace('_', " "));
    }
    if failures.is_empty() && coverage_gaps.is_empty() {
        println!("nothing was found");
    }
    failures.is_empty() && coverage_gaps.is_empty()
}

/// Replays one seed, prints the result, and returns true if it passed. A session simulation also prints a
/// trace, with one line per event on the nodes or on the flow that failed.
pub fn replay(seed: u64, kind: SimKind) -> bool {
    match kind {
        SimKind::Members => print_seed_result(seed, run(seed)),
        SimKind::Groups => print_seed_result(seed, groups::run(seed)),
        SimKind::Sessions => {
            let (result, trace) = sessions::run_with_log(seed, true);
            trace.iter().for_each(|line| println!("{line}"));
            print_seed_result(seed, result)
        }
    }
}

fn print_seed_result<C: CoverageCounters>(seed: u64, result: Result<SeedRun<C>, FailedSeed>) -> bool {
    match result {
        Ok(run) => {
            print!("{}", run.counts);
            println!("seed {seed}: nothing was found (trace {:016x})", run.trace_hash);
            true
        }
        Err(failure) => {
            println!("seed {seed}: {}", failure.violation);
            false
        }
    }
}
