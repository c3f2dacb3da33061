//! A single connection attempt: QUIC handshake, authentication and the CONNECT-IP request.

use super::config::{self, ClientConfig, Credentials};
use super::kept_seed::KeptSeed;
use super::{Denied, Failure};
use crate::gatekeeper::TunnelKind;
use crate::h3::capsules::CapsuleStream;
use crate::h3::fields::Fields;
use crate::h3::frames::{Frame, FrameReader};
use crate::h3::{Code, H3Error, streams};
use crate::packets::PacketLink;
use data_encoding::BASE64;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, SendStream, TransportErrorCode};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tidegate_gateway::token::EXPORTER_LABEL;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Handshake timeout, long enough to survive a few lost packets.
const HANDSHAKE_MAX: Duration = Duration::from_secs(4);
/// Maximum number of bytes read from the body of an error response.
const SENTENCE_BYTES_MAX: usize = 500;
/// Delay before the gateway's next address is tried in parallel with the previous one.
const NEXT_ADDRESS: Duration = Duration::from_millis(250);
/// Maximum number of reconnect seeds tried on one connection. The gateway allows three concurrent requests
/// per connection, and one is left for the credentials.
const SEEDS_TRIED: usize = 2;
/// Minimum interval at which an app without credentials checks whether another app of its federation has
/// stored a shared login.
const LOGIN_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of DNS servers, and of search domains, accepted from a gateway.
const LISTED_MAX: usize = 16;
/// Dead peer detection timeout if the gateway specifies none. This is the default of B5.
const DPD_DEFAULT: Duration = Duration::from_secs(60);

/// A tunnel that the gateway has granted. Its addresses arrive later, in capsules.
pub(super) struct Granted {
    pub(super) link: PacketLink,
    pub(super) capsules: CapsuleStream,
    pub(super) dpd: Duration,
    pub(super) by_token: bool,
    pub(super) dns: Vec<IpAddr>,
    pub(super) search: Vec<String>,
    /// Dropping these streams closes the tunnel.
    pub(super) _held: (SendStream, Beside),
}

/// The HTTP/3 streams other than requests: the client's control stream, which must stay open, and the task
/// that reads the gateway's streams.
pub(super) struct Beside {
    _control: SendStream,
    _reader: JoinSet<()>,
}

/// State shared by all connection attempts.
pub(super) struct Dialler {
    pub(super) endpoint: Endpoint,
    pub(super) tls: Arc<QuicClientConfig>,
    pub(super) config: ClientConfig,
    /// Whether the gateway has advertised tunnel support on an earlier connection.
    pub(super) is_known: bool,
    pub(super) rtt: Option<Duration>,
}

impl Dialler {
    /// Connects and requests a tunnel. Authenticates with a reconnect token if there is a seed, and falls
    /// back to the credentials.
    pub(super) async fn dial(
        &mut self,
        remotes: &[SocketAddr],
        seed: &mut KeptSeed,
    ) -> Result<Granted, Failure> {
        let connection = self.connect(remotes).await?;
        let (beside, mut settings) = open_beside(&connection).await?;
        if !self.is_known {
            // Wait for the server's SETTINGS (RFC 9220 section 3). Later connections skip this to save a
            // round trip.
            let Ok(peer) = settings.wait_for(Option::is_some).await.map(|peer| *peer) else {
                return Err(Failure::later("the connection was lost during setup".to_owned()));
            };
            if !peer.is_some_and(|peer| peer.tunnels) {
                return Err(Failure::Final(Denied::NoGateway(
                    "the server does not support CONNECT-IP tunnels".to_owned(),
                )));
            }
            self.is_known = true;
        }
        if let Some(granted) = self.ask_by_token(&connection, seed).await? {
            return Ok(granted.with(beside));
        }
        let authorization = match &self.config.credentials {
            Credentials::Password { user, password } => {
                Some(format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes())))
            }
            Credentials::Certificate { .. } => None,
            Credentials::Federation => {
                let why = "there is no valid saved login, and this tunnel has no password. Restart the \
                    tunnel with `--password-file`";
                return Err(Failure::Later { why: why.to_owned(), at_least: LOGIN_EVERY });
            }
        };
        match self.ask(&connection, authorization).await? {
            Answer::Granted(granted) => Ok(granted.with(beside)),
            Answer::Refused { status, sentence, retry_after } => Err(refused(status, sentence, retry_after)),
        }
    }

    /// Starts staggered connection attempts to the addresses (Happy Eyeballs, RFC 8305), and returns the
    /// first connection that succeeds.
    async fn connect(&self, remotes: &[SocketAddr]) -> Result<Connection, Failure> {
        let (mut attempts, mut next) = (FuturesUnordered::new(), remotes.iter());
        let mut failure = None;
        loop {
            let begun = next.next().map(|remote| attempts.push(self.shake_hands(*remote))).is_some();
            tokio::select! {
                result = attempts.next(), if !attempts.is_empty() => match result {
                    Some(Ok(connection)) => return Ok(connection),
                    // An error from a server that responded is more informative than a timeout, so do not
                    // overwrite it.
                    Some(Err(why)) if !matches!(failure, Some(Failure::Final(_) | Failure::Busy)) => {
                        failure = Some(why);
                    }
                    Some(Err(_)) | None => {}
                },
                () = sleep(NEXT_ADDRESS), if begun => {}
                else => {}
            }
            if attempts.is_empty() && next.len() == 0 {
                return Err(failure
                    .unwrap_or_else(|| Failure::later("no IP address is known for the gateway".to_owned())));
            }
        }
    }

    async fn shake_hands(&self, remote: SocketAddr) -> Result<Connection, Failure> {
        let quic = config::quic(self.tls.clone(), self.rtt);
        let connecting = self
            .endpoint
            .connect_with(quic, remote, &self.config.gateway.host)
            .map_err(|e| Failure::later(e.to_string()))?;
        timeout(HANDSHAKE_MAX, connecting)
            .await
            .map_err(|_| Failure::later(format!("no response from {remote}")))?
            .map_err(handshake_failed)
    }

    async fn ask_by_token(
        &self,
        connection: &Connection,
        seed: &mut KeptSeed,
    ) -> Result<Option<Begun>, Failure> {
        let mut exporter = [0; 32];
        connection
            .export_keying_material(&mut exporter, EXPORTER_LABEL, b"")
            .map_err(|_| Failure::later("cannot export TLS keying material".to_owned()))?;
        // After a rejection, retry if another app that shares this login has logged in again and stored a new
        // seed.
        for _ in 0..SEEDS_TRIED {
            let Some(token) = seed.token(&exporter) else { break };
            match self.ask(connection, Some(format!("Tidegate-Token {token}"))).await? {
                Answer::Granted(begun) => return Ok(Some(Begun { by_token: true, ..begun })),
                Answer::Refused { status: 401, .. } => seed.forget(),
                Answer::Refused { status, sentence, retry_after } => {
                    return Err(refused(status, sentence, retry_after));
                }
            }
        }
        Ok(None)
    }

    async fn ask(&self, connection: &Connection, authorization: Option<String>) -> Result<Answer, Failure> {
        let mut request = Vec::new();
        self.fields(authorization).write(&mut request);
        let (mut send, receive) = connection.open_bi().await.map_err(H3Error::from)?;
        send.write_all(&request).await.map_err(H3Error::from)?;
        let mut frames = FrameReader::new(receive);
        let fields = loop {
            match frames.next().await? {
                Some(Frame::Headers(section)) => {
                    let fields = Fields::read(&section)?;
                    // Skip 1xx interim responses.
                    if !fields.get(":status").is_some_and(|status| status.starts_with('1')) {
                        break fields;
                    }
                }
                _ => {
                    return Err(Failure::later(
                        "the gateway sent no response to the tunnel request".to_owned(),
                    ));
                }
            }
        };
        let number = |name: &str| fields.get(name).and_then(|text| text.parse::<u64>().ok());
        let status = number(":status").and_then(|status| u16::try_from(status).ok()).unwrap_or(0);
        if !(200..300).contains(&status) {
            let retry_after = Duration::from_secs(number("retry-after").unwrap_or(0).min(3600));
            return Ok(Answer::Refused { status, sentence: read_sentence(&mut frames).await, retry_after });
        }
        let listed =
            |name: &str| fields.get(name).unwrap_or_default().split(',').map(str::trim).take(LISTED_MAX);
        Ok(Answer::Granted(Begun {
            link: PacketLink::new(connection.clone(), send.id()),
            frames,
            dpd: number("tidegate-dpd").map_or(DPD_DEFAULT, |s| Duration::from_secs(s.clamp(1, 3600))),
            by_token: false,
            dns: listed("tidegate-dns").filter_map(|text| text.parse().ok()).collect(),
            search: listed("tidegate-search").filter(|name| is_domain(name)).map(str::to_owned).collect(),
            send,
        }))
    }

    fn fields(&self, authorization: Option<String>) -> Fields {
        let config = &self.config;
        let url = config.gateway.to_string();
        let kind = match config.kind {
            TunnelKind::App => "app",
            TunnelKind::Full => "full",
        };
        let mut fields = Fields::default();
        for (name, value) in [
            (":method", Some("CONNECT")),
            (":protocol", Some("connect-ip")),
            (":scheme", Some("https")),
            (":authority", url.strip_prefix("https://")),
            (":path", Some("/.well-known/masque/ip/*/*/")),
            ("capsule-protocol", Some("?1")),
            ("authorization", authorization.as_deref()),
            ("tidegate-app", config.app.as_deref()),
            ("tidegate-federation", config.federation.as_deref()),
            ("tidegate-device", config.device.as_deref()),
            ("tidegate-tunnel", Some(kind)),
            ("tidegate-dns", config.dns.then_some("?1")),
        ] {
            if let Some(value) = value {
                fields.set(name, value);
            }
        }
        fields
    }
}

/// Returns true if `name` is safe to write into the resolver's configuration as a domain.
fn is_domain(name: &str) -> bool {
    let is_fine = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    (1..=253).contains(&name.len()) && name.chars().all(is_fine) && !name.starts_with('-')
}

enum Answer {
    Granted(Begun),
    Refused { status: u16, sentence: String, retry_after: Duration },
}

/// A granted request, which becomes a [`Granted`] once the connection's control streams are attached.
struct Begun {
    link: PacketLink,
    frames: FrameReader,
    dpd: Duration,
    by_token: bool,
    dns: Vec<IpAddr>,
    search: Vec<String>,
    send: SendStream,
}

impl Begun {
    fn with(self, beside: Beside) -> Granted {
        let Begun { link, frames, dpd, by_token, dns, search, send } = self;
        let capsules = CapsuleStream::new(frames);
        Granted { link, capsules, dpd, by_token, dns, search, _held: (send, beside) }
    }
}

async fn open_beside(
    connection: &Connection,
) -> Result<(Beside, watch::Receiver<Option<streams::PeerSettings>>), H3Error> {
    let control = streams::open_control(connection).await?;
    let (sender, settings) = watch::channel(None);
    let mut reader = JoinSet::new();
    let connection = connection.clone();
    reader.spawn(async move {
        if let H3Error::Ended { code, why } = streams::read_beside(&connection, &sender).await {
            connection.close(code.into(), why.as_bytes());
        }
    });
    Ok((Beside { _control: control, _reader: reader }, settings))
}

async fn read_sentence(frames: &mut FrameReader) -> String {
    let mut text = Vec::new();
    while text.len() < SENTENCE_BYTES_MAX
        && let Ok(Some(Frame::Data(part))) = frames.next().await
    {
        text.extend_from_slice(&part);
    }
    text.truncate(SENTENCE_BYTES_MAX);
    // Remove control characters, because the text is printed to a terminal.
    let text = String::from_utf8_lossy(&text).replace(char::is_control, " ");
    text.trim().to_owned()
}

fn refused(status: u16, sentence: String, retry_after: Duration) -> Failure {
    match status {
        401 => Failure::Final(Denied::Credentials),
        403 => Failure::Final(Denied::NotAllowed(sentence)),
        409 | 429 | 500..=599 if status != 501 => Failure::Later {
            why: format!("the gateway refused the tunnel: {sentence} (HTTP {status})"),
            at_least: retry_after,
        },
        _ => {
            Failure::Final(Denied::NoGateway(format!("the server responded with HTTP {status}: {sentence}")))
        }
    }
}

fn handshake_failed(e: ConnectionError) -> Failure {
    /// QUIC error codes for TLS alerts (RFC 9001 section 4.8).
    const TLS: std::ops::Range<u64> = 0x100..0x200;
    match &e {
        ConnectionError::TransportError(error) if TLS.contains(&u64::from(error.code)) => {
            Failure::Final(Denied::Tls(error.reason.clone()))
        }
        ConnectionError::ConnectionClosed(close) if TLS.contains(&u64::from(close.error_code)) => {
            Failure::Final(Denied::Tls(close.to_string()))
        }
        ConnectionError::ConnectionClosed(close)
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            Failure::Busy
        }
        _ => Failure::later(e.to_string()),
    }
}

impl From<H3Error> for Failure {
    fn from(e: H3Error) -> Failure {
        match e {
            H3Error::Ended { code, why } if code != Code::None => Failure::Final(Denied::NoGateway(why)),
            e => Failure::later(e.to_string()),
        }
    }
}
