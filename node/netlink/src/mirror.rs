//! The mirror task, which subscribes to netlink events, dumps the kernel's tables and keeps them current.
//!
//! Link, address, route and rule events only trigger a new dump, a few milliseconds after a burst begins.
//! Events alone are not reliable: the kernel silently removes IPv4 routes with their link, and reports only
//! one hop of an IPv6 multipath route. Neighbours change often and are updated incrementally. Everything is
//! dumped again after lost events, and once a minute.

use super::derive::{Derived, PortBinding, by_link, derive, snapshot};
use super::follow::{Connections, Pending, connect, read_rules, sleep_until};
use super::kernel::Kernel;
use super::tunnels::TunnelRoutes;
use super::{multicast, read};
use crate::nexthop::MirrorError;
use futures::{StreamExt, TryStreamExt};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::route::RouteMessage;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::lock;
use tidegate_config::MulticastConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::{PortId, Snapshot};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// After handling a change, the mirror defers the next one for this multiple of the time that rereading and
/// publishing took, so large tables are read less often.
const READ_SHARE: u32 = 5;
/// Interval between unconditional full dumps.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);

/// The state that the mirror publishes.
#[derive(Clone, Debug)]
pub struct Update {
    pub derived: Arc<Derived>,
    /// The forwarding snapshot built from `derived`.
    pub snapshot: Arc<Snapshot>,
    /// Stale neighbours on the ports, which must be confirmed if they are used.
    pub stale: Arc<Vec<(PortId, Addr)>>,
}

/// The mirror's health and counters.
#[derive(Clone, Debug, Default)]
pub struct MirrorStatus {
    /// True if the tables have been read since the mirror last connected.
    pub in_sync: bool,
    /// The reason that the mirror is not tracking the kernel.
    pub error: Option<String>,
    /// Number of full rereads after lost events or a broken connection.
    pub resyncs: u64,
    /// Number of times that the periodic full dump found a change, other than to a neighbour, for which there
    /// was no netlink event.
    pub audit_finds: u64,
}

/// Inputs from the rest of the daemon.
#[derive(Debug, Default)]
struct Inputs {
    bindings: Vec<PortBinding>,
    open: BTreeMap<PortId, u32>,
    not_forwarding: BTreeSet<PortId>,
    tunnels: TunnelRoutes,
    /// MAC addresses at which other nodes answer for virtual addresses. The kernel does not learn these.
    holders: BTreeMap<(PortId, Addr), Mac>,
}

/// A handle for setting the mirror's inputs and subscribing to its updates.
#[derive(Clone)]
pub struct MirrorHandle {
    inputs: Arc<Mutex<Inputs>>,
    status: Arc<Mutex<MirrorStatus>>,
    changed: Arc<Notify>,
    updates: watch::Receiver<Update>,
}

impl MirrorHandle {
    /// Replaces the ports and their zones.
    pub fn set_bindings(&self, bindings: Vec<PortBinding>) {
        let mut inputs = lock(&self.inputs);
        if inputs.bindings != bindings {
            inputs.bindings = bindings;
            drop(inputs);
            self.changed.notify_one();
        }
    }

    /// Records the ifindex on which a port is open, or `None` if it is closed.
    pub fn set_open(&self, port: PortId, link: Option<u32>) {
        let mut inputs = lock(&self.inputs);
        let before = match link {
            Some(link) => inputs.open.insert(port, link),
            None => inputs.open.remove(&port),
        };
        drop(inputs);
        if before != link {
            self.changed.notify_one();
        }
    }

    /// Marks several ports as open, each on the given ifindex, in a single update.
    pub fn set_opened(&self, ports: &[(PortId, u32)]) {
        if !ports.is_empty() {
            lock(&self.inputs).open.extend(ports.iter().copied());
            self.changed.notify_one();
        }
    }

    /// Records whether the dataplane has found that a port does not forward.
    pub fn set_not_forwarding(&self, port: PortId, is_not_forwarding: bool) {
        let has_changed: bool = match is_not_forwarding {
            true => lock(&self.inputs).not_forwarding.insert(port),
            false => lock(&self.inputs).not_forwarding.remove(&port),
        };
        if has_changed {
            self.changed.notify_one();
        }
    }

    /// Records the MAC address at which another node answers for a virtual address.
    pub fn set_holder(&self, port: PortId, address: Addr, mac: Mac) {
        let before = lock(&self.inputs).holders.insert((port, address), mac);
        if before != Some(mac) {
            self.changed.notify_one();
        }
    }

    /// Replaces the routes to VPN clients.
    pub fn set_tunnels(&self, tunnels: TunnelRoutes) {
        let mut inputs = lock(&self.inputs);
        if inputs.tunnels != tunnels {
            inputs.tunnels = tunnels;
            drop(inputs);
            self.changed.notify_one();
        }
    }

    /// Returns a receiver for the latest state and later updates.
    pub fn updates(&self) -> watch::Receiver<Update> {
        self.updates.clone()
    }

    pub fn status(&self) -> MirrorStatus {
        lock(&self.status).clone()
    }
}

/// Mirrors the network namespace in which its task runs.
pub struct KernelMirror {
    kernel: Kernel,
    /// Statically configured multicast routes.
    multicast: Vec<MulticastConfig>,
    generation: u32,
    inputs: Arc<Mutex<Inputs>>,
    status: Arc<Mutex<MirrorStatus>>,
    changed: Arc<Notify>,
    updates: watch::Sender<Update>,
}

impl KernelMirror {
    /// Creates a mirror for these ports, and its handle.
    pub fn new(bindings: Vec<PortBinding>) -> (KernelMirror, MirrorHandle) {
        let inputs = Arc::new(Mutex::new(Inputs { bindings, ..Inputs::default() }));
        let status = Arc::new(Mutex::new(MirrorStatus::default()));
        let changed = Arc::new(Notify::new());
        let first =
            Update { derived: Arc::default(), snapshot: Arc::new(Snapshot::empty()), stale: Arc::default() };
        let (sender, receiver) = watch::channel(first);
        let handle = MirrorHandle {
            inputs: inputs.clone(),
            status: status.clone(),
            changed: changed.clone(),
            updates: receiver,
        };
        let (kernel, multicast) = (Kernel::default(), Vec::new());
        (KernelMirror { kernel, multicast, generation: 0, inputs, status, changed, updates: sender }, handle)
    }

    /// Adds static multicast routes, which take precedence over the kernel's.
    pub fn with_multicast(self, multicast: Vec<MulticastConfig>) -> KernelMirror {
        KernelMirror { multicast, ..self }
    }

    /// Tracks the kernel until the task is dropped, reconnecting with backoff on errors. While disconnected,
    /// the last snapshot stays in use and the status reports the error.
    pub async fn run(mut self) {
        let mut pause = Duration::from_millis(50);
        loop {
            let Err(error) = self.follow().await;
            tracing::error!(
                %error,
                "lost the netlink connection that tracks the kernel's routes; reconnecting"
            );
            self.note_lost(&error);
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(5));
        }
    }

    fn note_lost(&self, error: &MirrorError) {
        let mut status = lock(&self.status);
        status.in_sync = false;
        status.error = Some(error.to_string());
        status.resyncs += 1;
    }

    async fn follow(&mut self) -> Result<std::convert::Infallible, MirrorError> {
        let mut from = connect()?;
        self.read_all(&from).await?;
        let mut audit = tokio::time::interval_at(Instant::now() + AUDIT_INTERVAL, AUDIT_INTERVAL);
        let mut pending = Pending::default();
        let mut pace = Instant::now();
        loop {
            let due = pending.due().map(|d| d.max(pace));
            tokio::select! {
                event = from.events.next() => match event {
                    Some((message, _)) => self.event(message, &mut pending),
                    None => return Err(MirrorError::Closed),
                },
                change = from.changes.next() => match change {
                    Some(_) => pending.note(true),
                    None => return Err(MirrorError::Closed),
                },
                () = self.changed.notified() => pending.note(false),
                _ = audit.tick() => {
                    let before = self.kernel.clone();
                    self.read_all(&from).await?;
                    if pending.first.is_none() && !same_but_neighbours(&before, &self.kernel) {
                        lock(&self.status).audit_finds += 1;
                    }
                }
                () = sleep_until(due) => {
                    let begin = Instant::now();
                    let again = std::mem::take(&mut pending);
                    if again.everything {
                        self.read_all(&from).await?;
                    } else if again.tables {
                        self.read_tables(&from).await?;
                    }
                    self.publish();
                    pace = Instant::now() + begin.elapsed() * READ_SHARE;
                }
            }
        }
    }

    fn event(&mut self, message: NetlinkMessage<RouteNetlinkMessage>, pending: &mut Pending) {
        match message.payload {
            NetlinkPayload::Overrun(_) => {
                tracing::warn!(
                    "some netlink notifications were lost; rereading interfaces, routes and neighbours from \
                     the kernel"
                );
                lock(&self.status).resyncs += 1;
                pending.everything = true;
                pending.note(true);
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(m)) => {
                if let Some((key, found)) = read::neighbour(&m) {
                    match found {
                        Some(neighbour) => drop(self.kernel.neighbours.insert(key, neighbour)),
                        None => drop(self.kernel.neighbours.remove(&key)),
                    }
                    pending.note(false);
                }
            }
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelNeighbour(m)) => {
                if let Some((key, _)) = read::neighbour(&m) {
                    self.kernel.neighbours.remove(&key);
                    pending.note(false);
                }
            }
            NetlinkPayload::InnerMessage(_) => pending.note(true),
            _ => {}
        }
    }

    /// Dumps all tables except the neighbours.
    async fn read_tables(&mut self, from: &Connections) -> Result<(), MirrorError> {
        let reader = &from.reader;
        let mut links = reader.link().get().execute();
        self.kernel.links.clear();
        while let Some(message) = links.try_next().await? {
            let message: LinkMessage = message;
            self.kernel.links.insert(message.header.index, read::link(&message));
        }
        self.kernel.addresses = reader
            .address()
            .get()
            .execute()
            .try_filter_map(async |m| Ok(read::address(&m)))
            .try_collect()
            .await?;
        self.kernel.rules = read_rules(reader).await?;
        let tables = read::tables(&self.kernel.rules);
        self.kernel.routes.clear();
        for request in
            [RouteMessageBuilder::<Ipv4Addr>::new().build(), RouteMessageBuilder::<Ipv6Addr>::new().build()]
        {
            let mut routes = reader.route().get(request).execute();
            while let Some(message) = routes.try_next().await? {
                let message: RouteMessage = message;
                self.kernel.routes.extend(read::route(&message, &tables));
            }
        }
        let by_object =
            self.kernel.routes.iter().any(|route| route.next_hop.is_some() && route.hops.is_empty());
        self.kernel.next_hops = if by_object { from.objects.read().await? } else { BTreeMap::new() };
        self.kernel.multicast = multicast::routes(reader).await?;
        Ok(())
    }

    async fn read_all(&mut self, from: &Connections) -> Result<(), MirrorError> {
        self.read_tables(from).await?;
        let mut neighbours = from.reader.neighbours().get().execute();
        self.kernel.neighbours.clear();
        while let Some(message) = neighbours.try_next().await? {
            if let Some((key, Some(neighbour))) = read::neighbour(&message) {
                self.kernel.neighbours.insert(key, neighbour);
            }
        }
        self.publish();
        Ok(())
    }

    /// Publishes the current state. A change that does not affect forwarding keeps the snapshot and its
    /// generation. If only the list of stale neighbours changed, subscribers are not notified.
    fn publish(&mut self) {
        let mut derived = {
            let inputs = lock(&self.inputs);
            let is_open = |port, link| inputs.open.get(&port) == Some(&link);
            Derived {
                tunnels: inputs.tunnels.clone().with_holders(&inputs.holders),
                not_forwarding: inputs.not_forwarding.clone(),
                ..derive(&self.kernel, &inputs.bindings, &is_open)
            }
        };
        derived.multicast = multicast::ways(&self.multicast, &self.kernel.multicast, &derived.ports);
        let by_link = by_link(&derived.ports);
        let stale = self.kernel.neighbours.iter().filter(|(_, neighbour)| neighbour.stale);
        let stale: Vec<_> =
            stale.filter_map(|((link, ip), _)| Some((*by_link.get(link)?, Addr::from(*ip)))).collect();
        self.updates.send_if_modified(|update| {
            let first = self.generation == 0;
            let forwarding_changed = first || !same_forwarding(&update.derived, &derived);
            let changed = forwarding_changed || *update.derived != derived;
            if forwarding_changed {
                self.generation = self.generation.wrapping_add(1).max(1);
                update.snapshot = Arc::new(snapshot(&derived, self.generation));
            }
            if changed {
                update.derived = Arc::new(derived);
            }
            update.stale = Arc::new(stale);
            changed
        });
        let mut status = lock(&self.status);
        status.in_sync = true;
        status.error = None;
    }
}

fn same_forwarding(a: &Derived, b: &Derived) -> bool {
    a.infos == b.infos
        && a.routes == b.routes
        && a.local == b.local
        && a.neighbours == b.neighbours
        && a.multicast == b.multicast
        && a.tunnels == b.tunnels
}

fn same_but_neighbours(a: &Kernel, b: &Kernel) -> bool {
    a.links == b.links
        && a.addresses == b.addresses
        && a.rules == b.rules
        && a.routes == b.routes
        && a.next_hops == b.next_hops
        && a.multicast == b.multicast
}
