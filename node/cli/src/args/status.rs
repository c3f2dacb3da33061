//! Arguments of `status`.

use super::policy::parse_duration;
use clap::{Args, ValueEnum};
use std::time::Duration;

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Exit with code 0 if this requirement is met, and with code 5 if it is not.
    #[arg(long, value_name = "REQUIREMENT", value_enum)]
    pub require: Option<Requirement>,
    /// Wait this long for the daemon to answer and the requirement to be met, such as 30s or 5m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "require")]
    pub wait: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Requirement {
    /// This node can forward traffic, even if it is drained (as in /readyz).
    Ready,
    /// The cluster would survive the loss of any one node, and its format allows a rolling upgrade to this release.
    Redundant,
}
