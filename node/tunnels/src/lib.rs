//! Packets between the workers and the tunnel gateway's connections: those inside tunnels here, those that carry them in
//! [`socket`], and both of WireGuard in [`wireguard`]. Everything else about the gateway is the daemon's; this is what each packet of a client passes, and
//! optimised for it.
#![forbid(unsafe_code)]

pub mod socket;
pub mod wireguard;
mod wires;

use dashmap::DashMap;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tidegate_dataplane::time::{Now, Started};
use tidegate_gateway::datagram::addresses;
use tidegate_gateway::drops::TunnelDrop;
use tidegate_gateway::federation::TunnelId;
use tidegate_gateway::too_big::{TooLong, too_long};
use tidegate_gateway_net::packets::InnerPackets;
use tidegate_gateway_net::packets::NotSent;
use tidegate_gateway_net::tunnel::TunnelHandle;
use tidegate_xdp::process_port::{FarEnd, ProcessPort};
use tokio::sync::Notify;
use wireguard::WireGuard;
use wires::{BATCH, DropCounts, PACKET_MAX};

/// Between two errors about packets for one client that were too long.
const TELL_EVERY_MS: u64 = 10;

/// Packets and bytes in one direction.
#[derive(Default, Debug)]
pub struct Traffic {
    packets: AtomicU64,
    bytes: AtomicU64,
}

impl Traffic {
    fn add(&self, packets: u64, bytes: u64) {
        self.packets.fetch_add(packets, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Packets and bytes.
    pub fn get(&self) -> (u64, u64) {
        (self.packets.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// One tunnel.
pub struct Tunnel {
    /// Its number.
    pub id: TunnelId,
    /// Sends into it, and closes it.
    pub handle: TunnelHandle,
    /// The client's, IPv4 and IPv6.
    pub addresses: [Option<IpAddr>; 2],
    /// From the client, and to it.
    pub traffic: [Traffic; 2],
    /// When something passed last, by the node's clock.
    last_packet_ms: AtomicU64,
    /// When a sender was told last that its packet was too long.
    last_told_ms: AtomicU64,
}

impl Tunnel {
    /// One that nothing has passed yet.
    pub fn new(id: TunnelId, handle: TunnelHandle, addresses: [Option<IpAddr>; 2]) -> Arc<Tunnel> {
        Arc::new(Tunnel {
            id,
            handle,
            addresses,
            traffic: Default::default(),
            last_packet_ms: AtomicU64::new(0),
            last_told_ms: AtomicU64::new(0),
        })
    }

    /// All packets of a client go to one worker, in order.
    fn worker(&self, port: &ProcessPort) -> usize {
        self.id.0 as usize % port.workers().max(1)
    }

    /// Whether a sender may be told now that its packet was too long: each one that goes on asks for another error.
    fn may_tell(&self, now: Now) -> bool {
        let last = self.last_told_ms.load(Ordering::Relaxed);
        let may = now.0.saturating_sub(last) >= TELL_EVERY_MS;
        if may {
            self.last_told_ms.store(now.0, Ordering::Relaxed);
        }
        may
    }

    /// When something passed last; `None`: nothing has.
    pub fn last_packet(&self) -> Option<Now> {
        Some(Now(self.last_packet_ms.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }
}

/// All of them.
pub struct Tunnels {
    started: Started,
    /// Where workers take clients' packets, and leave those for them. There once the node has a gateway.
    port: OnceLock<Arc<ProcessPort>>,
    by_id: DashMap<TunnelId, Arc<Tunnel>>,
    by_address: DashMap<IpAddr, Arc<Tunnel>>,
    wireguard: Arc<WireGuard>,
    drops: Arc<DropCounts>,
    /// Of all tunnels, those that ended included.
    total: [Traffic; 2],
    /// By worker: there are packets for clients.
    arrivals: Vec<Notify>,
}

impl Tunnels {
    /// None yet.
    pub fn new(started: Started, workers: u16) -> Arc<Tunnels> {
        let drops = Arc::<DropCounts>::default();
        Arc::new(Tunnels {
            started,
            port: OnceLock::new(),
            by_id: DashMap::new(),
            by_address: DashMap::new(),
            wireguard: Arc::new(WireGuard::new(started, drops.clone())),
            drops,
            total: Default::default(),
            arrivals: (0..workers).map(|_| Notify::new()).collect(),
        })
    }

    /// Packets come and go by this port from now on.
    pub fn join(&self, port: Arc<ProcessPort>) {
        let _ = self.port.set(port);
    }

    /// Those of WireGuard.
    pub fn wireguard(&self) -> &Arc<WireGuard> {
        &self.wireguard
    }

    /// Packets for the tunnel's addresses go into it from now on.
    pub fn add(&self, tunnel: &Arc<Tunnel>) {
        self.by_id.insert(tunnel.id, tunnel.clone());
        for address in tunnel.addresses.iter().flatten() {
            self.by_address.insert(*address, tunnel.clone());
        }
    }

    /// It is gone; its addresses may be another one's already.
    pub fn remove(&self, id: TunnelId) {
        let Some((_, tunnel)) = self.by_id.remove(&id) else { return };
        for address in tunnel.addresses.iter().flatten() {
            self.by_address.remove_if(address, |_, now| now.id == id);
        }
    }

    /// One of them.
    pub fn get(&self, id: TunnelId) -> Option<Arc<Tunnel>> {
        self.by_id.get(&id).map(|tunnel| tunnel.clone())
    }

    /// All of them, as they are now.
    pub fn all(&self) -> Vec<Arc<Tunnel>> {
        self.by_id.iter().map(|tunnel| tunnel.clone()).collect()
    }

    /// Ends tunnels; their clients are told why.
    pub fn close(&self, ids: impl IntoIterator<Item = TunnelId>, why: &str) {
        for tunnel in ids.into_iter().filter_map(|id| self.get(id)) {
            tunnel.handle.close(why);
        }
    }

    fn drop_packet(&self, why: TunnelDrop) {
        self.drops.count(why);
    }

    /// Dropped packets by reason.
    pub fn drops(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TunnelDrop::ALL.into_iter().map(|why| (why.name(), self.drops.get(why)))
    }

    /// Packets and bytes from clients, and to them.
    pub fn total(&self) -> [(u64, u64); 2] {
        let of_peers = self.wireguard.look(|device, _| device.traffic()).unwrap_or_default();
        [0, 1].map(|way| {
            let (packets, bytes) = self.total[way].get();
            (packets + of_peers[way].0, bytes + of_peers[way].1)
        })
    }

    /// Brings what one worker has for clients into their tunnels. Never ends.
    pub async fn deliver(self: Arc<Self>, worker: usize) {
        let mut packet = vec![0; PACKET_MAX];
        loop {
            self.arrivals[worker].notified().await;
            let Some(port) = self.port.get() else { continue };
            while self.deliver_batch(port, worker, &mut packet) {
                // Others have their turn: whoever encrypts the packets runs on the same threads.
                tokio::task::yield_now().await;
            }
        }
    }

    /// `true`: more may wait.
    fn deliver_batch(&self, port: &ProcessPort, worker: usize, room: &mut [u8]) -> bool {
        let (mut peers, mut last) = (self.wireguard.batch(), None);
        let now = self.started.reading();
        for _ in 0..BATCH {
            let Some(length) = port.receive(worker, room) else { return false };
            if !peers.as_mut().is_some_and(|peers| peers.send(&room[..length])) {
                self.deliver_one(&room[..length], &mut last, now);
            }
        }
        true
    }

    fn deliver_one(&self, packet: &[u8], last: &mut Option<Arc<Tunnel>>, now: Now) {
        let Some((_, dst)) = addresses(packet) else { return self.drop_packet(TunnelDrop::Malformed) };
        // Packets come in runs.
        if !last.as_ref().is_some_and(|tunnel| tunnel.addresses.contains(&Some(dst))) {
            *last = self.by_address.get(&dst).map(|tunnel| tunnel.clone());
        }
        let Some(tunnel) = last else { return self.drop_packet(TunnelDrop::NoTunnel) };
        match tunnel.handle.send(packet) {
            Ok(()) => {
                tunnel.traffic[1].add(1, packet.len() as u64);
                self.total[1].add(1, packet.len() as u64);
                tunnel.last_packet_ms.store(now.0, Ordering::Relaxed);
            }
            Err(NotSent::TooLarge { longest }) => match too_long(packet, longest) {
                TooLong::Pieces(pieces) => {
                    for piece in &pieces {
                        // Like any packet, it may be lost.
                        let _ = tunnel.handle.send(piece);
                    }
                }
                other => {
                    self.drop_packet(TunnelDrop::TooBig);
                    if let TooLong::Told(error) = other
                        && tunnel.may_tell(now)
                    {
                        self.tell_sender(tunnel, &error);
                    }
                }
            },
            Err(NotSent::Closed) => self.drop_packet(TunnelDrop::NoTunnel),
        }
    }
}

impl Tunnels {
    /// An ICMP error goes back as if the client had sent it: the session leads it to who sent the packet.
    fn tell_sender(&self, tunnel: &Tunnel, error: &[u8]) {
        let Some(port) = self.port.get() else { return };
        let worker = tunnel.worker(port);
        if port.send(worker, [error, &[]]) {
            port.wake(worker);
        }
    }
}

impl FarEnd for Tunnels {
    fn has_packets(&self, worker: usize) {
        if let Some(arrivals) = self.arrivals.get(worker) {
            arrivals.notify_one();
        }
    }

    /// A client's packets are dropped when a worker has no room, as on any link.
    fn has_room(&self, _: usize) {}
}

/// Takes what one client sends.
pub struct ClientPackets {
    /// All of the node.
    pub tunnels: Arc<Tunnels>,
    /// The client's.
    pub tunnel: Arc<Tunnel>,
    /// What it reaches; `None`: everything that policy permits.
    pub targets: Option<Arc<[IpNet]>>,
    /// The destination that was allowed last.
    pub allowed: Option<IpAddr>,
    /// Since the last flush.
    pub count: (u64, u64),
    /// Is told when the client is gone.
    pub gone: Box<dyn Fn(TunnelId) + Send + Sync>,
}

impl ClientPackets {
    fn check(&mut self, packet: &[u8]) -> Result<(), TunnelDrop> {
        let (src, dst) = addresses(packet).ok_or(TunnelDrop::Malformed)?;
        if !self.tunnel.addresses.contains(&Some(src)) {
            return Err(TunnelDrop::ForeignSource);
        }
        let Some(targets) = self.targets.as_ref().filter(|_| self.allowed != Some(dst)) else {
            return Ok(());
        };
        if !targets.iter().any(|target| target.contains(&dst)) {
            return Err(TunnelDrop::NoTarget);
        }
        self.allowed = Some(dst);
        Ok(())
    }
}

impl InnerPackets for ClientPackets {
    fn take(&mut self, packet: &[u8]) {
        if let Err(why) = self.check(packet) {
            return self.tunnels.drop_packet(why);
        }
        let Some(port) = self.tunnels.port.get() else { return };
        if port.send(self.tunnel.worker(port), [packet, &[]]) {
            self.count.0 += 1;
            self.count.1 += packet.len() as u64;
        } else {
            self.tunnels.drop_packet(TunnelDrop::WorkerFull);
        }
    }

    fn flush(&mut self) {
        let (packets, bytes) = std::mem::take(&mut self.count);
        let Some(port) = self.tunnels.port.get().filter(|_| packets > 0) else { return };
        port.wake(self.tunnel.worker(port));
        self.tunnel.traffic[0].add(packets, bytes);
        self.tunnels.total[0].add(packets, bytes);
        self.tunnel.last_packet_ms.store(self.tunnels.started.reading().0, Ordering::Relaxed);
    }
}

impl Drop for ClientPackets {
    fn drop(&mut self) {
        self.tunnels.remove(self.tunnel.id);
        (self.gone)(self.tunnel.id);
    }
}
