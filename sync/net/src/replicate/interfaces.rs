//! The interfaces between a node and the replication transport: batch senders and receivers, link events and
//! the heartbeat handler.

use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::{Now, UptimeClock};
use tidegate_sync::replication::frame::{FRAME_HEADER_BYTES, MAX_BODY_BYTES};
use tidegate_sync::replication::heartbeat::Heartbeat;
use tokio::sync::mpsc;

/// Maximum size of a record batch, in bytes. The link is closed if a peer announces a larger one.
pub const MAX_BATCH_BYTES: usize = FRAME_HEADER_BYTES + MAX_BODY_BYTES;
/// Maximum size of a message on the acknowledgement stream, in bytes.
pub const MAX_ACK_BYTES: usize = 4 << 10;
/// Maximum number of record streams per node. Each worker has one stream.
pub const MAX_RECORD_STREAMS: u16 = 64;
/// Capacity of each record stream's send queue, in batches. When the queue is full, the worker keeps its
/// batch and continues to coalesce updates.
pub const BATCH_QUEUE_CAPACITY: usize = 32;
/// Capacity of the acknowledgement send queue, in messages. When the queue is full, the sender must retry
/// later.
pub const ACK_QUEUE_CAPACITY: usize = 1_024;

/// This node's replication settings.
#[derive(Clone, Debug)]
pub struct ReplicationTransportConfig {
    /// This node's incarnation number, which increases with every start.
    pub incarnation: u32,
    /// Number of record streams to send, one per worker: 1 to [`MAX_RECORD_STREAMS`], or 0 on a witness.
    pub stream_count: u16,
    /// The instant at which the node's [`Now`] clock was 0.
    pub clock: UptimeClock,
    /// The name of the heartbeat thread.
    pub heartbeat_thread_name: String,
}

/// An established link to a peer, which consists of an outbound and an inbound connection. If either fails,
/// the link goes down and both are re-established under a new link number.
pub struct PeerLink {
    /// The peer's node ID and incarnation.
    pub incarnation: NodeIncarnation,
    /// The link number, which increases and is never reused within this process.
    pub link_number: u64,
    /// Number of record streams that the peer sends, one per worker.
    pub stream_count: u16,
    /// The uptime that the peer reported when it connected.
    pub peer_uptime_at_connect_ms: u64,
    /// The senders for this node's record streams, indexed by local worker.
    pub record_senders: Vec<FrameSender>,
    /// The sender for acknowledgements of the peer's records.
    pub ack_sender: FrameSender,
}

/// The receivers for a link's incoming streams.
pub struct LinkReceivers {
    /// One receiver for each of the peer's record streams, indexed by stream number.
    pub record_receivers: Vec<Box<dyn FrameReceiver>>,
    /// The receiver for the peer's acknowledgements.
    pub ack_receiver: Box<dyn FrameReceiver>,
}

/// A receiver for the messages of one stream, called in order.
pub trait FrameReceiver: Send {
    /// Processes one message of at most [`MAX_BATCH_BYTES`] bytes, or [`MAX_ACK_BYTES`] on the
    /// acknowledgement stream. Nothing more is read from the stream until the future completes, which
    /// provides backpressure. The future is dropped if the link goes down.
    ///
    /// # Errors
    /// An error describes a protocol violation by the peer. The violation is counted and the link is closed.
    fn receive(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>>;
}

/// Receives events for links between firewall nodes. The methods are called from the replication tasks and
/// must not block. For each peer, every accepted `on_link_up` is followed by one `on_link_down` with the same
/// link number before the next `on_link_up`.
pub trait LinkObserver: Send + Sync + 'static {
    /// Called when a link comes up. Returns the receivers for the link's incoming streams, or `None` if this
    /// node has no free slot for the peer. In that case, the link is closed and retried later.
    fn on_link_up(&self, link: PeerLink) -> Option<LinkReceivers>;
    /// Called when a link goes down. Its receivers have already been dropped, and its senders discard any
    /// further messages.
    fn on_link_down(&self, node: u16, link_number: u64);
}

/// The sender for one record or acknowledgement stream. Valid for the lifetime of the link.
#[derive(Clone, Debug)]
pub struct FrameSender(pub(super) mpsc::Sender<Vec<u8>>);

impl FrameSender {
    /// Queues a message without blocking. Returns the message as the error if the queue is full.
    ///
    /// A message that is empty or larger than [`MAX_BATCH_BYTES`] bytes ([`MAX_ACK_BYTES`] on the
    /// acknowledgement stream) is counted and discarded. A message sent after the link has failed is also
    /// discarded, and the caller learns of the failure through [`LinkObserver::on_link_down`].
    pub fn send(&self, batch: Vec<u8>) -> Result<(), Vec<u8>> {
        match self.0.try_send(batch) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(batch)) => Err(batch),
        }
    }

    /// Returns true if the queue can take another message.
    pub fn has_capacity(&self) -> bool {
        self.0.capacity() > 0
    }
}

/// Produces and consumes heartbeats on the dedicated heartbeat thread, which is not niced.
///
/// The [coordinator](tidegate_sync::replication::coordinator::ReplicationCoordinator) runs here, so that a heartbeat's
/// contents are current when it is sent, and a process stall is detected before the next heartbeat. All
/// methods must return quickly: they must not do I/O or take locks that are held for long.
pub trait HeartbeatHandler: Send + 'static {
    /// Called for each authenticated heartbeat that has not been seen before.
    fn on_heartbeat(&mut self, heartbeat: &Heartbeat, now: Now);
    /// Processes events from workers and links, and advances timers. Called several times per heartbeat
    /// interval, and before each call to `fill_heartbeat` except the final one at shutdown.
    fn tick(&mut self, now: Now);
    /// Fills in this node's next heartbeat. The `sender` field is already set.
    fn fill_heartbeat(&mut self, heartbeat: &mut Heartbeat, now: Now);
    /// Returns the active policy's heartbeat interval, in milliseconds. [`HEARTBEATS_PER_INTERVAL`] evenly
    /// spaced heartbeats are sent per interval, so that losing some of them is harmless.
    fn interval_ms(&self) -> u32;
    /// Called in place of `tick` once a graceful shutdown has been announced. The announcement is repeated, and
    /// heartbeats are delivered, until this returns true.
    fn poll_departure(&mut self, _now: Now) -> bool {
        true
    }
}

/// Number of heartbeats sent per interval. With 30% packet loss and a 100 ms interval, a single heartbeat per
/// interval would leave five consecutive intervals silent about once a minute. With three, that takes fifteen
/// consecutive losses, which occur less than once a month.
pub const HEARTBEATS_PER_INTERVAL: u32 = 3;

/// The callbacks that connect the replication transport to the node.
pub struct TransportCallbacks {
    pub link_observer: Arc<dyn LinkObserver>,
    pub heartbeat_handler: Box<dyn HeartbeatHandler>,
}
