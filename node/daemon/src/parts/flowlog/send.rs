//! Sends messages to one syslog server over UDP (RFC 5426), or over TCP or TLS with octet counting (RFC 6587
//! section 3.4.1, RFC 5425).
//!
//! Messages wait in a bounded queue. If a slow or unreachable server lets the queue fill, records are dropped
//! and counted, so a server never blocks the daemon.

use super::bound::RateBound;
use super::connection::Connection;
use super::syslog::{Encoder, RecordKind};
use super::tunnel::TunnelRecord;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidegate_api::FlowRecord;
use tidegate_config::{SyslogConfig, SyslogTls, Transport};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Queue capacity per server in messages (less than 1 MB).
const QUEUE: usize = 1_024;
/// Timeout for connecting and for writing one message.
const PATIENCE: Duration = Duration::from_secs(5);
/// Interval at which to check whether the server has acknowledged the sent messages.
const LOOK: Duration = Duration::from_millis(500);
/// Initial and maximum backoff between connection attempts.
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// Record counters for one destination.
#[derive(Debug, Default)]
pub(super) struct LogCounts {
    sent: AtomicU64,
    left_out: AtomicU64,
    failed: AtomicU64,
}

/// The queue, rate limit and counters for one syslog server.
pub(super) struct SyslogTarget {
    name: String,
    encoder: Encoder,
    bound: RateBound,
    queue: mpsc::Sender<String>,
    counts: Arc<LogCounts>,
}

impl SyslogTarget {
    /// Spawns the sender task.
    pub(super) fn start(config: &SyslogConfig, encoder: Encoder, tasks: &mut JoinSet<()>) -> SyslogTarget {
        let (queue, messages) = mpsc::channel(QUEUE);
        let counts = Arc::new(LogCounts::default());
        let server = config.server;
        match &config.transport {
            Transport::Udp => tasks.spawn(udp(server, messages, counts.clone())),
            Transport::Tcp => tasks.spawn(tcp(server, None, messages, counts.clone())),
            Transport::Tls(tls) => tasks.spawn(tcp(server, Some(tls.clone()), messages, counts.clone())),
        };
        let name = format!("{}:{server}", config.transport.name());
        SyslogTarget { name, encoder, bound: RateBound::new(config.rate_per_s), queue, counts }
    }

    pub(super) fn numbers(&self) -> LogNumbers {
        self.counts.numbers(&self.name)
    }

    /// Counts records that were dropped before they reached the queue.
    pub(super) fn left_out(&self, count: u64) {
        self.bound.add_left_out(count);
        self.counts.left_out(count);
    }

    /// Applies the rate limit to one record. Returns the number dropped since the last admitted record, or
    /// `None` if this one must be dropped too.
    pub(super) fn admit(&self, now: Instant) -> Option<u64> {
        let admitted = self.bound.admit(now);
        if admitted.is_none() {
            self.counts.left_out(1);
        }
        admitted
    }

    /// Queues an admitted record.
    pub(super) fn send(&self, kind: RecordKind, record: &FlowRecord, left_out: u64) {
        self.queue(self.encoder.record(kind, record, left_out), left_out);
    }

    /// Queues an admitted tunnel record.
    pub(super) fn send_tunnel(&self, record: &TunnelRecord, left_out: u64) {
        self.queue(self.encoder.tunnel(record, left_out), left_out);
    }

    fn queue(&self, message: String, left_out: u64) {
        if self.queue.try_send(message).is_err() {
            // Restore the drop count that this message carried, and count the message itself as dropped.
            self.bound.add_left_out(left_out);
            self.left_out(1);
        }
    }

    /// Queues a message with the number of dropped records, once the rate limit window has ended.
    pub(super) fn owed(&self, now: Instant) {
        if self.queue.capacity() == 0 {
            return;
        }
        if let Some(count) = self.bound.owed(now)
            && self.queue.try_send(self.encoder.left_out(count)).is_err()
        {
            self.bound.add_left_out(count);
        }
    }
}

async fn udp(server: SocketAddr, mut messages: mpsc::Receiver<String>, counts: Arc<LogCounts>) {
    let mut way = UdpWay::new(server);
    while let Some(message) = messages.recv().await {
        counts.done(way.send(message.as_bytes()).await, 1);
    }
}

/// A UDP sender for one server. The socket is opened on demand.
pub(super) struct UdpWay {
    server: SocketAddr,
    socket: Option<UdpSocket>,
    was_refused: bool,
}

impl UdpWay {
    pub(super) fn new(server: SocketAddr) -> UdpWay {
        UdpWay { server, socket: None, was_refused: false }
    }

    /// Sends a datagram. Returns true if the kernel accepted it.
    pub(super) async fn send(&mut self, message: &[u8]) -> bool {
        if self.socket.is_none() {
            self.socket = connect_udp(self.server).await.ok();
        }
        let Some(socket) = &self.socket else { return false };
        // The error for a refused datagram is reported by a later send, so retry that send once.
        if socket.send(message).await.is_err() {
            self.was_refused = true;
            if socket.send(message).await.is_err() {
                self.socket = None;
            }
        }
        self.socket.is_some()
    }

    /// Returns true if a send has failed since the last call, or the socket has a pending error. The usual
    /// cause is an ICMP port unreachable from the server's host.
    pub(super) fn was_refused(&mut self) -> bool {
        let is_reported = |socket: &UdpSocket| socket.take_error().is_ok_and(|error| error.is_some());
        std::mem::take(&mut self.was_refused) | self.socket.as_ref().is_some_and(is_reported)
    }
}

async fn connect_udp(server: SocketAddr) -> io::Result<UdpSocket> {
    let own: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(own).await?;
    socket.connect(server).await?;
    Ok(socket)
}

async fn tcp(
    server: SocketAddr,
    tls: Option<SyslogTls>,
    mut messages: mpsc::Receiver<String>,
    counts: Arc<LogCounts>,
) {
    let mut way = TcpWay { server, tls, connection: None, messages: VecDeque::new(), unwritten: 0 };
    loop {
        let next = match way.messages.is_empty() {
            true => Some(messages.recv().await),
            // Wake up periodically to check for acknowledgements even if no new message arrives.
            false => tokio::time::timeout(LOOK, messages.recv()).await.ok(),
        };
        let is_news = match next {
            Some(Some(message)) => {
                way.messages.push_back((0, format!("{} {message}", message.len())));
                true
            }
            Some(None) => return,
            None => false,
        };
        way.deliver().await;
        if is_news {
            counts.done(true, 1);
        }
        while way.messages.len() >= QUEUE {
            tokio::time::sleep(LOOK).await;
            way.deliver().await;
        }
    }
}

/// A TCP or TLS sender that keeps each message until the server's host has acknowledged it. If the connection
/// breaks, unacknowledged messages are resent in full on the next one, so the server may see duplicates.
struct TcpWay {
    server: SocketAddr,
    tls: Option<SyslogTls>,
    connection: Option<Connection>,
    /// Unacknowledged messages. Once a message is written, its entry has the stream offset of its end.
    messages: VecDeque<(u64, String)>,
    /// Index of the first message that has not been written to the current connection.
    unwritten: usize,
}

impl TcpWay {
    /// Writes the pending messages. After a reconnect, writes all unacknowledged messages again.
    async fn deliver(&mut self) {
        self.forget_acknowledged();
        while !self.messages.is_empty() {
            self.connection.take_if(|connection| connection.check().is_err());
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => {
                    self.unwritten = 0;
                    self.connect().await
                }
            };
            if let Some((end, frame)) = self.messages.get_mut(self.unwritten) {
                match within(connection.write(frame.as_bytes())).await {
                    Ok(place) => *end = place,
                    Err(error) => {
                        tracing::warn!(
                            server = %self.server,
                            %error,
                            "lost the connection to the syslog server"
                        );
                        continue;
                    }
                }
                self.unwritten += 1;
            }
            self.connection = Some(connection);
            if self.unwritten == self.messages.len() {
                return;
            }
        }
    }

    fn forget_acknowledged(&mut self) {
        let acknowledged = self.connection.as_ref().map_or(0, Connection::acknowledged);
        while self.unwritten > 0 && self.messages.front().is_some_and(|(end, _)| *end <= acknowledged) {
            self.messages.pop_front();
            self.unwritten -= 1;
        }
    }

    /// Retries with exponential backoff until a connection is established. Logs a warning whenever the kind
    /// of error changes.
    async fn connect(&self) -> Connection {
        let (server, (mut pause, longest), mut told) = (self.server, BACK_OFF, None);
        loop {
            match within(Connection::open(server, self.tls.as_ref())).await {
                Ok(connection) => {
                    tracing::info!(%server, "connected to the syslog server");
                    return connection;
                }
                Err(error) if told.replace(error.kind()) != Some(error.kind()) => {
                    tracing::warn!(%server, %error, "cannot reach the syslog server; trying again");
                }
                Err(error) => tracing::debug!(%server, %error, "the syslog server is still unreachable"),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
    }
}

async fn within<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(PATIENCE, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

impl LogCounts {
    pub(super) fn done(&self, sent: bool, records: u64) {
        let count = if sent { &self.sent } else { &self.failed };
        count.fetch_add(records, Ordering::Relaxed);
    }

    pub(super) fn left_out(&self, records: u64) {
        self.left_out.fetch_add(records, Ordering::Relaxed);
    }

    pub(super) fn numbers(&self, target: &str) -> LogNumbers {
        let [sent, left_out, failed] =
            [&self.sent, &self.left_out, &self.failed].map(|count| count.load(Ordering::Relaxed));
        LogNumbers { target: target.to_owned(), sent, left_out, failed }
    }
}

/// Counters of one log destination since startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LogNumbers {
    /// `stderr`, or the transport (or `ipfix`) and the server's address, such as `udp:192.0.2.1:514`.
    pub(crate) target: String,
    /// Records sent. For TCP and TLS, this counts records written to the connection, whether or not they were
    /// acknowledged.
    pub(crate) sent: u64,
    /// Records dropped because of the rate limit or a full queue.
    pub(crate) left_out: u64,
    /// Records that could not be sent.
    pub(crate) failed: u64,
}
