//! The lab's thin wrappers around external programs, HTTP, network namespaces, processes and signals.

mod binaries;
mod command;
pub(crate) mod deadline;
mod http;
mod memory;
mod netns;
mod process;
mod stacks;
mod stalls;
mod stop;
mod unpacked;

pub use binaries::{find_binary, require_release_builds};
pub use command::{ProgramOutput, require_root, run};
pub use http::HttpConnection;
pub(crate) use memory::memory_kib;
pub use netns::{Netns, run_in};
pub use process::{ProcessId, pin_to_cpu};
pub use stacks::describe_kernel_stacks;
pub use stalls::StallMonitor;
pub use stop::StopFlag;
pub use unpacked::UnpackedPackages;

use std::path::Path;

use crate::LabError;

/// Reads a file. An error includes the path.
pub fn read_file(path: &Path) -> Result<String, LabError> {
    std::fs::read_to_string(path).map_err(|source| LabError::File {
        action: "read",
        path: path.into(),
        source,
    })
}

/// Writes a file. An error includes the path.
pub fn write_file(path: &Path, text: &str) -> Result<(), LabError> {
    std::fs::write(path, text).map_err(|source| LabError::File { action: "write", path: path.into(), source })
}
