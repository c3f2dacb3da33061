//! The part of replication that runs in each worker: the shard and its channels.

use super::coordinator_thread::CoordinatorMessage;
use super::stream_progress::StreamProgress;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::mpsc::Sender;
use tidegate_dataplane::engine::{PEERS_MAX, PeerIndex, ShardState};
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::{
    ReceiverFeedback, ShardChannel, ShardEvent, ShardMessage, ShardReplicator, ShardReplicatorConfig,
    ShardStatus,
};
use tidegate_sync_net::replicate::FrameSender;
use tidegate_workers::NodeWorkers;
use tidegate_workers::replicated_engine::EngineReplicator;
use tidegate_xdp::pipeline::ReplicationPollResult;
use tokio::sync::mpsc;

/// Capacity of a worker's queue of batch parts. When it is full, the streams that feed it are no longer read.
const BATCH_QUEUE_CAPACITY: usize = 64;
/// Retry delay for an acknowledgement that found the back channel full.
const ACK_RETRY_DELAY_MS: u64 = 1;

/// An infrequent control message for a worker.
pub(super) enum WorkerControlMessage {
    /// A link came up. `batch_sender` carries this worker's batches, and `feedback_sender` its
    /// acknowledgements.
    LinkUp {
        peer: PeerIndex,
        link_number: u64,
        batch_sender: FrameSender,
        feedback_sender: FrameSender,
        progress: Arc<[StreamProgress]>,
    },
    /// A message for the shard.
    ForShard(ShardMessage),
}

/// The sending side of one worker's channels, used by the I/O tasks.
pub(super) struct ShardInbox {
    worker_index: u16,
    workers: NodeWorkers,
    control_sender: mpsc::UnboundedSender<WorkerControlMessage>,
    data_sender: mpsc::Sender<ShardMessage>,
    /// True while the worker is waiting for sessions or urgent acknowledgements from peers, so that each
    /// message must wake it.
    is_worker_awaiting_peers: Arc<AtomicBool>,
}

impl ShardInbox {
    pub(super) fn wake(&self) {
        self.workers.wake(self.worker_index);
    }

    /// Sends a control message and wakes the worker. Never blocks.
    pub(super) fn send_control(&self, message: WorkerControlMessage) {
        // Sending fails only if the worker is gone, in which case the process exits.
        let _ = self.control_sender.send(message);
        self.wake();
    }

    /// Queues the worker's part of a peer's batch, or an acknowledgement, waiting while the queue is full.
    ///
    /// Wakes the worker only if the worker is waiting for messages from peers, the peer is waiting for the
    /// acknowledgement (`is_urgent`), or the queue is at least half full. Otherwise the worker's next loop
    /// iteration comes soon enough, and a packet always sees the records that arrived before it.
    pub(super) async fn enqueue_data_message(&self, message: ShardMessage, is_urgent: bool) {
        let _ = self.data_sender.send(message).await;
        // Pairs with the fence before a worker sleeps: either the worker sees this message, or this thread
        // sees `worker_awaits_peers`.
        fence(Ordering::SeqCst);
        if is_urgent
            || self.is_worker_awaiting_peers.load(Ordering::SeqCst)
            || self.data_sender.capacity() <= BATCH_QUEUE_CAPACITY / 2
        {
            self.wake();
        }
    }
}

/// A worker's state for one link.
struct WorkerPeerLink {
    link_number: u64,
    batch_sender: FrameSender,
    feedback_sender: FrameSender,
    stream_progress: Arc<[StreamProgress]>,
    /// Bitmask of the peer's streams from which a batch was applied since the last acknowledgement.
    unacked_stream_mask: u64,
}

/// The worker's side of the channels to the replication links and the coordinator.
pub(super) struct WorkerChannels {
    worker_index: u16,
    control_receiver: mpsc::UnboundedReceiver<WorkerControlMessage>,
    data_receiver: mpsc::Receiver<ShardMessage>,
    peer_links: [Option<WorkerPeerLink>; PEERS_MAX],
    coordinator_sender: Sender<CoordinatorMessage>,
    /// True if an acknowledgement found the back channel full and must be retried.
    needs_ack_retry: bool,
    worker_awaits_peers: Arc<AtomicBool>,
}

impl WorkerChannels {
    fn link_mut(&mut self, peer: PeerIndex, link: u64) -> Option<&mut WorkerPeerLink> {
        self.peer_links.get_mut(usize::from(peer.0))?.as_mut().filter(|l| l.link_number == link)
    }

    /// Sends the acknowledgements that are due. If the back channel is full, the next call retries.
    fn send_acks(&mut self, now: Now) {
        self.needs_ack_retry = false;
        for link in self.peer_links.iter_mut().flatten().filter(|link| link.unacked_stream_mask != 0) {
            for (stream, progress) in (0..).zip(link.stream_progress.iter()) {
                if link.unacked_stream_mask >> stream & 1 == 0 || !progress.is_ack_due(now) {
                    continue;
                }
                if let Some(number) = progress.next_batch_to_ack() {
                    if link.feedback_sender.send(ReceiverFeedback::Ack { stream, number }.to_frame()).is_err()
                    {
                        self.needs_ack_retry = true;
                        continue;
                    }
                    progress.record_ack(number, now);
                }
                link.unacked_stream_mask &= !(1 << stream);
            }
        }
    }
}

impl ShardChannel for WorkerChannels {
    fn next_message(&mut self) -> Option<ShardMessage> {
        // Drain control messages first, so that a link is known before its records.
        while let Ok(control) = self.control_receiver.try_recv() {
            match control {
                WorkerControlMessage::LinkUp {
                    peer,
                    link_number,
                    batch_sender,
                    feedback_sender,
                    progress: stream_progress,
                } => {
                    if let Some(slot) = self.peer_links.get_mut(usize::from(peer.0)) {
                        *slot = Some(WorkerPeerLink {
                            link_number,
                            batch_sender,
                            feedback_sender,
                            stream_progress,
                            unacked_stream_mask: 0,
                        });
                    }
                }
                WorkerControlMessage::ForShard(message) => {
                    if let ShardMessage::LinkDown { peer, link } = &message
                        && self.link_mut(*peer, *link).is_some()
                    {
                        self.peer_links[usize::from(peer.0)] = None;
                    }
                    return Some(message);
                }
            }
        }
        self.data_receiver.try_recv().ok()
    }

    fn send_frame(&mut self, peer: PeerIndex, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        match self.link_mut(peer, link) {
            Some(worker_link) => worker_link.batch_sender.send(frame),
            // The link is closed, and the shard is about to be notified.
            None => Ok(()),
        }
    }

    fn emit_event(&mut self, event: ShardEvent) {
        match event {
            ShardEvent::BatchApplied { peer, link, stream, number } => {
                let worker = self.worker_index;
                if let Some(worker_link) = self.link_mut(peer, link)
                    && let Some(progress) = worker_link.stream_progress.get(usize::from(stream))
                {
                    progress.record_part_applied(worker.into(), number);
                    worker_link.unacked_stream_mask |= 1u64.checked_shl(stream.into()).unwrap_or(0);
                }
            }
            event => {
                let _ =
                    self.coordinator_sender.send(CoordinatorMessage::ShardEvent(self.worker_index, event));
            }
        }
    }
}

/// A worker's replication shard and its channels.
pub(super) struct SessionSync {
    shard_replicator: ShardReplicator,
    channels: WorkerChannels,
}

/// Creates a worker's replication state and the inbox that feeds it.
pub(super) fn new_session_sync(
    worker_index: u16,
    workers: &NodeWorkers,
    coordinator_sender: Sender<CoordinatorMessage>,
) -> (SessionSync, ShardInbox) {
    let (control_sender, control_receiver) = mpsc::unbounded_channel();
    let (data_sender, data_receiver) = mpsc::channel(BATCH_QUEUE_CAPACITY);
    let is_worker_awaiting_peers = Arc::new(AtomicBool::new(true));
    let channels = WorkerChannels {
        worker_index,
        control_receiver,
        data_receiver,
        peer_links: Default::default(),
        coordinator_sender,
        needs_ack_retry: false,
        worker_awaits_peers: is_worker_awaiting_peers.clone(),
    };
    let sync =
        SessionSync { shard_replicator: ShardReplicator::new(ShardReplicatorConfig::default()), channels };
    (
        sync,
        ShardInbox {
            worker_index,
            workers: workers.clone(),
            control_sender,
            data_sender,
            is_worker_awaiting_peers,
        },
    )
}

impl EngineReplicator for SessionSync {
    fn detect_stall(&mut self, state: &mut ShardState, now: Now) {
        self.shard_replicator.detect_stall(state, now, &mut self.channels);
    }

    fn exchange_session_updates(&mut self, state: &mut ShardState, now: Now) -> ReplicationPollResult {
        self.shard_replicator.exchange_records(state, now, &mut self.channels);
        self.channels.send_acks(now);
        let worker_is_waiting =
            self.shard_replicator.needs_acks_urgently(state) || state.has_packets_awaiting_sessions();
        if self.channels.worker_awaits_peers.load(Ordering::Relaxed) != worker_is_waiting {
            // Messages queued before this store are seen by `has_pending_input` before the worker sleeps.
            self.channels.worker_awaits_peers.store(worker_is_waiting, Ordering::SeqCst);
        }
        let should_poll_soon = self.channels.needs_ack_retry || state.has_parked_nat_replies();
        let next_poll_ms = if should_poll_soon {
            Some(ACK_RETRY_DELAY_MS)
        } else {
            self.shard_replicator.next_poll_ms(state, now)
        };
        let next_poll_delay_ms = next_poll_ms.map_or(u32::MAX, |ms| u32::try_from(ms).unwrap_or(u32::MAX));
        ReplicationPollResult {
            did_work: self.shard_replicator.has_records_to_send(state, now),
            next_poll_delay_ms,
        }
    }

    fn has_pending_input(&self) -> bool {
        !self.channels.control_receiver.is_empty() || !self.channels.data_receiver.is_empty()
    }

    fn status(&self, state: &ShardState) -> ShardStatus {
        self.shard_replicator.status(state)
    }
}
