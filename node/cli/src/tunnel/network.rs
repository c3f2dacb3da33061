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
const TUNNEL_ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(116);

/// Netlink groups whose notifications can indicate a change of the route to the gateway.
const WATCHED_NETLINK_GROUPS: [MulticastGroup; 5] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];
/// Debounce delay after the first notification of a network change.
const NETWORK_CHANGE_DEBOUNCE: Duration = Duration::from_millis(100);

type NetlinkNotification =
    (rtnetlink::packet_core::NetlinkMessage<rtnetlink::packet_route::RouteNetlinkMessage>, SocketAddr);

/// The kernel addresses and routes of one tunnel.
pub(super) struct TunnelNetwork {
    netlink: Handle,
    ifindex: u32,
    addresses: Vec<IpNet>,
    /// Prefixes that should be routed through the tunnel.
    prefixes_to_route: Vec<IpNet>,
    /// Prefixes that could not be routed through the tunnel and have already been reported.
    unrouted_prefixes: BTreeSet<IpNet>,
    gateway_bypass_route: Option<RouteMessage>,
    /// Netlink change notifications. `has_pending_network_change` is set from the first notification until
    /// `wait_for_network_change` returns, so that a cancelled call does not lose it.
    notifications: UnboundedReceiver<NetlinkNotification>,
    has_pending_network_change: bool,
    /// The tasks that drive the netlink sockets.
    _netlink_tasks: JoinSet<()>,
}

impl TunnelNetwork {
    /// Opens the netlink sockets, and removes any routes left behind by a client that crashed.
    pub(super) async fn open(ifindex: u32) -> Result<TunnelNetwork, Error> {
        let netlink_error = |e: io::Error| Error::NamespaceError(e.to_string());
        // Use separate sockets for requests and notifications. A notification carries the sequence number of
        // the program that made the change, and could be mistaken for the response to our request with the
        // same number.
        let (request_connection, netlink, _) = rtnetlink::new_connection().map_err(netlink_error)?;
        let (notification_connection, _, notifications) =
            rtnetlink::new_multicast_connection(&WATCHED_NETLINK_GROUPS).map_err(netlink_error)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(request_connection);
        tasks.spawn(notification_connection);
        let network = TunnelNetwork {
            netlink,
            ifindex,
            addresses: Vec::new(),
            prefixes_to_route: Vec::new(),
            unrouted_prefixes: BTreeSet::new(),
            gateway_bypass_route: None,
            notifications,
            has_pending_network_change: false,
            _netlink_tasks: tasks,
        };
        for family in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            for route in network.read_routes(family).await? {
                if route.header.protocol == TUNNEL_ROUTE_PROTOCOL
                    && !network.interface_exists(route_metric(&route)).await
                {
                    network.netlink.route().del(route).execute().await?;
                }
            }
        }
        Ok(network)
    }

    /// Replaces the device's addresses. Returns the addresses that could not be assigned, with the errors.
    pub(super) async fn set_addresses(&mut self, new: &[IpNet]) -> Vec<(IpNet, Error)> {
        let add = |net: &IpNet| self.netlink.address().add(self.ifindex, net.addr(), net.prefix_len());
        let mut failures = Vec::new();
        for net in new.iter().filter(|net| !self.addresses.contains(net)) {
            if let Err(e) = add(net).execute().await {
                failures.push((*net, e));
            }
        }
        // Remove old addresses last, because the kernel deletes a device's routes with its last address.
        for old in self.addresses.iter().filter(|old| !new.contains(old)) {
            // Ignore errors: the address may already be gone.
            let _ = self.netlink.address().del(add(old).message_mut().clone()).execute().await;
        }
        self.addresses = new.to_vec();
        failures
    }

    /// Replaces the tunnel routes. Returns the prefixes that cannot be routed through the tunnel, with the
    /// reasons.
    pub(super) async fn set_routes(&mut self, routes: &[IpNet], gateway: IpAddr) -> Vec<(IpNet, String)> {
        // Split a default route into two /1 routes. They take precedence over the host's default route, which
        // stays installed for when the tunnel exits.
        let split_default_route = |net: &IpNet| match net.prefix_len() {
            0 => net.subnets(1).map(Iterator::collect).unwrap_or_default(),
            _ => vec![*net],
        };
        self.prefixes_to_route = routes.iter().flat_map(split_default_route).collect();
        self.unrouted_prefixes.clear();
        self.reconcile_routes(gateway).await
    }

    /// Reconciles the bypass route and the tunnel routes with the kernel's table, because the host may have
    /// moved to another network. Returns the prefixes that cannot be routed, except those already reported.
    /// If the bypass route cannot be updated, returns only that error and leaves the tunnel routes unchanged.
    pub(super) async fn reconcile_routes(&mut self, gateway: IpAddr) -> Vec<(IpNet, String)> {
        // Update the bypass route first, or the tunnel's own packets would loop into the tunnel.
        if let Err(e) = self.update_gateway_bypass_route(gateway).await {
            return vec![(IpNet::from(gateway), e.to_string())];
        }
        let kernel_routes = self.read_all_routes().await;
        let is_own = |route: &&RouteMessage| {
            route.header.protocol == TUNNEL_ROUTE_PROTOCOL
                && route.attributes.contains(&RouteAttribute::Oif(self.ifindex))
        };
        let tunnel_prefixes: Vec<IpNet> =
            kernel_routes.iter().filter(is_own).filter_map(route_destination).collect();
        let foreign_prefixes: Vec<IpNet> = kernel_routes
            .iter()
            .filter(|route| route.header.protocol != TUNNEL_ROUTE_PROTOCOL)
            .filter_map(route_destination)
            .collect();
        for net in tunnel_prefixes
            .iter()
            .filter(|net| !self.prefixes_to_route.contains(net) || foreign_prefixes.contains(net))
        {
            // Ignore errors: the route may already be gone.
            let _ = self.netlink.route().del(self.tunnel_route(*net)).execute().await;
        }
        let mut failures = Vec::new();
        for net in &self.prefixes_to_route {
            if foreign_prefixes.contains(net) {
                failures.push((
                    *net,
                    "its traffic follows another route that this host already has. To use the tunnel, \
                     remove that route"
                        .to_owned(),
                ));
            } else if !tunnel_prefixes.contains(net)
                && let Err(e) = self.netlink.route().add(self.tunnel_route(*net)).execute().await
            {
                failures.push((*net, e.to_string()));
            }
        }
        let already_reported =
            std::mem::replace(&mut self.unrouted_prefixes, failures.iter().map(|(net, _)| *net).collect());
        failures.retain(|(net, _)| !already_reported.contains(net));
        failures
    }

    /// Returns the IPv4 and IPv6 routes of the main table. A family that cannot be read is skipped.
    async fn read_all_routes(&self) -> Vec<RouteMessage> {
        let mut kernel_routes = Vec::new();
        for family in [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)] {
            kernel_routes.extend(self.read_routes(family).await.unwrap_or_default());
        }
        kernel_routes
    }

    /// Waits until the host's links, addresses or routes change. This method is cancel safe.
    pub(super) async fn wait_for_network_change(&mut self) {
        if !self.has_pending_network_change && self.notifications.next().await.is_none() {
            return std::future::pending().await;
        }
        self.has_pending_network_change = true;
        // One change causes several notifications.
        sleep(NETWORK_CHANGE_DEBOUNCE).await;
        while self.notifications.next().now_or_never().flatten().is_some() {}
        self.has_pending_network_change = false;
    }

    /// Removes the host route that lets packets to the gateway bypass the tunnel. The kernel does not delete
    /// it with the tunnel device.
    pub(super) async fn remove_gateway_bypass_route(mut self) -> Result<(), Error> {
        match self.gateway_bypass_route.take() {
            Some(route) => self.netlink.route().del(route).execute().await,
            None => Ok(()),
        }
    }

    async fn update_gateway_bypass_route(&mut self, gateway: IpAddr) -> Result<(), Error> {
        let kernel_routes = self.read_routes(gateway).await?;
        let desired_route = match self.prefixes_to_route.iter().any(|net| net.contains(&gateway)) {
            true => Some(self.build_gateway_bypass_route(gateway, &kernel_routes)),
            false => None,
        };
        // Look for the bypass route in the kernel's table instead of `self.gateway_bypass_route`, because the kernel
        // silently removes the route together with its interface or source address.
        let is_bypass_route = |route: &&RouteMessage| {
            route.header.protocol == TUNNEL_ROUTE_PROTOCOL
                && route_metric(route) == self.ifindex
                && route_destination(route) == Some(gateway.into())
        };
        let installed = kernel_routes.iter().find(is_bypass_route);
        if installed.map(route_next_hop) != desired_route.as_ref().map(route_next_hop) {
            if let Some(installed) = installed {
                let _ = self.netlink.route().del(installed.clone()).execute().await;
            }
            if let Some(desired_route) = &desired_route {
                self.netlink.route().add(desired_route.clone()).execute().await?;
            }
        }
        if let Some(old) =
            self.gateway_bypass_route.take().filter(|old| route_destination(old) != Some(gateway.into()))
        {
            // Ignore errors: the route may have been removed with its interface.
            let _ = self.netlink.route().del(old).execute().await;
        }
        self.gateway_bypass_route = desired_route;
        Ok(())
    }

    /// Builds the bypass route: a host route to the gateway that copies the best non-tunnel route. If there
    /// is no such route, builds an unreachable route, so that the tunnel's own packets do not loop into the
    /// tunnel.
    fn build_gateway_bypass_route(&self, gateway: IpAddr, kernel_routes: &[RouteMessage]) -> RouteMessage {
        let routes = kernel_routes.iter().filter(|route| {
            route.header.protocol != TUNNEL_ROUTE_PROTOCOL
                && route.header.kind == RouteType::Unicast
                && !route.attributes.contains(&RouteAttribute::Oif(self.ifindex))
                && route_destination(route).is_none_or(|net| net.contains(&gateway))
        });
        let best =
            routes.max_by_key(|route| (route.header.destination_prefix_length, Reverse(route_metric(route))));
        let mut bypass_route = RouteMessage::default();
        bypass_route.header = RouteHeader {
            address_family: if gateway.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 },
            destination_prefix_length: IpNet::from(gateway).prefix_len(),
            table: RouteHeader::RT_TABLE_MAIN,
            protocol: TUNNEL_ROUTE_PROTOCOL,
            kind: RouteType::Unreachable,
            ..RouteHeader::default()
        };
        if let Some(best) = best {
            let flags = best.header.flags & RouteFlags::Onlink;
            bypass_route.header = RouteHeader {
                destination_prefix_length: bypass_route.header.destination_prefix_length,
                protocol: TUNNEL_ROUTE_PROTOCOL,
                flags,
                ..best.header
            };
        }
        bypass_route.attributes = vec![
            RouteAttribute::Destination(match gateway {
                IpAddr::V4(ip) => RouteAddress::Inet(ip),
                IpAddr::V6(ip) => RouteAddress::Inet6(ip),
            }),
            RouteAttribute::Priority(self.ifindex),
        ];
        bypass_route.attributes.extend(best.into_iter().flat_map(|best| route_next_hop(best).1));
        bypass_route
    }

    fn tunnel_route(&self, net: IpNet) -> RouteMessage {
        match net {
            IpNet::V4(net) => RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(net.network(), net.prefix_len())
                .output_interface(self.ifindex)
                .protocol(TUNNEL_ROUTE_PROTOCOL)
                .priority(self.ifindex)
                .build(),
            IpNet::V6(net) => RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(net.network(), net.prefix_len())
                .output_interface(self.ifindex)
                .protocol(TUNNEL_ROUTE_PROTOCOL)
                .priority(self.ifindex)
                .build(),
        }
    }

    /// Returns the main table's routes for the address family of `family`.
    async fn read_routes(&self, family: IpAddr) -> Result<Vec<RouteMessage>, Error> {
        let family = if family.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let routes = tokio::task::spawn_blocking(move || tidegate_netlink::read_main_routes(family)).await;
        routes.ok().and_then(Result::ok).ok_or(Error::RequestFailed)
    }

    async fn interface_exists(&self, ifindex: u32) -> bool {
        self.netlink.link().get().match_index(ifindex).execute().try_next().await.is_ok()
    }
}

/// Returns a route's type and next-hop attributes.
fn route_next_hop(route: &RouteMessage) -> (RouteType, Vec<RouteAttribute>) {
    use RouteAttribute::{Gateway, MultiPath, Oif, Via};
    let is_next_hop =
        |attribute: &&RouteAttribute| matches!(attribute, Gateway(_) | Via(_) | Oif(_) | MultiPath(_));
    // Ignore the device that the kernel assigns to an unreachable route.
    let next_hop_attributes =
        route.attributes.iter().filter(is_next_hop).filter(|_| route.header.kind == RouteType::Unicast);
    (route.header.kind, next_hop_attributes.cloned().collect())
}

fn route_metric(route: &RouteMessage) -> u32 {
    let metric = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    };
    route.attributes.iter().find_map(metric).unwrap_or(0)
}

/// Returns the route's destination prefix, or `None` for a default route.
fn route_destination(route: &RouteMessage) -> Option<IpNet> {
    let ip = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })?;
    IpNet::new(ip, route.header.destination_prefix_length).ok()
}
