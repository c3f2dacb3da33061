//! The `cluster occupancy` command.

use super::OutputFormat;
use super::chart::{min_max, sparkline};
use super::output::{
    format_duration, or_dash, print, print_fields, print_json, print_table, warn_unanswered_nodes,
};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult};
use tidegate_api::request;
use tidegate_api::{AgeingStatus, ClusterOccupancy, NodeOccupancy};

/// Width of the trend sparkline, equal to the number of samples that the daemon reports.
const SPARKLINE_WIDTH: usize = 60;

/// Runs `cluster occupancy`. Exits with code 5 if a node's occupancy is unknown.
pub(super) async fn run(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let occupancy: ClusterOccupancy = client.get(request::Occupancy).await?;
    if output == OutputFormat::Json {
        print_json(&occupancy)?;
    } else {
        print_node_table(&occupancy, output)?;
        print("\n")?;
        print_fields(&summary_fields(&occupancy, output))?;
    }
    Ok(warn_unanswered_nodes(&occupancy.unanswered_nodes, "that node's sessions are not counted"))
}

fn print_node_table(occupancy: &ClusterOccupancy, output: OutputFormat) -> Result<(), CommandFailure> {
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["NODE", "OWNED", "USED", "CAPACITY", "OCCUPANCY", "GROWTH"];
    if wide {
        header.extend(["ID", "REPLICAS", "FREE"]);
    }
    let row = |n: &NodeOccupancy| {
        let mut row = vec![
            n.node.clone(),
            n.owned_sessions.to_string(),
            n.used_slots.to_string(),
            n.capacity.to_string(),
            format_percent(n.occupancy_percent),
            format_growth(n.session_growth_per_s),
        ];
        if wide {
            let wide_columns = [
                n.node_id.into(),
                n.used_slots.saturating_sub(n.owned_sessions),
                n.capacity.saturating_sub(n.used_slots),
            ];
            row.extend(wide_columns.map(|number: u64| number.to_string()));
        }
        row
    };
    let totals = &occupancy.cluster;
    let mut total_row = vec![
        "cluster".to_owned(),
        totals.sessions.to_string(),
        "-".to_owned(),
        totals.capacity.to_string(),
        format_percent(totals.occupancy_percent),
        format_growth(totals.session_growth_per_s),
    ];
    if wide {
        let free = totals.capacity.saturating_sub(totals.sessions);
        total_row.extend(["-".to_owned(), "-".to_owned(), free.to_string()]);
    }
    print_table(&header, occupancy.nodes.iter().map(row).chain([total_row]))
}

fn summary_fields(occupancy: &ClusterOccupancy, output: OutputFormat) -> Vec<(&'static str, String)> {
    let mut fields =
        vec![("watermarks", format_watermarks(occupancy)), ("ageing", format_ageing(&occupancy.ageing))];
    if output == OutputFormat::Wide {
        let ageing = &occupancy.ageing;
        fields.push(("epoch", format!("{}, decided by {}", ageing.epoch, ageing.decided_by)));
        fields.push(("cause", or_dash(ageing.cause.as_deref())));
    }
    if let Some((low, high)) = min_max(&occupancy.history_percent) {
        let period_s = f64::from(occupancy.history_step_s) * occupancy.history_percent.len() as f64;
        let trend = sparkline(&occupancy.history_percent, SPARKLINE_WIDTH);
        let text = format!(
            "{trend}  {} to {} over the last {}",
            format_percent(low),
            format_percent(high),
            format_duration(Some(period_s))
        );
        fields.push(("trend", text));
    }
    fields
}

/// Formats the watermarks at which aggressive ageing starts and stops, or `none` if a high watermark of 100
/// or more disables it.
pub(super) fn format_watermarks(occupancy: &ClusterOccupancy) -> String {
    match occupancy.high_watermark_percent {
        100.. => "none".to_owned(),
        high => format!("high {high} %, low {} %", occupancy.low_watermark_percent),
    }
}

/// Formats the ageing mode and the time at which it began.
pub(super) fn format_ageing(ageing: &AgeingStatus) -> String {
    let state = if ageing.aggressive { "AGGRESSIVE" } else { "normal" };
    ageing.since.as_ref().map_or_else(|| state.to_owned(), |since| format!("{state} since {since}"))
}

pub(super) fn format_percent(value: f64) -> String {
    format!("{value:.1} %")
}

/// Formats a growth rate in sessions per second, with its sign.
pub(super) fn format_growth(per_s: Option<f64>) -> String {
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
    fn growth_is_signed_without_negative_zero() {
        // Fails if the output is `-0`, or if unknown growth is shown as zero. Both would mislead the
        // operator.
        let formatted = [None, Some(-0.2), Some(12.4), Some(-3.0)].map(format_growth);
        assert_eq!(formatted, ["-", "0/s", "+12/s", "-3/s"]);
    }

    #[test]
    fn disabled_watermarks_are_shown_as_none() {
        // A watermark of 100 % never triggers aggressive ageing, so it must be shown as "none".
        let mut occupancy = ClusterOccupancy {
            high_watermark_percent: 100,
            low_watermark_percent: 100,
            ..Default::default()
        };
        assert_eq!(format_watermarks(&occupancy), "none");
        (occupancy.high_watermark_percent, occupancy.low_watermark_percent) = (80, 60);
        assert_eq!(format_watermarks(&occupancy), "high 80 %, low 60 %");
    }
}
