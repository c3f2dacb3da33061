//! Outbound connections: tries a member's addresses, in order of preference, until the expected member answers.

use super::peer::{LastDialResult, PeerDialState};
use super::shared::SharedMemberState;
use super::tls::{self, TlsConfigs};
use crate::pki;
use crate::quic::endpoint::{CONNECT_TIMEOUT, CloseCode, QuicEndpoints};
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::{Hello, HelloRefusal, HelloRefusalCode, HelloResponse};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId};
use tokio::time::{Instant, timeout};

/// Timeout for the hello exchange. It allows for the time that the peer may spend checking whether an older
/// process of this node is still alive.
const HELLO_TIMEOUT: Duration = Duration::from_secs(6);
/// The next address is tried after a failure, or in parallel after this time without an answer (as in RFC 8305).
const ADDRESS_HEAD_START: Duration = Duration::from_millis(200);
/// Failures are logged only after this time, because a member that has just joined or started needs a moment to accept.
const QUIET_RETRY_TIME: Duration = Duration::from_secs(2);

/// Dial settings for one kind of connection (control or session replication).
pub(crate) struct DialSettings {
    /// Text that follows "cannot connect to node N" in log messages.
    pub(crate) connect_failure_log_suffix: &'static str,
    /// The initial and maximum backoff between rounds over a peer's addresses.
    pub(crate) backoff_range: (Duration, Duration),
    pub(crate) select_client_config: fn(&TlsConfigs) -> &quinn::ClientConfig,
}

/// An error from connecting to a member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Refused(HelloRefusal),
    #[error("the hello exchange failed: {0}")]
    Hello(#[from] MessageError),
    #[error("the peer did not answer the cluster hello message within {} s", HELLO_TIMEOUT.as_secs())]
    HelloTimeout,
}

/// Connects to a peer, retrying with exponential backoff until a connection is established and `set_up`
/// succeeds on it. `set_up` performs the hello exchange and any other initial messages.
pub(crate) async fn dial<T, F: Future<Output = Result<T, DialError>>>(
    shared: &Arc<SharedMemberState>,
    peer: &PeerDialState,
    settings: &DialSettings,
    only_address: Option<SocketAddr>,
    set_up: impl Fn(Connection) -> F,
) -> T {
    let started_at = Instant::now();
    let mut backoff = settings.backoff_range.0;
    let mut addresses = peer.addresses.subscribe();
    loop {
        let mut candidates = addresses.borrow_and_update().clone();
        // Also try the source address of the peer's inbound connection. A peer whose address has changed can
        // announce the new one to the cluster only after it has been reached.
        candidates.extend(shared.peers.new_address_from_inbound_connection(peer.id, &candidates));
        candidates.retain(|it| only_address.is_none_or(|only| only == *it));
        let preferred = peer.preferred_address();
        candidates.sort_by_key(|it| Some(it.ip()) != preferred);
        let mut errors = Vec::new();
        let handshake = |(address, source): (SocketAddr, Option<IpAddr>)| async move {
            (address, source, connect_to_member(shared, peer.id, settings, address, source).await)
        };
        let mut paths: Vec<(SocketAddr, Option<IpAddr>)> = Vec::new();
        for address in candidates {
            let sources = QuicEndpoints::sources_for(address, &shared.advertised_addresses);
            paths.extend(sources.into_iter().map(|source| (address, source)));
        }
        let (mut untried, mut handshakes) = (paths.into_iter(), FuturesUnordered::new());
        loop {
            handshakes.extend(untried.next().map(handshake));
            let Ok(finished) = timeout(ADDRESS_HEAD_START, handshakes.next()).await else { continue };
            let Some((address, source, connected)) = finished else { break };
            match async { set_up_connection(connected?, &set_up).await }.await {
                Ok(established) => {
                    *peer.last_dial() = LastDialResult { address: Some(address), error: None };
                    return established;
                }
                Err(error) => errors.push(match source {
                    Some(source) => format!("{address} from {source}: {error}"),
                    None => format!("{address}: {error}"),
                }),
            }
        }
        record_dial_failure(peer, shared, settings, errors.join("; "), started_at);
        tokio::select! {
            () = sleep_with_jitter(backoff) => backoff = (backoff * 2).min(settings.backoff_range.1),
            () = peer.inbound_connection_notify.notified() => backoff = settings.backoff_range.0,
            _ = addresses.changed() => backoff = settings.backoff_range.0,
        }
    }
}

fn record_dial_failure(
    peer: &PeerDialState,
    shared: &SharedMemberState,
    settings: &DialSettings,
    error: String,
    dialling_since: Instant,
) {
    let log_suffix = settings.connect_failure_log_suffix;
    let is_new = peer.last_dial().error.replace(error.clone()).as_ref() != Some(&error);
    if dialling_since.elapsed() < QUIET_RETRY_TIME {
        return;
    }
    // Log a new error immediately, and rate-limit a repeated one.
    let suppressed = shared.try_acquire_log_suffix(&format!("dial {}{log_suffix} {error}", peer.id));
    if let Some(suppressed) = suppressed.or_else(|| is_new.then(String::new)) {
        tracing::warn!("cannot connect to node {}{log_suffix}: {error}{suppressed}", peer.id);
    }
}

/// Sleeps for a random 50% to 100% of `backoff`, so that nodes that disconnected together do not reconnect at
/// the same moment.
pub(crate) async fn sleep_with_jitter(backoff: Duration) {
    tokio::time::sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
}

async fn connect_to_member(
    shared: &SharedMemberState,
    peer: NodeId,
    settings: &DialSettings,
    address: SocketAddr,
    source: Option<IpAddr>,
) -> Result<Connection, DialError> {
    let endpoints =
        shared.endpoints.get().ok_or_else(|| DialError::Failed("this node is still starting".to_owned()))?;
    let endpoint = endpoints.outbound_for(address, source).map_err(DialError::Failed)?;
    let config = (settings.select_client_config)(&shared.tls.load()).clone();
    let name = pki::node_dns_name(shared.cluster_id, peer);
    connect(&endpoint, address, config, &name).await.map_err(DialError::Failed)
}

async fn set_up_connection<T, F: Future<Output = Result<T, DialError>>>(
    connection: Connection,
    set_up: impl Fn(Connection) -> F,
) -> Result<T, DialError> {
    let result =
        timeout(HELLO_TIMEOUT, set_up(connection.clone())).await.unwrap_or(Err(DialError::HelloTimeout));
    if let Err(error) = &result {
        connection.close(CloseCode::Refused.code(), error.to_string().as_bytes());
    }
    result
}

/// Performs one QUIC handshake with `address`, with a timeout of [`CONNECT_TIMEOUT`].
pub(crate) async fn connect(
    endpoint: &Endpoint,
    address: SocketAddr,
    config: quinn::ClientConfig,
    name: &str,
) -> Result<Connection, String> {
    let connecting = endpoint.connect_with(config, address, name).map_err(|e| e.to_string())?;
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map_err(|e| tls::describe_connection_error(&e)),
        Err(_) => Err(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs())),
    }
}

/// A peer's acceptance of a hello: its own hello, its member list, and the stream on which more data may
/// follow.
pub(crate) struct HelloAcceptance {
    pub(crate) peer_hello: Hello,
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) receive_stream: RecvStream,
}

/// Sends this node's hello followed by the bytes in `extra_bytes`, and verifies that the response comes from
/// `peer`. If the peer is a firewall node and reports that this node was removed or fenced, this node
/// permanently leaves the cluster.
pub(crate) async fn send_hello(
    shared: &Arc<SharedMemberState>,
    peer: NodeId,
    connection: &Connection,
    extra_bytes: &[u8],
) -> Result<HelloAcceptance, DialError> {
    let close_error = |e: ConnectionError| DialError::Failed(tls::describe_connection_error(&e));
    let (mut send, mut receive_stream) = connection.open_bi().await.map_err(close_error)?;
    let response = async {
        frame::write_message(
            &mut send,
            MessageKind::Hello,
            &shared.build_hello().encode(shared.protocol_versions),
        )
        .await?;
        send.write_all(extra_bytes).await?;
        let _ = send.finish();
        HelloResponse::decode(&frame::read_message(&mut receive_stream, MessageKind::HelloResponse).await?)
    };
    match response.await {
        Ok(HelloResponse::Accepted { version, hello: peer_hello, members }) => {
            verify_hello_response(shared, peer, version, &peer_hello)?;
            Ok(HelloAcceptance { peer_hello, members, receive_stream })
        }
        Ok(HelloResponse::Refused(refusal)) => {
            handle_refusal(shared, peer, &refusal);
            Err(DialError::Refused(refusal))
        }
        // If the certificate was rejected, the connection's close reason explains the failure and the stream
        // error does not.
        Err(error) => Err(connection.close_reason().map_or(error.into(), close_error)),
    }
}

/// Updates this node's membership state if the refusal comes from a firewall node and says that this node was
/// removed or fenced.
fn handle_refusal(shared: &Arc<SharedMemberState>, peer: NodeId, refusal: &HelloRefusal) {
    match refusal.code {
        HelloRefusalCode::Removed => shared.on_own_removal_reported(peer),
        HelloRefusalCode::Fenced => shared.on_recovery_generation_reported(
            peer,
            u32::try_from(refusal.newer_generation).unwrap_or(u32::MAX),
        ),
        _ => {}
    }
}

/// Verifies the protocol version, identity, generation and store ID in the response from `peer`. A newer
/// recovery generation from a firewall node fences this node.
fn verify_hello_response(
    shared: &Arc<SharedMemberState>,
    peer: NodeId,
    version: u16,
    hello: &Hello,
) -> Result<(), DialError> {
    let fail = |message: &str| Err(DialError::Failed(message.to_owned()));
    if version < shared.protocol_versions.min || version > shared.protocol_versions.max {
        return fail(&format!(
            "protocol mismatch: node {peer} chose a protocol version that this node did not offer"
        ));
    }
    if (hello.cluster, hello.node) != (shared.cluster_id, peer) {
        return fail(&format!(
            "the peer has the certificate of node {peer}, but claims a different node ID or cluster ID"
        ));
    }
    if hello.cluster_generation > shared.recovery_generation {
        shared.on_recovery_generation_reported(peer, hello.cluster_generation);
        return fail(&format!(
            "node {peer} reports that `tidegate cluster recover` rebuilt the cluster without this node. This \
             node may now deny all traffic. Check `tidegate status`"
        ));
    }
    if hello.cluster_generation < shared.recovery_generation {
        return fail(&format!(
            "node {peer} must join the cluster again, because `tidegate cluster recover` rebuilt the cluster \
             without it"
        ));
    }
    match shared.known_members().get(&peer).is_some_and(|m| m.store == hello.store) {
        true => Ok(()),
        false => fail(&format!(
            "node {peer} has lost its cluster data (the Raft store was wiped or replaced). Remove node \
             {peer} from the cluster and join it again"
        )),
    }
}
