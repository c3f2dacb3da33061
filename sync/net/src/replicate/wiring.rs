//! The interfaces between a node and the replication transport: batch senders and receivers, link events and
//! the heartbeat handler.

use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::{Now, Started};
use tidegate_sync::format::Format;
use tidegate_sync::replication::frame::{BODY_BYTES_MAX, ENVELOPE_BYTES};
use tidegate_sync::replication::heartbeat::Heartbeat;
use tokio::sync::mpsc;

/// Maximum size of a record batch, in bytes. The link is closed if a peer announces a larger one.
pub const BATCH_BYTES_MAX: usize = ENVELOPE_BYTES + BODY_BYTES_MAX;
/// Maximum size of a message on the acknowledgement stream, in bytes.
pub const BACK_BYTES_MAX: usize = 4 << 10;
/// Maximum number of record streams per node. Each worker has one stream.
pub const STREAMS_MAX: u16 = 64;
/// Capacity of each record stream's send queue, in batches. When the queue is full, the worker keeps its
/// batch and continues to coalesce updates.
pub const QUEUE: usize = 32;
/// Capacity of the acknowledgement send queue, in messages. When the queue is full, the sender must retry
/// later.
pub const BACK_QUEUE: usize = 1_024;

/// The first cluster format in which witnesses take part in heartbeats.
pub const WITNESSES_BEAT: Format = Format(1);

/// This node's replication settings.
#[derive(Clone, Debug)]
pub struct ExchangeConfig {
    /// This node's incarnation number, which increases with every start.
    pub boot: u32,
    /// Number of record streams to send, one per worker: 1 to [`STREAMS_MAX`], or 0 on a witness.
    pub streams: u16,
    /// The instant at which the node's [`Now`] clock was 0.
    pub started: Started,
    /// The name of the heartbeat thread.
    pub thread: String,
}

/// An established link to a peer, which consists of an outbound and an inbound connection. If either fails,
/// the link goes down and both are re-established under a new link number.
pub struct PeerLink {
    /// The peer's node ID and incarnation.
    pub it: Boot,
    /// The link number, which increases and is never reused within this process.
    pub number: u64,
    /// Number of record streams that the peer sends, one per worker.
    pub streams: u16,
    /// The uptime that the peer reported when it connected.
    pub uptime_ms: u64,
    /// The senders for this node's record streams, indexed by local worker.
    pub senders: Vec<FrameSender>,
    /// The sender for acknowledgements of the peer's records.
    pub back: FrameSender,
}

/// The receivers for a link's incoming streams.
pub struct Intakes {
    /// One receiver for each of the peer's record streams, indexed by stream number.
    pub streams: Vec<Box<dyn Intake>>,
    /// The receiver for the peer's acknowledgements.
    pub back: Box<dyn Intake>,
}

/// A receiver for the messages of one stream, called in order.
pub trait Intake: Send {
    /// Processes one message of at most [`BATCH_BYTES_MAX`] bytes, or [`BACK_BYTES_MAX`] on the
    /// acknowledgement stream. Nothing more is read from the stream until the future completes, which
    /// provides backpressure. The future is dropped if the link goes down.
    ///
    /// # Errors
    /// An error describes a protocol violation by the peer. The violation is counted and the link is closed.
    fn take(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>>;
}

/// Receives events for links between firewall nodes. The methods are called from the replication tasks and
/// must not block. For each peer, every accepted `up` is followed by one `down` with the same link number
/// before the next `up`.
pub trait LinkObserver: Send + Sync + 'static {
    /// Called when a link comes up. Returns the receivers for the link's incoming streams, or `None` if this
    /// node has no free slot for the peer. In that case, the link is closed and retried later.
    fn up(&self, link: PeerLink) -> Option<Intakes>;
    /// Called when a link goes down. Its receivers have already been dropped, and its senders discard any
    /// further messages.
    fn down(&self, node: u16, link: u64);
}

/// The sender for one record or acknowledgement stream. Valid for the lifetime of the link.
#[derive(Clone, Debug)]
pub struct FrameSender(pub(super) mpsc::Sender<Vec<u8>>);

impl FrameSender {
    /// Queues a message without blocking. Returns the message as the error if the queue is full.
    ///
    /// A message that is empty or larger than [`BATCH_BYTES_MAX`] bytes ([`BACK_BYTES_MAX`] on the
    /// acknowledgement stream) is counted and discarded. A message sent after the link has failed is also
    /// discarded, and the caller learns of the failure through [`LinkObserver::down`].
    pub fn send(&self, batch: Vec<u8>) -> Result<(), Vec<u8>> {
        match self.0.try_send(batch) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(batch)) => Err(batch),
        }
    }

    /// Returns true if the queue can take another message.
    pub fn has_room(&self) -> bool {
        self.0.capacity() > 0
    }
}

/// Produces and consumes heartbeats on the dedicated heartbeat thread, which is not niced.
///
/// The [`Coordinator`](tidegate_sync::replication::coordinator::Coordinator) runs here, so that a heartbeat's
/// contents are current when it is sent, and a process stall is detected before the next heartbeat. All
/// methods must return quickly: they must not do I/O or take locks that are held for long.
pub trait HeartbeatHandler: Send + 'static {
    /// Called for each authenticated heartbeat that has not been seen before.
    fn heard(&mut self, it: &Heartbeat, now: Now);
    /// Processes events from workers and links, and advances timers. Called several times per heartbeat
    /// interval, and before each call to `say` except the final one at shutdown.
    fn tick(&mut self, now: Now);
    /// Fills in this node's next heartbeat. The `from` field is already set.
    fn say(&mut self, into: &mut Heartbeat, now: Now);
    /// Returns the active policy's heartbeat interval, in milliseconds. [`COPIES`] evenly spaced heartbeats
    /// are sent per interval, so that losing some of them is harmless.
    fn interval_ms(&self) -> u32;
}

/// Number of heartbeats sent per interval. With 30% packet loss and a 100 ms interval, a single heartbeat per
/// interval would leave five consecutive intervals silent about once a minute. With three, that takes fifteen
/// consecutive losses, which occur less than once a month.
pub const COPIES: u32 = 3;

/// The callbacks that connect the replication transport to the node.
pub struct Wiring {
    pub links: Arc<dyn LinkObserver>,
    pub heart: Box<dyn HeartbeatHandler>,
}
