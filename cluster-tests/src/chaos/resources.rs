//! Reports the memory and the file descriptors of the daemons, so that a long run shows leaks.

use crate::LabError;
use crate::lab::{Lab, LabMember};
use crate::sys::deadline::check_failed;
use crate::sys::memory_kib;

pub(super) fn print_resources(lab: &Lab) -> Result<(), LabError> {
    let members: Vec<String> = lab.members().map(describe).collect::<Result<_, LabError>>()?;
    println!("         {}", members.join("; "));
    Ok(())
}

/// Includes the process ID, because a restart resets both figures.
fn describe(member: LabMember<'_>) -> Result<String, LabError> {
    let pid: i32 = member.pid().ok_or_else(|| check_failed(format!("{} is not running", member.name())))?;
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .map_err(|error| LabError::system("count file descriptors", error))?;
    let memory_mib: u64 = memory_kib(pid, "RssAnon:")? / 1_024;
    Ok(format!("{} (pid {pid}): {memory_mib} MiB, {} descriptors", member.name(), descriptors.count()))
}
