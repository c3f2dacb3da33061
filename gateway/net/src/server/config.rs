//! What the server is told, and what quinn gets of it.

use super::connection_ids::ConnectionIds;
use crate::transport::{ALPN, transport};
use quinn::crypto::rustls::QuicServerConfig;
use ring::{hkdf, hmac};
use rustls::DistinguishedName;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use std::sync::Arc;
use std::time::Duration;

/// Packets of unknown connections are answered at most once in this time.
const RESET_INTERVAL: Duration = Duration::from_micros(100);

/// Settings of a [`super::GatewayServer`].
pub struct ServerConfig {
    /// The gateway's certificate, and those that lead to its CA. From PEM by [`rustls::pki_types::pem::PemObject`].
    pub certificates: Vec<CertificateDer<'static>>,
    /// The certificate's private key.
    pub key: PrivateKeyDer<'static>,
    /// CAs whose certificates clients may show. Without any, none is asked for.
    pub client_cas: Vec<CertificateDer<'static>>,
    /// The same on all nodes of a cluster: each can end the connections of a dead one (B8).
    pub secret: [u8; 32],
    /// Most connections at a time; further ones are refused.
    pub connections_max: usize,
    /// Most handshakes at a time; further ones are refused. From half of them on a client has to show first that it gets
    /// what is sent to its address.
    pub handshakes_max: usize,
    /// A connection whose tunnel is not up after this time is closed (B4: 30 s).
    pub up_within: Duration,
}

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadConfig {
    /// Certificate and key.
    #[error(
        "`gateway.certificate` in the policy and `gateway.key` in node.toml do not match, or one of them is \
         invalid ({0})"
    )]
    Certificate(rustls::Error),
    /// A certificate in `client_cas`.
    #[error("`ca` in one of the policy's `[[auth_group]]` entries is not a usable CA certificate ({0})")]
    ClientCa(rustls::Error),
}

pub(super) fn endpoint_config(secret: &[u8; 32]) -> quinn::EndpointConfig {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let mut config = quinn::EndpointConfig::new(Arc::new(derive(&secret, b"stateless reset")));
    let ids = ConnectionIds::new(derive(&secret, b"connection id"));
    config.cid_generator(move || Box::new(ids.clone())).min_reset_interval(RESET_INTERVAL);
    config
}

fn derive(secret: &hmac::Key, label: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(secret, label).as_ref())
}

pub(super) fn server_config(config: &ServerConfig) -> Result<quinn::ServerConfig, BadConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(BadConfig::Certificate)?;
    let builder = if config.client_cas.is_empty() {
        builder.with_no_client_auth()
    } else {
        builder.with_client_cert_verifier(Arc::new(AnyHolder::new(&config.client_cas, provider)?))
    };
    let mut tls = builder
        .with_single_cert(config.certificates.clone(), config.key.clone_key())
        .map_err(BadConfig::Certificate)?;
    tls.alpn_protocols = vec![ALPN.to_vec()];
    // Who comes back has a token; a ticket would only take memory.
    tls.send_tls13_tickets = 0;
    let tls = QuicServerConfig::try_from(tls)
        .map_err(|e| BadConfig::Certificate(rustls::Error::General(e.to_string())))?;
    let token_key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"retry token").extract(&config.secret);
    let mut server = quinn::ServerConfig::new(Arc::new(tls), Arc::new(token_key));
    server.transport_config(Arc::new(transport())).max_incoming(config.handshakes_max);
    Ok(server)
}

/// Takes the certificate of everybody who has its key: who may sign it depends on the group, which the gatekeeper knows.
#[derive(Debug)]
struct AnyHolder {
    cas: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl AnyHolder {
    fn new(cas: &[CertificateDer<'static>], provider: Arc<CryptoProvider>) -> Result<AnyHolder, BadConfig> {
        let mut store = rustls::RootCertStore::empty();
        cas.iter().try_for_each(|ca| store.add(ca.clone())).map_err(BadConfig::ClientCa)?;
        Ok(AnyHolder { cas: store.subjects(), provider })
    }
}

impl ClientCertVerifier for AnyHolder {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.cas
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
