//! Changes of the membership, from the history that all members agree on.

use super::Happening;
use super::Journal;
use super::words::members_name;
use crate::parts::membership::ClusterMembership;
use crate::parts::view::name_of;
use std::sync::Arc;
use tidegate_api::moment::unix_ms;
use tidegate_sync::cluster::{AuditEntry, ClusterState, display_text};
use tidegate_sync_net::cluster::Cluster;

/// What a node learns later than this is no news: it was away. The others noted it.
const LATE_MS: u64 = 60_000;

/// Words with which an entry about members begins, and what the event is called.
const MEMBERSHIP: [(&str, &str); 6] = [
    ("found cluster ", "founded"),
    ("admit ", "joined"),
    ("remove ", "removed"),
    ("let nodes ", "voters"),
    ("new addresses of ", "moved"),
    ("recover as generation ", "recovered"),
];

/// Notes the changes of whatever cluster the node is in. Never ends.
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

/// Until the member has stopped.
async fn note_all(journal: &Journal, cluster: &Cluster) {
    let mut states = cluster.state();
    let mut seen = None;
    loop {
        let state = states.borrow_and_update().clone();
        // What was before this node joined is no news to it. A node that is no member learns nothing.
        let joined_ms = state.members.get(&cluster.id()).map_or(u64::MAX, |member| member.joined_unix_ms);
        let since_ms = joined_ms.max(unix_ms().saturating_sub(LATE_MS));
        let is_new = |entry: &&AuditEntry| seen.is_none_or(|seen| entry.index > seen);
        let new: Vec<_> = state.audit.iter().rev().take_while(is_new).collect();
        for entry in new.into_iter().rev() {
            let Some(what) = change(entry, since_ms) else { continue };
            // A node that has just started reads again what it noted before.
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

/// What an entry changed about the members, if anything, and if it is news: not from before that time.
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
