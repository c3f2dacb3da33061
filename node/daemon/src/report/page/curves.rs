//! Defines the status page's charts: the load of all nodes side by side, and each node's drops.

use super::chart::{Curve, Window, chart, short};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidegate_api::markup::escaped;
use tidegate_api::{LoadSpan, LoadStep};
use tidegate_dataplane::drops::DropReason;

/// Number of drop reasons that get their own curve. The others share one.
const REASONS: usize = 5;
/// Colour index of the curve that sums up all other drop reasons.
const GREY: usize = 7;

/// One node's load history.
pub(crate) struct NodeLoad {
    pub(crate) id: u16,
    pub(crate) name: String,
    pub(crate) steps: Vec<LoadStep>,
    /// True if the node did not respond, so `steps` is its last known history.
    pub(crate) is_silent: bool,
}

/// A chart with one curve per node.
struct Measure {
    title: &'static str,
    unit: &'static str,
    least_top: f64,
    of: fn(&LoadStep) -> f64,
}

const MEASURES: [Measure; 6] = [
    Measure { title: "Traffic", unit: "bit/s", least_top: 10e3, of: |it| 8.0 * per_s(it.bytes, it) },
    Measure { title: "Packets", unit: "per second", least_top: 10.0, of: |it| per_s(it.packets, it) },
    Measure { title: "Sessions", unit: "owned by the node", least_top: 10.0, of: |it| it.sessions as f64 },
    Measure { title: "New sessions", unit: "per second", least_top: 2.0, of: |it| per_s(it.created, it) },
    Measure {
        title: "Daemon CPU",
        unit: "% of one core",
        least_top: 10.0,
        of: |it| per_s(it.daemon_ms, it) / 10.0,
    },
    Measure {
        title: "System CPU",
        unit: "% of all cores",
        least_top: 100.0,
        of: |it| per_s(it.machine_ms, it) / 10.0,
    },
];

fn per_s(count: u64, step: &LoadStep) -> f64 {
    count as f64 * 1_000.0 / step.ms as f64
}

/// Renders all charts. A node's colour is its index in `nodes`.
pub(super) fn curves(nodes: &[NodeLoad], window: &Window) -> String {
    if nodes.is_empty() {
        return "<h2>Load</h2>\n<p class=\"muted\">A witness has no charts and shows only its own events. \
                Open the status page of a node instead.</p>\n"
            .to_owned();
    }
    let link = |span, query, words| {
        let current = if span == window.span { " aria-current=\"page\"" } else { "" };
        format!("<a href=\"?span={query}\"{current}>{words}</a>")
    };
    let silent = nodes.iter().filter(|node| node.is_silent);
    let silent = silent.map(|node| {
        format!(
            "<p class=\"no\">Node {} did not respond, so its charts are not up to date.</p>\n",
            escaped(&node.name)
        )
    });
    let moves = match window.moves_unix_s.iter().any(|at| at + window.span.length_s() >= window.now_unix_s) {
        true => "<p class=\"muted small\">Dotted vertical lines mark a change of active node.</p>\n",
        false => "",
    };
    format!(
        "<header><h2>Load</h2><nav>{}{}</nav></header>\n{}<div class=\"figures\">\n{}</div>\n{moves}\
         <h2>Dropped packets</h2>\n\
         <p class=\"muted small\">Drops with the reason <code>virtual_address</code> are routine and are \
         not counted here. Run <code>tidegate drops</code> to see all drops.</p>\n\
         <div class=\"figures\">\n{}</div>\n",
        link(LoadSpan::Hour, "hour", "Hour"),
        link(LoadSpan::Day, "day", "Day"),
        silent.collect::<String>(),
        MEASURES.iter().map(|measure| of_all(measure, nodes, window)).collect::<String>(),
        drops(nodes, window),
    )
}

fn of_all(measure: &Measure, nodes: &[NodeLoad], window: &Window) -> String {
    let curves = nodes.iter().enumerate().map(|(colour, node)| {
        let points: Vec<_> = window.steps(&node.steps).map(|it| (it.unix_s, (measure.of)(it))).collect();
        let now = points.last().filter(|_| !node.is_silent);
        Curve {
            name: &node.name,
            colour,
            says: now.map_or("–".to_owned(), |(_, it)| format!("{} now", short(*it))),
            points,
        }
    });
    chart(measure.title, measure.unit, measure.least_top, &curves.collect::<Vec<_>>(), window)
}

/// Returns the drop counts of `step` without `virtual_address`. A standby drops every ARP request for a
/// virtual address, and those drops would hide the ones that matter.
fn charted_drops(step: &LoadStep) -> impl Iterator<Item = (&String, &u64)> {
    step.drops.iter().filter(|(reason, _)| *reason != DropReason::VirtualAddress.name())
}

/// Renders one drop chart per node. A reason has the same colour in every chart.
fn drops(nodes: &[NodeLoad], window: &Window) -> String {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for (reason, packets) in nodes.iter().flat_map(|node| window.steps(&node.steps)).flat_map(charted_drops) {
        let sum = sums.entry(reason).or_default();
        *sum = sum.saturating_add(*packets);
    }
    let mut most: Vec<&str> = sums.keys().copied().collect();
    most.sort_by_key(|reason| Reverse(sums[reason]));
    most.truncate(REASONS);
    let figure = |node: &NodeLoad| {
        let curve = |name, colour, is_meant: &dyn Fn(&str) -> bool| {
            let packets = |step: &LoadStep| {
                let meant = charted_drops(step).filter(|(reason, _)| is_meant(reason));
                meant.fold(0, |sum, (_, packets)| packets.saturating_add(sum))
            };
            let sum: f64 = window.steps(&node.steps).map(|it| packets(it) as f64).sum();
            let points = window.steps(&node.steps).map(|it| (it.unix_s, per_s(packets(it), it))).collect();
            (sum > 0.0).then(|| Curve { name, colour, points, says: format!("{} total", short(sum)) })
        };
        // Count colours down from the end, because the first ones identify nodes.
        let own = most.iter().enumerate().map(|(at, name)| curve(*name, GREY - 1 - at, &|it| it == *name));
        let rest = curve("other reasons", GREY, &|it| !most.contains(&it));
        let mut curves: Vec<_> = own.chain([rest]).flatten().collect();
        if curves.is_empty() && !node.steps.is_empty() {
            let points = window.steps(&node.steps).map(|it| (it.unix_s, 0.0)).collect();
            curves.push(Curve { name: "none", colour: GREY, points, says: String::new() });
        }
        chart(&node.name, "packets per second", 2.0, &curves, window)
    };
    nodes.iter().map(figure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_address_drops_are_not_charted() {
        let counts = [("virtual_address".to_owned(), 9_000), ("policy_deny".to_owned(), 7)];
        let step = LoadStep { unix_s: 10_000, ms: 10_000, drops: counts.into(), ..LoadStep::default() };
        let nodes = [NodeLoad { id: 1, name: "fw-1".to_owned(), steps: vec![step], is_silent: false }];
        let window = Window { span: LoadSpan::Hour, now_unix_s: 10_000, moves_unix_s: Vec::new() };
        let charts = drops(&nodes, &window);
        assert!(charts.contains("policy_deny <b>7 total</b>"), "{charts}");
        assert!(!charts.contains("virtual_address") && !charts.contains("other reasons"), "{charts}");
        assert!(curves(&nodes, &window).contains("<code>virtual_address</code> are routine"));
    }
}
