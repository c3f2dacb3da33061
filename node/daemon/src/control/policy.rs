//! Handlers that show the active policy and its earlier revisions, and reload the policy file.

use super::apply::lease;
use super::cluster::{look, member};
use super::error::{Answer, ApiError};
use super::usage;
use crate::node::Node;
use crate::parts::beside::beside;
use crate::parts::view::{hex, name_of};
use crate::report::effective;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::PolicyQuery;
use tidegate_api::PolicyTextQuery;
use tidegate_api::moment::rfc3339_ms;
use tidegate_api::{
    PolicyHistory, PolicyReload, PolicyShow, PolicyText, ReloadRequest, RevisionShow, RuleShow,
};
use tidegate_config::policy::check_agreed;
use tidegate_config::programs::in_the_way;
use tidegate_policy::hidden::hide;
use tidegate_policy::origin::{Origin, split};
use tidegate_rules::{Action, PolicyFile, Rule};
use tidegate_sync::cluster::{ClusterState, ProposalRefusal, Revision, RevisionSource, RevisionState};

const NOTHING: &str = "there is no active policy; all traffic is dropped";

pub(super) async fn show(node: Arc<Node>, query: PolicyQuery) -> Answer<PolicyShow> {
    let which = match query.revision {
        // A witness enforces no policy, so show the committed revision.
        None if node.is_witness() => Some(agreed(&node).await?),
        // If the requested revision is the active one, show this node's copy, which has more information,
        // such as hit counts.
        Some(number) if node.core.membership.cluster().is_some() && is_in_force(&node, number) => None,
        which => which,
    };
    if let Some(number) = which {
        return show_revision(&node, number, query.effective).await;
    }
    let Some(in_force) = node.core.policy.current() else { return Err(ApiError::degraded(NOTHING)) };
    let ids: Vec<_> = in_force.policy.rules().iter().map(|r| Some(r.id)).chain([None]).collect();
    let (hits, unanswered_workers) = node
        .core
        .workers
        .all(move |engine, _| ids.iter().map(|id| engine.forwarder.rule_hits(*id)).collect::<Vec<u64>>())
        .await;
    let sum = |i: usize| Some(hits.iter().map(|(_, h)| h.get(i).copied().unwrap_or(0)).sum());
    let mut shown = PolicyShow {
        revision: in_force.policy.revision(),
        sha256: hex(&in_force.sha256),
        source: in_force.source.clone(),
        loaded_at: Some(humantime::format_rfc3339_millis(in_force.loaded_at).to_string()),
        default_deny_hits: sum(in_force.policy.rules().len()),
        rules: rules(&in_force.file, sum),
        effective: if query.effective { effective::settings(&in_force.file) } else { Vec::new() },
        unanswered_workers,
        unanswered_nodes: Vec::new(),
    };
    if query.usage {
        usage::add(&node, &in_force, &mut shown).await;
    }
    Ok(shown)
}

/// Returns true if this node enforces revision `number`.
fn is_in_force(node: &Node, number: u32) -> bool {
    node.core.policy.current().is_some_and(|p| p.policy.revision() == number)
}

fn rules(file: &PolicyFile, hits: impl Fn(usize) -> Option<u64>) -> Vec<RuleShow> {
    file.rules.iter().enumerate().map(|(i, rule)| show_rule(file, rule, hits(i))).collect()
}

fn show_rule(file: &PolicyFile, r: &Rule, hits: Option<u64>) -> RuleShow {
    let [source, destination] = file.sides_of(r);
    RuleShow {
        from: file.zone_name(r.from).to_string(),
        to: file.zone_name(r.to).to_string(),
        name: r.name.to_string(),
        source,
        destination,
        application: r.application.iter().map(|it| file.application_name(*it).to_string()).collect(),
        action: action_name(r.action).to_owned(),
        session_ttl: r.session_ttl.map(|t| t.to_string()),
        log: r.log,
        tcp_rst: r.tcp_rst,
        sync: r.sync,
        setup_ack: r.setup_ack.map(|ack| ack.name().to_owned()),
        critical: r.critical,
        translated: r.translated,
        enabled: r.enabled,
        hits,
        cluster: None,
    }
}

fn action_name(action: Action) -> &'static str {
    match action {
        Action::Permit => "permit",
        Action::Deny => "deny",
        Action::Reject => "reject",
    }
}

/// Returns the number of the cluster's active revision.
async fn agreed(node: &Node) -> Result<u32, ApiError> {
    let (state, _) = look(&member(node)?).await;
    state
        .policy
        .in_force()
        .map(|r| r.number)
        .ok_or_else(|| ApiError::degraded("the cluster has no policy yet"))
}

/// Returns the cluster state and the text of revision `number`.
async fn revision(node: &Node, number: u32) -> Result<(Arc<ClusterState>, Arc<str>), ApiError> {
    let (state, _) = look(&member(node)?).await;
    let text = state.policy.get(number).and_then(|r| r.text.clone());
    let text =
        text.ok_or_else(|| ApiError::not_found(ProposalRefusal::NoSuchRevision(number).to_string()))?;
    Ok((state, text))
}

async fn show_revision(node: &Node, number: u32, effective: bool) -> Result<PolicyShow, ApiError> {
    let (state, text) = revision(node, number).await?;
    let (findings, file) = beside(|| check_agreed(&format!("revision {number}"), &text));
    let file = file.ok_or_else(|| {
        ApiError::usage(format!("revision {number} is not a valid policy in this release of Tidegate"))
            .with(findings)
    })?;
    let sha256 = state.policy.get(number).map_or(String::new(), |r| hex(&r.sha256));
    Ok(PolicyShow {
        revision: number,
        sha256,
        source: format!("cluster {}", state.name),
        loaded_at: None,
        default_deny_hits: None,
        rules: rules(&file, |_| None),
        effective: if effective { effective::settings(&file) } else { Vec::new() },
        unanswered_workers: Vec::new(),
        unanswered_nodes: Vec::new(),
    })
}

pub(super) async fn text(node: Arc<Node>, query: PolicyTextQuery) -> Answer<PolicyText> {
    let which = match query.revision {
        None if node.is_witness() => Some(agreed(&node).await?),
        which => which,
    };
    if let Some(number) = which {
        let (state, text) = revision(&node, number).await?;
        return Ok(shown(number, format!("cluster {}", state.name), &text, Some(&state.name)));
    }
    let Some(in_force) = node.core.policy.current() else { return Err(ApiError::degraded(NOTHING)) };
    let cluster = node.core.membership.cluster();
    let cluster = cluster.as_ref().map(|cluster| cluster.cluster().1);
    let (number, text) = (in_force.policy.revision(), in_force.policy.source_text());
    Ok(shown(number, in_force.source.clone(), text, cluster))
}

/// Builds the exported policy, with secrets redacted. The origin line, which names the cluster and revision,
/// goes into a separate field. A standalone node has no origin line, because its revision numbers restart
/// with the daemon.
fn shown(revision: u32, source: String, text: &str, cluster: Option<&str>) -> PolicyText {
    let origin = cluster.map(|cluster| Origin { revision, cluster }.to_string());
    PolicyText { revision, source, text: beside(|| hide(split(text).1).into_owned()), origin }
}

pub(super) async fn reload(
    node: Arc<Node>,
    ReloadRequest { yes, confirm_within_ms }: ReloadRequest,
) -> Answer<PolicyReload> {
    lease(confirm_within_ms)?;
    let within = confirm_within_ms.map(Duration::from_millis);
    let (in_force, unanswered_workers) = node.reload(yes, within).await?;
    if let Some(within) = within {
        let (node, revision) = (Arc::downgrade(&node), in_force.policy.revision());
        tokio::spawn(async move {
            tokio::time::sleep(within).await;
            if let Some(node) = node.upgrade() {
                node.fall_back(revision).await;
            }
        });
    }
    Ok(PolicyReload {
        revision: in_force.policy.revision(),
        source: in_force.source.clone(),
        warnings: in_force
            .warnings
            .iter()
            .cloned()
            .chain(in_the_way(&in_force.source, &in_force.file))
            .collect(),
        confirm_within_s: within.map(|within| within.as_secs_f64()),
        unanswered_workers,
    })
}

pub(super) async fn history(node: Arc<Node>) -> Answer<PolicyHistory> {
    let (state, current) = look(&member(&node)?).await;
    let in_force = state.policy.in_force().map(|r| r.number);
    let revisions = state.policy.all().map(|r| show_revision_of(&state, r, in_force)).collect();
    Ok(PolicyHistory { current, revisions })
}

fn show_revision_of(state: &ClusterState, r: &Revision, in_force: Option<u32>) -> RevisionShow {
    let (source, rollback_to) = match r.source {
        RevisionSource::Founding => ("init", None),
        RevisionSource::Apply => ("apply", None),
        RevisionSource::Rollback(to) => ("rollback", Some(to)),
    };
    RevisionShow {
        revision: r.number,
        in_force: in_force == Some(r.number),
        standing: match r.standing {
            RevisionState::Confirmed => "confirmed",
            RevisionState::Pending(_) => "pending",
            RevisionState::Expired => "expired",
            RevisionState::Replaced => "replaced",
        }
        .to_owned(),
        source: source.to_owned(),
        rollback_to,
        at: rfc3339_ms(r.at_unix_ms),
        by: r.by.clone(),
        via: name_of(state, r.via),
        sha256: hex(&r.sha256),
        bytes: r.bytes,
        text_kept: r.text.is_some(),
    }
}
