//! The `explain` command for a flow.

use super::args::explain::PolicyTestArgs;
use super::output::{format_duration, print, print_json};
use super::policy::read_valid_policy;
use super::{OutputFormat, explain_expect};
use std::path::Path;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::format_count;
use tidegate_api::request;
use tidegate_api::{
    ExplainCandidateRequest, ExplainQuery, ExplainResponse, ExplainStep, Explanation, RecentDropInfo,
    SessionDetails, UnansweredFlowInfo,
};

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    query: &ExplainQuery,
    test: &PolicyTestArgs,
) -> CommandResult {
    let response: ExplainResponse = match request_trace(client, query, test.policy.as_deref()).await {
        Err(failure) if test.expect.is_some() => return Err(explain_expect::as_error(failure)),
        result => result?,
    };
    match output {
        OutputFormat::Json => print_json(&response)?,
        _ => print(&format_explanation(&response, query.destination_port))?,
    }
    for node in &response.unanswered_nodes {
        eprintln!("tidegate: cannot query node {} ({}); its results are not shown", node.node, node.reason);
    }
    match test.expect {
        Some(expectation) => explain_expect::check(&response, expectation),
        None if response.unanswered_nodes.is_empty() => Ok(Exit::Ok),
        None => Ok(Exit::Degraded),
    }
}

/// A candidate has a path of its own, so that a daemon of 0.10.0 refuses it instead of answering for its active policy.
async fn request_trace(
    client: &ControlClient,
    query: &ExplainQuery,
    candidate: Option<&Path>,
) -> Result<ExplainResponse, CommandFailure> {
    let Some(path) = candidate else { return client.query(request::Explain, query).await };
    let (file, text) = read_valid_policy(path, "is not a valid policy")?;
    client
        .query(request::ExplainCandidate, &ExplainCandidateRequest { file, text, flow: query.clone() })
        .await
}

/// Maximum number of recent drops shown per node. `-o json` lists them all.
const DROPS_SHOWN_MAX: usize = 3;

fn format_explanation(response: &ExplainResponse, port: Option<u16>) -> String {
    let Some((first, others)) = response.nodes.split_first() else { return String::new() };
    let reply_status = SessionReplyStatus::from_newest_session(response);
    let mut text = format!("{}\n{}", format_outcome(first, reply_status), format_steps(first, None));
    text.extend(response.sessions.iter().map(format_session));
    text.push_str(&format_recent_failures(first, port));
    for other in others {
        match has_same_result(first, other) {
            true => text.push_str(&format!("{}: same result\n", other.node)),
            false => {
                text.push_str(&format!(
                    "{}\n{}",
                    format_outcome(other, reply_status),
                    format_steps(other, Some(first))
                ));
            }
        }
        text.push_str(&format_recent_failures(other, port));
    }
    text
}

/// The reply that the flow's newest live session has seen. Expired sessions are ignored, because their
/// problem may have been fixed since.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SessionReplyStatus {
    NoReply,
    /// The first packet was answered with a RST.
    Reset,
    /// Replies have arrived, it is too early to tell, or the flow has no session.
    Normal,
}

impl SessionReplyStatus {
    fn from_newest_session(response: &ExplainResponse) -> SessionReplyStatus {
        let Some(session) = response.sessions.first() else { return SessionReplyStatus::Normal };
        match (session.forward.packets, session.reply.packets) {
            // Report a missing reply only after a second packet or one second, so that it has time to arrive.
            (forward_packets, 0) if forward_packets > 1 || session.age_s >= 1.0 => {
                SessionReplyStatus::NoReply
            }
            (1, 1) if session.state == "reset" => SessionReplyStatus::Reset,
            _ => SessionReplyStatus::Normal,
        }
    }
}

fn format_outcome(explanation: &Explanation, reply_status: SessionReplyStatus) -> String {
    match (&*explanation.outcome, &explanation.drop_reason) {
        ("dropped", Some(reason)) => format!("{}: dropped, {reason}", explanation.node),
        ("local", _) if explanation.steps.iter().any(|step| step.kind == "sender") => {
            format!("{}: sent by the node itself", explanation.node)
        }
        ("local", _) => format!("{}: addressed to the node itself", explanation.node),
        ("direct", _) => {
            format!("{}: not in the path of this flow (routing bypasses the node)", explanation.node)
        }
        ("forwarded", _) if reply_status == SessionReplyStatus::NoReply => {
            format!("{}: forwarded, BUT NO REPLY RECEIVED", explanation.node)
        }
        ("forwarded", _) if reply_status == SessionReplyStatus::Reset => {
            format!("{}: forwarded, BUT REFUSED BY THE SERVER (TCP reset)", explanation.node)
        }
        (outcome, _) => format!("{}: {outcome}", explanation.node),
    }
}

/// Formats one line per step of `explanation`, omitting any step that also appears in `baseline`.
fn format_steps(explanation: &Explanation, baseline: Option<&Explanation>) -> String {
    let differs = |step: &&_| baseline.is_none_or(|other| !other.steps.contains(step));
    explanation.steps.iter().filter(differs).map(format_step).collect()
}

pub(super) fn format_step(step: &ExplainStep) -> String {
    let mark = if step.fails { "  <- stops here" } else { "" };
    let label: &str = match step.kind.as_str() {
        "comes_in" => "ingress",
        "leaves_as" => "source NAT",
        "translation" => "NAT",
        "program" => "listener",
        "reverse_path" => "reverse path",
        other => other,
    };
    format!("  {label:<12} {}{mark}\n", step.description)
}

pub(super) fn format_unanswered_flow(flow: &UnansweredFlowInfo) -> String {
    format!(
        "  {:<12} {} -> {}: {} forwarded, none came back; the firewall session timed out {}s ago\n",
        "no reply",
        flow.source,
        flow.destination,
        format_count(flow.packets, "packet"),
        flow.session_ended_ago_s
    )
}

pub(super) fn format_recent_drop(drop: &RecentDropInfo) -> String {
    let port = drop.ingress_interface.as_ref().map(|port| format!(" on port {port}")).unwrap_or_default();
    let reason = drop.rule.as_ref().map_or(drop.description.clone(), |rule| format!("rule {rule}"));
    let flow = format!("{} {} -> {}", drop.protocol, drop.source, drop.destination);
    format!(
        "  {:<12} {}{port}: {}, most recently {}s ago: {} ({reason})\n",
        "dropped",
        flow.trim_start(),
        format_count(drop.packets, "packet"),
        drop.last_drop_age_s,
        drop.reason
    )
}

fn has_same_result(a: &Explanation, b: &Explanation) -> bool {
    (&a.outcome, &a.drop_reason, &a.steps) == (&b.outcome, &b.drop_reason, &b.steps)
}

fn format_session(session: &SessionDetails) -> String {
    let from = session.forward.source_port.map_or(String::new(), |port| format!(" from port {port}"));
    let uplink: String = session.uplink.as_ref().map_or(String::new(), |uplink| format!(", uplink {uplink}"));
    format!(
        "  {:<12} {}{from}, {}{uplink}, owner {}, age {}: {} sent, {} received\n",
        "session",
        session.id,
        session.state,
        session.owner_node,
        format_duration(Some(session.age_s)),
        format_count(session.forward.packets, "packet"),
        session.reply.packets
    )
}

/// Formats the recent unanswered flow and recent drops between the two hosts. If any drops involve `port`,
/// only those are listed.
fn format_recent_failures(explanation: &Explanation, port: Option<u16>) -> String {
    let mut text = explanation.last_unanswered_flow.as_ref().map_or(String::new(), format_unanswered_flow);
    let port = port.map(|port| format!(":{port}"));
    let involves_port = |drop: &&RecentDropInfo| {
        port.as_ref().is_some_and(|port| drop.destination.ends_with(port) || drop.source.ends_with(port))
    };
    let (matching, others): (Vec<_>, Vec<_>) = explanation.recent_drops.iter().partition(involves_port);
    let shown = if matching.is_empty() { others } else { matching };
    text.extend(shown.iter().copied().take(DROPS_SHOWN_MAX).map(format_recent_drop));
    if let Some(more) =
        explanation.recent_drops.len().checked_sub(DROPS_SHOWN_MAX.min(shown.len())).filter(|more| *more > 0)
    {
        text.push_str(&format!(
            "  {:<12} {more} more dropped flows between these hosts; `-o json` lists them\n",
            ""
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translation_step_is_labelled_nat() {
        let nat =
            ExplainStep { kind: "translation".to_owned(), description: "none".to_owned(), fails: false };
        assert_eq!(format_step(&nat), "  NAT          none\n");
    }

    #[test]
    fn reset_and_missing_reply_are_reported() {
        // A connection that the server refused must not be reported as just "forwarded", or the operator
        // would look for the fault in the firewall.
        let outcome_line = |state: &str, forward_packets: u64, reply_packets: u64| {
            let direction = |packets: u64| {
                serde_json::json!({
                    "source": "", "source_port": null, "destination": "", "destination_port": null, "zone": "",
                    "ingress_port": null, "egress_port": null, "packets": packets, "bytes": 0,
                })
            };
            let session = serde_json::json!({
                "id": "1-1-1", "protocol": "tcp", "protocol_number": 6, "state": state, "from_zone": "lan", "to_zone": "wan",
                "policy": "lan/wan/web", "revision": 1, "application": null, "timeout_s": 2.0, "timeout_source": "", "remaining_s": 1.0,
                "idle_s": 0.1, "age_s": 0.1, "started_at": "", "worker": 0,
                "origin": "fw-1", "owner": "fw-1", "replicas": [], "resource_manager": false,
                "forward": direction(forward_packets), "reply": direction(reply_packets),
            });
            let node = Explanation { outcome: "forwarded".to_owned(), ..Explanation::default() };
            let sessions = vec![serde_json::from_value(session).unwrap()];
            let text = format_explanation(
                &ExplainResponse { nodes: vec![node], sessions, ..ExplainResponse::default() },
                None,
            );
            text.lines().next().unwrap().to_owned()
        };
        assert_eq!(outcome_line("reset", 1, 1), ": forwarded, BUT REFUSED BY THE SERVER (TCP reset)");
        assert_eq!(outcome_line("reset", 9, 8), ": forwarded");
        assert_eq!(outcome_line("syn_sent", 2, 0), ": forwarded, BUT NO REPLY RECEIVED");
    }

    #[test]
    fn session_line_names_the_uplink() {
        let direction =
            serde_json::json!({"source": "", "destination": "", "zone": "", "packets": 1, "bytes": 0});
        for (uplink, expected) in [
            (
                serde_json::json!({"port": "wan2", "gateway": "203.0.113.1"}),
                "replied, uplink wan2 via 203.0.113.1,",
            ),
            (serde_json::json!({"port": null, "gateway": null, "lost": true}), "replied, uplink lost"),
            (serde_json::Value::Null, "replied, owner"),
        ] {
            let session = serde_json::json!({
                "id": "1-1-1", "protocol": "udp", "protocol_number": 17, "state": "replied",
                "from_zone": "lan", "to_zone": "wan", "policy": "lan/wan/out", "revision": 1,
                "timeout_source": "", "idle_s": 0.1, "age_s": 0.1, "started_at": "", "worker": 0,
                "origin": "fw-1", "owner": "fw-1", "replicas": [], "resource_manager": false,
                "forward": direction, "reply": direction, "uplink": uplink,
            });
            let session: SessionDetails = serde_json::from_value(session).unwrap();
            assert!(format_session(&session).contains(expected), "{}", format_session(&session));
            assert_eq!(serde_json::to_value(&session).unwrap()["uplink"], uplink);
        }
    }

    #[test]
    fn drops_on_requested_port_take_precedence() {
        // Fails if only the most recent drops are listed, which could omit the flow that the operator asked
        // about.
        let explain_port = |port| {
            let flow =
                UnansweredFlowInfo { session_ended_ago_s: 5, packets: 2, ..UnansweredFlowInfo::default() };
            let drop = |port: u16| RecentDropInfo {
                destination: format!("192.0.2.5:{port}"),
                reason: "table_reserved".to_owned(),
                ..RecentDropInfo::default()
            };
            let node = Explanation {
                node: "fw-1".to_owned(),
                outcome: "forwarded".to_owned(),
                last_unanswered_flow: Some(flow),
                recent_drops: (80..90).map(drop).collect(),
                ..Explanation::default()
            };
            format_explanation(&ExplainResponse { nodes: vec![node], ..ExplainResponse::default() }, port)
        };
        let text = explain_port(Some(85));
        assert!(
            text.starts_with("fw-1: forwarded\n") && text.contains("2 packets forwarded, none came back"),
            "{text}"
        );
        assert!(text.contains("192.0.2.5:85") && !text.contains("192.0.2.5:80"), "{text}");
        assert!(text.contains("9 more") && explain_port(None).contains("7 more"), "{text}");
    }
}
