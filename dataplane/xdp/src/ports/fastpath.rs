//! Decides which interfaces use the XDP fast path. The decision is repeated in each periodic port check.
//!
//! The ports on one device share its support for the fast path, its drop counters and its batch transmitters.
//! Each port has its own entries in the fast path's maps.

use super::{PortManager, PortTable};
use crate::error::PortError;
use crate::fastpath::{FastPathError, FastPathMaps};
use crate::pipeline::PacketPipeline;
use crate::port::InterfaceInfo;
use crate::program::fastpath::{self, FastPathSupport};
use crate::worker::DeviceAndVlan;
use crate::{netdev, netlink};
use std::collections::BTreeMap;
use tidegate_dataplane::route::{PortId, PortSet};

/// The fast-path state of all ports.
pub(super) struct FastPathPorts {
    /// The fast path's maps, or the reason that the fast path is unavailable.
    pub(super) maps: Result<FastPathMaps, String>,
    /// The ports between which the fast path may forward.
    enabled_ports: PortSet,
    /// Devices that are assumed to accept redirected frames only because of their driver's name or the
    /// configuration.
    rejection_trackers_by_ifindex: BTreeMap<u32, RedirectRejectionTracker>,
    /// Number of XDP batch transmitters on each device that has a fast-path port.
    pub(super) batch_transmitter_count_by_ifindex: BTreeMap<u32, usize>,
}

/// Tracks redirect failures on an interface that is only assumed to accept redirected frames. The counters
/// hold their values at the previous periodic port check.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct RedirectRejectionTracker {
    /// The port under which the rejections were counted. The counts of two ports are not comparable.
    counting_port: Option<PortId>,
    rejected_redirect_batches: u64,
    /// Number of carrier transitions. Failures around a transition are ignored, because a driver also rejects
    /// frames then.
    carrier_changes: u64,
    /// True if the interface is excluded from the fast path for as long as it stays open.
    is_excluded_from_fastpath: bool,
}

impl RedirectRejectionTracker {
    fn observe_counters(&mut self, counting_port: PortId, rejected_batches: u64, carrier_changes: u64) {
        self.is_excluded_from_fastpath |= self.counting_port == Some(counting_port)
            && rejected_batches > self.rejected_redirect_batches
            && carrier_changes == self.carrier_changes;
        self.counting_port = Some(counting_port);
        (self.rejected_redirect_batches, self.carrier_changes) = (rejected_batches, carrier_changes);
    }
}

impl FastPathPorts {
    pub(super) fn new(maps: Result<FastPathMaps, String>) -> FastPathPorts {
        FastPathPorts {
            maps,
            enabled_ports: PortSet::default(),
            rejection_trackers_by_ifindex: BTreeMap::new(),
            batch_transmitter_count_by_ifindex: BTreeMap::new(),
        }
    }

    fn enabled_ports_after_change(&self, port: PortId, enabled: bool) -> PortSet {
        let rest = self.enabled_ports.iter().filter(|other| *other != port);
        rest.chain(enabled.then_some(port)).collect()
    }
}

impl PortTable {
    /// Returns the active members if `ifindex` is a native bond, and otherwise `ifindex` itself.
    fn egress_ifindexes(&self, ifindex: u32) -> Vec<u32> {
        self.native_bonds.get(&ifindex).map_or_else(|| vec![ifindex], |bond| bond.active.clone())
    }
}

impl<P: PacketPipeline> PortManager<P> {
    /// Enables or disables the fast path on a port, given the current state `current` of its device, which is
    /// the parent for a VLAN port and the bond for a native bond. Returns the reason if the port cannot use
    /// the fast path.
    pub(super) fn reconcile_fastpath(
        &self,
        table: &mut PortTable,
        port: PortId,
        current: &InterfaceInfo,
    ) -> Option<String> {
        let assume_veth_redirect = match &table.fastpath_ports.maps {
            Ok(maps) => maps.assume_veth_accepts_redirect,
            Err(reason) => return Some(reason.clone()),
        };
        let open = table.open_ports.get(&port)?;
        let (segment, port_ifindex): (DeviceAndVlan, u32) =
            (open.ethernet_segment, open.interface_info.ifindex);
        let blocker: Option<String> = match table.egress_ifindexes(segment.ifindex).as_slice() {
            [] => Some("the bond has no active member".to_owned()),
            devices => self.find_fastpath_blocker(table, devices, current, assume_veth_redirect),
        };
        if blocker.is_some() {
            self.disable_fastpath(table, port);
            return blocker;
        }
        // A VLAN interface may have a different MAC address from its parent.
        let mac: [u8; 6] = if port_ifindex == current.ifindex {
            current.mac
        } else {
            match InterfaceInfo::from_ifindex(port_ifindex) {
                Ok(vlan_interface) => vlan_interface.mac,
                Err(error) => {
                    self.disable_fastpath(table, port);
                    return Some(error.to_string());
                }
            }
        };
        self.enable_fastpath(table, port, segment.vlan, mac, current).err().map(|error| error.to_string())
    }

    /// Returns why a port on the device or bond `current` cannot use the fast path, or `None` if all of
    /// `devices`, on which the port transmits, support it.
    fn find_fastpath_blocker(
        &self,
        table: &mut PortTable,
        devices: &[u32],
        current: &InterfaceInfo,
        assume_veth_redirect: bool,
    ) -> Option<String> {
        let (mut is_assumed, mut carrier_changes): (bool, u64) = (false, 0);
        for ifindex in devices {
            let Some(device) = table.devices_by_ifindex.get(ifindex) else {
                return Some("Tidegate is not attached to the interface".to_owned());
            };
            let is_member: bool = *ifindex != current.ifindex;
            let member: Option<InterfaceInfo> = is_member
                .then(|| InterfaceInfo::from_ifindex(*ifindex).unwrap_or_else(|_| device.info.clone()));
            let info: &InterfaceInfo = member.as_ref().unwrap_or(current);
            carrier_changes += u64::from(info.link.carrier_changes);
            match fastpath::check_fastpath_support(
                info,
                &device.program,
                device.socket_mode,
                assume_veth_redirect,
            ) {
                FastPathSupport::Unsupported(reason) if is_member => {
                    return Some(format!("bond member {}: {reason}", info.name));
                }
                FastPathSupport::Unsupported(reason) => return Some(reason),
                FastPathSupport::Supported => {}
                FastPathSupport::Assumed => is_assumed = true,
            }
        }
        if !is_assumed {
            return None;
        }
        self.redirect_rejection_exclusion_reason(table, current.ifindex, carrier_changes)
    }

    /// Returns the reason to exclude a device that is only assumed to accept redirected frames, or `None` if
    /// it has rejected none. Rejections around a carrier change are ignored. If drops cannot be counted,
    /// failures would go unnoticed, so every such device is excluded.
    fn redirect_rejection_exclusion_reason(
        &self,
        table: &mut PortTable,
        ifindex: u32,
        carrier_changes: u64,
    ) -> Option<String> {
        let Some(drop_monitor) = self.lock_drop_monitor() else {
            return Some(
                "the XDP fast path is disabled as a precaution: on this kernel, Tidegate cannot verify that \
                 the interface transmits XDP-redirected frames"
                    .to_owned(),
            );
        };
        let counting_port: PortId = table.counting_port(ifindex)?;
        let trackers: &mut BTreeMap<u32, RedirectRejectionTracker> =
            &mut table.fastpath_ports.rejection_trackers_by_ifindex;
        trackers.retain(|other, _| {
            table.devices_by_ifindex.contains_key(other) || table.native_bonds.contains_key(other)
        });
        let tracker: &mut RedirectRejectionTracker = trackers.entry(ifindex).or_default();
        // A member that has failed rejects frames until it is removed from the active members. Without a
        // counting port, the next observation is only a baseline.
        if table.native_bonds.get(&ifindex).is_some_and(|bond| bond.has_changed_recently()) {
            tracker.counting_port = None;
        }
        tracker.observe_counters(
            counting_port,
            drop_monitor.batches_rejected_by_driver(counting_port),
            carrier_changes,
        );
        tracker.is_excluded_from_fastpath.then(|| {
            "the interface's driver or veth peer rejected frames that XDP redirected to it. The interface \
             will not use the XDP fast path until the daemon restarts"
                .to_owned()
        })
    }

    /// Enables the fast path for a port with the MAC address `mac` on the device `current`. `vlan` is 0 for
    /// the device's untagged port.
    fn enable_fastpath(
        &self,
        table: &mut PortTable,
        port: PortId,
        vlan: u16,
        mac: [u8; 6],
        current: &InterfaceInfo,
    ) -> Result<(), FastPathError> {
        let counting_port: PortId = table.counting_port(current.ifindex).unwrap_or(port);
        let (devices, egress): (Vec<u32>, Vec<u32>) =
            (table.device_ifindexes(current.ifindex), table.egress_ifindexes(current.ifindex));
        let pair_ifindex: Option<u32> =
            table.device(port).and_then(|it| it.pair.as_ref()).map(|it| it.inner.ifindex);
        // A bond's inactive members count too, because they can take over at any time.
        let accepts_multi_buffer: bool = table.devices_of(current.ifindex).all(|device| {
            device.limits.has_frags_program
                && netdev::supports_multi_buffer_tx(device.socket_device().ifindex)
        });
        let Ok(maps) = &mut table.fastpath_ports.maps else { return Ok(()) };
        maps.set_accepts_multi_buffer(port, accepts_multi_buffer)?;
        if table.devices_by_ifindex.values().any(|device| device.pair.is_some()) {
            maps.set_has_qdisc(port, netlink::transmits_through_qdisc(current.ifindex))?;
        }
        maps.enable_vlan_egress(port, &egress, pair_ifindex, mac, vlan)?;
        for ifindex in devices {
            let Some(device) = table.devices_by_ifindex.get_mut(&ifindex) else { continue };
            if let Some(mut drop_monitor) = self.lock_drop_monitor() {
                drop_monitor.track_device(device.socket_device().ifindex, counting_port);
            }
            match vlan {
                0 => device.program.configure_fastpath(Some(port), mac, maps)?,
                _ => device.program.configure_vlan_fastpath(vlan, Some(port), maps)?,
            }
        }
        self.set_port_fastpath_enabled(table, port, true);
        self.add_batch_transmitters(table, port, current);
        Ok(())
    }

    /// Disables the fast path for packets that enter or leave through this port, which must still be open.
    /// The other ports on its device keep the fast path.
    pub(super) fn disable_fastpath(&self, table: &mut PortTable, port: PortId) {
        if !table.fastpath_ports.enabled_ports.contains(port) {
            return;
        }
        // Update the engines first, so that no session stays offloaded to this port.
        self.set_port_fastpath_enabled(table, port, false);
        let Some(DeviceAndVlan { ifindex, vlan }) =
            table.open_ports.get(&port).map(|open| open.ethernet_segment)
        else {
            return;
        };
        let enabled_ports: PortSet = table.fastpath_ports.enabled_ports;
        if !table.ports_on_device(ifindex).any(|(_, other)| enabled_ports.contains(other)) {
            self.remove_batch_transmitters(table, port, ifindex);
        }
        let devices: Vec<u32> = table.device_ifindexes(ifindex);
        let Ok(maps) = &mut table.fastpath_ports.maps else { return };
        let result: Result<(), PortError> = devices.iter().try_for_each(|device| {
            table.devices_by_ifindex.get_mut(device).map_or(Ok(()), |device| match vlan {
                0 => device.program.configure_fastpath(None, device.info.mac, maps),
                _ => device.program.configure_vlan_fastpath(vlan, None, maps),
            })
        });
        if let Err(error) = result.map_err(FastPathError::from).and_then(|()| maps.disable_egress(port)) {
            tracing::error!(
                port = port.0,
                interface = table.open_ports.get(&port).map(|open| open.interface_info.name.as_str()),
                %error,
                "cleanup failed after Tidegate turned off the XDP fast path for this interface. Stale \
                 entries may remain in the kernel's BPF maps"
            );
        }
    }

    fn set_port_fastpath_enabled(&self, table: &mut PortTable, port: PortId, enabled: bool) {
        let ports = table.fastpath_ports.enabled_ports_after_change(port, enabled);
        if ports == table.fastpath_ports.enabled_ports {
            return;
        }
        table.fastpath_ports.enabled_ports = ports;
        for worker in 0..self.workers.worker_count() {
            // Errors can be ignored: a stopped worker's lease expires, so the fast path stops forwarding its
            // sessions.
            let _ = self.workers.run_on_worker(worker, move |w, _| w.pipeline.set_fastpath_ports(ports));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if a port that rejects frames stays in the fast path, or if a port is excluded because of a link
    // flap.
    #[test]
    fn rejections_exclude_port_unless_carrier_changed() {
        let mut tracker = RedirectRejectionTracker::default();
        tracker.observe_counters(PortId(0), 0, 2);
        tracker.observe_counters(PortId(0), 5, 4);
        assert!(!tracker.is_excluded_from_fastpath, "its cable was out");
        tracker.observe_counters(PortId(0), 5, 4);
        assert!(!tracker.is_excluded_from_fastpath);
        tracker.observe_counters(PortId(0), 6, 4);
        tracker.observe_counters(PortId(0), 6, 4);
        assert!(tracker.is_excluded_from_fastpath);
    }

    // When a trunk's counting port closes, another port's counter takes over, and may hold old rejections.
    #[test]
    fn new_counting_port_only_resets_baseline() {
        let mut tracker = RedirectRejectionTracker::default();
        tracker.observe_counters(PortId(0), 3, 0);
        tracker.observe_counters(PortId(1), 7, 0);
        assert!(!tracker.is_excluded_from_fastpath);
        tracker.observe_counters(PortId(1), 8, 0);
        assert!(tracker.is_excluded_from_fastpath);
        tracker.observe_counters(PortId(2), 0, 0);
        assert!(tracker.is_excluded_from_fastpath, "the device still rejects frames");
    }
}
