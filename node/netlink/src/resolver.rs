//! Asks the kernel to resolve and confirm neighbours, so that ARP and ND stay its business.
//!
//! The kernel does not see what the dataplane forwards: without us it would neither look for a
//! missing neighbour nor notice that a used one has changed its MAC. An `NTF_USE` request stands for
//! "a packet is about to go there": a missing neighbour is resolved. A stale one is probed as soon as packets go to it: a node
//! that has just taken addresses over may remember a MAC of long ago. Stale ones that no packet goes to
//! are left alone, so that the kernel can forget them. One that a redundancy group depends on is probed however
//! lately it answered. What another node knows of neighbours is entered, unless this node's kernel knows better.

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

/// A neighbour is asked for at most once in this time.
const REPEAT: Duration = Duration::from_millis(250);
/// Neighbours whose last request is remembered; beyond it requests are left out until some are old.
const REMEMBERED_MAX: usize = 8_192;
/// Requests that wait for the kernel; beyond it they are left out, and the next packet asks again.
const QUEUE: usize = 1_024;
/// Stale neighbours that are confirmed in one second, and after a quiet one also at once.
const CONFIRM_PER_S: usize = 256;
/// How often neighbours in use are looked for, in one second.
const LOOKS_PER_S: usize = 10;

/// Counters of the resolver.
#[derive(Debug, Default)]
pub struct ResolverStats {
    /// Requests sent to the kernel for missing neighbours.
    pub requested: AtomicU64,
    /// Requests sent to confirm stale neighbours.
    pub confirmed: AtomicU64,
    /// Requests left out: asked a moment ago, or too many at once.
    pub left_out: AtomicU64,
    /// Requests that the kernel refused.
    pub refused: AtomicU64,
}

/// What the kernel is to do about a neighbour.
#[derive(Clone, Copy)]
enum Wish {
    /// Resolve it.
    Resolve,
    /// Probe it even if it has just answered.
    Probe,
    /// Take it to be there.
    Enter(Mac),
}

/// A neighbour, and what is wanted.
#[derive(Clone, Copy)]
struct NeighbourRequest {
    link: u32,
    address: IpAddr,
    wish: Wish,
}

/// The side that workers' events reach; cheap to clone, never blocks.
#[derive(Clone)]
pub struct Resolver {
    asked: Arc<DashMap<(PortId, Addr), Instant>>,
    queue: mpsc::Sender<NeighbourRequest>,
    updates: watch::Receiver<Update>,
    stats: Arc<ResolverStats>,
}

impl Resolver {
    /// A resolver; its task, which needs a tokio runtime, comes beside it.
    pub fn new(updates: watch::Receiver<Update>) -> (Resolver, impl Future<Output = ()>) {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let stats = Arc::new(ResolverStats::default());
        let resolver =
            Resolver { asked: Arc::default(), queue: sender, updates: updates.clone(), stats: stats.clone() };
        let task = run(resolver.asked.clone(), receiver, updates, stats);
        (resolver, task)
    }

    /// A next hop's MAC is missing.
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

    /// Whether a neighbour is there must be known: it is probed now, and is none any more if it does not answer.
    pub fn confirm(&self, port: PortId, address: Addr) {
        if !self.request(port, address, Wish::Probe) {
            self.stats.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Another node has that MAC for a neighbour. It counts here unless the kernel has confirmed its own, has just asked in
    /// vain, or was told by an operator.
    pub fn enter(&self, port: PortId, address: Addr, mac: Mac) {
        if !self.request(port, address, Wish::Enter(mac)) {
            self.stats.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn request(&self, port: PortId, address: Addr, wish: Wish) -> bool {
        let request = request_for(&self.updates.borrow(), port, address, wish);
        request.is_some_and(|request| self.queue.try_send(request).is_ok())
    }

    /// Counters.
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

/// Stale neighbours that packets go to. Each look begins elsewhere, so that with more than there is room for each has its chance.
fn used_and_stale(update: &Update, turn: usize, room: usize) -> Vec<NeighbourRequest> {
    let stale = &update.stale;
    let in_turn = stale.iter().cycle().skip(turn % stale.len().max(1)).take(stale.len());
    in_turn
        .filter(|(port, address)| update.snapshot.take_use(*port, *address))
        .filter_map(|(port, address)| request_for(update, *port, *address, Wish::Probe))
        .take(room)
        .collect()
}

/// The request for a neighbour behind a port, if that has an interface.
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

/// Has the kernel do it, unless an operator has entered the neighbour for good: `NTF_USE` would make it an ordinary one (since
/// Linux 5.16), and the mirror, which may be a moment behind, knows of it soon.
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
        // There is none.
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
            // One that was known at another MAC is asked which of them is right.
            message.header.state = if state.is_some() { Probe } else { Stale };
            message.attributes.push(NeighbourAttribute::LinkLocalAddress(mac.0.to_vec()));
        }
        (Wish::Enter(_), _) => return Ok(()),
        // The MAC stays in use meanwhile.
        (Wish::Probe, Some(Reachable | Stale)) => message.header.state = Probe,
        _ => message.header.flags = NeighbourFlags::Use,
    }
    let wish = RouteNetlinkMessage::NewNeighbour(message);
    request(handle, wish, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK).await.map(drop)
}

/// Sends a request, and waits for what the kernel says.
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
