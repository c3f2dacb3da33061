//! Renews the node's certificate after two thirds of its lifetime, or on request.
//!
//! A firewall node signs its own certificate. A witness has no CA key and asks a firewall node to sign. New
//! handshakes use the new certificate, and existing connections stay open.

use super::certificate::{identity, issue, take, usable};
use super::rpc::{self, RpcAnswer, RpcRequest};
use super::{MembershipState, ProposeError, RotateError, antedate, propose};
use crate::member::shared::MemberShared;
use crate::pki::{NodeCertificate, NodeKey, PkiError};
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Member, NodeId, Role};
use tokio::time::{Instant, sleep};

/// Interval between certificate checks. Polling is needed because the wall clock may be changed.
const LOOK: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failed renewal.
const RETRY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3_600));
/// Initial and maximum backoff for reissuing a certificate that is not valid yet. It is shorter than `RETRY`,
/// because peers refuse new connections with such a certificate.
const RETRY_EARLY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// Timeout for a renewal.
const WITHIN: Duration = Duration::from_secs(30);

/// The maintenance that the current certificate needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// Two thirds of the certificate's lifetime have passed.
    Renewal,
    /// The certificate is not valid yet.
    Antedating,
}

fn need(shared: &MemberShared) -> Need {
    let (tls, now) = (shared.tls.load(), shared.options.clock.unix_s());
    match () {
        () if shared.standing() != MembershipState::Member => Need::Nothing,
        () if tls.not_before_unix_s > now => Need::Antedating,
        () if tls.renewal_due_unix_s <= now => Need::Renewal,
        () => Need::Nothing,
    }
}

/// Renews or reissues the certificate whenever necessary. Runs until the member stops.
pub(crate) async fn keep(shared: Arc<MemberShared>) {
    let mut last = Need::Nothing;
    let (mut pause, mut next) = (RETRY.0, Instant::now());
    loop {
        let need = need(&shared);
        let (first, longest) = if need == Need::Antedating { RETRY_EARLY } else { RETRY };
        // Reset the backoff if the situation has changed, for example because the clock was set.
        if need != last {
            if last == Need::Antedating {
                // The certificate is no longer in the future, so clear the recorded error.
                let _ = noted(&shared, Ok(()));
            }
            (last, pause, next) = (need, first, Instant::now());
        }
        if need == Need::Nothing || Instant::now() < next {
            sleep(LOOK).await;
            continue;
        }
        let result = match need {
            Need::Antedating => noted(&shared, antedate::antedate(&shared).await),
            _ => renew(&shared, "the cluster", WITHIN).await.map(drop),
        };
        match result {
            Ok(()) => pause = first,
            Err(error) => {
                if let Some(held) = shared.may_log("renewal") {
                    tracing::warn!("cannot renew this node's certificate: {error}{held}");
                }
                next = Instant::now() + pause;
                pause = (pause * 2).min(longest);
            }
        }
    }
}

/// Records the error for health reports, or clears it on success, and returns `result`.
fn noted<T>(shared: &MemberShared, result: Result<T, RotateError>) -> Result<T, RotateError> {
    let error = result.as_ref().err().map(ToString::to_string);
    *shared.renewal_error.lock().unwrap_or_else(|e| e.into_inner()) = error;
    result
}

/// Replaces this node's key and certificate, and records them in the cluster state. Returns the new expiry as
/// Unix time in seconds. If only the recording fails, the new certificate stays in use.
pub(crate) async fn renew(
    shared: &Arc<MemberShared>,
    by: &str,
    within: Duration,
) -> Result<u64, RotateError> {
    noted(shared, renew_now(shared, by, within).await)
}

async fn renew_now(shared: &Arc<MemberShared>, by: &str, within: Duration) -> Result<u64, RotateError> {
    let _one = shared.renewing.lock().await;
    let end = Instant::now() + within;
    let standing = shared.standing();
    if standing != MembershipState::Member {
        return Err(RotateError::NotAMember(ProposeError::Standing(standing)));
    }
    let (key, csr) = new_key(&shared.name).map_err(|e| identity(&e))?;
    let certificate = match shared.role {
        Role::Node => issue(shared, &csr, shared.id, &shared.name).map_err(RotateError::NotSigned)?,
        Role::Witness => signed_elsewhere(shared, &csr, key.sha256(), within / 2).await?,
    };
    take(shared, &certificate, &key)?;
    let (key_sha256, not_after_unix_s) = (key.sha256(), certificate.not_after_unix_s());
    let command = Command::Certify { node: shared.id, key_sha256, not_after_unix_s };
    let left = end.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
    propose::propose(shared, command, by, left).await.map_err(RotateError::NotRecorded)?;
    tracing::info!("this node is now using a new certificate");
    Ok(not_after_unix_s)
}

/// Generates a key and a certificate signing request for it.
fn new_key(name: &str) -> Result<(NodeKey, Vec<u8>), PkiError> {
    let key = NodeKey::generate()?;
    let csr = key.csr(name)?;
    Ok((key, csr))
}

/// Asks each firewall node in turn to sign the request, until one succeeds.
async fn signed_elsewhere(
    shared: &Arc<MemberShared>,
    csr: &[u8],
    key_sha256: [u8; 32],
    within: Duration,
) -> Result<NodeCertificate, RotateError> {
    let full: Vec<NodeId> = {
        let state = shared.state.borrow();
        state.members.iter().filter(|(_, m)| m.role == Role::Node).map(|(id, _)| *id).collect()
    };
    let mut errors = Vec::new();
    for id in full {
        let connection = match shared.peers.connected(id, Duration::from_secs(2)).await {
            Ok(connection) => connection,
            Err(why) => {
                errors.push(format!("node {id} is unreachable ({why})"));
                continue;
            }
        };
        match rpc::call(&connection, &RpcRequest::Sign { csr: csr.to_vec() }, within).await {
            Ok(RpcAnswer::Signed(Ok(der))) => match usable(shared, &der, key_sha256) {
                Ok(certificate) => return Ok(certificate),
                Err(why) => errors.push(format!("node {id} returned an unusable certificate ({why})")),
            },
            Ok(RpcAnswer::Signed(Err(why)) | RpcAnswer::Invalid(why)) => {
                errors.push(format!("node {id} refused ({why})"))
            }
            Ok(_) => errors.push(format!("node {id} sent an unexpected response")),
            Err(error) => errors.push(format!("the request to node {id} failed ({error})")),
        }
    }
    Err(RotateError::NotSigned(errors.join("; ")))
}

/// Signs a certificate for the witness `from`. The certificate always names the requesting member.
pub(crate) fn sign(
    shared: &MemberShared,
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
    issue(shared, csr, from, &member.name).map(|issued| issued.der().to_vec())
}
