//! What a member knows about the committed changes that it has lost. `lost_changes` finds them.

use crate::cluster::{NodeId, RequestId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A committed entry that a voter has lost. Until it is repaired, the voter supports only candidates that have it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostEntry {
    pub index: u64,
    pub term: u64,
    /// The leaders of later terms know nothing of the acknowledgements that the voter has forgotten.
    pub shown_in_term: u64,
}

/// What a member must remember about its loss after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SavedLoss {
    AwaitsRepair(LostEntry),
    Stopped,
}

/// How a peer's changes compare with those of a stopped member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerHistory {
    /// The stopped member has all of them.
    Contained,
    /// The peer has others, or cannot show that it has none.
    Ahead,
    /// Each has changes that the other lacks.
    Diverged,
}

/// What a member knows about changes that it has lost.
#[derive(Default, Debug)]
pub struct LossState {
    pub(super) saved: Option<SavedLoss>,
    /// What the member has heard from each firewall node since it found the loss.
    pub(super) peers: BTreeMap<NodeId, PeerHistory>,
    pub(super) last_request_by_peer: BTreeMap<NodeId, RequestId>,
}

impl LossState {
    pub(super) fn restore(saved: Option<SavedLoss>) -> LossState {
        LossState { saved, ..LossState::default() }
    }

    pub fn saved(&self) -> Option<SavedLoss> {
        self.saved
    }

    /// Returns `None` unless the member takes no part in Raft, because no leader can repair it.
    pub fn peers_if_stopped(&self) -> Option<&BTreeMap<NodeId, PeerHistory>> {
        (self.saved == Some(SavedLoss::Stopped)).then_some(&self.peers)
    }
}
