//! The exit codes of all commands, and the error type that carries them.

use schemars::JsonSchema;
use std::process::ExitCode;

/// The outcome of a command. The exit codes are a stable part of the command-line interface.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// The command succeeded. The exit code is 0.
    Ok,
    /// The command failed. The exit code is 1.
    Error,
    /// The command line, a configuration file or a policy file is invalid. The exit code is 2.
    Usage,
    /// No daemon responds on the control socket, the cluster has no quorum, or the outcome of a change is
    /// unknown. The exit code is 3.
    Unreachable,
    /// A safety check refused the command, for example because a required confirmation was not given or the
    /// target of a switchover is not ready. The exit code is 4.
    Refused,
    /// The command completed, but something is unhealthy, the response is incomplete or a drill failed. The
    /// exit code is 5.
    Degraded,
}

impl Exit {
    /// Returns the numeric process exit code.
    pub fn code(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Error => 1,
            Exit::Usage => 2,
            Exit::Unreachable => 3,
            Exit::Refused => 4,
            Exit::Degraded => 5,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit.code())
    }
}

/// A failed command: the message to print on stderr, and the exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CommandFailure {
    pub exit_code: Exit,
    /// A description of the failure and how to fix it. Empty if there is nothing more to print.
    pub message: String,
}

/// The result of running a command.
pub type CommandResult = Result<Exit, CommandFailure>;

impl CommandFailure {
    pub fn new(exit_code: Exit, message: impl Into<String>) -> Self {
        CommandFailure { exit_code, message: message.into() }
    }

    /// Creates a general error (exit code 1).
    pub fn error(message: impl Into<String>) -> Self {
        CommandFailure::new(Exit::Error, message)
    }

    /// Creates a usage or configuration error (exit code 2).
    pub fn usage_error(message: impl Into<String>) -> Self {
        CommandFailure::new(Exit::Usage, message)
    }
}
