//! Applies the kernel's notifications to the stored routes. These functions are pure.
//!
//! A notification does not always say which of several routes with the same prefix and metric it means. It is then
//! applied in the most likely way, and a dump must follow.

use super::kernel_route::{KernelNextHop, KernelRoute, NextHopObject, RouteKind};
use super::route_store::KernelRoutes;
use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use std::time::Duration;

#[derive(Clone, Debug)]
pub(super) enum RouteChange {
    /// A route, the flags of its netlink header, and its remaining lifetime.
    New(KernelRoute, u16, Option<Duration>),
    Deleted(KernelRoute),
    /// A nexthop object by its id, or `None` if it was deleted.
    Nexthop(u32, Option<NextHopObject>),
    /// A routing rule has changed. This shares the socket, so that no later route takes effect before the rule.
    Rules,
}

impl RouteChange {
    /// Returns true if the result is certain. `is_replay` says that `stored` comes from a dump, which may already
    /// contain this change and later ones.
    pub(super) fn apply(self, stored: &mut KernelRoutes, is_replay: bool) -> bool {
        match self {
            RouteChange::New(route, flags, _) => {
                stored.edit(route, |routes, route| add(routes, route, flags))
            }
            RouteChange::Rules => true,
            RouteChange::Deleted(route) => {
                stored.edit(route, |routes, route| delete(routes, route, is_replay))
            }
            RouteChange::Nexthop(id, object) => {
                let old: Option<NextHopObject> = stored.nexthop_objects.remove(&id);
                let is_same: bool = old == object;
                stored.nexthop_objects.extend(object.map(|object| (id, object)));
                // The kernel deletes or changes the routes of an object without always announcing that.
                is_same && old.is_some() || stored.distinct().all(|route| route.nexthop_id != Some(id))
            }
        }
    }
}

/// Returns the positions of the routes that have the same key in the kernel as `route`.
fn positions_with_key_of(routes: &[KernelRoute], route: &KernelRoute) -> Vec<usize> {
    let key = |it: &KernelRoute| (it.metric, it.source_prefix, is_unsupported(it));
    (0..routes.len()).filter(|index| key(&routes[*index]) == key(route)).collect()
}

/// Such a route may have a key that is not stored, such as a TOS.
fn is_unsupported(route: &KernelRoute) -> bool {
    matches!(route.kind, RouteKind::Unsupported(_))
}

fn add(routes: &mut Vec<KernelRoute>, mut route: KernelRoute, flags: u16) -> bool {
    let same_key: Vec<usize> = positions_with_key_of(routes, &route);
    let is_certain: bool = same_key.len() <= 1 && !is_unsupported(&route);
    match same_key.first().map(|index| &mut routes[*index]) {
        Some(old) if flags & (NLM_F_REPLACE | NLM_F_EXCL) != 0 && !extends_multipath(old, &route, flags) => {
            *old = route
        }
        // A driver has changed the route's offload flags.
        Some(old) if flags & NLM_F_CREATE == 0 && *old == route => {}
        Some(old) if extends_multipath(old, &route, flags) => {
            // The notification starts with the new next hop, but a dump ends with it. All nodes need the same order.
            route.next_hops.sort_by_key(|hop| position_of(hop, old).unwrap_or(usize::MAX));
            old.next_hops = route.next_hops;
        }
        _ => {
            let is_appended: bool = flags & NLM_F_APPEND != 0 || route.prefix.addr().is_ipv6();
            let position: usize = routes
                .partition_point(|it| it.metric < route.metric || is_appended && it.metric == route.metric);
            routes.insert(position, route);
            return is_certain && same_key.is_empty();
        }
    }
    is_certain
}

/// IPv6 keeps the next hops of a multipath route as separate routes, which can be added and deleted one by one.
fn has_separate_hops(route: &KernelRoute) -> bool {
    route.prefix.addr().is_ipv6() && route.nexthop_id.is_none() && route.next_hops.len() > 1
}

fn extends_multipath(old: &KernelRoute, new: &KernelRoute, flags: u16) -> bool {
    flags & NLM_F_REPLACE == 0
        && has_separate_hops(new)
        && old.nexthop_id.is_none()
        && !old.next_hops.is_empty()
        && has_hops_of(new, old)
}

fn position_of(hop: &KernelNextHop, route: &KernelRoute) -> Option<usize> {
    route.next_hops.iter().position(|it| {
        (it.ifindex, it.gateway, it.encapsulated) == (hop.ifindex, hop.gateway, hop.encapsulated)
    })
}

fn has_hops_of(route: &KernelRoute, other: &KernelRoute) -> bool {
    other.next_hops.iter().all(|hop| position_of(hop, route).is_some())
}

fn delete(routes: &mut Vec<KernelRoute>, route: KernelRoute, is_replay: bool) -> bool {
    let same_key: Vec<usize> = positions_with_key_of(routes, &route);
    let is_meant = |old: &KernelRoute| {
        (old.kind, old.nexthop_id) == (route.kind, route.nexthop_id) && has_hops_of(old, &route)
    };
    let Some(index) = same_key.iter().copied().find(|index| is_meant(&routes[*index])) else {
        return same_key.is_empty() || is_replay;
    };
    let old: &mut KernelRoute = &mut routes[index];
    if has_separate_hops(old) && old.next_hops.len() > route.next_hops.len() {
        old.next_hops.retain(|hop| position_of(hop, &route).is_none());
        if let [only] = &mut old.next_hops[..] {
            only.weight = 1;
        }
    } else {
        routes.remove(index);
    }
    same_key.len() == 1 && !is_unsupported(&route)
}
