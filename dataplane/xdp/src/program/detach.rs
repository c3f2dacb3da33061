//! Removes Tidegate's programs from an interface and from the interfaces above and below it.

use super::find_own_program;
use crate::error::PortError;
use crate::netlink::{self, KernelInterface};
use crate::port::InterfaceInfo;
use crate::tc::TcHook;
use crate::{bond, internal_pair};
use std::io;

/// Removes Tidegate's programs and internal pair from an interface, so that an operator can use kernel
/// forwarding again. For a bond or a VLAN on a bond, also removes the programs from the bond's members. Returns
/// true if any program was attached. Another application's program is left in place, and is reported as an
/// error unless it is on a member.
pub fn detach(device: &InterfaceInfo) -> Result<bool, PortError> {
    let mut was_attached: bool = detach_from_device(device)?;
    for member in underlying_bond_members(device).map_err(to_listing_error)? {
        match InterfaceInfo::from_ifindex(member).and_then(|member| detach_from_device(&member)) {
            Ok(had_program) => was_attached |= had_program,
            Err(PortError::ForeignProgram { .. } | PortError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(was_attached)
}

/// Removes Tidegate's programs and internal pair from this interface only. Returns true if the program was
/// attached. Another application's program is left in place and reported as an error.
pub(crate) fn detach_from_device(device: &InterfaceInfo) -> Result<bool, PortError> {
    Ok(detach_tc(device)? | detach_xdp(device)?)
}

/// Removes the TC program and the internal pair, and returns true if the program was attached.
pub(crate) fn detach_tc(device: &InterfaceInfo) -> Result<bool, PortError> {
    internal_pair::remove(device.ifindex);
    TcHook::ingress(device).detach().map_err(|source| PortError::KernelRequestFailed {
        context: format!("cannot remove the TC program from {}", device.name),
        source,
    })
}

/// Removes the XDP program, and returns true if it was attached.
pub(crate) fn detach_xdp(device: &InterfaceInfo) -> Result<bool, PortError> {
    if find_own_program(device)?.is_none() {
        return Ok(false);
    }
    netlink::set_xdp_program(device.ifindex, None).map(|()| true).map_err(|error| PortError::DetachFailed {
        name: device.name.clone(),
        mtu: device.mtu,
        source: error.into(),
    })
}

/// Removes Tidegate's programs from all VLAN interfaces of `device`.
pub(crate) fn detach_from_vlan_interfaces(device: &InterfaceInfo) -> Result<(), PortError> {
    for link in netlink::list_links().map_err(to_listing_error)? {
        if link.vlan.is_some_and(|vlan| vlan.parent_ifindex == device.ifindex) {
            detach_from_device(&InterfaceInfo::from_ifindex(link.ifindex)?)?;
        }
    }
    Ok(())
}

/// Returns the ifindexes of the members if `device` is a bond or a VLAN on a bond, and otherwise none.
fn underlying_bond_members(device: &InterfaceInfo) -> io::Result<Vec<u32>> {
    let ifindex: u32 = device.vlan.map_or(device.ifindex, |vlan| vlan.parent_ifindex);
    let link: Option<KernelInterface> = netlink::get_link(ifindex)?;
    let is_bond: bool = link.is_some_and(|link| link.kind.as_deref() == Some("bond"));
    if is_bond { bond::members(ifindex) } else { Ok(Vec::new()) }
}

fn to_listing_error(source: io::Error) -> PortError {
    PortError::KernelRequestFailed { context: "cannot list interfaces".into(), source }
}
