//! Injects known bugs into the product one at a time, and fails unless the intended check of a simulation detects
//! each one within 200 seeds. This shows that the simulations can find real bugs.
//!
//! `cargo test --test injected_bugs` tests all bugs. The following arguments can be passed after `--`:
//!
//! - `members|sessions|schedules|groups FIRST SEEDS [BUG [VIOLATION]]` runs a range of seeds, and prints each one that fails.
//!   With `VIOLATION`, it prints only the first seed whose violation contains that text. It exits with status 0 if
//!   it has printed a seed.
//! - `story SEED [BUG]` prints the event log of the session simulation for one seed. `schedule-story` does so only
//!   for its scenario with schedules.
#![forbid(unsafe_code)]

use libtest_mimic::{Arguments, Failed, Trial};
use std::process::{Command, ExitCode};
use tidegate_dataplane::injected_bug::{CAN_INJECT, InjectedBug, inject};
use tidegate_sim::{CoverageCounters, FailedSeed, SeedRun, groups, run, run_seed_range, sessions};

/// The number of seeds within which each bug must be detected.
const SEED_COUNT: &str = "200";
/// Each injected bug, with the simulation that must detect it, a part of the violation that it must report, and
/// the seed to try first. An outdated seed only makes the test slower.
const INJECTED_BUGS: [(&str, InjectedBug, &str, u64); 20] = [
    ("members", InjectedBug::AckBeforeFsync, "has lost committed Raft log entries", 1),
    ("members", InjectedBug::VoteForgotten, "both lead in term", 16),
    ("members", InjectedBug::MembershipAtAppend, "but Raft's are", 1),
    ("sessions", InjectedBug::TcpStateOverwritten, "nodes disagree on the state", 2),
    ("sessions", InjectedBug::TombstonesIgnored, "has ended: Cleared", 11),
    ("sessions", InjectedBug::AgedByReplicas, "ms after a packet of it was forwarded", 1),
    ("sessions", InjectedBug::ExpiredSessionRevived, "and holds it again", 2),
    ("sessions", InjectedBug::StaleExpiryAccepted, "holds no session for it", 10),
    ("sessions", InjectedBug::PeerCloseIgnored, "which both hosts have closed", 3),
    ("sessions", InjectedBug::ForeignPortsAllocated, "a later session leaves with the same ends", 23),
    ("sessions", InjectedBug::PortsAllocatedBeforeSync, "got a NAT port before its node was in sync", 3),
    ("sessions", InjectedBug::PortQuarantineSkipped, "a later session leaves with the same ends", 120),
    ("sessions", InjectedBug::UplinkNotReplicated, "nodes disagree on the uplink", 21),
    ("sessions", InjectedBug::RepairSkipped, "nodes disagree on the existence", 2),
    ("schedules", InjectedBug::QuorumAssumed, "sends a reset without a quorum", 2),
    ("schedules", InjectedBug::EdgeResetsNotRepeated, "gets no reset", 4),
    ("schedules", InjectedBug::RollbackForgotten, "keeps a session that the time denies", 4),
    ("schedules", InjectedBug::WitnessForgetsTime, "moves an edge", 24),
    ("schedules", InjectedBug::TwoClocksAveraged, "moves an edge", 3),
    ("groups", InjectedBug::TakeoverWithoutProbe, "nobody hears anybody", 1),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (command, rest) = arguments.split_first().map_or(("", &[][..]), |(first, rest)| (first, rest));
    let numbers: Vec<u64> = rest.iter().map_while(|number| number.parse().ok()).collect();
    // Anything without a seed is an argument of the test harness.
    if numbers.is_empty()
        || !["members", "sessions", "schedules", "groups", "story", "schedule-story"].contains(&command)
    {
        return test_all_bugs();
    }
    if let Some(name) = rest.get(numbers.len())
        && let Err(error) = inject_by_name(name)
    {
        eprintln!("injected_bugs: {error}");
        return ExitCode::from(2);
    }
    // The simulations report a panic as a failure of its seed.
    std::panic::set_hook(Box::new(|_| {}));
    let expected = rest.get(numbers.len() + 1).map(String::as_str);
    match (command, &numbers[..]) {
        ("members", [first, seeds]) => search_seeds(run, *first, *seeds, expected),
        ("sessions", [first, seeds]) => search_seeds(sessions::run, *first, *seeds, expected),
        ("schedules", [first, seeds]) => search_seeds(sessions::run_schedules, *first, *seeds, expected),
        ("groups", [first, seeds]) => search_seeds(groups::run, *first, *seeds, expected),
        ("story" | "schedule-story", [seed]) => {
            let run =
                if command == "story" { sessions::run_with_log } else { sessions::run_schedules_with_log };
            let (result, event_log) = run(*seed, true);
            event_log.iter().for_each(|line| println!("{line}"));
            println!("{}", result.map_or_else(|failure| failure.violation, |run| run.counts.to_string()));
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!(
                "usage: injected_bugs members|sessions|schedules|groups FIRST SEEDS [BUG [VIOLATION]], \
                 or story|schedule-story SEED [BUG]"
            );
            ExitCode::from(2)
        }
    }
}

fn test_all_bugs() -> ExitCode {
    let is_listed = |bug: &InjectedBug| INJECTED_BUGS.iter().any(|(_, listed, ..)| listed == bug);
    assert!(InjectedBug::ALL.iter().all(is_listed), "add every bug to INJECTED_BUGS");
    let test = |(simulation, bug, violation, seed): (&'static str, InjectedBug, &'static str, u64)| {
        Trial::test(format!("{simulation}::{}", bug.name()), move || {
            test_bug(simulation, bug, violation, seed)
        })
        .with_ignored_flag(!CAN_INJECT)
    };
    // Each test already uses all CPUs.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, INJECTED_BUGS.map(test).into()).exit_code()
}

/// Fails unless a seed reports `violation` with the bug, and passes without it. The search runs in a child
/// process, because a process can never disable its bug.
fn test_bug(simulation: &str, bug: InjectedBug, violation: &str, known_seed: u64) -> Result<(), Failed> {
    let program = std::env::current_exe()?;
    let search = |first: &str, count: &str| {
        Command::new(&program).args([simulation, first, count, bug.name(), violation]).output()
    };
    let output = match search(&known_seed.to_string(), "1") {
        Ok(output) if output.status.success() => output,
        _ => search("1", SEED_COUNT)?,
    };
    let report = String::from_utf8_lossy(&output.stdout);
    let seed = report.strip_prefix("seed ").and_then(|rest| rest.split(':').next()?.parse().ok());
    let Some(seed) = seed.filter(|_| output.status.success()) else {
        return Err(format!("{report}{}", String::from_utf8_lossy(&output.stderr)).into());
    };
    if seed != known_seed {
        eprintln!("to skip the search, set the seed of {bug:?} in INJECTED_BUGS to {seed}");
    }
    let without_bug = match simulation {
        "members" => run(seed).map(drop),
        "sessions" => sessions::run(seed).map(drop),
        "schedules" => sessions::run_schedules(seed).map(drop),
        _ => groups::run(seed).map(drop),
    };
    without_bug
        .map_err(|failure| format!("seed {seed} also fails without the bug: {}", failure.violation).into())
}

fn inject_by_name(name: &str) -> Result<(), String> {
    if !CAN_INJECT {
        return Err("the release profile contains no bugs to inject".into());
    }
    let bug = InjectedBug::ALL.iter().find(|bug| bug.name() == name);
    let names = || InjectedBug::ALL.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ");
    let bug = bug.ok_or_else(|| format!("no bug {name:?}; there are {}", names()))?;
    inject(*bug).map_err(|other| format!("{other} is already injected"))
}

fn search_seeds<C: CoverageCounters>(
    run: fn(u64) -> Result<SeedRun<C>, FailedSeed>,
    first: u64,
    seeds: u64,
    expected: Option<&str>,
) -> ExitCode {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let is_expected = |failure: &FailedSeed| {
        !failure.is_panic() && expected.is_some_and(|text| failure.violation.contains(text))
    };
    let (counts, failures) = run_seed_range(run, first, seeds, threads, &is_expected, &|_| {});
    let print = |failure: &FailedSeed| println!("seed {}: {}", failure.seed, failure.violation);
    match (expected, failures.iter().find(|failure| is_expected(failure))) {
        (_, Some(found)) => print(found),
        (None, _) if !failures.is_empty() => failures.iter().for_each(print),
        (None, _) => {
            println!("{counts}nothing was found in {seeds} seeds");
            return ExitCode::FAILURE;
        }
        (Some(text), None) => {
            println!("none of {seeds} seeds reported {text:?}; {} failed otherwise", failures.len());
            failures.iter().take(5).for_each(print);
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
