//! Tunnel client configuration, and the TLS and QUIC settings derived from it.

use crate::gatekeeper::TunnelKind;
use crate::transport::{ALPN, transport_config};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

const HTTPS_PORT: u16 = 443;

/// Settings of a [`super::GatewayClient`].
pub struct ClientConfig {
    pub gateway: GatewayUrl,
    pub credentials: Credentials,
    /// CAs trusted to sign the gateway's certificate. `None` selects the system's trust store.
    pub trusted_cas: Option<Vec<CertificateDer<'static>>>,
    /// Name of the app that uses the tunnel.
    pub app_name: Option<String>,
    /// Name of the app's federation, which is a group of apps on one device that share a login.
    pub federation_name: Option<String>,
    /// Name of this client device.
    pub device_name: Option<String>,
    /// Whether the tunnel serves one app or the entire device.
    pub kind: TunnelKind,
    /// File that stores the reconnect seed across client restarts. The seed lets the client reconnect without
    /// credentials.
    pub state_file: Option<PathBuf>,
    /// Whether all apps on this machine that share a login (a federation) use the same `state_file`, both to
    /// connect and to reconnect.
    pub is_state_file_shared: bool,
    /// Whether to request the DNS servers behind the tunnel from the gateway.
    pub wants_dns: bool,
}

/// The client's authentication method.
pub enum Credentials {
    Password {
        user: String,
        password: String,
    },
    /// A TLS client certificate.
    Certificate {
        /// Certificate chain, starting with the client's own certificate.
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    },
    /// No credentials. The client relies on the shared login of another app in its federation.
    SharedLogin,
    /// No password. The client relies on this user's login in its own state file, and gives up when that ends.
    SavedLogin {
        user: String,
    },
}

/// The address of a gateway, in the form `https://HOST[:PORT]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GatewayUrl {
    /// Host name or IP address.
    pub host: String,
    pub port: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid gateway URL; expected a URL such as https://vpn.example or https://10.0.0.1:8443")]
pub struct InvalidGatewayUrl;

impl FromStr for GatewayUrl {
    type Err = InvalidGatewayUrl;

    fn from_str(text: &str) -> Result<GatewayUrl, InvalidGatewayUrl> {
        let rest = text.strip_prefix("https://").ok_or(InvalidGatewayUrl)?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.strip_prefix('[') {
            Some(rest) => {
                let (host, suffix) = rest.split_once(']').ok_or(InvalidGatewayUrl)?;
                host.parse::<std::net::Ipv6Addr>().map_err(|_| InvalidGatewayUrl)?;
                (
                    host,
                    if suffix.is_empty() {
                        None
                    } else {
                        Some(suffix.strip_prefix(':').ok_or(InvalidGatewayUrl)?)
                    },
                )
            }
            None => rest.split_once(':').map_or((rest, None), |(host, port)| (host, Some(port))),
        };
        let port = port.map_or(Ok(HTTPS_PORT), |text| text.parse().map_err(|_| InvalidGatewayUrl))?;
        let is_valid_host = rustls::pki_types::ServerName::try_from(host).is_ok();
        if !is_valid_host || port == 0 {
            return Err(InvalidGatewayUrl);
        }
        Ok(GatewayUrl { host: host.to_owned(), port })
    }
}

impl fmt::Display for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "https://[{}]", self.host)?,
            false => write!(f, "https://{}", self.host)?,
        }
        if self.port == HTTPS_PORT { Ok(()) } else { write!(f, ":{}", self.port) }
    }
}

/// An error that prevents the client from starting.
#[derive(Debug, thiserror::Error)]
pub enum ClientConfigError {
    /// An invalid app, federation or device name.
    #[error("the {0} name must be 1 to 63 bytes long and contain no control characters")]
    InvalidName(&'static str),
    /// HTTP Basic authentication uses a colon to separate the user name from the password.
    #[error("the user name must not contain a colon")]
    InvalidUser,
    #[error("cannot load the CA certificates: {0}")]
    InvalidCas(String),
    #[error("the client certificate and its private key do not match, or one of them is invalid ({0})")]
    InvalidCertificate(String),
    /// The state file, which stores the reconnect seed, is unusable.
    #[error("{}: {reason}", file.display())]
    StateFile {
        file: PathBuf,
        /// Description of the problem and its fix.
        reason: String,
    },
    #[error("cannot open a UDP socket: {0}")]
    Socket(#[from] std::io::Error),
}

/// Builds the TLS configuration that all connections share.
pub(super) fn build_tls_config(config: &ClientConfig) -> Result<Arc<QuicClientConfig>, ClientConfigError> {
    let bad_cas = |e: rustls::Error| ClientConfigError::InvalidCas(e.to_string());
    let bad_certificate = |e: rustls::Error| ClientConfigError::InvalidCertificate(e.to_string());
    let mut roots = rustls::RootCertStore::empty();
    match &config.trusted_cas {
        Some(trusted_cas) => trusted_cas.iter().try_for_each(|ca| roots.add(ca.clone())).map_err(bad_cas)?,
        None => {
            // Skip any system certificate that cannot be parsed.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    if roots.is_empty() {
        return Err(ClientConfigError::InvalidCas(
            "no CA certificates were found; install the ca-certificates package, or specify a CA file with \
             `--ca`"
                .to_owned(),
        ));
    }
    let builder =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(bad_certificate)?
            .with_root_certificates(roots);
    let mut tls = match &config.credentials {
        Credentials::Password { .. } | Credentials::SharedLogin | Credentials::SavedLogin { .. } => {
            builder.with_no_client_auth()
        }
        Credentials::Certificate { chain, key } => {
            builder.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(bad_certificate)?
        }
    };
    tls.alpn_protocols = vec![ALPN.to_vec()];
    // The gateway issues no session tickets. Clients reconnect with a token instead.
    tls.resumption = Resumption::disabled();
    let tls =
        QuicClientConfig::try_from(tls).map_err(|e| ClientConfigError::InvalidCertificate(e.to_string()))?;
    Ok(Arc::new(tls))
}

/// Builds the QUIC configuration for one connection. `rtt` is the round-trip time of the previous connection,
/// which lets a lost first packet be retransmitted sooner.
pub(super) fn build_quic_config(tls: Arc<QuicClientConfig>, rtt: Option<Duration>) -> quinn::ClientConfig {
    let mut transport = transport_config();
    if let Some(rtt) = rtt {
        transport.initial_rtt(rtt.clamp(Duration::from_millis(30), Duration::from_millis(333)));
    }
    let mut config = quinn::ClientConfig::new(tls);
    config.transport_config(Arc::new(transport));
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_url_parses_and_round_trips() {
        // Fails if a port, IPv4 address or IPv6 address is parsed incorrectly, or an invalid URL is accepted.
        for (text, host, port) in [
            ("https://vpn.example", "vpn.example", 443),
            ("https://10.0.0.1:8443", "10.0.0.1", 8443),
            ("https://[fd00::1]", "fd00::1", 443),
            ("https://[fd00::1]:99", "fd00::1", 99),
        ] {
            let url: GatewayUrl = text.parse().unwrap();
            assert_eq!((url.host.as_str(), url.port, url.to_string().as_str()), (host, port, text));
        }
        for text in [
            "vpn.example",
            "http://a",
            "https://",
            "https://a:0",
            "https://a:b",
            "https://a/b",
            "https://[a]",
        ] {
            assert_eq!(text.parse::<GatewayUrl>(), Err(InvalidGatewayUrl), "{text}");
        }
    }
}
