//! The periodic check of an open port. It tracks changes to the interface, repairs what it can and reports
//! other faults.

use super::bonds::{NativeBond, describe_restart};
use super::devices::XdpInterface;
use super::health::{ForwardingFailureSymptom, HealthSample};
use super::queues::CopyModeReason;
use super::{PortManager, PortTable};
use crate::error::PortError;
use crate::frame_limits::FrameLimits;
use crate::pipeline::PacketPipeline;
use crate::port::{InterfaceInfo, MAX_RX_QUEUES};
use crate::program::{self, Hook, TcModeReason};
use crate::socket::SocketMode;
use crate::stats::SocketRingState;
use crate::{ethtool, nic_quirks, tc};
use std::time::Instant;
use tidegate_dataplane::route::PortId;

/// The largest MTU at which the engine forwards packets.
const FORWARDING_MTU_MAX: u32 = 9_216;

/// The result of checking an open port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortCheckResult {
    /// Number of receive queues.
    pub rx_queues: u32,
    /// A log message about a repair that was made or attempted.
    pub repair_message: Option<String>,
    /// The reason that the interface loses traffic, with advice on how to fix it.
    pub traffic_loss_reason: Option<String>,
    /// True if `fault` means that the interface does not forward, which counts like a lost carrier.
    pub is_not_forwarding: bool,
    /// The reason that the interface cannot use the XDP fast path, or `None` if it can.
    pub no_fastpath_reason: Option<String>,
    /// The largest packet that can be forwarded, if that is below the interface's MTU.
    pub forwarding_mtu: Option<u32>,
    /// The name of each member and whether it is active, if the interface is on a bond in native mode.
    pub bond_members: Vec<(String, bool)>,
}

/// A decision to close an interface's sockets and open it again.
struct ReopenRequest {
    /// The change that requires reopening, for the log.
    cause: String,
    /// The reason, if any, that native XDP must not be tried.
    tc_mode_reason: Option<TcModeReason>,
}

impl<P: PacketPipeline> PortManager<P> {
    /// Checks an open port and repairs what it can; packets may be lost during a repair. Call it about once a
    /// second, and after a link event. After an error other than `PortError::WorkerStopped`, the port is
    /// closed and may be opened again.
    pub fn check_and_repair(&self, port: PortId) -> Result<PortCheckResult, PortError> {
        let mut table = self.lock_table();
        let repair_message: Option<String> = self.reconcile_bond(&mut table, port)?;
        let mut result: PortCheckResult = PortCheckResult { repair_message, ..PortCheckResult::default() };
        // If an interface was deleted, the caller closes the port, because the caller monitors the kernel's
        // interfaces.
        let devices: Vec<u32> = table.device_ifindexes(table.segment_ifindex(port)?);
        let mut last_read: Option<InterfaceInfo> = None;
        for current in devices.into_iter().filter_map(|device| InterfaceInfo::from_ifindex(device).ok()) {
            // Repairing one member may have moved the whole bond to TC mode.
            if !table.devices_by_ifindex.contains_key(&current.ifindex) {
                continue;
            }
            let bond: Option<&NativeBond> = table.native_bonds.get(&table.segment_ifindex(port)?);
            let is_active: bool = bond.is_none_or(|bond| bond.active.contains(&current.ifindex));
            let is_down_member: bool = bond.is_some() && !current.link.is_up;
            let found: PortCheckResult = self.check_device(&mut table, port, current.clone())?;
            last_read = Some(current);
            result.repair_message = found.repair_message.or(result.repair_message);
            if found.is_not_forwarding && is_active {
                (result.is_not_forwarding, result.traffic_loss_reason) = (true, found.traffic_loss_reason);
            } else if !is_down_member {
                result.traffic_loss_reason = result.traffic_loss_reason.or(found.traffic_loss_reason);
            }
        }
        let ifindex: u32 = table.segment_ifindex(port)?;
        if let Err(error) = table.check_forced_hook(port, ifindex) {
            drop(table);
            self.close(port).map_err(|_| PortError::WorkerStopped)?;
            return Err(error);
        }
        // A repair takes time, and can change the interface.
        let unchanged = last_read.filter(|it| it.ifindex == ifindex && result.repair_message.is_none());
        if let Some(current) = unchanged.or_else(|| InterfaceInfo::from_ifindex(ifindex).ok()) {
            result.no_fastpath_reason = self.reconcile_fastpath(&mut table, port, &current);
            result.forwarding_mtu = reduced_forwarding_mtu(&table, port, &current);
        }
        result.rx_queues = table.rx_tx_queue_counts(ifindex).0;
        result.bond_members = table.describe_bond_members(ifindex);
        Ok(result)
    }

    /// Checks and repairs one device of a port. Only the repair message and the fields about faults are set
    /// in the result.
    fn check_device(
        &self,
        table: &mut PortTable,
        port: PortId,
        current: InterfaceInfo,
    ) -> Result<PortCheckResult, PortError> {
        let ifindex: u32 = current.ifindex;
        let mut result: PortCheckResult = PortCheckResult::default();
        if let Some(device) = table.devices_by_ifindex.get_mut(&ifindex) {
            device.program.restore_vlan_tags(&current);
        }
        let reopen: Option<ReopenRequest> = match self.reattach_if_missing(table, port, &current) {
            Ok(repair_message) => {
                result.repair_message = repair_message;
                self.reason_to_reopen(table, &current)
            }
            // The interface has changed while it had no program, and needs TC mode now.
            Err(error @ PortError::AttachFailed { .. }) => {
                Some(ReopenRequest { cause: error.to_string(), tc_mode_reason: None })
            }
            Err(error) => {
                result.is_not_forwarding = matches!(error, PortError::ForeignProgram { .. })
                    || table.device(port).is_some_and(|it| it.pair.is_some());
                result.traffic_loss_reason = Some(error.to_string());
                None
            }
        };
        if let Some(ReopenRequest { cause, tc_mode_reason }) = reopen {
            if table.native_bond_of(ifindex).is_some() {
                self.reopen_member(table, port, ifindex, tc_mode_reason)?;
            } else {
                self.reopen_device(table, ifindex, tc_mode_reason)?;
            }
            result.repair_message = Some(describe_restart(&current.name, &cause));
        } else if result.traffic_loss_reason.is_none() {
            result.repair_message = self.replace_program_if_lost(table, &current).or(result.repair_message);
            result.traffic_loss_reason =
                table.devices_by_ifindex.get(&ifindex).and_then(describe_forwarding_failure);
            result.is_not_forwarding = result.traffic_loss_reason.is_some();
        }
        let redirection: Option<String> =
            table.devices_by_ifindex.get(&ifindex).and_then(describe_redirection);
        result.traffic_loss_reason = redirection
            .or(result.traffic_loss_reason)
            .or_else(|| self.diagnose_traffic_loss(table, ifindex, current));
        Ok(result)
    }

    /// Reattaches the XDP program if it has been removed from the interface, and then returns a log message.
    fn reattach_if_missing(
        &self,
        table: &mut PortTable,
        port: PortId,
        current: &InterfaceInfo,
    ) -> Result<Option<String>, PortError> {
        let Some(device) = table.devices_by_ifindex.get(&current.ifindex) else { return Ok(None) };
        // An XDP program runs before the TC hook.
        if device.pair.is_some() {
            program::detach_xdp(current)?;
        }
        if device.is_program_attached() {
            return Ok(None);
        }
        let hook: Hook = device.program.hook();
        device.program.reattach(current)?;
        table.record_attach(current.ifindex);
        self.lock_counters().entry(port).or_default().reattach_count += 1;
        Ok(Some(format!(
            "Tidegate's {hook} program was missing from interface {}, and has been reattached",
            current.name
        )))
    }

    /// Samples the health of an interface. Replaces the program if it may no longer run: in native
    /// mode after the link comes up (unless that would reset the link), and, with a rate limit, when
    /// frames bypass the program. Returns a log message in the second case, or if the replacement fails.
    fn replace_program_if_lost(&self, table: &mut PortTable, current: &InterfaceInfo) -> Option<String> {
        let device: &mut XdpInterface = table.devices_by_ifindex.get_mut(&current.ifindex)?;
        let is_bypassed: bool = self.sample_health_and_detect_bypass(device, current);
        let hook: Hook = device.program.hook();
        let recovery = table.repair_history_by_ifindex.entry(current.ifindex).or_default();
        let is_back_up: bool = hook == Hook::Xdp
            && recovery.observe_link(current.link, Instant::now())
            && !nic_quirks::program_replacement_resets_link(&ethtool::driver_name(&current.name));
        if !(is_back_up || is_bypassed && recovery.xdp_bypass_repair_limiter.try_acquire(Instant::now())) {
            return None;
        }
        let replaced = device.program.replace_in_place(current, table.fastpath_ports.maps.as_ref().ok());
        table.record_attach(current.ifindex);
        self.sample_health_and_detect_bypass(table.devices_by_ifindex.get_mut(&current.ifindex)?, current);
        match replaced {
            Ok(()) => is_bypassed.then(|| {
                format!(
                    "Tidegate reattached to interface {} because packets were bypassing the {hook} program. \
                     Some transit traffic may have been dropped",
                    current.name
                )
            }),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Passes the interface's counters to the health check if a sample is due. Returns true if frames are
    /// bypassing the XDP program and the caller should try to replace it.
    fn sample_health_and_detect_bypass(&self, device: &mut XdpInterface, current: &InterfaceInfo) -> bool {
        if !device.health_monitor.is_sample_due(Instant::now()) {
            return false;
        }
        let qdisc = device.pair.as_ref().and_then(|_| tc::root_qdisc_stats(current.ifindex));
        let snapshots = self.workers.stats_snapshots();
        let sockets = snapshots.iter().flat_map(|worker| &worker.sockets_by_ifindex_and_queue);
        let sockets = sockets.filter(|((ifindex, _), _)| *ifindex == device.socket_device().ifindex);
        let sample: HealthSample = HealthSample {
            is_link_up: current.link.is_up,
            is_zero_copy: device.socket_mode == SocketMode::ZeroCopy,
            // Read in this order, every frame that is counted in the stack is also counted as passed.
            kernel_stack_frames: device.program.stack_frame_count(),
            xdp_passed_frames: device.program.stats().total_passed(),
            sockets_by_ifindex_queue: sockets.map(|(key, state)| (*key, *state)).collect(),
            qdisc: qdisc.map_or_else(SocketRingState::default, |it| SocketRingState {
                tx_pending: it.qlen,
                tx_completed: it.bytes,
                tx_failures: it.drops.into(),
                ..SocketRingState::default()
            }),
        };
        device.health_monitor.observe_sample(sample, Instant::now())
    }

    /// Returns why an interface loses some of its traffic, with the fix, or `None` if no such problem is
    /// found.
    fn diagnose_traffic_loss(
        &self,
        table: &mut PortTable,
        ifindex: u32,
        current: InterfaceInfo,
    ) -> Option<String> {
        let InterfaceInfo { name, rx_queues: queues, mtu, .. } = current;
        let device = table.devices_by_ifindex.get_mut(&ifindex)?;
        let count = device.program.stats().drop_too_large;
        let has_recent_drops = device.oversized_drops.observe_drops(count, mtu);
        if queues > MAX_RX_QUEUES && device.pair.is_none() {
            return Some(PortError::TooManyQueues { name, queues, max: MAX_RX_QUEUES }.to_string());
        }
        match device.health_monitor.queues_without_buffers() {
            0 => has_recent_drops.then(|| PortError::OversizedPackets { name, mtu, count }.to_string()),
            starved => Some(format!(
                "interface {name} has no packet buffers for {starved} of its receive queues. All transit \
                 traffic on those queues is dropped. Raise `frames.per_worker` in node.toml, or reduce the \
                 number of queues with `ethtool -L`"
            )),
        }
    }

    /// Returns why an interface must be opened again, or `None` if its program and sockets still fit it.
    fn reason_to_reopen(&self, table: &mut PortTable, current: &InterfaceInfo) -> Option<ReopenRequest> {
        let device: &XdpInterface = table.devices_by_ifindex.get(&current.ifindex)?;
        let before: &InterfaceInfo = &device.info;
        let tc_reason: Option<&TcModeReason> = device.program.tc_mode_reason();
        let reopen = |cause: String| {
            Some(ReopenRequest { cause, tc_mode_reason: tc_reason.filter(|it| it.is_permanent).cloned() })
        };
        if !device.program.sees_vlan_tags()
            && (table.native_bond_of(current.ifindex).is_some()
                || table.needs_vlan_tags(current, current.ifindex))
        {
            return reopen("the interface hides VLAN tags from XDP".to_owned());
        }
        let mtu_change = || format!("the MTU changed from {} to {}", before.mtu, current.mtu);
        if (current.rx_queues, current.tx_queues) != (before.rx_queues, before.tx_queues)
            && current.rx_queues <= MAX_RX_QUEUES
            && device.pair.is_none()
        {
            return reopen(format!(
                "the queue counts changed from {} receive and {} transmit to {} receive and {} transmit",
                before.rx_queues, before.tx_queues, current.rx_queues, current.tx_queues
            ));
        }
        // The program truncates oversized frames only if the MTU exceeded the limit when it was attached.
        let forwarding_mtu: u32 = device.limits.forwarding_mtu();
        let choose_limits =
            if device.pair.is_some() { FrameLimits::choose_for_pair } else { FrameLimits::choose };
        if choose_limits(current.mtu, self.frame_capacity()) != device.limits
            || (current.mtu > forwarding_mtu) != (before.mtu > forwarding_mtu)
        {
            return reopen(mtu_change());
        }
        if device.health_monitor.is_hoarding_buffers() {
            let cause: String = "this automatic restart frees unused packet buffers".to_owned();
            return Some(ReopenRequest { cause, tc_mode_reason: tc_reason.cloned() });
        }
        if let Some(pair) = &device.pair {
            if device.program.check_pair(pair) && pair.restore_settings().is_ok() {
                return reason_to_retry_native(table, current);
            }
            let cause: String =
                format!("its internal veth pair `{}` was changed or deleted", pair.outer.name);
            return Some(ReopenRequest { cause, tc_mode_reason: tc_reason.cloned() });
        }
        if device.program.stats().drop_wrong_ingress_device > 0 {
            let reason: &str = "native XDP does not work here, because this interface is built on other \
                interfaces (like a bond)";
            let cause: String = format!("{reason}. Tidegate switched to TC mode");
            return Some(ReopenRequest { cause, tc_mode_reason: Some(TcModeReason::permanent(reason)) });
        }
        let fits_zero_copy: bool =
            CopyModeReason::from_zero_copy_limits(Hook::Xdp, current.mtu, self.frame_capacity()).is_none();
        let could_split: bool = (device.socket_mode == SocketMode::ZeroCopy && !fits_zero_copy)
            || (current.mtu != before.mtu && program::native_mode_blocker(current).is_some());
        let may_use_zero_copy: bool =
            fits_zero_copy && matches!(device.copy_mode_reason, Some(CopyModeReason::MtuAbove(_)));
        if could_split || may_use_zero_copy { reopen(mtu_change()) } else { None }
    }
}

/// Records the settings of an interface in TC mode. Returns a request if they have changed, and native XDP may now
/// be the better mode.
fn reason_to_retry_native(table: &mut PortTable, current: &InterfaceInfo) -> Option<ReopenRequest> {
    let device: &mut XdpInterface = table.devices_by_ifindex.get_mut(&current.ifindex)?;
    let settings =
        |it: &XdpInterface| (it.info.mtu, it.info.rx_queues, it.info.tx_queues, it.offload_features);
    let before = settings(device);
    (device.info, device.offload_features) = (current.clone(), ethtool::active_features(&current.name));
    let may_be_native: bool = settings(device) != before
        && !device.program.tc_mode_reason()?.is_permanent
        && table.reason_for_tc_mode(current, current.ifindex).is_none();
    let cause: &str = "the MTU, the queue counts or the offload features changed";
    may_be_native.then(|| ReopenRequest { cause: cause.to_owned(), tc_mode_reason: None })
}

/// Returns the largest packet that a port on the device or bond `current` can forward, if that is below the
/// MTU of the port's own interface.
fn reduced_forwarding_mtu(table: &PortTable, port: PortId, current: &InterfaceInfo) -> Option<u32> {
    let limits = table.devices_of(current.ifindex).map(|device| device.limits.forwarding_mtu());
    let limit: u32 = limits.fold(FORWARDING_MTU_MAX, u32::min);
    if current.mtu <= limit {
        return None;
    }
    // A VLAN interface may have a smaller MTU than its parent.
    let ifindex: u32 = table.open_ports.get(&port)?.interface_info.ifindex;
    (InterfaceInfo::from_ifindex(ifindex).map_or(current.mtu, |own| own.mtu) > limit).then_some(limit)
}

/// Returns the message for an interface in TC mode whose packets an earlier filter takes away.
fn describe_redirection(device: &XdpInterface) -> Option<String> {
    device.pair.as_ref()?;
    Some(format!(
        "{} on {} redirects packets before Tidegate sees them. Remove the filter. To shape downloads, \
         use a qdisc on the interface through which they leave",
        tc::TcHook::ingress(&device.info).earlier_redirect()?,
        device.info.name
    ))
}

/// Returns the message for an interface that does not forward, or `None` if it shows no symptom.
fn describe_forwarding_failure(device: &XdpInterface) -> Option<String> {
    let name: &str = &device.info.name;
    let symptom: String = match device.health_monitor.forwarding_failure_symptom()? {
        ForwardingFailureSymptom::Bypass => {
            format!(
                "packets are reaching the kernel without passing through the {} program",
                device.program.hook()
            )
        }
        ForwardingFailureSymptom::TransmitStall { queue } => format!("transmit queue {queue} is stuck"),
    };
    Some(format!(
        "{name} is not forwarding: {symptom}. Check `dmesg` for driver errors. To recover, either set the \
         link down and up again or restart the daemon"
    ))
}
