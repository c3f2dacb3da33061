//! Implements `session watch`, which prints session events until Ctrl-C.

use super::OutputFormat;
use super::output::{format_duration, format_endpoint};
use super::session::warn_if_host_bits_set;
use super::stream::{
    format_node_lost, format_node_reconnected, print_stream, warn_unanswered_at_stream_start,
};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{AgeingTransition, FlowRecord, SessionQuery, WatchLine};

/// Prints each event as it arrives.
pub(super) async fn run(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> CommandResult {
    warn_if_host_bits_set(&query);
    print_stream(
        client,
        output,
        request::WatchSessions,
        &query,
        "sessions are no longer being watched",
        format_watch_line,
        warn_if_watch_is_incomplete,
    )
    .await
}

/// On the `Watching` line, warns on stderr about workers and nodes that did not respond, and returns the exit
/// status. Returns `None` for other lines.
fn warn_if_watch_is_incomplete(line: &WatchLine) -> Option<Exit> {
    let WatchLine::Watching { unanswered_workers, unanswered_nodes, .. } = line else { return None };
    Some(warn_unanswered_at_stream_start(unanswered_workers, unanswered_nodes))
}

/// Formats an event as a human-readable line.
fn format_watch_line(line: &WatchLine) -> String {
    match line {
        WatchLine::Watching { queried_node: node, watched_nodes: nodes, .. } => {
            let node_names = if nodes.is_empty() { node.clone() } else { nodes.join(", ") };
            format!("watching sessions on {node_names}; press Ctrl-C to stop")
        }
        WatchLine::NodeLost(node) => format_node_lost(node),
        WatchLine::NodeReconnected { node } => format_node_reconnected(node),
        WatchLine::Ageing(transition) => format_ageing_transition(transition),
        WatchLine::EventsOmitted { count } => format!("... {count} events omitted"),
        WatchLine::Created(flow) => format_session_event(flow, "created", flow.policy_rule.clone()),
        WatchLine::Changed(flow) => {
            let previous_state = flow.previous_state.as_deref().unwrap_or("?");
            format_session_event(
                flow,
                "changed",
                format!("{previous_state} -> {}", flow.state.as_deref().unwrap_or("?")),
            )
        }
        WatchLine::Ended(flow) => {
            let reason = flow.end_reason.as_deref().unwrap_or("?");
            let (packets, bytes) = (flow.packets + flow.reply_packets, flow.bytes + flow.reply_bytes);
            let lifetime = format_duration(Some(flow.duration_s.unwrap_or_default()));
            let idle: String = flow.idle_s.map_or(String::new(), |it| {
                format!(", displaced when idle for {}", format_duration(Some(it)))
            });
            format_session_event(
                flow,
                "ended",
                format!("{reason} after {lifetime}, {packets} packets, {bytes} bytes{idle}"),
            )
        }
    }
}

fn format_ageing_transition(transition: &AgeingTransition) -> String {
    let (ageing, reaped) = (&transition.ageing, &transition.reaped);
    let cause = ageing.cause.as_deref().unwrap_or("?");
    let mode = if ageing.aggressive { "aggressive" } else { "normal" };
    let mut text = format!(
        "{}  ageing   epoch {}: {} switched to {mode} ageing: {cause}",
        transition.time, ageing.epoch, transition.node
    );
    if !ageing.aggressive {
        let ended_early: u64 = reaped.by_early_ageout
            + reaped.by_early_idle_limit
            + reaped.by_half_open_limit
            + reaped.by_displace_idle;
        text.push_str(&format!("; {ended_early} sessions were ended early"));
    }
    text
}

fn format_session_event(flow: &FlowRecord, event: &str, detail: String) -> String {
    format!(
        "{}  {event:7}  {}  {}  {} -> {}  {detail}",
        flow.time,
        flow.session_id.as_deref().unwrap_or("-"),
        flow.protocol,
        format_endpoint(&flow.source, flow.source_port),
        format_endpoint(&flow.destination, flow.destination_port),
    )
}
