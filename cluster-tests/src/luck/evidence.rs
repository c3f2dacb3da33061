//! What is kept of a pair with which something is wrong.

use std::path::{Path, PathBuf};

use super::pair::Pair;
use crate::LabError;
use crate::lab::LabMember;
use crate::sys::write_file;

const FOLDER: &str = "target/luck";
/// What each member is asked: the first two are printed, too.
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

/// Writes what all members say, and their logs, into a folder of that name. Prints the states and the logs' ends.
pub(super) fn keep(pair: &Pair, name: &str) -> Result<PathBuf, LabError> {
    let folder = Path::new(FOLDER).join(name);
    std::fs::create_dir_all(&folder).map_err(|source| LabError::File {
        action: "make",
        path: folder.clone(),
        source,
    })?;
    for member in pair.lab.members().filter(|member| !member.has_ended()) {
        // One that stands still would not answer.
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
