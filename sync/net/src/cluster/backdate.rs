//! Reissues a certificate that is not valid yet because a clock was ahead when it was issued. Once the clock
//! is correct, the certificate is replaced by one with the same key and expiry that is valid now.
//!
//! A firewall node reissues its own certificate. A witness has no CA key and must ask a firewall node.
//! Members reject the witness's current certificate, so it connects without one, like a joining node. This is
//! safe because certificates are public, and the new one is useless without the private key. Nothing is
//! written to the Raft log, so no quorum is needed.

use super::{CertificateRenewalError, certificate, join};
use crate::member::shared::SharedMemberState;
use crate::member::tls;
use crate::pki::{NodeCertificate, TlsCredentials, format_utc};
use crate::quic::endpoint::QuicEndpoints;
use crate::quic::frame::MessageKind;
use crate::quic::hello::sanitize_for_log;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync::codec;

/// The new certificate in DER format, or the reason for the refusal.
type BackdatedCertificateResponse = Result<Vec<u8>, String>;

/// Replaces this node's certificate with one that is valid now.
pub(crate) async fn backdate_certificate(
    shared: &Arc<SharedMemberState>,
) -> Result<(), CertificateRenewalError> {
    let _renewal_guard = shared.certificate_renewal_lock.lock().await;
    let TlsCredentials { certificate, key, .. } =
        shared.identity_directory.credentials().map_err(|e| certificate::identity_error(&e))?;
    let now = shared.options.clock.now_unix_s();
    let validity_text = format!(
        "valid from {}; local time is {}",
        format_utc(certificate.not_before_unix_s()),
        format_utc(now)
    );
    let issued = match shared.role {
        Role::Node => backdate_certificate_with_local_ca(shared, &certificate, &shared.name),
        Role::Witness => request_certificate_reissue(shared, &certificate).await,
    };
    let issued = issued.map_err(|reason| {
        CertificateRenewalError::NotYetValid(format!(
            "{reason}. Tidegate will retry. Check the local clock: the current certificate is not valid yet \
             ({validity_text}), and other members may reject it"
        ))
    })?;
    certificate::save_and_activate(shared, &issued, &key)?;
    tracing::info!(
        "this node has a new certificate, because the old one was dated in the future ({validity_text}). Check the \
         local clock"
    );
    Ok(())
}

fn backdate_certificate_with_local_ca(
    shared: &SharedMemberState,
    certificate: &NodeCertificate,
    name: &str,
) -> Result<NodeCertificate, String> {
    let ca = shared.identity_directory.load_ca().map_err(|e| e.to_string())?;
    ca.backdate_node_certificate(certificate, name, shared.options.clock.now_unix_s())
        .map_err(|e| e.to_string())
}

/// Requests a reissued certificate from each firewall node in turn, until one succeeds.
async fn request_certificate_reissue(
    shared: &Arc<SharedMemberState>,
    certificate: &NodeCertificate,
) -> Result<NodeCertificate, String> {
    let members = shared.known_members().into_iter().filter(|(_, m)| m.role == Role::Node);
    let mut errors = Vec::new();
    for (id, address) in members.flat_map(|(id, m)| m.addresses.into_iter().map(move |a| (id, a))) {
        for source in QuicEndpoints::sources_for(address, &shared.advertised_addresses) {
            match request_reissue_from(shared, certificate, address, source).await {
                Ok(issued) => return Ok(issued),
                Err(reason) => errors.push(format!("node {id} at {address}: {reason}")),
            }
        }
    }
    Err(format!("the request for a new certificate failed ({})", errors.join("; ")))
}

async fn request_reissue_from(
    shared: &Arc<SharedMemberState>,
    certificate: &NodeCertificate,
    address: SocketAddr,
    source: Option<IpAddr>,
) -> Result<NodeCertificate, String> {
    let endpoint =
        shared.endpoints.get().ok_or("this node is still starting")?.outbound_for(address, source)?;
    let (config, presented_ca) = tls::join_client_config(shared.tls.load().ca_sha256, &shared.options.clock)?;
    let request: join::UnauthenticatedRequest<'_> = join::UnauthenticatedRequest {
        kind: MessageKind::BackdateRequest,
        body: certificate.der(),
        response_kind: MessageKind::BackdateResponse,
    };
    let (_, body) = join::call_unauthenticated(&endpoint, address, config, &presented_ca, request).await?;
    let response =
        codec::decode::<BackdatedCertificateResponse, { 8 << 10 }>(&body).map_err(|e| e.to_string())?;
    let issued = response.map_err(|reason| sanitize_for_log(&reason, 400))?;
    certificate::validate_issued_certificate(shared, &issued, certificate.key_sha256())
}

/// Handles a request to reissue a certificate. The client is not authenticated, but the result is only useful
/// with the member's private key. Only the key in the cluster state is accepted, so a wrong local clock
/// cannot revive an old key.
pub(crate) fn handle_backdate_request(
    shared: &SharedMemberState,
    from: SocketAddr,
    certificate_der: &[u8],
) -> BackdatedCertificateResponse {
    let response = validate_and_reissue_certificate(shared, certificate_der);
    if let Err(reason) = &response
        && let Some(suppressed) = shared.try_acquire_log_suffix(&format!("antedate {reason}"))
    {
        tracing::warn!("a request from {from} to reissue a certificate was refused: {reason}{suppressed}");
    }
    response
}

fn validate_and_reissue_certificate(
    shared: &SharedMemberState,
    certificate_der: &[u8],
) -> BackdatedCertificateResponse {
    if !shared.is_member() || shared.role == Role::Witness {
        let description =
            if shared.role == Role::Witness { "a witness" } else { "no longer a cluster member" };
        return Err(format!("node {} cannot issue certificates, because it is {description}", shared.id));
    }
    let certificate = NodeCertificate::from_der(certificate_der).map_err(|e| e.to_string())?;
    let (node, now) = (certificate.node(), shared.options.clock.now_unix_s());
    let state = shared.cluster_state();
    let Some(member) = state.members.get(&node) else {
        return Err(format!("node {node} is not a member of the cluster"));
    };
    if member.key_sha256 != certificate.key_sha256() {
        return Err(format!(
            "the request contains an outdated or forged certificate for node {node}: its key differs from \
             the key that the cluster has for that node"
        ));
    }
    if certificate.not_before_unix_s() <= now {
        return Err(clock_behind_message(node, shared.id, now));
    }
    backdate_certificate_with_local_ca(shared, &certificate, &member.name).map(|issued| issued.der().to_vec())
}

fn clock_behind_message(node: NodeId, local_node: NodeId, now_unix_s: u64) -> String {
    let now = format_utc(now_unix_s);
    format!(
        "node {node} considers its certificate not valid yet, but the certificate is already valid by the \
         clock of node {local_node} ({now}). The clock of node {node} is probably behind; correct it"
    )
}
