//! A delay queue for outgoing heartbeats.

use std::collections::VecDeque;
use std::net::{SocketAddr, UdpSocket};
use std::time::Instant;
use tidegate_sync::replication::heartbeat::HEARTBEAT_BYTES_MAX;

/// Capacity of the queue, sized for one minute of heartbeats to 16 peers. Further heartbeats are dropped.
const LATE_MAX: usize = 131_072;

struct LateHeartbeat {
    due: Instant,
    /// Index into the heartbeat thread's sockets.
    socket: usize,
    to: SocketAddr,
    length: usize,
    bytes: [u8; HEARTBEAT_BYTES_MAX],
}

/// The delayed heartbeats of one thread. They are sent in FIFO order, even if the delay changes.
#[derive(Default)]
pub(crate) struct LateHeartbeats(VecDeque<LateHeartbeat>);

impl LateHeartbeats {
    /// Queues a heartbeat to be sent at `due`. Drops the heartbeat if the queue is full.
    pub(crate) fn keep(&mut self, due: Instant, socket: usize, to: SocketAddr, packet: &[u8]) {
        if self.0.len() < LATE_MAX && packet.len() <= HEARTBEAT_BYTES_MAX {
            let mut bytes = [0; HEARTBEAT_BYTES_MAX];
            bytes[..packet.len()].copy_from_slice(packet);
            self.0.push_back(LateHeartbeat { due, socket, to, length: packet.len(), bytes });
        }
    }

    /// Sends the heartbeats that are due. Returns the due time of the next one, or `None` if the queue is
    /// empty.
    pub(crate) fn send(&mut self, sockets: &[UdpSocket], now: Instant) -> Option<Instant> {
        while let Some(late) = self.0.front() {
            if late.due > now {
                return Some(late.due);
            }
            if let Some(socket) = sockets.get(late.socket) {
                // Treat a send error (no route, full queue) as ordinary packet loss.
                let _ = socket.send_to(&late.bytes[..late.length], late.to);
            }
            self.0.pop_front();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn what_is_late_leaves_when_it_is_due() {
        let (socket, there) =
            (UdpSocket::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let (mut late, now) = (LateHeartbeats::default(), Instant::now());
        let (soon, later) = (now + Duration::from_secs(1), now + Duration::from_secs(2));
        late.keep(soon, 0, there.local_addr().unwrap(), b"one");
        late.keep(later, 0, there.local_addr().unwrap(), b"two");
        there.set_nonblocking(true).unwrap();
        let sockets = [socket];
        let mut bytes = [0; 8];
        assert_eq!(late.send(&sockets, now), Some(soon));
        assert!(there.recv(&mut bytes).is_err());
        assert_eq!(late.send(&sockets, soon), Some(later));
        assert_eq!((there.recv(&mut bytes).unwrap(), &bytes[..3]), (3, &b"one"[..]));
        assert_eq!(late.send(&sockets, later), None);
        assert_eq!((there.recv(&mut bytes).unwrap(), &bytes[..3]), (3, &b"two"[..]));
    }
}
