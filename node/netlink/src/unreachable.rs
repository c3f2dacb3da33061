//! Routes the node's own packets for tunnel prefixes into the tunnels, or refuses them.
//!
//! Tunnels exist only in the dataplane, so the kernel would send a local packet for a tunnel prefix
//! unencrypted by another route. To prevent that, a routing rule has the kernel look up local packets in a
//! table of `unreachable` routes first. The rule and the table stay while the daemon is stopped. On the active
//! node, the same table has preferred routes to a TUN device, which disappear together with the device.

use super::kernel::{KernelRule, KernelTables, RuleAction};
use super::kernel_route::{KernelRoute, RouteKind, UNREACHABLE_TABLE as TABLE};
use super::{route_dump, rules};
use crate::error::MirrorError;
use crate::requests::{LOCAL_INPUT_INTERFACE, connect, route_address, to_io_error};
use ipnet::IpNet;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction as Action, RuleAttribute, RuleMessage};
use rustix::io::Errno;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tokio::task::JoinSet;

/// The priority of the rule. It comes after the `local` table, and before the usual priorities of an
/// operator's rules.
const ROUTING_RULE_PRIORITY: u32 = 50;

/// The metric of the routes to the TUN device.
const DEVICE_METRIC: u32 = 100;
/// The metric of the `unreachable` routes and their exemptions.
const GUARD_METRIC: u32 = 200;

/// The TUN device that carries the node's own packets into the tunnels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TunnelDevice {
    pub ifindex: u32,
    /// The IPv4 and IPv6 source address. A family without one stays unreachable.
    pub source_by_family: [Option<IpAddr>; 2],
}

/// What the kernel does with a packet that the node itself sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OwnPacketPath {
    /// The destination is not behind a tunnel, so the ordinary routes apply.
    #[default]
    Ordinary,
    Tunnel,
    Refused,
}

/// A route in the table, without its prefix and metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RouteTarget {
    /// `Unreachable`, `Throw` for an exemption, or `Unicast` for a route to the TUN device.
    kind: RouteKind,
    ifindex: Option<u32>,
    source: Option<IpAddr>,
}

impl RouteTarget {
    const UNREACHABLE: RouteTarget =
        RouteTarget { kind: RouteKind::Unreachable, ifindex: None, source: None };
    const THROW: RouteTarget = RouteTarget { kind: RouteKind::Throw, ifindex: None, source: None };
}

/// The routes and rules that keep local packets for tunnel prefixes from leaving the node unencrypted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UnreachableRoutes {
    /// The routes by prefix and metric.
    routes: BTreeMap<(IpNet, u32), RouteTarget>,
    /// Whether the rule exists for IPv4 and for IPv6.
    has_routing_rule_by_family: [bool; 2],
}

impl UnreachableRoutes {
    /// Returns the routes that make `prefixes` unreachable, except for each network in `exempt` that lies
    /// entirely within one of them.
    pub fn new(prefixes: &[IpNet], exempt: &[IpNet]) -> UnreachableRoutes {
        let prefixes: Vec<IpNet> = IpNet::aggregate(&prefixes.to_vec());
        let mut routes: BTreeMap<(IpNet, u32), RouteTarget> =
            prefixes.iter().map(|prefix| ((*prefix, GUARD_METRIC), RouteTarget::UNREACHABLE)).collect();
        let overlapping =
            exempt.iter().filter(|network| prefixes.iter().any(|prefix| prefix.contains(*network)));
        routes.extend(overlapping.map(|network| ((network.trunc(), GUARD_METRIC), RouteTarget::THROW)));
        let has_routing_rule_by_family: [bool; 2] =
            [false, true].map(|is_v6| prefixes.iter().any(|prefix| prefix.addr().is_ipv6() == is_v6));
        UnreachableRoutes { routes, has_routing_rule_by_family }
    }

    /// Adds a preferred route to `device` for each unreachable prefix.
    pub fn with_device(mut self, device: Option<TunnelDevice>) -> UnreachableRoutes {
        let Some(device) = device else { return self };
        let unreachable = self.routes.iter().filter(|(_, target)| **target == RouteTarget::UNREACHABLE);
        let device_routes: Vec<((IpNet, u32), RouteTarget)> = unreachable
            .filter_map(|((prefix, _), _)| {
                let source: IpAddr = device.source_by_family[usize::from(prefix.addr().is_ipv6())]?;
                let target: RouteTarget = RouteTarget {
                    kind: RouteKind::Unicast,
                    ifindex: Some(device.ifindex),
                    source: Some(source),
                };
                Some(((*prefix, DEVICE_METRIC), target))
            })
            .collect();
        self.routes.extend(device_routes);
        self
    }

    /// Returns what these routes do with the node's own packets to `destination`.
    pub fn path_to(&self, destination: IpAddr) -> OwnPacketPath {
        let matching = self.routes.iter().filter(|((prefix, _), _)| prefix.contains(&destination));
        let best = matching.max_by_key(|((prefix, metric), _)| (prefix.prefix_len(), Reverse(*metric)));
        match best.map(|(_, target)| target.kind) {
            None | Some(RouteKind::Throw) => OwnPacketPath::Ordinary,
            Some(RouteKind::Unicast) => OwnPacketPath::Tunnel,
            Some(_) => OwnPacketPath::Refused,
        }
    }

    /// Returns the routes and rules of this module that are currently installed in the kernel.
    pub(super) fn from_kernel(kernel: &KernelTables) -> UnreachableRoutes {
        let routes = kernel.routes.distinct().filter(|route| route.table == TABLE);
        let is_ours = |rule: &&KernelRule| {
            (rule.action, rule.priority, rule.input_interface.as_deref())
                == (RuleAction::Lookup(TABLE), ROUTING_RULE_PRIORITY, Some(LOCAL_INPUT_INTERFACE))
        };
        let target = |route: &KernelRoute| RouteTarget {
            kind: route.kind,
            ifindex: route.next_hops.first().map(|hop| hop.ifindex),
            source: route.preferred_source,
        };
        UnreachableRoutes {
            routes: routes.map(|route| ((route.prefix, route.metric), target(route))).collect(),
            has_routing_rule_by_family: [false, true].map(|is_v6| {
                kernel.rules.iter().filter(is_ours).any(|rule| rule.from.addr().is_ipv6() == is_v6)
            }),
        }
    }

    /// Makes the kernel's routes and rules equal to these, but adds no route to the TUN device. The default
    /// value removes them all.
    ///
    /// # Errors
    /// Returns the first error of the kernel. The changes before it stay.
    pub async fn install(&self) -> std::io::Result<()> {
        let (handle, _connection): (Handle, JoinSet<()>) = connect()?;
        self.reconcile(&handle).await.map_err(to_io_error)
    }

    /// Adds the routes to the TUN device. This is separate from [`Self::install`], because a failure here
    /// cannot cause a leak.
    ///
    /// # Errors
    /// Returns the first error of the kernel. The changes before it stay.
    pub async fn install_device_routes(&self) -> std::io::Result<()> {
        let (handle, _connection): (Handle, JoinSet<()>) = connect()?;
        let installed: UnreachableRoutes = read_installed_unreachable_routes().await.map_err(to_io_error)?;
        self.add_missing(&handle, &installed, (RouteKind::Unicast, RouteType::Unicast))
            .await
            .map_err(to_io_error)
    }

    /// Adds the routes of one kind that are missing from `installed`, or that differ there.
    async fn add_missing(
        &self,
        handle: &Handle,
        installed: &UnreachableRoutes,
        (kind, route_type): (RouteKind, RouteType),
    ) -> Result<(), MirrorError> {
        for (key, target) in &self.routes {
            if target.kind == kind && installed.routes.get(key) != Some(target) {
                let mut message: RouteMessage = route_message(*key, route_type, RouteProtocol::Static);
                message.attributes.extend(target.ifindex.map(RouteAttribute::Oif));
                message.attributes.extend(target.source.map(route_address).map(RouteAttribute::PrefSource));
                handle.route().add(message).replace().execute().await?;
            }
        }
        Ok(())
    }

    /// Updates the kernel's routes and rules to match these. Adds routes before deleting any, so that an
    /// address in both the old and the new set is never reachable in between.
    async fn reconcile(&self, handle: &Handle) -> Result<(), MirrorError> {
        let installed: UnreachableRoutes = read_installed_unreachable_routes().await?;
        // Exemptions first: the cluster's own connections may depend on them.
        self.add_missing(handle, &installed, (RouteKind::Throw, RouteType::Throw)).await?;
        self.add_missing(handle, &installed, (RouteKind::Unreachable, RouteType::Unreachable)).await?;
        for (index, family) in [AddressFamily::Inet, AddressFamily::Inet6].into_iter().enumerate() {
            match (installed.has_routing_rule_by_family[index], self.has_routing_rule_by_family[index]) {
                (false, true) => {
                    let mut request: rtnetlink::RuleAddRequest = handle.rule().add();
                    *request.message_mut() = rule_message(family);
                    request.execute().await?;
                }
                (true, false) => handle.rule().del(rule_message(family)).execute().await?,
                _ => {}
            }
        }
        for key in installed.routes.keys().filter(|key| !self.routes.contains_key(key)) {
            match handle
                .route()
                .del(route_message(*key, RouteType::Unspec, RouteProtocol::Unspec))
                .execute()
                .await
            {
                // The route has gone with its device.
                Err(rtnetlink::Error::NetlinkError(error))
                    if Errno::from_io_error(&error.to_io()) == Some(Errno::SRCH) => {}
                result => result?,
            }
        }
        Ok(())
    }
}

async fn read_installed_unreachable_routes() -> Result<UnreachableRoutes, MirrorError> {
    let routes = tokio::task::spawn_blocking(|| route_dump::dump(Some(TABLE), 0).map(|dump| dump.routes))
        .await
        .map_err(std::io::Error::from)??;
    let kernel = KernelTables { rules: rules::read_rules().await?, routes, ..KernelTables::default() };
    Ok(UnreachableRoutes::from_kernel(&kernel))
}

/// Builds the message that adds or deletes a route in the table of unreachable prefixes. In a deletion,
/// `Unspec` matches any type or protocol.
fn route_message((prefix, metric): (IpNet, u32), kind: RouteType, protocol: RouteProtocol) -> RouteMessage {
    let family: AddressFamily =
        if prefix.addr().is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let mut message: RouteMessage = RouteMessage::default();
    message.header.address_family = family;
    message.header.destination_prefix_length = prefix.prefix_len();
    message.header.kind = kind;
    message.header.protocol = protocol;
    if kind == RouteType::Unspec {
        message.header.scope = RouteScope::NoWhere;
    }
    message.attributes = vec![
        RouteAttribute::Table(TABLE),
        RouteAttribute::Destination(route_address(prefix.network())),
        RouteAttribute::Priority(metric),
    ];
    message
}

fn rule_message(family: AddressFamily) -> RuleMessage {
    let mut message: RuleMessage = RuleMessage::default();
    message.header.family = family;
    message.header.action = Action::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(ROUTING_RULE_PRIORITY),
        RuleAttribute::Iifname(LOCAL_INPUT_INTERFACE.to_owned()),
        RuleAttribute::Table(TABLE),
    ];
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_routes_keep_guards_and_exemptions() {
        // Fails if a route to the device replaces the route that must remain when the device disappears.
        let prefixes = ["10.20.0.0/16", "fd20::/48"].map(|it| it.parse::<IpNet>().unwrap());
        let standby = UnreachableRoutes::new(&prefixes, &["10.20.9.0/24".parse().unwrap()]);
        let device = TunnelDevice { ifindex: 9, source_by_family: ["10.0.0.1".parse().ok(), None] };
        let active = standby.clone().with_device(Some(device));
        assert!(standby.routes.iter().all(|(key, target)| active.routes.get(key) == Some(target)));
        let paths = |routes: &UnreachableRoutes| {
            ["10.20.0.5", "10.20.9.5", "10.21.0.5", "fd20::5"].map(|it| routes.path_to(it.parse().unwrap()))
        };
        use OwnPacketPath::{Ordinary, Refused, Tunnel};
        assert_eq!(paths(&standby), [Refused, Ordinary, Ordinary, Refused]);
        assert_eq!(paths(&active), [Tunnel, Ordinary, Ordinary, Refused]);
    }
}
