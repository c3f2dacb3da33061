//! Finds the drained peers that no longer receive traffic, so that new flows need not wait for them.

use crate::report::ForwardingFitness;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::time::Now;
use tidegate_sync::forwarding_advert::ForwardingAdvert;

/// Time in which a node with a fitter peer removes its ready file: the debounce time and one check interval.
const WITHDRAWAL_DELAY_MS: u64 = 1_250;
/// Time for which routers may still use a withdrawn route.
const ROUTER_CONVERGENCE_MS: u64 = 5_000;

#[derive(Default)]
pub struct DrainMonitor {
    /// The time since which each drained peer has had no group, and a fitter peer.
    yielding_since: BTreeMap<u16, Now>,
}

impl DrainMonitor {
    /// Records the current advertisements, and returns the IDs of the drained peers that receive no traffic.
    pub fn update(
        &mut self,
        own: Option<ForwardingAdvert>,
        peers: &BTreeMap<u16, ForwardingAdvert>,
        now: Now,
    ) -> BTreeSet<u16> {
        let yielding = peers.iter().filter_map(|(node, advert)| {
            let since: Option<Now> = self.yielding_since.get(node).copied();
            // A fault during the maintenance replaces `Drained` with a worse level.
            let is_drained: bool = advert.fitness == ForwardingFitness::Drained as u8 || since.is_some();
            let has_fitter_peer: bool = peers.values().chain(&own).any(|it| it.fitness < advert.fitness);
            (is_drained && has_fitter_peer && !advert.is_active_for_a_group)
                .then_some((*node, since.unwrap_or(now)))
        });
        self.yielding_since = yielding.collect();
        self.yielding_since
            .iter()
            .filter(|(_, since)| now.ms_since(**since) >= WITHDRAWAL_DELAY_MS + ROUTER_CONVERGENCE_MS)
            .map(|(node, _)| *node)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ForwardingFitness::{Drained, Fit, NotReady};

    #[test]
    fn drained_peer_counts_until_routers_have_converged() {
        let advert = |fitness: ForwardingFitness, is_active_for_a_group: bool| ForwardingAdvert {
            fitness: fitness as u8,
            is_active_for_a_group,
            ..ForwardingAdvert::default()
        };
        let (mut monitor, mut now) = (DrainMonitor::default(), Now(0));
        // The last column says whether the peer is skipped at once, just before the delay ends, and afterwards.
        for (own, peer, has_group, expected) in [
            (Fit, NotReady, false, [false; 3]),
            (Fit, Drained, true, [false; 3]),
            (Fit, Drained, false, [false, false, true]),
            (Fit, NotReady, false, [true; 3]),
            (Drained, Drained, false, [false; 3]),
            (Fit, Drained, false, [false, false, true]),
            (Fit, Fit, false, [false; 3]),
        ] {
            let peers = BTreeMap::from([(2, advert(peer, has_group))]);
            let skipped = [1, 6_249, 1].map(|step_ms| {
                now.0 += step_ms;
                monitor.update(Some(advert(own, false)), &peers, now).contains(&2)
            });
            assert_eq!(skipped, expected, "{own:?}, {peer:?}, {has_group}");
        }
    }
}
