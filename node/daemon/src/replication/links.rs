//! Handles replication links coming up and going down, and the frames received on them.

use super::coordinator_thread::CoordinatorMessage;
use super::session_sync::WorkerControlMessage;
use super::stream_progress::StreamProgress;
use super::{NodeReplicationState, lock};
use crate::policy::PeerNameLearner;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use tidegate_dataplane::engine::PeerIndex;
use tidegate_sync::replication::frame::{FRAME_HEADER_BYTES, parse_header};
use tidegate_sync::replication::{BatchReader, BatchReaderConfig, FrameKind, ReceiverFeedback, ShardMessage};
use tidegate_sync_net::replicate::{FrameReceiver, FrameSender, LinkObserver, LinkReceivers, PeerLink};

/// An established link to a peer, with the sender for its back channel, which carries acknowledgements,
/// capacity reports and resync requests.
pub(super) struct EstablishedPeerLink {
    pub(super) link_number: u64,
    pub(super) feedback_sender: FrameSender,
}

/// Handles replication links to peers coming up and going down.
pub(super) struct LinkHandler(pub(super) Arc<NodeReplicationState>);

impl LinkObserver for LinkHandler {
    fn on_link_up(&self, link: PeerLink) -> Option<LinkReceivers> {
        let PeerLink {
            incarnation,
            link_number,
            stream_count,
            peer_uptime_at_connect_ms: sender_uptime_ms,
            record_senders,
            ack_sender: feedback,
        } = link;
        let replication = &self.0;
        let workers = replication.workers.worker_count();
        if record_senders.len() != usize::from(workers) {
            tracing::error!(
                senders = record_senders.len(),
                workers,
                "internal error: cannot replicate sessions to node {}, because the connection has {} \
                 outgoing streams for {workers} workers; report this as a bug",
                incarnation.node,
                record_senders.len()
            );
            return None;
        }
        let peer: PeerIndex = lock(&replication.peer_slots).link_up(incarnation.node)?;
        let progress: Arc<[StreamProgress]> =
            (0..stream_count).map(|_| StreamProgress::new(workers)).collect();
        for (inbox, batch_sender) in replication.shard_inboxes().iter().zip(record_senders) {
            let (progress, feedback) = (progress.clone(), feedback.clone());
            inbox.send_control(WorkerControlMessage::LinkUp {
                peer,
                link_number,
                batch_sender,
                feedback_sender: feedback,
                progress,
            });
            inbox.send_control(WorkerControlMessage::ForShard(ShardMessage::LinkUp {
                peer,
                incarnation,
                link: link_number,
                streams: stream_count,
                uptime_ms: sender_uptime_ms,
            }));
        }
        lock(&replication.links_by_node)
            .insert(incarnation.node, EstablishedPeerLink { link_number, feedback_sender: feedback });
        replication.send_to_coordinator(CoordinatorMessage::LinkUp(
            incarnation,
            link_number,
            sender_uptime_ms,
        ));
        let local_incarnation = replication.cluster_view().map_or(incarnation, |view| view.local_node);
        let config = |stream_index| BatchReaderConfig {
            sender: incarnation,
            local_incarnation,
            stream_index,
            local_shard_count: workers,
            sender_uptime_ms,
            link_up_at: replication.now(),
            max_records_per_s: BatchReaderConfig::MAX_RECORDS_PER_S,
        };
        let make_stream = |stream_index: u16| -> Box<dyn FrameReceiver> {
            Box::new(IncomingStream {
                replication: replication.clone(),
                peer,
                node_id: incarnation.node,
                link_number,
                stream_index,
                worker_progress: progress.clone(),
                reader: BatchReader::new(config(stream_index)),
            })
        };
        let feedback_handler = FeedbackHandler {
            replication: replication.clone(),
            peer,
            node_id: incarnation.node,
            link_number,
        };
        Some(LinkReceivers {
            record_receivers: (0..stream_count).map(make_stream).collect(),
            ack_receiver: Box::new(feedback_handler),
        })
    }

    fn on_link_down(&self, node: u16, link: u64) {
        let replication = &self.0;
        {
            let mut links = lock(&replication.links_by_node);
            if links.get(&node).is_some_and(|l| l.link_number == link) {
                links.remove(&node);
            }
        }
        if let Some(peer) = lock(&replication.peer_slots).link_down(node) {
            replication.broadcast_to_shards(|| ShardMessage::LinkDown { peer, link });
        }
        replication.send_to_coordinator(CoordinatorMessage::LinkDown(node, link));
    }
}

/// Returns the frame's body, after checking its kind and length.
fn frame_body(frame: &[u8], expected_kind: FrameKind) -> Result<&[u8], String> {
    let (head, frame_body) = frame
        .split_first_chunk::<FRAME_HEADER_BYTES>()
        .ok_or("the peer sent a replication frame that is shorter than a frame header")?;
    let (kind, length) = parse_header(head).map_err(|e| e.to_string())?;
    match kind == expected_kind && length == frame_body.len() {
        true => Ok(frame_body),
        false => Err(format!(
            "the peer sent a replication frame of the wrong type or length ({kind:?} frame, {length} \
             bytes)"
        )),
    }
}

/// Decodes the batches of one incoming stream and distributes their records to the shards.
struct IncomingStream {
    replication: Arc<NodeReplicationState>,
    peer: PeerIndex,
    node_id: u16,
    link_number: u64,
    stream_index: u16,
    worker_progress: Arc<[StreamProgress]>,
    reader: BatchReader,
}

impl FrameReceiver for IncomingStream {
    fn receive(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>> {
        async move {
            let IncomingStream {
                replication,
                peer,
                node_id,
                link_number,
                stream_index,
                worker_progress,
                reader,
            } = self;
            let _receive_guard = replication.incoming_batch_pause_lock.read().await;
            let learned_count =
                lock(&replication.peer_counters_by_node).entry(*node_id).or_default().learned_name_count;
            let (decoded, learned_count) = {
                let mut names = PeerNameLearner::new(&replication.policy, learned_count);
                let shard_of = |tuple: &_| replication.shard_of(tuple);
                let read = reader.decode_batch(
                    frame_body(&batch, FrameKind::Batch)?,
                    replication.now(),
                    &mut names,
                    &shard_of,
                );
                let learned_count = names.publish_and_count_learned_names();
                (read.map_err(|e| e.to_string())?, learned_count)
            };
            if decoded.has_new_names {
                replication.send_name_table_to_shards();
            }
            {
                let mut counters = lock(&replication.peer_counters_by_node);
                let counters = counters.entry(*node_id).or_default();
                counters.learned_name_count = counters.learned_name_count.max(learned_count);
                counters
                    .rejected_by_reason
                    .iter_mut()
                    .zip(decoded.rejected_by_reason)
                    .for_each(|(sum, n)| *sum += n);
            }
            let (number, sent_at, is_urgent) = (decoded.batch_number, decoded.sent_at, decoded.is_urgent);
            let (peer, link, stream) = (*peer, *link_number, *stream_index);
            let (progress, parts) = (&worker_progress[usize::from(stream)], decoded.items_by_shard);
            // The last worker to apply its part acknowledges the batch, so a batch without items needs a part too.
            let fallback_worker = parts.iter().all(Vec::is_empty).then_some(0);
            let is_part = |worker: usize, items: &[_]| !items.is_empty() || fallback_worker == Some(worker);
            progress.record_batch(number, is_urgent, |worker| is_part(worker, &parts[worker]));
            for (worker, (inbox, items)) in replication.shard_inboxes().iter().zip(parts).enumerate() {
                if is_part(worker, &items) {
                    let part = ShardMessage::Items { peer, link, stream, number, sent_at, items };
                    inbox.enqueue_data_message(part, is_urgent).await;
                } else if is_urgent && progress.waits_for(worker) {
                    inbox.wake();
                }
            }
            Ok(())
        }
        .boxed()
    }
}

/// Handles a peer's back channel: acknowledgements, capacity reports and resync requests.
struct FeedbackHandler {
    replication: Arc<NodeReplicationState>,
    peer: PeerIndex,
    node_id: u16,
    link_number: u64,
}

impl FrameReceiver for FeedbackHandler {
    fn receive(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>> {
        async move {
            let FeedbackHandler { replication, peer, node_id, link_number } = self;
            let (peer, link) = (*peer, *link_number);
            match ReceiverFeedback::decode(frame_body(&batch, FrameKind::Feedback)?)
                .map_err(|e| e.to_string())?
            {
                ReceiverFeedback::Ack { stream, number } => {
                    let inbox = replication.shard_inboxes().get(usize::from(stream));
                    let inbox = inbox.ok_or_else(|| {
                        format!(
                            "the peer sent an acknowledgement for replication stream {stream}, which does \
                             not exist"
                        )
                    })?;
                    let received_at = replication.now();
                    inbox
                        .enqueue_data_message(ShardMessage::Acked { peer, link, number, received_at }, false)
                        .await;
                }
                feedback @ (ReceiverFeedback::TableFull | ReceiverFeedback::CapacityRestored) => {
                    let is_full = feedback == ReceiverFeedback::TableFull;
                    replication.broadcast_to_shards(|| ShardMessage::PeerTableFull { peer, link, is_full });
                    replication.send_to_coordinator(CoordinatorMessage::PeerCapacity(*node_id, !is_full));
                }
                ReceiverFeedback::ResyncRequest { reason } => {
                    tracing::info!(
                        node = *node_id,
                        why = reason.into_str(),
                        "a peer requested a resync of all sessions that this node owns"
                    );
                    replication.send_to_coordinator(CoordinatorMessage::ResyncToPeer(*node_id, reason));
                }
            }
            Ok(())
        }
        .boxed()
    }
}
