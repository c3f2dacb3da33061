//! The mirror's netlink connections and event debouncing.

use super::kernel::{KernelLink, KernelTables};
use super::xfrm::XfrmConnection;
use super::{multicast, parse, sysctl};
use crate::error::MirrorError;
use futures::{StreamExt, TryStreamExt};
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::{AsyncSocket, SocketAddr, TokioSocket, protocols::NETLINK_ROUTE};
use rtnetlink::{Handle, MulticastGroup};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum delay between the first event of a burst and rereading the tables.
const DEBOUNCE_MAX_DELAY: Duration = Duration::from_millis(10);
/// The tables are reread once no event has arrived for this long.
const DEBOUNCE_QUIET_PERIOD: Duration = Duration::from_millis(2);
/// Receive buffer of the event socket. An overflow triggers a full reread.
const EVENT_BUFFER_BYTES: usize = 4 << 20;
const NEIGHBOUR_DUMPS_MAX: usize = 4;

/// The mirror's pending work: rereading the kernel's tables, or only publishing an update.
#[derive(Default)]
pub(super) struct PendingMirrorRefresh {
    pub(super) first_event_at: Option<Instant>,
    last_event_at: Option<Instant>,
    pub(super) needs_interfaces_reread: bool,
    pub(super) needs_ipsec_reread: bool,
    pub(super) needs_full_reread: bool,
    pub(super) needs_route_dump: bool,
}

impl PendingMirrorRefresh {
    pub(super) fn schedule_after_event(&mut self, reread_tables: bool) {
        let now = Instant::now();
        self.first_event_at.get_or_insert(now);
        self.last_event_at = Some(now);
        self.needs_interfaces_reread |= reread_tables;
    }

    /// Returns when the pending work is due, or `None` if there is none. A table reread waits for the burst
    /// of events to end. Without one, changes are due immediately, because packets may be waiting for a
    /// neighbour.
    pub(super) fn due_at(&self) -> Option<Instant> {
        if !self.needs_interfaces_reread {
            return self.first_event_at;
        }
        Some((self.first_event_at? + DEBOUNCE_MAX_DELAY).min(self.last_event_at? + DEBOUNCE_QUIET_PERIOD))
    }
}

pub(super) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        // The timer would round up to the next millisecond.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Change notifications for links, addresses, multicast routes and neighbours.
pub(super) struct NetlinkEvents {
    messages: futures::channel::mpsc::UnboundedReceiver<(NetlinkMessage<RouteNetlinkMessage>, SocketAddr)>,
    _task: tokio::task::JoinSet<()>,
}

impl NetlinkEvents {
    fn subscribe() -> std::io::Result<NetlinkEvents> {
        use MulticastGroup::{Ipv4Ifaddr, Ipv4Mroute, Ipv6Ifaddr, Ipv6Mroute, Link, Neigh};
        let (mut connection, _, messages) = rtnetlink::new_multicast_connection(&[
            Link, Neigh, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Mroute, Ipv6Mroute,
        ])?;
        connection.socket_mut().socket_mut().set_rx_buf_sz(EVENT_BUFFER_BYTES)?;
        Ok(NetlinkEvents { messages, _task: [connection].into_iter().collect() })
    }

    /// Returns the next notification. The kernel reports an overflow before the messages that preceded it. Those
    /// would undo the dump that follows, so they are discarded with their socket.
    pub(super) async fn next(&mut self) -> Result<NetlinkMessage<RouteNetlinkMessage>, MirrorError> {
        let (message, _) = self.messages.next().await.ok_or(MirrorError::Closed)?;
        if matches!(message.payload, NetlinkPayload::Overrun(_)) {
            *self = NetlinkEvents::subscribe()?;
        }
        Ok(message)
    }
}

/// The mirror's netlink connections.
pub(super) struct NetlinkConnections {
    pub(super) events: NetlinkEvents,
    /// Change notifications for interface settings, which decide whether a next hop without carrier is used.
    pub(super) setting_events: TokioSocket,
    pub(super) dump_handle: Handle,

    pub(super) xfrm: Option<XfrmConnection>,
    _tasks: tokio::task::JoinSet<()>,
}

/// Opens separate connections for events and for dumps, so that a dump never waits behind events and no event
/// is mistaken for a reply. Events queue in memory during the few milliseconds of a dump, and are otherwise
/// bounded by the socket buffer.
pub(super) fn open_netlink_connections() -> Result<NetlinkConnections, MirrorError> {
    let (events, mut tasks) = (NetlinkEvents::subscribe()?, tokio::task::JoinSet::new());
    let (connection, dump_handle, _) = rtnetlink::new_connection()?;
    tasks.spawn(connection);
    let mut setting_events: TokioSocket = TokioSocket::new(NETLINK_ROUTE)?;
    setting_events.socket_mut().bind_auto()?;
    for group in [MulticastGroup::Ipv4Netconf, MulticastGroup::Ipv6Netconf] {
        setting_events.socket_mut().add_membership(group as u32)?;
    }
    let xfrm = XfrmConnection::connect(&mut tasks)?;
    Ok(NetlinkConnections { events, setting_events, dump_handle, xfrm, _tasks: tasks })
}

impl NetlinkConnections {
    /// Dumps the links, addresses and multicast routes.
    pub(super) async fn read_interfaces(&self, kernel: &mut KernelTables) -> Result<(), MirrorError> {
        let links: Vec<_> = crate::requests::dump_links(&self.dump_handle).await?;
        kernel.links_by_ifindex = parse::parse_links(&links);
        kernel.bond_members =
            links.iter().filter_map(|it| Some((it.header.index, parse::parse_bond_member(it)?))).collect();
        kernel.dead_links = kernel
            .links_by_ifindex
            .values()
            .flat_map(|link| [(link, true), (link, false)])
            .filter(|(link, is_v4)| sysctl::are_next_hops_dead(link, *is_v4))
            .map(|(link, is_v4)| (link.ifindex, is_v4))
            .collect();
        let ipv6_mtu = |link: &KernelLink| Some((link.ifindex, sysctl::read_ipv6_mtu(link)?));
        kernel.ipv6_mtus = kernel.links_by_ifindex.values().filter_map(ipv6_mtu).collect();
        let addresses: Vec<_> = self.dump_handle.address().get().execute().try_collect().await?;
        kernel.addresses = addresses.iter().filter_map(parse::parse_address).collect();

        kernel.multicast_routes = multicast::read_routes(&self.dump_handle).await?;
        Ok(())
    }

    pub(super) async fn read_ipsec_policies(&self, kernel: &mut KernelTables) -> Result<(), MirrorError> {
        if let Some(xfrm) = &self.xfrm {
            kernel.ipsec_policies = xfrm.read_policies(&kernel.ipsec_policies).await?;
            kernel.ipsec_blocked_by_default = xfrm.read_blocked_directions().await?;
        }
        Ok(())
    }

    /// Merges dumps until one adds nothing, because a deletion during a dump can hide another neighbour. The queued
    /// notifications then remove the entries that were deleted meanwhile.
    pub(super) async fn read_neighbours(&self, kernel: &mut KernelTables) -> Result<(), MirrorError> {
        let mut found = BTreeMap::new();
        for _ in 0..NEIGHBOUR_DUMPS_MAX {
            let known_count: usize = found.len();
            let messages: Vec<_> = self.dump_handle.neighbours().get().execute().try_collect().await?;
            found.extend(
                messages.iter().filter_map(parse::parse_neighbour).filter_map(|(key, it)| Some((key, it?))),
            );
            if found.len() == known_count {
                break;
            }
        }
        kernel.neighbours.replace_all(found);
        Ok(())
    }
}
