//! The top of the status page: redundancy, problems and notes.

use tidegate_api::Status;
use tidegate_api::markup::escape_for_html;

pub(super) fn render_health_banner(status: &Status) -> String {
    let node: String = escape_for_html(&status.node);
    let failover: Option<String> = status.redundancy.as_ref().map(|it| match it.is_redundant {
        true => "<p class=\"yes\"><b>Redundant: survives the loss of any one node</b></p>\n".to_owned(),
        false => format!("<p class=\"no\"><b>No redundancy</b></p>\n{}", render_list(&it.problems)),
    });
    let health: String = match &status.degraded_reasons[..] {
        [] => format!("<p>{node} is healthy.</p>\n"),
        reasons => format!("<p class=\"no\">{node} is degraded:</p>\n{}", render_list(reasons)),
    };
    let notes: String = match &status.notes[..] {
        [] => String::new(),
        notes => format!(
            "<div class=\"verdict notes small\">\n<p><b>Notes</b></p>\n{}</div>\n",
            render_list(notes)
        ),
    };
    let is_healthy: bool =
        status.degraded_reasons.is_empty() && status.redundancy.as_ref().is_none_or(|it| it.is_redundant);
    let class: &str = if is_healthy { "well" } else { "unwell" };
    format!("<div class=\"verdict {class}\">\n{}{health}</div>\n{notes}", failover.unwrap_or_default())
}

/// Omits the reasons that follow from another one. `status` keeps them all, because scripts match on their codes.
pub(super) fn causes(status: &Status) -> Vec<String> {
    let reasons: &[String] = &status.degraded_reasons;
    let code_of =
        |reason: &str| status.conditions.iter().find(|it| it.message == reason).map(|it| it.code.as_str());
    // Each subject has the form "port wan1" or "node fw-2".
    let down: Vec<&str> = reasons.iter().filter_map(|it| Some(it.split_once(" is down")?.0)).collect();
    let is_consequence = |reason: &str| match code_of(reason) {
        Some("member_disconnected") => down.iter().any(|member| reason.starts_with(&format!("{member} "))),
        Some("no_carrier" | "uplink_down") => down.iter().any(|port| reason.contains(&format!(": {port} "))),
        Some("no_route" | "no_rule_route" | "no_way") => {
            down.iter().any(|subject| subject.starts_with("port "))
        }
        _ => false,
    };
    reasons.iter().filter(|reason| !is_consequence(reason)).cloned().collect()
}

fn render_list(messages: &[String]) -> String {
    let items: String = messages.iter().map(|it| format!("<li>{}</li>\n", render_message(it))).collect();
    if items.is_empty() { items } else { format!("<ul>\n{items}</ul>\n") }
}

/// Escapes a message, and formats its text between backticks as code.
pub(super) fn render_message(message: &str) -> String {
    let parts = message.split('`').map(escape_for_html).enumerate();
    parts.map(|(index, part)| if index % 2 == 1 { format!("<code>{part}</code>") } else { part }).collect()
}
