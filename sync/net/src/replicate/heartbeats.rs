//! The heartbeat thread, which sends this node's heartbeats and receives those of its peers.
//!
//! A dedicated thread ensures that bulk data, Raft and a busy async runtime cannot delay heartbeats. Sending
//! and receiving a heartbeat does not allocate.

use super::counters::HeartbeatSocketCounters;
use super::interfaces::{HEARTBEATS_PER_INTERVAL, HeartbeatHandler};
use super::keys::{HeartbeatKeys, ReceiveKey, SendKey};
use super::shared::SharedTransportState;
use crate::impair::{HeartbeatDelayQueue, PacketVerdict};
use crate::member::counters::increment;
use crate::quic::endpoint;
use rustix::event::{PollFd, PollFlags, Timespec};
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_sync::replication::heartbeat::{
    Heartbeat, HeartbeatHeader, MAX_RECEIVED_HEARTBEAT_BYTES, MAX_SENT_HEARTBEAT_BYTES, ReplayFilter,
};

/// Maximum number of packets read from one socket per iteration, so that a flood cannot delay outgoing
/// heartbeats. Excess packets stay in the socket buffer, or are dropped by the kernel.
const MAX_PACKETS_PER_SOCKET_POLL: usize = 64;
/// The range to which the policy's heartbeat interval is clamped, in milliseconds.
const HEARTBEAT_INTERVAL_RANGE_MS: (u32, u32) = (1, 60_000);
/// Number of final heartbeats sent on a graceful shutdown. They let peers take over this node's sessions
/// without waiting for a timeout.
const SHUTDOWN_HEARTBEAT_COUNT: usize = 3;

/// Flags that ask the heartbeat thread to exit.
#[derive(Default)]
pub(super) struct StopFlags {
    pub(super) stop: AtomicBool,
    /// True for a graceful shutdown, in which the thread notifies the peers.
    pub(super) is_graceful_shutdown: AtomicBool,
}

/// Replay protection state for the heartbeats received under one key.
#[derive(Default)]
struct ReplayWindow {
    replay_filter: ReplayFilter,
    /// The highest sequence number received on any path.
    highest_sequence: u64,
}

pub(super) struct HeartbeatThread {
    transport: Arc<SharedTransportState>,
    handler: Box<dyn HeartbeatHandler>,
    sockets: Vec<UdpSocket>,
    stop_flags: Arc<StopFlags>,
    keys: Arc<HeartbeatKeys>,
    replay_windows_by_key_id: BTreeMap<u64, ReplayWindow>,
    last_sent_sequence: u64,
    poll_number: u64,
    outgoing_heartbeat: Heartbeat,
    /// Heartbeats delayed by a drill.
    delay_queue: HeartbeatDelayQueue,
}

impl HeartbeatThread {
    pub(super) fn new(
        transport: Arc<SharedTransportState>,
        handler: Box<dyn HeartbeatHandler>,
        sockets: Vec<UdpSocket>,
        stop_flags: Arc<StopFlags>,
    ) -> Self {
        let node = u16::try_from(transport.local_member.id.0).unwrap_or(0);
        let outgoing_heartbeat =
            Heartbeat::new(NodeIncarnation { node, incarnation: transport.config.incarnation });
        let keys = transport.heartbeat_keys.current();
        let (replay_windows_by_key_id, delay_queue) = (BTreeMap::new(), HeartbeatDelayQueue::default());
        HeartbeatThread {
            transport,
            handler,
            sockets,
            stop_flags,
            keys,
            replay_windows_by_key_id,
            last_sent_sequence: 0,
            poll_number: 0,
            outgoing_heartbeat,
            delay_queue,
        }
    }

    /// Runs until replication or the member stops.
    pub(super) fn run(mut self) {
        let sockets = std::mem::take(&mut self.sockets);
        let mut poll_fds: Vec<PollFd<'_>> =
            sockets.iter().map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let mut due = Instant::now();
        while !self.should_stop() {
            self.handler.tick(self.transport.now());
            let transmit_interval = self.transmit_interval();
            let now = Instant::now();
            if now >= due {
                self.build_and_send_heartbeat(&sockets);
                due = if now.duration_since(due) > transmit_interval {
                    now + transmit_interval
                } else {
                    due + transmit_interval
                };
            }
            let next = self
                .delay_queue
                .send_due(&sockets, Instant::now())
                .map_or(due, |next_delayed| due.min(next_delayed));
            wait_readable(
                &mut poll_fds,
                next.saturating_duration_since(Instant::now()).min(transmit_interval),
            );
            // The process may have stalled during the poll. The handler must detect the stall before it
            // processes any heartbeats.
            self.handler.tick(self.transport.now());
            self.refresh_keys();
            self.poll_number += 1;
            for socket in &sockets {
                self.drain_socket(socket);
            }
        }
        if self.stop_flags.is_graceful_shutdown.load(Ordering::Acquire) {
            self.send_shutdown_heartbeats(&sockets);
            while !self.handler.poll_departure(self.transport.now()) {
                if Instant::now() >= due {
                    self.send_to_peers(&sockets);
                    due = Instant::now() + self.transmit_interval();
                }
                wait_readable(&mut poll_fds, due.saturating_duration_since(Instant::now()));
                sockets.iter().for_each(|socket| self.drain_socket(socket));
            }
        }
    }

    fn should_stop(&self) -> bool {
        self.stop_flags.stop.load(Ordering::Acquire) || *self.transport.local_member.stop_signal.borrow()
    }

    /// Returns the time between two transmissions: the heartbeat interval divided by
    /// [`HEARTBEATS_PER_INTERVAL`].
    fn transmit_interval(&self) -> Duration {
        let interval_ms =
            self.handler.interval_ms().clamp(HEARTBEAT_INTERVAL_RANGE_MS.0, HEARTBEAT_INTERVAL_RANGE_MS.1);
        Duration::from_millis(u64::from(interval_ms)) / HEARTBEATS_PER_INTERVAL
    }

    /// Loads the current keys, and discards the replay state of keys that were removed.
    fn refresh_keys(&mut self) {
        let keys = self.transport.heartbeat_keys.current();
        if !Arc::ptr_eq(&keys, &self.keys) {
            self.keys = keys;
            let keys = &self.keys;
            self.replay_windows_by_key_id
                .retain(|key_id, _| keys.receive_keys.iter().any(|key| key.mac_key.key_id == *key_id));
        }
    }

    fn build_and_send_heartbeat(&mut self, sockets: &[UdpSocket]) {
        self.refresh_keys();
        let sender: NodeIncarnation = self.outgoing_heartbeat.sender;
        self.handler.fill_heartbeat(&mut self.outgoing_heartbeat, self.transport.now());
        self.outgoing_heartbeat.sender = sender;
        self.send_to_peers(sockets);
    }

    fn send_to_peers(&mut self, sockets: &[UdpSocket]) {
        self.last_sent_sequence += 1;
        let impairments = &self.transport.local_member.options.impairments;
        let mut transmit = |socket: usize, to: SocketAddr, packet: &[u8]| match impairments
            .outbound_verdict(to.ip())
        {
            // Treat a send error (no route, full queue) as ordinary packet loss.
            PacketVerdict::Send => _ = sockets.get(socket).map(|socket| socket.send_to(packet, to)),
            PacketVerdict::Drop => {}
            PacketVerdict::Delay(delay) => self.delay_queue.push(Instant::now() + delay, socket, to, packet),
        };
        for peer in &self.keys.send_keys {
            send_on_paths(peer, &self.outgoing_heartbeat, self.last_sent_sequence, &mut transmit);
        }
    }

    /// Sends final heartbeats that mark this node as unable to forward, so that peers do not have to wait for
    /// a timeout.
    fn send_shutdown_heartbeats(&mut self, sockets: &[UdpSocket]) {
        self.handler.fill_heartbeat(&mut self.outgoing_heartbeat, self.transport.now());
        (self.outgoing_heartbeat.workers_ok, self.outgoing_heartbeat.in_sync) = (false, false);
        for _ in 0..SHUTDOWN_HEARTBEAT_COUNT {
            self.send_to_peers(sockets);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn drain_socket(&mut self, socket: &UdpSocket) {
        let mut bytes = [0; MAX_RECEIVED_HEARTBEAT_BYTES + 1];
        for _ in 0..MAX_PACKETS_PER_SOCKET_POLL {
            // Stop if the socket is empty or reports an error. Such an error refers to a packet sent earlier
            // to one peer, so the socket is still usable.
            let Ok((length, from)) = socket.recv_from(&mut bytes) else { return };
            if self.transport.local_member.options.impairments.allows_inbound(from.ip()) {
                self.handle_packet(&bytes[..length]);
            }
        }
    }

    /// Validates a received packet, and passes it to the handler if it is an authentic heartbeat that has not
    /// been seen before.
    fn handle_packet(&mut self, bytes: &[u8]) {
        let HeartbeatSocketCounters { malformed, unknown_key } = &self.transport.socket_counters;
        let Ok((node, header)) = Heartbeat::parse_header(bytes) else { return increment(malformed) };
        let matches_header =
            |key: &&Arc<ReceiveKey>| key.incarnation.node == node && key.mac_key.key_id == header.key_id;
        let Some(receive_key) = self.keys.receive_keys.iter().find(matches_header) else {
            return increment(unknown_key);
        };
        let counters = &receive_key.counters;
        if !receive_key.mac_key.verify(bytes) {
            return increment(&counters.heartbeats_forged);
        }
        let window = self.replay_windows_by_key_id.entry(header.key_id).or_default();
        let Some(lost) = window.replay_filter.accept_and_count_skipped(header) else {
            return increment(&counters.heartbeats_stale);
        };
        let now = self.transport.now();
        if let Some(path) = counters.heartbeat_paths.0.get(usize::from(header.path_index)) {
            path.record_heartbeat(lost);
        }
        let heartbeat = match Heartbeat::decode(bytes) {
            Ok(decoded) if decoded.sender == receive_key.incarnation => decoded,
            _ => return increment(&counters.heartbeats_forged),
        };
        // The same heartbeat arrives over several paths, but is delivered only once.
        if header.sequence > window.highest_sequence {
            window.highest_sequence = header.sequence;
            increment(&counters.heartbeats_received);
            self.handler.on_heartbeat(&heartbeat, now);
            counters.silence.expect_at_all_addresses(self.poll_number);
        }
        counters.silence.record_arrival(
            usize::from(header.path_index) % self.transport.advertised_heartbeat_addresses.len().max(1),
        );
    }
}

/// Encodes and authenticates the heartbeat for each path to `peer`, and passes the packet to `transmit`.
fn send_on_paths(
    peer: &SendKey,
    heartbeat: &Heartbeat,
    sequence: u64,
    transmit: &mut impl FnMut(usize, SocketAddr, &[u8]),
) {
    let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
    for (socket, to, path) in &peer.heartbeat_paths {
        let length = heartbeat
            .encode(HeartbeatHeader { path_index: *path, key_id: peer.mac_key.key_id, sequence }, &mut bytes);
        peer.mac_key.sign(&mut bytes[..length]);
        transmit(*socket, *to, &bytes[..length]);
    }
}

/// Waits up to `max_wait` for a socket to become readable.
fn wait_readable(poll_fds: &mut [PollFd<'_>], max_wait: Duration) {
    // Wait for a minimum time, so that a thread that is behind schedule does not spin.
    let max_wait = max_wait.max(Duration::from_micros(100));
    let timeout = Timespec {
        tv_sec: i64::try_from(max_wait.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: max_wait.subsec_nanos().into(),
    };
    // An interrupted poll simply returns early.
    let _ = rustix::event::poll(poll_fds, Some(&timeout));
}

/// Binds a heartbeat socket for each listening address, on the next higher port. If that port is unavailable,
/// uses an ephemeral port, which peers learn from the greeting.
pub(super) fn bind_sockets(listen_addresses: &[SocketAddr]) -> std::io::Result<Vec<UdpSocket>> {
    let bind_one = |address: &SocketAddr| {
        let next_port = address.port().checked_add(1).map(|port| SocketAddr::new(address.ip(), port));
        let socket = match next_port.map(endpoint::bind_with_freebind) {
            Some(Ok((socket, _))) => socket,
            _ => {
                let (socket, bound) = endpoint::bind_with_freebind(SocketAddr::new(address.ip(), 0))?;
                let (port, preferred_port) = (bound.port(), u32::from(address.port()) + 1);
                tracing::warn!(
                    "cannot bind UDP port {preferred_port} on {} for heartbeats. Heartbeats use port {port} \
                     instead. Check that packet filters between the nodes allow this port",
                    address.ip()
                );
                socket
            }
        };
        socket.set_nonblocking(true)?;
        Ok(socket)
    };
    listen_addresses.iter().map(bind_one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_port_falls_back_to_ephemeral() {
        let occupied = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = occupied.local_addr().unwrap();
        let listen_address = SocketAddr::new(address.ip(), address.port() - 1);
        let sockets = bind_sockets(&[listen_address]).unwrap();
        assert_ne!(sockets[0].local_addr().unwrap(), address);
        drop(occupied);
        let sockets = bind_sockets(&[listen_address]).unwrap();
        assert_eq!(sockets[0].local_addr().unwrap(), address);
    }
}
