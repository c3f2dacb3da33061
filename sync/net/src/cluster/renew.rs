//! Renews the node's certificate after two thirds of its lifetime, or on request.
//!
//! A firewall node signs its own certificate. A witness has no CA key and asks a firewall node to sign. New
//! handshakes use the new certificate, and existing connections stay open.

use super::certificate::{
    identity_error, issue_node_certificate, save_and_activate, validate_issued_certificate,
};
use super::rpc::{self, RpcRequest, RpcResponse};
use super::{CertificateRenewalError, MembershipState, ProposeError, backdate, propose};
use crate::member::shared::SharedMemberState;
use crate::pki::{NodeCertificate, NodeKey, PkiError};
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Member, NodeId, Role};
use tokio::time::{Instant, sleep};

/// Interval between certificate checks. Polling is needed because the wall clock may be changed.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failed renewal.
const RENEWAL_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3_600));
/// Initial and maximum backoff for reissuing a certificate that is not valid yet. It is shorter than
/// `RENEWAL_BACKOFF_RANGE`, because peers refuse new connections with such a certificate.
const NOT_YET_VALID_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// Timeout for a renewal.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The maintenance that the current certificate needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CertificateAction {
    Nothing,
    /// Two thirds of the certificate's lifetime have passed.
    Renew,
    /// The certificate is not valid yet.
    Backdate,
}

fn required_certificate_action(shared: &SharedMemberState) -> CertificateAction {
    let (tls, now) = (shared.tls.load(), shared.options.clock.now_unix_s());
    match () {
        () if shared.membership_state() != MembershipState::Member => CertificateAction::Nothing,
        () if tls.not_before_unix_s > now => CertificateAction::Backdate,
        () if tls.renewal_due_unix_s <= now => CertificateAction::Renew,
        () => CertificateAction::Nothing,
    }
}

/// Renews or reissues the certificate whenever necessary. Runs until the member stops.
pub(crate) async fn maintain_certificate(shared: Arc<SharedMemberState>) {
    let mut last_action = CertificateAction::Nothing;
    let (mut backoff, mut next_attempt) = (RENEWAL_BACKOFF_RANGE.0, Instant::now());
    loop {
        let action = required_certificate_action(&shared);
        let (initial_backoff, max_backoff) = if action == CertificateAction::Backdate {
            NOT_YET_VALID_BACKOFF_RANGE
        } else {
            RENEWAL_BACKOFF_RANGE
        };
        // Reset the backoff if the situation has changed, for example because the clock was set.
        if action != last_action {
            if last_action == CertificateAction::Backdate {
                // The certificate is no longer in the future, so clear the recorded error.
                let _ = record_renewal_result(&shared, Ok(()));
            }
            (last_action, backoff, next_attempt) = (action, initial_backoff, Instant::now());
        }
        if action == CertificateAction::Nothing || Instant::now() < next_attempt {
            sleep(CERTIFICATE_CHECK_INTERVAL).await;
            continue;
        }
        let result = match action {
            CertificateAction::Backdate => {
                record_renewal_result(&shared, backdate::backdate_certificate(&shared).await)
            }
            _ => renew_certificate(&shared, "the cluster", RENEWAL_TIMEOUT).await.map(drop),
        };
        match result {
            Ok(()) => backoff = initial_backoff,
            Err(error) => {
                if let Some(suppressed) = shared.try_acquire_log_suffix("renewal") {
                    tracing::warn!("cannot renew this node's certificate: {error}{suppressed}");
                }
                next_attempt = Instant::now() + backoff;
                backoff = (backoff * 2).min(max_backoff);
            }
        }
    }
}

/// Records the error for health reports, or clears it on success, and returns `result`.
fn record_renewal_result<T>(
    shared: &SharedMemberState,
    result: Result<T, CertificateRenewalError>,
) -> Result<T, CertificateRenewalError> {
    let error = result.as_ref().err().map(ToString::to_string);
    *shared.certificate_renewal_error.lock().unwrap_or_else(|e| e.into_inner()) = error;
    result
}

/// Replaces this node's key and certificate, and records them in the cluster state. Returns the new expiry as
/// Unix time in seconds. If only the recording fails, the new certificate stays in use.
pub(crate) async fn renew_certificate(
    shared: &Arc<SharedMemberState>,
    requester: &str,
    time_limit: Duration,
) -> Result<u64, CertificateRenewalError> {
    record_renewal_result(shared, replace_certificate(shared, requester, time_limit).await)
}

async fn replace_certificate(
    shared: &Arc<SharedMemberState>,
    requester: &str,
    time_limit: Duration,
) -> Result<u64, CertificateRenewalError> {
    let _renewal_guard = shared.certificate_renewal_lock.lock().await;
    let deadline = Instant::now() + time_limit;
    let membership_state = shared.membership_state();
    if membership_state != MembershipState::Member {
        return Err(CertificateRenewalError::NotAMember(ProposeError::NotParticipating(membership_state)));
    }
    let (key, csr) = generate_key_and_csr(&shared.name).map_err(|e| identity_error(&e))?;
    let certificate = match shared.role {
        Role::Node => issue_node_certificate(shared, &csr, shared.id, &shared.name)
            .map_err(CertificateRenewalError::NotSigned)?,
        Role::Witness => {
            request_signed_certificate(shared, &csr, key.public_key_sha256(), time_limit / 2).await?
        }
    };
    save_and_activate(shared, &certificate, &key)?;
    let (key_sha256, not_after_unix_s) = (key.public_key_sha256(), certificate.not_after_unix_s());
    let command = Command::RecordCertificate {
        node: shared.id,
        key_sha256,
        certificate_not_after_unix_s: not_after_unix_s,
    };
    let remaining = deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
    propose::propose(shared, command, requester, remaining)
        .await
        .map_err(CertificateRenewalError::NotRecorded)?;
    tracing::info!("this node is now using a new certificate");
    Ok(not_after_unix_s)
}

/// Generates a key and a certificate signing request for it.
fn generate_key_and_csr(name: &str) -> Result<(NodeKey, Vec<u8>), PkiError> {
    let key = NodeKey::generate()?;
    let csr = key.csr(name)?;
    Ok((key, csr))
}

/// Asks each firewall node in turn to sign the request, until one succeeds.
async fn request_signed_certificate(
    shared: &Arc<SharedMemberState>,
    csr: &[u8],
    key_sha256: [u8; 32],
    time_limit: Duration,
) -> Result<NodeCertificate, CertificateRenewalError> {
    let firewall_nodes: Vec<NodeId> = {
        let state = shared.cluster_state.borrow();
        state.members.iter().filter(|(_, m)| m.role == Role::Node).map(|(id, _)| *id).collect()
    };
    let mut errors = Vec::new();
    for id in firewall_nodes {
        let connection = match shared.peers.wait_connected(id, Duration::from_secs(2)).await {
            Ok(connection) => connection,
            Err(reason) => {
                errors.push(format!("node {id} is unreachable ({reason})"));
                continue;
            }
        };
        match rpc::call(&connection, &RpcRequest::SignCertificate { csr: csr.to_vec() }, time_limit).await {
            Ok(RpcResponse::CertificateSigned(Ok(der))) => {
                match validate_issued_certificate(shared, &der, key_sha256) {
                    Ok(certificate) => return Ok(certificate),
                    Err(reason) => {
                        errors.push(format!("node {id} returned an unusable certificate ({reason})"))
                    }
                }
            }
            Ok(RpcResponse::CertificateSigned(Err(reason)) | RpcResponse::Invalid(reason)) => {
                errors.push(format!("node {id} refused ({reason})"))
            }
            Ok(_) => errors.push(format!("node {id} sent an unexpected response")),
            Err(error) => errors.push(format!("the request to node {id} failed ({error})")),
        }
    }
    Err(CertificateRenewalError::NotSigned(errors.join("; ")))
}

/// Signs a certificate for the witness `from`. The certificate always names the requesting member.
pub(crate) fn sign_witness_certificate(
    shared: &SharedMemberState,
    from: NodeId,
    member: &Member,
    csr: &[u8],
) -> Result<Vec<u8>, String> {
    if shared.role == Role::Witness {
        return Err("a witness has no CA key".to_owned());
    }
    if member.role == Role::Node {
        return Err(format!(
            "role mismatch: node {from} runs as a witness, but the cluster lists it as a firewall node"
        ));
    }
    issue_node_certificate(shared, csr, from, &member.name).map(|issued| issued.der().to_vec())
}
