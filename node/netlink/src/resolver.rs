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

use super::mirror::Update;
use dashmap::DashMap;
use rtnetlink::Handle;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::PortId;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

/// Minimum interval between resolution requests for one neighbour.
const REPEAT: Duration = Duration::from_millis(250);
/// Maximum number of neighbours whose last resolution request is tracked for rate limiting. Requests for
/// other neighbours are dropped until entries expire.
const REMEMBERED_MAX: usize = 8_192;
/// Capacity of the request queue. Excess requests are dropped, and the next packet triggers a new one.
const QUEUE: usize = 1_024;
/// Maximum number of stale neighbours probed per second, which is also the burst size.
const CONFIRM_PER_S: usize = 256;
/// Scans per second for stale neighbours that are in use.
const LOOKS_PER_S: usize = 10;

#[derive(Debug, Default)]
pub struct ResolverStats {
    /// Requests queued for the kernel to resolve missing neighbours.
    pub requested: AtomicU64,
    /// Requests sent to confirm stale neighbours.
    pub confirmed: AtomicU64,
    /// Requests dropped as duplicates, because of a limit, or because the port has no interface.
    pub left_out: AtomicU64,
    /// Requests that the kernel refused.
    pub refused: AtomicU64,
}

/// The operation requested for a neighbour.
#[derive(Clone, Copy)]
enum Wish {
    Resolve,
    /// Probes the neighbour even if it has just answered.
    Probe,
    /// Installs the neighbour with this MAC address.
    Enter(Mac),
}

#[derive(Clone, Copy)]
struct NeighbourRequest {
    link: u32,
    address: IpAddr,
    wish: Wish,
}

/// A handle for queueing neighbour requests. It is cheap to clone and never blocks.
#[derive(Clone)]
pub struct Resolver {
    asked: Arc<DashMap<(PortId, Addr), Instant>>,
    queue: mpsc::Sender<NeighbourRequest>,
    updates: watch::Receiver<Update>,
    stats: Arc<ResolverStats>,
}

impl Resolver {
    /// Returns the resolver and its task, which the caller must run on a tokio runtime.
    pub fn new(updates: watch::Receiver<Update>) -> (Resolver, impl Future<Output = ()>) {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let stats = Arc::new(ResolverStats::default());
        let resolver =
            Resolver { asked: Arc::default(), queue: sender, updates: updates.clone(), stats: stats.clone() };
        let task = run(resolver.asked.clone(), receiver, updates, stats);
        (resolver, task)
    }

    /// Requests resolution of a next hop whose MAC address is unknown. Requests are rate-limited per
    /// neighbour.
    pub fn missing(&self, port: PortId, next_hop: Addr) {
        let now = Instant::now();
        let fresh = match self.asked.get(&(port, next_hop)) {
            Some(last) => now.duration_since(*last) >= REPEAT,
            None => self.asked.len() < REMEMBERED_MAX,
        };
        let sent = fresh && self.request(port, next_hop, Wish::Resolve);
        if sent {
            self.asked.insert((port, next_hop), now);
            self.stats.requested.fetch_add(1, Ordering::Relaxed);
        } else {
            self.stats.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues a probe of a neighbour, even if it answered recently. If it does not answer, its entry becomes
    /// unusable. Permanent entries are left alone.
    pub fn confirm(&self, port: PortId, address: Addr) {
        if !self.request(port, address, Wish::Probe) {
            self.stats.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Queues the installation of a MAC address learned from another node. The request has no effect if the
    /// local entry is reachable, incomplete, failed, permanent or `noarp`.
    pub fn enter(&self, port: PortId, address: Addr, mac: Mac) {
        if !self.request(port, address, Wish::Enter(mac)) {
            self.stats.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn request(&self, port: PortId, address: Addr, wish: Wish) -> bool {
        let request = request_for(&self.updates.borrow(), port, address, wish);
        request.is_some_and(|request| self.queue.try_send(request).is_ok())
    }

    pub fn stats(&self) -> &ResolverStats {
        &self.stats
    }
}

async fn run(
    asked: Arc<DashMap<(PortId, Addr), Instant>>,
    mut queue: mpsc::Receiver<NeighbourRequest>,
    updates: watch::Receiver<Update>,
    stats: Arc<ResolverStats>,
) {
    let mut tick = tokio::time::interval(Duration::from_secs(1) / LOOKS_PER_S as u32);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut connection: Option<(Handle, tokio::task::JoinSet<()>)> = None;
    let (mut turn, mut room) = (0, CONFIRM_PER_S);
    loop {
        let requests: Vec<NeighbourRequest> = tokio::select! {
            request = queue.recv() => match request {
                Some(request) => vec![request],
                None => return,
            },
            _ = tick.tick() => {
                asked.retain(|_, last| last.elapsed() < REPEAT);
                turn += CONFIRM_PER_S / LOOKS_PER_S;
                room = (room + CONFIRM_PER_S.div_ceil(LOOKS_PER_S)).min(CONFIRM_PER_S);
                let used = used_and_stale(&updates.borrow(), turn, room);
                room -= used.len();
                stats.confirmed.fetch_add(used.len() as u64, Ordering::Relaxed);
                used
            }
        };
        for NeighbourRequest { link, address, wish } in requests {
            if connection.is_none() {
                connection = connect();
            }
            let Some((handle, _)) = &mut connection else { break };
            match ask(handle, link, address, wish).await {
                Ok(()) => {}
                Err(AskError::Refused(code)) => {
                    stats.refused.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(%address, link, code, "the kernel refused a neighbour request");
                }
                Err(AskError::Broken) => connection = None,
            }
        }
    }
}

/// Returns probe requests for up to `room` stale neighbours that are in use. `turn` rotates the starting
/// point, so that no neighbour starves.
fn used_and_stale(update: &Update, turn: usize, room: usize) -> Vec<NeighbourRequest> {
    let stale = &update.stale;
    let in_turn = stale.iter().cycle().skip(turn % stale.len().max(1)).take(stale.len());
    in_turn
        .filter(|(port, address)| update.snapshot.take_use(*port, *address))
        .filter_map(|(port, address)| request_for(update, *port, *address, Wish::Probe))
        .take(room)
        .collect()
}

/// Builds the request for a neighbour, or returns `None` if the port has no interface.
fn request_for(update: &Update, port: PortId, address: Addr, wish: Wish) -> Option<NeighbourRequest> {
    let port = update.derived.tunnels.device_port(port);
    let link = update.derived.ports.get(usize::from(port.0))?.link.as_ref()?.index;
    Some(NeighbourRequest { link, address: address.to_ip(), wish })
}

fn connect() -> Option<(Handle, tokio::task::JoinSet<()>)> {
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

enum AskError {
    Refused(i32),
    Broken,
}

/// Reads the neighbour's entry from the kernel, and then applies `wish` unless the entry is permanent or
/// `noarp`. Since Linux 5.16, `NTF_USE` would turn a permanent entry into a dynamic one. The mirror may lag
/// slightly, but soon learns of such an entry.
async fn ask(handle: &mut Handle, link: u32, address: IpAddr, wish: Wish) -> Result<(), AskError> {
    use NeighbourState::{Delay, Noarp, Permanent, Probe, Reachable, Stale};
    let mut message = NeighbourMessage::default();
    message.header.family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    message.header.ifindex = link;
    message.header.state = NeighbourState::None;
    let destination = match address {
        IpAddr::V4(v4) => NeighbourAddress::Inet(v4),
        IpAddr::V6(v6) => NeighbourAddress::Inet6(v6),
    };
    message.attributes.push(NeighbourAttribute::Destination(destination));
    let get = RouteNetlinkMessage::GetNeighbour(message.clone());
    let known = match request(handle, get, NLM_F_REQUEST).await {
        Ok(known) => known,
        // The entry does not exist.
        Err(AskError::Refused(_)) => None,
        Err(broken) => return Err(broken),
    };
    let state = match known {
        Some(RouteNetlinkMessage::NewNeighbour(known)) => Some(known.header.state),
        _ => None,
    };
    match (wish, state) {
        (_, Some(Permanent | Noarp)) => return Ok(()),
        (Wish::Enter(mac), None | Some(Stale | Delay | Probe)) => {
            // If an entry exists, possibly with another MAC address, probe to find out which is correct.
            message.header.state = if state.is_some() { Probe } else { Stale };
            message.attributes.push(NeighbourAttribute::LinkLocalAddress(mac.0.to_vec()));
        }
        (Wish::Enter(_), _) => return Ok(()),
        // The MAC address stays in use during the probe.
        (Wish::Probe, Some(Reachable | Stale)) => message.header.state = Probe,
        _ => message.header.flags = NeighbourFlags::Use,
    }
    let wish = RouteNetlinkMessage::NewNeighbour(message);
    request(handle, wish, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK).await.map(drop)
}

/// Sends a request and returns the kernel's reply, or `None` if there is only an acknowledgement or no reply.
async fn request(
    handle: &mut Handle,
    message: RouteNetlinkMessage,
    flags: u16,
) -> Result<Option<RouteNetlinkMessage>, AskError> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = flags;
    let mut answers = handle.request(request).map_err(|_| AskError::Broken)?;
    while let Some(answer) = futures::StreamExt::next(&mut answers).await {
        match answer.payload {
            NetlinkPayload::InnerMessage(message) => return Ok(Some(message)),
            NetlinkPayload::Error(e) => {
                return match e.code {
                    None => Ok(None),
                    Some(code) => Err(AskError::Refused(code.get())),
                };
            }
            _ => {}
        }
    }
    Ok(None)
}
