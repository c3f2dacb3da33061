//! The lab's error type. The messages say what to do next.

use std::path::PathBuf;

/// The command that builds both binaries in this program's profile.
const BUILD_COMMAND: &str = if cfg!(debug_assertions) { "cargo build" } else { "make build" };

/// An error from a lab operation.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// Network namespaces, XDP and AF_XDP require root.
    #[error("this needs root (network namespaces, XDP, AF_XDP); run: sudo {command}")]
    NotRoot {
        /// The command line to repeat under sudo.
        command: String,
    },
    /// The lab name cannot be used in namespace and directory names.
    #[error("lab name {name:?}: use 1 to {max} of a-z, 0-9 and '-', not starting or ending with '-'")]
    BadName {
        name: String,
        /// The maximum length of a name.
        max: usize,
    },
    /// An option's value is out of range or not supported.
    #[error("--{option}: {reason}")]
    BadOption {
        /// The long name of the option.
        option: &'static str,
        /// The problem with the value, and the valid values.
        reason: String,
    },
    /// A lab with this name already exists.
    #[error("lab {name} exists already; remove it with: tidegate-lab down --name {name}")]
    LabExists { name: String },
    /// No lab with this name exists.
    #[error("no lab {name}; make one with: tidegate-lab up --name {name}")]
    LabNotFound { name: String },
    /// An external command failed.
    #[error("`{command}` failed ({status}): {stderr}")]
    CommandFailed {
        /// The program and its arguments.
        command: String,
        status: String,
        /// The end of the command's standard error output.
        stderr: String,
    },
    /// A required program is not installed.
    #[error("cannot run `{program}`: {source}; install it with: make setup")]
    ProgramMissing { program: String, source: std::io::Error },
    /// A Tidegate binary was not found.
    #[error("there is no `{name}` binary at {}; build it with: {BUILD_COMMAND}", path.display())]
    BinaryNotFound { name: &'static str, path: PathBuf },
    /// A binary under test is older than one of its sources.
    #[error(
        "the binaries in {} are older than {}; rebuild them with: {BUILD_COMMAND}",
        directory.display(),
        newer_source.display()
    )]
    StaleBinary { directory: PathBuf, newer_source: PathBuf },
    /// A benchmark was started with a binary that is not fully optimised.
    #[error("benchmarks need release builds of `tidegate` and `tidegate-lab`; run: make bench")]
    NotReleaseBuild,
    /// A file or directory could not be read or written.
    #[error("{action} {}: {source}", path.display())]
    File {
        /// The attempted operation, such as `write`.
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// A system call failed.
    #[error("{operation}: {source}")]
    System {
        /// The attempted operation.
        operation: String,
        source: std::io::Error,
    },
    /// The daemon exited before it was ready.
    #[error("{node} ended before it was ready ({status}); its log ends with:\n{log_tail}")]
    DaemonExited { node: String, status: String, log_tail: String },
    /// The daemon did not become ready in time.
    #[error("{node} was not ready after {waited_s} s: {last_response}; its log ends with:\n{log_tail}")]
    NotReady {
        node: String,
        waited_s: u64,
        /// The last response of the readiness check.
        last_response: String,
        log_tail: String,
    },
    /// The program received Ctrl-C or a termination request.
    #[error("interrupted")]
    Interrupted,
    /// The machine cannot sustain a benchmark's load. This is not a product failure, but there is no result.
    #[error("{0}")]
    MachineTooSlow(String),
    /// One of the lab's checks failed.
    #[error("{0}")]
    CheckFailed(String),
}

impl LabError {
    /// Creates an error for a failed system call. `operation` describes the attempted operation.
    pub fn system(operation: impl Into<String>, source: impl Into<std::io::Error>) -> LabError {
        LabError::System { operation: operation.into(), source: source.into() }
    }

    /// Returns the process exit code for this error: 2 for usage errors, 130 for an interruption, and
    /// otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            LabError::BadName { .. }
            | LabError::BadOption { .. }
            | LabError::NotRoot { .. }
            | LabError::NotReleaseBuild => 2,
            LabError::Interrupted => 130,
            _ => 1,
        }
    }
}
