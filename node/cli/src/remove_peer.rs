//! `gateway remove-peer`: removes a WireGuard peer from the policy.

use super::output::{print, print_json, print_verbatim};
use super::peer_change::{apply_edited_policy, fetch_active_policy, parse_policy};
use super::{OutputFormat, RemovePeerArgs};
use serde::Serialize;
use std::ops::Range;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{PolicyChangeResponse, PolicyText, UnansweredNode};
use tidegate_policy::peer_records::PeerMode;
use tidegate_policy::wireguard_peer_range;
use tidegate_rules::PolicyFile;

#[derive(Serialize)]
struct RemovedPeer {
    name: String,
    /// The peer's `[[wireguard.peer]]` table, with its preshared key redacted.
    table: String,
    /// The policy revision without the peer; `None` if nothing was applied.
    revision: Option<u32>,
    /// Nodes that have not confirmed that they enforce that revision.
    unanswered_nodes: Vec<UnansweredNode>,
}

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    args: RemovePeerArgs,
    yes: bool,
) -> CommandResult {
    let (active, _): (PolicyText, PolicyFile) = fetch_active_policy(client).await?;
    let range: Range<usize> = wireguard_peer_range(&active.text, &args.name).ok_or_else(|| {
        CommandFailure::usage_error(format!(
            "the policy has no WireGuard peer `{}`\n  help: `tidegate gateway sessions` lists the peers",
            args.name
        ))
    })?;
    let table: String = format!("{}\n", active.text[range.clone()].trim());
    let mut text: String = active.text;
    text.replace_range(range, "");
    parse_policy(&text, "the peer was not removed, because that would make the policy invalid")?;
    let mut peer: RemovedPeer =
        RemovedPeer { name: args.name, table, revision: None, unanswered_nodes: Vec::new() };
    let mut exit: Exit = Exit::Ok;
    if args.apply {
        let command: String = format!("gateway remove-peer {}", peer.name);
        let applied: PolicyChangeResponse =
            apply_edited_policy(client, command, active.revision, text, PeerMode::Revoke, yes).await?;
        exit = super::apply::warn_nodes_not_enforcing_revision(&applied);
        (peer.revision, peer.unanswered_nodes) = (Some(applied.revision), applied.unanswered_nodes);
    }
    match peer.revision {
        _ if output == OutputFormat::Json => print_json(&peer)?,
        Some(revision) => print(&format!("Removed peer {} in revision {revision}.\n", peer.name))?,
        None => {
            eprintln!("Nothing has been changed yet. Add `--apply`, or delete this from the policy:\n");
            print_verbatim(&peer.table)?;
        }
    }
    Ok(exit)
}
