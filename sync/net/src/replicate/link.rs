//! The replication link to one peer, which pairs this node's outbound connection with the peer's inbound
//! connection.
//!
//! One task per peer owns both connections, so link events reach the node in order. Records are sent on the
//! outbound connection and received on the inbound one. Acknowledgements return on the connection that
//! carried the records. When either connection ends, the other is closed too, so a link is never half up.

use super::meet::dial;
use super::shared::{ExchangePeer, ExchangeShared, PeerConnection};
use super::stream::{self, Meter, StreamEnd, Use};
use super::wiring::{BACK_QUEUE, FrameSender, PeerLink, QUEUE};
use crate::member::counters::count;
use crate::member::tls::close_reason;
use crate::quic::endpoint::Close;
use crate::quic::hello::printable;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::session::owner::Boot;
use tokio::sync::mpsc::{self, Receiver};
use tokio::task::JoinSet;

/// Delay before reconnecting after the peer violated the protocol or this node rejected the link.
const PENALTY: Duration = Duration::from_secs(1);

/// Maintains the link to a peer, reconnecting as necessary, until the peer is no longer a member.
pub(super) async fn keep(
    exchange: Arc<ExchangeShared>,
    peer: Arc<ExchangePeer>,
    mut arrivals: Receiver<PeerConnection>,
) {
    let (mut out, mut inbound) = (None, None);
    while pair(&exchange, &peer, &mut arrivals, &mut out, &mut inbound).await {
        let (Some(own), Some(theirs)) = (out.take(), inbound.take()) else { continue };
        let end = match peer.only_beats {
            true => stand(&peer, &own, &theirs, &mut arrivals).await,
            false => link(&exchange, &peer, &own, &theirs, &mut arrivals).await,
        };
        peer.status().out = None;
        let (why, text) = end.close(&peer);
        for side in [&own, &theirs] {
            side.connection.close(why.code(), text.as_bytes());
        }
        ended(&exchange, &peer, &end, &text);
        match end {
            LinkEnd::Replaced(side) => inbound = Some(side),
            LinkEnd::Gone => break,
            LinkEnd::Violation(_) | LinkEnd::Unwanted => {
                tokio::select! {
                    () = tokio::time::sleep(PENALTY) => {}
                    () = peer.dialled.removed() => break,
                }
            }
            LinkEnd::Closed(_) => {}
        }
    }
    for side in out.iter().chain(&inbound) {
        side.close(Close::Removed);
    }
}

/// Waits until the outbound and inbound connections are both established to the same peer process. Returns
/// false if the peer is no longer a member.
async fn pair(
    exchange: &Arc<ExchangeShared>,
    peer: &Arc<ExchangePeer>,
    arrivals: &mut Receiver<PeerConnection>,
    out: &mut Option<PeerConnection>,
    inbound: &mut Option<PeerConnection>,
) -> bool {
    let mut dialling = Box::pin(dial(exchange, peer));
    while out.is_none() || inbound.is_none() {
        tokio::select! {
            side = &mut dialling, if out.is_none() => {
                dialling = Box::pin(dial(exchange, peer));
                drop_other(inbound, &side);
                peer.status().out = Some(side.connection.clone());
                *out = Some(side);
            }
            Some(side) = arrivals.recv() => {
                drop_other(out, &side);
                if let Some(old) = inbound.replace(side) {
                    old.close(Close::Replaced);
                }
            }
            () = over(out) => *out = None,
            () = over(inbound) => *inbound = None,
            () = peer.dialled.removed() => return false,
        }
    }
    true
}

/// Closes and removes `held` if it leads to a different peer process than the new connection `met`, which
/// means that the peer has restarted.
fn drop_other(held: &mut Option<PeerConnection>, met: &PeerConnection) {
    if let Some(old) = held.take_if(|held| held.process != met.process) {
        old.close(Close::Replaced);
    }
}

fn over(side: &Option<PeerConnection>) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
    match side {
        Some(side) => Box::pin(async {
            side.connection.closed().await;
        }),
        None => Box::pin(std::future::pending()),
    }
}

/// The reason that a link ended.
enum LinkEnd {
    Closed(String),
    Violation(String),
    /// The peer opened a newer connection.
    Replaced(PeerConnection),
    /// This node rejected the link. Unless there is an internal error, the cause is that it has no free slot
    /// for another peer.
    Unwanted,
    /// The peer is no longer a member.
    Gone,
}

impl LinkEnd {
    /// Returns the close code and reason to send to the peer.
    fn close(&self, peer: &ExchangePeer) -> (Close, String) {
        match self {
            LinkEnd::Closed(why) => (Close::Done, why.clone()),
            LinkEnd::Violation(why) => (Close::Violation, why.clone()),
            LinkEnd::Replaced(_) => (Close::Replaced, "replaced by a newer connection".to_owned()),
            LinkEnd::Unwanted => (
                Close::Refused,
                "one of the two daemons has run out of slots for peers. Restart the daemon that has been \
                 running longer"
                    .to_owned(),
            ),
            LinkEnd::Gone => {
                (Close::Removed, format!("node {} is no longer a member of the cluster", peer.dialled.id))
            }
        }
    }
}

impl From<StreamEnd> for LinkEnd {
    fn from(end: StreamEnd) -> Self {
        match end {
            StreamEnd::Closed(why) => LinkEnd::Closed(why),
            StreamEnd::Violation(why) => LinkEnd::Violation(why),
        }
    }
}

fn ended(exchange: &ExchangeShared, peer: &ExchangePeer, end: &LinkEnd, text: &str) {
    let text = printable(text, 400);
    match end {
        LinkEnd::Violation(_) => {
            count(&peer.counters.refused);
            count(&exchange.shared.counting.messages_refused);
            if let Some(held) = exchange.shared.may_log(&format!("sync violation {}", peer.dialled.id)) {
                tracing::warn!(
                    "closed the replication link to node {} after a protocol violation: {text}{held}",
                    peer.dialled.id
                );
            }
        }
        LinkEnd::Replaced(_) => count(&peer.counters.replaced),
        _ => {}
    }
    if let Some(held) = exchange.shared.may_log(&format!("sync link {}", peer.dialled.id)) {
        tracing::warn!("the replication link to node {} is down: {text}{held}", peer.dialled.id);
    }
    peer.dialled.last().error = Some(text);
}

/// Drop guard that reports the link as down, even if the task is cancelled.
struct LinkGuard<'a> {
    exchange: &'a ExchangeShared,
    peer: &'a ExchangePeer,
    number: u64,
}

impl Drop for LinkGuard<'_> {
    fn drop(&mut self) {
        self.peer.status().link = None;
        self.exchange.links.down(self.peer.node, self.number);
    }
}

/// Keeps a heartbeat-only link open until it ends. The two connections carry no data, and exist only to
/// provide the heartbeat keys.
async fn stand(
    peer: &ExchangePeer,
    own: &PeerConnection,
    theirs: &PeerConnection,
    arrivals: &mut Receiver<PeerConnection>,
) -> LinkEnd {
    peer.dialled.last().error = None;
    peer.status().heartbeats.clone_from(&theirs.greeting.heartbeats);
    tokio::select! {
        end = own.connection.closed() => LinkEnd::Closed(close_reason(&end)),
        end = theirs.connection.closed() => LinkEnd::Closed(close_reason(&end)),
        Some(side) = arrivals.recv() => LinkEnd::Replaced(side),
        () = peer.dialled.removed() => LinkEnd::Gone,
    }
}

/// Reports the link as up, then transfers batches and acknowledgements until a stream or connection ends or
/// the peer is removed.
async fn link(
    exchange: &Arc<ExchangeShared>,
    peer: &Arc<ExchangePeer>,
    own: &PeerConnection,
    theirs: &PeerConnection,
    arrivals: &mut Receiver<PeerConnection>,
) -> LinkEnd {
    let number = exchange.next_link();
    let queues = || (0..exchange.config.streams).map(|_| mpsc::channel::<Vec<u8>>(QUEUE));
    let (senders, batches): (Vec<_>, Vec<_>) = queues().unzip();
    let (back, backs) = mpsc::channel(BACK_QUEUE);
    let it = Boot { node: peer.node, boot: theirs.greeting.boot };
    let intakes = exchange.links.up(PeerLink {
        it,
        number,
        streams: theirs.greeting.streams,
        uptime_ms: theirs.greeting.uptime_ms,
        senders: senders.into_iter().map(FrameSender).collect(),
        back: FrameSender(back),
    });
    let Some(intakes) = intakes.filter(|i| i.streams.len() == usize::from(theirs.greeting.streams)) else {
        return LinkEnd::Unwanted;
    };
    let up = LinkGuard { exchange, peer, number };
    peer.dialled.last().error = None;
    {
        let mut status = peer.status();
        status.link = Some(number);
        status.heartbeats.clone_from(&theirs.greeting.heartbeats);
    }
    count(&peer.counters.links);
    tracing::info!(peer_instance_id = it.boot, "the replication link to node {} is up", it.node);
    let mut tasks = JoinSet::new();
    let (out, inbound, counters) = (&own.connection, &theirs.connection, &peer.counters);
    tasks.spawn(stream::read_records(inbound.clone(), intakes.streams, counters.clone()));
    tasks.spawn(stream::read_back(out.clone(), intakes.back, counters.clone()));
    tasks.spawn(stream::write(inbound.clone(), Use::Back, backs, Meter::backs_out(counters)));
    for (worker, queue) in batches.into_iter().enumerate() {
        let what = Use::Records(worker as u16);
        tasks.spawn(stream::write(out.clone(), what, queue, Meter::batches_out(counters)));
    }
    let end = tokio::select! {
        end = out.closed() => LinkEnd::Closed(close_reason(&end)),
        end = inbound.closed() => LinkEnd::Closed(close_reason(&end)),
        Some(side) = arrivals.recv() => LinkEnd::Replaced(side),
        Some(end) = tasks.join_next() => match end {
            Ok(Ok(())) => LinkEnd::Closed("a replication stream was closed".to_owned()),
            Ok(Err(end)) => end.into(),
            Err(error) => LinkEnd::Closed(error.to_string()),
        },
        () = peer.dialled.removed() => LinkEnd::Gone,
    };
    // Stop the stream tasks first, so that no data is delivered after the link is reported as down.
    tasks.shutdown().await;
    drop(up);
    end
}
