//! Draws the drill's timeline as SVG: one row for each kind of event, with the longest traffic gaps below on
//! the same axis.
//!
//! Each label has its own row to the left of the axis, so nearly simultaneous events stay legible. If the
//! takeover is short compared with the drill, a separate figure shows it enlarged. Horizontal positions are
//! percentages, so the figure fills the width of any screen while its text keeps the same size.

use super::text::{
    self, DAY_MS, ROWS_SHOWN_MAX, STEPS_SHOWN_MAX, escape_invisible, escape_xml_special_chars,
};
use tidegate_api::{DrillFlow, DrillReport, DrillStep};

/// The kinds of event that get a row, in their expected order.
const CHARTED_EVENT_KINDS: [&str; 6] = ["inject", "detect", "decide", "first_packet", "restore", "whole"];
/// The kinds of event that make up the takeover.
const TAKEOVER_EVENT_KINDS: [&str; 4] = ["inject", "detect", "decide", "first_packet"];
/// The takeover gets a close-up if the entire drill is at least this many times as long.
const CLOSE_UP_DURATION_RATIO_MIN: f64 = 4.0;
/// Width of the label column in pixels, which the style sheet leaves free on the left. The sizes below are
/// also in pixels.
const LABEL_WIDTH_PX: u32 = 112;
const ROW_HEIGHT_PX: u32 = 38;
/// Minimum and target maximum height of the block of bars that show the flows' longest traffic gaps.
const GAP_CHART_HEIGHT_PX_RANGE: std::ops::RangeInclusive<u32> = ROW_HEIGHT_PX..=300;
const AXIS_HEIGHT_PX: u32 = 24;

/// Renders the timeline figure, preceded by a close-up if the takeover is short. Returns an empty string if
/// there are fewer than two events and flows in total to draw.
pub(super) fn render_charts(report: &DrillReport) -> String {
    let mut steps = text::steps_in_time_order(report);
    steps.truncate(STEPS_SHOWN_MAX);
    let events: Vec<_> =
        steps.iter().copied().filter(|step| CHARTED_EVENT_KINDS.contains(&step.kind.as_str())).collect();
    let flows: Vec<_> = report.flows.iter().take(ROWS_SHOWN_MAX).collect();
    if events.len() + flows.len() < 2 {
        return String::new();
    }
    let gap_max_ms = longest_gap_ms(&flows);
    let start_ms = events.first().map_or(0.0, |step| step.since_first_fault_ms as f64).min(0.0);
    let full_axis = TimeAxis::new(start_ms, last_step_at_ms(&steps).max(gap_max_ms));

    let restore_index = events.iter().position(|step| step.kind == "restore").unwrap_or(events.len());
    let mut takeover = events[..restore_index].to_vec();
    takeover.retain(|step| TAKEOVER_EVENT_KINDS.contains(&step.kind.as_str()));
    // Limit the close-up's range, so that one very long gap does not shrink the takeover again.
    let end_ms = match last_step_at_ms(&takeover) {
        takeover_ms if takeover_ms > 0.0 => gap_max_ms.clamp(takeover_ms, 2.0 * takeover_ms),
        _ => gap_max_ms,
    };
    if end_ms <= 0.0 || end_ms * CLOSE_UP_DURATION_RATIO_MIN > full_axis.end_ms {
        return render_figure("Timeline of the drill", &full_axis, &events, &flows, None);
    }
    let close_up_axis = TimeAxis::new(0.0, end_ms);
    // If any bar overflows the close-up, draw the bars again at full length in the second figure.
    let long_flows = if gap_max_ms <= close_up_axis.end_ms { &[][..] } else { &flows };
    render_figure("Close-up of the start of the drill", &close_up_axis, &takeover, &flows, None)
        + &render_figure(
            "The whole drill; the shaded part is enlarged in the chart above",
            &full_axis,
            &events,
            long_flows,
            Some(&close_up_axis),
        )
}

/// Returns the time of the last step in milliseconds, or 0 if there is none.
fn last_step_at_ms(steps: &[&DrillStep]) -> f64 {
    steps.last().map_or(0.0, |step| step.since_first_fault_ms as f64)
}

fn longest_gap_ms(flows: &[&DrillFlow]) -> f64 {
    flows.iter().map(|flow| flow.longest_traffic_gap_ms).fold(0.0, f64::max)
}

/// Renders one figure with its caption. `shaded_range` is the time range that another figure enlarges.
fn render_figure(
    caption: &str,
    axis: &TimeAxis,
    events: &[&DrillStep],
    flows: &[&DrillFlow],
    shaded_range: Option<&TimeAxis>,
) -> String {
    let mut rows = String::new();
    let mut y = 0;
    for kind in CHARTED_EVENT_KINDS {
        let events: Vec<_> = events.iter().copied().filter(|step| step.kind == kind).collect();
        if !events.is_empty() {
            rows.push_str(&render_event_row(axis, kind, &events, y));
            y += ROW_HEIGHT_PX;
        }
    }
    if !flows.is_empty() {
        let (bars, height) = gap_bars_svg_and_height(axis, flows, y);
        rows.push_str(&bars);
        y += height;
    }
    let shaded_range = shaded_range.map(|range| {
        let width = axis.position_percent(range.end_ms) - axis.position_percent(range.start_ms);
        format!(
            "<rect class=\"shade\" x=\"{:.2}%\" width=\"{width:.2}%\" height=\"{y}\"/>",
            axis.position_percent(range.start_ms)
        )
    });
    let height = y + AXIS_HEIGHT_PX;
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
        shaded_range.unwrap_or_default(),
        render_grid(axis, y),
    )
}

/// Renders the vertical grid lines, with time labels below.
fn render_grid(axis: &TimeAxis, height: u32) -> String {
    let tick = |at: f64| {
        let x = axis.position_percent(at);
        let anchor = match x {
            ..5.0 => "start",
            95.0.. => "end",
            _ => "middle",
        };
        format!(
            "<line class=\"grid\" x1=\"{x:.2}%\" x2=\"{x:.2}%\" y2=\"{height}\"/>\
             <text class=\"small\" x=\"{x:.2}%\" y=\"{}\" text-anchor=\"{anchor}\">{}</text>",
            height + 16,
            axis.tick_label(at),
        )
    };
    axis.ticks().map(tick).collect()
}

/// Renders all events of one kind, with their times in the label and a line from the first fault to the last
/// event.
fn render_event_row(axis: &TimeAxis, kind: &str, events: &[&DrillStep], y: u32) -> String {
    let middle = y + ROW_HEIGHT_PX / 2;
    let mut times: Vec<_> =
        events.iter().map(|step| text::format_signed_duration_ms(step.since_first_fault_ms)).collect();
    times.dedup();
    let times = match &times[..] {
        [one] => one.clone(),
        [first, last] => format!("{first}, {last}"),
        [first, others @ ..] => format!("{first} (+{})", others.len()),
        [] => String::new(),
    };
    let end_percent =
        events.last().map_or(0.0, |step| axis.position_percent(step.since_first_fault_ms as f64));
    let mut out = render_row_label(&text::step_kind_display_name(kind), &times, y);
    out.push_str(&format!(
        "<line class=\"reach {kind}\" x1=\"{:.2}%\" x2=\"{end_percent:.2}%\" y1=\"{middle}\" y2=\"{middle}\"/>",
        axis.position_percent(0.0)
    ));
    for step in events {
        let x_percent = axis.position_percent(step.since_first_fault_ms as f64);
        let node = step.node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default();
        let title = escape_xml_special_chars(&escape_invisible(&format!(
            "{} s, {node}{}",
            text::format_timeline_offset(step.since_first_fault_ms),
            step.text
        )));
        out.push_str(&format!(
            "<circle class=\"{kind}\" cx=\"{x_percent:.2}%\" cy=\"{middle}\" \
             r=\"5\"><title>{title}</title></circle>"
        ));
    }
    out
}

/// Renders a bar for each flow's longest gap. Returns the SVG and its height.
fn gap_bars_svg_and_height(axis: &TimeAxis, flows: &[&DrillFlow], y: u32) -> (String, u32) {
    let count = flows.len() as u32;
    let pitch = (*GAP_CHART_HEIGHT_PX_RANGE.end() / count).clamp(3, 8);
    let height = (pitch * count + 8).max(*GAP_CHART_HEIGHT_PX_RANGE.start());
    let mut out = render_row_label(
        "longest gaps",
        &format!("up to {}", text::format_duration_ms(longest_gap_ms(flows))),
        y,
    );
    let origin_percent = axis.position_percent(0.0);
    for (n, flow) in (0..).zip(flows) {
        let title = escape_xml_special_chars(&escape_invisible(&format!(
            "{}: {}",
            flow.flow,
            text::format_duration_ms(flow.longest_traffic_gap_ms)
        )));
        out.push_str(&format!(
            "<rect class=\"gap\" x=\"{origin_percent:.2}%\" y=\"{}\" width=\"{:.2}%\" \
             height=\"{}\"><title>{title}</title></rect>",
            y + 4 + n * pitch,
            (axis.position_percent(flow.longest_traffic_gap_ms) - origin_percent).max(0.0),
            pitch - (pitch / 4).max(1),
        ));
    }
    (out, height)
}

/// Renders a two-line label to the left of the axis.
fn render_row_label(name: &str, detail: &str, y: u32) -> String {
    format!(
        "<text x=\"-{LABEL_WIDTH_PX}\" y=\"{}\">{name}</text><text class=\"small\" x=\"-{LABEL_WIDTH_PX}\" \
         y=\"{}\">{detail}</text>",
        y + 16,
        y + 31
    )
}

/// The time range of a figure and its tick spacing, in milliseconds since the first fault.
struct TimeAxis {
    start_ms: f64,
    end_ms: f64,
    tick_spacing_ms: f64,
}

impl TimeAxis {
    /// Chooses a tick spacing of 1, 2 or 5 times a power of ten, with at most about four ticks, so that the
    /// labels fit on a phone.
    fn new(start_ms: f64, end_ms: f64) -> TimeAxis {
        let (start_ms, end_ms) = (start_ms.max(-DAY_MS), end_ms.min(DAY_MS));
        let span = (end_ms - start_ms).max(1.0);
        let power = 10_f64.powf((span / 4.0).log10().floor()).max(1.0);
        let tick_spacing_ms =
            [1.0, 2.0, 5.0].map(|n| n * power).into_iter().find(|spacing_ms| span / spacing_ms < 4.0);
        // Leave a margin after the last event.
        TimeAxis {
            start_ms,
            end_ms: start_ms + span * 1.02,
            tick_spacing_ms: tick_spacing_ms.unwrap_or(10.0 * power),
        }
    }

    /// Converts a time to a percentage of the figure's width.
    fn position_percent(&self, ms: f64) -> f64 {
        ((ms - self.start_ms) / (self.end_ms - self.start_ms) * 100.0).clamp(0.0, 100.0)
    }

    fn ticks(&self) -> impl Iterator<Item = f64> {
        let first = (self.start_ms / self.tick_spacing_ms).ceil();
        let count = (self.end_ms / self.tick_spacing_ms).floor() - first;
        (0..=count as u32).map(move |n| (first + f64::from(n)) * self.tick_spacing_ms)
    }

    fn tick_label(&self, ms: f64) -> String {
        match ms {
            0.0 => "0".to_owned(),
            _ if self.end_ms < 1000.0 => format!("{ms} ms"),
            _ => format!("{} s", ms / 1000.0),
        }
    }
}
