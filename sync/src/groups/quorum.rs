//! Quorum for redundancy groups: decides whether this side of a partition may have active nodes.
//!
//! A side is a set of nodes that can reach each other, directly or through a third node. Its size is compared
//! with the last quorum, the set of nodes that were connected before. The majority continues. In an even
//! split, the side that reaches the witness continues. Without a witness, both halves continue and report a
//! possible split brain. A side that has had quorum for some time becomes the new baseline, so the cluster
//! survives successive node failures.

use super::GroupSight;
use std::collections::BTreeSet;
use tidegate_dataplane::time::Now;

/// Time for which a loss must persist before the quorum baseline shrinks, as (multiple of the detection time,
/// minimum in ms). The delay keeps two simultaneous failures from being treated as successive ones.
const SETTLE: (u64, u64) = (10, 1_000);

/// The quorum decision: whether this node may be active for redundancy groups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Right {
    /// No quorum: this side is a minority, or is exactly half and cannot reach the witness.
    #[default]
    No,
    /// Permitted, but split brain is possible: half of the nodes are unreachable, and there is no witness to
    /// break the tie.
    Doubt,
    /// This side has quorum.
    Yes,
}

/// The baseline against which this node measures its side of a partition.
#[derive(Debug, Default)]
pub(super) struct LastQuorum {
    /// The nodes that were last connected to each other, including this node. Excludes witnesses.
    together: BTreeSet<u16>,
    /// The witness that breaks ties.
    witness: Option<u16>,
    /// The last known membership, used to detect new members.
    members: BTreeSet<u16>,
    witnesses: BTreeSet<u16>,
    /// Time since which a node in `together`, or the witness, has been unreachable while this side had
    /// quorum.
    lost: Option<Now>,
}

impl LastQuorum {
    pub(super) fn judge(&mut self, me: u16, sight: &GroupSight<'_>, now: Now) -> Right {
        self.learn(sight);
        let mine = |node: &u16| *node == me || sight.hears(*node);
        self.together.retain(|node| !sight.resigned.contains(node));
        self.together.extend(sight.members.iter().filter(|node| mine(node)));
        if !sight.members.contains(&me) {
            return Right::No;
        }
        // Choose the reachable witness with the lowest ID, so that all nodes on this side agree.
        let heard = sight.witnesses.iter().copied().find(|w| sight.hears(*w));
        let here = self.together.iter().filter(|node| mine(node)).count();
        let right = match (2 * here).cmp(&self.together.len()) {
            _ if here == self.together.len() => Right::Yes,
            std::cmp::Ordering::Greater => Right::Yes,
            std::cmp::Ordering::Less => Right::No,
            std::cmp::Ordering::Equal => match self.witness {
                None => Right::Doubt,
                Some(witness) if sight.hears(witness) => Right::Yes,
                Some(_) => Right::No,
            },
        };
        let whole = here == self.together.len() && self.witness.is_none_or(|w| sight.hears(w));
        if whole || right != Right::Yes {
            self.lost = None;
            self.witness = self.witness.or(heard);
        } else if now.since(*self.lost.get_or_insert(now)) >= settle_ms(sight) {
            self.together.retain(mine);
            self.witness = heard;
            self.lost = None;
        }
        right
    }

    /// Shrinks the baseline to the reachable members immediately. Used for a forced takeover, where the
    /// operator asserts that the unreachable nodes are not active.
    pub(super) fn force(&mut self, me: u16, sight: &GroupSight<'_>) {
        self.learn(sight);
        self.together.retain(|node| *node == me || sight.hears(*node));
        self.witness = sight.witnesses.iter().copied().find(|w| sight.hears(*w));
    }

    /// Returns the nodes in the baseline that are unreachable.
    pub(super) fn missing(&self, me: u16, sight: &GroupSight<'_>) -> Vec<u16> {
        self.together.iter().copied().filter(|node| *node != me && !sight.hears(*node)).collect()
    }

    /// Applies membership changes. New members join the baseline at once, even if unreachable, because a node
    /// that has just started cannot know which other nodes are connected to each other.
    fn learn(&mut self, sight: &GroupSight<'_>) {
        if self.members != *sight.members {
            self.together.extend(sight.members.difference(&self.members));
            self.together.retain(|node| sight.members.contains(node));
            self.members.clone_from(sight.members);
        }
        if self.witnesses != *sight.witnesses {
            // A new witness does not count until it has been reachable, because its heartbeats may be
            // filtered on the path.
            self.witness = self.witness.filter(|w| sight.witnesses.contains(w));
            self.witnesses.clone_from(sight.witnesses);
        }
    }
}

fn settle_ms(sight: &GroupSight<'_>) -> u64 {
    (SETTLE.0 * sight.detection_ms).max(SETTLE.1)
}
