//! Draws the drill's timeline as SVG: one row for each kind of event, with the longest traffic gaps below on
//! the same axis.
//!
//! Each label has its own row to the left of the axis, so nearly simultaneous events stay legible. If the
//! takeover is short compared with the drill, a separate figure shows it enlarged. Horizontal positions are
//! percentages, so the figure fills the width of any screen while its text keeps the same size.

use super::text::{self, DAY_MS, ROWS_MAX, STEPS_MAX, markup, visible};
use tidegate_api::{DrillFlow, DrillReport, DrillStep};

/// The kinds of event that get a row, in their expected order.
const ROWS: [&str; 6] = ["inject", "detect", "decide", "first_packet", "restore", "whole"];
/// The kinds of event that make up the takeover.
const TAKEOVER: [&str; 4] = ["inject", "detect", "decide", "first_packet"];
/// The takeover gets a close-up if the entire drill is at least this many times as long.
const ENLARGE_FROM: f64 = 4.0;
/// Width of the label column in pixels, which the style sheet leaves free on the left. The sizes below are
/// also in pixels.
const LABELS: u32 = 112;
const ROW: u32 = 38;
/// Minimum and target maximum height of the block of bars that show the flows' longest traffic gaps.
const GAPS: std::ops::RangeInclusive<u32> = ROW..=300;
const AXIS: u32 = 24;

/// Renders the timeline figure, preceded by a close-up if the takeover is short. Returns an empty string if
/// there are fewer than two events and flows in total to draw.
pub(super) fn picture(report: &DrillReport) -> String {
    let mut steps = text::steps(report);
    steps.truncate(STEPS_MAX);
    let marks: Vec<_> = steps.iter().copied().filter(|step| ROWS.contains(&step.what.as_str())).collect();
    let flows: Vec<_> = report.flows.iter().take(ROWS_MAX).collect();
    if marks.len() + flows.len() < 2 {
        return String::new();
    }
    let gap_max = longest(&flows);
    let begin = marks.first().map_or(0.0, |step| step.at_ms as f64).min(0.0);
    let whole = Axis::new(begin, last(&steps).max(gap_max));

    let restored = marks.iter().position(|step| step.what == "restore").unwrap_or(marks.len());
    let mut takeover = marks[..restored].to_vec();
    takeover.retain(|step| TAKEOVER.contains(&step.what.as_str()));
    // Limit the close-up's range, so that one very long gap does not shrink the takeover again.
    let end = match last(&takeover) {
        took if took > 0.0 => gap_max.clamp(took, 2.0 * took),
        _ => gap_max,
    };
    if end <= 0.0 || end * ENLARGE_FROM > whole.end {
        return figure("Timeline of the drill", &whole, &marks, &flows, None);
    }
    let near = Axis::new(0.0, end);
    // If any bar overflows the close-up, draw the bars again at full length in the second figure.
    let long_flows = if gap_max <= near.end { &[][..] } else { &flows };
    figure("Close-up of the start of the drill", &near, &takeover, &flows, None)
        + &figure(
            "The whole drill; the shaded part is enlarged in the chart above",
            &whole,
            &marks,
            long_flows,
            Some(&near),
        )
}

/// Returns the time of the last step in milliseconds, or 0 if there is none.
fn last(steps: &[&DrillStep]) -> f64 {
    steps.last().map_or(0.0, |step| step.at_ms as f64)
}

fn longest(flows: &[&DrillFlow]) -> f64 {
    flows.iter().map(|flow| flow.gap_max_ms).fold(0.0, f64::max)
}

/// Renders one figure with its caption. `shade` is the time range that another figure enlarges.
fn figure(
    caption: &str,
    axis: &Axis,
    marks: &[&DrillStep],
    flows: &[&DrillFlow],
    shade: Option<&Axis>,
) -> String {
    let mut rows = String::new();
    let mut y = 0;
    for what in ROWS {
        let marks: Vec<_> = marks.iter().copied().filter(|step| step.what == what).collect();
        if !marks.is_empty() {
            rows.push_str(&row(axis, what, &marks, y));
            y += ROW;
        }
    }
    if !flows.is_empty() {
        let (bars, height) = gaps(axis, flows, y);
        rows.push_str(&bars);
        y += height;
    }
    let shade = shade.map(|part| {
        let width = axis.place(part.end) - axis.place(part.begin);
        format!(
            "<rect class=\"shade\" x=\"{:.2}%\" width=\"{width:.2}%\" height=\"{y}\"/>",
            axis.place(part.begin)
        )
    });
    let height = y + AXIS;
    let bars = match flows.len() {
        0 => "",
        _ => {
            "<p class=\"muted\">Each bar is one test flow. Its length shows the longest pause in that \
             flow's traffic. The bars do not show when the pauses happened.</p>"
        }
    };
    format!(
        "<figure><figcaption>{caption}</figcaption>\n\
         <svg role=\"img\" aria-label=\"{caption}. The tables in this report give the times shown in \
         this chart.\" height=\"{height}\">\
         {}{}{rows}</svg>{bars}</figure>\n",
        shade.unwrap_or_default(),
        grid(axis, y),
    )
}

/// Renders the vertical grid lines, with time labels below.
fn grid(axis: &Axis, height: u32) -> String {
    let tick = |at: f64| {
        let x = axis.place(at);
        let anchor = match x {
            ..5.0 => "start",
            95.0.. => "end",
            _ => "middle",
        };
        format!(
            "<line class=\"grid\" x1=\"{x:.2}%\" x2=\"{x:.2}%\" y2=\"{height}\"/>\
             <text class=\"small\" x=\"{x:.2}%\" y=\"{}\" text-anchor=\"{anchor}\">{}</text>",
            height + 16,
            axis.label(at),
        )
    };
    axis.ticks().map(tick).collect()
}

/// Renders all events of one kind, with their times in the label and a line from the first fault to the last
/// event.
fn row(axis: &Axis, what: &str, marks: &[&DrillStep], y: u32) -> String {
    let middle = y + ROW / 2;
    let mut times: Vec<_> = marks.iter().map(|step| text::span_signed(step.at_ms)).collect();
    times.dedup();
    let times = match &times[..] {
        [one] => one.clone(),
        [first, last] => format!("{first}, {last}"),
        [first, others @ ..] => format!("{first} (+{})", others.len()),
        [] => String::new(),
    };
    let end = marks.last().map_or(0.0, |step| axis.place(step.at_ms as f64));
    let mut out = label(&text::step_name(what), &times, y);
    out.push_str(&format!(
        "<line class=\"reach {what}\" x1=\"{:.2}%\" x2=\"{end:.2}%\" y1=\"{middle}\" y2=\"{middle}\"/>",
        axis.place(0.0)
    ));
    for step in marks {
        let place = axis.place(step.at_ms as f64);
        let node = step.node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default();
        let title = markup(&visible(&format!("{} s, {node}{}", text::at(step.at_ms), step.text)));
        out.push_str(&format!(
            "<circle class=\"{what}\" cx=\"{place:.2}%\" cy=\"{middle}\" \
             r=\"5\"><title>{title}</title></circle>"
        ));
    }
    out
}

/// Renders a bar for each flow's longest gap. Returns the SVG and its height.
fn gaps(axis: &Axis, flows: &[&DrillFlow], y: u32) -> (String, u32) {
    let count = flows.len() as u32;
    let pitch = (*GAPS.end() / count).clamp(3, 8);
    let height = (pitch * count + 8).max(*GAPS.start());
    let mut out = label("longest gaps", &format!("up to {}", text::span(longest(flows))), y);
    let begin = axis.place(0.0);
    for (n, flow) in (0..).zip(flows) {
        let title = markup(&visible(&format!("{}: {}", flow.flow, text::span(flow.gap_max_ms))));
        out.push_str(&format!(
            "<rect class=\"gap\" x=\"{begin:.2}%\" y=\"{}\" width=\"{:.2}%\" \
             height=\"{}\"><title>{title}</title></rect>",
            y + 4 + n * pitch,
            (axis.place(flow.gap_max_ms) - begin).max(0.0),
            pitch - (pitch / 4).max(1),
        ));
    }
    (out, height)
}

/// Renders a two-line label to the left of the axis.
fn label(name: &str, detail: &str, y: u32) -> String {
    format!(
        "<text x=\"-{LABELS}\" y=\"{}\">{name}</text><text class=\"small\" x=\"-{LABELS}\" \
         y=\"{}\">{detail}</text>",
        y + 16,
        y + 31
    )
}

/// The time range of a figure and its tick spacing, in milliseconds since the first fault.
struct Axis {
    begin: f64,
    end: f64,
    step: f64,
}

impl Axis {
    /// Chooses a tick spacing of 1, 2 or 5 times a power of ten, with at most about four ticks, so that the
    /// labels fit on a phone.
    fn new(begin: f64, end: f64) -> Axis {
        let (begin, end) = (begin.max(-DAY_MS), end.min(DAY_MS));
        let span = (end - begin).max(1.0);
        let power = 10_f64.powf((span / 4.0).log10().floor()).max(1.0);
        let step = [1.0, 2.0, 5.0].map(|n| n * power).into_iter().find(|step| span / step < 4.0);
        // Leave a margin after the last event.
        Axis { begin, end: begin + span * 1.02, step: step.unwrap_or(10.0 * power) }
    }

    /// Converts a time to a percentage of the figure's width.
    fn place(&self, ms: f64) -> f64 {
        ((ms - self.begin) / (self.end - self.begin) * 100.0).clamp(0.0, 100.0)
    }

    fn ticks(&self) -> impl Iterator<Item = f64> {
        let first = (self.begin / self.step).ceil();
        let count = (self.end / self.step).floor() - first;
        (0..=count as u32).map(move |n| (first + f64::from(n)) * self.step)
    }

    fn label(&self, ms: f64) -> String {
        match ms {
            0.0 => "0".to_owned(),
            _ if self.end < 1000.0 => format!("{ms} ms"),
            _ => format!("{} s", ms / 1000.0),
        }
    }
}
