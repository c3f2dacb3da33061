//! Renders the state of `top` into a screen buffer. Performs no I/O.

use super::fit::ColumnKind::{Essential, Identifier, List, Optional};
use super::fit::{Column, GAP, column_widths, display_width, first_that_fits, truncate_words};
use super::hosts::{self, HostsView};
use super::state::{TopRow, TopState, bytes as moved};
use crate::TopOrder;
use crate::chart::{bar, sparkline};
use crate::occupancy::{ageing, growth, percent, watermarks};
use crate::output::{bytes, duration, or_dash};
use crate::session::end;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, Widget};
use tidegate_api::{AgeingShow, NodeOccupancy};

/// Width of a node's occupancy bar, in characters.
const BAR: usize = 24;
/// On terminals narrower than this, the bar is half as long, to leave space for the other columns.
const FULL_BAR_MIN_WIDTH: u16 = 100;
/// Maximum width of the occupancy sparkline, in characters.
const TREND: usize = 60;
/// Maximum number of warnings about stale or missing data that are shown.
const PROBLEMS_MAX: usize = 4;
/// Maximum number of events shown.
const EVENTS: usize = 8;

const KEYS: &[&str] = &["r rate", "b bytes", "d duration", "m remaining", "h hosts"];
const HOSTS_KEYS: &[&str] = &["h group by", "s sessions", "p packets", "b bytes", "f refused", "r back"];

type TopColumn = (&'static str, fn(&TopRow) -> String);

/// The columns of the session table, in display order. The sort column is moved to the front.
const COLUMNS: [TopColumn; 10] = [
    ("RATE", |r| or_dash(r.rate.map(|rate| format!("{}/s", bytes(rate as u64))))),
    ("BYTES", |r| bytes(moved(&r.session))),
    ("PROTO", |r| r.session.protocol.clone()),
    ("SOURCE", |r| end(&r.session.forward.source, r.session.forward.source_port)),
    ("DESTINATION", |r| end(&r.session.forward.destination, r.session.forward.destination_port)),
    ("AGE", |r| duration(Some(r.session.age_s))),
    ("REMAINING", |r| duration(r.session.remaining_s)),
    ("STATE", |r| r.session.state.clone()),
    ("OWNER", |r| r.session.owner.clone()),
    ("POLICY", |r| r.session.policy.clone()),
];

impl TopOrder {
    fn column(self) -> &'static str {
        match self {
            TopOrder::Rate => "RATE",
            TopOrder::Bytes => "BYTES",
            TopOrder::Duration => "AGE",
            TopOrder::Remaining => "REMAINING",
        }
    }

    fn name(self) -> &'static str {
        match self {
            TopOrder::Rate => "rate",
            TopOrder::Bytes => "bytes",
            TopOrder::Duration => "duration",
            TopOrder::Remaining => "remaining time",
        }
    }
}

/// Rendering options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Look {
    pub(super) color: bool,
    /// If true, the output is fitted to the terminal height and includes the key help. Otherwise its height
    /// is unlimited.
    pub(super) terminal: bool,
}

impl Look {
    /// Returns the style for highlighted text. The text is always bold, so that emphasis never depends on
    /// colour alone.
    fn loud(self, color: Color) -> Style {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        if self.color { bold.fg(color) } else { bold }
    }
}

/// The height of each screen section, in lines.
struct Heights {
    problems: u16,
    nodes: u16,
    events: u16,
    keys: u16,
}

impl Heights {
    /// Limits each section to a fraction of the terminal height. The session table gets the remaining lines.
    fn of(state: &TopState, look: Look, height: u16) -> Heights {
        let height = if look.terminal { height } else { u16::MAX };
        let at_most = |count: usize, part: u16| (count as u16).min(part);
        Heights {
            problems: at_most(state.problems().len().min(PROBLEMS_MAX), height / 4),
            // Two more lines hold the table header and the cluster's totals.
            nodes: at_most(state.occupancy.nodes.len() + 2, (height / 3).max(2)),
            events: at_most(state.events.len().min(EVENTS), height / 5),
            keys: u16::from(look.terminal),
        }
    }
}

/// Returns the number of lines needed to show everything.
fn height(state: &TopState, look: Look) -> u16 {
    let h = Heights::of(state, look, u16::MAX);
    // The 8 extra lines are the summary, the trend, the section separators, and the session and event
    // headings.
    let rows =
        if state.view.is_some() { state.hosts().map_or(0, |it| it.rows.len() + 1) } else { state.rows.len() };
    (rows as u16).saturating_add(h.problems + h.nodes + h.events + h.keys + 8)
}

/// Draws the complete screen.
pub(super) fn draw(state: &TopState, look: Look, area: Rect, buffer: &mut Buffer) {
    let h = Heights::of(state, look, area.height);
    let parts = Layout::vertical([
        Constraint::Length(2),
        Constraint::Length(h.problems),
        Constraint::Length(1),
        Constraint::Length(h.nodes),
        Constraint::Length(1),
        Constraint::Min(2),
        Constraint::Length(1),
        Constraint::Length(h.events + u16::from(h.events > 0)),
        Constraint::Length(h.keys),
    ]);
    let [summary, problems, _, nodes, _, sessions, _, events, keys] = parts.areas(area);
    draw_summary(state, look, summary, buffer);
    for (row, problem) in problems.rows().zip(state.problems()) {
        draw_line(&problem, look.loud(Color::Red), row, buffer);
    }
    draw_nodes(state, look, nodes, buffer);
    match state.view {
        Some(view) => draw_hosts(state, view, sessions, buffer),
        None => draw_sessions(state, sessions, buffer),
    }
    draw_events(state, events, buffer);
    if look.terminal {
        draw_keys(if state.view.is_some() { HOSTS_KEYS } else { KEYS }, keys, buffer);
    }
}

/// Draws one line of text, with an ellipsis in place of the words that do not fit.
fn draw_line(text: &str, style: Style, area: Rect, buffer: &mut Buffer) {
    Line::styled(truncate_words(text, usize::from(area.width)), style).render(area, buffer);
}

/// Draws as many of `keys` as fit, followed by the key that quits.
fn draw_keys(keys: &[&str], area: Rect, buffer: &mut Buffer) {
    let variants: Vec<String> =
        (0..=keys.len()).rev().map(|count| [&keys[..count], &["q quit"]].concat().join("   ")).collect();
    Line::raw(first_that_fits(&variants, usize::from(area.width))).render(area, buffer);
}

fn draw_summary(state: &TopState, look: Look, area: Rect, buffer: &mut Buffer) {
    let o = &state.occupancy;
    let all = &o.cluster;
    let count = format!("{} sessions", all.sessions);
    let share = format!("{count}, {}", percent(all.occupancy_percent));
    let totals = format!("{share} of {}, {}", all.capacity, growth(all.growth_per_s));
    let marks = format!("watermarks: {}", watermarks(o));
    let mode = format!("ageing: {}", ageing(&AgeingShow { since: None, ..o.ageing.clone() }));
    // On a narrow terminal, the ageing mode is the last field to be omitted, because nothing else on the
    // screen shows it.
    let variants = [
        format!("{totals}   {marks}   ageing: {}", ageing(&o.ageing)),
        format!("{totals}   {marks}   {mode}"),
        format!("{totals}   {mode}"),
        format!("{share}   {mode}"),
        format!("{count}   {mode}"),
        mode,
    ];
    let style = if o.ageing.aggressive { look.loud(Color::Red) } else { Style::new() };
    let width = usize::from(area.width);
    let mut rows = area.rows();
    if let Some(row) = rows.next() {
        Line::styled(first_that_fits(&variants, width), style).render(row, buffer);
    }
    if let Some(row) = rows.next() {
        // Omit the oldest samples until the line fits. The label states the period that is shown.
        let mut trends = (1..=o.history_percent.len().min(TREND)).rev().map(|samples| {
            let period = duration(Some(f64::from(o.history_step_s) * samples as f64));
            format!("{}  occupancy, last {period}", sparkline(&o.history_percent, samples))
        });
        Line::raw(trends.find(|trend| display_width(trend) <= width).unwrap_or_default()).render(row, buffer);
    }
}

fn draw_nodes(state: &TopState, look: Look, area: Rect, buffer: &mut Buffer) {
    let o = &state.occupancy;
    let marks = [o.low_watermark, o.high_watermark].map(f64::from);
    let bar_width = if area.width < FULL_BAR_MIN_WIDTH { BAR / 2 } else { BAR };
    let share = |value: f64| format!("{} {:>7}", bar(value, &marks, bar_width), percent(value));
    let node = |n: &NodeOccupancy| {
        let numbers = [n.owned, n.used, n.capacity].map(|number| number.to_string());
        let [owned, used, capacity] = numbers;
        let holds = state.groups.groups.iter().filter(|group| group.holder.as_ref() == Some(&n.node));
        let holds: Vec<&str> = holds.flat_map(|group| &group.addresses).map(|it| &*it.address).collect();
        let growth = growth(n.growth_per_s);
        let share = share(n.occupancy_percent);
        let cells = vec![n.node.clone(), share, owned, used, capacity, growth, holds.join(" ")];
        (cells, n.occupancy_percent)
    };
    let all = &o.cluster;
    let mut cluster = vec![
        "cluster".to_owned(),
        share(all.occupancy_percent),
        all.sessions.to_string(),
        "-".to_owned(),
        all.capacity.to_string(),
        growth(all.growth_per_s),
        String::new(),
    ];
    let mut nodes: Vec<_> = o.nodes.iter().map(node).collect();
    let room = usize::from(area.height.saturating_sub(2));
    if nodes.len() > room {
        // Not all nodes fit, so show the fullest.
        nodes.sort_by(|a, b| b.1.total_cmp(&a.1));
        cluster[0] = format!("cluster (+{})", nodes.len() - room);
    }
    let rows = std::iter::once((cluster, all.occupancy_percent)).chain(nodes);
    let style = |percent: f64| match percent {
        // A watermark of 100 is disabled.
        p if marks[1] < 100.0 && p >= marks[1] => look.loud(Color::Red),
        p if marks[0] < 100.0 && p >= marks[0] => look.loud(Color::Yellow),
        _ => Style::new(),
    };
    let rows = rows.map(|(cells, percent)| (cells, style(percent))).collect();
    let header = [
        ("NODE", Identifier),
        ("OCCUPANCY", Essential),
        ("OWNED", Optional),
        ("USED", Optional),
        ("CAPACITY", Optional),
        ("GROWTH", Optional),
        ("ACTIVE FOR", List),
    ];
    let shown = if state.groups.groups.is_empty() { header.len() - 1 } else { header.len() };
    grid(&header[..shown], rows, area, buffer);
}

fn draw_sessions(state: &TopState, area: Rect, buffer: &mut Buffer) {
    let first = state.order.column();
    let mut columns = COLUMNS;
    // The sort is stable, so the other columns keep their order.
    columns.sort_by_key(|(name, _)| *name != first);
    let rows = state.rows.iter().take(usize::from(area.height));
    let rows = rows.map(|row| (columns.iter().map(|(_, cell)| cell(row)).collect(), Style::new())).collect();
    let title = format!("{} of {} sessions, by {}", state.rows.len(), state.matched, state.order.name());
    let header = columns.map(|(name, _)| match name {
        "SOURCE" | "DESTINATION" => (name, Identifier),
        _ if name == first || name == "PROTO" => (name, Essential),
        _ => (name, Optional),
    });
    grid(&header, rows, below(&title, area, buffer), buffer);
}

fn draw_hosts(state: &TopState, view: HostsView, area: Rect, buffer: &mut Buffer) {
    let measures = hosts::MEASURES
        .map(|(name, measure)| (name, if measure == view.most { Essential } else { Optional }));
    let header: Vec<Column> = std::iter::once((view.column(), Identifier)).chain(measures).collect();
    let rows =
        state.hosts().map(hosts::rows).unwrap_or_default().into_iter().map(|cells| (cells, Style::new()));
    grid(&header, rows.collect(), below(&view.title(state.hosts()), area, buffer), buffer);
}

/// Draws a title and returns the remaining area below it.
fn below(title: &str, area: Rect, buffer: &mut Buffer) -> Rect {
    let [top, rest] = Layout::vertical([Constraint::Length(1), Constraint::Min(0)]).areas(area);
    draw_line(title, Style::new().add_modifier(Modifier::BOLD), top, buffer);
    rest
}

fn draw_events(state: &TopState, area: Rect, buffer: &mut Buffer) {
    let mut rows = area.rows();
    let Some(top) = rows.next() else { return };
    let more = match state.left_out {
        0 => String::new(),
        count => format!(" ({count} skipped)"),
    };
    draw_line(&format!("Recent events, UTC{more}"), Style::new().add_modifier(Modifier::BOLD), top, buffer);
    for (row, event) in rows.zip(state.last_events(usize::from(area.height) - 1)) {
        draw_line(&format!("{}  {}", event.when(), event.text), Style::new(), row, buffer);
    }
}

/// Draws a table, omitting or shortening columns as their kinds allow.
fn grid(columns: &[Column], mut rows: Vec<(Vec<String>, Style)>, area: Rect, buffer: &mut Buffer) {
    // Rows below the visible area must not affect the column widths.
    rows.truncate(usize::from(area.height.saturating_sub(1)));
    let cells: Vec<&[String]> = rows.iter().map(|(cells, _)| cells.as_slice()).collect();
    let widths = column_widths(columns, &cells, usize::from(area.width));
    let fitted = |cells: &[String]| {
        let cells = cells.iter().zip(columns).zip(&widths);
        Row::new(cells.filter_map(|((cell, (_, kind)), width)| Some(kind.fit(cell, (*width)?))))
    };
    let headings: Vec<String> = columns.iter().map(|(heading, _)| (*heading).to_owned()).collect();
    let rows = rows.iter().map(|(cells, style)| fitted(cells).style(*style));
    let constraints = widths.iter().flatten().map(|width| Constraint::Length(*width as u16));
    let table = Table::new(rows, constraints).column_spacing(GAP as u16);
    Widget::render(table.header(fitted(&headings).style(Modifier::REVERSED)), area, buffer);
}

/// Renders the screen as plain text, without trailing spaces or trailing blank lines.
pub(super) fn text(state: &TopState, look: Look, width: u16) -> String {
    let area = Rect::new(0, 0, width, height(state, look));
    let mut buffer = Buffer::empty(area);
    draw(state, look, area, &mut buffer);
    let lines = buffer.content().chunks(usize::from(width.max(1)));
    let lines = lines.map(|cells| cells.iter().map(|cell| cell.symbol()).collect::<String>());
    let text: String = lines.map(|line| line.trim_end().to_owned() + "\n").collect();
    text.trim_end().to_owned() + "\n"
}

#[cfg(test)]
#[path = "draw_tests.rs"]
mod tests;
