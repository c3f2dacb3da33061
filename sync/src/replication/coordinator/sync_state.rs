//! This node's sync state and its transitions.

use super::{AskWhy, Coordinator, CoordinatorEvent, CoordinatorOrder};
use crate::life::NodeLife;
use crate::replication::heartbeat::Heartbeat;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

/// Whether this node has the sessions of its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncState {
    /// This node has all sessions that its peers own.
    InSync,
    /// This node is missing sessions, or may be.
    Waiting {
        /// Start of the wait to become in sync, from which timeouts are measured.
        since: Now,
        why: Waiting,
    },
}

/// The reason why a node is not in sync.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Waiting {
    /// The node has just started.
    Start,
    /// The process or a worker stalled.
    Paused,
    /// The node was on the minority side of a partition.
    CutOff,
}

impl Waiting {
    /// Returns the name used in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Waiting::Start => "start",
            Waiting::Paused => "paused",
            Waiting::CutOff => "cut_off",
        }
    }
}

impl Coordinator {
    /// Returns how long to wait for unreachable members: ten detection times, but at least 3 s.
    pub fn patience_ms(&self) -> u64 {
        (10 * u64::from(self.detector.pace().detection_ms)).max(3_000)
    }

    /// Takes this node out of sync after a stall of the process or a worker. Peers may have declared the node
    /// dead, and their messages may still be queued.
    pub(super) fn paused(&mut self, gap_ms: u64, now: Now) {
        self.pauses += 1;
        self.woke = Some(now);
        self.detector.forgive(now);
        self.standing = match self.standing {
            // The node is already out of sync. Keep its timeout running, without counting the time of the
            // stall.
            SyncState::Waiting { since, why } => SyncState::Waiting { since: Now(since.0 + gap_ms), why },
            SyncState::InSync => SyncState::Waiting { since: now, why: Waiting::Paused },
        };
    }

    /// Invalidates a peer's completed resync if the peer has restarted, or if its heartbeat does not list
    /// this node during recovery from a stall. In the second case the peer has declared this node dead and
    /// advertised that, so the updates that it has sent since are incomplete. `known` is the peer's
    /// previously known incarnation.
    pub(super) fn note_heartbeat(&mut self, it: &Heartbeat, known: Option<Boot>) {
        let paused = matches!(self.standing, SyncState::Waiting { why: Waiting::Paused, .. });
        if let Some(member) = self.members.get_mut(&it.from.node) {
            if known.is_some_and(|boot| boot != it.from) {
                member.caught_up = member.caught_up.filter(|boot| *boot == it.from.boot);
            }
            if paused && !it.hears(self.me) {
                member.caught_up = None;
            }
        }
    }

    /// Detects the end of a partition, when in-sync peers that are not in `before` become alive. If they
    /// outnumber the in-sync nodes on this side, this node goes out of sync, unless its links to them stayed
    /// up throughout.
    pub(super) fn note_returned(&mut self, before: &[NodeLife], now: Now) {
        if self.standing != SyncState::InSync {
            return;
        }
        let is_mine = |it: Boot| before.iter().any(|l| l.it == it);
        let theirs = self.alive.iter().filter(|l| l.in_sync && !is_mine(l.it));
        let cut = theirs.clone().any(|l| self.has_missed(l.it));
        let mine = 1 + before.iter().filter(|l| l.in_sync).count();
        if cut && theirs.count() > mine {
            self.cut_off(now);
        }
    }

    /// Returns true if updates from this incarnation may have been lost, because it has not completed a
    /// resync over the current link.
    fn has_missed(&self, it: Boot) -> bool {
        self.members
            .get(&it.node)
            .is_none_or(|m| m.caught_up != Some(it.boot) || m.link.is_none_or(|(_, link)| link != m.by_link))
    }

    fn cut_off(&mut self, now: Now) {
        self.standing = SyncState::Waiting { since: now, why: Waiting::CutOff };
        for member in self.members.values_mut() {
            member.caught_up = None;
        }
        self.order(CoordinatorOrder::Event(CoordinatorEvent::CutOff));
    }

    /// Moves this node to the in-sync state if the conditions in the coordinator's module documentation are
    /// met. Otherwise, after a stall or partition, requests the missing resyncs.
    pub(super) fn stand(&mut self, now: Now) {
        let SyncState::Waiting { since, why } = self.standing else { return };
        if !self.is_member {
            return;
        }
        let missing = self.missing();
        let in_sync = self.alive.iter().any(|l| l.in_sync);
        let waited = now.since(since);
        let ready = match (why, in_sync) {
            // Allow one detection time for heartbeats to reveal that a peer declared this node dead.
            (Waiting::Paused, true) => missing.is_empty() && waited >= self.detection_ms(),
            (_, true) => missing.is_empty(),
            // Every live peer has been detected after three detection times.
            (Waiting::Paused, false) => self.members.is_empty() || waited >= 3 * self.detection_ms(),
            (_, false) => self.members.is_empty() || waited >= self.patience_ms(),
        };
        if ready {
            self.standing = SyncState::InSync;
            self.order(CoordinatorOrder::Event(CoordinatorEvent::InSync));
            self.order(CoordinatorOrder::Resume);
        } else if let Some(why) = ask_why(why) {
            self.ask(&missing, why, now);
        }
    }

    /// Returns the live in-sync peers that have not yet completed a resync to this node.
    pub(super) fn missing(&self) -> Vec<u16> {
        let is_missing = |life: &&NodeLife| {
            life.in_sync && self.members.get(&life.it.node).is_none_or(|m| m.caught_up != Some(life.it.boot))
        };
        self.alive.iter().filter(is_missing).map(|life| life.it.node).collect()
    }

    fn detection_ms(&self) -> u64 {
        u64::from(self.detector.pace().detection_ms)
    }

    fn ask(&mut self, nodes: &[u16], why: AskWhy, now: Now) {
        // Retry slowly, because the resync of a large table takes a while.
        let pause = self.patience_ms();
        for node in nodes {
            let Some(member) = self.members.get_mut(node) else { continue };
            let due = member.asked.is_none_or(|at| now.since(at) >= pause) && member.applying.is_none();
            if due && member.link.is_some() {
                member.asked = Some(now);
                self.order(CoordinatorOrder::AskResync { node: *node, why });
            }
        }
    }
}

/// Returns the reason to put in a resync request. No request is needed after startup, because peers send a
/// resync to every new incarnation.
fn ask_why(why: Waiting) -> Option<AskWhy> {
    match why {
        Waiting::Start => None,
        Waiting::Paused => Some(AskWhy::Paused),
        Waiting::CutOff => Some(AskWhy::CutOff),
    }
}
