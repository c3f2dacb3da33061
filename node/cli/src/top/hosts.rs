//! Top hosts: which of them are looked at, and their table. No I/O.

use crate::output::{bytes, duration};
use tidegate_api::{Grouping, HostFigures, Measure, TopHosts};

/// The headings of the numeric columns, each with the measure that it shows.
pub(super) const MEASURES: [(&str, Measure); 4] = [
    ("SESSIONS", Measure::Sessions),
    ("PACKETS", Measure::Packets),
    ("BYTES", Measure::Bytes),
    ("REFUSED", Measure::Refused),
];

/// What is added up by, and who comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct HostsView {
    pub(super) by: Grouping,
    pub(super) most: Measure,
}

impl HostsView {
    /// What the key `h` leads to.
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

    /// The line above the table.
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

/// The sum of all, and then each row.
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
