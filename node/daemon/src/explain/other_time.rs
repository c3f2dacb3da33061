//! Explains a flow at an earlier or later time. The current zones and routes are used, because no
//! history of them is kept.

use super::FlowToExplain;
use super::local_delivery::LocalDeliveryState;
use super::prediction::{ask_for_surroundings, predict_under_policy};
use super::trace::FlowTracer;
use crate::commands::cluster::{read_state_with_freshness_flag, require_cluster};
use crate::commands::error::ApiError;
use crate::commands::events::parse_time_ms;
use crate::core::display::member_name;
use crate::node::Node;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_api::{ExplainStep, Explanation};
use tidegate_config::policy::check_committed_policy;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{FlowOutcome, FlowStep};
use tidegate_dataplane::names::NameRegistry;
use tidegate_rules::{Action, Policy, PolicyFile, ScheduleTime};
use tidegate_sync::cluster::{ClusterState, Command, Revision, RevisionState};
use tidegate_sync_net::blocking::run_blocking;

/// Returns the Unix time in milliseconds that `--at` names.
pub(super) fn parse_at_ms(at: &str, now: SystemTime) -> Result<u64, ApiError> {
    parse_time_ms(at, now).ok_or_else(|| {
        ApiError::usage(format!(
            "--at {at}: invalid time\n  \
             help: give a time relative to now, such as 10m (10 minutes ago), or a timestamp such as \
             2026-01-31T03:00:00Z"
        ))
    })
}

/// Traces the flow under the policy that was active at the time `at`, or under the current one if that is in the future.
pub(super) async fn explain_at_time(
    node: &Node,
    flow: &FlowToExplain,
    at: &str,
) -> Result<Explanation, ApiError> {
    let now: SystemTime = SystemTime::now();
    let at_ms: u64 = parse_at_ms(at, now)?;
    if let Some(active) =
        node.core.policy.active_policy().filter(|_| UNIX_EPOCH + Duration::from_millis(at_ms) > now)
    {
        let description = format!(
            "the current revision {}, at {}. The zones and routes below are the current ones",
            active.policy.revision(),
            rfc3339_from_unix_ms(at_ms)
        );
        let names = node.core.policy.name_registry();
        return trace_at_time(node, flow, at_ms, (&active.policy_file, &active.policy, &names), description)
            .await;
    }
    let (state, _) = read_state_with_freshness_flag(&require_cluster(node)?).await;
    let was_active = |it: &&Revision| {
        it.at_unix_ms <= at_ms
            && (it.state != RevisionState::Expired || at_ms < rolled_back_at_unix_ms(&state, it.number))
    };
    let revision = state.policy.iter().rev().find(was_active).ok_or_else(|| {
        ApiError::not_found(format!(
            "the policy history has no revision that was active at {}",
            rfc3339_from_unix_ms(at_ms)
        ))
    })?;
    let text = revision.text.as_deref().ok_or_else(|| {
        ApiError::not_found(format!(
            "revision {} was active at {}, but is too old to evaluate: the cluster keeps the text of recent \
             revisions only",
            revision.number,
            rfc3339_from_unix_ms(at_ms)
        ))
    })?;
    let invalid_policy_error = || {
        ApiError::conflict(format!(
            "revision {} is not a valid policy in this release of Tidegate",
            revision.number
        ))
    };
    let checked = run_blocking(|| check_committed_policy(&format!("revision {}", revision.number), text));
    let file = checked.1.ok_or_else(invalid_policy_error)?;
    // Use a copy of the name table, so that the zones have the IDs that the routes use.
    let mut names = NameRegistry::clone(&node.core.policy.name_registry());
    let policy = run_blocking(|| tidegate_rules::compile(&file, revision.number, &mut names));
    let policy = policy.map_err(|_| invalid_policy_error())?;
    trace_at_time(node, flow, at_ms, (&file, &policy, &names), describe_revision(&state, revision)).await
}

async fn trace_at_time(
    node: &Node,
    flow: &FlowToExplain,
    at_ms: u64,
    (file, policy, names): (&PolicyFile, &Policy, &NameRegistry),
    description: String,
) -> Result<Explanation, ApiError> {
    let surroundings = ask_for_surroundings(&node.core.workers).await?;
    let time: ScheduleTime = Some((at_ms / 1_000) as i64);
    let policy: Arc<Policy> = Arc::new(node.core.policy_with_current_address_lists(policy, time));
    let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    let tracer = FlowTracer {
        routes: &routes,
        names,
        policy: &policy,
        time,
        address_lists: &node.core.address_lists.active_lists(),
        policy_file: file,
        local_delivery_state: &LocalDeliveryState::new(node, file, &flow.tuple),
    };
    let (mut trace, query) = tracer.trace_to_engine(flow);
    if let Some(query) = query {
        let lists = node.core.address_lists.subscribe_addresses().borrow().clone();
        let mut prediction = predict_under_policy(&policy, lists, &routes, surroundings, &query)?;
        // The steps after the rule concern the present: the uplink, the neighbour, the limits and source NAT.
        let is_permit = |step: &FlowStep| matches!(step, FlowStep::Rule(it) if it.action == Action::Permit);
        let is_refused: bool = matches!(
            prediction.outcome,
            FlowOutcome::Dropped(DropReason::ReversePath | DropReason::PeerService)
        );
        if let Some(index) = prediction.steps.iter().position(is_permit).filter(|_| !is_refused) {
            prediction.steps.truncate(index + 1);
            prediction.outcome = FlowOutcome::Forwarded;
        }
        tracer.describe_prediction(flow, &query, &prediction, &mut trace);
    }
    let mut explanation: Explanation = trace.explanation;
    explanation.steps.insert(0, ExplainStep { kind: "policy".to_owned(), description, fails: false });
    Ok(explanation)
}

/// Returns the Unix time in milliseconds at which an unconfirmed revision was rolled back, or 0 if the audit
/// log no longer has that entry.
fn rolled_back_at_unix_ms(state: &ClusterState, revision: u32) -> u64 {
    let audit_text = state.describe_for_audit(&Command::ExpirePolicy { revision });
    state.audit.iter().rev().find(|entry| entry.description == audit_text).map_or(0, |entry| entry.at_unix_ms)
}

fn describe_revision(state: &ClusterState, revision: &Revision) -> String {
    let mut description = format!(
        "revision {}, applied by {} at {} on {}. The zones and routes below are the current ones",
        revision.number,
        revision.requested_by,
        rfc3339_from_unix_ms(revision.at_unix_ms),
        member_name(state, revision.via_node)
    );
    if revision.state == RevisionState::Expired {
        description.push_str(". This revision was never confirmed and has been rolled back");
    }
    description
}
