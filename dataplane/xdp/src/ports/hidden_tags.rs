//! Keeps the frames of a configured VLAN out of its parent's zone.
//!
//! A parent that hides VLAN tags cannot tell those frames from its own. It is therefore never open while one of
//! its VLANs is configured, even if that VLAN is down. The VLANs then become separate devices.

use super::{PortManager, PortTable};
use crate::error::PortError;
use crate::pipeline::PacketPipeline;
use crate::port::InterfaceInfo;
use tidegate_dataplane::route::PortId;

impl PortTable {
    /// Fails if a VLAN of `parent` is a configured port. Call this for a parent that hides tags.
    pub(super) fn ensure_no_vlan_is_configured(&self, parent: &InterfaceInfo) -> Result<(), PortError> {
        let is_on_parent =
            |info: &&InterfaceInfo| info.vlan.is_some_and(|it| it.parent_ifindex == parent.ifindex);
        match self.configured_interfaces.values().find(is_on_parent) {
            Some(vlan) => Err(PortError::VlansHidden { name: parent.name.clone(), vlan: vlan.name.clone() }),
            None => Ok(()),
        }
    }
}

impl<P: PacketPipeline> PortManager<P> {
    /// Records the interface of a port that need not be open. If it is a VLAN, the next check of a parent that
    /// hides tags closes that parent.
    pub fn register_interface(&self, port: PortId, ifindex: u32) {
        if let Ok(info) = InterfaceInfo::from_ifindex(ifindex) {
            self.lock_table().configured_interfaces.insert(port, info);
        }
    }

    /// If a device hides the tags of a configured VLAN, closes the device and its ports, and fails.
    pub(super) fn close_if_vlans_are_hidden(
        &self,
        table: &mut PortTable,
        ifindex: u32,
    ) -> Result<(), PortError> {
        let device = table.devices_by_ifindex.get(&ifindex).filter(|it| !it.program.sees_vlan_tags());
        let Some(Err(error)) = device.map(|it| table.ensure_no_vlan_is_configured(&it.info)) else {
            return Ok(());
        };
        let ports: Vec<(u16, PortId)> = table.ports_on_device(ifindex).collect();
        for (_, port) in ports {
            self.disable_fastpath(table, port);
            table.open_ports.remove(&port);
            self.disconnect_workers_from_port(port).map_err(|_| PortError::WorkerStopped)?;
        }
        self.close_device(table, ifindex).map_err(|_| PortError::WorkerStopped)?;
        self.attribute_program_counters_to_ports(table);
        Err(error)
    }
}
