//! The client side of joining a cluster.

use super::{Join, MemberOpenError};
use crate::clock::DayClock;
use crate::member::dial;
use crate::member::tls;
use crate::pki::{CaCertificate, SeenCa};
use crate::quic::Versions;
use crate::quic::endpoint::{self, Close};
use crate::quic::frame::{self, MessageKind};
use crate::quic::hello::printable;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterId, Member, NodeId, ProposalRefusal, Role, StoreId, TokenId};
use tidegate_sync::codec;
use tokio::time::{Instant, sleep, timeout};

/// Timeout for a member's response, which includes committing the admission through Raft.
pub(crate) const ANSWER: Duration = Duration::from_secs(20);
/// Delay before the joining node tries all member addresses again.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of addresses to try. Members may redirect to addresses that are not in the token.
const ADDRESSES: usize = 32;

/// The join request, which is sent only after the server has proved that it belongs to the token's cluster.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Admission {
    pub(crate) token: TokenId,
    pub(crate) secret: [u8; 16],
    /// The certificate signing request, in DER format.
    pub(crate) csr: Vec<u8>,
    pub(crate) name: String,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) store: StoreId,
    pub(crate) role: Role,
}

impl Admission {
    /// Encodes the request, prefixed by the supported versions as in a hello message.
    pub(crate) fn write(&self, versions: Versions) -> Vec<u8> {
        let mut bytes = [versions.min.to_le_bytes(), versions.max.to_le_bytes()].concat();
        bytes.extend(codec::encode(self));
        bytes
    }
}

/// The response to a join request.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// The versions are incompatible, with an explanation. This variant must stay first, so that every
    /// version can decode it.
    Version(String),
    /// The node was admitted.
    Admitted(Box<Admitted>),
    /// The cluster refused the admission.
    Refused(ProposalRefusal),
    /// The request is invalid, and retrying will not help.
    Invalid(String),
    /// A temporary failure. The client should retry with the same key.
    Again(String),
    /// This member is a witness and cannot admit nodes. The client should try these addresses.
    Elsewhere(Vec<SocketAddr>),
}

/// The credentials and cluster information that a new member receives.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Admitted {
    pub(crate) cluster: ClusterId,
    pub(crate) cluster_name: String,
    pub(crate) generation: u32,
    pub(crate) node: NodeId,
    /// The new member's certificate, in DER format.
    pub(crate) certificate: Vec<u8>,
    /// The private keys of the current and all previous CAs, in PEM format. Witnesses do not receive them.
    pub(crate) ca_key: Option<String>,
    /// All members, including the new one. The new member connects to these until its Raft log provides the
    /// list.
    pub(crate) members: BTreeMap<NodeId, Member>,
}

/// Omits the CA keys.
impl std::fmt::Debug for Admitted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admitted").field("node", &self.node).field("cluster", &self.cluster).finish()
    }
}

/// The reason why a join attempt at one address failed.
#[derive(Debug)]
enum JoinFailure {
    /// Another member or a later attempt may succeed.
    Again(String),
    /// The cluster rejected the token or the request, so the join is abandoned.
    Final(MemberOpenError),
    Elsewhere(Vec<SocketAddr>),
    /// The server presented a different CA than the token specifies.
    Foreign(String),
    /// The member's certificate is not valid according to the local clock.
    Clock(String),
}

/// Tries the token's addresses in turn until a member admits this node. Returns the CA certificate, which
/// matches the token's fingerprint, and the member's response.
pub(crate) async fn ask(
    join: &Join,
    request: &Admission,
    clock: &DayClock,
) -> Result<(CaCertificate, Admitted), MemberOpenError> {
    let end = Instant::now() + join.timeout;
    let dialling = endpoint::dialling(&Arc::default());
    let mut addresses = join.token.addresses.clone();
    let mut tried: BTreeMap<SocketAddr, String> = BTreeMap::new();
    loop {
        let (mut foreign, mut clocks_differ) = (0, false);
        let mut at = 0;
        while let Some(address) = addresses.get(at).copied() {
            at += 1;
            let answer = async {
                let endpoint =
                    endpoint::pick(&dialling.0, &dialling.1, address).map_err(JoinFailure::Again)?;
                let (config, seen) = tls::joining(join.token.ca_sha256, clock).map_err(JoinFailure::Again)?;
                let bytes = request.write(Versions::default());
                let question = (MessageKind::Join, &bytes[..], MessageKind::JoinAnswer);
                let called = call(endpoint, address, config, &seen, question).await;
                let (ca, body) = called.map_err(|why| match seen.clocks_differ() {
                    Some(times) => JoinFailure::Clock(times),
                    None if seen.is_foreign() => JoinFailure::Foreign(why),
                    None => JoinFailure::Again(why),
                })?;
                let answer = codec::decode::<JoinAnswer, { 512 << 10 }>(&body);
                judge(address, ca, answer.map_err(|e| JoinFailure::Again(e.to_string()))?)
            };
            match timeout(end.saturating_duration_since(Instant::now()), answer).await {
                Ok(Ok(found)) => return Ok(found),
                Ok(Err(JoinFailure::Final(error))) => return Err(error),
                Ok(Err(JoinFailure::Again(why))) => drop(tried.insert(address, why)),
                Ok(Err(JoinFailure::Foreign(why))) => {
                    foreign += 1;
                    tried.insert(address, why);
                }
                Ok(Err(JoinFailure::Clock(why))) => {
                    clocks_differ = true;
                    tried.insert(address, why);
                }
                Ok(Err(JoinFailure::Elsewhere(others))) => {
                    tried.insert(
                        address,
                        "the member at this address is a witness, which cannot admit new members".to_owned(),
                    );
                    let new = others.into_iter().filter(|a| !addresses.contains(a)).collect::<Vec<_>>();
                    addresses.extend(new);
                    addresses.truncate(ADDRESSES);
                }
                Err(_) => drop(tried.entry(address).or_insert_with(|| "timed out".to_owned())),
            }
        }
        let is_hopeless = clocks_differ || foreign > 0 && foreign == addresses.len();
        if is_hopeless || Instant::now() + PAUSE >= end {
            let within = (!is_hopeless).then_some(join.timeout);
            return Err(MemberOpenError::Join { within, tried: tried.into_iter().collect() });
        }
        sleep(PAUSE).await;
    }
}

/// Sends one request to a member without presenting a client certificate. Returns the member's CA certificate
/// and the response body. The last argument is the request's kind, its body, and the expected kind of
/// response.
pub(crate) async fn call(
    endpoint: &quinn::Endpoint,
    address: SocketAddr,
    config: quinn::ClientConfig,
    seen: &SeenCa,
    (kind, bytes, wanted): (MessageKind, &[u8], MessageKind),
) -> Result<(CaCertificate, Bytes), String> {
    let connection = dial::connect(endpoint, address, config, tls::JOIN_NAME).await?;
    // The handshake has proved that the server has a certificate from the expected CA.
    let ca = seen.ca().cloned().ok_or("the peer did not present a CA certificate")?;
    let exchange = async {
        let (mut send, mut receive) = connection.open_bi().await.map_err(quinn::ReadError::from)?;
        frame::write_message(&mut send, kind, bytes).await?;
        let _ = send.finish();
        frame::read_message(&mut receive, wanted).await
    };
    let answer = timeout(ANSWER + Duration::from_secs(2), exchange).await;
    connection.close(Close::Done.code(), b"");
    match answer {
        Ok(Ok(body)) => Ok((ca, body)),
        Ok(Err(error)) => Err(match connection.close_reason() {
            Some(reason) if !error.is_violation() => tls::close_reason(&reason),
            _ => error.to_string(),
        }),
        Err(_) => Err(format!("no answer within {} s", ANSWER.as_secs())),
    }
}

fn judge(
    address: SocketAddr,
    ca: CaCertificate,
    answer: JoinAnswer,
) -> Result<(CaCertificate, Admitted), JoinFailure> {
    let refused = |message: String| {
        let message = printable(&message, 400);
        JoinFailure::Final(MemberOpenError::JoinRefused { address, message })
    };
    match answer {
        JoinAnswer::Admitted(admitted) => Ok((ca, *admitted)),
        JoinAnswer::Refused(refusal) => Err(JoinFailure::Final(MemberOpenError::Refused(refusal))),
        JoinAnswer::Invalid(why) | JoinAnswer::Version(why) => Err(refused(why)),
        JoinAnswer::Again(why) => Err(JoinFailure::Again(printable(&why, 400))),
        JoinAnswer::Elsewhere(others) => Err(JoinFailure::Elsewhere(others)),
    }
}
