//! The memory of a process.

use std::path::PathBuf;

use super::read_file;
use crate::LabError;

/// Returns a field of `/proc/PID/status`, such as `VmRSS:`.
pub(crate) fn memory_kib(pid: i32, field: &str) -> Result<u64, LabError> {
    let path = PathBuf::from(format!("/proc/{pid}/status"));
    let status = read_file(&path)?;
    let value =
        status.lines().find_map(|l| l.strip_prefix(field)?.split_ascii_whitespace().next()?.parse().ok());
    value.ok_or_else(|| LabError::CheckFailed(format!("no {field} in {}", path.display())))
}
