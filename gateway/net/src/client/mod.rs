//! The client: gets a tunnel, and gets it back when it is lost.
//!
//! A gateway that dies says nothing. The node that takes over its address answers the next packet with a reset, and the
//! client comes back by a token (B7, B8).
//!
//! | module | holds |
//! |---|---|
//! | [`config`] | what the client is told |
//! | [`connect`] | one attempt to get a tunnel |
//! | [`device`] | the host's end of it |
//! | [`kept_seed`] | the reconnect seed, in memory and in a file |
//! | [`pauses`] | how long it waits before it tries again |
//! | [`session`] | a tunnel while it is up |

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

/// A tunnel that lived so long is looked for at once when it is lost.
const STEADY: Duration = Duration::from_secs(5);
/// Longest attempt, and longest question to the DNS. A gateway may take its time to check a password.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);
const RESOLVE_MAX: Duration = Duration::from_secs(5);
/// Addresses of a name that are tried.
const ADDRESSES_MAX: usize = 8;
/// Pause after an answer that was no gateway's, or one with a wrong certificate, where a gateway has been.
const MENDED_AFTER: Duration = Duration::from_secs(5);
/// Changes that wait to be read; the tunnel waits when there are more.
const CHANGES_MAX: usize = 64;
/// Of the UDP socket: a burst of some thousand packets.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Longest wait for the gateway to hear of our leaving.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// What happens to a client's tunnel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// It is up. Addresses and routes replace those before.
    Up {
        /// The gateway.
        gateway: SocketAddr,
        /// The client's own addresses.
        addresses: Vec<IpNet>,
        /// What it reaches.
        routes: Vec<IpNet>,
        /// It came back by a token.
        by_token: bool,
        /// For how long it was lost; `None`: it is the first.
        away: Option<Duration>,
        /// DNS servers behind it, if they were asked for.
        dns: Vec<IpAddr>,
        /// Domains in which short names are looked for.
        search: Vec<String>,
    },
    /// It is lost. The client looks for it at once.
    Lost {
        /// Why.
        why: String,
    },
    /// An attempt has failed.
    Waiting {
        /// Why.
        why: String,
        /// Until the next one.
        pause: Duration,
    },
    /// The client has given up. The last change.
    Denied(Denied),
}

/// Why a client gives up.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Denied {
    /// User and password, or the certificate.
    #[error("the gateway rejected the credentials")]
    Credentials,
    /// Known, and not let in.
    #[error("the gateway's policy does not allow this tunnel: {0}")]
    NotAllowed(String),
    /// Something else is there.
    #[error("cannot use this server as a tunnel gateway: {0}")]
    NoGateway(String),
    /// Somebody else has it now.
    #[error(
        "another client with the same user, device and app has taken over the tunnel; give this client a \
         different device name (`--device`), or stop the other client"
    )]
    Replaced,
    /// Its certificate is not trusted, or it does not trust ours.
    #[error("TLS handshake failed: {0}")]
    Tls(String),
}

/// Why an attempt has failed.
enum Failure {
    Final(Denied),
    Later {
        why: String,
        at_least: Duration,
    },
    /// It takes no further handshake at the moment.
    Busy,
}

impl Failure {
    fn later(why: String) -> Failure {
        Failure::Later { why, at_least: Duration::ZERO }
    }
}

/// A client with one tunnel. It leaves when it is dropped.
pub struct Client {
    endpoint: Endpoint,
    task: JoinHandle<()>,
    changes: mpsc::Receiver<Change>,
    link: watch::Receiver<Option<PacketLink>>,
}

impl Client {
    /// Begins to look for the tunnel. Its packets go to `inner`. To be called within a Tokio runtime.
    ///
    /// # Errors
    /// The configuration cannot be used.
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

    /// The next change; `None` after the last. To be read all the time: the tunnel waits if too many are not. May be
    /// dropped and called again.
    pub async fn change(&mut self) -> Option<Change> {
        self.changes.recv().await
    }

    /// What sends packets into the tunnel.
    pub fn sender(&self) -> PacketSender {
        PacketSender { link: self.link.clone() }
    }

    /// Leaves, and waits a moment until the gateway knows.
    pub async fn close(self) {
        self.task.abort();
        self.endpoint.close(crate::h3::Code::None.into(), b"the client is disconnecting");
        // A gateway that does not answer finds out by itself (B5).
        let _ = timeout(LEAVE_MAX, self.endpoint.wait_idle()).await;
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.task.abort();
        self.endpoint.close(crate::h3::Code::None.into(), b"the client is disconnecting");
    }
}

/// Sends packets into a client's tunnel, also after it came back.
#[derive(Clone)]
pub struct PacketSender {
    link: watch::Receiver<Option<PacketLink>>,
}

impl PacketSender {
    /// Sends an IP packet. Never blocks: if the path is slower, the oldest packets that wait are dropped.
    ///
    /// # Errors
    /// Why it did not go. [`NotSent::Closed`]: the tunnel is lost at the moment.
    pub fn send(&self, packet: &[u8]) -> Result<(), NotSent> {
        self.link.borrow().as_ref().ok_or(NotSent::Closed)?.send(packet)
    }

    /// Has the gateway hear of us: after a change of the network it learns at once where we are.
    pub fn call(&self) {
        self.link.borrow().as_ref().inspect(|link| link.send_keep_alive());
    }

    /// The longest packet that goes now, in bytes; `None` without a tunnel.
    pub fn longest(&self) -> Option<usize> {
        self.link.borrow().as_ref().map(PacketLink::longest)
    }
}

/// Looks for the tunnel, again and again.
struct Keeper {
    dialler: Dialler,
    seed: KeptSeed,
    inner: Box<dyn InnerPackets>,
    changes: mpsc::Sender<Change>,
    link: watch::Sender<Option<PacketLink>>,
    /// Where the gateway was last, and whether it still is, as far as is known.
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
                // It was the right one before: somebody will mend it.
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
            // The way to the DNS may lead through the lost tunnel.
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
        // Nobody listens any more: the client is about to be dropped.
        let _ = self.changes.send(change).await;
    }
}

/// A socket for both families, or for IPv4 where there is no IPv6.
fn open_socket() -> io::Result<UdpSocket> {
    let open = |domain, address: SocketAddr| {
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        if domain == Domain::IPV6 {
            socket.set_only_v6(false)?;
        }
        // The system may allow less, which costs speed only.
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
        socket.bind(&address.into())?;
        Ok(UdpSocket::from(socket))
    };
    open(Domain::IPV6, (Ipv6Addr::UNSPECIFIED, 0).into())
        .or_else(|_: io::Error| open(Domain::IPV4, (Ipv4Addr::UNSPECIFIED, 0).into()))
}
