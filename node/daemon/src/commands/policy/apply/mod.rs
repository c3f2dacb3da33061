//! Changes the cluster's policy: validates it locally, commits it through Raft, and responds once the members
//! enforce it.

mod change;
mod interface_check;
pub(crate) mod key_check;
mod lockout_check;
mod virtual_mac_check;

use super::dry_run::{compute_policy_effect, count_expiring_sessions};
use super::peers::{active_records, omit_revoked, updated_records_of};
use crate::cluster::INTERFACE_ADDRESS_NAT_ERROR;
use crate::cluster::confirmation::members_behind;
use crate::cluster::report::confirm_time_left_s;
use crate::cluster::secrets::decrypt_policy_secrets;
use crate::commands::cluster::{
    PROPOSAL_TIMEOUT, read_state_with_freshness_flag, require_cluster, require_proposal_accepted,
};
use crate::commands::error::{ApiError, ApiResult};
use crate::core::display::to_hex;
use crate::node::Node;
use crate::policy::{PolicyOrigin, sha256};
use crate::services::connections;
use change::{check_policy_size, diff_if_small, prepare_policy_for_proposal, unconfirmed_revision_warning};
use interface_check::check_node_interfaces;
use key_check::check_wireguard_key;
use lockout_check::check_management_lockout;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::Operator;
use tidegate_api::{
    ApplyRequest, ConfirmRequest, NodeEnforcement, PolicyChangeResponse, PortList, RollbackRequest,
    UnansweredNode,
};
use tidegate_config::policy::{CheckedPolicy, check_at_current_time, check_stored_policy, diff};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::peer_records::{PeerMode, PeerRecords, without_reserved_comments};
use tidegate_policy::restore::INTERIM_POLICY_HEADER;
use tidegate_policy::secrets::redact;
use tidegate_rules::{KeyRequiringClusterFormat, LocalConnection, PolicyFile};
use tidegate_sync::cluster::{ClusterState, Command, ConfirmTimeout, Outcome, PolicyLog, ProposalRefusal};
use tidegate_sync::format::Format;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::LocalClusterMember;

/// Time to wait for members to enforce a revision before they are reported as late.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the first poll of whether the members enforce a revision. It is short, because an unreachable
/// member uses up the entire timeout.
const FIRST_POLICY_ENFORCED_POLL_TIMEOUT: Duration = Duration::from_millis(250);
/// Time to wait for this node's replica of the cluster state to catch up with the leader's response.
const RAFT_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Valid range of the commit-confirm timeout.
const CONFIRM_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=24 * 3_600 * 1_000;

pub(crate) fn validate_confirm_timeout(
    confirm_within_ms: Option<u64>,
) -> Result<Option<ConfirmTimeout>, ApiError> {
    match confirm_within_ms {
        Some(ms) if !CONFIRM_TIMEOUT_RANGE_MS.contains(&ms) => Err(ApiError::usage(
            "`--confirm-within` is out of range\n  help: give a duration from 1s to 24h, such as 5m",
        )),
        Some(ms) => Ok(Some(ConfirmTimeout::from_ms(ms))),
        None => Ok(None),
    }
}

fn check_policy(name: &str, text: &str, is_stored_policy: bool) -> CheckedPolicy {
    let check = if is_stored_policy { check_stored_policy } else { check_at_current_time };
    run_blocking(|| check(name, text))
}

/// Validates a policy for use in a cluster. Returns the warnings and the parsed policy, or an error with all
/// diagnostics.
fn validate_policy(
    name: &str,
    text: &str,
    is_stored_policy: bool,
) -> Result<(Vec<Diagnostic>, PolicyFile), ApiError> {
    check_policy_size(text)?;
    let (diagnostics, file) = check_policy(name, text, is_stored_policy);
    let Some(file) = file else {
        let errors = diagnostics.iter().filter(|d| d.severity == Severity::Error).count();
        let message =
            format!("{name}: {}; nothing was changed", tidegate_api::format_count(errors as u64, "error"));
        return Err(ApiError::usage(message).with_diagnostics(diagnostics));
    };
    if file.nat_uses_interface_addresses() {
        let message = format!(
            "{name}: {INTERFACE_ADDRESS_NAT_ERROR}; nothing was changed\n  \
             help: make the address a virtual address of a [[group]]. In source NAT and NAT64, change `address = \
             \"interface\"` to `address = \"group\"`. In destination NAT, set `destination` to the \
             virtual address"
        );
        return Err(ApiError::usage(message).with_diagnostics(diagnostics));
    }
    Ok((diagnostics, file))
}

/// Fails if the policy uses a key that needs a newer cluster format, which is the feature level that all members
/// support. A member that does not know a key would reject the entire policy, and keep permitting the traffic
/// that the policy revokes.
fn check_cluster_format_supports_key(
    cluster: &LocalClusterMember,
    newest_key: Option<&KeyRequiringClusterFormat>,
) -> Result<(), ApiError> {
    let Some(key) = newest_key else { return Ok(()) };
    let Some(lag) = cluster.format_lag(Format(key.min_cluster_format)) else { return Ok(()) };
    Err(ApiError::refused(format!(
        "line {}: {} needs cluster format version {}, but the cluster still uses version {}; nothing was changed\n  {}\n  \
         help: {}",
        key.line,
        key.name,
        lag.needed,
        lag.current,
        lag.cause(),
        lag.remedy()
    )))
}

/// Runs the checks that need information from the nodes: their management connections, interfaces and
/// WireGuard keys. Returns warnings. `is_forced` is true if the operator passed `--yes`.
async fn check_against_nodes(
    node: &Arc<Node>,
    file: &str,
    text: &str,
    new_policy: &PolicyFile,
    is_forced: bool,
) -> Result<Vec<Diagnostic>, ApiError> {
    let ((), interface_warnings, mac_warnings, key_warnings) = tokio::try_join!(
        check_management_lockout(node, new_policy, is_forced),
        check_node_interfaces(node, file, new_policy, is_forced),
        virtual_mac_check::check_virtual_macs(node, file, new_policy),
        check_wireguard_key(node, file, text, new_policy, is_forced)
    )?;
    Ok([
        interface_warnings,
        mac_warnings,
        key_warnings,
        interface_check::check_balanced_uplinks(node, file, new_policy),
        interface_check::check_shared_rates(&node.core.config.ports, file, text, new_policy),
    ]
    .concat())
}

/// Returns the connections to this node's own services, for a member that is validating a policy change.
pub(crate) async fn local_service_connections(node: Arc<Node>) -> ApiResult<Vec<LocalConnection>> {
    Ok(connections::connections_via_firewall_interfaces(&node.core))
}

/// Returns this node's interfaces, for a member that is validating a policy change.
pub(crate) async fn local_ports(node: Arc<Node>) -> ApiResult<PortList> {
    let metrics = node.core.workers.fresh_metrics().await;
    Ok(node.port_list(&node.core.port_control.metrics(&metrics.metrics_by_worker)))
}

/// Returns the number of the active revision, on which the change will be based. Fails if the operator
/// specified a different base revision (`expected_base`).
fn resolve_base_revision(state: &ClusterState, expected_base: Option<u32>) -> Result<u32, ApiError> {
    check_base_revision(state.policy.active_revision().map_or(0, |r| r.number), expected_base)
}

fn check_base_revision(active: u32, expected_base: Option<u32>) -> Result<u32, ApiError> {
    match expected_base {
        Some(base) if base != active => {
            Err(ProposalRefusal::RevisionConflict { base_revision: base, active_revision: active }.into())
        }
        _ => Ok(active),
    }
}

pub(crate) async fn apply(
    node: Arc<Node>,
    Operator(by): Operator,
    request: ApplyRequest,
) -> ApiResult<PolicyChangeResponse> {
    if request.dry_run && node.core.membership.cluster().is_none() && !node.is_witness() {
        return dry_run_standalone(&node, request).await;
    }
    let ApplyRequest {
        file,
        text,
        expected_active_revision: expected_base,
        dry_run,
        confirm_within_ms,
        allow_lockout: yes,
        comment,
        is_stored_policy,
        peer_mode,
        kept_peers,
    } = request;
    let cluster = require_cluster(&node)?;
    comment.iter().try_for_each(|comment| validate_comment(comment))?;
    if !dry_run {
        cluster.check_may_propose()?;
    }
    let (text, omission): (String, Option<Diagnostic>) = if peer_mode == PeerMode::Restore {
        let (state, _) = read_state_with_freshness_flag(&cluster).await;
        run_blocking(|| omit_revoked(&active_records(&state.policy).unwrap_or_default(), &file, &text))
    } else {
        (text, None)
    };
    let text: Arc<str> = text.into();
    let (mut warnings, mut new_policy) = validate_policy(&file, &text, is_stored_policy)?;
    warnings.extend(omission);
    run_blocking(|| {
        node.core.policy.resolve_omitted_services(&mut new_policy, &sha256(&text), PolicyOrigin::Cluster)
    });
    let confirm_timeout = validate_confirm_timeout(confirm_within_ms)?;
    check_cluster_format_supports_key(&cluster, new_policy.key_needing_newest_format.as_ref())?;
    warnings.extend(check_against_nodes(&node, &file, &text, &new_policy, yes).await?);
    let prepare = |state: &ClusterState| {
        let (has_base, peers) = (expected_base.is_some(), (peer_mode, &kept_peers[..]));
        prepare_policy_for_proposal(&cluster, state, &file, text.clone(), has_base, &by, peers)
    };
    if dry_run {
        let (state, _) = read_state_with_freshness_flag(&cluster).await;
        resolve_base_revision(&state, expected_base)?;
        let text = prepare(&state)?;
        warnings
            .extend(unconfirmed_revision_warning(&state, &file, &text).filter(|_| confirm_timeout.is_none()));
        let active =
            state.policy.active_revision().map(|r| (r.number, r.text.as_deref().unwrap_or_default()));
        let preview = build_dry_run_response(active, &file, &text, warnings);
        let decrypted: Arc<str> = decrypt_policy_secrets(&cluster, &text);
        return Ok(PolicyChangeResponse {
            effect_on_sessions: compute_policy_effect(&node, new_policy, &decrypted).await?,
            // A change of only the peer records has no diff, but creates a revision.
            unchanged: active.is_some_and(|(_, active)| *active == *text),
            ..preview
        });
    }
    let state = cluster.linearizable_read(PROPOSAL_TIMEOUT).await?;
    let base = resolve_base_revision(&state, expected_base)?;
    let text = prepare(&state)?;
    warnings.extend(unconfirmed_revision_warning(&state, &file, &text).filter(|_| confirm_timeout.is_none()));
    let expiring: Option<u64> =
        count_expiring_sessions(&node, new_policy, &decrypt_policy_secrets(&cluster, &text)).await;
    let command = match comment {
        None => Command::ApplyPolicy { base_revision: base, text: text.clone(), confirm_timeout },
        Some(comment) => Command::ApplyCommentedPolicy {
            base_revision: base,
            text: text.clone(),
            confirm_timeout,
            comment,
        },
    };
    let outcome = require_proposal_accepted(cluster.propose(command, &by, PROPOSAL_TIMEOUT).await?)?;
    respond_with_diff_after_enforcement(&cluster, outcome, warnings, &state, text, expiring).await
}

fn validate_comment(comment: &str) -> Result<(), ApiError> {
    if comment.chars().count() > PolicyLog::COMMENT_CHARS_MAX || comment.contains(char::is_control) {
        return Err(ApiError::usage(format!(
            "the comment must be one line of at most {} characters; nothing was changed",
            PolicyLog::COMMENT_CHARS_MAX
        )));
    }
    Ok(())
}

/// Performs a dry run on a standalone node: reports what a reload would do if the policy file had this text.
async fn dry_run_standalone(node: &Arc<Node>, request: ApplyRequest) -> ApiResult<PolicyChangeResponse> {
    let ApplyRequest {
        file,
        text,
        expected_active_revision: expected_base,
        dry_run: _,
        comment: _,
        confirm_within_ms,
        allow_lockout: yes,
        is_stored_policy,
        peer_mode: _,
        kept_peers: _,
    } = request;
    validate_confirm_timeout(confirm_within_ms)?;
    let (mut diagnostics, new_policy) = check_policy(&file, &text, is_stored_policy);
    let Some(mut new_policy) = new_policy else {
        return Err(ApiError::usage(format!("{file}: the policy has errors; nothing was changed"))
            .with_diagnostics(diagnostics));
    };
    run_blocking(|| {
        node.core.policy.resolve_omitted_services(&mut new_policy, &sha256(&text), PolicyOrigin::File)
    });
    let active = node.core.policy.active_policy();
    let active = active.as_ref().map(|it| (it.policy.revision(), &**it.policy.source_text()));
    check_base_revision(active.map_or(0, |(number, _)| number), expected_base)?;
    check_management_lockout(node, &new_policy, yes).await?;
    diagnostics.extend(check_wireguard_key(node, &file, &text, &new_policy, yes).await?);
    let preview = build_dry_run_response(active, &file, &text, diagnostics);
    Ok(PolicyChangeResponse {
        effect_on_sessions: compute_policy_effect(node, new_policy, &text).await?,
        ..preview
    })
}

/// Builds the dry-run response, including the diff. `active` is the number and text of the active revision.
fn build_dry_run_response(
    active: Option<(u32, &str)>,
    file: &str,
    text: &str,
    warnings: Vec<Diagnostic>,
) -> PolicyChangeResponse {
    let (number, before) = active.unwrap_or_default();
    let (before, after) = (&*without_reserved_comments(before), &*without_reserved_comments(text));
    let diff =
        run_blocking(|| diff(&format!("revision {number} (active)"), &redact(before), file, &redact(after)));
    PolicyChangeResponse {
        revision: number,
        sha256: to_hex(&sha256(text)),
        unchanged: active.is_some() && before == after,
        dry_run: true,
        diff: Some(diff),
        warnings,
        ..PolicyChangeResponse::default()
    }
}

pub(crate) async fn rollback(
    node: Arc<Node>,
    Operator(by): Operator,
    request: RollbackRequest,
) -> ApiResult<PolicyChangeResponse> {
    let RollbackRequest {
        revision,
        expected_active_revision: expected_base,
        confirm_within_ms,
        allow_lockout: yes,
    } = request;
    let cluster = require_cluster(&node)?;
    cluster.check_may_propose()?;
    let confirm_timeout = validate_confirm_timeout(confirm_within_ms)?;
    let state = cluster.linearizable_read(PROPOSAL_TIMEOUT).await?;
    let base = resolve_base_revision(&state, expected_base)?;
    let text = state.policy.get(revision).and_then(|r| r.text.clone());
    let text =
        text.ok_or_else(|| ApiError::not_found(ProposalRefusal::NoSuchRevision(revision).to_string()))?;
    if text.starts_with(INTERIM_POLICY_HEADER) {
        return Err(ApiError::refused(format!(
            "revision {revision} was an interim step of `policy restore`, and may depend on temporary address \
             lists that are empty now; nothing was changed\n  help: roll back to an earlier revision"
        )));
    }
    let name: String = format!("revision {revision}");
    let (amended, omission) = run_blocking(|| keep_revocations(&state.policy, revision, &name, &text));
    let text: Arc<str> = amended.clone().unwrap_or(text);
    // An old revision may be invalid in this release, so validate it again.
    let decrypted = decrypt_policy_secrets(&cluster, &text);
    let (mut warnings, mut new_policy) = validate_policy(&name, &decrypted, true)?;
    warnings.extend(omission);
    run_blocking(|| {
        node.core.policy.resolve_omitted_services(&mut new_policy, &sha256(&text), PolicyOrigin::Cluster)
    });
    check_cluster_format_supports_key(&cluster, new_policy.key_needing_newest_format.as_ref())?;
    warnings.extend(check_against_nodes(&node, &name, &decrypted, &new_policy, yes).await?);
    let expiring: Option<u64> = count_expiring_sessions(&node, new_policy, &decrypted).await;
    let command = match amended {
        None => Command::RollbackPolicy { base_revision: base, target_revision: revision, confirm_timeout },
        Some(text) => Command::ApplyCommentedPolicy {
            base_revision: base,
            text,
            confirm_timeout,
            comment: format!("rollback to {revision}, with the current WireGuard revocations"),
        },
    };
    let outcome = require_proposal_accepted(cluster.propose(command, &by, PROPOSAL_TIMEOUT).await?)?;
    respond_with_diff_after_enforcement(&cluster, outcome, warnings, &state, text, expiring).await
}

/// Returns the text that a rollback to `revision` must commit in place of its `text`, if keys have been revoked
/// or admitted since. Also returns a warning that names the omitted peers.
fn keep_revocations(
    log: &PolicyLog,
    revision: u32,
    name: &str,
    text: &str,
) -> (Option<Arc<str>>, Option<Diagnostic>) {
    let active: PeerRecords = active_records(log).unwrap_or_default();
    let (rest, omission) = omit_revoked(&active, name, &without_reserved_comments(text));
    if omission.is_none() && active.has_same_revocations(&PeerRecords::read(text).unwrap_or_default()) {
        return (None, None);
    }
    let records: PeerRecords = updated_records_of(log, revision).with_revocations_of(&active);
    (Some(records.matched_to(&rest).append_to(&rest).into()), omission)
}

pub(crate) async fn confirm(
    node: Arc<Node>,
    Operator(by): Operator,
    ConfirmRequest { revision }: ConfirmRequest,
) -> ApiResult<PolicyChangeResponse> {
    if node.core.membership.cluster().is_none() && !node.is_witness() {
        return confirm_standalone(&node, revision).await;
    }
    let cluster = require_cluster(&node)?;
    let revision = match revision {
        Some(revision) => revision,
        None => {
            let state = cluster.linearizable_read(PROPOSAL_TIMEOUT).await?;
            let pending = state.policy.awaiting_confirmation().map(|(r, _)| r.number);
            pending.ok_or_else(|| {
                ApiError::conflict(
                    "no revision is awaiting confirmation\n  \
                     help: check `tidegate policy history`; if your revision was not confirmed in time, it \
                     was rolled back, and you must apply it again",
                )
            })?
        }
    };
    let outcome = require_proposal_accepted(
        cluster.propose(Command::ConfirmPolicy { revision }, &by, PROPOSAL_TIMEOUT).await?,
    )?;
    respond_for_existing_revision(&cluster, outcome, Vec::new()).await
}

/// Confirms the pending revision on a standalone node.
async fn confirm_standalone(node: &Node, revision: Option<u32>) -> ApiResult<PolicyChangeResponse> {
    let confirmed = node.confirm_policy(revision).await?.ok_or_else(|| {
        ApiError::conflict(match revision.zip(node.commit_confirm.awaiting_confirmation_notice()) {
            Some((requested, pending)) => {
                format!("cannot confirm revision {requested}: a different revision is pending\n  {pending}")
            }
            None => "nothing to confirm: no revision is awaiting confirmation\n  \
                     help: your change may have been rolled back already. To apply this standalone node's \
                     policy file again, run `tidegate policy reload`"
                .to_owned(),
        })
    })?;
    Ok(PolicyChangeResponse {
        revision: confirmed.policy.revision(),
        sha256: to_hex(&confirmed.sha256),
        ..PolicyChangeResponse::default()
    })
}

/// Like `respond_after_enforcement`, but also reports the diff between the active policy in `before` and `text`. The diff is
/// computed while the members apply the revision, so that it adds no delay.
async fn respond_with_diff_after_enforcement(
    cluster: &LocalClusterMember,
    outcome: Outcome,
    warnings: Vec<Diagnostic>,
    before: &Arc<ClusterState>,
    text: Arc<str>,
    expiring_sessions: Option<u64>,
) -> ApiResult<PolicyChangeResponse> {
    let Outcome::ActiveRevision { number, unchanged: false } = outcome else {
        return respond_for_existing_revision(cluster, outcome, warnings).await;
    };
    let state = before.clone();
    let diff_task = tokio::task::spawn_blocking(move || {
        let active = state.policy.active_revision()?;
        let before = active.text.as_deref().unwrap_or_default();
        diff_if_small(&format!("revision {}", active.number), before, &format!("revision {number}"), &text)
    });
    let applied = respond_after_enforcement(cluster, outcome, warnings).await?;
    let previous_revision = before.policy.active_revision().map(|r| r.number);
    Ok(PolicyChangeResponse {
        previous_revision,
        diff: diff_task.await.ok().flatten(),
        expiring_sessions,
        ..applied
    })
}

/// Like `respond_after_enforcement`, for a change that creates no revision, such as a confirmation. A node may
/// enforce the revision although it missed such a change, so the members must also have applied the Raft log.
async fn respond_for_existing_revision(
    cluster: &LocalClusterMember,
    outcome: Outcome,
    warnings: Vec<Diagnostic>,
) -> ApiResult<PolicyChangeResponse> {
    let (response, behind): (ApiResult<PolicyChangeResponse>, Vec<UnansweredNode>) =
        tokio::join!(respond_after_enforcement(cluster, outcome, warnings), members_behind(cluster));
    let mut response: PolicyChangeResponse = response?;
    response.unanswered_nodes.extend(behind);
    response.unanswered_nodes.sort_by_key(|member| member.node_id);
    response.unanswered_nodes.dedup_by_key(|member| member.node_id);
    Ok(response)
}

/// Waits until the members enforce the committed revision or the wait times out, and builds the response.
async fn respond_after_enforcement(
    cluster: &LocalClusterMember,
    outcome: Outcome,
    warnings: Vec<Diagnostic>,
) -> Result<PolicyChangeResponse, ApiError> {
    let Outcome::ActiveRevision { number, unchanged } = outcome else {
        return Err(ApiError::conflict(format!("unexpected response from the cluster: {outcome:?}")));
    };
    let nodes = wait_for_enforcement(cluster, number).await;
    // This node's replica of the state may briefly lag behind the leader's response.
    let mut state_updates = cluster.subscribe_state();
    let caught_up = state_updates.wait_for(|s| s.policy.get(number).is_some());
    drop(tokio::time::timeout(RAFT_CATCH_UP_TIMEOUT, caught_up).await);
    let state = cluster.subscribe_state().borrow().clone();
    let pending = state.policy.awaiting_confirmation().filter(|(r, _)| r.number == number);
    Ok(PolicyChangeResponse {
        revision: number,
        sha256: state.policy.get(number).map_or(String::new(), |r| to_hex(&r.sha256)),
        unchanged,
        confirm_within_s: pending.map(|(_, confirm_timeout)| confirm_time_left_s(cluster, &confirm_timeout)),
        warnings,
        unanswered_nodes: nodes.iter().filter_map(unanswered_unless_enforcing).collect(),
        nodes,
        ..PolicyChangeResponse::default()
    })
}

fn unanswered_unless_enforcing(status: &NodeEnforcement) -> Option<UnansweredNode> {
    status.problem.as_ref().map(|reason| UnansweredNode {
        node: status.node.clone(),
        node_id: u16::try_from(status.node_id).unwrap_or(u16::MAX),
        reason: reason.clone(),
    })
}

/// Waits up to `ENFORCEMENT_TIMEOUT` for the connected members to enforce `revision`, and returns the status of each
/// full member. Disconnected members are not waited for, because they may never return.
async fn wait_for_enforcement(cluster: &LocalClusterMember, revision: u32) -> Vec<NodeEnforcement> {
    let deadline = Instant::now() + ENFORCEMENT_TIMEOUT;
    let mut poll_timeout = FIRST_POLICY_ENFORCED_POLL_TIMEOUT;
    loop {
        let members = cluster.wait_policy_enforced(revision, poll_timeout).await;
        let health = cluster.health();
        let is_connected = |id| {
            id == health.node || health.peers.iter().any(|peer| peer.id == id && peer.outbound_connected)
        };
        let has_late_member = members.iter().any(|m| m.result.is_err() && is_connected(m.node));
        if has_late_member && Instant::now() < deadline {
            // The first poll is short because of unreachable members. Later polls can back off.
            poll_timeout = (poll_timeout * 2).min(deadline.saturating_duration_since(Instant::now()));
            continue;
        }
        let statuses = members.into_iter().map(|m| NodeEnforcement {
            node_id: m.node.0,
            node: m.member_name,
            enforces_revision: m.result.is_ok(),
            connected: is_connected(m.node),
            problem: m.result.err(),
        });
        return statuses.collect();
    }
}
