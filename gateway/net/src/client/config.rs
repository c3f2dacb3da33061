//! What the client is told, and what quinn gets of it.

use crate::gatekeeper::TunnelKind;
use crate::transport::{ALPN, transport};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

const HTTPS_PORT: u16 = 443;

/// Settings of a [`super::Client`].
pub struct ClientConfig {
    /// The gateway.
    pub gateway: GatewayUrl,
    /// How to be let in.
    pub credentials: Credentials,
    /// CAs that the gateway's certificate may be from; `None`: those of the system.
    pub cas: Option<Vec<CertificateDer<'static>>>,
    /// The app that the tunnel is for.
    pub app: Option<String>,
    /// Apps of one federation share a login.
    pub federation: Option<String>,
    /// This device.
    pub device: Option<String>,
    /// What the tunnel is for.
    pub kind: TunnelKind,
    /// Where the reconnect seed is kept, for a client that is started again.
    pub state: Option<PathBuf>,
    /// Whether that file is of the whole federation: all its apps on this machine come back, and come in, by it.
    pub is_state_shared: bool,
    /// Whether to ask for DNS servers behind the tunnel.
    pub dns: bool,
}

/// How a client is let in.
pub enum Credentials {
    /// User and password.
    Password {
        /// User.
        user: String,
        /// Password.
        password: String,
    },
    /// A certificate, and those that lead to its CA.
    Certificate {
        /// The client's own first.
        chain: Vec<CertificateDer<'static>>,
        /// Its private key.
        key: PrivateKeyDer<'static>,
    },
    /// None of its own: another app of its federation logs in.
    Federation,
}

/// Where a gateway is: `https://HOST[:PORT]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GatewayUrl {
    /// A name or an address.
    pub host: String,
    /// UDP port.
    pub port: u16,
}

/// Text that names no gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid gateway URL; expected a URL such as https://vpn.example or https://10.0.0.1:8443")]
pub struct BadUrl;

impl FromStr for GatewayUrl {
    type Err = BadUrl;

    fn from_str(text: &str) -> Result<GatewayUrl, BadUrl> {
        let rest = text.strip_prefix("https://").ok_or(BadUrl)?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.strip_prefix('[') {
            Some(rest) => {
                let (host, behind) = rest.split_once(']').ok_or(BadUrl)?;
                host.parse::<std::net::Ipv6Addr>().map_err(|_| BadUrl)?;
                (host, if behind.is_empty() { None } else { Some(behind.strip_prefix(':').ok_or(BadUrl)?) })
            }
            None => rest.split_once(':').map_or((rest, None), |(host, port)| (host, Some(port))),
        };
        let port = port.map_or(Ok(HTTPS_PORT), |text| text.parse().map_err(|_| BadUrl))?;
        let is_host = rustls::pki_types::ServerName::try_from(host).is_ok();
        if !is_host || port == 0 {
            return Err(BadUrl);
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

/// Why a client does not start.
#[derive(Debug, thiserror::Error)]
pub enum BadClientConfig {
    /// An app, a federation or a device.
    #[error("the {0} name must be 1 to 63 bytes long and contain no control characters")]
    Name(&'static str),
    /// A user with a colon, which HTTP Basic cannot tell from the password.
    #[error("the user name must not contain a colon")]
    User,
    /// Certificates of CAs.
    #[error("cannot load the CA certificates: {0}")]
    Cas(String),
    /// The client's certificate.
    #[error("the client certificate and its private key do not match, or one of them is invalid ({0})")]
    Certificate(String),
    /// The file for the seed.
    #[error("{}: {why}", file.display())]
    State {
        /// The file.
        file: PathBuf,
        /// What is wrong, and what to do.
        why: String,
    },
    /// The UDP socket.
    #[error("cannot open a UDP socket: {0}")]
    Socket(#[from] std::io::Error),
}

/// The part that is the same for all connections.
pub(super) fn tls(config: &ClientConfig) -> Result<Arc<QuicClientConfig>, BadClientConfig> {
    let bad_cas = |e: rustls::Error| BadClientConfig::Cas(e.to_string());
    let bad_certificate = |e: rustls::Error| BadClientConfig::Certificate(e.to_string());
    let mut roots = rustls::RootCertStore::empty();
    match &config.cas {
        Some(cas) => cas.iter().try_for_each(|ca| roots.add(ca.clone())).map_err(bad_cas)?,
        None => {
            // The system may have one that is not understood.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    if roots.is_empty() {
        return Err(BadClientConfig::Cas(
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
        Credentials::Password { .. } | Credentials::Federation => builder.with_no_client_auth(),
        Credentials::Certificate { chain, key } => {
            builder.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(bad_certificate)?
        }
    };
    tls.alpn_protocols = vec![ALPN.to_vec()];
    // The gateway gives none: who comes back has a token.
    tls.resumption = Resumption::disabled();
    let tls = QuicClientConfig::try_from(tls).map_err(|e| BadClientConfig::Certificate(e.to_string()))?;
    Ok(Arc::new(tls))
}

/// Settings for one connection. `rtt`: of the last one, so that a lost first packet is soon sent again.
pub(super) fn quic(tls: Arc<QuicClientConfig>, rtt: Option<Duration>) -> quinn::ClientConfig {
    let mut transport = transport();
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
    fn gateways_are_read_and_said_alike() {
        // Red when a port or an address of either family is read wrongly, or something else passes.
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
            assert_eq!(text.parse::<GatewayUrl>(), Err(BadUrl), "{text}");
        }
    }
}
