//! The rings between WireGuard's device and the workers, and what is dropped on the way.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_gateway::datagram::{DatagramHead, HEADER_MAX};
use tidegate_gateway::drops::TunnelDrop;
use tidegate_gateway::wireguard::{Ends, Wires};
use tidegate_xdp::process_port::ProcessPort;

/// Longest packet that workers send to the gateway.
pub(crate) const PACKET_MAX: usize = 4_096;
/// Packets of one worker that a task takes before others have their turn.
pub(crate) const BATCH: usize = 64;

/// Dropped packets of all tunnels.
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

/// The ports of what is inside tunnels, and of what carries it.
pub(crate) struct Rings {
    inner: Arc<ProcessPort>,
    outer: Arc<ProcessPort>,
    drops: Arc<DropCounts>,
    /// Workers that were given packets, and are not woken yet.
    given: Vec<bool>,
}

impl Rings {
    pub(crate) fn new(inner: Arc<ProcessPort>, outer: Arc<ProcessPort>, drops: Arc<DropCounts>) -> Rings {
        Rings { given: vec![false; outer.workers().max(1)], inner, outer, drops }
    }

    /// All of one peer by one worker: they must not change places.
    fn worker(&mut self, peer: usize) -> usize {
        let worker = peer % self.given.len();
        self.given[worker] = true;
        worker
    }

    /// Wakes those that were given packets.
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
