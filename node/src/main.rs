//! The `tidegate` binary, which combines the daemon and command-line crates.
#![forbid(unsafe_code)]

use tidegate_cli::DaemonVerbs;
use tidegate_daemon::{hold_parent, run};

fn main() -> std::process::ExitCode {
    tidegate_cli::main(&DaemonVerbs { run, hold_parent })
}
