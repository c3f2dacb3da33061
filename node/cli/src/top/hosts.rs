//! The top hosts view: its grouping, sort order and table rows. Performs no I/O.

use crate::output::{bytes, duration};
use tidegate_api::{Grouping, HostFigures, Measure, TopHosts};

/// The headings of the numeric columns, each with the measure that it shows.
pub(super) const MEASURES: [(&str, Measure); 4] = [
    ("SESSIONS", Measure::Sessions),
    ("PACKETS", Measure::Packets),
    ("BYTES", Measure::Bytes),
    ("REFUSED", Measure::Refused),
];

/// The key by which sessions are aggregated, and the measure by which the rows are sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct HostsView {
    pub(super) by: Grouping,
    pub(super) most: Measure,
}

impl HostsView {
    /// Returns the view with the next grouping, as the `h` key cycles through source, destination, rule and
    /// port.
    pub(super) fn next(self) -> HostsView {
        let by = match self.by {
            Grouping::Source => Grouping::Destination,
            Grouping::Destination => Grouping::Rule,
            Grouping::Rule => Grouping::Port,
            Grouping::Port => Grouping::Source,
        };
        HostsView { by, ..self }
    }

    pub(super) fn column(self) -> &'static str {
        match self.by {
            Grouping::Source => "SOURCE",
            Grouping::Destination => "DESTINATION",
            Grouping::Rule => "RULE",
            Grouping::Port => "PORT",
        }
    }

    /// Returns the title line of the table.
    pub(super) fn title(self, found: Option<&TopHosts>) -> String {
        let most = match self.most {
            Measure::Sessions => "sessions",
            Measure::Packets => "packets",
            Measure::Bytes => "bytes",
            Measure::Refused => "refused attempts",
        };
        let title = format!("Top {}s by {most}", self.column().to_lowercase());
        let Some(found) = found else { return title };
        let over = duration(Some(found.over_ms as f64 / 1000.0));
        let about = if found.is_approximate { " (approximate: too many to count exactly)" } else { "" };
        format!("{title}{about}; REFUSED covers the last {over}")
    }
}

/// Returns the table rows, starting with the totals.
pub(super) fn rows(found: &TopHosts) -> Vec<Vec<String>> {
    let row = |name: &str, it: &HostFigures| {
        vec![
            name.to_owned(),
            it.sessions.to_string(),
            it.packets.to_string(),
            bytes(it.bytes),
            it.refused.to_string(),
        ]
    };
    std::iter::once(row("all", &found.total))
        .chain(found.rows.iter().map(|it| row(&it.name, &it.figures)))
        .collect()
}
