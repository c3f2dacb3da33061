//! The heartbeat thread, which sends this node's heartbeats and receives those of its peers.
//!
//! A dedicated thread ensures that bulk data, Raft and a busy async runtime cannot delay heartbeats. Sending
//! and receiving a heartbeat does not allocate.

use super::counters::HeartCounters;
use super::keys::{Hearing, HeartbeatKeys, Speaking};
use super::shared::ExchangeShared;
use super::wiring::{COPIES, HeartbeatHandler};
use crate::impair::{LateHeartbeats, PacketFate};
use crate::member::counters::count;
use crate::quic::endpoint;
use rustix::event::{PollFd, PollFlags, Timespec};
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tidegate_dataplane::session::owner::Boot;
use tidegate_sync::format::Format;
use tidegate_sync::replication::heartbeat::{
    HEARTBEAT_BYTES_MAX, Heartbeat, HeartbeatCover, Newest, PACKET_BYTES_MAX,
};

/// Maximum number of packets read from one socket per iteration, so that a flood cannot delay outgoing
/// heartbeats. Excess packets stay in the socket buffer, or are dropped by the kernel.
const READ_MAX: usize = 64;
/// The range to which the policy's heartbeat interval is clamped, in milliseconds.
const INTERVAL_MS: (u32, u32) = (1, 60_000);
/// Number of final heartbeats sent on a graceful shutdown. They let peers take over this node's sessions
/// without waiting for a timeout.
const FAREWELLS: usize = 3;

/// Flags that ask the heartbeat thread to exit.
#[derive(Default)]
pub(super) struct Ending {
    pub(super) end: AtomicBool,
    /// True for a graceful shutdown, in which the thread notifies the peers.
    pub(super) in_order: AtomicBool,
}

/// Replay protection state for the heartbeats received under one key.
#[derive(Default)]
struct Window {
    newest: Newest,
    /// The highest sequence number received on any path.
    last: u64,
}

pub(super) struct HeartbeatThread {
    exchange: Arc<ExchangeShared>,
    handler: Box<dyn HeartbeatHandler>,
    sockets: Vec<UdpSocket>,
    ending: Arc<Ending>,
    keys: Arc<HeartbeatKeys>,
    windows: BTreeMap<u64, Window>,
    sequence: u64,
    message: Heartbeat,
    /// Heartbeats delayed by a drill.
    late: LateHeartbeats,
}

impl HeartbeatThread {
    pub(super) fn new(
        exchange: Arc<ExchangeShared>,
        handler: Box<dyn HeartbeatHandler>,
        sockets: Vec<UdpSocket>,
        ending: Arc<Ending>,
    ) -> Self {
        let node = u16::try_from(exchange.shared.id.0).unwrap_or(0);
        let message = Heartbeat::of(Boot { node, boot: exchange.config.boot });
        let keys = exchange.keys.now();
        let (windows, late) = (BTreeMap::new(), LateHeartbeats::default());
        HeartbeatThread { exchange, handler, sockets, ending, keys, windows, sequence: 0, message, late }
    }

    /// Runs until the exchange or the member stops.
    pub(super) fn run(mut self) {
        let sockets = std::mem::take(&mut self.sockets);
        let mut polled: Vec<PollFd<'_>> =
            sockets.iter().map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let mut due = Instant::now();
        while !self.ends() {
            self.handler.tick(self.exchange.now());
            let gap = self.gap();
            let now = Instant::now();
            if now >= due {
                self.say(&sockets);
                due = if now.duration_since(due) > gap { now + gap } else { due + gap };
            }
            let next = self.late.send(&sockets, Instant::now()).map_or(due, |late| due.min(late));
            wait(&mut polled, next.saturating_duration_since(Instant::now()).min(gap));
            // The process may have stalled during the poll. The handler must detect the stall before it
            // processes any heartbeats.
            self.handler.tick(self.exchange.now());
            self.refresh();
            for socket in &sockets {
                self.read(socket);
            }
        }
        if self.ending.in_order.load(Ordering::Acquire) {
            self.farewell(&sockets);
        }
    }

    fn ends(&self) -> bool {
        self.ending.end.load(Ordering::Acquire) || *self.exchange.shared.stop.borrow()
    }

    /// Returns the time between two transmissions: the heartbeat interval divided by [`COPIES`].
    fn gap(&self) -> Duration {
        let interval_ms = self.handler.interval_ms().clamp(INTERVAL_MS.0, INTERVAL_MS.1);
        Duration::from_millis(u64::from(interval_ms)) / COPIES
    }

    /// Loads the current keys, and discards the replay state of keys that were removed.
    fn refresh(&mut self) {
        let keys = self.exchange.keys.now();
        if !Arc::ptr_eq(&keys, &self.keys) {
            self.keys = keys;
            let keys = &self.keys;
            self.windows.retain(|name, _| keys.hearing.iter().any(|h| h.seal.name == *name));
        }
    }

    fn say(&mut self, sockets: &[UdpSocket]) {
        self.refresh();
        let from = self.message.from;
        self.handler.say(&mut self.message, self.exchange.now());
        self.message.from = from;
        self.send(sockets);
    }

    fn send(&mut self, sockets: &[UdpSocket]) {
        self.sequence += 1;
        let agreed = self.exchange.shared.state.borrow().format;
        let impairments = &self.exchange.shared.options.impairments;
        let mut put = |socket: usize, to: SocketAddr, packet: &[u8]| match impairments.fate(to.ip()) {
            PacketFate::Leaves => {
                sockets.get(socket).is_some_and(|socket| socket.send_to(packet, to).is_ok())
            }
            PacketFate::Lost => true,
            PacketFate::LeavesAfter(delay) => {
                self.late.keep(Instant::now() + delay, socket, to, packet);
                true
            }
        };
        for peer in &self.keys.speaking {
            send_to(peer, &self.message, agreed, self.sequence, &mut put);
        }
    }

    /// Sends final heartbeats that mark this node as unable to forward, so that peers do not have to wait for
    /// a timeout.
    fn farewell(&mut self, sockets: &[UdpSocket]) {
        self.handler.say(&mut self.message, self.exchange.now());
        (self.message.workers_ok, self.message.in_sync) = (false, false);
        for _ in 0..FAREWELLS {
            self.send(sockets);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn read(&mut self, socket: &UdpSocket) {
        let mut bytes = [0; PACKET_BYTES_MAX + 1];
        for _ in 0..READ_MAX {
            // Stop if the socket is empty or reports an error. Such an error refers to a packet sent earlier
            // to one peer, so the socket is still usable.
            let Ok((length, from)) = socket.recv_from(&mut bytes) else { return };
            if self.exchange.shared.options.impairments.lets_in(from.ip()) {
                self.take(&bytes[..length]);
            }
        }
    }

    /// Validates a received packet, and passes it to the handler if it is an authentic heartbeat that has not
    /// been seen before.
    fn take(&mut self, bytes: &[u8]) {
        let HeartCounters { malformed, unknown_key } = &self.exchange.heart;
        let Ok((node, cover)) = Heartbeat::cover(bytes) else { return count(malformed) };
        let known = |h: &&Arc<Hearing>| h.it.node == node && h.seal.name == cover.key;
        let Some(hearing) = self.keys.hearing.iter().find(known) else { return count(unknown_key) };
        let counters = &hearing.counters;
        if !hearing.seal.is_right(bytes) {
            return count(&counters.beats_forged);
        }
        let window = self.windows.entry(cover.key).or_default();
        let Some(missing) = window.newest.admit(cover) else { return count(&counters.beats_old) };
        let now = self.exchange.now();
        if let Some(path) = counters.paths.0.get(usize::from(cover.path)) {
            path.note(missing, now);
        }
        let heartbeat = match Heartbeat::read(bytes) {
            Ok(it) if it.from == hearing.it => it,
            _ => return count(&counters.beats_forged),
        };
        // The same heartbeat arrives over several paths, but is delivered only once.
        if cover.sequence > window.last {
            window.last = cover.sequence;
            count(&counters.beats_received);
            self.handler.heard(&heartbeat, now);
        }
    }
}

/// Encodes and authenticates the heartbeat for each path to `peer`, and passes the packet to `put`, which
/// returns false if sending failed.
fn send_to(
    peer: &Speaking,
    message: &Heartbeat,
    agreed: Format,
    sequence: u64,
    put: &mut impl FnMut(usize, SocketAddr, &[u8]) -> bool,
) {
    let mut bytes = [0; HEARTBEAT_BYTES_MAX];
    for (socket, to, path) in &peer.paths {
        let length =
            message.write(HeartbeatCover { path: *path, key: peer.seal.name, sequence }, agreed, &mut bytes);
        peer.seal.seal(&mut bytes[..length]);
        match put(*socket, *to, &bytes[..length]) {
            true => count(&peer.counters.beats_sent),
            // Treat a send error (no route, full queue) as ordinary packet loss.
            false => count(&peer.counters.beats_failed),
        }
    }
}

/// Waits up to `at_most` for a socket to become readable.
fn wait(polled: &mut [PollFd<'_>], at_most: Duration) {
    // Wait for a minimum time, so that a thread that is behind schedule does not spin.
    let at_most = at_most.max(Duration::from_micros(100));
    let timeout = Timespec {
        tv_sec: i64::try_from(at_most.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: at_most.subsec_nanos().into(),
    };
    // An interrupted poll simply returns early.
    let _ = rustix::event::poll(polled, Some(&timeout));
}

/// Binds a heartbeat socket for each listening address, on the next higher port. If that port is unavailable,
/// uses an ephemeral port, which peers learn from the greeting.
pub(super) fn bind(listening: &[SocketAddr]) -> std::io::Result<Vec<UdpSocket>> {
    let one = |address: &SocketAddr| {
        let beside = address.port().checked_add(1).map(|port| SocketAddr::new(address.ip(), port));
        let socket = match beside.map(endpoint::bind_early) {
            Some(Ok((socket, _))) => socket,
            _ => {
                let (socket, bound) = endpoint::bind_early(SocketAddr::new(address.ip(), 0))?;
                let (port, usual) = (bound.port(), u32::from(address.port()) + 1);
                tracing::warn!(
                    "cannot bind UDP port {usual} on {} for heartbeats. Heartbeats use port {port} \
                     instead. Check that packet filters between the nodes allow this port",
                    address.ip()
                );
                socket
            }
        };
        socket.set_nonblocking(true)?;
        Ok(socket)
    };
    listening.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_port_is_no_reason_not_to_start() {
        let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = taken.local_addr().unwrap();
        let below = SocketAddr::new(at.ip(), at.port() - 1);
        let sockets = bind(&[below]).unwrap();
        assert_ne!(sockets[0].local_addr().unwrap(), at);
        drop(taken);
        let sockets = bind(&[below]).unwrap();
        assert_eq!(sockets[0].local_addr().unwrap(), at);
    }
}
