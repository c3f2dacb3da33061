//! Client and server TLS configurations for the current certificate, and helpers that inspect a connection's
//! peer and close reason.

use super::error::MemberOpenError;
use crate::clock::CertificateClock;
use crate::identity::IdentityDirectory;
use crate::pki::{self, AcceptedConnectionKind, Csr, PkiError, PresentedCaVerification, TlsAllowedNodes};
use crate::quic::endpoint;
use crate::quic::hello::sanitize_for_log;
use arc_swap::ArcSwap;
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_sync::cluster::{ClusterState, Member, NodeId};

/// The configurations that new connections use.
pub(crate) struct TlsConfigs {
    pub(crate) control_client_config: quinn::ClientConfig,
    /// The client configuration for session replication connections.
    pub(crate) replication_client: quinn::ClientConfig,
    pub(crate) server: quinn::ServerConfig,
    /// Start and end of the certificate's validity period, as Unix time in seconds.
    pub(crate) not_before_unix_s: u64,
    pub(crate) not_after_unix_s: u64,
    /// The time at which the certificate should be renewed, as Unix time in seconds.
    pub(crate) renewal_due_unix_s: u64,
    /// SHA-256 fingerprint of the active CA's certificate.
    pub(crate) ca_sha256: [u8; 32],
    /// True if the previous CA or a staged CA is trusted too.
    pub(crate) trusts_other_cas: bool,
    /// The key for QUIC stateless resets.
    pub(crate) stateless_reset_key: [u8; 32],
}

impl TlsConfigs {
    /// Builds the configurations from the certificate and key in `directory`.
    pub(crate) fn load(
        directory: &IdentityDirectory,
        membership: &Arc<ArcSwap<TlsAllowedNodes>>,
        clock: &CertificateClock,
    ) -> Result<Self, MemberOpenError> {
        let identity_error = |e: String| MemberOpenError::Identity(e);
        let pki_error = |e: PkiError| identity_error(e.to_string());
        let credentials = directory.credentials().map_err(|e| identity_error(e.to_string()))?;
        let mut control_client =
            pki::client_config(&credentials, membership.clone(), pki::ALPN_CONTROL).map_err(pki_error)?;
        let mut replication_client =
            pki::client_config(&credentials, membership.clone(), pki::ALPN_SYNC).map_err(pki_error)?;
        let mut server = pki::server_config(&credentials, membership.clone()).map_err(pki_error)?;
        control_client.time_provider = Arc::new(clock.clone());
        replication_client.time_provider = Arc::new(clock.clone());
        server.time_provider = Arc::new(clock.clone());
        Ok(TlsConfigs {
            control_client_config: endpoint::client_config(control_client).map_err(identity_error)?,
            replication_client: endpoint::replication_client_config(replication_client)
                .map_err(identity_error)?,
            server: endpoint::server_config(server).map_err(identity_error)?,
            not_before_unix_s: credentials.certificate.not_before_unix_s(),
            not_after_unix_s: credentials.certificate.not_after_unix_s(),
            renewal_due_unix_s: credentials.certificate.renewal_due_unix_s(),
            ca_sha256: credentials.ca.sha256(),
            trusts_other_cas: !credentials.additional_cas.is_empty(),
            stateless_reset_key: credentials.key.derive_secret("stateless reset"),
        })
    }
}

/// Returns the nodes that may complete a TLS handshake. Removed nodes are included so that the hello exchange
/// can notify them of their removal. Nothing but the hello is read from a removed node.
pub(crate) fn build_tls_membership(
    state: &ClusterState,
    reported_members: &BTreeMap<NodeId, Member>,
) -> TlsAllowedNodes {
    let members = state.members.iter().chain(reported_members).map(|(id, m)| (*id, m.name.clone()));
    let removed = state.removed_members.iter().map(|(id, name)| (*id, name.clone()));
    TlsAllowedNodes::new(state.cluster, members.chain(removed))
}

/// Returns the client configuration for joining a cluster, and a handle that yields the CA presented during
/// the handshake.
pub(crate) fn join_client_config(
    ca_sha256: [u8; 32],
    clock: &CertificateClock,
) -> Result<(quinn::ClientConfig, PresentedCaVerification), String> {
    let (mut tls, presented_ca) = pki::join_client_config(ca_sha256).map_err(|e| e.to_string())?;
    tls.time_provider = Arc::new(clock.clone());
    Ok((endpoint::client_config(tls)?, presented_ca))
}

/// The TLS server name used when joining. Any member of the cluster may answer.
pub(crate) const JOIN_SERVER_NAME: &str = "join.tidegate";

/// Identifies the peer of a connection from the negotiated protocol and its certificate.
pub(crate) fn identify_peer(connection: &Connection) -> Result<AcceptedConnectionKind, String> {
    let data = connection.handshake_data();
    let data = data.and_then(|d| d.downcast::<quinn::crypto::rustls::HandshakeData>().ok());
    let certificates = connection.peer_identity().and_then(|c| c.downcast::<Vec<CertificateDer<'_>>>().ok());
    let certificates = certificates.map(|c| *c).unwrap_or_default();
    let alpn = data.and_then(|d| d.protocol);
    pki::identify_peer(alpn.as_deref(), &certificates).map_err(|e| e.to_string())
}

/// Formats a connection error for a log message, sanitised and truncated to 400 characters.
pub(crate) fn describe_connection_error(error: &ConnectionError) -> String {
    let text = match error {
        ConnectionError::TransportError(e) if !e.reason.is_empty() => {
            strip_rustls_wrapper(&e.reason).to_owned()
        }
        ConnectionError::ConnectionClosed(c) if !c.reason.is_empty() => {
            format!("refused by the peer: {}", strip_rustls_wrapper(&String::from_utf8_lossy(&c.reason)))
        }
        ConnectionError::ApplicationClosed(c) if !c.reason.is_empty() => {
            format!("closed by the peer: {}", String::from_utf8_lossy(&c.reason))
        }
        ConnectionError::TimedOut => "the connection timed out".to_owned(),
        ConnectionError::LocallyClosed => "closed by this node".to_owned(),
        ConnectionError::Reset => "the connection was reset because the peer restarted".to_owned(),
        other => other.to_string(),
    };
    sanitize_for_log(&text, 400)
}

/// Strips the wrapper text that rustls adds around this crate's certificate errors.
fn strip_rustls_wrapper(reason: &str) -> &str {
    let inner = reason.strip_prefix("invalid peer certificate: Other(OtherError(");
    inner.and_then(|inner| inner.strip_suffix("))")).unwrap_or(reason)
}

/// Verifies the signature of a certificate request, and returns the SHA-256 of its public key.
pub(crate) fn csr_key_sha256(csr: &[u8]) -> Result<[u8; 32], String> {
    Ok(Csr::from_der(csr).map_err(|e| e.to_string())?.key_sha256())
}
