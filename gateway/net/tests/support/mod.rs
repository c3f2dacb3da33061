//! Test support: a gateway on loopback, a gatekeeper that records admissions, and a UDP relay that can be
//! interrupted.

// Not every test uses every helper.
#![allow(dead_code)]

use futures::future::{BoxFuture, FutureExt};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_gateway::token::{FederationId, Seed, Token};
use tidegate_gateway_net::client::{Change, Client, ClientConfig, Credentials};
use tidegate_gateway_net::gatekeeper::{Gatekeeper, Opening, Proof, Refusal, TunnelKind, TunnelRequest};
use tidegate_gateway_net::packets::InnerPackets;
use tidegate_gateway_net::server::{GatewayServer, ServerConfig};
use tidegate_gateway_net::tunnel::GivenSeed;
use tidegate_gateway_net::tunnel::TunnelHandle;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

pub(crate) const USER: &str = "ann";
pub(crate) const PASSWORD: &str = "correct";

/// Waits for an event that must happen, and panics after 60 seconds.
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(Duration::from_secs(60), future).await {
        Ok(value) => value,
        Err(_) => panic!("waited in vain: {what}"),
    }
}

/// The packets received at one end of a tunnel. `recv` returns `None` once the tunnel has dropped its sender.
pub(crate) type Packets = mpsc::UnboundedReceiver<Vec<u8>>;

pub(crate) struct Inner(pub(crate) mpsc::UnboundedSender<Vec<u8>>);

impl InnerPackets for Inner {
    fn take(&mut self, packet: &[u8]) {
        let _ = self.0.send(packet.to_vec());
    }

    fn flush(&mut self) {}
}

/// The seed that a client receives with its tunnel.
const FIRST_SEED: GivenSeed = GivenSeed { federation: FederationId([1; 16]), seed: Seed([2; 32]) };
/// The seed with which tokens must be signed.
pub(crate) const NEXT_SEED: GivenSeed = GivenSeed { federation: FederationId([1; 16]), seed: Seed([3; 32]) };

/// A test gatekeeper that admits clients with the correct password, any certificate or a valid token. It
/// rejects all others with `refusal`.
pub(crate) struct Door {
    pub(crate) refusal: Refusal,
    pub(crate) dpd: Duration,
    /// (admissions by password, admissions by token, counter of the last token).
    seen: Mutex<(usize, usize, u64)>,
    up: mpsc::UnboundedSender<TunnelHandle>,
    inner: mpsc::UnboundedSender<Packets>,
}

/// The channels through which `Door` reports tunnels to the test.
pub(crate) struct Told {
    pub(crate) up: mpsc::UnboundedReceiver<TunnelHandle>,
    pub(crate) inner: mpsc::UnboundedReceiver<Packets>,
}

impl Door {
    pub(crate) fn new(dpd: Duration, refusal: Refusal) -> (Arc<Door>, Told) {
        let (up, told_up) = mpsc::unbounded_channel();
        let (inner, told_inner) = mpsc::unbounded_channel();
        let door = Door { refusal, dpd, seen: Mutex::default(), up, inner };
        (Arc::new(door), Told { up: told_up, inner: told_inner })
    }

    /// Returns the number of admissions by password and by token.
    pub(crate) fn seen(&self) -> (usize, usize) {
        let seen = self.seen.lock().unwrap();
        (seen.0, seen.1)
    }

    fn lets_in(&self, request: &TunnelRequest) -> bool {
        let mut seen = self.seen.lock().unwrap();
        match &request.proof {
            Proof::Password { user, password } if (user.as_str(), password.as_str()) == (USER, PASSWORD) => {
                seen.0 += 1;
                true
            }
            Proof::Token(text) => {
                let good = Token::parse(text).ok().filter(|token| {
                    token.is_signed(&NEXT_SEED.seed, &request.exporter) && token.counter > seen.2
                });
                if let Some(token) = &good {
                    (seen.1, seen.2) = (seen.1 + 1, token.counter);
                }
                good.is_some()
            }
            Proof::Certificate(chain) => !chain.is_empty(),
            _ => false,
        }
    }
}

impl Gatekeeper for Door {
    fn admit(&self, request: TunnelRequest) -> BoxFuture<'static, Result<Opening, Refusal>> {
        if !self.lets_in(&request) {
            return std::future::ready(Err(self.refusal.clone())).boxed();
        }
        let (sender, packets) = mpsc::unbounded_channel();
        let _ = self.inner.send(packets);
        std::future::ready(Ok(Opening {
            addresses: vec!["10.9.0.2/32".parse().unwrap(), "fd09::2/128".parse().unwrap()],
            routes: vec!["10.1.0.0/16".parse().unwrap()],
            dpd: self.dpd,
            dns: Vec::new(),
            search: Vec::new(),
            seed: Some(FIRST_SEED),
            inner: Box::new(Inner(sender)),
        }))
        .boxed()
    }

    fn is_up(&self, tunnel: &TunnelHandle) {
        let _ = self.up.send(tunnel.clone());
    }
}

pub(crate) struct Identity {
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) key: PrivateKeyDer<'static>,
    pem: String,
}

impl Identity {
    pub(crate) fn new() -> Identity {
        Identity::of("127.0.0.1")
    }

    pub(crate) fn of(host: &str) -> Identity {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        Identity { certificate: made.cert.der().clone(), key, pem: made.cert.pem() }
    }

    /// Starts a QUIC server that accepts connections but sends no HTTP/3 data.
    pub(crate) fn silent_server(&self) -> quinn::Endpoint {
        let mut tls = rustls::ServerConfig::builder()
            .with_no_client_auth()
            .with_single_cert(vec![self.certificate.clone()], self.key.clone_key())
            .unwrap();
        tls.alpn_protocols = vec![b"h3".to_vec()];
        let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(tls).unwrap();
        let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        quinn::Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap()
    }

    /// Returns the certificate in PEM format, for programs that need a file.
    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }

    pub(crate) fn server_config(&self) -> ServerConfig {
        ServerConfig {
            certificates: vec![self.certificate.clone()],
            key: self.key.clone_key(),
            client_cas: Vec::new(),
            secret: [7; 32],
            connections_max: 10,
            handshakes_max: 10,
            up_within: Duration::from_secs(30),
        }
    }

    /// Returns a client configuration with the correct password for the gateway at this address.
    pub(crate) fn client_config(&self, gateway: SocketAddr) -> ClientConfig {
        ClientConfig {
            gateway: format!("https://{gateway}").parse().unwrap(),
            credentials: Credentials::Password { user: USER.into(), password: PASSWORD.into() },
            cas: Some(vec![self.certificate.clone()]),
            app: Some("mail".to_owned()),
            federation: None,
            device: None,
            kind: TunnelKind::App,
            state: None,
            is_state_shared: false,
            dns: false,
        }
    }
}

pub(crate) fn start(config: ServerConfig, door: Arc<dyn Gatekeeper>) -> GatewayServer {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let socket: Arc<dyn AsyncUdpSocket> = TokioRuntime.wrap_udp_socket(socket).unwrap();
    GatewayServer::start(socket, config, door).unwrap()
}

/// Starts a client, and returns it with a receiver for the packets that arrive through its tunnel.
pub(crate) fn connect(config: ClientConfig) -> (Client, Packets) {
    let (sender, packets) = mpsc::unbounded_channel();
    (Client::start(config, Box::new(Inner(sender))).unwrap(), packets)
}

/// Waits for the next state change that `wanted` accepts. Panics if the client is denied or stops first.
pub(crate) async fn change(client: &mut Client, what: &str, wanted: impl Fn(&Change) -> bool) -> Change {
    soon(what, async {
        loop {
            let change = client.change().await.unwrap_or_else(|| panic!("the client ended before: {what}"));
            if wanted(&change) {
                return change;
            }
            assert!(!matches!(change, Change::Denied(_)), "{what}: {change:?}");
        }
    })
    .await
}

/// A UDP relay from one client to a selectable server, or to none. It simulates a virtual address that moves
/// between nodes.
pub(crate) struct Way {
    pub(crate) address: SocketAddr,
    pub(crate) to: watch::Sender<Option<SocketAddr>>,
    task: JoinHandle<()>,
}

impl Way {
    pub(crate) async fn new(to: SocketAddr) -> Way {
        let before = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let behind = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = before.local_addr().unwrap();
        let (to, target) = watch::channel(Some(to));
        let task = tokio::spawn(async move {
            let (mut client, mut up, mut down) = (None, vec![0; 65_536], vec![0; 65_536]);
            loop {
                tokio::select! {
                    Ok((length, from)) = before.recv_from(&mut up) => {
                        client = Some(from);
                        let target = *target.borrow();
                        if let Some(target) = target {
                            let _ = behind.send_to(&up[..length], target).await;
                        }
                    }
                    Ok((length, from)) = behind.recv_from(&mut down) => {
                        let is_target = Some(from) == *target.borrow();
                        if let (Some(client), true) = (client, is_target) {
                            let _ = before.send_to(&down[..length], client).await;
                        }
                    }
                }
            }
        });
        Way { address, to, task }
    }
}

impl Drop for Way {
    fn drop(&mut self) {
        self.task.abort();
    }
}
