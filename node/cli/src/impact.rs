//! The `cluster impact` command.

use super::OutputFormat;
use super::output::{print, print_json, warn_unanswered_nodes};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{Impact, ImpactQuery, MemberImpact};

/// Runs `cluster impact`. Exits with code 5 if a member's failure would affect traffic, or if a node does not
/// respond.
pub(super) async fn run(client: &ControlClient, output: OutputFormat, node: Option<String>) -> CommandResult {
    let impact: Impact = client.query(request::Impact, &ImpactQuery { node }).await?;
    match output {
        OutputFormat::Json => print_json(&impact)?,
        _ => print(&impact.members.iter().map(describe_impact).collect::<String>())?,
    }
    let affects_traffic = impact.members.iter().any(|member| !member.problems.is_empty());
    Ok(match warn_unanswered_nodes(&impact.unanswered_nodes, "that node's sessions are not counted") {
        Exit::Ok if affects_traffic => Exit::Degraded,
        exit => exit,
    })
}

fn describe_impact(member: &MemberImpact) -> String {
    let verdict = match member.problems.is_empty() {
        true => "traffic continues".to_owned(),
        false => member.problems.join("; "),
    };
    let mut text = format!("if {} fails: {verdict}\n", member.node);
    if let Some(sessions) = &member.sessions {
        text.push_str(&format!("  sessions   {} sessions would survive the failure\n", sessions.replicated));
        for (count, reason) in [
            (
                sessions.excluded_by_policy,
                "others would break: the policy's `sync` setting excludes them from replication",
            ),
            (
                sessions.too_young_to_replicate,
                "others would break: they are too new to be replicated (see `replication.min_age_s`)",
            ),
        ] {
            if count > 0 {
                text.push_str(&format!("             {count} {reason}\n"));
            }
        }
    }
    for group in &member.address_moves {
        let to = group.to_node.as_deref().unwrap_or("no failover target");
        text.push_str(&format!("  addresses  {} -> {to}\n", group.addresses.join(", ")));
    }
    let policy = if member.keeps_quorum { "can still be changed" } else { "CANNOT be changed: no quorum" };
    text.push_str(&format!("  policy     {policy}\n"));
    text
}
