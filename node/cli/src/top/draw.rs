//! Renders the state of `top` into a screen buffer. Performs no I/O.

use super::fit::ColumnFitPriority::{Essential, Identifier, List, Optional};
use super::fit::{
    COLUMN_GAP, ColumnHeadingAndKind, display_width, first_that_fits, fit_column_widths, truncate_words,
};
use super::hosts::{self, SessionGroupingAndSort};
use super::state::{TopRow, TopState, total_bytes};
use crate::TopOrder;
use crate::chart::{percent_bar, sparkline};
use crate::occupancy::{format_ageing, format_growth, format_percent, format_watermarks};
use crate::output::{escape_cells, format_bytes, format_duration, format_endpoint, or_dash};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, Widget};
use tidegate_api::markup::escape_line;
use tidegate_api::{AgeingStatus, NodeOccupancy};

/// Width of a node's occupancy bar, in characters.
const OCCUPANCY_BAR_WIDTH: usize = 24;
/// On terminals narrower than this, the bar is half as long, to leave space for the other columns.
const FULL_BAR_MIN_TERMINAL_WIDTH: u16 = 100;
/// Maximum width of the occupancy sparkline, in characters.
const SPARKLINE_WIDTH_MAX: usize = 60;
/// Maximum number of warnings about stale or missing data that are shown.
const PROBLEMS_SHOWN_MAX: usize = 4;
/// Maximum number of events shown.
const EVENTS_SHOWN_MAX: usize = 8;

const SESSIONS_KEY_HELP: &[&str] = &["r rate", "b bytes", "d duration", "m remaining", "h hosts"];
const HOSTS_VIEW_KEY_HELP: &[&str] =
    &["h group by", "s sessions", "p packets", "b bytes", "f refused", "r back"];

type TopColumn = (&'static str, fn(&TopRow) -> String);

/// The columns of the session table, in display order. The sort column is moved to the front.
const SESSION_COLUMNS: [TopColumn; 10] = [
    ("RATE", |r| or_dash(r.bytes_per_s.map(|rate| format!("{}/s", format_bytes(rate as u64))))),
    ("BYTES", |r| format_bytes(total_bytes(&r.session))),
    ("PROTO", |r| r.session.protocol.clone()),
    ("SOURCE", |r| format_endpoint(&r.session.forward.source, r.session.forward.source_port)),
    ("DESTINATION", |r| format_endpoint(&r.session.forward.destination, r.session.forward.destination_port)),
    ("AGE", |r| format_duration(Some(r.session.age_s))),
    ("REMAINING", |r| format_duration(r.session.remaining_s)),
    ("STATE", |r| r.session.state.clone()),
    ("OWNER", |r| r.session.owner_node.clone()),
    ("POLICY", |r| r.session.policy_rule.clone()),
];

impl TopOrder {
    fn column_heading(self) -> &'static str {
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RenderOptions {
    pub(super) use_color: bool,
    /// If true, the output is fitted to the terminal height and includes the key help. Otherwise its height
    /// is unlimited.
    pub(super) is_interactive: bool,
}

impl RenderOptions {
    /// Returns the style for highlighted text. The text is always bold, so that emphasis never depends on
    /// colour alone.
    fn highlight_style(self, color: Color) -> Style {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        if self.use_color { bold.fg(color) } else { bold }
    }
}

/// The height of each screen section, in lines.
struct SectionHeights {
    problem_rows: u16,
    node_table: u16,
    event_rows: u16,
    key_help: u16,
}

impl SectionHeights {
    /// Limits each section to a fraction of the terminal height. The session table gets the remaining lines.
    fn new(state: &TopState, options: RenderOptions, height: u16) -> SectionHeights {
        let height = if options.is_interactive { height } else { u16::MAX };
        let cap = |count: usize, limit: u16| (count as u16).min(limit);
        SectionHeights {
            problem_rows: cap(state.stale_data_warnings().len().min(PROBLEMS_SHOWN_MAX), height / 4),
            // Two more lines hold the table header and the cluster's totals.
            node_table: cap(state.occupancy.nodes.len() + 2, (height / 3).max(2)),
            event_rows: cap(state.events.len().min(EVENTS_SHOWN_MAX), height / 5),
            key_help: u16::from(options.is_interactive),
        }
    }
}

/// Returns the number of lines needed to show everything.
fn required_height(state: &TopState, options: RenderOptions) -> u16 {
    let heights = SectionHeights::new(state, options, u16::MAX);
    // The 8 extra lines are the summary, the trend, the section separators, and the session and event
    // headings.
    let rows = if state.hosts_view.is_some() {
        state.top_hosts().map_or(0, |it| it.rows.len() + 1)
    } else {
        state.rows.len()
    };
    (rows as u16)
        .saturating_add(heights.problem_rows + heights.node_table + heights.event_rows + heights.key_help + 8)
}

pub(super) fn draw_screen(state: &TopState, options: RenderOptions, area: Rect, buffer: &mut Buffer) {
    let heights = SectionHeights::new(state, options, area.height);
    let layout = Layout::vertical([
        Constraint::Length(2),
        Constraint::Length(heights.problem_rows),
        Constraint::Length(1),
        Constraint::Length(heights.node_table),
        Constraint::Length(1),
        Constraint::Min(2),
        Constraint::Length(1),
        Constraint::Length(heights.event_rows + u16::from(heights.event_rows > 0)),
        Constraint::Length(heights.key_help),
    ]);
    let [summary, problems, _, nodes, _, sessions, _, events, keys] = layout.areas(area);
    draw_summary(state, options, summary, buffer);
    for (row, problem) in problems.rows().zip(state.stale_data_warnings()) {
        draw_line(&problem, options.highlight_style(Color::Red), row, buffer);
    }
    draw_nodes(state, options, nodes, buffer);
    match state.hosts_view {
        Some(view) => draw_hosts(state, view, sessions, buffer),
        None => draw_sessions(state, sessions, buffer),
    }
    draw_events(state, events, buffer);
    if options.is_interactive {
        draw_key_help(
            if state.hosts_view.is_some() { HOSTS_VIEW_KEY_HELP } else { SESSIONS_KEY_HELP },
            keys,
            buffer,
        );
    }
}

/// Draws one line of text, with an ellipsis in place of the words that do not fit.
fn draw_line(text: &str, style: Style, area: Rect, buffer: &mut Buffer) {
    Line::styled(truncate_words(&escape_line(text), usize::from(area.width)), style).render(area, buffer);
}

/// Draws as many of `keys` as fit, followed by the key that quits.
fn draw_key_help(keys: &[&str], area: Rect, buffer: &mut Buffer) {
    let variants: Vec<String> =
        (0..=keys.len()).rev().map(|count| [&keys[..count], &["q quit"]].concat().join("   ")).collect();
    Line::raw(first_that_fits(&variants, usize::from(area.width))).render(area, buffer);
}

fn draw_summary(state: &TopState, options: RenderOptions, area: Rect, buffer: &mut Buffer) {
    let occupancy = &state.occupancy;
    let cluster_totals = &occupancy.cluster;
    let count = format!("{} sessions", cluster_totals.sessions);
    let usage = format!("{count}, {}", format_percent(cluster_totals.occupancy_percent));
    let totals = format!(
        "{usage} of {}, {}",
        cluster_totals.capacity,
        format_growth(cluster_totals.session_growth_per_s)
    );
    let watermarks = format!("watermarks: {}", format_watermarks(occupancy));
    let mode =
        format!("ageing: {}", format_ageing(&AgeingStatus { since: None, ..occupancy.ageing.clone() }));
    // On a narrow terminal, the ageing mode is the last field to be omitted, because nothing else on the
    // screen shows it.
    let variants = [
        format!("{totals}   {watermarks}   ageing: {}", format_ageing(&occupancy.ageing)),
        format!("{totals}   {watermarks}   {mode}"),
        format!("{totals}   {mode}"),
        format!("{usage}   {mode}"),
        format!("{count}   {mode}"),
        mode,
    ];
    let style = if occupancy.ageing.aggressive { options.highlight_style(Color::Red) } else { Style::new() };
    let width = usize::from(area.width);
    let mut rows = area.rows();
    if let Some(row) = rows.next() {
        Line::styled(first_that_fits(&variants, width), style).render(row, buffer);
    }
    if let Some(row) = rows.next() {
        // Omit the oldest samples until the line fits. The label states the period that is shown.
        let mut trends =
            (1..=occupancy.history_percent.len().min(SPARKLINE_WIDTH_MAX)).rev().map(|samples| {
                let period = format_duration(Some(f64::from(occupancy.history_step_s) * samples as f64));
                format!("{}  occupancy, last {period}", sparkline(&occupancy.history_percent, samples))
            });
        Line::raw(trends.find(|trend| display_width(trend) <= width).unwrap_or_default()).render(row, buffer);
    }
}

fn draw_nodes(state: &TopState, options: RenderOptions, area: Rect, buffer: &mut Buffer) {
    let occupancy = &state.occupancy;
    let watermarks = [occupancy.low_watermark_percent, occupancy.high_watermark_percent].map(f64::from);
    let bar_width =
        if area.width < FULL_BAR_MIN_TERMINAL_WIDTH { OCCUPANCY_BAR_WIDTH / 2 } else { OCCUPANCY_BAR_WIDTH };
    let format_usage =
        |value: f64| format!("{} {:>7}", percent_bar(value, &watermarks, bar_width), format_percent(value));
    let node_row = |n: &NodeOccupancy| {
        let numbers = [n.owned_sessions, n.used_slots, n.capacity].map(|number| number.to_string());
        let [owned, used, capacity] = numbers;
        let active_groups =
            state.groups.groups.iter().filter(|group| group.active_node.as_ref() == Some(&n.node));
        let active_addresses: Vec<&str> =
            active_groups.flat_map(|group| &group.addresses).map(|it| &*it.address).collect();
        let growth = format_growth(n.session_growth_per_s);
        let usage = format_usage(n.occupancy_percent);
        let cells = vec![n.node.clone(), usage, owned, used, capacity, growth, active_addresses.join(" ")];
        (cells, n.occupancy_percent)
    };
    let cluster_totals = &occupancy.cluster;
    let mut cluster_row = vec![
        "cluster".to_owned(),
        format_usage(cluster_totals.occupancy_percent),
        cluster_totals.sessions.to_string(),
        "-".to_owned(),
        cluster_totals.capacity.to_string(),
        format_growth(cluster_totals.session_growth_per_s),
        String::new(),
    ];
    let mut nodes: Vec<_> = occupancy.nodes.iter().map(node_row).collect();
    let rows_max = usize::from(area.height.saturating_sub(2));
    if nodes.len() > rows_max {
        // Not all nodes fit, so show the fullest.
        nodes.sort_by(|(_, a_percent), (_, b_percent)| b_percent.total_cmp(a_percent));
        cluster_row[0] = format!("cluster (+{})", nodes.len() - rows_max);
    }
    let rows = std::iter::once((cluster_row, cluster_totals.occupancy_percent)).chain(nodes);
    let style = |percent: f64| match percent {
        // A watermark of 100 is disabled.
        p if watermarks[1] < 100.0 && p >= watermarks[1] => options.highlight_style(Color::Red),
        p if watermarks[0] < 100.0 && p >= watermarks[0] => options.highlight_style(Color::Yellow),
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
    let column_count = if state.groups.groups.is_empty() { header.len() - 1 } else { header.len() };
    draw_table(&header[..column_count], rows, area, buffer);
}

fn draw_sessions(state: &TopState, area: Rect, buffer: &mut Buffer) {
    let sort_column = state.sort_order.column_heading();
    let mut columns = SESSION_COLUMNS;
    // The sort is stable, so the other columns keep their order.
    columns.sort_by_key(|(name, _)| *name != sort_column);
    let rows = state.rows.iter().take(usize::from(area.height));
    let rows = rows.map(|row| (columns.iter().map(|(_, cell)| cell(row)).collect(), Style::new())).collect();
    let title = format!(
        "{} of {} sessions, by {}",
        state.rows.len(),
        state.sessions_matching_filter,
        state.sort_order.name()
    );
    let header = columns.map(|(name, _)| match name {
        "SOURCE" | "DESTINATION" => (name, Identifier),
        _ if name == sort_column || name == "PROTO" => (name, Essential),
        _ => (name, Optional),
    });
    draw_table(&header, rows, draw_title(&title, area, buffer), buffer);
}

fn draw_hosts(state: &TopState, view: SessionGroupingAndSort, area: Rect, buffer: &mut Buffer) {
    let measures = hosts::COUNTER_COLUMNS
        .map(|(name, measure)| (name, if measure == view.sort_by { Essential } else { Optional }));
    let header: Vec<ColumnHeadingAndKind> =
        std::iter::once((view.group_by_column_heading(), Identifier)).chain(measures).collect();
    let rows = state
        .top_hosts()
        .map(hosts::table_rows)
        .unwrap_or_default()
        .into_iter()
        .map(|cells| (cells, Style::new()));
    draw_table(&header, rows.collect(), draw_title(&view.title(state.top_hosts()), area, buffer), buffer);
}

/// Draws a title and returns the remaining area below it.
fn draw_title(title: &str, area: Rect, buffer: &mut Buffer) -> Rect {
    let [top, rest] = Layout::vertical([Constraint::Length(1), Constraint::Min(0)]).areas(area);
    draw_line(title, Style::new().add_modifier(Modifier::BOLD), top, buffer);
    rest
}

fn draw_events(state: &TopState, area: Rect, buffer: &mut Buffer) {
    let mut rows = area.rows();
    let Some(top) = rows.next() else { return };
    let skipped_note = match state.omitted_events {
        0 => String::new(),
        count => format!(" ({count} skipped)"),
    };
    draw_line(
        &format!("Recent events, UTC{skipped_note}"),
        Style::new().add_modifier(Modifier::BOLD),
        top,
        buffer,
    );
    for (row, event) in rows.zip(state.last_events(usize::from(area.height) - 1)) {
        draw_line(&format!("{}  {}", event.short_time(), event.text), Style::new(), row, buffer);
    }
}

/// Draws a table, omitting or shortening columns as their kinds allow.
fn draw_table(
    columns: &[ColumnHeadingAndKind],
    mut rows: Vec<(Vec<String>, Style)>,
    area: Rect,
    buffer: &mut Buffer,
) {
    // Rows below the visible area must not affect the column widths.
    rows.truncate(usize::from(area.height.saturating_sub(1)));
    rows.iter_mut().for_each(|(cells, _)| escape_cells(cells));
    let cells: Vec<&[String]> = rows.iter().map(|(cells, _)| cells.as_slice()).collect();
    let widths = fit_column_widths(columns, &cells, usize::from(area.width));
    let fitted_row = |cells: &[String]| {
        let cells = cells.iter().zip(columns).zip(&widths);
        Row::new(cells.filter_map(|((cell, (_, kind)), width)| Some(kind.fit_cell(cell, (*width)?))))
    };
    let headings: Vec<String> = columns.iter().map(|(heading, _)| (*heading).to_owned()).collect();
    let rows = rows.iter().map(|(cells, style)| fitted_row(cells).style(*style));
    let constraints = widths.iter().flatten().map(|width| Constraint::Length(*width as u16));
    let table = Table::new(rows, constraints).column_spacing(COLUMN_GAP as u16);
    Widget::render(table.header(fitted_row(&headings).style(Modifier::REVERSED)), area, buffer);
}

/// Renders the screen as plain text, without trailing spaces or trailing blank lines.
pub(super) fn render_screen_as_text(state: &TopState, options: RenderOptions, width: u16) -> String {
    let area = Rect::new(0, 0, width, required_height(state, options));
    let mut buffer = Buffer::empty(area);
    draw_screen(state, options, area, &mut buffer);
    let lines = buffer.content().chunks(usize::from(width.max(1)));
    let lines = lines.map(|cells| cells.iter().map(|cell| cell.symbol()).collect::<String>());
    let text: String = lines.map(|line| line.trim_end().to_owned() + "\n").collect();
    text.trim_end().to_owned() + "\n"
}

#[cfg(test)]
#[path = "draw_tests.rs"]
mod tests;
