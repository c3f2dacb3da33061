//! Opens devices (interfaces with an XDP program and sockets) and maps each port to its device.
//!
//! A VLAN interface such as `eth1.100` is served through its parent, so that several VLANs and the parent
//! itself can all be ports. If the parent hides VLAN tags from XDP (a bond in TC mode, a bridge, or veth before
//! Linux 6.8) and is not a port itself, it is left alone, and each VLAN interface becomes a device in TC mode.

use super::health::PortHealthMonitor;
use super::hooks::HookRequest;
use super::oversized::OversizedDropTracker;
use super::queues::CopyModeReason;
use super::{PortManager, PortTable};
use crate::bond::BondState;
use crate::error::{PortError, WorkerError};
use crate::ethtool::{self, OffloadFeatures};
use crate::frame_limits::FrameLimits;
use crate::internal_pair::InternalPair;
use crate::netlink::Vlan;
use crate::pipeline::PacketPipeline;
use crate::port::{InterfaceInfo, MAX_RX_QUEUES, PortSelector};
use crate::program::{self, TcModeReason, VlanAddress, XdpProgram};
use crate::socket::SocketMode;
use crate::worker::{DeviceAndVlan, TransmitPath};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use tidegate_dataplane::route::PortId;

/// An interface with Tidegate's XDP program and AF_XDP sockets.
pub(super) struct XdpInterface {
    pub(super) info: InterfaceInfo,
    pub(super) program: XdpProgram,
    /// The frame sizes for which the program and the sockets were set up.
    pub(super) limits: FrameLimits,
    /// `None` in native mode.
    pub(super) pair: Option<InternalPair>,
    pub(super) oversized_drops: OversizedDropTracker,
    pub(super) socket_mode: SocketMode,
    /// The reason that the sockets are in copy mode although zero-copy is configured.
    pub(super) copy_mode_reason: Option<CopyModeReason>,
    /// The interface's offload features (`ethtool -k`), read after the XDP program was attached because
    /// attaching can change them.
    pub(super) offload_features: OffloadFeatures,
    pub(super) health_monitor: PortHealthMonitor,
}

impl XdpInterface {
    /// Returns true if this device's XDP program is still attached to the interface.
    pub(super) fn is_program_attached(&self) -> bool {
        self.program.is_attached(&self.info)
    }

    /// Returns the interface that has the XDP program and the sockets.
    pub(super) fn socket_device(&self) -> &InterfaceInfo {
        self.pair.as_ref().map_or(&self.info, |pair| &pair.inner)
    }
}

impl PortTable {
    /// Returns the ifindex in the segment of an open port: that of its device or native bond.
    pub(super) fn segment_ifindex(&self, port: PortId) -> Result<u32, PortError> {
        self.open_ports.get(&port).map(|open| open.ethernet_segment.ifindex).ok_or(PortError::Closed)
    }

    /// Returns the members if `ifindex` is a native bond, and otherwise `ifindex` itself.
    pub(super) fn device_ifindexes(&self, ifindex: u32) -> Vec<u32> {
        self.native_bonds.get(&ifindex).map_or_else(|| vec![ifindex], |bond| bond.members.clone())
    }

    /// Returns the device with this ifindex, or the members of the native bond with this ifindex.
    pub(super) fn devices_of(&self, ifindex: u32) -> impl Iterator<Item = &XdpInterface> {
        self.device_ifindexes(ifindex).into_iter().filter_map(|device| self.devices_by_ifindex.get(&device))
    }

    /// Returns the device of an open port, or the first member of its native bond.
    pub(super) fn device(&self, port: PortId) -> Option<&XdpInterface> {
        self.devices_of(self.segment_ifindex(port).ok()?).next()
    }

    /// Returns the numbers of receive and transmit queues of a device, or their sums over a native bond.
    pub(super) fn rx_tx_queue_counts(&self, ifindex: u32) -> (u32, u32) {
        self.devices_of(ifindex)
            .map(XdpInterface::socket_device)
            .fold((0, 0), |(rx, tx), device| (rx + device.rx_queues, tx + device.tx_queues))
    }

    /// Records that a program was just attached to an interface, which may have taken its link down.
    pub(super) fn record_attach(&mut self, ifindex: u32) {
        if let Ok(info) = InterfaceInfo::from_ifindex(ifindex) {
            self.repair_history_by_ifindex.entry(ifindex).or_default().record_attach(info.link);
        }
        if let Some(device) = self.devices_by_ifindex.get_mut(&ifindex) {
            device.health_monitor.discard_previous_sample();
        }
    }

    /// Writes the virtual addresses and NAT exemptions of all ports on a device or native bond to the
    /// XDP programs that serve those ports.
    pub(super) fn sync_port_addresses(&mut self, ifindex: u32) -> Result<(), PortError> {
        // The next call of `set_virtual_macs` reports a failure.
        self.sync_virtual_macs(ifindex);
        let mut vlans_without_nat: Vec<u16> = Vec::new();
        let mut addresses: BTreeSet<VlanAddress> = BTreeSet::new();
        for (port, open) in
            self.open_ports.iter().filter(|(_, open)| open.ethernet_segment.ifindex == ifindex)
        {
            vlans_without_nat
                .extend((!self.local_nat_ports.contains(*port)).then_some(open.ethernet_segment.vlan));
            let port_addresses = self.virtual_addresses.get(port).into_iter().flatten();
            addresses.extend(port_addresses.map(|address| (open.ethernet_segment.vlan, *address)));
        }
        self.device_ifindexes(ifindex).iter().try_for_each(|device| {
            self.devices_by_ifindex.get_mut(device).map_or(Ok(()), |device| {
                device.program.set_vlans_without_nat(&vlans_without_nat)?;
                device.program.set_virtual_services(&self.virtual_services)?;
                device.program.set_virtual_addresses(&addresses)
            })
        })
    }

    /// Returns the ifindexes of the devices and native bonds that have an open port.
    pub(super) fn open_segments(&self) -> BTreeSet<u32> {
        self.open_ports.values().map(|open| open.ethernet_segment.ifindex).collect()
    }

    /// Updates the programs of all open ports, even after a failure, and returns the first error.
    pub(super) fn sync_all_port_addresses(&mut self) -> Result<(), PortError> {
        self.open_segments()
            .into_iter()
            .map(|device| self.sync_port_addresses(device))
            .fold(Ok(()), Result::and)
    }
}

impl<P: PacketPipeline> PortManager<P> {
    /// Returns the device and VLAN through which an interface is served, and opens the device if necessary.
    pub(super) fn resolve_or_open_device(
        &self,
        table: &mut PortTable,
        port: PortId,
        info: &InterfaceInfo,
    ) -> Result<DeviceAndVlan, PortError> {
        let lower: u32 = info.vlan.map_or(info.ifindex, |vlan| vlan.parent_ifindex);
        if table.native_bond_of(lower).is_some() {
            let kind: &str = match info.vlan {
                Some(_) => "a VLAN on a member of a bond that Tidegate already uses",
                None => "a member of a bond that Tidegate already uses",
            };
            return Err(PortError::Unsuitable { name: info.name.clone(), kind });
        }
        if table.native_bonds.contains_key(&lower) && self.settings.forced_tc_ports.contains(port) {
            self.reopen_ports_on(table, lower, |_| ())?;
        }
        if let Some(vlan) = info.vlan {
            let parent = InterfaceInfo::from_ifindex(vlan.parent_ifindex)?;
            if self.try_open_native_bond(table, &parent)? || should_serve_vlans(table, &parent) {
                self.ensure_device_is_open(table, port, &parent)?;
                return Ok(DeviceAndVlan { ifindex: vlan.parent_ifindex, vlan: vlan.id });
            }
            self.ensure_no_vlan_parent_is_attached(table, &parent, info)?;
            // A program that is left on the closed parent would drop the VLAN's frames.
            match program::detach_from_device(&parent) {
                Ok(_) | Err(PortError::ForeignProgram { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(vlan) = find_vlan_opened_as_device(table, info) {
            if info.vlan.is_some() {
                return Err(PortError::NestedVlan { name: info.name.clone(), vlan: vlan.name.clone() });
            }
            // The parent has only now become a port, and takes over its VLANs.
            self.reopen_ports_on(table, info.ifindex, |_| ())?;
        }
        self.ensure_device_is_open(table, port, info)?;
        Ok(DeviceAndVlan { ifindex: info.ifindex, vlan: 0 })
    }

    /// Opens a device or a native bond if necessary, at a hook that can serve `port`.
    fn ensure_device_is_open(
        &self,
        table: &mut PortTable,
        port: PortId,
        info: &InterfaceInfo,
    ) -> Result<(), PortError> {
        if let Some(device) = table.devices_by_ifindex.get(&info.ifindex) {
            if !device.program.sees_vlan_tags()
                || device.pair.is_none() && self.settings.forced_tc_ports.contains(port)
            {
                self.reopen_device(table, info.ifindex, None)?;
            }
            return table.check_forced_hook(port, info.ifindex);
        }
        if self.try_open_native_bond(table, info)? {
            return Ok(());
        }
        let lower: u32 = info.vlan.map_or(info.ifindex, |vlan| vlan.parent_ifindex);
        let bond_reason: Option<TcModeReason> = table.tc_bonds.get(&lower).map(|bond| bond.reason.clone());
        let tc_reason: Option<TcModeReason> =
            bond_reason.or_else(|| table.reason_for_tc_mode(info, info.ifindex));
        let must_be_native: bool = self.settings.forced_xdp_ports.contains(port)
            && !tc_reason.as_ref().is_some_and(|reason| reason.overrides_hook);
        self.open_device(table, info, HookRequest { tc_reason, must_be_native })
    }

    /// Fails if any ancestor of a VLAN interface is an open device. As a separate device, the VLAN interface
    /// would then receive nothing.
    fn ensure_no_vlan_parent_is_attached(
        &self,
        table: &PortTable,
        parent: &InterfaceInfo,
        vlan: &InterfaceInfo,
    ) -> Result<(), PortError> {
        let mut ancestor = parent.clone();
        loop {
            if table.devices_by_ifindex.contains_key(&ancestor.ifindex)
                || table.native_bonds.contains_key(&ancestor.ifindex)
            {
                return Err(PortError::NestedVlan { name: ancestor.name, vlan: vlan.name.clone() });
            }
            let Some(Vlan { parent_ifindex, .. }) = ancestor.vlan else { return Ok(()) };
            ancestor = InterfaceInfo::from_ifindex(parent_ifindex)?;
        }
    }

    /// Attaches the programs to an interface and binds its sockets.
    pub(super) fn open_device(
        &self,
        table: &mut PortTable,
        info: &InterfaceInfo,
        request: HookRequest,
    ) -> Result<(), PortError> {
        // No open port is on these VLAN interfaces, so any program there was left by an earlier process.
        program::detach_from_vlan_interfaces(info)?;
        let mut program = self
            .lock_preloaded_programs()
            .pop()
            .map_or_else(|| XdpProgram::load(&table.local_addresses), Ok)?;
        program.set_nat_uses_local_addresses(!table.local_nat_ports.is_empty())?;
        program.set_local_addresses(&table.local_addresses)?;
        let (limits, pair) = self.attach_at_best_hook(table, info, &mut program, request)?;
        let socket_device: &InterfaceInfo = pair.as_ref().map_or(info, |pair| &pair.inner);
        let audit_guard = self.workers.frame_audit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket_mode, copy_mode_reason) = match self.open_queues(socket_device, program.hook(), limits) {
            Ok(opened) => opened,
            Err(error) => {
                // Another daemon may own the queues, so restore its program. If that fails, this program
                // stays attached and drops transit traffic. The original error is the more useful one to
                // report.
                let _ = program.restore_replaced_program(info);
                return Err(error);
            }
        };
        drop(audit_guard);
        program.release_replaced_program();
        if let Err(error) = program.start_counting_kernel_stack_frames(info) {
            tracing::warn!(
                device = info.name,
                %error,
                "cannot monitor this interface for driver faults. The firewall still works, but Tidegate \
                 will not notice if packets start to bypass XDP"
            );
        }
        let device: XdpInterface = XdpInterface {
            info: info.clone(),
            program,
            limits,
            pair,
            oversized_drops: OversizedDropTracker::new(info.mtu),
            socket_mode,
            copy_mode_reason,
            offload_features: ethtool::active_features(&info.name),
            health_monitor: PortHealthMonitor::default(),
        };
        table.devices_by_ifindex.insert(info.ifindex, device);
        table.record_attach(info.ifindex);
        Ok(())
    }

    /// Removes a device from the table, closes its sockets, and deletes its internal pair.
    pub(super) fn close_device(&self, table: &mut PortTable, ifindex: u32) -> Result<(), WorkerError> {
        let Some(device) = table.devices_by_ifindex.remove(&ifindex) else { return Ok(()) };
        let _audit_guard = self.workers.frame_audit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.close_queues(device.socket_device().ifindex)
    }

    /// Closes the device or native bond with this ifindex, whose ports must be disconnected, and discards its
    /// repair history.
    pub(super) fn close_segment(&self, table: &mut PortTable, ifindex: u32) -> Result<(), WorkerError> {
        self.close_native_bond(table, ifindex)?;
        self.close_device(table, ifindex)?;
        table.repair_history_by_ifindex.remove(&ifindex);
        Ok(())
    }

    /// Closes a device, reopens it with the interface's current settings and reconnects its ports. If
    /// reopening fails, the ports are closed.
    pub(super) fn reopen_device(
        &self,
        table: &mut PortTable,
        ifindex: u32,
        tc_reason: Option<TcModeReason>,
    ) -> Result<(), PortError> {
        let device_ports =
            table.open_ports.iter().filter(|(_, open)| open.ethernet_segment.ifindex == ifindex);
        let ports: Vec<(PortId, DeviceAndVlan)> =
            device_ports.map(|(port, open)| (*port, open.ethernet_segment)).collect();
        for (port, _) in &ports {
            self.disable_fastpath(table, *port);
            self.disconnect_workers_from_port(*port).map_err(|_| PortError::WorkerStopped)?;
        }
        self.close_device(table, ifindex).map_err(|_| PortError::WorkerStopped)?;
        let opened = InterfaceInfo::from_ifindex(ifindex).and_then(|info| {
            let tc_reason: Option<TcModeReason> =
                tc_reason.or_else(|| table.reason_for_tc_mode(&info, ifindex));
            self.open_device(table, &info, HookRequest { tc_reason, must_be_native: false })
        });
        let opened = opened.and_then(|()| table.sync_port_addresses(ifindex));
        if opened.is_err() {
            ports.iter().for_each(|(port, _)| drop(table.open_ports.remove(port)));
        }
        for (port, segment) in ports.iter().filter(|_| opened.is_ok()) {
            self.connect_workers_to_port(table, *port, *segment)?;
        }
        self.attribute_program_counters_to_ports(table);
        opened
    }

    /// Makes all workers receive and transmit on a port. Workers with their own transmit queue are connected
    /// first, so that no worker sends through one that is not ready.
    pub(super) fn connect_workers_to_port(
        &self,
        table: &PortTable,
        port: PortId,
        segment: DeviceAndVlan,
    ) -> Result<(), PortError> {
        if let Some(bond) = table.native_bonds.get(&segment.ifindex) {
            return self.connect_workers_to_bond(table, bond, port, segment.vlan);
        }
        let Some(info) = table.devices_by_ifindex.get(&segment.ifindex).map(XdpInterface::socket_device)
        else {
            return Ok(());
        };
        let segment = DeviceAndVlan { ifindex: info.ifindex, ..segment };
        let mut paths =
            transmit_paths(u32::from(self.workers.worker_count()), info.rx_queues.min(info.tx_queues));
        paths.sort_by_key(|(_, egress)| !matches!(egress, TransmitPath::Queue(_)));
        for (worker, egress) in paths {
            self.workers
                .run_on_worker(worker, move |w, _| w.connect_port(port, segment, egress))
                .map_err(|_| PortError::WorkerStopped)?;
        }
        Ok(())
    }

    pub(super) fn disconnect_workers_from_port(&self, port: PortId) -> Result<(), WorkerError> {
        for worker in 0..self.workers.worker_count() {
            self.workers.run_on_worker(worker, move |w, _| w.disconnect_port(port))?;
        }
        Ok(())
    }
}

/// Returns true if the VLANs of `parent` are to be served through it, and not as separate devices.
fn should_serve_vlans(table: &PortTable, parent: &InterfaceInfo) -> bool {
    let is_port: bool = table.configured_interfaces.values().any(|it| it.ifindex == parent.ifindex);
    parent.vlan.is_none()
        && find_vlan_opened_as_device(table, parent).is_none()
        && (is_port
            || table.devices_by_ifindex.contains_key(&parent.ifindex)
            || !program::probe_vlan_tags_hidden(parent))
}

/// Returns a VLAN interface of `parent` that is open as a separate device, if there is one.
fn find_vlan_opened_as_device<'t>(table: &'t PortTable, parent: &InterfaceInfo) -> Option<&'t InterfaceInfo> {
    let mut open = table.devices_by_ifindex.values().map(|device| &device.info);
    open.find(|other| other.vlan.is_some_and(|vlan| vlan.parent_ifindex == parent.ifindex))
}

/// Returns each worker's transmit path for a device whose first `tx_queues` queues can transmit. Queue `q`
/// belongs to worker `q % workers`.
pub(super) fn transmit_paths(workers: u32, tx_queues: u32) -> Vec<(u16, TransmitPath)> {
    let path_for = |worker: u32| match tx_queues {
        0 => TransmitPath::None,
        _ if worker < tx_queues => TransmitPath::Queue(worker),
        _ => TransmitPath::Via((worker % tx_queues.min(workers)) as u16),
    };
    (0..workers).map(|worker| (worker as u16, path_for(worker))).collect()
}

/// Returns the largest number of sockets that one worker gets when these ports are open, with one socket per
/// receive queue. A missing interface counts as one queue, and a bond is expected to run on its members if
/// its mode allows that.
pub fn max_sockets_per_worker(ports: &[PortSelector], workers: u16) -> u32 {
    let mut devices: BTreeMap<u32, u32> = BTreeMap::new();
    let mut missing = 0;
    for selector in ports {
        let Ok(info) = InterfaceInfo::find(selector) else {
            missing += 1;
            continue;
        };
        let lower: u32 = info.vlan.map_or(info.ifindex, |vlan| vlan.parent_ifindex);
        if let Ok(Some(bond)) = BondState::read(lower)
            && bond.has_native_mode
        {
            let members = bond.members.iter().filter_map(|it| InterfaceInfo::from_ifindex(it.ifindex).ok());
            devices.extend(members.map(|member| (member.ifindex, member.rx_queues.min(MAX_RX_QUEUES))));
            continue;
        }
        // VLAN interfaces share their parent's queues if VLAN tags are visible on the parent.
        let parent = info.vlan.and_then(|vlan| InterfaceInfo::from_ifindex(vlan.parent_ifindex).ok());
        let device = parent.filter(|parent| !program::probe_vlan_tags_hidden(parent)).unwrap_or(info);
        devices.insert(device.ifindex, device.rx_queues.min(MAX_RX_QUEUES));
    }
    missing + devices.values().map(|queues| queues.div_ceil(workers.max(1).into())).sum::<u32>()
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if a worker sends through a worker that has no queue, or does not use its own queue.
    #[test]
    fn queueless_workers_transmit_via_others() {
        use TransmitPath::{None, Queue, Via};
        let paths = |workers, tx_queues| {
            transmit_paths(workers, tx_queues).into_iter().map(|(_, e)| e).collect::<Vec<_>>()
        };
        assert_eq!(paths(2, 8), [Queue(0), Queue(1)]);
        assert_eq!(paths(4, 2), [Queue(0), Queue(1), Via(0), Via(1)]);
        assert_eq!(paths(3, 1), [Queue(0), Via(0), Via(0)]);
        assert_eq!(paths(2, 0), [None, None]);
    }
}
