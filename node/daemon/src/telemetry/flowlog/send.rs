//! Sends messages to one syslog server over UDP (RFC 5426), or over TCP or TLS with octet counting (RFC 6587
//! section 3.4.1, RFC 5425).
//!
//! The sender takes records from the backlog only as fast as the server accepts them, so a server never blocks the
//! daemon.

use super::backlog::RecordContent;
use super::connection::SyslogConnection;
use super::feed::Feed;
use super::record::RecordBuilder;
use super::syslog::SyslogEncoder;
use futures::FutureExt;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_config::{SyslogConfig, SyslogTls, SyslogTransport};
use tidegate_util::lock;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// Maximum number of messages that await their acknowledgement by one server (about 1 MB).
const UNACKED_MESSAGES_MAX: usize = 1_536;
/// Timeout for connecting and for writing one message.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which to check whether the server has acknowledged the sent messages.
const SERVER_ACK_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same interval while [`UNACKED_MESSAGES_MAX`] is reached, and further messages must wait.
const FULL_WINDOW_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Interval at which a TCP sender without messages checks that it can reach its server.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time without an error after which a UDP server counts as reachable again. Hosts limit the rate of ICMP errors.
const UDP_ERROR_WAIT: Duration = Duration::from_secs(5);
/// Initial and maximum backoff between connection attempts.
const RECONNECT_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// Record counters for one destination.
#[derive(Debug, Default)]
pub(super) struct LogCounters {
    sent_records: AtomicU64,
    failed_records: AtomicU64,
    /// The reason why the server is currently unreachable.
    pub(super) error: Mutex<Option<String>>,
}

/// The messages for one syslog server.
pub(super) struct SyslogMessages {
    pub(super) feed: Feed,
    pub(super) builder: Arc<RecordBuilder>,
    pub(super) encoder: SyslogEncoder,
}

impl SyslogMessages {
    /// Waits for the next message. Cancelling the wait loses nothing.
    async fn next(&self) -> String {
        loop {
            let (record, left_out) = self.feed.next().await;
            let Some(record) = record else { return self.encoder.encode_dropped_record_count(left_out) };
            match &record.content {
                RecordContent::Tunnel(tunnel) => {
                    let time = self.feed.backlog.clock.to_system_time(record.queued_at);
                    return self.encoder.encode_tunnel(tunnel, time, left_out);
                }
                RecordContent::Event(event) => {
                    if let Some((kind, flow)) = self.builder.build(event, record.names.load_full()) {
                        return self.encoder.encode_flow(kind, &flow, left_out);
                    }
                }
            }
        }
    }
}

/// Spawns the task that sends `messages` to a syslog server.
pub(super) fn spawn_syslog_sender(
    config: &SyslogConfig,
    messages: SyslogMessages,
    counters: Arc<LogCounters>,
    tasks: &mut JoinSet<()>,
) {
    tasks.spawn(match &config.transport {
        SyslogTransport::Udp => run_udp_sender(config.server, messages, counters).boxed(),
        SyslogTransport::Tcp => run_tcp_sender(config.server, None, messages, counters).boxed(),
        SyslogTransport::Tls(tls) => {
            run_tcp_sender(config.server, Some(tls.clone()), messages, counters).boxed()
        }
    });
}

async fn run_udp_sender(server: SocketAddr, messages: SyslogMessages, counters: Arc<LogCounters>) {
    let mut sender = UdpSender::new(server);
    // The time of the first datagram after the last error.
    let mut unrefused_since: Option<Instant> = None;
    loop {
        let mut was_sent: bool = true;
        if let Ok(message) = tokio::time::timeout(SERVER_ACK_POLL_INTERVAL, messages.next()).await {
            was_sent = sender.send(message.as_bytes()).await;
            counters.count_send_result(was_sent, 1);
            unrefused_since.get_or_insert_with(Instant::now);
        }
        if sender.take_send_failure() || !was_sent {
            unrefused_since = None;
            *lock(&counters.error) = Some("its host refuses the records, or there is no route".to_owned());
        } else if unrefused_since.is_some_and(|since| since.elapsed() >= UDP_ERROR_WAIT) {
            *lock(&counters.error) = None;
        }
    }
}

/// A UDP sender for one server. The socket is opened on demand.
pub(super) struct UdpSender {
    server_address: SocketAddr,
    socket: Option<UdpSocket>,
    has_send_failed: bool,
}

impl UdpSender {
    pub(super) fn new(server_address: SocketAddr) -> UdpSender {
        UdpSender { server_address, socket: None, has_send_failed: false }
    }

    /// Sends a datagram. Returns true if the kernel accepted it.
    pub(super) async fn send(&mut self, message: &[u8]) -> bool {
        if self.socket.is_none() {
            self.socket = connect_udp(self.server_address).await.ok();
        }
        let Some(socket) = &self.socket else { return false };
        // The error for a refused datagram is reported by a later send, so retry that send once.
        if socket.send(message).await.is_err() {
            self.has_send_failed = true;
            if socket.send(message).await.is_err() {
                self.socket = None;
            }
        }
        self.socket.is_some()
    }

    /// Returns true if a send has failed since the last call, or the socket has a pending error. The usual
    /// cause is an ICMP port unreachable from the server's host.
    pub(super) fn take_send_failure(&mut self) -> bool {
        let has_pending_error = |socket: &UdpSocket| socket.take_error().is_ok_and(|error| error.is_some());
        std::mem::take(&mut self.has_send_failed) | self.socket.as_ref().is_some_and(has_pending_error)
    }
}

async fn connect_udp(server: SocketAddr) -> io::Result<UdpSocket> {
    let bind_address: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(bind_address).await?;
    socket.connect(server).await?;
    Ok(socket)
}

async fn run_tcp_sender(
    server: SocketAddr,
    tls: Option<SyslogTls>,
    messages: SyslogMessages,
    counters: Arc<LogCounters>,
) {
    let mut sender = SyslogTcpSender {
        server,
        tls,
        connection: None,
        counters: counters.clone(),
        unacked_messages_with_end_offsets: VecDeque::new(),
        first_unwritten_message_index: 0,
    };
    loop {
        let is_idle: bool = sender.unacked_messages_with_end_offsets.is_empty();
        let check_interval: Duration = if is_idle { IDLE_CHECK_INTERVAL } else { SERVER_ACK_POLL_INTERVAL };
        let next = tokio::time::timeout(check_interval, messages.next()).await.ok();
        if is_idle
            && next.is_none()
            && sender.connection.as_mut().is_none_or(|it| it.check_not_closed_by_server().is_err())
        {
            sender.connection = sender.connect().await.ok();
        }
        let has_new_message: bool = next.is_some();
        if let Some(message) = next {
            sender.unacked_messages_with_end_offsets.push_back((0, format!("{} {message}", message.len())));
        }
        sender.write_pending().await;
        if has_new_message {
            counters.count_send_result(true, 1);
        }
        while sender.unacked_messages_with_end_offsets.len() >= UNACKED_MESSAGES_MAX {
            tokio::time::sleep(FULL_WINDOW_POLL_INTERVAL).await;
            sender.write_pending().await;
        }
    }
}

/// A TCP or TLS sender that keeps each message until the server's host has acknowledged it. If the connection
/// breaks, unacknowledged messages are resent in full on the next one, so the server may see duplicates.
struct SyslogTcpSender {
    server: SocketAddr,
    tls: Option<SyslogTls>,
    connection: Option<SyslogConnection>,
    counters: Arc<LogCounters>,
    /// Unacknowledged messages. Once a message is written, its entry has the stream offset of its end.
    unacked_messages_with_end_offsets: VecDeque<(u64, String)>,
    /// Index of the first message that has not been written to the current connection.
    first_unwritten_message_index: usize,
}

impl SyslogTcpSender {
    /// Writes the pending messages. After a reconnect, writes all unacknowledged messages again.
    async fn write_pending(&mut self) {
        self.discard_acknowledged();
        while !self.unacked_messages_with_end_offsets.is_empty() {
            self.connection.take_if(|connection| connection.check_not_closed_by_server().is_err());
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => {
                    self.first_unwritten_message_index = 0;
                    self.connect_with_backoff().await
                }
            };
            if let Some((end, frame)) =
                self.unacked_messages_with_end_offsets.get_mut(self.first_unwritten_message_index)
            {
                match with_io_timeout(connection.write_returning_end_offset(frame.as_bytes())).await {
                    Ok(end_offset) => *end = end_offset,
                    Err(error) => {
                        tracing::warn!(
                            server = %self.server,
                            %error,
                            "lost the connection to the syslog server"
                        );
                        continue;
                    }
                }
                self.first_unwritten_message_index += 1;
            }
            self.connection = Some(connection);
            if self.first_unwritten_message_index == self.unacked_messages_with_end_offsets.len() {
                return;
            }
        }
    }

    fn discard_acknowledged(&mut self) {
        let acknowledged = self.connection.as_ref().map_or(0, SyslogConnection::acknowledged_offset);
        while self.first_unwritten_message_index > 0
            && self.unacked_messages_with_end_offsets.front().is_some_and(|(end, _)| *end <= acknowledged)
        {
            self.unacked_messages_with_end_offsets.pop_front();
            self.first_unwritten_message_index -= 1;
        }
    }

    /// Makes one attempt to connect, and records the result for `status`.
    async fn connect(&self) -> io::Result<SyslogConnection> {
        let result = with_io_timeout(SyslogConnection::open(self.server, self.tls.as_ref())).await;
        *lock(&self.counters.error) = result.as_ref().err().map(ToString::to_string);
        result
    }

    /// Retries with exponential backoff until a connection is established. Logs a warning whenever the kind
    /// of error changes.
    async fn connect_with_backoff(&self) -> SyslogConnection {
        let (server, (mut backoff, max_backoff), mut logged_error_kind) =
            (self.server, RECONNECT_BACKOFF_RANGE, None);
        loop {
            match self.connect().await {
                Ok(connection) => {
                    tracing::info!(%server, "connected to the syslog server");
                    return connection;
                }
                Err(error) if logged_error_kind.replace(error.kind()) != Some(error.kind()) => {
                    tracing::warn!(%server, %error, "cannot reach the syslog server; trying again");
                }
                Err(error) => tracing::debug!(%server, %error, "the syslog server is still unreachable"),
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(max_backoff);
        }
    }
}

async fn with_io_timeout<T>(operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(IO_TIMEOUT, operation).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

impl LogCounters {
    pub(super) fn count_send_result(&self, was_sent: bool, records: u64) {
        let count = if was_sent { &self.sent_records } else { &self.failed_records };
        count.fetch_add(records, Ordering::Relaxed);
    }

    pub(super) fn stats(&self, target: &str, dropped_records: u64) -> LogStats {
        let [sent_records, failed_records] =
            [&self.sent_records, &self.failed_records].map(|count| count.load(Ordering::Relaxed));
        LogStats { target: target.to_owned(), sent_records, dropped_records, failed_records }
    }
}

/// Counters of one log destination since startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LogStats {
    /// `stderr`, or the transport (or `ipfix`) and the server's address, such as `udp:192.0.2.1:514`.
    pub(crate) target: String,
    /// Records sent. For TCP and TLS, this counts records written to the connection, whether or not they were
    /// acknowledged.
    pub(crate) sent_records: u64,
    /// Records dropped because of a rate limit or a full queue.
    pub(crate) dropped_records: u64,
    /// Records that could not be sent.
    pub(crate) failed_records: u64,
}
