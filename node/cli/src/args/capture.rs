//! Command-line arguments of `session capture`.

use super::policy::parse_duration;
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;
use tidegate_api::{CAPTURE_DURATION_MS_MAX, SessionQuery};

/// Arguments of `session capture`.
#[derive(Args, Debug)]
pub struct CaptureArgs {
    /// ID of the session to capture, as shown by `session list` (default: all traffic that matches the
    /// filters).
    #[arg(value_name = "ID", conflicts_with = "id")]
    pub session: Option<String>,
    /// Output file, or - for stdout.
    ///
    /// The file gets mode 0600. If it already exists, the command exits with code 4 unless you give --yes.
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// Stop after this time, such as 30s or 5m (at most 1h; a plain number means seconds).
    #[arg(long = "for", value_name = "DURATION", default_value = "1m", value_parser = parse_capture_duration)]
    pub duration: Duration,
    /// Stop before the captured packets exceed this size in megabytes.
    #[arg(long, value_name = "MB", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub max_size: u64,
    /// Capture only this many bytes of each frame (at least 64; 128 covers the headers).
    #[arg(short, long, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(64..))]
    pub snaplen: Option<u16>,
    /// Capture only on this node.
    #[arg(long, conflicts_with_all = ["node", "owner"])]
    pub local: bool,
    /// Which packets.
    #[command(flatten)]
    pub filter: SessionQuery,
}

fn parse_capture_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    let is_in_range = (1..=u128::from(CAPTURE_DURATION_MS_MAX)).contains(&duration.as_millis());
    is_in_range.then_some(duration).ok_or_else(|| "the duration must be between 1ms and 1h".to_owned())
}
