//! The top hosts view: its grouping, sort order and table rows. Performs no I/O.

use crate::output::{format_bytes, format_duration};
use tidegate_api::{GroupBy, HostCounters, SortMeasure, TopHosts};

/// The headings of the numeric columns, each with the measure that it shows.
pub(super) const COUNTER_COLUMNS: [(&str, SortMeasure); 4] = [
    ("SESSIONS", SortMeasure::Sessions),
    ("PACKETS", SortMeasure::Packets),
    ("BYTES", SortMeasure::Bytes),
    ("REFUSED", SortMeasure::Refused),
];

/// The key by which sessions are aggregated, and the measure by which the rows are sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct SessionGroupingAndSort {
    pub(super) group_by: GroupBy,
    pub(super) sort_by: SortMeasure,
}

impl SessionGroupingAndSort {
    /// Returns the view with the next grouping, as the `h` key cycles through source, destination, rule and
    /// port.
    pub(super) fn next_grouping(self) -> SessionGroupingAndSort {
        let group_by = match self.group_by {
            GroupBy::Source => GroupBy::Destination,
            GroupBy::Destination => GroupBy::Rule,
            GroupBy::Rule => GroupBy::Port,
            GroupBy::Port => GroupBy::Source,
        };
        SessionGroupingAndSort { group_by, ..self }
    }

    pub(super) fn group_by_column_heading(self) -> &'static str {
        match self.group_by {
            GroupBy::Source => "SOURCE",
            GroupBy::Destination => "DESTINATION",
            GroupBy::Rule => "RULE",
            GroupBy::Port => "PORT",
        }
    }

    /// Returns the title line of the table.
    pub(super) fn title(self, hosts: Option<&TopHosts>) -> String {
        let sort_by = match self.sort_by {
            SortMeasure::Sessions => "sessions",
            SortMeasure::Packets => "packets",
            SortMeasure::Bytes => "bytes",
            SortMeasure::Refused => "refused attempts",
        };
        let title = format!("Top {}s by {sort_by}", self.group_by_column_heading().to_lowercase());
        let Some(hosts) = hosts else { return title };
        let sample_period = format_duration(Some(hosts.sample_period_ms as f64 / 1000.0));
        let approximate_note =
            if hosts.is_approximate { " (approximate: too many to count exactly)" } else { "" };
        format!("{title}{approximate_note}; REFUSED covers the last {sample_period}")
    }
}

/// Returns the table rows, starting with the totals.
pub(super) fn table_rows(hosts: &TopHosts) -> Vec<Vec<String>> {
    let row = |name: &str, counters: &HostCounters| {
        vec![
            name.to_owned(),
            counters.sessions.to_string(),
            counters.packets.to_string(),
            format_bytes(counters.bytes),
            counters.refused_attempts.to_string(),
        ]
    };
    std::iter::once(row("all", &hosts.total))
        .chain(hosts.rows.iter().map(|it| row(&it.name, &it.counters)))
        .collect()
}
