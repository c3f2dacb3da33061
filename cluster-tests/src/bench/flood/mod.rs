//! `flood`: how well legitimate users are served while other hosts overload the firewall or a server.

mod busy_host;
mod clients;
mod rate_search;
mod spoofed_syns;
mod unanswered_syns;

pub use unanswered_syns::start_syn_flood;

use super::report::BenchRow;
use super::{BenchResult, BenchScale};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::{ProgramOutput, StopFlag, write_file};

pub const NAME: &str = "flood";
/// The maximum number of rounds per row, which keeps a full run to about three minutes.
const MAX_ROUNDS: u32 = 3;
const AGING_TOML: &str = "[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";

/// Measures all rows.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows: Vec<BenchRow> = unanswered_syns::run(scale, stop, progress)?;
    rows.push(busy_host::run(scale, stop, progress)?);
    rows.push(spoofed_syns::run(scale, stop, progress)?);
    Ok(rows)
}

fn round_count(scale: &BenchScale) -> u32 {
    scale.rounds.min(MAX_ROUNDS)
}

/// Replaces the policy of a single-node lab.
fn reload_policy(lab: &Lab, policy: &str) -> Result<(), LabError> {
    write_file(&lab.member(1).plan().policy_path, policy)?;
    let output: ProgramOutput = lab.tidegate(&["policy", "reload"])?;
    match output.success {
        true => Ok(()),
        false => Err(LabError::CheckFailed(format!("policy reload: {}", output.stderr))),
    }
}
