//! `top`: the command line.

use super::args_policy::duration;
use clap::{Args, ValueEnum};
use std::ops::RangeInclusive;
use std::time::Duration;
use tidegate_api::{Grouping, Measure, SessionQuery};

/// How often may be looked. More often, and nobody can read it; the daemon has other work too.
const INTERVAL: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(3_600);

/// `top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// What the sessions are sorted by at first. Keys switch it.
    #[arg(long, value_name = "FIELD", value_enum, default_value_t = TopOrder::Rate)]
    pub sort: TopOrder,
    /// Top hosts instead of sessions: add them up by this. With -o json one look, as JSON.
    #[arg(long, value_name = "WHAT", value_enum, conflicts_with = "sort")]
    pub by: Option<Grouping>,
    /// With --by: who has most of this comes first. Default: sessions.
    #[arg(long, value_name = "WHAT", value_enum, requires = "by", conflicts_with = "sort")]
    pub most: Option<Measure>,
    /// Time from one look to the next: seconds, or such as 500ms, 10s. Longer for a slow line.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = interval)]
    pub interval: Duration,
    /// Print so many screens as plain text, and end. Needs no terminal.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub batch: Option<u32>,
    /// At most so many sessions or hosts. If not given, as many as the terminal has room for; with --batch 20.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: Option<u16>,
    /// Only the sessions in the table of this node: copies of sessions that other nodes own too.
    #[arg(long)]
    pub local: bool,
    /// Which sessions.
    #[command(flatten)]
    pub filter: SessionQuery,
}

/// What comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum TopOrder {
    /// The most bytes in a second, since the last look.
    Rate,
    /// The most bytes.
    Bytes,
    /// The oldest.
    Duration,
    /// Those that age out first.
    Remaining,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = duration(text)?;
    let is_sane = INTERVAL.contains(&interval);
    is_sane.then_some(interval).ok_or_else(|| "out of range; write 200ms to 1h".to_owned())
}
