//! RPC between members, with one bidirectional QUIC stream per call.

use crate::cluster::NodeReport;
use crate::quic::frame::{MessageError, MessageKind, read_body, read_message, write_message};
use crate::quic::hello::sanitize_for_log;
use quinn::Connection;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, Outcome, Proposal};
use tidegate_sync::codec;

/// A request to a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RpcRequest {
    /// Append this proposal to the log and return its outcome. Only the leader accepts it.
    Propose(Proposal),
    /// Respond once the engines enforce this revision or a newer one.
    WaitEnforced {
        revision: u32,
        /// SHA-256 of the revision's text.
        policy_sha256: [u8; 32],
        timeout_ms: u64,
    },
    /// Return a status report.
    GetStatusReport,
    /// Renew the key and certificate.
    RotateCertificate {
        /// The requesting user.
        requested_by: String,
        timeout_ms: u64,
    },
    /// Sign a certificate for the requesting member, which must be a witness.
    SignCertificate {
        /// The certificate signing request, in DER format.
        csr: Vec<u8>,
    },
    /// Store this CA until the Raft log activates it.
    StageCa(CaOffer),
    /// Return the index of the last applied log entry.
    GetAppliedIndex,
    /// Return the reason why the member takes no part in Raft.
    GetRaftFault,
}

/// A new CA that will replace the cluster's current CA.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CaOffer {
    /// The CA certificate, in DER format.
    pub(crate) certificate: Vec<u8>,
    /// The private keys of this CA and all previous CAs, in PEM format. Witnesses do not receive them.
    pub(crate) private_keys_pem: Option<String>,
}

/// Omits the keys.
impl std::fmt::Debug for CaOffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CaOffer")
    }
}

/// The response to an `RpcRequest`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RpcResponse {
    /// The proposal was committed and applied with this outcome, which may be a refusal.
    Outcome(Outcome),
    /// The proposal was not accepted. Retry at the given leader, if it is known.
    NotLeader(Option<NodeId>),
    /// The proposal was not accepted. Retry shortly.
    Busy,
    /// The request was not accepted, and no other member would accept it.
    Invalid(String),
    /// The proposal may be in the log, but its outcome was not known in time.
    OutcomeUnknown,
    /// `Ok` if the revision is enforced. The error describes what the node enforces instead.
    PolicyEnforced(Result<(), String>),
    /// The member's status.
    Report(NodeReport),
    /// Expiry of the new certificate, as Unix time in seconds.
    CertificateRotated(Result<u64, String>),
    /// The new certificate, in DER format.
    CertificateSigned(Result<Vec<u8>, String>),
    /// `Ok` if the CA was stored.
    CaStaged(Result<(), String>),
    AppliedIndex(u64),
    RaftFault(Option<String>),
}

/// The reason why a call got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RpcCallError {
    /// The connection broke. The peer may have received the request.
    #[error("{0}")]
    ConnectionLost(String),
    /// The call timed out. The peer may have received the request.
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
}

/// Sends a request and waits for the response.
pub(crate) async fn call(
    connection: &Connection,
    request: &RpcRequest,
    timeout: Duration,
) -> Result<RpcResponse, RpcCallError> {
    match tokio::time::timeout(timeout, round_trip(connection, request)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => Err(RpcCallError::ConnectionLost(error.to_string())),
        Err(_) => Err(RpcCallError::TimedOut(timeout)),
    }
}

async fn round_trip(connection: &Connection, request: &RpcRequest) -> Result<RpcResponse, MessageError> {
    let (mut send, mut receive) = connection.open_bi().await.map_err(quinn::ReadError::from)?;
    write_message(&mut send, MessageKind::Request, &codec::encode(request)).await?;
    let _ = send.finish();
    let body = read_message(&mut receive, MessageKind::Response).await?;
    let response = codec::decode::<RpcResponse, { 64 << 10 }>(&body)?;
    Ok(response.sanitized_for_log())
}

impl RpcResponse {
    /// Sanitises the peer's strings, which end up in messages and logs.
    fn sanitized_for_log(self) -> Self {
        let sanitize_text = |text: String| sanitize_for_log(&text, 400);
        match self {
            RpcResponse::Invalid(text) => RpcResponse::Invalid(sanitize_text(text)),
            RpcResponse::PolicyEnforced(Err(text)) => RpcResponse::PolicyEnforced(Err(sanitize_text(text))),
            RpcResponse::CertificateRotated(Err(text)) => {
                RpcResponse::CertificateRotated(Err(sanitize_text(text)))
            }
            RpcResponse::CertificateSigned(Err(text)) => {
                RpcResponse::CertificateSigned(Err(sanitize_text(text)))
            }
            RpcResponse::CaStaged(Err(text)) => RpcResponse::CaStaged(Err(sanitize_text(text))),
            RpcResponse::RaftFault(text) => RpcResponse::RaftFault(text.map(sanitize_text)),
            RpcResponse::Report(mut report) => {
                report.build = sanitize_for_log(&report.build, crate::quic::hello::MAX_BUILD_STRING_CHARS);
                RpcResponse::Report(report)
            }
            other => other,
        }
    }
}

/// Reads a request whose frame header has been read.
pub(crate) async fn read_request(
    stream: &mut quinn::RecvStream,
    length: usize,
) -> Result<RpcRequest, MessageError> {
    let body = read_body(stream, length).await?;
    Ok(codec::decode::<RpcRequest, { (8 << 20) + (64 << 10) }>(&body)?)
}

/// Writes the response and finishes the stream.
pub(crate) async fn write_response(
    stream: &mut quinn::SendStream,
    response: &RpcResponse,
) -> Result<(), MessageError> {
    write_message(stream, MessageKind::Response, &codec::encode(response)).await?;
    let _ = stream.finish();
    Ok(())
}
