//! Collects diagnostics from the cluster after a chaos test violation.

use std::path::{Path, PathBuf};

use crate::LabError;
use crate::lab::{Lab, LabMember};
use crate::sys::write_file;

const EVIDENCE_DIR: &str = "target/chaos";
/// Commands run on each member. The output of the first `PRINTED_COMMAND_COUNT` commands is also printed.
const DIAGNOSTIC_COMMANDS: [&[&str]; 12] = [
    &["status", "-o", "wide"],
    &["group", "list"],
    &["cluster", "members"],
    &["sync", "status", "-o", "wide"],
    &["session", "verify"],
    &["drops", "--nonzero"],
    &["port", "list"],
    &["block"],
    &["list", "show"],
    &["list", "show", "denied"],
    &["cluster", "history"],
    &["events"],
];
const PRINTED_COMMAND_COUNT: usize = 2;

/// Saves each member's command output and log in the directory `name`, and returns its path. Also prints each
/// member's status and the tail of its log.
pub(super) fn save_diagnostics(lab: &Lab, name: &str) -> Result<PathBuf, LabError> {
    let directory = Path::new(EVIDENCE_DIR).join(name);
    std::fs::create_dir_all(&directory).map_err(|source| LabError::File {
        action: "make",
        path: directory.clone(),
        source,
    })?;
    for member in lab.members().filter(|member| !member.has_exited()) {
        // A member stopped with SIGSTOP would not respond.
        member.thaw()?;
    }
    for member in lab.members() {
        let outputs = DIAGNOSTIC_COMMANDS.map(|arguments| command_transcript(member, arguments));
        println!("--- {}:\n{}", member.name(), outputs[..PRINTED_COMMAND_COUNT].concat());
        println!("--- its log ends with:\n{}\n---", member.log_tail());
        write_file(&directory.join(format!("{}.txt", member.name())), &outputs.concat())?;
        write_file(&directory.join(format!("{}.log", member.name())), &member.log()?)?;
    }
    Ok(directory)
}

fn command_transcript(member: LabMember<'_>, arguments: &[&str]) -> String {
    let text = match member.tidegate(arguments) {
        Ok(output) => format!("{}{}", output.stdout, output.stderr),
        Err(error) => format!("{error}\n"),
    };
    format!("$ tidegate {}\n{text}", arguments.join(" "))
}
