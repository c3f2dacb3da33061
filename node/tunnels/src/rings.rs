//! The rings between the WireGuard device and the workers, and the tunnels' drop counters.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_dataplane::time::Now;
use tidegate_gateway::datagram::{DatagramHeader, MAX_HEADER_LEN};
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_gateway::narrow_path::{
    DatagramFragment, PacketTooBig, PathMtuCache, Reassembler, send_ipv6_fragments,
};
use tidegate_gateway::wireguard::{Device, DeviceOutput, UdpEndpoints};
use tidegate_xdp::process_port::InProcessPort;

/// Maximum size of a packet from a worker to the gateway.
pub(crate) const MAX_WORKER_PACKET_BYTES: usize = 4_096;
/// Maximum number of packets that a task takes from one worker before yielding.
pub(crate) const MAX_BATCH_PACKETS: usize = 64;

/// Drop counts by reason, for all tunnels.
#[derive(Default)]
pub(crate) struct DropCounts([AtomicU64; TunnelDropReason::ALL.len()]);

impl DropCounts {
    pub(crate) fn increment(&self, reason: TunnelDropReason) {
        self.0[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self, reason: TunnelDropReason) -> u64 {
        self.0[reason as usize].load(Ordering::Relaxed)
    }
}

/// Generates IP identifications that count up for each destination from a secret start, so that they repeat
/// as late as possible and other hosts cannot predict them (RFC 7739 section 5.3).
struct IdentificationGenerator {
    hasher: RandomState,
    counters: Vec<u32>,
}

impl IdentificationGenerator {
    const COUNTER_COUNT: usize = 2_048;

    fn new() -> IdentificationGenerator {
        IdentificationGenerator { hasher: RandomState::new(), counters: vec![0; Self::COUNTER_COUNT] }
    }

    fn next_for(&mut self, destination: IpAddr) -> u32 {
        let hash: u64 = self.hasher.hash_one(destination);
        let counter: &mut u32 = &mut self.counters[hash as usize % Self::COUNTER_COUNT];
        *counter = counter.wrapping_add(1);
        counter.wrapping_add((hash >> 32) as u32)
    }
}

/// The in-process ports for plaintext (`plaintext_port`) and encrypted (`encrypted_port`) packets.
pub(crate) struct GatewayRings {
    plaintext_port: Arc<InProcessPort>,
    encrypted_port: Arc<InProcessPort>,
    drop_counts: Arc<DropCounts>,
    /// Per worker: true if it was given packets and has not been woken yet.
    needs_wakeup_by_worker: Vec<bool>,
    identifications: IdentificationGenerator,
    path_mtus: PathMtuCache,
    reassembler: Reassembler,
}

impl GatewayRings {
    pub(crate) fn new(
        plaintext_port: Arc<InProcessPort>,
        encrypted_port: Arc<InProcessPort>,
        drop_counts: Arc<DropCounts>,
    ) -> GatewayRings {
        GatewayRings {
            needs_wakeup_by_worker: vec![false; encrypted_port.worker_count().max(1)],
            plaintext_port,
            encrypted_port,
            drop_counts,
            identifications: IdentificationGenerator::new(),
            path_mtus: PathMtuCache::default(),
            reassembler: Reassembler::default(),
        }
    }

    /// Handles a packet from a worker that is not a whole UDP datagram. Returns the reassembled packet if
    /// this one is the fragment that completes it.
    pub(crate) fn receive_fragment_or_error(
        &mut self,
        packet: &[u8],
        device: &Device,
        now: Now,
    ) -> Option<Vec<u8>> {
        if let Some(fragment) = DatagramFragment::parse(packet) {
            return self
                .reassembler
                .add(&fragment, now, || self.drop_counts.increment(TunnelDropReason::ReassemblyFailed));
        }
        let reason: TunnelDropReason = match PacketTooBig::parse(packet) {
            // An off-path attacker would have to guess the session index in the quote.
            Some(error) if device.is_current_datagram(error.remote, error.quoted_payload) => {
                self.path_mtus.lower(error.remote.ip(), error.mtu, now);
                TunnelDropReason::TooBig
            }
            Some(_) => TunnelDropReason::NoKeys,
            None => TunnelDropReason::Malformed,
        };
        self.drop_counts.increment(reason);
        None
    }

    /// Removes old path MTUs and overdue incomplete datagrams.
    pub(crate) fn expire(&mut self, now: Now) {
        self.path_mtus.expire(now);
        self.reassembler.expire(now, || self.drop_counts.increment(TunnelDropReason::ReassemblyFailed));
    }

    /// Selects the peer's worker and marks it for wakeup. Using one worker per peer avoids reordering.
    fn select_worker_and_mark_wakeup(&mut self, peer: usize) -> usize {
        let worker = peer % self.needs_wakeup_by_worker.len();
        self.needs_wakeup_by_worker[worker] = true;
        worker
    }

    /// Wakes the workers that were given packets.
    pub(crate) fn flush(&mut self) {
        for (worker, needs_wakeup) in self.needs_wakeup_by_worker.iter_mut().enumerate() {
            if std::mem::take(needs_wakeup) {
                self.encrypted_port.wake_worker(worker);
            }
        }
    }
}

impl DeviceOutput for GatewayRings {
    fn send_datagram(&mut self, endpoints: UdpEndpoints, ecn: u8, datagram: &[u8]) -> bool {
        let header: DatagramHeader = DatagramHeader { src: endpoints.local, dst: endpoints.remote, ecn };
        let identification: u32 = self.identifications.next_for(endpoints.remote.ip());
        let mut headers: [u8; MAX_HEADER_LEN] = [0; MAX_HEADER_LEN];
        let Some(headers_len) = header.write_fragmentable(identification as u16, datagram, &mut headers)
        else {
            return false;
        };
        let worker: usize = self.select_worker_and_mark_wakeup(endpoints.remote.port().into());
        // Only IPv6 addresses have a path MTU.
        match self.path_mtus.get(endpoints.remote.ip()) {
            Some(mtu) if headers_len + datagram.len() > mtu => {
                send_ipv6_fragments(&headers, datagram, mtu, identification, |parts| {
                    self.encrypted_port.send(worker, parts)
                })
            }
            _ => self.encrypted_port.send(worker, [&headers[..headers_len], datagram]),
        }
    }

    fn deliver_decrypted(&mut self, peer: usize, packet: &[u8]) -> bool {
        let worker = self.select_worker_and_mark_wakeup(peer);
        self.plaintext_port.send(worker, [packet, &[]])
    }

    fn count_drop(&mut self, reason: TunnelDropReason) {
        self.drop_counts.increment(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifications_do_not_repeat_early() {
        // Fails if two datagrams in flight can share an identification, which would mix their fragments.
        let (mut generator, peer) = (IdentificationGenerator::new(), IpAddr::from([192, 0, 2, 1]));
        let seen: std::collections::BTreeSet<u16> =
            (0..65_536).map(|_| generator.next_for(peer) as u16).collect();
        assert_eq!(seen.len(), 65_536);
    }
}
