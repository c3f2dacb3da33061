//! The rings between the WireGuard device and the workers, and the tunnels' drop counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_gateway::datagram::{DatagramHead, HEADER_MAX};
use tidegate_gateway::drops::TunnelDrop;
use tidegate_gateway::wireguard::{Ends, Wires};
use tidegate_xdp::process_port::ProcessPort;

/// Maximum size of a packet from a worker to the gateway.
pub(crate) const PACKET_MAX: usize = 4_096;
/// Maximum number of packets that a task takes from one worker before yielding.
pub(crate) const BATCH: usize = 64;

/// Drop counts by reason, for all tunnels.
#[derive(Default)]
pub(crate) struct DropCounts([AtomicU64; TunnelDrop::ALL.len()]);

impl DropCounts {
    pub(crate) fn count(&self, why: TunnelDrop) {
        self.0[why as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self, why: TunnelDrop) -> u64 {
        self.0[why as usize].load(Ordering::Relaxed)
    }
}

/// The in-process ports for plaintext (`inner`) and encrypted (`outer`) packets.
pub(crate) struct Rings {
    inner: Arc<ProcessPort>,
    outer: Arc<ProcessPort>,
    drops: Arc<DropCounts>,
    /// Per worker: true if it was given packets and has not been woken yet.
    given: Vec<bool>,
}

impl Rings {
    pub(crate) fn new(inner: Arc<ProcessPort>, outer: Arc<ProcessPort>, drops: Arc<DropCounts>) -> Rings {
        Rings { given: vec![false; outer.workers().max(1)], inner, outer, drops }
    }

    /// Selects the peer's worker and marks it for wakeup. Using one worker per peer avoids reordering.
    fn worker(&mut self, peer: usize) -> usize {
        let worker = peer % self.given.len();
        self.given[worker] = true;
        worker
    }

    /// Wakes the workers that were given packets.
    pub(crate) fn flush(&mut self) {
        for (worker, given) in self.given.iter_mut().enumerate() {
            if std::mem::take(given) {
                self.outer.wake(worker);
            }
        }
    }
}

impl Wires for Rings {
    fn send(&mut self, ends: Ends, datagram: &[u8]) -> bool {
        let (head, mut header) =
            (DatagramHead { src: ends.local, dst: ends.remote, ecn: 0 }, [0; HEADER_MAX]);
        let worker = self.worker(ends.remote.port().into());
        head.write(datagram, &mut header)
            .is_some_and(|length| self.outer.send(worker, [&header[..length], datagram]))
    }

    fn deliver(&mut self, peer: usize, packet: &[u8]) -> bool {
        let worker = self.worker(peer);
        self.inner.send(worker, [packet, &[]])
    }

    fn dropped(&mut self, why: TunnelDrop) {
        self.drops.count(why);
    }
}
