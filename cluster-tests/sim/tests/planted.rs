//! Injects known bugs into the product one at a time, and fails unless the simulations detect each one within
//! 200 seeds. This shows that the simulations can find real bugs.
//!
//! `cargo tests --test planted` tests all bugs. The following arguments can be passed after `--`:
//!
//! - `members|sessions|groups FIRST SEEDS FAULT` searches a range of seeds for one bug. If a seed fails, it
//!   prints the seed and the violation and exits with status 0.
//! - `story SEED [FAULT]` prints the event log of the session simulation for one seed.
#![forbid(unsafe_code)]

use libtest_mimic::{Arguments, Trial};
use std::process::{Command, ExitCode};
use tidegate_dataplane::planted::{Fault, plant};
use tidegate_sim::{FailedSeed, SeedRun, SimTally, groups, run, run_all, sessions};

/// The number of seeds within which each bug must be detected.
const SEEDS: &str = "200";
/// Each injected bug, with the simulation that must detect it.
const FAULTS: [(&str, Fault); 13] = [
    ("members", Fault::AckBeforeFsync),
    ("members", Fault::VoteForgotten),
    ("members", Fault::MembershipAtAppend),
    ("sessions", Fault::FactsReplaced),
    ("sessions", Fault::TombstonesForgotten),
    ("sessions", Fault::AgedByReplicas),
    ("sessions", Fault::OverComesBack),
    ("sessions", Fault::ClaimsBelieved),
    ("sessions", Fault::ClosedUnseen),
    ("sessions", Fault::ForeignPortsDrawn),
    ("sessions", Fault::PortsDrawnUnsynced),
    ("sessions", Fault::PortsNeverRest),
    ("groups", Fault::TakenUnasked),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match look_wanted(&arguments) {
        Some((of, numbers, fault)) => look_alone(of, &numbers, fault),
        None => look_for_all(),
    }
}

/// Parses the arguments of a single search: the simulation, the first seed and seed count, and the bug.
/// Returns `None` for anything else, such as the arguments that `cargo test` passes to every test binary.
fn look_wanted(arguments: &[String]) -> Option<(&str, Vec<u64>, Option<&str>)> {
    let (of, rest) = arguments.split_first()?;
    let numbers: Vec<u64> = rest.iter().map_while(|number| number.parse().ok()).collect();
    let fault = rest.get(numbers.len()).map(String::as_str);
    let is_whole = rest.len() <= numbers.len() + 1;
    (is_whole && numbers.len() == if of == "story" { 1 } else { 2 }).then_some((of, numbers, fault))
}

fn look_alone(of: &str, numbers: &[u64], fault: Option<&str>) -> ExitCode {
    if let Some(name) = fault
        && let Err(why) = plant_by_name(name)
    {
        eprintln!("planted: {why}");
        return ExitCode::from(2);
    }
    std::panic::set_hook(Box::new(|_| {}));
    match (of, numbers) {
        ("members", [first, seeds]) => look(run, *first, *seeds),
        ("sessions", [first, seeds]) => look(sessions::run, *first, *seeds),
        ("groups", [first, seeds]) => look(groups::run, *first, *seeds),
        ("story", [seed]) => {
            let (result, story) = sessions::run_told(*seed, true);
            story.iter().for_each(|line| println!("{line}"));
            println!("{}", result.map_or_else(|failure| failure.finding, |run| run.counts.to_string()));
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!("usage: planted members|sessions|groups FIRST SEEDS [FAULT], or story SEED [FAULT]");
            ExitCode::from(2)
        }
    }
}

/// Runs one test per bug, each in a child process, because a process can have only one injected bug.
fn look_for_all() -> ExitCode {
    assert_eq!(FAULTS.len(), Fault::ALL.len(), "a fault that nobody looks for");
    let myself = std::env::current_exe().expect("the path of this program");
    let test = |(world, fault): (&'static str, Fault)| {
        let mut look = Command::new(&myself);
        look.args([world, "1", SEEDS, fault.name()]);
        Trial::test(format!("{world}::{}", fault.name()), move || {
            let looked = look.output()?;
            match looked.status.success() {
                true => Ok(()),
                false => Err(String::from_utf8_lossy(&looked.stdout).into_owned().into()),
            }
        })
    };
    // Each test already uses all CPUs.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, FAULTS.map(test).into()).exit_code()
}

fn plant_by_name(name: &str) -> Result<(), String> {
    let fault = Fault::ALL.iter().find(|fault| fault.name() == name);
    let names = || Fault::ALL.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(", ");
    let fault = fault.ok_or_else(|| format!("no fault {name:?}; there are {}", names()))?;
    plant(*fault).map_err(|other| format!("{other} is planted already"))
}

fn look<C: SimTally>(run: fn(u64) -> Result<SeedRun<C>, FailedSeed>, first: u64, seeds: u64) -> ExitCode {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let first_only = std::env::args().len() > 4;
    let (counts, failures) = run_all(run, (first, seeds), threads, first_only, &|_| {});
    for failure in &failures {
        println!("seed {}: {}", failure.seed, failure.finding);
    }
    if failures.is_empty() {
        print!("{counts}");
        println!("nothing was found in {seeds} seeds");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
