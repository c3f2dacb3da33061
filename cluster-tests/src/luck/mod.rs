//! `tidegate-lab luck`: a pair of nodes with a witness has bad luck by a seed, with traffic through it, and after each turn of
//! fortune all must be well again.
//!
//! | file | holds |
//! |---|---|
//! | `schedule` | what happens when: pure, from a seed |
//! | `events` | makes it happen |
//! | `pair` | the lab, and whether all is well with it |
//! | `traffic` | what runs through it, and whether it goes on |
//! | `evidence` | what is kept when something is wrong |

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

/// How long flows may stand still when one thing goes wrong: what drills promise, four detection times of the lab's policy and a
/// second.
const GAP_MAX: Duration = Duration::from_secs(3);

/// Which bad luck, and for how long.
#[derive(Debug, Clone)]
pub struct LuckOrder {
    /// The lab's name.
    pub name: String,
    /// What everything follows from.
    pub seed: u64,
    /// The number of the first turn, from 1: those before it are left out.
    pub first: usize,
    /// No turn begins later.
    pub lasts: Duration,
}

/// Goes through the turns of a seed. After one with which something was wrong, the next ones have a new lab.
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
        // The line goes on when the turn is over; a terminal that is gone hears nothing.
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

/// One turn, until all is well again. Returns what it was like.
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
