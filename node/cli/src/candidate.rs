//! `policy apply --dry-run --watch`: reports the new flows that a candidate policy would deny.

use super::session::end;
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::client::{ControlClient, StreamedLines};
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{CandidateLine, CandidateRequest, FlowRecord, UnansweredNode, WatchedFlows};
use tokio::time::{Instant, sleep_until};

/// Maximum number of rules in the per-rule breakdown.
const RULES_SHOWN: usize = 10;

/// Collects the candidate policy's verdicts on new flows for the duration `within`, or until Ctrl-C, and
/// reports denied flows on stderr. Once the stream has started, returns the counts collected even if it
/// fails, together with the command's result.
pub(super) async fn watch(
    client: &ControlClient,
    request: &CandidateRequest,
    within: Duration,
) -> Result<(WatchedFlows, VerbResult), VerbFailure> {
    let lines = client.follow(question::TryPolicy, request).await?;
    let mut seen = WatchedFlows::default();
    // A deadline that overflows `Instant` means no deadline.
    let until = Instant::now().checked_add(within);
    let over = async {
        match until {
            Some(until) => sleep_until(until).await,
            None => std::future::pending().await,
        }
    };
    let ended = tokio::select! {
        ended = follow(lines, within, &mut seen) => ended,
        () = over => Ok(Exit::Ok),
        _ = tokio::signal::ctrl_c() => Ok(Exit::Ok),
    };
    Ok((seen, ended))
}

async fn follow(
    mut lines: StreamedLines<CandidateLine>,
    within: Duration,
    seen: &mut WatchedFlows,
) -> VerbResult {
    while let Some(line) = lines.next_value().await? {
        match line {
            CandidateLine::Watching { nodes, unanswered_nodes } => {
                let within = humantime::format_duration(within);
                eprintln!(
                    "watching live traffic on {} for {within}, to find new flows that this policy would \
                     deny; press Ctrl-C to stop early",
                    nodes.join(", ")
                );
                unanswered_nodes.iter().for_each(lost);
            }
            CandidateLine::Refused { rule, by, flow } => eprintln!("{}", refused(&rule, &by, &flow)),
            CandidateLine::Judged(flows) => seen.add(flows),
            CandidateLine::Lost(node) => lost(&node),
            CandidateLine::Found { node } => {
                eprintln!("node {node} is reachable again, and the dry run now includes its traffic");
            }
        }
    }
    Err(VerbFailure::new(Exit::Unreachable, "the local daemon stopped, so the dry run ended early"))
}

fn lost(node: &UnansweredNode) {
    eprintln!(
        "tidegate: node {} is not responding ({}). The dry run will miss new connections through that node",
        node.node, node.why
    );
}

fn refused(rule: &str, by: &str, flow: &FlowRecord) -> String {
    let by = if by == "default" { "by default (no rule matches)" } else { &format!("by rule {by}") };
    format!(
        "{}  {} {} -> {} is permitted by active rule {rule}. The new policy would deny it {by}",
        flow.time,
        flow.protocol,
        end(&flow.source, flow.source_port),
        end(&flow.destination, flow.destination_port),
    )
}

/// Formats how many new flows the candidate policy would have denied, in total and per active rule.
pub(super) fn in_words(seen: &WatchedFlows) -> String {
    let mut text = format!("this policy would have denied {} of {} new flows\n", seen.refused, seen.flows);
    text.push_str(&by_rule(&seen.by_rule));
    if seen.left_out > 0 {
        text.push_str(&format!(
            "these counts may be too low: the dry run could not keep up with the traffic, and skipped up to \
             {} connections\n",
            seen.left_out
        ));
    }
    text
}

/// Formats one line for each of the `RULES_SHOWN` rules with the highest counts. `counts` maps each active
/// rule to the number of its flows or sessions that the new policy would deny.
pub(super) fn by_rule(counts: &BTreeMap<String, u64>) -> String {
    let mut text = String::new();
    let mut rules: Vec<_> = counts.iter().collect();
    rules.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    for (rule, count) in rules.iter().take(RULES_SHOWN) {
        text.push_str(&format!("  {count} of them are currently permitted by rule {rule}\n"));
    }
    if let Some(more) = rules.len().checked_sub(RULES_SHOWN + 1) {
        text.push_str(&format!("  ... and {} more rules; add `-o json` to list every rule\n", more + 1));
    }
    text
}
