//! Builds the README's benchmark table from a report.

use super::report::{BenchReport, BenchRow, BetterWhen, format_ratio};

/// The rows of the README's table: benchmark name, case and label.
const README_ROWS: [(&str, &str, &str); 14] = [
    ("forward_established", "1M", "Packets per second in the kernel, with 1 million sessions"),
    ("forward_established", "1M, TC mode", "The same, in TC mode"),
    ("forward_established", "1M, engine", "The same, through an AF_XDP worker"),
    ("forward_asymmetric", "100k", "Packets per second through an active/active pair (Linux: one node)"),
    ("forward_new_flows", "each packet", "New UDP sessions per second, through an AF_XDP worker"),
    ("forward_new_flows", "TC mode", "The same, in TC mode"),
    ("iperf3", "default offloads", "iperf3"),
    ("iperf3", "TC mode", "The same, in TC mode"),
    ("connect_rate", "32 at a time", "TCP connections per second, with real hosts on the same CPUs"),
    ("connect_rate", "TC mode", "The same, in TC mode"),
    ("generated_connections", "1 node", "Generated TCP connections per second"),
    ("replicated_setups", "UDP, 2 nodes", "New UDP sessions per second, replicated to a peer"),
    ("takeover", "1M", "Takeover of 1 million sessions, after failure detection"),
    ("ha_failover", "holder killed", "Interruption of a flow when the active node is killed"),
];

/// Returns the table as Markdown, or an empty string if the report has none of its rows. Rows that were not
/// measured are omitted. A row measured on a different kernel from the first row names its kernel.
pub fn render(report: &BenchReport) -> String {
    let find_row = |(name, case, label): &(&str, &str, &'static str)| {
        let mut against_linux = report.rows.iter().filter(|row| row.baseline.contains("conntrack"));
        let row = against_linux.find(|row| row.name == *name && row.case == *case)?;
        Some((row, *label))
    };
    let rows: Vec<(&BenchRow, &str)> = README_ROWS.iter().filter_map(find_row).collect();
    let Some(kernel) = rows.first().map(|(row, _)| &row.kernel) else { return String::new() };
    let mut text = format!("| Linux {kernel} | Tidegate | Linux | Ratio |\n|---|---:|---:|---:|\n");
    for (row, label) in rows {
        let baseline_note =
            if row.baseline == "nf_conntrack" { String::new() } else { format!(" ({})", row.baseline) };
        let kernel_note =
            if row.kernel == *kernel { String::new() } else { format!(" (Linux {})", row.kernel) };
        let [ours, theirs] = [row.ours, row.theirs].map(|value| format_value(value, &row.unit));
        let is_lost = if row.better == BetterWhen::Higher { row.ratio < 1.0 } else { row.ratio > 1.0 };
        let ratio = format!("{}{}", format_ratio(row.ratio), if is_lost { ", **slower**" } else { "" });
        text.push_str(&format!("| {label}{kernel_note} | {ours} | {theirs}{baseline_note} | {ratio} |\n"));
    }
    text
}

/// Formats a value for the README. Rates are rounded and written out in full, and durations of
/// one second or more are in seconds.
fn format_value(value: f64, unit: &str) -> String {
    match unit {
        "ms" if value >= 1_000.0 => format!("{:.1} s", value / 1e3),
        "ms" => format!("{value:.0} ms"),
        "Gbit/s" => format!("{value:.1} Gbit/s"),
        "connections/s" => format!("{:.1}00", value / 1e3).replace('.', ","),
        // The remaining units are kpps and thousands of sessions or connections per second.
        _ if value >= 999.5 => {
            format!("{},{:03},000", value.round() as u64 / 1_000, value.round() as u64 % 1_000)
        }
        _ => format!("{value:.0},000"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::{BenchMethod, BenchRun};
    use super::*;

    fn row(
        name: &'static str,
        case: &str,
        baseline: &str,
        unit: &str,
        run: (f64, f64),
        kernel: &str,
    ) -> BenchRow {
        let method = BenchMethod { name, generator: "", sink: "", cpu_placement: "" };
        let row = method.build_row(
            case,
            baseline,
            unit,
            if unit == "ms" { BetterWhen::Lower } else { BetterWhen::Higher },
            None,
            vec![BenchRun::new(run.0, run.1)],
        );
        BenchRow { kernel: kernel.to_owned(), ..row }
    }

    /// Fails if a value is shown in the wrong unit, or if a row measured on another kernel is not marked as
    /// such.
    #[test]
    fn readme_table_formats_units_and_kernels() {
        let report = BenchReport {
            rows: vec![
                row("takeover", "1M", "conntrackd", "ms", (6.2, 15_868.0), "6.1"),
                row("forward_established", "1M", "bare_redirect", "kpps", (1.0, 1.0), "6.18"),
                row("forward_established", "1M", "nf_conntrack", "kpps", (1_041.2, 201.0), "6.18"),
                row("forward_established", "1k", "nf_conntrack", "kpps", (1.0, 1.0), "6.18"),
                row("connect_rate", "32 at a time", "nf_conntrack", "connections/s", (8_480.0, 1e4), "6.18"),
            ],
        };
        let expected = "| Linux 6.18 | Tidegate | Linux | Ratio |\n|---|---:|---:|---:|\n\
            | Packets per second in the kernel, with 1 million sessions | 1,041,000 | 201,000 | 5.18 |\n\
            | TCP connections per second, with real hosts on the same CPUs | 8,500 | 10,000 | 0.85, **slower** |\n\
            | Takeover of 1 million sessions, after failure detection (Linux 6.1) | 6 ms | 15.9 s (conntrackd) | 0.00039 |\n";
        assert_eq!(render(&report), expected);
        assert_eq!(render(&BenchReport { rows: Vec::new() }), "");
    }
}
