//! The mirror task, which subscribes to netlink events, dumps the kernel's tables and keeps them current.
//!
//! Link, address, route and rule events only trigger a new dump, a few milliseconds after a burst begins.
//! Events alone are not reliable: the kernel silently removes IPv4 routes with their link, and reports only
//! one hop of an IPv6 multipath route. Neighbours change often and are updated incrementally. Everything is
//! dumped again after lost events, and once a minute.

use super::connections::{
    NetlinkConnections, PendingMirrorRefresh, open_netlink_connections, read_rules, sleep_until,
};
use super::derive::{
    ForwardingState, PortZoneBinding, build_snapshot, derive_forwarding_state, port_ids_by_ifindex,
};
use super::kernel::KernelTables;
use super::tunnels::TunnelRoutes;
use super::xfrm::XfrmConnection;
use super::{multicast, parse};
use crate::error::MirrorError;
use futures::future::OptionFuture;
use futures::{StreamExt, TryStreamExt};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkEvent, LinkMessage};
use rtnetlink::packet_route::route::RouteMessage;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_config::MulticastConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::{PortId, RouteSnapshot};
use tidegate_util::lock;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// After handling a change, the mirror defers the next one for this multiple of the time that rereading and
/// publishing took, so large tables are read less often.
const BACKOFF_MULTIPLE_OF_REREAD_TIME: u32 = 5;
/// Interval between unconditional full dumps.
const FULL_DUMP_INTERVAL: Duration = Duration::from_secs(60);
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
    pub stale_neighbours: Arc<Vec<(PortId, Addr)>>,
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
    /// Number of times that the periodic full dump found a change, other than to a neighbour, for which there
    /// was no netlink event.
    pub changes_without_netlink_event: u64,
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
            stale_neighbours: Arc::default(),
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
        self.read_all_tables(&connections).await?;
        let mut audit = tokio::time::interval_at(Instant::now() + FULL_DUMP_INTERVAL, FULL_DUMP_INTERVAL);
        let mut pending = PendingMirrorRefresh::default();
        let mut not_before = Instant::now();
        loop {
            let due = pending.due_at().map(|d| d.max(not_before));
            let ipsec_change =
                OptionFuture::from(connections.xfrm.as_ref().map(XfrmConnection::wait_for_change));
            tokio::select! {
                event = connections.events.next() => match event {
                    Some((message, _)) => self.handle_event(message, &mut pending),
                    None => return Err(MirrorError::Closed),
                },
                change = connections.nexthop_events.next() => match change {
                    Some(_) => pending.schedule_after_event(true),
                    None => return Err(MirrorError::Closed),
                },
                Some(()) = ipsec_change => {
                    pending.needs_ipsec_reread = true;
                    pending.schedule_after_event(false);
                }
                () = self.inputs_changed.notified() => pending.schedule_after_event(false),
                _ = audit.tick() => {
                    let before = self.kernel_tables.clone();
                    self.read_all_tables(&connections).await?;
                    if pending.first_event_at.is_none() && !is_equal_ignoring_neighbours(&before, &self.kernel_tables) {
                        lock(&self.status).changes_without_netlink_event += 1;
                    }
                }
                () = sleep_until(due) => {
                    let started = Instant::now();
                    let work = std::mem::take(&mut pending);
                    if work.needs_ipsec_reread {
                        self.read_ipsec_policies(&connections).await?;
                    }
                    if work.needs_full_reread {
                        self.read_all_tables(&connections).await?;
                    } else if work.needs_non_neighbour_tables_reread {
                        self.read_tables_except_neighbours(&connections).await?;
                    }
                    self.publish_forwarding_state();
                    not_before = Instant::now() + started.elapsed() * BACKOFF_MULTIPLE_OF_REREAD_TIME;
                }
            }
        }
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
                pending.needs_full_reread = true;
                pending.schedule_after_event(true);
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(m)) => {
                if let Some((key, found)) = parse::parse_neighbour(&m) {
                    match found {
                        Some(neighbour) => drop(self.kernel_tables.neighbours.insert(key, neighbour)),
                        None => drop(self.kernel_tables.neighbours.remove(&key)),
                    }
                    pending.schedule_after_event(false);
                }
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelNeighbour(m)) => {
                if let Some((key, _)) = parse::parse_neighbour(&m) {
                    self.kernel_tables.neighbours.remove(&key);
                    pending.schedule_after_event(false);
                }
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) => {
                if link.attributes.contains(&LinkAttribute::Event(LinkEvent::Features)) {
                    self.offloads_changed.notify_one();
                }
                pending.schedule_after_event(true);
            }
            NetlinkPayload::InnerMessage(_) => pending.schedule_after_event(true),
            _ => {}
        }
    }

    /// Dumps all tables except the neighbours and the IPsec policies.
    async fn read_tables_except_neighbours(
        &mut self,
        connections: &NetlinkConnections,
    ) -> Result<(), MirrorError> {
        let dump_handle = &connections.dump_handle;
        let mut links = dump_handle.link().get().execute();
        self.kernel_tables.links_by_ifindex.clear();
        self.kernel_tables.bond_members.clear();
        while let Some(message) = links.try_next().await? {
            let message: LinkMessage = message;
            self.kernel_tables.links_by_ifindex.insert(message.header.index, parse::parse_link(&message));
            if let Some(member) = parse::parse_bond_member(&message) {
                self.kernel_tables.bond_members.insert(message.header.index, member);
            }
        }
        self.kernel_tables.addresses = dump_handle
            .address()
            .get()
            .execute()
            .try_filter_map(async |m| Ok(parse::parse_address(&m)))
            .try_collect()
            .await?;
        self.kernel_tables.rules = read_rules(dump_handle).await?;
        self.kernel_tables.port_hashing = super::hash_policy::read_port_hashing("/proc/sys/net".as_ref());
        let tables = parse::referenced_tables(&self.kernel_tables.rules);
        self.kernel_tables.routes.clear();
        for request in
            [RouteMessageBuilder::<Ipv4Addr>::new().build(), RouteMessageBuilder::<Ipv6Addr>::new().build()]
        {
            let mut routes = dump_handle.route().get(request).execute();
            while let Some(message) = routes.try_next().await? {
                let message: RouteMessage = message;
                self.kernel_tables.routes.extend(parse::parse_route(&message, &tables));
            }
        }
        let uses_nexthop_objects = self
            .kernel_tables
            .routes
            .iter()
            .any(|route| route.nexthop_id.is_some() && route.next_hops.is_empty());
        self.kernel_tables.nexthop_objects = if uses_nexthop_objects {
            connections.nexthop_dump_connection.dump().await?
        } else {
            BTreeMap::new()
        };
        self.kernel_tables.multicast_routes = multicast::read_routes(dump_handle).await?;
        Ok(())
    }

    async fn read_ipsec_policies(&mut self, connections: &NetlinkConnections) -> Result<(), MirrorError> {
        if let Some(xfrm) = &connections.xfrm {
            self.kernel_tables.ipsec_policies = xfrm.dump().await?;
        }
        Ok(())
    }

    async fn read_all_tables(&mut self, connections: &NetlinkConnections) -> Result<(), MirrorError> {
        self.read_ipsec_policies(connections).await?;
        self.read_tables_except_neighbours(connections).await?;
        let mut neighbours = connections.dump_handle.neighbours().get().execute();
        self.kernel_tables.neighbours.clear();
        while let Some(message) = neighbours.try_next().await? {
            if let Some((key, Some(neighbour))) = parse::parse_neighbour(&message) {
                self.kernel_tables.neighbours.insert(key, neighbour);
            }
        }
        self.publish_forwarding_state();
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
        let port_by_ifindex = port_ids_by_ifindex(&forwarding.ports);
        let stale_neighbours = self.kernel_tables.neighbours.iter().filter(|(_, neighbour)| neighbour.stale);
        let stale_neighbours: Vec<_> = stale_neighbours
            .filter_map(|((ifindex, ip), _)| Some((*port_by_ifindex.get(ifindex)?, Addr::from(*ip))))
            .collect();
        self.update_sender.send_if_modified(|update| {
            let is_first = self.route_snapshot_generation == 0;
            let forwarding_changed =
                is_first || !is_same_forwarding_state(&update.forwarding_state, &forwarding);
            let changed = forwarding_changed || *update.forwarding_state != forwarding;
            if forwarding_changed {
                self.route_snapshot_generation = self.route_snapshot_generation.wrapping_add(1).max(1);
                update.snapshot = Arc::new(build_snapshot(&forwarding, self.route_snapshot_generation));
            }
            if changed {
                update.forwarding_state = Arc::new(forwarding);
            }
            update.stale_neighbours = Arc::new(stale_neighbours);
            changed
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
        && a.port_hashing == b.port_hashing
        && a.routes == b.routes
        && a.ipsec_policies == b.ipsec_policies
        && a.local_addresses == b.local_addresses
        && a.source_addresses == b.source_addresses
        && a.neighbour_macs == b.neighbour_macs
        && a.multicast_routes == b.multicast_routes
        && a.tunnel_routes == b.tunnel_routes
}

fn is_equal_ignoring_neighbours(a: &KernelTables, b: &KernelTables) -> bool {
    a.links_by_ifindex == b.links_by_ifindex
        && a.addresses == b.addresses
        && a.rules == b.rules
        && a.routes == b.routes
        && a.ipsec_policies == b.ipsec_policies
        && a.nexthop_objects == b.nexthop_objects
        && a.multicast_routes == b.multicast_routes
}

#[cfg(test)]
#[path = "mirror_tests.rs"]
mod tests;
