//! `session capture`: the command line.

use super::args_policy::duration;
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;
use tidegate_api::{CAPTURE_MS_MAX, SessionQuery};

/// `session capture`.
#[derive(Args, Debug)]
pub struct CaptureArgs {
    /// One session, as `session list` prints its id. Without it the filters say which packets.
    #[arg(value_name = "ID", conflicts_with = "id")]
    pub session: Option<String>,
    /// The file, which only its owner may read; - is stdout. One that exists is replaced only with --yes.
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// End after so long: seconds, or such as 30s, 5m. At most 1h.
    #[arg(long = "for", value_name = "DURATION", default_value = "1m", value_parser = lasts)]
    pub lasts: Duration,
    /// End before the packets in the file are more than so many megabytes.
    #[arg(long, value_name = "MB", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub max_size: u64,
    /// Only the first bytes of each frame, 64 or more. 128 have the headers, and little else.
    #[arg(short, long, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(64..))]
    pub snaplen: Option<u16>,
    /// Only on the node that is asked.
    #[arg(long, conflicts_with_all = ["node", "owner"])]
    pub local: bool,
    /// Which packets.
    #[command(flatten)]
    pub filter: SessionQuery,
}

fn lasts(text: &str) -> Result<Duration, String> {
    let lasts = duration(text)?;
    let is_sane = (1..=u128::from(CAPTURE_MS_MAX)).contains(&lasts.as_millis());
    is_sane.then_some(lasts).ok_or_else(|| "out of range; write 1ms to 1h".to_owned())
}
