//! Builds a drill's timeline from the nodes' events and the probe's gaps.

use super::TOLERATED_MEASUREMENT_STALL_MS;
use tidegate_api::{DrillStep, EventInfo, EventKind, ProbeReport};

/// Converts the nodes' events to timeline steps, with times relative to `start_unix_ms`.
pub(crate) fn timeline_steps(
    events: &[EventInfo],
    start_unix_ms: u64,
    target_nodes: &[String],
) -> Vec<DrillStep> {
    let (mut detected, mut decided) = (false, false);
    let mut step_kind = |event: &EventInfo| match (&event.kind, &*event.event_type) {
        (EventKind::Node, "down")
            if !detected && event.peer.as_ref().is_some_and(|peer| target_nodes.contains(peer)) =>
        {
            detected = true;
            "detect"
        }
        (EventKind::Group, "taken") if !decided => {
            decided = true;
            "decide"
        }
        _ => "note",
    };
    let is_timeline_event = |event: &&EventInfo| event.kind != EventKind::Drill;
    let step = |event: &EventInfo| DrillStep {
        since_first_fault_ms: event.at_unix_ms as i64 - start_unix_ms as i64,
        kind: step_kind(event).to_owned(),
        node: Some(event.node.clone()),
        text: match event.cause_text() {
            Some(cause) => format!("{} ({cause})", event.text),
            None => event.text.clone(),
        },
    };
    events.iter().filter(is_timeline_event).map(step).collect()
}

/// Returns the timeline step at which the flow with the longest gap resumed. `start_ms` is the time of the
/// first fault on the probe's clock. Returns `None` if that gap is at most three probe intervals long, or
/// ended before the first fault. Without a failover, a gap as short as a tolerated stall is only jitter.
pub(crate) fn traffic_resumed_step(
    probe: &ProbeReport,
    start_ms: u64,
    has_failover: bool,
) -> Option<DrillStep> {
    let flow = probe.flows.iter().max_by(|a, b| a.longest_reply_gap_ms.total_cmp(&b.longest_reply_gap_ms))?;
    let is_gap = flow.longest_reply_gap_ms > 3.0 * probe.send_interval_ms
        && flow.longest_gap_ended_at_ms > start_ms
        && (has_failover || flow.longest_reply_gap_ms > TOLERATED_MEASUREMENT_STALL_MS as f64);
    is_gap.then(|| DrillStep {
        since_first_fault_ms: flow.longest_gap_ended_at_ms as i64 - start_ms as i64,
        kind: "first_packet".to_owned(),
        node: None,
        text: format!(
            "packets are passing again on all test connections; the longest gap was {:.0} ms",
            flow.longest_reply_gap_ms
        ),
    })
}
