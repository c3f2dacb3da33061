//! Claims, which name the active node of a redundancy group, and their encoding in heartbeats.

use super::SharingState;
use strum::VariantArray;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::NodeIncarnation;

/// Encoded length of a [`GroupAdvert`].
pub(crate) const ADVERT_BYTES: usize = 14;

/// A numbered record of which node is active for a redundancy group.
///
/// Each change of active node creates a claim with the next number. A node that knows of several claims
/// follows the one that wins according to [`ActiveNodeClaim::takes_precedence_over`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ActiveNodeClaim {
    /// Sequence number. 0 means that the group has never had an active node.
    pub sequence_number: u32,
    /// The active node, or `None` if the group was released and no node has taken over yet.
    pub active_node: Option<NodeIncarnation>,
    /// The reason for this claim.
    pub reason: ClaimReason,
    /// True if an operator moved the group. Disables preemption.
    pub is_manual_switchover: bool,
}

/// The reason for a change of a group's active node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ClaimReason {
    /// The group had no active node.
    #[default]
    Vacant,
    /// The previous active node became unreachable.
    #[strum(serialize = "holder_down")]
    ActiveNodeDown,
    /// The previous active node had failed monitors or lost a route, and the new active node is healthier.
    #[strum(serialize = "monitors")]
    MonitorsFailed,
    /// The new active node has a higher priority, and either preemption is enabled or the previous active
    /// node has priority 0.
    Priority,
    /// An operator requested a switchover.
    Operator,
    /// An operator forced a takeover.
    Forced,
    /// The previous active node was drained.
    Drained,
    /// The previous active node can no longer serve the group's addresses.
    #[strum(serialize = "unable")]
    UnableToServe,
    /// The target of a handover did not take over, so the group returned to the previous active node.
    #[strum(serialize = "returned")]
    HandoverFailed,
    /// An operator cleared the `manual` flag.
    #[strum(serialize = "reset")]
    ManualCleared,
}

impl ClaimReason {
    /// All variants, indexed by their wire value in heartbeats.
    pub const ALL: [ClaimReason; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

impl ActiveNodeClaim {
    /// Returns true if this claim takes precedence over `other`. The higher claim number wins, then the lower
    /// node ID, then the higher incarnation.
    pub fn takes_precedence_over(&self, other: &ActiveNodeClaim) -> bool {
        let node = |claim: &ActiveNodeClaim| claim.active_node.map_or(u16::MAX, |it| it.node);
        let incarnation = |claim: &ActiveNodeClaim| claim.active_node.map_or(0, |it| it.incarnation);
        (self.sequence_number, std::cmp::Reverse(node(self)), incarnation(self))
            > (other.sequence_number, std::cmp::Reverse(node(other)), incarnation(other))
    }

    /// Returns the successor of this claim, with `manual` cleared.
    pub fn next(&self, active_node: Option<NodeIncarnation>, reason: ClaimReason) -> ActiveNodeClaim {
        ActiveNodeClaim {
            sequence_number: self.sequence_number.saturating_add(1),
            active_node,
            reason,
            is_manual_switchover: false,
        }
    }
}

/// Special values of the health penalty. A value between `MINOR_ISSUE` and `POLICY_OUTDATED` is the number of
/// failed monitors plus one.
pub mod penalty {
    /// A monitor failed recently but has recovered, or the node has a minor readiness issue.
    pub const MINOR_ISSUE: u8 = 1;
    /// The node does not enforce the latest committed policy.
    pub const POLICY_OUTDATED: u8 = 253;
    /// The node is drained or shutting down. It stays active only for groups that have no suitable failover
    /// target.
    pub const DRAINED: u8 = 254;
    /// The node cannot answer for the group's virtual addresses.
    pub const UNABLE_TO_SERVE: u8 = 255;
}

/// A node's advertisement for one redundancy group, carried in every heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupAdvert {
    pub group_id: GroupId,
    /// The winning claim known to the advertising node.
    pub winning_claim: ActiveNodeClaim,
    /// The advertising node's priority. A node with priority 0 is not eligible to become active.
    pub priority: u8,
    /// The advertising node's health penalty, where lower is better: 0 if healthy, the number of failed
    /// monitors plus one, or a constant from [`penalty`].
    pub health_penalty: u8,
    pub sharing: SharingState,
}

impl GroupAdvert {
    pub(crate) fn to_bytes(self) -> [u8; ADVERT_BYTES] {
        let mut bytes = [0; ADVERT_BYTES];
        let active_node =
            self.winning_claim.active_node.unwrap_or(NodeIncarnation { node: 0, incarnation: 0 });
        bytes[0] = self.group_id.0;
        bytes[1..5].copy_from_slice(&self.winning_claim.sequence_number.to_le_bytes());
        bytes[5..7].copy_from_slice(&active_node.node.to_le_bytes());
        bytes[7..11].copy_from_slice(&active_node.incarnation.to_le_bytes());
        bytes[11] = (self.sharing as u8) << 5
            | (self.winning_claim.reason as u8) << 1
            | u8::from(self.winning_claim.is_manual_switchover);
        bytes[12..].copy_from_slice(&[self.priority, self.health_penalty]);
        bytes
    }

    /// Decodes an advertisement. Returns `None` if the group ID is 0. An unknown reason from a later release
    /// decodes as the default, `Vacant`.
    pub(crate) fn from_bytes(bytes: [u8; ADVERT_BYTES]) -> Option<GroupAdvert> {
        let [group, n0, n1, n2, n3, h0, h1, b0, b1, b2, b3, flags, priority, health_penalty] = bytes;
        let active_node = NodeIncarnation {
            node: u16::from_le_bytes([h0, h1]),
            incarnation: u32::from_le_bytes([b0, b1, b2, b3]),
        };
        let winning_claim = ActiveNodeClaim {
            sequence_number: u32::from_le_bytes([n0, n1, n2, n3]),
            active_node: (active_node.node != 0).then_some(active_node),
            reason: ClaimReason::ALL.get(usize::from(flags >> 1 & 0x0f)).copied().unwrap_or_default(),
            is_manual_switchover: flags & 1 != 0,
        };
        (group != 0).then_some(GroupAdvert {
            group_id: GroupId(group),
            winning_claim,
            priority,
            health_penalty,
            sharing: SharingState::ALL[usize::from(flags >> 5)],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(sequence_number: u32, node: u16) -> ActiveNodeClaim {
        let active_node = (node != 0).then_some(NodeIncarnation { node, incarnation: 7 });
        ActiveNodeClaim { sequence_number, active_node, ..ActiveNodeClaim::default() }
    }

    #[test]
    fn higher_number_then_lower_node_wins() {
        for (winner, loser) in [((2, 9), (1, 1)), ((2, 1), (2, 2)), ((2, 5), (2, 0)), ((1, 0), (0, 0))] {
            let (winner, loser) = (claim(winner.0, winner.1), claim(loser.0, loser.1));
            assert!(
                winner.takes_precedence_over(&loser) && !loser.takes_precedence_over(&winner),
                "{winner:?} {loser:?}"
            );
        }
        assert!(!claim(3, 3).takes_precedence_over(&claim(3, 3)));
    }

    #[test]
    fn advert_encoding_round_trips() {
        for (at, reason) in ClaimReason::ALL.into_iter().enumerate() {
            assert_eq!(at, reason as usize);
            for active_node in [None, Some(NodeIncarnation { node: 513, incarnation: u32::MAX - 3 })] {
                let winning_claim = ActiveNodeClaim {
                    sequence_number: 1 << 30,
                    active_node,
                    reason,
                    is_manual_switchover: at % 2 == 0,
                };
                let advert = GroupAdvert {
                    group_id: GroupId(255),
                    winning_claim,
                    priority: 200,
                    health_penalty: 3,
                    sharing: SharingState::ALL[at % 8],
                };
                assert_eq!(GroupAdvert::from_bytes(advert.to_bytes()), Some(advert));
            }
        }
        assert_eq!(GroupAdvert::from_bytes([0; ADVERT_BYTES]), None);
        assert_eq!(
            GroupAdvert::from_bytes([255; ADVERT_BYTES]).unwrap().winning_claim.reason,
            ClaimReason::Vacant
        );
    }
}
