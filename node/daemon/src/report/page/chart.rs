//! Draws time series as SVG that stretches to any width. Labels are HTML, so they keep their size.

use std::fmt::Write;
use tidegate_api::markup::escape_for_html;
use tidegate_api::{LoadSpan, LoadStep};

/// Size in SVG units. The width is a multiple of the number of steps in both the hour and the day span.
const SVG_WIDTH: u64 = 1_440;
const SVG_HEIGHT: f64 = 400.0;
/// Number of colours in the style sheet. Further curves reuse them with dashed lines.
const COLOUR_COUNT: usize = 8;

/// The time range that the charts show.
pub(super) struct TimeWindow {
    pub(super) span: LoadSpan,
    pub(super) now_unix_s: u64,
    /// The times at which a redundancy group changed its active node.
    pub(super) active_node_changes_unix_s: Vec<u64>,
}

impl TimeWindow {
    fn x_coordinate(&self, unix_s: u64) -> Option<u64> {
        let (length_s, step_s) = (self.span.length_s(), self.span.step_s());
        // Another node's clock may be slightly ahead.
        let ago_s = self.now_unix_s.saturating_sub(unix_s);
        (ago_s <= length_s && unix_s <= self.now_unix_s + step_s)
            .then(|| SVG_WIDTH - ago_s * SVG_WIDTH / length_s)
    }

    /// Returns the load samples (steps) that fall within the window and have a non-zero duration.
    pub(super) fn visible_steps<'a>(&self, steps: &'a [LoadStep]) -> impl Iterator<Item = &'a LoadStep> {
        steps.iter().filter(|step| step.covered_ms > 0 && self.x_coordinate(step.start_unix_s).is_some())
    }
}

/// One line and its legend entry.
pub(super) struct ChartSeries<'a> {
    pub(super) name: &'a str,
    pub(super) colour_index: usize,
    /// Each step's start, in Unix seconds, and its value.
    pub(super) unix_s_and_value_points: Vec<(u64, f64)>,
    /// The text after the name in the legend.
    pub(super) legend_text: String,
}

/// Returns the CSS classes for a colour index.
fn colour_classes(index: usize) -> String {
    format!("c{}{}", index % COLOUR_COUNT, if index < COLOUR_COUNT { "" } else { " again" })
}

/// Renders one chart. The y axis reaches at least `min_y_max`, so that negligible values look small.
pub(super) fn render_chart(
    title: &str,
    unit: &str,
    min_y_max: f64,
    curves: &[ChartSeries<'_>],
    window: &TimeWindow,
) -> String {
    let highest = curves
        .iter()
        .flat_map(|it| &it.unix_s_and_value_points)
        .map(|(_, value)| *value)
        .fold(min_y_max, f64::max);
    let y_max = round_up_axis_max(highest);
    let (mut lines, mut legend) = (String::new(), String::new());
    for x in window.active_node_changes_unix_s.iter().filter_map(|at| window.x_coordinate(*at)) {
        let _ = write!(lines, "<path class=\"move\" d=\"M{x} 0V{SVG_HEIGHT}\"/>");
    }
    for curve in curves {
        let (colour, name) = (colour_classes(curve.colour_index), escape_for_html(curve.name));
        let _ = write!(
            lines,
            "<path class=\"curve {colour}\" d=\"{}\"/>",
            svg_path(&curve.unix_s_and_value_points, y_max, window)
        );
        let _ = write!(
            legend,
            "<li><i class=\"{colour}\"></i>{name} <b>{}</b></li>",
            escape_for_html(&curve.legend_text)
        );
    }
    let [start_label, middle_label] = match window.span {
        LoadSpan::Hour => ["1 h ago", "30 min"],
        LoadSpan::Day => ["24 h ago", "12 h"],
    };
    let (title, half) = (escape_for_html(title), SVG_HEIGHT / 2.0);
    format!(
        "<figure><figcaption>{title} <span class=\"muted\">{unit}</span></figcaption>\n<div class=\"plot\">\
         <div class=\"y\"><span>{}</span><span>{}</span><span>0</span></div>\
         <svg viewBox=\"0 0 {SVG_WIDTH} {SVG_HEIGHT}\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"{title}\">\
         <path class=\"rule\" d=\"M0 0H{SVG_WIDTH}M0 {half}H{SVG_WIDTH}M0 {SVG_HEIGHT}H{SVG_WIDTH}\"/>{lines}</svg>\
         <div class=\"x\"><span>{start_label}</span><span>{middle_label}</span><span>now</span></div></div>\n\
         <ul class=\"legend\">{legend}</ul></figure>\n",
        format_si(y_max),
        format_si(y_max / 2.0),
    )
}

/// Returns the SVG path of a curve. Missing steps, when the daemon was not running, leave a gap. An isolated
/// step is a dot.
fn svg_path(points: &[(u64, f64)], y_max: f64, window: &TimeWindow) -> String {
    let (mut path, mut next_s) = (String::new(), None);
    for (unix_s, value) in points {
        let (Some(x), y) =
            (window.x_coordinate(*unix_s), (SVG_HEIGHT - value / y_max * SVG_HEIGHT).round() as u32)
        else {
            continue;
        };
        let _ = if next_s == Some(*unix_s) { write!(path, "L{x} {y}") } else { write!(path, "M{x} {y}h0") };
        next_s = Some(unix_s + window.span.step_s());
    }
    path
}

/// Rounds up to a round number whose half is also round.
fn round_up_axis_max(value: f64) -> f64 {
    let magnitude = 10f64.powf(value.log10().floor());
    let mut candidates = [1.0, 2.0, 3.0, 4.0, 6.0, 8.0].into_iter().map(|it| it * magnitude);
    candidates.find(|it| *it >= value).unwrap_or(10.0 * magnitude)
}

/// Formats a value with at most three digits and an SI prefix.
pub(super) fn format_si(value: f64) -> String {
    let (mut value, mut prefixes) = (value, ["", " k", " M", " G", " T", " P"].as_slice());
    while value >= 999.5 && prefixes.len() > 1 {
        (value, prefixes) = (value / 1_000.0, &prefixes[1..]);
    }
    let digits = format!("{value:.*}", usize::from(value < 99.95));
    format!("{}{}", digits.trim_end_matches(".0"), prefixes[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn curve_has_gap_during_daemon_downtime() {
        // Joining all points would suggest that a node forwarded during the half hour in which it was down.
        let window =
            TimeWindow { span: LoadSpan::Hour, now_unix_s: 10_000, active_node_changes_unix_s: Vec::new() };
        let points = [(10, 9.0), (6_400, 0.0), (6_410, 1.0), (8_200, 2.0), (u64::MAX, 1.0)];
        assert_eq!(svg_path(&points, 2.0, &window), "M0 400h0L4 200M720 0h0");
    }

    #[test]
    fn values_use_si_prefixes_and_round_axes() {
        let shown = [0.0, 0.04, 12.34, 999.6, 1_500.0, 250e6].map(format_si);
        assert_eq!(shown, ["0", "0", "12.3", "1 k", "1.5 k", "250 M"]);
        assert_eq!([2.0, 41.0, 100.0, 810.0].map(round_up_axis_max), [2.0, 60.0, 100.0, 1_000.0]);
    }
}
