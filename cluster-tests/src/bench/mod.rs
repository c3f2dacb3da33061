//! Benches: what is measured, against what, and the report that all of them write.

pub mod bed;
pub mod connect_rate;
pub mod etcd;
pub mod flood;
pub mod forward;
pub mod frames;
pub mod generator;
pub mod headline;
pub mod http;
pub mod inproc;
pub mod listing;
pub mod new_flows;
pub mod policy_apply;
pub mod policy_commit;
pub mod raw;
pub mod redirect;
pub mod replication;
pub mod report;
pub mod rtt;
pub mod rule_match;
pub mod scraping;
pub mod translated;
pub mod tunnels;

use std::path::Path;
use std::time::Duration;

use crate::LabError;
use crate::sys::{Stop, require_root};
use replication::{cost, failover, first_sync, forwarding, setups, takeover};
use report::{BenchReport, BenchRow, REPORT_PATH};

/// The rows of a bench, if everything that they stand on was as it should be.
pub type BenchResult = Result<Vec<BenchRow>, LabError>;

/// Measures, and says how far it is.
type Run = fn(&Scale, &Stop, &mut dyn FnMut(&str)) -> BenchResult;

/// All benches, by the names that `--only` takes, in the order in which they run.
pub const BENCHES: [(&str, Run); 19] = [
    (forward::NAME, forward::run),
    (new_flows::NAME, new_flows::run),
    (translated::NAME, translated::run),
    (connect_rate::NAME, connect_rate::run),
    (listing::NAME, listing::run),
    (scraping::NAME, scraping::run),
    (flood::NAME, flood::run),
    (rtt::NAME, rtt::run),
    ("inproc", |scale, _, progress| {
        progress("in process: table_lookup, table_insert, sweep, bytes_per_session");
        Ok(inproc::run(!scale.gated))
    }),
    (rule_match::NAME, |scale, _, progress| Ok(rule_match::run(scale, progress))),
    (policy_commit::NAME, policy_commit::run),
    (policy_apply::NAME, policy_apply::run),
    (setups::NAME, setups::run),
    (cost::NAME, cost::run),
    (first_sync::NAME, first_sync::run),
    (takeover::NAME, takeover::run),
    (failover::NAME, failover::run),
    (forwarding::NAME, forwarding::run),
    (tunnels::NAME, tunnels::run),
];

/// How much is measured.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    /// Alternating runs.
    pub rounds: u32,
    /// How long each run of a forwarding bench is.
    pub window: Duration,
    /// Round trips of each run.
    pub round_trips: usize,
    /// TCP connections of each run.
    pub connections: u64,
    /// Whether gates are judged: a quick run only shows that the benches work.
    pub gated: bool,
}

impl Scale {
    /// The real thing, or a quick look.
    pub fn new(quick: bool) -> Scale {
        match quick {
            false => Scale {
                rounds: 5,
                window: Duration::from_secs(3),
                round_trips: 20_000,
                connections: 20_000,
                gated: true,
            },
            true => Scale {
                rounds: 1,
                window: Duration::from_secs(1),
                round_trips: 2_000,
                connections: 2_000,
                gated: false,
            },
        }
    }

    /// What is asked of a ratio, if gates are judged.
    fn gate(&self, gate: f64) -> Option<f64> {
        self.gated.then_some(gate)
    }

    /// Numbers of flows, by name.
    fn flows(&self) -> Vec<(&'static str, u32)> {
        let all = [("1k", 1_000), ("100k", 100_000), ("1M", 1_000_000)];
        all.into_iter().take(if self.gated { 3 } else { 2 }).collect()
    }
}

/// Runs the benches, or one of them, writes the report, and prints the table. A missed gate is reported as missed,
/// and is no error.
pub fn run(quick: bool, only: Option<&str>, stop: &Stop) -> Result<(), LabError> {
    require_root()?;
    let scale = Scale::new(quick);
    let mut say = |text: &str| eprintln!("bench: {text}");
    // A quick look leaves the real report alone.
    let path = Path::new(REPORT_PATH).with_file_name(if quick { "quick.json" } else { "report.json" });
    let bad_report = |error: report::ReportError| LabError::Check(error.to_string());
    let mut failed: Vec<String> = Vec::new();
    for (name, run) in BENCHES.iter().filter(|(name, _)| only.is_none_or(|only| only == *name)) {
        match run(&scale, stop, &mut say) {
            // What was measured stays, whatever becomes of the next one.
            Ok(rows) => drop(BenchReport::update(&path, rows).map_err(bad_report)?),
            Err(LabError::Interrupted) => return Err(LabError::Interrupted),
            Err(error) => {
                say(&format!("{name} failed: {error}"));
                failed.push(format!("{name}: {error}"));
            }
        }
    }
    let report = BenchReport::load(&path).map_err(bad_report)?;
    println!("{}", report.markdown());
    print!("{}", headline::table(&report));
    say(&format!("written to {}", path.display()));
    for row in report.missed() {
        say(&format!("gate missed: {} {} against {}: {:.2}", row.name, row.case, row.peer, row.ratio));
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(LabError::Check(failed.join("\n"))),
    }
}

/// Measures three in turn; who comes first changes from round to round.
fn three_in_turn<T: Default>(
    round: u32,
    mut measure: impl FnMut(usize) -> Result<T, LabError>,
) -> Result<[T; 3], LabError> {
    let mut all: [T; 3] = Default::default();
    for which in (0..3).map(|turn| (round as usize + turn) % 3) {
        all[which] = measure(which)?;
    }
    Ok(all)
}

/// Measures ours and theirs; who comes first changes from round to round.
fn in_turn<T>(round: u32, mut measure: impl FnMut(usize) -> Result<T, LabError>) -> Result<[T; 2], LabError> {
    if round.is_multiple_of(2) {
        let ours = measure(0)?;
        Ok([ours, measure(1)?])
    } else {
        let theirs = measure(1)?;
        Ok([measure(0)?, theirs])
    }
}
