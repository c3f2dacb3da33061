//! Issues, validates and installs node certificates.

use super::CertificateRenewalError;
use crate::member::shared::SharedMemberState;
use crate::member::tls::TlsConfigs;
use crate::pki::{self, Csr, NodeCertificate, NodeKey, format_utc};
use std::sync::Arc;
use tidegate_sync::cluster::NodeId;

/// Issues a node certificate with the CA key in this member's directory.
pub(crate) fn issue_node_certificate(
    shared: &SharedMemberState,
    csr: &[u8],
    node: NodeId,
    name: &str,
) -> Result<pki::NodeCertificate, String> {
    let csr = Csr::from_der(csr).map_err(|e| e.to_string())?;
    let ca = shared.identity_directory.load_ca().map_err(|e| e.to_string())?;
    let (now, lifetime) = (shared.options.clock.now_unix_s(), shared.options.certificate_lifetime);
    ca.issue(&csr, node, name, now, lifetime.as_secs()).map_err(|e| e.to_string())
}

/// Parses a certificate issued by a peer, and checks that it matches the request and is valid by the local
/// clock. If it is not, the node is better off with its old certificate.
pub(crate) fn validate_issued_certificate(
    shared: &SharedMemberState,
    der: &[u8],
    key_sha256: [u8; 32],
) -> Result<NodeCertificate, String> {
    let certificate = NodeCertificate::from_der(der).map_err(|e| e.to_string())?;
    let subject = (certificate.cluster(), certificate.node(), certificate.key_sha256());
    if subject != (shared.cluster_id, shared.id, key_sha256) {
        return Err("the certificate has the wrong cluster ID, node ID or key".to_owned());
    }
    let ca = shared.identity_directory.ca_certificate().map_err(|e| e.to_string())?;
    if !pki::is_issued_by(&certificate, &ca) {
        return Err("the certificate is not signed by this cluster's CA".to_owned());
    }
    let validity = certificate.not_before_unix_s()..certificate.not_after_unix_s();
    let now = shared.options.clock.now_unix_s();
    match validity.contains(&now) {
        true => Ok(certificate),
        false => Err(format!(
            "the certificate is valid from {} to {}, but the local time is {}; check the clocks of both \
             nodes",
            format_utc(validity.start),
            format_utc(validity.end),
            format_utc(now)
        )),
    }
}

pub(crate) fn identity_error(error: &dyn std::fmt::Display) -> CertificateRenewalError {
    CertificateRenewalError::Identity(error.to_string())
}

/// Saves a certificate and its key, and uses them for new connections.
pub(crate) fn save_and_activate(
    shared: &SharedMemberState,
    certificate: &NodeCertificate,
    key: &NodeKey,
) -> Result<(), CertificateRenewalError> {
    shared.identity_directory.write_certificate(certificate, key).map_err(|e| identity_error(&e))?;
    reload_tls(shared)
}

/// Reloads the TLS configuration from the directory, for use by new connections.
pub(crate) fn reload_tls(shared: &SharedMemberState) -> Result<(), CertificateRenewalError> {
    let _reload_guard = shared.tls_reload_lock.lock().unwrap_or_else(|e| e.into_inner());
    let clock = &shared.options.clock;
    let tls = TlsConfigs::load(&shared.identity_directory, &shared.tls_membership, clock)
        .map_err(|e| identity_error(&e))?;
    if let Some(endpoints) = shared.endpoints.get() {
        endpoints.set_server_config(&tls.server);
    }
    shared.tls.store(Arc::new(tls));
    Ok(())
}
