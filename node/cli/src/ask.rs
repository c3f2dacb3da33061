//! Confirmation prompts for disruptive commands.

use super::output::write_failure;
use std::io::{self, IsTerminal, Write};
use tidegate_api::exit::{Exit, VerbFailure};

/// Returns true if stdin and stderr are both terminals, so that the user can be prompted.
pub(super) fn terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Fails with exit code 4 if confirmation is impossible, that is, without `--yes` and without a terminal.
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

/// Prompts for confirmation unless `--yes` was given. Fails with exit code 4 if the user declines.
pub(super) fn confirm(yes: bool, question: &str) -> Result<(), VerbFailure> {
    if yes {
        return Ok(());
    }
    match is_yes(question)? {
        true => Ok(()),
        false => Err(VerbFailure::new(Exit::Refused, "nothing was changed")),
    }
}

/// Prompts on stderr, and returns true if the user enters `y` or `yes`.
pub(super) fn is_yes(question: &str) -> Result<bool, VerbFailure> {
    eprint!("{question} [y/N] ");
    io::stderr().flush().map_err(write_failure)?;
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(|e| VerbFailure::error(format!("cannot read the answer: {e}")))?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
