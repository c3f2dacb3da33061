//! The rows of the table that `session list` prints. A row is one string, with tabs between its cells.
//!
//! The daemon formats most rows, so that it need not send every field of a session. The CLI formats the rest
//! from their `SessionDetails`.

use crate::SessionDetails;
use crate::markup::escape_line;
use crate::value_text::{push_bytes, push_duration, push_endpoint};
use std::borrow::Cow;
use std::fmt::{Display, Write};

/// The headings of the cells that [`SessionRow::write`] writes. Releases exchange these rows, so other columns
/// need another endpoint.
pub const HEADINGS: [&str; 10] =
    ["ID", "PROTO", "STATE", "SOURCE", "DESTINATION", "POLICY", "REMAINING", "PACKETS", "BYTES", "OWNER"];

/// The values in a session's row of the default table.
pub struct SessionRow<'a> {
    pub id: &'a dyn Display,
    pub protocol: &'a str,
    pub state: &'a str,
    /// The address and port.
    pub source: (&'a dyn Display, Option<u16>),
    /// The address and port.
    pub destination: (&'a dyn Display, Option<u16>),
    pub policy_rule: &'a str,
    pub remaining_s: Option<f64>,
    /// The total of both directions.
    pub packets: u64,
    /// The total of both directions.
    pub bytes: u64,
    pub owner_node: &'a str,
}

impl<'a> From<&'a SessionDetails> for SessionRow<'a> {
    fn from(session: &'a SessionDetails) -> SessionRow<'a> {
        let SessionDetails { forward, reply, .. } = session;
        SessionRow {
            id: &session.id,
            protocol: &session.protocol,
            state: &session.state,
            source: (&forward.source, forward.source_port),
            destination: (&forward.destination, forward.destination_port),
            policy_rule: &session.policy_rule,
            remaining_s: session.remaining_s,
            packets: forward.packets.saturating_add(reply.packets),
            bytes: forward.bytes.saturating_add(reply.bytes),
            owner_node: &session.owner_node,
        }
    }
}

impl SessionRow<'_> {
    /// Replaces `row` with the cells from ID to DESTINATION, with which the wide table also begins.
    pub fn write_common_cells(&self, row: &mut String) {
        row.clear();
        _ = write!(row, "{}", self.id);
        push_cell(row, self.protocol);
        push_cell(row, self.state);
        for (address, port) in [self.source, self.destination] {
            row.push('\t');
            push_endpoint(row, address, port);
        }
    }

    /// Replaces `row` with all cells.
    pub fn write(&self, row: &mut String) {
        self.write_common_cells(row);
        push_cell(row, self.policy_rule);
        row.push('\t');
        push_duration(row, self.remaining_s);
        _ = write!(row, "\t{}\t", self.packets);
        push_bytes(row, self.bytes);
        push_cell(row, self.owner_node);
    }
}

/// Appends a cell to a row that has at least one. The text is escaped, so that it contains no tab.
pub fn push_cell(row: &mut String, text: &str) {
    row.push('\t');
    row.push_str(&escape_line(text));
}

/// Returns the cells of a row. They are escaped again, because the row may come from another member.
pub fn cells(row: &str) -> impl Iterator<Item = Cow<'_, str>> {
    row.split('\t').map(escape_line)
}

/// Replaces `line` with the row's cells, padded to `column_widths`, and a newline.
pub fn write_aligned(line: &mut String, row: &str, column_widths: &[usize]) {
    line.clear();
    for (cell, width) in cells(row).zip(column_widths) {
        line.push_str(&cell);
        line.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.chars().count()) + 2));
    }
    line.truncate(line.trim_end().len());
    line.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a column moves or changes its format, or if a name can add a cell or a control character.
    #[test]
    fn row_is_formatted_escaped_and_aligned() {
        let (mut row, mut line) = ("old".to_owned(), "old".to_owned());
        let values = SessionRow {
            id: &"1-a-2",
            protocol: "tcp",
            state: "reset",
            source: (&"2001:db8::1", Some(80)),
            destination: (&"2001:db8::2", None),
            policy_rule: "é\tb",
            remaining_s: Some(61.0),
            packets: 3,
            bytes: 1536,
            owner_node: "n1",
        };
        values.write(&mut row);
        assert_eq!(cells(&row).count(), HEADINGS.len());
        write_aligned(&mut line, &row, &[6, 1, 5, 0, 0, 5, 0, 2, 0, 9]);
        assert_eq!(
            line,
            "1-a-2   tcp  reset  [2001:db8::1]:80  2001:db8::2  é\\tb   1m01s  3   1.5 KiB  n1\n"
        );
        write_aligned(&mut line, "\x1b\t\t", &[1, 1, 1]);
        assert_eq!(line, "\\u{1b}\n");
    }
}
