//! Sends messages to one syslog server over UDP (RFC 5426), or over TCP or TLS with octet counting (RFC 6587
//! section 3.4.1, RFC 5425).
//!
//! Messages wait in a bounded queue. If a slow or unreachable server lets the queue fill, records are dropped
//! and counted, so a server never blocks the daemon.

use super::connection::SyslogConnection;
use super::rate_limit::{RateLimiter, RecordPriority};
use super::syslog::{RecordKind, SyslogEncoder};
use super::tunnel::TunnelRecord;
use futures::FutureExt;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_api::FlowRecord;
use tidegate_config::{SyslogConfig, SyslogTls, SyslogTransport};
use tidegate_health::condition::Condition;
use tidegate_util::lock;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Queue capacity per server in messages (about 1 MB).
const QUEUE_CAPACITY: usize = 1_536;
/// Timeout for connecting and for writing one message.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which to check whether the server has acknowledged the sent messages.
const SERVER_ACK_POLL_INTERVAL: Duration = Duration::from_millis(500);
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
    dropped_records: AtomicU64,
    failed_records: AtomicU64,
    /// The reason why the server is currently unreachable.
    error: Mutex<Option<String>>,
}

/// The queue, rate limit and counters for one syslog server.
pub(super) struct SyslogTarget {
    name: String,
    encoder: SyslogEncoder,
    limiter: RateLimiter,
    message_queue: mpsc::Sender<String>,
    counters: Arc<LogCounters>,
}

impl SyslogTarget {
    /// Spawns the sender task.
    pub(super) fn start(
        config: &SyslogConfig,
        encoder: SyslogEncoder,
        tasks: &mut JoinSet<()>,
    ) -> SyslogTarget {
        let (message_queue, messages) = mpsc::channel(QUEUE_CAPACITY);
        let counters = Arc::new(LogCounters::default());
        let server = config.server;
        match &config.transport {
            SyslogTransport::Udp => tasks.spawn(run_udp_sender(server, messages, counters.clone()).boxed()),
            SyslogTransport::Tcp => {
                tasks.spawn(run_tcp_sender(server, None, messages, counters.clone()).boxed())
            }
            SyslogTransport::Tls(tls) => {
                tasks.spawn(run_tcp_sender(server, Some(tls.clone()), messages, counters.clone()).boxed())
            }
        };
        let name = format!("{}:{server}", config.transport.name());
        SyslogTarget { name, encoder, limiter: RateLimiter::new(config.rate_per_s), message_queue, counters }
    }

    pub(super) fn stats(&self) -> LogStats {
        self.counters.stats(&self.name)
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        lock(&self.counters.error)
            .clone()
            .map(|error| Condition::SyslogUnreachable { server: self.name.clone(), error })
    }

    /// Counts records that were dropped before they reached the queue.
    pub(super) fn count_dropped(&self, count: u64) {
        self.limiter.add_to_suppressed_count(count);
        self.counters.count_dropped(count);
    }

    /// Applies the limits of the queue and the rate to one record. Returns the number dropped since the last admitted record, or
    /// `None` if this one must be dropped too.
    pub(super) fn try_admit_taking_suppressed_count(
        &self,
        priority: RecordPriority,
        now: Instant,
    ) -> Option<u64> {
        if !priority.fits_queue(self.message_queue.capacity(), QUEUE_CAPACITY) {
            self.count_dropped(1);
            return None;
        }
        let admitted = self.limiter.try_admit_taking_suppressed_count(priority, now);
        if admitted.is_none() {
            self.counters.count_dropped(1);
        }
        admitted
    }

    /// Queues an admitted record.
    pub(super) fn send(&self, kind: RecordKind, record: &FlowRecord, dropped: u64) {
        self.enqueue(self.encoder.encode_flow(kind, record, dropped), dropped);
    }

    /// Queues an admitted tunnel record.
    pub(super) fn send_tunnel_record(&self, record: &TunnelRecord, dropped: u64) {
        self.enqueue(self.encoder.encode_tunnel(record, dropped), dropped);
    }

    fn enqueue(&self, message: String, dropped: u64) {
        if self.message_queue.try_send(message).is_err() {
            // Restore the drop count that this message carried, and count the message itself as dropped.
            self.limiter.add_to_suppressed_count(dropped);
            self.count_dropped(1);
        }
    }

    /// Queues a message with the number of dropped records, once the rate limit window has ended.
    pub(super) fn report_dropped_records(&self, now: Instant) {
        if !RecordPriority::Denial.fits_queue(self.message_queue.capacity(), QUEUE_CAPACITY) {
            return;
        }
        if let Some(count) = self.limiter.take_suppressed_count_after_window(now)
            && self.message_queue.try_send(self.encoder.encode_dropped_record_count(count)).is_err()
        {
            self.limiter.add_to_suppressed_count(count);
        }
    }
}

async fn run_udp_sender(
    server: SocketAddr,
    mut messages: mpsc::Receiver<String>,
    counters: Arc<LogCounters>,
) {
    let mut sender = UdpSender::new(server);
    // The time of the first datagram after the last error.
    let mut unrefused_since: Option<Instant> = None;
    loop {
        let mut was_sent: bool = true;
        match tokio::time::timeout(SERVER_ACK_POLL_INTERVAL, messages.recv()).await {
            Ok(Some(message)) => {
                was_sent = sender.send(message.as_bytes()).await;
                counters.count_send_result(was_sent, 1);
                unrefused_since.get_or_insert_with(Instant::now);
            }
            Ok(None) => return,
            Err(_) => {}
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
    mut messages: mpsc::Receiver<String>,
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
        let next = tokio::time::timeout(check_interval, messages.recv()).await.ok();
        if is_idle
            && next.is_none()
            && sender.connection.as_mut().is_none_or(|it| it.check_not_closed_by_server().is_err())
        {
            sender.connection = sender.connect().await.ok();
        }
        let has_new_message = match next {
            Some(Some(message)) => {
                sender
                    .unacked_messages_with_end_offsets
                    .push_back((0, format!("{} {message}", message.len())));
                true
            }
            Some(None) => return,
            None => false,
        };
        sender.write_pending().await;
        if has_new_message {
            counters.count_send_result(true, 1);
        }
        while sender.unacked_messages_with_end_offsets.len() >= QUEUE_CAPACITY {
            tokio::time::sleep(SERVER_ACK_POLL_INTERVAL).await;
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

    pub(super) fn count_dropped(&self, records: u64) {
        self.dropped_records.fetch_add(records, Ordering::Relaxed);
    }

    pub(super) fn stats(&self, target: &str) -> LogStats {
        let [sent_records, dropped_records, failed_records] =
            [&self.sent_records, &self.dropped_records, &self.failed_records]
                .map(|count| count.load(Ordering::Relaxed));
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
    /// Records dropped because of the rate limit or a full queue.
    pub(crate) dropped_records: u64,
    /// Records that could not be sent.
    pub(crate) failed_records: u64,
}
