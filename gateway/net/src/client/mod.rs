//! The tunnel client, which establishes a tunnel and reconnects when the tunnel is lost.
//!
//! A gateway that crashes cannot close its connections. The node that takes over its address answers the
//! client's next packet with a QUIC stateless reset, and the client then reconnects with a token (B7, B8).
//!
//! | Module | Contents |
//! |---|---|
//! | [`config`] | Client configuration |
//! | [`connect`] | A single connection attempt |
//! | [`device`] | The tunnel's network device on the host |
//! | [`kept_seed`] | Storage of the reconnect seed, in memory and in a file |
//! | [`pauses`] | Backoff between connection attempts |
//! | [`session`] | Handling of an established tunnel |

mod config;
mod connect;
pub mod device;
mod kept_seed;
mod pauses;
mod session;

pub use config::{BadClientConfig, BadUrl, ClientConfig, Credentials, GatewayUrl};
pub use kept_seed::is_logged_in;

use crate::packets::InnerPackets;
use crate::packets::NotSent;
use crate::packets::PacketLink;
use crate::server::request::is_name;
use connect::Dialler;
use ipnet::IpNet;
use kept_seed::KeptSeed;
use pauses::Pauses;
use quinn::{Endpoint, EndpointConfig, TokioRuntime};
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
const STEADY: Duration = Duration::from_secs(5);
/// Timeout of a connection attempt. It is long because a gateway may be slow to check a password.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);
const RESOLVE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of resolved addresses to try.
const ADDRESSES_MAX: usize = 8;
/// Minimum retry delay after a TLS failure or a response from a server that is not a gateway. Applies only if
/// the client has reached the gateway before; otherwise these errors are fatal.
const MENDED_AFTER: Duration = Duration::from_secs(5);
/// Capacity of the queue of `Change` events. The tunnel stalls while the queue is full.
const CHANGES_MAX: usize = 64;
/// Size of the UDP socket's send and receive buffers, enough for a burst of a few thousand packets.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Maximum time to wait for the connection close to reach the gateway.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// A change in the state of the client's tunnel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// The tunnel is up. The addresses and routes replace any that were reported earlier.
    Up {
        gateway: SocketAddr,
        /// Addresses assigned to the client.
        addresses: Vec<IpNet>,
        /// Prefixes that are reachable through the tunnel.
        routes: Vec<IpNet>,
        /// True if the client authenticated with a reconnect token.
        by_token: bool,
        /// Time since the previous tunnel was lost. `None` for the first tunnel, and for updates to an
        /// established one.
        away: Option<Duration>,
        /// DNS servers behind the tunnel, if the client requested them.
        dns: Vec<IpAddr>,
        /// DNS search domains.
        search: Vec<String>,
    },
    /// The tunnel was lost. The client reconnects automatically.
    Lost { why: String },
    /// A connection attempt failed, and the client will retry.
    Waiting {
        why: String,
        /// Delay before the next attempt.
        pause: Duration,
    },
    /// The client has given up. No further events follow.
    Denied(Denied),
}

/// A fatal error, after which the client stops reconnecting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Denied {
    /// The gateway rejected the user name and password, or the client certificate.
    #[error("the gateway rejected the credentials")]
    Credentials,
    /// The client is authenticated but not authorized.
    #[error("the gateway's policy does not allow this tunnel: {0}")]
    NotAllowed(String),
    /// The server is not a tunnel gateway, sent an unexpected HTTP status, or violated HTTP/3.
    #[error("cannot use this server as a tunnel gateway: {0}")]
    NoGateway(String),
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
enum Failure {
    Final(Denied),
    Later {
        why: String,
        at_least: Duration,
    },
    /// The gateway is not accepting more handshakes at the moment.
    Busy,
}

impl Failure {
    fn later(why: String) -> Failure {
        Failure::Later { why, at_least: Duration::ZERO }
    }
}

/// A client that maintains one tunnel. Dropping the client closes the connection.
pub struct Client {
    endpoint: Endpoint,
    task: JoinHandle<()>,
    changes: mpsc::Receiver<Change>,
    link: watch::Receiver<Option<PacketLink>>,
}

impl Client {
    /// Spawns a task that connects to the gateway and passes received packets to `inner`. Must be called
    /// within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, the state file is unusable, or the UDP socket cannot be opened.
    pub fn start(config: ClientConfig, inner: Box<dyn InnerPackets>) -> Result<Client, BadClientConfig> {
        let names = [("app", &config.app), ("federation", &config.federation), ("device", &config.device)];
        if let Some((what, _)) =
            names.iter().find(|(_, name)| name.as_deref().is_some_and(|name| !is_name(name)))
        {
            return Err(BadClientConfig::Name(what));
        }
        if matches!(&config.credentials, Credentials::Password { user, .. } if user.contains(':')) {
            return Err(BadClientConfig::User);
        }
        let tls = config::tls(&config)?;
        let seed = KeptSeed::open(&config)?;
        let socket = open_socket()?;
        let endpoint = Endpoint::new(EndpointConfig::default(), None, socket, Arc::new(TokioRuntime))?;
        let (changes, changed) = mpsc::channel(CHANGES_MAX);
        let (link, current) = watch::channel(None);
        let dialler = Dialler { endpoint: endpoint.clone(), tls, config, is_known: false, rtt: None };
        let keeper =
            Keeper { dialler, seed, inner, changes, link, remote: None, is_there: false, lost_at: None };
        Ok(Client { endpoint, task: tokio::spawn(keeper.run()), changes: changed, link: current })
    }

    /// Waits for the next state change, or returns `None` after the last one. Cancel-safe.
    ///
    /// Call this continuously: the tunnel stalls if too many changes are unread.
    pub async fn change(&mut self) -> Option<Change> {
        self.changes.recv().await
    }

    /// Returns a handle for sending packets into the tunnel.
    pub fn sender(&self) -> PacketSender {
        PacketSender { link: self.link.clone() }
    }

    /// Closes the connection, and waits briefly for the close to reach the gateway.
    pub async fn close(self) {
        self.task.abort();
        self.endpoint.close(crate::h3::Code::None.into(), b"the client is disconnecting");
        // If the close does not arrive, the gateway's dead peer detection ends the tunnel (B5).
        let _ = timeout(LEAVE_MAX, self.endpoint.wait_idle()).await;
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.task.abort();
        self.endpoint.close(crate::h3::Code::None.into(), b"the client is disconnecting");
    }
}

/// A handle for sending packets into a client's tunnel. It remains valid across reconnects.
#[derive(Clone)]
pub struct PacketSender {
    link: watch::Receiver<Option<PacketLink>>,
}

impl PacketSender {
    /// Sends an IP packet without blocking. If the send queue is full, the oldest queued packets are dropped.
    ///
    /// # Errors
    /// Fails if the packet is too large, or with [`NotSent::Closed`] while the tunnel is down.
    pub fn send(&self, packet: &[u8]) -> Result<(), NotSent> {
        self.link.borrow().as_ref().ok_or(NotSent::Closed)?.send(packet)
    }

    /// Sends a keepalive, so that the gateway immediately learns the client's new address after a network
    /// change.
    pub fn call(&self) {
        self.link.borrow().as_ref().inspect(|link| link.send_keep_alive());
    }

    /// Returns the tunnel's current MTU in bytes, or `None` while the tunnel is down.
    pub fn longest(&self) -> Option<usize> {
        self.link.borrow().as_ref().map(PacketLink::longest)
    }
}

/// State of the background task that connects, runs the tunnel and reconnects.
struct Keeper {
    dialler: Dialler,
    seed: KeptSeed,
    inner: Box<dyn InnerPackets>,
    changes: mpsc::Sender<Change>,
    link: watch::Sender<Option<PacketLink>>,
    /// The gateway's last known address. `is_there` is true if the last connection attempt succeeded, and the
    /// next attempt then uses this address without a DNS lookup.
    remote: Option<SocketAddr>,
    is_there: bool,
    lost_at: Option<Instant>,
}

impl Keeper {
    async fn run(mut self) {
        let mut pauses = Pauses::default();
        loop {
            let attempt = timeout(ATTEMPT_MAX, self.attempt()).await;
            let failure = match attempt
                .unwrap_or_else(|_| Err(Failure::later("the connection attempt timed out".to_owned())))
            {
                Ok(granted) => {
                    let since = Instant::now();
                    match self.carry(granted).await {
                        Ok(why) => self.tell(Change::Lost { why }).await,
                        Err(denied) => return self.tell(Change::Denied(denied)).await,
                    }
                    if since.elapsed() >= STEADY {
                        pauses = Pauses::default();
                    } else {
                        sleep(pauses.after_failure()).await;
                    }
                    continue;
                }
                Err(failure) => failure,
            };
            let (why, pause) = match failure {
                // This gateway has worked before, so assume a misconfiguration that will be fixed.
                Failure::Final(Denied::Tls(why) | Denied::NoGateway(why)) if self.dialler.is_known => {
                    (why, pauses.after_failure().max(MENDED_AFTER))
                }
                Failure::Final(denied) => return self.tell(Change::Denied(denied)).await,
                Failure::Later { why, at_least } => (why, pauses.after_failure().max(at_least)),
                Failure::Busy => {
                    ("the gateway is busy and refused the connection".to_owned(), pauses.after_refusal())
                }
            };
            self.tell(Change::Waiting { why, pause }).await;
            sleep(pause).await;
        }
    }

    async fn attempt(&mut self) -> Result<connect::Granted, Failure> {
        let remotes = match self.remote {
            Some(remote) if self.is_there => vec![remote],
            // Fall back to the last known address: the route to the DNS server may use the lost tunnel.
            known => self.resolve().await.or_else(|failure| known.map(|it| vec![it]).ok_or(failure))?,
        };
        self.is_there = false;
        let granted = self.dialler.dial(&remotes, &mut self.seed).await?;
        (self.remote, self.is_there) = (Some(granted.link.connection().remote_address()), true);
        Ok(granted)
    }

    async fn resolve(&mut self) -> Result<Vec<SocketAddr>, Failure> {
        let gateway = &self.dialler.config.gateway;
        let look_up = tokio::net::lookup_host((gateway.host.as_str(), gateway.port));
        let found = match timeout(RESOLVE_MAX, look_up).await {
            Ok(Ok(found)) => found.take(ADDRESSES_MAX).collect(),
            Ok(Err(e)) => return Err(Failure::later(format!("cannot resolve {}: {e}", gateway.host))),
            Err(_) => Vec::new(),
        };
        match found.is_empty() {
            true => Err(Failure::later(format!(
                "cannot resolve {}: the lookup timed out or returned no address",
                gateway.host
            ))),
            false => Ok(found),
        }
    }

    async fn carry(&mut self, granted: connect::Granted) -> Result<String, Denied> {
        let connection = granted.link.connection().clone();
        let client = session::Client {
            inner: &mut *self.inner,
            seed: &mut self.seed,
            changes: &self.changes,
            link: &self.link,
            lost_at: self.lost_at,
        };
        let why = session::run(granted, client).await;
        self.link.send_replace(None);
        self.lost_at = Some(Instant::now());
        self.dialler.rtt = Some(connection.rtt());
        why
    }

    async fn tell(&mut self, change: Change) {
        // The send fails only if the `Client` is being dropped.
        let _ = self.changes.send(change).await;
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
