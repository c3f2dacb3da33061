//! Collects diagnostics from the cluster after a chaos test violation.

use std::path::{Path, PathBuf};

use super::pair::Pair;
use crate::LabError;
use crate::lab::LabMember;
use crate::sys::write_file;

const FOLDER: &str = "target/luck";
/// Commands run on each member. The output of the first `PRINTED` commands is also printed.
const QUESTIONS: [&[&str]; 9] = [
    &["status", "-o", "wide"],
    &["group", "list"],
    &["cluster", "members"],
    &["sync", "status", "-o", "wide"],
    &["session", "verify"],
    &["drops", "--nonzero"],
    &["port", "list"],
    &["cluster", "history"],
    &["events"],
];
const PRINTED: usize = 2;

/// Saves each member's command output and log in the directory `name`, and returns its path. Also prints each
/// member's status and the tail of its log.
pub(super) fn keep(pair: &Pair, name: &str) -> Result<PathBuf, LabError> {
    let folder = Path::new(FOLDER).join(name);
    std::fs::create_dir_all(&folder).map_err(|source| LabError::File {
        action: "make",
        path: folder.clone(),
        source,
    })?;
    for member in pair.lab.members().filter(|member| !member.has_ended()) {
        // A member stopped with SIGSTOP would not respond.
        member.thaw()?;
    }
    for member in pair.lab.members() {
        let answers = QUESTIONS.map(|verb| ask(member, verb));
        println!("--- {}:\n{}", member.name(), answers[..PRINTED].concat());
        println!("--- its log ends with:\n{}\n---", member.log_tail());
        write_file(&folder.join(format!("{}.txt", member.name())), &answers.concat())?;
        write_file(&folder.join(format!("{}.log", member.name())), &member.log()?)?;
    }
    Ok(folder)
}

fn ask(member: LabMember<'_>, verb: &[&str]) -> String {
    let said = match member.tidegate(verb) {
        Ok(output) => format!("{}{}", output.stdout, output.stderr),
        Err(error) => format!("{error}\n"),
    };
    format!("$ tidegate {}\n{said}", verb.join(" "))
}
