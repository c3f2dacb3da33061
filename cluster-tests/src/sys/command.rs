//! Runs external programs.

use std::process::{Command, Stdio};

use crate::LabError;

/// Exit status and output of a finished program.
#[derive(Debug, Clone)]
pub struct ProgramOutput {
    /// True if the exit code was 0.
    pub success: bool,
    /// The exit code, or `None` if a signal killed the program.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a program to completion and returns its standard output. A nonzero exit code is an error.
pub fn run(program: &str, arguments: &[&str]) -> Result<String, LabError> {
    let output = capture_output(Command::new(program), program, arguments)?;
    if output.success {
        return Ok(output.stdout);
    }
    Err(LabError::CommandFailed {
        command: std::iter::once(program).chain(arguments.iter().copied()).collect::<Vec<_>>().join(" "),
        status: output.code.map_or("killed".into(), |code| format!("exit code {code}")),
        stderr: output.stderr.trim_end().to_owned(),
    })
}

/// Runs `command` to completion with `arguments` appended. `program` is used only in the error message.
pub(super) fn capture_output(
    mut command: Command,
    program: &str,
    arguments: &[&str],
) -> Result<ProgramOutput, LabError> {
    let output = command
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|source| LabError::ProgramMissing { program: program.to_owned(), source })?;
    Ok(ProgramOutput {
        success: output.status.success(),
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// Fails unless the process runs as root. The error includes the command line to run again.
pub fn require_root() -> Result<(), LabError> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let command = std::env::args().collect::<Vec<_>>().join(" ");
    Err(LabError::NotRoot { command })
}
