//! Dispatches the `cluster` commands, and implements those for membership, tokens, certificates and history.

use super::cluster_status::{run_members, run_status, warn_if_output_stale};
use super::missed_change::{UNTIL_CAUGHT_UP, warn_missed_change};
use super::output::{format_table, or_dash, print, print_as_json_or_text, print_json, print_table};
use super::prompt::{can_prompt, confirm, require_yes_or_terminal};
use super::{ClusterCommand, OutputFormat, TokenCommand};
use crate::args::policy::saturating_millis;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{
    ClusterHistory, CreatedToken, EmptyBody, InitRequest, JoinRequest, JoinResponse, RecoverRequest,
    RecoverResponse, RemoveRequest, RemoveResponse, RemoveStolenRequest, RemoveStolenResponse, RevokeRequest,
    RevokeResponse, RotateResponse, TokenList, TokenRequest,
};
use tidegate_config::Config;

/// Maximum number of bytes read from a token file or stdin.
const TOKEN_BYTES_MAX: u64 = 64 * 1024;
/// The consequence for a member that missed a removal.
const STILL_TRUSTS_REMOVED_MEMBER: &str = "That member still trusts the removed member until it catches up";

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    command: ClusterCommand,
) -> CommandResult {
    match command {
        ClusterCommand::Init { name, node, addresses, if_needed } => {
            let request = InitRequest { cluster_name: name, node, addresses, if_needed };
            let joined: JoinResponse = client.query(request::InitCluster, &request).await?;
            let has_policy_file: bool = mark_as_member(client).await.is_some_and(|it| it.policy.is_some());
            if has_policy_file && joined.changed && joined.policy_revision.is_none() {
                eprintln!(
                    "warning: the cluster has no policy, because a former member ignores its policy file; run \
                     `tidegate policy restore BACKUP` or `tidegate policy apply FILE`"
                );
            }
            print_join_response(output, &joined, "created")
        }
        ClusterCommand::Join { token, node, addresses, if_needed } => {
            let request =
                JoinRequest { token: read_token(&token)?, node, addresses, if_needed, discard_lists: false };
            let joined: JoinResponse = join(client, yes, request).await?;
            mark_as_member(client).await;
            if let Some(file) = &joined.discarded_lists_file {
                eprintln!("warning: this node has discarded its own lists and blocks; a copy is in {file}");
            }
            print_join_response(output, &joined, "joined")
        }
        ClusterCommand::Token(TokenCommand::Create { ttl, role }) => {
            run_token_create(client, output, ttl, role.into_str()).await
        }
        ClusterCommand::Token(TokenCommand::List) => run_token_list(client, output).await,
        ClusterCommand::Token(TokenCommand::Revoke { id }) => {
            let revoked: RevokeResponse =
                client.query(request::RevokeToken, &RevokeRequest { id_or_token: id }).await?;
            print_as_json_or_text(output, &revoked, |_| "token revoked\n".to_owned())?;
            warn_missed_change(&revoked.unanswered_nodes, UNTIL_CAUGHT_UP);
            Ok(Exit::Ok)
        }
        ClusterCommand::Status => run_status(client, output).await,
        ClusterCommand::Members => run_members(client, output).await,
        ClusterCommand::Switchover { group, to, if_needed } => {
            super::groups::run_switchover(client, output, group, to, if_needed).await
        }
        ClusterCommand::Failover { group, to } => {
            super::groups::run_failover(client, output, yes, group, to).await
        }
        ClusterCommand::Impact { node } => super::impact::run(client, output, node).await,
        ClusterCommand::Occupancy => super::occupancy::run(client, output).await,
        ClusterCommand::History { ageing } => run_history(client, output, ageing).await,
        ClusterCommand::Remove { node, stolen: false } => run_remove(client, output, yes, node).await,
        ClusterCommand::Remove { node, stolen: true } => run_remove_stolen(client, output, yes, node).await,
        ClusterCommand::Rotate => run_rotate_certificates(client, output).await,
        ClusterCommand::Recover { force: _ } => run_recover(client, output, yes).await,
        ClusterCommand::Reissue { .. } => unreachable!("handled without a daemon"),
    }
}

/// Joins the cluster, with the operator's consent if that discards lists or blocks. The first request never
/// carries the consent, because the daemon's refusal says what would be discarded.
async fn join(
    client: &ControlClient,
    yes: bool,
    request: JoinRequest,
) -> Result<JoinResponse, CommandFailure> {
    match client.query(request::JoinCluster, &request).await {
        Err(refusal) if refusal.exit_code == Exit::Refused && (yes || can_prompt()) => {
            confirm(yes, &format!("{}\nDiscard them and join?", refusal.message))?;
            client.query(request::JoinCluster, &JoinRequest { discard_lists: true, ..request }).await
        }
        result => result,
    }
}

/// Writes the member's marker, which a sandboxed daemon cannot do, and returns the daemon's configuration. A
/// failure does not fail the command, because `status` reports a marker that is needed and missing.
async fn mark_as_member(client: &ControlClient) -> Option<Config> {
    let config_file: String = client.get(request::Status).await.ok()?.config_file?;
    let config: Config = Some(Path::new(&config_file))
        .filter(|file| file.is_file())
        .and_then(|file| tidegate_config::load(file).ok())?;
    // If the daemon runs in a container, the same path may be another node's configuration here.
    let file_id = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    if file_id(&config.control_socket)? != file_id(client.socket())? {
        return None;
    }
    if let Err(error) = config.write_member_marker()
        && let Some(advice) = config.describe_missing_member_marker()
    {
        eprintln!(
            "warning: cannot write {}: {error}\n  help: {advice}",
            config.member_marker_path().display()
        );
    }
    Some(config)
}

/// Returns the join token from `argument`, which is the token itself, a file name, or `-` for stdin.
fn read_token(argument: &str) -> Result<String, CommandFailure> {
    let read_error = |source: &str, e: std::io::Error| {
        CommandFailure::usage_error(format!(
            "cannot read the token from {source}: {e}\n  \
             help: create a token with `tidegate cluster token create`"
        ))
    };
    let mut text = String::new();
    if argument == "-" {
        let read = std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text);
        read.map_err(|e| read_error("stdin", e))?;
    } else if Path::new(argument).exists() {
        let file = std::fs::File::open(argument).map_err(|e| read_error(argument, e))?;
        file.take(TOKEN_BYTES_MAX).read_to_string(&mut text).map_err(|e| read_error(argument, e))?;
    } else {
        text.push_str(argument);
    }
    // Ignore text around the token, such as an SSH banner.
    let token = text.split_whitespace().find(|word| word.starts_with("tidegate-join-"));
    Ok(token.map_or_else(|| text.trim().to_owned(), str::to_owned))
}

fn print_join_response(output: OutputFormat, joined: &JoinResponse, action: &str) -> CommandResult {
    let action: &str = if joined.changed { action } else { "unchanged: already a member of" };
    print_as_json_or_text(
        output,
        joined,
        |JoinResponse { cluster, node_id, node, role, policy_revision, .. }| {
            let policy = policy_revision.map_or(String::new(), |r| format!(", policy revision {r}"));
            format!("{action} cluster {cluster} as {node} (ID {node_id}, role {role}){policy}\n")
        },
    )?;
    warn_missed_change(&joined.unanswered_nodes, UNTIL_CAUGHT_UP);
    Ok(Exit::Ok)
}

async fn run_token_create(
    client: &ControlClient,
    output: OutputFormat,
    ttl: Duration,
    role: &str,
) -> CommandResult {
    let request = TokenRequest { ttl_ms: saturating_millis(ttl), role: role.into() };
    let created: CreatedToken = client.query(request::CreateToken, &request).await?;
    match output {
        OutputFormat::Json => print_json(&created)?,
        _ => {
            print(&format!("{}\n", created.token))?;
            eprintln!(
                "this token lets one {} join the cluster, and is valid until {} (token ID {})",
                created.role, created.expires_at, created.id
            );
        }
    }
    warn_missed_change(&created.unanswered_nodes, UNTIL_CAUGHT_UP);
    Ok(Exit::Ok)
}

async fn run_token_list(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let list: TokenList = client.get(request::Tokens).await?;
    print_as_json_or_text(output, &list, |list| {
        format_table(
            &["ID", "ROLE", "STATE", "EXPIRES", "USED BY"],
            list.tokens.iter().map(|t| {
                vec![
                    t.id.clone(),
                    t.role.to_string(),
                    t.state.clone(),
                    t.expires_at.clone(),
                    or_dash(t.used_by.as_deref()),
                ]
            }),
        )
    })?;
    warn_if_output_stale(list.is_up_to_date);
    Ok(Exit::Ok)
}

async fn run_history(client: &ControlClient, output: OutputFormat, ageing: bool) -> CommandResult {
    let history: ClusterHistory = client.query(request::ClusterHistory, &Default::default()).await?;
    match output {
        OutputFormat::Json => print_json(&history)?,
        _ if ageing => print_table(
            &["EPOCH", "TIME", "AGEING", "NODE", "CAUSE"],
            history.ageing_epochs.iter().map(|e| {
                let ageing = if e.aggressive { "aggressive" } else { "normal" };
                vec![
                    e.epoch.to_string(),
                    e.started_at.clone(),
                    ageing.to_owned(),
                    e.proposing_node.clone(),
                    e.cause.clone(),
                ]
            }),
        )?,
        _ => print_table(
            &["INDEX", "TIME", "BY", "NODE", "CHANGE", "OUTCOME"],
            history.entries.iter().map(|e| {
                vec![
                    e.raft_log_index.to_string(),
                    e.requested_at.clone(),
                    e.requested_by.clone(),
                    e.receiving_node.clone(),
                    e.description.clone(),
                    e.outcome.clone(),
                ]
            }),
        )?,
    }
    warn_if_output_stale(history.is_up_to_date);
    Ok(Exit::Ok)
}

async fn run_remove(client: &ControlClient, output: OutputFormat, yes: bool, node: String) -> CommandResult {
    require_yes_or_terminal(yes, "removing a member is permanent")?;
    if !yes {
        let preview = RemoveRequest { node: node.clone(), preview: true };
        let RemoveResponse { member, .. } = client.query(request::RemoveMember, &preview).await?;
        let self_removal_note = match member.is_this_node {
            true => format!(" You are running this command on {} itself.", member.node),
            false => String::new(),
        };
        confirm(
            yes,
            &format!(
                "Remove {} {} (ID {})? A removed node stops forwarding traffic, and its ID is never \
                 reused.{self_removal_note}",
                member.role, member.node, member.node_id
            ),
        )?;
    }
    let request = RemoveRequest { node, preview: false };
    let removal: RemoveResponse = client.query(request::RemoveMember, &request).await?;
    print_as_json_or_text(output, &removal, |RemoveResponse { member: m, .. }| {
        format!("removed {} {} (ID {})\n", m.role, m.node, m.node_id)
    })?;
    warn_missed_change(&removal.unanswered_nodes, STILL_TRUSTS_REMOVED_MEMBER);
    Ok(Exit::Ok)
}

async fn run_remove_stolen(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    node: String,
) -> CommandResult {
    require_yes_or_terminal(yes, "removing a member is permanent")?;
    let mut request = RemoveStolenRequest { node, preview: false, removable_unreachable_ids: None };
    if !yes {
        let preview = RemoveStolenRequest { preview: true, ..request.clone() };
        let RemoveStolenResponse { node, unreachable_members, .. } =
            client.query(request::RemoveStolen, &preview).await?;
        // Pin the request to the stolen node and the unreachable members of the preview, so that no member is
        // removed without the operator's confirmation.
        request.node = node.node_id.to_string();
        request.removable_unreachable_ids =
            Some(unreachable_members.iter().map(|member| member.node_id).collect());
        let unreachable_members: Vec<_> =
            unreachable_members.iter().map(|member| member.node.as_str()).collect();
        let unreachable_note = match unreachable_members.is_empty() {
            true => String::new(),
            false => {
                format!(
                    " The cluster will get new certificates, but cannot deliver them to {}. Every \
                     unreachable member will therefore be removed too, and must rejoin.",
                    unreachable_members.join(", ")
                )
            }
        };
        confirm(
            yes,
            &format!(
                "Lock out {} (ID {}) and invalidate its cluster credentials? Unused join tokens will also \
                 be revoked.{unreachable_note}",
                node.node, node.node_id
            ),
        )?;
    }
    let removal: RemoveStolenResponse = client.query(request::RemoveStolen, &request).await?;
    print_as_json_or_text(
        output,
        &removal,
        |RemoveStolenResponse {
             node,
             unreachable_members,
             replaces_ca: new_ca,
             exposed_secrets,
             unconfirmed_members,
             unanswered_nodes: _,
         }| {
            let mut text = format!("{} (ID {}) is locked out", node.node, node.node_id);
            if *new_ca {
                text.push_str(": the cluster has a new CA");
            }
            text.push('\n');
            unreachable_members.iter().for_each(|member| {
                text.push_str(&format!(
                "every remaining member needs a new certificate, but {} was unreachable and could not get \
                 one. It has been removed too; add it again with `tidegate cluster join`\n",
                member.node
            ));
            });
            unconfirmed_members.iter().for_each(|member| {
                text.push_str(&format!(
                    "{} is still a member, but has not answered since the cluster replaced its certificate \
                 authority (CA). If it does not reconnect, remove it, then add it again with `tidegate \
                 cluster join`\n",
                    member.node
                ));
            });
            exposed_secrets.iter().for_each(|secret| text.push_str(&format!("compromised: {secret}\n")));
            text
        },
    )?;
    warn_missed_change(&removal.unanswered_nodes, STILL_TRUSTS_REMOVED_MEMBER);
    Ok(Exit::Ok)
}

async fn run_rotate_certificates(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let rotated: RotateResponse = client.query(request::RotateCertificates, &EmptyBody {}).await?;
    print_as_json_or_text(output, &rotated, |rotated| {
        format_table(
            &["ID", "NODE", "CERT EXPIRES", "PROBLEM"],
            rotated.nodes.iter().map(|n| {
                vec![
                    n.node_id.to_string(),
                    n.node.clone(),
                    or_dash(n.certificate_expires_at.as_deref()),
                    or_dash(n.error.as_deref()),
                ]
            }),
        )
    })?;
    let has_failures = rotated.nodes.iter().any(|n| n.error.is_some());
    Ok(if has_failures { Exit::Degraded } else { Exit::Ok })
}

async fn run_recover(client: &ControlClient, output: OutputFormat, yes: bool) -> CommandResult {
    require_yes_or_terminal(yes, "recovery removes all other members from the cluster")?;
    let preview: RecoverResponse =
        client.query(request::RecoverCluster, &RecoverRequest { preview: true }).await?;
    let names: Vec<_> = preview.fenced.iter().map(|f| f.node.as_str()).collect();
    let fenced = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    confirm(
        yes,
        &format!(
            "Recover the cluster with node {} as its only member? The cluster will start with {}. These \
             members will be removed: {fenced}.",
            preview.node,
            preview.policy_revision.map_or("no policy".to_owned(), |r| format!("policy revision {r}")),
        ),
    )?;
    let recovery: RecoverResponse =
        client.query(request::RecoverCluster, &RecoverRequest { preview: false }).await?;
    print_as_json_or_text(
        output,
        &recovery,
        |RecoverResponse { recovery_generation: generation, node, .. }| {
            format!(
                "cluster recovered: node {node} is now the only member; removed members: {fenced}\n\
             each recovery increases the cluster's generation number, which is now {generation}\n"
            )
        },
    )?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_from_argument_or_file() {
        // Fails if the file name is used as the token, or if the banner is included in the token. Either
        // would break joining.
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&file, "Welcome!\n\ntidegate-join-1-abc\n").unwrap();
        assert_eq!(read_token("tidegate-join-1-abc").unwrap(), "tidegate-join-1-abc");
        assert_eq!(read_token(file.to_str().unwrap()).unwrap(), "tidegate-join-1-abc");
    }
}
