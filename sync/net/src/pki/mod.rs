//! The cluster's PKI: one CA per cluster, one certificate per node, and peer authentication.
//!
//! rustls and webpki implement TLS, signatures and chain validation. This module adds certificate names that
//! carry the cluster and node IDs, a check of those IDs against the [`TlsAllowedNodes`] in every handshake between
//! members, and error messages for operators. TLS session resumption is disabled, because a resumed session
//! would bypass these checks.

mod ca;
mod certificate;
mod key;
mod name;
mod peer;
mod seal;
mod syn_cookie;
#[cfg(test)]
mod tests;
mod tls;

pub use ca::Ca;
pub use certificate::{CaCertificate, NodeCertificate, renewal_due_unix_s};
pub use key::{Csr, NodeKey};
pub use name::{node_dns_name, server_name};
pub use peer::{PeerVerificationError, TlsAllowedNodes};
pub(crate) use peer::{format_utc, is_issued_by};
pub use seal::SecretSealer;
pub(crate) use syn_cookie::derive_syn_cookie_key;
pub use tls::{
    AcceptedConnectionKind, PresentedCaVerification, TlsCredentials, client_config, describe_error,
    identify_peer, join_client_config, server_config,
};

/// ALPN protocol for control connections between members. Both sides present a certificate.
pub const ALPN_CONTROL: &[u8] = b"tidegate/1";
/// ALPN protocol for session replication. Replication uses separate connections, so that bulk data does not
/// delay Raft.
pub const ALPN_SYNC: &[u8] = b"tidegate-sync/1";
/// ALPN protocol between a joining node and a member. Only the member presents a certificate.
pub const ALPN_JOIN: &[u8] = b"tidegate-join/1";
/// Validity period of a node certificate, in seconds (90 days).
pub const NODE_CERTIFICATE_VALIDITY_S: u64 = 90 * DAY_S;
/// Validity period of a CA certificate, in seconds (30 years).
const CA_VALIDITY_S: u64 = 30 * 365 * DAY_S;
/// How far a certificate's start time is backdated, in seconds, to tolerate nodes whose clocks are behind the
/// issuer's. A hardware clock set to local time can be up to 14 hours off.
const BACKDATE_MARGIN_S: u64 = DAY_S;
const DAY_S: u64 = 24 * 60 * 60;

/// An error from using a key, certificate or certificate request.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A key, certificate or request cannot be parsed.
    #[error("{object} cannot be read: {reason}")]
    Malformed {
        /// The kind of object that was expected.
        object: &'static str,
        reason: String,
    },
    /// The request's signature is invalid: the request was modified, or its sender does not have the private
    /// key.
    #[error("the certificate request has an invalid signature: it may have been modified in transit")]
    InvalidCsrSignature,
    /// The key algorithm is not supported.
    #[error("{0} keys are not supported: use ECDSA P-256 or Ed25519")]
    UnsupportedAlgorithm(String),
    /// The private key does not match the certificate.
    #[error("{key} does not match {certificate}: restore the matching key and certificate")]
    KeyMismatch {
        /// The location of the key, for the error message.
        key: &'static str,
        /// The location of the certificate, for the error message.
        certificate: &'static str,
    },
    /// The certificate is not a valid certificate for a Tidegate cluster.
    #[error("the certificate is not a valid Tidegate cluster certificate: {0}")]
    ForeignCertificate(&'static str),
    /// The certificate fails verification for a reason other than its start time.
    #[error(transparent)]
    VerificationFailed(#[from] PeerVerificationError),
    /// This node has no CA key.
    #[error(
        "no CA key was found (a witness never has one), so this node cannot sign certificates. To get a \
         new certificate, remove this node from the cluster and join it again"
    )]
    NoCaKey,
    /// The crypto library returned an error.
    #[error("cannot {operation}: {reason}")]
    Crypto {
        /// The operation that failed.
        operation: &'static str,
        reason: String,
    },
}

fn crypto_error(operation: &'static str) -> impl Fn(rcgen::Error) -> PkiError {
    move |error| PkiError::Crypto { operation, reason: error.to_string() }
}
