//! Records membership changes from the cluster's replicated audit log.

use super::EventJournal;
use super::event;
use super::event::membership_dedup_key;
use crate::core::display::member_name;
use crate::core::membership::ClusterMembership;
use std::sync::Arc;
use tidegate_api::EventInfo;
use tidegate_sync::cluster::{AuditEntry, ClusterState, stored_text_for_display};
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::unix_ms;

/// Membership changes older than this are not recorded. This node was absent when they happened, and other
/// nodes recorded them.
const MAX_MEMBERSHIP_CHANGE_AGE_MS: u64 = 60_000;

/// Maps the prefix of an audit entry about members to its event name.
const EVENT_NAMES_BY_AUDIT_PREFIX: [(&str, &str); 6] = [
    ("found cluster ", "founded"),
    ("admit ", "joined"),
    ("remove ", "removed"),
    ("let nodes ", "voters"),
    ("new addresses of ", "moved"),
    ("recover as generation ", "recovered"),
];

/// Records the membership changes of whichever cluster the node belongs to. Never returns.
pub(crate) async fn run_membership_recorder(membership: Arc<ClusterMembership>, journal: Arc<EventJournal>) {
    let mut memberships = membership.subscribe_to_cluster_handle();
    loop {
        let cluster = memberships.borrow_and_update().clone();
        let recording = async {
            if let Some(cluster) = &cluster {
                record_membership_changes(&journal, cluster).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = recording => {}
            changed = memberships.changed() => if changed.is_err() { return },
        }
    }
}

/// Records the changes of one cluster until the member stops.
async fn record_membership_changes(journal: &EventJournal, cluster: &LocalClusterMember) {
    let mut states = cluster.subscribe_state();
    let mut last_index = None;
    loop {
        let state = states.borrow_and_update().clone();
        // Skip changes from before this node joined. A node that is no longer a member skips all changes.
        let joined_ms =
            state.members.get(&cluster.local_node_id()).map_or(u64::MAX, |member| member.joined_unix_ms);
        let since_ms = joined_ms.max(unix_ms().saturating_sub(MAX_MEMBERSHIP_CHANGE_AGE_MS));
        let is_new =
            |entry: &&AuditEntry| last_index.is_none_or(|last_index| entry.raft_log_index > last_index);
        let new_entries: Vec<_> = state.audit.iter().rev().take_while(is_new).collect();
        for entry in new_entries.into_iter().rev() {
            let Some(change_kind) = membership_change_kind(entry, since_ms) else { continue };
            // After a restart, the audit log includes entries that the journal already has.
            if last_index.is_some()
                || !journal.has_event(&membership_dedup_key(change_kind, entry.raft_log_index))
            {
                journal.record(membership_event(&state, entry, change_kind));
            }
        }
        last_index = Some(state.applied_index);
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the event name if the entry is an accepted membership change that is not older than `since_ms`.
fn membership_change_kind(entry: &AuditEntry, since_ms: u64) -> Option<&'static str> {
    if entry.at_unix_ms < since_ms || entry.outcome.starts_with("refused") {
        return None;
    }
    EVENT_NAMES_BY_AUDIT_PREFIX
        .iter()
        .find(|(prefix, _)| entry.description.starts_with(prefix))
        .map(|(_, change_kind)| *change_kind)
}

fn membership_event(state: &ClusterState, entry: &AuditEntry, change_kind: &'static str) -> EventInfo {
    let cause = format!("requested by {} on {}", entry.requested_by, member_name(state, entry.via_node));
    event::membership_changed(
        change_kind,
        stored_text_for_display(&entry.description),
        &cause,
        entry.raft_log_index,
    )
}
