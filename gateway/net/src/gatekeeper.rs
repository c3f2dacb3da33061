//! The interface through which the server asks the application whether to admit a client and where to deliver
//! its packets.

use crate::packets::TunnelPacketSink;
use crate::tunnel::{IssuedReconnectSeed, TunnelHandle};
use futures::future::BoxFuture;
use ipnet::IpNet;
use rustls::pki_types::CertificateDer;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tidegate_gateway::token::TlsExporterValue;

/// Returns the address that identifies the host: an IPv4 address, or the /64 prefix of an IPv6 address,
/// because one host can use an entire /64.
pub fn host_identifying_address(source: IpAddr) -> IpAddr {
    match source.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from(u128::from(v6) >> 64 << 64).into(),
        v4 => v4,
    }
}

/// The credentials that a client presents.
#[derive(Clone, Debug)]
pub enum PresentedCredentials {
    /// The client presented no credentials.
    Missing,
    /// HTTP Basic authentication.
    Password { user: String, password: String },
    /// A reconnect token (B7), not yet parsed or verified.
    Token(String),
    /// The certificate chain from the TLS handshake, leaf first. The client has proved possession of the
    /// private key, but the chain has not been verified.
    Certificate(Vec<CertificateDer<'static>>),
}

/// The scope of a tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TunnelKind {
    /// A tunnel for one app, which can reach only the targets of its authentication group.
    App,
    /// A tunnel for an entire device, which can reach everything that the policy permits.
    Full,
}

/// A request for a tunnel. The app, federation and device names have at most
/// [`tidegate_gateway::token::CLIENT_SUPPLIED_NAME_BYTES_MAX`] bytes and no control characters.
#[derive(Debug)]
pub struct TunnelRequest {
    /// The client's address and port.
    pub source: SocketAddr,
    pub credentials: PresentedCredentials,
    /// Value of the `Tidegate-App` header.
    pub app_name: Option<String>,
    /// Value of the `Tidegate-Federation` header, which names a group of apps that share a login.
    pub federation_name: Option<String>,
    /// Value of the `Tidegate-Device` header.
    pub device_name: Option<String>,
    /// Value of the `Tidegate-Tunnel` header.
    pub tunnel_kind: Option<TunnelKind>,
    /// True if the client supports reconnect seeds, from which it derives tokens to reconnect without
    /// credentials.
    pub supports_reconnect_seed: bool,
    /// True if the client requests DNS settings.
    pub wants_dns: bool,
    /// The connection's TLS exporter value, to which a reconnect token must be bound.
    pub tls_exporter: TlsExporterValue,
    /// Handle of the tunnel, for use if the request is accepted.
    pub tunnel: TunnelHandle,
}

/// The tunnel parameters for an admitted client.
pub struct TunnelParams {
    /// Addresses assigned to the client, as one host prefix per address family.
    pub client_addresses: Vec<IpNet>,
    /// Prefixes that are reachable through the tunnel.
    pub routes: Vec<IpNet>,
    /// Dead peer detection timeout: the tunnel is closed if the client is silent for this long (B5).
    pub dpd_timeout: Duration,
    /// DNS servers behind the tunnel, if the client requested them.
    pub dns_servers: Vec<IpAddr>,
    /// DNS search domains.
    pub search_domains: Vec<Arc<str>>,
    /// The seed from which the client derives reconnect tokens.
    pub reconnect_seed: Option<IssuedReconnectSeed>,
    /// Sink for the packets that the client sends.
    pub sink: Box<dyn TunnelPacketSink>,
}

/// The reason for rejecting a tunnel request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TunnelRefusal {
    /// HTTP 401. The response is the same whatever the cause.
    Unauthorized,
    /// HTTP 403 with a human-readable message: the client is authenticated but not authorized.
    Forbidden(String),
    /// HTTP 429: too many login attempts have failed or are waiting to be checked.
    TooManyRequests { retry_after: Duration },
    /// HTTP 503 with a human-readable message.
    Unavailable(String),
}

/// Authenticates and authorizes tunnel requests.
pub trait TunnelAuthenticator: Send + Sync + 'static {
    /// Accepts or rejects a request. The future may be slow to complete, and is dropped if the client
    /// disconnects.
    fn admit(&self, request: TunnelRequest) -> BoxFuture<'static, Result<TunnelParams, TunnelRefusal>>;
    /// Notifies the application that the tunnel is up, which means that the client has received its
    /// addresses.
    fn on_tunnel_up(&self, tunnel: &TunnelHandle);
}
