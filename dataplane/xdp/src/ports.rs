//! Opens, closes and reopens a node's interfaces at run time, while packets flow.
//!
//! Sockets are created and closed in the caller's thread, because closing one blocks in the kernel, and are
//! handed to the workers by command. Queue `q` of each interface goes to worker `q % workers`. A worker that
//! has no transmit queue on an interface sends through a worker that has one.
//!
//! After the last port on a device is closed, a frame audit checks that every frame is found exactly once.
//! Reading statistics never waits for these operations.
//!
//! A port is a `[[port]]` entry, and its device is the interface that has the XDP or TC program.
//! The device is the port's own interface, or the parent of a VLAN interface:
//! see `devices`. All ports on a device share its program and sockets. A native bond has one device for each
//! member: see `bonds`.
//!
//! `check` inspects open ports periodically, using `health` (symptoms of forwarding failure) and
//! `repair_history_by_ifindex` (limits on repairs). `queues` binds the sockets.

mod batch_tx;
mod bonds;
mod check;
mod counters;
mod devices;
mod fastpath;
mod health;
mod hooks;
mod in_process;
mod oversized;
mod queues;
mod recovery;
mod virtual_macs;

use crate::error::{PortError, WorkerError};
use crate::fastpath::FastPathMaps;
use crate::pipeline::PacketPipeline;
use crate::port::{InterfaceInfo, PortSpec};
use crate::program::{Hook, ProgramCounters, XdpProgram};
use crate::published::WorkerSnapshot;
use crate::queue::PortQueue;
use crate::redirect_drops::RedirectDropMonitor;
use crate::socket::{RingSizes, SocketMode};
use crate::stats::PortStats;
use crate::sys;
use crate::tc::TcHook;
use crate::worker::DeviceAndVlan;
use crate::workers::Workers;
use bonds::{NativeBond, TcBond};
pub use check::PortCheckResult;
use counters::PortCounters;
use devices::XdpInterface;
pub use devices::max_sockets_per_worker;
use fastpath::FastPathPorts;
use recovery::RepairHistory;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::group::ServiceEndpoint;
use tidegate_dataplane::route::{PortId, PortSet};
pub use virtual_macs::PortVirtualMacs;

/// The settings of the interfaces' sockets and hooks.
#[derive(Clone, Copy, Debug, Default)]
pub struct PortSettings {
    /// The sizes of each socket's rings.
    pub rings: RingSizes,
    /// The preferred mode. An interface that cannot use zero-copy falls back to copy mode.
    pub socket_mode: SocketMode,
    /// The number of sockets among which a worker divides its buffers, even before they are open: see
    /// [`max_sockets_per_worker`].
    pub sockets_per_worker: u32,
    /// The ports that stay closed unless they can use native XDP.
    pub forced_xdp_ports: PortSet,
    /// The ports that put their device into TC mode.
    pub forced_tc_ports: PortSet,
}

struct OpenPort {
    interface_info: InterfaceInfo,
    ethernet_segment: DeviceAndVlan,
    /// The socket that keeps the interface in all-multicast mode, if that is enabled (J13).
    allmulti_socket: Option<OwnedFd>,
    /// The socket that has joined the solicited-node multicast groups of the interface's virtual addresses.
    solicited_node_socket: Option<UdpSocket>,
    /// The sockets that keep the virtual MAC addresses in the NIC's filter.
    unicast_filters: BTreeMap<Mac, OwnedFd>,
}

struct PortTable {
    settings: PortSettings,
    open_ports: BTreeMap<PortId, OpenPort>,
    /// The last known interface of each port, whether or not the port is open.
    configured_interfaces: BTreeMap<PortId, InterfaceInfo>,
    /// Keyed by ifindex. Each device serves at least one port.
    devices_by_ifindex: BTreeMap<u32, XdpInterface>,
    /// The bonds that are served through their members, keyed by the bond's ifindex.
    native_bonds: BTreeMap<u32, NativeBond>,
    /// The bonds that were found to need TC mode, keyed by ifindex. An entry outlives the bond's ports.
    tc_bonds: BTreeMap<u32, TcBond>,
    /// The repair history of each interface, keyed by ifindex. It is kept when reopening the interface fails.
    repair_history_by_ifindex: BTreeMap<u32, RepairHistory>,
    local_addresses: BTreeSet<IpAddr>,
    /// The ports on which NAT also uses the addresses in `local_addresses`.
    local_nat_ports: PortSet,
    /// The virtual addresses of each port, including ports that are not open.
    virtual_addresses: BTreeMap<PortId, BTreeSet<IpAddr>>,
    virtual_services: BTreeSet<ServiceEndpoint>,
    virtual_macs: PortVirtualMacs,
    fastpath_ports: FastPathPorts,
}

/// Opens and closes AF_XDP interfaces for a set of workers. Calls block (closing takes tens of milliseconds),
/// so an async runtime must make them on a blocking thread.
pub struct PortManager<P: PacketPipeline> {
    workers: Arc<Workers<P, PortQueue>>,
    settings: PortSettings,
    /// Locked while a port is opened or closed, which can take a long time.
    port_table: Mutex<PortTable>,
    /// Counters of every port that has ever been open. Locked only briefly.
    counters: Mutex<BTreeMap<PortId, PortCounters>>,
    /// Programs that `preload_program` has loaded for devices that are not open yet.
    preloaded_programs: Mutex<Vec<XdpProgram>>,
    /// Counters of fast-path transmit drops, if the kernel can report them.
    redirect_drop_monitor: Option<Mutex<RedirectDropMonitor>>,
}

impl<P: PacketPipeline> PortManager<P> {
    /// Creates an instance with no open ports. `fastpath` holds the maps of the XDP fast path, or the reason
    /// that the fast path is unavailable.
    pub fn new(
        workers: Arc<Workers<P, PortQueue>>,
        settings: PortSettings,
        fastpath: Result<FastPathMaps, String>,
    ) -> PortManager<P> {
        let attach_monitor = |_| {
            let attached = RedirectDropMonitor::attach();
            attached
                .inspect_err(|error| {
                    tracing::warn!(%error, "cannot monitor drops in the XDP fast path, so the \
                         interface counters may miss some dropped packets")
                })
                .ok()
        };
        let redirect_drop_monitor = fastpath.as_ref().ok().and_then(attach_monitor).map(Mutex::new);
        let table = PortTable {
            settings,
            open_ports: BTreeMap::new(),
            configured_interfaces: BTreeMap::new(),
            devices_by_ifindex: BTreeMap::new(),
            native_bonds: BTreeMap::new(),
            tc_bonds: BTreeMap::new(),
            repair_history_by_ifindex: BTreeMap::new(),
            local_addresses: BTreeSet::new(),
            local_nat_ports: PortSet::default(),
            virtual_addresses: BTreeMap::new(),
            virtual_services: BTreeSet::new(),
            virtual_macs: PortVirtualMacs::new(),
            fastpath_ports: FastPathPorts::new(fastpath),
        };
        PortManager {
            workers,
            settings,
            port_table: Mutex::new(table),
            counters: Mutex::default(),
            preloaded_programs: Mutex::default(),
            redirect_drop_monitor,
        }
    }

    /// Preloads an XDP program for a device that will be opened later. BPF verification is the slowest part
    /// of opening a port, and can run in parallel here, whereas ports are opened one at a time.
    pub fn preload_program(&self) -> Result<(), PortError> {
        let program = XdpProgram::load(&BTreeSet::new())?;
        self.lock_preloaded_programs().push(program);
        Ok(())
    }

    /// Opens a port. Unless its device is already open, attaches the XDP program, replacing one left by an
    /// earlier run, and binds a socket to each receive queue. The interface may be down, and starts working
    /// when it comes up.
    pub fn open(&self, spec: &PortSpec) -> Result<InterfaceInfo, PortError> {
        let mut table = self.lock_table();
        let mut info = InterfaceInfo::find(&spec.selector)?;
        if table.open_ports.contains_key(&spec.id) {
            return Err(PortError::AlreadyOpen { name: info.name });
        }
        if let Some((_, other)) =
            table.open_ports.iter().find(|(_, o)| o.interface_info.ifindex == info.ifindex)
        {
            return Err(PortError::AlreadyOpen { name: other.interface_info.name.clone() });
        }
        self.settings.rings.validate()?;
        table.configured_interfaces.insert(spec.id, info.clone());
        let ethernet_segment = self.resolve_or_open_device(&mut table, spec.id, &info)?;
        self.connect_workers_to_port(&table, spec.id, ethernet_segment)?;
        // Failure is not fatal: the interface still forwards, and IPv4 hosts can still resolve their gateway.
        let virtual_addresses = table.virtual_addresses.get(&spec.id).cloned().unwrap_or_default();
        let solicited_node_socket = join_solicited_node_groups(&info, &virtual_addresses).unwrap_or_else(|error| {
            tracing::error!(
                port = info.name,
                %error,
                "cannot join the solicited-node multicast groups, so IPv6 neighbour discovery for virtual \
                 addresses may fail"
            );
            None
        });
        (info.rx_queues, info.tx_queues) = table.rx_tx_queue_counts(ethernet_segment.ifindex);
        table.open_ports.insert(
            spec.id,
            OpenPort {
                interface_info: info.clone(),
                ethernet_segment,
                allmulti_socket: None,
                solicited_node_socket,
                unicast_filters: BTreeMap::new(),
            },
        );
        if let Err(error) = table.sync_port_addresses(ethernet_segment.ifindex) {
            drop(table);
            self.close(spec.id).map_err(|_| PortError::WorkerStopped)?;
            return Err(error);
        }
        self.lock_counters().entry(spec.id).or_default().times_opened += 1;
        self.lock_counters().entry(spec.id).or_default().is_tagged = ethernet_segment.vlan != 0;
        self.attribute_program_counters_to_ports(&table);
        Ok(info)
    }

    /// Closes a port, and returns true if it was open. Closing the last port on a device reclaims all the
    /// device's frames. The XDP program stays attached, if the interface still exists, and drops transit
    /// traffic.
    ///
    /// # Panics
    /// Panics if the audit finds a duplicated frame, because continuing would mix packets from different
    /// flows.
    pub fn close(&self, port: PortId) -> Result<bool, WorkerError> {
        let mut table = self.lock_table();
        self.disable_fastpath(&mut table, port);
        let Some(OpenPort { ethernet_segment, .. }) = table.open_ports.remove(&port) else {
            return Ok(false);
        };
        self.disconnect_workers_from_port(port)?;
        if table.open_ports.values().any(|other| other.ethernet_segment.ifindex == ethernet_segment.ifindex) {
            self.attribute_program_counters_to_ports(&table);
            return Ok(true);
        }
        self.close_segment(&mut table, ethernet_segment.ifindex)?;
        self.attribute_program_counters_to_ports(&table);
        let audit_guard = self.workers.frame_audit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let audit = self.workers.audit_frames_locked()?;
        drop(audit_guard);
        assert!(
            audit.duplicate_frames_found == 0,
            "internal error: {} of {} packet buffers are in use in two places, which can corrupt packets; \
             restart the daemon",
            audit.duplicate_frames_found,
            audit.allocated_frames
        );
        if audit.is_consistent() { Ok(true) } else { Err(WorkerError::FrameLeak(audit)) }
    }

    /// Enables or disables all-multicast mode on an open interface, regardless of the groups that the kernel
    /// has joined (J13). Closing the port disables the mode.
    pub fn set_allmulti(&self, port: PortId, enabled: bool) -> Result<(), PortError> {
        let mut table = self.lock_table();
        let Some(open) =
            table.open_ports.get_mut(&port).filter(|open| open.allmulti_socket.is_some() != enabled)
        else {
            return Ok(());
        };
        open.allmulti_socket = match enabled {
            true => Some(sys::enable_allmulti(open.interface_info.ifindex).map_err(|source| {
                PortError::KernelRequestFailed {
                    context: format!("cannot enable all-multicast mode on {}", open.interface_info.name),
                    source,
                }
            })?),
            false => None,
        };
        Ok(())
    }

    /// Returns the open ports, each with its interface as it was when opened.
    pub fn list_open_ports(&self) -> BTreeMap<PortId, InterfaceInfo> {
        self.lock_table().open_ports.iter().map(|(id, open)| (*id, open.interface_info.clone())).collect()
    }

    /// Returns true if the port is open and the XDP programs of all its devices are still attached.
    pub fn is_program_attached(&self, port: PortId) -> bool {
        let table: MutexGuard<'_, PortTable> = self.lock_table();
        let Ok(ifindex) = table.segment_ifindex(port) else { return false };
        table.devices_of(ifindex).all(XdpInterface::is_program_attached)
    }

    /// Returns false if the port is open and VLAN tags are not visible on it, so that frames of other VLANs
    /// are mistaken for its own traffic.
    pub fn are_vlan_tags_visible(&self, port: PortId) -> bool {
        self.lock_table().device(port).is_none_or(|device| device.program.sees_vlan_tags())
    }

    /// Returns the hook and the socket mode of an open port.
    pub fn xdp_and_socket_modes(&self, port: PortId) -> Option<(Hook, SocketMode)> {
        self.lock_table().device(port).map(|device| (device.program.hook(), device.socket_mode))
    }

    /// Returns sentences for operators: why an open port has fallen back to TC mode, what runs before its TC
    /// program, and why it uses copy mode although zero-copy is configured.
    pub fn mode_fallback_reasons(&self, port: PortId) -> Vec<String> {
        let table = self.lock_table();
        let Some(XdpInterface { info, program, copy_mode_reason, .. }) = table.device(port) else {
            return Vec::new();
        };
        let name: &str = &info.name;
        let fallback: Option<String> = program
            .tc_mode_reason()
            .filter(|reason| reason.is_fallback)
            .map(|reason| format!("{name} uses TC mode because {}", reason.text));
        let earlier: Option<String> = program.tc_mode_reason().and_then(|_| TcHook::ingress(info).earlier_program()).map(|foreign| {
            format!("{foreign} runs before Tidegate on {name}, and can redirect traffic around the policy. Remove it, or make it a filter with priority 2 or later")
        });
        let copy: Option<String> =
            copy_mode_reason.as_ref().map(|reason| format!("{name} uses AF_XDP copy mode because {reason}"));
        fallback.into_iter().chain(earlier).chain(copy).collect()
    }

    /// Sets the node's own addresses in all XDP programs, which pass packets for these addresses to the
    /// kernel.
    pub fn set_local_addresses(&self, addresses: BTreeSet<IpAddr>) -> Result<(), PortError> {
        let mut table = self.lock_table();
        for device in table.devices_by_ifindex.values_mut() {
            device.program.set_local_addresses(&addresses)?;
        }
        table.local_addresses = addresses;
        Ok(())
    }

    /// Sets the ports on which NAT also uses the node's own addresses. There, packets for these addresses go to
    /// the workers unless a local socket expects them.
    pub fn set_local_nat_ports(&self, ports: PortSet) -> Result<(), PortError> {
        let mut table = self.lock_table();
        table.local_nat_ports = ports;
        table.sync_all_port_addresses()?;
        table
            .devices_by_ifindex
            .values_mut()
            .try_for_each(|device| device.program.set_nat_uses_local_addresses(!ports.is_empty()))
    }

    /// Replaces the ports of virtual addresses whose packets go to the kernel, on all interfaces.
    pub fn set_virtual_services(&self, endpoints: BTreeSet<ServiceEndpoint>) -> Result<(), PortError> {
        let mut table = self.lock_table();
        table.virtual_services = endpoints;
        table.sync_all_port_addresses()
    }

    /// Replaces the virtual addresses of all ports, including ports that are opened later. ARP and neighbour
    /// discovery for a port's virtual addresses go to the workers instead of the kernel. If the addresses
    /// include `ff02::2`, router solicitations also go to the workers.
    ///
    /// A failure on one port does not stop the others from being updated. The first error is returned.
    pub fn set_virtual_addresses(
        &self,
        addresses: BTreeMap<PortId, BTreeSet<IpAddr>>,
    ) -> Result<(), PortError> {
        let mut table = self.lock_table();
        table.virtual_addresses = addresses;
        let mut result = table.sync_all_port_addresses();
        let PortTable { open_ports, virtual_addresses, .. } = &mut *table;
        for (id, open) in open_ports {
            match join_solicited_node_groups(
                &open.interface_info,
                &virtual_addresses.get(id).cloned().unwrap_or_default(),
            ) {
                // The new socket joins the groups before the old socket leaves them, so membership is not
                // interrupted.
                Ok(socket) => open.solicited_node_socket = socket,
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Returns the counters of every port that has ever been open, using the statistics that the workers have
    /// published.
    pub fn stats(&self, published: &[Arc<WorkerSnapshot<P::Stats>>]) -> BTreeMap<PortId, PortStats> {
        let mut ports: BTreeMap<PortId, PortStats> = BTreeMap::new();
        for (id, counters) in &*self.lock_counters() {
            ports.insert(*id, counters.stats());
        }
        if let Some(drop_monitor) = self.lock_drop_monitor() {
            ports
                .iter_mut()
                .for_each(|(port, stats)| stats.fastpath_tx_drops = drop_monitor.dropped_packets(*port));
        }
        for worker in published {
            let open = worker.queue_reports.iter().map(|queue| (&queue.port, &queue.stats));
            for (port, stats) in open.chain(&worker.closed_queue_stats) {
                ports.entry(*port).or_default().queue_totals.add(stats);
            }
        }
        ports
    }

    pub fn workers(&self) -> &Arc<Workers<P, PortQueue>> {
        &self.workers
    }

    fn lock_table(&self) -> MutexGuard<'_, PortTable> {
        self.port_table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_preloaded_programs(&self) -> MutexGuard<'_, Vec<XdpProgram>> {
        self.preloaded_programs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_drop_monitor(&self) -> Option<MutexGuard<'_, RedirectDropMonitor>> {
        Some(self.redirect_drop_monitor.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lock_counters(&self) -> MutexGuard<'_, BTreeMap<PortId, PortCounters>> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Attributes each XDP program's counters to the counting port of its device or bond.
    fn attribute_program_counters_to_ports(&self, table: &PortTable) {
        let counters_with_port = |(ifindex, device): (&u32, &XdpInterface)| {
            let port: PortId = table.counting_port(table.native_bond_of(*ifindex).unwrap_or(*ifindex))?;
            Some((port, device.program.counters()))
        };
        let assignments: Vec<(PortId, Arc<ProgramCounters>)> =
            table.devices_by_ifindex.iter().filter_map(counters_with_port).collect();
        counters::reassign_program_counters(&mut self.lock_counters(), assignments);
    }
}

/// Joins the solicited-node multicast groups of `addresses`, and returns the socket that holds the
/// memberships. The XDP program sees every frame that is received, but NICs and switches with MLD snooping
/// deliver only joined groups (RFC 4861 section 7.2.1).
fn join_solicited_node_groups(
    port: &InterfaceInfo,
    addresses: &BTreeSet<IpAddr>,
) -> Result<Option<UdpSocket>, PortError> {
    let groups: BTreeSet<Ipv6Addr> = addresses.iter().filter_map(solicited_node_group).collect();
    if groups.is_empty() {
        return Ok(None);
    }
    let kernel_error = |context: String| move |source| PortError::KernelRequestFailed { context, source };
    let socket = sys::open_unbound_udp6_socket().map_err(kernel_error(format!(
        "cannot open an IPv6 socket to join multicast groups on {}",
        port.name
    )))?;
    for group in groups {
        socket
            .join_multicast_v6(&group, port.ifindex)
            .map_err(kernel_error(format!("cannot join IPv6 multicast group {group} on {}", port.name)))?;
    }
    Ok(Some(socket))
}

/// Returns the solicited-node group of an IPv6 address (RFC 4291 section 2.7.1). A multicast address is
/// returned unchanged, and an IPv4 address gives `None`.
fn solicited_node_group(address: &IpAddr) -> Option<Ipv6Addr> {
    match address {
        IpAddr::V4(_) => None,
        IpAddr::V6(group) if group.is_multicast() => Some(*group),
        IpAddr::V6(host) => {
            let [.., a, b, c] = host.octets();
            Some(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c])))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if the solicited-node group is computed incorrectly. Uses the example from RFC 4291 section
    // 2.7.1.
    #[test]
    fn solicited_node_group_matches_rfc_4291() {
        let group =
            |address: &str| solicited_node_group(&address.parse().unwrap()).map(|group| group.to_string());
        assert_eq!(group("4037::1:800:200e:8c6c").as_deref(), Some("ff02::1:ff0e:8c6c"));
        assert_eq!(group("ff02::2").as_deref(), Some("ff02::2"));
        assert_eq!(group("192.0.2.1"), None);
    }
}
