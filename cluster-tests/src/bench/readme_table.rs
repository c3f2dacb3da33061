//! Builds the README's benchmark table from a report.

use super::report::{BenchReport, BenchRow, BetterWhen, format_ratio};

/// The value of `--only` that selects the benchmarks of the table.
pub const SELECTION: &str = "readme";

/// The rows of the README's table: benchmark name, case, label and mode.
const README_ROWS: [[&str; 4]; 14] = [
    ["closed_loop", "1k", "Packets per CPU second, 1,000 flows", "XDP"],
    ["closed_loop", "1k, TC mode", "Packets per CPU second, 1,000 flows", "TC"],
    ["closed_loop", "1k, IMIX", "Packets per CPU second, 1,000 flows, IMIX", "XDP"],
    ["closed_loop", "1k, IMIX, TC mode", "Packets per CPU second, 1,000 flows, IMIX", "TC"],
    ["closed_loop", "1M scattered", "Packets per CPU second, a million flows", "XDP"],
    ["forward_new_flows", "each packet", "New UDP flows per second", "XDP"],
    ["forward_new_flows", "TC mode", "New UDP flows per second", "TC"],
    ["iperf3", "default offloads", "iperf3", "XDP"],
    ["iperf3", "TC mode", "iperf3", "TC"],
    ["connect_rate", "32 at a time", "Real TCP connections per second", "XDP"],
    ["connect_rate", "TC mode", "Real TCP connections per second", "TC"],
    ["first_sync", "1M sessions", "First sync of a million sessions", "XDP"],
    ["ha_failover", "holder killed", "Pause when the active node is killed", "XDP"],
    ["balance", "two LANs, 40 Mbit/s to each node", "A pair with `balance`, on 40 Mbit/s links", "XDP"],
];

pub(super) fn is_part_of(selection: &str, name: &str) -> bool {
    selection == SELECTION && README_ROWS.iter().any(|[benchmark, ..]| *benchmark == name)
}

pub(super) fn has_row(name: &str, case: &str) -> bool {
    README_ROWS.iter().any(|row| row[..2] == [name, case])
}

/// Returns the table as Markdown, or an empty string if the report has none of its rows. Rows that were not
/// measured are omitted. A row measured on a different kernel from the first row names its kernel.
pub fn render(report: &BenchReport) -> String {
    let find_row = |[name, case, label, mode]: [&'static str; 4]| {
        let mut rows =
            report.rows.iter().filter(|row| !["bare_redirect", "openvswitch"].contains(&&*row.baseline));
        Some((rows.find(|row| row.name == name && row.case == case)?, label, mode))
    };
    let rows: Vec<(&BenchRow, &str, &str)> = README_ROWS.into_iter().filter_map(find_row).collect();
    let Some(kernel) = rows.first().map(|(row, ..)| &row.kernel) else { return String::new() };
    let mut text =
        format!("| Linux {kernel} | Mode | Tidegate | Baseline | Ratio |\n|---|---|---:|---:|---:|\n");
    for (row, label, mode) in rows {
        let baseline_note =
            if row.baseline == "nf_conntrack" { String::new() } else { format!(" ({})", row.baseline) };
        let kernel_note =
            if row.kernel == *kernel { String::new() } else { format!(" (Linux {})", row.kernel) };
        let [ours, theirs] = [row.ours, row.theirs].map(|value| format_value(value, &row.unit));
        let is_lost = if row.better == BetterWhen::Higher { row.ratio < 1.0 } else { row.ratio > 1.0 };
        let ratio = format!("{}{}", format_ratio(row.ratio), if is_lost { ", **slower**" } else { "" });
        text.push_str(&format!(
            "| {label}{kernel_note} | {mode} | {ours} | {theirs}{baseline_note} | {ratio} |\n"
        ));
    }
    text
}

/// Formats a value for the README. Rates are rounded and written out in full, and durations of
/// one second or more are in seconds.
fn format_value(value: f64, unit: &str) -> String {
    match unit {
        "ms" if value >= 1_000.0 => format!("{:.1} s", value / 1e3),
        "ms" => format!("{value:.0} ms"),
        "s" | "Mbit/s" | "Gbit/s" => format!("{value:.1} {unit}"),
        "connections/s" => format!("{:.1}00", value / 1e3).replace('.', ","),
        // The remaining units are thousands of packets or sessions.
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
                row("ha_failover", "holder killed", "conntrackd", "ms", (6.2, 15_868.0), "6.1"),
                row("closed_loop", "1M scattered", "bare_redirect", "kpps", (1.0, 1.0), "6.18"),
                row("closed_loop", "1M scattered", "nf_conntrack", "kpps", (1_041.2, 201.0), "6.18"),
                row("closed_loop", "1k, NAT", "nf_conntrack", "kpps", (1.0, 1.0), "6.18"),
                row("connect_rate", "32 at a time", "nf_conntrack", "connections/s", (8_480.0, 1e4), "6.18"),
            ],
        };
        let expected = "| Linux 6.18 | Mode | Tidegate | Baseline | Ratio |\n|---|---|---:|---:|---:|\n\
            | Packets per CPU second, a million flows | XDP | 1,041,000 | 201,000 | 5.18 |\n\
            | Real TCP connections per second | XDP | 8,500 | 10,000 | 0.85, **slower** |\n\
            | Pause when the active node is killed (Linux 6.1) | XDP | 6 ms | 15.9 s (conntrackd) | 0.00039 |\n";
        assert_eq!(render(&report), expected);
        assert_eq!(render(&BenchReport { rows: Vec::new() }), "");
    }
}
