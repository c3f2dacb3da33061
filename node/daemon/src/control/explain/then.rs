//! Explains a flow under an earlier policy revision. The current zones and routes are used, because no
//! history of them is kept.

use super::AskedFlow;
use super::itself::OwnEnd;
use super::way::Way;
use crate::control::cluster::{look, member};
use crate::control::error::ApiError;
use crate::control::events::since;
use crate::node::Node;
use crate::parts::beside::beside;
use crate::parts::view::name_of;
use std::time::SystemTime;
use tidegate_api::moment::rfc3339_ms;
use tidegate_api::{ExplainStep, Explanation};
use tidegate_config::policy::check_agreed;
use tidegate_dataplane::names::Names;
use tidegate_sync::cluster::{ClusterState, Command, Revision, RevisionState};

/// Traces the flow under the policy that was active at the time `at`.
pub(super) async fn explain(node: &Node, flow: &AskedFlow, at: &str) -> Result<Explanation, ApiError> {
    let at_ms = since(at, SystemTime::now()).ok_or_else(|| {
        ApiError::usage(format!(
            "--at {at}: invalid time\n  \
             help: give a time relative to now, such as 10m (10 minutes ago), or a timestamp such as \
             2026-01-31T03:00:00Z"
        ))
    })?;
    let (state, _) = look(&member(node)?).await;
    let was_in_force = |it: &&Revision| {
        it.at_unix_ms <= at_ms
            && (it.standing != RevisionState::Expired || at_ms < expired_at(&state, it.number))
    };
    let revision = state.policy.all().rev().find(was_in_force).ok_or_else(|| {
        ApiError::not_found(format!(
            "the policy history has no revision that was active at {}",
            rfc3339_ms(at_ms)
        ))
    })?;
    let text = revision.text.as_deref().ok_or_else(|| {
        ApiError::not_found(format!(
            "revision {} was active at {}, but is too old to evaluate: the cluster keeps the text of recent \
             revisions only",
            revision.number,
            rfc3339_ms(at_ms)
        ))
    })?;
    let invalid = || {
        ApiError::conflict(format!(
            "revision {} is not a valid policy in this release of Tidegate",
            revision.number
        ))
    };
    let checked = beside(|| check_agreed(&format!("revision {}", revision.number), text));
    let file = checked.1.ok_or_else(invalid)?;
    // Use a separate name table. The daemon's table is for the sessions and the active policy.
    let mut names = Names::default();
    let policy = beside(|| tidegate_rules::compile(&file, revision.number, &mut names));
    let policy = policy.map_err(|_| invalid())?;
    let routes = node.core.mirror.updates().borrow().snapshot.clone();
    let way = Way {
        routes: &routes,
        names: &node.core.policy.names(),
        policy: &node.core.with_lists(&policy),
        lists: &node.core.lists.in_force(),
        file: &file,
        own_end: &OwnEnd::of(node, &flow.tuple),
        is_full: false,
        is_behind: false,
        of_source: 0,
        is_past: true,
    };
    let (mut found, _) = way.of(&flow.tuple, flow.input);
    let says = who(&state, revision);
    found.steps.insert(0, ExplainStep { about: "policy".to_owned(), says, fails: false });
    (found.node, found.node_id) = (node.name(), node.id());
    Ok(found)
}

/// Returns the Unix time in milliseconds at which an unconfirmed revision was rolled back, or 0 if the audit
/// log no longer has that entry.
fn expired_at(state: &ClusterState, revision: u32) -> u64 {
    let what = state.describe(&Command::ExpirePolicy { revision });
    state.audit.iter().rev().find(|entry| entry.what == what).map_or(0, |entry| entry.at_unix_ms)
}

fn who(state: &ClusterState, revision: &Revision) -> String {
    let mut says = format!(
        "revision {}, applied by {} at {} on {}. The zones and routes below are the current ones",
        revision.number,
        revision.by,
        rfc3339_ms(revision.at_unix_ms),
        name_of(state, revision.via)
    );
    if revision.standing == RevisionState::Expired {
        says.push_str(". This revision was never confirmed and has been rolled back");
    }
    says
}
