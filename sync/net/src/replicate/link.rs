//! The replication link to one peer, which pairs this node's outbound connection with the peer's inbound
//! connection.
//!
//! One task per peer owns both connections, so link events reach the node in order. Records are sent on the
//! outbound connection and received on the inbound one. Acknowledgements return on the connection that
//! carried the records. When either connection ends, the other is closed too, so a link is never half up.

use super::interfaces::{ACK_QUEUE_CAPACITY, BATCH_QUEUE_CAPACITY, FrameSender, PeerLink};
use super::lossy_path::PathMonitor;
use super::setup::dial;
use super::shared::{PeerConnection, ReplicationPeer, SharedTransportState};
use super::stream::{self, StreamError, StreamKind};
use crate::member::counters::increment;
use crate::member::tls::describe_connection_error;
use crate::quic::endpoint::CloseCode;
use crate::quic::hello::sanitize_for_log;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tokio::sync::mpsc::{self, Receiver};
use tokio::task::JoinSet;

/// Delay before reconnecting after the peer violated the protocol or this node rejected the link.
const RECONNECT_DELAY_AFTER_REJECTION: Duration = Duration::from_secs(1);

/// Maintains the link to a peer, reconnecting as necessary, until the peer is no longer a member.
pub(super) async fn maintain_link(
    transport: Arc<SharedTransportState>,
    peer: Arc<ReplicationPeer>,
    mut inbound_rx: Receiver<PeerConnection>,
) {
    let (mut outbound, mut inbound) = (None, None);
    let mut paths = PathMonitor::new(&transport, &peer);
    while wait_for_both_connections(&transport, &peer, &mut inbound_rx, &mut outbound, &mut inbound).await {
        let (Some(outbound_side), Some(inbound_side)) = (outbound.take(), inbound.take()) else { continue };
        let end = match peer.heartbeats_only {
            true => run_heartbeat_only_link(&peer, &outbound_side, &inbound_side, &mut inbound_rx).await,
            false => {
                run_link(&transport, &peer, &outbound_side, &inbound_side, &mut inbound_rx, &mut paths).await
            }
        };
        peer.status().outbound_connection = None;
        let (close_code, message) = end.close_code_and_message(&peer);
        for side in [&outbound_side, &inbound_side] {
            side.connection.close(close_code.code(), message.as_bytes());
        }
        record_link_down(&transport, &peer, &end, &message);
        match end {
            LinkDownReason::Replaced(side) => {
                // A peer that has not restarted may be leaving a network whose fault only it can see.
                if side.process_instance_id == inbound_side.process_instance_id {
                    peer.dial_state.prefer_briefly(side.connection.remote_address().ip());
                }
                inbound = Some(side);
            }
            LinkDownReason::Moved(side) => {
                peer.status().outbound_connection = Some(side.connection.clone());
                outbound = Some(side);
            }
            LinkDownReason::PeerRemoved => break,
            LinkDownReason::Violation(_) | LinkDownReason::Rejected => {
                tokio::select! {
                    () = tokio::time::sleep(RECONNECT_DELAY_AFTER_REJECTION) => {}
                    () = peer.dial_state.wait_removed() => break,
                }
            }
            LinkDownReason::Closed(_) => {}
        }
    }
    for side in outbound.iter().chain(&inbound) {
        side.close(CloseCode::Removed);
    }
}

/// Waits until the outbound and inbound connections are both established to the same peer process. Returns
/// false if the peer is no longer a member.
async fn wait_for_both_connections(
    transport: &Arc<SharedTransportState>,
    peer: &Arc<ReplicationPeer>,
    inbound_rx: &mut Receiver<PeerConnection>,
    outbound: &mut Option<PeerConnection>,
    inbound: &mut Option<PeerConnection>,
) -> bool {
    let mut dialling = Box::pin(dial(transport, peer, None));
    while outbound.is_none() || inbound.is_none() {
        tokio::select! {
            side = &mut dialling, if outbound.is_none() => {
                dialling = Box::pin(dial(transport, peer, None));
                close_if_peer_restarted(inbound, &side);
                peer.status().outbound_connection = Some(side.connection.clone());
                *outbound = Some(side);
            }
            Some(side) = inbound_rx.recv() => {
                close_if_peer_restarted(outbound, &side);
                if let Some(old) = inbound.replace(side) {
                    old.close(CloseCode::Replaced);
                }
            }
            () = wait_closed(outbound) => *outbound = None,
            () = wait_closed(inbound) => *inbound = None,
            () = peer.dial_state.wait_removed() => return false,
        }
    }
    true
}

/// Closes and removes `existing` if it leads to a different peer process than the new connection `new_side`,
/// which means that the peer has restarted.
fn close_if_peer_restarted(existing: &mut Option<PeerConnection>, new_side: &PeerConnection) {
    if let Some(old) =
        existing.take_if(|existing| existing.process_instance_id != new_side.process_instance_id)
    {
        old.close(CloseCode::Replaced);
    }
}

fn wait_closed(side: &Option<PeerConnection>) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
    match side {
        Some(side) => Box::pin(async {
            side.connection.closed().await;
        }),
        None => Box::pin(std::future::pending()),
    }
}

/// The reason that a link ended.
enum LinkDownReason {
    Closed(String),
    Violation(String),
    /// The peer opened a newer connection.
    Replaced(PeerConnection),
    /// This node opened a connection over a better network.
    Moved(PeerConnection),
    /// This node rejected the link. Unless there is an internal error, the cause is that it has no free slot
    /// for another peer.
    Rejected,
    /// The peer is no longer a member.
    PeerRemoved,
}

impl LinkDownReason {
    /// Returns the close code and reason to send to the peer.
    fn close_code_and_message(&self, peer: &ReplicationPeer) -> (CloseCode, String) {
        match self {
            LinkDownReason::Closed(reason) => (CloseCode::Done, reason.clone()),
            LinkDownReason::Violation(reason) => (CloseCode::ProtocolViolation, reason.clone()),
            LinkDownReason::Replaced(_) => (CloseCode::Replaced, "replaced by a newer connection".to_owned()),
            LinkDownReason::Moved(_) => {
                (CloseCode::Replaced, "it is moving away from a network that loses packets".to_owned())
            }
            LinkDownReason::Rejected => (
                CloseCode::Refused,
                "one of the two daemons has no free slot for another peer. Check `tidegate cluster members` \
                 on both nodes"
                    .to_owned(),
            ),
            LinkDownReason::PeerRemoved => (
                CloseCode::Removed,
                format!("node {} is no longer a member of the cluster", peer.dial_state.id),
            ),
        }
    }
}

impl From<StreamError> for LinkDownReason {
    fn from(end: StreamError) -> Self {
        match end {
            StreamError::Closed(reason) => LinkDownReason::Closed(reason),
            StreamError::Violation(reason) => LinkDownReason::Violation(reason),
        }
    }
}

fn record_link_down(
    transport: &SharedTransportState,
    peer: &ReplicationPeer,
    end: &LinkDownReason,
    message: &str,
) {
    let message = sanitize_for_log(message, 400);
    if let LinkDownReason::Violation(_) = end {
        increment(&peer.counters.protocol_violations);
        increment(&transport.local_member.counters.messages_refused);
        if let Some(suppressed) =
            transport.local_member.try_acquire_log_suffix(&format!("sync violation {}", peer.dial_state.id))
        {
            tracing::warn!(
                "closed the replication link to node {} after a protocol violation: {message}{suppressed}",
                peer.dial_state.id
            );
        }
    }
    if let Some(suppressed) =
        transport.local_member.try_acquire_log_suffix(&format!("sync link {}", peer.dial_state.id))
    {
        tracing::warn!("the replication link to node {} is down: {message}{suppressed}", peer.dial_state.id);
    }
    peer.dial_state.last_dial().error = Some(message);
}

/// Drop guard that reports the link as down, even if the task is cancelled.
struct LinkDownGuard<'a> {
    transport: &'a SharedTransportState,
    peer: &'a ReplicationPeer,
    link_number: u64,
}

impl Drop for LinkDownGuard<'_> {
    fn drop(&mut self) {
        self.peer.status().link_number = None;
        self.transport.link_observer.on_link_down(self.peer.node, self.link_number);
    }
}

/// Keeps a heartbeat-only link open until it ends. The two connections carry no data, and exist only to
/// provide the heartbeat keys.
async fn run_heartbeat_only_link(
    peer: &ReplicationPeer,
    outbound_side: &PeerConnection,
    inbound_side: &PeerConnection,
    inbound_rx: &mut Receiver<PeerConnection>,
) -> LinkDownReason {
    peer.dial_state.last_dial().error = None;
    peer.status().heartbeat_addresses.clone_from(&inbound_side.greeting.heartbeat_addresses);
    tokio::select! {
        end = outbound_side.connection.closed() => LinkDownReason::Closed(describe_connection_error(&end)),
        end = inbound_side.connection.closed() => LinkDownReason::Closed(describe_connection_error(&end)),
        Some(side) = inbound_rx.recv() => LinkDownReason::Replaced(side),
        () = peer.dial_state.wait_removed() => LinkDownReason::PeerRemoved,
    }
}

/// Reports the link as up, then transfers batches and acknowledgements until a stream or connection ends or
/// the peer is removed.
async fn run_link(
    transport: &Arc<SharedTransportState>,
    peer: &Arc<ReplicationPeer>,
    outbound_side: &PeerConnection,
    inbound_side: &PeerConnection,
    inbound_rx: &mut Receiver<PeerConnection>,
    paths: &mut PathMonitor<'_>,
) -> LinkDownReason {
    let link_number = transport.next_link_number();
    let queues =
        || (0..transport.config.stream_count).map(|_| mpsc::channel::<Vec<u8>>(BATCH_QUEUE_CAPACITY));
    let (senders, batch_queues): (Vec<_>, Vec<_>) = queues().unzip();
    let (ack_tx, ack_rx) = mpsc::channel(ACK_QUEUE_CAPACITY);
    let incarnation = NodeIncarnation { node: peer.node, incarnation: inbound_side.greeting.incarnation };
    let receivers = transport.link_observer.on_link_up(PeerLink {
        incarnation,
        link_number,
        stream_count: inbound_side.greeting.stream_count,
        peer_uptime_at_connect_ms: inbound_side.greeting.uptime_ms,
        record_senders: senders.into_iter().map(FrameSender).collect(),
        ack_sender: FrameSender(ack_tx),
    });
    let Some(receivers) =
        receivers.filter(|i| i.record_receivers.len() == usize::from(inbound_side.greeting.stream_count))
    else {
        return LinkDownReason::Rejected;
    };
    let link_guard = LinkDownGuard { transport, peer, link_number };
    peer.dial_state.last_dial().error = None;
    {
        let mut status = peer.status();
        status.link_number = Some(link_number);
        status.heartbeat_addresses.clone_from(&inbound_side.greeting.heartbeat_addresses);
    }
    increment(&peer.counters.links_established);
    tracing::info!(
        peer_instance_id = incarnation.incarnation,
        "the replication link to node {} is up",
        incarnation.node
    );
    let mut tasks = JoinSet::new();
    let (outbound, inbound, counters) = (&outbound_side.connection, &inbound_side.connection, &peer.counters);
    tasks.spawn(stream::read_record_streams(inbound.clone(), receivers.record_receivers, counters.clone()));
    tasks.spawn(stream::read_acks(outbound.clone(), receivers.ack_receiver, counters.clone()));
    tasks.spawn(stream::write_stream(inbound.clone(), StreamKind::Acks, ack_rx, counters.clone()));
    for (worker, queue) in batch_queues.into_iter().enumerate() {
        let kind = StreamKind::Records(worker as u16);
        tasks.spawn(stream::write_stream(outbound.clone(), kind, queue, counters.clone()));
    }
    let end = tokio::select! {
        // A peer that moves closes the old connections right after it has opened the new one.
        biased;
        Some(side) = inbound_rx.recv() => LinkDownReason::Replaced(side),
        side = paths.wait_for_better_connection(outbound, inbound) => LinkDownReason::Moved(side),
        end = outbound.closed() => LinkDownReason::Closed(describe_connection_error(&end)),
        end = inbound.closed() => LinkDownReason::Closed(describe_connection_error(&end)),
        end = wait_for_network_loss(transport, peer, inbound_side) => end,
        Some(end) = tasks.join_next() => match end {
            Ok(Ok(())) => LinkDownReason::Closed("a replication stream was closed".to_owned()),
            Ok(Err(end)) => end.into(),
            Err(error) => LinkDownReason::Closed(error.to_string()),
        },
        () = peer.dial_state.wait_removed() => LinkDownReason::PeerRemoved,
    };
    // Stop the stream tasks first, so that no data is delivered after the link is reported as down.
    tasks.shutdown().await;
    drop(link_guard);
    end
}

/// Waits until the peer's heartbeats stop at the address that it has connected to, but continue at another. QUIC
/// would take seconds to notice. The peer watches the other connection.
async fn wait_for_network_loss(
    transport: &SharedTransportState,
    peer: &ReplicationPeer,
    inbound_side: &PeerConnection,
) -> LinkDownReason {
    let local_ip = inbound_side.connection.local_ip().map(|ip| ip.to_canonical());
    let index: Option<usize> =
        transport.advertised_heartbeat_addresses.iter().position(|it| Some(it.ip()) == local_ip);
    loop {
        peer.counters.silence.fell_silent.notified().await;
        if index.is_some_and(|index| peer.counters.silence.is_silent(index)) {
            return LinkDownReason::Closed("heartbeats have stopped on its network".to_owned());
        }
    }
}
