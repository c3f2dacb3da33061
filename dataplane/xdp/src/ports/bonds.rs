//! Serves a bond through its members, and follows the bonding driver's decisions about them.
//!
//! In a native bond, each member is a device with its own XDP program and sockets, and the bond has none. The
//! segments of the ports on the bond and its VLANs carry the bond's ifindex. If the bond's mode or any member
//! rules out native XDP, the bond or each of its VLAN interfaces becomes a device in TC mode instead.
//! Native mode is then tried again only after the bond's mode, members or MTU have changed.

use super::devices::{XdpInterface, transmit_paths};
use super::hooks::HookRequest;
use super::{OpenPort, PortManager, PortTable};
use crate::bond::{self, BondState};
use crate::error::{PortError, WorkerError};
use crate::netlink;
use crate::pipeline::PacketPipeline;
use crate::port::InterfaceInfo;
use crate::program::{self, TcModeReason};
use crate::worker::{DeviceAndVlan, TransmitPath};
use std::io;
use std::time::{Duration, Instant};
use tidegate_dataplane::route::PortId;

/// Time after a change of the active members during which a member may still reject redirected frames.
const MEMBER_CHANGE_SETTLE_TIME: Duration = Duration::from_secs(3);

/// A bond whose members are devices in native mode.
#[derive(Default)]
pub(super) struct NativeBond {
    /// The ifindexes of the members that are open, in ascending order.
    pub(super) members: Vec<u32>,
    /// The members that transmit, in ascending order. The fast path and the workers index this list.
    pub(super) active: Vec<u32>,
    changed_at: Option<Instant>,
}

impl NativeBond {
    /// Returns true if the members have changed within `MEMBER_CHANGE_SETTLE_TIME`.
    pub(super) fn has_changed_recently(&self) -> bool {
        self.changed_at.is_some_and(|at| at.elapsed() < MEMBER_CHANGE_SETTLE_TIME)
    }
}

/// A bond that cannot use native XDP.
pub(super) struct TcBond {
    pub(super) reason: TcModeReason,
    layout: BondLayout,
}

/// The properties of a bond that decide whether it can use native XDP.
#[derive(PartialEq, Eq)]
struct BondLayout {
    has_native_mode: bool,
    members: Vec<u32>,
    mtu: u32,
}

impl BondLayout {
    fn new(info: &InterfaceInfo, state: &BondState) -> BondLayout {
        BondLayout {
            has_native_mode: state.has_native_mode,
            members: state.member_ifindexes(),
            mtu: info.mtu,
        }
    }
}

/// The reason that a bond cannot be served through its members.
enum NativeBondError {
    /// TC mode may work.
    NeedsTcMode(TcModeReason),
    /// The workers have stopped, or another process uses a member's queues, so that its programs must stay.
    Fatal(PortError),
}

impl From<PortError> for NativeBondError {
    fn from(error: PortError) -> NativeBondError {
        let is_fatal: bool = match &error {
            PortError::BindFailed { source, .. } => source.kind() == io::ErrorKind::ResourceBusy,
            other => matches!(other, PortError::WorkerStopped | PortError::UmemSetupFailed { .. }),
        };
        if is_fatal {
            return NativeBondError::Fatal(error);
        }
        NativeBondError::NeedsTcMode(TcModeReason::permanent(match error {
            PortError::NativeXdpUnavailable { name, reason } => describe_refusing_member(&name, &reason),
            error => format!("Tidegate cannot open a member of the bond: {error}"),
        }))
    }
}

impl PortTable {
    /// Returns the ifindex of the native bond of which this device is an open member.
    pub(super) fn native_bond_of(&self, member: u32) -> Option<u32> {
        self.native_bonds.iter().find(|(_, bond)| bond.members.contains(&member)).map(|(ifindex, _)| *ifindex)
    }

    /// Returns the name of each member of a native bond, and whether it is active.
    pub(super) fn describe_bond_members(&self, ifindex: u32) -> Vec<(String, bool)> {
        let Some(bond) = self.native_bonds.get(&ifindex) else { return Vec::new() };
        self.devices_of(ifindex)
            .map(|device| (device.info.name.clone(), bond.active.contains(&device.info.ifindex)))
            .collect()
    }

    /// Records that a bond must use TC mode. Removes Tidegate's programs from its members, where they
    /// would drop transit traffic before it reaches the bond.
    fn mark_bond_tc(&mut self, info: &InterfaceInfo, state: &BondState, reason: TcModeReason) {
        for member in state.members.iter().filter(|it| !self.devices_by_ifindex.contains_key(&it.ifindex)) {
            detach_from_member(member.ifindex);
        }
        self.tc_bonds.retain(|ifindex, _| !matches!(netlink::get_link(*ifindex), Ok(None)));
        let reason: TcModeReason = TcModeReason { is_permanent: true, ..reason };
        self.tc_bonds.insert(info.ifindex, TcBond { reason, layout: BondLayout::new(info, state) });
    }
}

impl<P: PacketPipeline> PortManager<P> {
    /// Returns true if the interface is a bond that is served through its members, which are then open.
    /// Returns false for any other interface, and for a bond that must use TC mode.
    pub(super) fn try_open_native_bond(
        &self,
        table: &mut PortTable,
        info: &InterfaceInfo,
    ) -> Result<bool, PortError> {
        if table.native_bonds.contains_key(&info.ifindex) {
            return Ok(true);
        }
        if info.link_kind.as_deref() != Some("bond") {
            return Ok(false);
        }
        let state: Option<BondState> = BondState::read(info.ifindex).map_err(|source| {
            PortError::KernelRequestFailed { context: format!("cannot read bond {}", info.name), source }
        })?;
        let Some(state) = state else { return Ok(false) };
        if let Some(bond) = table.tc_bonds.get(&info.ifindex) {
            let is_in_use: bool =
                table.devices_by_ifindex.values().any(|device| parent_or_self(&device.info) == info.ifindex);
            if is_in_use || bond.layout == BondLayout::new(info, &state) {
                return Ok(false);
            }
        }
        table.tc_bonds.remove(&info.ifindex);
        if let Some(reason) = find_native_mode_blocker(table, info, &state) {
            table.mark_bond_tc(info, &state, reason);
            return Ok(false);
        }
        // The kernel does not attach a program to a member of a bond that has one, so report the bond's program.
        // Programs on the members are replaced in place, which keeps their links up.
        if program::has_generic_mode_program(info) {
            program::find_own_program(info)?;
        }
        program::detach_from_vlan_interfaces(info)?;
        table.native_bonds.insert(info.ifindex, NativeBond::default());
        let Err(error) = self.reconcile_members(table, info, &state) else {
            return program::detach_tc(info).map(|_| true);
        };
        self.close_native_bond(table, info.ifindex).map_err(|_| PortError::WorkerStopped)?;
        match error {
            NativeBondError::Fatal(error) => Err(error),
            NativeBondError::NeedsTcMode(reason) => {
                table.mark_bond_tc(info, &state, reason);
                Ok(false)
            }
        }
    }

    /// Closes the members of a native bond, whose ports must be disconnected. The programs stay attached,
    /// except on interfaces that have left the bond. Does nothing for any other interface.
    pub(super) fn close_native_bond(&self, table: &mut PortTable, ifindex: u32) -> Result<(), WorkerError> {
        let Some(bond) = table.native_bonds.remove(&ifindex) else { return Ok(()) };
        let remaining: Vec<u32> = bond::members(ifindex).unwrap_or_else(|_| bond.members.clone());
        for member in bond.members {
            self.close_device(table, member)?;
            table.repair_history_by_ifindex.remove(&member);
            if !remaining.contains(&member) {
                detach_from_member(member);
            }
        }
        Ok(())
    }

    /// Applies the current state of the bond under an open port, if there is one. Returns a log message if
    /// the ports on the bond were reopened. A port that cannot be reopened is closed.
    pub(super) fn reconcile_bond(
        &self,
        table: &mut PortTable,
        port: PortId,
    ) -> Result<Option<String>, PortError> {
        let ifindex: u32 =
            parent_or_self(&table.open_ports.get(&port).ok_or(PortError::Closed)?.interface_info);
        if !table.native_bonds.contains_key(&ifindex) && !table.tc_bonds.contains_key(&ifindex) {
            return Ok(None);
        }
        let Some((info, state)) = read_bond(ifindex) else { return Ok(None) };
        let is_layout_unchanged: Option<bool> =
            table.tc_bonds.get(&ifindex).map(|bond| bond.layout == BondLayout::new(&info, &state));
        let (cause, tc_reason): (String, Option<TcModeReason>) = match is_layout_unchanged {
            Some(true) => return Ok(None),
            Some(false) => match find_native_mode_blocker(table, &info, &state) {
                Some(reason) => {
                    table.mark_bond_tc(&info, &state, reason);
                    return Ok(None);
                }
                None => ("the bond's mode, members or MTU changed".to_owned(), None),
            },
            None => match self.reconcile_members(table, &info, &state) {
                Ok(()) => return Ok(None),
                Err(NativeBondError::NeedsTcMode(reason)) => (reason.text.clone(), Some(reason)),
                Err(NativeBondError::Fatal(PortError::WorkerStopped)) => {
                    return Err(PortError::WorkerStopped);
                }
                Err(NativeBondError::Fatal(error)) => (error.to_string(), None),
            },
        };
        self.reopen_bond_ports(table, &info, &state, tc_reason)?;
        Ok(Some(describe_restart(&info.name, &cause)))
    }

    /// Closes a member of the native bond under `port` and opens it again, while the other members keep
    /// forwarding. If `tc_reason` is given, moves the whole bond to TC mode instead.
    pub(super) fn reopen_member(
        &self,
        table: &mut PortTable,
        port: PortId,
        member: u32,
        tc_reason: Option<TcModeReason>,
    ) -> Result<(), PortError> {
        let Some((info, state)) = table.native_bond_of(member).and_then(read_bond) else { return Ok(()) };
        if let Some(reason) = tc_reason {
            let reason = TcModeReason::permanent(format!(
                "a member of the bond cannot use native XDP: {}",
                reason.text
            ));
            return self.reopen_bond_ports(table, &info, &state, Some(reason));
        }
        self.close_member(table, member)?;
        self.reconcile_bond(table, port).map(drop)
    }

    /// Makes all workers receive a port's frames on every member, and transmit on the active members. A
    /// worker only sends through workers with a lower index, which are connected before it.
    pub(super) fn connect_workers_to_bond(
        &self,
        table: &PortTable,
        bond: &NativeBond,
        port: PortId,
        vlan: u16,
    ) -> Result<(), PortError> {
        let workers: u16 = self.workers.worker_count();
        let mut paths_by_worker: Vec<Vec<(u32, TransmitPath)>> = vec![Vec::new(); usize::from(workers)];
        for XdpInterface { info, .. } in bond.active.iter().filter_map(|it| table.devices_by_ifindex.get(it))
        {
            let paths: Vec<(u16, TransmitPath)> =
                transmit_paths(u32::from(workers), info.rx_queues.min(info.tx_queues));
            for (worker_paths, (_, path)) in paths_by_worker.iter_mut().zip(paths) {
                worker_paths.push((info.ifindex, path));
            }
        }
        for (worker, paths) in (0..workers).zip(paths_by_worker) {
            let members: Vec<u32> = bond.members.clone();
            self.workers
                .run_on_worker(worker, move |w, _| {
                    for ifindex in members {
                        w.map_ingress_segment_to_port(port, DeviceAndVlan { ifindex, vlan });
                    }
                    w.connect_bond_port(port, vlan, paths);
                })
                .map_err(|_| PortError::WorkerStopped)?;
        }
        Ok(())
    }

    /// Opens and closes members of a native bond, and updates their programs, the workers and the fast path,
    /// so that they all match `state`.
    fn reconcile_members(
        &self,
        table: &mut PortTable,
        info: &InterfaceInfo,
        state: &BondState,
    ) -> Result<(), NativeBondError> {
        let (before, wanted): (Vec<u32>, Vec<u32>) =
            (table.device_ifindexes(info.ifindex), state.member_ifindexes());
        if (before != wanted || !state.has_native_mode)
            && let Some(reason) = find_native_mode_blocker(table, info, state)
        {
            return Err(NativeBondError::NeedsTcMode(reason));
        }
        for leaver in before.iter().filter(|member| !wanted.contains(member)) {
            self.close_member(table, *leaver)?;
            table.repair_history_by_ifindex.remove(leaver);
            detach_from_member(*leaver);
        }
        for joiner in wanted.iter().filter(|member| !before.contains(member)) {
            self.open_member(table, info, *joiner)?;
        }
        for member in &state.members {
            let Some(device) = table.devices_by_ifindex.get_mut(&member.ifindex) else { continue };
            device.program.set_receives_transit(member.receives_transit)?;
            if device.info.mac != info.mac {
                device.program.set_mac(info.mac)?;
                device.info.mac = info.mac;
            }
        }
        let active: Vec<u32> = state.members.iter().filter(|it| it.is_active).map(|it| it.ifindex).collect();
        let Some(bond) = table.native_bonds.get_mut(&info.ifindex) else { return Ok(()) };
        if before != wanted || bond.active != active {
            bond.active = active;
            table.sync_port_addresses(info.ifindex)?;
            self.publish_members(table, info.ifindex)?;
        }
        Ok(())
    }

    /// Opens a member with the bond's MAC address, and adds it to the bond as an inactive member. After an
    /// error, the caller must close the bond.
    fn open_member(
        &self,
        table: &mut PortTable,
        bond: &InterfaceInfo,
        ifindex: u32,
    ) -> Result<(), NativeBondError> {
        // The interface may have moved here from a bond that has not been checked since.
        self.close_member(table, ifindex)?;
        let info: InterfaceInfo = InterfaceInfo { mac: bond.mac, ..InterfaceInfo::from_ifindex(ifindex)? };
        self.open_device(table, &info, HookRequest { tc_reason: None, must_be_native: true })?;
        if let Some(bond) = table.native_bonds.get_mut(&bond.ifindex) {
            bond.members.push(ifindex);
            bond.members.sort_unstable();
        }
        if table.devices_by_ifindex.get(&ifindex).is_none_or(|device| device.program.sees_vlan_tags()) {
            return Ok(());
        }
        let reason: String = format!("XDP programs cannot see VLAN tags on bond member {}", info.name);
        Err(NativeBondError::NeedsTcMode(TcModeReason::permanent(reason)))
    }

    /// Removes a member from its native bond, moves its flows to the other members, and closes its sockets.
    /// Does nothing for any other interface.
    fn close_member(&self, table: &mut PortTable, member: u32) -> Result<(), PortError> {
        let Some(ifindex) = table.native_bond_of(member) else { return Ok(()) };
        if let Some(bond) = table.native_bonds.get_mut(&ifindex) {
            bond.members.retain(|other| *other != member);
            bond.active.retain(|other| *other != member);
        }
        self.publish_members(table, ifindex)?;
        self.close_device(table, member).map_err(|_| PortError::WorkerStopped)
    }

    /// Passes the members of a native bond to the workers, the fast path and the counters of all its ports.
    fn publish_members(&self, table: &mut PortTable, ifindex: u32) -> Result<(), PortError> {
        if let Some(bond) = table.native_bonds.get_mut(&ifindex) {
            bond.changed_at = Some(Instant::now());
        }
        let ports: Vec<(u16, PortId)> = table.ports_on_device(ifindex).collect();
        for (vlan, port) in &ports {
            self.connect_workers_to_port(table, *port, DeviceAndVlan { ifindex, vlan: *vlan })?;
        }
        if let Ok(info) = InterfaceInfo::from_ifindex(ifindex) {
            for (_, port) in ports {
                // The port's own check reports why it cannot use the fast path.
                self.reconcile_fastpath(table, port, &info);
            }
        }
        self.attribute_program_counters_to_ports(table);
        Ok(())
    }

    /// Closes all devices that serve a bond and its VLANs, and opens them again: in TC mode if
    /// `tc_reason` is given, and otherwise in the best possible mode. Closes the ports for which that
    /// fails.
    fn reopen_bond_ports(
        &self,
        table: &mut PortTable,
        info: &InterfaceInfo,
        state: &BondState,
        tc_reason: Option<TcModeReason>,
    ) -> Result<(), PortError> {
        self.reopen_ports_on(table, info.ifindex, |table| {
            table.tc_bonds.remove(&info.ifindex);
            if let Some(reason) = tc_reason {
                table.mark_bond_tc(info, state, reason);
            }
        })
    }

    /// Closes the devices of the ports on an interface and on its VLANs, and chooses their devices anew.
    pub(super) fn reopen_ports_on(
        &self,
        table: &mut PortTable,
        ifindex: u32,
        while_closed: impl FnOnce(&mut PortTable),
    ) -> Result<(), PortError> {
        let ports =
            table.open_ports.iter().filter(|(_, open)| parent_or_self(&open.interface_info) == ifindex);
        let ports: Vec<PortId> = ports.map(|(port, _)| *port).collect();
        for port in &ports {
            self.disable_fastpath(table, *port);
            self.disconnect_workers_from_port(*port).map_err(|_| PortError::WorkerStopped)?;
        }
        let closed: Vec<(PortId, OpenPort)> =
            ports.iter().filter_map(|port| table.open_ports.remove_entry(port)).collect();
        for (_, open) in &closed {
            self.close_segment(table, open.ethernet_segment.ifindex).map_err(|_| PortError::WorkerStopped)?;
        }
        while_closed(table);
        for (port, open) in closed {
            let resolved: Result<DeviceAndVlan, PortError> =
                InterfaceInfo::from_ifindex(open.interface_info.ifindex)
                    .and_then(|current| self.resolve_or_open_device(table, port, &current));
            let ethernet_segment: DeviceAndVlan = match resolved {
                Ok(segment) => segment,
                Err(error) => {
                    tracing::error!(port = open.interface_info.name, %error, "cannot reopen an interface");
                    continue;
                }
            };
            table.open_ports.insert(port, OpenPort { ethernet_segment, ..open });
            self.lock_counters().entry(port).or_default().is_tagged = ethernet_segment.vlan != 0;
            self.connect_workers_to_port(table, port, ethernet_segment)?;
            if let Err(error) = table.sync_port_addresses(ethernet_segment.ifindex) {
                tracing::error!(port = port.0, %error, "cannot restore virtual addresses");
            }
        }
        self.attribute_program_counters_to_ports(table);
        Ok(())
    }
}

/// Returns the log message for an interface that was closed and opened again.
pub(super) fn describe_restart(name: &str, cause: &str) -> String {
    format!(
        "Tidegate restarted forwarding on interface {name}, and may have dropped some packets. \
         Reason: {cause}"
    )
}

/// Returns why a bond cannot use native XDP, as far as that is known without attaching a program.
fn find_native_mode_blocker(
    table: &PortTable,
    bond: &InterfaceInfo,
    state: &BondState,
) -> Option<TcModeReason> {
    state.native_mode_blocker(&bond.name).map(TcModeReason::permanent).or_else(|| {
        state.members.iter().find_map(|member| {
            let info: InterfaceInfo = InterfaceInfo::from_ifindex(member.ifindex).ok()?;
            if table.devices_by_ifindex.contains_key(&info.ifindex)
                && table.native_bond_of(info.ifindex).is_none()
            {
                return Some(TcModeReason::permanent(format!(
                    "bond member {} is also used by a `[[port]]` entry",
                    info.name
                )));
            }
            let reason: TcModeReason = table.reason_for_tc_mode(&info, bond.ifindex)?;
            Some(TcModeReason { text: describe_refusing_member(&info.name, &reason.text), ..reason })
        })
    })
}

fn describe_refusing_member(name: &str, reason: &str) -> String {
    format!("bond member {name} cannot use native XDP: {reason}")
}

/// Returns the current state of a bond, or `None` if it is gone or cannot be read.
fn read_bond(ifindex: u32) -> Option<(InterfaceInfo, BondState)> {
    Some((InterfaceInfo::from_ifindex(ifindex).ok()?, BondState::read(ifindex).ok()??))
}

/// Returns the ifindex of a VLAN interface's parent, or that of any other interface itself.
fn parent_or_self(info: &InterfaceInfo) -> u32 {
    info.vlan.map_or(info.ifindex, |vlan| vlan.parent_ifindex)
}

/// Removes Tidegate's program from a current or former member, if the interface still exists.
fn detach_from_member(ifindex: u32) {
    if let Ok(info) = InterfaceInfo::from_ifindex(ifindex)
        && let Err(error) = program::detach_from_device(&info)
    {
        tracing::warn!(device = info.name, %error, "cannot release a current or former bond member");
    }
}
