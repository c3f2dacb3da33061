//! The node's interface to the AF_XDP dataplane, and its real implementation. The interface is a trait so
//! that control and supervision can be tested without a NIC.

use super::metrics::WorkerMetrics;
use super::replicated_engine::ReplicatedEngine;
use super::{CommandSink, NodeWorkers, SubmitError, WorkerCommand};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_dataplane::fastpath::PortTraffic;
use tidegate_dataplane::group::ServiceEndpoint;
use tidegate_dataplane::route::{PortId, PortSet};
use tidegate_xdp::error::WorkerError;
use tidegate_xdp::fastpath::FastPathMaps;
use tidegate_xdp::port::{PortSelector, PortSpec};
use tidegate_xdp::ports::{PortManager, PortSettings, PortVirtualMacs};
use tidegate_xdp::process_port::{FarEndWaker, InProcessPort, InProcessPortMacs};
use tidegate_xdp::queue::PortQueue;
use tidegate_xdp::socket::SocketMode;
use tidegate_xdp::stats::{PortStats, WorkerStats};
use tidegate_xdp::workers::WorkerThreadsConfig;
use tidegate_xdp::{EventSink, Hook};

pub use tidegate_xdp::program::LOCAL_ADDRESSES_MAX;

/// Counters of one port since the daemon started.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PortCounters {
    pub rx_packets: u64,
    pub rx_bytes: u64,
    pub tx_packets: u64,
    pub tx_bytes: u64,
    /// Counters of the kernel and the XDP program, by cause.
    pub kernel_counters: BTreeMap<&'static str, u64>,
    /// Number of times that the port was opened.
    pub times_opened: u64,
}

impl PortCounters {
    /// Adds traffic forwarded by the fast path. Adds the Ethernet headers and VLAN tags, which the
    /// workers' byte counts include.
    fn add_fastpath_traffic(&mut self, traffic: &PortTraffic, is_tagged: bool) {
        let header_bytes: u64 = ETHERNET_HEADER_BYTES + if is_tagged { VLAN_TAG_BYTES } else { 0 };
        let PortTraffic { rx_packets, rx_bytes, tx_packets, tx_bytes } = *traffic;
        self.rx_packets += rx_packets;
        self.rx_bytes += rx_bytes + rx_packets * header_bytes;
        self.tx_packets += tx_packets;
        self.tx_bytes += tx_bytes + tx_packets * header_bytes;
    }
}

const ETHERNET_HEADER_BYTES: u64 = 14;
const VLAN_TAG_BYTES: u64 = 4;

/// The result of a health check on an open port.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PortHealth {
    /// Number of bound NIC queues.
    pub queue_count: u16,
    /// A description of the problem that the check repaired.
    pub repaired_problem: Option<String>,
    /// The reason why the interface does not carry all traffic, and how to fix it. `None` if there is no such
    /// problem.
    pub fault: Option<String>,
    /// True if `fault` means that the interface does not forward.
    pub is_not_forwarding: bool,
    /// The interface's XDP and socket modes.
    pub xdp_and_socket_modes: Option<(Hook, SocketMode)>,
    /// A notice for the operator about a working interface.
    pub operator_notice: Option<String>,
    /// The reason that the interface cannot use the fast path, or `None` if it can.
    pub no_fastpath_reason: Option<String>,
    /// The largest packet that can be forwarded, if that is less than the interface's MTU.
    pub forwarding_mtu: Option<u32>,
    /// The name of each member of a bond in native mode, and whether the member is active.
    pub bond_members: Vec<(String, bool)>,
}

/// Packet drops that occur in the kernel or the XDP program, outside the workers' engines. Each entry has the
/// name shown by `tidegate drops`, the key in [`PortCounters::kernel_counters`], and a description.
pub const KERNEL_DROP_REASONS: [(&str, &str, &str); 6] = [
    (
        "port_no_socket",
        "drop_no_socket",
        "The packet arrived on a receive queue that had no AF_XDP socket. These drops are expected briefly \
         when the daemon starts using an interface, or when the number of queues changes.",
    ),
    (
        "port_too_large",
        "drop_too_large",
        "The packet was too large to receive, because the sender's MTU is larger than the interface \
         supports. Run `tidegate status`, which names the interface and the fix.",
    ),
    (
        "port_other_device",
        "drop_other_device",
        "The packet arrived on a lower-level Linux device, such as a member of the configured bond. \
         Tidegate has no AF_XDP sockets on the queues of that device, so it cannot receive the packet. \
         These drops are expected briefly, until the daemon switches the interface to TC mode.",
    ),
    (
        "port_transmit_full",
        "express_lost",
        "The fast path forwarded packets faster than the egress interface could accept them. On a veth \
         interface, the other end of the pair can also be the bottleneck. These packets are also counted \
         as forwarded, because the drop happens after that count. Check whether the egress link is \
         saturated.",
    ),
    (
        "port_receive_full",
        "rx_ring_full",
        "The AF_XDP receive ring was full because the worker could not keep up, or a burst filled the internal \
         veth pair of an interface in TC mode. Add workers.",
    ),
    (
        "port_no_buffer",
        "kernel_dropped",
        "No packet buffer was free to receive the packet. Raise `frames.per_worker`.",
    ),
];

/// All counters of the AF_XDP dataplane.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataplaneMetrics {
    /// Counters of every port that has been open.
    pub ports: BTreeMap<PortId, PortCounters>,
    /// Each worker's index, with its metrics as (name, value).
    pub metrics_by_worker: Vec<(u16, Vec<(&'static str, u64)>)>,
    /// The number of packet buffers in each location: `free`, `lent` to the sockets, `rings` (in transit) and
    /// `held` by the workers. The total is constant.
    pub frames_by_location: Vec<(&'static str, u64)>,
}

impl DataplaneMetrics {
    /// Returns the name, the total over all ports and the description of each drop reason in
    /// [`KERNEL_DROP_REASONS`].
    pub fn kernel_drops(&self) -> Vec<(&'static str, u64, &'static str)> {
        let sum = |cause| self.ports.values().filter_map(|port| port.kernel_counters.get(cause)).sum();
        KERNEL_DROP_REASONS
            .iter()
            .map(|(name, cause, description)| (*name, sum(*cause), *description))
            .collect()
    }
}

/// Controls the dataplane's ports (the firewall's interfaces). Calls may block, so async code must use
/// `spawn_blocking`.
pub trait PortControl: Send + Sync + 'static {
    /// Loads and verifies one XDP program in advance, which is the slowest part of opening a port. Several
    /// calls can run concurrently.
    fn preload_xdp_program(&self) -> Result<(), String> {
        Ok(())
    }
    /// Attaches the XDP program to an interface and opens a socket per queue. Returns the number of queues.
    fn open(&self, port: PortId, interface: &str, ifindex: u32) -> Result<u16, String>;
    /// Closes the port, and also its sockets unless another open port uses the same device. If the interface
    /// still exists, the XDP program stays attached and drops transit traffic.
    fn close(&self, port: PortId) -> Result<(), String>;
    /// Enables or disables reception of all multicast groups on an open port.
    fn set_all_multicast(&self, port: PortId, enabled: bool) -> Result<(), String> {
        let _ = (port, enabled);
        Ok(())
    }
    /// Records the interface of a port that need not be open, because the ports on a device decide its hook
    /// together.
    fn register_interface(&self, _port: PortId, _ifindex: u32) {}
    /// Replaces the node's own addresses, which the XDP programs pass to the kernel.
    fn set_local_addresses(&self, addresses: BTreeSet<IpAddr>) -> Result<(), String>;
    /// Sets the ports on which NAT also uses the node's own addresses. There, packets to those addresses go to
    /// the workers unless a local socket expects them.
    fn set_local_nat_ports(&self, _ports: PortSet) -> Result<(), String> {
        Ok(())
    }
    /// Replaces the ports of virtual addresses whose packets go to the kernel.
    fn set_virtual_services(&self, _endpoints: BTreeSet<ServiceEndpoint>) -> Result<(), String> {
        Ok(())
    }
    /// Replaces the virtual (redundancy group) addresses of each port. ARP and neighbour discovery for these
    /// addresses go to the workers. If a port's set contains `ff02::2`, so do router solicitations.
    fn set_virtual_addresses(&self, addresses: BTreeMap<PortId, BTreeSet<IpAddr>>) -> Result<(), String> {
        let _ = addresses;
        Ok(())
    }
    /// Replaces the virtual MAC addresses. Returns the ports that cannot use theirs, each with the reason.
    fn set_virtual_macs(&self, _macs: PortVirtualMacs) -> BTreeMap<PortId, String> {
        BTreeMap::new()
    }
    /// Opens an in-process port, whose packets are exchanged with `far_end` instead of a NIC. The port lasts
    /// as long as the workers run.
    fn open_in_process_port(
        &self,
        port: PortId,
        macs: InProcessPortMacs,
        far_end: &Arc<dyn FarEndWaker>,
    ) -> Result<InProcessPort, String> {
        let _ = (port, macs, far_end);
        Err("this member has no dataplane".to_owned())
    }
    /// Returns an estimate of the kernel memory that all open sockets use. Does not block.
    fn socket_kernel_memory_bytes(&self) -> u64 {
        0
    }
    /// Returns true if the port is open and its XDP program is still attached.
    fn is_xdp_program_attached(&self, port: PortId) -> bool;
    /// Checks an open port against its interface, and repairs what it can. An error means that the port is
    /// now closed, or that the workers have stopped.
    fn check_and_repair(&self, port: PortId) -> Result<PortHealth, String> {
        let _ = port;
        Ok(PortHealth::default())
    }
    /// Returns all counters, based on the snapshots that the workers published. Unlike the other methods,
    /// this never waits for a concurrent call to finish.
    fn metrics(&self, workers: &[Arc<WorkerMetrics>]) -> DataplaneMetrics;
}

/// The AF_XDP workers, each with an engine and its replication shard.
pub type XdpWorkers = tidegate_xdp::workers::Workers<ReplicatedEngine, PortQueue>;

/// Starts one worker per engine. `sink` returns the event sink for each worker.
pub fn spawn_workers(
    settings: &WorkerThreadsConfig,
    engines: Vec<ReplicatedEngine>,
    sink: &mut dyn FnMut(u16) -> EventSink,
) -> Result<Arc<XdpWorkers>, WorkerError> {
    XdpWorkers::spawn(settings, engines, sink).map(Arc::new)
}

/// Returns the handles for the workers and their ports. Without workers, as on a witness, both are stubs.
/// `fastpath_maps` holds the fast path's maps, or the reason that it is unavailable.
pub fn worker_and_port_handles(
    workers: Option<&Arc<XdpWorkers>>,
    settings: PortSettings,
    fastpath_maps: Result<FastPathMaps, String>,
) -> (NodeWorkers, Arc<dyn PortControl>) {
    let Some(xdp) = workers else {
        return (NodeWorkers::new(Arc::new(NoDataplane)), Arc::new(NoDataplane));
    };
    let ports = PortManager::new(xdp.clone(), settings, fastpath_maps);
    (NodeWorkers::new(Arc::new(XdpCommandSink(xdp.clone()))), Arc::new(XdpPortControl(ports)))
}

/// Sends commands to the AF_XDP workers.
struct XdpCommandSink(Arc<XdpWorkers>);

impl CommandSink for XdpCommandSink {
    fn worker_count(&self) -> u16 {
        self.0.worker_count()
    }

    fn submit(&self, worker: u16, command: WorkerCommand) -> Result<(), SubmitError> {
        self.0.send_command(worker, command).map_err(|e| match e {
            WorkerError::Busy(_) => SubmitError::Busy,
            _ => SubmitError::Stopped,
        })
    }

    fn wake(&self, worker: u16) {
        self.0.wake(worker);
    }

    fn published_metrics(&self) -> Vec<Arc<WorkerMetrics>> {
        self.0.stats_snapshots()
    }

    fn worker_loop_counts(&self) -> Vec<u64> {
        self.0.loop_pass_counts()
    }
}

const VLAN_TAGS_HIDDEN_NOTICE: &str = "VLAN tags are not visible on this interface, so Tidegate treats frames from \
    every VLAN as untagged traffic (see docs/operating/interfaces.md)";

/// The largest MTU that Tidegate forwards on any kernel.
const JUMBO_MTU_MAX: u32 = 9216;

/// Returns the notice for an interface whose MTU exceeds `forwarding_mtu`, with the cause and the fix.
fn mtu_limit_notice(forwarding_mtu: u32) -> String {
    let (cause, other_fix): (&str, &str) = if forwarding_mtu >= JUMBO_MTU_MAX {
        ("that is the largest MTU that Tidegate supports", "")
    } else {
        ("this kernel has no multi-buffer AF_XDP sockets", ", or upgrade to Linux 6.6 or later")
    };
    format!(
        "packets of up to {forwarding_mtu} bytes are forwarded and larger frames are dropped, because {cause}. \
         Tidegate clamps the TCP MSS and reports the path MTU to senders. Lower the MTU of the link to \
         {forwarding_mtu}{other_fix}"
    )
}

struct XdpPortControl(PortManager<ReplicatedEngine>);

impl PortControl for XdpPortControl {
    fn preload_xdp_program(&self) -> Result<(), String> {
        self.0.preload_program().map_err(|e| e.to_string())
    }

    fn open(&self, port: PortId, interface: &str, ifindex: u32) -> Result<u16, String> {
        let spec = PortSpec { id: port, selector: PortSelector::Name(interface.to_owned()) };
        let info = self.0.open(&spec).map_err(|e| e.to_string())?;
        if info.ifindex != ifindex {
            // The interface was recreated while the port was being opened. The daemon's mirror of the
            // kernel's interfaces will report the new ifindex.
            self.close(port)?;
            return Err(format!(
                "interface {interface} was deleted and recreated during the attempt; Tidegate will retry"
            ));
        }
        Ok(info.rx_queues as u16)
    }

    fn close(&self, port: PortId) -> Result<(), String> {
        self.0.close(port).map(drop).map_err(|e| e.to_string())
    }

    fn set_all_multicast(&self, port: PortId, enabled: bool) -> Result<(), String> {
        self.0.set_allmulti(port, enabled).map_err(|e| e.to_string())
    }

    fn register_interface(&self, port: PortId, ifindex: u32) {
        self.0.register_interface(port, ifindex);
    }

    fn set_local_addresses(&self, addresses: BTreeSet<IpAddr>) -> Result<(), String> {
        self.0.set_local_addresses(addresses).map_err(|e| e.to_string())
    }

    fn set_virtual_services(&self, endpoints: BTreeSet<ServiceEndpoint>) -> Result<(), String> {
        self.0.set_virtual_services(endpoints).map_err(|e| e.to_string())
    }

    fn set_local_nat_ports(&self, ports: PortSet) -> Result<(), String> {
        self.0.set_local_nat_ports(ports).map_err(|e| e.to_string())
    }

    fn set_virtual_addresses(&self, addresses: BTreeMap<PortId, BTreeSet<IpAddr>>) -> Result<(), String> {
        self.0.set_virtual_addresses(addresses).map_err(|e| e.to_string())
    }

    fn set_virtual_macs(&self, macs: PortVirtualMacs) -> BTreeMap<PortId, String> {
        self.0.set_virtual_macs(macs)
    }

    fn open_in_process_port(
        &self,
        port: PortId,
        macs: InProcessPortMacs,
        far_end: &Arc<dyn FarEndWaker>,
    ) -> Result<InProcessPort, String> {
        self.0.open_process_port(port, macs, far_end).map_err(|e| e.to_string())
    }

    fn socket_kernel_memory_bytes(&self) -> u64 {
        self.0.socket_kernel_memory_bytes()
    }

    fn is_xdp_program_attached(&self, port: PortId) -> bool {
        self.0.is_program_attached(port)
    }

    fn check_and_repair(&self, port: PortId) -> Result<PortHealth, String> {
        let health = self.0.check_and_repair(port).map_err(|e| e.to_string())?;
        let vlan_notice = (!self.0.are_vlan_tags_visible(port)).then(|| VLAN_TAGS_HIDDEN_NOTICE.to_owned());
        let mtu_notice: Option<String> = health.forwarding_mtu.map(mtu_limit_notice);
        let notices: Vec<String> =
            self.0.mode_fallback_reasons(port).into_iter().chain(vlan_notice).chain(mtu_notice).collect();
        Ok(PortHealth {
            queue_count: health.rx_queues as u16,
            repaired_problem: health.repair_message,
            fault: health.traffic_loss_reason,
            is_not_forwarding: health.is_not_forwarding,
            xdp_and_socket_modes: self.0.xdp_and_socket_modes(port),
            operator_notice: (!notices.is_empty()).then(|| notices.join("; ")),
            no_fastpath_reason: health.no_fastpath_reason,
            forwarding_mtu: health.forwarding_mtu,
            bond_members: health.bond_members,
        })
    }

    fn metrics(&self, workers: &[Arc<WorkerMetrics>]) -> DataplaneMetrics {
        let port_stats: BTreeMap<PortId, PortStats> = self.0.stats(workers);
        let mut ports: BTreeMap<PortId, PortCounters> =
            port_stats.iter().map(|(id, stats)| (*id, port_counters(stats))).collect();
        for (id, traffic) in
            workers.iter().flat_map(|worker| &worker.pipeline_stats.fastpath_sessions_and_traffic.1)
        {
            let is_tagged: bool = port_stats.get(id).is_some_and(|stats| stats.is_tagged);
            ports.entry(*id).or_default().add_fastpath_traffic(traffic, is_tagged);
        }
        let total = u64::from(self.0.workers().umem_area().frames_total());
        let workers: Vec<&WorkerStats> = workers.iter().map(|w| &w.stats).collect();
        DataplaneMetrics {
            ports,
            metrics_by_worker: workers.iter().map(|w| (w.worker_index, worker_metrics(w))).collect(),
            frames_by_location: count_frames_by_location(total, &workers),
        }
    }
}

/// The stub dataplane of a witness, with no workers and no ports.
pub struct NoDataplane;

impl CommandSink for NoDataplane {
    fn worker_count(&self) -> u16 {
        0
    }

    fn submit(&self, _: u16, _: WorkerCommand) -> Result<(), SubmitError> {
        Err(SubmitError::Stopped)
    }

    fn published_metrics(&self) -> Vec<Arc<WorkerMetrics>> {
        Vec::new()
    }
}

impl PortControl for NoDataplane {
    fn open(&self, _: PortId, _: &str, _: u32) -> Result<u16, String> {
        Err("a witness has no ports".to_owned())
    }

    fn close(&self, _: PortId) -> Result<(), String> {
        Ok(())
    }

    fn set_local_addresses(&self, _: BTreeSet<IpAddr>) -> Result<(), String> {
        Ok(())
    }

    fn is_xdp_program_attached(&self, _: PortId) -> bool {
        true
    }

    fn metrics(&self, _: &[Arc<WorkerMetrics>]) -> DataplaneMetrics {
        DataplaneMetrics::default()
    }
}

/// Returns the number of packet buffers in each location.
///
/// Buffers that no worker reports count as `rings`: they are in transit between workers, are moving to or
/// from a port that is opening or closing, or have leaked. The workers' metrics are sampled at different
/// times and may count a buffer twice, so they are clamped to `total`.
fn count_frames_by_location(total: u64, workers: &[&WorkerStats]) -> Vec<(&'static str, u64)> {
    let sum = |field: fn(&WorkerStats) -> u64| workers.iter().map(|w| field(w)).sum::<u64>();
    let mut rest = total;
    let mut take = |n: u64| {
        let n = n.min(rest);
        rest -= n;
        n
    };
    let held = take(sum(|w| w.frames_awaiting_neighbour + w.held_fragments));
    let lent = take(sum(|w| w.frames_lent_to_sockets));
    let free = take(sum(|w| w.frames_free));
    vec![("free", free), ("lent", lent), ("rings", rest), ("held", held)]
}

fn port_counters(stats: &PortStats) -> PortCounters {
    let (totals, program) = (&stats.queue_totals, &stats.xdp_program);
    PortCounters {
        rx_packets: totals.rx_packets,
        rx_bytes: totals.rx_bytes,
        tx_packets: totals.tx_packets,
        tx_bytes: totals.tx_bytes,
        kernel_counters: BTreeMap::from([
            ("transmit_full", totals.tx_ring_full),
            ("fill_empty", totals.fill_ring_empty),
            ("rx_ring_full", totals.rx_ring_full + program.drop_pair_full),
            ("kernel_dropped", totals.kernel_dropped),
            ("invalid_descriptors", totals.invalid_descriptors),
            ("ledger_refused", totals.frames_returned_but_not_lent),
            ("kick_errors", totals.kick_errors),
            ("multiplied", totals.batch_tx_packets),
            ("pass_local", program.pass_local),
            ("pass_arp", program.pass_arp),
            ("pass_link_local", program.pass_link_local),
            ("pass_link_control", program.pass_link_control),
            ("pass_to_cut", program.pass_to_segmenter),
            ("drop_no_socket", program.drop_no_socket),
            ("drop_too_large", program.drop_too_large),
            ("drop_other_device", program.drop_wrong_ingress_device),
            ("drop_inactive_member", program.drop_inactive_member),
            ("drop_other_host", program.drop_other_host),
            ("program_put_back", stats.program_reattaches),
            ("express_lost", stats.fastpath_tx_drops),
        ]),
        times_opened: stats.times_opened,
    }
}

fn worker_metrics(w: &WorkerStats) -> Vec<(&'static str, u64)> {
    vec![
        ("worker_heartbeats_total", w.loop_passes),
        ("worker_batches_total", w.batches_processed),
        ("worker_sleeps_total", w.sleeps),
        ("worker_commands_total", w.commands_executed),
        ("worker_held_frames", w.frames_awaiting_neighbour),
        ("worker_held_fragments", w.held_fragments),
        ("worker_pool_empty_total", w.loops_with_empty_buffer_pool),
        ("worker_outbox_dropped_total", w.outbox_dropped),
        ("worker_events_left_out_total", w.events_dropped),
        ("worker_transmit_for_others_total", w.tx_for_other_workers),
        ("handovers_received_total", w.frames_from_other_workers),
        ("handovers_refused_total", w.handover_ring_full),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mtu_notice_suggests_upgrade_only_if_useful() {
        assert!(mtu_limit_notice(1774).contains("Linux 6.6"));
        assert!(!mtu_limit_notice(9216).contains("Linux"));
    }

    #[test]
    fn frame_counts_sum_to_total() {
        // Fails if the total changes because buffers in transit are omitted, or because a buffer handed over
        // between two samples counts twice.
        let worker = |free, lent, frames_awaiting_neighbour| WorkerStats {
            frames_free: free,
            frames_lent_to_sockets: lent,
            frames_awaiting_neighbour,
            ..WorkerStats::default()
        };
        let counts =
            |a, b| count_frames_by_location(20, &[&a, &b]).into_iter().map(|(_, n)| n).collect::<Vec<_>>();
        assert_eq!(counts(worker(5, 4, 0), worker(7, 1, 1)), [12, 5, 2, 1]);
        assert_eq!(counts(worker(5, 9, 0), worker(7, 1, 1)), [9, 10, 0, 1]);
    }
}
