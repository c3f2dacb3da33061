//! The server side of joining a cluster.
//!
//! An admission is a single Raft commit, which consumes the token and adds the node as a learner. It is
//! idempotent for the key in the certificate request, so a retry after a lost response yields the same node
//! ID.

use super::join::{AdmissionGrant, AdmissionRequest, AdmissionResponse, JOIN_RESPONSE_TIMEOUT};
use super::{MembershipState, ProposeError, backdate, certificate, propose};
use crate::member::accept::negotiate_version;
use crate::member::checks::{check_addresses, check_name};
use crate::member::counters::increment;
use crate::member::pending_handshakes::{HANDSHAKE_EVICTED_MESSAGE, HANDSHAKE_TIMEOUT, HandshakeSlot};
use crate::member::shared::SharedMemberState;
use crate::member::tls;
use crate::quic::VersionRange;
use crate::quic::endpoint::CloseCode;
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::Hello;
use quinn::Connection;
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Outcome, ProposalRefusal, Role};
use tidegate_sync::codec;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Limits concurrent joins. Further clients are asked to retry.
static CONCURRENT_JOIN_PERMITS: Semaphore = Semaphore::const_new(8);
/// Maximum number of attempts at an admission when other joining nodes take the proposed node ID first.
const MAX_TOKEN_REDEEM_ATTEMPTS: usize = 20;

/// Serves one request on a connection without a client certificate, then closes the connection.
pub(crate) async fn serve_unauthenticated_connection(
    shared: &Arc<SharedMemberState>,
    connection: &Connection,
    slot: &HandshakeSlot,
) {
    let from = connection.remote_address();
    let result = tokio::select! {
        result = serve_request(shared, connection, slot) => result,
        () = slot.wait_evicted() => return connection.close(CloseCode::Refused.code(), HANDSHAKE_EVICTED_MESSAGE.as_bytes()),
    };
    if let Err(error) = result
        && error.is_protocol_violation()
    {
        increment(&shared.counters.joins_refused);
        if let Some(suppressed) = shared.try_acquire_log_suffix("join violation") {
            tracing::warn!("a join request from {from} was malformed: {error}{suppressed}");
        }
    }
    connection.close(CloseCode::Done.code(), b"");
}

/// Reads one request and sends the response. Gives up on a client that is too slow.
async fn serve_request(
    shared: &Arc<SharedMemberState>,
    connection: &Connection,
    slot: &HandshakeSlot,
) -> Result<(), MessageError> {
    let received = timeout(HANDSHAKE_TIMEOUT, async {
        let (send, mut receive) = connection.accept_bi().await.map_err(quinn::ReadError::from)?;
        let (kind, length) = frame::read_header(&mut receive).await?;
        if !matches!(kind, MessageKind::Join | MessageKind::BackdateRequest) {
            return Err(MessageError::UnexpectedKind { actual: kind, expected: MessageKind::Join });
        }
        Ok((send, kind, frame::read_body(&mut receive, length).await?))
    });
    let Ok(received) = received.await else { return Ok(()) };
    let (mut send, kind, bytes) = received?;
    let from = connection.remote_address();
    let (kind, response) = match kind {
        MessageKind::BackdateRequest => (
            MessageKind::BackdateResponse,
            codec::encode(&backdate::handle_backdate_request(shared, from, &bytes)),
        ),
        _ => match timeout(JOIN_RESPONSE_TIMEOUT, handle_join(shared, from, &bytes, slot)).await {
            Ok(response) => (MessageKind::JoinResponse, codec::encode(&response)),
            Err(_) => return Ok(()),
        },
    };
    // The connection may be evicted from the pending handshakes again, because the client retries if the
    // response is lost.
    slot.set_eviction_exempt(false);
    let sent = timeout(HANDSHAKE_TIMEOUT, async {
        frame::write_message(&mut send, kind, &response).await?;
        let _ = send.finish();
        // Wait until the client has received the response.
        let _ = send.stopped().await;
        Ok(())
    });
    sent.await.unwrap_or(Ok(()))
}

async fn handle_join(
    shared: &Arc<SharedMemberState>,
    from: SocketAddr,
    bytes: &[u8],
    slot: &HandshakeSlot,
) -> AdmissionResponse {
    let response = match decode_request(shared, bytes) {
        Ok((versions, request)) => admit_joining_node(shared, versions, &request, slot).await,
        Err(response) => response,
    };
    let reason = match &response {
        AdmissionResponse::Admitted(_) | AdmissionResponse::Redirect(_) => return response,
        AdmissionResponse::Refused(refusal) => {
            tidegate_sync::cluster::stored_text_for_display(&refusal.to_string())
        }
        AdmissionResponse::VersionMismatch(reason)
        | AdmissionResponse::Invalid(reason)
        | AdmissionResponse::Retry(reason) => reason.clone(),
    };
    increment(&shared.counters.joins_refused);
    if let Some(suppressed) = shared.try_acquire_log_suffix(&format!("join {reason}")) {
        tracing::warn!("a join request from {from} was refused: {reason}{suppressed}");
    }
    response
}

fn decode_request(
    shared: &SharedMemberState,
    bytes: &[u8],
) -> Result<(VersionRange, AdmissionRequest), AdmissionResponse> {
    let invalid = |e: MessageError| AdmissionResponse::Invalid(e.to_string());
    let (versions, rest) = Hello::split_off_version_range(bytes).map_err(invalid)?;
    negotiate_version(shared, versions).map_err(AdmissionResponse::VersionMismatch)?;
    let request = codec::decode_ignoring_trailing::<AdmissionRequest, { 64 << 10 }>(rest)
        .map_err(|e| invalid(e.into()))?;
    Ok((versions, request))
}

async fn admit_joining_node(
    shared: &Arc<SharedMemberState>,
    versions: VersionRange,
    request: &AdmissionRequest,
    slot: &HandshakeSlot,
) -> AdmissionResponse {
    match shared.membership_state() {
        MembershipState::Member => {}
        other => return AdmissionResponse::Retry(other.to_string()),
    }
    if shared.role == Role::Witness {
        return AdmissionResponse::Redirect(firewall_node_addresses(shared));
    }
    let Ok(_permit) = CONCURRENT_JOIN_PERMITS.try_acquire() else {
        return AdmissionResponse::Retry(
            "the cluster is busy with other nodes that are joining; try again later".to_owned(),
        );
    };
    slot.set_eviction_exempt(true);
    if let Err(response) = check_token_secret(shared, request).await {
        return response;
    }
    let key_sha256 = match validate_admission_request(shared, request) {
        Ok(key) => key,
        Err(response) => return response,
    };
    let node = match redeem_token(shared, request, key_sha256).await {
        Ok(node) => node,
        Err(response) => return response,
    };
    // The leader's response may arrive before the entry is applied locally.
    let mut state = shared.cluster_state.subscribe();
    let _ = timeout(Duration::from_secs(5), state.wait_for(|s| s.members.contains_key(&node))).await;
    // The cluster format may have been raised since the request was validated. If the new member does not
    // support that format, remove the member again.
    if let Err(reason) = negotiate_version(shared, versions) {
        let _ = propose::propose(
            shared,
            Command::RemoveMember { node },
            "the cluster",
            JOIN_RESPONSE_TIMEOUT / 2,
        )
        .await;
        return AdmissionResponse::VersionMismatch(reason);
    }
    match build_grant(shared, request, node, key_sha256) {
        Ok(grant) => AdmissionResponse::Admitted(Box::new(grant)),
        Err(reason) => AdmissionResponse::Retry(reason),
    }
}

fn firewall_node_addresses(shared: &SharedMemberState) -> Vec<SocketAddr> {
    let state = shared.cluster_state();
    let firewall_nodes = state.members.values().filter(|m| m.role == Role::Node);
    firewall_nodes.flat_map(|m| m.addresses.iter().copied()).take(32).collect()
}

/// Checks the token's secret before anything is proposed, so that guessing cannot cause Raft commits. An
/// unknown token may have just been created, so it is checked again after a linearizable read.
async fn check_token_secret(
    shared: &Arc<SharedMemberState>,
    request: &AdmissionRequest,
) -> Result<(), AdmissionResponse> {
    let check_secret = |state: &ClusterState| match state.tokens.get(&request.token) {
        None => Err(ProposalRefusal::UnknownToken),
        Some(token) if token.secret_sha256[..] != Sha256::digest(request.secret)[..] => {
            Err(ProposalRefusal::WrongSecret)
        }
        Some(_) => Ok(()),
    };
    let result = match check_secret(&shared.cluster_state()) {
        Err(ProposalRefusal::UnknownToken) => {
            let latest_state = propose::linearizable_read(shared, JOIN_RESPONSE_TIMEOUT / 4).await;
            check_secret(&*latest_state.map_err(|reason| AdmissionResponse::Retry(reason.to_string()))?)
        }
        result => result,
    };
    result.map_err(AdmissionResponse::Refused)
}

/// Validates the joining node's name, addresses, role and certificate request, and returns the SHA-256 of its
/// public key. Checks that need consensus run when the Raft log entry is applied.
fn validate_admission_request(
    shared: &SharedMemberState,
    request: &AdmissionRequest,
) -> Result<[u8; 32], AdmissionResponse> {
    let invalid = |reason: String| Err(AdmissionResponse::Invalid(reason));
    check_name(&request.name).map_err(AdmissionResponse::Invalid)?;
    check_addresses(&request.addresses).map_err(AdmissionResponse::Invalid)?;
    // Check the role before proposing, so that a mismatch does not consume the token. `Command::RedeemToken`
    // carries no role, so this cannot be checked when the entry is applied.
    if let Some(token) = shared.cluster_state.borrow().tokens.get(&request.token)
        && token.role != request.role
    {
        let (token, node) = (token.role.into_str(), request.role.into_str());
        return invalid(format!(
            "role mismatch: the join token is for a {token}, but the joining member is configured as a \
             {node}. Create a token with `tidegate cluster token create --role {node}`"
        ));
    }
    tls::csr_key_sha256(&request.csr).or_else(invalid)
}

/// Commits the admission and returns the new node's ID. Retries with the next ID if a concurrent join takes
/// the proposed one.
async fn redeem_token(
    shared: &Arc<SharedMemberState>,
    request: &AdmissionRequest,
    key_sha256: [u8; 32],
) -> Result<NodeId, AdmissionResponse> {
    let mut node = shared.cluster_state.borrow().next_free_node_id;
    for _ in 0..MAX_TOKEN_REDEEM_ATTEMPTS {
        let command = Command::RedeemToken {
            token: request.token,
            secret_sha256: Sha256::digest(request.secret).into(),
            key_sha256,
            node,
            name: request.name.clone(),
            addresses: request.addresses.clone(),
            store: request.store,
        };
        let requester = format!("join token {}", request.token);
        match propose::propose(shared, command, &requester, JOIN_RESPONSE_TIMEOUT - Duration::from_secs(5))
            .await
        {
            Ok(Outcome::Admitted { node }) => return Ok(node),
            Ok(Outcome::Refused(ProposalRefusal::MembershipChanged { next_free_node_id: next })) => {
                node = next
            }
            Ok(Outcome::Refused(refusal)) => return Err(AdmissionResponse::Refused(refusal)),
            Ok(_) => {
                return Err(AdmissionResponse::Retry(
                    "the Raft leader returned an unexpected result (internal error); try again".to_owned(),
                ));
            }
            Err(ProposeError::Invalid(reason)) => return Err(AdmissionResponse::Invalid(reason)),
            Err(error) => return Err(AdmissionResponse::Retry(error.to_string())),
        }
    }
    Err(AdmissionResponse::Retry(
        "the cluster is busy with other nodes that are joining; try again later".to_owned(),
    ))
}

/// Issues the new member's certificate and builds the response.
fn build_grant(
    shared: &Arc<SharedMemberState>,
    request: &AdmissionRequest,
    node: NodeId,
    key_sha256: [u8; 32],
) -> Result<AdmissionGrant, String> {
    let state = shared.cluster_state();
    let Some(member) = state.members.get(&node) else {
        return Err("the cluster is still updating its member list; try again later".to_owned());
    };
    let issued = certificate::issue_node_certificate(shared, &request.csr, node, &member.name)?;
    let task_shared = shared.clone();
    let not_after_unix_s = issued.not_after_unix_s();
    // The expiry date is only informational. The node has already joined, and reports the date again when it
    // renews.
    shared.spawn(async move {
        let command =
            Command::RecordCertificate { node, key_sha256, certificate_not_after_unix_s: not_after_unix_s };
        if let Err(error) =
            propose::propose(&task_shared, command, "the cluster", JOIN_RESPONSE_TIMEOUT).await
        {
            tracing::warn!(
                "node {node} has joined. The expiry date of its certificate could not be saved, and may be \
                 missing from `cluster members`: {}",
                error.reason()
            );
        }
    });
    let ca_key = match member.role {
        Role::Node => Some(shared.identity_directory.ca_keys_pem().map_err(|e| e.to_string())?),
        Role::Witness => None,
    };
    Ok(AdmissionGrant {
        cluster: shared.cluster_id,
        cluster_name: shared.cluster_name.clone(),
        cluster_generation: shared.recovery_generation,
        node,
        certificate: issued.der().to_vec(),
        ca_private_keys_pem: ca_key,
        members: state.members.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_and_addresses_are_refused() {
        for good in ["a", "fw-1.example", "N_2"] {
            assert_eq!(check_name(good), Ok(()));
        }
        // A number would be taken for a node ID, so a name must start with a letter.
        for bad in ["", "1", "-a", "a b", "a\n", "ä", &"x".repeat(64)] {
            assert!(check_name(bad).is_err(), "{bad:?}");
        }
        let parse = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert_eq!(check_addresses(&[parse("192.0.2.1:7400")]), Ok(()));
        for bad in ["0.0.0.0:7400", "[::]:7400", "224.0.0.1:7400", "192.0.2.1:0"] {
            assert!(check_addresses(&[parse(bad)]).is_err(), "{bad}");
        }
        assert!(check_addresses(&[]).is_err());
        assert!(check_addresses(&[parse("192.0.2.1:1"); 9]).is_err());
    }
}
