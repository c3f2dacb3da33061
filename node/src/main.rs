//! The `tidegate` binary, which combines the daemon and command-line crates.
#![forbid(unsafe_code)]

use tidegate_cli::DaemonEntryPoints;
use tidegate_daemon::{pause_parent, predict_startup, run};

fn main() -> std::process::ExitCode {
    tidegate_cli::main(&DaemonEntryPoints { run_daemon: run, predict_startup, pause_parent })
}
