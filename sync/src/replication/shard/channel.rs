//! The interface between a worker's [`super::ShardReplicator`] and the node's I/O tasks.

use crate::format::Format;
use crate::replication::ResyncReason;
use crate::replication::comparison_message::ComparisonMessage;
use std::sync::Arc;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{IdleQuery, PeerIndex};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::nat::port_blocks::PortBlocks;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::replica::{
    DeletionRecord, PinholeRecord, RetainedIdleTimeout, SessionRecord, SessionSupplement,
};
use tidegate_dataplane::time::Now;

/// The worker's end of the rings that connect it to the node's I/O tasks.
pub trait ShardChannel {
    /// Returns the next message from the node, or `None` if the queue is empty.
    fn next_message(&mut self) -> Option<ShardMessage>;

    /// Queues a frame, including its header, on this worker's stream of the given link.
    ///
    /// If the ring is full, returns the frame as the error. The shard then keeps the frame and sends nothing
    /// after it until a retry succeeds.
    fn send_frame(&mut self, peer: PeerIndex, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>>;

    /// Queues an event for the node. The implementation must have capacity for it. Each run, and each message
    /// from [`ShardChannel::next_message`], causes at most a handful of events.
    fn emit_event(&mut self, event: ShardEvent);
}

/// An item from a peer that the [`crate::replication::BatchReader`] has validated and assigned to this shard.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant)] // Nearly all items are `ReceivedBatchItem::Session`, the largest variant.
pub enum ReceivedBatchItem {
    /// The peer's current state of a session.
    Session(SessionRecord),
    /// A session deletion.
    Deletion(DeletionRecord),
    /// A data connection that a control session has announced (ALG pinhole).
    Pinhole(PinholeRecord),
    /// The idle timeout that the preceding session keeps from an earlier policy.
    RetainedTimeout(RetainedIdleTimeout),
    /// A supplement to the preceding record.
    Supplement { id: SessionId, tuple: Tuple, supplement: SessionSupplement },
    /// A message of the background comparison.
    Comparison(ComparisonMessage),
    /// Begins a resync: the sessions that the peer owns follow, up to the `ResyncEnd` with the same number.
    /// Delivered to every shard.
    ResyncBegin {
        /// Resync number.
        number: u64,
        /// Digest of the view that the peer uses to determine which sessions it owns.
        view_digest: u64,
    },
    /// Ends a resync on this stream: the sending shard has sent all the sessions that it owns. Delivered to
    /// every shard.
    ResyncEnd {
        /// Resync number.
        number: u64,
        /// Digest of the peer's view, or a non-matching value if the view changed during the resync.
        view_digest: u64,
    },
    /// Idle queries, which ask whether this node has seen more recent packets of the sessions. The shard
    /// answers on its own stream.
    IdleQueries {
        /// Number of the query round.
        number: u64,
        /// The queries of the round that belong to this shard.
        queries: Vec<IdleQuery>,
    },
    /// The peer has answered idle queries from this shard. Any resulting session updates precede this item.
    QueriesAnswered {
        /// Number of the query round.
        number: u64,
        /// Number of queries answered.
        count: u32,
    },
}

impl ReceivedBatchItem {
    /// Adds `delay_ms` of transit delay to the item's ages, and subtracts it from any remaining lifetime.
    pub(super) fn add_transit_delay(&mut self, delay_ms: u32) {
        let add_delay = |age_ms: &mut u32| *age_ms = age_ms.saturating_add(delay_ms);
        match self {
            ReceivedBatchItem::Session(replica) => {
                add_delay(&mut replica.idle_ms);
                replica.age_ms = replica.age_ms.saturating_add(u64::from(delay_ms));
            }
            ReceivedBatchItem::Deletion(deletion) => add_delay(&mut deletion.idle_ms),
            ReceivedBatchItem::Pinhole(pinhole) => {
                pinhole.remaining_lifetime_ms = pinhole.remaining_lifetime_ms.saturating_sub(delay_ms)
            }
            ReceivedBatchItem::IdleQueries { queries, .. } => {
                queries.iter_mut().for_each(|q| add_delay(&mut q.idle_ms))
            }
            ReceivedBatchItem::RetainedTimeout(_)
            | ReceivedBatchItem::Supplement { .. }
            | ReceivedBatchItem::Comparison(_)
            | ReceivedBatchItem::ResyncBegin { .. }
            | ReceivedBatchItem::ResyncEnd { .. }
            | ReceivedBatchItem::QueriesAnswered { .. } => {}
        }
    }
}

/// A message from the node to a shard.
pub enum ShardMessage {
    /// A new name table. It is sent before the policy and the items that use the names.
    SetNames(Arc<NameRegistry>),
    /// A new cluster view.
    SetView(Arc<ClusterLivenessView>),
    /// The cluster format, which determines what peers understand. Until this message arrives, the shard sends
    /// [`Format::PREVIOUS`].
    SetFormat(Format),
    /// The port blocks from which this node may allocate NAT ports.
    SetNatPorts(PortBlocks),
    /// Ageing may resume after a stall, because the node is in sync again or has stopped replicating. Takes
    /// effect once [`ShardChannel::next_message`] has returned all queued messages.
    ResumeAgeing,
    /// The local policy was current at this time. A worker whose stall had ended by then may forward again.
    ConfirmPolicy(Now),
    /// A link to a peer is up. It replaces any earlier link to that peer.
    LinkUp {
        peer: PeerIndex,
        /// The peer's node number and incarnation.
        incarnation: NodeIncarnation,
        /// Link number, unique within this process.
        link: u64,
        /// Number of streams on which the peer sends, one for each of its shards.
        streams: u16,
        /// Uptime of the peer's incarnation.
        uptime_ms: u64,
    },
    /// A link to a peer is down.
    LinkDown { peer: PeerIndex, link: u64 },
    /// Starts a resync to the peer. All shards receive this message with the same number.
    StartResync {
        peer: PeerIndex,
        /// Resync number, which increases during the life of this incarnation.
        number: u64,
    },
    /// This shard's part of a batch from the peer. May be empty.
    Items {
        peer: PeerIndex,
        link: u64,
        /// Stream number, which is the index of the sending shard.
        stream: u16,
        /// Batch number.
        number: u64,
        /// Send time on the peer's clock.
        sent_at: Now,
        items: Vec<ReceivedBatchItem>,
    },
    /// All the peer's shards have applied this shard's batches up to and including `number`.
    Acked {
        peer: PeerIndex,
        link: u64,
        /// Batch number.
        number: u64,
        /// Arrival time of the acknowledgement.
        received_at: Now,
    },
    /// The peer sent [`crate::replication::ReceiverFeedback::TableFull`] (`is_full` is true) or `CapacityRestored`
    /// (false). While the peer's table is full, no change counts as acknowledged by the peer.
    PeerTableFull { peer: PeerIndex, link: u64, is_full: bool },
    /// An incarnation of the peer has died. The shard relays its most recent updates to the other peers.
    PeerDied {
        peer: PeerIndex,
        /// The dead incarnation.
        incarnation: NodeIncarnation,
    },
}

/// An event that a shard reports to the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardEvent {
    /// This shard has applied its part of a batch ([`ShardMessage::Items`]). The batch is acknowledged when
    /// all shards that received a part have reported this.
    BatchApplied {
        peer: PeerIndex,
        link: u64,
        /// Number of the peer's stream.
        stream: u16,
        /// Batch number.
        number: u64,
    },
    /// A resync from the peer is running, and this shard has received about this many sessions. Repeated until
    /// the resync has been applied or abandoned.
    ResyncProgress { peer: PeerIndex, link: u64, sessions: u64 },
    /// This shard has applied a complete resync from the peer, and has removed the sessions that no longer
    /// exist there. Reported only if the views matched throughout the resync and all its sessions fitted into
    /// the table.
    ResyncApplied {
        peer: PeerIndex,
        link: u64,
        /// Resync number.
        number: u64,
        /// Digest of the view under which the resync completed.
        view_digest: u64,
    },
    /// The peer has acknowledged all batches of a resync from this shard.
    ResyncAcked {
        peer: PeerIndex,
        link: u64,
        /// Resync number.
        number: u64,
    },
    /// A resync is needed. If [`ResyncReason::requires_request_to_peer`] is true, the node must request it from
    /// the peer ([`crate::replication::ReceiverFeedback::ResyncRequest`]). Otherwise all local shards must send one.
    /// The event is repeated with exponential backoff until the resync begins.
    ResyncNeeded {
        peer: PeerIndex,
        link: u64,
        reason: ResyncReason,
        /// Number of the last resync to the peer that this shard was told to start, or 0.
        last_resync_number: u64,
    },
    /// A session from the peer did not fit into the table. Not repeated until after
    /// [`ShardEvent::CapacityRestored`] or a restart of the peer.
    TableFull { peer: PeerIndex, link: u64 },
    /// All sessions of the peer's latest resync fitted into the table. Reported only after
    /// [`ShardEvent::TableFull`].
    CapacityRestored { peer: PeerIndex, link: u64 },
    /// This worker stalled for `duration_ms` milliseconds. Ageing is suspended until
    /// [`ShardMessage::ResumeAgeing`], and forwarding until [`ShardMessage::ConfirmPolicy`].
    Stalled { duration_ms: u64 },
}
