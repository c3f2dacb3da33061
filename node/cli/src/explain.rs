//! The `explain` command for a flow.

use super::OutputFormat;
use super::output::{duration, print, print_json};
use tidegate_api::client::ControlClient;
use tidegate_api::counted;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    ExplainQuery, ExplainStep, Explained, Explanation, RecentDropShow, SessionShow, UnansweredFlowShow,
};

pub(super) async fn explain(
    client: &ControlClient,
    output: OutputFormat,
    query: &ExplainQuery,
) -> VerbResult {
    let explained: Explained = client.ask(question::Explain, query).await?;
    match output {
        OutputFormat::Json => print_json(&explained)?,
        _ => print(&in_words(&explained, query.destination_port))?,
    }
    for node in &explained.unanswered_nodes {
        eprintln!("tidegate: cannot query node {} ({}); its results are not shown", node.node, node.why);
    }
    Ok(if explained.unanswered_nodes.is_empty() { Exit::Ok } else { Exit::Degraded })
}

/// Maximum number of recent drops shown per node. `-o json` lists them all.
const DROPS_SHOWN: usize = 3;

fn in_words(explained: &Explained, port: Option<u16>) -> String {
    let Some((first, others)) = explained.nodes.split_first() else { return String::new() };
    let answer = Answer::of(explained);
    let mut text = format!("{}\n{}", outcome(first, answer), steps(first, None));
    text.extend(explained.sessions.iter().map(session));
    text.push_str(&past(first, port));
    for other in others {
        match is_same(first, other) {
            true => text.push_str(&format!("{}: same result\n", other.node)),
            false => {
                text.push_str(&format!("{}\n{}", outcome(other, answer), steps(other, Some(first))));
            }
        }
        text.push_str(&past(other, port));
    }
    text
}

/// The reply that the flow's newest live session has seen. Expired sessions are ignored, because their
/// problem may have been fixed since.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    Nothing,
    /// The first packet was answered with a RST.
    Refusal,
    /// Replies have arrived, it is too early to tell, or the flow has no session.
    Some,
}

impl Answer {
    fn of(explained: &Explained) -> Answer {
        let Some(it) = explained.sessions.first() else { return Answer::Some };
        match (it.forward.packets, it.reply.packets) {
            // Report a missing reply only after a second packet or one second, so that it has time to arrive.
            (there, 0) if there > 1 || it.age_s >= 1.0 => Answer::Nothing,
            (1, 1) if it.state == "reset" => Answer::Refusal,
            _ => Answer::Some,
        }
    }
}

fn outcome(it: &Explanation, answer: Answer) -> String {
    match (&*it.outcome, &it.drop_reason) {
        ("dropped", Some(reason)) => format!("{}: dropped, {reason}", it.node),
        ("local", _) if it.steps.iter().any(|step| step.about == "sender") => {
            format!("{}: sent by the node itself", it.node)
        }
        ("local", _) => format!("{}: addressed to the node itself", it.node),
        ("direct", _) => format!("{}: not in the path of this flow (routing bypasses the node)", it.node),
        ("forwarded", _) if answer == Answer::Nothing => {
            format!("{}: forwarded, BUT NO REPLY RECEIVED", it.node)
        }
        ("forwarded", _) if answer == Answer::Refusal => {
            format!("{}: forwarded, BUT REFUSED BY THE SERVER (TCP reset)", it.node)
        }
        (outcome, _) => format!("{}: {outcome}", it.node),
    }
}

/// Formats one line per step of `it`, omitting any step that also appears in the explanation `unlike`.
fn steps(it: &Explanation, unlike: Option<&Explanation>) -> String {
    let differs = |step: &&_| unlike.is_none_or(|other| !other.steps.contains(step));
    it.steps.iter().filter(differs).map(step).collect()
}

pub(super) fn step(step: &ExplainStep) -> String {
    let mark = if step.fails { "  <- stops here" } else { "" };
    let label: &str = match step.about.as_str() {
        "comes_in" => "ingress",
        "leaves_as" => "source NAT",
        "translation" => "NAT",
        "program" => "listener",
        other => other,
    };
    format!("  {label:<12} {}{mark}\n", step.says)
}

pub(super) fn no_answer(flow: &UnansweredFlowShow) -> String {
    format!(
        "  {:<12} {} -> {}: {} forwarded, none came back; the firewall session timed out {}s ago\n",
        "no reply",
        flow.source,
        flow.destination,
        counted(flow.packets, "packet"),
        flow.ago_s
    )
}

pub(super) fn dropped(drop: &RecentDropShow) -> String {
    let port = drop.port.as_ref().map(|port| format!(" on port {port}")).unwrap_or_default();
    let why = drop.rule.as_ref().map_or(drop.description.clone(), |rule| format!("rule {rule}"));
    let flow = format!("{} {} -> {}", drop.protocol, drop.source, drop.destination);
    format!(
        "  {:<12} {}{port}: {}, most recently {}s ago: {} ({why})\n",
        "dropped",
        flow.trim_start(),
        counted(drop.packets, "packet"),
        drop.ago_s,
        drop.reason
    )
}

fn is_same(a: &Explanation, b: &Explanation) -> bool {
    (&a.outcome, &a.drop_reason, &a.steps) == (&b.outcome, &b.drop_reason, &b.steps)
}

fn session(it: &SessionShow) -> String {
    let from = it.forward.source_port.map_or(String::new(), |port| format!(" from port {port}"));
    format!(
        "  {:<12} {}{from}, {}, owner {}, age {}: {} sent, {} received\n",
        "session",
        it.id,
        it.state,
        it.owner,
        duration(Some(it.age_s)),
        counted(it.forward.packets, "packet"),
        it.reply.packets
    )
}

/// Formats the recent unanswered flow and recent drops between the two hosts. If any drops involve `port`,
/// only those are listed.
fn past(it: &Explanation, port: Option<u16>) -> String {
    let mut text = it.unanswered.as_ref().map_or(String::new(), no_answer);
    let port = port.map(|port| format!(":{port}"));
    let is_asked = |drop: &&RecentDropShow| {
        port.as_ref().is_some_and(|port| drop.destination.ends_with(port) || drop.source.ends_with(port))
    };
    let (asked, others): (Vec<_>, Vec<_>) = it.recent_drops.iter().partition(is_asked);
    let shown = if asked.is_empty() { others } else { asked };
    text.extend(shown.iter().copied().take(DROPS_SHOWN).map(dropped));
    if let Some(more) =
        it.recent_drops.len().checked_sub(DROPS_SHOWN.min(shown.len())).filter(|more| *more > 0)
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
        let nat = ExplainStep { about: "translation".to_owned(), says: "none".to_owned(), fails: false };
        assert_eq!(step(&nat), "  NAT          none\n");
    }

    #[test]
    fn a_refusal_is_no_answer() {
        // A connection that the server refused must not be reported as just "forwarded", or the operator
        // would look for the fault in the firewall.
        let told = |state: &str, there: u64, back: u64| {
            let wing = |packets: u64| {
                serde_json::json!({
                    "source": "", "source_port": null, "destination": "", "destination_port": null, "zone": "",
                    "ingress_port": null, "egress_port": null, "packets": packets, "bytes": 0,
                })
            };
            let session = serde_json::json!({
                "id": "1-1-1", "protocol": "tcp", "protocol_number": 6, "state": state, "from_zone": "lan", "to_zone": "wan",
                "policy": "lan/wan/web", "revision": 1, "application": null, "timeout_s": 2.0, "timeout_source": "", "remaining_s": 1.0,
                "idle_s": 0.1, "age_s": 0.1, "started_at": "", "worker": 0,
                "forward": wing(there), "reply": wing(back),
            });
            let node = Explanation { outcome: "forwarded".to_owned(), ..Explanation::default() };
            let sessions = vec![serde_json::from_value(session).unwrap()];
            let text = in_words(&Explained { nodes: vec![node], sessions, ..Explained::default() }, None);
            text.lines().next().unwrap().to_owned()
        };
        assert_eq!(told("reset", 1, 1), ": forwarded, BUT REFUSED BY THE SERVER (TCP reset)");
        assert_eq!(told("reset", 9, 8), ": forwarded");
        assert_eq!(told("syn_sent", 2, 0), ": forwarded, BUT NO REPLY RECEIVED");
    }

    #[test]
    fn other_flows_do_not_hide_what_was_asked_for() {
        // Fails if only the most recent drops are listed, which could omit the flow that the operator asked
        // about.
        let told = |port| {
            let flow = UnansweredFlowShow { ago_s: 5, packets: 2, ..UnansweredFlowShow::default() };
            let drop = |port: u16| RecentDropShow {
                destination: format!("192.0.2.5:{port}"),
                reason: "table_reserved".to_owned(),
                ..RecentDropShow::default()
            };
            let node = Explanation {
                node: "fw-1".to_owned(),
                outcome: "forwarded".to_owned(),
                unanswered: Some(flow),
                recent_drops: (80..90).map(drop).collect(),
                ..Explanation::default()
            };
            in_words(&Explained { nodes: vec![node], ..Explained::default() }, port)
        };
        let asked = told(Some(85));
        assert!(
            asked.starts_with("fw-1: forwarded\n") && asked.contains("2 packets forwarded, none came back"),
            "{asked}"
        );
        assert!(asked.contains("192.0.2.5:85") && !asked.contains("192.0.2.5:80"), "{asked}");
        assert!(asked.contains("9 more") && told(None).contains("7 more"), "{asked}");
    }
}
