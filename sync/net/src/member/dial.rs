//! Outbound connections: tries a member's addresses in turn until the expected member answers.

use super::peer::{DialledPeer, LastDial};
use super::shared::MemberShared;
use super::tls::{self, Tls};
use crate::pki;
use crate::quic::endpoint::{CONNECT, Close};
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::{Hello, HelloAnswer, HelloCode, HelloRefusal};
use quinn::{Connection, ConnectionError, Endpoint, RecvStream};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId};
use tokio::time::timeout;

/// Timeout for the hello exchange. It allows for the time that the peer may spend checking whether an older
/// process of this node is still alive.
const HELLO: Duration = Duration::from_secs(6);

/// Dial settings for one kind of connection (control or session replication).
pub(crate) struct Purpose {
    /// Text that follows "cannot connect to node N" in log messages.
    pub(crate) words: &'static str,
    /// The initial and maximum backoff between rounds over a peer's addresses.
    pub(crate) pauses: (Duration, Duration),
    pub(crate) config: fn(&Tls) -> &quinn::ClientConfig,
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
    #[error("the peer did not answer the cluster hello message within {} s", HELLO.as_secs())]
    Late,
}

/// Connects to a peer, retrying with exponential backoff until a connection is established and `meet`
/// succeeds on it. `meet` performs the hello exchange and any other initial messages.
pub(crate) async fn dial<T, F: Future<Output = Result<T, DialError>>>(
    shared: &Arc<MemberShared>,
    peer: &DialledPeer,
    purpose: &Purpose,
    meet: impl Fn(Connection) -> F,
) -> T {
    let mut pause = purpose.pauses.0;
    let mut addresses = peer.addresses.subscribe();
    loop {
        let mut round = addresses.borrow_and_update().clone();
        // Also try the source address of the peer's inbound connection. A peer whose address has changed can
        // announce the new one to the cluster only after it has been reached.
        round.extend(shared.peers.calls_from(peer.id, &round));
        let mut errors = Vec::new();
        for address in round {
            match dial_at(shared, peer.id, purpose, address, &meet).await {
                Ok(met) => {
                    *peer.last() = LastDial { address: Some(address), error: None };
                    return met;
                }
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        failed(peer, shared, purpose, errors.join("; "));
        tokio::select! {
            () = pause_about(pause) => pause = (pause * 2).min(purpose.pauses.1),
            () = peer.is_there.notified() => pause = purpose.pauses.0,
            _ = addresses.changed() => pause = purpose.pauses.0,
        }
    }
}

fn failed(peer: &DialledPeer, shared: &MemberShared, purpose: &Purpose, error: String) {
    peer.failures.fetch_add(1, Relaxed);
    let words = purpose.words;
    let is_new = peer.last().error.replace(error.clone()).as_ref() != Some(&error);
    // Log a new error immediately, and rate-limit a repeated one.
    let held = shared.may_log(&format!("dial {}{words} {error}", peer.id));
    if let Some(held) = held.or_else(|| is_new.then(String::new)) {
        tracing::warn!("cannot connect to node {}{words}: {error}{held}", peer.id);
    }
}

/// Sleeps for a random 50% to 100% of `pause`, so that nodes that disconnected together do not reconnect at
/// the same moment.
pub(crate) async fn pause_about(pause: Duration) {
    tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
}

async fn dial_at<T, F: Future<Output = Result<T, DialError>>>(
    shared: &Arc<MemberShared>,
    peer: NodeId,
    purpose: &Purpose,
    address: SocketAddr,
    meet: impl Fn(Connection) -> F,
) -> Result<T, DialError> {
    let endpoints =
        shared.endpoints.get().ok_or_else(|| DialError::Failed("this node is still starting".to_owned()))?;
    let endpoint = endpoints.to(address).map_err(DialError::Failed)?;
    let config = (purpose.config)(&shared.tls.load()).clone();
    let name = pki::node_name(shared.cluster, peer);
    let connection = connect(endpoint, address, config, &name).await.map_err(DialError::Failed)?;
    let met = timeout(HELLO, meet(connection.clone())).await.unwrap_or(Err(DialError::Late));
    if let Err(error) = &met {
        connection.close(Close::Refused.code(), error.to_string().as_bytes());
    }
    met
}

/// Performs one QUIC handshake with `address`, with a timeout of [`CONNECT`].
pub(crate) async fn connect(
    endpoint: &Endpoint,
    address: SocketAddr,
    config: quinn::ClientConfig,
    name: &str,
) -> Result<Connection, String> {
    let connecting = endpoint.connect_with(config, address, name).map_err(|e| e.to_string())?;
    match timeout(CONNECT, connecting).await {
        Ok(connected) => connected.map_err(|e| tls::close_reason(&e)),
        Err(_) => Err(format!("no answer within {} s", CONNECT.as_secs())),
    }
}

/// A peer's acceptance of a hello: its own hello, its member list, and the stream on which more data may
/// follow.
pub(crate) struct Answered {
    pub(crate) hello: Hello,
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) receive: RecvStream,
}

/// Sends this node's hello followed by the bytes in `more`, and verifies that the response comes from `peer`.
/// If the peer is a firewall node and reports that this node was removed or fenced, this node permanently
/// leaves the cluster.
pub(crate) async fn say_hello(
    shared: &Arc<MemberShared>,
    peer: NodeId,
    connection: &Connection,
    more: &[u8],
) -> Result<Answered, DialError> {
    let closed = |e: ConnectionError| DialError::Failed(tls::close_reason(&e));
    let (mut send, mut receive) = connection.open_bi().await.map_err(closed)?;
    let answer = async {
        frame::write_message(&mut send, MessageKind::Hello, &shared.hello().write(shared.versions)).await?;
        send.write_all(more).await?;
        let _ = send.finish();
        HelloAnswer::read(&frame::read_message(&mut receive, MessageKind::HelloAnswer).await?)
    };
    match answer.await {
        Ok(HelloAnswer::Accepted { version, hello, members }) => {
            check(shared, peer, version, &hello)?;
            Ok(Answered { hello, members, receive })
        }
        Ok(HelloAnswer::Refused(refusal)) => {
            learn(shared, peer, &refusal);
            Err(DialError::Refused(refusal))
        }
        // If the certificate was rejected, the connection's close reason explains the failure and the stream
        // error does not.
        Err(error) => Err(connection.close_reason().map_or(error.into(), closed)),
    }
}

/// Updates this node's membership state if the refusal comes from a firewall node and says that this node was
/// removed or fenced.
fn learn(shared: &Arc<MemberShared>, peer: NodeId, refusal: &HelloRefusal) {
    match refusal.code {
        HelloCode::Removed => shared.learn_removal(peer),
        HelloCode::Fenced => shared.learn_generation(peer, u32::try_from(refusal.number).unwrap_or(u32::MAX)),
        _ => {}
    }
}

/// Verifies the protocol version, identity, generation and store ID in the response from `peer`. A newer
/// recovery generation from a firewall node fences this node.
fn check(shared: &Arc<MemberShared>, peer: NodeId, version: u16, it: &Hello) -> Result<(), DialError> {
    let wrong = |what: &str| Err(DialError::Failed(what.to_owned()));
    if version < shared.versions.min || version > shared.versions.max {
        return wrong(&format!(
            "protocol mismatch: node {peer} chose a protocol version that this node did not offer"
        ));
    }
    if (it.cluster, it.node) != (shared.cluster, peer) {
        return wrong(&format!(
            "the peer has the certificate of node {peer}, but claims a different node ID or cluster ID"
        ));
    }
    if it.generation > shared.generation {
        shared.learn_generation(peer, it.generation);
        return wrong(&format!(
            "node {peer} reports that `tidegate cluster recover` rebuilt the cluster without this node. This \
             node may now deny all traffic. Check `tidegate status`"
        ));
    }
    if it.generation < shared.generation {
        return wrong(&format!(
            "node {peer} must join the cluster again, because `tidegate cluster recover` rebuilt the cluster \
             without it"
        ));
    }
    match shared.known_members().get(&peer).is_some_and(|m| m.store == it.store) {
        true => Ok(()),
        false => wrong(&format!(
            "node {peer} has lost its cluster data (the Raft store was wiped or replaced). Remove node \
             {peer} from the cluster and join it again"
        )),
    }
}
