//! Handles replication links coming up and going down, and the frames received on them.

use super::coordinate::ToCoordinator;
use super::session_sync::{StreamProgress, WorkerNotice};
use super::{Replication, lock};
use crate::parts::policy::Learner;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidegate_dataplane::engine::Peer;
use tidegate_sync::replication::frame::{ENVELOPE_BYTES, read_envelope};
use tidegate_sync::replication::{Back, BatchReader, BatchReaderConfig, FrameKind, ToShard};
use tidegate_sync_net::replicate::{FrameSender, Intake, Intakes, LinkObserver, PeerLink};

/// An established link to a peer, with the sender for its back channel, which carries acknowledgements,
/// capacity reports and resync requests.
pub(super) struct LiveLink {
    pub(super) number: u64,
    pub(super) back: FrameSender,
}

/// Handles replication links to peers coming up and going down.
pub(super) struct LinkHandler(pub(super) Arc<Replication>);

impl LinkObserver for LinkHandler {
    fn up(&self, link: PeerLink) -> Option<Intakes> {
        let PeerLink { it, number, streams, uptime_ms, senders, back } = link;
        let replication = &self.0;
        let peer = replication.place(it.node)?;
        let workers = replication.workers.count();
        if senders.len() != usize::from(workers) {
            tracing::error!(
                senders = senders.len(),
                workers,
                "internal error: cannot replicate sessions to node {}, because the connection has {} \
                 outgoing streams for {workers} workers; report this as a bug",
                it.node,
                senders.len()
            );
            return None;
        }
        let applied = StreamProgress::new(streams, workers);
        for (inbox, sender) in replication.inboxes().iter().zip(senders) {
            let (applied, back) = (applied.clone(), back.clone());
            inbox.control(WorkerNotice::Link { peer, link: number, sender, back, applied });
            inbox.control(WorkerNotice::Node(ToShard::Up { peer, it, link: number, streams, uptime_ms }));
        }
        lock(&replication.links).insert(it.node, LiveLink { number, back });
        replication.tell(ToCoordinator::Up(it, number));
        let me = replication.view().map_or(it, |view| view.me);
        let config = |stream| BatchReaderConfig {
            sender: it,
            me,
            stream,
            shards: workers,
            uptime_ms,
            up_at: replication.now(),
            records_per_s_max: BatchReaderConfig::RECORDS_PER_S_MAX,
        };
        let stream = |number_of: u16| -> Box<dyn Intake> {
            Box::new(PeerStream {
                replication: replication.clone(),
                peer,
                node: it.node,
                link: number,
                stream: number_of,
                applied: applied.clone(),
                reader: BatchReader::new(config(number_of)),
            })
        };
        let back = AckHandler { replication: replication.clone(), peer, node: it.node, link: number };
        Some(Intakes { streams: (0..streams).map(stream).collect(), back: Box::new(back) })
    }

    fn down(&self, node: u16, link: u64) {
        let replication = &self.0;
        {
            let mut links = lock(&replication.links);
            if links.get(&node).is_some_and(|l| l.number == link) {
                links.remove(&node);
            }
        }
        if let Some(peer) = replication.place(node) {
            replication.broadcast(|| ToShard::Down { peer, link });
        }
        replication.tell(ToCoordinator::Down(node, link));
    }
}

/// Returns the frame's body, after checking its kind and length.
fn body(frame: &[u8], wanted: FrameKind) -> Result<&[u8], String> {
    let (head, body) = frame
        .split_first_chunk::<ENVELOPE_BYTES>()
        .ok_or("the peer sent a replication frame that is shorter than a frame header")?;
    let (kind, length) = read_envelope(head).map_err(|e| e.to_string())?;
    match kind == wanted && length == body.len() {
        true => Ok(body),
        false => Err(format!(
            "the peer sent a replication frame of the wrong type or length ({kind:?} frame, {length} \
             bytes)"
        )),
    }
}

/// Decodes the batches of one incoming stream and distributes their records to the shards.
struct PeerStream {
    replication: Arc<Replication>,
    peer: Peer,
    node: u16,
    link: u64,
    stream: u16,
    applied: Arc<StreamProgress>,
    reader: BatchReader,
}

impl Intake for PeerStream {
    fn take(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>> {
        async move {
            let PeerStream { replication, peer, node, link, stream, applied, reader } = self;
            let _numbers_stay = replication.intake.read().await;
            let learned = lock(&replication.counted).entry(*node).or_default().names;
            let (decoded, learned) = {
                let mut names = Learner::new(&replication.policy, learned);
                let shard_of = |tuple: &_| replication.shard_of(tuple);
                let read =
                    reader.read(body(&batch, FrameKind::Batch)?, replication.now(), &mut names, &shard_of);
                let learned = names.keep();
                (read.map_err(|e| e.to_string())?, learned)
            };
            if decoded.learned {
                replication.send_names();
            }
            {
                let mut counted = lock(&replication.counted);
                let counted = counted.entry(*node).or_default();
                counted.names = counted.names.max(learned);
                counted.refused.iter_mut().zip(decoded.refused).for_each(|(sum, n)| *sum += n);
            }
            let (number, sent_at) = (decoded.number, decoded.sent_at);
            let awaited = decoded.awaited || !replication.peers_read_format_1.load(Ordering::Relaxed);
            if awaited {
                applied.awaits(*stream, number);
            }
            // Every worker gets a part of the batch, even an empty one, because the last worker to apply its
            // part acknowledges the batch.
            for (inbox, items) in replication.inboxes().iter().zip(decoded.shards) {
                let (peer, link, stream) = (*peer, *link, *stream);
                inbox.items(ToShard::Items { peer, link, stream, number, sent_at, items }, awaited).await;
            }
            Ok(())
        }
        .boxed()
    }
}

/// Handles a peer's back channel: acknowledgements, capacity reports and resync requests.
struct AckHandler {
    replication: Arc<Replication>,
    peer: Peer,
    node: u16,
    link: u64,
}

impl Intake for AckHandler {
    fn take(&mut self, batch: Bytes) -> BoxFuture<'_, Result<(), String>> {
        async move {
            let AckHandler { replication, peer, node, link } = self;
            let (peer, link) = (*peer, *link);
            match Back::read(body(&batch, FrameKind::Back)?).map_err(|e| e.to_string())? {
                Back::Ack { stream, number } => {
                    let inbox = replication.inboxes().get(usize::from(stream));
                    let inbox = inbox.ok_or_else(|| {
                        format!(
                            "the peer sent an acknowledgement for replication stream {stream}, which does \
                             not exist"
                        )
                    })?;
                    let at = replication.now();
                    inbox.items(ToShard::Acked { peer, link, number, at }, false).await;
                }
                said @ (Back::NoRoom | Back::Room) => {
                    let full = said == Back::NoRoom;
                    replication.broadcast(|| ToShard::Full { peer, link, full });
                    replication.tell(ToCoordinator::PeerRoom(*node, !full));
                }
                Back::Wants { why } => {
                    tracing::info!(
                        node = *node,
                        why = why.name(),
                        "a peer requested a resync of all sessions that this node owns"
                    );
                    replication.tell(ToCoordinator::Resync(*node));
                }
            }
            Ok(())
        }
        .boxed()
    }
}
