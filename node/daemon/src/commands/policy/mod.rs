//! Handles the `tidegate policy` subcommands. This file shows and exports the active policy and its earlier
//! revisions, and reloads a standalone node's policy file.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `apply` | Applying, confirming and rolling back a policy |
//! | `backup` | The policy with its secrets, the list entries and the blocks, for a backup |
//! | `dry_run` | The effect of a candidate policy on the existing sessions |
//! | `candidate` | Streaming the new flows that a candidate policy would deny |
//! | `peers` | The records of added and revoked WireGuard peers |
//! | `rule_usage` | Cluster-wide hit and session counts for each rule |

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod candidate;
pub(crate) mod dry_run;
mod peers;
pub(crate) mod rule_usage;

use crate::commands::cluster::{read_state_with_freshness_flag, require_cluster};
use crate::commands::error::{ApiError, ApiResult};
use crate::core::display::{member_name, to_hex};
use crate::node::Node;
use crate::policy::PolicyOrigin;
use crate::report::effective_settings;
use apply::validate_confirm_timeout;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::PolicyQuery;
use tidegate_api::PolicyTextQuery;
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_api::{
    PolicyDetails, PolicyHistory, PolicyReload, PolicyText, ReloadRequest, RevisionInfo, RuleDetails,
    RuleTimingDetails,
};
use tidegate_config::local_sockets::port_forward_conflict_warnings;
use tidegate_config::policy::check_committed_policy;
use tidegate_policy::origin::ExportOrigin;
use tidegate_policy::peer_records::without_reserved_comments;
use tidegate_policy::secrets::redact;
use tidegate_rules::{KeepSessions, NextChanges, PolicyFile, Rule, RuleLimit, RuleTiming};
use tidegate_sync::cluster::{ClusterState, ProposalRefusal, Revision, RevisionSource, RevisionState};
use tidegate_sync_net::blocking::run_blocking;

const NO_POLICY_MESSAGE: &str = "there is no active policy; all traffic is dropped";

pub(crate) async fn show_policy(node: Arc<Node>, query: PolicyQuery) -> ApiResult<PolicyDetails> {
    let stored_revision = match query.revision {
        // A witness enforces no policy, so show the committed revision.
        None if node.is_witness() => Some(committed_revision_number(&node).await?),
        // If the requested revision is the active one, show this node's copy, which has more information,
        // such as hit counts.
        Some(number) if node.core.membership.cluster().is_some() && is_active_revision(&node, number) => None,
        stored_revision => stored_revision,
    };
    if let Some(number) = stored_revision {
        return show_revision(&node, number, query.include_effective_settings).await;
    }
    let Some(active_policy) = node.core.policy.active_policy() else {
        return Err(ApiError::degraded(NO_POLICY_MESSAGE));
    };
    let ids: Vec<_> = active_policy.policy.rules().iter().map(|r| Some(r.id)).chain([None]).collect();
    let (hits, unanswered_workers) = node
        .core
        .workers
        .run_on_all(move |engine, _| {
            ids.iter().map(|id| engine.forwarder.rule_hits(*id)).collect::<Vec<u64>>()
        })
        .await;
    let total_hits = |i: usize| Some(hits.iter().map(|(_, h)| h.get(i).copied().unwrap_or(0)).sum());
    let mut details = PolicyDetails {
        revision: active_policy.policy.revision(),
        sha256: to_hex(&active_policy.sha256),
        loaded_from: active_policy.loaded_from.clone(),
        loaded_at: Some(humantime::format_rfc3339_millis(active_policy.loaded_at).to_string()),
        default_deny_hits: total_hits(active_policy.policy.rules().len()),
        rules: all_rule_details(&node, &active_policy.policy_file, total_hits),
        effective_settings: if query.include_effective_settings {
            effective_settings::effective_settings(&active_policy.policy_file)
        } else {
            Vec::new()
        },
        unanswered_workers,
        unanswered_nodes: Vec::new(),
    };
    if query.include_rule_usage {
        rule_usage::add_cluster_usage(&node, &active_policy, &mut details).await;
    }
    Ok(details)
}

/// Returns true if this node enforces revision `number`.
fn is_active_revision(node: &Node, number: u32) -> bool {
    node.core.policy.active_policy().is_some_and(|p| p.policy.revision() == number)
}

fn all_rule_details(node: &Node, file: &PolicyFile, hits: impl Fn(usize) -> Option<u64>) -> Vec<RuleDetails> {
    let mut changes: Option<NextChanges<'_>> =
        node.core.time_for_queries().map(|now| NextChanges::new(&file.schedules, now));
    let details = file.rules.iter().enumerate().map(|(i, rule)| {
        let timing = rule.timing.as_ref().map(|timing| {
            timing_details(file, timing, changes.as_mut().map(|changes| changes.state_of(timing)))
        });
        rule_details(file, rule, timing, hits(i))
    });
    run_blocking(|| details.collect())
}

/// `state` is the result of [`NextChanges::state_of`], or `None` while the time is unknown.
fn timing_details(
    file: &PolicyFile,
    timing: &RuleTiming,
    state: Option<(bool, Option<i64>)>,
) -> RuleTimingDetails {
    let format_time = |unix_s: i64| timing.format_time(&file.schedules, unix_s);
    RuleTimingDetails {
        schedule: timing.own_schedules(&file.schedules).map(|it| it.name.to_string()).collect(),
        expires: timing.expires_unix_s.map(format_time),
        keep_sessions: match timing.keep_sessions {
            KeepSessions::All => "all",
            KeepSessions::Tcp => "tcp",
            KeepSessions::None => "none",
        }
        .to_owned(),
        in_force: state.map(|(is_active, _)| is_active),
        next_change: state.and_then(|(_, change)| change).map(format_time),
    }
}

fn rule_details(
    file: &PolicyFile,
    rule: &Rule,
    timing: Option<RuleTimingDetails>,
    hits: Option<u64>,
) -> RuleDetails {
    let [source, destination] = file.source_and_destination_names(rule);
    RuleDetails {
        from_zone: file.zone_name(rule.from).to_string(),
        to_zone: file.zone_name(rule.to).to_string(),
        name: rule.name.to_string(),
        source,
        destination,
        application: rule.application.iter().map(|it| file.application_name(*it).to_string()).collect(),
        action: rule.action.into_str().to_owned(),
        session_ttl: rule.session_ttl.map(|t| t.to_string()),
        log: rule.is_logging_enabled,
        reset_on_lost_session: rule.tcp_rst,
        tcp_checks: rule.skips_tcp_checks.then_some(false),
        replicate_sessions: rule.replicate_sessions,
        required_peer_acks: rule.setup_ack.map(|ack| ack.into_str().to_owned()),
        may_use_reserved_slots: rule.may_use_session_reserve,
        limit: match rule.limit {
            RuleLimit::FromZone => None,
            RuleLimit::Exempt => Some("none".to_owned()),
            RuleLimit::Named(index) => {
                file.named_limits.get(usize::from(index.0)).map(|limit| limit.name.to_string())
            }
        },
        matches_only_dnat: rule.matches_only_dnat_flows,
        timing,
        enabled: rule.enabled,
        hits,
        cluster_usage: None,
    }
}

/// Returns the number of the cluster's active revision.
async fn committed_revision_number(node: &Node) -> Result<u32, ApiError> {
    let (state, _) = read_state_with_freshness_flag(&require_cluster(node)?).await;
    state
        .policy
        .active_revision()
        .map(|r| r.number)
        .ok_or_else(|| ApiError::degraded("the cluster has no policy yet"))
}

/// Returns the cluster state and the text of revision `number`.
async fn load_revision(node: &Node, number: u32) -> Result<(Arc<ClusterState>, Arc<str>), ApiError> {
    let (state, _) = read_state_with_freshness_flag(&require_cluster(node)?).await;
    let text = state.policy.get(number).and_then(|r| r.text.clone());
    let text =
        text.ok_or_else(|| ApiError::not_found(ProposalRefusal::NoSuchRevision(number).to_string()))?;
    Ok((state, text))
}

async fn show_revision(node: &Node, number: u32, effective: bool) -> Result<PolicyDetails, ApiError> {
    let (state, text) = load_revision(node, number).await?;
    let (diagnostics, file) = run_blocking(|| check_committed_policy(&format!("revision {number}"), &text));
    let mut file = file.ok_or_else(|| {
        ApiError::usage(format!("revision {number} is not a valid policy in this release of Tidegate"))
            .with_diagnostics(diagnostics)
    })?;
    let sha256: [u8; 32] = state.policy.get(number).map_or([0; 32], |r| r.sha256);
    run_blocking(|| node.core.policy.resolve_omitted_services(&mut file, &sha256, PolicyOrigin::Cluster));
    Ok(PolicyDetails {
        revision: number,
        sha256: to_hex(&sha256),
        loaded_from: format!("cluster {}", state.name),
        loaded_at: None,
        default_deny_hits: None,
        rules: all_rule_details(node, &file, |_| None),
        effective_settings: if effective {
            effective_settings::effective_settings(&file)
        } else {
            Vec::new()
        },
        unanswered_workers: Vec::new(),
        unanswered_nodes: Vec::new(),
    })
}

pub(crate) async fn export_policy_text(node: Arc<Node>, query: PolicyTextQuery) -> ApiResult<PolicyText> {
    let mut export: PolicyText = export_revision(&node, query.revision).await?;
    if let Some(cluster) = node.core.membership.cluster().filter(|_| query.revision.is_none()) {
        let state: Arc<ClusterState> = cluster.subscribe_state().borrow().clone();
        export.added_peers = Some(run_blocking(|| {
            peers::records_of(&state.policy, export.revision).unwrap_or_default().added_keys(&export.text)
        }));
    }
    Ok(export)
}

async fn export_revision(node: &Node, revision: Option<u32>) -> ApiResult<PolicyText> {
    let stored_revision = match revision {
        None if node.is_witness() => Some(committed_revision_number(node).await?),
        stored_revision => stored_revision,
    };
    if let Some(number) = stored_revision {
        let (state, text) = load_revision(node, number).await?;
        return Ok(build_export(number, format!("cluster {}", state.name), &text, Some(&state.name)));
    }
    let Some(active_policy) = node.core.policy.active_policy() else {
        return Err(ApiError::degraded(NO_POLICY_MESSAGE));
    };
    let cluster = node.core.membership.cluster();
    let cluster = cluster.as_ref().map(|cluster| cluster.cluster_id_and_name().1);
    let (number, text) = (active_policy.policy.revision(), active_policy.policy.source_text());
    Ok(build_export(number, active_policy.loaded_from.clone(), text, cluster))
}

/// Builds the exported policy, with secrets redacted. The origin line, which names the cluster and revision,
/// goes into a separate field. A standalone node has no origin line, because its revision numbers restart
/// with the daemon.
fn build_export(revision: u32, source: String, text: &str, cluster: Option<&str>) -> PolicyText {
    let origin = cluster.map(|cluster| ExportOrigin { revision, cluster }.to_string());
    PolicyText {
        revision,
        loaded_from: source,
        text: run_blocking(|| redact(&without_reserved_comments(text)).into_owned()),
        export_header: origin,
        added_peers: None,
    }
}

pub(crate) async fn reload_policy(
    node: Arc<Node>,
    ReloadRequest { allow_lockout: yes, confirm_within_ms }: ReloadRequest,
) -> ApiResult<PolicyReload> {
    validate_confirm_timeout(confirm_within_ms)?;
    let confirm_timeout = confirm_within_ms.map(Duration::from_millis);
    let (active_policy, unanswered_workers) = node.reload_policy(yes, confirm_timeout).await?;
    if let Some(confirm_timeout) = confirm_timeout {
        let (node, revision) = (Arc::downgrade(&node), active_policy.policy.revision());
        tokio::spawn(async move {
            tokio::time::sleep(confirm_timeout).await;
            if let Some(node) = node.upgrade() {
                node.roll_back_policy(revision).await;
            }
        });
    }
    Ok(PolicyReload {
        revision: active_policy.policy.revision(),
        policy_file: active_policy.loaded_from.clone(),
        warnings: active_policy
            .warnings
            .iter()
            .cloned()
            .chain(port_forward_conflict_warnings(&active_policy.loaded_from, &active_policy.policy_file))
            .collect(),
        confirm_within_s: confirm_timeout.map(|confirm_timeout| confirm_timeout.as_secs_f64()),
        unanswered_workers,
    })
}

pub(crate) async fn policy_history(node: Arc<Node>) -> ApiResult<PolicyHistory> {
    let (state, is_current) = read_state_with_freshness_flag(&require_cluster(&node)?).await;
    let active_revision = state.policy.active_revision().map(|r| r.number);
    let revisions = state.policy.iter().map(|r| revision_info(&state, r, active_revision)).collect();
    Ok(PolicyHistory { is_up_to_date: is_current, revisions })
}

fn revision_info(state: &ClusterState, revision: &Revision, active_revision: Option<u32>) -> RevisionInfo {
    let (source, rollback_to) = match revision.source {
        RevisionSource::ClusterCreation => ("init", None),
        RevisionSource::Apply => ("apply", None),
        RevisionSource::Rollback(to) => ("rollback", Some(to)),
    };
    RevisionInfo {
        revision: revision.number,
        is_active: active_revision == Some(revision.number),
        confirmation_state: match revision.state {
            RevisionState::Confirmed => "confirmed",
            RevisionState::AwaitingConfirmation(_) => "pending",
            RevisionState::Expired => "expired",
            RevisionState::Replaced => "replaced",
        }
        .to_owned(),
        change_kind: source.to_owned(),
        rollback_to,
        changed_at: rfc3339_from_unix_ms(revision.at_unix_ms),
        changed_by: revision.requested_by.clone(),
        comment: revision.comment.clone(),
        via_node: member_name(state, revision.via_node),
        sha256: to_hex(&revision.sha256),
        text_size_bytes: revision.text_size_bytes,
        text_kept: revision.text.is_some(),
    }
}
