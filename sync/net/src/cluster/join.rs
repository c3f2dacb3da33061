//! Joining, from the side of the node that wants in.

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

/// How long a member may take for an answer: it agrees on the admission with the others meanwhile.
pub(crate) const ANSWER: Duration = Duration::from_secs(20);
/// Pause between rounds over the addresses.
const PAUSE: Duration = Duration::from_millis(250);
/// Addresses that are asked at most; members may name others than the token does.
const ADDRESSES: usize = 32;

/// What a joining node says, once it knows that it talks to the cluster of its token.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Admission {
    pub(crate) token: TokenId,
    pub(crate) secret: [u8; 16],
    /// The certificate request, DER.
    pub(crate) csr: Vec<u8>,
    pub(crate) name: String,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) store: StoreId,
    pub(crate) role: Role,
}

impl Admission {
    /// The versions come first, as in a hello.
    pub(crate) fn write(&self, versions: Versions) -> Vec<u8> {
        let mut bytes = [versions.min.to_le_bytes(), versions.max.to_le_bytes()].concat();
        bytes.extend(codec::encode(self));
        bytes
    }
}

/// The answer.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// No common version, in words. Never moves: every version reads it.
    Version(String),
    /// Welcome.
    Admitted(Box<Admitted>),
    /// The cluster refused it.
    Refused(ProposalRefusal),
    /// The request cannot be granted as it is.
    Invalid(String),
    /// Not now: ask again, with the same key.
    Again(String),
    /// This member admits nobody (a witness): ask there.
    Elsewhere(Vec<SocketAddr>),
}

/// What a new member needs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Admitted {
    pub(crate) cluster: ClusterId,
    pub(crate) cluster_name: String,
    pub(crate) generation: u32,
    pub(crate) node: NodeId,
    /// Its certificate, DER.
    pub(crate) certificate: Vec<u8>,
    /// The CA's private key, and those of the CAs before, PEM; full members only.
    pub(crate) ca_key: Option<String>,
    /// All members, this one too: whom to dial until the log tells.
    pub(crate) members: BTreeMap<NodeId, Member>,
}

/// Without the key.
impl std::fmt::Debug for Admitted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admitted").field("node", &self.node).field("cluster", &self.cluster).finish()
    }
}

/// Why one address did not let the node in.
#[derive(Debug)]
enum JoinFailure {
    /// Another member, or later, may do better.
    Again(String),
    /// Not the cluster of the token, or the token is of no use.
    Final(MemberOpenError),
    Elsewhere(Vec<SocketAddr>),
    /// The address shows another CA than the token names.
    Foreign(String),
    /// By this node's clock the member's certificate is not good.
    Clock(String),
}

/// Asks the token's addresses in turn until one lets the node in. Returns the CA's certificate, whose
/// fingerprint is the token's, and what the node was given.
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

/// One question to a member by somebody who shows no certificate, and the body of its answer. `question`: the kind of the
/// message, its body, and the kind of the answer.
pub(crate) async fn call(
    endpoint: &quinn::Endpoint,
    address: SocketAddr,
    config: quinn::ClientConfig,
    seen: &SeenCa,
    (kind, bytes, wanted): (MessageKind, &[u8], MessageKind),
) -> Result<(CaCertificate, Bytes), String> {
    let connection = dial::connect(endpoint, address, config, tls::JOIN_NAME).await?;
    // From here on the other side is known to hold a certificate of the CA that was asked for.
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
