//! The packet path between the workers and the VPN gateways.
//!
//! [`Tunnels`] carries the inner packets of the tunnel gateway's clients, and [`socket`] carries the outer
//! QUIC packets. [`wireguard`] handles both for WireGuard. Every client packet passes through this crate, so
//! it is optimised for speed. The rest of the gateway is in the daemon.
//!
//! Create [`Tunnels`], attach the workers' port with [`Tunnels::join`], and spawn [`Tunnels::deliver`] for
//! each worker. Register each client with [`Tunnels::add`], and pass its packets to [`ClientPackets`].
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

/// Minimum interval between ICMP "too big" errors for one tunnel.
const TELL_EVERY_MS: u64 = 10;

/// Packet and byte counters for one direction.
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

    /// Returns the packet and byte counts.
    pub fn get(&self) -> (u64, u64) {
        (self.packets.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// One client's tunnel.
pub struct Tunnel {
    pub id: TunnelId,
    /// Sends packets into the tunnel, and closes it.
    pub handle: TunnelHandle,
    /// The client's IPv4 and IPv6 address.
    pub addresses: [Option<IpAddr>; 2],
    /// Traffic from the client and to the client.
    pub traffic: [Traffic; 2],
    /// The time of the last packet in either direction, on the node's clock, or 0 if there was none.
    last_packet_ms: AtomicU64,
    /// The time of the last ICMP "too big" error.
    last_told_ms: AtomicU64,
}

impl Tunnel {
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

    /// Returns the worker for this client. Using a single worker keeps its packets in order.
    fn worker(&self, port: &ProcessPort) -> usize {
        self.id.0 as usize % port.workers().max(1)
    }

    /// Rate-limits ICMP "too big" errors, which every oversized packet would otherwise trigger. Returns true,
    /// and restarts the interval, if one may be sent now.
    fn may_tell(&self, now: Now) -> bool {
        let last = self.last_told_ms.load(Ordering::Relaxed);
        let may = now.0.saturating_sub(last) >= TELL_EVERY_MS;
        if may {
            self.last_told_ms.store(now.0, Ordering::Relaxed);
        }
        may
    }

    /// Returns the time of the last packet in either direction, or `None` if there was none.
    pub fn last_packet(&self) -> Option<Now> {
        Some(Now(self.last_packet_ms.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }
}

/// All VPN tunnels on this node: the QUIC tunnels of clients, and the WireGuard device.
pub struct Tunnels {
    started: Started,
    /// The in-process port that exchanges inner (plaintext) packets with the workers. Set once the node has a
    /// gateway.
    port: OnceLock<Arc<ProcessPort>>,
    by_id: DashMap<TunnelId, Arc<Tunnel>>,
    by_address: DashMap<IpAddr, Arc<Tunnel>>,
    wireguard: Arc<WireGuard>,
    drops: Arc<DropCounts>,
    /// Total traffic from and to clients, including closed tunnels.
    total: [Traffic; 2],
    /// One per worker, notified when the worker has packets for clients.
    arrivals: Vec<Notify>,
}

impl Tunnels {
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

    /// Attaches the port that exchanges packets with the workers. Only the first call has an effect.
    pub fn join(&self, port: Arc<ProcessPort>) {
        let _ = self.port.set(port);
    }

    pub fn wireguard(&self) -> &Arc<WireGuard> {
        &self.wireguard
    }

    /// Registers a tunnel, so that packets to its addresses are sent through it.
    pub fn add(&self, tunnel: &Arc<Tunnel>) {
        self.by_id.insert(tunnel.id, tunnel.clone());
        for address in tunnel.addresses.iter().flatten() {
            self.by_address.insert(*address, tunnel.clone());
        }
    }

    /// Unregisters a tunnel. Addresses that another tunnel has already taken over stay mapped.
    pub fn remove(&self, id: TunnelId) {
        let Some((_, tunnel)) = self.by_id.remove(&id) else { return };
        for address in tunnel.addresses.iter().flatten() {
            self.by_address.remove_if(address, |_, now| now.id == id);
        }
    }

    pub fn get(&self, id: TunnelId) -> Option<Arc<Tunnel>> {
        self.by_id.get(&id).map(|tunnel| tunnel.clone())
    }

    /// Returns a snapshot of all registered tunnels, which does not include WireGuard peers.
    pub fn all(&self) -> Vec<Arc<Tunnel>> {
        self.by_id.iter().map(|tunnel| tunnel.clone()).collect()
    }

    /// Closes the tunnels, and sends `why` to their clients.
    pub fn close(&self, ids: impl IntoIterator<Item = TunnelId>, why: &str) {
        for tunnel in ids.into_iter().filter_map(|id| self.get(id)) {
            tunnel.handle.close(why);
        }
    }

    fn drop_packet(&self, why: TunnelDrop) {
        self.drops.count(why);
    }

    /// Returns the drop counts by reason.
    pub fn drops(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TunnelDrop::ALL.into_iter().map(|why| (why.name(), self.drops.get(why)))
    }

    /// Returns the packets and bytes from clients and to clients, including WireGuard.
    pub fn total(&self) -> [(u64, u64); 2] {
        let of_peers = self.wireguard.look(|device, _| device.traffic()).unwrap_or_default();
        [0, 1].map(|way| {
            let (packets, bytes) = self.total[way].get();
            (packets + of_peers[way].0, bytes + of_peers[way].1)
        })
    }

    /// Sends one worker's packets into their tunnels. Never returns.
    pub async fn deliver(self: Arc<Self>, worker: usize) {
        let mut packet = vec![0; PACKET_MAX];
        loop {
            self.arrivals[worker].notified().await;
            let Some(port) = self.port.get() else { continue };
            while self.deliver_batch(port, worker, &mut packet) {
                // Yield to the encryption tasks, which run on the same threads.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Delivers up to `BATCH` packets, using `room` as the buffer. Returns true if more may be queued.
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
        // Consecutive packets often go to the same tunnel, so reuse the last lookup.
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
                        // A fragment may be lost like any other packet.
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
    /// Injects an ICMP error as if the VPN client had sent it. The dataplane matches it to the session, and
    /// forwards it to the host that sent the oversized packet.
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

    /// Does nothing: a client's packets are dropped when the worker's queue is full, as on any link.
    fn has_room(&self, _: usize) {}
}

/// Validates one client's packets and passes them to a worker. Dropping it unregisters the tunnel.
pub struct ClientPackets {
    pub tunnels: Arc<Tunnels>,
    /// This client's tunnel.
    pub tunnel: Arc<Tunnel>,
    /// The permitted destinations, or `None` to rely on the policy alone.
    pub targets: Option<Arc<[IpNet]>>,
    /// The last destination that matched `targets`, as a cache.
    pub allowed: Option<IpAddr>,
    /// Packets and bytes since the last flush.
    pub count: (u64, u64),
    /// Called when the client disconnects.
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
