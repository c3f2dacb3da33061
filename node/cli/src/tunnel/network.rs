//! The device's addresses, the routes into the tunnel, and the one around it.
//!
//! All that belongs to the device vanishes with it. Its routes have its number as their metric, so that several tunnels may lead to
//! one place, and the rest takes over when one of them ends. If one of the routes covers the gateway itself, the tunnel's own packets would go
//! into the tunnel: then the gateway gets a route of its own, the way that it is reached without the tunnel. That one bears
//! our mark and the device's number, so that the next start can remove it after a crash.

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

/// Says in the kernel's tables that a route is ours; nobody else is known to use the number.
const OURS: RouteProtocol = RouteProtocol::Other(116);

/// What may change the way to the gateway.
const WATCHED: [MulticastGroup; 5] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];
/// How long after its first part a change is looked at.
const SETTLED_AFTER: Duration = Duration::from_millis(100);

type News =
    (rtnetlink::packet_core::NetlinkMessage<rtnetlink::packet_route::RouteNetlinkMessage>, SocketAddr);

/// What the kernel knows of one tunnel.
pub(super) struct Network {
    handle: Handle,
    interface: u32,
    addresses: Vec<IpNet>,
    /// What the tunnel is to reach.
    wanted: Vec<IpNet>,
    /// What it does not, as was said.
    missing: BTreeSet<IpNet>,
    around: Option<RouteMessage>,
    /// What the kernel tells of changes, and whether one was not looked at yet.
    news: UnboundedReceiver<News>,
    is_stale: bool,
    /// They talk to the kernel.
    _connections: JoinSet<()>,
}

impl Network {
    /// Also removes what a client that crashed has left.
    pub(super) async fn open(interface: u32) -> Result<Network, Error> {
        let failed = |e: io::Error| Error::NamespaceError(e.to_string());
        // One asks, the other listens: a change that another program made bears that program's number, and would be taken for
        // an answer to our question of that number.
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

    /// Replaces all addresses. Returns those that the device cannot have, with the reason.
    pub(super) async fn set_addresses(&mut self, new: &[IpNet]) -> Vec<(IpNet, Error)> {
        let add = |net: &IpNet| self.handle.address().add(self.interface, net.addr(), net.prefix_len());
        let mut failed = Vec::new();
        for net in new.iter().filter(|net| !self.addresses.contains(net)) {
            if let Err(e) = add(net).execute().await {
                failed.push((*net, e));
            }
        }
        // Last: the routes of a device go with its last address.
        for old in self.addresses.iter().filter(|old| !new.contains(old)) {
            // Gone already: as it should be.
            let _ = self.handle.address().del(add(old).message_mut().clone()).execute().await;
        }
        self.addresses = new.to_vec();
        failed
    }

    /// Replaces all routes. Returns what cannot be reached through the tunnel, with the reason.
    pub(super) async fn set_routes(&mut self, routes: &[IpNet], gateway: IpAddr) -> Vec<(IpNet, String)> {
        // A default route stays for the time after; its two halves come before it.
        let halves = |net: &IpNet| match net.prefix_len() {
            0 => net.subnets(1).map(Iterator::collect).unwrap_or_default(),
            _ => vec![*net],
        };
        self.wanted = routes.iter().flat_map(halves).collect();
        self.missing.clear();
        self.renew(gateway).await
    }

    /// Looks anew for the way to the gateway and to all that the tunnel is to reach: the machine may have moved to another
    /// network. Returns what cannot be reached, unless that was said already.
    pub(super) async fn renew(&mut self, gateway: IpAddr) -> Vec<(IpNet, String)> {
        // First, or the tunnel's packets go into the tunnel.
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
            // Gone already: as it should be.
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

    /// The main tables of both families. What cannot be read is no obstacle.
    async fn all(&self) -> Vec<RouteMessage> {
        let mut all = Vec::new();
        for family in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            all.extend(self.read(family).await.unwrap_or_default());
        }
        all
    }

    /// Returns when links, addresses or routes of this machine have changed. May be dropped and called again.
    pub(super) async fn changed(&mut self) {
        if !self.is_stale && self.news.next().await.is_none() {
            return std::future::pending().await;
        }
        self.is_stale = true;
        // A change comes in several parts.
        sleep(SETTLED_AFTER).await;
        while self.news.next().now_or_never().flatten().is_some() {}
        self.is_stale = false;
    }

    /// Removes what does not vanish with the device.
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
        // The kernel removes the route with its interface or source address, and tells nobody that it was ours.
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
            // Gone with its interface.
            let _ = self.handle.route().del(old).execute().await;
        }
        self.around = wanted;
        Ok(())
    }

    /// The route to the gateway as it is without tunnels, for the gateway alone. Without any the gateway cannot be reached:
    /// that too is said by a route, or the tunnel's own packets would go into the tunnel. `None`: it is an address of this host.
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

    /// The main table of this address's family.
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

/// Where a route leads, whatever else it says.
fn way(route: &RouteMessage) -> (RouteType, Vec<RouteAttribute>) {
    use RouteAttribute::{Gateway, MultiPath, Oif, Via};
    let leads =
        |attribute: &&RouteAttribute| matches!(attribute, Gateway(_) | Via(_) | Oif(_) | MultiPath(_));
    // The kernel gives routes to nowhere a device of their own.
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

/// `None` for a default route.
fn destination(route: &RouteMessage) -> Option<IpNet> {
    let ip = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })?;
    IpNet::new(ip, route.header.destination_prefix_length).ok()
}
