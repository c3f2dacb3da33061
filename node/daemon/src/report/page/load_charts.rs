//! Defines the status page's charts: the load of all nodes side by side, and each node's drops.

use super::chart::{ChartSeries, TimeWindow, format_si, render_chart};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidegate_api::markup::escape_for_html;
use tidegate_api::{LoadSpan, LoadStep};
use tidegate_dataplane::drops::DropReason;

/// Number of drop reasons that get their own curve. The others share one.
const MAX_DROP_REASON_CURVES: usize = 5;
/// Colour index of the curve that sums up all other drop reasons.
const OTHER_DROPS_COLOUR_INDEX: usize = 7;

/// One node's load history.
pub(crate) struct NodeLoadHistory {
    pub(crate) id: u16,
    pub(crate) name: String,
    pub(crate) load_samples: Vec<LoadStep>,
    /// True if the node did not respond, so `steps` is its last known history.
    pub(crate) is_unresponsive: bool,
}

/// A chart with one curve per node.
struct ChartSpec {
    title: &'static str,
    unit: &'static str,
    smallest_y_axis_top: f64,
    extract_value: fn(&LoadStep) -> f64,
}

const LOAD_CHARTS: [ChartSpec; 6] = [
    ChartSpec {
        title: "Traffic",
        unit: "bit/s",
        smallest_y_axis_top: 10e3,
        extract_value: |it| 8.0 * rate_per_s(it.bytes, it),
    },
    ChartSpec {
        title: "Packets",
        unit: "per second",
        smallest_y_axis_top: 10.0,
        extract_value: |it| rate_per_s(it.packets, it),
    },
    ChartSpec {
        title: "Sessions owned",
        unit: "by each node",
        smallest_y_axis_top: 10.0,
        extract_value: |it| it.peak_sessions as f64,
    },
    ChartSpec {
        title: "New sessions",
        unit: "per second",
        smallest_y_axis_top: 2.0,
        extract_value: |it| rate_per_s(it.sessions_created, it),
    },
    ChartSpec {
        title: "Daemon CPU",
        unit: "% of one core",
        smallest_y_axis_top: 10.0,
        extract_value: |it| rate_per_s(it.daemon_cpu_ms, it) / 10.0,
    },
    ChartSpec {
        title: "System CPU",
        unit: "% of all cores",
        smallest_y_axis_top: 100.0,
        extract_value: |it| rate_per_s(it.machine_cpu_ms, it) / 10.0,
    },
];

fn rate_per_s(count: u64, step: &LoadStep) -> f64 {
    count as f64 * 1_000.0 / step.covered_ms as f64
}

/// Renders all charts. A node's colour is its index in `nodes`.
pub(super) fn render_load_charts(nodes: &[NodeLoadHistory], window: &TimeWindow) -> String {
    if nodes.is_empty() {
        return "<h2>Load</h2>\n<p class=\"muted\">A witness has no charts and shows only its own events. \
                Open the status page of a node instead.</p>\n"
            .to_owned();
    }
    let link = |span, query, label| {
        let current = if span == window.span { " aria-current=\"page\"" } else { "" };
        format!("<a href=\"?span={query}\"{current}>{label}</a>")
    };
    let unresponsive = nodes.iter().filter(|node| node.is_unresponsive);
    let unresponsive = unresponsive.map(|node| {
        format!(
            "<p class=\"no\">Node {} did not respond, so its charts are not up to date.</p>\n",
            escape_for_html(&node.name)
        )
    });
    let marker_note = match window
        .active_node_changes_unix_s
        .iter()
        .any(|at| at + window.span.length_s() >= window.now_unix_s)
    {
        true => "<p class=\"muted small\">Dotted vertical lines mark a change of active node.</p>\n",
        false => "",
    };
    format!(
        "<header><h2>Load</h2><nav>{}{}</nav></header>\n{}<div class=\"figures\">\n{}</div>\n{marker_note}\
         <h2>Dropped packets</h2>\n\
         <p class=\"muted small\">Drops with the reasons <code>bandwidth_limit</code> and <code>virtual_address</code> are routine and are \
         not counted here. Run <code>tidegate drops</code> to see all drops.</p>\n\
         <div class=\"figures\">\n{}</div>\n",
        link(LoadSpan::Hour, "hour", "Hour"),
        link(LoadSpan::Day, "day", "Day"),
        unresponsive.collect::<String>(),
        LOAD_CHARTS.iter().map(|spec| render_per_node_curves(spec, nodes, window)).collect::<String>(),
        render_drop_charts(nodes, window),
    )
}

fn render_per_node_curves(spec: &ChartSpec, nodes: &[NodeLoadHistory], window: &TimeWindow) -> String {
    let curves = nodes.iter().enumerate().map(|(colour_index, node)| {
        let unix_s_and_value_points: Vec<_> = window
            .visible_steps(&node.load_samples)
            .map(|it| (it.start_unix_s, (spec.extract_value)(it)))
            .collect();
        let latest = unix_s_and_value_points.last().filter(|_| !node.is_unresponsive);
        ChartSeries {
            name: &node.name,
            colour_index,
            legend_text: latest.map_or("–".to_owned(), |(_, it)| format!("{} now", format_si(*it))),
            unix_s_and_value_points,
        }
    });
    render_chart(spec.title, spec.unit, spec.smallest_y_axis_top, &curves.collect::<Vec<_>>(), window)
}

/// Returns the drop counts of `step` without those that would hide the ones that matter. A standby drops every ARP
/// request for a virtual address, and a bandwidth limit works by dropping.
fn charted_drops(step: &LoadStep) -> impl Iterator<Item = (&String, &u64)> {
    let routine: [&str; 2] = [DropReason::VirtualAddress, DropReason::BandwidthLimit].map(DropReason::name);
    step.drops.iter().filter(move |(reason, _)| !routine.contains(&reason.as_str()))
}

/// Renders one drop chart per node. A reason has the same colour in every chart.
fn render_drop_charts(nodes: &[NodeLoadHistory], window: &TimeWindow) -> String {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for (reason, packets) in
        nodes.iter().flat_map(|node| window.visible_steps(&node.load_samples)).flat_map(charted_drops)
    {
        let sum = sums.entry(reason).or_default();
        *sum = sum.saturating_add(*packets);
    }
    let mut top_reasons: Vec<&str> = sums.keys().copied().collect();
    top_reasons.sort_by_key(|reason| Reverse(sums[reason]));
    top_reasons.truncate(MAX_DROP_REASON_CURVES);
    let figure = |node: &NodeLoadHistory| {
        let curve = |name, colour_index, matches_reason: &dyn Fn(&str) -> bool| {
            let packets = |step: &LoadStep| {
                let matching = charted_drops(step).filter(|(reason, _)| matches_reason(reason));
                matching.fold(0, |sum, (_, packets)| packets.saturating_add(sum))
            };
            let sum: f64 = window.visible_steps(&node.load_samples).map(|it| packets(it) as f64).sum();
            let unix_s_and_value_points = window
                .visible_steps(&node.load_samples)
                .map(|it| (it.start_unix_s, rate_per_s(packets(it), it)))
                .collect();
            (sum > 0.0).then(|| ChartSeries {
                name,
                colour_index,
                unix_s_and_value_points,
                legend_text: format!("{} total", format_si(sum)),
            })
        };
        // Count colours down from the end, because the first ones identify nodes.
        let top_curves = top_reasons
            .iter()
            .enumerate()
            .map(|(at, name)| curve(*name, OTHER_DROPS_COLOUR_INDEX - 1 - at, &|it| it == *name));
        let other_curve = curve("other reasons", OTHER_DROPS_COLOUR_INDEX, &|it| !top_reasons.contains(&it));
        let mut curves: Vec<_> = top_curves.chain([other_curve]).flatten().collect();
        if curves.is_empty() && !node.load_samples.is_empty() {
            let unix_s_and_value_points =
                window.visible_steps(&node.load_samples).map(|it| (it.start_unix_s, 0.0)).collect();
            curves.push(ChartSeries {
                name: "none",
                colour_index: OTHER_DROPS_COLOUR_INDEX,
                unix_s_and_value_points,
                legend_text: String::new(),
            });
        }
        render_chart(&node.name, "packets per second", 2.0, &curves, window)
    };
    nodes.iter().map(figure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_drops_are_not_charted() {
        let counts = [("virtual_address", 9_000), ("bandwidth_limit", 9_000), ("policy_deny", 7)]
            .map(|(reason, packets)| (reason.to_owned(), packets));
        let step = LoadStep {
            start_unix_s: 10_000,
            covered_ms: 10_000,
            drops: counts.into(),
            ..LoadStep::default()
        };
        let nodes = [NodeLoadHistory {
            id: 1,
            name: "fw-1".to_owned(),
            load_samples: vec![step],
            is_unresponsive: false,
        }];
        let window =
            TimeWindow { span: LoadSpan::Hour, now_unix_s: 10_000, active_node_changes_unix_s: Vec::new() };
        let charts = render_drop_charts(&nodes, &window);
        assert!(charts.contains("policy_deny <b>7 total</b>"), "{charts}");
        assert!(!charts.contains("bandwidth_limit"), "{charts}");
        assert!(!charts.contains("virtual_address") && !charts.contains("other reasons"), "{charts}");
        assert!(render_load_charts(&nodes, &window).contains("<code>virtual_address</code> are routine"));
    }
}
