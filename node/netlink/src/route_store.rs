//! Stores the kernel's routes compactly. A full BGP table has few distinct next hops, so each prefix only refers to a
//! shared list of routes. The snapshots share the prefixes, and need only the lists to be converted.

use super::dump_gaps::{Gaps, Position};
use super::kernel_route::{KernelRoute, NextHopObject, RouteKind, UNREACHABLE_TABLE};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidegate_dataplane::route::PrefixIndex;

/// Maximum number of unusable routes that get a note of their own. The rest are only counted.
pub(super) const MAX_UNUSABLE_ROUTES_LISTED: usize = 8;
/// A position is reused only while this many others are free. Snapshots in which it has two meanings are costly to compare.
const FREE_POSITIONS_MIN: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct KernelRoutes {
    pub(super) tables: BTreeMap<u32, StoredTable>,
    pub(super) nexthop_objects: BTreeMap<u32, NextHopObject>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct StoredTable {
    /// Maps each prefix to a position in `lists`.
    pub(super) prefixes: PrefixIndex,
    pub(super) lists: Vec<RouteList>,
    positions: BTreeMap<Vec<KernelRoute>, u32>,
    free_positions: VecDeque<u32>,
}

/// The routes that some prefixes have in common.
#[derive(Clone, Debug, Default)]
pub(super) struct RouteList {
    /// In lookup order, and empty if the position is free. See `without_prefix` for their prefixes.
    pub(super) routes: Vec<KernelRoute>,
    pub(super) prefix_count: usize,
    /// Some of the prefixes, for notes.
    pub(super) examples: Vec<IpNet>,
}

impl KernelRoutes {
    /// Adds a route behind those with the same metric, because the kernel dumps routes in lookup order.
    pub(super) fn push(&mut self, route: KernelRoute) {
        self.edit(route, |routes, route| {
            routes.insert(routes.partition_point(|it| it.metric <= route.metric), route)
        });
    }

    /// Lets `change` edit the routes that have the table and the prefix of `route`.
    pub(super) fn edit<T>(
        &mut self,
        route: KernelRoute,
        change: impl FnOnce(&mut Vec<KernelRoute>, KernelRoute) -> T,
    ) -> T {
        let (table, prefix): (&mut StoredTable, IpNet) =
            (self.tables.entry(route.table).or_default(), route.prefix.trunc());
        let old: Option<u32> = table.prefixes.get(&prefix);
        let mut routes: Vec<KernelRoute> =
            old.map_or(Vec::new(), |it| table.lists[it as usize].routes.clone());
        let result: T = change(&mut routes, without_prefix(route));
        let new: Option<u32> = (!routes.is_empty()).then(|| table.position_for(routes));
        if new != old {
            table.move_prefix(prefix, old, new);
        }
        result
    }

    /// Takes on the contents of `dumped`, but keeps sharing the unchanged prefixes with the snapshots. Known prefixes
    /// in `gaps` stay as they are. Returns the gaps in which the dump disagrees.
    pub(super) fn update_to(&mut self, mut dumped: KernelRoutes, gaps: &Gaps) -> Gaps {
        let mut disputed: BTreeSet<[Position; 2]> = BTreeSet::new();
        for (id, table) in &mut self.tables {
            table.update_to(&dumped.tables.remove(id).unwrap_or_default(), |prefix| {
                gaps.find(Position::new(*id, prefix)).map(|gap| disputed.insert(gap)).is_none()
            });
        }
        self.tables.retain(|_, table| !table.positions.is_empty());
        self.tables.extend(dumped.tables);
        self.nexthop_objects = dumped.nexthop_objects;
        let mut result = Gaps::default();
        result.add(disputed);
        result
    }

    /// Returns the routes of all tables. Those that differ only in their prefix usually appear once.
    pub(super) fn distinct(&self) -> impl Iterator<Item = &KernelRoute> {
        self.lists().flat_map(|list| &list.routes)
    }

    pub(super) fn prefix_count(&self) -> usize {
        self.lists().map(|list| list.prefix_count).sum()
    }

    fn lists(&self) -> impl Iterator<Item = &RouteList> {
        self.tables.values().flat_map(|table| &table.lists)
    }
}

impl Extend<KernelRoute> for KernelRoutes {
    fn extend<T: IntoIterator<Item = KernelRoute>>(&mut self, routes: T) {
        routes.into_iter().for_each(|route| self.push(route));
    }
}

impl StoredTable {
    fn update_to(&mut self, other: &StoredTable, mut may_change: impl FnMut(IpNet) -> bool) {
        other.prefixes.any_unshared(None, |prefix, position| {
            let (old, routes) = (self.prefixes.get(&prefix), &other.lists[position as usize].routes);
            if old.is_none_or(|old| self.lists[old as usize].routes != *routes)
                && (may_change(prefix) || old.is_none())
            {
                let new: u32 = self.position_for(routes.clone());
                self.move_prefix(prefix, old, Some(new));
            }
            false
        });
        self.prefixes.clone().any_unshared(None, |prefix, position| {
            if other.prefixes.get(&prefix).is_none() && may_change(prefix) {
                self.move_prefix(prefix, Some(position), None);
            }
            false
        });
    }

    fn position_for(&mut self, routes: Vec<KernelRoute>) -> u32 {
        *self.positions.entry(routes).or_insert_with_key(|routes| {
            let free: Option<u32> = (self.free_positions.len() > FREE_POSITIONS_MIN)
                .then(|| self.free_positions.pop_front())
                .flatten();
            let position: usize = free.map_or(self.lists.len(), |it| it as usize);
            self.lists.resize_with(self.lists.len().max(position + 1), RouteList::default);
            self.lists[position].routes.clone_from(routes);
            position as u32
        })
    }

    fn move_prefix(&mut self, prefix: IpNet, old: Option<u32>, new: Option<u32>) {
        self.prefixes.set(&prefix, new);
        if let Some(position) = new {
            let list: &mut RouteList = &mut self.lists[position as usize];
            list.prefix_count += 1;
            list.examples.extend((list.examples.len() < MAX_UNUSABLE_ROUTES_LISTED).then_some(prefix));
        }
        let Some(position) = old else { return };
        let list: &mut RouteList = &mut self.lists[position as usize];
        list.prefix_count -= 1;
        list.examples.retain(|it| *it != prefix);
        if list.prefix_count == 0 {
            self.positions.remove(&std::mem::take(&mut list.routes));
            self.free_positions.push_back(position);
        }
    }
}

/// Reduces the prefix to its family, so that the route can be shared. Local routes and those of Tidegate's own table
/// keep their prefixes, because they are listed one by one.
fn without_prefix(route: KernelRoute) -> KernelRoute {
    if route.kind == RouteKind::Local || route.table == UNREACHABLE_TABLE {
        return route;
    }
    KernelRoute { prefix: default_prefix_of_same_family(route.prefix), ..route }
}

pub(super) fn default_prefix_of_same_family(prefix: IpNet) -> IpNet {
    match prefix {
        IpNet::V4(_) => Ipv4Net::default().into(),
        IpNet::V6(_) => Ipv6Net::default().into(),
    }
}
