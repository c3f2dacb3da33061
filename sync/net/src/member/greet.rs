//! Inbound connections: reads, validates and answers a member's hello before anything else is read from its
//! connection.

use super::lobby::{CROWDED, HANDSHAKE, LobbyPlace};
use super::peers::Inbound;
use super::shared::MemberShared;
use crate::quic::endpoint::Close;
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::{Hello, HelloAnswer, HelloCode, HelloRefusal, Versions, printable};
use quinn::{Connection, RecvStream, SendStream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId};
use tokio::time::{Instant, timeout};

/// How long a hello from a peer's new process is held while this node checks whether the old process is still
/// alive. Must exceed the QUIC keep-alive interval.
const OLD_ALIVE: Duration = Duration::from_millis(1_500);

/// The reason for rejecting an inbound connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallerError {
    #[error("{0}")]
    Refused(HelloRefusal),
    #[error("{0}")]
    Message(#[from] MessageError),
    #[error("{0}")]
    Other(&'static str),
}

impl CallerError {
    /// Returns true if the connecting node violated the protocol.
    pub(crate) fn is_violation(&self) -> bool {
        matches!(self, CallerError::Message(error) if error.is_violation())
    }
}

/// A connecting member whose hello was accepted but not yet answered, with the stream that carried the hello.
pub(crate) struct Caller {
    version: u16,
    pub(crate) hello: Hello,
    send: SendStream,
    pub(crate) receive: RecvStream,
}

impl Caller {
    /// Accepts the hello: sends this node's hello and `members`, followed by the bytes in `more`, and
    /// finishes the stream.
    pub(crate) async fn answer(
        mut self,
        shared: &MemberShared,
        members: BTreeMap<NodeId, Member>,
        more: &[u8],
    ) -> Result<(), MessageError> {
        let accepted = HelloAnswer::Accepted { version: self.version, hello: shared.hello(), members };
        frame::write_message(&mut self.send, MessageKind::HelloAnswer, &accepted.write()).await?;
        self.send.write_all(more).await?;
        let _ = self.send.finish();
        Ok(())
    }
}

/// Runs the hello exchange `greeting` with a timeout of `HANDSHAKE` plus `OLD_ALIVE`, which allows for the
/// check for a duplicate process. Fails early if the connection is evicted from its pending handshake slot.
pub(crate) async fn in_time<T>(
    place: &LobbyPlace,
    greeting: impl Future<Output = Result<T, CallerError>>,
) -> Result<T, CallerError> {
    tokio::select! {
        greeted = timeout(HANDSHAKE + OLD_ALIVE, greeting) => {
            greeted.unwrap_or(Err(CallerError::Other("timed out waiting for the hello message from the \
                connecting node")))
        }
        () = place.taken() => Err(CallerError::Other(CROWDED)),
    }
}

/// Logs the rejection of an inbound connection and closes the connection. `purpose` describes the kind of
/// connection in the log message.
pub(crate) async fn turn_away(
    shared: &MemberShared,
    id: NodeId,
    connection: &Connection,
    purpose: &str,
    why: &CallerError,
) {
    if connection.close_reason().is_none()
        && let Some(held) = shared.may_log(&format!("hello {id}{purpose} {why}"))
    {
        let from = connection.remote_address();
        tracing::warn!(
            "a connection{purpose} from node {id} at {from} was refused: {}{held}",
            printable(&why.to_string(), 400)
        );
    }
    // Give the peer up to a second to read the refusal before closing the connection.
    let _ = timeout(Duration::from_secs(1), connection.closed()).await;
    connection.close(Close::Refused.code(), why.to_string().as_bytes());
}

/// Reads and validates the hello of the member whose certificate identifies it as `id`. If the hello is
/// refused, sends the reason to the peer.
pub(crate) async fn hear_hello(
    shared: &Arc<MemberShared>,
    id: NodeId,
    connection: &Connection,
) -> Result<Caller, CallerError> {
    let streams = connection.accept_bi().await;
    let (mut send, mut receive) = streams.map_err(|e| MessageError::from(quinn::ReadError::from(e)))?;
    let judged = async {
        let bytes = frame::read_message(&mut receive, MessageKind::Hello).await?;
        let (versions, rest) = Hello::versions(&bytes)?;
        let version = common_version(shared, versions)
            .map_err(|why| CallerError::Refused(HelloRefusal::new(HelloCode::Version, why)))?;
        let hello = Hello::read(rest)?;
        judge(shared, id, &hello).map_err(CallerError::Refused)?;
        shared.peers.speaks(id, versions.newest_format());
        only_one(shared, id, &hello).await.map_err(CallerError::Refused)?;
        Ok((version, hello))
    };
    let why = match judged.await {
        Ok((version, hello)) => return Ok(Caller { version, hello, send, receive }),
        Err(why) => why,
    };
    let refusal = match &why {
        CallerError::Refused(refusal) => refusal.clone(),
        other => HelloRefusal::new(HelloCode::Identity, other.to_string()),
    };
    let answer = HelloAnswer::Refused(refusal).write();
    let _ = frame::write_message(&mut send, MessageKind::HelloAnswer, &answer).await;
    let _ = send.finish();
    Err(why)
}

/// Returns the newest protocol version that both this node and the peer support. Fails if there is none, or
/// if the peer does not support the cluster's current format.
pub(crate) fn common_version(shared: &MemberShared, it: Versions) -> Result<u16, String> {
    let (own, build, agreed) = (shared.versions, &shared.options.build, shared.state.borrow().format);
    match own.common(it) {
        Some(_) if it.newest_format() < agreed => Err(format!(
            "cluster format version mismatch: the cluster uses version {agreed}, but the connecting node \
             only supports versions up to {}. Upgrade the connecting node to the release that node {} runs \
             ({build})",
            it.newest_format(),
            shared.id
        )),
        Some(version) => Ok(version),
        None => Err(format!(
            "no common protocol version: node {} (build {build}) supports version {own}, but the connecting \
             node supports version {it}. Upgrade the node that runs the older release",
            shared.id
        )),
    }
}

/// Validates a hello against the certificate's node `id`, the generation, the member list and the recorded
/// store ID. A newer generation from a firewall node fences this node.
fn judge(shared: &Arc<MemberShared>, id: NodeId, hello: &Hello) -> Result<(), HelloRefusal> {
    let no = |code, text: String| Err(HelloRefusal::new(code, text));
    if (hello.cluster, hello.node) != (shared.cluster, id) {
        return no(
            HelloCode::Identity,
            format!(
                "identity mismatch: the hello message is from node {} of cluster {}, but the certificate is \
                 for node {id} of cluster {}",
                hello.node, hello.cluster, shared.cluster
            ),
        );
    }
    let state = shared.state();
    shared.learn_generation(id, hello.generation);
    if !shared.takes_part() {
        return no(
            HelloCode::Out,
            format!("the receiving node (node {}) is no longer a member of the cluster", shared.id),
        );
    }
    if hello.generation != shared.generation {
        let mut refusal = HelloRefusal::new(
            HelloCode::Fenced,
            format!(
                "`tidegate cluster recover` rebuilt the cluster without node {id}. Join node {id} again with \
                 a new token and an empty cluster directory"
            ),
        );
        refusal.number = u64::from(shared.generation);
        return match hello.generation < shared.generation {
            true => Err(refusal),
            false => no(
                HelloCode::Identity,
                format!(
                    "node {id} says that it belongs to a cluster rebuilt by `tidegate cluster recover`. \
                     Node {0} does not trust this, because it does not list node {id} as a firewall node",
                    shared.id
                ),
            ),
        };
    }
    if let Some(name) = state.removed.get(&id) {
        return no(
            HelloCode::Removed,
            format!("node {id} ({name}) was removed from the cluster: it can join again as a new node"),
        );
    }
    let members = shared.known_members();
    let Some(member) = members.get(&id) else {
        return no(HelloCode::Unknown, format!("node {id} is not in the member list of node {}", shared.id));
    };
    if member.store != hello.store {
        return no(
            HelloCode::Store,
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
/// once the old connection closes or has been silent for [`OLD_ALIVE`].
async fn only_one(shared: &Arc<MemberShared>, id: NodeId, hello: &Hello) -> Result<(), HelloRefusal> {
    let Some(old) = shared.peers.inbound_of(id).filter(|old| old.boot != hello.boot) else { return Ok(()) };
    let until = Instant::now() + OLD_ALIVE;
    let heard = |old: &Inbound| old.connection.stats().udp_rx.datagrams;
    // Let packets that were in flight when the old process died arrive first.
    tokio::time::sleep(Duration::from_millis(150)).await;
    let before = heard(&old);
    while Instant::now() < until {
        let alive = heard(&old) > before;
        if old.connection.close_reason().is_some() {
            return Ok(());
        }
        if alive {
            let at = old.connection.remote_address();
            return Err(HelloRefusal::new(
                HelloCode::Duplicate,
                format!(
                    "two nodes share one identity: another node with ID {id} is already connected from \
                     {at}. This happens when a cluster directory is copied. Stop one of the two nodes and \
                     join it as a new node"
                ),
            ));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
