//! rustls, as the nodes use it.

use super::certificate::roots;
use super::peer::date;
use super::{
    ALPN, ALPN_JOIN, ALPN_SYNC, CaCertificate, Membership, NodeCertificate, NodeKey, PeerError, PkiError,
    peer,
};
use arc_swap::ArcSwap;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, RootCertStore, ServerConfig, SignatureScheme,
};
use std::sync::{Arc, OnceLock};
use tidegate_sync::cluster::NodeId;

/// What a member shows.
#[derive(Debug)]
pub struct Credentials {
    /// Its certificate.
    pub certificate: NodeCertificate,
    /// The key of it.
    pub key: NodeKey,
    /// The cluster's CA.
    pub ca: CaCertificate,
    /// Others whose certificates are good as well, while the CA changes.
    pub others: Vec<CaCertificate>,
}

impl Credentials {
    /// Puts them together.
    ///
    /// # Errors
    /// They do not belong together.
    pub fn new(certificate: NodeCertificate, key: NodeKey, ca: CaCertificate) -> Result<Self, PkiError> {
        if certificate.key_sha256() != key.sha256() {
            let (key, certificate) = ("the key in node.pem", "the certificate in node.pem");
            return Err(PkiError::Mismatch { key, certificate });
        }
        match certificate.cluster() == ca.cluster() {
            true => Ok(Credentials { certificate, key, ca, others: Vec::new() }),
            false => Err(PkiError::Foreign(
                "node.pem and ca.pem belong to different clusters. Restore a matching pair of files",
            )),
        }
    }
}

/// For dialling members by this protocol ([`ALPN`] or [`ALPN_SYNC`]): shows a certificate, and checks that the node of the
/// dialled name ([`super::server_name`]) answers and is a member.
///
/// # Errors
/// The credentials cannot be used.
pub fn client_config(
    credentials: &Credentials,
    membership: Arc<ArcSwap<Membership>>,
    alpn: &[u8],
) -> Result<ClientConfig, PkiError> {
    let config = client_builder(Trust::members(credentials, membership)?)?
        .with_client_auth_cert(chain(credentials), credentials.key.der())
        .map_err(unusable)?;
    Ok(dialling(config, alpn))
}

/// For accepting members and those who join. Whoever shows a certificate must be a member; whoever shows
/// none may only join: ask [`accepted`] before anything is read from the connection.
///
/// # Errors
/// The credentials cannot be used.
pub fn server_config(
    credentials: &Credentials,
    membership: Arc<ArcSwap<Membership>>,
) -> Result<ServerConfig, PkiError> {
    let verifier = Arc::new(Trust::members(credentials, membership)?);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain(credentials), credentials.key.der())
        .map_err(unusable)?;
    config.alpn_protocols = vec![ALPN.to_vec(), ALPN_SYNC.to_vec(), ALPN_JOIN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

/// For joining: shows nothing, and checks that any node of the cluster whose CA has this fingerprint
/// answers. Dial with any name. The CA's certificate is in the second value once the handshake is over.
///
/// # Errors
/// The crypto library's.
pub fn join_config(ca_sha256: [u8; 32]) -> Result<(ClientConfig, SeenCa), PkiError> {
    let seen = SeenCa(Arc::new(OnceLock::new()));
    let trust = Trust::Fingerprint { ca_sha256, seen: seen.clone() };
    Ok((dialling(client_builder(trust)?.with_no_client_auth(), ALPN_JOIN), seen))
}

/// The CA that a joining node was shown.
#[derive(Clone, Debug)]
pub struct SeenCa(Arc<OnceLock<Result<CaCertificate, PeerError>>>);

impl SeenCa {
    /// The CA, once the handshake has succeeded.
    pub fn ca(&self) -> Option<&CaCertificate> {
        self.0.get()?.as_ref().ok()
    }

    /// Whether another CA than the token's was shown.
    pub fn is_foreign(&self) -> bool {
        matches!(self.0.get(), Some(Err(PeerError::OtherCa)))
    }

    /// The certificate that was shown is good at another time than this node's clock says: both times, and what to do.
    pub fn clocks_differ(&self) -> Option<String> {
        let (good, now_unix_s) = match self.0.get()?.as_ref().err()? {
            PeerError::NotYetValid { node, not_before_unix_s, now_unix_s } => (
                format!("the certificate of node {node} is not valid until {}", date(*not_before_unix_s)),
                now_unix_s,
            ),
            PeerError::Expired { node, not_after_unix_s, now_unix_s } => {
                (format!("the certificate of node {node} expired at {}", date(*not_after_unix_s)), now_unix_s)
            }
            _ => return None,
        };
        let now = date(*now_unix_s);
        Some(format!(
            "the clocks disagree: this node's clock says {now}, but {good}. Correct the clock that is wrong \
             and join again"
        ))
    }
}

/// Who came in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Accepted {
    /// A member, by its certificate.
    Member(NodeId),
    /// A member that sends session records, by its certificate.
    Sync(NodeId),
    /// Somebody who wants to join: no more is known.
    Joining,
}

/// Who is at the other end of a connection after its handshake: by the protocol that was agreed on and
/// the certificates that the peer showed.
///
/// # Errors
/// No protocol of ours, or a member without a certificate.
pub fn accepted(alpn: Option<&[u8]>, certificates: &[CertificateDer<'_>]) -> Result<Accepted, PeerError> {
    match alpn {
        Some(ALPN_JOIN) => Ok(Accepted::Joining),
        Some(ALPN) => Ok(Accepted::Member(shown(certificates)?)),
        Some(ALPN_SYNC) => Ok(Accepted::Sync(shown(certificates)?)),
        _ => Err(PeerError::Protocol),
    }
}

/// The node of the first certificate.
fn shown(certificates: &[CertificateDer<'_>]) -> Result<NodeId, PeerError> {
    let first = certificates.first().ok_or(PeerError::Missing)?;
    let it = NodeCertificate::from_der(first).map_err(|e| PeerError::Unusable(e.to_string()))?;
    Ok(it.node())
}

/// What a failed handshake is to be logged as: our reason if it has one.
pub fn reason(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(reason))) => reason.to_string(),
        other => other.to_string(),
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn client_builder(trust: Trust) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, PkiError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(trust)))
}

fn dialling(mut config: ClientConfig, alpn: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// With the CA, which a joining node does not have yet.
fn chain(credentials: &Credentials) -> Vec<CertificateDer<'static>> {
    vec![credentials.certificate.der().clone(), credentials.ca.der().clone()]
}

fn unusable(error: Error) -> PkiError {
    PkiError::Crypto { what: "use the node's certificate", reason: error.to_string() }
}

fn refuse(error: PeerError) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
}

/// Whom a handshake lets in.
#[derive(Debug)]
enum Trust {
    /// Members of this node's cluster.
    Members { ca: CaCertificate, roots: RootCertStore, membership: Arc<ArcSwap<Membership>> },
    /// Any node of the cluster whose CA has this fingerprint: for a node that joins.
    Fingerprint { ca_sha256: [u8; 32], seen: SeenCa },
}

impl Trust {
    fn members(credentials: &Credentials, membership: Arc<ArcSwap<Membership>>) -> Result<Self, PkiError> {
        let Credentials { ca, others, .. } = credentials;
        let roots = roots([ca].into_iter().chain(others)).map_err(unusable)?;
        Ok(Trust::Members { ca: ca.clone(), roots, membership })
    }

    /// Checks a certificate, and returns its node.
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<NodeId, PeerError> {
        match self {
            Trust::Members { ca, roots, membership } => {
                let node = peer::verify(ca, roots, end_entity, now)?.node();
                membership.load().check(node).map(|()| node)
            }
            Trust::Fingerprint { ca_sha256, seen } => {
                // The fingerprint decides; what a stranger's certificate says does not matter.
                let mut shown = intermediates.iter().filter_map(|der| CaCertificate::from_der(der).ok());
                let ca = shown.find(|ca| ca.sha256() == *ca_sha256).ok_or(PeerError::OtherCa);
                let checked = ca.and_then(|ca| {
                    let roots = roots([&ca]).map_err(|e| PeerError::Unusable(e.to_string()))?;
                    Ok((peer::verify(&ca, &roots, end_entity, now)?.node(), ca))
                });
                // Set by the first handshake; later ones check the same fingerprint.
                let _ = seen.0.set(checked.clone().map(|(_, ca)| ca));
                checked.map(|(node, _)| node)
            }
        }
    }
}

/// For the one that dials.
impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let answered = self.check(end_entity, intermediates, now).map_err(refuse)?;
        let Trust::Members { ca, .. } = self else { return Ok(ServerCertVerified::assertion()) };
        let dialled = match server_name {
            ServerName::DnsName(name) => super::name::parse_node(name.as_ref()),
            _ => None,
        };
        match dialled.filter(|(cluster, _)| *cluster == ca.cluster()) {
            Some((_, dialled)) if dialled == answered => Ok(ServerCertVerified::assertion()),
            Some((_, dialled)) => Err(refuse(PeerError::OtherNode { dialled, answered })),
            None => Err(Error::General(format!(
                "this node used an invalid name (`{}`) to connect to the peer. This is a bug in Tidegate",
                server_name.to_str()
            ))),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 is supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// For the one that is dialled.
impl ClientCertVerifier for Trust {
    /// Whoever joins has none; [`accepted`] asks for it.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity, intermediates, now).map_err(refuse)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}
