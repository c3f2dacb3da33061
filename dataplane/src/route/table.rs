//! Routes and longest-prefix-match lookup in a single routing table.

use super::PortId;
use crate::addr::Addr;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use prefix_trie::PrefixMap;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Prefixes up to this length serve as default routes, as `128.0.0.0/1` and `2000::/3` do.
const DEFAULT_PREFIX_LEN_MAX: u8 = 3;

/// The action of a route.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Route {
    /// Forward to one of these next hops, selected per flow (ECMP, RFC 2992).
    Via(Vec<NextHop>),
    /// Drop silently.
    Blackhole,
    /// Drop, and send ICMP "host unreachable" (IPv6: "no route").
    Unreachable,
    /// Drop, and send ICMP "administratively prohibited".
    Prohibit,
    /// End the lookup in this table and continue with the next routing rule. Shorter prefixes are not tried.
    Throw,
    /// A kernel route or routing rule that the dataplane does not support or cannot evaluate. Drop, and send
    /// ICMP "net unreachable", because falling back to a less specific route would misroute the packet.
    Unsupported,
    /// Source-specific routes, longest source prefix first. If no source prefix matches, the lookup falls
    /// back to a shorter destination prefix.
    BySource(Vec<(Ipv6Net, Route)>),
}

/// One next hop of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NextHop {
    /// The egress interface, or `None` if the dataplane does not control that interface.
    pub port: Option<PortId>,
    /// The gateway, or `None` if the destination is directly connected.
    pub gateway: Option<Addr>,
    /// ECMP weight, at least 1.
    pub weight: u16,
    /// MTU of the route, if it sets one.
    pub mtu: Option<u32>,
}

/// What the kernel has for a prefix besides the action of its best route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RouteDetails {
    /// Selects an entry of a [`Route::BySource`]. `None` stands for an ordinary route, or the entry for `::/0`.
    pub source_prefix: Option<Ipv6Net>,
    /// The `src` of the best route.
    pub preferred_source: Option<Addr>,
    /// The next hops of the other routes for the prefix, lowest metric first. New sessions do not use them.
    pub backups: Vec<BackupHop>,
}

/// A next hop of a route that has a higher metric than the best route for its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BackupHop {
    pub hop: NextHop,
    /// The `src` of the hop's route.
    pub preferred_source: Option<Addr>,
}

/// A destination prefix, and the source prefix if the route is source-specific.
type RoutePrefixes = (IpNet, Option<Ipv6Net>);

/// The result of a route lookup.
#[derive(Clone, Copy)]
pub(super) struct RouteMatch<'a> {
    pub(super) route: &'a Route,
    /// Where the route is stored, or `None` if a routing rule supplied it.
    location: Option<(&'a RouteTable, RoutePrefixes)>,
}

impl<'a> RouteMatch<'a> {
    pub(super) fn outside_tables(route: &'a Route) -> RouteMatch<'a> {
        RouteMatch { route, location: None }
    }

    pub(super) fn prefix(&self) -> Option<IpNet> {
        self.location.map(|(_, (prefix, _))| prefix)
    }

    #[inline]
    pub(super) fn is_default(&self) -> bool {
        self.prefix().is_some_and(|prefix| prefix.prefix_len() <= DEFAULT_PREFIX_LEN_MAX)
    }

    pub(super) fn details(&self) -> Option<&'a RouteDetails> {
        let (table, prefixes): (&RouteTable, RoutePrefixes) = self.location?;
        table.details.get(&prefixes)
    }
}

/// A routing table for IPv4 and IPv6.
#[derive(Clone, Debug, Default)]
pub(super) struct RouteTable {
    v4: PrefixMap<Ipv4Net, Route>,
    v6: PrefixMap<Ipv6Net, Route>,
    details: BTreeMap<RoutePrefixes, RouteDetails>,
}

impl RouteTable {
    pub(super) fn insert(&mut self, prefix: IpNet, route: Route) {
        match prefix {
            IpNet::V4(p) => drop(self.v4.insert(p.trunc(), route)),
            IpNet::V6(p) => drop(self.v6.insert(p.trunc(), route)),
        }
    }

    pub(super) fn insert_details(&mut self, prefix: IpNet, details: RouteDetails) {
        self.details.insert((prefix.trunc(), details.source_prefix.and_then(specific_source)), details);
    }

    /// Returns the route of the longest prefix that matches `dst` and has a route for `src`.
    #[inline]
    pub(super) fn longest_prefix_match(&self, src: IpAddr, dst: IpAddr) -> Option<RouteMatch<'_>> {
        self.longest_prefix_containing(src, dst.into())
    }

    /// Returns the routes of all prefixes that match `dst` and have a route for `src`, longest prefix first.
    pub(super) fn covering_routes(&self, src: IpAddr, dst: IpAddr) -> impl Iterator<Item = RouteMatch<'_>> {
        let mut previous: Option<IpNet> = None;
        std::iter::from_fn(move || {
            let search_prefix: IpNet = previous.map_or(Some(dst.into()), |prefix| prefix.supernet())?;
            let matched: RouteMatch<'_> = self.longest_prefix_containing(src, search_prefix)?;
            previous = matched.prefix();
            Some(matched)
        })
    }

    #[inline]
    fn longest_prefix_containing(&self, src: IpAddr, search_prefix: IpNet) -> Option<RouteMatch<'_>> {
        let found = |prefixes: RoutePrefixes, route| RouteMatch { route, location: Some((self, prefixes)) };
        let mut search_prefix: Ipv6Net = match search_prefix {
            IpNet::V4(net) => {
                return self
                    .v4
                    .get_lpm(&net)
                    .map(|(prefix, route)| found((IpNet::V4(prefix.trunc()), None), route));
            }
            IpNet::V6(net) => net,
        };
        loop {
            let (prefix, route) = self.v6.get_lpm(&search_prefix)?;
            let destination: IpNet = IpNet::V6(prefix.trunc());
            let Route::BySource(routes) = route else { return Some(found((destination, None), route)) };
            let matches_source = |net: &Ipv6Net| matches!(src, IpAddr::V6(src) if net.contains(&src));
            if let Some((source, route)) = routes.iter().find(|(net, _)| matches_source(net)) {
                return Some(found((destination, specific_source(*source)), route));
            }
            search_prefix = prefix.supernet()?;
        }
    }
}

/// Returns `None` for the source prefix that matches every address.
fn specific_source(source: Ipv6Net) -> Option<Ipv6Net> {
    (source.prefix_len() > 0).then(|| source.trunc())
}
