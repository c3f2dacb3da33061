//! A single connection attempt: QUIC handshake, authentication and the CONNECT-IP request.

use super::config::{self, ClientConfig, Credentials};
use super::seeds::ReconnectSeedStore;
use super::{ConnectAttemptError, FatalError};
use crate::gatekeeper::TunnelKind;
use crate::h3::capsules::CapsuleStream;
use crate::h3::fields::HeaderFields;
use crate::h3::frames::{FrameReader, Http3Frame};
use crate::h3::{H3Error, H3ErrorCode, streams};
use crate::packets::DatagramChannel;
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
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of bytes read from the body of an error response.
const MAX_ERROR_BODY_BYTES: usize = 500;
/// Delay before the gateway's next address is tried in parallel with the previous one.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of reconnect seeds tried on one connection. The gateway allows three concurrent requests
/// per connection, and one is left for the credentials.
const MAX_RECONNECT_SEED_ATTEMPTS: usize = 2;
/// Minimum interval at which an app without credentials checks whether another app of its federation has
/// stored a shared login.
const SHARED_LOGIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of DNS servers, and of search domains, accepted from a gateway.
const MAX_DNS_SERVERS_OR_DOMAINS: usize = 16;
/// Dead peer detection timeout if the gateway specifies none. This is the default in row B5 of
/// session-behaviour.md.
const DEFAULT_DPD_TIMEOUT: Duration = Duration::from_secs(60);

/// A tunnel that the gateway has granted. Its addresses arrive later, in capsules.
pub(super) struct GrantedTunnel {
    pub(super) channel: DatagramChannel,
    pub(super) capsule_stream: CapsuleStream,
    pub(super) dpd_timeout: Duration,
    pub(super) used_reconnect_token: bool,
    pub(super) dns_servers: Vec<IpAddr>,
    pub(super) search_domains: Vec<String>,
    /// Dropping these streams closes the tunnel.
    pub(super) _keep_open_streams: (SendStream, ControlStreams),
}

/// The HTTP/3 streams other than requests: the client's control stream, which must stay open, and the task
/// that reads the gateway's streams.
pub(super) struct ControlStreams {
    _control: SendStream,
    _uni_stream_reader: JoinSet<()>,
}

/// State shared by all connection attempts.
pub(super) struct TunnelConnector {
    pub(super) endpoint: Endpoint,
    pub(super) quic_tls_config: Arc<QuicClientConfig>,
    pub(super) config: ClientConfig,
    /// Whether the gateway has advertised tunnel support on an earlier connection.
    pub(super) gateway_advertised_tunnel_support: bool,
    pub(super) last_rtt: Option<Duration>,
}

impl TunnelConnector {
    /// Connects and requests a tunnel. Authenticates with a reconnect token if there is a seed, and falls
    /// back to the credentials.
    pub(super) async fn open_tunnel(
        &mut self,
        remotes: &[SocketAddr],
        seed_store: &mut ReconnectSeedStore,
    ) -> Result<GrantedTunnel, ConnectAttemptError> {
        let connection = self.connect_happy_eyeballs(remotes).await?;
        let (control_streams, mut settings) = open_control_streams(&connection).await?;
        if !self.gateway_advertised_tunnel_support {
            // Wait for the server's SETTINGS (RFC 9220 section 3). Later connections skip this to save a
            // round trip.
            let Ok(peer) = settings.wait_for(Option::is_some).await.map(|peer| *peer) else {
                return Err(ConnectAttemptError::retryable(
                    "the connection was lost during setup".to_owned(),
                ));
            };
            if !peer.is_some_and(|peer| peer.supports_tunnels) {
                return Err(ConnectAttemptError::Fatal(FatalError::NotAGateway(
                    "the server does not support CONNECT-IP tunnels".to_owned(),
                )));
            }
            self.gateway_advertised_tunnel_support = true;
        }
        if let Some(granted) = self.request_with_token(&connection, seed_store).await? {
            return Ok(granted.into_tunnel(control_streams));
        }
        let authorization = match &self.config.credentials {
            Credentials::Password { user, password } => {
                Some(format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes())))
            }
            Credentials::Certificate { .. } => None,
            Credentials::SavedLogin { .. } => {
                return Err(ConnectAttemptError::Fatal(FatalError::SavedLoginEnded));
            }
            Credentials::SharedLogin => {
                let reason = "there is no valid saved login, and this tunnel has no password. Restart the \
                    tunnel with `--password-file`";
                return Err(ConnectAttemptError::Retryable {
                    reason: reason.to_owned(),
                    min_delay: SHARED_LOGIN_POLL_INTERVAL,
                });
            }
        };
        match self.send_request(&connection, authorization).await? {
            TunnelResponse::Granted(granted) => Ok(granted.into_tunnel(control_streams)),
            TunnelResponse::Refused { status, message, retry_after } => {
                Err(error_from_status(status, message, retry_after))
            }
        }
    }

    /// Starts staggered connection attempts to the addresses (Happy Eyeballs, RFC 8305), and returns the
    /// first connection that succeeds.
    async fn connect_happy_eyeballs(
        &self,
        remotes: &[SocketAddr],
    ) -> Result<Connection, ConnectAttemptError> {
        let (mut attempts, mut remaining) = (FuturesUnordered::new(), remotes.iter());
        let mut failure = None;
        loop {
            let has_started = remaining.next().map(|remote| attempts.push(self.handshake(*remote))).is_some();
            tokio::select! {
                result = attempts.next(), if !attempts.is_empty() => match result {
                    Some(Ok(connection)) => return Ok(connection),
                    // An error from a server that responded is more informative than a timeout, so do not
                    // overwrite it.
                    Some(Err(error)) if !matches!(failure, Some(ConnectAttemptError::Fatal(_) | ConnectAttemptError::Busy)) => {
                        failure = Some(error);
                    }
                    Some(Err(_)) | None => {}
                },
                () = sleep(CONNECTION_ATTEMPT_DELAY), if has_started => {}
                else => {}
            }
            if attempts.is_empty() && remaining.len() == 0 {
                return Err(failure.unwrap_or_else(|| {
                    ConnectAttemptError::retryable("no IP address is known for the gateway".to_owned())
                }));
            }
        }
    }

    async fn handshake(&self, remote: SocketAddr) -> Result<Connection, ConnectAttemptError> {
        let quic = config::build_quic_config(self.quic_tls_config.clone(), self.last_rtt);
        let connecting = self
            .endpoint
            .connect_with(quic, remote, &self.config.gateway.host)
            .map_err(|e| ConnectAttemptError::retryable(e.to_string()))?;
        timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| ConnectAttemptError::retryable(format!("no response from {remote}")))?
            .map_err(classify_handshake_error)
    }

    async fn request_with_token(
        &self,
        connection: &Connection,
        seed_store: &mut ReconnectSeedStore,
    ) -> Result<Option<GrantedRequest>, ConnectAttemptError> {
        let mut exporter = [0; 32];
        connection
            .export_keying_material(&mut exporter, EXPORTER_LABEL, b"")
            .map_err(|_| ConnectAttemptError::retryable("cannot export TLS keying material".to_owned()))?;
        // After a rejection, retry if another app that shares this login has logged in again and stored a new
        // seed.
        for _ in 0..MAX_RECONNECT_SEED_ATTEMPTS {
            let Some(token) = seed_store.next_reconnect_token(&exporter) else { break };
            match self.send_request(connection, Some(format!("Tidegate-Token {token}"))).await? {
                TunnelResponse::Granted(granted) => {
                    return Ok(Some(GrantedRequest { used_reconnect_token: true, ..granted }));
                }
                TunnelResponse::Refused { status: 401, .. } => seed_store.discard_rejected_reconnect_seed(),
                TunnelResponse::Refused { status, message, retry_after } => {
                    return Err(error_from_status(status, message, retry_after));
                }
            }
        }
        Ok(None)
    }

    async fn send_request(
        &self,
        connection: &Connection,
        authorization: Option<String>,
    ) -> Result<TunnelResponse, ConnectAttemptError> {
        let mut request = Vec::new();
        self.request_headers(authorization).encode(&mut request);
        let (mut send_stream, recv_stream) = connection.open_bi().await.map_err(H3Error::from)?;
        send_stream.write_all(&request).await.map_err(H3Error::from)?;
        let mut frame_reader = FrameReader::new(recv_stream);
        let fields = loop {
            match frame_reader.next().await? {
                Some(Http3Frame::Headers(section)) => {
                    let fields = HeaderFields::decode(&section)?;
                    // Skip 1xx interim responses.
                    if !fields.get(":status").is_some_and(|status| status.starts_with('1')) {
                        break fields;
                    }
                }
                _ => {
                    return Err(ConnectAttemptError::retryable(
                        "the gateway sent no response to the tunnel request".to_owned(),
                    ));
                }
            }
        };
        let header_number = |name: &str| fields.get(name).and_then(|text| text.parse::<u64>().ok());
        let status = header_number(":status").and_then(|status| u16::try_from(status).ok()).unwrap_or(0);
        if !(200..300).contains(&status) {
            let retry_after = Duration::from_secs(header_number("retry-after").unwrap_or(0).min(3600));
            return Ok(TunnelResponse::Refused {
                status,
                message: read_error_body(&mut frame_reader).await,
                retry_after,
            });
        }
        let header_list = |name: &str| {
            fields.get(name).unwrap_or_default().split(',').map(str::trim).take(MAX_DNS_SERVERS_OR_DOMAINS)
        };
        Ok(TunnelResponse::Granted(GrantedRequest {
            datagram_channel: DatagramChannel::new(connection.clone(), send_stream.id()),
            frame_reader,
            dpd_timeout: header_number("tidegate-dpd")
                .map_or(DEFAULT_DPD_TIMEOUT, |s| Duration::from_secs(s.clamp(1, 3600))),
            used_reconnect_token: false,
            dns_servers: header_list("tidegate-dns").filter_map(|text| text.parse().ok()).collect(),
            search_domains: header_list("tidegate-search")
                .filter(|name| is_domain_safe_for_resolver(name))
                .map(str::to_owned)
                .collect(),
            send_stream,
        }))
    }

    fn request_headers(&self, authorization: Option<String>) -> HeaderFields {
        let config = &self.config;
        let url = config.gateway.to_string();
        let kind = match config.kind {
            TunnelKind::App => "app",
            TunnelKind::Full => "full",
        };
        let mut fields = HeaderFields::default();
        for (name, value) in [
            (":method", Some("CONNECT")),
            (":protocol", Some("connect-ip")),
            (":scheme", Some("https")),
            (":authority", url.strip_prefix("https://")),
            (":path", Some("/.well-known/masque/ip/*/*/")),
            ("capsule-protocol", Some("?1")),
            ("authorization", authorization.as_deref()),
            ("tidegate-app", config.app_name.as_deref()),
            ("tidegate-federation", config.federation_name.as_deref()),
            ("tidegate-device", config.device_name.as_deref()),
            ("tidegate-tunnel", Some(kind)),
            ("tidegate-dns", config.wants_dns.then_some("?1")),
        ] {
            if let Some(value) = value {
                fields.set(name, value);
            }
        }
        fields
    }
}

/// Returns true if `name` is safe to write into the resolver's configuration as a domain.
fn is_domain_safe_for_resolver(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    (1..=253).contains(&name.len()) && name.chars().all(is_allowed) && !name.starts_with('-')
}

enum TunnelResponse {
    Granted(GrantedRequest),
    Refused { status: u16, message: String, retry_after: Duration },
}

/// A granted request, which becomes a [`GrantedTunnel`] once the connection's control streams are attached.
struct GrantedRequest {
    datagram_channel: DatagramChannel,
    frame_reader: FrameReader,
    dpd_timeout: Duration,
    used_reconnect_token: bool,
    dns_servers: Vec<IpAddr>,
    search_domains: Vec<String>,
    send_stream: SendStream,
}

impl GrantedRequest {
    fn into_tunnel(self, control_streams: ControlStreams) -> GrantedTunnel {
        let GrantedRequest {
            datagram_channel,
            frame_reader,
            dpd_timeout,
            used_reconnect_token,
            dns_servers,
            search_domains,
            send_stream,
        } = self;
        let capsule_stream = CapsuleStream::new(frame_reader);
        GrantedTunnel {
            channel: datagram_channel,
            capsule_stream,
            dpd_timeout,
            used_reconnect_token,
            dns_servers,
            search_domains,
            _keep_open_streams: (send_stream, control_streams),
        }
    }
}

async fn open_control_streams(
    connection: &Connection,
) -> Result<(ControlStreams, watch::Receiver<Option<streams::PeerSettings>>), H3Error> {
    let control = streams::open_control_stream(connection).await?;
    let (sender, settings) = watch::channel(None);
    let mut reader = JoinSet::new();
    let connection = connection.clone();
    reader.spawn(async move {
        if let H3Error::LocalClose { code, reason } = streams::read_uni_streams(&connection, &sender).await {
            connection.close(code.into(), reason.as_bytes());
        }
    });
    Ok((ControlStreams { _control: control, _uni_stream_reader: reader }, settings))
}

async fn read_error_body(frames: &mut FrameReader) -> String {
    let mut text = Vec::new();
    while text.len() < MAX_ERROR_BODY_BYTES
        && let Ok(Some(Http3Frame::Data(part))) = frames.next().await
    {
        text.extend_from_slice(&part);
    }
    text.truncate(MAX_ERROR_BODY_BYTES);
    // Remove control characters, because the text is printed to a terminal.
    let text = String::from_utf8_lossy(&text).replace(char::is_control, " ");
    text.trim().to_owned()
}

fn error_from_status(status: u16, message: String, retry_after: Duration) -> ConnectAttemptError {
    match status {
        401 => ConnectAttemptError::Fatal(FatalError::CredentialsRejected),
        403 => ConnectAttemptError::Fatal(FatalError::Forbidden(message)),
        409 | 429 | 500..=599 if status != 501 => ConnectAttemptError::Retryable {
            reason: format!("the gateway refused the tunnel: {message} (HTTP {status})"),
            min_delay: retry_after,
        },
        _ => ConnectAttemptError::Fatal(FatalError::NotAGateway(format!(
            "the server responded with HTTP {status}: {message}"
        ))),
    }
}

fn classify_handshake_error(e: ConnectionError) -> ConnectAttemptError {
    /// QUIC error codes for TLS alerts (RFC 9001 section 4.8).
    const TLS_ALERT_CODES: std::ops::Range<u64> = 0x100..0x200;
    match &e {
        ConnectionError::TransportError(error) if TLS_ALERT_CODES.contains(&u64::from(error.code)) => {
            ConnectAttemptError::Fatal(FatalError::Tls(error.reason.clone()))
        }
        ConnectionError::ConnectionClosed(close)
            if TLS_ALERT_CODES.contains(&u64::from(close.error_code)) =>
        {
            ConnectAttemptError::Fatal(FatalError::Tls(close.to_string()))
        }
        ConnectionError::ConnectionClosed(close)
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            ConnectAttemptError::Busy
        }
        _ => ConnectAttemptError::retryable(e.to_string()),
    }
}

impl From<H3Error> for ConnectAttemptError {
    fn from(e: H3Error) -> ConnectAttemptError {
        match e {
            H3Error::LocalClose { code, reason } if code != H3ErrorCode::NoError => {
                ConnectAttemptError::Fatal(FatalError::NotAGateway(reason))
            }
            e => ConnectAttemptError::retryable(e.to_string()),
        }
    }
}
