//! Arguments of `explain` that test a policy.

use clap::{Args, ValueEnum};
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct PolicyTestArgs {
    /// Trace a new flow under this policy file without applying it. `-` reads standard input.
    ///
    /// Only this node traces the flow, with its current routes, lists and blocks. It ignores existing sessions and
    /// sends no packets. With --at, the file's schedules are evaluated for that time.
    #[arg(long, value_name = "FILE", requires = "source")]
    pub policy: Option<PathBuf>,
    /// Exit with code 0 if the flow gets this verdict on every node in its path, with 5 if it gets the other one,
    /// and with 1 if the trace cannot tell.
    ///
    /// A flow is denied if the policy or a block drops it. A missing route, a reached limit or a node that does
    /// not respond meets neither expectation.
    #[arg(long, value_name = "VERDICT", requires = "source")]
    pub expect: Option<Expectation>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Expectation {
    Permit,
    Deny,
}
