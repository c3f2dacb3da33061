//! Claims, which name the active node of a redundancy group, and their encoding in heartbeats.

use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::Boot;

/// Encoded length of a [`GroupAdvert`].
pub(crate) const ADVERT_BYTES: usize = 14;

/// A numbered record of which node is active for a redundancy group.
///
/// Each change of active node creates a claim with the next number. A node that knows of several claims
/// follows the one that wins according to [`Claim::beats`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Claim {
    /// Sequence number. 0 means that the group has never had an active node.
    pub number: u32,
    /// The active node, or `None` if the group was released and no node has taken over yet.
    pub holder: Option<Boot>,
    /// The reason for this claim.
    pub why: HolderChange,
    /// True if an operator moved the group. Disables preemption.
    pub manual: bool,
}

/// The reason for a change of a group's active node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum HolderChange {
    /// The group had no active node.
    #[default]
    Vacant,
    /// The previous active node became unreachable.
    HolderDown,
    /// Monitors failed on the previous active node, and the new active node is healthier.
    Monitors,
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
    Unable,
    /// The target of a handover did not take over, so the group returned to the previous active node.
    Returned,
    /// An operator cleared the `manual` flag.
    Reset,
}

impl HolderChange {
    /// All variants, indexed by their wire value in heartbeats.
    pub const ALL: [HolderChange; 10] = [
        HolderChange::Vacant,
        HolderChange::HolderDown,
        HolderChange::Monitors,
        HolderChange::Priority,
        HolderChange::Operator,
        HolderChange::Forced,
        HolderChange::Drained,
        HolderChange::Unable,
        HolderChange::Returned,
        HolderChange::Reset,
    ];

    /// Returns the name used in JSON and passed to the commands that run on a group change.
    pub fn name(self) -> &'static str {
        match self {
            HolderChange::Vacant => "vacant",
            HolderChange::HolderDown => "holder_down",
            HolderChange::Monitors => "monitors",
            HolderChange::Priority => "priority",
            HolderChange::Operator => "operator",
            HolderChange::Forced => "forced",
            HolderChange::Drained => "drained",
            HolderChange::Unable => "unable",
            HolderChange::Returned => "returned",
            HolderChange::Reset => "reset",
        }
    }
}

impl Claim {
    /// Returns true if this claim takes precedence over `other`. The higher claim number wins, then the lower
    /// node ID, then the higher incarnation.
    pub fn beats(&self, other: &Claim) -> bool {
        let node = |claim: &Claim| claim.holder.map_or(u16::MAX, |it| it.node);
        let boot = |claim: &Claim| claim.holder.map_or(0, |it| it.boot);
        (self.number, std::cmp::Reverse(node(self)), boot(self))
            > (other.number, std::cmp::Reverse(node(other)), boot(other))
    }

    /// Returns the successor of this claim, with `manual` cleared.
    pub fn next(&self, holder: Option<Boot>, why: HolderChange) -> Claim {
        Claim { number: self.number.saturating_add(1), holder, why, manual: false }
    }
}

/// Special values of the health penalty. A value between `LATELY` and `BEHIND` is the number of failed
/// monitors plus one.
pub mod trouble {
    /// A monitor failed recently but has recovered, or the node has a minor readiness issue.
    pub const LATELY: u8 = 1;
    /// The node does not enforce the latest committed policy.
    pub const BEHIND: u8 = 253;
    /// The node is drained or shutting down. It stays active only for groups that have no suitable failover
    /// target.
    pub const DRAINED: u8 = 254;
    /// The node cannot answer for the group's virtual addresses.
    pub const UNABLE: u8 = 255;
}

/// A node's advertisement for one redundancy group, carried in every heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupAdvert {
    pub group: GroupId,
    /// The winning claim known to the advertising node.
    pub claim: Claim,
    /// The advertising node's priority. A node with priority 0 is not eligible to become active.
    pub priority: u8,
    /// The advertising node's health penalty, where lower is better: 0 if healthy, the number of failed
    /// monitors plus one, or a constant from [`trouble`].
    pub trouble: u8,
}

impl GroupAdvert {
    pub(crate) fn write(&self) -> [u8; ADVERT_BYTES] {
        let mut to = [0; ADVERT_BYTES];
        let it = self.claim.holder.unwrap_or(Boot { node: 0, boot: 0 });
        to[0] = self.group.0;
        to[1..5].copy_from_slice(&self.claim.number.to_le_bytes());
        to[5..7].copy_from_slice(&it.node.to_le_bytes());
        to[7..11].copy_from_slice(&it.boot.to_le_bytes());
        to[11] = (self.claim.why as u8) << 1 | u8::from(self.claim.manual);
        to[12..].copy_from_slice(&[self.priority, self.trouble]);
        to
    }

    /// Decodes an advertisement. Returns `None` if the group ID is 0. An unknown reason from a later release
    /// decodes as the default, `Vacant`.
    pub(crate) fn read(from: [u8; ADVERT_BYTES]) -> Option<GroupAdvert> {
        let [group, n0, n1, n2, n3, h0, h1, b0, b1, b2, b3, marks, priority, trouble] = from;
        let it = Boot { node: u16::from_le_bytes([h0, h1]), boot: u32::from_le_bytes([b0, b1, b2, b3]) };
        let claim = Claim {
            number: u32::from_le_bytes([n0, n1, n2, n3]),
            holder: (it.node != 0).then_some(it),
            why: HolderChange::ALL.get(usize::from(marks >> 1)).copied().unwrap_or_default(),
            manual: marks & 1 != 0,
        };
        (group != 0).then_some(GroupAdvert { group: GroupId(group), claim, priority, trouble })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(number: u32, node: u16) -> Claim {
        let holder = (node != 0).then_some(Boot { node, boot: 7 });
        Claim { number, holder, ..Claim::default() }
    }

    #[test]
    fn the_higher_number_counts_then_the_lower_node() {
        for (wins, loses) in [((2, 9), (1, 1)), ((2, 1), (2, 2)), ((2, 5), (2, 0)), ((1, 0), (0, 0))] {
            let (wins, loses) = (claim(wins.0, wins.1), claim(loses.0, loses.1));
            assert!(wins.beats(&loses) && !loses.beats(&wins), "{wins:?} {loses:?}");
        }
        assert!(!claim(3, 3).beats(&claim(3, 3)));
    }

    #[test]
    fn words_are_read_as_written() {
        for (at, why) in HolderChange::ALL.into_iter().enumerate() {
            assert_eq!(at, why as usize);
            for holder in [None, Some(Boot { node: 513, boot: u32::MAX - 3 })] {
                let claim = Claim { number: 1 << 30, holder, why, manual: at % 2 == 0 };
                let advert = GroupAdvert { group: GroupId(255), claim, priority: 200, trouble: 3 };
                assert_eq!(GroupAdvert::read(advert.write()), Some(advert));
            }
        }
        assert_eq!(GroupAdvert::read([0; ADVERT_BYTES]), None);
        assert_eq!(GroupAdvert::read([255; ADVERT_BYTES]).unwrap().claim.why, HolderChange::Vacant);
    }
}
