//! Injects known bugs into the product one at a time, and fails unless the simulations detect each one within
//! 200 seeds. This shows that the simulations can find real bugs.
//!
//! `cargo tests --test injected_bugs` tests all bugs. The following arguments can be passed after `--`:
//!
//! - `members|sessions|groups FIRST SEEDS FAULT` searches a range of seeds for one bug. If a seed fails, it
//!   prints the seed and the violation and exits with status 0.
//! - `story SEED [FAULT]` prints the event log of the session simulation for one seed.
#![forbid(unsafe_code)]

use libtest_mimic::{Arguments, Trial};
use std::process::{Command, ExitCode};
use tidegate_dataplane::injected_bug::{InjectedBug, inject};
use tidegate_sim::{CoverageCounters, FailedSeed, SeedRun, groups, run, run_seed_range, sessions};

/// The number of seeds within which each bug must be detected.
const SEED_COUNT: &str = "200";
/// Each injected bug, with the simulation that must detect it.
const INJECTED_BUGS: [(&str, InjectedBug); 15] = [
    ("members", InjectedBug::AckBeforeFsync),
    ("members", InjectedBug::VoteForgotten),
    ("members", InjectedBug::MembershipAtAppend),
    ("sessions", InjectedBug::TcpStateOverwritten),
    ("sessions", InjectedBug::TombstonesIgnored),
    ("sessions", InjectedBug::AgedByReplicas),
    ("sessions", InjectedBug::ExpiredSessionRevived),
    ("sessions", InjectedBug::StaleExpiryAccepted),
    ("sessions", InjectedBug::PeerCloseIgnored),
    ("sessions", InjectedBug::ForeignPortsAllocated),
    ("sessions", InjectedBug::PortsAllocatedBeforeSync),
    ("sessions", InjectedBug::PortQuarantineSkipped),
    ("sessions", InjectedBug::UplinkNotReplicated),
    ("sessions", InjectedBug::RepairSkipped),
    ("groups", InjectedBug::TakeoverWithoutProbe),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match parse_search_args(&arguments) {
        Some((simulation, numbers, bug)) => run_single_search(simulation, &numbers, bug),
        None => test_all_bugs(),
    }
}

/// Parses the arguments of a single search: the simulation, the first seed and seed count, and the bug.
/// Returns `None` for anything else, such as the arguments that `cargo test` passes to every test binary.
fn parse_search_args(arguments: &[String]) -> Option<(&str, Vec<u64>, Option<&str>)> {
    let (simulation, rest) = arguments.split_first()?;
    let numbers: Vec<u64> = rest.iter().map_while(|number| number.parse().ok()).collect();
    let bug = rest.get(numbers.len()).map(String::as_str);
    let has_no_extra_args = rest.len() <= numbers.len() + 1;
    (has_no_extra_args && numbers.len() == if simulation == "story" { 1 } else { 2 })
        .then_some((simulation, numbers, bug))
}

fn run_single_search(simulation: &str, numbers: &[u64], bug: Option<&str>) -> ExitCode {
    if let Some(name) = bug
        && let Err(error) = inject_by_name(name)
    {
        eprintln!("injected_bugs: {error}");
        return ExitCode::from(2);
    }
    std::panic::set_hook(Box::new(|_| {}));
    match (simulation, numbers) {
        ("members", [first, seeds]) => search_seeds(run, *first, *seeds),
        ("sessions", [first, seeds]) => search_seeds(sessions::run, *first, *seeds),
        ("groups", [first, seeds]) => search_seeds(groups::run, *first, *seeds),
        ("story", [seed]) => {
            let (result, event_log) = sessions::run_with_log(*seed, true);
            event_log.iter().for_each(|line| println!("{line}"));
            println!("{}", result.map_or_else(|failure| failure.violation, |run| run.counts.to_string()));
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!(
                "usage: injected_bugs members|sessions|groups FIRST SEEDS [FAULT], or story SEED [FAULT]"
            );
            ExitCode::from(2)
        }
    }
}

/// Runs one test per bug, each in a child process, because a process can have only one injected bug.
fn test_all_bugs() -> ExitCode {
    assert_eq!(INJECTED_BUGS.len(), InjectedBug::ALL.len(), "a fault that nobody looks for");
    let current_exe = std::env::current_exe().expect("the path of this program");
    let test = |(simulation, bug): (&'static str, InjectedBug)| {
        let mut command = Command::new(&current_exe);
        command.args([simulation, "1", SEED_COUNT, bug.name()]);
        Trial::test(format!("{simulation}::{}", bug.name()), move || {
            let output = command.output()?;
            match output.status.success() {
                true => Ok(()),
                false => Err(String::from_utf8_lossy(&output.stdout).into_owned().into()),
            }
        })
    };
    // Each test already uses all CPUs.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, INJECTED_BUGS.map(test).into()).exit_code()
}

fn inject_by_name(name: &str) -> Result<(), String> {
    let bug = InjectedBug::ALL.iter().find(|bug| bug.name() == name);
    let names = || InjectedBug::ALL.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ");
    let bug = bug.ok_or_else(|| format!("no fault {name:?}; there are {}", names()))?;
    inject(*bug).map_err(|other| format!("{other} is already injected"))
}

fn search_seeds<C: CoverageCounters>(
    run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
    first: u64,
    seeds: u64,
) -> ExitCode {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let stop_on_failure = std::env::args().len() > 4;
    let (counts, failures) = run_seed_range(run, first, seeds, threads, stop_on_failure, &|_| {});
    for failure in &failures {
        println!("seed {}: {}", failure.seed, failure.violation);
    }
    if failures.is_empty() {
        print!("{counts}");
        println!("nothing was found in {seeds} seeds");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
