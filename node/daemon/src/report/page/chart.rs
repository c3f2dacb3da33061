//! Draws time series as SVG that stretches to any width. Labels are HTML, so they keep their size.

use std::fmt::Write;
use tidegate_api::markup::escaped;
use tidegate_api::{LoadSpan, LoadStep};

/// Size in SVG units. The width is a multiple of the number of steps in both the hour and the day span.
const WIDTH: u64 = 1_440;
const HEIGHT: f64 = 400.0;
/// Number of colours in the style sheet. Further curves reuse them with dashed lines.
const COLOURS: usize = 8;

/// The time range that the charts show.
pub(super) struct Window {
    pub(super) span: LoadSpan,
    pub(super) now_unix_s: u64,
    /// The times at which a redundancy group changed its active node.
    pub(super) moves_unix_s: Vec<u64>,
}

impl Window {
    fn x(&self, unix_s: u64) -> Option<u64> {
        let (length_s, step_s) = (self.span.length_s(), self.span.step_s());
        // Another node's clock may be slightly ahead.
        let ago_s = self.now_unix_s.saturating_sub(unix_s);
        (ago_s <= length_s && unix_s <= self.now_unix_s + step_s).then(|| WIDTH - ago_s * WIDTH / length_s)
    }

    /// Returns the load samples (steps) that fall within the window and have a non-zero duration.
    pub(super) fn steps<'a>(&self, steps: &'a [LoadStep]) -> impl Iterator<Item = &'a LoadStep> {
        steps.iter().filter(|step| step.ms > 0 && self.x(step.unix_s).is_some())
    }
}

/// One line and its legend entry.
pub(super) struct Curve<'a> {
    pub(super) name: &'a str,
    pub(super) colour: usize,
    /// Each step's start, in Unix seconds, and its value.
    pub(super) points: Vec<(u64, f64)>,
    /// The text after the name in the legend.
    pub(super) says: String,
}

/// Returns the CSS classes for a colour index.
fn colour(number: usize) -> String {
    format!("c{}{}", number % COLOURS, if number < COLOURS { "" } else { " again" })
}

/// Renders one chart. The y axis reaches at least `least_top`, so that negligible values look small.
pub(super) fn chart(
    title: &str,
    unit: &str,
    least_top: f64,
    curves: &[Curve<'_>],
    window: &Window,
) -> String {
    let highest = curves.iter().flat_map(|it| &it.points).map(|(_, value)| *value).fold(least_top, f64::max);
    let top = round_up(highest);
    let (mut lines, mut legend) = (String::new(), String::new());
    for x in window.moves_unix_s.iter().filter_map(|at| window.x(*at)) {
        let _ = write!(lines, "<path class=\"move\" d=\"M{x} 0V{HEIGHT}\"/>");
    }
    for curve in curves {
        let (colour, name) = (colour(curve.colour), escaped(curve.name));
        let _ = write!(lines, "<path class=\"curve {colour}\" d=\"{}\"/>", path(&curve.points, top, window));
        let _ = write!(legend, "<li><i class=\"{colour}\"></i>{name} <b>{}</b></li>", escaped(&curve.says));
    }
    let [begin, middle] = match window.span {
        LoadSpan::Hour => ["1 h ago", "30 min"],
        LoadSpan::Day => ["24 h ago", "12 h"],
    };
    let (title, half) = (escaped(title), HEIGHT / 2.0);
    format!(
        "<figure><figcaption>{title} <span class=\"muted\">{unit}</span></figcaption>\n<div class=\"plot\">\
         <div class=\"y\"><span>{}</span><span>{}</span><span>0</span></div>\
         <svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"{title}\">\
         <path class=\"rule\" d=\"M0 0H{WIDTH}M0 {half}H{WIDTH}M0 {HEIGHT}H{WIDTH}\"/>{lines}</svg>\
         <div class=\"x\"><span>{begin}</span><span>{middle}</span><span>now</span></div></div>\n\
         <ul class=\"legend\">{legend}</ul></figure>\n",
        short(top),
        short(top / 2.0),
    )
}

/// Returns the SVG path of a curve. Missing steps, when the daemon was not running, leave a gap. An isolated
/// step is a dot.
fn path(points: &[(u64, f64)], top: f64, window: &Window) -> String {
    let (mut path, mut next_s) = (String::new(), None);
    for (unix_s, value) in points {
        let (Some(x), y) = (window.x(*unix_s), (HEIGHT - value / top * HEIGHT).round() as u32) else {
            continue;
        };
        let _ = if next_s == Some(*unix_s) { write!(path, "L{x} {y}") } else { write!(path, "M{x} {y}h0") };
        next_s = Some(unix_s + window.span.step_s());
    }
    path
}

/// Rounds up to a round number whose half is also round.
fn round_up(value: f64) -> f64 {
    let magnitude = 10f64.powf(value.log10().floor());
    let mut round = [1.0, 2.0, 3.0, 4.0, 6.0, 8.0].into_iter().map(|it| it * magnitude);
    round.find(|it| *it >= value).unwrap_or(10.0 * magnitude)
}

/// Formats a value with at most three digits and an SI prefix.
pub(super) fn short(value: f64) -> String {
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
    fn a_curve_has_a_gap_where_the_daemon_did_not_run() {
        // Joining all points would suggest that a node forwarded during the half hour in which it was down.
        let window = Window { span: LoadSpan::Hour, now_unix_s: 10_000, moves_unix_s: Vec::new() };
        let points = [(10, 9.0), (6_400, 0.0), (6_410, 1.0), (8_200, 2.0), (u64::MAX, 1.0)];
        assert_eq!(path(&points, 2.0, &window), "M0 400h0L4 200M720 0h0");
    }

    #[test]
    fn numbers_are_short_and_scales_round() {
        let shown = [0.0, 0.04, 12.34, 999.6, 1_500.0, 250e6].map(short);
        assert_eq!(shown, ["0", "0", "12.3", "1 k", "1.5 k", "250 M"]);
        assert_eq!([2.0, 41.0, 100.0, 810.0].map(round_up), [2.0, 60.0, 100.0, 1_000.0]);
    }
}
