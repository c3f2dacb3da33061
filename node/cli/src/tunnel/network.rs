//! Manages the tunnel device's addresses, the routes into the tunnel and the bypass route to the gateway.
//!
//! The kernel removes the device's addresses and routes together with the device. The routes use the device's
//! ifindex as their metric, so several tunnels can route the same prefix, and another takes over when one
//! exits.
//!
//! If a tunnel route covers the gateway's address, the tunnel's own packets would loop into the tunnel. The
//! gateway then gets a host route (the bypass route) via the next hop that applies without the tunnel. That
//! route carries our protocol number and the device's ifindex, so that the next start can remove it after a
//! crash.

use futures::channel::mpsc::UnboundedReceiver;
use futures::{FutureExt, StreamExt, TryStreamExt};
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::sys::SocketAddr;
use rtnetlink::{Error, Handle, MulticastGroup, RouteMessageBuilder};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The protocol number that marks our routes in the kernel. No other software is known to use it.
const OURS: RouteProtocol = RouteProtocol::Other(116);

/// Netlink groups whose notifications can indicate a change of the route to the gateway.
const WATCHED: [MulticastGroup; 5] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];
/// Debounce delay after the first notification of a network change.
const SETTLED_AFTER: Duration = Duration::from_millis(100);

type News =
    (rtnetlink::packet_core::NetlinkMessage<rtnetlink::packet_route::RouteNetlinkMessage>, SocketAddr);

/// The kernel addresses and routes of one tunnel.
pub(super) struct Network {
    handle: Handle,
    interface: u32,
    addresses: Vec<IpNet>,
    /// Prefixes that should be routed through the tunnel.
    wanted: Vec<IpNet>,
    /// Prefixes that could not be routed through the tunnel and have already been reported.
    missing: BTreeSet<IpNet>,
    around: Option<RouteMessage>,
    /// Netlink change notifications. `is_stale` is set from the first notification until `changed` returns,
    /// so that a cancelled call does not lose it.
    news: UnboundedReceiver<News>,
    is_stale: bool,
    /// The tasks that drive the netlink sockets.
    _connections: JoinSet<()>,
}

impl Network {
    /// Opens the netlink sockets, and removes any routes left behind by a client that crashed.
    pub(super) async fn open(interface: u32) -> Result<Network, Error> {
        let failed = |e: io::Error| Error::NamespaceError(e.to_string());
        // Use separate sockets for requests and notifications. A notification carries the sequence number of
        // the program that made the change, and could be mistaken for the response to our request with the
        // same number.
        let (asking, handle, _) = rtnetlink::new_connection().map_err(failed)?;
        let (listening, _, news) = rtnetlink::new_multicast_connection(&WATCHED).map_err(failed)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(asking);
        tasks.spawn(listening);
        let network = Network {
            handle,
            interface,
            addresses: Vec::new(),
            wanted: Vec::new(),
            missing: BTreeSet::new(),
            around: None,
            news,
            is_stale: false,
            _connections: tasks,
        };
        for family in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            for route in network.read(family).await? {
                if route.header.protocol == OURS && !network.exists(metric(&route)).await {
                    network.handle.route().del(route).execute().await?;
                }
            }
        }
        Ok(network)
    }

    /// Replaces the device's addresses. Returns the addresses that could not be assigned, with the errors.
    pub(super) async fn set_addresses(&mut self, new: &[IpNet]) -> Vec<(IpNet, Error)> {
        let add = |net: &IpNet| self.handle.address().add(self.interface, net.addr(), net.prefix_len());
        let mut failed = Vec::new();
        for net in new.iter().filter(|net| !self.addresses.contains(net)) {
            if let Err(e) = add(net).execute().await {
                failed.push((*net, e));
            }
        }
        // Remove old addresses last, because the kernel deletes a device's routes with its last address.
        for old in self.addresses.iter().filter(|old| !new.contains(old)) {
            // Ignore errors: the address may already be gone.
            let _ = self.handle.address().del(add(old).message_mut().clone()).execute().await;
        }
        self.addresses = new.to_vec();
        failed
    }

    /// Replaces the tunnel routes. Returns the prefixes that cannot be routed through the tunnel, with the
    /// reasons.
    pub(super) async fn set_routes(&mut self, routes: &[IpNet], gateway: IpAddr) -> Vec<(IpNet, String)> {
        // Split a default route into two /1 routes. They take precedence over the host's default route, which
        // stays installed for when the tunnel exits.
        let halves = |net: &IpNet| match net.prefix_len() {
            0 => net.subnets(1).map(Iterator::collect).unwrap_or_default(),
            _ => vec![*net],
        };
        self.wanted = routes.iter().flat_map(halves).collect();
        self.missing.clear();
        self.renew(gateway).await
    }

    /// Reconciles the bypass route and the tunnel routes with the kernel's table, because the host may have
    /// moved to another network. Returns the prefixes that cannot be routed, except those already reported.
    /// If the bypass route cannot be updated, returns only that error and leaves the tunnel routes unchanged.
    pub(super) async fn renew(&mut self, gateway: IpAddr) -> Vec<(IpNet, String)> {
        // Update the bypass route first, or the tunnel's own packets would loop into the tunnel.
        if let Err(e) = self.go_around(gateway).await {
            return vec![(IpNet::from(gateway), e.to_string())];
        }
        let all = self.all().await;
        let is_own = |route: &&RouteMessage| {
            route.header.protocol == OURS && route.attributes.contains(&RouteAttribute::Oif(self.interface))
        };
        let own: Vec<IpNet> = all.iter().filter(is_own).filter_map(destination).collect();
        let others: Vec<IpNet> =
            all.iter().filter(|route| route.header.protocol != OURS).filter_map(destination).collect();
        for net in own.iter().filter(|net| !self.wanted.contains(net) || others.contains(net)) {
            // Ignore errors: the route may already be gone.
            let _ = self.handle.route().del(self.through(*net)).execute().await;
        }
        let mut failed = Vec::new();
        for net in &self.wanted {
            if others.contains(net) {
                failed.push((
                    *net,
                    "its traffic follows another route that this host already has. To use the tunnel, \
                     remove that route"
                        .to_owned(),
                ));
            } else if !own.contains(net)
                && let Err(e) = self.handle.route().add(self.through(*net)).execute().await
            {
                failed.push((*net, e.to_string()));
            }
        }
        let before = std::mem::replace(&mut self.missing, failed.iter().map(|(net, _)| *net).collect());
        failed.retain(|(net, _)| !before.contains(net));
        failed
    }

    /// Returns the IPv4 and IPv6 routes of the main table. A family that cannot be read is skipped.
    async fn all(&self) -> Vec<RouteMessage> {
        let mut all = Vec::new();
        for family in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            all.extend(self.read(family).await.unwrap_or_default());
        }
        all
    }

    /// Waits until the host's links, addresses or routes change. This method is cancel safe.
    pub(super) async fn changed(&mut self) {
        if !self.is_stale && self.news.next().await.is_none() {
            return std::future::pending().await;
        }
        self.is_stale = true;
        // One change causes several notifications.
        sleep(SETTLED_AFTER).await;
        while self.news.next().now_or_never().flatten().is_some() {}
        self.is_stale = false;
    }

    /// Removes the host route that lets packets to the gateway bypass the tunnel. The kernel does not delete
    /// it with the tunnel device.
    pub(super) async fn remove(mut self) -> Result<(), Error> {
        match self.around.take() {
            Some(route) => self.handle.route().del(route).execute().await,
            None => Ok(()),
        }
    }

    async fn go_around(&mut self, gateway: IpAddr) -> Result<(), Error> {
        let all = self.read(gateway).await?;
        let wanted = match self.wanted.iter().any(|net| net.contains(&gateway)) {
            true => self.way_to(gateway, &all),
            false => None,
        };
        // Look for the bypass route in the kernel's table instead of `self.around`, because the kernel
        // silently removes the route together with its interface or source address.
        let is_ours = |route: &&RouteMessage| {
            route.header.protocol == OURS
                && metric(route) == self.interface
                && destination(route) == Some(gateway.into())
        };
        let present = all.iter().find(is_ours);
        if present.map(way) != wanted.as_ref().map(way) {
            if let Some(present) = present {
                let _ = self.handle.route().del(present.clone()).execute().await;
            }
            if let Some(wanted) = &wanted {
                self.handle.route().add(wanted.clone()).execute().await?;
            }
        }
        if let Some(old) = self.around.take().filter(|old| destination(old) != Some(gateway.into())) {
            // Ignore errors: the route may have been removed with its interface.
            let _ = self.handle.route().del(old).execute().await;
        }
        self.around = wanted;
        Ok(())
    }

    /// Builds the bypass route: a host route to the gateway that copies the best non-tunnel route. If there
    /// is no such route, builds an unreachable route, so that the tunnel's own packets do not loop into the
    /// tunnel. Always returns `Some`.
    fn way_to(&self, gateway: IpAddr, all: &[RouteMessage]) -> Option<RouteMessage> {
        let routes = all.iter().filter(|route| {
            route.header.protocol != OURS
                && route.header.kind == RouteType::Unicast
                && !route.attributes.contains(&RouteAttribute::Oif(self.interface))
                && destination(route).is_none_or(|net| net.contains(&gateway))
        });
        let best =
            routes.max_by_key(|route| (route.header.destination_prefix_length, Reverse(metric(route))));
        let mut around = RouteMessage::default();
        around.header = RouteHeader {
            address_family: if gateway.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 },
            destination_prefix_length: IpNet::from(gateway).prefix_len(),
            table: RouteHeader::RT_TABLE_MAIN,
            protocol: OURS,
            kind: RouteType::Unreachable,
            ..RouteHeader::default()
        };
        if let Some(best) = best {
            let flags = best.header.flags & RouteFlags::Onlink;
            around.header = RouteHeader {
                destination_prefix_length: around.header.destination_prefix_length,
                protocol: OURS,
                flags,
                ..best.header
            };
        }
        around.attributes = vec![
            RouteAttribute::Destination(match gateway {
                IpAddr::V4(ip) => RouteAddress::Inet(ip),
                IpAddr::V6(ip) => RouteAddress::Inet6(ip),
            }),
            RouteAttribute::Priority(self.interface),
        ];
        around.attributes.extend(best.into_iter().flat_map(|best| way(best).1));
        Some(around)
    }

    fn through(&self, net: IpNet) -> RouteMessage {
        match net {
            IpNet::V4(net) => RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(net.network(), net.prefix_len())
                .output_interface(self.interface)
                .protocol(OURS)
                .priority(self.interface)
                .build(),
            IpNet::V6(net) => RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(net.network(), net.prefix_len())
                .output_interface(self.interface)
                .protocol(OURS)
                .priority(self.interface)
                .build(),
        }
    }

    /// Returns the main table's routes for the address family of `family`.
    async fn read(&self, family: IpAddr) -> Result<Vec<RouteMessage>, Error> {
        let mut asked = RouteMessage::default();
        asked.header.address_family =
            if family.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let all: Vec<RouteMessage> = self.handle.route().get(asked).execute().try_collect().await?;
        Ok(all.into_iter().filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN).collect())
    }

    async fn exists(&self, interface: u32) -> bool {
        self.handle.link().get().match_index(interface).execute().try_next().await.is_ok()
    }
}

/// Returns a route's type and next-hop attributes.
fn way(route: &RouteMessage) -> (RouteType, Vec<RouteAttribute>) {
    use RouteAttribute::{Gateway, MultiPath, Oif, Via};
    let leads =
        |attribute: &&RouteAttribute| matches!(attribute, Gateway(_) | Via(_) | Oif(_) | MultiPath(_));
    // Ignore the device that the kernel assigns to an unreachable route.
    let leads = route.attributes.iter().filter(leads).filter(|_| route.header.kind == RouteType::Unicast);
    (route.header.kind, leads.cloned().collect())
}

fn metric(route: &RouteMessage) -> u32 {
    let metric = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    };
    route.attributes.iter().find_map(metric).unwrap_or(0)
}

/// Returns the route's destination prefix, or `None` for a default route.
fn destination(route: &RouteMessage) -> Option<IpNet> {
    let ip = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })?;
    IpNet::new(ip, route.header.destination_prefix_length).ok()
}
