//! Commands and log events that the coordinator emits.

use crate::replication::ResyncReason;
use std::fmt;
use std::sync::Arc;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_dataplane::time::Now;

/// A command from the coordinator. The caller must execute commands in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CoordinatorCommand {
    /// Passes a new cluster view to all shards.
    SetView(Arc<ClusterLivenessView>),
    /// Notifies all shards that a peer incarnation has died, so that they relay its most recent updates to
    /// the other peers.
    PeerDied { incarnation: NodeIncarnation },
    /// Makes all shards send the peer every session that this node owns.
    StartResync {
        node: u16,
        /// Resync number, which increases with each resync.
        number: u64,
    },
    /// Requests a resync from the peer, over the acknowledgement stream.
    RequestResync { node: u16, reason: ResyncReason },
    /// Allows all shards to resume session ageing, which they suspend after a stall.
    ResumeAgeing,
    /// Confirms to all shards that the policy that the workers enforce is current, so that they forward again
    /// after a stall.
    ConfirmPolicy {
        /// When the policy was confirmed.
        confirmed_at: Now,
    },
    /// An event to log.
    LogEvent(CoordinatorEvent),
}

/// An event for the operator's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoordinatorEvent {
    /// A peer has come up.
    PeerUp { incarnation: NodeIncarnation },
    /// A peer has been declared dead.
    PeerDown { incarnation: NodeIncarnation },
    /// This node is now in sync.
    InSync,
    /// This node is no longer in sync, because it was on the minority side of a partition.
    Partitioned,
    /// This process stalled for `duration_ms` milliseconds.
    Stalled { duration_ms: u64 },
}

impl fmt::Display for CoordinatorEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CoordinatorEvent::PeerUp { incarnation } => {
                write!(f, "node {} (boot {}) is up", incarnation.node, incarnation.incarnation)
            }
            CoordinatorEvent::PeerDown { incarnation } => {
                write!(f, "node {} (boot {}) is down", incarnation.node, incarnation.incarnation)
            }
            CoordinatorEvent::InSync => f.write_str("this node is in sync"),
            CoordinatorEvent::Partitioned => f.write_str(
                "this node was on the minority side of a partition and missed session updates. The node \
                 will be in sync again when its peers have sent those updates",
            ),
            CoordinatorEvent::Stalled { duration_ms } => write!(
                f,
                "this daemon stalled for {duration_ms} ms and may have missed session updates. Session ageing is \
                 paused on this node until the node is in sync again"
            ),
        }
    }
}
