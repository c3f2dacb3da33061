//! Issues, validates and installs node certificates.

use super::RotateError;
use crate::member::shared::MemberShared;
use crate::member::tls::Tls;
use crate::pki::{self, Csr, NodeCertificate, NodeKey, date};
use std::sync::Arc;
use tidegate_sync::cluster::NodeId;

/// Issues a node certificate with the CA key in this member's directory.
pub(crate) fn issue(
    shared: &MemberShared,
    csr: &[u8],
    node: NodeId,
    name: &str,
) -> Result<pki::NodeCertificate, String> {
    let text = |e: String| e;
    let csr = Csr::from_der(csr).map_err(|e| text(e.to_string()))?;
    let ca = shared.directory.ca().map_err(|e| text(e.to_string()))?;
    let (now, life) = (shared.options.clock.unix_s(), shared.options.certificate_life);
    ca.issue(&csr, node, name, now, life.as_secs()).map_err(|e| text(e.to_string()))
}

/// Parses a certificate issued by a peer, and checks that it matches the request and is valid by the local
/// clock. If it is not, the node is better off with its old certificate.
pub(crate) fn usable(
    shared: &MemberShared,
    der: &[u8],
    key_sha256: [u8; 32],
) -> Result<NodeCertificate, String> {
    let certificate = NodeCertificate::from_der(der).map_err(|e| e.to_string())?;
    let named = (certificate.cluster(), certificate.node(), certificate.key_sha256());
    if named != (shared.cluster, shared.id, key_sha256) {
        return Err("the certificate has the wrong cluster ID, node ID or key".to_owned());
    }
    let ca = shared.directory.ca_certificate().map_err(|e| e.to_string())?;
    if !pki::is_issued_by(&certificate, &ca) {
        return Err("the certificate is not signed by this cluster's CA".to_owned());
    }
    let good = certificate.not_before_unix_s()..certificate.not_after_unix_s();
    let now = shared.options.clock.unix_s();
    match good.contains(&now) {
        true => Ok(certificate),
        false => Err(format!(
            "the certificate is valid from {} to {}, but the local time is {}; check the clocks of both \
             nodes",
            date(good.start),
            date(good.end),
            date(now)
        )),
    }
}

pub(crate) fn identity(error: &dyn std::fmt::Display) -> RotateError {
    RotateError::Identity(error.to_string())
}

/// Saves a certificate and its key, and uses them for new connections.
pub(crate) fn take(
    shared: &MemberShared,
    certificate: &NodeCertificate,
    key: &NodeKey,
) -> Result<(), RotateError> {
    shared.directory.write_certificate(certificate, key).map_err(|e| identity(&e))?;
    reload(shared)
}

/// Reloads the TLS configuration from the directory, for use by new connections.
pub(crate) fn reload(shared: &MemberShared) -> Result<(), RotateError> {
    let clock = &shared.options.clock;
    let tls = Tls::load(&shared.directory, &shared.membership, clock).map_err(|e| identity(&e))?;
    if let Some(endpoints) = shared.endpoints.get() {
        endpoints.set_server(&tls.server);
    }
    shared.tls.store(Arc::new(tls));
    Ok(())
}
