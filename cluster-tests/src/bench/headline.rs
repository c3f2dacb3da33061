//! Builds the README's benchmark table from a report.

use super::report::{BenchReport, BenchRow};

/// The rows of the README's table: benchmark name, case and label.
const ROWS: [(&str, &str, &str); 5] = [
    ("forward_established", "1M", "packets a second, 1 million sessions"),
    ("forward_new_flows", "each packet", "new sessions a second"),
    ("replicated_setups", "UDP, 2 nodes", "new sessions a second that a second node holds too"),
    ("takeover", "1M", "takeover of 1 million sessions, after the death is noticed"),
    ("ha_failover", "holder killed", "pause of a flow when the node dies that holds its gateway"),
];

/// Returns the table as Markdown, or an empty string if the report has none of its rows. Rows that were not
/// measured are omitted. A row measured on a different kernel from the first row names its kernel.
pub fn table(report: &BenchReport) -> String {
    let found = |(name, case, words): &(&str, &str, &'static str)| {
        let row = report.rows.iter().find(|row| row.name == *name && row.case == *case)?;
        Some((row, *words))
    };
    let rows: Vec<(&BenchRow, &str)> = ROWS.iter().filter_map(found).collect();
    let Some(kernel) = rows.first().map(|(row, _)| &row.kernel) else { return String::new() };
    let mut text = format!("| Linux {kernel} | Tidegate | Linux |\n|---|---:|---:|\n");
    for (row, words) in rows {
        let peer = if row.peer == "nf_conntrack" { String::new() } else { format!(" ({})", row.peer) };
        let elsewhere =
            if row.kernel == *kernel { String::new() } else { format!(" (Linux {})", row.kernel) };
        let [ours, theirs] = [row.ours, row.theirs].map(|value| shown(value, &row.unit));
        text.push_str(&format!("| {words}{elsewhere} | {ours} | {theirs}{peer} |\n"));
    }
    text
}

/// Formats a value for the README. Rates in thousands are written out in full, and durations of one second or
/// more are in seconds.
fn shown(value: f64, unit: &str) -> String {
    match unit {
        "ms" if value >= 1_000.0 => format!("{:.1} s", value / 1e3),
        "ms" => format!("{value:.0} ms"),
        // The remaining units are kpps and thousands of sessions per second.
        _ if value >= 999.5 => {
            format!("{},{:03},000", value.round() as u64 / 1_000, value.round() as u64 % 1_000)
        }
        _ => format!("{value:.0},000"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::{BenchRun, Better, Method};
    use super::*;

    fn row(
        name: &'static str,
        case: &str,
        peer: &str,
        unit: &str,
        run: (f64, f64),
        kernel: &str,
    ) -> BenchRow {
        let method = Method { name, generator: "", sink: "", cpu_placement: "" };
        let row = method.row(case, peer, unit, Better::Higher, None, vec![BenchRun::new(run.0, run.1)]);
        BenchRow { kernel: kernel.to_owned(), ..row }
    }

    /// Fails if a value is shown in the wrong unit, or if a row measured on another kernel is not marked as
    /// such.
    #[test]
    fn the_readme_has_figures_as_people_read_them() {
        let report = BenchReport {
            rows: vec![
                row("takeover", "1M", "conntrackd", "ms", (6.2, 15_868.0), "6.1"),
                row("forward_established", "1M", "nf_conntrack", "kpps", (1_041.2, 201.0), "6.18"),
                row("forward_established", "1k", "nf_conntrack", "kpps", (1.0, 1.0), "6.18"),
            ],
        };
        let expected = "| Linux 6.18 | Tidegate | Linux |\n|---|---:|---:|\n\
            | packets a second, 1 million sessions | 1,041,000 | 201,000 |\n\
            | takeover of 1 million sessions, after the death is noticed (Linux 6.1) | 6 ms | 15.9 s (conntrackd) |\n";
        assert_eq!(table(&report), expected);
        assert_eq!(table(&BenchReport { rows: Vec::new() }), "");
    }
}
