//! The tunnel client, which establishes a tunnel and reconnects when the tunnel is lost.
//!
//! A gateway that crashes cannot close its connections. The node that takes over its address answers the
//! client's next packet with a QUIC stateless reset, and the client then reconnects with a token (B7, B8).
//!
//! | Module | Contents |
//! |---|---|
//! | `config` | Client configuration |
//! | `connect` | A single connection attempt |
//! | [`device`] | The tunnel's network device on the host |
//! | `seeds` | Storage of the reconnect seed, in memory and in a file |
//! | `backoff` | Backoff between connection attempts |
//! | `session` | Handling of an established tunnel |

mod backoff;
mod config;
mod connect;
pub mod device;
mod seeds;
mod session;

pub use config::{ClientConfig, ClientConfigError, Credentials, GatewayUrl, InvalidGatewayUrl};
pub use seeds::has_stored_seed;

use crate::packets::DatagramChannel;
use crate::packets::TunnelPacketSink;
use crate::packets::TunnelSendError;
use crate::server::request::is_valid_client_supplied_name;
use backoff::Backoff;
use connect::TunnelConnector;
use ipnet::IpNet;
use quinn::{Endpoint, EndpointConfig, TokioRuntime};
use seeds::ReconnectSeedStore;
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// If a tunnel was up for at least this long, its loss resets the backoff and the client reconnects
/// immediately.
const UPTIME_TO_RESET_BACKOFF: Duration = Duration::from_secs(5);
/// Timeout of a connection attempt. It is long because a gateway may be slow to check a password.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of resolved addresses to try.
const MAX_RESOLVED_ADDRESSES: usize = 8;
/// Minimum retry delay after a TLS failure or a response from a server that is not a gateway. Applies only if
/// the client has reached the gateway before; otherwise these errors are fatal.
const MISCONFIG_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Capacity of the `ClientEvent` queue. The tunnel stalls while the queue is full.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// Size of the UDP socket's send and receive buffers, enough for a burst of a few thousand packets.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Maximum time to wait for the connection close to reach the gateway.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A change in the state of the client's tunnel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientEvent {
    /// The tunnel is up. The addresses and routes replace any that were reported earlier.
    Up {
        gateway: SocketAddr,
        /// Addresses assigned to the client.
        addresses: Vec<IpNet>,
        /// Prefixes that are reachable through the tunnel.
        routes: Vec<IpNet>,
        /// True if the client authenticated with a reconnect token.
        used_token: bool,
        /// Time since the previous tunnel was lost. `None` for the first tunnel, and for updates to an
        /// established one.
        downtime: Option<Duration>,
        /// DNS servers behind the tunnel, if the client requested them.
        dns_servers: Vec<IpAddr>,
        /// DNS search domains.
        search_domains: Vec<String>,
    },
    /// The tunnel was lost. The client reconnects automatically.
    Lost { reason: String },
    /// A connection attempt failed, and the client will retry.
    Retrying {
        reason: String,
        /// Delay before the next attempt.
        retry_delay: Duration,
    },
    /// The client has given up. No further events follow.
    Fatal(FatalError),
}

/// A fatal error, after which the client stops reconnecting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FatalError {
    /// The gateway rejected the user name and password, or the client certificate.
    #[error("the gateway rejected the credentials")]
    CredentialsRejected,
    /// The gateway rejected the login in the state file, and the client has no password.
    #[error("the gateway no longer accepts the saved login; run the command again, and give the password")]
    SavedLoginEnded,
    /// The client is authenticated but not authorized.
    #[error("the gateway's policy does not allow this tunnel: {0}")]
    Forbidden(String),
    /// The server is not a tunnel gateway, sent an unexpected HTTP status, or violated HTTP/3.
    #[error("cannot use this server as a tunnel gateway: {0}")]
    NotAGateway(String),
    /// Another client with the same user, device and app has taken over the tunnel.
    #[error(
        "another client with the same user, device and app has taken over the tunnel; give this client a \
         different device name (`--device`), or stop the other client"
    )]
    Replaced,
    /// The client does not trust the gateway's certificate, or the gateway does not trust the client's.
    #[error("TLS handshake failed: {0}")]
    Tls(String),
}

/// The reason why a connection attempt failed.
enum ConnectAttemptError {
    Fatal(FatalError),
    Retryable {
        reason: String,
        min_delay: Duration,
    },
    /// The gateway is not accepting more handshakes at the moment.
    Busy,
}

impl ConnectAttemptError {
    fn retryable(reason: String) -> ConnectAttemptError {
        ConnectAttemptError::Retryable { reason, min_delay: Duration::ZERO }
    }
}

/// A client that maintains one tunnel. Dropping the client closes the connection.
pub struct GatewayClient {
    endpoint: Endpoint,
    task: JoinHandle<()>,
    events: mpsc::Receiver<ClientEvent>,
    active_channel: watch::Receiver<Option<DatagramChannel>>,
}

impl GatewayClient {
    /// Spawns a task that connects to the gateway and passes received packets to `sink`. Must be called
    /// within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, the state file is unusable, or the UDP socket cannot be opened.
    pub fn start(
        config: ClientConfig,
        sink: Box<dyn TunnelPacketSink>,
    ) -> Result<GatewayClient, ClientConfigError> {
        let names = [
            ("app", &config.app_name),
            ("federation", &config.federation_name),
            ("device", &config.device_name),
        ];
        if let Some((field, _)) = names
            .iter()
            .find(|(_, name)| name.as_deref().is_some_and(|name| !is_valid_client_supplied_name(name)))
        {
            return Err(ClientConfigError::InvalidName(field));
        }
        if matches!(&config.credentials, Credentials::Password { user, .. } if user.contains(':')) {
            return Err(ClientConfigError::InvalidUser);
        }
        let quic_tls_config = config::build_tls_config(&config)?;
        let reconnect_seed_store = ReconnectSeedStore::open(&config)?;
        let socket = open_socket()?;
        let endpoint = Endpoint::new(EndpointConfig::default(), None, socket, Arc::new(TokioRuntime))?;
        let (events, event_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (active_channel, channel_rx) = watch::channel(None);
        let connector = TunnelConnector {
            endpoint: endpoint.clone(),
            quic_tls_config,
            config,
            gateway_advertised_tunnel_support: false,
            last_rtt: None,
        };
        let manager = TunnelManager {
            connector,
            reconnect_seed_store,
            sink,
            events,
            active_channel,
            last_gateway_address: None,
            last_attempt_succeeded: false,
            tunnel_lost_at: None,
        };
        Ok(GatewayClient {
            endpoint,
            task: tokio::spawn(manager.run()),
            events: event_rx,
            active_channel: channel_rx,
        })
    }

    /// Waits for the next state change, or returns `None` after the last one. Cancel-safe.
    ///
    /// Call this continuously: the tunnel stalls if too many changes are unread.
    pub async fn next_event(&mut self) -> Option<ClientEvent> {
        self.events.recv().await
    }

    /// Returns a handle for sending packets into the tunnel.
    pub fn sender(&self) -> PacketSender {
        PacketSender { active_channel: self.active_channel.clone() }
    }

    /// Closes the connection, and waits briefly for the close to reach the gateway.
    pub async fn close(self) {
        self.task.abort();
        self.endpoint.close(crate::h3::H3ErrorCode::NoError.into(), b"the client is disconnecting");
        // If the close does not arrive, the gateway's dead peer detection ends the tunnel (B5).
        let _ = timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

impl Drop for GatewayClient {
    fn drop(&mut self) {
        self.task.abort();
        self.endpoint.close(crate::h3::H3ErrorCode::NoError.into(), b"the client is disconnecting");
    }
}

/// A handle for sending packets into a client's tunnel. It remains valid across reconnects.
#[derive(Clone)]
pub struct PacketSender {
    active_channel: watch::Receiver<Option<DatagramChannel>>,
}

impl PacketSender {
    /// Sends an IP packet without blocking. If the send queue is full, the oldest queued packets are dropped.
    ///
    /// # Errors
    /// Fails if the packet is too large, or with [`TunnelSendError::Closed`] while the tunnel is down.
    pub fn send(&self, packet: &[u8]) -> Result<(), TunnelSendError> {
        self.active_channel.borrow().as_ref().ok_or(TunnelSendError::Closed)?.send(packet)
    }

    /// Sends a keepalive, so that the gateway immediately learns the client's new address after a network
    /// change.
    pub fn send_keep_alive(&self) {
        self.active_channel.borrow().as_ref().inspect(|channel| channel.send_keep_alive());
    }

    /// Returns the tunnel's current MTU in bytes, or `None` while the tunnel is down.
    pub fn mtu(&self) -> Option<usize> {
        self.active_channel.borrow().as_ref().map(DatagramChannel::mtu)
    }
}

/// State of the background task that connects, runs the tunnel and reconnects.
struct TunnelManager {
    connector: TunnelConnector,
    reconnect_seed_store: ReconnectSeedStore,
    sink: Box<dyn TunnelPacketSink>,
    events: mpsc::Sender<ClientEvent>,
    active_channel: watch::Sender<Option<DatagramChannel>>,
    /// The gateway's last known address.
    last_gateway_address: Option<SocketAddr>,
    /// If true, the next attempt uses `last_gateway_address` without a DNS lookup.
    last_attempt_succeeded: bool,
    tunnel_lost_at: Option<Instant>,
}

impl TunnelManager {
    async fn run(mut self) {
        let mut backoff = Backoff::default();
        loop {
            let attempt = timeout(CONNECT_TIMEOUT, self.try_connect()).await;
            let failure = match attempt.unwrap_or_else(|_| {
                Err(ConnectAttemptError::retryable("the connection attempt timed out".to_owned()))
            }) {
                Ok(granted) => {
                    let up_since = Instant::now();
                    match self.run_tunnel(granted).await {
                        Ok(reason) => self.emit_event(ClientEvent::Lost { reason }).await,
                        Err(error) => return self.emit_event(ClientEvent::Fatal(error)).await,
                    }
                    if up_since.elapsed() >= UPTIME_TO_RESET_BACKOFF {
                        backoff = Backoff::default();
                    } else {
                        sleep(backoff.delay_after_failure()).await;
                    }
                    continue;
                }
                Err(failure) => failure,
            };
            let (reason, retry_delay) = match failure {
                // This gateway has worked before, so assume a misconfiguration that will be fixed.
                ConnectAttemptError::Fatal(FatalError::Tls(reason) | FatalError::NotAGateway(reason))
                    if self.connector.gateway_advertised_tunnel_support =>
                {
                    (reason, backoff.delay_after_failure().max(MISCONFIG_RETRY_DELAY))
                }
                ConnectAttemptError::Fatal(error) => return self.emit_event(ClientEvent::Fatal(error)).await,
                ConnectAttemptError::Retryable { reason, min_delay } => {
                    (reason, backoff.delay_after_failure().max(min_delay))
                }
                ConnectAttemptError::Busy => (
                    "the gateway is busy and refused the connection".to_owned(),
                    backoff.delay_after_refusal(),
                ),
            };
            self.emit_event(ClientEvent::Retrying { reason, retry_delay }).await;
            sleep(retry_delay).await;
        }
    }

    async fn try_connect(&mut self) -> Result<connect::GrantedTunnel, ConnectAttemptError> {
        let remotes = match self.last_gateway_address {
            Some(remote) if self.last_attempt_succeeded => vec![remote],
            // Fall back to the last known address: the route to the DNS server may use the lost tunnel.
            known => {
                self.resolve_gateway().await.or_else(|failure| known.map(|it| vec![it]).ok_or(failure))?
            }
        };
        self.last_attempt_succeeded = false;
        let granted = self.connector.open_tunnel(&remotes, &mut self.reconnect_seed_store).await?;
        (self.last_gateway_address, self.last_attempt_succeeded) =
            (Some(granted.channel.connection().remote_address()), true);
        Ok(granted)
    }

    async fn resolve_gateway(&mut self) -> Result<Vec<SocketAddr>, ConnectAttemptError> {
        let gateway = &self.connector.config.gateway;
        let lookup = tokio::net::lookup_host((gateway.host.as_str(), gateway.port));
        let found = match timeout(DNS_LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(found)) => found.take(MAX_RESOLVED_ADDRESSES).collect(),
            Ok(Err(e)) => {
                return Err(ConnectAttemptError::retryable(format!("cannot resolve {}: {e}", gateway.host)));
            }
            Err(_) => Vec::new(),
        };
        match found.is_empty() {
            true => Err(ConnectAttemptError::retryable(format!(
                "cannot resolve {}: the lookup timed out or returned no address",
                gateway.host
            ))),
            false => Ok(found),
        }
    }

    async fn run_tunnel(&mut self, granted: connect::GrantedTunnel) -> Result<String, FatalError> {
        let connection = granted.channel.connection().clone();
        let context = session::TunnelClientContext {
            sink: &mut *self.sink,
            reconnect_seed_store: &mut self.reconnect_seed_store,
            events: &self.events,
            active_channel: &self.active_channel,
            previous_tunnel_lost_at: self.tunnel_lost_at,
        };
        let reason = session::run(granted, context).await;
        self.active_channel.send_replace(None);
        self.tunnel_lost_at = Some(Instant::now());
        self.connector.last_rtt = Some(connection.rtt());
        reason
    }

    async fn emit_event(&mut self, event: ClientEvent) {
        // The send fails only if the `GatewayClient` is being dropped.
        let _ = self.events.send(event).await;
    }
}

/// Opens a dual-stack UDP socket, or an IPv4 socket if IPv6 is unavailable.
fn open_socket() -> io::Result<UdpSocket> {
    let open = |domain, address: SocketAddr| {
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        if domain == Domain::IPV6 {
            socket.set_only_v6(false)?;
        }
        // Smaller buffers only reduce throughput, so errors are ignored.
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
        socket.bind(&address.into())?;
        Ok(UdpSocket::from(socket))
    };
    open(Domain::IPV6, (Ipv6Addr::UNSPECIFIED, 0).into())
        .or_else(|_: io::Error| open(Domain::IPV4, (Ipv4Addr::UNSPECIFIED, 0).into()))
}
