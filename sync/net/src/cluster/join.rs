//! The client side of joining a cluster.

use super::{JoinOptions, MemberOpenError};
use crate::clock::CertificateClock;
use crate::member::dial;
use crate::member::tls;
use crate::pki::{CaCertificate, PresentedCaVerification};
use crate::quic::VersionRange;
use crate::quic::endpoint::{self, CloseCode};
use crate::quic::frame::{self, MessageKind};
use crate::quic::hello::sanitize_for_log;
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
pub(crate) const JOIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before the joining node tries all member addresses again.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses to try. Members may redirect to addresses that are not in the token.
const MAX_MEMBER_ADDRESSES_TRIED: usize = 32;

/// The join request, which is sent only after the server has proved that it belongs to the token's cluster.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AdmissionRequest {
    pub(crate) token: TokenId,
    pub(crate) secret: [u8; 16],
    /// The certificate signing request, in DER format.
    pub(crate) csr: Vec<u8>,
    pub(crate) name: String,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) store: StoreId,
    pub(crate) role: Role,
}

impl AdmissionRequest {
    /// Encodes the request, prefixed by the supported versions as in a hello message.
    pub(crate) fn encode(&self, versions: VersionRange) -> Vec<u8> {
        versions.encode_with(self)
    }
}

/// The response to a join request.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum AdmissionResponse {
    /// The versions are incompatible, with an explanation. This variant must stay first, so that every
    /// version can decode it.
    VersionMismatch(String),
    /// The node was admitted.
    Admitted(Box<AdmissionGrant>),
    /// The cluster refused the admission.
    Refused(ProposalRefusal),
    /// The request is invalid, and retrying will not help.
    Invalid(String),
    /// A temporary failure. The client should retry with the same key.
    Retry(String),
    /// This member is a witness and cannot admit nodes. The client should try these addresses.
    Redirect(Vec<SocketAddr>),
}

/// The credentials and cluster information that a new member receives.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdmissionGrant {
    pub(crate) cluster: ClusterId,
    pub(crate) cluster_name: String,
    pub(crate) cluster_generation: u32,
    pub(crate) node: NodeId,
    /// The new member's certificate, in DER format.
    pub(crate) certificate: Vec<u8>,
    /// The private keys of the current and all previous CAs, in PEM format. Witnesses do not receive them.
    pub(crate) ca_private_keys_pem: Option<String>,
    /// All members, including the new one. The new member connects to these until its Raft log provides the
    /// list.
    pub(crate) members: BTreeMap<NodeId, Member>,
}

/// Omits the CA keys.
impl std::fmt::Debug for AdmissionGrant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdmissionGrant").field("node", &self.node).field("cluster", &self.cluster).finish()
    }
}

/// The reason why a join attempt at one address failed.
#[derive(Debug)]
enum JoinFailure {
    /// Another member or a later attempt may succeed.
    Retry(String),
    /// The cluster rejected the token or the request, so the join is abandoned.
    Fatal(MemberOpenError),
    Redirect(Vec<SocketAddr>),
    /// The server presented a different CA than the token specifies.
    WrongCa(String),
    /// The member's certificate is not valid according to the local clock.
    ClockSkew(String),
}

/// Tries the token's addresses in turn until a member admits this node. Returns the CA certificate, which
/// matches the token's fingerprint, and the member's response.
pub(crate) async fn request_admission(
    join_options: &JoinOptions,
    request: &AdmissionRequest,
    clock: &CertificateClock,
) -> Result<(CaCertificate, AdmissionGrant), MemberOpenError> {
    let deadline = Instant::now() + join_options.timeout;
    let (endpoint_v4, endpoint_v6): (Option<quinn::Endpoint>, Option<quinn::Endpoint>) =
        endpoint::outbound_endpoints(&Arc::default());
    let mut addresses = join_options.token.addresses.clone();
    let mut last_errors: BTreeMap<SocketAddr, String> = BTreeMap::new();
    loop {
        let (mut wrong_ca_count, mut has_clock_skew) = (0, false);
        let mut index = 0;
        while let Some(address) = addresses.get(index).copied() {
            index += 1;
            let attempt = async {
                let endpoint = endpoint::select_endpoint_by_family(&endpoint_v4, &endpoint_v6, address)
                    .map_err(JoinFailure::Retry)?;
                let (config, presented_ca) = tls::join_client_config(join_options.token.ca_sha256, clock)
                    .map_err(JoinFailure::Retry)?;
                let bytes = request.encode(VersionRange::FOR_JOIN);
                let call_request: UnauthenticatedRequest<'_> = UnauthenticatedRequest {
                    kind: MessageKind::Join,
                    body: &bytes,
                    response_kind: MessageKind::JoinResponse,
                };
                let result =
                    call_unauthenticated(endpoint, address, config, &presented_ca, call_request).await;
                let (ca, body) = result.map_err(|reason| match presented_ca.clock_skew_message() {
                    Some(message) => JoinFailure::ClockSkew(message),
                    None if presented_ca.is_fingerprint_mismatch() => JoinFailure::WrongCa(reason),
                    None => JoinFailure::Retry(reason),
                })?;
                let response = codec::decode::<AdmissionResponse, { 512 << 10 }>(&body);
                interpret_admission_response(
                    address,
                    ca,
                    response.map_err(|e| JoinFailure::Retry(e.to_string()))?,
                )
            };
            match timeout(deadline.saturating_duration_since(Instant::now()), attempt).await {
                Ok(Ok(admission)) => return Ok(admission),
                Ok(Err(JoinFailure::Fatal(error))) => return Err(error),
                Ok(Err(JoinFailure::Retry(reason))) => drop(last_errors.insert(address, reason)),
                Ok(Err(JoinFailure::WrongCa(reason))) => {
                    wrong_ca_count += 1;
                    last_errors.insert(address, reason);
                }
                Ok(Err(JoinFailure::ClockSkew(reason))) => {
                    has_clock_skew = true;
                    last_errors.insert(address, reason);
                }
                Ok(Err(JoinFailure::Redirect(others))) => {
                    last_errors.insert(
                        address,
                        "the member at this address is a witness, which cannot admit new members".to_owned(),
                    );
                    let new = others.into_iter().filter(|a| !addresses.contains(a)).collect::<Vec<_>>();
                    addresses.extend(new);
                    addresses.truncate(MAX_MEMBER_ADDRESSES_TRIED);
                }
                Err(_) => drop(last_errors.entry(address).or_insert_with(|| "timed out".to_owned())),
            }
        }
        let is_fatal = has_clock_skew || wrong_ca_count > 0 && wrong_ca_count == addresses.len();
        if is_fatal || Instant::now() + JOIN_RETRY_DELAY >= deadline {
            let waited = (!is_fatal).then_some(join_options.timeout);
            return Err(MemberOpenError::JoinFailed {
                waited,
                last_errors: last_errors.into_iter().collect(),
            });
        }
        sleep(JOIN_RETRY_DELAY).await;
    }
}

/// A request that a member accepts from a client without a certificate.
pub(crate) struct UnauthenticatedRequest<'a> {
    pub(crate) kind: MessageKind,
    pub(crate) body: &'a [u8],
    pub(crate) response_kind: MessageKind,
}

/// Sends one request to a member without presenting a client certificate. Returns the member's CA certificate
/// and the response body.
pub(crate) async fn call_unauthenticated(
    endpoint: &quinn::Endpoint,
    address: SocketAddr,
    config: quinn::ClientConfig,
    presented_ca: &PresentedCaVerification,
    request: UnauthenticatedRequest<'_>,
) -> Result<(CaCertificate, Bytes), String> {
    let connection = dial::connect(endpoint, address, config, tls::JOIN_SERVER_NAME).await?;
    // The handshake has proved that the server has a certificate from the expected CA.
    let ca = presented_ca.verified_ca().cloned().ok_or("the peer did not present a CA certificate")?;
    let exchange = async {
        let (mut send, mut receive) = connection.open_bi().await.map_err(quinn::ReadError::from)?;
        frame::write_message(&mut send, request.kind, request.body).await?;
        let _ = send.finish();
        frame::read_message(&mut receive, request.response_kind).await
    };
    let response = timeout(JOIN_RESPONSE_TIMEOUT + Duration::from_secs(2), exchange).await;
    connection.close(CloseCode::Done.code(), b"");
    match response {
        Ok(Ok(body)) => Ok((ca, body)),
        Ok(Err(error)) => Err(match connection.close_reason() {
            Some(reason) if !error.is_protocol_violation() => tls::describe_connection_error(&reason),
            _ => error.to_string(),
        }),
        Err(_) => Err(format!("no answer within {} s", JOIN_RESPONSE_TIMEOUT.as_secs())),
    }
}

fn interpret_admission_response(
    address: SocketAddr,
    ca: CaCertificate,
    response: AdmissionResponse,
) -> Result<(CaCertificate, AdmissionGrant), JoinFailure> {
    let refused = |message: String| {
        let message = sanitize_for_log(&message, 400);
        JoinFailure::Fatal(MemberOpenError::JoinRefused { address, message })
    };
    match response {
        AdmissionResponse::Admitted(grant) => Ok((ca, *grant)),
        AdmissionResponse::Refused(refusal) => Err(JoinFailure::Fatal(MemberOpenError::Refused(refusal))),
        AdmissionResponse::Invalid(reason) | AdmissionResponse::VersionMismatch(reason) => {
            Err(refused(reason))
        }
        AdmissionResponse::Retry(reason) => Err(JoinFailure::Retry(sanitize_for_log(&reason, 400))),
        AdmissionResponse::Redirect(others) => Err(JoinFailure::Redirect(others)),
    }
}
