//! Fits tables to the width of the terminal without cutting any value.

use comfy_table::{ColumnConstraint, Table, Width, presets};
use std::io::{self, IsTerminal};

/// Spaces between two columns.
const COLUMN_GAP: usize = 2;
/// Text is not wrapped to fewer characters than this, because it would be hard to read.
const MIN_WRAPPED_WIDTH: usize = 24;

/// Returns the width of the terminal on stdout. Returns `None` for a pipe or a file, where scripts expect one line per row.
pub(crate) fn terminal_width() -> Option<usize> {
    let (columns, _) = io::stdout().is_terminal().then(ratatui::crossterm::terminal::size)?.ok()?;
    // A serial console reports a width of 0.
    (columns > 0).then_some(usize::from(columns))
}

/// Formats a table within `max_width` characters, if given. Long text is wrapped inside its column. If that
/// is not enough, each row is formatted as `HEADING: value` pairs instead.
pub(super) fn render_table(header: &[&str], rows: Vec<Vec<String>>, max_width: Option<usize>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header.to_vec());
    if let Some(max_width) = max_width.filter(|_| !rows.is_empty()) {
        let Some(widths) = fit_column_widths(header, &rows, max_width) else {
            return rows.iter().map(|row| format_row_as_labelled_values(header, row, max_width)).collect();
        };
        let with_gap = |width: usize| u16::try_from(width + COLUMN_GAP).unwrap_or(u16::MAX);
        table.set_constraints(
            widths.into_iter().map(|w| ColumnConstraint::Absolute(Width::Fixed(with_gap(w)))),
        );
    }
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP as u16));
    }
    table.trim_fmt() + "\n"
}

/// Returns the width of a table whose columns have these widths.
pub(crate) fn total_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + COLUMN_GAP * widths.len().saturating_sub(1)
}

/// Formats one row as `HEADING: value` pairs, on as many lines as it takes. Continuation lines are indented, and cells that are
/// empty or `-` are left out. Only a single word that is longer than a line exceeds `max_width`.
pub(crate) fn format_row_as_labelled_values(header: &[&str], row: &[String], max_width: usize) -> String {
    const INDENT: &str = "    ";
    let mut lines: Vec<String> = Vec::new();
    let mut append = |separator: &str, text: &str| match lines.last_mut() {
        Some(line) if char_count(line) + separator.len() + char_count(text) <= max_width => {
            line.extend([separator, text])
        }
        Some(_) => lines.push(format!("{INDENT}{text}")),
        None => lines.push(text.to_owned()),
    };
    for (heading, cell) in header.iter().zip(row).filter(|(_, cell)| !["", "-"].contains(&cell.as_str())) {
        let pair = format!("{heading}: {cell}");
        if INDENT.len() + char_count(&pair) <= max_width {
            append("  ", &pair);
        } else {
            // A separator as wide as the line starts a new line.
            let line_break = " ".repeat(max_width);
            for (index, word) in pair.split_whitespace().enumerate() {
                append(if index == 0 { &line_break } else { " " }, word);
            }
        }
    }
    lines.join("\n") + "\n"
}

/// Narrows the widest columns until the table fits. Returns `None` if it cannot fit without splitting a word
/// or narrowing a column below `MIN_WRAPPED_WIDTH`.
fn fit_column_widths(header: &[&str], rows: &[Vec<String>], max_width: usize) -> Option<Vec<usize>> {
    let (mut widths, mut minimums) = (Vec::new(), Vec::new());
    for (column, heading) in header.iter().enumerate() {
        let cells = || rows.iter().filter_map(|row| row.get(column)).map(String::as_str).chain([*heading]);
        widths.push(cells().map(char_count).fold(1, usize::max));
        minimums.push(
            cells().flat_map(str::split_whitespace).map(char_count).fold(MIN_WRAPPED_WIDTH, usize::max),
        );
    }
    while total_width(&widths) > max_width {
        let widest = (0..widths.len()).filter(|&c| widths[c] > minimums[c]).max_by_key(|&c| widths[c])?;
        widths[widest] -= 1;
    }
    Some(widths)
}

fn char_count(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: [&str; 3] = ["NODE", "ADDRESS", "PROBLEM"];

    fn sample_rows() -> Vec<Vec<String>> {
        let problem = "not ready for group 1: port outside has no carrier, and the default route is missing";
        [["fw-1", "2001:db8:1234:5678:9abc:def0:1:2", problem], ["fw-2", "192.0.2.1", "-"]]
            .iter()
            .map(|row| row.map(str::to_owned).to_vec())
            .collect()
    }

    #[test]
    fn pipes_get_one_line_per_row() {
        assert_eq!(render_table(&HEADER, sample_rows(), None).lines().count(), 3);
        assert_eq!(
            render_table(&HEADER, sample_rows(), Some(200)),
            render_table(&HEADER, sample_rows(), None)
        );
    }

    #[test]
    fn long_text_wraps_in_its_column() {
        let text = render_table(&HEADER, sample_rows(), Some(80));
        let column = text.find("PROBLEM").unwrap();
        let second_line = text.lines().nth(2).unwrap();
        assert_eq!(second_line.find(|c| c != ' '), Some(column), "{text}");
    }

    #[test]
    fn narrow_terminals_get_labelled_rows() {
        let text = render_table(&HEADER, sample_rows(), Some(50));
        assert!(text.ends_with("\nNODE: fw-2  ADDRESS: 192.0.2.1\n"), "{text}");
    }

    #[test]
    fn words_stay_intact_at_every_width() {
        for max_width in 36..140 {
            let text = render_table(&HEADER, sample_rows(), Some(max_width));
            assert!(text.lines().all(|line| char_count(line) <= max_width), "{max_width}:\n{text}");
            for word in sample_rows()
                .concat()
                .iter()
                .flat_map(|cell| cell.split_whitespace())
                .filter(|&word| word != "-")
            {
                assert!(
                    text.split_whitespace().any(|printed| printed == word),
                    "{word} at {max_width}:\n{text}"
                );
            }
        }
    }
}
