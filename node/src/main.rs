//! The `tidegate` binary, which combines the daemon and command-line crates.
#![forbid(unsafe_code)]

use tidegate_cli::DaemonEntryPoints;
use tidegate_daemon::{find_startup_errors, pause_parent, run};

fn main() -> std::process::ExitCode {
    tidegate_cli::main(&DaemonEntryPoints { run_daemon: run, find_startup_errors, pause_parent })
}
