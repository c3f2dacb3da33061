//! Changes the cluster's policy: validates it locally, commits it through Raft, and responds once the members
//! enforce it.

mod change;
mod places;

use super::cluster::{PROPOSE_MAX, done, look, member};
use super::effect::effect;
use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::beside::beside;
use crate::parts::cluster::NOT_IN_A_CLUSTER;
use crate::parts::cluster::report::trial_left_s;
use crate::parts::cluster::secrets::opened;
use crate::parts::members::{SOON, ask_each};
use crate::parts::policy::{LoadError, sha256};
use crate::parts::services::connections;
use crate::parts::view::hex;
use change::{ends_trial, proposed, short_diff};
use places::checked_there;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::Operator;
use tidegate_api::question::{self, Nothing};
use tidegate_api::{ApplyRequest, ConfirmRequest, NodeEnforcement, PolicyApplied, PortList, RollbackRequest};
use tidegate_config::policy::{check, diff};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::hidden::hide;
use tidegate_policy::origin::split;
use tidegate_rules::{NewerKey, OwnConnection, PolicyFile};
use tidegate_sync::cluster::{ClusterState, Command, Lease, Outcome, PolicyLog, ProposalRefusal};
use tidegate_sync::format::Format;
use tidegate_sync_net::cluster::Cluster;

/// Time to wait for members to enforce a revision before they are reported as late.
const ENFORCE_MAX: Duration = Duration::from_secs(10);
/// Timeout for the first poll of whether the members enforce a revision. It is short, because an unreachable
/// member uses up the entire timeout.
const ENFORCE_LOOK: Duration = Duration::from_millis(250);
/// Time to wait for this node's replica of the cluster state to catch up with the leader's response.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// Valid range of the commit-confirm timeout.
const LEASE_MS: std::ops::RangeInclusive<u64> = 1_000..=24 * 3_600 * 1_000;

pub(super) fn lease(within_ms: Option<u64>) -> Result<Option<Lease>, ApiError> {
    match within_ms {
        Some(ms) if !LEASE_MS.contains(&ms) => Err(ApiError::usage(
            "`--confirm-within` is out of range\n  help: give a duration from 1s to 24h, such as 5m",
        )),
        Some(ms) => Ok(Some(Lease::of(ms))),
        None => Ok(None),
    }
}

/// Validates a policy for use in a cluster. Returns the warnings and the parsed policy, or an error with all
/// diagnostics.
fn checked(name: &str, text: &str) -> Result<(Vec<Diagnostic>, PolicyFile), ApiError> {
    let bytes = text.len();
    if bytes > PolicyLog::LONGEST {
        return Err(ProposalRefusal::TooLong { bytes, limit: PolicyLog::LONGEST }.into());
    }
    let (findings, file) = beside(|| check(name, text));
    let Some(file) = file else {
        let errors = findings.iter().filter(|d| d.severity == Severity::Error).count();
        let message =
            format!("{name}: {}; nothing was changed", tidegate_api::counted(errors as u64, "error"));
        return Err(ApiError::usage(message).with(findings));
    };
    if file.shares_interfaces() {
        let message = format!(
            "{name}: {NOT_IN_A_CLUSTER}; nothing was changed\n  \
             help: make the address a virtual address of a [[group]]. In source NAT, change `address = \
             \"interface\"` to `address = \"group\"`. In destination NAT, set `destination` to the \
             virtual address"
        );
        return Err(ApiError::usage(message).with(findings));
    }
    Ok((findings, file))
}

/// Returns the members that are not known to support `format`, each with the reason.
pub(super) fn older_members(cluster: &Cluster, format: Format) -> Vec<String> {
    let health = cluster.health();
    let older = health.peers.iter().filter(|peer| peer.format.is_none_or(|newest| newest < format));
    older
        .map(|peer| match (peer.format, &peer.build) {
            (Some(_), Some(build)) => format!("{} (release {build})", peer.name),
            _ => format!("{} (unreachable since this node started)", peer.name),
        })
        .collect()
}

/// Fails if the policy uses a key that needs a newer cluster format. A member that does not know a key would
/// reject the entire policy, and keep permitting the traffic that the policy revokes.
fn known_to_all(cluster: &Cluster, newest: Option<&NewerKey>) -> Result<(), ApiError> {
    let agreed = cluster.state().borrow().format;
    let Some(key) = newest.filter(|key| Format(key.format) > agreed) else { return Ok(()) };
    let older = older_members(cluster, Format(key.format));
    let (who, help) = match older.is_empty() {
        true => (
            "all members support the required version, but the cluster has not switched to it yet".to_owned(),
            "apply the policy again in a moment",
        ),
        false => (
            format!("these members run an older or unknown release: {}", older.join(", ")),
            "upgrade or remove these members, then apply the policy again",
        ),
    };
    Err(ApiError::gate(format!(
        "line {}: {} needs cluster format version {}, but the cluster still uses version {agreed}; nothing \
         was changed\n  \
         {who}\n  \
         help: {help}",
        key.line, key.name, key.format
    )))
}

/// Runs the checks that need information from the nodes: their management connections and their interfaces.
/// Returns warnings. `is_meant` is true if the operator passed `--yes`.
async fn fits_the_nodes(
    node: &Arc<Node>,
    text: (&str, &str),
    next: &PolicyFile,
    is_meant: bool,
) -> Result<Vec<Diagnostic>, ApiError> {
    let ((), found) =
        tokio::try_join!(keeps_a_way_in(node, next, is_meant), checked_there(node, text, is_meant))?;
    Ok(found)
}

/// Guards against accidental lockout: fails if the policy `next` would prevent a client that is now connected
/// to a node from reconnecting. Nodes that do not respond are not checked. `is_meant` (`--yes`) skips the
/// check.
async fn keeps_a_way_in(node: &Arc<Node>, next: &PolicyFile, is_meant: bool) -> Result<(), ApiError> {
    if is_meant || next.zones.iter().all(|zone| zone.services.is_none()) {
        return Ok(());
    }
    let others = node.others();
    let answers = ask_each(&node.core, &others, question::OwnConnections, &Nothing {}, SOON).await.given;
    let there = answers.iter().map(|(member, connections)| (&member.name, connections));
    let (name, here) = (node.name(), connections::own(&node.core));
    let before = node.core.policy.current();
    let lost = std::iter::once((&name, &here)).chain(there).filter_map(|(name, all)| {
        let lost = connections::locked_out(all, before.as_ref().map(|policy| &policy.file), next);
        (!lost.is_empty()).then(|| connections::described(name, &lost))
    });
    match lost.collect::<Vec<_>>() {
        lost if lost.is_empty() => Ok(()),
        lost => Err(ApiError::gate(LoadError::LocksOut(lost.join(", ")).to_string())),
    }
}

/// Returns the connections to this node's own services, for a member that is validating a policy change.
pub(super) async fn own_connections(node: Arc<Node>) -> Answer<Vec<OwnConnection>> {
    Ok(connections::own(&node.core))
}

/// Returns this node's interfaces, for a member that is validating a policy change.
pub(super) async fn own_ports(node: Arc<Node>) -> Answer<PortList> {
    let numbers = node.core.workers.numbers().await;
    Ok(node.port_list(&node.core.ports.numbers(&numbers.workers)))
}

/// Returns the number of the active revision, on which the change will be based. Fails if the operator
/// specified a different base revision (`seen`).
fn base(state: &ClusterState, seen: Option<u32>) -> Result<u32, ApiError> {
    unmoved(state.policy.in_force().map_or(0, |r| r.number), seen)
}

fn unmoved(now: u32, seen: Option<u32>) -> Result<u32, ApiError> {
    match seen {
        Some(base) if base != now => Err(ProposalRefusal::RevisionMoved { base, now }.into()),
        _ => Ok(now),
    }
}

pub(super) async fn apply(
    node: Arc<Node>,
    Operator(by): Operator,
    request: ApplyRequest,
) -> Answer<PolicyApplied> {
    if request.dry_run && node.core.membership.cluster().is_none() && !node.is_witness() {
        return try_here(&node, request).await;
    }
    let ApplyRequest { file, text, base: seen, dry_run, confirm_within_ms, yes } = request;
    let cluster = member(&node)?;
    if !dry_run {
        cluster.may_change()?;
    }
    let text: Arc<str> = text.into();
    let (mut warnings, next) = checked(&file, &text)?;
    let lease = lease(confirm_within_ms)?;
    known_to_all(&cluster, next.newest_key.as_ref())?;
    warnings.extend(fits_the_nodes(&node, (&file, &text), &next, yes).await?);
    if dry_run {
        let (state, _) = look(&cluster).await;
        base(&state, seen)?;
        let text = proposed(&cluster, &state, (&file, text), seen.is_some())?;
        warnings.extend(ends_trial(&state, &file, &text).filter(|_| lease.is_none()));
        let now = state.policy.in_force().map(|r| (r.number, r.text.as_deref().unwrap_or_default()));
        let preview = preview(now, &file, &text, warnings);
        return Ok(PolicyApplied { effect: effect(&node, next).await?, ..preview });
    }
    let state = cluster.read(PROPOSE_MAX).await?;
    let base = base(&state, seen)?;
    let text = proposed(&cluster, &state, (&file, text), seen.is_some())?;
    warnings.extend(ends_trial(&state, &file, &text).filter(|_| lease.is_none()));
    let command = Command::ApplyPolicy { base, text: text.clone(), lease };
    let outcome = done(cluster.propose(command, &by, PROPOSE_MAX).await?)?;
    changed(&cluster, (outcome, warnings), &state, text).await
}

/// Performs a dry run on a standalone node: reports what a reload would do if the policy file had this text.
async fn try_here(node: &Arc<Node>, request: ApplyRequest) -> Answer<PolicyApplied> {
    let ApplyRequest { file, text, base: seen, dry_run: _, confirm_within_ms, yes } = request;
    lease(confirm_within_ms)?;
    let (findings, next) = beside(|| check(&file, &text));
    let Some(next) = next else {
        return Err(
            ApiError::usage(format!("{file}: the policy has errors; nothing was changed")).with(findings)
        );
    };
    let now = node.core.policy.current();
    let now = now.as_ref().map(|it| (it.policy.revision(), &**it.policy.source_text()));
    unmoved(now.map_or(0, |(number, _)| number), seen)?;
    keeps_a_way_in(node, &next, yes).await?;
    let preview = preview(now, &file, &text, findings);
    Ok(PolicyApplied { effect: effect(node, next).await?, ..preview })
}

/// Builds the dry-run response, including the diff. `now` is the number and text of the active revision.
fn preview(now: Option<(u32, &str)>, file: &str, text: &str, warnings: Vec<Diagnostic>) -> PolicyApplied {
    let (number, before) = now.unwrap_or_default();
    let (before, after) = (split(before).1, split(text).1);
    let diff = beside(|| diff((&format!("revision {number} (active)"), &hide(before)), (file, &hide(after))));
    PolicyApplied {
        revision: number,
        sha256: hex(&sha256(text)),
        unchanged: now.is_some() && before == after,
        dry_run: true,
        diff: Some(diff),
        warnings,
        ..PolicyApplied::default()
    }
}

pub(super) async fn rollback(
    node: Arc<Node>,
    Operator(by): Operator,
    request: RollbackRequest,
) -> Answer<PolicyApplied> {
    let RollbackRequest { revision, base: seen, confirm_within_ms, yes } = request;
    let cluster = member(&node)?;
    cluster.may_change()?;
    let lease = lease(confirm_within_ms)?;
    let state = cluster.read(PROPOSE_MAX).await?;
    let base = base(&state, seen)?;
    let text = state.policy.get(revision).and_then(|r| r.text.clone());
    let text =
        text.ok_or_else(|| ApiError::not_found(ProposalRefusal::NoSuchRevision(revision).to_string()))?;
    // An old revision may be invalid in this release, so validate it again.
    let (name, opened) = (format!("revision {revision}"), opened(&cluster, &text));
    let (mut warnings, next) = checked(&name, &opened)?;
    known_to_all(&cluster, next.newest_key.as_ref())?;
    warnings.extend(fits_the_nodes(&node, (&name, &opened), &next, yes).await?);
    let command = Command::RollbackPolicy { base, to: revision, lease };
    let outcome = done(cluster.propose(command, &by, PROPOSE_MAX).await?)?;
    changed(&cluster, (outcome, warnings), &state, text).await
}

pub(super) async fn confirm(
    node: Arc<Node>,
    Operator(by): Operator,
    ConfirmRequest { revision }: ConfirmRequest,
) -> Answer<PolicyApplied> {
    if node.core.membership.cluster().is_none() && !node.is_witness() {
        return confirm_here(&node, revision);
    }
    let cluster = member(&node)?;
    let revision = match revision {
        Some(revision) => revision,
        None => {
            let state = cluster.read(PROPOSE_MAX).await?;
            let pending = state.policy.pending().map(|(r, _)| r.number);
            pending.ok_or_else(|| {
                ApiError::conflict(
                    "no revision is awaiting confirmation\n  \
                     help: check `tidegate policy history`; if your revision was not confirmed in time, it \
                     was rolled back, and you must apply it again",
                )
            })?
        }
    };
    let outcome = done(cluster.propose(Command::ConfirmPolicy { revision }, &by, PROPOSE_MAX).await?)?;
    settled(&cluster, outcome, Vec::new()).await
}

/// Confirms the pending revision on a standalone node.
fn confirm_here(node: &Node, revision: Option<u32>) -> Answer<PolicyApplied> {
    let kept = node.trial.end(revision).and_then(|_| node.core.policy.current());
    let kept = kept.ok_or_else(|| {
        ApiError::conflict(match revision.zip(node.trial.note()) {
            Some((named, pending)) => {
                format!("cannot confirm revision {named}: a different revision is pending\n  {pending}")
            }
            None => "nothing to confirm: no revision is awaiting confirmation\n  \
                     help: your change may have been rolled back already. To apply this standalone node's \
                     policy file again, run `tidegate policy reload`"
                .to_owned(),
        })
    })?;
    node.core.delivery.confirm();
    Ok(PolicyApplied {
        revision: kept.policy.revision(),
        sha256: hex(&kept.sha256),
        ..PolicyApplied::default()
    })
}

/// Like `settled`, but also reports the diff between the active policy in `before` and `text`. The diff is
/// computed while the members apply the revision, so that it adds no delay.
async fn changed(
    cluster: &Cluster,
    (outcome, warnings): (Outcome, Vec<Diagnostic>),
    before: &Arc<ClusterState>,
    text: Arc<str>,
) -> Answer<PolicyApplied> {
    let Outcome::Revision { number, unchanged: false } = outcome else {
        return settled(cluster, outcome, warnings).await;
    };
    let state = before.clone();
    let compared = tokio::task::spawn_blocking(move || {
        let now = state.policy.in_force()?;
        let before = now.text.as_deref().unwrap_or_default();
        short_diff((&format!("revision {}", now.number), before), (&format!("revision {number}"), &text))
    });
    let applied = settled(cluster, outcome, warnings).await?;
    let previous_revision = before.policy.in_force().map(|r| r.number);
    Ok(PolicyApplied { previous_revision, diff: compared.await.ok().flatten(), ..applied })
}

/// Waits until the members enforce the committed revision or the wait times out, and builds the response.
async fn settled(
    cluster: &Cluster,
    outcome: Outcome,
    warnings: Vec<Diagnostic>,
) -> Result<PolicyApplied, ApiError> {
    let Outcome::Revision { number, unchanged } = outcome else {
        return Err(ApiError::conflict(format!("unexpected response from the cluster: {outcome:?}")));
    };
    let nodes = enforcement(cluster, number).await;
    // This node's replica of the state may briefly lag behind the leader's response.
    let mut states = cluster.state();
    let here = states.wait_for(|s| s.policy.get(number).is_some());
    drop(tokio::time::timeout(CATCH_UP_MAX, here).await);
    let state = cluster.state().borrow().clone();
    let pending = state.policy.pending().filter(|(r, _)| r.number == number);
    Ok(PolicyApplied {
        revision: number,
        sha256: state.policy.get(number).map_or(String::new(), |r| hex(&r.sha256)),
        unchanged,
        confirm_within_s: pending.map(|(_, lease)| trial_left_s(cluster, &lease)),
        warnings,
        nodes,
        ..PolicyApplied::default()
    })
}

/// Waits up to `ENFORCE_MAX` for the connected members to enforce `revision`, and returns the status of each
/// full member. Disconnected members are not waited for, because they may never return.
async fn enforcement(cluster: &Cluster, revision: u32) -> Vec<NodeEnforcement> {
    let end = Instant::now() + ENFORCE_MAX;
    let mut within = ENFORCE_LOOK;
    loop {
        let members = cluster.wait_enforced(revision, within).await;
        let health = cluster.health();
        let connected =
            |id| id == health.node || health.peers.iter().any(|peer| peer.id == id && peer.connected);
        let late = members.iter().any(|m| m.result.is_err() && connected(m.node));
        if late && Instant::now() < end {
            // The first poll is short because of unreachable members. Later polls can back off.
            within = (within * 2).min(end.saturating_duration_since(Instant::now()));
            continue;
        }
        let shown = members.into_iter().map(|m| NodeEnforcement {
            node_id: m.node.0,
            node: m.name,
            enforced: m.result.is_ok(),
            connected: connected(m.node),
            problem: m.result.err(),
        });
        return shown.collect();
    }
}
