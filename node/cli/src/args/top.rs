//! Command-line arguments of `top`.

use super::policy::parse_duration;
use clap::{Args, ValueEnum};
use std::ops::RangeInclusive;
use std::time::Duration;
use tidegate_api::{GroupBy, SessionQuery, SortMeasure};

/// Allowed refresh intervals. A faster refresh would be unreadable and would load the daemon.
const REFRESH_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(200)..=Duration::from_secs(3_600);

/// Arguments of `top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// Initial sort order of the sessions.
    #[arg(long, value_name = "FIELD", value_enum, default_value_t = TopOrder::Rate)]
    pub sort: TopOrder,
    /// Group the sessions by this field, and show the top talkers.
    ///
    /// With -o json, prints one sample as JSON, or as many as --batch specifies.
    #[arg(long, value_name = "FIELD", value_enum, conflicts_with = "sort")]
    pub by: Option<GroupBy>,
    /// With --by, rank by this counter (default: sessions).
    #[arg(long, value_name = "COUNTER", value_enum, requires = "by", conflicts_with = "sort")]
    pub most: Option<SortMeasure>,
    /// Refresh interval, such as 500ms or 10s; a plain number means seconds.
    ///
    /// The range is 200ms to 1h.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_interval)]
    pub interval: Duration,
    /// Print the display this many times as plain text, then exit. Does not need a terminal.
    ///
    /// The width is that of COLUMNS or the terminal, or else 120. Exits with code 5 if another node does not
    /// respond, and with code 3 if the local daemon does not.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub batch: Option<u32>,
    /// Maximum number of rows (default: as many as fit the terminal, or 20 with --batch).
    ///
    /// The maximum is 1000.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: Option<u16>,
    /// Use only this node's session table, including replicas of other nodes' sessions.
    #[arg(long)]
    pub local: bool,
    /// Which sessions.
    #[command(flatten)]
    pub filter: SessionQuery,
}

/// The sort order of the session list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum TopOrder {
    /// Highest byte rate first, measured since the last refresh.
    Rate,
    /// Most bytes first.
    Bytes,
    /// Oldest first.
    Duration,
    /// Closest to expiry first.
    Remaining,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    let is_in_range = REFRESH_INTERVAL_RANGE.contains(&interval);
    is_in_range.then_some(interval).ok_or_else(|| "the interval must be between 200ms and 1h".to_owned())
}
