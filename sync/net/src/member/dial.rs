//! How a member reaches another one: its addresses in turn, until one answers as the member that was meant.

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

/// How long hellos may take: the other side may look for a while whether an older process of this node is still alive.
const HELLO: Duration = Duration::from_secs(6);

/// What connections are dialled for.
pub(crate) struct Purpose {
    /// For log lines, behind "not reached".
    pub(crate) words: &'static str,
    /// First and longest pause between rounds over a peer's addresses.
    pub(crate) pauses: (Duration, Duration),
    pub(crate) config: fn(&Tls) -> &quinn::ClientConfig,
}

/// Why there is no connection.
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

/// Dials until a connection stands and `meet` has come to an end on it: hellos, and whatever else the two say first.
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
        // One that was given another address calls from there, and tells the cluster only once it is reached.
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
    // The same again is told at the gate's rate, something new at once.
    let held = shared.may_log(&format!("dial {}{words} {error}", peer.id));
    if let Some(held) = held.or_else(|| is_new.then(String::new)) {
        tracing::warn!("cannot connect to node {}{words}: {error}{held}", peer.id);
    }
}

/// Half to all of a pause, so that nodes that lost each other at once do not meet at once.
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

/// One handshake.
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

/// Who answered, the members that it knows, and the stream on which it may say more.
pub(crate) struct Answered {
    pub(crate) hello: Hello,
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) receive: RecvStream,
}

/// Says hello, with `more` behind it, and checks that the peer answers.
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
        // If the certificate was refused, the reason is the connection's, not the stream's.
        Err(error) => Err(connection.close_reason().map_or(error.into(), closed)),
    }
}

/// What a refusal means for this node.
fn learn(shared: &Arc<MemberShared>, peer: NodeId, refusal: &HelloRefusal) {
    match refusal.code {
        HelloCode::Removed => shared.learn_removal(peer),
        HelloCode::Fenced => shared.learn_generation(peer, u32::try_from(refusal.number).unwrap_or(u32::MAX)),
        _ => {}
    }
}

/// Whether the one who answered is the member that was dialled.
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
