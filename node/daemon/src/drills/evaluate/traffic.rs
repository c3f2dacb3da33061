//! Checks the probe's traffic during a drill.

use super::{NEW_CONNECTIONS_CHECK_NAME, TRAFFIC_GAP_CHECK_NAME, new_drill_check};
use crate::drills::plan::DrillExpectations;
use std::collections::BTreeMap;
use tidegate_api::{
    DrillCheck, DrillFlow, GapDistribution, ProbeFlow, ProbeNewConnections, ProbeReport, format_count,
};

/// Returns each flow's results for the drill, sorted by longest gap, descending.
pub(super) fn flow_results(before: &ProbeReport, after: &ProbeReport) -> Vec<DrillFlow> {
    let previous_flows: BTreeMap<&str, &ProbeFlow> =
        before.flows.iter().map(|flow| (&*flow.protocol_and_endpoints, flow)).collect();
    let empty_flow = ProbeFlow::default();
    let mut flows: Vec<DrillFlow> = after
        .flows
        .iter()
        .map(|flow| {
            let previous = previous_flows.get(&*flow.protocol_and_endpoints).copied().unwrap_or(&empty_flow);
            DrillFlow {
                flow: flow.protocol_and_endpoints.clone(),
                longest_traffic_gap_ms: flow.longest_reply_gap_ms.max(flow.since_last_reply_ms),
                lost_datagrams: flow.lost.saturating_sub(previous.lost),
                resets: flow.resets.saturating_sub(previous.resets),
                corrupted_bytes: flow.corrupted_bytes.saturating_sub(previous.corrupted_bytes),
            }
        })
        .collect();
    flows.sort_by(|a, b| {
        b.longest_traffic_gap_ms.total_cmp(&a.longest_traffic_gap_ms).then(a.flow.cmp(&b.flow))
    });
    flows
}

/// Returns the gap percentiles. `flows` must be sorted by longest gap, descending.
pub(super) fn gap_percentiles(flows: &[DrillFlow]) -> GapDistribution {
    let percentile = |percent: usize| {
        // The percentile is the smallest gap that `percent` percent of the flows do not exceed.
        let longer = flows.len() * (100 - percent) / 100;
        flows.get(longer).map_or(0.0, |flow| flow.longest_traffic_gap_ms)
    };
    GapDistribution { p50: percentile(50), p99: percentile(99), max: percentile(100) }
}

pub(super) fn check_traffic(
    expectations: &DrillExpectations,
    before: &ProbeReport,
    after: &ProbeReport,
    flows: &[DrillFlow],
) -> Vec<DrillCheck> {
    if flows.is_empty() {
        return vec![new_drill_check("probe", false, "at least one probe flow", "no flows")];
    }
    let sum = |counter: fn(&DrillFlow) -> u64| flows.iter().map(counter).sum::<u64>();
    let (resets, corrupted, lost) =
        (sum(|it| it.resets), sum(|it| it.corrupted_bytes), sum(|it| it.lost_datagrams));
    let gap = flows.first().map_or(0.0, |flow| flow.longest_traffic_gap_ms);
    let limit = expectations.traffic_gap_ms_max;
    let denied = after.denied_probes_leaked.saturating_sub(before.denied_probes_leaked);
    let mut checks = vec![
        new_drill_check("connections", resets == 0, "none broken", format!("{resets} broken")),
        new_drill_check(
            "bytes",
            corrupted == 0,
            "0 corrupted bytes",
            format_count(corrupted, "corrupted byte"),
        ),
        new_drill_check(
            TRAFFIC_GAP_CHECK_NAME,
            gap <= limit as f64,
            format!("at most {limit} ms"),
            format!("{gap:.0} ms"),
        ),
    ];
    if expectations.requires_zero_loss {
        checks.push(new_drill_check("datagrams", lost == 0, "none lost", format!("{lost} lost")));
    }
    if after.denied_probes_sent > 0 {
        let found = format!("{} reaching the server", format_count(denied, "denied attempt"));
        checks.push(new_drill_check(
            "denied traffic",
            denied == 0,
            "0 denied attempts reaching the server",
            found,
        ));
    }
    checks
}

pub(super) fn check_new_connections(
    expectations: &DrillExpectations,
    measured: ProbeNewConnections,
) -> DrillCheck {
    let ProbeNewConnections { succeeded, failed, outage_max_ms } = measured;
    let limit_ms: u64 = expectations.new_connection_outage_ms_max;
    let has_passed: bool = outage_max_ms <= limit_ms as f64;
    let mut found: String = format!("{outage_max_ms:.0} ms ({failed} of {} failed)", succeeded + failed);
    if !has_passed && let Some(hazard) = expectations.new_connection_hazard {
        found += &format!("; {hazard}");
    }
    new_drill_check(
        NEW_CONNECTIONS_CHECK_NAME,
        has_passed,
        format!("an outage of at most {limit_ms} ms"),
        found,
    )
}
