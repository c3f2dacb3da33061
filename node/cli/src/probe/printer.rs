//! Writes probe output to stdout or stderr on a separate thread, so that a stalled reader or terminal cannot
//! cause false gaps in the measurement.

use super::render;
use crate::OutputFormat;
use crate::output::stdout_failure;
use crate::signals::ShutdownSignals;
use ratatui::crossterm::terminal::size;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::SystemTime;
use tidegate_api::ProbeReport;
use tidegate_api::exit::CommandFailure;
use tidegate_api::markup::{escape_line, escape_multiline};

/// Capacity of the output queue. Further messages are dropped. The next message reports how many, unless it
/// is a table or JSON.
const PRINT_QUEUE_CAPACITY: usize = 256;
/// Terminal rows that are reserved for event lines above the table.
const ROWS_RESERVED_FOR_EVENTS: u16 = 4;

enum PrintMessage {
    Line(String),
    /// A report that replaces the table on the screen.
    Table(Box<ProbeReport>),
    /// The final text, which replaces the last table.
    FinalText(String),
}

/// Prints event lines and, on a terminal, a live table below them.
pub(super) struct ProbePrinter {
    print_queue_sender: SyncSender<PrintMessage>,
    thread: JoinHandle<()>,
    /// The write error that stopped the thread. The thread sets it before it closes the queue.
    write_failure: Arc<OnceLock<CommandFailure>>,
    shows_live_table: bool,
    dropped_messages: u64,
}

/// The stream to which event lines are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EventLineDestination {
    Stdout,
    /// Used when stdout is reserved for the JSON report.
    Stderr,
}

impl ProbePrinter {
    pub(super) fn start(output: OutputFormat, line_output: EventLineDestination) -> ProbePrinter {
        let is_dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
        let shows_live_table =
            line_output == EventLineDestination::Stdout && io::stdout().is_terminal() && !is_dumb;
        match line_output {
            EventLineDestination::Stdout => ProbePrinter::spawn(output, io::stdout(), shows_live_table),
            EventLineDestination::Stderr => ProbePrinter::spawn(output, io::stderr(), shows_live_table),
        }
    }

    fn spawn(output: OutputFormat, out: impl Write + Send + 'static, shows_live_table: bool) -> ProbePrinter {
        let (print_queue_sender, receiver) = sync_channel(PRINT_QUEUE_CAPACITY);
        let write_failure: Arc<OnceLock<CommandFailure>> = Arc::default();
        let thread_failure: Arc<OnceLock<CommandFailure>> = Arc::clone(&write_failure);
        let thread: JoinHandle<()> = std::thread::spawn(move || {
            if let Err(failure) = run_writer(&receiver, output, out) {
                let _ = thread_failure.set(failure);
            }
        });
        ProbePrinter { print_queue_sender, thread, write_failure, shows_live_table, dropped_messages: 0 }
    }

    /// Returns true if the output is a terminal that can show the live table.
    pub(super) fn shows_live_table(&self) -> bool {
        self.shows_live_table
    }

    /// Queues a line, prefixed with the current time.
    pub(super) fn print_line(&mut self, text: &str) -> Result<(), CommandFailure> {
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        let omitted_note = match self.dropped_messages {
            0 => String::new(),
            count => format!(" ({count} earlier lines omitted)"),
        };
        self.queue_message(PrintMessage::Line(format!("{time}  {}{omitted_note}\n", escape_line(text))))
    }

    /// Queues `value` as one line of JSON.
    pub(super) fn print_json_line(&mut self, value: &impl Serialize) -> Result<(), CommandFailure> {
        let text = serde_json::to_string(value).map_err(|e| CommandFailure::error(e.to_string()))?;
        self.queue_message(PrintMessage::Line(text + "\n"))
    }

    /// Queues a redraw of the table.
    pub(super) fn redraw_table(&mut self, report: ProbeReport) -> Result<(), CommandFailure> {
        self.queue_message(PrintMessage::Table(Box::new(report)))
    }

    /// Writes the final text and waits until all output is written or a termination signal arrives. Exits the
    /// process if the output is still blocked one second after the signal.
    pub(super) async fn finish(
        self,
        final_text: String,
        signals: &mut ShutdownSignals,
    ) -> Result<(), CommandFailure> {
        let write_failure: Arc<OnceLock<CommandFailure>> = Arc::clone(&self.write_failure);
        let join_task = tokio::task::spawn_blocking(move || {
            // If the output is closed, `write_failure` holds the error.
            let _ = self.print_queue_sender.send(PrintMessage::FinalText(final_text));
            drop(self.print_queue_sender);
            self.thread.join()
        });
        if let Some(Err(panic)) = signals.join_unless_signalled(join_task).await {
            std::panic::resume_unwind(panic);
        }
        write_failure.get().map_or(Ok(()), |failure| Err(copy_failure(failure)))
    }

    fn queue_message(&mut self, message: PrintMessage) -> Result<(), CommandFailure> {
        match self.print_queue_sender.try_send(message) {
            Ok(()) => self.dropped_messages = 0,
            Err(TrySendError::Full(_)) => self.dropped_messages += 1,
            // The writer thread has exited, after either a write error or a panic.
            Err(TrySendError::Disconnected(_)) => {
                return Err(match self.write_failure.get() {
                    Some(failure) => copy_failure(failure),
                    None => CommandFailure::error("the probe's output thread stopped unexpectedly"),
                });
            }
        }
        Ok(())
    }
}

fn copy_failure(failure: &CommandFailure) -> CommandFailure {
    CommandFailure::new(failure.exit_code, failure.message.as_str())
}

/// The table that is currently on the screen below the event lines.
#[derive(Default)]
struct DisplayedTable {
    text: String,
}

impl DisplayedTable {
    /// Returns the escape sequence that moves the cursor to the table's first line and clears the screen from
    /// there.
    fn ansi_erase_sequence(&self) -> String {
        match self.text.lines().count() {
            0 => String::new(),
            lines => format!("\x1b[{lines}A\x1b[J"),
        }
    }
}

fn run_writer(
    receiver: &Receiver<PrintMessage>,
    output: OutputFormat,
    mut out: impl Write,
) -> Result<(), CommandFailure> {
    let mut table = DisplayedTable::default();
    for message in receiver {
        let erase = table.ansi_erase_sequence();
        let text_above_table = match message {
            PrintMessage::Line(line) => line,
            PrintMessage::Table(report) => {
                table.text = format_report_cropped_to_terminal(&report, output);
                String::new()
            }
            PrintMessage::FinalText(text) => {
                table.text = String::new();
                escape_multiline(&text).into_owned()
            }
        };
        let text = format!("{erase}{text_above_table}{}", table.text);
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(stdout_failure)?;
    }
    Ok(())
}

/// Formats the report, cropped to the terminal size. A wrapped line could not be erased correctly.
fn format_report_cropped_to_terminal(report: &ProbeReport, output: OutputFormat) -> String {
    // Serial consoles do not report their size.
    let (width, height) = size().ok().filter(|(width, height)| *width > 0 && *height > 0).unwrap_or((80, 24));
    let lines_max = usize::from(height.saturating_sub(ROWS_RESERVED_FOR_EVENTS).max(1));
    let text = render::format_report(report, output, lines_max);
    escape_multiline(&text)
        .lines()
        .take(lines_max)
        .map(|line| line.chars().take(width.into()).chain(['\n']).collect::<String>())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::exit::Exit;

    struct FailingWriter(io::ErrorKind);

    impl Write for FailingWriter {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(self.0.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Fails if a full disk is treated like a closed pipe, or if only the first failed call reports it.
    #[test]
    fn only_closed_pipe_exits_with_zero() {
        for (kind, exit) in [(io::ErrorKind::BrokenPipe, Exit::Ok), (io::ErrorKind::StorageFull, Exit::Error)]
        {
            let mut printer = ProbePrinter::spawn(OutputFormat::Table, FailingWriter(kind), false);
            while printer.print_line("event").is_ok() {
                std::thread::yield_now();
            }
            let failure = printer.print_line("event").unwrap_err();
            assert_eq!(failure.exit_code, exit, "{kind:?}");
            assert_eq!(failure.message, stdout_failure(kind.into()).message);
        }
    }
}
