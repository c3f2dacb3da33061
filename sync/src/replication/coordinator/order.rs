//! What a coordinator wants done.

use std::fmt;
use std::sync::Arc;
use tidegate_dataplane::session::owner::{Boot, ClusterView};
use tidegate_dataplane::time::Now;

/// Something to do, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CoordinatorOrder {
    /// To all shards: who is there.
    View(Arc<ClusterView>),
    /// To all shards: that boot is dead, what it told lately is told on.
    Died {
        /// Which.
        it: Boot,
    },
    /// To all shards: send that peer everything that this node owns, under this number, which grows from order to
    /// order.
    Resync {
        /// The peer.
        node: u16,
        /// Number of the resync.
        number: u64,
    },
    /// To that peer, by the way back: send everything that you own.
    AskResync {
        /// The peer.
        node: u16,
        /// Why.
        why: AskWhy,
    },
    /// To all shards: ageing may go on.
    Resume,
    /// To all shards: the policy that workers go by is the one in force.
    PolicyInForce {
        /// When that was known.
        at: Now,
    },
    /// For the log.
    Event(CoordinatorEvent),
}

/// Why a node asks a peer to send everything again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AskWhy {
    /// It was paused, and the peer took it for dead meanwhile.
    Paused,
    /// It was cut off, and fewer nodes were on its side.
    CutOff,
}

/// Something that an operator wants to find in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoordinatorEvent {
    /// A node is alive.
    Alive {
        /// Which.
        it: Boot,
    },
    /// A node is alive no more.
    Down {
        /// Which.
        it: Boot,
    },
    /// This node is in sync.
    InSync,
    /// This node is not in sync any more, because it was cut off with fewer nodes than are on the other side.
    CutOff,
    /// This process was stopped for that long.
    Paused {
        /// How long, in ms.
        ms: u64,
    },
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
