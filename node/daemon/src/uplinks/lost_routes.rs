//! Reports the loss of a default route that another program maintains. Comparing the nodes cannot reveal a route
//! that all of them have lost.

use super::family_name;
use crate::core::NodeCore;
use crate::core::journal::event;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_health::uplink::TICK_MS;
use tidegate_netlink::ForwardingState;

/// A DHCP client or a routing daemon can replace a route in this time.
const GRACE_TICKS: u64 = 3_000 / TICK_MS;

/// The default routes of one address family through one port.
#[derive(Default)]
struct RouteHistory {
    /// Gateways are only counted, because a provider may change its address.
    usual_gateways: usize,
    /// For how many ticks the count has been different.
    unusual_ticks: u64,
    is_reported: bool,
}

/// By port index, and by whether the family is IPv6.
#[derive(Default)]
pub(super) struct LostRouteDetector(BTreeMap<(usize, bool), RouteHistory>);

impl LostRouteDetector {
    /// Records an event for each change, and describes the routes that are missing.
    pub(super) fn tick(&mut self, core: &NodeCore, kernel: &ForwardingState) -> Vec<String> {
        let mut missing = Vec::new();
        for (is_v6, prefix) in [(false, IpNet::from(Ipv4Net::default())), (true, Ipv6Net::default().into())] {
            if kernel.uplink_routes.has_family(is_v6) {
                self.0.retain(|(_, family), _| *family != is_v6);
                continue;
            }
            let hops = kernel.routes.offered_next_hops(prefix);
            for (index, port) in core.config.ports.iter().enumerate() {
                let on_port = hops.iter().filter(|hop| hop.port.is_some_and(|id| usize::from(id.0) == index));
                let history = self.0.entry((index, is_v6)).or_default();
                let is_lost = history.update(on_port.map(|hop| hop.gateway).collect::<BTreeSet<_>>().len());
                let (event_type, outcome) = if is_lost {
                    ("route_lost", "has disappeared")
                } else {
                    ("route_restored", "has returned")
                };
                let text = || {
                    format!("an {} default route through port {} {outcome}", family_name(is_v6), port.name)
                };
                if std::mem::replace(&mut history.is_reported, is_lost) != is_lost {
                    core.journal.record(event::uplink_changed(event_type, text(), ""));
                }
                missing.extend(is_lost.then(text));
            }
        }
        missing
    }
}

impl RouteHistory {
    /// Returns true if a gateway has been missing for the grace period.
    fn update(&mut self, gateways: usize) -> bool {
        self.unusual_ticks = if gateways == self.usual_gateways { 0 } else { self.unusual_ticks + 1 };
        let has_lasted = self.unusual_ticks >= GRACE_TICKS;
        if gateways > self.usual_gateways && (has_lasted || self.usual_gateways == 0) {
            (self.usual_gateways, self.unusual_ticks) = (gateways, 0);
        }
        has_lasted && gateways < self.usual_gateways
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_loss_counts() {
        let mut history = RouteHistory::default();
        for (gateways, ticks, is_lost) in [
            (0, 20, false),
            (1, 1, false),
            (2, 2, false),
            (1, 20, false),
            (0, 2, false),
            (0, 20, true),
            (1, 1, false),
        ] {
            assert_eq!((0..ticks).fold(false, |_, _| history.update(gateways)), is_lost);
        }
    }
}
