//! Records membership changes from the cluster's replicated audit log.

use super::Happening;
use super::Journal;
use super::words::members_name;
use crate::parts::membership::ClusterMembership;
use crate::parts::view::name_of;
use std::sync::Arc;
use tidegate_api::moment::unix_ms;
use tidegate_sync::cluster::{AuditEntry, ClusterState, display_text};
use tidegate_sync_net::cluster::Cluster;

/// Membership changes older than this are not recorded. This node was absent when they happened, and other
/// nodes recorded them.
const LATE_MS: u64 = 60_000;

/// Maps the prefix of an audit entry about members to its event name.
const MEMBERSHIP: [(&str, &str); 6] = [
    ("found cluster ", "founded"),
    ("admit ", "joined"),
    ("remove ", "removed"),
    ("let nodes ", "voters"),
    ("new addresses of ", "moved"),
    ("recover as generation ", "recovered"),
];

/// Records the membership changes of whichever cluster the node belongs to. Never returns.
pub(crate) async fn follow(membership: Arc<ClusterMembership>, journal: Arc<Journal>) {
    let mut memberships = membership.watch();
    loop {
        let cluster = memberships.borrow_and_update().clone();
        let noting = async {
            if let Some(cluster) = &cluster {
                note_all(&journal, cluster).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = noting => {}
            changed = memberships.changed() => if changed.is_err() { return },
        }
    }
}

/// Records the changes of one cluster until the member stops.
async fn note_all(journal: &Journal, cluster: &Cluster) {
    let mut states = cluster.state();
    let mut seen = None;
    loop {
        let state = states.borrow_and_update().clone();
        // Skip changes from before this node joined. A node that is no longer a member skips all changes.
        let joined_ms = state.members.get(&cluster.id()).map_or(u64::MAX, |member| member.joined_unix_ms);
        let since_ms = joined_ms.max(unix_ms().saturating_sub(LATE_MS));
        let is_new = |entry: &&AuditEntry| seen.is_none_or(|seen| entry.index > seen);
        let new: Vec<_> = state.audit.iter().rev().take_while(is_new).collect();
        for entry in new.into_iter().rev() {
            let Some(what) = change(entry, since_ms) else { continue };
            // After a restart, the audit log includes entries that the journal already has.
            if seen.is_some() || !journal.has_noted(&members_name(what, entry.index)) {
                journal.note(happening(&state, entry, what));
            }
        }
        seen = Some(state.applied);
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the event name if the entry is an accepted membership change that is not older than `since_ms`.
fn change(entry: &AuditEntry, since_ms: u64) -> Option<&'static str> {
    if entry.at_unix_ms < since_ms || entry.outcome.starts_with("refused") {
        return None;
    }
    MEMBERSHIP.iter().find(|(words, _)| entry.what.starts_with(words)).map(|(_, what)| *what)
}

fn happening(state: &ClusterState, entry: &AuditEntry, what: &'static str) -> Happening {
    let cause = format!("requested by {} on {}", entry.by, name_of(state, entry.via));
    Happening::Members { what, text: display_text(&entry.what), cause, index: entry.index }
}
