//! QUIC endpoints, their sockets and their transport settings.

use super::source::{better_source, kernel_source};
use crate::impair::{ImpairedRuntime, SharedImpairment};
use quinn::{AckFrequencyConfig, Endpoint, EndpointConfig, IdleTimeout, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_util::lock;

/// The QUIC idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between keep-alive packets on an idle connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The RTT estimate used before the first measurement. A lost initial packet is retransmitted after three
/// times this value. That allows two retries before the connect timeout, and is long enough for an
/// intercontinental path.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// The connection receive window for an authenticated member, in bytes.
const MEMBER_RECEIVE_WINDOW_BYTES: u32 = 16 << 20;
/// The connection receive window for an unauthenticated peer, in bytes. It only needs to carry a hello or a
/// join request.
const UNAUTHENTICATED_RECEIVE_WINDOW_BYTES: u32 = 16 << 10;
/// The connect timeout for one address.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The application close codes sent to the peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CloseCode {
    /// The node is shutting down.
    Shutdown = 1,
    /// The peer was removed from the cluster.
    Removed = 2,
    /// The peer violated the protocol.
    ProtocolViolation = 3,
    /// A newer connection replaced this one.
    Replaced = 4,
    /// The connection was refused or its setup failed, for example because of the hello or because too many
    /// handshakes were pending.
    Refused = 5,
    /// The connection is no longer needed, for example after the response to a join request.
    Done = 6,
}

impl CloseCode {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    /// Returns true if `error` shows that the peer closed the connection with this code.
    pub(crate) fn matches_error(self, error: &quinn::ConnectionError) -> bool {
        matches!(error, quinn::ConnectionError::ApplicationClosed(c) if c.error_code == self.code())
    }
}

/// Returns settings that ask the peer to acknowledge packets within 1 ms. The maximum ACK delay, 25 ms by
/// default, dominates the probe timeout.
fn ack_frequency_config() -> AckFrequencyConfig {
    let mut ack = AckFrequencyConfig::default();
    ack.max_ack_delay(Some(Duration::from_millis(1)));
    ack
}

/// Returns the common transport settings. The peer may open up to `bidi` bidirectional and `uni`
/// unidirectional streams.
fn transport_config(bidi: u32, uni: u32) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(bidi))
        .max_concurrent_uni_streams(VarInt::from_u32(uni))
        .stream_receive_window(VarInt::from_u32(4 << 20))
        .receive_window(VarInt::from_u32(MEMBER_RECEIVE_WINDOW_BYTES))
        .send_window(16 << 20)
        .datagram_receive_buffer_size(None)
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok())
        .ack_frequency_config(Some(ack_frequency_config()));
    transport
}

/// Returns the QUIC server configuration. A new connection gets one stream and a small receive window, enough
/// for the peer to identify itself. [`raise_flow_control_limits`] or [`set_replication_connection_limits`] sets the final
/// limits afterwards.
pub(crate) fn server_config(tls: rustls::ServerConfig) -> Result<quinn::ServerConfig, String> {
    let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(tls).map_err(|e| e.to_string())?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    let mut transport = transport_config(1, 0);
    transport.receive_window(VarInt::from_u32(UNAUTHENTICATED_RECEIVE_WINDOW_BYTES));
    config
        .transport_config(Arc::new(transport))
        .migration(false)
        .max_incoming(256)
        .incoming_buffer_size(u64::from(UNAUTHENTICATED_RECEIVE_WINDOW_BYTES))
        .incoming_buffer_size_total(256 * u64::from(UNAUTHENTICATED_RECEIVE_WINDOW_BYTES));
    Ok(config)
}

/// Raises the stream limits and the receive window for an authenticated member.
pub(crate) fn raise_flow_control_limits(connection: &quinn::Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(128));
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(4));
    connection.set_receive_window(VarInt::from_u32(MEMBER_RECEIVE_WINDOW_BYTES));
}

/// Returns the QUIC client configuration for control and join connections. The server may not open streams.
pub(crate) fn client_config(tls: rustls::ClientConfig) -> Result<quinn::ClientConfig, String> {
    let mut transport = transport_config(0, 0);
    // Only responses arrive on this connection. A small stream window stops a large response with a slow
    // reader from using up the connection window.
    transport.stream_receive_window(VarInt::from_u32(1 << 20));
    client_config_with_transport(tls, transport)
}

fn client_config_with_transport(
    tls: rustls::ClientConfig,
    transport: TransportConfig,
) -> Result<quinn::ClientConfig, String> {
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).map_err(|e| e.to_string())?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Returns the QUIC client configuration for session replication. The send window is limited, so that updates
/// for a slow peer are coalesced at the source. The server opens one stream, for its acknowledgements.
pub(crate) fn replication_client_config(tls: rustls::ClientConfig) -> Result<quinn::ClientConfig, String> {
    let mut transport = transport_config(0, 1);
    // Keep the common ACK settings. The packets of a replication batch arrive together and are acknowledged
    // while the peer is still awake. Delaying the ACK to wait for more packets would cost the peer another
    // wakeup.
    transport
        .send_window(2 << 20)
        .stream_receive_window(VarInt::from_u32(256 << 10))
        .receive_window(VarInt::from_u32(512 << 10));
    client_config_with_transport(tls, transport)
}

/// Sets the limits for an inbound replication connection: one unidirectional stream for each of the peer's
/// workers, and an 8 MiB receive window.
pub(crate) fn set_replication_connection_limits(connection: &quinn::Connection, streams: u16) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(0));
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(u32::from(streams)));
    connection.set_receive_window(VarInt::from_u32(8 << 20));
}

/// Binds a UDP socket and returns it with its actual local address.
pub(crate) fn bind(address: SocketAddr) -> io::Result<(UdpSocket, SocketAddr)> {
    let socket = UdpSocket::bind(address)?;
    let address = socket.local_addr()?;
    Ok((socket, address))
}

/// Binds like [`bind`], but falls back to `IP_FREEBIND` if the host does not have the address yet, for
/// example because a cable is unplugged or DHCP is slow. The socket starts receiving once the address is
/// configured.
pub(crate) fn bind_with_freebind(address: SocketAddr) -> io::Result<(UdpSocket, SocketAddr)> {
    match bind(address) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
        bound => return bound,
    }
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    match address {
        SocketAddr::V4(_) => sockopt::set_ip_freebind(&socket, true)?,
        SocketAddr::V6(_) => sockopt::set_ipv6_freebind(&socket, true)?,
    }
    rustix::net::bind(&socket, &address)?;
    let socket = UdpSocket::from(socket);
    let address = socket.local_addr()?;
    Ok((socket, address))
}

/// Returns true if the IP address is configured on this host, which is tested by binding a socket to it. Also
/// returns true if the bind fails for any reason other than `EADDRNOTAVAIL`.
pub(crate) fn is_local_address(address: &SocketAddr) -> bool {
    let bound = UdpSocket::bind(SocketAddr::new(address.ip(), 0));
    !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// A node's QUIC endpoints: one per listening address, and one per source address of outbound connections.
pub(crate) struct QuicEndpoints {
    listening_endpoints: Vec<Endpoint>,
    first_server_config: quinn::ServerConfig,
    /// These two use the wildcard address, so the kernel's routes select the source address.
    outbound_v4: Option<Endpoint>,
    outbound_v6: Option<Endpoint>,
    /// An advertised address gets an endpoint when it is first needed as a source.
    outbound_by_source: Mutex<BTreeMap<IpAddr, Endpoint>>,
    impairments: Arc<SharedImpairment>,
}

impl QuicEndpoints {
    /// Creates the endpoints from bound listening sockets, and applies `impairments` to all of their packets.
    /// `reset_key` must stay the same across restarts, so that stateless resets let peers detect a restart
    /// immediately.
    pub(crate) fn new(
        sockets: Vec<UdpSocket>,
        server: &quinn::ServerConfig,
        reset_key: &[u8; 32],
        impairments: &Arc<SharedImpairment>,
    ) -> io::Result<Self> {
        let runtime = Arc::new(ImpairedRuntime(impairments.clone()));
        let mut listening_endpoints = Vec::new();
        // quinn sends a stateless reset only for connection IDs that it recognises. A stable key lets it
        // recognise those of the previous process.
        let cid_key = Sha256::digest(reset_key).first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        for socket in sockets {
            let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, reset_key);
            let mut config = EndpointConfig::new(Arc::new(key));
            config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)));
            listening_endpoints.push(Endpoint::new(config, Some(server.clone()), socket, runtime.clone())?);
        }
        let (outbound_v4, outbound_v6) = outbound_endpoints(impairments);
        Ok(QuicEndpoints {
            listening_endpoints,
            first_server_config: server.clone(),
            outbound_v4,
            outbound_v6,
            outbound_by_source: Mutex::default(),
            impairments: impairments.clone(),
        })
    }

    pub(crate) fn listening_endpoints(&self) -> &[Endpoint] {
        &self.listening_endpoints
    }

    /// Replaces the TLS configuration for new handshakes. Existing connections are not affected.
    pub(crate) fn set_server_config(&self, new: &quinn::ServerConfig) {
        // Keep the key of the Retry tokens, or a client that has just got one would wait until it times out.
        let mut server: quinn::ServerConfig = self.first_server_config.clone();
        server.crypto = new.crypto.clone();
        for listener in &self.listening_endpoints {
            listener.set_server_config(Some(server.clone()));
        }
    }

    /// Returns the source addresses from which to try `destination`, in order. `None` lets the kernel choose, and is
    /// always included, because the peer may have no route to an `advertised` address.
    pub(crate) fn sources_for(destination: SocketAddr, advertised: &[SocketAddr]) -> Vec<Option<IpAddr>> {
        let own: Vec<IpAddr> =
            advertised.iter().filter(|it| is_local_address(it)).map(SocketAddr::ip).collect();
        let better = kernel_source(destination).and_then(|it| better_source(&own, it, destination.ip()));
        better.into_iter().map(Some).chain([None]).collect()
    }

    /// Returns the one of the member's `own` addresses that is on the network towards `destination`.
    pub(crate) fn own_address_towards(destination: SocketAddr, own: &[IpAddr]) -> Option<IpAddr> {
        kernel_source(destination).map(|it| better_source(own, it, destination.ip()).unwrap_or(it))
    }

    /// Returns the endpoint that connects to `destination` from one of [`QuicEndpoints::sources_for`].
    pub(crate) fn outbound_for(
        &self,
        destination: SocketAddr,
        source: Option<IpAddr>,
    ) -> Result<Endpoint, String> {
        let Some(source) = source else {
            return select_endpoint_by_family(&self.outbound_v4, &self.outbound_v6, destination).cloned();
        };
        let mut endpoints = lock(&self.outbound_by_source);
        if let Some(endpoint) = endpoints.get(&source) {
            return Ok(endpoint.clone());
        }
        let endpoint: Endpoint = open_outbound(source, &self.impairments).map_err(|e| e.to_string())?;
        Ok(endpoints.entry(source).or_insert(endpoint).clone())
    }

    /// Closes all connections, notifies the peers and releases the listening addresses.
    pub(crate) async fn close(&self) {
        let bound: Vec<Endpoint> = lock(&self.outbound_by_source).values().cloned().collect();
        let all_endpoints = || {
            self.listening_endpoints.iter().chain(&self.outbound_v4).chain(&self.outbound_v6).chain(&bound)
        };
        for endpoint in all_endpoints() {
            endpoint.close(CloseCode::Shutdown.code(), b"shutting down");
        }
        for endpoint in all_endpoints() {
            // Wait for the close frames to be sent, with a timeout for unresponsive peers.
            let _ = tokio::time::timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
        }
        self.listening_endpoints.iter().for_each(release_listen_address);
    }
}

/// Frees an endpoint's listening address immediately by rebinding the endpoint to loopback. Otherwise, a
/// remaining handle to the member or a connection to an unresponsive peer would keep the socket open. Rebinds
/// twice, because quinn keeps the previous socket.
fn release_listen_address(endpoint: &Endpoint) {
    let loopback: SocketAddr = match endpoint.local_addr() {
        Ok(SocketAddr::V6(_)) => (Ipv6Addr::LOCALHOST, 0).into(),
        _ => (Ipv4Addr::LOCALHOST, 0).into(),
    };
    for _ in 0..2 {
        if let Err(error) = UdpSocket::bind(loopback).and_then(|socket| endpoint.rebind(socket)) {
            tracing::debug!(%error, "cannot release a listening address immediately");
        }
    }
}

/// Creates the IPv4 and IPv6 endpoints for outbound connections. An endpoint is `None` if the host does not
/// support its family.
pub(crate) fn outbound_endpoints(
    impairments: &Arc<SharedImpairment>,
) -> (Option<Endpoint>, Option<Endpoint>) {
    let open = |source: IpAddr| open_outbound(source, impairments).ok();
    (open(Ipv4Addr::UNSPECIFIED.into()), open(Ipv6Addr::UNSPECIFIED.into()))
}

fn open_outbound(source: IpAddr, impairments: &Arc<SharedImpairment>) -> io::Result<Endpoint> {
    let runtime = Arc::new(ImpairedRuntime(impairments.clone()));
    Endpoint::new(EndpointConfig::default(), None, UdpSocket::bind((source, 0))?, runtime)
}

/// Returns the endpoint for the family of `address`, or an error if that family is unavailable.
pub(crate) fn select_endpoint_by_family<'a>(
    v4: &'a Option<Endpoint>,
    v6: &'a Option<Endpoint>,
    address: SocketAddr,
) -> Result<&'a Endpoint, String> {
    let endpoint = if address.is_ipv4() { v4 } else { v6 };
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    endpoint.as_ref().ok_or_else(|| format!("{family} is not available on this host"))
}
