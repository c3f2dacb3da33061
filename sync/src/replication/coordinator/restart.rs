//! Decides whether a member saves its sessions when it stops, and whether it restores them when it starts
//! (`docs/internals/replication-exchange.md#saved-sessions`).

use super::{CoordinatorStatus, ReplicationCoordinator};
use crate::live_peer::LivePeer;
use crate::replication::heartbeat::Heartbeat;
use std::collections::BTreeMap;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// A peer that has run for longer than this did not start together with this node.
const PEER_UPTIME_MAX_MS: u64 = 120_000;

/// Finds out whether a peer keeps the sessions of a node that has announced its shutdown.
///
/// The cluster view cannot tell, because two nodes that stop together each see the other in sync. A peer therefore
/// counts only if it is still in sync after it has noticed the shutdown.
#[derive(Debug)]
pub struct Departure {
    local_incarnation: NodeIncarnation,
    unanswered_peers: Vec<NodeIncarnation>,
    has_successor: bool,
    deadline: Now,
}

impl Departure {
    pub fn on_heartbeat(&mut self, heartbeat: &Heartbeat) {
        if !self.unanswered_peers.contains(&heartbeat.sender) {
            return;
        }
        if !heartbeat.workers_ok {
            self.unanswered_peers.retain(|peer| *peer != heartbeat.sender);
        } else if heartbeat.in_sync && !heartbeat.lists_peer(self.local_incarnation) {
            self.has_successor = true;
        }
    }

    /// Returns whether this node must save the sessions, or `None` while a peer may still answer.
    pub fn is_last_node(&self, now: Now) -> Option<bool> {
        (self.has_successor || self.unanswered_peers.is_empty() || now >= self.deadline)
            .then_some(!self.has_successor)
    }
}

impl ReplicationCoordinator {
    /// Returns the state that must receive all heartbeats once this node has announced its shutdown.
    pub fn departure(&self, now: Now) -> Departure {
        let in_sync = || self.alive_peers.iter().filter(|peer: &&LivePeer| peer.in_sync);
        Departure {
            local_incarnation: self.local_incarnation,
            unanswered_peers: in_sync().map(|peer| peer.id).collect(),
            // Such a peer cannot answer, and may go on to clear sessions.
            has_successor: in_sync().any(|peer| !peer.is_directly_reachable),
            deadline: Now(now.0 + u64::from(self.failure_detector.timers().detection_ms)),
        }
    }

    /// Keeps a starting node out of sync while it has saved sessions to restore, so that it neither allocates
    /// their NAT ports nor resets their connections.
    pub fn set_restore_pending(&mut self, is_pending: bool) {
        self.is_restore_pending = is_pending;
    }
}

/// What a starting member does with its saved sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreDecision {
    Restore,
    /// The peer `node` has been running without these sessions, or may have ended them.
    Discard {
        node: u16,
    },
}

/// The uptime that each peer reported on its first link, with the time of that report.
#[derive(Default, Debug)]
pub struct PeerUptimes(BTreeMap<u16, (u64, Now)>);

impl PeerUptimes {
    pub fn record(&mut self, node: u16, uptime_ms: u64, now: Now) {
        self.0.entry(node).or_insert((uptime_ms, now));
    }

    /// Decides about sessions that were saved `downtime_ms` before this node's clock started. Returns `None`
    /// while it is too early.
    pub fn restore_decision(&self, status: &CoordinatorStatus, downtime_ms: u64) -> Option<RestoreDecision> {
        let running_peer = status.peers.iter().find(|peer| match self.0.get(&peer.node) {
            Some((uptime_ms, at)) => *uptime_ms > (downtime_ms + at.0).min(PEER_UPTIME_MAX_MS),
            None => peer.in_sync && status.is_member_wait_over,
        });
        if let Some(peer) = running_peer {
            return Some(RestoreDecision::Discard { node: peer.node });
        }
        let are_all_present: bool = !status.peers.is_empty()
            && status.peers.iter().all(|peer| peer.alive && self.0.contains_key(&peer.node));
        // The peers' sessions must arrive first, because they show which NAT ports are in use.
        let has_peer_sessions: bool = status.peers_with_incoming_resync_pending.is_empty();
        ((are_all_present || status.is_member_wait_over) && has_peer_sessions)
            .then_some(RestoreDecision::Restore)
    }
}
