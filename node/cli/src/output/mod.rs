//! Output helpers for tables, JSON and human-readable values, including the handling of a closed stdout.
//!
//! Text for people is escaped here, because it can quote files, other programs and remote hosts. Only the
//! functions named `*_verbatim` and the JSON functions write their text unchanged.

#[macro_use]
mod macros;

pub(super) mod layout;

use super::OutputFormat;
use serde::Serialize;
use std::borrow::Cow;
use std::io::{self, Write};
use tidegate_api::UnansweredNode;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::markup::{escape_line, escape_message, escape_multiline};
use tidegate_api::value_text::{push_bytes, push_duration, push_endpoint};

/// Converts an error from writing to stdout. A broken pipe (`| head`) is not an error: the command exits
/// silently with code 0.
pub(super) fn stdout_failure(e: io::Error) -> CommandFailure {
    if e.kind() == io::ErrorKind::BrokenPipe {
        CommandFailure::new(Exit::Ok, "")
    } else {
        CommandFailure::error(format!("cannot write to stdout: {e}"))
    }
}

/// Writes text for people to stdout, with invisible characters escaped, and flushes.
pub(super) fn print(text: &str) -> Result<(), CommandFailure> {
    print_verbatim(&escape_multiline(text))
}

/// Implements `eprint!` and `eprintln!`.
pub(super) fn eprint_escaped(text: &str) {
    eprint_verbatim(&escape_multiline(text));
}

/// Writes text with the command's own terminal control sequences to stderr. Ignores write errors, so that a
/// closed stderr neither stops the command nor changes its exit code.
pub(super) fn eprint_verbatim(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Escapes the cells of a table row. Call this before measuring them, because escaping makes text wider.
pub(super) fn escape_cells(row: &mut [String]) {
    for cell in row {
        if let Cow::Owned(escaped) = escape_line(cell) {
            *cell = escaped;
        }
    }
}

/// Writes an export or JSON to stdout unchanged, and flushes.
pub(super) fn print_verbatim(text: &str) -> Result<(), CommandFailure> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(stdout_failure)
}

pub(super) fn print_json<T: Serialize>(value: &T) -> Result<(), CommandFailure> {
    let text = serde_json::to_string_pretty(value).map_err(|e| CommandFailure::error(e.to_string()))?;
    print_verbatim(&(text + "\n"))
}

/// Prints a value as JSON with `-o json`, and otherwise as formatted by `format_text`.
pub(super) fn print_as_json_or_text<T: Serialize>(
    output: OutputFormat,
    value: &T,
    format_text: impl FnOnce(&T) -> String,
) -> Result<(), CommandFailure> {
    if output == OutputFormat::Json { print_json(value) } else { print(&format_text(value)) }
}

pub(super) fn print_table(
    header: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Result<(), CommandFailure> {
    print(&format_table(header, rows))
}

/// Formats a table with a header, fitted to the terminal.
pub(super) fn format_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut rows: Vec<Vec<String>> = rows.into_iter().collect();
    rows.iter_mut().for_each(|row| escape_cells(row));
    layout::render_table(header, rows, layout::terminal_width())
}

/// Prints "name: value" lines, aligned.
pub(super) fn print_fields(fields: &[(impl AsRef<str>, String)]) -> Result<(), CommandFailure> {
    print(&format_fields(fields))
}

fn format_fields(fields: &[(impl AsRef<str>, String)]) -> String {
    let labels: Vec<String> =
        fields.iter().map(|(name, _)| format!("{}:", escape_line(name.as_ref()))).collect();
    let width = labels.iter().map(String::len).max().unwrap_or(0);
    labels
        .iter()
        .zip(fields)
        .map(|(label, (_, value))| format!("{label:width$} {}\n", escape_message(value)))
        .collect()
}

/// Formats a value, or `-` for `None`.
pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |v| v.to_string())
}

/// Formats seconds as `4.2s`, `29m58s` or `31d23h`, and `None` as `never`.
pub(super) fn format_duration(seconds: Option<f64>) -> String {
    to_text(|out| push_duration(out, seconds))
}

fn to_text(push: impl FnOnce(&mut String)) -> String {
    let mut text = String::new();
    push(&mut text);
    text
}

/// Formats the reminder to confirm the policy within `remaining_s` seconds.
pub(super) fn policy_confirmation_reminder(remaining_s: f64) -> String {
    format!(
        "awaiting confirmation: run `tidegate policy confirm` within {}, or the policy is rolled back\n",
        format_duration(Some(remaining_s))
    )
}

/// Formats an address and optional port. An IPv6 address is put in brackets if there is a port.
pub(super) fn format_endpoint(address: &str, port: Option<u16>) -> String {
    to_text(|out| push_endpoint(out, &address, port))
}

/// Formats a byte count in binary units, such as `1.5 KiB`.
pub(super) fn format_bytes(n: u64) -> String {
    to_text(|out| push_bytes(out, n))
}

/// Reports on stderr the workers that did not respond. Returns `Exit::Degraded` if there are any.
pub(super) fn warn_unanswered_workers(workers: &[u16]) -> Exit {
    if workers.is_empty() {
        return Exit::Ok;
    }
    let list: Vec<String> = workers.iter().map(u16::to_string).collect();
    eprintln!(
        "tidegate: worker {} did not reply in time, so the output is incomplete or out of date; see \
         `tidegate status`",
        list.join(", ")
    );
    Exit::Degraded
}

/// Reports on stderr each node that did not respond, and the `consequence` for the output. Returns
/// `Exit::Degraded` if there are any.
pub(super) fn warn_unanswered_nodes(nodes: &[UnansweredNode], consequence: &str) -> Exit {
    for node in nodes {
        eprintln!(
            "tidegate: cannot query node {} ({}); {consequence}. To check the connection to that node, run \
             `tidegate sync status`",
            node.node, node.reason
        );
    }
    if nodes.is_empty() { Exit::Ok } else { Exit::Degraded }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_bytes_use_correct_units() {
        // Fails if either function uses a wrong divisor.
        assert_eq!(format_duration(None), "never");
        assert_eq!(format_duration(Some(4.25)), "4.2s");
        assert_eq!(format_duration(Some(1799.9)), "29m59s");
        assert_eq!(format_duration(Some(7260.0)), "2h01m");
        assert_eq!(format_duration(Some(2_764_800.0)), "32d00h");
        assert_eq!(format_bytes(1023), "1023 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
    }

    /// Fails if a value adds a line, or if its column is measured before it is escaped.
    #[test]
    fn cells_and_fields_are_escaped_before_layout() {
        let table = format_table(&["A", "B"], [vec!["\x1b\n".to_owned(), "x".to_owned()]]);
        assert_eq!(table, "A         B\n\\u{1b}\\n  x\n");
        let fields = [("a", "1\nstate: ok".to_owned()), ("long", "\u{202e}".to_owned())];
        assert_eq!(format_fields(&fields), "a:    1\\nstate: ok\nlong: \\u{202e}\n");
    }

    #[test]
    fn ipv6_endpoints_are_bracketed() {
        // Without brackets, the port cannot be distinguished from the address.
        assert_eq!(format_endpoint("2001:db8::1", Some(80)), "[2001:db8::1]:80");
        assert_eq!(format_endpoint("10.0.0.1", Some(80)), "10.0.0.1:80");
        assert_eq!(format_endpoint("10.0.0.1", None), "10.0.0.1");
    }
}
