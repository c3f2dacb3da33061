//! The `cluster impact` command.

use super::OutputFormat;
use super::output::{print, print_json};
use super::session::note_nodes;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{Impact, ImpactQuery, MemberImpact};

/// Runs `cluster impact`. Exits with code 5 if a member's failure would affect traffic, or if a node does not
/// respond.
pub(super) async fn impact(client: &ControlClient, output: OutputFormat, node: Option<String>) -> VerbResult {
    let impact: Impact = client.ask(question::Impact, &ImpactQuery { node }).await?;
    match output {
        OutputFormat::Json => print_json(&impact)?,
        _ => print(&impact.members.iter().map(in_words).collect::<String>())?,
    }
    let suffers = impact.members.iter().any(|member| !member.problems.is_empty());
    Ok(match note_nodes(&impact.unanswered_nodes, "that node's sessions are not counted") {
        Exit::Ok if suffers => Exit::Degraded,
        exit => exit,
    })
}

fn in_words(it: &MemberImpact) -> String {
    let verdict = match it.problems.is_empty() {
        true => "traffic continues".to_owned(),
        false => it.problems.join("; "),
    };
    let mut text = format!("if {} fails: {verdict}\n", it.node);
    if let Some(sessions) = &it.sessions {
        text.push_str(&format!("  sessions   {} sessions would survive the failure\n", sessions.go_on));
        for (count, why) in [
            (
                sessions.kept_by_policy,
                "others would break: the policy's `sync` setting excludes them from replication",
            ),
            (
                sessions.too_young,
                "others would break: they are too new to be replicated (see `replication.min_age_s`)",
            ),
        ] {
            if count > 0 {
                text.push_str(&format!("             {count} {why}\n"));
            }
        }
    }
    for group in &it.moves {
        let to = group.to.as_deref().unwrap_or("no failover target");
        text.push_str(&format!("  addresses  {} -> {to}\n", group.addresses.join(", ")));
    }
    let policy = if it.can_change { "can still be changed" } else { "CANNOT be changed: no quorum" };
    text.push_str(&format!("  policy     {policy}\n"));
    text
}
