//! Writes to stdout or stderr in a thread of its own: a reader or terminal that stands still must not make gaps where there are
//! none.

use super::draw;
use crate::OutputFormat;
use crate::output::write_failure;
use crate::top::terminal::EndSignals;
use ratatui::crossterm::terminal::size;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::SystemTime;
use tidegate_api::ProbeReport;
use tidegate_api::exit::VerbFailure;

/// What waits to be written. More is left out, and the next line says how much.
const WAITING_MAX: usize = 256;
/// Lines of a table's terminal that are left for what has happened.
const LINES_LEFT: u16 = 4;

enum Say {
    Line(String),
    /// In the place of the table before.
    Table(Box<ProbeReport>),
    /// In the place of the last table.
    Last(String),
}

/// Prints lines, and a table below them if there is a terminal.
pub(super) struct ProbePrinter {
    sender: SyncSender<Say>,
    thread: JoinHandle<Result<(), VerbFailure>>,
    has_table: bool,
    left_out: u64,
}

/// Where lines go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LineOutput {
    Stdout,
    /// Stdout is for something else.
    Stderr,
}

impl ProbePrinter {
    pub(super) fn start(output: OutputFormat, lines: LineOutput) -> ProbePrinter {
        let is_dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
        let has_table = lines == LineOutput::Stdout && io::stdout().is_terminal() && !is_dumb;
        let (sender, receiver) = sync_channel(WAITING_MAX);
        let thread = std::thread::spawn(move || match lines {
            LineOutput::Stdout => write_all(&receiver, output, io::stdout()),
            LineOutput::Stderr => write_all(&receiver, output, io::stderr()),
        });
        ProbePrinter { sender, thread, has_table, left_out: 0 }
    }

    /// Whether a table is shown.
    pub(super) fn has_table(&self) -> bool {
        self.has_table
    }

    /// A line, with the time before it.
    pub(super) fn say(&mut self, text: &str) -> Result<(), VerbFailure> {
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        let more = match self.left_out {
            0 => String::new(),
            count => format!(" ({count} earlier lines omitted)"),
        };
        self.send(Say::Line(format!("{time}  {text}{more}\n")))
    }

    /// A value on one line.
    pub(super) fn say_json(&mut self, value: &impl Serialize) -> Result<(), VerbFailure> {
        let text = serde_json::to_string(value).map_err(|e| VerbFailure::error(e.to_string()))?;
        self.send(Say::Line(text + "\n"))
    }

    /// A table in the place of the last one.
    pub(super) fn show(&mut self, report: ProbeReport) -> Result<(), VerbFailure> {
        self.send(Say::Table(Box::new(report)))
    }

    /// Writes a last text, and waits until it is written, or the operator has enough of waiting.
    pub(super) async fn end(self, last: String, ends: &mut EndSignals) -> Result<(), VerbFailure> {
        let joining = tokio::task::spawn_blocking(move || {
            // If the reader is gone, the thread says so.
            let _ = self.sender.send(Say::Last(last));
            drop(self.sender);
            self.thread.join()
        });
        match ends.unless(joining).await {
            Some(Ok(written)) => written,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
            None => Ok(()),
        }
    }

    fn send(&mut self, say: Say) -> Result<(), VerbFailure> {
        match self.sender.try_send(say) {
            Ok(()) => self.left_out = 0,
            Err(TrySendError::Full(_)) => self.left_out += 1,
            // The reader went away, as `head` does.
            Err(TrySendError::Disconnected(_)) => {
                return Err(write_failure(io::ErrorKind::BrokenPipe.into()));
            }
        }
        Ok(())
    }
}

/// What is on the screen below the lines.
#[derive(Default)]
struct ProbeTable {
    text: String,
}

impl ProbeTable {
    /// Moves back to its first line, and clears from there on.
    fn erased(&self) -> String {
        match self.text.lines().count() {
            0 => String::new(),
            lines => format!("\x1b[{lines}A\x1b[J"),
        }
    }
}

fn write_all(receiver: &Receiver<Say>, output: OutputFormat, mut out: impl Write) -> Result<(), VerbFailure> {
    let mut table = ProbeTable::default();
    for say in receiver {
        let erased = table.erased();
        let above = match say {
            Say::Line(line) => line,
            Say::Table(report) => {
                table.text = fitting(&report, output);
                String::new()
            }
            Say::Last(text) => {
                table.text = String::new();
                text
            }
        };
        let text = format!("{erased}{above}{}", table.text);
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(write_failure)?;
    }
    Ok(())
}

/// What the terminal has room for. A line that it would wrap could not be erased.
fn fitting(report: &ProbeReport, output: OutputFormat) -> String {
    // Serial lines do not say their size.
    let (width, height) = size().ok().filter(|(width, height)| *width > 0 && *height > 0).unwrap_or((80, 24));
    let lines = usize::from(height.saturating_sub(LINES_LEFT).max(1));
    let text = draw::text(report, output, lines);
    text.lines()
        .take(lines)
        .map(|line| line.chars().take(width.into()).chain(['\n']).collect::<String>())
        .collect()
}
