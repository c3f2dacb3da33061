//! `policy apply --dry-run --watch`: reports the new flows that a candidate policy would deny.

use super::output::format_endpoint;
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::client::{ControlClient, StreamedLines};
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{CandidateLine, CandidateRequest, FlowRecord, UnansweredNode, WatchedFlows};
use tokio::time::{Instant, sleep_until};

/// Maximum number of rules in the per-rule breakdown.
const RULES_SHOWN_MAX: usize = 10;

/// Collects the candidate policy's verdicts on new flows for `watch_duration`, or until Ctrl-C, and reports
/// denied flows on stderr. Once the stream has started, returns the counts collected even if it fails,
/// together with the command's result.
pub(super) async fn evaluate_on_live_traffic(
    client: &ControlClient,
    request: &CandidateRequest,
    watch_duration: Duration,
) -> Result<(WatchedFlows, CommandResult), CommandFailure> {
    let lines = client.open_stream(request::WatchCandidatePolicy, request).await?;
    let mut watched = WatchedFlows::default();
    // A deadline that overflows `Instant` means no deadline.
    let deadline = Instant::now().checked_add(watch_duration);
    let expired = async {
        match deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    };
    let result = tokio::select! {
        result = collect_verdicts(lines, watch_duration, &mut watched) => result,
        () = expired => Ok(Exit::Ok),
        _ = tokio::signal::ctrl_c() => Ok(Exit::Ok),
    };
    Ok((watched, result))
}

async fn collect_verdicts(
    mut lines: StreamedLines<CandidateLine>,
    watch_duration: Duration,
    watched: &mut WatchedFlows,
) -> CommandResult {
    while let Some(line) = lines.next_value().await? {
        match line {
            CandidateLine::Watching { nodes, unanswered_nodes } => {
                let duration_text = humantime::format_duration(watch_duration);
                eprintln!(
                    "watching live traffic on {} for {duration_text}, to find new flows that this policy would \
                     deny; press Ctrl-C to stop early",
                    nodes.join(", ")
                );
                unanswered_nodes.iter().for_each(warn_node_lost);
            }
            CandidateLine::FlowWouldBeDenied {
                permitting_rule: rule,
                denying_rule: denied_by,
                drop_reason,
                flow,
            } => {
                eprintln!("{}", describe_denied_flow(&rule, &denied_by, drop_reason.as_deref(), &flow))
            }
            CandidateLine::Evaluated(flows) => watched.add_later_interval(flows),
            CandidateLine::NodeLost(node) => warn_node_lost(&node),
            CandidateLine::NodeReconnected { node } => {
                eprintln!("node {node} is reachable again, and the dry run now includes its traffic");
            }
        }
    }
    Err(CommandFailure::new(Exit::Unreachable, "the local daemon stopped, so the dry run ended early"))
}

fn warn_node_lost(node: &UnansweredNode) {
    eprintln!(
        "tidegate: node {} is not responding ({}). The dry run will miss new connections through that node",
        node.node, node.reason
    );
}

fn describe_denied_flow(rule: &str, denied_by: &str, drop_reason: Option<&str>, flow: &FlowRecord) -> String {
    let fate: String = match (drop_reason, denied_by) {
        (Some(reason), _) => format!("drop it ({reason})"),
        (None, "default") => "deny it by default (no rule matches)".to_owned(),
        (None, _) => format!("deny it by rule {denied_by}"),
    };
    format!(
        "{}  {} {} -> {} is permitted by active rule {rule}. The new policy would {fate}",
        flow.time,
        flow.protocol,
        format_endpoint(&flow.source, flow.source_port),
        format_endpoint(&flow.destination, flow.destination_port),
    )
}

/// Formats how many new flows the candidate policy would have denied, in total and per active rule.
pub(super) fn describe_candidate_denials(watched: &WatchedFlows) -> String {
    let mut text = format!(
        "this policy would have denied {} of {} new flows\n",
        watched.denied_flows, watched.evaluated_flows
    );
    text.push_str(&format_denials_per_rule(&watched.denied_flows_by_rule));
    if watched.skipped_events > 0 {
        text.push_str(&format!(
            "these counts may be too low: the dry run could not keep up with the traffic, and skipped up to \
             {} connections\n",
            watched.skipped_events
        ));
    }
    text
}

/// Formats one line for each of the `RULES_SHOWN_MAX` rules with the highest counts. `counts` maps each active
/// rule to the number of its flows or sessions that the new policy would deny.
pub(super) fn format_denials_per_rule(counts: &BTreeMap<String, u64>) -> String {
    let mut text = String::new();
    let mut rules: Vec<_> = counts.iter().collect();
    rules.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    for (rule, count) in rules.iter().take(RULES_SHOWN_MAX) {
        text.push_str(&format!("  {count} of them are currently permitted by rule {rule}\n"));
    }
    if let Some(more) = rules.len().checked_sub(RULES_SHOWN_MAX + 1) {
        text.push_str(&format!("  ... and {} more rules; add `-o json` to list every rule\n", more + 1));
    }
    text
}
