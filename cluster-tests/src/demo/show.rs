//! The demo's output: one line per event, with the time since the start.

use std::io::{IsTerminal, Write};
use std::time::Instant;

/// Prints to standard output.
pub(super) struct Show {
    start: Instant,
    terminal: bool,
}

impl Show {
    pub(super) fn start() -> Show {
        Show { start: Instant::now(), terminal: std::io::stdout().is_terminal() }
    }

    /// Announces a step.
    pub(super) fn say(&self, text: &str) {
        self.line(&format!("{:5.1} s    {text}", self.seconds()));
    }

    /// Reports a successful check.
    pub(super) fn passed(&self, text: &str) {
        self.line(&format!("{:5.1} s ok {text}", self.seconds()));
    }

    /// Starts a part of the demo.
    pub(super) fn heading(&self, text: &str) {
        self.line(&format!("\n{text}"));
    }

    /// Shows a transient status line, if standard output is a terminal.
    pub(super) fn progress(&self, text: &str) {
        if self.terminal {
            let mut out = std::io::stdout().lock();
            // Progress output is optional, so ignore write errors.
            let _ = write!(out, "\r{:5.1} s    {text}\x1b[K", self.seconds());
            let _ = out.flush();
        }
    }

    /// Prints the final summary.
    pub(super) fn end(&self) {
        self.line(&format!("\nEvery check passed in {:.1} s, and the lab has been removed.", self.seconds()));
    }

    fn line(&self, text: &str) {
        let wipe = if self.terminal { "\r\x1b[K" } else { "" };
        let mut out = std::io::stdout().lock();
        // A closed pipe must not stop the checks.
        let _ = writeln!(out, "{wipe}{text}");
    }

    fn seconds(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }
}
