//! Commands and log events that the coordinator emits.

use std::fmt;
use std::sync::Arc;
use tidegate_dataplane::session::owner::{Boot, ClusterView};
use tidegate_dataplane::time::Now;

/// A command from the coordinator. The caller must execute commands in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CoordinatorOrder {
    /// Passes a new cluster view to all shards.
    View(Arc<ClusterView>),
    /// Notifies all shards that a peer incarnation has died, so that they relay its most recent updates to
    /// the other peers.
    Died { it: Boot },
    /// Makes all shards send the peer every session that this node owns.
    Resync {
        node: u16,
        /// Resync number, which increases with each resync.
        number: u64,
    },
    /// Requests a resync from the peer, over the acknowledgement stream.
    AskResync { node: u16, why: AskWhy },
    /// Allows all shards to resume session ageing, which they suspend after a stall.
    Resume,
    /// Confirms to all shards that the policy that the workers enforce is current, so that they forward again
    /// after a stall.
    PolicyInForce {
        /// When the policy was confirmed.
        at: Now,
    },
    /// An event to log.
    Event(CoordinatorEvent),
}

/// The reason for requesting a resync from a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AskWhy {
    /// This node stalled, and the peer declared it dead in the meantime.
    Paused,
    /// This node was on the minority side of a partition.
    CutOff,
}

/// An event for the operator's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoordinatorEvent {
    /// A peer has come up.
    Alive { it: Boot },
    /// A peer has been declared dead.
    Down { it: Boot },
    /// This node is now in sync.
    InSync,
    /// This node is no longer in sync, because it was on the minority side of a partition.
    CutOff,
    /// This process stalled for `ms` milliseconds.
    Paused { ms: u64 },
}

impl fmt::Display for CoordinatorEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CoordinatorEvent::Alive { it } => write!(f, "node {} (boot {}) is up", it.node, it.boot),
            CoordinatorEvent::Down { it } => write!(f, "node {} (boot {}) is down", it.node, it.boot),
            CoordinatorEvent::InSync => f.write_str("this node is in sync"),
            CoordinatorEvent::CutOff => f.write_str(
                "this node was on the minority side of a partition and missed session updates. The node \
                 will be in sync again when its peers have sent those updates",
            ),
            CoordinatorEvent::Paused { ms } => write!(
                f,
                "this daemon stalled for {ms} ms and may have missed session updates. Session ageing is \
                 paused on this node until the node is in sync again"
            ),
        }
    }
}
