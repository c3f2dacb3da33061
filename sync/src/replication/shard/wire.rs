//! The interface between a worker's [`super::Shard`] and the node's I/O tasks.

use crate::format::Format;
use crate::replication::ResyncWhy;
use std::sync::Arc;
use tidegate_dataplane::engine::{Peer, Question};
use tidegate_dataplane::names::Names;
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_dataplane::session::copy::{EndNote, GateNote, KeptTimeout, SessionCopy};
use tidegate_dataplane::session::owner::{Boot, ClusterView};
use tidegate_dataplane::time::Now;

/// The worker's end of the rings that connect it to the node's I/O tasks.
pub trait ShardWire {
    /// Returns the next message from the node, or `None` if the queue is empty.
    fn next(&mut self) -> Option<ToShard>;

    /// Queues a frame, including its header, on this worker's stream of the given link.
    ///
    /// If the ring is full, returns the frame as the error. The shard then keeps the frame and sends nothing
    /// after it until a retry succeeds.
    fn send(&mut self, peer: Peer, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>>;

    /// Queues an event for the node. The implementation must have capacity for it. Each run, and each message
    /// from [`ShardWire::next`], causes at most a handful of events.
    fn tell(&mut self, news: ShardNews);
}

/// An item from a peer that the [`crate::replication::BatchReader`] has validated and assigned to this shard.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant)] // Nearly all items are `Item::Copy`, the largest variant.
pub enum Item {
    /// The peer's current state of a session.
    Copy(SessionCopy),
    /// A session deletion.
    End(EndNote),
    /// A data connection that a control session has announced (ALG gate).
    Gate(GateNote),
    /// The idle timeout that the preceding session keeps from an earlier policy.
    KeptTimeout(KeptTimeout),
    /// Begins a resync: the sessions that the peer owns follow, up to the `ResyncEnd` with the same number.
    /// Delivered to every shard.
    ResyncBegin {
        /// Resync number.
        number: u64,
        /// Digest of the view that the peer uses to determine which sessions it owns.
        view: u64,
    },
    /// Ends a resync on this stream: the sending shard has sent all the sessions that it owns. Delivered to
    /// every shard.
    ResyncEnd {
        /// Resync number.
        number: u64,
        /// Digest of the peer's view, or a non-matching value if the view changed during the resync.
        view: u64,
    },
    /// Idle queries, which ask whether this node has seen more recent packets of the sessions. The shard
    /// answers on its own stream.
    Ask {
        /// Number of the query round.
        number: u64,
        /// The queries of the round that belong to this shard.
        questions: Vec<Question>,
    },
    /// The peer has answered idle queries from this shard. Any resulting session updates precede this item.
    Answered {
        /// Number of the query round.
        number: u64,
        /// Number of queries answered.
        count: u32,
    },
}

impl Item {
    /// Adds `ms` of transit delay to the item's ages, and subtracts it from any remaining lifetime.
    pub(super) fn grow_older(&mut self, ms: u32) {
        let older = |age_ms: &mut u32| *age_ms = age_ms.saturating_add(ms);
        match self {
            Item::Copy(copy) => {
                older(&mut copy.age_ms);
                copy.created_age_ms = copy.created_age_ms.saturating_add(u64::from(ms));
            }
            Item::End(end) => older(&mut end.age_ms),
            Item::Gate(gate) => gate.left_ms = gate.left_ms.saturating_sub(ms),
            Item::Ask { questions, .. } => questions.iter_mut().for_each(|q| older(&mut q.age_ms)),
            Item::KeptTimeout(_)
            | Item::ResyncBegin { .. }
            | Item::ResyncEnd { .. }
            | Item::Answered { .. } => {}
        }
    }
}

/// A message from the node to a shard.
pub enum ToShard {
    /// A new name table. It is sent before the policy and the items that use the names.
    Names(Arc<Names>),
    /// A new cluster view.
    View(Arc<ClusterView>),
    /// The cluster format. In format 0, peers do not understand all the items that the engine can send.
    Format(Format),
    /// The port blocks from which this node may allocate NAT ports.
    NatPorts(PortBlocks),
    /// Ageing may resume after a stall, because the node is in sync again or has stopped replicating. Takes
    /// effect once [`ShardWire::next`] has returned all queued messages.
    Resume,
    /// The local policy was current at this time. A worker whose stall had ended by then may forward again.
    PolicyInForce(Now),
    /// A link to a peer is up. It replaces any earlier link to that peer.
    Up {
        peer: Peer,
        /// The peer's node number and incarnation.
        it: Boot,
        /// Link number, unique within this process.
        link: u64,
        /// Number of streams on which the peer sends, one for each of its shards.
        streams: u16,
        /// Uptime of the peer's incarnation.
        uptime_ms: u64,
    },
    /// A link to a peer is down.
    Down { peer: Peer, link: u64 },
    /// Starts a resync to the peer. All shards receive this message with the same number.
    Resync {
        peer: Peer,
        /// Resync number, which increases during the life of this incarnation.
        number: u64,
    },
    /// This shard's part of a batch from the peer. May be empty.
    Items {
        peer: Peer,
        link: u64,
        /// Stream number, which is the index of the sending shard.
        stream: u16,
        /// Batch number.
        number: u64,
        /// Send time on the peer's clock.
        sent_at: Now,
        items: Vec<Item>,
    },
    /// All the peer's shards have applied this shard's batches up to and including `number`.
    Acked {
        peer: Peer,
        link: u64,
        /// Batch number.
        number: u64,
        /// Arrival time of the acknowledgement.
        at: Now,
    },
    /// The peer sent [`crate::replication::Back::NoRoom`] (`full` is true) or `Room` (false). While the
    /// peer's table is full, no change counts as acknowledged by the peer.
    Full { peer: Peer, link: u64, full: bool },
    /// An incarnation of the peer has died. The shard relays its most recent updates to the other peers.
    Died {
        peer: Peer,
        /// The dead incarnation.
        it: Boot,
    },
}

/// An event that a shard reports to the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardNews {
    /// This shard has applied its part of a batch ([`ToShard::Items`]). The batch is acknowledged when all
    /// shards that received a part have reported this.
    Applied {
        peer: Peer,
        link: u64,
        /// Number of the peer's stream.
        stream: u16,
        /// Batch number.
        number: u64,
    },
    /// This shard has applied a complete resync from the peer, and has removed the sessions that no longer
    /// exist there. Reported only if the views matched throughout the resync and all its sessions fitted into
    /// the table.
    ResyncApplied {
        peer: Peer,
        link: u64,
        /// Resync number.
        number: u64,
        /// Digest of the view under which the resync completed.
        view: u64,
    },
    /// The peer has acknowledged all batches of a resync from this shard.
    ResyncSent {
        peer: Peer,
        link: u64,
        /// Resync number.
        number: u64,
    },
    /// A resync is needed. If [`ResyncWhy::asks_peer`] is true, the node must request it from the peer
    /// ([`crate::replication::Back::Wants`]). Otherwise all local shards must send one. The event is repeated
    /// with exponential backoff until the resync happens.
    WantsResync {
        peer: Peer,
        link: u64,
        why: ResyncWhy,
        /// When the resync became necessary.
        since: Now,
    },
    /// A session from the peer did not fit into the table. Not repeated until after [`ShardNews::Room`] or a
    /// restart of the peer.
    NoRoom { peer: Peer, link: u64 },
    /// All sessions of the peer's latest resync fitted into the table. Reported only after
    /// [`ShardNews::NoRoom`].
    Room { peer: Peer, link: u64 },
    /// This worker stalled for `ms` milliseconds. Ageing is suspended until [`ToShard::Resume`], and
    /// forwarding until [`ToShard::PolicyInForce`].
    Paused { ms: u64 },
}
