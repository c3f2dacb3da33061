//! The chaos test, `tidegate-lab luck`. It injects a seeded sequence of faults into an HA pair with a witness
//! while traffic flows, and checks after each round that the cluster has recovered.
//!
//! | module | contents |
//! |---|---|
//! | `schedule` | the fault schedule, a pure function of the seed |
//! | `events` | fault injection |
//! | `pair` | the lab and its health checks |
//! | `traffic` | background traffic and its checks |
//! | `evidence` | diagnostics saved after a violation |

mod events;
mod evidence;
mod pair;
mod patience;
mod schedule;
mod traffic;

use std::io::Write;
use std::time::{Duration, Instant};

use crate::LabError;
use crate::sys::Stop;
use pair::Pair;
use patience::wrong;
use schedule::{Turn, turns};

/// Maximum traffic interruption for a single fault. This is the limit that drills use: four times the failure
/// detection time of the lab's policy, plus one second.
const GAP_MAX: Duration = Duration::from_secs(3);

/// Parameters of a chaos test run.
#[derive(Debug, Clone)]
pub struct LuckOrder {
    /// The lab's name.
    pub name: String,
    /// Determines the entire fault schedule.
    pub seed: u64,
    /// Number of the first round to run, counted from 1. Earlier rounds are skipped.
    pub first: usize,
    /// No new round starts after this time has elapsed.
    pub lasts: Duration,
}

/// Runs the rounds of a seed, and returns an error if any had a violation. After a violation, the run
/// continues in a new lab.
pub fn run(order: &LuckOrder, stop: &Stop) -> Result<(), LabError> {
    let (start, seed) = (Instant::now(), order.seed);
    println!("seed {seed}");
    let (mut pair, mut violations, mut count) = (None, Vec::new(), 0);
    for (number, turn) in (1..).zip(turns(seed)).skip(order.first.saturating_sub(1)) {
        if start.elapsed() >= order.lasts {
            break;
        }
        let mine = match pair.take() {
            Some(pair) => pair,
            None => Pair::start(&order.name, stop)?,
        };
        print!("{:>5} s  {number}: {turn}", start.elapsed().as_secs());
        // The line is completed when the round ends. A closed terminal is not an error.
        let _ = std::io::stdout().flush();
        count += 1;
        match one(&mine, &turn, stop) {
            Ok(outcome) => {
                println!(": {outcome}");
                pair = Some(mine);
            }
            Err(LabError::Interrupted) => {
                println!();
                return Err(LabError::Interrupted);
            }
            Err(error) => {
                println!("\nVIOLATION, seed {seed}, turn {number}, {turn}: {error}");
                let folder = evidence::keep(&mine, &format!("seed-{seed}-turn-{number}"))?;
                println!("{} holds all logs and states", folder.display());
                println!("again from there: tidegate-lab luck --seed {seed} --first {number}");
                violations.push(format!("turn {number}, {turn}: {error}"));
            }
        }
    }
    println!("seed {seed}: {count} turns, {} violations", violations.len());
    match violations.is_empty() {
        true => Ok(()),
        false => Err(wrong(format!("seed {seed}: {}", violations.join("\n")))),
    }
}

/// Runs one round and waits for the cluster to recover. Returns a summary of the outcome.
fn one(pair: &Pair, turn: &Turn, stop: &Stop) -> Result<String, LabError> {
    pair.traffic.forget();
    events::happen(pair, turn, stop)?;
    let over = Instant::now();
    pair.is_well(stop)?;
    let ((gap, flow), late) = (pair.traffic.longest_gap(), pair.traffic.longest_stall());
    let failures = pair.traffic.failures();
    if let ([event], None) = (&turn.events[..], turn.then) {
        if gap > GAP_MAX + 3 * late {
            let stood = format!("{flow} stood still for {gap:.1?}, and this machine for {late:.1?} at most");
            return Err(wrong(stood));
        }
        if let Some(failures) = failures.as_ref().filter(|_| !event.trouble.breaks_new()) {
            return Err(wrong(format!("new connections failed: {failures}")));
        }
    }
    let failures = failures.map_or(String::new(), |failures| format!(", new connections failed: {failures}"));
    Ok(format!("well after {:.1?}, longest gap {gap:.0?} ({flow}){failures}", over.elapsed()))
}
