//! Decides whether a member saves its sessions when it stops, and whether it restores them when it starts
//! (`docs/internals/replication-exchange.md#saved-sessions`).

use super::sync_state::MEMBER_WAIT_MIN_MS;
use super::{CoordinatorStatus, ReplicationCoordinator, UptimeReport};
use crate::live_peer::LivePeer;
use crate::replication::heartbeat::Heartbeat;
use serde::{Deserialize, Serialize};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// A peer that has run for longer than this did not start together with this node.
const PEER_UPTIME_MAX_MS: u64 = 120_000;

/// What a node knew about a peer when it saved its sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerAtSave {
    pub node: u16,
    pub incarnation: u32,
    /// False while this incarnation was in its first sync, or was owed restored sessions.
    pub had_all_sessions: bool,
}

/// What a stopping node must leave for its next start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DepartureOutcome {
    /// True if no peer that stays has all sessions.
    pub must_save: bool,
    /// True if a peer may save, or has saved, sessions that this node will lack.
    pub awaits_saved_sessions: bool,
    pub peers: Vec<PeerAtSave>,
}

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
    awaits_saved_sessions: bool,
    peers: Vec<PeerAtSave>,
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

    /// Returns `None` while a peer may still answer.
    pub fn outcome(&self, now: Now) -> Option<DepartureOutcome> {
        (self.has_successor || self.unanswered_peers.is_empty() || now >= self.deadline).then(|| {
            DepartureOutcome {
                must_save: !self.has_successor,
                awaits_saved_sessions: self.has_successor || self.awaits_saved_sessions,
                peers: self.peers.clone(),
            }
        })
    }
}

impl ReplicationCoordinator {
    /// Returns the state that must receive all heartbeats once this node has announced its shutdown.
    pub fn departure(&self, now: Now) -> Departure {
        let lacks_sessions =
            |node: u16| self.member_state_by_peer.get(&node).is_some_and(|it| it.is_owed_restored_sessions);
        let in_sync = || {
            self.alive_peers.iter().filter(|peer: &&LivePeer| peer.in_sync && !lacks_sessions(peer.id.node))
        };
        let peers = self.member_state_by_peer.iter().filter_map(|(node, member)| {
            let incarnation = member.uptime_report?.incarnation;
            let had_all_sessions =
                member.last_synced_incarnation == Some(incarnation) && !member.is_owed_restored_sessions;
            Some(PeerAtSave { node: *node, incarnation, had_all_sessions })
        });
        Departure {
            peers: peers.collect(),
            awaits_saved_sessions: self.awaits_saved_sessions,
            local_incarnation: self.local_incarnation,
            unanswered_peers: in_sync().map(|peer| peer.id).collect(),
            // Such a peer cannot answer, and may go on to clear sessions.
            has_successor: in_sync().any(|peer| !peer.is_directly_reachable),
            deadline: Now(now.0 + u64::from(self.failure_detector.timers().detection_ms)),
        }
    }

    /// Call this at the start if the last stop ended with [`DepartureOutcome::awaits_saved_sessions`]. The node then
    /// resets no connection that a peer may still restore.
    pub fn await_saved_sessions(&mut self) {
        self.awaits_saved_sessions = true;
    }

    /// Records the uptime in the greeting of a link that has come up.
    pub fn on_peer_uptime(&mut self, peer: NodeIncarnation, uptime_ms: u64, now: Now) {
        if let Some(member) = self.member_state_mut(peer.node) {
            member.uptime_report.take_if(|it| it.incarnation != peer.incarnation);
            member.uptime_report.get_or_insert(UptimeReport {
                incarnation: peer.incarnation,
                uptime_ms,
                received_at: now,
            });
        }
    }

    /// Notes which peers are past their first sync, and ends the wait for their saved sessions.
    pub(super) fn track_peer_restores(&mut self, now: Now) {
        let mut longest_uptime_ms = now.0;
        for peer in self.alive_peers.iter().filter(|peer| peer.in_sync) {
            let has_its_sessions = self.is_in_sync()
                && !self.is_yet_to_resync(peer)
                && !self.is_owed_restored_sessions_by(peer.id.node);
            let Some(member) = self.member_state_by_peer.get_mut(&peer.id.node) else { continue };
            member.last_synced_incarnation = Some(peer.id.incarnation);
            member.has_nothing_to_restore |= has_its_sessions;
            let report = member.uptime_report.filter(|_| has_its_sessions);
            longest_uptime_ms = longest_uptime_ms.max(report.map_or(0, |it| it.uptime_ms));
        }
        // A node that has run for longer outdates every file.
        self.awaits_saved_sessions &= longest_uptime_ms <= PEER_UPTIME_MAX_MS
            && !(self.is_cluster_member
                && self.member_state_by_peer.values().all(|it| it.has_nothing_to_restore));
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

impl UptimeReport {
    fn outdates_file(&self, node: u16, downtime_ms: u64, peers_at_save: Option<&[PeerAtSave]>) -> bool {
        let is_this_run = |it: &&PeerAtSave| (it.node, it.incarnation) == (node, self.incarnation);
        let allowed_before_save_ms = peers_at_save.map_or(0, |peers| match peers.iter().find(is_this_run) {
            Some(peer) if peer.had_all_sessions => 0,
            Some(_) => PEER_UPTIME_MAX_MS,
            None => MEMBER_WAIT_MIN_MS,
        });
        self.uptime_ms > (allowed_before_save_ms + downtime_ms + self.received_at.0).min(PEER_UPTIME_MAX_MS)
    }
}

impl CoordinatorStatus {
    /// Decides about sessions that were saved `downtime_ms` before this node's clock started. Returns `None`
    /// while it is too early. Release 0.8.0 did not record `peers_at_save`.
    pub fn restore_decision(
        &self,
        downtime_ms: u64,
        peers_at_save: Option<&[PeerAtSave]>,
    ) -> Option<RestoreDecision> {
        let running_peer = self.peers.iter().find(|peer| match peer.uptime_report {
            Some(report) => report.outdates_file(peer.node, downtime_ms, peers_at_save),
            None => peer.in_sync && self.is_member_wait_over,
        });
        if let Some(peer) = running_peer {
            return Some(RestoreDecision::Discard { node: peer.node });
        }
        let are_all_present: bool = !self.peers.is_empty()
            && self.peers.iter().all(|peer| peer.alive && peer.uptime_report.is_some());
        // The peers' sessions must arrive first, because they show which NAT ports are in use.
        let has_peer_sessions: bool = self.peers_with_incoming_resync_pending.is_empty();
        ((are_all_present || self.is_member_wait_over) && has_peer_sessions)
            .then_some(RestoreDecision::Restore)
    }
}
