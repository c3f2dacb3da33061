//! Certificates: a CA for each cluster, a certificate for each node, and who is let in.
//!
//! TLS itself, signatures and chains are rustls's and webpki's. What is ours: names that carry cluster
//! and node id, the check of those against the committed membership in every handshake, and reasons that
//! an operator understands. rustls is told to keep no sessions: a resumed one would pass without any of
//! these checks.

mod ca;
mod certificate;
mod key;
mod name;
mod peer;
mod seal;
#[cfg(test)]
mod tests;
mod tls;

pub use ca::Ca;
pub use certificate::{CaCertificate, NodeCertificate, renewal_due_unix_s};
pub use key::{Csr, NodeKey};
pub use name::{node_name, server_name};
pub use peer::{Membership, PeerError};
pub(crate) use peer::{date, is_issued_by};
pub use seal::Sealer;
pub use tls::{Accepted, Credentials, SeenCa, accepted, client_config, join_config, reason, server_config};

/// Protocol between members: both show a certificate.
pub const ALPN: &[u8] = b"tidegate/1";
/// Protocol of session records between members: a connection of its own, so that bulk data and Raft share nothing.
pub const ALPN_SYNC: &[u8] = b"tidegate-sync/1";
/// Protocol between a joining node and a member: only the member shows a certificate.
pub const ALPN_JOIN: &[u8] = b"tidegate-join/1";
/// How long a node's certificate is good, in seconds: 90 days.
pub const VALIDITY_S: u64 = 90 * DAY_S;
/// How long a CA's certificate is good, in seconds: 30 years.
const CA_VALIDITY_S: u64 = 30 * 365 * DAY_S;
/// How far the clock of a node may be behind that of the one that issues, in seconds. A hardware clock that holds local
/// time is up to 14 hours off.
const BACKDATED_S: u64 = DAY_S;
const DAY_S: u64 = 24 * 60 * 60;

/// Why a key, certificate or request cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A key, certificate or request cannot be read.
    #[error("{what} cannot be read: {reason}")]
    Malformed {
        /// What it should have been.
        what: &'static str,
        /// Why.
        reason: String,
    },
    /// The certificate request was changed, or its sender does not have the key.
    #[error("the certificate request has an invalid signature: it may have been modified in transit")]
    Request,
    /// Keys of that kind are not taken.
    #[error("{0} keys are not supported: use ECDSA P-256 or Ed25519")]
    Algorithm(String),
    /// Key and certificate do not belong together.
    #[error("{key} does not match {certificate}: restore the matching key and certificate")]
    Mismatch {
        /// The key.
        key: &'static str,
        /// The certificate.
        certificate: &'static str,
    },
    /// The certificate does not have what ours have.
    #[error("the certificate is not a valid Tidegate cluster certificate: {0}")]
    Foreign(&'static str),
    /// The certificate is not let in either, whatever its beginning.
    #[error(transparent)]
    Refused(#[from] PeerError),
    /// There is no CA key here.
    #[error(
        "no CA key was found (a witness never has one), so this node cannot sign certificates. To get a \
         new certificate, remove this node from the cluster and join it again"
    )]
    NoCaKey,
    /// The crypto library refused.
    #[error("cannot {what}: {reason}")]
    Crypto {
        /// What was tried.
        what: &'static str,
        /// Why not.
        reason: String,
    },
}

fn crypto(what: &'static str) -> impl Fn(rcgen::Error) -> PkiError {
    move |error| PkiError::Crypto { what, reason: error.to_string() }
}
