//! Orders nodes by what they can forward (`docs/internals/health.md#ranks`).
//!
//! The health penalty only counts failures. A [`CandidateRank`] says how much the failures matter.

use super::claim::{GroupAdvert, penalty};
use crate::forwarding_advert::ForwardingAdvert;
use std::cmp::Reverse;
use tidegate_dataplane::group::GroupId;

/// What a node's readiness report adds to its health penalty for one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CandidateRank {
    pub group: GroupId,
    pub node: u16,
    /// The penalty that `minor_failures` explains. Heartbeats may already carry a newer one.
    pub health_penalty: u8,
    /// Number of failures that concern a spare uplink, or that are only remembered.
    pub minor_failures: u8,
    /// Number of address families for which only the local node has a default route, less the number for which
    /// only the candidate has one.
    pub missing_default_routes: i8,
    /// True if the node's faults appear whenever it is active, and disappear when it is not.
    pub has_role_fault: bool,
}

/// What a node cannot forward. Lower is better. Every choice between nodes compares this before its tie-breakers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ForwardingLoss {
    /// Number of current failures, apart from spare uplinks.
    pub essential_failures: u8,
    pub missing_default_routes: i8,
}

impl ForwardingLoss {
    /// Without a rank, every failure is essential, so that the order is that of the penalties.
    pub fn new(health_penalty: u8, rank: Option<&CandidateRank>) -> ForwardingLoss {
        let minor_failures: u8 = rank
            .filter(|rank| rank.health_penalty == health_penalty && health_penalty < penalty::POLICY_OUTDATED)
            .map_or(0, |rank| rank.minor_failures);
        ForwardingLoss {
            essential_failures: health_penalty
                .saturating_sub(penalty::MINOR_ISSUE)
                .saturating_sub(minor_failures),
            missing_default_routes: rank.map_or(0, |rank| rank.missing_default_routes),
        }
    }

    /// Returns the loss as far as heartbeats show it.
    pub fn advertised(advert: &ForwardingAdvert) -> ForwardingLoss {
        ForwardingLoss {
            essential_failures: advert.essential_ports_down,
            // A node that gets no reports cannot tell which routes its peers have.
            missing_default_routes: if advert.default_routes == 0 {
                i8::MAX
            } else {
                advert.missing_default_routes as i8
            },
        }
    }
}

/// A node's place among the candidates for a redundancy group. The lowest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ElectionPlace(ForwardingLoss, u8, Reverse<u8>, u16);

impl ElectionPlace {
    pub fn new(loss: ForwardingLoss, health_penalty: u8, priority: u8, node: u16) -> ElectionPlace {
        ElectionPlace(loss, health_penalty, Reverse(priority), node)
    }

    pub fn of_peer(node: u16, advert: &GroupAdvert, rank: Option<&CandidateRank>) -> ElectionPlace {
        ElectionPlace::new(
            ForwardingLoss::new(advert.health_penalty, rank),
            advert.health_penalty,
            advert.priority,
            node,
        )
    }

    /// Returns the place as a witness sees it, which gets heartbeats but no readiness reports.
    pub fn from_heartbeat(
        node: u16,
        advert: &GroupAdvert,
        summary: Option<ForwardingAdvert>,
    ) -> ElectionPlace {
        let rank = summary.map(|it| CandidateRank {
            group: advert.group_id,
            node,
            health_penalty: advert.health_penalty,
            minor_failures: it.minor_failures,
            missing_default_routes: it.missing_default_routes as i8,
            has_role_fault: false,
        });
        ElectionPlace::of_peer(node, advert, rank.as_ref())
    }
}

impl CandidateRank {
    pub fn find(ranks: &[CandidateRank], group: GroupId, node: u16) -> Option<&CandidateRank> {
        ranks.iter().find(|rank| rank.group == group && rank.node == node)
    }
}
