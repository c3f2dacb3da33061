//! Asking before harm.

use super::output::write_failure;
use std::io::{self, IsTerminal, Write};
use tidegate_api::exit::{Exit, VerbFailure};

/// Whether there is somebody to ask.
pub(super) fn terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Without `--yes` and without a terminal nothing is done: exit code 4.
pub(super) fn gate(yes: bool, what: &str) -> Result<(), VerbFailure> {
    if yes || terminal() {
        return Ok(());
    }
    Err(VerbFailure::new(
        Exit::Refused,
        format!(
            "{what}. This needs confirmation, but there is no terminal to prompt on; nothing was changed\n  \
             help: add `--yes` to proceed without confirmation"
        ),
    ))
}

/// Asks, unless `--yes` has answered. A no ends the verb with exit code 4.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), VerbFailure> {
    if yes {
        return Ok(());
    }
    match is_yes(question)? {
        true => Ok(()),
        false => Err(VerbFailure::new(Exit::Refused, "nothing was changed")),
    }
}

/// Whether the answer is yes.
pub(super) fn is_yes(question: &str) -> Result<bool, VerbFailure> {
    eprint!("{question} [y/N] ");
    io::stderr().flush().map_err(write_failure)?;
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(|e| VerbFailure::error(format!("cannot read the answer: {e}")))?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
