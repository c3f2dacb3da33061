//! Who a peer is, by its certificate, and whether it is let in.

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

/// Who may come in: from the committed state, swapped at each change of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    cluster: ClusterId,
    members: BTreeMap<NodeId, String>,
    removed: BTreeMap<NodeId, String>,
}

impl Membership {
    /// These members: what a node knows that has just joined.
    pub fn new(cluster: ClusterId, members: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        Membership { cluster, members: members.into_iter().collect(), removed: BTreeMap::new() }
    }

    /// What the state says.
    pub fn of(state: &ClusterState) -> Self {
        let members = state.members.iter().map(|(id, m)| (*id, m.name.clone()));
        let mut membership = Membership::new(state.cluster, members);
        membership.removed.clone_from(&state.removed);
        membership
    }

    /// Adds members that joined while this node was away, as a member that it knows told it: else it
    /// would refuse a new leader, and never learn of it. What it knows to be removed stays out.
    pub fn with_newer(mut self, members: impl IntoIterator<Item = (NodeId, String)>) -> Self {
        for (id, name) in members {
            if !self.removed.contains_key(&id) {
                self.members.entry(id).or_insert(name);
            }
        }
        self
    }

    #[cfg(test)]
    pub(super) fn removed_for_tests(&mut self, removed: impl IntoIterator<Item = (NodeId, String)>) {
        self.removed.extend(removed);
    }

    /// Whether that node is a member.
    ///
    /// # Errors
    /// [`PeerError::Removed`] or [`PeerError::Unknown`].
    pub fn check(&self, node: NodeId) -> Result<(), PeerError> {
        match (self.members.contains_key(&node), self.removed.get(&node)) {
            (true, _) => Ok(()),
            (false, Some(name)) => Err(PeerError::Removed { node, name: name.clone() }),
            (false, None) => Err(PeerError::Unknown { node }),
        }
    }
}

/// Why a peer is not let in. The other side gets the same words when the handshake fails.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The certificate has expired.
    #[error(
        "the certificate of node {node} expired at {}. The time is now {} (if not, correct the clocks). Stop \
         the daemon on node {node} and run `tidegate cluster reissue` there. If node {node} is a witness, \
         remove it and join it again instead",
        date(*.not_after_unix_s), date(*.now_unix_s)
    )]
    Expired {
        /// The certificate's node.
        node: NodeId,
        /// Its end: Unix time in seconds.
        not_after_unix_s: u64,
        /// The time here: Unix time in seconds.
        now_unix_s: u64,
    },
    /// The certificate is good from later on only.
    #[error(
        "the certificate of node {node} is not valid until {}, but the node that checked it has the time \
         {}. Check the clocks of both nodes, and correct the wrong one. Node {node} then reissues its \
         certificate automatically if necessary",
        date(*.not_before_unix_s), date(*.now_unix_s)
    )]
    NotYetValid {
        /// The certificate's node.
        node: NodeId,
        /// Its beginning: Unix time in seconds.
        not_before_unix_s: u64,
        /// The time here: Unix time in seconds.
        now_unix_s: u64,
    },
    /// The certificate is of another cluster.
    #[error(
        "the certificate belongs to cluster {theirs}, not to cluster {ours}: check whether two clusters are \
         using the same addresses"
    )]
    OtherCluster {
        /// The one in the certificate.
        theirs: ClusterId,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The certificate is signed by itself.
    #[error("the certificate is self-signed, not issued by this cluster's CA")]
    SelfSigned,
    /// The certificate is signed by somebody else.
    #[error(
        "the certificate is not signed by this cluster's CA. If a node was offline while the CA was \
         changed, remove that node and join it again"
    )]
    NotIssued,
    /// It is for another use, or of an unknown kind.
    #[error("the certificate cannot be used: {0}")]
    Unusable(String),
    /// The node was removed.
    #[error("node {node} ({name}) was removed from the cluster: it can join again as a new node")]
    Removed {
        /// The removed node.
        node: NodeId,
        /// Its name.
        name: String,
    },
    /// The node never was a member, as far as is known here.
    #[error("node {node} is not a member of the cluster")]
    Unknown {
        /// The unknown node.
        node: NodeId,
    },
    /// Another node answered than was dialled.
    #[error(
        "the wrong node answered (node {answered} answered at the address of node {dialled}). Check the \
         sync network addresses of both nodes"
    )]
    OtherNode {
        /// The one that was dialled.
        dialled: NodeId,
        /// The one that answered.
        answered: NodeId,
    },
    /// No certificate.
    #[error("the connecting node did not present a certificate")]
    Missing,
    /// The CA is not the one of the join token.
    #[error("the join token is for a different cluster: the CA fingerprint does not match")]
    OtherCa,
    /// The peer offers none of the protocols.
    #[error("the peer supports none of the protocols `tidegate/1`, `tidegate-sync/1` and `tidegate-join/1`")]
    Protocol,
}

/// rustls shows errors of others by `Debug`.
impl fmt::Debug for PeerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A moment as messages name it.
pub(crate) fn date(unix_s: u64) -> String {
    let at = i64::try_from(unix_s).ok().and_then(|s| OffsetDateTime::from_unix_timestamp(s).ok());
    at.map_or_else(
        || format!("{unix_s} s"),
        |t| format!("{} {:02}:{:02} UTC", t.date(), t.hour(), t.minute()),
    )
}

/// The same as [`verify`] with the CA alone, at that Unix time in seconds.
pub(super) fn verify_at(
    ca: &CaCertificate,
    end_entity: &CertificateDer<'_>,
    at_unix_s: u64,
) -> Result<NodeCertificate, PeerError> {
    let roots = super::certificate::roots([ca]).map_err(|e| PeerError::Unusable(e.to_string()))?;
    verify(ca, &roots, end_entity, UnixTime::since_unix_epoch(Duration::from_secs(at_unix_s)))
}

/// Whether that CA signed it, whatever the date.
pub(crate) fn is_issued_by(certificate: &NodeCertificate, ca: &CaCertificate) -> bool {
    verify_at(ca, certificate.der(), certificate.not_before_unix_s()).is_ok()
}

/// Checks chain, dates and name; whose it is.
pub(super) fn verify(
    ca: &CaCertificate,
    roots: &RootCertStore,
    end_entity: &CertificateDer<'_>,
    now: UnixTime,
) -> Result<NodeCertificate, PeerError> {
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
    let parsed = ParsedCertificate::try_from(end_entity).map_err(|e| PeerError::Unusable(e.to_string()))?;
    // Every certificate of ours is good for both sides, so one check serves for both.
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, &[], now, algorithms)
        .map_err(|error| explain(ca, end_entity, now.as_secs(), &error))?;
    let node = NodeCertificate::from_der(end_entity).map_err(|e| PeerError::Unusable(e.to_string()))?;
    match node.cluster() == ca.cluster() {
        true => Ok(node),
        false => Err(PeerError::OtherCluster { theirs: node.cluster(), ours: ca.cluster() }),
    }
}

/// The reason in our words.
fn explain(
    ca: &CaCertificate,
    end_entity: &CertificateDer<'_>,
    now_unix_s: u64,
    error: &rustls::Error,
) -> PeerError {
    let node = NodeCertificate::from_der(end_entity).ok();
    let rustls::Error::InvalidCertificate(reason) = error else {
        return PeerError::Unusable(error.to_string());
    };
    match (reason, node) {
        (CertificateError::ExpiredContext { .. } | CertificateError::Expired, Some(it)) => {
            PeerError::Expired { node: it.node(), not_after_unix_s: it.not_after_unix_s(), now_unix_s }
        }
        (CertificateError::NotValidYetContext { .. } | CertificateError::NotValidYet, Some(it)) => {
            PeerError::NotYetValid { node: it.node(), not_before_unix_s: it.not_before_unix_s(), now_unix_s }
        }
        // Which of the two depends on whether the CAs have the same name.
        (CertificateError::UnknownIssuer | CertificateError::BadSignature, node) => match node {
            Some(it) if it.cluster() != ca.cluster() => {
                PeerError::OtherCluster { theirs: it.cluster(), ours: ca.cluster() }
            }
            _ if self_signed(end_entity) => PeerError::SelfSigned,
            _ => PeerError::NotIssued,
        },
        (other, _) => PeerError::Unusable(other.to_string()),
    }
}

fn self_signed(der: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, it)| it.verify_signature(None).is_ok())
}
