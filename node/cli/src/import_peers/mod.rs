//! `gateway import`: adds the peers of an existing WireGuard server to the policy.

mod names;
mod server_config;
mod tables;
#[cfg(test)]
mod tests;

use super::output::{print, print_json, print_verbatim};
use super::peer_change::{apply_edited_policy, fetch_active_policy, require_wireguard};
use super::{ImportPeersArgs, OutputFormat};
use serde::Serialize;
use server_config::{Problem, ServerConfig};
use std::fs::File;
use std::path::Path;
use tables::Conversion;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{PolicyChangeResponse, PolicyText, UnansweredNode};
use tidegate_policy::FILE_BYTES_MAX;
use tidegate_policy::peer_records::PeerMode;
use tidegate_policy::text::{TextError, decode_export, read_with_size_limit};
use tidegate_rules::PolicyFile;

/// Maximum number of errors that are printed.
const ERRORS_SHOWN_MAX: usize = 20;

#[derive(Serialize)]
struct ImportedPeers {
    /// The names of the new peers.
    peers: Vec<String>,
    /// The names of the file's peers that the policy already has.
    existing_peers: Vec<String>,
    /// The tables to add to the policy, including preshared keys. `None` with `--apply`.
    tables: Option<String>,
    warnings: Vec<String>,
    /// The policy revision that contains the peers; `None` if nothing was applied.
    revision: Option<u32>,
    /// Nodes that have not confirmed that they enforce that revision.
    unanswered_nodes: Vec<UnansweredNode>,
}

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    args: ImportPeersArgs,
    yes: bool,
) -> CommandResult {
    let config: ServerConfig =
        server_config::parse(&read_text(&args.file)?).map_err(|errors| refusal(&args.file, &errors))?;
    let (active, file): (PolicyText, PolicyFile) = fetch_active_policy(client).await?;
    let conversion: Conversion =
        tables::convert(&config, &active.text, &file, require_wireguard(&file)?, args.zone.as_deref())
            .map_err(|errors| refusal(&args.file, &errors))?;
    let has_changes: bool = !conversion.tables.is_empty();
    let mut imported: ImportedPeers = ImportedPeers {
        peers: conversion.new_peers,
        existing_peers: conversion.existing_peers,
        tables: (!args.apply).then_some(conversion.tables),
        warnings: conversion.warnings.iter().map(|it| describe(&args.file, "warning", it)).collect(),
        revision: None,
        unanswered_nodes: Vec::new(),
    };
    imported.warnings.iter().for_each(|warning| eprintln!("{warning}"));
    let mut exit: Exit = Exit::Ok;
    if args.apply && has_changes {
        let command: String = format!("gateway import {}", args.file.display());
        let applied: PolicyChangeResponse =
            apply_edited_policy(client, command, active.revision, conversion.policy, PeerMode::Edit, yes)
                .await?;
        exit = super::apply::warn_nodes_not_enforcing_revision(&applied);
        (imported.revision, imported.unanswered_nodes) = (Some(applied.revision), applied.unanswered_nodes);
    }
    let counts: String =
        format!("{} new, {} already in the policy", imported.peers.len(), imported.existing_peers.len());
    match imported.revision {
        _ if output == OutputFormat::Json => print_json(&imported)?,
        Some(revision) => print(&format!("Imported the peers in revision {revision} ({counts}).\n"))?,
        None if has_changes => {
            eprintln!("Nothing has been changed yet ({counts}). Add `--apply`, or add this to the policy:");
            print_verbatim(imported.tables.as_deref().unwrap_or_default())?;
        }
        None => eprintln!("There are no peers to import ({counts})."),
    }
    Ok(exit)
}

fn read_text(path: &Path) -> Result<String, CommandFailure> {
    File::open(path)
        .map_err(TextError::from)
        .and_then(|file| read_with_size_limit(file, FILE_BYTES_MAX))
        .and_then(decode_export)
        .map(|(text, _)| text)
        .map_err(|error| CommandFailure::usage_error(format!("cannot read {}: {error}", path.display())))
}

fn describe(path: &Path, severity: &str, problem: &Problem) -> String {
    let line: String = problem.line.map_or(String::new(), |line| format!(":{line}"));
    let help: String = problem.help.as_ref().map_or(String::new(), |help| format!("\n  help: {help}"));
    format!("{}{line}: {severity}: {}{help}", path.display(), problem.message)
}

fn refusal(path: &Path, errors: &[Problem]) -> CommandFailure {
    let mut lines: Vec<String> = vec![format!("cannot import {}; nothing was changed", path.display())];
    lines.extend(errors.iter().take(ERRORS_SHOWN_MAX).map(|error| describe(path, "error", error)));
    if errors.len() > ERRORS_SHOWN_MAX {
        lines.push(format!("... and {} more", errors.len() - ERRORS_SHOWN_MAX));
    }
    CommandFailure::usage_error(lines.join("\n"))
}
