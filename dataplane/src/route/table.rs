//! Routes and longest-prefix-match lookup in a single routing table.

use super::{PortId, PrefixIndex};
use crate::addr::Addr;
use ipnet::{IpNet, Ipv6Net};
use std::net::Ipv6Addr;
use std::sync::Arc;
use strum::VariantArray;

/// Prefixes up to this length serve as default routes, as `128.0.0.0/1` and `2000::/3` do.
pub(super) const DEFAULT_PREFIX_LEN_MAX: u8 = 3;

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

/// Everything that a table has for a prefix. Prefixes with the same routes share one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteEntry {
    pub route: Route,
    /// Has several items only if the route is source-specific.
    pub details: Vec<RouteDetails>,
}

impl RouteEntry {
    /// Stands for routes that a lookup skips, for example because their next hops are dead.
    pub const SKIPPED: RouteEntry = RouteEntry { route: Route::BySource(Vec::new()), details: Vec::new() };

    /// Calls `visit` for the next hops of all metrics and source prefixes.
    pub(super) fn for_each_hop(&self, mut visit: impl FnMut(&NextHop)) {
        let mut visit_route = |route: &Route| {
            if let Route::Via(hops) = route {
                hops.iter().for_each(&mut visit)
            }
        };
        match &self.route {
            Route::BySource(routes) => routes.iter().for_each(|(_, route)| visit_route(route)),
            route => visit_route(route),
        }
        self.details.iter().flat_map(|it| &it.backups).for_each(|backup| visit(&backup.hop));
    }
}

/// How widely a route exposes its packets, from the narrowest scope to the widest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, VariantArray)]
pub enum RouteScope {
    /// No route is known to have led into the host's zone.
    #[default]
    Unknown = 0,
    Tunnel = 1,
    Specific = 2,
    /// A default route, or any route through an uplink.
    Default = 3,
}

impl RouteScope {
    /// All scopes, indexed by discriminant.
    pub const ALL: [RouteScope; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

/// The result of a route lookup.
#[derive(Clone, Copy)]
pub(super) struct RouteMatch<'a> {
    pub(super) route: &'a Route,
    pub(super) details: Option<&'a RouteDetails>,
    /// `u8::MAX` if a routing rule supplied the route.
    pub(super) prefix_len: u8,
}

impl<'a> RouteMatch<'a> {
    pub(super) fn outside_tables(route: &'a Route) -> RouteMatch<'a> {
        RouteMatch { route, details: None, prefix_len: u8::MAX }
    }

    #[inline]
    pub(super) fn is_default(&self) -> bool {
        self.prefix_len <= DEFAULT_PREFIX_LEN_MAX
    }
}

/// A routing table for IPv4 and IPv6. Clones share their memory.
#[derive(Clone, Debug, Default)]
pub struct RouteTable {
    /// Maps each prefix to a position in `entries`. Unused positions hold `None`.
    prefixes: PrefixIndex,
    entries: Arc<Vec<Option<RouteEntry>>>,
    len: usize,
}

impl RouteTable {
    /// `len` is the number of prefixes whose entry is not [`RouteEntry::SKIPPED`].
    pub fn new(prefixes: PrefixIndex, entries: Vec<Option<RouteEntry>>, len: usize) -> RouteTable {
        RouteTable { prefixes, entries: Arc::new(entries), len }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, prefix: &IpNet) -> Option<&Route> {
        self.entry(prefix).map(|entry| &entry.route)
    }

    pub fn contains_key(&self, prefix: &IpNet) -> bool {
        self.entry(prefix).is_some()
    }

    pub fn details(&self, prefix: &IpNet) -> &[RouteDetails] {
        self.entry(prefix).map_or(&[], |entry| &entry.details)
    }

    pub fn prefixes(&self) -> Vec<IpNet> {
        let mut prefixes: Vec<IpNet> = Vec::new();
        self.prefixes.any_unshared(None, |prefix, position| {
            prefixes.extend(self.entry_at(position).map(|_| prefix));
            prefixes.len() == self.len
        });
        prefixes
    }

    /// Sets the best route of a prefix.
    pub fn insert(&mut self, prefix: IpNet, route: Route) {
        self.set_entry(prefix, RouteEntry { route, details: self.details(&prefix).to_vec() });
    }

    /// Sets the details of a route that is in the table.
    pub fn insert_details(&mut self, prefix: IpNet, details: RouteDetails) {
        let Some(mut entry) = self.entry(&prefix).cloned() else { return };
        entry.details.retain(|other| other.source_prefix != details.source_prefix);
        entry.details.push(details);
        self.set_entry(prefix, entry);
    }

    fn set_entry(&mut self, prefix: IpNet, entry: RouteEntry) {
        self.len += usize::from(!self.contains_key(&prefix));
        if self.entries.last().is_none_or(|last| last.as_ref() != Some(&entry)) {
            Arc::make_mut(&mut self.entries).push(Some(entry));
        }
        self.prefixes.set(&prefix, Some(self.entries.len() as u32 - 1));
    }

    pub(super) fn entry(&self, prefix: &IpNet) -> Option<&RouteEntry> {
        self.entry_at(self.prefixes.get(prefix)?)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &RouteEntry> {
        self.entries.iter().flatten()
    }

    #[inline]
    fn entry_at(&self, position: u32) -> Option<&RouteEntry> {
        self.entries
            .get(position as usize)?
            .as_ref()
            .filter(|it| !matches!(&it.route, Route::BySource(routes) if routes.is_empty()))
    }

    /// Returns true if `matters` is true for a prefix whose routes differ between the tables, or if more than
    /// `budget` prefixes would have to be compared.
    pub(super) fn differs_where(
        &self,
        other: &RouteTable,
        mut budget: usize,
        mut matters: impl FnMut(IpNet) -> bool,
    ) -> bool {
        let have_same_positions: bool = Arc::ptr_eq(&self.entries, &other.entries)
            || self.entries.iter().zip(&*other.entries).all(|(a, b)| a.is_none() || b.is_none() || a == b);
        [(self, other), (other, self)].into_iter().any(|(a, b)| {
            a.prefixes.any_unshared(have_same_positions.then_some(&b.prefixes), |prefix, position| {
                budget -= 1;
                budget == 0 || a.entry_at(position) != b.entry(&prefix) && matters(prefix)
            })
        })
    }

    /// Returns the route of the longest prefix that matches `dst` and has a route for `src`.
    #[inline(always)]
    pub(super) fn longest_prefix_match(&self, src: Addr, dst: Addr) -> Option<RouteMatch<'_>> {
        self.longest_match_up_to(src, dst, u8::MAX)
    }

    /// Returns the routes of all prefixes that match `dst` and have a route for `src`, longest prefix first.
    pub(super) fn covering_routes(&self, src: Addr, dst: Addr) -> impl Iterator<Item = RouteMatch<'_>> {
        let mut previous_len: u8 = u8::MAX;
        std::iter::from_fn(move || {
            self.longest_match_up_to(src, dst, previous_len.checked_sub(1)?)
                .inspect(|it| previous_len = it.prefix_len)
        })
    }

    #[inline(always)]
    fn longest_match_up_to(&self, src: Addr, dst: Addr, mut len_max: u8) -> Option<RouteMatch<'_>> {
        loop {
            let (prefix_len, position): (u8, u32) = self.prefixes.longest_match(dst, len_max)?;
            if let Some(RouteEntry { route, details }) = self.entry_at(position) {
                let Route::BySource(routes) = route else {
                    return Some(RouteMatch { route, details: details.first(), prefix_len });
                };
                let matches_source =
                    |net: &Ipv6Net| !src.is_v4() && net.contains(&Ipv6Addr::from_bits(src.0));
                if let Some((source, route)) = routes.iter().find(|(net, _)| matches_source(net)) {
                    let details = details.iter().find(|it| it.source_prefix.unwrap_or_default() == *source);
                    return Some(RouteMatch { route, details, prefix_len });
                }
            }
            len_max = prefix_len.checked_sub(1)?;
        }
    }
}

impl PartialEq for RouteTable {
    fn eq(&self, other: &RouteTable) -> bool {
        self.len == other.len && !self.differs_where(other, usize::MAX, |_| true)
    }
}

impl Eq for RouteTable {}
