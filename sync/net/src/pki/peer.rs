//! Verification of a peer's certificate and cluster membership.

use super::{CaCertificate, NodeCertificate};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterId, ClusterState, NodeId};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The nodes that may complete a TLS handshake. Replaced whenever the membership changes. A running member
/// also lists the nodes that peers have reported, and the removed nodes, which the hello exchange then
/// refuses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsAllowedNodes {
    cluster_id: ClusterId,
    member_names: BTreeMap<NodeId, String>,
    removed_node_names: BTreeMap<NodeId, String>,
}

impl TlsAllowedNodes {
    /// Creates a membership that accepts the given nodes and records none as removed.
    pub fn new(cluster_id: ClusterId, members: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        TlsAllowedNodes {
            cluster_id,
            member_names: members.into_iter().collect(),
            removed_node_names: BTreeMap::new(),
        }
    }

    /// Builds the membership from the cluster state.
    pub fn from_state(state: &ClusterState) -> Self {
        let members = state.members.iter().map(|(id, m)| (*id, m.name.clone()));
        let mut membership = TlsAllowedNodes::new(state.cluster, members);
        membership.removed_node_names.clone_from(&state.removed_members);
        membership
    }

    /// Adds members that joined while this node was offline, as reported by a known member. Without them,
    /// this node could reject a newly joined leader and so never receive the log entry that adds that leader.
    /// Nodes known to be removed are not added.
    pub fn with_peer_reported_members(mut self, members: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        for (id, name) in members {
            if !self.removed_node_names.contains_key(&id) {
                self.member_names.entry(id).or_insert(name);
            }
        }
        self
    }

    #[cfg(test)]
    pub(super) fn add_removed_nodes_for_tests(
        &mut self,
        removed: impl IntoIterator<Item = (NodeId, String)>,
    ) {
        self.removed_node_names.extend(removed);
    }

    /// Checks that `node` is a member. Fails with [`PeerVerificationError::Removed`] or [`PeerVerificationError::UnknownNode`]
    /// otherwise.
    pub fn check_member(&self, node: NodeId) -> Result<(), PeerVerificationError> {
        match (self.member_names.contains_key(&node), self.removed_node_names.get(&node)) {
            (true, _) => Ok(()),
            (false, Some(name)) => Err(PeerVerificationError::Removed { node, name: name.clone() }),
            (false, None) => Err(PeerVerificationError::UnknownNode { node }),
        }
    }
}

/// The reason for rejecting a peer. The peer receives the same message when the handshake fails.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerVerificationError {
    /// The certificate has expired.
    #[error(
        "the certificate of node {node} expired at {}. The time is now {} (if not, correct the clocks). Stop \
         the daemon on node {node} and run `tidegate cluster reissue` there. If node {node} is a witness, \
         remove it and join it again instead",
        format_utc(*.not_after_unix_s), format_utc(*.now_unix_s)
    )]
    Expired {
        node: NodeId,
        /// The certificate's expiry time, as Unix time in seconds.
        not_after_unix_s: u64,
        /// The local time, as Unix time in seconds.
        now_unix_s: u64,
    },
    /// The certificate is not valid yet.
    #[error(
        "the certificate of node {node} is not valid until {}, but the node that checked it has the time \
         {}. Check the clocks of both nodes, and correct the wrong one. Node {node} then reissues its \
         certificate automatically if necessary",
        format_utc(*.not_before_unix_s), format_utc(*.now_unix_s)
    )]
    NotYetValid {
        node: NodeId,
        /// The start of the certificate's validity period, as Unix time in seconds.
        not_before_unix_s: u64,
        /// The local time, as Unix time in seconds.
        now_unix_s: u64,
    },
    /// The certificate belongs to another cluster.
    #[error(
        "the certificate belongs to cluster {peer_cluster}, not to cluster {own_cluster}: check whether two clusters are \
         using the same addresses"
    )]
    WrongCluster {
        /// The cluster named in the certificate.
        peer_cluster: ClusterId,
        /// This node's cluster.
        own_cluster: ClusterId,
    },
    #[error("the certificate is self-signed, not issued by this cluster's CA")]
    SelfSigned,
    /// The certificate was not signed by a trusted CA.
    #[error(
        "the certificate is not signed by this cluster's CA. If a node was offline while the CA was \
         changed, remove that node and join it again"
    )]
    UntrustedIssuer,
    /// The certificate has the wrong purpose or an unsupported form.
    #[error("the certificate cannot be used: {0}")]
    Unusable(String),
    /// The node was removed from the cluster.
    #[error("node {node} ({name}) was removed from the cluster: it can join again as a new node")]
    Removed { node: NodeId, name: String },
    /// The node is neither a current nor a former member, as far as this node knows.
    #[error("node {node} is not a member of the cluster")]
    UnknownNode { node: NodeId },
    /// A different node answered at the dialled node's address.
    #[error(
        "the wrong node answered (node {answered} answered at the address of node {dialled}). Check the \
         sync network addresses of both nodes"
    )]
    WrongNode { dialled: NodeId, answered: NodeId },
    /// The peer presented no certificate.
    #[error("the connecting node did not present a certificate")]
    MissingCertificate,
    /// The CA does not match the fingerprint in the join token.
    #[error("the join token is for a different cluster: the CA fingerprint does not match")]
    CaFingerprintMismatch,
    /// The peer offered none of the supported ALPN protocols.
    #[error("the peer supports none of the protocols `tidegate/1`, `tidegate-sync/1` and `tidegate-join/1`")]
    UnsupportedProtocol,
}

/// Delegates to `Display`, because rustls formats custom errors with `Debug`.
impl fmt::Debug for PeerVerificationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats a Unix time as a UTC date and time for error messages.
pub(crate) fn format_utc(unix_s: u64) -> String {
    let at = i64::try_from(unix_s).ok().and_then(|s| OffsetDateTime::from_unix_timestamp(s).ok());
    at.map_or_else(
        || format!("{unix_s} s"),
        |t| format!("{} {:02}:{:02} UTC", t.date(), t.hour(), t.minute()),
    )
}

/// Runs [`verify_node_certificate`] with `ca` as the only trust anchor, at the given Unix time in seconds.
pub(super) fn verify_node_certificate_at(
    ca: &CaCertificate,
    end_entity: &CertificateDer<'_>,
    at_unix_s: u64,
) -> Result<NodeCertificate, PeerVerificationError> {
    let roots =
        super::certificate::root_store([ca]).map_err(|e| PeerVerificationError::Unusable(e.to_string()))?;
    verify_node_certificate(
        ca,
        &roots,
        end_entity,
        UnixTime::since_unix_epoch(Duration::from_secs(at_unix_s)),
    )
}

/// Returns true if `ca` issued the certificate, regardless of the current time.
pub(crate) fn is_issued_by(certificate: &NodeCertificate, ca: &CaCertificate) -> bool {
    verify_node_certificate_at(ca, certificate.der(), certificate.not_before_unix_s()).is_ok()
}

/// Verifies the certificate's chain, validity period and cluster name, and returns the parsed certificate.
pub(super) fn verify_node_certificate(
    ca: &CaCertificate,
    roots: &RootCertStore,
    end_entity: &CertificateDer<'_>,
    now: UnixTime,
) -> Result<NodeCertificate, PeerVerificationError> {
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
    let parsed = ParsedCertificate::try_from(end_entity)
        .map_err(|e| PeerVerificationError::Unusable(e.to_string()))?;
    // Node certificates are valid for both server and client authentication, so the server check covers both.
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, &[], now, algorithms)
        .map_err(|error| to_peer_verification_error(ca, end_entity, now.as_secs(), &error))?;
    let node =
        NodeCertificate::from_der(end_entity).map_err(|e| PeerVerificationError::Unusable(e.to_string()))?;
    match node.cluster() == ca.cluster() {
        true => Ok(node),
        false => Err(PeerVerificationError::WrongCluster {
            peer_cluster: node.cluster(),
            own_cluster: ca.cluster(),
        }),
    }
}

/// Converts a rustls verification error to a [`PeerVerificationError`] that an operator can act on.
fn to_peer_verification_error(
    ca: &CaCertificate,
    end_entity: &CertificateDer<'_>,
    now_unix_s: u64,
    error: &rustls::Error,
) -> PeerVerificationError {
    let node = NodeCertificate::from_der(end_entity).ok();
    let rustls::Error::InvalidCertificate(reason) = error else {
        return PeerVerificationError::Unusable(error.to_string());
    };
    match (reason, node) {
        (CertificateError::ExpiredContext { .. } | CertificateError::Expired, Some(certificate)) => {
            PeerVerificationError::Expired {
                node: certificate.node(),
                not_after_unix_s: certificate.not_after_unix_s(),
                now_unix_s,
            }
        }
        (CertificateError::NotValidYetContext { .. } | CertificateError::NotValidYet, Some(certificate)) => {
            PeerVerificationError::NotYetValid {
                node: certificate.node(),
                not_before_unix_s: certificate.not_before_unix_s(),
                now_unix_s,
            }
        }
        // rustls reports `BadSignature` if the other CA has the same name as this cluster's, and
        // `UnknownIssuer` otherwise.
        (CertificateError::UnknownIssuer | CertificateError::BadSignature, node) => match node {
            Some(certificate) if certificate.cluster() != ca.cluster() => {
                PeerVerificationError::WrongCluster {
                    peer_cluster: certificate.cluster(),
                    own_cluster: ca.cluster(),
                }
            }
            _ if is_self_signed(end_entity) => PeerVerificationError::SelfSigned,
            _ => PeerVerificationError::UntrustedIssuer,
        },
        (other, _) => PeerVerificationError::Unusable(other.to_string()),
    }
}

fn is_self_signed(der: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, certificate)| certificate.verify_signature(None).is_ok())
}
