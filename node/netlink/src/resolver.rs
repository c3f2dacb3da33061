//! Asks the kernel to resolve and confirm neighbours, so that ARP and neighbour discovery stay in the kernel.
//!
//! The kernel does not see forwarded packets, so on its own it would neither resolve a missing next hop nor
//! notice a changed MAC address. The resolver handles these cases:
//!
//! - A missing neighbour is resolved with `NTF_USE`, which signals that a packet is about to be sent.
//! - A stale neighbour is probed as soon as packets go to it, because a node that has just taken over may
//!   have a very old entry. Unused stale entries are left to expire.
//! - A neighbour that a redundancy group depends on is probed even if it answered recently.
//! - A neighbour learned from another node is installed, unless the local kernel has better information.

use super::mirror::MirrorUpdate;
use dashmap::DashMap;
use rtnetlink::Handle;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::PortId;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

/// Minimum interval between resolution requests for one neighbour.
const MIN_RESOLUTION_REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of neighbours whose last resolution request is tracked for rate limiting. Requests for
/// other neighbours are dropped until entries expire.
const MAX_NEIGHBOURS_IN_RATE_LIMITER: usize = 8_192;
/// Capacity of the request queue. Excess requests are dropped, and the next packet triggers a new one.
const REQUEST_QUEUE_CAPACITY: usize = 1_024;
/// Maximum number of stale neighbours probed per second, which is also the burst size.
const MAX_NEIGHBOUR_PROBES_PER_S: usize = 256;
/// Scans per second for stale neighbours that are in use.
const STALE_NEIGHBOUR_SCANS_PER_S: usize = 10;

#[derive(Debug, Default)]
pub struct ResolverStats {
    /// Requests queued for the kernel to resolve missing neighbours.
    pub resolutions_requested: AtomicU64,
    /// Requests sent to confirm stale neighbours.
    pub stale_neighbour_probes_sent: AtomicU64,
    /// Requests dropped as duplicates, because of a limit, or because the port has no interface.
    pub dropped_requests: AtomicU64,
    /// Requests that the kernel refused.
    pub refused_by_kernel: AtomicU64,
    /// The last time that a next hop could not be resolved because the kernel's table was full, for IPv4 and IPv6.
    table_full_at: Mutex<[Option<Instant>; 2]>,
}

impl ResolverStats {
    /// Returns the families, as `ipv4` and `ipv6`, whose table has had no room for a next hop within `period`.
    pub fn full_tables(&self, period: Duration) -> impl Iterator<Item = &'static str> {
        let full_at = *self.table_full_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent = move |at: Instant| at.elapsed() < period;
        ["ipv4", "ipv6"]
            .into_iter()
            .zip(full_at)
            .filter_map(move |(name, at)| at.is_some_and(is_recent).then_some(name))
    }

    fn record_refusal(&self, request: NeighbourRequest, code: i32) {
        self.refused_by_kernel.fetch_add(1, Ordering::Relaxed);
        // No packet waits for an entry that another node has shared.
        if code == -Errno::NOBUFS.raw_os_error()
            && !matches!(request.operation, NeighbourOperation::Install(_))
        {
            let mut full_at = self.table_full_at.lock().unwrap_or_else(PoisonError::into_inner);
            full_at[usize::from(request.address.is_ipv6())] = Some(Instant::now());
        }
    }
}

/// The operation requested for a neighbour.
#[derive(Clone, Copy)]
enum NeighbourOperation {
    Resolve,
    /// Probes the neighbour even if it has just answered.
    Probe,
    /// Installs the neighbour with this MAC address.
    Install(Mac),
}

#[derive(Clone, Copy)]
struct NeighbourRequest {
    ifindex: u32,
    address: IpAddr,
    operation: NeighbourOperation,
}

/// A handle for queueing neighbour requests. It is cheap to clone and never blocks.
#[derive(Clone)]
pub struct NeighbourResolver {
    last_requested_at: Arc<DashMap<(PortId, Addr), Instant>>,
    request_queue: mpsc::Sender<NeighbourRequest>,
    mirror_updates: watch::Receiver<MirrorUpdate>,
    stats: Arc<ResolverStats>,
}

impl NeighbourResolver {
    /// Returns the resolver and its task, which the caller must run on a tokio runtime.
    pub fn new(updates: watch::Receiver<MirrorUpdate>) -> (NeighbourResolver, impl Future<Output = ()>) {
        let (sender, receiver) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let stats = Arc::new(ResolverStats::default());
        let resolver = NeighbourResolver {
            last_requested_at: Arc::default(),
            request_queue: sender,
            mirror_updates: updates.clone(),
            stats: stats.clone(),
        };
        let task = run_resolver(resolver.last_requested_at.clone(), receiver, updates, stats);
        (resolver, task)
    }

    /// Requests resolution of a next hop whose MAC address is unknown. Requests are rate-limited per
    /// neighbour.
    pub fn request_resolution(&self, port: PortId, next_hop: Addr) {
        let now = Instant::now();
        let is_allowed = match self.last_requested_at.get(&(port, next_hop)) {
            Some(last) => now.duration_since(*last) >= MIN_RESOLUTION_REQUEST_INTERVAL,
            None => self.last_requested_at.len() < MAX_NEIGHBOURS_IN_RATE_LIMITER,
        };
        let queued = is_allowed && self.enqueue(port, next_hop, NeighbourOperation::Resolve);
        if queued {
            self.last_requested_at.insert((port, next_hop), now);
            self.stats.resolutions_requested.fetch_add(1, Ordering::Relaxed);
        } else {
            self.stats.dropped_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues a probe of a neighbour, even if it answered recently. If it does not answer, its entry becomes
    /// unusable. Permanent entries are left alone.
    pub fn request_probe(&self, port: PortId, address: Addr) {
        if !self.enqueue(port, address, NeighbourOperation::Probe) {
            self.stats.dropped_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues the installation of a MAC address learned from another node. The request has no effect if the
    /// local entry is reachable, incomplete, failed, permanent or `noarp`.
    pub fn request_neighbour_entry_install(&self, port: PortId, address: Addr, mac: Mac) {
        if !self.enqueue(port, address, NeighbourOperation::Install(mac)) {
            self.stats.dropped_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn enqueue(&self, port: PortId, address: Addr, operation: NeighbourOperation) -> bool {
        let request = build_request(&self.mirror_updates.borrow(), port, address, operation);
        request.is_some_and(|request| self.request_queue.try_send(request).is_ok())
    }

    pub fn stats(&self) -> &ResolverStats {
        &self.stats
    }
}

async fn run_resolver(
    last_requested_at: Arc<DashMap<(PortId, Addr), Instant>>,
    mut queue: mpsc::Receiver<NeighbourRequest>,
    updates: watch::Receiver<MirrorUpdate>,
    stats: Arc<ResolverStats>,
) {
    let mut tick = tokio::time::interval(Duration::from_secs(1) / STALE_NEIGHBOUR_SCANS_PER_S as u32);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut connection: Option<(Handle, tokio::task::JoinSet<()>)> = None;
    let (mut start_offset, mut probe_budget) = (0, MAX_NEIGHBOUR_PROBES_PER_S);
    loop {
        let requests: Vec<NeighbourRequest> = tokio::select! {
            request = queue.recv() => match request {
                Some(request) => vec![request],
                None => return,
            },
            _ = tick.tick() => {
                last_requested_at.retain(|_, last| last.elapsed() < MIN_RESOLUTION_REQUEST_INTERVAL);
                start_offset += MAX_NEIGHBOUR_PROBES_PER_S / STALE_NEIGHBOUR_SCANS_PER_S;
                probe_budget = (probe_budget + MAX_NEIGHBOUR_PROBES_PER_S.div_ceil(STALE_NEIGHBOUR_SCANS_PER_S)).min(MAX_NEIGHBOUR_PROBES_PER_S);
                let probes = probes_for_stale_neighbours(&updates.borrow(), start_offset, probe_budget);
                probe_budget -= probes.len();
                stats.stale_neighbour_probes_sent.fetch_add(probes.len() as u64, Ordering::Relaxed);
                probes
            }
        };
        for request @ NeighbourRequest { ifindex, address, operation } in requests {
            if connection.is_none() {
                connection = connect_rtnetlink();
            }
            let Some((handle, _)) = &mut connection else { break };
            match apply_operation(handle, ifindex, address, operation).await {
                Ok(()) => {}
                Err(NetlinkRequestError::Refused(code)) => {
                    stats.record_refusal(request, code);
                    tracing::debug!(%address, link = ifindex, code, "the kernel refused a neighbour request");
                }
                Err(NetlinkRequestError::ConnectionBroken) => connection = None,
            }
        }
    }
}

/// Returns probe requests for up to `probe_budget` stale neighbours that are in use. `start_offset` rotates
/// the starting point, so that no neighbour starves.
fn probes_for_stale_neighbours(
    update: &MirrorUpdate,
    start_offset: usize,
    probe_budget: usize,
) -> Vec<NeighbourRequest> {
    let stale = &update.stale_neighbours;
    let rotated = stale
        .iter()
        .map(|(key, _)| key)
        .cycle()
        .skip(start_offset % stale.count().max(1))
        .take(stale.count());
    rotated
        .filter(|(port, address)| update.snapshot.take_neighbour_used_flag(*port, *address))
        .filter_map(|(port, address)| build_request(update, *port, *address, NeighbourOperation::Probe))
        .take(probe_budget)
        .collect()
}

/// Builds the request for a neighbour, or returns `None` if the port has no interface.
fn build_request(
    update: &MirrorUpdate,
    port: PortId,
    address: Addr,
    operation: NeighbourOperation,
) -> Option<NeighbourRequest> {
    let port = update.forwarding_state.tunnel_routes.effective_egress_port(port);
    let ifindex = update.forwarding_state.ports.get(usize::from(port.0))?.link.as_ref()?.ifindex;
    Some(NeighbourRequest { ifindex, address: address.to_ip(), operation })
}

fn connect_rtnetlink() -> Option<(Handle, tokio::task::JoinSet<()>)> {
    let (connection, handle, _) = rtnetlink::new_connection()
        .inspect_err(|error| {
            tracing::error!(
                %error,
                "cannot open a netlink socket to request ARP and NDP resolution; new neighbours may be \
                 unreachable until a retry succeeds"
            );
        })
        .ok()?;
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(connection);
    Some((handle, tasks))
}

enum NetlinkRequestError {
    Refused(i32),
    ConnectionBroken,
}

/// Reads the neighbour's entry from the kernel, and then applies `operation` unless the entry is permanent or
/// `noarp`. Since Linux 5.16, `NTF_USE` would turn a permanent entry into a dynamic one. The mirror may lag
/// slightly, but soon learns of such an entry.
async fn apply_operation(
    handle: &mut Handle,
    ifindex: u32,
    address: IpAddr,
    operation: NeighbourOperation,
) -> Result<(), NetlinkRequestError> {
    use NeighbourState::{Delay, Noarp, Permanent, Probe, Reachable, Stale};
    let mut message = NeighbourMessage::default();
    message.header.family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    message.header.ifindex = ifindex;
    message.header.state = NeighbourState::None;
    let destination = match address {
        IpAddr::V4(v4) => NeighbourAddress::Inet(v4),
        IpAddr::V6(v6) => NeighbourAddress::Inet6(v6),
    };
    message.attributes.push(NeighbourAttribute::Destination(destination));
    let get_message = RouteNetlinkMessage::GetNeighbour(message.clone());
    let existing = match send_request(handle, get_message, NLM_F_REQUEST).await {
        Ok(existing) => existing,
        // The entry does not exist.
        Err(NetlinkRequestError::Refused(_)) => None,
        Err(broken) => return Err(broken),
    };
    let state = match existing {
        Some(RouteNetlinkMessage::NewNeighbour(existing)) => Some(existing.header.state),
        _ => None,
    };
    match (operation, state) {
        (_, Some(Permanent | Noarp)) => return Ok(()),
        (NeighbourOperation::Install(mac), None | Some(Stale | Delay | Probe)) => {
            // If an entry exists, possibly with another MAC address, probe to find out which is correct.
            message.header.state = if state.is_some() { Probe } else { Stale };
            message.attributes.push(NeighbourAttribute::LinkLocalAddress(mac.0.to_vec()));
        }
        (NeighbourOperation::Install(_), _) => return Ok(()),
        // The MAC address stays in use during the probe.
        (NeighbourOperation::Probe, Some(Reachable | Stale)) => message.header.state = Probe,
        _ => message.header.flags = NeighbourFlags::Use,
    }
    let update_message = RouteNetlinkMessage::NewNeighbour(message);
    send_request(handle, update_message, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK)
        .await
        .map(drop)
}

/// Sends a request and returns the kernel's reply, or `None` if there is only an acknowledgement or no reply.
async fn send_request(
    handle: &mut Handle,
    message: RouteNetlinkMessage,
    flags: u16,
) -> Result<Option<RouteNetlinkMessage>, NetlinkRequestError> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = flags;
    let mut responses = handle.request(request).map_err(|_| NetlinkRequestError::ConnectionBroken)?;
    while let Some(response) = futures::StreamExt::next(&mut responses).await {
        match response.payload {
            NetlinkPayload::InnerMessage(message) => return Ok(Some(message)),
            NetlinkPayload::Error(e) => {
                return match e.code {
                    None => Ok(None),
                    Some(code) => Err(NetlinkRequestError::Refused(code.get())),
                };
            }
            _ => {}
        }
    }
    Ok(None)
}
