//! Inbound connections: reads, validates and answers a member's hello before anything else is read from its
//! connection.

use super::peers::InboundConnection;
use super::pending_handshakes::{HANDSHAKE_EVICTED_MESSAGE, HANDSHAKE_TIMEOUT, HandshakeSlot};
use super::shared::SharedMemberState;
use crate::quic::endpoint::CloseCode;
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::{
    Hello, HelloRefusal, HelloRefusalCode, HelloResponse, VersionRange, sanitize_for_log,
};
use quinn::{Connection, RecvStream, SendStream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId};
use tokio::time::{Instant, timeout};

/// How long a hello from a peer's new process is held while this node checks whether the old process is still
/// alive. Must exceed the QUIC keep-alive interval.
const DUPLICATE_PROCESS_CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The reason for rejecting an inbound connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AcceptError {
    #[error("{0}")]
    Refused(HelloRefusal),
    #[error("{0}")]
    Message(#[from] MessageError),
    #[error("session replication is not set up for the connecting node yet; that node will retry")]
    NotSetUpYet,
    #[error("{0}")]
    Other(&'static str),
}

impl AcceptError {
    /// Returns true if the connecting node violated the protocol.
    pub(crate) fn is_protocol_violation(&self) -> bool {
        matches!(self, AcceptError::Message(error) if error.is_protocol_violation())
    }
}

/// A connecting member whose hello was accepted but not yet answered, with the stream that carried the hello.
pub(crate) struct PendingHello {
    negotiated_protocol_version: u16,
    pub(crate) hello: Hello,
    send_stream: SendStream,
    pub(crate) receive_stream: RecvStream,
}

impl PendingHello {
    /// Accepts the hello: sends this node's hello and `members`, followed by the bytes in `extra_bytes`, and
    /// finishes the stream.
    pub(crate) async fn accept(
        mut self,
        shared: &SharedMemberState,
        members: BTreeMap<NodeId, Member>,
        extra_bytes: &[u8],
    ) -> Result<(), MessageError> {
        let accepted = HelloResponse::Accepted {
            version: self.negotiated_protocol_version,
            hello: shared.build_hello(),
            members,
        };
        frame::write_message(&mut self.send_stream, MessageKind::HelloResponse, &accepted.encode()).await?;
        self.send_stream.write_all(extra_bytes).await?;
        let _ = self.send_stream.finish();
        Ok(())
    }
}

/// Runs `hello_exchange` with a timeout of `HANDSHAKE_TIMEOUT` plus `DUPLICATE_PROCESS_CHECK_TIMEOUT`, which allows
/// for the check for a duplicate process. Fails early if the connection is evicted from its pending handshake
/// slot.
pub(crate) async fn with_handshake_timeout<T>(
    slot: &HandshakeSlot,
    hello_exchange: impl Future<Output = Result<T, AcceptError>>,
) -> Result<T, AcceptError> {
    tokio::select! {
        result = timeout(HANDSHAKE_TIMEOUT + DUPLICATE_PROCESS_CHECK_TIMEOUT, hello_exchange) => {
            result.unwrap_or(Err(AcceptError::Other("timed out waiting for the hello message from the \
                connecting node")))
        }
        () = slot.wait_evicted() => Err(AcceptError::Other(HANDSHAKE_EVICTED_MESSAGE)),
    }
}

/// Logs the rejection of an inbound connection and closes the connection. `log_suffix` describes the kind of
/// connection in the log message.
pub(crate) async fn reject_connection(
    shared: &SharedMemberState,
    id: NodeId,
    connection: &Connection,
    log_suffix: &str,
    error: &AcceptError,
) {
    if connection.close_reason().is_none()
        && !matches!(error, AcceptError::NotSetUpYet)
        && let Some(suppressed) = shared.try_acquire_log_suffix(&format!("hello {id}{log_suffix} {error}"))
    {
        let from = connection.remote_address();
        tracing::warn!(
            "a connection{log_suffix} from node {id} at {from} was refused: {}{suppressed}",
            sanitize_for_log(&error.to_string(), 400)
        );
    }
    // Give the peer up to a second to read the refusal before closing the connection.
    let _ = timeout(Duration::from_secs(1), connection.closed()).await;
    connection.close(CloseCode::Refused.code(), error.to_string().as_bytes());
}

/// Reads and validates the hello of the member whose certificate identifies it as `id`. If the hello is
/// refused, sends the reason to the peer.
pub(crate) async fn receive_hello(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    connection: &Connection,
) -> Result<PendingHello, AcceptError> {
    let streams = connection.accept_bi().await;
    let (mut send_stream, mut receive_stream) =
        streams.map_err(|e| MessageError::from(quinn::ReadError::from(e)))?;
    let validated = async {
        let bytes = frame::read_message(&mut receive_stream, MessageKind::Hello).await?;
        let (versions, rest) = Hello::split_off_version_range(&bytes)?;
        let version = negotiate_version(shared, versions).map_err(|reason| {
            AcceptError::Refused(HelloRefusal::new(HelloRefusalCode::VersionMismatch, reason))
        })?;
        let hello = Hello::decode(rest)?;
        validate_hello(shared, id, &hello).map_err(AcceptError::Refused)?;
        shared.peers.set_newest_supported_format(id, versions.newest_format());
        check_duplicate_process(shared, id, &hello).await.map_err(AcceptError::Refused)?;
        Ok((version, hello))
    };
    let error = match validated.await {
        Ok((negotiated_protocol_version, hello)) => {
            return Ok(PendingHello { negotiated_protocol_version, hello, send_stream, receive_stream });
        }
        Err(error) => error,
    };
    let refusal = match &error {
        AcceptError::Refused(refusal) => refusal.clone(),
        other => HelloRefusal::new(HelloRefusalCode::IdentityMismatch, other.to_string()),
    };
    let response = HelloResponse::Refused(refusal).encode();
    let _ = frame::write_message(&mut send_stream, MessageKind::HelloResponse, &response).await;
    let _ = send_stream.finish();
    Err(error)
}

/// Returns the newest protocol version that both this node and the peer support. Fails if there is none, or
/// if the peer does not support the cluster's current format.
pub(crate) fn negotiate_version(
    shared: &SharedMemberState,
    peer_versions: VersionRange,
) -> Result<u16, String> {
    let (own, build, state) =
        (shared.protocol_versions, &shared.options.build_string, shared.cluster_state());
    // A joining member has only a placeholder, at index 0, and must accept any leader to learn the real format.
    let (cluster_format, is_format_known) = (state.format, state.applied_index > 0);
    match own.newest_common_version(peer_versions) {
        Some(_) if is_format_known && peer_versions.newest_format() < cluster_format => Err(format!(
            "cluster format version mismatch: the cluster uses version {cluster_format}, but the connecting node \
             only supports versions up to {}. Upgrade the connecting node to the release that node {} runs \
             ({build})",
            peer_versions.newest_format(),
            shared.id
        )),
        Some(version) => Ok(version),
        None => Err(format!(
            "no common protocol version: node {} (build {build}) supports version {own}, but the connecting \
             node supports version {peer_versions}. Upgrade the node that runs the older release",
            shared.id
        )),
    }
}

/// Validates a hello against the certificate's node `id`, the generation, the member list and the recorded
/// store ID. A newer generation from a firewall node fences this node.
fn validate_hello(shared: &Arc<SharedMemberState>, id: NodeId, hello: &Hello) -> Result<(), HelloRefusal> {
    let refuse = |code, text: String| Err(HelloRefusal::new(code, text));
    if (hello.cluster, hello.node) != (shared.cluster_id, id) {
        return refuse(
            HelloRefusalCode::IdentityMismatch,
            format!(
                "identity mismatch: the hello message is from node {} of cluster {}, but the certificate is \
                 for node {id} of cluster {}",
                hello.node, hello.cluster, shared.cluster_id
            ),
        );
    }
    let state = shared.cluster_state();
    shared.on_recovery_generation_reported(id, hello.cluster_generation);
    if !shared.is_member() {
        return refuse(
            HelloRefusalCode::ResponderNotMember,
            format!("the receiving node (node {}) is no longer a member of the cluster", shared.id),
        );
    }
    if hello.cluster_generation != shared.recovery_generation {
        let mut refusal = HelloRefusal::new(
            HelloRefusalCode::Fenced,
            format!(
                "`tidegate cluster recover` rebuilt the cluster without node {id}. Join node {id} again with \
                 a new token and an empty cluster directory"
            ),
        );
        refusal.newer_generation = u64::from(shared.recovery_generation);
        return match hello.cluster_generation < shared.recovery_generation {
            true => Err(refusal),
            false => refuse(
                HelloRefusalCode::IdentityMismatch,
                format!(
                    "node {id} says that it belongs to a cluster rebuilt by `tidegate cluster recover`. \
                     Node {0} does not trust this, because it does not list node {id} as a firewall node",
                    shared.id
                ),
            ),
        };
    }
    if let Some(name) = state.removed_members.get(&id) {
        return refuse(
            HelloRefusalCode::Removed,
            format!("node {id} ({name}) was removed from the cluster: it can join again as a new node"),
        );
    }
    let members = shared.known_members();
    let Some(member) = members.get(&id) else {
        return refuse(
            HelloRefusalCode::UnknownNode,
            format!("node {id} is not in the member list of node {}", shared.id),
        );
    };
    if member.store != hello.store {
        return refuse(
            HelloRefusalCode::StoreMismatch,
            format!(
                "node {id} ({}) has a different Raft store from the one it joined with (the store was wiped \
                 or replaced): run `tidegate cluster remove {}`, then join the node again with an empty \
                 cluster directory",
                member.name, member.name
            ),
        );
    }
    Ok(())
}

/// Refuses the hello if another process with the same node ID is still connected and sending packets. Two
/// processes with one identity (from a copied directory) would vote twice. A restarted process is admitted
/// once the old connection closes or has been silent for [`DUPLICATE_PROCESS_CHECK_TIMEOUT`].
async fn check_duplicate_process(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    hello: &Hello,
) -> Result<(), HelloRefusal> {
    let Some(old) = shared.peers.inbound_connection(id).filter(|old| old.process_id != hello.process_id)
    else {
        return Ok(());
    };
    let deadline = Instant::now() + DUPLICATE_PROCESS_CHECK_TIMEOUT;
    let datagrams_received = |old: &InboundConnection| old.connection.stats().udp_rx.datagrams;
    // Let packets that were in flight when the old process died arrive first.
    tokio::time::sleep(Duration::from_millis(150)).await;
    let before = datagrams_received(&old);
    while Instant::now() < deadline {
        let is_alive = datagrams_received(&old) > before;
        if old.connection.close_reason().is_some() {
            return Ok(());
        }
        if is_alive {
            let address = old.connection.remote_address();
            return Err(HelloRefusal::new(
                HelloRefusalCode::DuplicateProcess,
                format!(
                    "two nodes share one identity: another node with ID {id} is already connected from \
                     {address}. This happens when a cluster directory is copied. Stop one of the two nodes and \
                     join it as a new node"
                ),
            ));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
