//! The `explain` command for a single host address.

use super::explain::{format_recent_drop, format_step, format_unanswered_flow};
use super::output::{format_duration, format_endpoint, print_as_json_or_text, warn_unanswered_nodes};
use super::{FlowEndpoint, OutputFormat};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult};
use tidegate_api::{ExplainHostResponse, HostExplanation, HostQuery, SessionDetails, request};

/// Maximum number of recent drops, and of unanswered flows, shown per node. `-o json` lists them all.
const RECENT_FLOWS_SHOWN_MAX: usize = 5;

pub(super) async fn run(client: &ControlClient, output: OutputFormat, host: &str) -> CommandResult {
    let Ok(FlowEndpoint { address, port: None }) = host.parse() else {
        return Err(CommandFailure::usage_error(format!(
            "expected an IP address without a port, found {host}\n  \
             help: use `tidegate explain 10.0.4.7` for a host, or `tidegate explain tcp 10.0.4.7 \
             192.0.2.10:443` for a flow"
        )));
    };
    let response = client.query(request::ExplainHost, &HostQuery { address }).await?;
    print_as_json_or_text(output, &response, format_explanation)?;
    Ok(warn_unanswered_nodes(&response.unanswered_nodes, "that node's results are not shown"))
}

fn format_explanation(response: &ExplainHostResponse) -> String {
    let mut text = format!(
        "{}: {} sessions as source, {} as destination\n",
        response.address, response.sessions_from_host, response.sessions_to_host
    );
    text.extend(response.newest_sessions.iter().map(format_session));
    for (index, node) in response.nodes.iter().enumerate() {
        if index > 0 && node.steps == response.nodes[0].steps {
            text.push_str(&format!("{}: same result\n", node.node));
        } else {
            text.push_str(&format!("{}:\n", node.node));
            text.extend(node.steps.iter().map(format_step));
        }
        text.push_str(&format_recent_failures(node));
    }
    text
}

fn format_session(session: &SessionDetails) -> String {
    let forward = &session.forward;
    format!(
        "  {:<12} {} {} -> {}, {}, {}, age {}: packets: {} sent, {} received\n",
        "session",
        session.protocol,
        format_endpoint(&forward.source, forward.source_port),
        format_endpoint(&forward.destination, forward.destination_port),
        session.state,
        session.policy_rule,
        format_duration(Some(session.age_s)),
        forward.packets,
        session.reply.packets
    )
}

fn format_recent_failures(explanation: &HostExplanation) -> String {
    let mut text: String =
        explanation.recent_drops.iter().take(RECENT_FLOWS_SHOWN_MAX).map(format_recent_drop).collect();
    text.extend(explanation.unanswered_flows.iter().take(RECENT_FLOWS_SHOWN_MAX).map(format_unanswered_flow));
    let more = explanation.recent_drops.len().saturating_sub(RECENT_FLOWS_SHOWN_MAX)
        + explanation.unanswered_flows.len().saturating_sub(RECENT_FLOWS_SHOWN_MAX);
    if more > 0 {
        text.push_str(&format!("  {:<12} {more} more flows; `-o json` lists them\n", ""));
    }
    text
}
