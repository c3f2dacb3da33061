//! Lets the ports receive frames for virtual MAC addresses, through the NIC's filter and the programs' map.

use super::{OpenPort, PortManager, PortTable};
use crate::pipeline::PacketPipeline;
use crate::port::InterfaceInfo;
use crate::program::{VirtualMacEntries, VirtualMacEntry};
use crate::sys;
use std::collections::BTreeMap;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::PortId;

/// The entries by port and virtual MAC address.
pub type PortVirtualMacs = BTreeMap<(PortId, Mac), VirtualMacEntry>;

impl<P: PacketPipeline> PortManager<P> {
    /// Replaces the virtual MAC addresses of all ports, including ports that are opened later. Returns the ports that
    /// cannot use theirs, each with the reason.
    pub fn set_virtual_macs(&self, macs: PortVirtualMacs) -> BTreeMap<PortId, String> {
        let mut table = self.lock_table();
        table.virtual_macs = macs;
        table.open_segments().into_iter().flat_map(|ifindex| table.sync_virtual_macs(ifindex)).collect()
    }
}

impl PortTable {
    /// Updates the filters and the programs of a device or native bond. Returns the ports for which that failed.
    pub(super) fn sync_virtual_macs(&mut self, ifindex: u32) -> BTreeMap<PortId, String> {
        let (mut entries, mut problems) = (VirtualMacEntries::new(), BTreeMap::new());
        let mut served_ports: Vec<PortId> = Vec::new();
        for (port, open) in
            self.open_ports.iter_mut().filter(|(_, it)| it.ethernet_segment.ifindex == ifindex)
        {
            open.unicast_filters.retain(|mac, _| self.virtual_macs.contains_key(&(*port, *mac)));
            for ((_, mac), entry) in self.virtual_macs.iter().filter(|((other, _), _)| other == port) {
                problems.extend(
                    open.add_unicast_filter(*mac, entry.own_mac).err().map(|problem| (*port, problem)),
                );
                entries.insert((open.ethernet_segment.vlan, *mac), *entry);
                served_ports.push(*port);
            }
        }
        for member in self.device_ifindexes(ifindex) {
            let Some(device) = self.devices_by_ifindex.get_mut(&member) else { continue };
            let result = device.program.set_virtual_macs(&entries);
            if let Err(error) = result.and_then(|()| device.program.update_host_program(&device.info)) {
                problems.extend(served_ports.iter().map(|port| (*port, error.to_string())));
            }
        }
        problems
    }
}

impl OpenPort {
    fn add_unicast_filter(&mut self, mac: Mac, own_mac: Mac) -> Result<(), String> {
        if mac == own_mac {
            return Err(format!("both are {mac}"));
        }
        if !self.unicast_filters.contains_key(&mac) {
            unsuitable_kind(&self.interface_info).map_or(Ok(()), Err)?;
            let socket = sys::add_unicast_filter(self.interface_info.ifindex, mac.0)
                .map_err(|error| format!("its NIC's filter refuses {mac}: {error}"))?;
            self.unicast_filters.insert(mac, socket);
        }
        Ok(())
    }
}

/// A macvlan or ipvlan never receives the frames, and a bridge floods them to its other members.
fn unsuitable_kind(info: &InterfaceInfo) -> Option<String> {
    match info.link_kind.as_deref()? {
        kind @ ("bridge" | "macvlan" | "ipvlan") => Some(format!("{} is of type {kind}", info.name)),
        _ => unsuitable_kind(&InterfaceInfo::from_ifindex(info.vlan?.parent_ifindex).ok()?),
    }
}
