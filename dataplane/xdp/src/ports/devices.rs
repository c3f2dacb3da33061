//! Opens devices (interfaces with an XDP program and sockets) and maps each port to its device.
//!
//! A VLAN interface such as `eth1.100` is served through its parent, so that several VLANs and the parent
//! itself can all be ports in native XDP mode. That requires VLAN tags to be visible on the parent. If the
//! parent hides them (a bond, a bridge, or veth before Linux 6.8), the VLAN interface becomes a separate
//! device in generic mode. The parent then cannot be a port, because it would mistake the VLAN's frames for
//! its own.

use super::health::Health;
use super::queues::CopyReason;
use super::too_large::TooLarge;
use super::{OpenPorts, PortTable};
use crate::cutter::{self, Cutter};
use crate::error::{PortError, WorkerError};
use crate::ethtool::{self, Features};
use crate::netlink::{Vlan, XdpMode};
use crate::pipeline::Pipeline;
use crate::port::CandidatePort;
use crate::program::{self, GenericReason, InVlan, Program, QUEUES_MAX};
use crate::socket::SocketMode;
use crate::worker::{PortSegment, TAG_LEN, TransmitPath};
use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Instant;
use tidegate_dataplane::route::PortId;

/// An interface with Tidegate's XDP program and AF_XDP sockets.
pub(super) struct Device {
    pub(super) info: CandidatePort,
    pub(super) program: Program,
    /// The GSO segmenter, which is used only in generic mode.
    pub(super) cutter: Option<Cutter>,
    pub(super) too_large: TooLarge,
    pub(super) socket_mode: SocketMode,
    /// The reason that the sockets are in copy mode although zero-copy is configured.
    pub(super) copy_reason: Option<CopyReason>,
    /// The interface's offload features (`ethtool -k`), read after the XDP program was attached because
    /// attaching can change them.
    pub(super) features: Features,
    pub(super) health: Health,
}

impl Device {
    /// Returns true if this device's XDP program is still attached to the interface.
    pub(super) fn is_sound(&self) -> bool {
        self.program.is_attached(self.info.ifindex)
    }
}

impl PortTable {
    /// Returns the device of an open port.
    pub(super) fn device(&self, port: PortId) -> Option<&Device> {
        self.devices.get(&self.open.get(&port)?.segment.device)
    }

    /// Records that a program was just attached to an interface, which may have taken its link down.
    pub(super) fn record_attach(&mut self, ifindex: u32) {
        if let Ok(info) = CandidatePort::at(ifindex) {
            self.recovery.entry(ifindex).or_default().record_attach(info.link);
        }
        if let Some(device) = self.devices.get_mut(&ifindex) {
            device.health.restart();
        }
    }

    /// Returns why an interface must stay in generic XDP mode, or `None` if native mode may be tried. If the
    /// interface already has a generic program, the attempt counts against the retry limit.
    fn reserve_native_attempt(&mut self, info: &CandidatePort) -> Option<GenericReason> {
        program::native_obstacle(info).or_else(|| {
            let is_allowed: bool = !program::has_generic_program(info)
                || self.recovery.entry(info.ifindex).or_default().native_retries.try_acquire(Instant::now());
            (!is_allowed).then(|| {
                GenericReason::temporary(
                    "repeated attempts to switch to native XDP failed, and Tidegate has reached its retry \
                     limit for native XDP. To try again, restart the daemon",
                )
            })
        })
    }

    /// Writes the virtual addresses of all ports on a device, each with its VLAN id, to the device's XDP
    /// program.
    pub(super) fn tell_virtual(&mut self, device: u32) -> Result<(), PortError> {
        let mut wanted: BTreeSet<InVlan> = BTreeSet::new();
        for (port, open) in self.open.iter().filter(|(_, open)| open.segment.device == device) {
            let behind = self.behind.get(port).into_iter().flatten();
            wanted.extend(behind.map(|address| (open.segment.vlan, *address)));
        }
        self.devices.get_mut(&device).map_or(Ok(()), |device| device.program.set_virtual(&wanted))
    }
}

impl<P: Pipeline> OpenPorts<P> {
    /// Returns the device and VLAN through which an interface is served, and opens the device if necessary.
    pub(super) fn device_of(
        &self,
        table: &mut PortTable,
        info: &CandidatePort,
    ) -> Result<PortSegment, PortError> {
        if let Some(vlan) = info.vlan {
            let parent = CandidatePort::at(vlan.parent)?;
            if self.is_through(table, &parent)? {
                return Ok(PortSegment { device: vlan.parent, vlan: vlan.id });
            }
            self.must_not_be_open(table, &parent, info)?;
        }
        if let Some(vlan) = vlan_by_itself(table, info) {
            return Err(PortError::VlansHidden { name: info.name.clone(), vlan: vlan.name.clone() });
        }
        if !table.devices.contains_key(&info.ifindex) {
            info.check_mtu(self.workers.area().config().frame_bytes, 0)?;
            self.open_device(table, info, None)?;
        }
        Ok(PortSegment { device: info.ifindex, vlan: 0 })
    }

    /// Returns true if VLANs can be served through `parent`, in which case `parent` is open on return. May
    /// open and close `parent` to find out.
    fn is_through(&self, table: &mut PortTable, parent: &CandidatePort) -> Result<bool, PortError> {
        // A nested VLAN always becomes a separate device.
        if parent.vlan.is_some() || program::hides_tags(parent) {
            return Ok(false);
        }
        parent.check_mtu(self.workers.area().config().frame_bytes, TAG_LEN as u32)?;
        let sees =
            |table: &PortTable| table.devices.get(&parent.ifindex).map(|device| device.program.sees_tags());
        if let Some(sees) = sees(table) {
            return Ok(sees);
        }
        // Another VLAN of this parent is a separate device, so the parent is already known to hide tags.
        if vlan_by_itself(table, parent).is_some() {
            return Ok(false);
        }
        self.open_device(table, parent, None)?;
        let sees = sees(table).unwrap_or_default();
        if !sees {
            self.take_down(table, parent.ifindex).map_err(|_| PortError::Stopped)?;
            program::detach(parent)?;
        }
        Ok(sees)
    }

    /// Fails if any ancestor of a VLAN interface is an open device. As a separate device, the VLAN interface
    /// would then receive nothing.
    fn must_not_be_open(
        &self,
        table: &PortTable,
        parent: &CandidatePort,
        vlan: &CandidatePort,
    ) -> Result<(), PortError> {
        let mut above = parent.clone();
        loop {
            if table.devices.contains_key(&above.ifindex) {
                return Err(PortError::VlansHidden { name: above.name, vlan: vlan.name.clone() });
            }
            let Some(Vlan { parent, .. }) = above.vlan else { return Ok(()) };
            above = CandidatePort::at(parent)?;
        }
    }

    /// Attaches the XDP program to an interface and binds its sockets. Native XDP is tried unless `generic`
    /// or `reserve_native_attempt` gives a reason not to.
    fn open_device(
        &self,
        table: &mut PortTable,
        info: &CandidatePort,
        generic: Option<GenericReason>,
    ) -> Result<(), PortError> {
        if info.rx_queues > QUEUES_MAX {
            let (name, queues) = (info.name.clone(), info.rx_queues);
            return Err(PortError::Queues { name, queues, most: QUEUES_MAX });
        }
        // The kernel does not attach a program to the parent of an interface that has one. No open port is on
        // these VLAN interfaces, so any program there was left by an earlier process.
        program::detach_vlans(info)?;
        let generic: Option<GenericReason> = generic.or_else(|| table.reserve_native_attempt(info));
        let program = self.loaded().pop().map_or_else(|| Program::load(&table.local), Ok)?;
        let mut program = program.attach(
            info,
            generic,
            self.frame_capacity(),
            &table.local,
            table.express.maps.as_ref().ok(),
        )?;
        if table.shares_local {
            program.share_local(true)?;
        }
        let moving = self.workers.frames_moving.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket_mode, copy_reason) = match self.open_queues(info, program.mode()) {
            Ok(opened) => opened,
            Err(error) => {
                // Another daemon may own the queues, so restore its program. If that fails, this program
                // stays attached and drops transit traffic. The original error is the more useful one to
                // report.
                let _ = program.put_back(info);
                return Err(error);
            }
        };
        drop(moving);
        program.keep();
        let is_generic = program.mode() == XdpMode::Generic;
        if !cutter::is_end(&info.name)
            && let Err(error) = program.count_stack_frames(info)
        {
            tracing::warn!(
                device = info.name,
                %error,
                "cannot monitor this interface for driver faults. The firewall still works, but Tidegate \
                 will not notice if packets start to bypass XDP"
            );
        }
        let device: Device = Device {
            info: info.clone(),
            program,
            cutter: None,
            too_large: TooLarge::new(info.mtu),
            socket_mode,
            copy_reason,
            features: ethtool::features(&info.name),
            health: Health::default(),
        };
        table.devices.insert(info.ifindex, device);
        table.record_attach(info.ifindex);
        if is_generic && !cutter::is_end(&info.name) {
            // Failure is not fatal: only unsegmented GRO and TSO packets are lost.
            if let Err(error) = self.open_cutter(table, info) {
                tracing::error!(
                    device = info.name,
                    %error,
                    "TCP through this interface may be very slow. Tidegate cannot split oversized (GRO or \
                     TSO) packets here, and will drop them"
                );
            }
        }
        Ok(())
    }

    /// Sets up GSO segmentation for an interface, and opens the sockets that receive the segmented packets.
    fn open_cutter(&self, table: &mut PortTable, info: &CandidatePort) -> Result<(), PortError> {
        let (cutter, uncut) = Cutter::new(info)?;
        let end = cutter.receives.ifindex;
        self.open_device(table, &cutter.receives, None)?;
        if table.devices.get(&end).is_none_or(|end| end.program.mode() != XdpMode::Driver) {
            self.take_down(table, end).map_err(|_| PortError::Stopped)?;
            let source = std::io::Error::other("the veth driver does not accept a native XDP program");
            let what: String = "GSO segmentation setup failed".into();
            return Err(PortError::Kernel { what, source });
        }
        let Some(device) = table.devices.get_mut(&info.ifindex) else { return Ok(()) };
        device.cutter = Some(cutter);
        device.program.have_cut(Cutter::whole(info), uncut)
    }

    /// Removes a device and its GSO segmenter from the table, and closes their sockets.
    pub(super) fn take_down(&self, table: &mut PortTable, device: u32) -> Result<(), WorkerError> {
        let cutter = table.devices.remove(&device).and_then(|device| device.cutter);
        let _moving = self.workers.frames_moving.lock().unwrap_or_else(PoisonError::into_inner);
        self.close_queues(device)?;
        if let Some(cutter) = cutter {
            table.devices.remove(&cutter.receives.ifindex);
            table.recovery.remove(&cutter.receives.ifindex);
            self.close_queues(cutter.receives.ifindex)?;
        }
        Ok(())
    }

    /// Closes a device, reopens it with the interface's current settings and reconnects its ports. If
    /// reopening fails, the ports are closed.
    pub(super) fn renew(
        &self,
        table: &mut PortTable,
        device: u32,
        generic: Option<GenericReason>,
    ) -> Result<(), PortError> {
        let on_it = table.open.iter().filter(|(_, open)| open.segment.device == device);
        let ports: Vec<(PortId, PortSegment)> = on_it.map(|(port, open)| (*port, open.segment)).collect();
        for (port, _) in &ports {
            self.leave_express(table, *port);
            self.disconnect(*port).map_err(|_| PortError::Stopped)?;
        }
        self.take_down(table, device).map_err(|_| PortError::Stopped)?;
        let opened = CandidatePort::at(device).and_then(|info| self.open_device(table, &info, generic));
        let opened = opened.and_then(|()| table.tell_virtual(device));
        if opened.is_err() {
            ports.iter().for_each(|(port, _)| drop(table.open.remove(port)));
        }
        for (port, segment) in ports.iter().filter(|_| opened.is_ok()) {
            self.connect(table, *port, *segment)?;
        }
        self.count_programs(table);
        opened
    }

    /// Makes all workers receive and transmit on a port. Workers with their own transmit queue are connected
    /// first, so that no worker sends through one that is not ready.
    pub(super) fn connect(
        &self,
        table: &PortTable,
        port: PortId,
        segment: PortSegment,
    ) -> Result<(), PortError> {
        let Some(Device { info, cutter, .. }) = table.devices.get(&segment.device) else { return Ok(()) };
        let cut = cutter.as_ref().map(|cutter| cutter.receives.ifindex);
        let mut ways = ways(u32::from(self.workers.count()), info.rx_queues.min(info.tx_queues));
        ways.sort_by_key(|(_, egress)| !matches!(egress, TransmitPath::Queue(_)));
        for (worker, egress) in ways {
            self.workers
                .call_worker(worker, move |w, _| {
                    w.connect(port, segment, egress);
                    cut.into_iter().for_each(|device| w.receive_by(port, PortSegment { device, ..segment }));
                })
                .map_err(|_| PortError::Stopped)?;
        }
        Ok(())
    }

    pub(super) fn disconnect(&self, port: PortId) -> Result<(), WorkerError> {
        for worker in 0..self.workers.count() {
            self.workers.call_worker(worker, move |w, _| w.disconnect(port))?;
        }
        Ok(())
    }
}

/// Returns a VLAN interface of `parent` that is open as a separate device, if there is one.
fn vlan_by_itself<'t>(table: &'t PortTable, parent: &CandidatePort) -> Option<&'t CandidatePort> {
    let mut open = table.devices.values().map(|device| &device.info);
    open.find(|other| other.vlan.is_some_and(|vlan| vlan.parent == parent.ifindex))
}

/// Returns each worker's transmit path for a device whose first `senders` queues can transmit. Queue `q`
/// belongs to worker `q % workers`.
fn ways(workers: u32, senders: u32) -> Vec<(u16, TransmitPath)> {
    let way = |worker: u32| match senders {
        0 => TransmitPath::None,
        _ if worker < senders => TransmitPath::Queue(worker),
        _ => TransmitPath::Via((worker % senders.min(workers)) as u16),
    };
    (0..workers).map(|worker| (worker as u16, way(worker))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if a worker sends through a worker that has no queue, or does not use its own queue.
    #[test]
    fn workers_without_a_queue_send_through_those_that_have_one() {
        use TransmitPath::{None, Queue, Via};
        let ways = |workers, senders| ways(workers, senders).into_iter().map(|(_, e)| e).collect::<Vec<_>>();
        assert_eq!(ways(2, 8), [Queue(0), Queue(1)]);
        assert_eq!(ways(4, 2), [Queue(0), Queue(1), Via(0), Via(1)]);
        assert_eq!(ways(3, 1), [Queue(0), Via(0), Via(0)]);
        assert_eq!(ways(2, 0), [None, None]);
    }
}
