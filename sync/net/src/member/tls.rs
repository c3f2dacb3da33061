//! Client and server TLS configurations for the current certificate, and helpers that inspect a connection's
//! peer and close reason.

use super::error::MemberOpenError;
use crate::clock::DayClock;
use crate::identity::Directory;
use crate::pki::{self, Accepted, Csr, Membership, PkiError, SeenCa};
use crate::quic::endpoint;
use crate::quic::hello::printable;
use arc_swap::ArcSwap;
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_sync::cluster::{ClusterState, Member, NodeId};

/// The configurations that new connections use.
pub(crate) struct Tls {
    pub(crate) client: quinn::ClientConfig,
    /// The client configuration for session replication connections.
    pub(crate) sync: quinn::ClientConfig,
    pub(crate) server: quinn::ServerConfig,
    /// Start and end of the certificate's validity period, as Unix time in seconds.
    pub(crate) not_before_unix_s: u64,
    pub(crate) not_after_unix_s: u64,
    /// The time at which the certificate should be renewed, as Unix time in seconds.
    pub(crate) renewal_due_unix_s: u64,
    /// SHA-256 fingerprint of the active CA's certificate.
    pub(crate) ca_sha256: [u8; 32],
    /// The key for QUIC stateless resets.
    pub(crate) reset_key: [u8; 32],
}

impl Tls {
    /// Builds the configurations from the certificate and key in `directory`.
    pub(crate) fn load(
        directory: &Directory,
        membership: &Arc<ArcSwap<Membership>>,
        clock: &DayClock,
    ) -> Result<Self, MemberOpenError> {
        let text = |e: String| MemberOpenError::Identity(e);
        let unusable = |e: PkiError| text(e.to_string());
        let credentials = directory.credentials().map_err(|e| text(e.to_string()))?;
        let mut client = pki::client_config(&credentials, membership.clone(), pki::ALPN).map_err(unusable)?;
        let mut sync =
            pki::client_config(&credentials, membership.clone(), pki::ALPN_SYNC).map_err(unusable)?;
        let mut server = pki::server_config(&credentials, membership.clone()).map_err(unusable)?;
        client.time_provider = Arc::new(clock.clone());
        sync.time_provider = Arc::new(clock.clone());
        server.time_provider = Arc::new(clock.clone());
        Ok(Tls {
            client: endpoint::client(client).map_err(text)?,
            sync: endpoint::sync_client(sync).map_err(text)?,
            server: endpoint::server(server).map_err(text)?,
            not_before_unix_s: credentials.certificate.not_before_unix_s(),
            not_after_unix_s: credentials.certificate.not_after_unix_s(),
            renewal_due_unix_s: credentials.certificate.renewal_due_unix_s(),
            ca_sha256: credentials.ca.sha256(),
            reset_key: credentials.key.derive("stateless reset"),
        })
    }
}

/// Returns the nodes that may complete a TLS handshake. Removed nodes are included so that the hello exchange
/// can notify them of their removal. Nothing but the hello is read from a removed node.
pub(crate) fn membership(state: &ClusterState, newer: &BTreeMap<NodeId, Member>) -> Membership {
    let members = state.members.iter().chain(newer).map(|(id, m)| (*id, m.name.clone()));
    let removed = state.removed.iter().map(|(id, name)| (*id, name.clone()));
    Membership::new(state.cluster, members.chain(removed))
}

/// Returns the client configuration for joining a cluster, and a handle that yields the CA presented during
/// the handshake.
pub(crate) fn joining(
    ca_sha256: [u8; 32],
    clock: &DayClock,
) -> Result<(quinn::ClientConfig, SeenCa), String> {
    let (mut tls, seen) = pki::join_config(ca_sha256).map_err(|e| e.to_string())?;
    tls.time_provider = Arc::new(clock.clone());
    Ok((endpoint::client(tls)?, seen))
}

/// The TLS server name used when joining. Any member of the cluster may answer.
pub(crate) const JOIN_NAME: &str = "join.tidegate";

/// Identifies the peer of a connection from the negotiated protocol and its certificate.
pub(crate) fn accepted(connection: &Connection) -> Result<Accepted, String> {
    let data = connection.handshake_data();
    let data = data.and_then(|d| d.downcast::<quinn::crypto::rustls::HandshakeData>().ok());
    let certificates = connection.peer_identity().and_then(|c| c.downcast::<Vec<CertificateDer<'_>>>().ok());
    let certificates = certificates.map(|c| *c).unwrap_or_default();
    let alpn = data.and_then(|d| d.protocol);
    pki::accepted(alpn.as_deref(), &certificates).map_err(|e| e.to_string())
}

/// Formats a connection error for a log message, sanitised and truncated to 400 characters.
pub(crate) fn close_reason(error: &ConnectionError) -> String {
    let text = match error {
        ConnectionError::TransportError(e) if !e.reason.is_empty() => plain(&e.reason).to_owned(),
        ConnectionError::ConnectionClosed(c) if !c.reason.is_empty() => {
            format!("refused by the peer: {}", plain(&String::from_utf8_lossy(&c.reason)))
        }
        ConnectionError::ApplicationClosed(c) if !c.reason.is_empty() => {
            format!("closed by the peer: {}", String::from_utf8_lossy(&c.reason))
        }
        ConnectionError::TimedOut => "the connection timed out".to_owned(),
        ConnectionError::LocallyClosed => "closed by this node".to_owned(),
        ConnectionError::Reset => "the connection was reset because the peer restarted".to_owned(),
        other => other.to_string(),
    };
    printable(&text, 400)
}

/// Strips the wrapper text that rustls adds around this crate's certificate errors.
fn plain(reason: &str) -> &str {
    let own = reason.strip_prefix("invalid peer certificate: Other(OtherError(");
    own.and_then(|own| own.strip_suffix("))")).unwrap_or(reason)
}

/// Verifies the signature of a certificate request, and returns the SHA-256 of its public key.
pub(crate) fn request_key(csr: &[u8]) -> Result<[u8; 32], String> {
    Ok(Csr::from_der(csr).map_err(|e| e.to_string())?.key_sha256())
}
