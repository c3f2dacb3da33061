//! Orders the candidates of a redundancy group by what they can forward.
//!
//! The health penalty only counts failures, and must keep that meaning for older releases. A [`CandidateRank`]
//! says how much the failures matter.

use super::claim::penalty;
use tidegate_dataplane::group::GroupId;

/// What a node's readiness report adds to its health penalty for one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CandidateRank {
    pub group: GroupId,
    pub node: u16,
    /// The penalty that `spare_uplinks_down` explains. Heartbeats may already carry a newer one.
    pub health_penalty: u8,
    /// Number of failures that concern an uplink, while another uplink works.
    pub spare_uplinks_down: u8,
    /// Number of address families for which only the local node has a default route, less the number for which
    /// only the candidate has one.
    pub missing_default_routes: i8,
    /// True if the node's faults appear whenever it is active, and disappear when it is not.
    pub has_role_fault: bool,
}

/// What a candidate cannot forward. Lower is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ForwardingLoss {
    /// Number of failures apart from spare uplinks.
    pub essential_failures: u8,
    pub missing_default_routes: i8,
}

impl ForwardingLoss {
    /// Without a rank, every failure is essential, so that the order is that of the penalties.
    pub fn new(health_penalty: u8, rank: Option<&CandidateRank>) -> ForwardingLoss {
        let spare_uplinks_down: u8 = rank
            .filter(|rank| rank.health_penalty == health_penalty && health_penalty < penalty::POLICY_OUTDATED)
            .map_or(0, |rank| rank.spare_uplinks_down);
        ForwardingLoss {
            essential_failures: health_penalty
                .saturating_sub(penalty::MINOR_ISSUE)
                .saturating_sub(spare_uplinks_down),
            missing_default_routes: rank.map_or(0, |rank| rank.missing_default_routes),
        }
    }
}

impl CandidateRank {
    pub fn find(ranks: &[CandidateRank], group: GroupId, node: u16) -> Option<&CandidateRank> {
        ranks.iter().find(|rank| rank.group == group && rank.node == node)
    }
}
