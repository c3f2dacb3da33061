//! The packet path between the workers and the VPN gateways.
//!
//! [`VpnTunnelRegistry`] carries the inner packets of the tunnel gateway's clients, and [`socket`] carries the outer
//! QUIC packets. [`wireguard`] handles both for WireGuard. Every client packet passes through this crate, so
//! it is optimised for speed. The rest of the gateway is in the daemon.
//!
//! Create [`VpnTunnelRegistry`], attach the workers' port with [`VpnTunnelRegistry::attach_port`], and spawn
//! [`VpnTunnelRegistry::deliver_worker_packets`] for each worker. Register each client with [`VpnTunnelRegistry::register_tunnel`], and pass its
//! packets to [`ClientPacketSink`]. To connect the node's own programs to the tunnels, call
//! [`VpnTunnelRegistry::set_node_access`] and spawn [`VpnTunnelRegistry::serve_node`].
#![forbid(unsafe_code)]

mod node_filter;
mod node_link;
mod rings;
pub mod socket;
pub mod wireguard;

pub use node_filter::NodeAccess;
pub use node_link::{NODE_DEVICE_NAME, NodeDevice};

use dashmap::DashMap;
use ipnet::IpNet;
use node_link::{AttachedDevice, NodeLink};
use rings::{DropCounts, MAX_BATCH_PACKETS, MAX_WORKER_PACKET_BYTES};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tidegate_dataplane::time::{Now, UptimeClock};
use tidegate_gateway::datagram::src_and_dst_addresses;
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_gateway::federation::TunnelId;
use tidegate_gateway::too_big::{OversizeAction, fragment_or_reject_oversized};
use tidegate_gateway_net::packets::TunnelPacketSink;
use tidegate_gateway_net::packets::TunnelSendError;
use tidegate_gateway_net::tunnel::TunnelHandle;
use tidegate_xdp::process_port::{FarEndWaker, InProcessPort};
use tokio::sync::Notify;
use wireguard::WireGuardGateway;

/// Minimum interval between ICMP "too big" errors for one tunnel.
const MIN_TOO_BIG_INTERVAL_MS: u64 = 10;

/// Packet and byte counters for one direction.
#[derive(Default, Debug)]
pub struct TrafficCounters {
    packets: AtomicU64,
    bytes: AtomicU64,
}

impl TrafficCounters {
    fn add(&self, packets: u64, bytes: u64) {
        self.packets.fetch_add(packets, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the packet and byte counts.
    pub fn packets_and_bytes(&self) -> (u64, u64) {
        (self.packets.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// One client's tunnel.
pub struct Tunnel {
    pub id: TunnelId,
    /// Sends packets into the tunnel, and closes it.
    pub handle: TunnelHandle,
    /// The client's IPv4 and IPv6 address.
    pub client_addresses: [Option<IpAddr>; 2],
    /// Traffic from the client and to the client.
    pub traffic_by_direction: [TrafficCounters; 2],
    /// The time of the last packet in either direction, on the node's clock, or 0 if there was none.
    last_packet_ms: AtomicU64,
    /// The time of the last ICMP "too big" error.
    last_icmp_too_big_ms: AtomicU64,
}

impl Tunnel {
    pub fn new(id: TunnelId, handle: TunnelHandle, client_addresses: [Option<IpAddr>; 2]) -> Arc<Tunnel> {
        Arc::new(Tunnel {
            id,
            handle,
            client_addresses,
            traffic_by_direction: Default::default(),
            last_packet_ms: AtomicU64::new(0),
            last_icmp_too_big_ms: AtomicU64::new(0),
        })
    }

    /// Returns the worker for this client. Using a single worker keeps its packets in order.
    fn worker_index(&self, port: &InProcessPort) -> usize {
        self.id.0 as usize % port.worker_count().max(1)
    }

    /// Rate-limits ICMP "too big" errors, which every oversized packet would otherwise trigger. Returns true,
    /// and restarts the interval, if one may be sent now.
    fn take_icmp_too_big_token(&self, now: Now) -> bool {
        let last_ms = self.last_icmp_too_big_ms.load(Ordering::Relaxed);
        let is_allowed = now.0.saturating_sub(last_ms) >= MIN_TOO_BIG_INTERVAL_MS;
        if is_allowed {
            self.last_icmp_too_big_ms.store(now.0, Ordering::Relaxed);
        }
        is_allowed
    }

    /// Returns the time of the last packet in either direction, or `None` if there was none.
    pub fn last_packet_at(&self) -> Option<Now> {
        Some(Now(self.last_packet_ms.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }
}

/// All VPN tunnels on this node: the QUIC tunnels of clients, and the WireGuard device.
pub struct VpnTunnelRegistry {
    clock: UptimeClock,
    /// The in-process port that exchanges inner (plaintext) packets with the workers. Set once the node has a
    /// gateway.
    inner_port: OnceLock<Arc<InProcessPort>>,
    by_id: DashMap<TunnelId, Arc<Tunnel>>,
    tunnels_by_address: DashMap<IpAddr, Arc<Tunnel>>,
    wireguard: Arc<WireGuardGateway>,
    node_link: NodeLink,
    drop_counts: Arc<DropCounts>,
    /// Total traffic from and to clients, including closed tunnels.
    total_traffic_by_direction: [TrafficCounters; 2],
    /// One per worker, notified when the worker has packets for clients.
    packets_ready_by_worker: Vec<Notify>,
}

impl VpnTunnelRegistry {
    pub fn new(clock: UptimeClock, workers: u16) -> Arc<VpnTunnelRegistry> {
        let drop_counts = Arc::<DropCounts>::default();
        Arc::new(VpnTunnelRegistry {
            clock,
            inner_port: OnceLock::new(),
            by_id: DashMap::new(),
            tunnels_by_address: DashMap::new(),
            wireguard: Arc::new(WireGuardGateway::new(clock, drop_counts.clone())),
            node_link: NodeLink::default(),
            drop_counts,
            total_traffic_by_direction: Default::default(),
            packets_ready_by_worker: (0..workers).map(|_| Notify::new()).collect(),
        })
    }

    /// Attaches the port that exchanges packets with the workers. Only the first call has an effect.
    pub fn attach_port(&self, port: Arc<InProcessPort>) {
        let _ = self.inner_port.set(port);
    }

    pub fn wireguard(&self) -> &Arc<WireGuardGateway> {
        &self.wireguard
    }

    /// Registers a tunnel, so that packets to its addresses are sent through it.
    pub fn register_tunnel(&self, tunnel: &Arc<Tunnel>) {
        self.by_id.insert(tunnel.id, tunnel.clone());
        for address in tunnel.client_addresses.iter().flatten() {
            self.tunnels_by_address.insert(*address, tunnel.clone());
        }
    }

    /// Unregisters a tunnel. Addresses that another tunnel has already taken over stay mapped.
    pub fn unregister(&self, id: TunnelId) {
        let Some((_, tunnel)) = self.by_id.remove(&id) else { return };
        for address in tunnel.client_addresses.iter().flatten() {
            self.tunnels_by_address.remove_if(address, |_, current| current.id == id);
        }
    }

    pub fn get(&self, id: TunnelId) -> Option<Arc<Tunnel>> {
        self.by_id.get(&id).map(|tunnel| tunnel.clone())
    }

    /// Returns a snapshot of all registered tunnels, which does not include WireGuard peers.
    pub fn all(&self) -> Vec<Arc<Tunnel>> {
        self.by_id.iter().map(|tunnel| tunnel.clone()).collect()
    }

    /// Closes the tunnels, and sends `reason` to their clients.
    pub fn close(&self, ids: impl IntoIterator<Item = TunnelId>, reason: &str) {
        for tunnel in ids.into_iter().filter_map(|id| self.get(id)) {
            tunnel.handle.close(reason);
        }
    }

    fn count_drop(&self, reason: TunnelDropReason) {
        self.drop_counts.increment(reason);
    }

    /// Returns the drop counts by reason.
    pub fn drop_counts_by_reason(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TunnelDropReason::ALL.into_iter().map(|reason| (reason.into_str(), self.drop_counts.get(reason)))
    }

    /// Returns the packets and bytes from clients and to clients, including WireGuard.
    pub fn packets_and_bytes_by_direction(&self) -> [(u64, u64); 2] {
        let wireguard_traffic =
            self.wireguard.with_device(|device, _| device.rx_tx_packets_and_bytes()).unwrap_or_default();
        [0, 1].map(|direction| {
            let (packets, bytes) = self.total_traffic_by_direction[direction].packets_and_bytes();
            (packets + wireguard_traffic[direction].0, bytes + wireguard_traffic[direction].1)
        })
    }

    /// Sends one worker's packets into their tunnels. Never returns.
    pub async fn deliver_worker_packets(self: Arc<Self>, worker: usize) {
        let mut packet = vec![0; MAX_WORKER_PACKET_BYTES];
        loop {
            self.packets_ready_by_worker[worker].notified().await;
            let Some(port) = self.inner_port.get() else { continue };
            while self.deliver_batch(port, worker, &mut packet) {
                // Yield to the encryption tasks, which run on the same threads.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Replaces the rules for traffic between the tunnels and the node itself.
    pub fn set_node_access(&self, access: impl NodeAccess + 'static) {
        let access: Box<dyn NodeAccess> = Box::new(access);
        self.node_link.access.store(Some(Arc::new(access)));
    }

    /// Connects `device` to the tunnels, and sends the node's own packets into them. Returns if the device
    /// fails, which happens when another program deletes it.
    pub async fn serve_node(self: Arc<Self>, device: NodeDevice) {
        let device: Arc<NodeDevice> = Arc::new(device);
        let _attached: AttachedDevice<'_> = self.node_link.attach(device.clone());
        let mut packet: Vec<u8> = vec![0; MAX_WORKER_PACKET_BYTES];
        while let Ok(length) = device.tun.recv(&mut packet).await {
            self.send_from_node(&packet[..length]);
            // Yield to the tasks that carry forwarded packets.
            tokio::task::yield_now().await;
        }
    }

    fn send_from_node(&self, packet: &[u8]) {
        let now: Now = self.clock.now();
        if self.node_link.admit_outbound(packet, now)
            && !self.wireguard.lock_device().is_some_and(|mut device| device.send(packet))
        {
            self.deliver_packet(packet, &mut None, now);
        }
    }

    /// Delivers up to `MAX_BATCH_PACKETS` packets. Returns true if more may be queued.
    fn deliver_batch(&self, port: &InProcessPort, worker: usize, buffer: &mut [u8]) -> bool {
        let (mut wireguard_device, mut last_tunnel) = (self.wireguard.lock_device(), None);
        let now = self.clock.now();
        let node_access: Option<Arc<Box<dyn NodeAccess>>> = self.node_link.access.load_full();
        for _ in 0..MAX_BATCH_PACKETS {
            let Some(length) = port.receive(worker, buffer) else { return false };
            // The node's addresses come first, because a site's prefix may contain them.
            if let Some(access) = node_access.as_deref()
                && src_and_dst_addresses(&buffer[..length])
                    .is_some_and(|(_, dst)| access.is_node_address(dst.into()))
            {
                if !self.node_link.deliver(&buffer[..length], &**access, now) {
                    self.count_drop(TunnelDropReason::NoTunnel);
                }
            } else if !wireguard_device
                .as_mut()
                .is_some_and(|wireguard_device| wireguard_device.send(&buffer[..length]))
            {
                self.deliver_packet(&buffer[..length], &mut last_tunnel, now);
            }
        }
        true
    }

    fn deliver_packet(&self, packet: &[u8], last_tunnel: &mut Option<Arc<Tunnel>>, now: Now) {
        let Some((_, dst)) = src_and_dst_addresses(packet) else {
            return self.count_drop(TunnelDropReason::Malformed);
        };
        // Consecutive packets often go to the same tunnel, so reuse the last lookup.
        if !last_tunnel.as_ref().is_some_and(|tunnel| tunnel.client_addresses.contains(&Some(dst))) {
            *last_tunnel = self.tunnels_by_address.get(&dst).map(|tunnel| tunnel.clone());
        }
        let Some(tunnel) = last_tunnel else { return self.count_drop(TunnelDropReason::NoTunnel) };
        match tunnel.handle.send(packet) {
            Ok(()) => {
                tunnel.traffic_by_direction[1].add(1, packet.len() as u64);
                self.total_traffic_by_direction[1].add(1, packet.len() as u64);
                tunnel.last_packet_ms.store(now.0, Ordering::Relaxed);
            }
            Err(TunnelSendError::TooLarge { mtu }) => match fragment_or_reject_oversized(packet, mtu) {
                OversizeAction::Fragments(fragments) => {
                    for fragment in &fragments {
                        // A fragment may be lost like any other packet.
                        let _ = tunnel.handle.send(fragment);
                    }
                }
                other => {
                    self.count_drop(TunnelDropReason::TooBig);
                    if let OversizeAction::IcmpError(error) = other
                        && tunnel.take_icmp_too_big_token(now)
                    {
                        self.inject_icmp_error(tunnel, &error);
                    }
                }
            },
            Err(TunnelSendError::Closed) => self.count_drop(TunnelDropReason::NoTunnel),
        }
    }
}

impl VpnTunnelRegistry {
    /// Injects an ICMP error as if the VPN client had sent it. The dataplane matches it to the session, and
    /// forwards it to the host that sent the oversized packet.
    fn inject_icmp_error(&self, tunnel: &Tunnel, error: &[u8]) {
        let Some(port) = self.inner_port.get() else { return };
        let worker = tunnel.worker_index(port);
        if port.send(worker, [error, &[]]) {
            port.wake_worker(worker);
        }
    }
}

impl FarEndWaker for VpnTunnelRegistry {
    fn notify_packets_ready(&self, worker: usize) {
        if let Some(packets_ready) = self.packets_ready_by_worker.get(worker) {
            packets_ready.notify_one();
        }
    }

    /// Does nothing: a client's packets are dropped when the worker's queue is full, as on any link.
    fn notify_space_available(&self, _: usize) {}
}

/// Validates one client's packets and passes them to a worker. Dropping it unregisters the tunnel.
pub struct ClientPacketSink {
    pub tunnels: Arc<VpnTunnelRegistry>,
    pub tunnel: Arc<Tunnel>,
    /// The permitted destinations, or `None` to rely on the policy alone.
    pub allowed_destinations: Option<Arc<[IpNet]>>,
    /// The last destination that matched `allowed_destinations`, as a cache.
    pub last_allowed_dst: Option<IpAddr>,
    /// Packets and bytes since the last flush.
    pub unflushed_packets_and_bytes: (u64, u64),
    /// Called when the client disconnects.
    pub on_disconnect: Box<dyn Fn(TunnelId) + Send + Sync>,
}

impl ClientPacketSink {
    fn validate_packet(&mut self, packet: &[u8]) -> Result<(), TunnelDropReason> {
        let (src, dst) = src_and_dst_addresses(packet).ok_or(TunnelDropReason::Malformed)?;
        if !self.tunnel.client_addresses.contains(&Some(src)) {
            return Err(TunnelDropReason::SourceNotAllowed);
        }
        let Some(allowed_destinations) =
            self.allowed_destinations.as_ref().filter(|_| self.last_allowed_dst != Some(dst))
        else {
            return Ok(());
        };
        if !allowed_destinations.iter().any(|target| target.contains(&dst)) {
            return Err(TunnelDropReason::TargetNotAllowed);
        }
        self.last_allowed_dst = Some(dst);
        Ok(())
    }
}

impl TunnelPacketSink for ClientPacketSink {
    fn deliver(&mut self, packet: &[u8]) {
        if let Err(reason) = self.validate_packet(packet) {
            return self.tunnels.count_drop(reason);
        }
        let Some(port) = self.tunnels.inner_port.get() else { return };
        if port.send(self.tunnel.worker_index(port), [packet, &[]]) {
            self.unflushed_packets_and_bytes.0 += 1;
            self.unflushed_packets_and_bytes.1 += packet.len() as u64;
        } else {
            self.tunnels.count_drop(TunnelDropReason::WorkerQueueFull);
        }
    }

    fn flush(&mut self) {
        let (packets, bytes) = std::mem::take(&mut self.unflushed_packets_and_bytes);
        let Some(port) = self.tunnels.inner_port.get().filter(|_| packets > 0) else { return };
        port.wake_worker(self.tunnel.worker_index(port));
        self.tunnel.traffic_by_direction[0].add(packets, bytes);
        self.tunnels.total_traffic_by_direction[0].add(packets, bytes);
        self.tunnel.last_packet_ms.store(self.tunnels.clock.now().0, Ordering::Relaxed);
    }
}

impl Drop for ClientPacketSink {
    fn drop(&mut self) {
        self.tunnels.unregister(self.tunnel.id);
        (self.on_disconnect)(self.tunnel.id);
    }
}
