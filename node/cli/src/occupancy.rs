//! The `cluster occupancy` command.

use super::OutputFormat;
use super::chart::{range, sparkline};
use super::output::{duration, or_dash, print, print_facts, print_json, print_table};
use super::session::note_nodes;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{AgeingShow, ClusterOccupancy, NodeOccupancy};

/// Width of the trend sparkline, equal to the number of samples that the daemon reports.
const TREND_WIDTH: usize = 60;

/// Runs `cluster occupancy`. Exits with code 5 if a node's occupancy is unknown.
pub(super) async fn occupancy(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let o: ClusterOccupancy = client.get(question::Occupancy).await?;
    if output == OutputFormat::Json {
        print_json(&o)?;
    } else {
        table(&o, output)?;
        print("\n")?;
        print_facts(&facts(&o, output))?;
    }
    Ok(note_nodes(&o.unanswered_nodes, "that node's sessions are not counted"))
}

fn table(o: &ClusterOccupancy, output: OutputFormat) -> Result<(), VerbFailure> {
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["NODE", "OWNED", "USED", "CAPACITY", "OCCUPANCY", "GROWTH"];
    if wide {
        header.extend(["ID", "REPLICAS", "FREE"]);
    }
    let row = |n: &NodeOccupancy| {
        let mut row = vec![
            n.node.clone(),
            n.owned.to_string(),
            n.used.to_string(),
            n.capacity.to_string(),
            percent(n.occupancy_percent),
            growth(n.growth_per_s),
        ];
        if wide {
            let more = [n.node_id.into(), n.used.saturating_sub(n.owned), n.capacity.saturating_sub(n.used)];
            row.extend(more.map(|number: u64| number.to_string()));
        }
        row
    };
    let all = &o.cluster;
    let mut sum = vec![
        "cluster".to_owned(),
        all.sessions.to_string(),
        "-".to_owned(),
        all.capacity.to_string(),
        percent(all.occupancy_percent),
        growth(all.growth_per_s),
    ];
    if wide {
        let free = all.capacity.saturating_sub(all.sessions);
        sum.extend(["-".to_owned(), "-".to_owned(), free.to_string()]);
    }
    print_table(&header, o.nodes.iter().map(row).chain([sum]))
}

fn facts(o: &ClusterOccupancy, output: OutputFormat) -> Vec<(&'static str, String)> {
    let mut facts = vec![("watermarks", watermarks(o)), ("ageing", ageing(&o.ageing))];
    if output == OutputFormat::Wide {
        let a = &o.ageing;
        facts.push(("epoch", format!("{}, decided by {}", a.epoch, a.decided_by)));
        facts.push(("cause", or_dash(a.cause.as_deref())));
    }
    if let Some((low, high)) = range(&o.history_percent) {
        let over = f64::from(o.history_step_s) * o.history_percent.len() as f64;
        let trend = sparkline(&o.history_percent, TREND_WIDTH);
        let text =
            format!("{trend}  {} to {} over the last {}", percent(low), percent(high), duration(Some(over)));
        facts.push(("trend", text));
    }
    facts
}

/// Formats the watermarks at which aggressive ageing starts and stops, or `none` if a high watermark of 100
/// or more disables it.
pub(super) fn watermarks(o: &ClusterOccupancy) -> String {
    match o.high_watermark {
        100.. => "none".to_owned(),
        high => format!("high {high} %, low {} %", o.low_watermark),
    }
}

/// Formats the ageing mode and the time at which it began.
pub(super) fn ageing(a: &AgeingShow) -> String {
    let state = if a.aggressive { "AGGRESSIVE" } else { "normal" };
    a.since.as_ref().map_or_else(|| state.to_owned(), |since| format!("{state} since {since}"))
}

pub(super) fn percent(value: f64) -> String {
    format!("{value:.1} %")
}

/// Formats a growth rate in sessions per second, with its sign.
pub(super) fn growth(per_s: Option<f64>) -> String {
    match per_s.map(f64::round) {
        None => "-".to_owned(),
        Some(0.0) => "0/s".to_owned(),
        Some(n) => format!("{n:+.0}/s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_has_a_sign_and_nothing_is_not_negative() {
        // Fails if the output is `-0`, or if unknown growth is shown as zero. Both would mislead the
        // operator.
        let told = [None, Some(-0.2), Some(12.4), Some(-3.0)].map(growth);
        assert_eq!(told, ["-", "0/s", "+12/s", "-3/s"]);
    }

    #[test]
    fn watermarks_that_are_never_reached_are_none() {
        // A watermark of 100 % never triggers aggressive ageing, so it must be shown as "none".
        let mut o = ClusterOccupancy { high_watermark: 100, low_watermark: 100, ..Default::default() };
        assert_eq!(watermarks(&o), "none");
        (o.high_watermark, o.low_watermark) = (80, 60);
        assert_eq!(watermarks(&o), "high 80 %, low 60 %");
    }
}
