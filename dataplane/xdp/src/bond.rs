//! Reads the state of a bond and its members from the kernel. The bonding driver runs LACP and link
//! monitoring, and Tidegate follows its decisions.

use crate::netlink::{self, BondMemberAttributes, BondSettings, KernelInterface};
use std::io;

/// The largest number of members with which a bond can use native XDP.
const NATIVE_MEMBERS_MAX: usize = 16;

/// The state of one member of a bond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BondMember {
    pub(crate) ifindex: u32,
    /// True if the bonding driver would transmit on this member.
    pub(crate) is_active: bool,
    /// True if the bonding driver would accept the frames that this member receives.
    pub(crate) receives_transit: bool,
}

/// A snapshot of a bond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BondState {
    /// True in active-backup and 802.3ad mode.
    pub(crate) has_native_mode: bool,
    /// Sorted by ifindex.
    pub(crate) members: Vec<BondMember>,
}

impl BondState {
    /// Reads the state of a bond. Returns `None` if the interface does not exist or is not a bond.
    pub(crate) fn read(ifindex: u32) -> io::Result<Option<BondState>> {
        let Some(KernelInterface { bond: Some(settings), is_admin_up, .. }) = netlink::get_link(ifindex)?
        else {
            return Ok(None);
        };
        let mut members: Vec<BondMember> = netlink::list_bond_members(ifindex)?
            .iter()
            .filter_map(|link| {
                let has_link: bool = link.is_admin_up && link.has_carrier;
                Some(evaluate_member(link.ifindex, has_link, link.bond_member?, settings, is_admin_up))
            })
            .collect();
        members.sort_by_key(|member| member.ifindex);
        Ok(Some(BondState { has_native_mode: settings.is_active_backup_or_lacp, members }))
    }

    /// Returns the ifindexes of all members, in ascending order.
    pub(crate) fn member_ifindexes(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.ifindex).collect()
    }

    /// Returns why the bond `name` cannot use native XDP whatever its members' drivers support, as a clause
    /// that can follow "because".
    pub(crate) fn native_mode_blocker(&self, name: &str) -> Option<String> {
        if !self.has_native_mode {
            return Some(format!("bond {name} is in neither active-backup nor 802.3ad mode"));
        }
        (self.members.len() > NATIVE_MEMBERS_MAX)
            .then(|| format!("bond {name} has more than {NATIVE_MEMBERS_MAX} members"))
    }
}

/// Returns the ifindexes of a bond's members. The list is empty if the interface is not a bond.
pub(crate) fn members(ifindex: u32) -> io::Result<Vec<u32>> {
    Ok(netlink::list_bond_members(ifindex)?.iter().map(|link| link.ifindex).collect())
}

/// Applies the bonding driver's rules for transmitting and receiving to one member. A member without carrier
/// is inactive even before the driver's link monitor notices.
fn evaluate_member(
    ifindex: u32,
    has_link: bool,
    member: BondMemberAttributes,
    bond: BondSettings,
    is_bond_up: bool,
) -> BondMember {
    let is_in_other_aggregator: bool =
        bond.active_aggregator.zip(member.aggregator).is_some_and(|(active, own)| active != own);
    let is_selected: bool = member.is_active && !is_in_other_aggregator;
    BondMember {
        ifindex,
        is_active: is_bond_up && is_selected && member.is_mii_up && has_link,
        receives_transit: is_bond_up && (is_selected || bond.all_members_receive),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LACP: BondSettings = BondSettings {
        is_active_backup_or_lacp: true,
        all_members_receive: false,
        active_aggregator: Some(1),
    };
    const ACTIVE: BondMemberAttributes =
        BondMemberAttributes { is_active: true, is_mii_up: true, aggregator: Some(1) };

    fn transmits_and_receives(has_link: bool, member: BondMemberAttributes, bond: BondSettings) -> [bool; 2] {
        let member = evaluate_member(7, has_link, member, bond, true);
        [member.is_active, member.receives_transit]
    }

    #[test]
    fn only_selected_members_with_link_transmit() {
        assert_eq!(transmits_and_receives(true, ACTIVE, LACP), [true, true]);
        assert_eq!(transmits_and_receives(false, ACTIVE, LACP), [false, true]);
        let mii_down = BondMemberAttributes { is_mii_up: false, ..ACTIVE };
        assert_eq!(transmits_and_receives(true, mii_down, LACP), [false, true]);
        let other_aggregator = BondMemberAttributes { aggregator: Some(2), ..ACTIVE };
        assert_eq!(transmits_and_receives(true, other_aggregator, LACP), [false, false]);
        assert!(!evaluate_member(7, true, ACTIVE, LACP, false).is_active, "the bond is down");
    }

    #[test]
    fn backup_receives_only_with_all_slaves_active() {
        let bond = BondSettings { active_aggregator: None, ..LACP };
        let backup = BondMemberAttributes { is_active: false, is_mii_up: true, aggregator: None };
        assert_eq!(transmits_and_receives(true, backup, bond), [false, false]);
        let bond = BondSettings { all_members_receive: true, ..bond };
        assert_eq!(transmits_and_receives(true, backup, bond), [false, true]);
    }

    #[test]
    fn mode_and_member_count_block_native_xdp() {
        let is_blocked = |has_native_mode, count| {
            let members = vec![evaluate_member(7, true, ACTIVE, LACP, true); count];
            BondState { has_native_mode, members }.native_mode_blocker("bond0").is_some()
        };
        assert!(!is_blocked(true, 0) && !is_blocked(true, 16));
        assert!(is_blocked(true, 17) && is_blocked(false, 2));
    }

    #[test]
    fn loopback_is_not_a_bond() {
        assert_eq!(BondState::read(1).unwrap(), None);
        assert!(members(1).unwrap().is_empty());
    }
}
