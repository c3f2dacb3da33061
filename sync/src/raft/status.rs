//! Status reporting for a Raft member.

use super::member::RaftMember;
use super::store::RaftLogStore;
use crate::cluster::NodeId;
use raft::{ProgressState, StateRole};

/// A member's current role in Raft.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum RaftRole {
    /// Orders the log entries.
    Leader,
    /// A voter that replicates the leader's log.
    Follower,
    /// Is campaigning in an election or a pre-vote.
    Candidate,
    /// Replicates the leader's log but does not vote.
    Learner,
    /// Is not in the Raft configuration: it has no state yet, was removed, or has not yet received the entry
    /// that admits it.
    #[strum(serialize = "outsider")]
    NonMember,
}

/// A peer's replication progress, as tracked by the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerProgress {
    pub id: NodeId,
    /// Highest index at which the peer's log is known to match the leader's.
    pub match_index: u64,
    /// True if the peer has responded since the leader last checked that it has a quorum, which it does once
    /// per election timeout.
    pub recently_active: bool,
    /// True if a snapshot is in flight to the peer.
    pub snapshot_in_flight: bool,
}

/// A member's view of the Raft state at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    pub id: NodeId,
    pub term: u64,
    pub role: RaftRole,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// Index of the last committed entry.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// Index of the newest snapshot in the store.
    pub snapshot_index: u64,
    /// The voters, sorted by ID. Includes both voter sets during joint consensus.
    pub voters: Vec<NodeId>,
    /// The non-voting members, sorted by ID.
    pub learners: Vec<NodeId>,
    /// True while a membership change is in joint consensus.
    pub is_joint_consensus: bool,
    /// Progress of all other members, sorted by ID. Empty unless this member is the leader.
    pub peers: Vec<PeerProgress>,
    /// True for a leader that passed its last quorum check, and for a follower that has received a message
    /// from the leader within the maximum election timeout.
    pub has_quorum: bool,
}

impl<S: RaftLogStore> RaftMember<S> {
    pub fn status(&self) -> RaftStatus {
        let raft = &self.raw_node.raft;
        let conf = raft.prs().conf();
        let ids = |ids: &mut dyn Iterator<Item = u64>| {
            let mut ids: Vec<_> = ids.map(NodeId).collect();
            ids.sort_unstable();
            ids
        };
        let mut peers = Vec::new();
        if raft.state == StateRole::Leader {
            peers.extend(raft.prs().iter().filter(|(id, _)| **id != raft.id).map(|(id, p)| PeerProgress {
                id: NodeId(*id),
                match_index: p.matched,
                recently_active: p.recent_active,
                snapshot_in_flight: p.state == ProgressState::Snapshot,
            }));
            peers.sort_unstable_by_key(|p| p.id);
        }
        RaftStatus {
            id: self.id(),
            term: raft.term,
            role: self.role(),
            leader: self.leader(),
            commit_index: raft.raft_log.committed,
            applied_index: raft.raft_log.applied,
            last_index: raft.raft_log.last_index(),
            snapshot_index: self.last_compaction.snapshot_log_index,
            voters: ids(&mut conf.voters().ids().iter()),
            learners: ids(&mut conf.learners().iter().chain(conf.learners_next()).copied()),
            is_joint_consensus: self.is_joint_consensus(),
            peers,
            has_quorum: self.has_quorum(),
        }
    }

    pub fn role(&self) -> RaftRole {
        let raft = &self.raw_node.raft;
        match raft.state {
            StateRole::Leader => RaftRole::Leader,
            _ if raft.prs().get(raft.id).is_none() => RaftRole::NonMember,
            StateRole::Follower if raft.promotable() => RaftRole::Follower,
            StateRole::Follower => RaftRole::Learner,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
        }
    }

    /// Returns the current leader, if known. The leader may be this member.
    pub fn leader(&self) -> Option<NodeId> {
        Some(self.raw_node.raft.leader_id).filter(|id| *id != raft::INVALID_ID).map(NodeId)
    }

    fn has_quorum(&self) -> bool {
        let raft = &self.raw_node.raft;
        match raft.state {
            // A leader steps down at the first failed quorum check.
            StateRole::Leader => true,
            _ => self.leader().is_some() && raft.election_elapsed < 2 * raft.election_timeout(),
        }
    }
}
