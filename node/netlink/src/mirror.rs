//! The mirror task, which subscribes to netlink events, dumps the kernel's tables and keeps them current.
//!
//! Routes and neighbours are updated one event at a time. Link, address and rule events trigger a dump of those small
//! tables, a few milliseconds after a burst begins. Routes are dumped only after lost events, and after the changes of
//! links and addresses that make the kernel change routes silently.

use super::connections::{NetlinkConnections, PendingMirrorRefresh, open_netlink_connections, sleep_until};
use super::derive::{
    ForwardingState, PortZoneBinding, build_snapshot, derive_forwarding_state, port_ids_by_ifindex,
};
use super::kernel::KernelTables;
use super::route_tracker::RouteTracker;
use super::rules::read_rules;
use super::tunnels::TunnelRoutes;
use super::xfrm::XfrmConnection;
use super::{multicast, parse, sysctl};
use crate::error::MirrorError;
use futures::future::OptionFuture;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::link::{LinkAttribute, LinkEvent};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::AsyncSocketExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_config::MulticastConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::{NeighbourTable, PortId, RouteSnapshot};
use tidegate_util::lock;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// After publishing, the mirror waits for this multiple of the time that it took, and within this range.
const PAUSE_MULTIPLE: u32 = 5;
const PAUSE_RANGE: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(50)];
/// A dump of up to this many prefixes is quick, so a change of a link and its effect on the routes are published together.
const SMALL_TABLE_PREFIXES_MAX: usize = 1_000;
const SMALL_TABLE_DUMP_WAIT_MAX: Duration = Duration::from_millis(50);
/// The kernel does not announce changes of the multipath hash policy, or of an interface's IPv6 MTU.
const SYSCTL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum delay before reconnecting.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before reconnecting. A connection that lasts this long resets the backoff.
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The state that the mirror publishes.
#[derive(Clone, Debug)]
pub struct MirrorUpdate {
    pub forwarding_state: Arc<ForwardingState>,
    /// The snapshot built from `forwarding_state`.
    pub snapshot: Arc<RouteSnapshot>,
    /// Stale neighbours on the ports, which must be confirmed if they are used.
    pub stale_neighbours: NeighbourTable,
}

/// The mirror's health and counters.
#[derive(Clone, Debug, Default)]
pub struct MirrorStatus {
    /// True if the tables have been read since the mirror last connected.
    pub in_sync: bool,
    /// The reason that the mirror is not tracking the kernel.
    pub error: Option<String>,
    /// Number of full rereads after lost events or a broken connection.
    pub full_resync_count: u64,
    /// Number of changes that only polling has found.
    pub changes_without_netlink_event: u64,
    /// The time since which the routes may have differed from the kernel's.
    pub behind_since: Option<Instant>,
}

/// Inputs from the rest of the daemon.
#[derive(Debug, Default)]
struct MirrorInputs {
    port_zone_bindings: Vec<PortZoneBinding>,
    ifindex_by_open_port: BTreeMap<PortId, u32>,
    not_forwarding_ports: BTreeSet<PortId>,
    forwarding_mtus: BTreeMap<PortId, u32>,
    tunnel_routes: TunnelRoutes,
    /// MAC addresses at which other nodes answer for virtual addresses. The kernel does not learn these.
    virtual_address_macs: BTreeMap<(PortId, Addr), Mac>,
}

/// A handle for setting the mirror's inputs and subscribing to its updates.
#[derive(Clone)]
pub struct MirrorHandle {
    inputs: Arc<Mutex<MirrorInputs>>,
    status: Arc<Mutex<MirrorStatus>>,
    inputs_changed: Arc<Notify>,
    offloads_changed: Arc<Notify>,
    updates: watch::Receiver<MirrorUpdate>,
}

impl MirrorHandle {
    /// Replaces the ports and their zones.
    pub fn set_bindings(&self, bindings: Vec<PortZoneBinding>) {
        let mut inputs = lock(&self.inputs);
        if inputs.port_zone_bindings != bindings {
            inputs.port_zone_bindings = bindings;
            drop(inputs);
            self.inputs_changed.notify_one();
        }
    }

    /// Records the ifindex on which a port is open, or `None` if it is closed.
    pub fn set_port_open(&self, port: PortId, ifindex: Option<u32>) {
        let mut inputs = lock(&self.inputs);
        let before = match ifindex {
            Some(ifindex) => inputs.ifindex_by_open_port.insert(port, ifindex),
            None => inputs.ifindex_by_open_port.remove(&port),
        };
        drop(inputs);
        if before != ifindex {
            self.inputs_changed.notify_one();
        }
    }

    /// Marks several ports as open, each on the given ifindex, in a single update.
    pub fn mark_ports_open(&self, ports: &[(PortId, u32)]) {
        if !ports.is_empty() {
            lock(&self.inputs).ifindex_by_open_port.extend(ports.iter().copied());
            self.inputs_changed.notify_one();
        }
    }

    /// Records whether the dataplane has found that a port does not forward.
    pub fn set_port_not_forwarding(&self, port: PortId, is_not_forwarding: bool) {
        let has_changed: bool = match is_not_forwarding {
            true => lock(&self.inputs).not_forwarding_ports.insert(port),
            false => lock(&self.inputs).not_forwarding_ports.remove(&port),
        };
        if has_changed {
            self.inputs_changed.notify_one();
        }
    }

    /// Records the largest packet that a port can forward, or `None` if only its interface's MTU limits it.
    pub fn set_port_forwarding_mtu(&self, port: PortId, mtu: Option<u32>) {
        let before: Option<u32> = match mtu {
            Some(mtu) => lock(&self.inputs).forwarding_mtus.insert(port, mtu),
            None => lock(&self.inputs).forwarding_mtus.remove(&port),
        };
        if before != mtu {
            self.inputs_changed.notify_one();
        }
    }

    /// Records the MAC address at which another node answers for a virtual address.
    pub fn set_virtual_address_mac(&self, port: PortId, address: Addr, mac: Mac) {
        let before = lock(&self.inputs).virtual_address_macs.insert((port, address), mac);
        if before != Some(mac) {
            self.inputs_changed.notify_one();
        }
    }

    /// Replaces the routes to VPN clients.
    pub fn set_tunnel_routes(&self, tunnels: TunnelRoutes) {
        let mut inputs = lock(&self.inputs);
        if inputs.tunnel_routes != tunnels {
            inputs.tunnel_routes = tunnels;
            drop(inputs);
            self.inputs_changed.notify_one();
        }
    }

    /// Returns a receiver for the latest state and later updates.
    pub fn subscribe_updates(&self) -> watch::Receiver<MirrorUpdate> {
        self.updates.clone()
    }

    /// Waits until the kernel reports a change to the offloads (`ethtool -K`) of any interface. Only one task
    /// may wait.
    pub async fn wait_for_offload_change(&self) {
        self.offloads_changed.notified().await;
    }

    pub fn status(&self) -> MirrorStatus {
        lock(&self.status).clone()
    }
}

/// Mirrors the network namespace in which its task runs.
pub struct KernelMirror {
    kernel_tables: KernelTables,
    /// Statically configured multicast routes.
    static_multicast_routes: Vec<MulticastConfig>,
    route_snapshot_generation: u32,
    inputs: Arc<Mutex<MirrorInputs>>,
    status: Arc<Mutex<MirrorStatus>>,
    inputs_changed: Arc<Notify>,
    offloads_changed: Arc<Notify>,
    update_sender: watch::Sender<MirrorUpdate>,
}

impl KernelMirror {
    /// Creates a mirror for these ports, and its handle.
    pub fn new(port_zone_bindings: Vec<PortZoneBinding>) -> (KernelMirror, MirrorHandle) {
        let inputs = Arc::new(Mutex::new(MirrorInputs { port_zone_bindings, ..MirrorInputs::default() }));
        let status = Arc::new(Mutex::new(MirrorStatus::default()));
        let inputs_changed = Arc::new(Notify::new());
        let initial = MirrorUpdate {
            forwarding_state: Arc::default(),
            snapshot: Arc::new(RouteSnapshot::empty()),
            stale_neighbours: NeighbourTable::default(),
        };
        let (sender, receiver) = watch::channel(initial);
        let handle = MirrorHandle {
            inputs: inputs.clone(),
            status: status.clone(),
            inputs_changed: inputs_changed.clone(),
            offloads_changed: Arc::default(),
            updates: receiver,
        };
        let (kernel_tables, static_multicast_routes) = (KernelTables::default(), Vec::new());
        (
            KernelMirror {
                kernel_tables,
                static_multicast_routes,
                route_snapshot_generation: 0,
                inputs,
                status,
                inputs_changed,
                offloads_changed: handle.offloads_changed.clone(),
                update_sender: sender,
            },
            handle,
        )
    }

    /// Adds static multicast routes, which take precedence over the kernel's.
    pub fn with_static_multicast_routes(self, static_multicast_routes: Vec<MulticastConfig>) -> KernelMirror {
        KernelMirror { static_multicast_routes, ..self }
    }

    /// Tracks the kernel until the task is dropped, reconnecting with backoff on errors. While disconnected,
    /// the last snapshot stays in use and the status reports the error.
    pub async fn run(mut self) {
        let mut backoff: Duration = Duration::ZERO;
        loop {
            let connected_at: Instant = Instant::now();
            let Err(error) = self.track_kernel().await;
            tracing::error!(
                %error,
                "lost the netlink connection that tracks the kernel's routes; reconnecting"
            );
            self.record_connection_loss(&error);
            backoff = next_reconnect_backoff(backoff, connected_at.elapsed());
            tokio::time::sleep(backoff).await;
        }
    }

    fn record_connection_loss(&self, error: &MirrorError) {
        let mut status = lock(&self.status);
        status.in_sync = false;
        status.error = Some(error.to_string());
        status.full_resync_count += 1;
    }

    async fn track_kernel(&mut self) -> Result<std::convert::Infallible, MirrorError> {
        let mut connections = open_netlink_connections()?;
        let mut routes: RouteTracker = RouteTracker::start(&mut self.kernel_tables.routes).await?;
        let mut pending = PendingMirrorRefresh::default();
        pending.needs_full_reread = true;
        pending.schedule_after_event(false);
        let mut poll = tokio::time::interval_at(Instant::now() + SYSCTL_POLL_INTERVAL, SYSCTL_POLL_INTERVAL);
        let mut not_before: Instant = Instant::now();
        loop {
            let due = pending.due_at().map(|d| d.max(not_before));
            let ipsec_change =
                OptionFuture::from(connections.xfrm.as_ref().map(XfrmConnection::wait_for_change));
            tokio::select! {
                event = connections.events.next() => self.handle_event(event?, &mut pending),
                result = routes.advance(&mut self.kernel_tables.routes) => {
                    result?;
                    pending.first_event_at.get_or_insert_with(Instant::now);
                    tokio::task::yield_now().await;
                }
                _ = connections.setting_events.recv_from_full() => {
                    pending.needs_route_dump = true;
                    pending.schedule_after_event(true);
                }
                Some(()) = ipsec_change => {
                    pending.needs_ipsec_reread = true;
                    pending.schedule_after_event(false);
                }
                () = self.inputs_changed.notified() => pending.schedule_after_event(false),
                _ = poll.tick() => if self.have_polled_settings_changed() {
                    lock(&self.status).changes_without_netlink_event += 1;
                    pending.schedule_after_event(true);
                },
                () = sleep_until(due) => {
                    self.reread(std::mem::take(&mut pending), &connections, &mut routes).await?;
                    let started: Instant = Instant::now();
                    self.publish_forwarding_state();
                    let mut status = lock(&self.status);
                    status.full_resync_count += std::mem::take(&mut routes.overruns);
                    status.behind_since = status.behind_since.or(Some(started)).filter(|_| routes.is_behind());
                    not_before = Instant::now() + (started.elapsed() * PAUSE_MULTIPLE).clamp(PAUSE_RANGE[0], PAUSE_RANGE[1]);
                }
            }
        }
    }

    fn have_polled_settings_changed(&self) -> bool {
        let state: Arc<ForwardingState> = self.update_sender.borrow().forwarding_state.clone();
        sysctl::read_port_hashing() != self.kernel_tables.port_hashing
            || state.ports.iter().any(|port| {
                port.link.as_ref().and_then(sysctl::read_ipv6_mtu) != state.ipv6_mtus.get(&port.id).copied()
            })
    }

    fn handle_event(
        &mut self,
        message: NetlinkMessage<RouteNetlinkMessage>,
        pending: &mut PendingMirrorRefresh,
    ) {
        match message.payload {
            NetlinkPayload::Overrun(_) => {
                tracing::warn!(
                    "some netlink notifications were lost; rereading interfaces, routes and neighbours from \
                     the kernel"
                );
                lock(&self.status).full_resync_count += 1;
                self.offloads_changed.notify_one();
                pending.needs_route_dump = true;
                pending.needs_full_reread = true;
                pending.schedule_after_event(true);
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(m)) => {
                if let Some((key, found)) = parse::parse_neighbour(&m) {
                    self.kernel_tables.neighbours.set(key, found);
                    pending.schedule_after_event(false);
                }
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelNeighbour(m)) => {
                if let Some((key, _)) = parse::parse_neighbour(&m) {
                    self.kernel_tables.neighbours.set(key, None);
                    pending.schedule_after_event(false);
                }
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) => {
                if link.attributes.contains(&LinkAttribute::Event(LinkEvent::Features)) {
                    self.offloads_changed.notify_one();
                } else {
                    pending.needs_route_dump = true;
                }
                pending.schedule_after_event(true);
            }
            NetlinkPayload::InnerMessage(message) => {
                pending.needs_route_dump |= match message {
                    RouteNetlinkMessage::DelLink(_) | RouteNetlinkMessage::DelAddress(_) => true,
                    // The first IPv4 address revives the link's next hops.
                    RouteNetlinkMessage::NewAddress(address) => address.header.family == AddressFamily::Inet,
                    _ => false,
                };
                pending.schedule_after_event(true);
            }
            _ => {}
        }
    }

    async fn reread(
        &mut self,
        work: PendingMirrorRefresh,
        connections: &NetlinkConnections,
        routes: &mut RouteTracker,
    ) -> Result<(), MirrorError> {
        let kernel: &mut KernelTables = &mut self.kernel_tables;
        kernel.port_hashing = sysctl::read_port_hashing();
        if work.needs_ipsec_reread || work.needs_full_reread {
            connections.read_ipsec_policies(kernel).await?;
        }
        if work.needs_interfaces_reread || work.needs_full_reread {
            connections.read_interfaces(kernel).await?;
        }
        if work.needs_full_reread {
            connections.read_neighbours(kernel).await?;
        }
        if work.needs_route_dump {
            routes.request_dump();
        }
        let deadline: Instant = Instant::now() + SMALL_TABLE_DUMP_WAIT_MAX;
        while routes.is_behind()
            && kernel.routes.prefix_count() <= SMALL_TABLE_PREFIXES_MAX
            && Instant::now() < deadline
        {
            tokio::time::timeout_at(deadline, routes.advance(&mut kernel.routes)).await.unwrap_or(Ok(()))?;
        }
        if std::mem::take(&mut routes.have_rules_changed) {
            kernel.rules = read_rules().await?;
        }
        Ok(())
    }

    /// Publishes the current state. A change that does not affect forwarding keeps the snapshot and its
    /// generation. If only the list of stale neighbours changed, subscribers are not notified.
    fn publish_forwarding_state(&mut self) {
        let mut forwarding = {
            let inputs = lock(&self.inputs);
            let is_open = |port, ifindex| inputs.ifindex_by_open_port.get(&port) == Some(&ifindex);
            ForwardingState {
                tunnel_routes: inputs
                    .tunnel_routes
                    .clone()
                    .with_virtual_address_macs(&inputs.virtual_address_macs),
                ports_not_forwarding: inputs.not_forwarding_ports.clone(),
                forwarding_mtus: inputs.forwarding_mtus.clone(),
                ..derive_forwarding_state(&self.kernel_tables, &inputs.port_zone_bindings, &is_open)
            }
        };
        forwarding.multicast_routes = multicast::merge_routes(
            &self.static_multicast_routes,
            &self.kernel_tables.multicast_routes,
            &forwarding.ports,
        );
        self.kernel_tables.neighbours.set_ports(port_ids_by_ifindex(&forwarding.ports));
        forwarding.neighbour_macs = self.kernel_tables.neighbours.on_ports.clone();
        forwarding.static_neighbours = self.kernel_tables.neighbours.static_on_ports.clone();
        // Compare outside the channel's lock, which many readers take.
        let mut update: MirrorUpdate = self.update_sender.borrow().clone();
        let needs_snapshot: bool = self.route_snapshot_generation == 0
            || !is_same_forwarding_state(&update.forwarding_state, &forwarding);
        forwarding.blocking_rules.clone_from(&update.forwarding_state.blocking_rules);
        let has_changed: bool = needs_snapshot || *update.forwarding_state != forwarding;
        if needs_snapshot {
            self.route_snapshot_generation = self.route_snapshot_generation.wrapping_add(1).max(1);
            update.snapshot = Arc::new(build_snapshot(&forwarding, self.route_snapshot_generation));
            forwarding.blocking_rules = update.snapshot.blocking_rules();
        }
        update.forwarding_state = Arc::new(forwarding);
        update.stale_neighbours = self.kernel_tables.neighbours.stale_on_ports.clone();
        self.update_sender.send_if_modified(|published| {
            std::mem::swap(published, &mut update);
            has_changed
        });
        let mut status = lock(&self.status);
        status.in_sync = true;
        status.error = None;
    }
}

/// Returns the delay before reconnecting, given the previous delay and how long the lost connection lasted.
fn next_reconnect_backoff(previous: Duration, uptime: Duration) -> Duration {
    if uptime >= RECONNECT_BACKOFF_MAX {
        return RECONNECT_BACKOFF_MIN;
    }
    (previous * 2).clamp(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX)
}

fn is_same_forwarding_state(a: &ForwardingState, b: &ForwardingState) -> bool {
    a.port_infos == b.port_infos
        && a.forwarding_mtus == b.forwarding_mtus
        && a.ipv6_mtus == b.ipv6_mtus
        && a.port_hashing == b.port_hashing
        && a.routes == b.routes
        && a.uplink_routes == b.uplink_routes
        && a.ipsec_policies == b.ipsec_policies
        && a.local_addresses == b.local_addresses
        && a.source_addresses == b.source_addresses
        && a.neighbour_macs == b.neighbour_macs
        && a.multicast_routes == b.multicast_routes
        && a.tunnel_routes == b.tunnel_routes
}

#[cfg(test)]
#[path = "mirror_tests.rs"]
mod tests;
